"""Mirrors the pull requests of connected repositories, which are hosted by a provider such as GitHub.

A webhook about a push says only which refs to look at; their values come from the remote repository. A repeated or late
delivery therefore changes nothing. A table stores the newest delivery for each pull request.
"""

from __future__ import annotations

import msgspec

from sixfold import Context
from sixfold.machine import clock
from sixfold_events.types.git import PullRequestChanged
from sixfold_events.types.pipeline import RemoteChanged, RemotePullRequest
from sixfold_functions.git import client as git
from sixfold_functions.pipeline.catalog import Connection

DIGESTS_MAX = 20


class PullRequestState(msgspec.Struct, frozen=True, kw_only=True):
    """The newest known state of a pull request."""

    updated_at_ms: int
    digests: list[str]
    """Digests of the deliveries with this `updated_at_ms`.

    GitHub's times are whole seconds, so there can be several.
    """
    commit: str
    closed: bool


def classify_change(last_state: PullRequestState | None, reported: RemotePullRequest, digest: str) -> str | None:
    """Returns the kind of change to publish after a webhook has `reported` the state of a pull request.

    `last_state` is the last known state. Returns "" if the pull request's commit and state have not changed, and None
    if the webhook is outdated or repeated.
    """
    if last_state is None:
        return reported.change
    if reported.updated_at_ms < last_state.updated_at_ms or digest in last_state.digests:
        return None
    if reported.change == "CLOSED":
        return "" if last_state.closed else "CLOSED"
    if last_state.closed:
        return "OPEN" if reported.change == "OPEN" else None
    return "" if last_state.commit.startswith(reported.source_commit) else "UPDATED"


async def update_pull_request(changed: RemoteChanged, link: Connection, local_mirror: git.Mirror, ctx: Context) -> None:
    """Fetches the commits of the pull request that a webhook has reported, and emits its change."""
    reported = changed.pull_request
    assert reported is not None
    table = ctx.table("pull_requests", PullRequestState)
    key = f"{changed.repository}/{link.repository_id}/{reported.number}"
    last_state = await table.get(key)
    change = classify_change(last_state, reported, changed.digest)
    if change is None:
        return
    commit = last_state.commit if last_state else ""
    if change:
        # GitHub serves any commit by its id. Bitbucket's short ids are looked up in the branches.
        ids = [commit_id for commit_id in (reported.source_commit, reported.merged_commit) if commit_id]
        tips = await local_mirror.fetch(
            [reported.source_ref, reported.destination_ref], [commit_id for commit_id in ids if len(commit_id) == 40]
        )
        commit = await local_mirror.resolve_prefix(reported.source_commit)
        merged = await local_mirror.resolve_prefix(reported.merged_commit)
        if not commit:
            ctx.log.info("commit is gone from the remote", action="pipeline.mirror.gone", commit=reported.source_commit)
            return
        await local_mirror.pin_commit(f"remote-pulls/{reported.number}", commit)
        event = PullRequestChanged(
            repository=link.repository,
            repository_id=link.repository_id,
            pull_request_id=str(reported.number),
            change=change,
            source_ref=reported.source_ref,
            destination_ref=reported.destination_ref,
            source_commit=commit,
            merge_base=await local_mirror.merge_base(
                commit, f"{merged}^" if merged else tips.get(reported.destination_ref)
            ),
            merged_commit=merged,
            actor=changed.actor,
            at_ms=clock.now_ms(ctx.clock),
        )
        ctx.emit(event)
    earlier_digests = last_state.digests if last_state and last_state.updated_at_ms == reported.updated_at_ms else []
    digests = [*earlier_digests, changed.digest][-DIGESTS_MAX:]
    closed = reported.change == "CLOSED"
    table.put(
        key, PullRequestState(updated_at_ms=reported.updated_at_ms, digests=digests, commit=commit, closed=closed)
    )
