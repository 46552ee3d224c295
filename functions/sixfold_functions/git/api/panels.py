"""The dashboard's panels for repositories and pull requests."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Sequence
from typing import Any

import msgspec

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import Action, Block, Cell, Code, Facts, Link, Note, Page, Status, Table, Time, link
from sixfold.dashboard.panel import Panel, View
from sixfold.gateway.problems import Problem
from sixfold_functions.git import access, catalog, client, object_database
from sixfold_functions.git.review import pull_requests, routes
from sixfold_functions.iam import client as iam

PULLS_MAX = 100
REFRESH_S = 5.0
"""Time between two reloads of a page. It is long because most of these pages start a git process."""
_HEADS = "refs/heads/"
_TABS = {"": "Files", "commits": "Commits", "branches": "Branches", "pulls": "Pull requests"}
_MERGES = {"Merge": "MergePullRequestByThreeWay", "Squash and merge": "MergePullRequestBySquash"}


async def _tags(view: View, name: str) -> dict[str, str]:
    try:
        repository_id = client.open_repositories(view.process).id_of(name)
    except client.GitError:
        return {}
    return dict(
        (await catalog.STORE.read(view.process, age_s_max=iam.FRESH_S)).repository(repository_id).get("tags", {})
    )


async def _may(view: View, operation: str, name: str, ref: str = "") -> bool:
    context = {access.REFERENCES: (ref,)} if ref else None
    return await view.may(f"codecommit:{operation}", access.arn(name), await _tags(view, name), context)


def _repository(name: str, text: str = "", **query: str) -> Link:
    return link(text or name, "repositories", name=name, **query)


def _person(arn: str) -> str:
    return "operator" if arn.endswith(":root") else arn.rpartition(":")[2]


# Repositories.


async def _repositories(view: View) -> Page:
    call = functools.partial(view.call, "codecommit")
    if not (name := view.query.get("name")):
        names = [each["repositoryName"] for each in (await call("ListRepositories"))["repositories"]]
        rows = [
            (
                _repository(name),
                _repository(name, "Commits", tab="commits"),
                Code(f"{view.context.gateway.url}/git/{name}"),
            )
            for name in names
            if await _may(view, "GetRepository", name)
        ]
        empty = "No repositories. Create one with: sixfold git create NAME"
        return Page(
            "Repositories", [Table("", ("Repository", "History", "Clone URL"), rows, empty)], refresh_s=REFRESH_S
        )
    about = (await call("GetRepository", repositoryName=name))["repositoryMetadata"]
    tab, ref = view.query.get("tab", ""), view.query.get("ref", "")
    trail = [link("Repositories", "repositories")]
    if commit := view.query.get("commit"):
        return await _commit(view, name, commit, [*trail, _repository(name, tab="commits")])
    shown: list[Block]
    if tab == "pulls":
        shown = [_pulls_table(await _pulls(view, name))]
    elif not about.get("defaultBranch"):
        shown = [Note(["Nothing was pushed yet. Push to", Code(about["cloneUrlHttp"])])]
    elif tab == "branches":
        branches = (await call("ListBranches", repositoryName=name))["branches"]
        links = [
            (_repository(name, ref, ref=ref), _repository(name, "Commits", tab="commits", ref=ref)) for ref in branches
        ]
        shown = [Table("", ("Branch", "History"), links)]
    elif tab == "commits":
        history: list[Sequence[Cell]] = [
            (
                _repository(name, each.subject, commit=each.commit),
                Code(each.commit[:10]),
                each.author,
                Time(each.authored_at_ms),
            )
            for each in await _log(view, name, ref or "HEAD", 100)
        ]
        shown = [Table(ref or about["defaultBranch"], ("Subject", "Commit", "Author", "Time"), history)]
    else:
        shown = await _files(view, name, ref, ref or about["defaultBranch"])
    needs = {"": "GetFolder", "commits": "GitPull", "branches": "ListBranches", "pulls": "ListPullRequests"}
    tabs = [
        _repository(name, text, tab=tab, ref=ref) for tab, text in _TABS.items() if await _may(view, needs[tab], name)
    ]
    return Page(name, shown, trail=trail, tabs=tabs, refresh_s=REFRESH_S)


async def _files(view: View, name: str, ref: str, revision: str) -> list[Block]:
    call = functools.partial(view.call, "codecommit", repositoryName=name, commitSpecifier=revision)
    file, folder = view.query.get("file", ""), view.query.get("folder", "")
    parts = (file.rpartition("/")[0] if file else folder).split("/")
    above = [
        _repository(name, part, ref=ref, folder="/".join(parts[: at + 1])) for at, part in enumerate(parts) if part
    ]
    place = Note([Code(revision), _repository(name, ref=ref), *(each for part in above for each in ("/", part))])
    if file:
        found = await call("GetFile", filePath=file)
        if object_database.is_binary(found["fileContent"]):
            return [place, Note(f"{file} is a binary file of {found['fileSize']:,} bytes.")]
        return [place, blocks.text(file, found["fileContent"], "code")]
    found = await call("GetFolder", folderPath=folder or "/")
    rows: list[Sequence[Cell]] = [
        (_repository(name, f"{each['relativePath']}/", ref=ref, folder=each["absolutePath"]), "folder")
        for each in found["subFolders"]
    ]
    for member, kind in (("files", "file"), ("symbolicLinks", "link")):
        rows += [
            (_repository(name, each["relativePath"], ref=ref, file=each["absolutePath"]), kind)
            for each in found[member]
        ]
    rows += [(each["relativePath"], "submodule") for each in found["subModules"]]
    return [place, Table("", ("Name", "Kind"), rows[:2000])]


async def _log(view: View, name: str, revision: str, count: int) -> list[client.CommitInfo]:
    """Returns the newest commits. CodeCommit's API cannot list commits, so this needs the permission to clone."""
    await view.require(access.PULL, access.arn(name), await _tags(view, name))
    return await asyncio.to_thread(client.open_repositories(view.process).log, name, revision, entries_max=count)


