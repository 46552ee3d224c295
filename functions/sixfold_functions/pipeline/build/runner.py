"""Runs a build for the function `pipeline.build`, and reports its progress.

A build is stopped if the pipeline has abandoned the build's action or marked it as failed.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import NoReturn

import structlog

from sixfold import Context, publisher
from sixfold.bus import reader
from sixfold.bus.base import BusError, Record, Start, TopicPartition
from sixfold.bus.partitioner import select_partition
from sixfold.concurrency.tasks import race
from sixfold.machine import clock
from sixfold.process import Process
from sixfold_events.types.pipeline import ActionReported, PipelineProgressed
from sixfold_functions.pipeline.build import builder, buildspec, directories
from sixfold_functions.pipeline.model import ABANDONED, FAILED, Work

BUILD_OVERHEAD_S = 3600.0
"""Time for waiting and cleaning up, in addition to the build's own `timeout_s`."""
PROGRESS_INTERVAL_S = 2.0
"""Minimum time between two progress reports. Each one makes `pipeline.advance` store the execution."""
FRESH_S = 0.5
"""If a run is younger than this, its build starts at once. The check for a stopped run follows after this time."""
PRUNE_INTERVAL_S = 600.0
_SKEW_MS = 10_000
"""Maximum expected difference between the clocks of two machines."""
_WATCH_RETRY_DELAY_S = 5.0


async def run_build(work: Work, ctx: Context) -> ActionReported | None:
    """Runs a build and publishes its progress. Returns its result; None if the pipeline has stopped it."""
    process = ctx.process
    attempt = builder.Build(process, work)
    may_start = asyncio.Event()

    async def publish(report: ActionReported) -> None:
        # Publish now, not when the handler returns, because users follow the progress.
        source = f"/functions/{ctx.function.name}"
        correlation_id = ctx.attributes.correlation_id or ctx.attributes.id or ctx.event_id
        record = publisher.create_record(
            report,
            source=source,
            clock=ctx.clock,
            correlation_id=correlation_id,
            causation_id=ctx.attributes.id or ctx.event_id,
        )
        with contextlib.suppress(BusError):  # a lost progress report is harmless
            await process.require_bus().publish([record])

    async def show_progress() -> NoReturn:
        published_progress = attempt.progress
        while True:
            await ctx.clock.sleep(PROGRESS_INTERVAL_S)
            if attempt.progress != published_progress:
                await publish(published_progress := attempt.progress)

    async def run_when_allowed() -> ActionReported | None:
        await may_start.wait()
        return await attempt.run(on_restart=publish)

    timeout_s = 0
    with contextlib.suppress(buildspec.ConfigurationError):  # the build reports it
        timeout_s = buildspec.parse_options(work.action).timeout_s
    limit = asyncio.timeout(timeout_s + BUILD_OVERHEAD_S)
    try:
        async with limit:
            report = await race(run_when_allowed(), _wait_until_ended(process, work, may_start), show_progress())
    except Exception as error:
        if not (ctx.is_last_attempt or limit.expired()):
            raise
        # This was the last attempt, and the execution must end, so report the error as a failed build.
        timeout_message = f"the build did not end within timeout_s plus {BUILD_OVERHEAD_S:.0f} s"
        summary = f"internal error of the builder: {timeout_message if limit.expired() else str(error) or type(error).__name__}"
        starts = attempt.progress.starts
        report = work.build_report(FAILED, summary=summary, error_code="SystemUnavailable", starts=starts)
    if report is None and not may_start.is_set():
        await attempt.clear()
    return report


async def prune_if_due(ctx: Context) -> None:
    """Deletes old builds, at most once in `PRUNE_INTERVAL_S`."""
    prune_state = await ctx.process.resources.get(_PruneState)
    if ctx.clock.monotonic() - prune_state.at_s >= PRUNE_INTERVAL_S:
        prune_state.at_s = ctx.clock.monotonic()
        await asyncio.to_thread(directories.prune, ctx.data_dir, ctx.process.clock_guard.compute_cutoff_ms)


@dataclass
class _PruneState:
    """The time when this process last deleted old builds.

    The deletion runs after builds, so an idle system needs no timer.
    """

    process: Process
    at_s: float = float("-inf")


async def _wait_until_ended(process: Process, work: Work, may_start: asyncio.Event) -> None:
    """Waits until the pipeline reports that this build was abandoned or has failed.

    Sets `may_start` once the build may start. If the bus is unavailable, the build continues.
    """
    bus = process.require_bus()
    topic = PipelineProgressed.__event__.topic
    if clock.now_ms(process.clock) - work.started_at_ms < FRESH_S * 1000:
        may_start.set()
        await process.clock.sleep(FRESH_S)
    while True:
        try:
            partition = TopicPartition(
                topic, select_partition(work.pipeline.encode(), (await bus.topics([topic]))[topic].partitions)
            )
            async with bus.assign([partition], start=Start("timestamp", work.started_at_ms - _SKEW_MS)) as consumer:
                for batches in (
                    reader.read_to_end(consumer, await reader.end_offsets(bus, [partition])),
                    reader.follow(consumer),
                ):
                    async with contextlib.aclosing(batches):
                        async for records in batches:
                            if any(_is_end(process, record, work.run) for record in records):
                                return
                    may_start.set()
        except (BusError, KeyError) as error:
            structlog.get_logger().warning(
                "cannot check whether a build was stopped; will retry",
                action="pipeline.build.unwatched",
                reason=str(error),
            )
        may_start.set()
        await process.clock.sleep(_WATCH_RETRY_DELAY_S)


def _is_end(process: Process, record: Record, run: str) -> bool:
    if record.value is None or run.encode() not in record.value:
        return False
    event = process.registry.decode(record.value, record.headers)
    return isinstance(event, PipelineProgressed) and event.run == run and event.status in (ABANDONED, FAILED)
