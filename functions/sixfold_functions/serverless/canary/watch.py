"""Watches a running canary: collects the evidence for `verdict.py` until it fails or was tested enough."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus import offset_metadata, reader
from sixfold.bus.base import Bus, BusError, Start, TopicPartition
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.gateway.oldest_records import OldestRecordTimes
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.worker.control.pause import PauseReader
from sixfold_events.types.system import ProcessMetricsReported
from sixfold_functions.serverless.canary.duration import Trial
from sixfold_functions.serverless.canary.reports import Reports, decode_reports
from sixfold_functions.serverless.canary.verdict import Evidence, Judge, Sample, find_missing_evidence
from sixfold_functions.serverless.catalog import FUNCTIONS, STATUS, STORE
from sixfold_functions.serverless.desired import WorkerSpec, Workload, list_workloads
from sixfold_functions.serverless.model import Comparison, Declaration, FunctionStatus, Observation, WorkerStatus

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
    is_untested: bool = False
    """Whether the reason is only a lack of evidence."""


async def watch(
    process: Process,
    application: str,
    *,
    started_at_ms: int,
    trial: Trial | None,
    on_progress: Callable[[tuple[Comparison, ...]], Awaitable[None]],
) -> Verdict:
    """Compares the canary of the alias `live` with the old version, until it does worse or `trial` has ended.

    Without a `trial`, no time counts, so it returns only a failure.
    `on_progress` gets the comparisons several times a second. The evidence is on the bus, so a call after a crash
    continues where the last one ended. Raises BusError, and UsageError if the application has no canary.
    """
    bus = process.require_bus()
    clock = process.clock
    workloads = list_workloads(await STORE.read(process)).values()
    pairs = [_Pair(workload) for workload in workloads if workload.application == application and workload.specs[1:]]
    if not pairs:
        raise errors.UsageError(f"expected a canary of the application {application}, found none")
    reports = Reports({spec.version.id for pair in pairs for spec in (pair.stable, pair.canary)})
    partitions = await reader.list_partitions(bus, ProcessMetricsReported.__event__.topic)
    async with (
        bus.assign(partitions, start=Start("timestamp", started_at_ms - RECENT_MS)) as consumer,
        _measuring_groups(process, pairs),
    ):
        while True:
            # Before the reports are read, so that they include the events that it has caught up with.
            has_caught_up = trial is not None and not trial.left_s and await _check_caught_up(bus, pairs)
            async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, partitions)):
                for report in decode_reports(process.registry, records):
                    reports.add(report)
            statuses = (await STATUS.read(process))[FUNCTIONS]
            evidence = {pair: pair.collect(reports, statuses.get(pair.function), clock.monotonic()) for pair in pairs}
            if trial is not None:
                obstacles = (pair.find_obstacle(reports, statuses.get(pair.function)) for pair in pairs)
                trial.update(next(filter(None, obstacles), ""), clock.monotonic(), reports.reporting_s)
                _note_evidence(trial, evidence)
                behind = [own.canary for pair, own in evidence.items() if pair.due_offsets != {}]
                has_caught_up = has_caught_up or all(map(trial.may_leave_backlog, behind))
            is_due = trial is not None and not trial.left_s
            is_final = trial is not None and trial.is_over(has_caught_up=has_caught_up)
            verdict = _judge(evidence, clock.monotonic(), is_due=is_due, is_final=is_final)
            if not verdict.reason and trial is not None and (reason := _explain_untested(trial, is_final=is_final)):
                return Verdict(reason, verdict.comparisons, is_untested=True)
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
        self.waiting: Sequence[TopicPartition] = ()
        """The canary's partitions in which events wait."""
        self._skips_history = False
        self.group_obstacle = f"the consumer group of {self.function} cannot be read"
        self.due_offsets: dict[TopicPartition, int] | None = None
        """The ends of the canary's partitions when its time was up, for those that it has not finished yet."""
        self._progress: dict[bool, tuple[object, float]] = {}
        """By `is_canary`: the number of finished records with the workers, and since when they are the same."""

    def find_obstacle(self, reports: Reports, status: FunctionStatus | None) -> str:
        """Returns why the canary is not being tested now; empty if it is."""
        if not any(worker.state == "running" for worker in _list_workers(self.canary, status)):
            return f"its worker of {self.function} does not run"
        if self.group_obstacle:
            return self.group_obstacle
        sample = reports.summarize(self.function, self.canary.version.id, self.canary.placement.priority)
        self._skips_history = sample.skips_history
        return (
            f"events wait for {self.function}, and it has tried none" if self.waiting and not sample.has_tried else ""
        )

    def is_busy(self, canary: Sample) -> bool:
        """Whether the canary works on events, and does not only wait for new ones or for a retry."""
        return bool(canary.running or (self.waiting and not canary.retrying))

    async def list_waiting(self, bus: Bus, lags: Mapping[TopicPartition, int]) -> list[TopicPartition]:
        """Returns the canary's partitions in which events wait."""
        if self._skips_history:  # without a committed offset, the lag counts records that it never reads
            lags = {tp: lags.get(tp, 0) for tp in await bus.committed(self.function)}
        return [tp for tp, lag in lags.items() if lag and self.canary.placement.accepts(tp.partition)]

    def collect(self, reports: Reports, status: FunctionStatus | None, now_s: float) -> Evidence:
        return Evidence(
            canary=self._sample(self.canary, reports, status, now_s),
            stable=self._sample(self.stable, reports, status, now_s),
            recent=reports.summarize(self.function, self.stable.version.id),
            stops_at_dead_letter=self.canary.stops_at_dead_letter,
        )

    def _sample(self, spec: WorkerSpec, reports: Reports, status: FunctionStatus | None, now_s: float) -> Sample:
        sample = reports.summarize(self.function, spec.version.id, spec.placement.priority)
        workers = _list_workers(spec, status)
        delays_s = [delay_s for number, delay_s in self.delays_s.items() if spec.placement.accepts(number)]
        delay_s = max(delays_s, default=0.0)
        # Events also wait while a pod is replaced. That says nothing about the code, unless it has crashed.
        started = {worker.process for worker in workers if worker.state == "running" or worker.crashes}
        progress, since_s = self._progress.get(spec.is_canary, (None, now_s))
        if progress != (sample.records, started) or not started:
            since_s = now_s
            self._progress[spec.is_canary] = (sample.records, started), since_s
        return dataclasses.replace(
            sample,
            partitions=len(delays_s),
            crashes=sample.crashes + max((worker.crashes for worker in workers), default=0),
            crash_reason=next((worker.reason for worker in workers if worker.crashes), ""),
            halted=sample.halted or next((worker.reason for worker in workers if worker.state == "halted"), ""),
            delay_s=delay_s,
            stalled_s=min(delay_s, now_s - since_s),
        )


