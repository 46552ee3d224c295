"""The steps of a release. The run's id is the release's id. Each step is safe to repeat after a crash at any point.

The checks and the canary are imported in their steps, because most systems never release.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Coroutine, Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold import Retry, StepContext, errors, step
from sixfold.bus.base import BusRejectedError
from sixfold.concurrency.tasks import race, shield
from sixfold.machine import clock as clocks
from sixfold.worker.control.settings import HANDOVER_MAX_S
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.canary.duration import DefaultTrial, Trial
from sixfold_functions.serverless.catalog import (
    ALIASES,
    APPLICATIONS,
    FUNCTIONS,
    RELEASES,
    STATUS,
    STORE,
    Catalog,
    format_key,
)
from sixfold_functions.serverless.desired import list_workloads
from sixfold_functions.serverless.model import (
    LIVE,
    SUCCESSES_MIN,
    Application,
    Canary,
    CanaryTime,
    CheckResult,
    Comparison,
    Release,
    ReleaseState,
    Version,
)
from sixfold_functions.serverless.pauses import list_paused
from sixfold_functions.serverless.release import readiness
from sixfold_functions.serverless.requests import latest
from sixfold_functions.serverless.requests import plan as plans
from sixfold_functions.serverless.requests.plan import Plan

STABLE_S = 1.0
"""How long new workers must run without a crash before a release has succeeded."""
CHECKS_TIMEOUT_S = 3600.0
REASON_CHARS_MAX = 4000
_UNTIL_DONE = Retry(attempts_max=sys.maxsize, backoff_max_s=5.0)
"""For the steps that change the catalog. They fail only while the bus does, and a release must not end halfway."""
_WAIT_TIMEOUT_S = readiness.TIMEOUT_S + 2 * HANDOVER_MAX_S + 60
_WATCH_TIMEOUT_S = 3 * plans.CANARY_S_MAX + (SUCCESSES_MIN + 3) * HANDOVER_MAX_S + _WAIT_TIMEOUT_S
"""A canary may lose as much time as it is tested, and then wait for evidence."""
_POLL_INTERVAL_S = 0.1
_PROGRESS_INTERVAL_S = 2.0
_END_TOLERANCE_MS = 5000
"""The expected end of a canary moves only by more than this, because each change is a line of output."""


class ReleaseError(errors.SixfoldError):
    """A release must not go on. The message is the reason that users see."""


class UntestedError(ReleaseError):
    """A canary has not given enough evidence."""


class _NoRoomError(Exception):
    """There is no room for the canaries of all functions at once."""


class Rollout(msgspec.Struct, frozen=True, kw_only=True):
    """A plan whose checks have passed."""

    plan: Plan
    version: Version
    """With its dependencies and declarations. The step `publish` adds its number."""
    canary: Canary | None = None
    is_unchanged: bool = False
    untested: dict[str, str] | None = None
    """As in `Release`, unless the canary still tests a function."""
    waits_s: dict[str, float] = {}
    """For the second stage of the default canary: how long it waits for an event, by function."""


class Ending(msgspec.Struct, frozen=True):
    """How a release has ended."""

    state: ReleaseState
    reason: str = ""
    redriven: int = 0


@step(retry=_UNTIL_DONE)
async def admit(plan: Plan, ctx: StepContext) -> None:
    """Stores the release if the process that requested it has died before it could."""
    async with STORE.lock(ctx.process) as catalog:
        if ctx.run_id in catalog[RELEASES]:
            release = catalog[RELEASES][ctx.run_id]
        else:
            release = plan.release
            try:
                plans.require_current(catalog, plan)
            except plans.ConflictError as error:
                now_ms = clocks.now_ms(ctx.process.clock)
                release = replace(release, state=ReleaseState.REJECTED, reason=str(error), finished_at_ms=now_ms)
            await STORE.write(ctx.process, RELEASES.put(release.id, release))
    if release.finished_at_ms is not None:
        raise ReleaseError(release.reason)


@step(timeout_s=CHECKS_TIMEOUT_S)
async def check(plan: Plan, ctx: StepContext) -> Rollout:
    """Runs the checks and plans the canary. In the catalog, it changes only the release's progress."""
    if plan.checks == "skip":
        return Rollout(plan=plan, version=plan.candidate)
    return await _unless_aborted(ctx, _check(plan, ctx))


