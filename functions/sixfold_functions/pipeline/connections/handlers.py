"""The functions for connected repositories, which are hosted by a provider such as GitHub.

One function updates their local mirrors. The other posts commit statuses to the provider.

A webhook about a push says only which refs to look at; their values come from the remote repository. A repeated or late
delivery therefore changes nothing. A table stores the newest delivery for each pull request.
"""

from __future__ import annotations

import msgspec

from sixfold import Context, Retry, clock, function
from sixfold_events.types.git import CommitStatusPosted, GitCatalogChanged, GitPushed, PullRequestChanged
from sixfold_events.types.pipeline import PipelineCatalogChanged, RemoteChanged, RemotePullRequest
from sixfold_functions.git import client as git
from sixfold_functions.pipeline.connections import connection

RETRY = Retry(attempts_max=12, backoff_s=1.0, backoff_max_s=300.0)
"""The retries cover an outage of 18 minutes. After that, the event is a dead letter, which can be redriven."""
DIGESTS_MAX = 20


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """The newest known state of a pull request."""

    updated_at_ms: int
    digests: list[str]
    """Digests of the deliveries with this `updated_at_ms`.

    GitHub's times are whole seconds, so there can be several.
    """
    commit: str
    closed: bool


def change_after(seen: Seen | None, reported: RemotePullRequest, digest: str) -> str | None:
    """Returns the kind of change to publish after a webhook has `reported` the state of a pull request.

    `seen` is the last known state. Returns "" if the pull request's commit and state have not changed, and None if the
    webhook is outdated or repeated.
    """
    if seen is None:
        return reported.change
    if reported.updated_at_ms < seen.updated_at_ms or digest in seen.digests:
        return None
    if reported.change == "CLOSED":
        return "" if seen.closed else "CLOSED"
    if seen.closed:
        return "OPEN" if reported.change == "OPEN" else None
    return "" if seen.commit.startswith(reported.source_commit) else "UPDATED"


@function(
    name="pipeline.mirror",
    on=RemoteChanged,
    emits=[PullRequestChanged, GitPushed],
    reads=[PipelineCatalogChanged, GitCatalogChanged],
    tables=["pull_requests"],
    concurrency=4,
    retry=RETRY,
    timeout_s=2 * git.GIT_TIMEOUT_S,
)
async def mirror(changed: RemoteChanged, ctx: Context) -> None:
    """Updates the local mirror of a GitHub or Bitbucket repository after a webhook call, so that pipelines start."""
    found = await connection.find(ctx.process, changed.repository)
    if found is None:
        return
    token = connection.secrets_of(ctx.data_dir, found).token
    local = git.Mirror(ctx.process, found.repository, connection.remote_of(found, token))
    reported = changed.pull_request
    if reported is None:
        await local.update(changed.refs, actor=changed.actor)
        return
    table, key = ctx.table("pull_requests"), f"{found.repository_id}/{reported.number}"
    seen = msgspec.convert(await table.get(key), Seen | None)
    change = change_after(seen, reported, changed.digest)
    if change is None:
        return
    commit = seen.commit if seen else ""
    if change:
        # GitHub serves any commit by its id. Bitbucket's short ids are looked up in the branches.
        ids = [each for each in (reported.source_commit, reported.merged_commit) if each]
        tips = await local.fetch(
            [reported.source_ref, reported.destination_ref], [each for each in ids if len(each) == 40]
        )
        commit, merged = await local.commit_of(reported.source_commit), await local.commit_of(reported.merged_commit)
        if not commit:
            ctx.log.info("commit is gone from the remote", action="pipeline.mirror.gone", commit=reported.source_commit)
            return
        await local.keep(f"remote-pulls/{reported.number}", commit)
        event = PullRequestChanged(
            repository=found.repository,
            pull_request_id=str(reported.number),
            change=change,
            source_ref=reported.source_ref,
            destination_ref=reported.destination_ref,
            source_commit=commit,
            merge_base=await local.merge_base(commit, f"{merged}^" if merged else tips.get(reported.destination_ref)),
            merged_commit=merged,
            actor=changed.actor,
            at_ms=clock.now_ms(ctx.clock),
        )
        ctx.emit(event)
    earlier = seen.digests if seen and seen.updated_at_ms == reported.updated_at_ms else []
    digests = [*earlier, changed.digest][-DIGESTS_MAX:]
    closed = reported.change == "CLOSED"
    table.put(key, Seen(updated_at_ms=reported.updated_at_ms, digests=digests, commit=commit, closed=closed))


@function(
    name="pipeline.report",
    on=CommitStatusPosted,
    reads=[PipelineCatalogChanged],
    ordering="key",
    concurrency=8,
    retry=RETRY,
)
async def report(status: CommitStatusPosted, ctx: Context) -> None:
    """Posts the commit statuses of a connected repository to GitHub or Bitbucket, in order."""
    found = await connection.find(ctx.process, status.repository)
    if found is not None:
        from sixfold_functions.pipeline.connections import statuses  # most systems never need its HTTP client

        client = await ctx.resource(statuses.StatusClient)
        await client.post(found, connection.secrets_of(ctx.data_dir, found).token, status)
