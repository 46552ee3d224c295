"""Revisions from S3 and GitHub: fetched, checked and converted by the system, against servers on loopback."""

from __future__ import annotations

import gzip
import hashlib
import http.server
import io
import json
import stat
import tarfile
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import pytest

from sixfold.catalog import Catalog
from sixfold.errors import TemporaryError, UsageError
from sixfold.process import Process
from sixfold_events.types.deploy import DeploymentSpec
from sixfold_functions.deploy.plan import PlanError
from sixfold_functions.deploy.revision import bundle, sources
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.archive import unpack
from sixfold_functions.shared.stores.content_store import Owner

FILES = {
    "web-1/": (stat.S_IFDIR | 0o700, b""),
    "web-1/appspec.yml": (stat.S_IFREG | 0o600, b"version: 0.0\nos: linux\n"),
    "web-1/run.sh": (stat.S_IFREG | 0o700, b"#!/bin/sh\n"),
    "web-1/link": (stat.S_IFLNK | 0o777, b"run.sh"),
}
OWNER = Owner("application", "1")
COMMIT = "c" * 40


def build_zip(files: dict[str, tuple[int, bytes]] = FILES, method: int = zipfile.ZIP_DEFLATED) -> bytes:
    with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
        for name, (mode, content) in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = mode << 16
            archive.writestr(entry, content, method)
    return data.getvalue()


def build_tar() -> bytes:
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w", pax_headers={"comment": COMMIT}) as archive:
        for name, (mode, content) in FILES.items():
            member = tarfile.TarInfo(name)
            member.mode = stat.S_IMODE(mode)
            member.mtime = 1_700_000_000
            member.uname = "somebody"
            if stat.S_ISREG(mode):
                member.size = len(content)
            else:
                member.type = tarfile.SYMTYPE if content else tarfile.DIRTYPE
                member.linkname = content.decode()
            archive.addfile(member, io.BytesIO(content))
    return data.getvalue()


@pytest.fixture
def process(tmp_path: Path) -> Process:
    return Process(name="test", data_dir=tmp_path, registry=Catalog(()).registry)


async def fetch(process: Process, location: dict[str, Any] | None, *, artifact: str = "", **options: str) -> str:
    spec = DeploymentSpec(
        **dict.fromkeys(("deployment_id", "application", "group", "revision", "creator"), "x"),  # type: ignore[arg-type]
        artifact=artifact,
        location=json.dumps(location) if location else "",
        options=json.dumps(options),
    )
    artifact, _ = await sources.resolve_artifact(process, spec, OWNER, has_balancer=False)
    return artifact


async def rejection(process: Process, location: dict[str, Any] | None, **options: str) -> str:
    with pytest.raises(PlanError) as caught:
        await fetch(process, location, **options)
    return f"{caught.value.code}: {caught.value}"


def s3(key: str, bucket: str = "releases", **fields: str) -> dict[str, Any]:
    return {"revisionType": "S3", "s3Location": {"bucket": bucket, "key": key, "bundleType": "zip", **fields}}


def github(repository: str, commit: str = COMMIT) -> dict[str, Any]:
    return {"revisionType": "GitHub", "gitHubLocation": {"repository": repository, "commitId": commit}}


class Server(http.server.ThreadingHTTPServer):
    """Answers as the test says, and notes each request's path and Authorization header."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.response: tuple[int, dict[str, str], bytes] = 200, {}, gzip.compress(build_tar())
        self.requests: list[tuple[str, str]] = []


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.server.requests.append((self.path, self.headers.get("Authorization", "")))
        assert "x-amz-server-side-encryption-customer-key" not in self.headers
        status, headers, body = self.server.response
        self.send_response_only(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Server, Server]]:
    """The first one is GitHub's API and the S3 store."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with Server() as first, Server() as second:
        for server in (first, second):
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv(sources.GITHUB_API, first.url)
        monkeypatch.setenv(sources.S3_ENDPOINT, first.url)
        yield first, second
        first.shutdown()
        second.shutdown()