@step(timeout_s=CHECKS_TIMEOUT_S)
async def export_tables(rollout: Rollout, ctx: StepContext) -> None:
    """Exports the tables of the live version, before another one changes them."""
    await _unless_aborted(ctx, _export_tables(rollout, ctx))


async def _export_tables(rollout: Rollout, ctx: StepContext) -> None:
    from sixfold_functions.serverless.host.local import open_platform

    catalog = await STORE.read(ctx.process)
    live = _get_previous_version(catalog, rollout.plan)
    if live is None or live.id == rollout.version.id:
        return
    number = changes.publish_version(catalog[APPLICATIONS][live.application], rollout.version).version.number
    platform = await ctx.process.resources.get(open_platform)
    await _update(ctx, exports=await platform.export_tables(live, number, rollout.plan.release.started_at_ms))


async def _check(plan: Plan, ctx: StepContext) -> Rollout:
    from sixfold_functions.serverless.host.local import open_platform

    live = _get_previous_version(await STORE.read(ctx.process), plan)
    results: list[CheckResult] = []

    async def on_result(result: CheckResult) -> None:
        results.append(result)
        await _update(ctx, checks=tuple(results))

    platform = await ctx.process.resources.get(open_platform)
    checked = await platform.check(plan, live, on_result)
    await _update(ctx, checks=checked.results)
    if failed := [result for result in checked.results if result.problems]:
        raise ReleaseError(f"the check `{failed[0].name}` has failed: {failed[0].problems[0]}"[:REASON_CHARS_MAX])
    if plan.release.is_rollback:
        return Rollout(plan=plan, version=plan.candidate)
    version = await latest.add_start_offsets(ctx.process, checked.version, live, plan.ends_digest)
    if live is not None and changes.has_same_content(live, version):
        has_canary = plan.previous is not None and plan.previous.canary is not None  # of a terminated run
        rollout = _skip_canary(plan, live, "its version has not changed, and secrets change for all versions at once")
        return replace(rollout, is_unchanged=not has_canary and live.secrets == version.secrets)
    if live is None:
        return _skip_canary(plan, version, "no version was live")
    if plan.has_default_canary:
        return await _plan_default_canary(plan, live, version, ctx)
    if not plan.canary_s:
        return _skip_canary(plan, version, "the canary was turned off")
    return Rollout(plan=plan, version=version, canary=await _plan_canary(plan, live, version, ctx))


def _skip_canary(plan: Plan, version: Version, reason: str) -> Rollout:
    return Rollout(plan=plan, version=version, untested={item.name: reason for item in version.declarations})


async def _plan_canary(plan: Plan, live: Version, version: Version, ctx: StepContext) -> Canary:
    from sixfold_functions.serverless.canary import planning

    try:
        return await planning.plan_canary(ctx.process, live, version, plan.canary_partitions)
    except planning.CanaryError as error:
        raise ReleaseError(str(error)) from error


async def _plan_default_canary(plan: Plan, live: Version, version: Version, ctx: StepContext) -> Rollout:
    """A function that cannot have a canary does not keep the others from being tested."""
    from sixfold_functions.serverless.canary import planning, traffic

    obstacles = await planning.find_obstacles(ctx.process, live, version)
    untested = {item.name: obstacles.get(item.name, "a new function gets no canary") for item in version.declarations}
    testable = tuple(item for item in live.declarations if item.name in untested and item.name not in obstacles)
    activities = await traffic.measure_activity(ctx.process, testable)
    if all(activity.is_idle for activity in activities.values()):
        untested |= dict.fromkeys(activities, "there was no traffic in the last minute")
        return Rollout(plan=plan, version=version, untested=untested)
    canary = await _plan_canary(plan, replace(live, declarations=testable), version, ctx)
    untested |= dict.fromkeys(activities, "the canary got no event")
    return Rollout(plan=plan, version=version, canary=replace(canary, excluded=tuple(obstacles)), untested=untested)


