"""Changes a branch or tag on the server without a push. Checks the same rules and emits the same event as a push."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from sixfold_events.types.git import NO_COMMIT
from sixfold_functions.git import catalog, client
from sixfold_functions.git.maintenance.maintenance import open_maintenance
from sixfold_functions.git.review import protection
from sixfold_functions.git.storage import command, packing
from sixfold_functions.git.storage.repositories import follow_ref
from sixfold_functions.git.transport.pkt_line import classify_change
from sixfold_functions.iam import client as iam


class RefRejectedError(client.GitError):
    """The ref is protected, or its repository is archived."""


class RefMovedError(client.GitError):
    """The ref does not have the expected value, or its name conflicts with another ref, as `a` does with `a/b`."""


async def check(call: iam.ApiCall, repository: str, ref: str, change: protection.RefChange) -> None:
    """Raises RefRejectedError if the repository is archived, or if the ref is protected against the change.

    Call it before storing git objects, so that a rejected change stores none.
    """
    process = call.process
    repositories = client.open_repositories(process)
    if change == "delete":
        deny_deletes = await repositories.run(repository, "config", "--bool", "--default=no", "receive.denyDeletes")
        if deny_deletes.strip() == b"true":
            raise RefRejectedError(f"repository '{repository}' was created with --fast-forward-only; keep {ref}")
    if (await catalog.STORE.read(process)).get_repository(repositories.get_id(repository)).archived:
        raise RefRejectedError(
            f"repository '{repository}' is archived; an operator can run: sixfold git archive --undo {repository}"
        )
    if reason := await protection.get_rejection_reason(call, repository, ref, change):
        raise RefRejectedError(reason)


async def update(
    call: iam.ApiCall,
    repository: str,
    ref: str,
    old: str,
    new: str,
    *,
    change: protection.RefChange | None = None,
    on_allowed: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Moves `ref` from `old` to `new` durably, and publishes `git.pushed`. Raises RejectedError and RefMovedError.

    If `old` is NO_COMMIT, the ref is created. If `new` is NO_COMMIT, the ref is deleted. The caller must first check
    IAM's policies and store the object `new`. `change` is the kind of change, for the rules of protected refs. If
    `change` is None, an update is assumed to be a fast-forward, without a check.

    The callback `on_allowed` runs after the change is allowed and before the ref moves. If publishing the event fails,
    the ref stays moved and the gateway publishes the event later.
    """
    process = call.process
    principal = call.call.principal
    repositories = client.open_repositories(process)
    path = repositories.path(repository)
    change = change or classify_change(old, new)
    actor = iam.format_actor(principal)
    environment = command.build_serving_environment(
        path, repositories.settings, pusher=actor, pusher_id=iam.get_principal_id(principal)
    )
    maintenance = await process.resources.get(open_maintenance)
    async with repositories.lock_for_writing(repository):
        # Check while holding the lock: a rename or archiving cannot come between the check and the change.
        await check(call, repository, ref, change)
        if on_allowed is not None:
            await on_allowed()
        if new == NO_COMMIT:
            await maintenance.event_publisher.prepare_deletion(repository, [ref], actor)
        packing.remove_stale_ref_locks(path, [ref], repositories.clock_guard)
        try:
            await client.git(f"--git-dir={path}", "update-ref", "--no-deref", ref, new, old, extra=environment)
        except BaseException as error:
            maintenance.schedule_catch_up(repository)  # git may have moved the ref before it was stopped
            has_moved = (follow_ref(path, ref) or NO_COMMIT) != old or "exists; cannot create" in str(error)
            if isinstance(error, client.GitCommandError) and has_moved:
                raise RefMovedError(f"{ref} is not at {old[:12]}; read it again") from None
            raise
        await maintenance.publish(repository, [ref])
