"""`sixfold pr …`: opens, reviews and merges pull requests."""

from __future__ import annotations

import contextlib
import datetime
import enum
import sys
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Annotated, Any, TypeVar

import typer
from rich.console import Group, RenderableType
from rich.table import Table

from sixfold import errors
from sixfold.cli import output
from sixfold_functions.git.review.cli import remote
from sixfold_functions.git.review.cli.protections import coloured
from sixfold_functions.git.review.cli.remote import Json, RefusedError, Remote, UrlOption

app = typer.Typer(
    no_args_is_help=True, help="Open, review and merge pull requests.", epilog="Example:  sixfold pr create"
)

T = TypeVar("T")
NumberArgument = Annotated[
    int | None, typer.Argument(min=1, help="Number of the pull request.", show_default="that of the current branch")
]
RepositoryOption = Annotated[
    str | None, typer.Option("--repo", help="Name of the repository.", show_default="that of the working copy")
]
CommitOption = Annotated[
    str | None, typer.Option("--commit", help="Refuse unless the source is still at this commit, which you have read.")
]
_TITLE_CHARS_MAX = 150


class State(enum.StrEnum):
    """Which pull requests to list."""

    OPEN = "open"
    CLOSED = "closed"
    ALL = "all"


# Calls.


async def _pages(at: Remote, operation: str, member: str, **given: Any) -> AsyncGenerator[Any, None]:
    token = None
    while True:
        page = await at.api(operation, **given, nextToken=token)
        for each in page.get(member, ()):
            yield each
        if not (token := page.get("nextToken")):
            return


def _flat(answer: Json) -> Json:
    """Returns the pull request in an API response as one flat dict.

    The fields of the only entry in `pullRequestTargets` move to the top level.
    """
    pull = dict(answer["pullRequest"])
    [target] = pull.pop("pullRequestTargets")
    return {**pull, **target}


async def _listed(at: Remote, state: State) -> AsyncGenerator[Json, None]:
    status = None if state is State.ALL else state.upper()
    async for each in _pages(
        at, "ListPullRequests", "pullRequestIds", repositoryName=at.named(), pullRequestStatus=status
    ):
        yield _flat(await at.api("GetPullRequest", pullRequestId=each))


async def _find(at: Remote, number: int | None) -> Json:
    """Returns pull request `number`. Without a number, returns the newest open one of the checked-out branch."""
    if number is not None:
        pull = _flat(await at.api("GetPullRequest", pullRequestId=str(number)))
        if at.repository not in ("", pull["repositoryName"]):
            name = pull["repositoryName"]
            raise errors.UsageError(f"#{number} is in repository {name}, not in {at.repository}; add --repo {name}")
        at.repository = pull["repositoryName"]
        return pull
    if not (branch := remote.current_branch()):
        raise errors.UsageError(
            "no branch is checked out here; give the number of a pull request from `sixfold pr list`"
        )
    async for pull in _listed(at, State.OPEN):
        if _branch(pull, "source") == branch:
            return pull
    raise errors.UsageError(f"branch {branch} has no open pull request; give a number, or run `sixfold pr create`")


def _with_pull(
    ctx: typer.Context,
    url: str | None,
    repository: str | None,
    number: int | None,
    work: Callable[[Remote, Json], Awaitable[T]],
) -> T:
    async def found(at: Remote) -> T:
        return await work(at, await _find(at, number))

    return remote.run(ctx, url, repository, found)


async def _requirements(at: Remote, pull: Json) -> list[Json]:
    found: list[Json] = (await at.route("GET", f"pulls/{pull['pullRequestId']}/checks")).json()
    return found


async def _conflicts(at: Remote, pull: Json) -> list[str]:
    given = {
        "repositoryName": pull["repositoryName"],
        "sourceCommitSpecifier": pull["sourceCommit"],
        "destinationCommitSpecifier": pull["destinationCommit"],
        "mergeOption": "THREE_WAY_MERGE",
        "conflictDetailLevel": "LINE_LEVEL",
    }
    files = _pages(at, "GetMergeConflicts", "conflictMetadataList", **given)
    kinds = ("contentConflict", "fileModeConflict", "objectTypeConflict")
    return [each["filePath"] async for each in files if any(map(each.get, kinds))]


def _require_commit(pull: Json, commit: str | None) -> None:
    if commit is not None and len(commit) < 12:  # an author can easily make another commit with a shorter prefix
        raise errors.UsageError(f"--commit needs at least 12 digits of the commit's id, found {commit!r}")
    if commit is not None and not pull["sourceCommit"].startswith(commit):
        found, number = pull["sourceCommit"][:12], pull["pullRequestId"]
        raise errors.SixfoldError(
            f"expected commit {commit!r}, but #{number} is at {found}; read `sixfold pr diff {number}`"
        )


