"""Updates pull requests after a push, and derives events from their changes."""

from __future__ import annotations

import msgspec

from sixfold.process import Process
from sixfold_events.types.git import GitCatalogChanged, GitPushed, PullRequestChanged
from sixfold_functions.git import catalog, client
from sixfold_functions.git.model.entries import PULL_REQUESTS, PullRequest
from sixfold_functions.git.pushes import recovery
from sixfold_functions.git.review import pull_requests


async def follow_push(process: Process, push: GitPushed, age_s_max: float) -> None:
    """Updates the open pull requests from or into the pushed branch. `age_s_max` is for the catalog that lists them."""
    await recovery.ensure_compared(process)
    git_catalog = await catalog.STORE.read(process, age_s_max=age_s_max)
    pull_ids = [
        entry.id
        for entry in pull_requests.iter_for_repository(git_catalog, push.repository_id)
        if entry.is_open and push.ref in (entry.source_ref, entry.destination_ref)
    ]
    if not pull_ids:
        return
    repositories = client.GitRepositories(process.data_dir)
    name = repositories.find_name(push.repository_id, push.repository)
    if not name:
        return

    async def follow_pull(git_catalog: catalog.Catalog, number: str) -> PullRequest | None:
        """Updates a pull request from its branches. Returns the pull request if this caused a new event, else None."""
        if (entry := git_catalog[PULL_REQUESTS].get(number)) is None:
            return None
        pull = entry.copy(name)
        await pull_requests.follow(repositories, pull, round(process.clock.now(), 3))
        return pull if pull.new_events else None

    for number in pull_ids:
        if await follow_pull(git_catalog, number):  # check without the lock first, because most are unchanged
            async with catalog.STORE.lock(process) as locked_catalog:
                if pull := await follow_pull(locked_catalog, number):
                    await pull_requests.pin_commits(repositories, pull.repository, pull.source_commit)
                    await catalog.STORE.write(process, *pull.take_changes())


def derive_events(event: GitCatalogChanged) -> list[PullRequestChanged]:
    """Returns an event if the catalog change opens, updates or closes a pull request."""
    if not (event.entry.startswith(f"{PULL_REQUESTS.name}/") and event.document):
        return []
    pull = msgspec.json.decode(event.document, type=PullRequest)
    before = msgspec.json.decode(event.previous, type=PullRequest) if event.previous else None
    if before is None:
        change = "OPEN"
        actor = pull.author
    elif before.is_open and pull.closed_by is not None:
        change = "CLOSED"
        actor = pull.closed_by
    elif before.source_commit != pull.source_commit:
        change = "UPDATED"
        actor = pull.pusher
    else:
        return []
    return [
        PullRequestChanged(
            repository=pull.repository,
            repository_id=pull.repository_id,
            pull_request_id=pull.id,
            change=change,
            source_ref=pull.source_ref,
            destination_ref=pull.destination_ref,
            source_commit=pull.source_commit,
            merge_base=pull.merge_base,
            merged_commit=pull.merged.commit if pull.merged else "",
            actor=actor.principal,
            at_ms=int(pull.active_s * 1000),
        )
    ]
