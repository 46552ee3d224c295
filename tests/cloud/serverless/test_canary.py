"""The plan of a canary, the sums of its reports, and the redrive of its dead letters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Any

import pytest
from msgspec.structs import replace
from tests.cloud.serverless import hosts
from tests.framework.sample_events import run_second_worker
from tests.support import buses, naming
from tests.support.records import create_topic, publish_numbers, read_values
from tests.support.workflow_driver import Order

from sixfold import PermanentError, Retry, Run, step, workflow
from sixfold.bus.base import Bus, NewRecord, Record, TopicPartition
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold.telemetry.metrics import NEWLY_STUCK_RUNS, STUCK_RUNS, Counters
from sixfold.testing import Harness, simulation
from sixfold.topics import REPORTS
from sixfold.worker import lifecycle
from sixfold.worker.control import pause
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.failures.dead_letters import MISSING, create_placeholder, to_dead_letter
from sixfold.workflows.functions import list_functions
from sixfold_events.types.system import CountReport, FunctionReport, ProcessMetricsReported
from sixfold_functions.serverless.canary import duration
from sixfold_functions.serverless.canary.dead_letters import redrive
from sixfold_functions.serverless.canary.planning import CanaryError, plan_canary, rank_numbers
from sixfold_functions.serverless.canary.reports import Reports
from sixfold_functions.serverless.canary.traffic import Activity, Traffic, measure_activity
from sixfold_functions.serverless.canary.verdict import Evidence, Judge, Sample, StepSample, find_missing_evidence
from sixfold_functions.serverless.catalog import STORE, VERSIONS, format_key
from sixfold_functions.serverless.model import CanaryTime, Code, Configuration, Declaration, Version


@pytest.fixture
async def process(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Process]:
    hosts.rename_topics(names(""), monkeypatch.setattr)
    registry = load_catalog(only=["serverless"]).events_only.registry
    process = Process(name="test", data_dir=bus_location.data_dir, registry=registry, bus=bus)
    yield process
    await process.resources.close()


def create_version(number: int, *declarations: Declaration) -> Version:
    return Version(
        id=f"id-{number}",
        application="shop",
        application_id="shop",
        number=number,
        code=Code(digest="", size_bytes=0, entry_point="app.py"),
        configuration=Configuration(),
        declarations=declarations,
        created_at_ms=0,
    )


async def declare(bus: Bus, name: str, topic: str) -> Declaration:
    return Declaration(name=name, topics=(topic,), dead_letter_topic=await create_topic(bus, f"{name}.dlq"))


def create_letter(declaration: Declaration, version: Version, value: bytes = b"") -> NewRecord:
    function = create_placeholder(declaration.name, declaration.topics, None)
    record = Record(declaration.topics[0], 0, 0, 0, b"key", value, ())
    return to_dead_letter(function, record, 1, ValueError(), settings=WorkerSettings(version=version.id))


async def test_a_canary_gets_a_partition_with_traffic_and_stops_where_dead_letters_are_unusual(
    process: Process, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("orders"), 4)
    await publish_numbers(bus, topic, 0, 3, partition=2)
    functions = clean, strict = [await declare(bus, names(name), topic) for name in ("clean", "strict")]
    stable, failed, candidate = (create_version(number, *functions) for number in (1, 2, 3))
    await STORE.write(process, VERSIONS.put(format_key("shop", 2), failed))
    await bus.publish([create_letter(clean, failed), create_letter(strict, stable)])
    canary = await plan_canary(process, stable, candidate, 1)
    assert (canary.number, canary.weight, canary.partitions) == (3, 0.25, (2,))
    assert canary.stops_at_dead_letter == (clean.name,)

    with pytest.raises(CanaryError, match="1 to 3 of the 4 partitions, found 4"):
        await plan_canary(process, stable, candidate, 4)
    with pytest.raises(CanaryError, match=r"reads refunds.*--no-canary"):
        await plan_canary(
            process, stable, create_version(3, Declaration(name=clean.name, topics=(topic, "refunds"))), 1
        )
    with pytest.raises(CanaryError, match="none of the new version's functions"):
        await plan_canary(process, stable, create_version(3, Declaration(name="other", topics=(topic,))), 1)
    await pause.write(bus, strict.name, pause.Pause(since_ms=0))
    with pytest.raises(CanaryError, match=f"paused {strict.name}; run `sixfold resume"):
        await plan_canary(process, stable, candidate, 1)


@pytest.mark.parametrize(("reported_s", "tested_s"), [(range(1, 31), 30), ([1, 30], 1 + duration.STEP_S_MAX)])
def test_the_time_of_a_slow_observation_counts_as_far_as_workers_have_reported(
    reported_s: Iterable[int], tested_s: float
) -> None:
    def add_report(at_s: int) -> None:
        reports.add(replace(create_report(1, 1), reported_at_ms=1_000_000 + 1000 * at_s))

    reports = Reports({"old"})
    period = duration.Trial(60, CanaryTime())
    add_report(0)
    period.update("", 0, reports.reporting_s)
    for at_s in reported_s:
        add_report(at_s)
    period.update("", 30, reports.reporting_s)
    assert period.time.tested_s == tested_s


def test_only_the_time_counts_in_which_a_canary_is_watched_and_can_run() -> None:
    period = duration.Trial(10, CanaryTime(tested_s=4))
    for now_s in (1000, 1001, 5000):  # the machine was suspended
        period.update("", now_s)
    for now_s in range(5001, 5101):
        period.update("it is paused", now_s)
    assert period.time == CanaryTime(tested_s=5 + duration.STEP_S_MAX, lost_s=100, obstacle="it is paused")
    for now_s in range(5101, 5104):
        assert not period.is_over(has_caught_up=True)
        period.update("", now_s)
    assert (period.is_over(has_caught_up=True), period.is_over(has_caught_up=False)) == (True, False)
    for now_s in range(5104, 5134):
        period.update("", now_s)
    assert (period.is_over(has_caught_up=False), period.failure) == (True, "")
    for now_s in range(5134, 5334):
        period.update("it is paused", now_s)
    assert not period.is_over(has_caught_up=True)
    assert period.failure == "the canary could not be tested for 300 s, because it is paused"


@pytest.mark.parametrize(
    ("activity", "is_idle", "wait_s"),
    [
        (Activity([]), True, 0),
        (Activity([70, 71, 72]), True, 0),
        (Activity([], has_backlog=True), False, 5),
        (Activity([], has_new_events=True), False, 0),
        (Activity([10, 11]), False, 0),
        (Activity([0, 1, 2]), False, 5),
        (Activity([8, 9, 19, 20]), False, 30),
        (Activity([39, 79]), False, 55),
        (Activity([30, 90, 150]), False, 0),
    ],
)
def test_the_default_canary_waits_only_for_traffic_that_goes_on(activity: Activity, is_idle: bool, wait_s: int) -> None:
    assert (activity.is_idle, activity.wait_s) == (is_idle, wait_s)


async def test_an_old_backlog_counts_as_traffic(process: Process, bus: Bus, names: naming.Names) -> None:
    await bus.create_topics([REPORTS])
    topic = await create_topic(bus, names("orders"), 4)
    function = await declare(bus, names("count"), topic)
    assert (await measure_activity(process, [function]))[function.name].is_idle
    an_hour_ago_ms = round(process.clock.now() - 3600) * 1000
    await bus.publish([NewRecord(topic, b"", partition=3, timestamp_ms=an_hour_ago_ms)])
    assert not (await measure_activity(process, [function]))[function.name].is_idle


@pytest.mark.parametrize(
    ("canary", "wait_s", "ends_s", "missing"),
    [
        (Sample(), 0, 5, ""),
        (Sample(), 55, 60, ""),
        (Sample(records=1, attempts=1), 55, 5, ""),
        (Sample(records=1, attempts=2, failures=1), 0, 5, ""),
        (Sample(running=1), 0, 65, "a successful event"),
        (Sample(crashes=1, stalled_s=6), 0, 65, "a successful event"),
        (Sample(records=1, attempts=1, failures=1, dead_letters=1), 0, 65, "5 successful events"),
        (Sample(records=2, attempts=2, failures=1, dead_letters=1), 0, 125, "5 successful events"),
    ],
)
def test_the_default_canary_passes_without_events_but_not_with_unsuccessful_ones(
    canary: Sample, wait_s: int, ends_s: int, missing: str
) -> None:
    period = duration.DefaultTrial(CanaryTime(), {"count": wait_s})
    for now_s in range(ends_s + 1):
        assert not period.is_over(has_caught_up=True)
        period.update("", now_s)
        needed = period.count_needed_successes("count", canary)
        text = find_missing_evidence(Evidence(canary, Sample(), Sample()), needed)
        period.note_evidence(text, successes=canary.successes, is_busy=False)
    assert (period.is_over(has_caught_up=True), period.time.missing) == (True, missing)


def test_the_best_partition_serves_most_functions_and_has_typical_traffic() -> None:
    traffic = {TopicPartition("a", number): Traffic(count, count) for number, count in enumerate([900, 0, 1, 30, 40])}
    assert rank_numbers([["a"]], traffic) == [3, 4, 2, 0, 1]
    assert rank_numbers([["a"], ["b"]], {**traffic, TopicPartition("b", 0): Traffic(0, 0)})[0] == 0


async def test_only_the_dead_letters_of_the_version_are_redriven_and_only_once(
    process: Process, bus: Bus, names: naming.Names
) -> None:
    function = await declare(bus, names("count"), await create_topic(bus, names("orders"), 4))
    stable = create_version(1, function)
    failed = create_version(2, function)
    letters = [(failed, b"first"), (stable, b"old"), (failed, b"second")]
    await bus.publish([create_letter(function, version, value) for version, value in letters])
    forged = create_letter(function, failed)  # names a record of a topic that the version may not read
    await bus.publish([NewRecord(function.topics[0], b"secret", partition=0, timestamp_ms=0)])
    await bus.publish([NewRecord(forged.topic, b"", forged.key, [*forged.headers, (MISSING, b"too large")])])
    copy = create_letter(function, failed, b"first")
    await bus.publish([NewRecord(copy.topic, copy.value, copy.key, [*copy.headers, (MISSING, b"too large")])])
    for _ in range(2):
        await redrive(process, failed, function)
    assert await read_values(bus, f"{function.name}.retry") == [b"first", b"second"]


def create_report(pid: int, priority: int, version: str = "old", **counters: Any) -> ProcessMetricsReported:
    return ProcessMetricsReported(
        process="released.count.0",
        pid=pid,
        started_at_ms=pid,
        reported_at_ms=0,
        functions=[FunctionReport(function="count", **counters)],
        counts=[
            CountReport(metric=STUCK_RUNS.name, labels={"function": "count"}, count=50),
            CountReport(metric=NEWLY_STUCK_RUNS.name, labels={"function": "count"}, count=int(version == "new")),
        ],
        released_version=version,
        priority=priority,
    )


def test_the_counters_of_a_killed_worker_count_but_its_gauges_do_not() -> None:
    reports = Reports({"old", "new"})
    reports.add(create_report(1, 1, records=1000))
    reports.add(create_report(2, 2, records=5))
    reports.add(create_report(2, 2, records=20, running=1))
    reports.add(create_report(3, 2, records=3))
    reports.add(create_report(4, 2, "new", records=7))
    during = reports.summarize("count", "old", 2)
    recent = reports.summarize("count", "old")
    assert (during.records, during.running, recent.records) == (23, 0, 1023)
    assert reports.summarize("count", "new", 2).first_failures == 1, "a stuck run is a failure"


def test_the_rows_that_a_relay_has_published_are_its_successful_events() -> None:
    counters = Counters(function="count", topics=[], outbox_lag_s=0.0, outbox_published_rows=5)
    reports = Reports({"old"})
    reports.add(replace(create_report(1, 1), functions=[counters.report()], counts=counters.report_counts()))
    assert find_missing_evidence(Evidence(reports.summarize("count", "old"), Sample(), Sample())) == ""


@pytest.mark.parametrize(
    ("behavior", "successes", "failures", "missing"),
    [
        ("works", 5, 0, ""),
        ("hangs", 5, 0, "the end of a step"),
        ("raises", 0, 10, "5 successful events"),
        ("times out", 5, 5, "a success of the step ship"),
    ],
)
def test_a_workflow_is_judged_by_its_steps(behavior: str, successes: int, failures: int, missing: str) -> None:
    async def charge() -> None:
        if behavior == "raises":
            raise PermanentError("a bug")

    @step(timeout_s=1 if behavior == "times out" else 60, retry=Retry(backoff_s=600, backoff_max_s=600))
    async def ship() -> None:
        await asyncio.Event().wait()

    @workflow(steps=[charge, ship], name="count", start="earliest")
    async def fulfil(order: Order, run: Run) -> None:
        await run.step(charge)
        if behavior != "works":
            await run.step(ship)

    async def report() -> ProcessMetricsReported:
        functions = list_functions(fulfil)
        async with Harness(events=[Order, *functions[1].event_classes]) as harness:
            await lifecycle.create_topics(harness.bus, functions)
            async with run_second_worker(harness, functions[0]), run_second_worker(harness, functions[1]) as owner:
                await harness.publish(*(Order(order_id=str(number)) for number in range(5)))
                await asyncio.sleep(20)
                owner.update_gauges()
                counters = owner.counters
                return replace(create_report(1, 1), functions=[counters.report()], counts=counters.report_counts())

    reports = Reports({"old"})
    reports.add(simulation.run(report(), seed=0))
    sample = reports.summarize("count", "old")
    assert (sample.successes, sample.first_failures) == (successes, failures)
    assert find_missing_evidence(Evidence(sample, Sample(), Sample())) == missing


@pytest.mark.parametrize(("deposit", "is_worse"), [(StepSample(0, 7), True), (StepSample(38, 0), False)])
def test_other_steps_and_declined_runs_do_not_hide_a_broken_step(deposit: StepSample, is_worse: bool) -> None:
    def add_up(**steps: StepSample) -> Sample:
        successes, failures = map(sum, zip(*steps.values(), strict=True))
        return Sample(
            records=successes, attempts=successes + failures, failures=failures, first_failures=failures, steps=steps
        )

    old = add_up(withdraw=StepSample(255, 15), deposit=StepSample(255, 0))
    canary = add_up(withdraw=StepSample(38, 2), deposit=deposit)
    reason = Judge().judge(Evidence(canary, old, old), 0.0, is_final=True)
    assert reason == ("7 of its 7 calls of the step deposit failed, and 0 of 255 with the old version" * is_worse)
