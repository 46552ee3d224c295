"""Watches a running canary: collects the evidence for `verdict.py` until it fails or its time is over."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import BusError, Record, Start
from sixfold.gateway.oldest_records import OldestRecordTimes
from sixfold.process import Process
from sixfold_events import DecodeError
from sixfold_events.types.system import ProcessMetricsReported
from sixfold_functions.serverless.canary.reports import Reports
from sixfold_functions.serverless.canary.verdict import Evidence, Judge, Sample
from sixfold_functions.serverless.catalog import FUNCTIONS, STATUS, STORE
from sixfold_functions.serverless.host.desired import WorkerSpec, Workload, list_workloads
from sixfold_functions.serverless.model import Comparison, Declaration, FunctionStatus, Observation

INTERVAL_S = 0.1
DELAY_INTERVAL_S = 0.5
"""Delays are measured less often, because that reads a record from each partition with lag."""
RECENT_MS = 10 * 60_000
"""Processes of the old version that have reported this long before the canary count as its recent past."""


class Verdict(NamedTuple):
    """The result of a canary."""

    reason: str
    """Why it must be rolled back; empty if it has passed."""
    comparisons: tuple[Comparison, ...]


async def watch(
    process: Process,
    application: str,
    *,
    started_at_ms: int,
    ends_at_ms: int,
    on_progress: Callable[[tuple[Comparison, ...]], Awaitable[None]],
) -> Verdict:
    """Compares the canary of the alias `live` with the old version, until it does worse or until `ends_at_ms`.

    `on_progress` gets the comparisons several times a second. The evidence is on the bus, so a call after a crash
    continues where the last one ended. Raises BusError, and UsageError if the application has no canary.
    """
    bus, clock = process.require_bus(), process.clock
    workloads = list_workloads(await STORE.read(process)).values()
    pairs = [_Pair(workload) for workload in workloads if workload.application == application and workload.specs[1:]]
    if not pairs:
        raise errors.UsageError(f"expected a canary of the application {application}, found none")
    reports = Reports({spec.version.id for pair in pairs for spec in (pair.stable, pair.canary)})
    partitions = await reader.list_partitions(bus, ProcessMetricsReported.__event__.topic)
    async with (
        bus.assign(partitions, start=Start("timestamp", started_at_ms - RECENT_MS)) as consumer,
        _measuring_delays(process, pairs),
    ):
        while True:
            is_final = clocks.now_ms(clock) >= ends_at_ms
            async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, partitions)):
                _add_reports(process, reports, records)
            statuses = (await STATUS.read(process))[FUNCTIONS]
            verdict = _judge(pairs, reports, statuses, clock.monotonic(), is_final=is_final)
            if verdict.reason or is_final:
                return verdict
            await on_progress(verdict.comparisons)
            await clock.sleep(INTERVAL_S)


class _Pair:
    """The two versions of one function."""

    def __init__(self, workload: Workload) -> None:
        self.function = workload.function
        self.stable, self.canary = workload.specs
        self.judge = Judge()
        self.delays_s: Mapping[int, float] = {}
        """The age of the oldest waiting event, for each partition number that the function has."""
        self._progress: dict[bool, tuple[int, float]] = {}
        """By `is_canary`: the number of finished records, and since when it is the same."""

    def collect(self, reports: Reports, status: FunctionStatus | None, now_s: float) -> Evidence:
        return Evidence(
            canary=self._sample(self.canary, reports, status, now_s),
            stable=self._sample(self.stable, reports, status, now_s),
            recent=reports.summarize(self.function, self.stable.version.id),
            stops_at_dead_letter=self.canary.stops_at_dead_letter,
        )

    def _sample(self, spec: WorkerSpec, reports: Reports, status: FunctionStatus | None, now_s: float) -> Sample:
        sample = reports.summarize(self.function, spec.version.id, spec.placement.priority)
        workers = [
            worker
            for worker in (status.workers if status else ())
            if (worker.revision, worker.is_canary) == (spec.revision, spec.is_canary)
        ]
        delays_s = [delay_s for number, delay_s in self.delays_s.items() if spec.placement.accepts(number)]
        delay_s = max(delays_s, default=0.0)
        records, since_s = self._progress.get(spec.is_canary, (None, now_s))
        if records != sample.records:
            since_s = now_s
            self._progress[spec.is_canary] = sample.records, since_s
        return dataclasses.replace(
            sample,
            partitions=len(delays_s),
            crashes=sample.crashes + max((worker.crashes for worker in workers), default=0),
            halted=sample.halted or next((worker.reason for worker in workers if worker.state == "halted"), ""),
            delay_s=delay_s,
            stalled_s=min(delay_s, now_s - since_s),
        )


def _judge(
    pairs: Sequence[_Pair], reports: Reports, statuses: Mapping[str, FunctionStatus], now_s: float, *, is_final: bool
) -> Verdict:
    reasons, comparisons = [], []
    for pair in pairs:
        evidence = pair.collect(reports, statuses.get(pair.function), now_s)
        if reason := pair.judge.judge(evidence, now_s, is_final=is_final):
            reasons.append(f"the canary of {pair.function} does worse: {reason}")
        stable = evidence.stable if evidence.stable.partitions or not pair.delays_s else evidence.recent
        comparisons.append(
            Comparison(function=pair.function, stable=_observe(stable), canary=_observe(evidence.canary))
        )
    return Verdict(next(iter(reasons), ""), tuple(comparisons))


def _observe(sample: Sample) -> Observation:
    return Observation(
        records=sample.records,
        attempts=sample.attempts,
        failures=sample.failures,
        dead_letters=sample.dead_letters,
        crashes=sample.crashes,
        delay_s=round(sample.delay_s, 1),
        halted=sample.halted,
    )


def _add_reports(process: Process, reports: Reports, records: Sequence[Record]) -> None:
    for record in records:
        with contextlib.suppress(DecodeError):
            report = process.registry.decode_as(ProcessMetricsReported, record.value, record.headers)
            if isinstance(report, ProcessMetricsReported):
                reports.add(report)


@contextlib.asynccontextmanager
async def _measuring_delays(process: Process, pairs: Sequence[_Pair]) -> AsyncIterator[None]:
    """Updates the delays in a task, so that a slow measurement does not hold back a rollback."""

    async def measure(pair: _Pair) -> None:
        oldest = OldestRecordTimes(process.require_bus(), process.clock)
        while True:
            with contextlib.suppress(BusError):
                pair.delays_s = await _measure_delays(process, pair.stable.declaration, oldest)
            await process.clock.sleep(DELAY_INTERVAL_S)

    tasks = [asyncio.create_task(measure(pair), name=f"{pair.function} delays") for pair in pairs]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()


async def _measure_delays(process: Process, declaration: Declaration, oldest: OldestRecordTimes) -> dict[int, float]:
    bus = process.require_bus()
    lags = await bus.lag(declaration.name, list(await bus.count_partitions(declaration.topics)))
    committed, now_ms = await bus.committed(declaration.name), clocks.now_ms(process.clock)
    positions = {(partition, committed.get(partition, -1)) for partition, lag in lags.items() if lag}
    delays_s = {partition.partition: 0.0 for partition in lags}
    for (partition, _), timestamp_ms in (await oldest.get_timestamps(positions)).items():
        if timestamp_ms is not None:
            delays_s[partition.partition] = max(delays_s[partition.partition], (now_ms - timestamp_ms) / 1000)
    return delays_s
