"""Checks the signature of a webhook from GitHub or Bitbucket Cloud, and reads what has changed. Does no I/O.

Sources: GitHub Docs, "Webhook events and payloads" and "Validating webhook deliveries"; Bitbucket Cloud's
documentation, "Event payloads" and "Manage webhooks". Gitea sends GitHub's headers and payloads.
"""

from __future__ import annotations

import datetime
import hashlib
import hmac
import re
from collections.abc import Mapping
from typing import Annotated
from urllib.parse import unquote_to_bytes

import msgspec

from sixfold.errors import UsageError
from sixfold_events.types.pipeline import RemoteChanged, RemotePullRequest
from sixfold_functions.pipeline.catalog import Connection

SIGNATURE_HEADERS = {"github": "x-hub-signature-256", "bitbucket": "x-hub-signature"}
REFS_MAX = 1000
"""Maximum number of refs in one webhook."""
_PREFIXES = {"branch": "refs/heads/", "tag": "refs/tags/", "annotated_tag": "refs/tags/"}
_GITHUB_CHANGES = {
    "opened": "OPEN",
    "reopened": "OPEN",
    "synchronize": "UPDATED",
    "synchronized": "UPDATED",  # Gitea's word
    "closed": "CLOSED",
}
_BITBUCKET_CHANGES = {
    "pullrequest:created": "OPEN",
    "pullrequest:updated": "UPDATED",
    "pullrequest:fulfilled": "CLOSED",
    "pullrequest:rejected": "CLOSED",
}

_Name = Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x20\x7f]{1,256}\Z")]
_Commit = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{12,40}\Z")]
_Number = Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
_Time = Annotated[datetime.datetime, msgspec.Meta(tz=True)]


class IgnoredError(Exception):
    """A webhook request is valid, but is ignored. The message says why; the git host shows it in its delivery log."""


class _Repository(msgspec.Struct):
    full_name: str


class _User(msgspec.Struct):
    login: str = ""
    nickname: str = ""
    """Bitbucket's name for `login`."""


class _GitHubEnd(msgspec.Struct):
    ref: _Name
    sha: _Commit
    repo: _Repository | None = None
    """None if the fork was deleted."""


class _GitHubPullRequest(msgspec.Struct):
    number: _Number
    head: _GitHubEnd
    base: _GitHubEnd
    updated_at: _Time
    merged: bool | None = False
    merge_commit_sha: _Commit | None = None
    """Until the pull request is merged, this is GitHub's test merge commit."""


class _GitHub(msgspec.Struct):
    repository: _Repository
    sender: _User
    ref: _Name = ""
    ref_type: str = ""
    action: str = ""
    pull_request: _GitHubPullRequest | None = None


class _BitbucketRef(msgspec.Struct):
    name: _Name
    type: str = "branch"


class _BitbucketChange(msgspec.Struct):
    old: _BitbucketRef | None = None
    new: _BitbucketRef | None = None


class _BitbucketPush(msgspec.Struct):
    changes: Annotated[list[_BitbucketChange], msgspec.Meta(max_length=REFS_MAX)]


class _BitbucketCommit(msgspec.Struct):
    hash: _Commit


class _BitbucketEnd(msgspec.Struct):
    branch: _BitbucketRef
    commit: _BitbucketCommit | None = None
    repository: _Repository | None = None


class _BitbucketPullRequest(msgspec.Struct):
    id: _Number
    state: str
    source: _BitbucketEnd
    destination: _BitbucketEnd
    updated_on: _Time
    merge_commit: _BitbucketCommit | None = None


class _Bitbucket(msgspec.Struct):
    repository: _Repository
    actor: _User | None = None
    push: _BitbucketPush | None = None
    pullrequest: _BitbucketPullRequest | None = None


def is_signed(connection: Connection, secret: str, headers: Mapping[str, str], body: bytes) -> bool:
    """Returns whether a webhook request's signature header is the HMAC-SHA256 of `body`. Compares in constant time."""
    expected = "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
    signature = headers.get(SIGNATURE_HEADERS[connection.provider], "")
    return hmac.compare_digest(expected.encode(), signature.encode(errors="replace"))


