"""The dashboard's panels for repositories and pull requests."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Sequence
from typing import Any

import msgspec

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import (
    Action,
    Block,
    Cell,
    Code,
    DescriptionList,
    Link,
    Note,
    Page,
    Status,
    Table,
    Time,
    link,
)
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.problems import Problem
from sixfold_functions.git import access, catalog, client
from sixfold_functions.git.file_browser.files import FilesPage
from sixfold_functions.git.file_browser.repository import (
    get_revision,
    get_tags,
    is_allowed,
    link_repository,
    render_empty,
    render_toolbar,
)
from sixfold_functions.git.model.entries import PULL_REQUESTS, PullRequest
from sixfold_functions.git.review import pull_requests, routes
from sixfold_functions.git.storage.repositories import EMPTY_TREE
from sixfold_functions.iam import client as iam

PULLS_MAX = 100
COMMITS_MAX = 100
REFRESH_S = 5.0
"""Time between two reloads of a page. It is long because most of these pages start a git process."""
_HEADS = "refs/heads/"
_TABS = {"": "Files", "commits": "Commits", "branches": "Branches", "pulls": "Pull requests"}
_MERGES = {"Merge": "MergePullRequestByThreeWay", "Squash and merge": "MergePullRequestBySquash"}


def _format_principal(arn: str) -> str:
    return "operator" if arn.endswith(":root") else arn.rpartition(":")[2]


# Repositories.


async def _render_repositories(view: View) -> Page:
    call = functools.partial(view.call, "codecommit")
    if not (name := view.query.get("name")):
        names = [repository["repositoryName"] for repository in (await call("ListRepositories"))["repositories"]]
        rows = [
            (
                link_repository(name),
                link_repository(name, "Commits", tab="commits"),
                Code(f"{view.context.gateway.url}/git/{name}"),
            )
            for name in names
            if await is_allowed(view, "GetRepository", name)
        ]
        empty = "No repositories. Create one with: sixfold git create NAME"
        return Page(
            "Repositories", [Table("", ("Repository", "History", "Clone URL"), rows, empty)], refresh_s=REFRESH_S
        )
    metadata = (await call("GetRepository", repositoryName=name))["repositoryMetadata"]
    tab = view.query.get("tab", "")
    ref = view.query.get("ref", "")
    trail = [link("Repositories", "repositories")]
    if commit := view.query.get("commit"):
        return await _render_commit(view, name, commit, [*trail, link_repository(name, tab="commits")])
    page_blocks: list[Block]
    refresh_s: float | None = REFRESH_S
    if tab == "pulls":
        page_blocks = [_render_pulls_table(await _load_pulls(view, name))]
    elif not metadata.get("defaultBranch"):
        page_blocks = render_empty(view, metadata)
    elif tab == "branches":
        branches = (await call("ListBranches", repositoryName=name))["branches"]
        links = [
            (link_repository(name, ref, ref=ref), link_repository(name, "Commits", tab="commits", ref=ref))
            for ref in branches
        ]
        page_blocks = [Table("", ("Branch", "History"), links)]
    elif tab == "commits":
        commits = await _read_log(view, name, get_revision(view, metadata), COMMITS_MAX + 1)
        history: list[Sequence[Cell]] = [
            (
                link_repository(name, commit_info.subject, commit=commit_info.commit),
                Code(commit_info.commit[:12]),
                commit_info.author,
                Time(commit_info.authored_at_ms),
            )
            for commit_info in view.limit(commits, COMMITS_MAX, "commits, the newest,")
        ]
        page_blocks = [
            await render_toolbar(view, metadata),
            Table("", ("Subject", "Commit", "Author", "Time"), history),
        ]
    else:
        page_blocks = await FilesPage(view, metadata).render()
        refresh_s = None  # it is expensive, and text must not move while someone reads it
    tab_operations = {"": "GetFolder", "commits": "GitPull", "branches": "ListBranches", "pulls": "ListPullRequests"}
    tabs = [
        link_repository(name, text, tab=tab, ref=ref)
        for tab, text in _TABS.items()
        if await is_allowed(view, tab_operations[tab], name)
    ]
    return Page(name, page_blocks, trail=trail, tabs=tabs, refresh_s=refresh_s)


async def _read_log(view: View, name: str, revision: str, count: int) -> list[client.CommitInfo]:
    """Returns the newest commits. CodeCommit's API cannot list commits, so this needs the permission to clone."""
    await view.require(access.PULL, access.arn(name), await get_tags(view, name))
    return await asyncio.to_thread(client.open_repositories(view.process).log, name, revision, entries_max=count)


