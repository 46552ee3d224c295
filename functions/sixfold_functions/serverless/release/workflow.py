"""The workflow of a release or a rollback: check, publish, run a canary, and then shift or undo."""

from __future__ import annotations

import asyncio

import msgspec

from sixfold import Run, StepError, workflow
from sixfold_events.types.serverless import ReleaseRequested
from sixfold_functions.serverless.model import ReleaseState
from sixfold_functions.serverless.release import steps
from sixfold_functions.serverless.release.steps import Ending, ReleaseError, UntestedError
from sixfold_functions.serverless.requests.plan import WORKFLOW, Plan


@workflow(name=WORKFLOW, steps=steps.STEPS, raises=[UntestedError, ReleaseError], start="earliest")
async def release(request: ReleaseRequested, run: Run) -> None:
    """Checks a version, lets it take over, and returns to the version before if it does worse."""
    plan = msgspec.json.decode(request.plan, type=Plan)
    try:
        await run.step(steps.admit, plan)
        await run.step(steps.finish, await _roll_out(plan, run))
    except (ReleaseError, StepError, asyncio.CancelledError) as error:
        state = ReleaseState.UNTESTED if isinstance(error, UntestedError) else ReleaseState.ROLLED_BACK
        reason = _format_reason(error)
        try:
            await run.step(steps.finish, await _undo(plan, run, state, reason))
        except asyncio.CancelledError:  # a run is cancelled at most once, and an undo must not end halfway
            await run.step(steps.finish, await _undo(plan, run, state, reason))


async def _roll_out(plan: Plan, run: Run) -> Ending:
    rollout = await run.step(steps.check, plan)
    if plan.checks == "only":
        return Ending(ReleaseState.CHECKED)
    if plan.checks != "skip" and not plan.release.is_rollback:
        await run.step(steps.export_tables, rollout)
    rollout = await run.step(steps.publish, rollout)
    if rollout.is_unchanged:
        return Ending(ReleaseState.UNCHANGED)
    if rollout.canary is not None:
        await _run_canary(rollout, run)
        if plan.has_default_canary:
            rollout = await run.step(steps.plan_wider_canary, rollout)
        if rollout.waits_s:
            await _run_canary(rollout, run)
    await run.step(steps.shift_all, rollout)
    await run.step(steps.wait_for_new_workers, rollout)
    return await _end_rollback(plan, run) if plan.release.is_rollback else Ending(ReleaseState.RELEASED)


async def _run_canary(rollout: steps.Rollout, run: Run) -> None:
    started_at_ms = round(run.now().timestamp() * 1000)
    await run.step(steps.shift_canary, rollout)
    await run.step(steps.watch_canary, (rollout, started_at_ms))


async def _end_rollback(plan: Plan, run: Run) -> Ending:
    try:
        return Ending(ReleaseState.RELEASED, redriven=await run.step(steps.handle_left_letters, plan))
    except StepError as error:  # no reason to return to the bad version
        return Ending(ReleaseState.RELEASED, f"dead letters may wait ({error.error_message}); see `sixfold dlq list`")


async def _undo(plan: Plan, run: Run, state: ReleaseState, reason: str) -> Ending:
    failed = await run.step(steps.restore_alias, (plan, reason))
    if failed is None:
        return Ending(ReleaseState.REJECTED, reason)
    redriven = 0
    try:
        await run.step(steps.wait_for_old_workers, plan)
    except (ReleaseError, StepError) as error:
        reason = f"{reason}. After the rollback, {_format_reason(error)}"
    try:
        # A version that has run before has dead letters from that time.
        if not plan.release.is_rollback and failed.number != plan.release.previous_number:
            redriven = await run.step(steps.redrive, failed)
    except StepError as error:
        reason = f"{reason}. The rollback is incomplete: its dead letters were not redriven ({error.error_message}); see `sixfold dlq list`"
    return Ending(state, reason, redriven)


def _format_reason(error: BaseException) -> str:
    if isinstance(error, asyncio.CancelledError):
        return "its run was cancelled"
    return str(error)
