"""The number of workers follows the load of a simulated queue, and real workers report only load that workers can help."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
from tests.support.examples import seeds

from sixfold import Batch, Breaker, Context, Event, Retry, Run, TemporaryError, function, workflow
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError, Workers
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.testing import simulation
from sixfold.worker import lifecycle
from sixfold.workflows.functions import build_functions
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.host.worker_count import Scaler, is_behind
from sixfold_functions.serverless.load import Load
from sixfold_functions.serverless.sandboxed.load_monitor import report_load

CAPACITY = 20
"""Events that a simulated worker handles in a second."""
REBALANCE_S = 2


class History(NamedTuple):
    counts: list[int]
    delays_s: list[float]


def simulate(workers: Workers, rates: Callable[[int], list[float]], seconds: int, seed: int = 0) -> History:
    """`rates` returns the mean events per second of each partition. Each change of workers stops all of them."""
    rng = random.Random(seed)
    scaler = Scaler(workers, 1, 0.0)
    history = History([], [])
    queues: list[deque[int]] = [deque() for _ in rates(0)]
    resumes_s = 0
    for now_s in range(seconds):
        for queue, rate in zip(queues, rates(now_s), strict=True):
            queue.extend([now_s] * int(rate * rng.uniform(0.5, 1.5) + rng.random()))
        count = scaler.count
        loads = []
        for index in range(count if now_s >= resumes_s else 0):
            owned = queues[index::count]
            handled = 0
            while handled < CAPACITY and any(owned):
                min(filter(None, owned), key=lambda queue: queue[0]).popleft()
                handled += 1
            load = Load(
                partitions=frozenset(range(index, len(queues), count)),
                busy_share=handled / CAPACITY,
                delay_s=max((now_s + 1 - queue[0] for queue in owned if queue), default=0),
                busy_partitions=sum(map(bool, owned)),
            )
            loads.append(load)
        if scaler.update(loads, now_s) != count:
            resumes_s = now_s + 1 + REBALANCE_S
        history.counts.append(scaler.count)
        history.delays_s.append(max((now_s - queue[0] for queue in queues if queue), default=0))
    return history


def test_workers_are_added_within_seconds_and_removed_after_a_quiet_minute() -> None:
    history = simulate(Workers(0, 6), lambda now_s: [15.0 if now_s < 200 else 0.5] * 6, 400)
    assert history.counts[20] == 6
    assert history.delays_s[199] <= 1
    assert (history.counts[255], history.counts[-1]) == (6, 1)


@pytest.mark.parametrize(
    ("workers", "rates", "expected"),
    [
        (Workers(1, 6), [30.0] * 3, 3),
        (Workers(1, 2), [30.0] * 6, 2),
        (Workers(4, 6), [0.0] * 6, 4),
        (Workers(4, 6), [0.0] * 2, 2),
        (Workers(1, 6), [30.0, 0, 0, 0, 0, 0], 1),
    ],
)
def test_workers_stay_within_their_range_and_their_busy_partitions(
    workers: Workers, rates: list[float], expected: int
) -> None:
    assert simulate(workers, lambda _: rates, 120).counts[-1] == expected


@pytest.mark.parametrize("seed", [*seeds(20, quick_count=5), 1036855855, 639438173])
def test_a_steady_load_causes_no_flapping_and_is_handled_in_time(seed: int) -> None:
    rng = random.Random(seed)
    rates = [rng.choice([0, 0.2, 1]) * rng.uniform(5, 16) for _ in range(6)]
    history = simulate(Workers(1, 6), lambda _: rates, 1800, seed)
    # One worker can keep up with 90 % of its capacity for a long time, until the first burst. That is no flapping.
    first_change_s = next((now_s for now_s, count in enumerate(history.counts) if count > 1), 0)
    # A load close to the threshold can have its first low minute late. One removal that lasts is no flapping either.
    late_counts = history.counts[max(600, first_change_s + 120) :]
    changes = [after - before for before, after in itertools.pairwise(late_counts) if after != before]
    assert changes in ([], [-1])
    assert max(history.delays_s) < 15


def test_a_load_that_returns_after_each_removal_keeps_its_workers() -> None:
    history = simulate(Workers(1, 6), lambda now_s: [12.0 if now_s % 130 < 20 else 0.0] * 6, 2000)
    assert len(set(history.counts[600:])) == 1


class Job(Event, topic="jobs", key="number"):
    number: int


async def work(job: Job, ctx: Context) -> None:
    await asyncio.sleep(0.5)


async def fail(job: Job, ctx: Context) -> None:
    raise TemporaryError("a dependency is down")


async def work_on_all(jobs: list[Job], ctx: Any) -> None:
    await asyncio.sleep(0.5)


async def work_step() -> None:
    await asyncio.sleep(0.5)


@workflow(on=Job, steps=[work_step], concurrency=2, start="earliest")
async def stepping(job: Job, run: Run) -> None:
    await run.step(work_step)


async def collect_loads(functions: list[AnyFunction], numbers: list[int], directory: Any) -> list[Load]:
    clock = simulation.VirtualClock()
    loads = list[Load]()

    async def add(load: Load) -> None:
        loads.append(load)

    async with simulation.open_bus(directory, clock) as bus, contextlib.AsyncExitStack() as stack:
        classes = [cls for declared in functions for cls in (*declared.on, *declared.emits)]
        process = Process(name="worker", data_dir=directory, registry=TypeRegistry(classes), clock=clock, bus=bus)
        stack.push_async_callback(process.resources.close)
        await lifecycle.create_topics(bus, functions)
        await Publisher(bus, source="/test", clock=clock).publish(*(Job(number=number) for number in numbers))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(lifecycle.run_functions(process, functions, stopping=process.stopping, tunes_gc=False))
            reporting = tasks.create_task(report_load(process, functions[-1].name, add))
            await asyncio.sleep(10)
            reporting.cancel()
            process.stopping.set()
    return loads


MANY = list(range(100))
SLEEPS = (0, 6)


@pytest.mark.parametrize(
    ("functions", "numbers", "expected"),
    [
        pytest.param([function(workers=SLEEPS)(work)], MANY, True, id="slow handler"),
        pytest.param([function(ordering="none")(work)], MANY, True, id="unordered"),
        pytest.param([function(ordering="time")(work)], MANY, True, id="time order"),
        pytest.param(list(build_functions(stepping)), MANY, True, id="slow steps"),
        pytest.param([function(workers=SLEEPS)(work)], [1] * 100, False, id="one partition"),
        pytest.param([function(workers=SLEEPS, concurrency=6)(work)], MANY * 3, False, id="a slot for each"),
        pytest.param([function(workers=SLEEPS, rate="1/s")(work)], MANY, False, id="rate limit"),
        pytest.param([function(workers=SLEEPS, retry=Retry(backoff_s=3))(fail)], MANY, False, id="retry"),
        pytest.param([function(workers=SLEEPS, retry=Retry(breaker=Breaker()))(fail)], MANY, False, id="breaker"),
        pytest.param(
            [function(workers=SLEEPS, batch=Batch(size=200, window_s=60))(work_on_all)], MANY, False, id="batch"
        ),
    ],
)
def test_a_worker_is_behind_only_if_another_one_would_help(
    functions: list[AnyFunction], numbers: list[int], expected: bool, tmp_path: Any
) -> None:
    loads = simulation.run(collect_loads(functions, numbers, tmp_path))[3:]
    assert {is_behind(load) for load in loads} == {expected}
    assert not any(load.idle for load in loads)


@pytest.mark.parametrize("workers", [0, 65, (2, 1), (-1, 1), (0, 0), (1, 2, 3), "3", True, (0, 1.5)])
def test_an_invalid_range_of_workers_is_rejected(workers: Any) -> None:
    with pytest.raises(FunctionDefinitionError, match="expected a number from 1 to 64"):
        function(workers=workers)(work)


def test_functions_with_tables_keep_one_worker_by_default() -> None:
    options: list[dict[str, Any]] = [{}, {"tables": "totals"}, {"tables": "totals", "workers": 3}]
    assert [function(**option)(work).workers for option in options] == [(1, 6), (1, 1), (3, 3)]
