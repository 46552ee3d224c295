"""Stores connections to repositories on GitHub and Bitbucket.

A connection is an entry in the pipeline catalog. Its secrets are in files that only Sixfold's Unix user can read.
"""

from __future__ import annotations

import ipaddress
import re
import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from sixfold.errors import TemporaryError, UsageError
from sixfold.files import private_files
from sixfold.files.state_file import DamagedFileError, StateFile
from sixfold.network import addresses, credentials
from sixfold.process import Process
from sixfold_events.unique_ids import NO_REPOSITORY
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.catalog import CONNECTIONS, Connection, Provider
from sixfold_functions.shared import secret_changes

URLS = {"github": "https://github.com", "bitbucket": "https://bitbucket.org"}
_API_URLS = {"https://github.com": "https://api.github.com", "https://bitbucket.org": "https://api.bitbucket.org/2.0"}
_GIT_USERS = {"github": "x-access-token", "bitbucket": "x-token-auth"}
"""The user name that goes with an access token in git's requests."""
_REMOTE = re.compile(r"\w[\w.-]{0,99}/(?!\.\.?\Z)[\w.-]{1,100}", re.ASCII)
_TOKEN = re.compile(r"[!-~]{1,4096}")


class Secrets(msgspec.Struct, frozen=True, kw_only=True):
    """The access token and the webhook secret of a connection to an external git provider."""

    token: str
    """The provider's access token, for fetches and commit statuses."""
    webhook_secret: str
    addresses: tuple[str, ...] = ()
    """The URLs of the server and the API for which the token was given; empty in files of version 0.1.0."""

    def __repr__(self) -> str:
        return "Secrets(…)"


SECRETS = StateFile(
    f"{credentials.DIRECTORY}/connections/*.json",
    Secrets,
    on_damage="refuse",
    fix="delete it, and run `sixfold pipeline connections create` again",
)


def _get_secrets_path(data_dir: Path, repository_id: str) -> Path:
    # Not in `pipeline/`, which compose.yaml shares with the builds' container.
    return data_dir / credentials.DIRECTORY / "connections" / f"{repository_id}.json"


def read_secrets(data_dir: Path, connection: Connection) -> Secrets:
    """Returns the secrets of a connection. Raises UsageError if their file is missing or others can read it."""
    file = _get_secrets_path(data_dir, connection.repository_id)
    try:
        private_files.check(file)
        return SECRETS.verify(file)
    except DamagedFileError as error:
        raise UsageError(str(error)) from None
    except OSError:
        raise UsageError(
            f"the secrets of the connection {connection.repository} cannot be read; run `sixfold pipeline connections create "
            f"{connection.provider} {connection.remote}` again"
        ) from None


def read_token(data_dir: Path, connection: Connection) -> str:
    """Returns the access token of a connection. Raises UsageError, and TemporaryError if it is another server's."""
    stored = read_secrets(data_dir, connection)
    # The file and the catalog do not change at the same moment, and a restore can bring back only one of them.
    if stored.addresses and stored.addresses != (connection.url, connection.api_url):
        raise TemporaryError(
            f"the token of the connection {connection.repository} is for {stored.addresses[0]}, not for "
            f"{connection.url}; run `sixfold pipeline connections create` again, with --url"
        )
    return stored.token


def to_remote(connection: Connection, token: str) -> git.Remote:
    """Returns the URL and the credentials for fetching a connected repository. No webhook can change this URL."""
    return git.Remote(f"{connection.url}/{connection.remote}.git", _GIT_USERS[connection.provider], token)


async def list_all(process: Process) -> list[Connection]:
    """Returns all connections, sorted by the names of their mirrors."""
    entries = (await catalog.read(process))[CONNECTIONS]
    return [entries[name] for name in sorted(entries)]


async def find(process: Process, repository: str) -> Connection | None:
    """Returns the connection of a local repository; None if it has none, or if its mirror was deleted or renamed."""
    connection = (await catalog.read(process))[CONNECTIONS].get(repository)
    if connection is None:
        return None
    try:
        return connection if git.open_repositories(process).get_id(repository) == connection.repository_id else None
    except git.RepositoryNotFoundError:
        return None