async def _render_diff(view: View, name: str, base: str, commit: str) -> Block:
    """Returns the diff between two commit ids. The caller must check the permission to clone first."""
    args = ("diff-tree", "-r", "--patch", "--find-renames", base, commit)
    try:
        patch = await client.open_repositories(view.process).run(name, *args, bytes_max=routes.DIFF_BYTES_MAX)
    except client.TooLargeError:
        return Note(f"The changes are too large; run `git diff {base[:12]} {commit[:12]}` in a clone.", "warning")
    return blocks.text("Changes", patch, "diff")


async def _render_commit(view: View, name: str, revision: str, trail: list[Link]) -> Page:
    commit = next(iter(await _read_log(view, name, revision, 1)), None)
    if commit is None:
        raise Problem(404, f"repository '{name}' has no commits; push one first")
    change = await _render_diff(view, name, (*commit.parents, EMPTY_TREE)[0], commit.commit)
    details: dict[str, Cell] = {
        "Commit": [Code(commit.commit), link_repository(name, "Files", ref=commit.commit)],
        "Author": commit.author,
        "Time": Time(commit.authored_at_ms),
        "Parents": [link_repository(name, parent[:12], commit=parent) for parent in commit.parents],
    }
    return Page(commit.subject, [DescriptionList("", details), change], trail=trail, refresh_s=None)


# Pull requests.


async def _load_pulls(view: View, repository: str = "") -> Sequence[PullRequest]:
    """Returns the pull requests that the caller may list and read: first open, then closed ones, each newest first."""
    entries = (await catalog.STORE.read(view.process))[PULL_REQUESTS].values()
    repositories = client.open_repositories(view.process)
    names = dict[str, str]()
    visible_pulls = []
    for entry in sorted(entries, key=lambda entry: (not entry.is_open, -int(entry.id))):
        if entry.repository_id not in names:
            name = pull_requests.get_current_name(repositories, entry)
            is_selected = bool(name) and repository in ("", name)
            allowed = [
                is_selected and await is_allowed(view, operation, name)
                for operation in ("ListPullRequests", "GetPullRequest")
            ]
            names[entry.repository_id] = name if all(allowed) else ""
        if name := names[entry.repository_id]:
            visible_pulls.append(entry.copy(name))
        if len(visible_pulls) > PULLS_MAX:
            break
    return view.limit(visible_pulls, PULLS_MAX, "pull requests, open ones first,")


def _render_state(*, is_open: bool, is_merged: bool) -> blocks.Status:
    if is_open:
        return blocks.status("open")
    return blocks.status("merged" if is_merged else "closed")


def _link_pull(pull: PullRequest) -> Link:
    return link(f"#{pull.id} {pull.title}", "pull-requests", id=pull.id)


def _format_branches(source: str, destination: str) -> Code:
    return Code(f"{source.removeprefix(_HEADS)} → {destination.removeprefix(_HEADS)}")


