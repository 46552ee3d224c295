"""Is the cost of an event the same whatever the number of partitions, functions and keys? Worst over best.

The cost is CPU time of the function's process, in the measure of a piece of work that it does in between, so that
what else the machine does weighs little; what follows from the rates of the same runs stands beside it.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Mapping

from bench.runtime import load, rounds, sides
from bench.runtime.job import KEYS
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from sixfold.bus import TopicPartition, TopicSpec

PARTITIONS = (1, 4, 16, 64)
PARTITION_RECORDS = 240_000
FUNCTIONS = (1, 10, 50)
FUNCTION_RECORDS = 960_000
"""Handled by all functions together."""
TABLE_KEYS = (1_000, 30_000, 1_000_000)
TABLE_RECORDS = 240_000
ROWS = 6_000
"""Rows stored in one call, all partitions together: what fits into one batch of each."""
ROW = b"\x92\x01\xcb\x3f\xf0\x00\x00\x00\x00\x00\x00"
"""[1, 1.0] as MessagePack, as the function's own rows look."""


Point = Callable[[], Awaitable[sides.Run]]


async def _flat(name: str, lab: Lab, points: Mapping[str, Point]) -> Outcome:
    """Worst over best cost of the points."""
    runs: dict[str, list[sides.Run]] = {point: [] for point in points}

    def measured(point: str) -> rounds.Measure:
        async def measure() -> float:
            runs[point].append(await points[point]())
            return runs[point][-1].per_s

        return measure

    rates = await rounds.interleaved({point: measured(point) for point in points}, lab.scale.rounds)
    costs = {point: [run.cpu_s / run.piece_s for run in point_runs] for point, point_runs in runs.items()}
    outcome = Outcome()
    outcome.add(name, rounds.worst_over_best(list(costs.values())))
    outcome.add(f"{name}_elapsed", rounds.worst_over_best([[1 / rate for rate in values] for values in rates.values()]))
    outcome.details[f"{name}_per_s"] = {point: round(rounds.figure(values).value) for point, values in rates.items()}
    for part in ("cpu_s", "piece_s"):
        outcome.details[f"{name}_{part[:-1]}us"] = {
            point: [round(getattr(run, part) * 1e6, 1) for run in point_runs] for point, point_runs in runs.items()
        }
    return outcome


async def partitions(lab: Lab) -> Outcome:
    """A no-op function over topics of 1 to 64 partitions."""
    points: dict[str, Point] = {}
    count = lab.scale.records(PARTITION_RECORDS)
    for partition_count in PARTITIONS:
        topic = lab.name("partitions")
        await load.fill(lab.bus, topic, range(count), partitions=partition_count)
        points[str(partition_count)] = functools.partial(_partitions_run, lab, topic, count)
    return await _flat("flat_partitions", lab, points)


async def _partitions_run(lab: Lab, topic: str, count: int) -> sides.Run:
    return await sides.run(lab, "ours", sides.job(lab, topic, count, mode="noop"))


async def functions(lab: Lab) -> Outcome:
    """1 to 50 no-op functions in one process, as with `--shared-process`; together they handle as many records."""
    return await _flat(
        "flat_functions", lab, {str(number): functools.partial(_functions_run, lab, number) for number in FUNCTIONS}
    )


async def _functions_run(lab: Lab, function_count: int) -> sides.Run:
    """All functions run and have had a record of each partition before what is measured appears."""
    topic = lab.name("functions")
    per_function = load.PARTITIONS + lab.scale.records(FUNCTION_RECORDS // function_count, 12)
    await load.fill(lab.bus, topic, range(load.PARTITIONS))
    work = sides.job(
        lab,
        topic,
        per_function * function_count,
        mode="many",
        warm=load.PARTITIONS * function_count + 1,
        concurrency=function_count,
    )
    async with sides.start_process(sides.command("ours", work)) as running:
        async with load.open_transaction(lab.bootstrap, load.records(topic, range(load.PARTITIONS, per_function))):
            await running.read_report()
        result = await running.read_report()
        sides.check(work, result, numbers=function_count * sum(range(per_function)))
        for index in range(function_count):
            await sides.wait_for_commit(lab, f"{work.group}.{index}", topic, per_function)
    measured = work.count - work.warm
    return sides.Run(measured / (result["last_s"] - result["first_s"]), result["cpu_s"] / measured, result["piece_s"])


async def keys(lab: Lab) -> Outcome:
    """A function with a table of 1,000 to 1,000,000 rows that reads and writes one row per event."""
    points: dict[str, Point] = {}
    for key_count in TABLE_KEYS:
        table = _Table(lab, key_count)
        await table.prepare()
        points[f"{key_count:,}"] = table.run
    return await _flat("flat_keys", lab, points)


class _Table:
    """A function's table that has a row for each of `keys` keys before the first event is handled."""

    def __init__(self, lab: Lab, keys: int) -> None:
        self._lab = lab
        self._keys = max(KEYS, round(keys * min(1.0, lab.scale.share)))
        self._topic = lab.name("rows")
        self._group = lab.name("table")
        self._handled = 0

    async def prepare(self) -> None:
        """Make the topic, and store the rows as the function itself would."""
        await self._lab.bus.create_topics([TopicSpec(name=self._topic, partitions=load.PARTITIONS)])
        owned = [TopicPartition(self._topic, partition) for partition in range(load.PARTITIONS)]
        async with self._lab.bus.assign(owned, group=self._group) as consumer:
            for start in range(0, self._keys, ROWS):
                rows: dict[tuple[str, int], dict[bytes, bytes | None]] = {}
                for number in range(start, min(start + ROWS, self._keys)):
                    event, partition = load.place_reading(number, self._keys)
                    rows.setdefault(("sums", partition), {})[event.sensor.encode()] = ROW
                await consumer.commit(state=rows, offsets=dict.fromkeys(owned, 0))

    async def run(self) -> sides.Run:
        """Over events that are new to the function; reading the table back is not part of it."""
        first = self._handled
        count = self._lab.scale.records(TABLE_RECORDS)
        await load.fill(self._lab.bus, self._topic, range(first, first + count), keys=self._keys, create=False)
        work = sides.job(self._lab, self._topic, count, mode="table", group=self._group)
        run = await sides.run(self._lab, "ours", work, first=first)
        self._handled += count
        return run
