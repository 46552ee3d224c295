"""HTTP routes for what CodeCommit's API lacks: commit statuses, protections, and a pull request's checks and diff.

Source of the statuses' paths and JSON: GitHub's REST API, "Commit statuses".
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from sixfold import clock as clocks
from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.service import AwsError
from sixfold.gateway.problems import Problem
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.git import CommitStatusPosted
from sixfold_functions.git import access, catalog, client
from sixfold_functions.git.review import protection, pull_requests, statuses
from sixfold_functions.git.review.protection import PROTECT, Protection
from sixfold_functions.git.storage.object_reader import OID
from sixfold_functions.iam import client as iam

T = TypeVar("T")
POST_STATUS = "sixfold:GitPostStatus"
CONTEXT_KEY = "sixfold:StatusContext"
SOURCE = "/gateway/git"
BODY_BYTES_MAX = 16 * 1024
DIFF_BYTES_MAX = 8 << 20


class NewStatus(msgspec.Struct, frozen=True):
    """Body of `POST /git/<name>/statuses/<commit>`."""

    state: Literal["pending", "success", "failure", "error"]
    context: protection.Context = "default"
    description: Annotated[str, msgspec.Meta(max_length=140)] | None = None
    target_url: Annotated[str, msgspec.Meta(pattern=r"\A(https?://[!-~]{1,1000})?\Z")] | None = None


class _Call:
    """An HTTP request to the code review routes of one repository, with its caller and its permission checks."""

    def __init__(self, process: Process, recorder: iam.Recorder, request: Request, operation: str) -> None:
        self.process = process
        self.request = request
        self.repositories = client.GitRepositories(process.data_dir)
        self.name: str = request.path_params["repository"].removesuffix(".git")
        self.principal = request.scope["principal"]
        call = iam.ApiCall.of_route(request, "codecommit", operation, repositoryName=self.name)
        self.api = iam.ApiCall(process, call, recorder)

    async def allow(self, action: str, context: Mapping[str, tuple[str, ...]] | None = None) -> str:
        """Checks that the caller may perform `action` on the repository, and returns the repository's id.

        The permission is checked first, so that a caller without it cannot find out whether the repository exists.
        """
        try:
            tags = (await catalog.STORE.read(self.process)).repository(self.repositories.id_of(self.name)).get("tags")
        except client.GitError:
            tags = None
        await self.api.allow(access.arn(self.name), action=action, tags=tags or {}, context=context)
        return self.repositories.id_of(self.name)

    async def body(self, shape: type[T], example: str) -> T:
        """Decodes the request's JSON body as the type `shape`.

        If the body is invalid, raises Problem (HTTP 422) with a message that shows `example`.
        """
        try:
            return msgspec.json.decode(await self.request.body(), type=shape)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise Problem(422, f"expected JSON like {example}: {error}") from None

    async def commit(self) -> str:
        """Returns the id of the commit that the request's URL names."""
        return await asyncio.to_thread(self.repositories.resolve, self.name, self.request.path_params["revision"])

    async def pull_request(self, action: str) -> tuple[catalog.Catalog, pull_requests.PullRequest]:
        """Checks a permission, and returns the current state of the pull request that the request's URL names."""
        repository_id, number = await self.allow(action), self.request.path_params["number"]
        known = await catalog.STORE.read(self.process)
        document = known.all(pull_requests.KIND).get(number)
        if document is None or document["repositoryId"] != repository_id:
            raise Problem(404, f"repository '{self.name}' has no pull request {number[:20]!r}; see `sixfold pr list`")
        pull = pull_requests.load(document, self.name)
        await pull_requests.follow(self.repositories, pull, self.api.now_s)
        return known, pull


# Commit statuses.


async def _post_status(call: _Call) -> Response:
    new = await call.body(NewStatus, '{"state": "success", "context": "ci/test"}')
    await call.allow(POST_STATUS, {CONTEXT_KEY: (new.context,)})
    if new.context.casefold().startswith(statuses.PIPELINE_CONTEXT):
        raise Problem(403, f"only pipelines post contexts that start with {statuses.PIPELINE_CONTEXT}; choose another")
    commit = call.request.path_params["revision"]
    if not OID.fullmatch(commit) or await call.commit() != commit:  # a branch may have moved since the check ran
        raise Problem(422, f"expected the 40 digits of the commit that was checked, found {commit[:60]!r}")
    contexts = {new.context, *await statuses.read(call.process, call.name, commit)}
    if sum(not each.startswith(statuses.PIPELINE_CONTEXT) for each in contexts) > statuses.CONTEXTS_MAX:
        raise Problem(422, f"this commit has {statuses.CONTEXTS_MAX} contexts, which is the limit; use one of them")
    event = CommitStatusPosted(
        repository=call.name,
        commit=commit,
        context=new.context,
        state=new.state,
        description=new.description or "",
        url=new.target_url or "",
        creator=f"{call.principal.kind}:{call.principal.name}",
        at_ms=clocks.now_ms(call.process.clock),
    )
    await call.api.record(noted={"commitId": commit, "context": new.context, "state": new.state})
    await Publisher(call.process.require_bus(), source=SOURCE, clock=call.process.clock).publish(event)
    return _json(_shown(event), 201)


async def _newest_statuses(call: _Call) -> tuple[str, list[CommitStatusPosted]]:
    await call.allow(access.PULL)
    commit = await call.commit()
    posted = await statuses.read(call.process, call.name, commit)
    return commit, sorted(posted.values(), key=lambda each: -each.at_ms)


