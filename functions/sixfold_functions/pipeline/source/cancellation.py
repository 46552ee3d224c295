"""Finds the executions that a push or a change of a pull request makes obsolete."""

from __future__ import annotations

import asyncio

from sixfold import errors
from sixfold.process import Process
from sixfold_events.types.git import NO_COMMIT, GitPushed, PullRequestChanged
from sixfold_events.types.pipeline import CancellationRequested
from sixfold_events.unique_ids import PipelineId, to_pipeline_id
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.model import derive_id
from sixfold_functions.pipeline.source import triggers

REMOVED_COMMITS_MAX = 2000
"""Of the commits that a forced push removes, the executions of this many are stopped, newest first."""
_RECENT_COMMITS = 10


async def build_requests(process: Process, change: triggers.Change, event_id: str) -> list[CancellationRequested]:
    """Returns a request for each pipeline of the repository, or none if `change` makes nothing obsolete."""
    if change.old == NO_COMMIT if isinstance(change, GitPushed) else change.change == "OPEN":
        return []
    repositories = await process.resources.get(git.open_repositories)
    repository = repositories.find_name(change.repository_id, change.repository)
    if not repository:
        return []
    commits = None
    if isinstance(change, PullRequestChanged):
        ref = f"refs/pull/{change.pull_request_id}/head"
        if change.change == "UPDATED":
            outcome = "updated"
        elif change.merged_commit:
            outcome = "merged"
        else:
            outcome = "closed"
        reason = f"pull request {change.pull_request_id} was {outcome}"
    elif change.new == NO_COMMIT:
        ref = change.ref
        reason = f"{change.ref.split('/', 2)[-1]} was deleted"
    else:
        ref = change.ref
        reason = f"a forced push removed the commit from {change.ref.split('/', 2)[-1]}"
        commits = await _list_removed_commits(repositories, repository, change)
        if not commits:
            return []
    repository_id = repositories.get_id(repository)
    watchers = triggers.find_watchers(await catalog.read(process), repositories, repository)
    pipelines = dict.fromkeys([to_pipeline_id(repository_id), *(PipelineId(name) for name, *_ in watchers)])
    return [
        CancellationRequested(
            pipeline=pipeline,
            execution=derive_id(pipeline, event_id),
            repository_id=repository_id,
            ref=ref,
            commits=commits,
            reason=reason,
        )
        for pipeline in pipelines
    ]


async def _list_removed_commits(repositories: git.GitRepositories, repository: str, push: GitPushed) -> list[str]:
    try:
        recent = await asyncio.to_thread(repositories.log, repository, push.new, entries_max=_RECENT_COMMITS)
        if any(entry.commit == push.old for entry in recent):  # most pushes need no process
            return []
        limit = f"--max-count={REMOVED_COMMITS_MAX}"
        return (await repositories.run(repository, "rev-list", limit, push.old, f"^{push.new}", "--")).decode().split()
    except git.GitError as error:  # a tag of a tree, or the repository was deleted since
        errors.raise_if_transient(error)
        return []
