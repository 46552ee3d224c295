"""`per_key=`. Most tests run on virtual time. `tests/models/worker.py` checks limits and order with faults."""

from __future__ import annotations

import dataclasses
import itertools
import threading
from collections import defaultdict
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import Batch, Breaker, Context, PerKey, PermanentError, Retry, TemporaryError, function
from sixfold.bus import TopicPartition, TopicSpec, offset_metadata
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.state.journal import Journal
from sixfold.testing import LIMITS, Harness, simulation
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.worker.fetching.fetcher import Fetcher

TOPICS = [TopicSpec(name="hooks", partitions=1)]


class Endpoints:
    """A function that notes when each hook of a tenant starts. A hook says how its call behaves."""

    def __init__(self, limits: PerKey, **options: Any) -> None:
        self.starts: dict[str, list[tuple[float, int]]] = defaultdict(list)
        self.failing: set[int] = set()
        options = {"key_by": "tenant", "concurrency": 16, **options}
        self.function: AnyFunction = function(name="deliver", on="hooks", per_key=limits, **options)(self._deliver)

    async def _deliver(self, hook: dict[str, Any], ctx: Context) -> None:
        self.starts[hook["tenant"]].append((ctx.clock.monotonic(), hook["number"]))
        if hook["number"] in self.failing:
            raise PermanentError("rejected")
        if ctx.attempt == 1 and "delay_s" in hook:
            raise TemporaryError("status 429", delay_s=hook["delay_s"])
        await ctx.clock.sleep(hook.get("call_s", 0))

    def open_harness(self, **options: Any) -> Harness:
        return Harness(self.function, clock=simulation.VirtualClock(), topics=TOPICS, **options)

    def list_gaps_s(self, tenant: str) -> list[float]:
        return [round(later - earlier, 3) for (earlier, _), (later, _) in itertools.pairwise(self.starts[tenant])]


def list_hooks(tenant: str, count: int, **fields: Any) -> list[dict[str, Any]]:
    return [{"tenant": tenant, "number": number, **fields} for number in range(count)]


@pytest.mark.parametrize(("call_s", "calls_per_s"), [(0.5, 16), (0.005, 50)])
def test_others_pass_floods_that_need_all_slots_and_a_flood_gets_its_limits(call_s: float, calls_per_s: int) -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(concurrency=8, rate="50/s"), concurrency=8)
        limits = dataclasses.replace(LIMITS, backlog_records_max=100, fetch_records_max=10)
        async with endpoints.open_harness(limits=limits) as harness:
            await harness.publish(*list_hooks("flood", 600, call_s=call_s), *list_hooks("other", 1), topic="hooks")
            await harness.clock.sleep(1.5)
            assert endpoints.starts["other"]
            await harness.stop()
            harness.start()
            await harness.until_idle(10 * HANG_TIMEOUT_S)
        flood = endpoints.starts["flood"]
        assert sorted(number for _, number in flood) == list(range(600))
        assert 0.9 < 600 / (flood[-1][0] - flood[0][0]) / calls_per_s < 1.02

    simulation.run(scenario())


def test_keys_take_free_slots_in_turns() -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(concurrency=2), concurrency=2)
        async with endpoints.open_harness() as harness:
            await harness.publish(*(hook for key in "abc" for hook in list_hooks(key, 20, call_s=1)), topic="hooks")
            await harness.until_idle(10 * HANG_TIMEOUT_S)
        ends_s = [starts[-1][0] for starts in endpoints.starts.values()]
        assert max(ends_s) - min(ends_s) <= 2

    simulation.run(scenario())