async def _list_statuses(call: _Call) -> Response:
    return _json([_shown(each) for each in (await _newest_statuses(call))[1]])


async def _combined_status(call: _Call) -> Response:
    commit, posted = await _newest_statuses(call)
    shown = [_shown(each) for each in posted]
    return _json({"state": statuses.combined(posted), "sha": commit, "total_count": len(shown), "statuses": shown})


def _shown(status: CommitStatusPosted) -> dict[str, Any]:
    at = f"{datetime.datetime.fromtimestamp(status.at_ms / 1000, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"
    return {
        "state": status.state,
        "context": status.context,
        "description": status.description or None,
        "target_url": status.url or None,
        "creator": {"login": status.creator},
        "created_at": at,
        "updated_at": at,
    }


# Protections.


async def _list_protections(call: _Call) -> Response:
    repository_id = await call.allow(access.PULL)
    return _json(protection.of_repository(await catalog.STORE.read(call.process), repository_id))


async def _protect(call: _Call) -> Response:
    await call.allow(PROTECT)
    new = await call.body(Protection, '{"pattern": "refs/heads/release/*", "approvals": 1, "checks": ["ci/test"]}')
    if new.pattern.startswith("refs/tags/") and new != Protection(pattern=new.pattern):
        raise Problem(422, "nothing is merged into a tag, so it cannot require approvals or checks; leave them out")
    await _replace_protection(call, new.pattern, new)
    return _json(new)


async def _unprotect(call: _Call) -> Response:
    await call.allow(PROTECT)
    await _replace_protection(call, call.request.query_params.get("pattern", ""), None)
    return Response(status_code=204)


async def _replace_protection(call: _Call, pattern: str, new: Protection | None) -> None:
    async with catalog.STORE.changing(call.process) as known:
        repository_id = call.repositories.id_of(call.name)
        by_pattern = {each.pattern: each for each in protection.of_repository(known, repository_id)}
        if new is not None:
            by_pattern[pattern] = new
        elif by_pattern.pop(pattern, None) is None:
            listing = f"sixfold git protections {call.name}"
            raise Problem(404, f"there is no protection with the pattern {pattern[:300]!r}; see `{listing}`")
        if len(by_pattern) > protection.PROTECTIONS_MAX:
            raise Problem(422, f"a repository can have {protection.PROTECTIONS_MAX} protections; join some with `*`")
        protections = msgspec.to_builtins([by_pattern[each] for each in sorted(by_pattern)])
        document = {"repositoryId": repository_id, "protections": protections} if protections else None
        await call.api.record(noted={"pattern": pattern, "protection": msgspec.json.encode(new).decode()})
        await catalog.STORE.write(call.process, (protection.KIND, repository_id, document))


# Pull requests.


async def _checks(call: _Call) -> Response:
    known, pull = await call.pull_request("codecommit:GetPullRequest")
    return _json(await pull_requests.requirements(call.process, known, pull))


async def _diff(call: _Call) -> Response:
    _, pull = await call.pull_request(access.PULL)
    commits = (pull.merge_base or pull.destination_commit, pull.source_commit)
    words = ("diff-tree", "-r", "--patch", "--find-renames", *commits)
    try:
        return Response(
            await call.repositories.run(call.name, *words, bytes_max=DIFF_BYTES_MAX), media_type="text/plain"
        )
    except client.TooLargeError:
        advice = f"run `git diff {' '.join(each[:12] for each in commits)}` in a clone"
        raise Problem(422, f"the diff is larger than {DIFF_BYTES_MAX >> 20} MiB; {advice}") from None


def _json(content: object, status: int = 200) -> Response:
    return Response(msgspec.json.encode(content), status, media_type="application/json")


_Handler = Callable[[_Call], Awaitable[Response]]
_ROUTES: tuple[tuple[str, str, str, _Handler], ...] = (
    ("POST", "statuses/{revision}", "PostCommitStatus", _post_status),
    ("GET", "commits/{revision:path}/statuses", "ListCommitStatuses", _list_statuses),
    ("GET", "commits/{revision:path}/status", "GetCommitStatus", _combined_status),
    ("GET", "protections", "ListProtections", _list_protections),
    ("PUT", "protections", "PutProtection", _protect),
    ("DELETE", "protections", "DeleteProtection", _unprotect),
    ("GET", "pulls/{number}/checks", "GetPullRequestChecks", _checks),
    ("GET", "pulls/{number}/diff", "GetPullRequestDiff", _diff),
)
"""Method, path below `/git/<name>/`, name in the audit trail, and handler."""


def routes(gateway: Gateway) -> list[Route]:
    """Returns the HTTP routes for code review. The audit trail records each change and each call that IAM denies."""
    recorder = iam.Recorder(gateway.process, SOURCE)

    def route(method: str, path: str, operation: str, handler: _Handler) -> Route:
        async def answer(request: Request) -> Response:
            call = _Call(gateway.process, recorder, request, operation)
            try:
                return await handler(call)
            except (client.RepositoryNameError, client.RepositoryNotFoundError, client.RevisionNotFoundError) as error:
                raise Problem(404, str(error)) from None
            except AwsError as refusal:
                if refusal.code != "AccessDeniedException":
                    raise Problem(503, refusal.message) from None
                with contextlib.suppress(AwsError):
                    await call.api.record(refusal)
                raise Problem(403, refusal.message) from None

        where = f"/git/{{repository}}/{path}"
        return Route(path=where, endpoint=answer, methods=(method,), allow=access.KINDS, body_bytes_max=BODY_BYTES_MAX)

    return [route(*each) for each in _ROUTES]