def _render_pulls_table(pulls: Sequence[PullRequest]) -> Table:
    rows = [
        (
            _link_pull(pull),
            _render_state(is_open=pull.is_open, is_merged=bool(pull.merged)),
            pull.repository,
            _format_branches(pull.source_ref, pull.destination_ref),
            _format_principal(pull.author.arn),
            Time(round(pull.active_s * 1000)),
        )
        for pull in pulls
    ]
    columns = ("Pull request", "Status", "Repository", "Branches", "Author", "Changed")
    return Table("", columns, rows, "No pull requests. Open one with: sixfold pr create")


async def _list_notices(view: View) -> list[Sequence[Cell]]:
    return [
        (Status("review", "busy"), _link_pull(pull), f"{pull.repository}, by {_format_principal(pull.author.arn)}", "")
        for pull in await _load_pulls(view)
        if pull.is_open
    ]


async def _render_pull_requests(view: View) -> Page:
    if not (number := view.query.get("id")):
        return Page("Pull requests", [_render_pulls_table(await _load_pulls(view))])
    call = functools.partial(view.call, "codecommit", pullRequestId=number)
    pull = (await call("GetPullRequest"))["pullRequest"]
    [target] = pull["pullRequestTargets"]
    name = target["repositoryName"]
    is_open = pull["pullRequestStatus"] == "OPEN"
    checks = msgspec.json.decode(
        await view.get(f"/git/{name}/pulls/{number}/checks"), type=list[pull_requests.Requirement]
    )
    approvers = []
    if await is_allowed(view, "GetPullRequestApprovalStates", name):
        states = await call("GetPullRequestApprovalStates", revisionId=pull["revisionId"])
        approvers = [approval["userArn"] for approval in states["approvals"]]
    details: dict[str, Cell] = {
        "Repository": link_repository(name),
        "Branches": _format_branches(target["sourceReference"], target["destinationReference"]),
        "Commit": link_repository(name, target["sourceCommit"][:12], commit=target["sourceCommit"]),
        "Author": _format_principal(pull["authorArn"]),
        "Opened": blocks.time(pull["creationDate"]),
        "Approved by": ", ".join(map(_format_principal, approvers)),
        "Description": pull.get("description"),
    }
    page_blocks: list[Block] = [DescriptionList("", details)]
    if checks:
        rows = [
            (check.name, blocks.status(check.state), "yes" if check.required else "no", check.detail)
            for check in checks
        ]
        page_blocks.append(Table("Checks", ("Check", "Status", "Required", "Detail"), rows))
    if await is_allowed(view, "GetCommentsForPullRequest", name):
        page_blocks += _render_comments((await call("GetCommentsForPullRequest"))["commentsForPullRequestData"])
    if await is_allowed(view, "GitPull", name):
        # Show the diff of the commits that the buttons act on. The branch may have moved since GetPullRequest.
        base = target.get("mergeBase") or target["destinationCommit"]
        page_blocks.append(await _render_diff(view, name, base, target["sourceCommit"]))
    actions = []
    if is_open:
        if conflicts := await _list_conflicts(view, target):
            advice = "These files have conflicts. Merge the destination into the source in a clone, and push:"
            page_blocks.insert(0, Note([advice, *map(Code, conflicts)], "bad"))
        is_ready = not conflicts and not any(check.is_blocking for check in checks)
        actions = await _build_actions(view, pull, approvers, is_ready=is_ready)
    state = _render_state(is_open=is_open, is_merged=target["mergeMetadata"]["isMerged"])
    trail = [link("Pull requests", "pull-requests")]
    # No automatic reload: after a push, the buttons would act on a commit that the reviewer has not read.
    return Page(f"#{number} {pull['title']}", page_blocks, state, trail, actions=actions, refresh_s=None)