def parse_change(connection: Connection, headers: Mapping[str, str], body: bytes) -> RemoteChanged:
    """Parses a webhook from GitHub or Bitbucket, and returns which branches, tags or pull request changed.

    Raises IgnoredError if the webhook reports no relevant change, and UsageError if its body is not valid.
    """
    if body.startswith(b"payload="):  # GitHub's default content type is a form
        body = unquote_to_bytes(body.removeprefix(b"payload=").replace(b"+", b" "))
    if connection.provider == "github":
        user, refs, pull_request = _parse_github(connection, headers.get("x-github-event", ""), body)
    else:
        user, refs, pull_request = _parse_bitbucket(connection, headers.get("x-event-key", ""), body)
    refs = [ref for ref in refs if ref.startswith(("refs/heads/", "refs/tags/"))]
    if not refs and pull_request is None:
        raise IgnoredError("it changes no branch, tag or pull request")
    name = re.sub(r"[^\w.@\[\]-]+", "-", user, flags=re.ASCII)[:100].strip(".-") or "unknown"
    return RemoteChanged(
        repository=connection.repository,
        actor=f"{connection.provider}:{name}",
        digest=hashlib.sha256(body).hexdigest(),
        refs=refs,
        pull_request=pull_request,
    )


def _parse_github(connection: Connection, event: str, body: bytes) -> tuple[str, list[str], RemotePullRequest | None]:
    if event not in ("push", "delete", "pull_request"):
        raise IgnoredError("only the events push, delete and pull_request are used")
    payload = _decode(body, _GitHub)
    _check_repository(connection, payload.repository)
    pull = payload.pull_request
    if pull is None or payload.action not in _GITHUB_CHANGES:
        return payload.sender.login, [_PREFIXES.get(payload.ref_type, "") + payload.ref], None
    from_fork = not _is_own(connection, pull.head.repo)
    if from_fork and not connection.forks:
        raise IgnoredError(
            "the pull request is from a fork; allow these with `sixfold pipeline connections create --forks`"
        )
    pull_request = RemotePullRequest(
        number=pull.number,
        change=_GITHUB_CHANGES[payload.action],
        source_ref=f"refs/pull/{pull.number}/head" if from_fork else f"refs/heads/{pull.head.ref}",
        source_commit=pull.head.sha,
        destination_ref=f"refs/heads/{pull.base.ref}",
        merged_commit=pull.merge_commit_sha or "" if pull.merged else "",
        updated_at_ms=int(pull.updated_at.timestamp() * 1000),
    )
    return payload.sender.login, [], pull_request


def _parse_bitbucket(
    connection: Connection, event: str, body: bytes
) -> tuple[str, list[str], RemotePullRequest | None]:
    if event != "repo:push" and event not in _BITBUCKET_CHANGES:
        raise IgnoredError(f"only the events repo:push, {', '.join(_BITBUCKET_CHANGES)} are used")
    payload = _decode(body, _Bitbucket)
    _check_repository(connection, payload.repository)
    user = payload.actor.nickname if payload.actor else ""
    pull = payload.pullrequest
    if pull is None or event == "repo:push":
        changed_refs = filter(
            None, (change.new or change.old for change in (payload.push.changes if payload.push else ()))
        )
        return user, [_PREFIXES.get(ref.type, "") + ref.name for ref in changed_refs], None
    if not _is_own(connection, pull.source.repository) or pull.source.commit is None:
        raise IgnoredError("the pull request is from a fork")
    # The header is not signed, so the state in the body decides whether the pull request is closed.
    if (_BITBUCKET_CHANGES[event] == "CLOSED") == (pull.state == "OPEN"):
        raise IgnoredError("the state of the pull request does not fit the event")
    pull_request = RemotePullRequest(
        number=pull.id,
        change=_BITBUCKET_CHANGES[event],
        source_ref=f"refs/heads/{pull.source.branch.name}",
        source_commit=pull.source.commit.hash,
        destination_ref=f"refs/heads/{pull.destination.branch.name}",
        merged_commit=pull.merge_commit.hash if pull.merge_commit and pull.state == "MERGED" else "",
        updated_at_ms=int(pull.updated_on.timestamp() * 1000),
    )
    return user, [], pull_request


def _decode[T](body: bytes, shape: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UsageError(f"expected the JSON payload of a webhook: {error}") from None


def _is_own(connection: Connection, repository: _Repository | None) -> bool:
    return repository is not None and repository.full_name.lower() == connection.remote.lower()


def _check_repository(connection: Connection, repository: _Repository) -> None:
    if not _is_own(connection, repository):
        raise IgnoredError(f"the connection is for {connection.remote}, not for {repository.full_name[:200]}")