def _list_workers(spec: WorkerSpec, status: FunctionStatus | None) -> list[WorkerStatus]:
    workers = status.workers if status else ()
    return [worker for worker in workers if (worker.revision, worker.is_canary) == (spec.revision, spec.is_canary)]


async def _check_caught_up(bus: Bus, pairs: Sequence[_Pair]) -> bool:
    """Returns whether the canaries have finished the events that waited at the first call, except for parked ones."""
    for pair in pairs:
        if pair.due_offsets is None:
            waiting = await pair.list_waiting(bus, await _read_lags(bus, pair.canary.declaration))
            pair.due_offsets = {tp: (await bus.offsets(tp)).end for tp in waiting}
        elif pair.due_offsets:
            finished = await offset_metadata.read_finished(bus, pair.function)
            passed = {tp: entry.passed for tp, entry in finished.items()}
            pair.due_offsets = {tp: end for tp, end in pair.due_offsets.items() if passed.get(tp, -1) < end}
    return not any(pair.due_offsets for pair in pairs)


def _note_evidence(trial: Trial, evidence: Mapping[_Pair, Evidence]) -> None:
    missing = {
        pair: find_missing_evidence(own, trial.count_needed_successes(pair.function, own.canary), trial.overtime_s)
        for pair, own in evidence.items()
    }
    lacking = [pair for pair, text in missing.items() if text]
    trial.note_evidence(
        ", and ".join(f"{missing[pair]} of {pair.function}" for pair in lacking),
        successes=min((evidence[pair].canary.successes for pair in lacking), default=0),
        is_busy=all(pair.is_busy(evidence[pair].canary) for pair in lacking),
    )