async def _list_conflicts(view: View, target: Any) -> list[str]:
    """Returns the files that keep a pull request from being merged, if the caller may see them."""
    if not await is_allowed(view, "GetMergeConflicts", target["repositoryName"]):
        return []
    try:
        response = await view.call(
            "codecommit",
            "GetMergeConflicts",
            repositoryName=target["repositoryName"],
            sourceCommitSpecifier=target["sourceCommit"],
            destinationCommitSpecifier=target["destinationCommit"],
            mergeOption="THREE_WAY_MERGE",
            conflictDetailLevel="LINE_LEVEL",
        )
    except AwsError as error:  # for example, the change is too large; it can still be read and closed
        view.omissions.add(f"Conflicts are not shown: {error.message}")
        return []
    return [conflict["filePath"] for conflict in response["conflictMetadataList"]]


def _render_comments(threads: Sequence[Any]) -> list[Block]:
    rows = [
        (
            _format_principal(comment["authorArn"]),
            blocks.time(comment["creationDate"]),
            Code(f"{location['filePath']}:{location.get('filePosition', '')}")
            if (location := thread.get("location"))
            else "",
            comment.get("content", ""),
        )
        for thread in threads
        for comment in thread["comments"]
        if not comment.get("deleted")
    ]
    return [Table("Comments", ("Author", "Time", "Place", "Comment"), rows)] if rows else []


async def _build_actions(view: View, pull: Any, approvers: Sequence[str], *, is_ready: bool) -> list[Action]:
    """Returns the buttons of an open pull request.

    Approving and merging apply only to the commit that the page shows. They fail if the source branch has moved since.
    """
    [target] = pull["pullRequestTargets"]
    name, destination, source = (
        target[member] for member in ("repositoryName", "destinationReference", "sourceCommit")
    )
    call = functools.partial(view.call, "codecommit", pullRequestId=pull["pullRequestId"])
    about: dict[str, Cell] = {
        "Pull request": f"#{pull['pullRequestId']} {pull['title']}",
        "Repository": name,
        "Branches": _format_branches(target["sourceReference"], destination),
        "Commit": Code(source),
    }
    offer = functools.partial(view.action, about=about)
    actions = []
    caller_arn = iam.format_session_arn(iam.get_caller(view.build_call("codecommit", "GetPullRequest"), 0).session)
    if caller_arn != pull["authorArn"] and await is_allowed(view, "UpdatePullRequestApprovalState", name):
        label, state = ("Revoke approval", "REVOKE") if caller_arn in approvers else ("Approve", "APPROVE")
        parameters = {"revisionId": pull["revisionId"], "approvalState": state}
        actions.append(offer(label, lambda _: call("UpdatePullRequestApprovalState", **parameters)))

    async def merge(operation: str, _text: str) -> str:
        await call(operation, repositoryName=name, sourceCommitId=source, conflictDetailLevel="LINE_LEVEL")
        return f"Merged {source[:12]} into {destination.removeprefix(_HEADS)}."

    for label, operation in _MERGES.items() if is_ready else ():
        if await is_allowed(view, operation, name, destination):
            run = functools.partial(merge, operation)
            actions.append(offer(label, run, tone="good" if label == "Merge" else ""))

    async def post_comment(text: str) -> None:
        commits = {"beforeCommitId": target["destinationCommit"], "afterCommitId": source}
        await call("PostCommentForPullRequest", repositoryName=name, content=text, **commits)

    if await is_allowed(view, "PostCommentForPullRequest", name):
        actions.append(offer("Comment", post_comment, confirm="Comment on this pull request", prompt="Text"))
    if await is_allowed(view, "UpdatePullRequestStatus", name):
        question = "Close this pull request without a merge? It cannot be opened again."
        close = functools.partial(call, "UpdatePullRequestStatus", pullRequestStatus="CLOSED")
        actions.append(offer("Close", lambda _: close(), confirm=question, tone="bad"))
    return actions


_LISTING = "codecommit:ListRepositories"
repositories = Panel(
    name="repositories", title="Repositories", group="Delivery", show=_render_repositories, permission=_LISTING
)
pulls = Panel(
    name="pull-requests",
    title="Pull requests",
    group="Delivery",
    show=_render_pull_requests,
    permission=_LISTING,
    notices=_list_notices,
)
