"""Fetches revisions from S3 and GitHub into the system's object store, and validates them.

A revision is fetched once, by the system. Agents download it from the gateway, so they need neither credentials for S3
or GitHub nor network access to them.

Source: CodeDeploy API reference, `RevisionLocation`.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import tempfile
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec

from sixfold import errors
from sixfold.errors import TemporaryError, UsageError
from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold_events.types.deploy import DeploymentSpec
from sixfold_functions.deploy import catalog, owners
from sixfold_functions.deploy.plan import PlanError
from sixfold_functions.deploy.revision import bundle, uploads
from sixfold_functions.shared import github, yaml_document
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.archive import ArchiveError, convert
from sixfold_functions.shared.stores.content_store import Owner

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import S3Credential, S3Store

    from sixfold.process import Process

S3_ENDPOINT = "SIXFOLD_DEPLOY_S3_ENDPOINT"
"""URL of another S3-like store that has revisions; Amazon S3 if only the region or a key is set."""
S3_REGION = "SIXFOLD_DEPLOY_S3_REGION"
"""Region of that store; us-east-1 by default."""
S3_ACCESS_KEY_ID = "SIXFOLD_DEPLOY_S3_ACCESS_KEY_ID"
"""Access key for revisions. Without it, requests are not signed. The keys in `AWS_*` are never used for revisions."""
S3_SECRET_ACCESS_KEY = "SIXFOLD_DEPLOY_S3_SECRET_ACCESS_KEY"  # noqa: S105 (the name of a variable)
"""Secret of that access key."""
GITHUB_API = "SIXFOLD_DEPLOY_GITHUB_API"
"""URL of GitHub's API; https://api.github.com by default. For GitHub Enterprise Server: https://HOST/api/v3."""
READ_TIMEOUT_S = 60
"""Longest wait for the next bytes of a download."""
VALIDATED_MAX = 1024
"""Number of artifacts that a process remembers as valid."""
_DOWNLOAD_S_MAX = 1200
_REDIRECTS_MAX = 5
_NO_VERSION = "null"
"""S3's version of an object in a bucket without versions."""
_INVALID = "INVALID_REVISION"
_MISSING = "REVISION_MISSING"
_OWNER = r"[A-Za-z0-9][A-Za-z0-9_-]{0,99}"
_REPOSITORY = r"(?!\.\.?\Z)[A-Za-z0-9._-]{1,100}"
_TOKEN_NAME = re.compile(rf"{_OWNER}(/{_REPOSITORY})?")
_TOKEN = re.compile(r"[!-~]{1,1024}")
_Word = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,1024}\Z")]
TOKEN_FILE = StateFile(
    "deploy/github-tokens/*.token",
    str,
    on_damage="refuse",
    fix="store the token again with `sixfold deploy github-token`",
)


class _S3Location(msgspec.Struct, frozen=True, rename="camel"):
    bucket: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9][A-Za-z0-9._-]{2,254}\Z")]
    key: Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f]{1,1024}\Z")]
    bundle_type: str = "tgz"
    version: _Word = ""
    e_tag: _Word = ""


class _GitHubLocation(msgspec.Struct, frozen=True, rename="camel"):
    repository: Annotated[str, msgspec.Meta(pattern=rf"\A{_OWNER}/{_REPOSITORY}\Z")]
    commit_id: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,199}\Z")]


class _Location(msgspec.Struct, frozen=True):
    s3: _S3Location | None = msgspec.field(default=None, name="s3Location")
    github: _GitHubLocation | None = msgspec.field(default=None, name="gitHubLocation")


class _Options(msgspec.Struct, frozen=True):
    sha256: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-fA-F]{64})?\Z")] = ""


async def resolve_artifact(
    process: Process, spec: DeploymentSpec, owner: Owner, *, has_balancer: bool
) -> tuple[str, list[str]]:
    """Checks that a deployment's revision is a valid `.tar.gz` in the object store.

    Returns its digest, and the warnings about its AppSpec.

    `owner` is the deployment's application. Only its objects can be deployed, and it owns what is downloaded.

    First downloads the revision from `spec.location`, unless `spec.artifact` already has its digest. Raises
    PlanError if the revision is missing or invalid, and other errors if a retry may help.
    """
    try:
        expected = msgspec.json.decode(spec.options or "{}", type=_Options).sha256.lower()
        location = msgspec.json.decode("{}" if spec.artifact else spec.location or "{}", type=_Location)
    except msgspec.DecodeError as error:
        raise PlanError(_INVALID, f"the revision's location or SHA-256 is not valid: {error}") from error
    objects = content_store.get_store(process.data_dir)
    try:
        if not spec.location:  # with a location, `expected` is the digest of the download, and `_fetch` checks it
            _check_digest(spec.artifact, expected)
        artifact = spec.artifact or await _fetch(process, owner, location, expected)
        await objects.share(owner, artifact, owner)  # a collection that has not seen this deployment keeps it
        warnings = await _validate(process, owner, artifact, spec.appspec, has_balancer)
    except (content_store.ObjectNotFoundError, content_store.CorruptObjectError) as error:
        raise PlanError(_MISSING, str(error)) from error
    except (content_store.ObjectError, ArchiveError, yaml_document.DocumentError) as error:
        errors.raise_if_transient(error)
        raise PlanError(_INVALID, str(error)) from error
    return artifact, list(warnings)


