"""Exports a function, lets a bug damage it, and repairs it, under traffic and with crashes of workers and kills of commands.

Then all timers fire and the windows close. The rows must be those of the sequential model, and the outputs must differ
from the model's by exactly what the repair has listed.
"""

from __future__ import annotations

import asyncio
import collections
import dataclasses
import functools
import itertools
import os
import random
from collections.abc import Sequence
from typing import Any, NamedTuple, cast
from unittest import mock

from tests.models import repair_history as history
from tests.models.repair_application import Application
from tests.models.repair_crashes import CrashObserver
from tests.models.repair_history import PERIOD_S, Output, Payment
from tests.models.repair_kills import EXPORT_PHASES, REPAIR_PHASES, Killer, ObservedProxy, Phase, RepairBus
from tests.support import naming
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import CLOCK, DEADLINE_S, eventually

from sixfold import errors
from sixfold.bus import open_bus, reader
from sixfold.bus.base import Bus, NewRecord, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.operations.repair import corrections, outputs, session
from sixfold.operations.replay import recording
from sixfold.operations.tables import exporting, writer
from sixfold.testing import Faults, Harness, simulation
from sixfold.worker.control import pause
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.failures.dead_letters import DeadLetters

GAPS_S = (0.002, 0.002, 0.05, 0.6)
"""Between two events."""

_commit = writer.Writes.commit
_create_corrections = corrections.Corrections.__init__


def _ignore_second_replay(instance: Any, function: Any, writes: Any, first: Any, _: Any, *arguments: Any) -> None:
    _create_corrections(instance, function, writes, first, first, *arguments)


async def _commit_and_send_copy(writes: writer.Writes, bus: Bus, offsets: Any) -> None:
    await _commit(writes, bus, offsets)
    partition = TopicPartition("outputs", 0)
    async for record in reader.read_records(bus, {partition: 0}, {partition: 1}):
        await bus.publish([NewRecord(record.topic, record.value, record.key, record.headers)])
        return


MUTATIONS = {
    "no-writes": functools.partial(mock.patch.object, writer.Writes, "commit"),
    "no-timers": functools.partial(mock.patch.object, writer.Writes, "put_timer"),
    "no-windows": functools.partial(mock.patch.object, corrections.Corrections, "_compare_window_row"),
    "no-list": functools.partial(mock.patch.object, outputs.Outputs, "compare"),
    "fires-again": functools.partial(mock.patch.object, corrections.Corrections, "_has_passed", return_value=False),
    "sends-copy": functools.partial(mock.patch.object, writer.Writes, "commit", _commit_and_send_copy),
    "one-replay": functools.partial(mock.patch.object, corrections.Corrections, "__init__", _ignore_second_replay),
}


class Mistakes(NamedTuple):
    """What is wrong at the end of a history."""

    wrong_rows: list[str]
    """Also timers and windows that were open at the repair, and wrong reports of rows that cannot be reproduced."""
    sent_again: int
    """Copies of outputs, except one for each injected crash between an output and its commit."""
    wrongly_listed: list[Output]
    """Wrong or missing outputs that the repair has not listed, and right ones that it has."""


