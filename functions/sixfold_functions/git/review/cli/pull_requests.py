"""`sixfold pr …`: opens, reviews and merges pull requests."""

from __future__ import annotations

import contextlib
import enum
import sys
import uuid
from collections.abc import AsyncGenerator
from typing import Annotated, Any

import typer
from rich.console import Group, RenderableType

from sixfold import errors
from sixfold.cli import base, output
from sixfold.cli.command import Markup, Result, command, styled, table
from sixfold.machine import times
from sixfold_functions.git.review.cli import remote
from sixfold_functions.git.review.cli.protections import format_state
from sixfold_functions.git.review.cli.remote import GatewayRejectedError, Json, Remote, UrlOption

app = typer.Typer(
    no_args_is_help=True, help="Open, review and merge pull requests.", epilog="Example:  sixfold pr create"
)

NumberArgument = Annotated[
    int | None, typer.Argument(min=1, help="Number of the pull request.", show_default="that of the current branch")
]
RepositoryOption = Annotated[
    str | None, typer.Option("--repository", help="Name of the repository.", show_default="that of the working copy")
]
CommitOption = Annotated[
    str | None, typer.Option("--commit", help="Reject unless the source is still at this commit, which you have read.")
]
_TITLE_CHARS_MAX = 150


class PullRequestFilter(enum.StrEnum):
    """Which pull requests to list."""

    OPEN = "open"
    CLOSED = "closed"
    ALL = "all"


# Calls.


async def _paginate(connection: Remote, operation: str, member: str, **parameters: Any) -> AsyncGenerator[Any]:
    token = None
    while True:
        page = await connection.call_api(operation, **parameters, nextToken=token)
        for element in page.get(member, ()):
            yield element
        if not (token := page.get("nextToken")):
            return


def _flatten(response: Json) -> Json:
    """Returns the pull request in an API response as one flat dict.

    The fields of the only entry in `pullRequestTargets` move to the top level.
    """
    pull = dict(response["pullRequest"])
    [target] = pull.pop("pullRequestTargets")
    return {**pull, **target}


async def _list_pulls(connection: Remote, state: PullRequestFilter) -> AsyncGenerator[Json]:
    status = None if state is PullRequestFilter.ALL else state.upper()
    async for pull_id in _paginate(
        connection,
        "ListPullRequests",
        "pullRequestIds",
        repositoryName=connection.require_repository(),
        pullRequestStatus=status,
    ):
        yield _flatten(await connection.call_api("GetPullRequest", pullRequestId=pull_id))


async def _find(connection: Remote, number: int | None) -> Json:
    """Returns pull request `number`. Without a number, returns the newest open one of the checked-out branch."""
    if number is not None:
        pull = _flatten(await connection.call_api("GetPullRequest", pullRequestId=str(number)))
        if connection.repository not in ("", pull["repositoryName"]):
            name = pull["repositoryName"]
            raise errors.UsageError(
                f"#{number} is in repository {name}, not in {connection.repository}; add --repository {name}"
            )
        connection.repository = pull["repositoryName"]
        return pull
    if not (branch := remote.read_current_branch()):
        raise errors.UsageError(
            "no branch is checked out here; give the number of a pull request from `sixfold pr list`"
        )
    async for pull in _list_pulls(connection, PullRequestFilter.OPEN):
        if _get_branch(pull, "source") == branch:
            return pull
    raise errors.UsageError(f"branch {branch} has no open pull request; give a number, or run `sixfold pr create`")


async def _fetch_requirements(connection: Remote, pull: Json) -> list[Json]:
    requirements: list[Json] = (await connection.call_route("GET", f"pulls/{pull['pullRequestId']}/checks")).json()
    return requirements


async def _fetch_conflicts(connection: Remote, pull: Json) -> list[str]:
    parameters = {
        "repositoryName": pull["repositoryName"],
        "sourceCommitSpecifier": pull["sourceCommit"],
        "destinationCommitSpecifier": pull["destinationCommit"],
        "mergeOption": "THREE_WAY_MERGE",
        "conflictDetailLevel": "LINE_LEVEL",
    }
    files = _paginate(connection, "GetMergeConflicts", "conflictMetadataList", **parameters)
    kinds = ("contentConflict", "fileModeConflict", "objectTypeConflict")
    return [file["filePath"] async for file in files if any(map(file.get, kinds))]