def _require_own_names(catalog: Catalog, version: Version) -> None:
    """Raises ReleaseError if another application has taken the name of a function since the checks, or is about to."""
    owners = changes.map_functions(catalog)
    for release in plans.list_open_releases(catalog):
        if release.number is not None and (other := catalog.get_version(release.application, release.number)):
            owners.update({declaration.name: other.application for declaration in other.declarations})
    for name in (declaration.name for declaration in version.declarations):
        if owners.get(name, version.application) != version.application:
            raise ReleaseError(f"the application {owners[name]} has a function {name}; rename yours with name=")


@step(retry=_UNTIL_DONE)
async def publish(rollout: Rollout, ctx: StepContext) -> Rollout:
    """Stores the version, and its application if that is new. Returns the rollout with the version's number."""
    plan = rollout.plan
    version = rollout.version
    async with STORE.lock(ctx.process) as catalog:
        release = _require_not_aborted(catalog, ctx)
        _require_own_names(catalog, version)
        application = catalog[APPLICATIONS].get(version.application) or Application(
            name=version.application, id=version.application_id, kind="module", created_at_ms=version.created_at_ms
        )
        if application.id != version.application_id:
            raise ReleaseError(f"another application {application.name} was created meanwhile; choose another name")
        application = replace(application, source=plan.source or application.source)
        stored = [other for other in changes.list_versions(catalog, application.name) if other.id == version.id]
        if stored:
            version = stored[0]
            updates = [APPLICATIONS.put(application.name, application)]
        else:
            version, updates = changes.publish_version(application, version)
        if rollout.is_unchanged:
            state = release.state
        elif rollout.canary:
            state = ReleaseState.CANARY
        else:
            state = ReleaseState.SHIFTING
        release = replace(release, number=version.number, state=state)
        await STORE.write(ctx.process, *updates, RELEASES.put(release.id, release))
    canary = replace(rollout.canary, number=version.number) if rollout.canary else None
    return replace(rollout, version=version, canary=canary)


@step(retry=_UNTIL_DONE)
async def shift_canary(rollout: Rollout, ctx: StepContext) -> None:
    """Gives the canary's partitions to the new version."""
    async with STORE.lock(ctx.process) as catalog:
        release = _require_not_aborted(catalog, ctx)
        alias = catalog[ALIASES][format_key(rollout.version.application, LIVE)]
        if alias.canary != rollout.canary:
            alias = changes.move_alias(catalog, alias.application, LIVE, alias.number, rollout.canary)
            alias = replace(alias, secrets=rollout.plan.candidate.secrets)
            release = replace(release, canary_ends_at_ms=None, canary_time=CanaryTime(), canary_function="")
            release = replace(release, is_canary_widened=bool(rollout.waits_s))
            await STORE.write(ctx.process, RELEASES.put(release.id, release), changes.put_alias(alias))


@step(retry=Retry(attempts_max=100, backoff_max_s=5.0), timeout_s=_WATCH_TIMEOUT_S)
async def watch_canary(argument: tuple[Rollout, int], ctx: StepContext) -> None:
    """Returns when the canary has passed or is promoted. Raises ReleaseError if it does worse, or cannot be tested."""
    await _unless_aborted(ctx, race(_watch_turns(*argument, ctx), _wait_for_promotion(ctx)))