async def connect(
    process: Process,
    provider: Provider,
    remote: str,
    token: str,
    *,
    name: str,
    url: str,
    api_url: str,
    forks: bool | None,
    on_allowed: Callable[[Connection], Awaitable[None]],
) -> tuple[Connection, Secrets]:
    """Creates or changes a connection to a GitHub or Bitbucket repository. Starts no pipeline.

    Also updates the local mirror of the repository. An option that is empty or None keeps its value, or has its default
    in a new connection. `on_allowed` runs after the checks and before the first change. Raises UsageError and GitError.
    """
    if not _REMOTE.fullmatch(remote) or remote.endswith(".git"):
        raise UsageError(f"expected a repository as OWNER/NAME, for example team/web; found {remote[:80]!r}")
    if not _TOKEN.fullmatch(token):
        raise UsageError("expected one access token without spaces in the file of --token-file")
    if forks and provider == "bitbucket":
        raise UsageError("Bitbucket keeps the commits of a fork's pull request only in the fork; leave out --forks")
    same_remote = (link for link in await list_all(process) if link.remote.lower() == remote.lower())
    existing = next((link for link in same_remote if link.provider == provider), None)
    url, api_url = _choose_addresses(provider, url, api_url, existing)
    name = name or (existing.repository if existing else remote.partition("/")[2])
    repositories = git.open_repositories(process)
    requested = Connection(
        repository=name,
        repository_id=NO_REPOSITORY,
        provider=provider,
        remote=remote,
        url=url,
        api_url=api_url,
        forks=bool(existing and existing.forks) if forks is None else forks,
    )
    await _check_free(process, requested, await find(process, name))  # before the token is sent anywhere
    default_branch = await to_remote(requested, token).read_default_branch()  # fails before anything is created
    async with catalog.lock(process) as pipeline_catalog:
        previous = await find(process, name)
        await _check_free(process, requested, previous)
        await on_allowed(requested)
        if name not in repositories.names():
            await repositories.create(name, branch=default_branch or "main")
        connection = msgspec.structs.replace(requested, repository_id=repositories.get_id(name))
        file = _get_secrets_path(process.data_dir, connection.repository_id)
        previous_secret = read_secrets(process.data_dir, previous).webhook_secret if previous and file.exists() else ""
        webhook_secret = previous_secret or secrets.token_hex(32)
        new_secrets = Secrets(token=token, webhook_secret=webhook_secret, addresses=(url, api_url))
        private_files.make_directory(file.parent)
        SECRETS.write(file, new_secrets, wipe=True)
        await secret_changes.announce(process, file)
        replaced_id = pipeline_catalog[CONNECTIONS].get(name, connection).repository_id
        if replaced_id != connection.repository_id:
            _get_secrets_path(process.data_dir, replaced_id).unlink(missing_ok=True)
        await catalog.write(process, CONNECTIONS.put(name, connection))
    mirror = git.Mirror(process, name, to_remote(connection, token))
    await mirror.update(None, actor=f"{provider}:{remote.partition('/')[0]}", options=["ci.skip"])
    return connection, new_secrets


def _choose_addresses(provider: Provider, url: str, api_url: str, existing: Connection | None) -> tuple[str, str]:
    """Returns the URLs of the server and of its API, which both get the token. Raises UsageError."""
    if api_url and not (url or existing):
        raise UsageError(f"--api-url needs --url; without it, the token would also go to {URLS[provider]}")
    url = _validate_url("--url", url or (existing.url if existing else URLS[provider]))
    if existing and url == existing.url:  # the token of another server must not go to the old API
        api_url = api_url or existing.api_url
    default_api_url = _API_URLS.get(url) or url + ("/api/v3" if provider == "github" else "/2.0")
    return url, _validate_url("--api-url", api_url or default_api_url)


async def _check_free(process: Process, requested: Connection, previous: Connection | None) -> None:
    """Checks that the new connection `requested` to a remote repository conflicts with nothing.

    Raises UsageError if it would overwrite a local repository, or if the remote repository is already connected.
    """
    name = requested.repository
    repositories = git.open_repositories(process)
    for other in await list_all(process):
        if other.repository != name and other.remote.lower() == requested.remote.lower():
            raise UsageError(
                f"{requested.remote} is already connected as '{other.repository}'; change it with --name "
                f"{other.repository}, or run `sixfold pipeline connections delete {other.repository}`"
            )
    if previous and previous.remote.lower() != requested.remote.lower():
        raise UsageError(f"repository '{name}' is the mirror of {previous.remote}; choose another name with --name")
    if not previous and name in repositories.names() and repositories.list_refs(name):
        raise UsageError(
            f"repository '{name}' exists and is not empty; choose another name with --name, or delete it with "
            f"`sixfold git delete {name}`"
        )


async def disconnect(process: Process, repository: str, *, on_allowed: Callable[[], Awaitable[None]]) -> Connection:
    """Deletes a connection and its secrets. The mirror stays as an ordinary repository.

    `on_allowed` runs before the first change. Raises UsageError.
    """
    async with catalog.lock(process) as pipeline_catalog:
        if repository not in pipeline_catalog[CONNECTIONS]:
            raise UsageError(f"there is no connection {repository!r}; `sixfold pipeline connections list` lists all")
        connection = pipeline_catalog[CONNECTIONS][repository]
        await on_allowed()
        file = _get_secrets_path(process.data_dir, connection.repository_id)
        file.unlink(missing_ok=True)
        await secret_changes.announce(process, file)
        await catalog.write(process, CONNECTIONS.delete(repository))
    return connection


def _validate_url(option: str, url: str) -> str:
    """Validates `url` and returns it without a slash at the end.

    Raises UsageError if it is invalid, or if it uses plain HTTP to another machine, which would expose the access
    token.
    """
    if addresses.has_valid_address(url) and not re.search(r"[^!-~]|[@?#]", url):
        parts = urlsplit(url)
        if parts.scheme == "https" or (parts.scheme == "http" and _is_loopback(parts.hostname or "")):
            return url.rstrip("/")
    raise UsageError(
        f"{option}: expected https://HOST[/PATH] without a user, a password or a query; http is for this machine only"
    )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