def _explain_untested(trial: Trial, *, is_final: bool) -> str:
    if is_final and trial.time.missing:
        return f"its canary has waited in vain for {trial.time.missing}; {trial.ADVICE}"
    return trial.failure


def _judge(evidence_by_pair: Mapping[_Pair, Evidence], now_s: float, *, is_due: bool, is_final: bool) -> Verdict:
    reasons = []
    comparisons = []
    for pair, evidence in evidence_by_pair.items():
        if reason := pair.judge.judge(evidence, now_s, is_due=is_due, is_final=is_final):
            reasons.append(f"version {pair.canary.version.number} of {pair.function} does worse: {reason}")
        stable = evidence.stable if evidence.stable.partitions or not pair.delays_s else evidence.recent
        comparisons.append(
            Comparison(function=pair.function, stable=_observe(stable), canary=_observe(evidence.canary))
        )
    return Verdict(next(iter(reasons), ""), tuple(comparisons))


def _observe(sample: Sample) -> Observation:
    observation = msgspec.convert(sample, Observation, from_attributes=True)
    return msgspec.structs.replace(observation, delay_s=round(sample.delay_s, 1))


@contextlib.asynccontextmanager
async def _measuring_groups(process: Process, pairs: Sequence[_Pair]) -> AsyncIterator[None]:
    """Measures each consumer group in a task, so that a slow measurement does not hold back a rollback."""

    async def measure(pair: _Pair) -> None:
        bus = process.require_bus()
        oldest = OldestRecordTimes(bus, process.clock)
        while True:
            try:
                lags = await _read_lags(bus, pair.stable.declaration)
                pair.waiting = await pair.list_waiting(bus, lags)
                pair.group_obstacle = await _find_group_obstacle(process, pair.function) if lags else ""
                pair.delays_s = await _measure_delays(process, pair.function, lags, oldest)
            except BusError as error:
                pair.group_obstacle = f"the consumer group of {pair.function} cannot be read: {error}"
            await process.clock.sleep(DELAY_INTERVAL_S)

    tasks = [asyncio.create_task(measure(pair), name=f"{pair.function} delays") for pair in pairs]
    try:
        yield
    finally:
        await cancel_and_wait(*tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()


async def _read_lags(bus: Bus, declaration: Declaration) -> dict[TopicPartition, int]:
    return await bus.lag(declaration.name, list(await bus.count_partitions(declaration.topics)))


async def _find_group_obstacle(process: Process, function: str) -> str:
    if await (await process.resources.get(PauseReader)).is_paused(function):
        return f"{function} is paused"
    # The status of a host that was killed still says that its workers run.
    return "" if await process.require_bus().list_members(function) else f"no worker of {function} runs"


async def _measure_delays(
    process: Process, function: str, lags: Mapping[TopicPartition, int], oldest: OldestRecordTimes
) -> dict[int, float]:
    committed = await process.require_bus().committed(function)
    now_ms = clocks.now_ms(process.clock)
    positions = {(partition, committed.get(partition, -1)) for partition, lag in lags.items() if lag}
    delays_s = {partition.partition: 0.0 for partition in lags}
    for (partition, _), timestamp_ms in (await oldest.get_timestamps(positions)).items():
        if timestamp_ms is not None and timestamp_ms >= 0:
            delays_s[partition.partition] = max(delays_s[partition.partition], (now_ms - timestamp_ms) / 1000)
    return delays_s