async def _changes(view: View, name: str, base: str, commit: str) -> Block:
    """Returns the diff between two commit ids. The caller must check the permission to clone first."""
    words = ("diff-tree", "-r", "--patch", "--find-renames", base, commit)
    try:
        patch = await client.open_repositories(view.process).run(name, *words, bytes_max=routes.DIFF_BYTES_MAX)
    except client.TooLargeError:
        return Note(f"The changes are too large; run `git diff {base[:12]} {commit[:12]}` in a clone.", "warning")
    return blocks.text("Changes", patch, "diff")


async def _commit(view: View, name: str, revision: str, trail: list[Link]) -> Page:
    found = next(iter(await _log(view, name, revision, 1)), None)
    if found is None:
        raise Problem(404, f"repository '{name}' has no commits; push one first")
    change = await _changes(view, name, (*found.parents, object_database.EMPTY_TREE)[0], found.commit)
    facts: dict[str, Cell] = {
        "Commit": [Code(found.commit), _repository(name, "Files", ref=found.commit)],
        "Author": found.author,
        "Time": Time(found.authored_at_ms),
        "Parents": [_repository(name, each[:10], commit=each) for each in found.parents],
    }
    return Page(found.subject, [Facts("", facts), change], trail=trail, refresh_s=None)


# Pull requests.


async def _pulls(view: View, repository: str = "") -> list[pull_requests.PullRequest]:
    """Returns the pull requests that the caller may list and read: first open, then closed ones, each newest first."""
    entries = (await catalog.STORE.read(view.process)).all(pull_requests.KIND).values()
    repositories, names, found = client.open_repositories(view.process), dict[str, str](), []
    for entry in sorted(entries, key=lambda each: (each["closedBy"] is not None, -int(each["id"]))):
        if entry["repositoryId"] not in names:
            name = pull_requests.current_name(repositories, entry)
            is_wanted = bool(name) and repository in ("", name)
            allowed = [is_wanted and await _may(view, each, name) for each in ("ListPullRequests", "GetPullRequest")]
            names[entry["repositoryId"]] = name if all(allowed) else ""
        if name := names[entry["repositoryId"]]:
            found.append(pull_requests.load(entry, name))
        if len(found) == PULLS_MAX:
            break
    return found


def _pull(pull: pull_requests.PullRequest) -> Link:
    return link(f"#{pull.id} {pull.title}", "pull-requests", id=pull.id)


def _branches(source: str, destination: str) -> Code:
    return Code(f"{source.removeprefix(_HEADS)} → {destination.removeprefix(_HEADS)}")


def _pulls_table(pulls: Sequence[pull_requests.PullRequest]) -> Table:
    rows = [
        (
            _pull(each),
            blocks.status("open" if each.is_open else "merged" if each.merged else "closed"),
            each.repository,
            _branches(each.source_ref, each.destination_ref),
            _person(each.author.arn),
            Time(round(each.active_s * 1000)),
        )
        for each in pulls
    ]
    columns = ("Pull request", "Status", "Repository", "Branches", "Author", "Changed")
    return Table("", columns, rows, "No pull requests. Open one with: sixfold pr create")


async def _notices(view: View) -> list[Sequence[Cell]]:
    return [
        (Status("review", "busy"), _pull(each), f"{each.repository}, by {_person(each.author.arn)}", "")
        for each in await _pulls(view)
        if each.is_open
    ]