# Output.


def _branch(pull: Json, side: str) -> str:
    return str(pull[f"{side}Reference"]).removeprefix("refs/heads/")


def _name(arn: str) -> str:
    return arn.partition("/")[2] or "operator"


def _state(pull: Json) -> str:
    return "merged" if pull["mergeMetadata"]["isMerged"] else str(pull["pullRequestStatus"]).lower()


def _when(moment_s: float) -> str:
    return f"{datetime.datetime.fromtimestamp(moment_s, datetime.UTC):%Y-%m-%d %H:%M}"


def _headline(pull: Json) -> str:
    branches = f"{_branch(pull, 'source')} into {_branch(pull, 'destination')}"
    return f"[bold]#{pull['pullRequestId']} {output.literal(pull['title'])}[/bold] ({output.literal(branches)})"


def _text(text: str, indent: str = "") -> str:
    return "\n".join(indent + output.literal(line.expandtabs(4)) for line in text.splitlines())


def _blocking(requirements: list[Json]) -> list[Json]:
    return [each for each in requirements if each["required"] and each["state"] != "success"]


def _requirements_table(requirements: list[Json]) -> RenderableType:
    table = Table("what", "state", "required", "details")
    for each in requirements:
        required = "yes" if each["required"] else "no"
        table.add_row(output.literal(each["name"]), coloured(each["state"]), required, output.literal(each["detail"]))
    return table if requirements else "No checks and no required approvals."


def _thread(pull: Json, thread: Json) -> str:
    place = thread.get("location", {})
    where = ":".join(str(place[each]) for each in ("filePath", "filePosition") if each in place) or "Comment"
    if place and thread["afterCommitId"] != pull["sourceCommit"]:
        where += f" (in the earlier commit {thread['afterCommitId'][:12]})"
    lines = [f"\n[bold]{output.literal(where)}[/bold]"]
    for each in thread["comments"]:
        lines.append(
            f"  {output.literal(_name(each['authorArn']))}, {_when(each['creationDate'])} [dim]{each['commentId']}[/]"
        )
        lines.append(_text("(deleted)" if each["deleted"] else each["content"], "    "))
    return "\n".join(lines)


# Commands.


@app.command()
def create(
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
    as_json: output.JsonOption = False,
) -> None:
    """Open a pull request for a branch that you have pushed.

    Example:  sixfold pr create --title "Add a search box"
    """

    async def work(at: Remote) -> Json:
        name, branch = at.named(), source or remote.current_branch()
        if not branch:
            raise errors.UsageError("no branch is checked out here; name one with --from BRANCH")
        newest = remote.local_git("log", "-1", "--format=%H %s", f"refs/heads/{branch}", "--") if not repository else ""
        commit, _, subject = newest.partition(" ")
        target = {"repositoryName": name, "sourceReference": branch}
        given = {
            "title": title or (subject or branch)[:_TITLE_CHARS_MAX],
            "description": description,
            "targets": [target | ({"destinationReference": destination} if destination else {})],
        }
        try:
            pull = _flat(await at.api("CreatePullRequest", **given, clientRequestToken=uuid.uuid4().hex))
        except RefusedError as refusal:
            if refusal.code == "SourceAndDestinationAreSameException":
                raise errors.UsageError(
                    f"{branch} cannot be merged into itself; push your work to a new branch"
                ) from None
            raise
        if commit and commit != pull["sourceCommit"]:
            output.errors.print(f"warning: your {output.literal(branch)} differs from the server's; push it or pull it")
        return pull

    pull = remote.run(ctx, url, repository, work)
    output.show(pull, as_json=as_json, render=lambda: f"Opened {_headline(pull)}")