@pytest.mark.parametrize("attempts_max", [1, 2])
def test_a_delay_pauses_only_its_key_also_after_the_last_attempt(attempts_max: int) -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(concurrency=8), retry=Retry(attempts_max=attempts_max))
        async with endpoints.open_harness(allow_dead_letters=True) as harness:
            await harness.publish(*list_hooks("busy", 1, delay_s=30), topic="hooks")
            await harness.clock.sleep(5)
            await harness.publish(*list_hooks("busy", 3), *list_hooks("other", 3), topic="hooks")
            await harness.clock.sleep(5)
            assert (len(endpoints.starts["busy"]), len(endpoints.starts["other"])) == (1, 3)
            await harness.until_idle()
        assert endpoints.list_gaps_s("busy") == [30] + [0] * (attempts_max + 1)

    simulation.run(scenario())


def test_a_slow_rate_starts_at_once_counts_only_calls_and_holds_through_a_restart() -> None:
    async def scenario() -> None:
        wanted = {"value": {"wanted": [{"exists": False}]}}
        endpoints = Endpoints(PerKey(rate="1/h"), key_by=None, filter=wanted)
        async with endpoints.open_harness() as harness:
            await harness.publish(*list_hooks("a", 3, wanted=False), *list_hooks("a", 1), topic="hooks", key="a")
            await harness.clock.sleep(1)
            assert len(endpoints.starts["a"]) == 1
            await harness.stop()
            harness.start()
            await harness.publish(*list_hooks("a", 2), topic="hooks", key="a")
            await harness.until_idle()
        after_restart_s, usual_s = endpoints.list_gaps_s("a")
        assert 3600 <= after_restart_s < 3605
        assert usual_s == 3600

    simulation.run(scenario())


@pytest.mark.parametrize(("attempt", "attempts_max", "gap_s"), [(1, 10, 0), (2, 10, 1), (1, 3, 1)])
def test_interrupted_calls_run_alone_only_after_a_second_attempt_or_if_few_are_left(
    attempt: int, attempts_max: int, gap_s: int, tmp_path: Path
) -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(concurrency=4), retry=Retry(attempts_max=attempts_max))
        async with endpoints.open_harness() as harness:
            await harness.stop()
            await harness.publish(*list_hooks("a", 4, call_s=1), topic="hooks")
            with Journal(tmp_path, "test", "deliver", slots=16) as journal:
                journal.interrupted_attempts[TopicPartition("deliver.by-key", 0)] = dict.fromkeys(range(4), attempt)
                harness._runners[0].journal = journal
                harness.start()
                await harness.until_idle()
                await harness.stop()
        assert list(map(round, endpoints.list_gaps_s("a"))) == [gap_s] * 3

    simulation.run(scenario())


def test_keys_without_records_are_forgotten() -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(concurrency=2, rate="1/s"))
        async with endpoints.open_harness() as harness:
            for group in range(10):
                hooks = [{"tenant": f"{group}-{number}", "number": 0} for number in range(50)]
                await harness.publish(*hooks, topic="hooks")
                await harness.clock.sleep(2)
            queue_set: Any = harness.worker(endpoints.function)._dispatcher.queue_set
            assert len(endpoints.starts) == 500
            assert not queue_set._keys
            assert len(queue_set._next_call_s) <= 150

    simulation.run(scenario())


@pytest.mark.parametrize(("tenants", "is_crowded"), [(2, False), (3, True)])
def test_a_partition_with_more_keys_than_it_can_park_is_reported(tenants: int, is_crowded: bool) -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(rate="1/s"))
        limits = dataclasses.replace(LIMITS, backlog_records_max=20, fetch_records_max=1, parked_keys_max=2)
        async with endpoints.open_harness(limits=limits) as harness:
            hooks = [hook for tenant in range(tenants) for hook in list_hooks(str(tenant), 100)]
            await harness.publish(*hooks, topic="hooks")
            await harness.clock.sleep(5)
            worker = harness.worker(endpoints.function)
            worker.update_gauges()
            description = worker.counters.blockers[0].description
            assert ("deliver.by-key:0 wait, because more of them are behind than it can" in description) is is_crowded
            assert ("More partitions" in description) is is_crowded
            assert worker.counters.blockers[0].age_s <= 5

    simulation.run(scenario())