async def _watch_turns(rollout: Rollout, started_at_ms: int, ctx: StepContext) -> None:
    from sixfold_functions.serverless.canary import turns

    name = rollout.version.application
    while True:
        with contextlib.suppress(_NoRoomError):
            await _watch_canary(rollout, started_at_ms, ctx)
            alias = (await STORE.read(ctx.process)).get_alias(name, LIVE)
            if not (alias and alias.canary and alias.canary.function):
                return
        release = _get_release(await STORE.read(ctx.process), ctx)
        canary = await turns.plan_next_turn(ctx.process, release, skips_idle=rollout.plan.has_default_canary)
        if canary is None:
            return
        await shield(_start_turn(name, canary, ctx))


async def _start_turn(application: str, canary: Canary, ctx: StepContext) -> None:
    """The time is reset first. So a crash between the two records repeats a turn, and never skips one."""
    async with STORE.lock(ctx.process) as catalog:
        release = _get_release(catalog, ctx)
        if release.state is not ReleaseState.CANARY:  # it was promoted or aborted meanwhile
            return
        release = replace(release, canary_ends_at_ms=None, canary_time=CanaryTime(), canary_function=canary.function)
        live_number = catalog[ALIASES][format_key(application, LIVE)].number
        alias = changes.move_alias(catalog, application, LIVE, live_number, canary)
        await STORE.write(ctx.process, RELEASES.put(release.id, release), changes.put_alias(alias))


async def _watch_canary(rollout: Rollout, started_at_ms: int, ctx: StepContext) -> None:
    name = rollout.version.application
    release = _get_release(await STORE.read(ctx.process), ctx)
    if release.canary_ends_at_ms is None:  # its time counts from when it is ready, but it can fail before
        await race(_compare(name, started_at_ms, None, ctx), _wait_for_workers(name, ctx))
    plan = rollout.plan
    timeout_s = _find_longest_timeout_s(await STORE.read(ctx.process), name)
    if plan.has_default_canary:
        trial: Trial = DefaultTrial(release.canary_time, rollout.waits_s, timeout_s=timeout_s)
    else:
        trial = Trial(plan.canary_s, release.canary_time, timeout_s=timeout_s, allow_untested=plan.allow_untested)
    await _compare(name, started_at_ms, trial, ctx)


@step(retry=Retry(attempts_max=100, backoff_max_s=5.0))
async def plan_wider_canary(rollout: Rollout, ctx: StepContext) -> Rollout:
    """Plans a second stage with all partitions of the functions whose traffic has missed the default canary."""
    from sixfold_functions.serverless.canary import planning, traffic

    assert rollout.canary is not None
    release = _require_not_aborted(await STORE.read(ctx.process), ctx)
    untested = _find_untested(rollout, release) or {}
    compared = {comparison.function for comparison in release.comparisons}
    missed = [item for item in rollout.version.declarations if item.name in untested and item.name in compared]
    if not missed or release.decision == "promote":
        return rollout
    activities = await traffic.measure_activity(ctx.process, missed)
    waits_s = {name: activity.wait_s for name, activity in activities.items() if activity.wait_s}
    if not waits_s:
        return rollout
    awaited = [item for item in missed if item.name in waits_s]
    canary = await planning.widen(ctx.process.require_bus(), rollout.canary, awaited)
    canary = replace(canary, excluded=tuple(item.name for item in rollout.version.declarations if item not in awaited))
    return replace(rollout, canary=canary, untested=untested, waits_s=waits_s)


def _find_untested(rollout: Rollout, release: Release) -> dict[str, str] | None:
    if rollout.untested is None:
        return None
    untested = dict(rollout.untested)
    for comparison in release.comparisons:
        if comparison.canary.successes:
            untested.pop(comparison.function, None)
        elif release.decision == "promote" and comparison.function in untested:
            untested[comparison.function] = "the canary was promoted early"
    return untested


