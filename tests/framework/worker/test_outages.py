"""An outage uses no attempts, but a record that fails alone does, and so does each failure under a given limit."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import pickle

import pytest

from sixfold import Batch, Breaker, Event, Retry, Run, StepContext, TemporaryError, function, step, workflow
from sixfold.bus.base import TopicSpec
from sixfold.testing import Harness, ManualClock

HOUR_S = 3600


class Service:
    """What a handler needs. It is down for a time, and always rejects some values."""

    def __init__(self, down_s, *, error=ConnectionRefusedError, rejected=()):
        self.clock = ManualClock()
        self.start_s = self.clock.monotonic()
        self.down_s = down_s
        self.error = error
        self.rejected = rejected
        self.calls = {}
        self.on_call = lambda: None

    def call(self, value, ctx):
        elapsed_s = self.clock.monotonic() - self.start_s
        self.calls.setdefault(value, []).append((elapsed_s, ctx.attempt, ctx.is_last_attempt))
        self.on_call()
        if elapsed_s < self.down_s or value in self.rejected:
            raise self.error("down")

    def check_contexts(self, lost):
        """Attempts are numbered without a gap, only a lost value has a last one, and long waits stay long."""
        for value, calls in self.calls.items():
            times_s, attempts, last_flags = zip(*calls, strict=True)
            assert sorted(set(attempts)) == list(range(1, attempts[-1] + 1)), value
            assert list(last_flags) == [False] * (len(calls) - 1) + [value in lost], value
            assert len(calls) < 20 + (times_s[-1] - times_s[0]) / 20, value


def declare(service, shape, **retry_options):
    async def handle_one(value: dict, ctx):
        service.call(value["n"], ctx)
        return value

    async def handle_batch(values: list[dict], ctx):
        failures = []
        for index, value in enumerate(values):
            try:
                service.call(value["n"], ctx[index])
                ctx[index].emit(value)
            except service.error as error:
                failures.append(error)
                if shape == "ctx.fail":
                    ctx.fail(index, error)
        if failures and shape != "ctx.fail":
            raise failures[0]

    handler, options, shape_retry = {
        "keys": (handle_one, {"ordering": "key"}, {}),
        "partition": (handle_one, {}, {}),
        "time": (handle_one, {"ordering": "time"}, {}),
        "topic": (handle_one, {}, {"mode": "topic"}),
        "breaker": (handle_one, {"ordering": "key"}, {"breaker": Breaker()}),
        "bisect": (handle_batch, {"batch": Batch(), "ordering": "key"}, {}),
        "whole batch": (handle_batch, {"batch": Batch(bisect=False)}, {}),
        "batch and topic": (handle_batch, {"batch": Batch(bisect=False)}, {"mode": "topic"}),
        "ctx.fail": (handle_batch, {"batch": Batch(), "ordering": "none"}, {}),
    }[shape]
    if "batch" in options:
        options["delivery"] = "at-least-once"
    return function(on="in", emits="out", name="store", retry=Retry(**shape_retry, **retry_options), **options)(handler)


async def run(service, shape, count=5, *, restart_at_s=None, **retry_options):
    """Returns the values that became dead letters. All others are handled."""
    store = declare(service, shape, **retry_options)
    topics = [TopicSpec(name="in", partitions=1)]
    async with Harness(store, clock=service.clock, topics=topics, allow_dead_letters=True) as harness:
        await harness.stop()
        for number in range(count):
            await harness.publish({"n": number}, topic="in", key=str(number))
        harness.start()
        if restart_at_s is not None:
            await run_until(harness, service, restart_at_s)
            await harness.stop()
            harness.start()
        await harness.until_idle()
        await harness.advance(60)
        await harness.until_idle()
        lost = sorted(int(letter.key) for letter in await harness.dead_letters(store))
        assert sorted([*lost, *(value["n"] for value in await harness.emitted("out"))]) == list(range(count))
    service.check_contexts(lost)
    return lost


async def run_until(harness, service, elapsed_s):
    idle = asyncio.create_task(harness.until_idle())
    service.on_call = lambda: service.clock.monotonic() - service.start_s >= elapsed_s and idle.cancel()
    await asyncio.wait([idle])
    assert idle.cancelled()


CONCURRENT = ["keys", "topic", "breaker", "whole batch", "batch and topic", "ctx.fail"]


@pytest.mark.parametrize("restart_at_s", [None, 300])
@pytest.mark.parametrize(
    ("shape", "error"), list(zip(CONCURRENT, itertools.cycle([ConnectionRefusedError, TemporaryError])))
)
async def test_an_outage_loses_no_record(shape, error, restart_at_s):
    assert await run(Service(900, error=error), shape, restart_at_s=restart_at_s) == []


@pytest.mark.parametrize("restart_at_s", [None, 300])
@pytest.mark.parametrize("shape", ["partition", "time", "bisect"])
async def test_in_one_queue_an_outage_loses_only_the_record_that_fails_alone(shape, restart_at_s):
    assert await run(Service(900), shape, restart_at_s=restart_at_s) == [0]


@pytest.mark.parametrize("shape", ["keys", "partition", "topic", "breaker", "bisect", "ctx.fail"])
async def test_a_record_that_fails_alone_has_ten_attempts(shape):
    service = Service(0, rejected=[2])
    assert await run(service, shape) == [2]
    assert service.calls[2][-1][1] == 10


async def test_after_an_outage_a_record_that_still_fails_uses_its_attempts():
    service = Service(300, rejected=[2])
    assert await run(service, "keys") == [2]
    assert service.calls[2][-1][0] < 300 + 400


async def test_failures_count_again_after_an_hour():
    service = Service(10 * HOUR_S)
    assert await run(service, "keys", count=2) == [0, 1]
    assert HOUR_S < service.calls[0][-1][0] < HOUR_S + 400


@pytest.mark.parametrize(("error", "options"), [(ValueError, {}), (ConnectionError, {"attempts_max": 10})])
async def test_other_errors_and_a_given_limit_use_attempts(error, options):
    service = Service(900, error=error)
    assert await run(service, "keys", **options) == [0, 1, 2, 3, 4]
    assert {len(calls) for calls in service.calls.values()} == {10}


def test_a_copy_of_a_policy_knows_whether_its_limit_was_given():
    for retry, has_own_limit in [(Retry(), False), (Retry(attempts_max=10), True)]:
        for copy in (dataclasses.replace(retry, backoff_s=1), pickle.loads(pickle.dumps(retry))):
            assert (copy.attempts_max, copy.has_own_limit) == (10, has_own_limit)


class Shipment(Event, topic="outages.shipments", key="number"):
    number: int


@pytest.mark.parametrize(
    ("count", "retry", "lost"), [(3, None, []), (1, None, [0]), (2, Retry(attempts_max=10), [0, 1])]
)
async def test_the_steps_of_workflows_follow_the_same_rule(count, retry, lost):
    service = Service(600)

    @step(retry=retry)
    async def book(number: int, ctx: StepContext) -> None:
        service.call(number, ctx)

    @workflow(steps=[book])
    async def ship(shipment: Shipment, run: Run) -> None:
        await run.step(book, shipment.number)

    async with Harness(ship, clock=service.clock) as harness:
        await harness.publish(*(Shipment(number=number) for number in range(count)))
        await harness.advance(900)
    assert [number for number, calls in sorted(service.calls.items()) if calls[-1][0] < 600] == lost
    service.check_contexts(lost)


@pytest.mark.parametrize(("other", "is_outage"), [(TemporaryError, True), (ValueError, False)])
async def test_the_errors_of_a_task_group_are_an_outage_if_each_is_one(other, is_outage):
    def group(message):
        return ExceptionGroup(message, [ConnectionRefusedError(), ExceptionGroup("inner", [other()])])

    assert bool(await run(Service(300, error=group), "keys")) != is_outage