def test_a_flooding_key_is_parked_without_a_pause_of_its_partition() -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(rate="1/s"))
        limits = dataclasses.replace(LIMITS, backlog_records_max=20, fetch_records_max=1)
        with mock.patch.object(Fetcher, "_pause", autospec=True, side_effect=Fetcher._pause) as pause:
            async with endpoints.open_harness(limits=limits) as harness:
                await harness.publish(*list_hooks("flood", 100), topic="hooks")
                await harness.clock.sleep(5)
                worker = harness.worker(endpoints.function)
                worker.update_gauges()
                assert worker.counters.parked_keys == 1
                assert all(call.args[0] is not worker._fetcher for call in pause.call_args_list)

    simulation.run(scenario())


def test_a_worker_that_reads_only_the_last_span_of_a_key_skips_no_event() -> None:
    spans = [offset_metadata.ParkedSpan(*span) for span in [(7, 10, 12), (7, 20, 25), (8, 11, 30)]]
    text = offset_metadata.encode(10, [(10, 40)], spans)
    numbers = offset_metadata._decode_part(offset_metadata.PARKED_PREFIX, text, group=3)
    last_spans = {
        key_hash: (10 + skipped, length) for key_hash, skipped, length in itertools.batched(numbers, 3, strict=True)
    }
    assert last_spans == {7: (10, 15), 8: (11, 19)}
    assert offset_metadata.decode(10, text).parked == spans


@pytest.mark.parametrize(("later_key", "calls"), [("order-1", 2), ("order-2", 3)])
def test_only_a_later_event_of_the_original_key_prevents_a_redrive(later_key: str, calls: int) -> None:
    async def scenario() -> None:
        endpoints = Endpoints(PerKey(concurrency=2))
        endpoints.failing.add(0)
        async with endpoints.open_harness(allow_dead_letters=True) as harness:
            failing, later = list_hooks("a", 2)
            await harness.publish(failing, topic="hooks", key="order-1")
            await harness.publish(later, topic="hooks", key=later_key)
            await harness.until_idle()
            endpoints.failing.clear()
            async with DeadLetters(harness.bus, endpoints.function) as letters:
                await letters.redrive(None)
            await harness.clock.sleep(10)
            await harness.until_idle()
        assert len(endpoints.starts["a"]) == calls

    simulation.run(scenario())


async def test_calls_of_a_plain_handler_overlap_in_threads() -> None:
    barrier = threading.Barrier(3, timeout=HANG_TIMEOUT_S)

    @function(on="hooks", key_by="tenant", concurrency=8, per_key=PerKey(concurrency=3))
    def deliver(hook: dict[str, Any]) -> None:
        barrier.wait()

    async with Harness(deliver) as harness:
        await harness.publish(*list_hooks("a", 9), topic="hooks")
        await harness.until_idle()
    assert not barrier.broken


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"key_by": None}, "needs key_by="),
        ({"tables": "counts", "ordering": "key"}, "cannot have tables"),
        ({"tables": "counts", "per_key": PerKey(rate="1/s")}, 'needs ordering="key"'),
        ({"ordering": "none"}, 'needs ordering="key"'),
        ({"batch": Batch()}, "no batch="),
        ({"retry": Retry(mode="topic")}, "in_place"),
        ({"retry": Retry(breaker=Breaker())}, "would pause all"),
        ({"concurrency": 1}, "the function's concurrency=1"),
        ({"per_key": PerKey(concurrency=0)}, "expected concurrency from 1"),
        ({"per_key": PerKey(rate="fast")}, "expected calls per"),
        ({"per_key": 8}, "expected a PerKey"),
    ],
)
def test_options_that_cannot_keep_the_limits_are_refused(options: dict[str, Any], message: str) -> None:
    defaults = {"on": "hooks", "key_by": "tenant", "concurrency": 8, "per_key": PerKey(concurrency=2)}
    with pytest.raises(FunctionDefinitionError, match=message):
        function(name="deliver", **(defaults | options))(lambda hook: None)
