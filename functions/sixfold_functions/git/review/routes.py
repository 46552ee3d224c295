"""HTTP routes for what CodeCommit's API lacks: commit statuses, protections, and a pull request's checks and diff.

Source of the statuses' paths and JSON: GitHub's REST API, "Commit statuses".
"""

from __future__ import annotations

import asyncio
import datetime
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Literal

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.problems import Problem
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.git import CommitStatusPosted
from sixfold_functions.git import access, catalog, client
from sixfold_functions.git.model import statuses
from sixfold_functions.git.model.entries import (
    PROTECTIONS,
    PULL_REQUESTS,
    CheckContext,
    Protection,
    PullRequest,
    RepositoryProtections,
)
from sixfold_functions.git.review import protection, pull_requests
from sixfold_functions.git.review.protection import PROTECT
from sixfold_functions.iam import client as iam

POST_STATUS = "sixfold:GitPostStatus"
CONTEXT_KEY = "sixfold:StatusContext"
SOURCE = "/gateway/git"
BODY_BYTES_MAX = 16 * 1024
DIFF_BYTES_MAX = 8 << 20


class NewStatus(msgspec.Struct, frozen=True):
    """Body of `POST /git/<name>/statuses/<commit>`."""

    state: Literal["pending", "success", "failure", "error"]
    context: CheckContext = "default"
    description: Annotated[str, msgspec.Meta(max_length=140)] | None = None
    target_url: Annotated[str, msgspec.Meta(pattern=r"\A(https?://[!-~]{1,1000})?\Z")] | None = None


class _ReviewCall:
    """An HTTP request to the code review routes of one repository, with its caller and its permission checks."""

    def __init__(self, process: Process, recorder: iam.CallRecorder, request: Request, operation: str) -> None:
        self.process = process
        self.request = request
        self.repositories = client.GitRepositories(process.data_dir)
        self.name: str = request.path_params["repository"].removesuffix(".git")
        self.principal = request.scope["principal"]
        call = iam.ApiCall.from_route(request, "codecommit", operation, repositoryName=self.name)
        self.api = iam.ApiCall(process, call, recorder)

    async def authorize(self, action: str, context: Mapping[str, tuple[str, ...]] | None = None) -> str:
        """Checks that the caller may perform `action` on the repository, and returns the repository's id.

        The permission is checked first, so that a caller without it cannot find out whether the repository exists.
        """
        tags = await catalog.read_tags(self.process, self.name)
        await self.api.authorize(access.arn(self.name), action=action, tags=tags, context=context)
        return self.repositories.get_id(self.name)

    async def read_body[T](self, shape: type[T], example: str) -> T:
        """Decodes the request's JSON body as the type `shape`.

        If the body is invalid, raises Problem (HTTP 422) with a message that shows `example`.
        """
        try:
            return msgspec.json.decode(await self.request.body(), type=shape)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise Problem(422, f"expected JSON like {example}: {error}") from None

    async def resolve_commit(self) -> str:
        """Returns the id of the commit that the request's URL names."""
        return await asyncio.to_thread(self.repositories.resolve, self.name, self.request.path_params["revision"])

    async def load_pull_request(self, action: str) -> tuple[catalog.Catalog, PullRequest]:
        """Checks a permission, and returns the current state of the pull request that the request's URL names."""
        repository_id = await self.authorize(action)
        number = self.request.path_params["number"]
        git_catalog = await catalog.STORE.read(self.process)
        entry = git_catalog[PULL_REQUESTS].get(number)
        if entry is None or entry.repository_id != repository_id:
            raise Problem(404, f"repository '{self.name}' has no pull request {number[:20]!r}; see `sixfold pr list`")
        pull = entry.copy(self.name)
        await pull_requests.follow(self.repositories, pull, self.api.now_s)
        return git_catalog, pull


# Commit statuses.

_CHECKED_COMMIT = re.compile(r"[0-9a-f]{12,40}")