@pytest.mark.slow
async def test_an_object_in_s3_is_checked_by_version_etag_and_digest(
    process: Process, s3_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(sources.S3_ENDPOINT, s3_url)
    monkeypatch.setenv(sources.S3_ACCESS_KEY_ID, "a")
    monkeypatch.setenv(sources.S3_SECRET_ACCESS_KEY, "b")
    store = boto3.client("s3", "us-east-1", endpoint_url=s3_url, aws_access_key_id="a", aws_secret_access_key="b")
    store.create_bucket(Bucket="releases")
    store.put_bucket_versioning(Bucket="releases", VersioningConfiguration={"Status": "Enabled"})
    key = "web/1 + ä.zip"
    good = store.put_object(Bucket="releases", Key=key, Body=build_zip())
    store.put_object(Bucket="releases", Key=key, Body=b"no archive")
    store.close()
    pinned = s3(key, version=good["VersionId"], eTag=good["ETag"])
    artifact = await fetch(process, pinned, sha256=hashlib.sha256(build_zip()).hexdigest().upper())
    assert await fetch(process, s3("gone"), artifact=artifact, sha256="0" * 64) == artifact, (
        "a rollback fetches nothing"
    )
    assert sources.build_bundle_environment(json.dumps(pinned)) == {
        "BUNDLE_BUCKET": "releases",
        "BUNDLE_KEY": key,
        "BUNDLE_VERSION": good["VersionId"],
        "BUNDLE_ETAG": good["ETag"],
    }
    assert "INVALID_REVISION: the revision has the SHA-256" in await rejection(process, pinned, sha256="0" * 64)
    for location, message in (
        (s3(key), "INVALID_REVISION: the artifact is not a valid archive"),
        (s3(key, eTag=good["ETag"]), f"INVALID_REVISION: s3://releases/{key} has the eTag"),
        (s3(key, version="other"), "REVISION_MISSING: "),
        (s3("gone"), "REVISION_MISSING: s3://releases/gone does not exist"),
        (s3("a/../b"), "INVALID_REVISION: "),
    ):
        assert message in await rejection(process, location)


async def test_the_keys_for_backups_are_never_used_for_revisions(
    process: Process, servers: tuple[Server, Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    revisions, backups = servers
    revisions.response = 403, {}, b""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, "backups")
    for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.setenv(name, backups.url)
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "sse-c")
    monkeypatch.setenv("AWS_SSE_CUSTOMER_KEY_BASE64", "A" * 43 + "=")
    assert f"may not be read; start Sixfold with {sources.S3_ACCESS_KEY_ID}" in await rejection(process, s3("a"))
    monkeypatch.setenv(sources.S3_ACCESS_KEY_ID, "revisions")
    monkeypatch.setenv(sources.S3_SECRET_ACCESS_KEY, "secret")
    await rejection(process, s3("a"))
    (_, unsigned), (_, signed) = revisions.requests
    assert (unsigned, backups.requests) == ("", [])
    assert "Credential=revisions/" in signed
    assert "security-token" not in signed


async def test_zip_tar_and_tgz_become_the_same_artifact(process: Process, tmp_path: Path) -> None:
    keys = [
        await content_store.get_store(process.data_dir).put(OWNER, archive)
        for archive in (build_zip(), build_tar(), gzip.compress(build_tar()))
    ]
    (artifact,) = {await fetch(process, s3(key, "sixfold")) for key in keys}
    assert await fetch(process, s3(artifact, "sixfold", bundleType="tgz")) == artifact
    unpack(content_store.get_store(process.data_dir).directory / artifact, tmp_path / "out", "web-1/")
    assert (tmp_path / "out/link").readlink() == Path("run.sh")
    modes = [stat.S_IMODE((tmp_path / "out" / name).stat().st_mode) for name in ("run.sh", "appspec.yml")]
    assert modes == [0o700, 0o600]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (build_zip({"../evil": (0, b"x")}), "the path '../evil'"),
        (build_zip({"a.txt": (0, b"x")}), "appspec.yml is not in the artifact, which contains a.txt"),
        (build_zip({"appspec.yml": (0, b"os: linux")}), "appspec.yml:1: version is missing"),
        (build_zip(method=zipfile.ZIP_BZIP2), "not compressed by deflate"),
        (build_zip()[:100], "not a valid zip archive"),
        (b"", "not a valid archive"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_a_bad_archive_is_rejected_with_the_reason(process: Process, content: bytes, message: str) -> None:
    rejected = await rejection(
        process, s3(await content_store.get_store(process.data_dir).put(OWNER, content), "sixfold")
    )
    assert rejected.startswith("INVALID_REVISION")
    assert message in rejected


@pytest.mark.parametrize(
    "location",
    [github("acme/.."), github("acme/web/x"), github("acme/web", "../../x"), s3("a", "b/../c"), {"string": {}}],
    ids=str,
)
async def test_a_location_that_could_name_another_address_is_rejected(
    process: Process, servers: tuple[Server, Server], location: dict[str, Any]
) -> None:
    assert (await rejection(process, location)).startswith("INVALID_REVISION")
    assert (servers[0].requests, sources.build_bundle_environment(json.dumps(location))) == ([], {})


async def test_an_artifact_is_read_once_but_must_exist_and_have_its_digest(process: Process) -> None:
    artifact = await content_store.get_store(process.data_dir).put(OWNER, gzip.compress(build_tar()))
    assert await fetch(process, None, artifact=artifact, sha256=artifact) == artifact
    assert "has the SHA-256" in await rejection(process, None, artifact=artifact, sha256="0" * 64)
    (content_store.get_store(process.data_dir).directory / artifact).write_bytes(b"not read again")
    assert await fetch(process, None, artifact=artifact) == artifact
    (content_store.get_store(process.data_dir).directory / artifact).unlink()
    assert (await rejection(process, None, artifact=artifact)).startswith("REVISION_MISSING")


async def test_a_repository_gets_its_own_token_or_its_owners_and_no_other_host_gets_any(
    process: Process, servers: tuple[Server, Server]
) -> None:
    api, archives = servers
    api.response = 302, {"Location": f"{archives.url}/archive"}, b""
    sources.store_token(process.data_dir, "Acme", "of-the-owner\n")
    sources.store_token(process.data_dir, "acme/secret.web", "of-the-repository")
    assert sources.list_token_names(process.data_dir) == ["acme", "acme/secret.web"]
    assert {
        stat.S_IMODE(path.stat().st_mode)
        for path in content_store.get_store(process.data_dir).directory.parent.rglob("*.token")
    } == {0o600}
    for repository in ("acme/web", "ACME/secret.web", "other/web"):
        await fetch(process, github(repository))
    sources.delete_token(process.data_dir, "acme")
    await fetch(process, github("acme/web"))
    assert api.requests[0][0] == f"/repos/acme/web/tarball/{COMMIT}"
    assert [authorization for _, authorization in api.requests] == [
        "Bearer of-the-owner",
        "Bearer of-the-repository",
        "",
        "",
    ]
    assert archives.requests == [("/archive", "")] * 4
    for name, token in (("../acme", "token"), ("acme", "two\nlines"), ("acme", "")):
        with pytest.raises(UsageError, match="expected"):
            sources.store_token(process.data_dir, name, token)
    with pytest.raises(UsageError, match=r"there is no token 'acme'; found acme/secret\.web"):
        sources.delete_token(process.data_dir, "acme")


async def test_only_what_may_pass_is_tried_again(
    process: Process, servers: tuple[Server, Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    server = servers[0]
    monkeypatch.setattr(bundle, "DOWNLOAD_BYTES_MAX", 100)
    for location in (github("acme/web"), s3("a")):
        assert "larger than 100 bytes" in await rejection(process, location)
    server.response = 404, {}, b""
    assert "a private repository needs a token" in await rejection(process, github("acme/web"))
    for location, status in ((github("acme/web"), 403), (github("acme/web"), 502), (s3("a"), 503)):
        server.response = status, {"x-ratelimit-remaining": "0"}, b""
        with pytest.raises(TemporaryError):
            await fetch(process, location)
    server.response = 403, {}, b'{"message": "You have exceeded a secondary rate limit."}'
    with pytest.raises(TemporaryError) as limited:
        await fetch(process, github("acme/web"))
    assert limited.value.delay_s == 60