def build_bundle_environment(location: str) -> dict[str, str]:
    """Returns the environment variables that tell deployment scripts where a revision is stored in S3.

    The result is empty if `location` is invalid or not in S3.
    """
    try:
        s3 = msgspec.json.decode(location or "{}", type=_Location).s3
    except msgspec.DecodeError:
        return {}
    if s3 is None:
        return {}
    return {"BUNDLE_BUCKET": s3.bucket, "BUNDLE_KEY": s3.key, "BUNDLE_VERSION": s3.version, "BUNDLE_ETAG": s3.e_tag}


def _open_validation_cache(_process: Process) -> dict[tuple[str, str, bool], tuple[str, ...]]:
    """Creates an empty cache of the warnings about valid revisions, by the arguments of `_validate`, oldest first."""
    return {}


async def _validate(process: Process, owner: Owner, artifact: str, appspec: str, has_balancer: bool) -> tuple[str, ...]:
    objects = content_store.get_store(process.data_dir)
    if await objects.size(owner, artifact) > bundle.DOWNLOAD_BYTES_MAX:
        raise _too_large_error()
    validated = await process.resources.get(_open_validation_cache)
    key = (artifact, appspec, has_balancer)
    if key in validated:
        return validated[key]
    with tempfile.TemporaryDirectory(prefix="sixfold-deploy-") as directory:
        path = Path(directory) / "bundle.tar.gz"
        await objects.save(owner, artifact, path)
        contents = await asyncio.to_thread(bundle.inspect, path, appspec, has_balancer=has_balancer)
    validated[key] = contents.warnings
    if len(validated) > VALIDATED_MAX:
        del validated[next(iter(validated))]
    return contents.warnings


async def _fetch(process: Process, owner: Owner, location: _Location, expected: str) -> str:
    """Downloads the revision (the files to deploy) from `location`, and stores it as a `.tar.gz`.

    Returns the digest of the stored archive. `expected` is the SHA-256 that the download must have; empty skips this
    check.
    """
    objects = content_store.get_store(process.data_dir)
    s3 = location.s3
    commit = location.github
    if s3 and s3.bucket == owners.BUCKET:
        _check_object(s3, e_tag=uploads.format_etag(s3.key), version=_NO_VERSION)
        if s3.bundle_type == "tgz":
            _check_digest(s3.key, expected)
            return s3.key
    if s3 and uploads.is_own_bucket(s3.bucket):
        chunks = _from_upload(process, s3)
    elif s3:
        chunks = objects.open(owner, s3.key) if s3.bucket == owners.BUCKET else _from_s3(s3)
    elif commit:
        chunks = _from_github(commit, _find_token(process.data_dir, commit.repository))
    else:
        raise PlanError(_INVALID, "found no revision; expected an artifact, an s3Location or a gitHubLocation")
    with tempfile.TemporaryDirectory(prefix="sixfold-deploy-") as directory:
        fetched = Path(directory) / "fetched"
        converted = Path(directory) / "bundle.tar.gz"
        _check_digest(await _save(chunks, fetched), expected)
        await asyncio.to_thread(convert, fetched, converted)
        return await objects.put(owner, converted, bytes_max=bundle.DOWNLOAD_BYTES_MAX)


async def _save(chunks: AsyncGenerator[bytes], target: Path) -> str:
    """Writes a download to a file, and returns its SHA-256."""
    hasher = hashlib.sha256()
    async with aclosing(chunks):
        with target.open("wb") as file:
            async for chunk in chunks:
                if file.tell() + len(chunk) > bundle.DOWNLOAD_BYTES_MAX:
                    raise _too_large_error()
                hasher.update(chunk)
                await asyncio.to_thread(file.write, chunk)
    return hasher.hexdigest()


