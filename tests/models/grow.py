"""Grows a function from 3 to 12 partitions, under traffic and with crashes of workers and kills of the command.

Then all timers fire, the windows close and rows expire. Rows and outputs must be those of `grow_history.py`.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import datetime
import functools
import operator
import random
import tempfile
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, cast, get_type_hints
from unittest import mock

import msgspec
from tests.models import grow_history as history
from tests.models.grow_history import WINDOW_S, Output, Payment
from tests.models.repair import SkippingClock
from tests.models.repair_history import LAST_PERIOD
from tests.models.repair_kills import Killed
from tests.support import naming
from tests.support.waiting import CLOCK, DEADLINE_S, eventually

from sixfold import Context, Event, Hopping, Session, Tumbling, errors, function, topics
from sixfold.bus import open_bus, reader
from sixfold.bus.base import Bus, State, TopicSpec
from sixfold.bus.partitioner import PARTITIONERS
from sixfold.declaration import key_by
from sixfold.declaration.functions import SEEN_TABLE, AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.declaration.window_specs import ClosedWindow, Spec
from sixfold.operations import grow
from sixfold.operations.replay import recording
from sixfold.operations.tables import snapshot, splitting, writer
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.state import queries, rows, timers, windows
from sixfold.testing import Faults, simulation
from sixfold.testing.faults import Chaos
from sixfold.worker import lifecycle
from sixfold.worker.control import pause
from sixfold.worker.control.settings import WorkerSettings
from sixfold_events.records.type_registry import TypeRegistry

OLD_PARTITIONS = 3
PARTITIONS = 12
SETTINGS = WorkerSettings(round_s=0.2, topics_s=0.5)
GAPS_S = (0.002, 0.002, 0.05, 0.4)
"""Between two events."""
HOUR_S = 3600
STEPS_MAX = {"publish": 22, "alter_topic": 1, "add_table_partitions": 1, "page": 45, "delete_records": 12}
"""The kinds of the command's writes, and about how many it has of each."""
KILLED_STEPS = ("publish", "publish", "page", *STEPS_MAX)

_split_row = splitting.Splitter._split_row
_iterate_writes = writer.Writes.__iter__


def _split_without(table: str) -> Any:
    def split_row(splitter: splitting.Splitter, row: Any) -> None:
        if row.table != table:
            _split_row(splitter, row)

    return mock.patch.object(splitting.Splitter, "_split_row", split_row)


def _delete_first(writes: writer.Writes) -> Iterator[Any]:
    return iter(sorted(_iterate_writes(writes), key=lambda change: change.partition))


MUTATIONS = {
    "no-rows": functools.partial(_split_without, "totals"),
    "no-windows": functools.partial(_split_without, "periods"),
    "no-seen-ids": functools.partial(_split_without, SEEN_TABLE),
    "no-timers": functools.partial(
        mock.patch.object, splitting.Splitter, "_place_timer", lambda _, parent, name, value: parent
    ),
    "skips-waiting": functools.partial(mock.patch.object, snapshot.Handled, "__contains__", return_value=True),
    "deletes-first": functools.partial(mock.patch.object, writer.Writes, "__iter__", _delete_first),
}


class Mistakes(NamedTuple):
    """What is wrong at the end of a history."""

    wrong_rows: list[str]
    wrong_windows: list[Output]
    """Results that are missing, wrong or repeated. Only "exactly-once" forbids a copy with the same id."""
    wrong_timers: list[Output]


class KilledBus:
    """Ends a command before its write number `count` of the kind `step`. Afterwards each use raises Killed."""

    def __init__(self, bus: Bus, step: str, count: int) -> None:
        self._bus = bus
        self._step = step
        self._steps_left = count

    def _take_step(self, step: str) -> None:
        self._steps_left -= step == self._step
        if self._steps_left <= 0:
            raise Killed

    def __getattr__(self, name: str) -> Any:
        self._take_step(name)
        return getattr(self._bus, name)

    async def reset_offsets(self, *arguments: Any, state: Iterable[State], **options: Any) -> None:
        await self._bus.reset_offsets(*arguments, state=self._iterate_pages(state), **options)

    def _iterate_pages(self, pages: Iterable[State]) -> Iterator[State]:
        for page in pages:
            self._take_step("page")
            yield page