def _require_commit(pull: Json, commit: str | None) -> None:
    if commit is not None and len(commit) < 12:  # an author can easily make another commit with a shorter prefix
        raise errors.UsageError(f"--commit needs at least 12 digits of the commit's id, found {commit!r}")
    if commit is not None and not pull["sourceCommit"].startswith(commit):
        source_commit = pull["sourceCommit"][:12]
        number = pull["pullRequestId"]
        raise errors.SixfoldError(
            f"expected commit {commit!r}, but #{number} is at {source_commit}; read `sixfold pr diff {number}`"
        )


# Output.


def _get_branch(pull: Json, side: str) -> str:
    return str(pull[f"{side}Reference"]).removeprefix("refs/heads/")


def _format_principal(arn: str) -> str:
    return arn.partition("/")[2] or "operator"


def _get_state(pull: Json) -> str:
    return "merged" if pull["mergeMetadata"]["isMerged"] else str(pull["pullRequestStatus"]).lower()


def _format_time(time_s: float) -> str:
    return times.format_time(round(time_s * 1000), "seconds")


def _format_headline(pull: Json) -> Markup:
    source = _get_branch(pull, "source")
    destination = _get_branch(pull, "destination")
    title = output.escape_control(pull["title"])
    return styled("[bold]#{} {}[/bold] ({} into {})", pull["pullRequestId"], title, source, destination)


def _format_text(text: str, indent: str = "") -> str:
    return "\n".join(indent + output.escape_markup(line.expandtabs(4)) for line in text.splitlines())


def _filter_blocking(requirements: list[Json]) -> list[Json]:
    return [
        requirement for requirement in requirements if requirement["required"] and requirement["state"] != "success"
    ]


def _render_requirements(requirements: list[Json]) -> RenderableType:
    if not requirements:
        return "No checks and no required approvals."
    return table(
        requirements,
        {
            "what": "name",
            "state": lambda requirement: format_state(requirement["state"]),
            "required": lambda requirement: "yes" if requirement["required"] else "no",
            "details": "detail",
        },
    )


def _render_pulls(pulls: list[Json]) -> RenderableType:
    if not pulls:
        return "No pull requests."
    view = table(
        pulls,
        {
            "#": "pullRequestId",
            "title": "title",
            "from": lambda pull: _get_branch(pull, "source"),
            "into": lambda pull: _get_branch(pull, "destination"),
            "author": lambda pull: _format_principal(pull["authorArn"]),
            "state": _get_state,
            "last activity": lambda pull: _format_time(pull["lastActivityDate"]),
        },
    )
    return output.fit(view, "last activity", "into")


def _render_details(pull: Json) -> Group:
    author = _format_principal(pull["authorArn"])
    approvers = ", ".join(map(_format_principal, pull["approvers"])) or "nobody"
    summary = f"{_get_state(pull)}; by {author}; at commit {pull['sourceCommit'][:12]}; approved by {approvers}"
    parts: list[RenderableType] = [_format_headline(pull), _format_text(summary)]
    if "description" in pull:
        parts.append(f"\n{_format_text(pull['description'])}\n")
    if pull["conflicts"]:
        parts.append(f"[red]Conflicts in:[/red] {_format_text(', '.join(pull['conflicts']))}")
    parts.append(_render_requirements(pull["requirements"]))
    parts.extend(_format_thread(pull, thread) for thread in pull["threads"])
    return Group(*parts)


def _format_thread(pull: Json, thread: Json) -> str:
    location = thread.get("location", {})
    heading = (
        ":".join(str(location[member]) for member in ("filePath", "filePosition") if member in location) or "Comment"
    )
    if location and thread["afterCommitId"] != pull["sourceCommit"]:
        heading += f" (in the earlier commit {thread['afterCommitId'][:12]})"
    lines = [f"\n[bold]{output.escape_markup(heading)}[/bold]"]
    for post in thread["comments"]:
        lines.append(
            f"  {output.escape_markup(_format_principal(post['authorArn']))}, {_format_time(post['creationDate'])} [dim]{post['commentId']}[/]"
        )
        lines.append(_format_text("(deleted)" if post["deleted"] else post["content"], "    "))
    return "\n".join(lines)