def _check_digest(actual: str, expected: str) -> None:
    if expected and actual != expected:
        raise PlanError(
            _INVALID, f"the revision has the SHA-256 {actual[:64]}; expected {expected}. Check who changed it"
        )


def _check_object(location: _S3Location, *, e_tag: str, version: str) -> None:
    """Raises PlanError if `location` names another ETag or version than the object has."""
    url = f"s3://{location.bucket}/{location.key}"
    for name, actual, expected in (("eTag", e_tag, location.e_tag.strip('"')), ("version", version, location.version)):
        if expected and actual != expected:
            raise PlanError(_INVALID, f"{url} has the {name} {actual[:200]}; expected {expected}. Check who changed it")


def _too_large_error() -> PlanError:
    return PlanError(_INVALID, f"the revision is larger than {bundle.DOWNLOAD_BYTES_MAX} bytes; make it smaller")


async def _from_upload(process: Process, location: _S3Location) -> AsyncGenerator[bytes]:
    url = f"s3://{location.bucket}/{location.key}"
    index = uploads.UploadIndex((await catalog.read(process)).uploads.values())
    upload = index.find(location.bucket, location.key, location.version)
    if upload is None:
        version = location.version and f" in version {location.version}"
        raise PlanError(
            _MISSING,
            f"{url} was not uploaded to Sixfold{version}, or has expired; upload it with `aws s3 cp`. Another store "
            f"needs {S3_ENDPOINT}, and a bucket whose name does not start with {uploads.BUCKET_PREFIX}",
        )
    _check_object(location, e_tag=uploads.format_etag(upload.digest), version=location.version)
    objects = content_store.get_store(process.data_dir)
    async for chunk in objects.open(uploads.build_owner(upload), upload.digest):
        yield chunk


async def _from_s3(location: _S3Location) -> AsyncGenerator[bytes]:
    import obstore
    from obstore import exceptions

    url = f"s3://{location.bucket}/{location.key}"
    options: GetOptions = {"version": location.version} if location.version else {}
    try:
        result = await obstore.get_async(_open_s3_store(location.bucket), location.key, options=options)
        e_tag = (result.meta["e_tag"] or "").strip('"')
        _check_object(location, e_tag=e_tag, version=result.meta["version"] or _NO_VERSION)
        if result.meta["size"] > bundle.DOWNLOAD_BYTES_MAX:
            raise _too_large_error()
        async for chunk in result.stream(min_chunk_size=content_store.CHUNK_BYTES):
            yield bytes(chunk)
    except FileNotFoundError:
        version = location.version and f" in version {location.version}"
        raise PlanError(_MISSING, f"{url} does not exist{version}; check it, and {S3_ENDPOINT}") from None
    except exceptions.PermissionDeniedError, exceptions.UnauthenticatedError:
        raise PlanError(
            _MISSING, f"{url} may not be read; start Sixfold with {S3_ACCESS_KEY_ID} and {S3_SECRET_ACCESS_KEY}"
        ) from None
    except (exceptions.InvalidPathError, ValueError) as error:
        raise PlanError(_INVALID, f"{url} is not a valid address: {_get_first_line(error)}") from None
    except exceptions.BaseError as error:
        raise TemporaryError(f"cannot read {url}: {_get_first_line(error)}") from None


def _get_first_line(error: Exception) -> str:
    return str(error).partition("\n")[0][:500]


def _open_s3_store(bucket: str) -> S3Store:
    """Opens an S3 bucket with the endpoint and credentials that are configured for downloading revisions.

    The library obstore reads missing settings from the environment variables `AWS_*`. Those variables are for the
    system's backups, and a user who may only deploy must not be able to read backups.
    """
    from obstore.store import S3Store

    region = os.environ.get(S3_REGION) or "us-east-1"
    endpoint = os.environ.get(S3_ENDPOINT) or f"https://s3.{region}.amazonaws.com"
    key = os.environ.get(S3_ACCESS_KEY_ID, "")
    secret = os.environ.get(S3_SECRET_ACCESS_KEY, "")
    credential: S3Credential = {"access_key_id": key, "secret_access_key": secret, "expires_at": None}
    return S3Store(
        bucket,
        config={
            "aws_endpoint_url_s3": endpoint,  # AWS_ENDPOINT_URL_S3 would override a plain `endpoint`
            "region": region,
            "virtual_hosted_style_request": False,
            "skip_signature": not key,
            "server_side_encryption": "AES256",  # or AWS_SSE_CUSTOMER_KEY_BASE64 would be sent with each read
        },
        credential_provider=lambda: credential,
        client_options={"allow_http": endpoint.startswith("http://"), "timeout": f"{_DOWNLOAD_S_MAX}s"},
        retry_config={"max_retries": 0},  # the function retries
    )