async def _pull_requests(view: View) -> Page:
    if not (number := view.query.get("id")):
        return Page("Pull requests", [_pulls_table(await _pulls(view))])
    call = functools.partial(view.call, "codecommit", pullRequestId=number)
    pull = (await call("GetPullRequest"))["pullRequest"]
    [target] = pull["pullRequestTargets"]
    name, is_open = target["repositoryName"], pull["pullRequestStatus"] == "OPEN"
    checks = msgspec.json.decode(
        await view.get(f"/git/{name}/pulls/{number}/checks"), type=list[pull_requests.Requirement]
    )
    approvers = []
    if await _may(view, "GetPullRequestApprovalStates", name):
        states = await call("GetPullRequestApprovalStates", revisionId=pull["revisionId"])
        approvers = [each["userArn"] for each in states["approvals"]]
    facts: dict[str, Cell] = {
        "Repository": _repository(name),
        "Branches": _branches(target["sourceReference"], target["destinationReference"]),
        "Commit": _repository(name, target["sourceCommit"][:10], commit=target["sourceCommit"]),
        "Author": _person(pull["authorArn"]),
        "Opened": blocks.time(pull["creationDate"]),
        "Approved by": ", ".join(map(_person, approvers)),
        "Description": pull.get("description"),
    }
    shown: list[Block] = [Facts("", facts)]
    if checks:
        rows = [
            (each.name, blocks.status(each.state), "yes" if each.required else "no", each.detail) for each in checks
        ]
        shown.append(Table("Checks", ("Check", "Status", "Required", "Detail"), rows))
    if await _may(view, "GetCommentsForPullRequest", name):
        shown += _comments((await call("GetCommentsForPullRequest"))["commentsForPullRequestData"])
    if await _may(view, "GitPull", name):
        # Show the diff of the commits that the buttons act on. The branch may have moved since GetPullRequest.
        base = target.get("mergeBase") or target["destinationCommit"]
        shown.append(await _changes(view, name, base, target["sourceCommit"]))
    actions = await _actions(view, pull, approvers, is_ready=not any(each.blocks for each in checks)) if is_open else []
    state = blocks.status("open" if is_open else "merged" if target["mergeMetadata"]["isMerged"] else "closed")
    trail = [link("Pull requests", "pull-requests")]
    # No automatic reload: after a push, the buttons would act on a commit that the reviewer has not read.
    return Page(f"#{number} {pull['title']}", shown, state, trail, actions=actions, refresh_s=None)


def _comments(threads: Sequence[Any]) -> list[Block]:
    rows = [
        (
            _person(each["authorArn"]),
            blocks.time(each["creationDate"]),
            Code(f"{place['filePath']}:{place.get('filePosition', '')}") if (place := thread.get("location")) else "",
            each.get("content", ""),
        )
        for thread in threads
        for each in thread["comments"]
        if not each.get("deleted")
    ]
    return [Table("Comments", ("Author", "Time", "Place", "Comment"), rows)] if rows else []


async def _actions(view: View, pull: Any, approvers: Sequence[str], *, is_ready: bool) -> list[Action]:
    """Returns the buttons of an open pull request.

    Approving and merging apply only to the commit that the page shows. They fail if the source branch has moved since.
    """
    [target] = pull["pullRequestTargets"]
    name, destination, source = (target[each] for each in ("repositoryName", "destinationReference", "sourceCommit"))
    call = functools.partial(view.call, "codecommit", pullRequestId=pull["pullRequestId"])
    offer = functools.partial(view.action, about=pull["revisionId"])
    actions, own = [], iam.session_arn(iam.caller_of(view.described("codecommit", "GetPullRequest"), 0))
    if own != pull["authorArn"] and await _may(view, "UpdatePullRequestApprovalState", name):
        label, state = ("Revoke approval", "REVOKE") if own in approvers else ("Approve", "APPROVE")
        given = {"revisionId": pull["revisionId"], "approvalState": state}
        actions.append(offer(label, lambda _: call("UpdatePullRequestApprovalState", **given)))

    async def merge(operation: str, _text: str) -> None:
        await call(operation, repositoryName=name, sourceCommitId=source, conflictDetailLevel="LINE_LEVEL")

    for label, operation in _MERGES.items() if is_ready else ():
        if await _may(view, operation, name, destination):
            question = f"{label} {source[:10]} into {destination.removeprefix(_HEADS)} of {name}?"
            run = functools.partial(merge, operation)
            actions.append(offer(label, run, confirm=question, tone="good" if label == "Merge" else ""))

    async def comment(text: str) -> None:
        commits = {"beforeCommitId": target["destinationCommit"], "afterCommitId": source}
        await call("PostCommentForPullRequest", repositoryName=name, content=text, **commits)

    if await _may(view, "PostCommentForPullRequest", name):
        actions.append(offer("Comment", comment, confirm="Comment on this pull request", ask="Text"))
    if await _may(view, "UpdatePullRequestStatus", name):
        question = "Close this pull request without a merge? It cannot be opened again."
        close = functools.partial(call, "UpdatePullRequestStatus", pullRequestStatus="CLOSED")
        actions.append(offer("Close", lambda _: close(), confirm=question, tone="bad"))
    return actions


_LISTING = "codecommit:ListRepositories"
repositories = Panel(
    name="repositories", title="Repositories", group="Delivery", show=_repositories, permission=_LISTING
)
pulls = Panel(
    name="pull-requests",
    title="Pull requests",
    group="Delivery",
    show=_pull_requests,
    permission=_LISTING,
    notices=_notices,
)
