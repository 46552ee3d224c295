"""Samples the worker of a released function, and reports its `Load` to the host."""

from __future__ import annotations

import statistics
from collections.abc import Awaitable, Callable

from sixfold import topics
from sixfold.bus.base import TopicPartition
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.worker.control.pause import PauseReader
from sixfold.worker.lifecycle import FunctionRunner, RunningFunctions
from sixfold_functions.serverless.load import Idle, Load

INTERVAL_S = 1.0
SAMPLES = 5
"""Samples for each report."""


async def report_load(process: Process, name: str, send: Callable[[Load], Awaitable[None]]) -> None:
    """Calls `send` with the load of the function `name` every `INTERVAL_S`, until cancelled.

    A function without a worker, such as a paused one, has no load. It is not idle either, so it stays awake.
    """
    clock = process.clock
    running_functions = await process.resources.get(RunningFunctions)
    pauses = await process.resources.get(PauseReader)
    last_progress = None
    progressed_s = clock.monotonic()
    while True:
        busy_shares = []
        for _ in range(SAMPLES):
            await clock.sleep(INTERVAL_S / SAMPLES)
            runner = running_functions.find(name)
            worker = None if runner is None else runner.worker
            busy_shares.append(0.0 if worker is None else worker.measure_busy_share())
        if runner is None or worker is None:
            await send(Load())
            continue
        offsets = worker.get_read_offsets()
        inputs = {tp: offset for tp, offset in offsets.items() if tp.topic != topics.TICKS.name}
        if (progress := (runner.counters.attempts, runner.counters.emitted, inputs)) != last_progress:
            last_progress = progress
            progressed_s = clock.monotonic()
        delay_s, busy_partitions = worker.measure_demand()
        load = Load(
            partitions=frozenset(tp.partition for tp in offsets),
            busy_share=statistics.fmean(busy_shares),
            delay_s=delay_s,
            busy_partitions=busy_partitions,
            idle_s=clock.monotonic() - progressed_s,
            idle=_describe_idle(process, runner, pauses),
        )
        await send(load)


def _describe_idle(process: Process, runner: FunctionRunner, pauses: PauseReader) -> Idle | None:
    """Returns None if the function must stay awake."""
    function = runner.function
    worker = runner.worker
    runner.update_gauges()
    if function.workers.min or worker is None or not worker.is_idle:
        return None
    if runner.counters.halted or runner.counters.stuck_runs:  # only a worker reports these
        return None
    if process.topology.forwards_origin(function.name) and (function.ordering == "time" or function.every):
        return None  # a later function waits for its time, or for its offset in the shared topic of schedules
    offsets = worker.get_read_offsets()
    if pauses.has_topic(function.name):
        pause_partition = TopicPartition(topics.build_pause_spec(function.name).name, 0)
        offsets[pause_partition] = 0 if runner.pause_version is None else runner.pause_version.end
    return Idle(
        at_ms=clocks.now_ms(process.clock),
        wake_at_ms=worker.find_next_due_ms(),
        offsets=tuple(sorted(offsets.items())),
        topic_patterns=function.topic_patterns,
        description=runner.counters.report(),
    )