def _find_longest_timeout_s(catalog: Catalog, application: str) -> float:
    """Returns the longest time limit of a call in the two versions of an application's open release."""
    release = plans.find_open_release(catalog, application)
    numbers = (release.number, release.previous_number) if release else ()
    versions = [version for version in changes.list_versions(catalog, application) if version.number in numbers]
    return max((declaration.timeout_s for version in versions for declaration in version.declarations), default=0.0)


async def _compare(application: str, started_at_ms: int, trial: Trial | None, ctx: StepContext) -> None:
    from sixfold_functions.serverless.canary.watch import watch

    due_s = 0.0
    ends_at_ms = 0
    earlier = _get_release(await STORE.read(ctx.process), ctx).comparisons

    def add_other_turns(comparisons: tuple[Comparison, ...]) -> tuple[Comparison, ...]:
        return tuple({comparison.function: comparison for comparison in (*earlier, *comparisons)}.values())

    async def on_progress(comparisons: tuple[Comparison, ...]) -> None:
        nonlocal due_s, ends_at_ms
        if ctx.process.clock.monotonic() < due_s:
            return
        due_s = ctx.process.clock.monotonic() + _PROGRESS_INTERVAL_S
        comparisons = add_other_turns(comparisons)
        if trial is None:
            await _update(ctx, comparisons=comparisons)
            return
        expected_ms = clocks.now_ms(ctx.process.clock) + round(trial.left_s * 1000)
        if abs(expected_ms - ends_at_ms) > _END_TOLERANCE_MS and not (ends_at_ms and trial.time.missing):
            ends_at_ms = expected_ms
        await _update(ctx, comparisons=comparisons, canary_time=trial.time, canary_ends_at_ms=ends_at_ms)

    verdict = await watch(ctx.process, application, started_at_ms=started_at_ms, trial=trial, on_progress=on_progress)
    await _update(ctx, comparisons=add_other_turns(verdict.comparisons))
    if verdict.reason:
        raise (UntestedError if verdict.is_untested else ReleaseError)(verdict.reason[:REASON_CHARS_MAX])


@step(retry=_UNTIL_DONE)
async def shift_all(rollout: Rollout, ctx: StepContext) -> None:
    """Gives all partitions to the version."""
    name = rollout.version.application
    number = rollout.version.number
    secrets = rollout.plan.candidate.secrets
    async with STORE.lock(ctx.process) as catalog:
        release = _require_not_aborted(catalog, ctx)
        release = replace(release, state=ReleaseState.SHIFTING, untested=_find_untested(rollout, release))
        alias = catalog.get_alias(name, LIVE)
        if alias is not None and number in alias.previous_numbers:
            alias = changes.roll_back_alias(alias, number)
        elif alias is None or (alias.number, alias.canary, alias.secrets) != (number, None, secrets):
            alias = changes.move_alias(catalog, name, LIVE, number)
        alias = replace(alias, secrets=secrets)
        await STORE.write(ctx.process, RELEASES.put(release.id, release), changes.put_alias(alias))


@step(retry=Retry(attempts_max=100, backoff_max_s=5.0), timeout_s=_WAIT_TIMEOUT_S)
async def wait_for_new_workers(rollout: Rollout, ctx: StepContext) -> None:
    """Raises ReleaseError if the version's workers do not become ready, or crash immediately."""
    await _unless_aborted(ctx, _wait_for_workers(rollout.version.application, ctx, STABLE_S))
    functions = [declaration.name for declaration in rollout.version.declarations]
    await _update(ctx, paused=await list_paused(ctx.process, functions))


