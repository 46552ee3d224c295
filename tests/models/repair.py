"""Exports a function, lets a bug damage it, and repairs it, under traffic and with crashes of workers and commands.

Then all timers fire and the windows close. The rows must be those of the sequential model, and the outputs must differ
from the model's by exactly what the repair has listed.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import random
from collections.abc import Iterable
from typing import Any, NamedTuple, cast
from unittest import mock

from tests.models import repair_history as history
from tests.models.repair_application import Application
from tests.models.repair_history import PERIOD_S, Output, Payment
from tests.support import naming
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import CLOCK, DEADLINE_S, eventually

from sixfold import clock as clocks
from sixfold.bus.base import Bus, State
from sixfold.devtools import recording
from sixfold.devtools.repair import corrections, outputs, session
from sixfold.operations.tables import exporting, writer
from sixfold.testing import Faults, Harness, simulation
from sixfold.worker.dead_letters import DeadLetters
from sixfold.worker.settings import WorkerSettings

GAPS_S = (0.002, 0.002, 0.05, 0.6)
"""Between two events."""
MUTATIONS = {
    "no-writes": functools.partial(mock.patch.object, writer.Writes, "commit"),
    "no-timers": functools.partial(mock.patch.object, writer.Writes, "put_timer"),
    "no-windows": functools.partial(mock.patch.object, corrections.Corrections, "_compare_window_row"),
    "no-list": functools.partial(mock.patch.object, outputs.Outputs, "compare"),
}


class Mistakes(NamedTuple):
    """What is wrong at the end of a history."""

    wrong_rows: list[str]
    """Also timers and windows that were open at the repair."""
    sent_again: int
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


class InterruptedBus:
    """Cancels the current task at one of its uses of the bus, or else after some pages of rows."""

    def __init__(self, bus: Bus, rng: random.Random) -> None:
        self._bus = bus
        self._task = asyncio.current_task()
        self._uses_left = rng.randint(1, 150)
        self._pages = rng.randint(0, 2)

    def __getattr__(self, name: str) -> Any:
        self._uses_left -= 1
        if self._uses_left == 0 and self._task is not None:
            self._task.cancel()
        return getattr(self._bus, name)

    async def reset_offsets(self, *arguments: Any, state: Iterable[State], **options: Any) -> None:
        await self._bus.reset_offsets(*arguments, state=itertools.islice(state, self._pages), **options)
        raise asyncio.CancelledError


class Incident:
    """One history."""

    def __init__(self, seed: int, bus: str) -> None:
        is_kafka = bus.startswith("kafka:")
        self._rng = random.Random(seed)
        self.options = history.generate_options(self._rng, has_stragglers=is_kafka)
        self._model = history.Model(self.options)
        self._clock = SkippingClock(CLOCK if is_kafka else simulation.VirtualClock())
        prefix = naming.Names()("repair") + "-" if is_kafka else ""
        self._application = Application(self.options, prefix, self._clock.start_s)
        self._function = self._application.function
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
        self._path = self._harness.data_dir / "export.jsonl"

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
            await asyncio.gather(self._repair(), self._publish(5))
            await self._redrive()
            past = self._model.outputs.union(await self._read_outputs())

            await self._begin_period(history.REPAIR_PERIOD + 1)
            for account in history.ACCOUNTS:  # closes the windows
                await self._publish(1, account=account)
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
        await asyncio.gather(exporting.export(bus, self._function, self._path, self._clock), self._publish(2))
        for partition, offset in offsets.items():
            await bus.delete_records(partition, offset)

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

    async def _wait_until_idle(self) -> None:
        await self._harness.until_idle(2 * DEADLINE_S * TIMEOUT_FACTOR)

    async def _publish(self, count: int, **fields: Any) -> None:
        for name in itertools.islice(self._names, count):
            await asyncio.sleep(self._rng.choice(GAPS_S))
            payment = history.generate_payment(self._rng, name, self._period)._replace(**fields)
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
            await letters.redrive(None)

        async def is_handled() -> bool:  # a worker is also idle before it has found the retry topic
            lag = await self._harness.bus.lag(self._function.name, [self._function.retry_topic])
            return not any(lag.values())

        await eventually(is_handled, "the redriven events are handled", every_s=GAPS_S[-1])
        await self._wait_until_idle()

    async def _repair(self) -> None:
        for _ in range(self._rng.randint(0, 2)):
            task = asyncio.create_task(self._run_command(is_interrupted=True))
            await asyncio.wait([task])
            with contextlib.suppress(asyncio.CancelledError):
                task.result()
        await self._run_command(is_interrupted=False)

    async def _run_command(self, *, is_interrupted: bool) -> None:
        bus = cast("Bus", InterruptedBus(self._harness.bus, self._rng)) if is_interrupted else self._harness.bus
        process = dataclasses.replace(self._harness.process, bus=bus)
        try:
            await session.repair(process, self._function, self._path, apply=True, on_report=self._reports.append)
        finally:
            await process.resources.close()

    async def _read_outputs(self) -> list[Output]:
        """If workers repeat uncommitted outputs, only the last copy of an id counts."""
        output_class = self._application.output_class
        events = await self._harness.emitted(output_class)
        if self.options.repeats_outputs or self._harness.bus.url.startswith("kafka:"):  # there, any crash can
            ids = map(recording.get_event_id, await self._harness.records(output_class.__event__.topic))
            events = list(dict(zip(ids, events, strict=False)).values())
        return [Output(event.account, event.name, event.cents) for event in events]

    async def _compare(self, past: set[Output]) -> Mistakes:
        """`past` has the outputs that were sent or due in the period of the repair, or before."""
        rows = await self._harness.table(self._function, "totals")
        wrong_keys = {key for key, _ in rows.items() ^ self._model.rows.items()}
        sent = await self._read_outputs()
        wrong = set(sent) - self._model.outputs
        missing = self._model.outputs - set(sent)
        wrong_keys |= {f"{output.name} of {output.account}" for output in (wrong | missing) - past}

        differences = self._reports[-1].outputs
        listed_wrong = {Output(**event["data"]) for difference in differences for event in difference.sent}
        listed_missing = {Output(**event["data"]) for difference in differences for event in difference.corrected}
        return Mistakes(
            wrong_rows=sorted(wrong_keys),
            sent_again=len(sent) - len({(output.account, output.name) for output in sent}),
            wrongly_listed=sorted(((wrong & past) ^ listed_wrong) | ((missing & past) ^ listed_missing)),
        )


async def check(seed: int, bus: str) -> object:
    incident = Incident(seed, bus)
    mistakes = await incident.run()
    assert not any(mistakes), f"{mistakes}\n{incident.options}"
    return incident.options