# Commands.


@command(app)
async def create(
    ctx: typer.Context,
    title: Annotated[str | None, typer.Option(help="Title.", show_default="the subject of the newest commit")] = None,
    description: Annotated[str | None, typer.Option(help="What the change does, and why.")] = None,
    source: Annotated[
        str | None, typer.Option("--from", help="Branch with the changes.", show_default="the current branch")
    ] = None,
    destination: Annotated[
        str | None, typer.Option("--into", help="Branch to merge into.", show_default="the default branch")
    ] = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
) -> Result:
    """Open a pull request for a branch that you have pushed.

    Example:  sixfold pr create --title "Add a search box"
    """
    async with remote.connect(ctx, url, repository) as connection:
        name = connection.require_repository()
        branch = source or remote.read_current_branch()
        if not branch:
            raise errors.UsageError("no branch is checked out here; name one with --from BRANCH")
        newest_commit = (
            remote.run_git("log", "-1", "--format=%H %s", f"refs/heads/{branch}", "--") if not repository else ""
        )
        commit, _, subject = newest_commit.partition(" ")
        target = {"repositoryName": name, "sourceReference": branch}
        parameters = {
            "title": title or (subject or branch)[:_TITLE_CHARS_MAX],
            "description": description,
            "targets": [target | ({"destinationReference": destination} if destination else {})],
        }
        try:
            pull = _flatten(
                await connection.call_api("CreatePullRequest", **parameters, clientRequestToken=uuid.uuid4().hex)
            )
        except GatewayRejectedError as rejection:
            if rejection.code == "SourceAndDestinationAreSameException":
                raise errors.UsageError(
                    f"{branch} cannot be merged into itself; push your work to a new branch"
                ) from None
            raise
    if commit and commit != pull["sourceCommit"]:
        output.errors.print(
            f"warning: your {output.escape_markup(branch)} differs from the server's; push it or pull it"
        )
    return Result(pull, styled("Opened {}", _format_headline(pull)))


@command(app, "list")
async def list_(
    ctx: typer.Context,
    state: Annotated[
        PullRequestFilter, typer.Option(help="Which ones. Merged ones are closed.")
    ] = PullRequestFilter.OPEN,
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, max=1000, help="Maximum number.")] = 30,
    repository: RepositoryOption = None,
    url: UrlOption = None,
) -> Result:
    """List the pull requests of a repository, newest first.

    Example:  sixfold pr list --state all
    """
    pulls = []
    async with (
        remote.connect(ctx, url, repository) as connection,
        contextlib.aclosing(_list_pulls(connection, state)) as pull_stream,
    ):
        async for pull in pull_stream:
            pulls.append(pull)
            if len(pulls) == limit:
                break
    return Result(pulls, _render_pulls(pulls))


@command(app)
async def show(
    ctx: typer.Context, number: NumberArgument = None, repository: RepositoryOption = None, url: UrlOption = None
) -> Result:
    """Show a pull request with its approvals, checks, conflicts and comments.

    Example:  sixfold pr show 1
    """
    async with remote.connect(ctx, url, repository) as connection:
        pull = await _find(connection, number)
        pull_parameters = {"pullRequestId": pull["pullRequestId"]}
        is_open = _get_state(pull) == "open"
        states = await connection.call_api(
            "GetPullRequestApprovalStates", **pull_parameters, revisionId=pull["revisionId"]
        )
        threads = _paginate(connection, "GetCommentsForPullRequest", "commentsForPullRequestData", **pull_parameters)
        pull |= {
            "approvers": [approval["userArn"] for approval in states["approvals"]],
            "requirements": await _fetch_requirements(connection, pull),
            "conflicts": await _fetch_conflicts(connection, pull) if is_open and pull.get("mergeBase") else [],
            "threads": [thread async for thread in threads],
        }
    return Result(pull, _render_details(pull))