@step(retry=_UNTIL_DONE)
async def restore_alias(argument: tuple[Plan, str], ctx: StepContext) -> Version | None:
    """Restores the alias of before the release, except for its secrets, whose old values may be revoked.

    Returns the version that has failed; None if there is nothing to undo.
    """
    plan, reason = argument
    name = plan.release.application
    async with STORE.lock(ctx.process) as catalog:
        release = _get_release(catalog, ctx)
        if release.state is ReleaseState.CHECKING or release.finished_at_ms is not None:
            return None
        release = replace(release, state=ReleaseState.ROLLING_BACK, reason=reason[:REASON_CHARS_MAX])
        updates = [RELEASES.put(release.id, release)]
        alias = catalog.get_alias(name, LIVE)
        if alias is not None and plan.previous is None:
            updates.append(ALIASES.delete(format_key(name, LIVE)))
        elif alias is not None and plan.previous is not None:
            restored = replace(plan.previous, revision=alias.revision, canary=None, secrets=alias.secrets)
            if restored != alias:
                updates.append(changes.put_alias(replace(restored, revision=alias.revision + 1)))
        await STORE.write(ctx.process, *updates)
        return catalog.get_version(name, release.number or 0)


@step(retry=Retry(attempts_max=100, backoff_max_s=5.0), timeout_s=_WAIT_TIMEOUT_S)
async def wait_for_old_workers(plan: Plan, ctx: StepContext) -> None:
    """Waits until the failed version has no workers, so that it cannot get its dead letters again."""
    await race(_wait_for_workers(plan.release.application, ctx), _fail_at_stop(ctx))


@step(retry=Retry(attempts_max=30), timeout_s=CHECKS_TIMEOUT_S)
async def redrive(version: Version, ctx: StepContext) -> int:
    """Returns the dead letters of a version to their functions. Returns how many no longer wait."""
    return await _handle_left(version.application, version.number, ctx, should_redrive=True)


@step(retry=Retry(attempts_max=5), timeout_s=CHECKS_TIMEOUT_S)
async def handle_left_letters(plan: Plan, ctx: StepContext) -> int:
    """Counts or redrives the dead letters of the version that a rollback has replaced. Returns how many it has redriven."""
    alias = plan.previous
    if alias is None:
        return 0
    is_canary = alias.canary is not None and alias.number == plan.candidate.number  # of a run that was terminated
    number = alias.canary.number if alias.canary and is_canary else alias.number
    return await _handle_left(alias.application, number, ctx, should_redrive=plan.redrive)


async def _handle_left(application: str, number: int, ctx: StepContext, *, should_redrive: bool) -> int:
    from sixfold_functions.serverless.canary.dead_letters import handle_left

    with _without_retry_of_rejections():
        catalog = await STORE.read(ctx.process)
        redriven, left = await handle_left(ctx.process, catalog, application, number, should_redrive=should_redrive)
    await _update(ctx, left_letters=left)
    return redriven


@step(retry=_UNTIL_DONE)
async def finish(ending: Ending, ctx: StepContext) -> None:
    """Stores the result, and deletes old versions and releases. Raises ReleaseError for a success that was aborted."""
    process = ctx.process
    async with STORE.lock(process) as catalog:
        release = _get_release(catalog, ctx)
        if release.finished_at_ms is None:
            if ending.state is ReleaseState.RELEASED:
                _require_not_aborted(catalog, ctx)
            release = replace(
                release,
                state=ending.state,
                reason=ending.reason[:REASON_CHARS_MAX],
                redriven=ending.redriven,
                finished_at_ms=clocks.now_ms(process.clock),
            )
            await STORE.write(process, RELEASES.put(release.id, release))
        deletions = changes.delete_history(await STORE.read(process), release.application)
        await STORE.write(process, *deletions)
        await STORE.purge(process, *deletions)


STEPS = (
    *(admit, check, export_tables, publish),
    *(shift_canary, watch_canary, plan_wider_canary, shift_all, wait_for_new_workers),
    *(restore_alias, wait_for_old_workers, redrive, handle_left_letters, finish),
)