async def _post_status(call: _ReviewCall) -> Response:
    new_status = await call.read_body(NewStatus, '{"state": "success", "context": "ci/test"}')
    await call.authorize(POST_STATUS, {CONTEXT_KEY: (new_status.context,)})
    if new_status.context.casefold().startswith(statuses.PIPELINE_CONTEXT):
        raise Problem(403, f"only pipelines post contexts that start with {statuses.PIPELINE_CONTEXT}; choose another")
    digits = call.request.path_params["revision"]
    commit = await call.resolve_commit() if _CHECKED_COMMIT.fullmatch(digits) else ""
    if not commit.startswith(digits):  # a branch may have moved since the check ran
        raise Problem(422, f"expected 12 to 40 digits of the commit that was checked, found {digits[:60]!r}")
    contexts = {new_status.context, *await statuses.read(call.process, call.repositories.get_id(call.name), commit)}
    if sum(not context.startswith(statuses.PIPELINE_CONTEXT) for context in contexts) > statuses.CONTEXTS_MAX:
        raise Problem(422, f"this commit has {statuses.CONTEXTS_MAX} contexts, which is the limit; use one of them")
    event = CommitStatusPosted(
        repository=call.name,
        repository_id=call.repositories.get_id(call.name),
        commit=commit,
        context=new_status.context,
        state=new_status.state,
        description=new_status.description or "",
        url=new_status.target_url or "",
        creator=iam.format_actor(call.principal),
        at_ms=clocks.now_ms(call.process.clock),
    )
    await call.api.record(details={"commitId": commit, "context": new_status.context, "state": new_status.state})
    await Publisher(call.process.require_bus(), source=SOURCE, clock=call.process.clock).publish(event)
    return _build_json_response(_format_status(event), 201)


async def _read_newest_statuses(call: _ReviewCall) -> tuple[str, list[CommitStatusPosted]]:
    await call.authorize(access.PULL)
    commit = await call.resolve_commit()
    commit_statuses = await statuses.read(call.process, call.repositories.get_id(call.name), commit)
    return commit, list(commit_statuses.values())[::-1]


async def _list_statuses(call: _ReviewCall) -> Response:
    return _build_json_response([_format_status(status) for status in (await _read_newest_statuses(call))[1]])


async def _get_combined_status(call: _ReviewCall) -> Response:
    commit, commit_statuses = await _read_newest_statuses(call)
    documents = [_format_status(status) for status in commit_statuses]
    return _build_json_response(
        {
            "state": statuses.combine_states(commit_statuses),
            "sha": commit,
            "total_count": len(documents),
            "statuses": documents,
        }
    )


def _format_status(status: CommitStatusPosted) -> dict[str, Any]:
    timestamp = f"{datetime.datetime.fromtimestamp(status.at_ms / 1000, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"
    return {
        "state": status.state,
        "context": status.context,
        "description": status.description or None,
        "target_url": status.url or None,
        "creator": {"login": status.creator},
        "created_at": timestamp,
        "updated_at": timestamp,
    }


# Protections.


async def _list_protections(call: _ReviewCall) -> Response:
    repository_id = await call.authorize(access.PULL)
    return _build_json_response(protection.list_for_repository(await catalog.STORE.read(call.process), repository_id))


async def _protect(call: _ReviewCall) -> Response:
    await call.authorize(PROTECT)
    new_protection = await call.read_body(
        Protection, '{"pattern": "refs/heads/release/*", "approvals": 1, "checks": ["ci/test"]}'
    )
    if new_protection.pattern.startswith("refs/tags/") and new_protection != Protection(pattern=new_protection.pattern):
        raise Problem(422, "nothing is merged into a tag, so it cannot require approvals or checks; leave them out")
    await _replace_protection(call, new_protection.pattern, new_protection)
    return _build_json_response(new_protection)


async def _unprotect(call: _ReviewCall) -> Response:
    await call.authorize(PROTECT)
    await _replace_protection(call, call.request.query_params.get("pattern", ""), None)
    return Response(status_code=204)