@app.command()
def diff(
    ctx: typer.Context,
    number: NumberArgument = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Print the changes of a pull request as a patch.

    Example:  sixfold pr diff 1
    """

    async def fetch_patch() -> bytes:
        async with remote.connect(ctx, url, repository) as connection:
            pull = await _find(connection, number)
            response = await connection.call_route("GET", f"pulls/{pull['pullRequestId']}/diff")
        return response.content

    # Not a `Result`, because a pipe must get the patch's bytes unchanged.
    patch = base.run(fetch_patch())
    text = patch.decode(errors="replace")
    if as_json:
        output.print_json({"patch": text})
    elif output.console.is_terminal:  # control characters in the patch could hide a change from the reviewer
        for line in text.split("\n")[:-1]:
            color = {"+": "green", "-": "red", "@": "cyan"}.get(line[:1])
            typer.secho(output.escape_control(line.expandtabs()), fg=color)
    else:
        sys.stdout.buffer.write(patch)


@command(app)
async def comment(
    ctx: typer.Context,
    text: Annotated[str, typer.Option("-m", "--message", help="Text of the comment.")],
    number: NumberArgument = None,
    file: Annotated[str | None, typer.Option(help="Path of the file that it is about.")] = None,
    line: Annotated[int | None, typer.Option(min=1, help="With --file: a line of the file's new version.")] = None,
    reply_to: Annotated[
        str | None, typer.Option(help="Id of the comment that it replies to; see `sixfold pr show`.")
    ] = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
) -> Result:
    """Comment on a pull request, on a file or a line of it, or reply to a comment.

    Example:  sixfold pr comment 1 -m "Why not a set?" --file app.py --line 12
    """
    if (line and not file) or (file and reply_to):
        raise errors.UsageError("expected either --file with an optional --line, or --reply-to")
    parameters = {"content": text, "clientRequestToken": uuid.uuid4().hex}
    async with remote.connect(ctx, url, repository) as connection:
        if reply_to:
            response = await connection.call_api("PostCommentReply", **parameters, inReplyTo=reply_to)
        else:
            pull = await _find(connection, number)
            response = await connection.call_api(
                "PostCommentForPullRequest", **parameters, **_describe_thread(pull, file, line)
            )
    new_comment = response["comment"]
    return Result(new_comment, f"Added comment {new_comment['commentId']}")


def _describe_thread(pull: Json, file: str | None, line: int | None) -> Json:
    """Returns the parameters that say which commits, file and line a new comment is about."""
    merge_base = pull.get("mergeBase", pull["sourceCommit"])
    parameters = {
        "pullRequestId": pull["pullRequestId"],
        "repositoryName": pull["repositoryName"],
        "beforeCommitId": pull["destinationCommit"] if merge_base == pull["sourceCommit"] else merge_base,
        "afterCommitId": pull["sourceCommit"],
    }
    if file:
        parameters["location"] = {"filePath": file, "relativeFileVersion": "AFTER"}
    if line:
        parameters["location"]["filePosition"] = line
    return parameters


@command(app)
async def approve(
    ctx: typer.Context,
    number: NumberArgument = None,
    commit: CommitOption = None,
    revoke: Annotated[bool, typer.Option("--revoke", help="Take your approval back.")] = False,
    repository: RepositoryOption = None,
    url: UrlOption = None,
) -> Result:
    """Approve a pull request as it is now. A further push removes the approval.

    Example:  sixfold pr approve 1
    """
    async with remote.connect(ctx, url, repository) as connection:
        pull = await _find(connection, number)
        _require_commit(pull, commit)
        await connection.call_api(
            "UpdatePullRequestApprovalState",
            pullRequestId=pull["pullRequestId"],
            revisionId=pull["revisionId"],
            approvalState="REVOKE" if revoke else "APPROVE",
        )
        pull["requirements"] = await _fetch_requirements(connection, pull)
    verb = "Revoked the approval of" if revoke else "Approved"
    blocking = _filter_blocking(pull["requirements"])
    needs = "".join(f"\nA merge still needs {_format_requirement(requirement)}" for requirement in blocking)
    return Result(pull, styled("{} {} at commit {}{}", verb, _format_headline(pull), pull["sourceCommit"][:12], needs))


def _format_requirement(requirement: Json) -> str:
    return f"{requirement['name']}: {requirement['state']}" + (
        f" ({detail})" if (detail := requirement["detail"]) else ""
    )


@command(app)
async def merge(
    ctx: typer.Context,
    number: NumberArgument = None,
    squash: Annotated[
        bool, typer.Option("--squash", help="Make one ordinary commit instead of a merge commit.")
    ] = False,
    fast_forward: Annotated[
        bool, typer.Option("--fast-forward", help="Only move the destination to the source.")
    ] = False,
    message: Annotated[
        str | None,
        typer.Option(
            "-m", "--message", help="Message of the commit.", show_default="the title; with --squash also all messages"
        ),
    ] = None,
    commit: CommitOption = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
) -> Result:
    """Merge a pull request, by default with a merge commit.

    Example:  sixfold pr merge 1 --squash
    """
    if fast_forward and (squash or message):
        raise errors.UsageError("--fast-forward makes no commit; leave out --squash and --message")
    if fast_forward:
        merge_method = "FastForward"
    elif squash:
        merge_method = "Squash"
    else:
        merge_method = "ThreeWay"
    async with remote.connect(ctx, url, repository) as connection:
        pull = await _find(connection, number)
        _require_commit(pull, commit)
        parameters = {
            "pullRequestId": pull["pullRequestId"],
            "repositoryName": pull["repositoryName"],
            "sourceCommitId": pull["sourceCommit"],
        }
        if not fast_forward:
            parameters["conflictDetailLevel"] = "LINE_LEVEL"
        if message:
            parameters["commitMessage"] = message
        try:
            response = await connection.call_api(f"MergePullRequestBy{merge_method}", **parameters)
        except GatewayRejectedError as rejection:
            reason = await _explain_rejection(connection, pull, rejection.code, fast_forward=fast_forward)
            raise errors.SixfoldError(f"#{pull['pullRequestId']} was not merged. {reason or rejection}") from None
    pull = _flatten(response)
    merge_commit = pull["mergeMetadata"]["mergeCommitId"][:12]
    return Result(pull, styled("Merged {} as commit {}", _format_headline(pull), merge_commit))


async def _explain_rejection(connection: Remote, pull: Json, code: str, *, fast_forward: bool) -> str:
    """Explains a rejected merge, for which AWS's messages give no details."""
    source, destination = (output.escape_control(_get_branch(pull, side)) for side in ("source", "destination"))
    if code == "PullRequestApprovalRulesNotSatisfiedException":
        lines = [
            f"\n  {output.escape_control(_format_requirement(requirement))}"
            for requirement in _filter_blocking(await _fetch_requirements(connection, pull))
        ]
        return f"It needs:{''.join(lines)}" if lines else ""
    if code != "ManualMergeRequiredException":
        return ""
    if not pull.get("mergeBase"):
        return f"{source} and {destination} have no commit in common; start a new branch from {destination}."
    if fast_forward:
        return f"{destination} has commits that {source} lacks; rebase {source}, or leave out --fast-forward."
    files = "".join(f"\n  {output.escape_control(path)}" for path in await _fetch_conflicts(connection, pull))
    return files and f"These files conflict:{files}\nMerge {destination} into {source}, resolve them, and push."


@command(app)
async def close(
    ctx: typer.Context, number: NumberArgument = None, repository: RepositoryOption = None, url: UrlOption = None
) -> Result:
    """Close a pull request without merging it. It cannot be opened again.

    Example:  sixfold pr close 1
    """
    async with remote.connect(ctx, url, repository) as connection:
        pull = await _find(connection, number)
        response = await connection.call_api(
            "UpdatePullRequestStatus", pullRequestId=pull["pullRequestId"], pullRequestStatus="CLOSED"
        )
    pull = _flatten(response)
    return Result(pull, styled("Closed {}", _format_headline(pull)))
