"""The functions of Git: they fire a repository's triggers and update its pull requests after a push."""

from __future__ import annotations

from sixfold import Context, Retry, function
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_events.types.git import GitCatalogChanged, GitPushed, PullRequestChanged
from sixfold_functions.git import catalog, client, triggers
from sixfold_functions.git.review import tracking


@function(
    name="git.triggers",
    on=[GitPushed],
    emits=[FunctionInvocationRequested],
    reads=[GitCatalogChanged],
    retry=Retry(attempts_max=5, backoff_s=1.0),
)
async def fire(push: GitPushed, ctx: Context) -> None:
    """Delivers a change of a ref to the topics and functions of its repository's triggers."""
    if push.is_bulk:
        return
    settings = (await catalog.STORE.read(ctx.process)).get_repository(push.repository_id)
    bus = ctx.process.require_bus()
    for trigger in settings.triggers:
        if triggers.is_fired(trigger, push):
            outcome = await triggers.deliver(
                bus,
                trigger,
                push,
                cause=ctx.attributes.id or ctx.event_id,
                configuration_id=settings.configuration_id,
                hosted_destinations=settings.hosted_destinations,
                correlation_id=ctx.attributes.correlation_id,
            )
            if not isinstance(outcome, str):
                ctx.emit(outcome)
            elif outcome:
                ctx.log.warning(outcome, action="git.trigger", repository=push.repository, trigger=trigger.name)


@function(name="git.pull_requests", on=[GitPushed, GitCatalogChanged], emits=[PullRequestChanged, GitCatalogChanged])
async def track(event: GitPushed | GitCatalogChanged, ctx: Context) -> None:
    """Updates the open pull requests of a pushed branch, and emits an event for each that is opened, updated or closed."""
    if isinstance(event, GitCatalogChanged):
        # The event is derived from the stored entry, so a crash cannot leave a change without its event.
        ctx.emit(*tracking.derive_events(event))
    elif event.ref.startswith("refs/heads/"):
        try:
            await tracking.follow_push(ctx.process, event, client.get_catalog_age_s_max(event, ctx))
        except client.RepositoryNotFoundError:
            ctx.log.info("the repository was deleted or renamed after the push", action="git.pull_requests.skipped")