async def _replace_protection(call: _ReviewCall, pattern: str, new_protection: Protection | None) -> None:
    async with catalog.STORE.lock(call.process) as git_catalog:
        repository_id = call.repositories.get_id(call.name)
        by_pattern = {rule.pattern: rule for rule in protection.list_for_repository(git_catalog, repository_id)}
        if new_protection is not None:
            by_pattern[pattern] = new_protection
        elif by_pattern.pop(pattern, None) is None:
            listing = f"sixfold git protections list {call.name}"
            raise Problem(404, f"there is no protection with the pattern {pattern[:300]!r}; see `{listing}`")
        if len(by_pattern) > protection.PROTECTIONS_MAX:
            raise Problem(422, f"a repository can have {protection.PROTECTIONS_MAX} protections; join some with `*`")
        entry = RepositoryProtections(tuple(by_pattern[key] for key in sorted(by_pattern)))
        change = PROTECTIONS.put(repository_id, entry) if by_pattern else PROTECTIONS.delete(repository_id)
        await call.api.record(details={"pattern": pattern, "protection": msgspec.json.encode(new_protection).decode()})
        await catalog.STORE.write(call.process, change)


# Pull requests.


async def _get_checks(call: _ReviewCall) -> Response:
    git_catalog, pull = await call.load_pull_request("codecommit:GetPullRequest")
    return _build_json_response(await pull_requests.evaluate_requirements(call.process, git_catalog, pull))


async def _get_diff(call: _ReviewCall) -> Response:
    _, pull = await call.load_pull_request(access.PULL)
    commits = (pull.merge_base or pull.destination_commit, pull.source_commit)
    args = ("diff-tree", "-r", "--patch", "--find-renames", *commits)
    try:
        return Response(
            await call.repositories.run(call.name, *args, bytes_max=DIFF_BYTES_MAX), media_type="text/plain"
        )
    except client.TooLargeError:
        advice = f"run `git diff {' '.join(commit[:12] for commit in commits)}` in a clone"
        raise Problem(422, f"the diff is larger than {DIFF_BYTES_MAX >> 20} MiB; {advice}") from None


def _build_json_response(content: object, status: int = 200) -> Response:
    return Response(msgspec.json.encode(content), status, media_type="application/json")


_Handler = Callable[[_ReviewCall], Awaitable[Response]]
_ROUTES: tuple[tuple[str, str, str, str, _Handler], ...] = (
    ("POST", "statuses/{revision}", "PostCommitStatus", POST_STATUS, _post_status),
    ("GET", "commits/{revision:path}/statuses", "ListCommitStatuses", access.PULL, _list_statuses),
    ("GET", "commits/{revision:path}/status", "GetCommitStatus", access.PULL, _get_combined_status),
    ("GET", "protections", "ListProtections", access.PULL, _list_protections),
    ("PUT", "protections", "PutProtection", PROTECT, _protect),
    ("DELETE", "protections", "DeleteProtection", PROTECT, _unprotect),
    ("GET", "pulls/{number}/checks", "GetPullRequestChecks", "codecommit:GetPullRequest", _get_checks),
    ("GET", "pulls/{number}/diff", "GetPullRequestDiff", access.PULL, _get_diff),
)
"""Method, path below `/git/<name>/`, name in the audit trail, action in policies, and handler."""


def routes(gateway: Gateway) -> list[Route]:
    """Returns the HTTP routes for code review. The audit trail records each change and each call that IAM denies."""
    recorder = iam.CallRecorder(gateway.process, SOURCE)

    def build_route(method: str, path: str, operation: str, action: str, handler: _Handler) -> Route:
        async def handle(request: Request) -> Response:
            call = _ReviewCall(gateway.process, recorder, request, operation)
            try:
                return await handler(call)
            except (client.RepositoryNameError, client.RepositoryNotFoundError, client.RevisionNotFoundError) as error:
                raise Problem(404, str(error)) from None
            except AwsError as rejection:
                if rejection.code != "AccessDeniedException":
                    raise Problem(503, rejection.message) from None
                raise Problem(403, rejection.message) from None

        full_path = f"/git/{{repository}}/{path}"
        return Route(
            path=full_path,
            endpoint=handle,
            methods=(method,),
            allow=access.KINDS,
            body_bytes_max=BODY_BYTES_MAX,
            permission=access.declare(action),
        )

    return [build_route(*spec) for spec in _ROUTES]