async def _from_github(location: _GitHubLocation, token: str) -> AsyncGenerator[bytes]:
    """Yields the archive of a commit. Source: GitHub REST API, "Download a repository archive (tar)"."""
    import httpx

    description = f"commit {location.commit_id} of {location.repository}"
    api = (os.environ.get(GITHUB_API) or "https://api.github.com").rstrip("/")
    url = f"{api}/repos/{location.repository}/tarball/{location.commit_id}"
    headers = {"Accept-Encoding": "identity", **({"Authorization": f"Bearer {token}"} if token else {})}
    try:
        # httpx leaves out the header Authorization when it follows a redirect to another host or port.
        async with (
            httpx.AsyncClient(timeout=READ_TIMEOUT_S, follow_redirects=True, max_redirects=_REDIRECTS_MAX) as client,
            client.stream("GET", url, headers=headers) as response,
        ):
            status = response.status_code
            excerpt = await anext(response.aiter_raw(github.EXCERPT_BYTES), b"") if status == 403 else b""
            if github.is_rate_limited(status, response.headers, excerpt):
                message = f"GitHub responded with {status} for {description}: too many requests"
                raise TemporaryError(message, delay_s=github.RATE_LIMIT_WAIT_S)
            if status in (401, 403, 404, 422):
                owner = location.repository.partition("/")[0]
                advice = "check that its token is valid" if token else "a private repository needs a token"
                raise PlanError(
                    _MISSING,
                    f"GitHub responded with {status} for {description}; {advice}: `sixfold deploy github-token {owner}`",
                )
            if status != 200:
                raise TemporaryError(f"GitHub responded with {status} for {description}")
            async for chunk in response.aiter_raw(content_store.CHUNK_BYTES):
                yield chunk
    except httpx.HTTPError as error:  # its message is left out, because the URL of a redirect holds a secret
        raise TemporaryError(f"cannot fetch {description} from {api}: {type(error).__name__}") from None


# Tokens for GitHub. Each is named after an owner or a repository, and is sent only for these.


def check_token(data_dir: Path, name: str, token: str) -> None:
    """Raises UsageError if a GitHub access token or its name is invalid."""
    get_token_path(data_dir, name)
    if not _TOKEN.fullmatch(token.strip()):
        raise UsageError("the token is not valid; expected one line of at most 1024 characters without spaces")


def store_token(data_dir: Path, name: str, token: str) -> None:
    """Stores a GitHub access token for downloading revisions. `name` is OWNER or OWNER/REPOSITORY.

    Raises UsageError if the name or the token is invalid.
    """
    check_token(data_dir, name, token)
    path = get_token_path(data_dir, name)
    private_files.make_directory(path.parent.parent)
    private_files.make_directory(path.parent)
    TOKEN_FILE.write(path, token.strip(), wipe=True)


def list_token_names(data_dir: Path) -> list[str]:
    """Returns the names of the stored tokens, sorted and in lower case."""
    return sorted(path.stem.replace("+", "/") for path in _get_token_directory(data_dir).glob("[!.]*.token"))


def delete_token(data_dir: Path, name: str) -> None:
    """Deletes the stored GitHub token `name`. Raises UsageError if there is none."""
    try:
        get_token_path(data_dir, name).unlink()
    except FileNotFoundError:
        raise UsageError(
            f"there is no token {name!r}; found {', '.join(list_token_names(data_dir)) or 'none'}"
        ) from None


def _find_token(data_dir: Path, repository: str) -> str:
    """Returns the stored GitHub token for `repository`, or else for its owner; empty if there is neither."""
    paths = (get_token_path(data_dir, name) for name in (repository, repository.partition("/")[0]))
    return next(filter(None, map(TOKEN_FILE.read, paths)), "")


def _get_token_directory(data_dir: Path) -> Path:
    return data_dir / "deploy" / "github-tokens"


def get_token_path(data_dir: Path, name: str) -> Path:
    """Returns the file of the GitHub token `name`. Raises UsageError for an invalid name."""
    if not _TOKEN_NAME.fullmatch(name):
        raise UsageError(f"the token's name is {name[:120]!r}; expected OWNER or OWNER/REPOSITORY, as on GitHub")
    return _get_token_directory(data_dir) / f"{name.lower().replace('/', '+')}.token"