@app.command("list")
def list_(
    ctx: typer.Context,
    state: Annotated[State, typer.Option(help="Which ones. Merged ones are closed.")] = State.OPEN,
    limit: Annotated[int, typer.Option("-n", "--limit", min=1, max=1000, help="Maximum number.")] = 30,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List the pull requests of a repository, newest first.

    Example:  sixfold pr list --state all
    """

    async def work(at: Remote) -> list[Json]:
        found = []
        async with contextlib.aclosing(_listed(at, state)) as listed:
            async for pull in listed:
                found.append(pull)
                if len(found) == limit:
                    break
        return found

    pulls = remote.run(ctx, url, repository, work)

    def render() -> RenderableType:
        table = Table("#", "title", "from", "into", "author", "state", "last activity")
        for each in pulls:
            cells = (each["title"], _branch(each, "source"), _branch(each, "destination"), _name(each["authorArn"]))
            table.add_row(
                each["pullRequestId"], *map(output.literal, cells), _state(each), _when(each["lastActivityDate"])
            )
        return output.fit(table, "last activity", "into") if pulls else "No pull requests."

    output.show(pulls, as_json=as_json, render=render)


@app.command()
def show(
    ctx: typer.Context,
    number: NumberArgument = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show a pull request with its approvals, checks, conflicts and comments.

    Example:  sixfold pr show 1
    """

    async def work(at: Remote, pull: Json) -> Json:
        named, is_open = {"pullRequestId": pull["pullRequestId"]}, _state(pull) == "open"
        states = await at.api("GetPullRequestApprovalStates", **named, revisionId=pull["revisionId"])
        threads = _pages(at, "GetCommentsForPullRequest", "commentsForPullRequestData", **named)
        return pull | {
            "approvers": [each["userArn"] for each in states["approvals"]],
            "requirements": await _requirements(at, pull),
            "conflicts": await _conflicts(at, pull) if is_open and pull.get("mergeBase") else [],
            "threads": [each async for each in threads],
        }

    pull = _with_pull(ctx, url, repository, number, work)

    def render() -> Group:
        author, approvers = _name(pull["authorArn"]), ", ".join(map(_name, pull["approvers"])) or "nobody"
        parts: list[RenderableType] = [
            _headline(pull),
            _text(f"{_state(pull)}; by {author}; at commit {pull['sourceCommit'][:12]}; approved by {approvers}"),
            *([f"\n{_text(pull['description'])}\n"] if "description" in pull else []),
            *([f"[red]Conflicts in:[/red] {_text(', '.join(pull['conflicts']))}"] if pull["conflicts"] else []),
            _requirements_table(pull["requirements"]),
        ]
        return Group(*parts, *(_thread(pull, each) for each in pull["threads"]))

    output.show(pull, as_json=as_json, render=render)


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
    patch = _with_pull(
        ctx, url, repository, number, lambda at, pull: at.route("GET", f"pulls/{pull['pullRequestId']}/diff")
    )
    if as_json:
        output.line({"patch": patch.text})
    elif output.console.is_terminal:  # control characters in the patch could hide a change from the reviewer
        for line in patch.text.split("\n")[:-1]:
            colour = {"+": "green", "-": "red", "@": "cyan"}.get(line[:1])
            typer.secho(output.plain(line.expandtabs()), fg=colour)
    else:
        sys.stdout.buffer.write(patch.content)


@app.command()
def comment(
    ctx: typer.Context,
    text: Annotated[str, typer.Option("-m", "--message", help="Text of the comment.")],
    number: NumberArgument = None,
    file: Annotated[str | None, typer.Option(help="Path of the file that it is about.")] = None,
    line: Annotated[int | None, typer.Option(min=1, help="With --file: a line of the file's new version.")] = None,
    reply_to: Annotated[
        str | None, typer.Option(help="Id of the comment that it answers; see `sixfold pr show`.")
    ] = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Comment on a pull request, on a file or a line of it, or answer a comment.

    Example:  sixfold pr comment 1 -m "Why not a set?" --file app.py --line 12
    """

    async def work(at: Remote) -> Json:
        if (line and not file) or (file and reply_to):
            raise errors.UsageError("expected either --file with an optional --line, or --reply-to")
        given = {"content": text, "clientRequestToken": uuid.uuid4().hex}
        if reply_to:
            return await at.api("PostCommentReply", **given, inReplyTo=reply_to)
        pull = await _find(at, number)
        base = pull.get("mergeBase", pull["sourceCommit"])
        return await at.api(
            "PostCommentForPullRequest",
            **given,
            pullRequestId=pull["pullRequestId"],
            repositoryName=pull["repositoryName"],
            beforeCommitId=pull["destinationCommit"] if base == pull["sourceCommit"] else base,
            afterCommitId=pull["sourceCommit"],
            location=file
            and {"filePath": file, "relativeFileVersion": "AFTER", **({"filePosition": line} if line else {})},
        )

    posted = remote.run(ctx, url, repository, work)["comment"]
    output.show(posted, as_json=as_json, render=lambda: f"Added comment {posted['commentId']}")


@app.command()
def approve(
    ctx: typer.Context,
    number: NumberArgument = None,
    commit: CommitOption = None,
    revoke: Annotated[bool, typer.Option("--revoke", help="Take your approval back.")] = False,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Approve a pull request as it is now. A further push removes the approval.

    Example:  sixfold pr approve 1
    """

    async def work(at: Remote, pull: Json) -> Json:
        _require_commit(pull, commit)
        revision = {member: pull[member] for member in ("pullRequestId", "revisionId")}
        await at.api("UpdatePullRequestApprovalState", **revision, approvalState="REVOKE" if revoke else "APPROVE")
        return pull | {"requirements": await _requirements(at, pull)}

    pull = _with_pull(ctx, url, repository, number, work)
    lines = [
        f"{'Revoked the approval of' if revoke else 'Approved'} {_headline(pull)} at commit {pull['sourceCommit'][:12]}",
        *(_text(f"A merge still needs {_missing(each)}") for each in _blocking(pull["requirements"])),
    ]
    output.show(pull, as_json=as_json, render=lambda: "\n".join(lines))


def _missing(requirement: Json) -> str:
    return f"{requirement['name']}: {requirement['state']}" + (
        f" ({detail})" if (detail := requirement["detail"]) else ""
    )


@app.command()
def merge(
    ctx: typer.Context,
    number: NumberArgument = None,
    squash: Annotated[
        bool, typer.Option("--squash", help="Make one ordinary commit instead of a merge commit.")
    ] = False,
    fast_forward: Annotated[
        bool, typer.Option("--fast-forward", help="Only move the destination to the source.")
    ] = False,
    message: Annotated[
        str | None, typer.Option("-m", "--message", help="Message of the commit.", show_default="the title")
    ] = None,
    commit: CommitOption = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Merge a pull request, by default with a merge commit.

    Example:  sixfold pr merge 1 --squash
    """

    async def work(at: Remote, pull: Json) -> Json:
        if fast_forward and (squash or message):
            raise errors.UsageError("--fast-forward makes no commit; leave out --squash and --message")
        _require_commit(pull, commit)
        given = {member: pull[member] for member in ("pullRequestId", "repositoryName")}
        if not fast_forward:
            subject = f"{pull['title']} (#{pull['pullRequestId']})"
            given |= {"conflictDetailLevel": "LINE_LEVEL", "commitMessage": message or subject}
        way = "FastForward" if fast_forward else "Squash" if squash else "ThreeWay"
        try:
            return _flat(await at.api(f"MergePullRequestBy{way}", **given, sourceCommitId=pull["sourceCommit"]))
        except RefusedError as refusal:
            reason = await _reason(at, pull, refusal.code, fast_forward=fast_forward) or str(refusal)
            raise errors.SixfoldError(f"#{pull['pullRequestId']} was not merged. {reason}") from None

    pull = _with_pull(ctx, url, repository, number, work)
    merged = pull["mergeMetadata"]["mergeCommitId"][:12]
    output.show(pull, as_json=as_json, render=lambda: f"Merged {_headline(pull)} as commit {merged}")


async def _reason(at: Remote, pull: Json, code: str, *, fast_forward: bool) -> str:
    """Explains a refused merge, for which AWS's messages give no details."""
    source, destination = (output.plain(_branch(pull, side)) for side in ("source", "destination"))
    if code == "PullRequestApprovalRulesNotSatisfiedException":
        lines = [f"\n  {output.plain(_missing(each))}" for each in _blocking(await _requirements(at, pull))]
        return f"It needs:{''.join(lines)}" if lines else ""
    if code != "ManualMergeRequiredException":
        return ""
    if not pull.get("mergeBase"):
        return f"{source} and {destination} have no commit in common; start a new branch from {destination}."
    if fast_forward:
        return f"{destination} has commits that {source} lacks; rebase {source}, or leave out --fast-forward."
    files = "".join(f"\n  {output.plain(each)}" for each in await _conflicts(at, pull))
    return files and f"These files conflict:{files}\nMerge {destination} into {source}, resolve them, and push."


@app.command()
def close(
    ctx: typer.Context,
    number: NumberArgument = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Close a pull request without merging it. It cannot be opened again.

    Example:  sixfold pr close 1
    """

    async def work(at: Remote, pull: Json) -> Json:
        given = {"pullRequestId": pull["pullRequestId"], "pullRequestStatus": "CLOSED"}
        return _flat(await at.api("UpdatePullRequestStatus", **given))

    pull = _with_pull(ctx, url, repository, number, work)
    output.show(pull, as_json=as_json, render=lambda: f"Closed {_headline(pull)}")


@app.command()
def checks(
    ctx: typer.Context,
    number: NumberArgument = None,
    repository: RepositoryOption = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show the checks and required approvals of a pull request. Exits with 1 if one of them prevents the merge.

    Example:  sixfold pr checks 1
    """
    found = _with_pull(ctx, url, repository, number, _requirements)
    output.show(found, as_json=as_json, render=lambda: _requirements_table(found))
    if _blocking(found):
        raise typer.Exit(1)