async def _wait_for_workers(application: str, ctx: StepContext, stable_s: float = 0.0) -> None:
    """Waits until the host runs what the alias `live` says. Raises ReleaseError, and for a canary _NoRoomError."""
    clock = ctx.process.clock
    catalog = await STORE.read(ctx.process)
    handover_s = 2 * _find_longest_timeout_s(catalog, application)
    target = _find_target(catalog, application)
    state = readiness.Readiness(target, clock.monotonic(), stable_s=stable_s, handover_s=handover_s)
    waits_for = _get_release(catalog, ctx).waits_for
    while True:
        statuses = (await STATUS.read(ctx.process))[FUNCTIONS].values()
        state.update([status for status in statuses if status.application == application], clock.monotonic())
        if state.waits_for != waits_for:
            waits_for = state.waits_for
            await _update(ctx, waits_for=waits_for)
        if state.failure:
            raise ReleaseError(state.failure[:REASON_CHARS_MAX])
        if state.must_take_turns:
            raise _NoRoomError
        if state.is_ready:
            return
        await clock.sleep(_POLL_INTERVAL_S)


def _find_target(catalog: Catalog, application: str) -> readiness.Target:
    alias = catalog.get_alias(application, LIVE)
    version = catalog.get_live_version(application)
    if alias is None or version is None:
        return readiness.Target((), revision=0, number=0)
    functions = [declaration.name for declaration in version.declarations]
    if alias.canary is None:
        return readiness.Target(functions, alias.revision, alias.number)
    workloads = list_workloads(catalog)
    with_canary = [name for name in functions if len(workloads[name].specs) > 1]
    return readiness.Target(with_canary, alias.revision, alias.canary.number, is_canary=True)


async def _wait_for_promotion(ctx: StepContext) -> None:
    while _get_release(await STORE.read(ctx.process, age_s_max=_POLL_INTERVAL_S), ctx).decision != "promote":
        await ctx.process.clock.sleep(_POLL_INTERVAL_S)


async def _unless_aborted[T](ctx: StepContext, work: Coroutine[Any, Any, T]) -> T:
    """Returns the result of `work`. Cancels it if a user aborts the release, or if this process must stop."""

    async def fail_at_abort() -> T:
        while True:
            _require_not_aborted(await STORE.read(ctx.process, age_s_max=_POLL_INTERVAL_S), ctx)
            await ctx.process.clock.sleep(_POLL_INTERVAL_S)

    with _without_retry_of_rejections():
        return await race(work, fail_at_abort(), _fail_at_stop(ctx))


@contextlib.contextmanager
def _without_retry_of_rejections() -> Iterator[None]:
    """A missing ACL must become the reason of the release. During retries, only a log would have it."""
    try:
        yield
    except BusRejectedError as error:
        raise errors.PermanentError(f"the system's own user of the bus lacks a permission: {error}") from error


async def _fail_at_stop(ctx: StepContext) -> Any:
    await ctx.process.stopping.wait()  # the worker would otherwise wait for a step that takes hours
    raise errors.TemporaryError("the process stops; the next one repeats this step")


async def _update(ctx: StepContext, **fields: object) -> None:
    """Stores progress in the release."""

    async def write() -> None:
        async with STORE.lock(ctx.process) as catalog:
            change = RELEASES.put(ctx.run_id, replace(_get_release(catalog, ctx), **fields))
            if not catalog.is_applied(change):
                await STORE.write(ctx.process, change)

    await shield(write())  # a cancelled write could arrive after the lock is free, and undo another one


def _get_release(catalog: Catalog, ctx: StepContext) -> Release:
    if ctx.run_id not in catalog[RELEASES]:
        raise errors.PermanentError(f"the release {ctx.run_id} was deleted with its application")
    return catalog[RELEASES][ctx.run_id]


def _require_not_aborted(catalog: Catalog, ctx: StepContext) -> Release:
    release = _get_release(catalog, ctx)
    if release.decision == "abort":
        raise ReleaseError(release.reason)
    return release


def _get_previous_version(catalog: Catalog, plan: Plan) -> Version | None:
    return catalog.get_version(plan.release.application, plan.previous.number) if plan.previous else None
