"""Keys and steps that work waits behind are named in the log, the status and the metrics."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from rich.text import Text
from structlog.testing import capture_logs
from tests.framework.gateway.test_monitoring import WORK, StatusProbe, report
from tests.framework.sample_events import Order
from tests.support.waiting import QUICK_DISCOVERY, eventually

from sixfold import Event, Retry, Run, StepContext, function, step, workflow
from sixfold.bus.base import Record, TopicPartition, TopicSpec
from sixfold.cli import functions as function_commands
from sixfold.machine import clock as clocks
from sixfold.telemetry import metrics
from sixfold.testing import Harness, ManualClock
from sixfold.testing.harness import LIMITS
from sixfold.worker.ordering import blockers
from sixfold.worker.ordering.queues import WaitingKey
from sixfold.workflows.functions import build_functions
from sixfold_events.types.system import Blocker

SPEC = TopicSpec(name="orders", retention_ms=None)


class Probe:
    """A monitor that gets made-up snapshots."""

    def __init__(self, spec: TopicSpec = SPEC) -> None:
        self.clock = ManualClock()
        self.counters = metrics.Counters("f")
        topic_monitor: Any = SimpleNamespace(specs={"orders": spec})
        self._monitor = blockers.BlockerMonitor(self.counters, self.clock, topic_monitor)

    def build_key(self, key: bytes | None, offset: int = 0, age_s: int = 0, *, is_parked: bool = False) -> WaitingKey:
        timestamp_ms = clocks.now_ms(self.clock) - age_s * 1000
        record = Record("orders", 3, offset, timestamp_ms, key, b"x" * 900, ())
        return WaitingKey(record, 10, 0, is_parked)

    def describe(self) -> list[str]:
        return [blocker.description for blocker in self.counters.blockers]

    def observe(self, keys: Sequence[WaitingKey], then_s: float = 5, read_offset: int = 100) -> list[str]:
        """Returns the logged actions."""
        with capture_logs() as logs:
            self._monitor.update(keys, {TopicPartition("orders", 3): read_offset})
            self._monitor.log()
        self.clock.advance(then_s)
        return [line["action"] for line in logs]


def test_a_key_is_logged_after_ten_seconds_and_again_after_a_long_interval() -> None:
    probe = Probe()
    actions = [probe.observe([probe.build_key(b"acme", offset, age_s=30)]) for offset in range(130)]
    assert [number * 5 for number, logged in enumerate(actions) if logged] == [10, 610]
    assert probe.describe() == ["events wait behind the key 'acme' (at orders:3:129, age 0:00:30)"]
    probe.observe([])
    assert probe.counters.blockers == []


def test_an_ordinary_backlog_and_a_busy_key_that_keeps_up_are_not_named() -> None:
    probe = Probe()
    for offset in range(0, 30, 3):
        changing_key = probe.build_key(str(offset).encode(), offset, age_s=3600)
        no_key = probe.build_key(None, offset + 1, age_s=3600)
        assert not probe.observe([changing_key, no_key, probe.build_key(b"busy", offset + 2)])


@pytest.mark.parametrize("timestamp_ms", [-1, 2**60])
def test_a_record_without_a_usable_timestamp_is_named(timestamp_ms: int) -> None:
    probe = Probe()
    key = probe.build_key(None)
    key = key._replace(record=msgspec.structs.replace(key.record, timestamp_ms=timestamp_ms))
    assert [probe.observe([key]) for _ in range(3)] == [[], [], ["blocked"]]
    assert probe.describe() == ["events wait behind one record (at orders:3:0, age 0:00:10)"]


def test_names_are_limited_and_printable_and_all_parked_keys_are_counted() -> None:
    probe = Probe()
    keys = [probe.build_key(b"%d\n\xff" % number * 500, number, number, is_parked=True) for number in range(30)]
    assert len(probe.observe(keys)) == metrics.BLOCKERS_MAX
    assert [blocker.age_s for blocker in probe.counters.blockers] == [29, 28, 27, 26, 25]
    assert all(text.isprintable() and len(text) < 500 for text in probe.describe())
    text = metrics.render(metrics.to_samples([msgspec.structs.replace(report(), functions=[probe.counters.report()])]))
    assert 'sixfold_function_parked_keys{function="f",process="p"} 30' in text
    assert 'sixfold_function_parked_age_seconds{function="f",process="p"} 29' in text


def test_half_of_the_retention_time_gives_a_warning_immediately() -> None:
    probe = Probe(TopicSpec(name="orders", retention_ms=100_000))
    keys = [probe.build_key(b"acme", is_parked=True)]
    assert [probe.observe(keys, 25) for _ in range(4)] == [["blocked"], [], ["blocked.retention"], []]
    assert "(parked at orders:3:0, age 0:01:15); they have used half of the topic's retention" in probe.describe()[0]


def test_half_of_the_retention_size_gives_a_warning() -> None:
    probe = Probe(TopicSpec(name="orders", retention_bytes=1_000_000))
    keys = [probe.build_key(b"acme", 1000, is_parked=True)]
    assert probe.observe(keys, read_offset=1400) == ["blocked"]
    assert probe.observe(keys, read_offset=1600) == ["blocked.retention"]


def test_the_status_names_the_blockers_of_all_processes() -> None:
    parked = Blocker(is_parked=True, age_s=720, name="[/acme]", description="behind [/acme]")
    slow_step = Blocker(age_s=900, name="charge", description="behind charge")
    reports = report("a", blockers=[slow_step]), report("b", blockers=[parked], parked_keys=1)
    probe = StatusProbe()
    probe.status_at(0, WORK, *reports)
    status = probe.status_at(1000, WORK, reports[0], report("b", blockers=[parked], parked_keys=1, records=5))
    assert (status.status, status.needs_attention) == ("ok", True)
    running = msgspec.json.decode(msgspec.json.encode(status), type=function_commands.RunningFunction)
    assert Text.from_markup(function_commands._format_status(running)).plain.splitlines() == [
        "ok, parked keys: 1",
        "behind [/acme]",
        "behind charge",
    ]


async def test_a_worker_names_a_failing_key_and_notices_a_shorter_retention() -> None:
    @function(on=Order, ordering="key", concurrency=4, retry=Retry(backoff_s=3600, backoff_max_s=3600))
    async def deliver(order: Order) -> None:
        raise ConnectionError

    clock = ManualClock()
    async with Harness(deliver, clock=clock, limits=QUICK_DISCOVERY) as harness:
        await harness.publish(Order(number=1), Order(number=1))
        worker = harness.worker(deliver)

        def list_blockers() -> list[Blocker]:
            worker.update_gauges()
            return worker.counters.blockers

        await eventually(worker.list_waiting_keys, "the key waits")
        assert not list_blockers()
        clock.advance(60)
        with capture_logs() as logs:
            assert [(blocker.name, blocker.is_near_deletion) for blocker in list_blockers()] == [("1", False)]
        assert [line["action"] for line in logs] == ["blocked"]
        (spec,) = (await harness.bus.topics([Order.__event__.topic])).values()
        await harness.bus.alter_topic(msgspec.structs.replace(spec, retention_ms=100_000))
        await eventually(lambda: list_blockers()[0].is_near_deletion, "the warning about retention")


async def test_a_parked_key_is_reported_and_its_old_records_add_no_worker() -> None:
    may_end = asyncio.Event()
    retry = Retry(backoff_s=60, backoff_max_s=60, jitter=0)

    @function(on=Order, ordering="key", concurrency=2, retry=retry, timeout_s=3600)
    async def deliver(order: Order) -> None:
        if order.number == 1:
            raise ConnectionError
        await may_end.wait()

    clock = ManualClock()
    limits = dataclasses.replace(LIMITS, backlog_records_max=20)
    async with Harness(deliver, clock=clock, limits=limits) as harness:
        worker = harness.worker(deliver)
        await harness.publish(*[Order(number=1) for _ in range(1000)])
        await eventually(lambda: any(key.is_parked for key in worker.list_waiting_keys()), "the key is parked")
        clock.advance(59)
        await harness.publish(Order(number=2), Order(number=3))
        await eventually(lambda: len(worker.list_calls()) == 2, "other keys have all slots")
        clock.advance(2)
        await eventually(worker._dispatcher.list_ready_records, "the retry is due")
        worker.update_gauges()
        demand = worker.measure_demand()
        may_end.set()
        assert (worker.counters.parked_keys, worker.counters.parked_age_s) == (1, 61)
        assert demand.delay_s == 0


async def test_a_workflow_names_the_step_that_has_its_slots() -> None:
    class Started(Event, topic="blockers.started", key="id", partitions=1):
        id: str

    may_end = asyncio.Event()
    charging: list[str] = []

    @step(name="charge", timeout_s=3600)
    async def charge(started: Started, ctx: StepContext) -> None:
        charging.append(started.id)
        await may_end.wait()

    @workflow(name="pay", on=Started, by="id", steps=[charge], concurrency=2)
    async def pay(started: Started, run: Run) -> None:
        await run.step(charge, started)

    clock = ManualClock()
    async with Harness(pay, clock=clock) as harness:
        worker = harness.worker(build_functions(pay)[1])

        def list_blockers() -> list[Blocker]:
            worker.update_gauges()
            return worker.counters.blockers

        await harness.until_idle()  # a takeover would send each run that it finds another message
        await harness.publish(*(Started(id=str(number)) for number in range(3)))
        await eventually(lambda: worker.counters.records == 3, "all runs have started")
        await eventually(lambda: len(charging) == 2, "the step has all slots")
        assert not list_blockers()
        clock.advance(40)
        (blocker,) = await eventually(list_blockers, "the waiting step is committed")
        assert blocker.description == "runs have waited 40 s for a slot, behind the step charge"
        may_end.set()
        await harness.until_idle()
        assert not list_blockers()