class SkippingClock:
    """A running clock that skips time while no worker runs. It starts in the past, because Kafka rejects the future."""

    def __init__(self, clock: clocks.Clock) -> None:
        self.start_s = (int(clock.now()) // PERIOD_S - history.LAST_PERIOD - 1) * PERIOD_S
        self._clock = clock
        self.skip_to(0)

    def skip_to(self, period: int) -> None:
        self._offset_s = self.start_s + period * PERIOD_S + 1 - self._clock.now()

    def now(self) -> float:
        return self._clock.now() + self._offset_s

    def monotonic(self) -> float:
        return self.now() - self.start_s

    def boot_time(self) -> clocks.BootTime:
        return clocks.BootTime("test", self.monotonic())

    async def sleep(self, seconds: float) -> None:
        await self._clock.sleep(seconds)


class Incident:
    """One history."""

    def __init__(self, seed: int, bus: str) -> None:
        self.kills: collections.Counter[Phase] = collections.Counter()
        is_kafka = self._is_kafka = bus.startswith("kafka:")
        self._rng = random.Random(seed)
        self._has_preview = seed % 4 == 0
        self.options = history.generate_options(self._rng, has_stragglers=is_kafka)
        self._model = history.Model(self.options)
        self._clock = SkippingClock(CLOCK if is_kafka else simulation.VirtualClock())
        prefix = naming.Names()("repair") + "-" if is_kafka else ""
        create_application = functools.partial(Application, self.options, prefix, self._clock.start_s)
        self._application = create_application(random.Random(f"{seed}/worker"))
        self._function = self._application.function
        self._command_function = create_application(random.Random(f"{seed}/command")).function
        self._period = history.EXPORT_PERIOD
        self._names = (f"payment-{number}" for number in itertools.count())
        self._failed: dict[str, Payment] = {}
        self._reports: list[session.Report] = []
        faults = Faults(
            seed=seed,
            crash_before_commit=0.03,
            crash_after_commit=0.03,
            crash_after_outputs=0.05 * self.options.repeats_outputs,
        )
        self._harness = Harness(
            self._function,
            bus=bus,
            clock=self._clock,
            limits=WorkerSettings(round_s=0.5, topics_s=1),
            seed=seed,
            faults=faults,
            allow_dead_letters=True,
        )
        self._crashes = CrashObserver(self._harness, self._function.name)
        self._path = self._harness.data_dir / "exports" / "export.jsonl"
        self._path.parent.mkdir()

    async def run(self) -> Mistakes:
        async with self._harness:
            await self._export()
            for period in history.BUG_PERIODS:
                await self._begin_period(period)
                await self._publish(7)

            await self._begin_period(history.REPAIR_PERIOD)
            if self.options.redrives_first:
                await self._redrive()
            await self._publish(3)
            if not await self._repair_under_traffic():
                await self._close_windows()
                assert await self._repair_under_traffic(), "the repair was refused although the sessions have ended"
            await self._redrive()
            past = self._model.outputs.union(await self._read_outputs())

            await self._close_windows()
            await self._begin_period(history.LAST_PERIOD)
            await self._harness.stop()
            return await self._compare(past)

    async def _export(self) -> None:
        """Afterwards the inputs lack their beginning."""
        bus = self._harness.bus
        await self._publish(3)
        await self._wait_until_idle()
        offsets = await bus.committed(self._function.name)
        await self._publish(4)
        await asyncio.gather(self._export_with_kills(), self._publish(2))
        for partition, offset in offsets.items():
            await bus.delete_records(partition, offset)

    async def _export_with_kills(self) -> None:
        """A file that a killed export has left must be complete."""
        bus = self._harness.bus
        if self._rng.random() < 0.5:
            killer = self._create_killer(EXPORT_PHASES)
            observed_bus = cast("Bus", ObservedProxy(bus, killer.step_export))
            # An export writes its file without using the bus, but it uses the function for each row.
            observed_function = cast("AnyFunction", ObservedProxy(self._function, killer.step_export))
            await killer.run(exporting.export(observed_bus, observed_function, self._path, self._clock))
            self.kills.update(filter(None, [killer.killed_in]))
        if not self._path.exists():
            await exporting.export(bus, self._function, self._path, self._clock)
            assert os.listdir(self._path.parent) == [self._path.name], "a killed export has left a copy of the state"

    def _create_killer(self, phases: Sequence[Phase]) -> Killer:
        return Killer(self._rng.choice(phases), self._rng, self._path.parent, cancels=self._rng.random() < 0.2)

    async def _begin_period(self, period: int) -> None:
        await self._wait_until_idle()
        await self._harness.stop()
        self._period = period
        self._application.has_bugs = period in history.BUG_PERIODS
        self._clock.skip_to(period)
        self._model.advance_to(period)
        self._harness.process.published_until_ms = clocks.now_ms(self._clock) - 1
        self._harness.start()
        await self._wait_until_idle()

    async def _close_windows(self) -> None:
        await self._begin_period(self._period + 2)
        for account in history.ACCOUNTS:
            await self._publish(1, account=account)
        await self._wait_until_idle()

    async def _wait_until_idle(self) -> None:
        await self._harness.until_idle(2 * DEADLINE_S * TIMEOUT_FACTOR)

    async def _publish(self, count: int, **fields: Any) -> None:
        for name in itertools.islice(self._names, count):
            await asyncio.sleep(self._rng.choice(GAPS_S))
            payment = history.generate_payment(self._rng, name, self._period, self.options)._replace(**fields)
            for _ in range(1 + (self._rng.random() < 0.15)):
                await self._harness.publish(self._application.create_event(payment), event_id=name)
            if payment.bug == "dead letter":
                self._failed[name] = payment
            else:
                self._model.handle(payment)

    async def _redrive(self) -> None:
        """It runs without traffic, because the place of a redrive among other events is not stored."""
        await self._wait_until_idle()
        if not self._failed:
            return
        for letter in await self._harness.dead_letters(self._function):
            event_id = dict(letter.headers)["ce_id"] or b""
            if payment := self._failed.pop(event_id.decode(), None):
                self._model.handle(payment)
        async with DeadLetters(self._harness.bus, self._function, clock=self._clock) as letters:
            numbers = {listed.number async for listed in letters.iter_letters()}  # also with a copy in their batch
            await letters.redrive(numbers, out_of_order=True)

        async def is_handled() -> bool:  # a worker is also idle before it has found the retry topic
            lag = await self._harness.bus.lag(self._function.name, [self._function.retry_topic])
            return not any(lag.values())

        await eventually(is_handled, "the redriven events are handled", every_s=GAPS_S[-1])
        await self._wait_until_idle()

    async def _repair_under_traffic(self) -> bool:
        """Returns False if the command says to repeat it later, because the bug has closed a session too early."""
        traffic = asyncio.create_task(self._publish(5))
        try:
            await self._repair_with_kills()
        except errors.UsageError as error:
            if self.options.windows != "session" or "when later events would have closed it" not in str(error):
                raise
            is_repaired = False
        else:
            is_repaired = True
        finally:
            await traffic
        if await pause.resume(self._harness.bus, self._function.name):  # the error says so
            assert not is_repaired, "the function stayed paused after its repair"
        return is_repaired

    async def _repair_with_kills(self) -> None:
        name = self._function.name
        phases = (*REPAIR_PHASES, Phase.IN_TRANSACTION) if self._is_kafka else REPAIR_PHASES
        if self._has_preview:
            async with self._open_command_bus() as bus:
                await self._run_command(bus, apply=False)
            await asyncio.sleep(GAPS_S[-1])
        for _ in range(self._rng.randint(1, 3)):
            killer = self._create_killer(phases)
            async with self._open_command_bus() as bus:
                observed_bus = RepairBus(bus, killer, is_paused=await pause.read(bus, name) is not None)
                await killer.run(self._run_command(cast("Bus", observed_bus)))
            self.kills.update(filter(None, [killer.killed_in]))
        async with self._open_command_bus() as bus:
            await self._run_command(bus)

    def _open_command_bus(self) -> Bus:
        """A command has its own connections and caches."""
        data_dir = self._harness.data_dir
        if self._is_kafka:
            return open_bus(self._harness.bus.url, data_dir=data_dir / "command", clock=self._clock)
        return simulation.open_bus(data_dir, self._clock)

    async def _run_command(self, bus: Bus, *, apply: bool = True) -> None:
        process = dataclasses.replace(self._harness.process, bus=bus)
        try:
            await session.repair(
                process, self._command_function, self._path, apply=apply, on_report=self._reports.append
            )
        finally:
            await process.resources.close()

    async def _read_ids(self) -> list[str]:
        records = await self._harness.records(self._application.output_class.__event__.topic)
        return list(map(recording.get_event_id, records))

    async def _read_outputs(self) -> list[Output]:
        """Returns the last copy of each id."""
        events = await self._harness.emitted(self._application.output_class)
        events_by_id = dict(zip(await self._read_ids(), events, strict=False))
        return [Output(event.account, event.name, event.cents) for event in events_by_id.values()]

    async def _count_sent_again(self, sent: list[Output]) -> int:
        """A copy can have the id of its original, or a new one."""
        ids = await self._read_ids()
        copies = collections.Counter(ids) - collections.Counter(set(ids)) - self._crashes.allowed_copies
        return copies.total() + len(sent) - len({(output.account, output.name) for output in sent})

    async def _find_wrong_rows(self) -> set[str]:
        """A row that cannot be reproduced must have the worker's value, and be reported unless that is right."""
        unreproducible = self._model.unreproducible_rows
        stored = {key: value for key, value in self._application.own_rows.items() if key in unreproducible}
        rows = await self._harness.table(self._function, "totals")
        wrong_keys = {key for key, _ in rows.items() ^ (self._model.rows | stored).items()}

        expected = {key for key, value in unreproducible.items() if value is None or value != stored.get(key)}
        reported = {row.key for row in self._reports[-1].rows if not row.is_reproducible}
        return wrong_keys | {f"report of {key}" for key in expected ^ reported}

    async def _compare(self, past: set[Output]) -> Mistakes:
        """`past` has the outputs that were sent or due in the period of the repair, or before."""
        wrong_keys = await self._find_wrong_rows()
        sent = await self._read_outputs()
        wrong = set(sent) - self._model.outputs
        missing = self._model.outputs - set(sent)
        wrong_keys |= {f"{output.name} of {output.account}" for output in (wrong | missing) - past}

        differences = self._reports[-1].outputs
        listed_wrong = {Output(**difference.sent["data"]) for difference in differences if difference.sent}
        listed_missing = {Output(**difference.corrected["data"]) for difference in differences if difference.corrected}
        return Mistakes(
            wrong_rows=sorted(wrong_keys),
            sent_again=await self._count_sent_again(sent),
            wrongly_listed=sorted(((wrong & past) ^ listed_wrong) | ((missing & past) ^ listed_missing)),
        )


async def check(seed: int, bus: str) -> collections.Counter[Phase]:
    incident = Incident(seed, bus)
    mistakes = await incident.run()
    assert not any(mistakes), f"{mistakes}\n{incident.options}"
    return incident.kills


def summarize(histories: list[collections.Counter[Phase]]) -> str:
    kills = sum(histories, collections.Counter[Phase]())
    return "kills: " + ", ".join(f"{kills[phase]} {phase}" for phase in Phase)