@functools.cache
def _define_event(prefix: str, content: type) -> Any:
    name = content.__name__.lower()
    declaration = {"key": "account", "type": f"grow.{name}", "topic": prefix + name, "format": "json"}
    members = {"__annotations__": get_type_hints(content), "__module__": __name__}
    return types.new_class(content.__name__, (Event,), declaration, lambda body: body.update(members))


class Growth:
    """One history."""

    def __init__(self, seed: int, url: str) -> None:
        self.kills: collections.Counter[str] = collections.Counter()
        """Of the command, by the write that did not happen."""
        self.crashes = 0
        """Of workers."""
        self._seed = seed
        self._url = url
        self._is_kafka = url.startswith("kafka:")
        self._rng = random.Random(seed)
        self.options = history.generate_options(self._rng)
        self._clock = SkippingClock(CLOCK if self._is_kafka else simulation.VirtualClock())
        self._bus_clock = CLOCK if self._is_kafka else simulation.VirtualClock()
        self._first_s = self._clock.start_s - 24 * HOUR_S
        """What `Payment.at_s` counts from."""
        prefix = naming.Names()("grow") + "-" if self._is_kafka else ""
        self._name = f"{prefix}total"
        self._payment_class = _define_event(prefix, Payment)
        self._output_class = _define_event(prefix, Output)
        self._input = self._payment_class.__event__.topic
        self._input_partitions = OLD_PARTITIONS
        self._windows = [self._declare_windows()] if self.options.windows else []
        self._payments: list[Payment] = []
        self._runners: list[lifecycle.FunctionRunner] = []

    def _declare_windows(self) -> Spec:
        def to_result(window: ClosedWindow) -> Any:
            name = str(window.start_ms // 1000 - self._first_s)
            return self._output_class(kind="window", account=window.key, name=name, cents=window.value)

        common: dict[str, Any] = {"name": "periods", "grace_s": 0, "idle_s": HOUR_S, "initial": 0, "add": operator.add}
        match self.options.windows:
            case "hopping":
                return Hopping(size_s=2 * WINDOW_S, step_s=WINDOW_S, result=to_result, **common)
            case "session":
                return Session(gap_s=WINDOW_S, merge=operator.add, result=to_result, **common)
        return Tumbling(size_s=WINDOW_S, result=to_result, **common)

    def _declare(self, *, has_key_by: bool) -> AnyFunction:
        ordering = "time" if has_key_by and self.options.start == "grown input" else self.options.ordering
        return function(
            name=self._name,
            on=self._payment_class,
            emits=self._output_class,
            tables={"totals": int},
            timers=True,
            windows=self._windows,
            key_by={self._payment_class: "account"} if has_key_by else None,
            ordering=ordering,
            concurrency=4 if ordering == "key" else 1,
            delivery=self.options.delivery,
        )(self._handle)

    async def _handle(self, payment: Any, ctx: Context) -> None:
        account = payment.account
        totals = ctx.table("totals", int)
        lifetimes_s = {account: None, f"{account}/day/{payment.cents % 2}": None, f"{account}/recent": 3 * HOUR_S}
        for key, ttl_s in lifetimes_s.items():
            totals.put(key, history.add_cents(await totals.get(key, 0), payment.cents), ttl_s=ttl_s)
        for spec in self._windows:
            await ctx.window(spec).add(account, (self._first_s + payment.at_s) * 1000, payment.cents)

        reminder = self._output_class(kind="timer", account=account, name=payment.name, cents=payment.cents)
        distance, _, is_named = payment.timer.partition(" ")
        delays_s = {"soon": payment.delay_s, "near": HOUR_S / 2, "far": 2 * HOUR_S}
        if distance in delays_s:
            name = f"{account}/{payment.name}" if distance == "soon" else account
            options: dict[str, Any] = {"name": name} if is_named else {}
            ctx.schedule(datetime.timedelta(seconds=delays_s[distance]), reminder, **options)
        elif distance == "cancel":
            ctx.unschedule(account)

    async def run(self) -> Mistakes:
        before = self._declare(has_key_by=self.options.start == "key_by")
        after = self._declare(has_key_by=True)
        with tempfile.TemporaryDirectory() as directory:
            self._directory = Path(directory)
            async with self._open_bus("workers") as self._bus:
                await self._bus.create_topics([TopicSpec(name=self._input, partitions=OLD_PARTITIONS)])
                try:
                    await self._grow_under_traffic(before, after)
                    return await self._compare(after)
                finally:
                    await self._delete_topics(after)

    def _open_bus(self, name: str) -> Bus:
        if self._is_kafka:
            return open_bus(self._url, data_dir=self._directory / name, clock=self._clock, threaded=name == "workers")
        return simulation.open_bus(self._directory, self._clock)

    async def _delete_topics(self, declared: AnyFunction) -> None:
        uses = (use for member in key_by.expand([declared]) for use in topics.list_uses(member))
        prefix = self._name.removesuffix("total")
        names = [name for name in topics.list_topic_names(uses) if self._is_kafka and name.startswith(prefix)]
        for name in await self._bus.topics(names):
            await self._bus.delete_topic(name)

    def _create_process(self, declared: AnyFunction, bus: Bus) -> Process:
        registry = TypeRegistry([self._payment_class, self._output_class])
        topology = Topology([declared])
        return Process(
            name="grow", data_dir=self._directory, registry=registry, clock=self._clock, bus=bus, topology=topology
        )

    @contextlib.asynccontextmanager
    async def _run_workers(self, declared: AnyFunction) -> AsyncIterator[None]:
        faults = Faults(seed=self._seed, crash_before_commit=0.02, crash_after_commit=0.02, crash_after_outputs=0.02)
        chaos = Chaos(faults, self._bus, self._clock)
        process = self._create_process(declared, chaos.bus)
        await lifecycle.create_topics(self._bus, [declared])
        self._runners = [
            lifecycle.FunctionRunner(
                member, process, settings=SETTINGS, rng=random.Random(0), bus_clock=self._bus_clock, restart_s=0
            )
            for member in process.topology.functions.values()
        ]
        tasks = [asyncio.create_task(function_runner.run(process.stopping)) for function_runner in self._runners]
        try:
            yield
        finally:
            process.stopping.set()
            await asyncio.gather(*tasks)
            await process.resources.close()
            self.crashes += len(chaos.injected)

    async def _grow_under_traffic(self, before: AnyFunction, after: AnyFunction) -> None:
        options = self.options
        async with contextlib.AsyncExitStack() as workers:
            await workers.enter_async_context(self._run_workers(before))
            await self._publish(40)
            await self._wait_until(functools.partial(self._is_idle, before), "the first events are handled")
            is_grown = asyncio.Event()
            traffic = asyncio.create_task(self._publish_until(is_grown))
            try:
                await asyncio.sleep(self._rng.uniform(1, 3))
                if options.start == "grown input":
                    await self._bus.alter_topic(TopicSpec(name=self._input, partitions=PARTITIONS))
                    self._input_partitions = PARTITIONS
                    await asyncio.sleep(self._rng.uniform(0, 3))
                if options.stops_workers:
                    await workers.aclose()
                await self._grow_with_kills(self._rng.choice([before, after]))
            finally:
                is_grown.set()
                await traffic

            was_paused = await pause.read(self._bus, self._name) is not None
            assert was_paused == (options.start != "key_by"), "only a function that needs key_by= stays paused"
            if was_paused or options.stops_workers:
                await workers.aclose()
                await pause.resume(self._bus, self._name)
                await workers.enter_async_context(self._run_workers(after))
            await self._publish(40)
            await self._wait_until(functools.partial(self._is_idle, after), "all events are handled")
        assert await self._bus.count_table_partitions(self._name, "totals") == PARTITIONS

    async def _grow_with_kills(self, declared: AnyFunction) -> None:
        """After a kill, the operator may try to resume the functions."""
        for step in self._rng.choices(KILLED_STEPS, k=self._rng.randint(1, 3)):
            try:
                await self._run_command(declared, step, self._rng.randint(1, STEPS_MAX[step]))
            except Killed:
                self.kills[step] += 1
            if self.options.start == "key_by":
                with contextlib.suppress(errors.UsageError):
                    await pause.resume(self._bus, self._name + self._rng.choice(["", key_by.SUFFIX]))
            await asyncio.sleep(self._rng.choice(GAPS_S) * 3)
        await self._run_command(declared, "", 1)

    async def _run_command(self, declared: AnyFunction, killed_step: str, count: int) -> None:
        async with self._open_bus("command") as bus:
            process = self._create_process(declared, cast("Bus", KilledBus(bus, killed_step, count)))
            await grow.grow(process, declared, PARTITIONS)

    async def _publish_until(self, is_finished: asyncio.Event) -> None:
        while not is_finished.is_set():
            await self._publish(1)

    async def _publish(self, count: int) -> None:
        """Some events are published again much later, as by an outbox."""
        for _ in range(count):
            await asyncio.sleep(self._rng.choice(GAPS_S))
            if self._payments and self.options.delivery != "at-least-once" and self._rng.random() < 0.15:
                payment = self._rng.choice(self._payments)
            else:
                payment = history.generate_payment(self._rng, len(self._payments), self.options)
                self._payments.append(payment)
            number = PARTITIONERS[self.options.partitioner](payment.account.encode(), self._input_partitions)
            event = self._payment_class(**payment._asdict())
            record = create_record(event, source="/apps/bank", clock=self._clock, event_id=payment.name)
            await self._bus.publish([msgspec.structs.replace(record, partition=number)])

    async def _wait_until(self, check: Callable[[], Awaitable[bool]], description: str) -> None:
        async def check_running() -> bool:
            for function_runner in self._runners:
                assert function_runner.bug is None, f"a function has stopped: {function_runner.bug}"
            return await check()

        await eventually(check_running, description, 4 * DEADLINE_S, every_s=0.5)

    async def _is_idle(self, declared: AnyFunction) -> bool:
        for member in reversed(key_by.expand([declared])):
            if any((await self._bus.lag(member.name, member.topics)).values()):
                return False
        return True

    async def _has_nothing_due(self) -> bool:
        ranges = [(timers.TABLE, b"", timers.SUMMARY_KEY), ("totals", rows.INDEX_START, rows.DECLARATION_KEY)]
        ranges += [(spec.name, *windows.DUE_RANGE) for spec in self._windows]
        for table, start, end in ranges:
            for number in range(PARTITIONS):
                if await self._bus.read_rows(self._name, table, number, start=start, end=end, limit=1):
                    return False
        return True

    async def _list_wrong_rows(self, declared: AnyFunction, expected: dict[str, int]) -> list[str]:
        """Also finds a row that is in two partitions."""
        stored = collections.Counter(expected.items())
        stored.subtract([(row.key, row.value) for row in await self._open_totals(declared).list_rows()])
        return [key for (key, _), count in stored.items() if count]

    def _open_totals(self, declared: AnyFunction) -> queries.ReadOnlyTable[int]:
        clock = cast("Any", types.SimpleNamespace(now=lambda: 0))  # it also shows expired rows
        return queries.open_table(self._bus, clock, declared, "totals")

    async def _read_outputs(self) -> list[Output]:
        partitions = await reader.list_partitions(self._bus, self._output_class.__event__.topic)
        ends = await reader.end_offsets(self._bus, partitions)
        records = [record async for record in reader.read_records(self._bus, dict.fromkeys(ends, 0), ends)]
        if self.options.delivery != "exactly-once":
            records = list({recording.get_event_id(record): record for record in records}.values())
        return [Output(**msgspec.json.decode(record.value or b"")) for record in records]

    async def _compare(self, declared: AnyFunction) -> Mistakes:
        expected_rows = history.compute_rows(self._payments)
        wrong_rows = await self._list_wrong_rows(declared, expected_rows)

        self._clock.skip_to(LAST_PERIOD)
        async with self._run_workers(declared):
            await self._wait_until(self._has_nothing_due, "timers fire, windows close and rows expire")
        lasting_rows = {key: value for key, value in expected_rows.items() if not key.endswith("/recent")}
        wrong_rows += await self._list_wrong_rows(declared, lasting_rows)

        outputs = collections.Counter(await self._read_outputs())
        outputs.subtract(
            [*history.compute_timers(self._payments), *history.compute_windows(self._payments, self.options)]
        )
        wrong = sorted(output for output, count in outputs.items() if count)
        return Mistakes(
            wrong_rows=sorted(set(wrong_rows)),
            wrong_windows=[output for output in wrong if output.kind == "window"],
            wrong_timers=[output for output in wrong if output.kind == "timer"],
        )


async def check(seed: int, bus: str) -> collections.Counter[str]:
    growth = Growth(seed, bus)
    try:
        mistakes = await growth.run()
    except Exception as error:
        error.add_note(str(growth.options))
        raise
    assert not any(mistakes), f"{mistakes}\n{growth.options}"
    return growth.kills


def summarize(histories: list[collections.Counter[str]]) -> str:
    kills = sum(histories, collections.Counter[str]())
    return "kills: " + ", ".join(f"{kills[step]} before {step}" for step in STEPS_MAX)
