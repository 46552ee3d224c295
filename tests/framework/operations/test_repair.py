"""The hard cases of `tables repair`. `tests/models/repair.py` generates the ordinary ones."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import email.utils
import gc
import json
import logging
import operator
import random
import secrets
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from tests.framework.operations.test_pause import Shop
from tests.framework.operations.test_table_files import import_lines
from tests.support import naming
from tests.support.waiting import CLOCK, deliver

from sixfold import (
    Batch,
    BatchContext,
    Context,
    EffectivelyOnce,
    Event,
    Field,
    PermanentError,
    Tumbling,
    errors,
    function,
)
from sixfold.bus import changelog_topics
from sixfold.bus.base import Bus, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import times
from sixfold.machine.clock import now_ms
from sixfold.operations import rewind
from sixfold.operations.repair import session
from sixfold.operations.repair.output_files import OutputDifference
from sixfold.operations.repair.unstable_calls import UnstableCalls
from sixfold.operations.tables import exporting, kept_exports
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.testing import Harness, ManualClock
from sixfold.worker.control import pause
from sixfold.worker.failures import dead_letters
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = pytest.mark.integrity


class Pay(Event, key="account", partitions=1):
    account: str = "ada"
    card: Annotated[str, Field(encrypted=True, key="alias/cards")] = "4"


class Fee(Event, key="account", partitions=1):
    cents: int
    account: str = "ada"


@dataclasses.dataclass
class Incident:
    """A function that counts each payment twice until its repair."""

    harness: Harness
    function: AnyFunction
    clock: ManualClock
    factor: int = 1

    async def export(self, name: str) -> None:
        await exporting.export(self.harness.bus, self.function, self.harness.data_dir / name, self.clock)
        self.clock.advance(1)

    async def repair(self, name: str = "export", *, force: bool = False, apply: bool = True) -> session.Report:
        self.factor = 1
        await self.harness.stop()
        reports: list[session.Report] = []
        await session.repair(
            self.harness.process,
            self.function,
            self.harness.data_dir / name,
            apply=apply,
            on_report=reports.append,
            force=force,
        )
        return reports[-1]

    async def read(self, table: str = "totals") -> dict[str, Any]:
        return await self.harness.table(self.function, table)


@contextlib.asynccontextmanager
async def open_incident(
    extra: Callable[[Pay, Context, int], Awaitable[None]] | None = None, *, reads_fees: bool = False
) -> AsyncIterator[Incident]:
    """The export has one payment, and a second one was counted twice."""

    @function(
        on=[Pay, Fee] if reads_fees else Pay, emits=Fee, timers=True, tables=["totals", "other"], ordering="partition"
    )
    async def total(event: Any, ctx: Context) -> None:
        if isinstance(event, Pay):
            totals = ctx.table("totals")
            totals.put(event.account, await totals.get(event.account, 0) + incident.factor * len(event.card))
            if extra is not None:
                await extra(event, ctx, incident.factor)

    clock = ManualClock()
    async with Harness(total, clock=clock, allow_dead_letters=True) as harness:
        incident = Incident(harness, total, clock)
        await deliver(harness, Pay())
        await incident.export("export")
        incident.factor = 2
        await deliver(harness, Pay())
        yield incident


def list_cents(output: OutputDifference) -> list[int]:
    return [event["data"]["cents"] for event in (output.sent, output.corrected) if event]


async def test_rows_and_waiting_timers_are_corrected_and_outputs_are_only_listed() -> None:
    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.emit(Fee(cents=factor))
        ctx.schedule(datetime.timedelta(days=1), Fee(cents=10 * factor))

    async with open_incident(charge) as incident:
        (output,) = (await incident.repair()).outputs
        assert list_cents(output) == [2, 1]
        assert await incident.read() == {"ada": 2}
        assert not (await incident.repair()).rows
        incident.harness.start()
        await incident.harness.advance(datetime.timedelta(days=2))
        assert [fee.cents for fee in await incident.harness.emitted(Fee)] == [1, 2, 10, 10]


async def test_a_timer_that_has_fired_too_early_and_a_wrong_expiry_are_named() -> None:
    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.schedule(datetime.timedelta(hours=9 if factor == 1 else 1), Fee(cents=1))
        ctx.table("other").put(pay.account, 1, ttl_s=factor * 86_400)

    async with open_incident(charge) as incident:
        await incident.harness.advance(datetime.timedelta(hours=2))
        report = await incident.repair()
        assert "Timers that have fired too early: 1." in report.warnings[0]
        (row,) = (row for row in report.rows if row.table == "other")
        stored, corrected = (times.parse_time(entry["expires"]) for entry in (row.stored, row.corrected))
        assert stored - corrected == 86_400_000


async def test_the_replaced_rows_are_saved_and_can_be_imported_again(tmp_path: Path) -> None:
    async with open_incident() as incident:
        obstacle = incident.harness.data_dir / kept_exports.DIRECTORY
        obstacle.touch()
        with pytest.raises(errors.UsageError, match="cannot be saved"):
            await incident.repair()
        obstacle.unlink()

        report = await incident.repair()
        (path,) = kept_exports.list_paths(incident.harness.data_dir, "total")
        assert report.export == str(path)
        rows = [line for line in map(json.loads, path.read_text().splitlines()) if "table" in line]
        await import_lines(incident.harness.bus, incident.function, tmp_path, rows)
        assert await incident.read() == {"ada": 3}


async def test_outputs_without_a_commit_are_reported() -> None:
    async with open_incident() as incident:
        assert not (await incident.repair()).warnings
        await incident.harness.bus.publish(
            [create_record(Fee(cents=2), source="/functions/total", clock=incident.clock)]
        )
        assert "are not compared: 1." in " ".join((await incident.repair()).warnings)


async def store_uuid(pay: Pay, ctx: Context, factor: int) -> None:
    ctx.table("other").put(pay.account, uuid.uuid4().hex)


async def store_coin(pay: Pay, ctx: Context, factor: int) -> None:
    ctx.table("other").put(pay.account, random.random() < 0.5)  # noqa: TID251 (the mistake under test)


async def store_time(pay: Pay, ctx: Context, factor: int) -> None:
    ctx.table("other").put(pay.account, ctx.clock.now())


async def count_visits(pay: Pay, ctx: Context, factor: int) -> None:
    other = ctx.table("other")
    other.put(pay.account, await other.get(pay.account, 0) + (not await other.get(f"{pay.account}/seen")))
    other.put(f"{pay.account}/seen", 1, ttl_s=60)


@pytest.mark.parametrize("extra", [store_uuid, store_coin, store_time, count_visits])
async def test_rows_that_cannot_be_reproduced_are_reported_and_left_alone(extra: Any) -> None:
    async with open_incident(extra) as incident:
        await incident.harness.stop()
        for _ in range(2):
            await incident.harness.publish(*(Pay(account=str(number)) for number in range(40)))
            incident.clock.advance(100)
        incident.harness.start()
        await incident.harness.until_idle()
        before = await incident.read("other")
        assert (await incident.repair(force=extra is store_coin)).unreproducible_rows
        assert await incident.read("other") == before
        assert set((await incident.read()).values()) == {2}


async def test_code_with_a_coarse_clock_in_a_library_needs_force() -> None:
    async def store_day(pay: Pay, ctx: Context, factor: int) -> None:
        logging.getLogger(__name__).critical("a log entry reads the clock, but changes no row")
        ctx.table("other").put(pay.account, email.utils.formatdate()[:16])

    async with open_incident(store_day) as incident:
        with pytest.raises(errors.UsageError, match="add --force"):
            await incident.repair()
        assert await incident.read() == {"ada": 3}
        (warning,) = (await incident.repair(force=True)).warnings
        assert f"calls time() at {__file__}:{store_day.__code__.co_firstlineno + 2}." in warning


class Visit(pydantic.BaseModel):
    day: datetime.date = pydantic.Field(default_factory=datetime.date.today)


class Guest(msgspec.Struct):
    visits: list[Visit] = []


def read_day() -> str:
    return str(datetime.date.today())  # noqa: DTZ011 (the mistake under test)


async def do_nothing(pay: Pay, ctx: Context) -> None:
    pass


async def create_model(pay: Pay, ctx: Context) -> None:
    ctx.table("rows").put(pay.account, Visit().day)


async def use_thread(pay: Pay, ctx: Context) -> None:
    ctx.table("rows").put(pay.account, await asyncio.to_thread(read_day))


FIRST_VISIT = Visit()


async def use_constant(pay: Pay, ctx: Context) -> None:
    ctx.table("rows").put(pay.account, FIRST_VISIT.day)


@pytest.mark.parametrize(
    ("handler", "row_type"), [(do_nothing, Guest), (create_model, Any), (use_thread, Any), (use_constant, Any)]
)
def test_a_clock_that_no_profile_sees_is_found_in_the_code_and_the_types(handler: Any, row_type: Any) -> None:
    (description,) = UnstableCalls(function(on=Pay, tables={"rows": row_type})(handler)).descriptions
    assert description.startswith("today() ")


async def test_a_callback_of_the_garbage_collector_is_no_call_of_the_handler() -> None:
    def measure(phase: str, info: dict[str, int]) -> None:  # as Hypothesis and profilers do
        time.perf_counter()

    async def collect(pay: Pay, ctx: Context, factor: int) -> None:
        gc.collect(0)

    with contextlib.ExitStack() as stack:
        gc.callbacks.append(measure)
        stack.callback(gc.callbacks.remove, measure)
        async with open_incident(collect) as incident:
            await incident.repair()
            assert await incident.read() == {"ada": 2}


async def test_a_choice_of_the_module_secrets_needs_force() -> None:
    async def choose(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.table("other").put(pay.account, secrets.choice("ab"))

    async with open_incident(choose) as incident:
        with pytest.raises(errors.UsageError, match="calls a random generator"):
            await incident.repair()


@pytest.mark.parametrize("row_type", [Guest, Visit, list[int]])
async def test_a_changed_row_type_is_rejected_with_the_order_that_works(row_type: Any) -> None:
    async with open_incident() as incident:
        incident.function = dataclasses.replace(incident.function, table_types={"totals": row_type})
        with pytest.raises(errors.UsageError, match="Repair with the old row type"):
            await incident.repair()


async def test_an_idle_window_that_is_due_after_the_last_checkpoint_is_closed() -> None:
    windows = Tumbling(
        name="sums",
        size_s=10,
        grace_s=0,
        idle_s=600,
        initial=0,
        add=operator.add,
        result=lambda window: Fee(cents=window.value),
    )

    @function(on=Pay, emits=Fee, windows=windows)
    async def total(pay: Pay, ctx: Context) -> None:
        if incident.factor == 1:
            await ctx.window(windows).add(pay.account, start_ms, 1)

    clock = ManualClock()
    start_ms = now_ms(clock)
    async with Harness(total, clock=clock) as harness:
        incident = Incident(harness, total, clock)
        await deliver(harness, Pay())
        await incident.export("export")
        incident.factor = 2
        await harness.advance(60)
        await deliver(harness, Pay())
        await harness.advance(3600)
        (output,) = (await incident.repair()).outputs
        assert list_cents(output) == [1, 2]


async def test_a_duplicate_shares_the_dead_letter_of_its_batch_unless_it_was_published_later() -> None:
    @function(on=Fee, tables="totals", batch=Batch(size=10), delivery=EffectivelyOnce(dedupe_s=60))
    async def total(fees: list[Fee], ctx: BatchContext) -> None:
        for index, fee in enumerate(fees):
            totals = ctx[index].table("totals")
            totals.put(fee.account, await totals.get(fee.account, 0) + fee.cents)
            if incident.factor == 2 and fee.cents > 1:
                ctx.fail(index, PermanentError("the bug"))

    clock = ManualClock()
    async with Harness(total, clock=clock, allow_dead_letters=True) as harness:
        incident = Incident(harness, dataclasses.replace(total, batch=Batch(size=2)), clock)
        await deliver(harness, Fee(cents=1))
        await incident.export("export")
        await harness.stop()
        incident.factor = 2
        for event_id, cents in [("twice", 10), ("again", 100), ("other", 1), ("twice", 10)]:
            await harness.publish(Fee(cents=cents), event_id=event_id)
        harness.start()
        await harness.until_idle()
        assert len(await harness.dead_letters(total)) == 2

        incident.factor = 1
        await harness.advance(600)
        await harness.publish(Fee(cents=100), event_id="again")
        for _ in range(4):  # until the ids have expired
            await harness.advance(100)
            await deliver(harness, Fee(cents=0))
        await incident.repair()
        assert await incident.read() == {"ada": 102}, "only the redrive adds the 10"


async def test_an_event_that_succeeded_after_its_dead_letter_is_replayed() -> None:
    async with open_incident() as incident:
        _, record = await incident.harness.records("pay")
        await incident.harness.bus.publish([dead_letters.to_dead_letter(incident.function, record, 1, OSError())])
        await incident.repair()
        assert await incident.read() == {"ada": 2}


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ("import", "would undo `sixfold tables import"),
        ("rewind", "would undo `sixfold rewind"),
        ("repair", "would undo `sixfold tables repair"),
        ("retention", "starts at offset 2, expected 1"),
        ("key", "this code fails for pay:0:1"),
        ("feedback", "sends itself another fee"),
        ("damage", "has changed since it was exported"),
    ],
)
async def test_a_repair_that_would_be_wrong_is_rejected(tmp_path: Path, case: str, reason: str) -> None:
    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.emit(Fee(cents=factor))

    async with open_incident(charge, reads_fees=case == "feedback") as incident:
        bus = incident.harness.bus
        await incident.harness.stop()
        await incident.export("later")
        match case:
            case "import":
                text = (incident.harness.data_dir / "later").read_text()
                await import_lines(bus, incident.function, tmp_path, [text.replace('"value":3', '"value":4')])
            case "rewind":
                offsets = await rewind.read_offsets(bus, incident.function, "latest")
                await rewind.apply(
                    bus, rewind.build_plan(incident.function, rewind.Request("latest", tables="keep"), offsets), CLOCK
                )
            case "repair":
                await incident.repair()
            case "retention":
                await bus.delete_records(TopicPartition("pay", 0), 2)
            case "damage":
                path = incident.harness.data_dir / "export"
                path.write_text(path.read_text().replace('"value":1', '"value":7'))
            case "key":
                incident.harness.keys.rejected.add("alias/cards")
        before = await incident.read()
        with pytest.raises(errors.UsageError, match=reason):
            await incident.repair("later" if case == "repair" else "export")
        assert await incident.read() == before
        assert await pause.read(bus, incident.function.name) is None


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
async def test_a_deleted_changelog_is_built_again_from_an_export(bus: Bus, names: naming.Names, tmp_path: Path) -> None:
    shop = Shop(bus, names, tmp_path)
    async with shop.run():
        await shop.publish(3)
        await shop.wait_for(3, 3)
        await exporting.export(bus, shop.function, tmp_path / "export", CLOCK)
        await shop.publish(2)
        await shop.wait_for(5, 5)
    await bus.delete_topic(changelog_topics.format_topic_name(shop.name, "totals"))
    process = Process(name="repair", data_dir=tmp_path, registry=TypeRegistry(shop.types), bus=bus)
    await session.repair(process, shop.function, tmp_path / "export", apply=True, on_report=print)
    async with shop.run():
        await shop.publish(1)
        await shop.wait_for(6, 6)
    assert await shop.count_timers() == 12


async def test_a_function_of_plain_records_is_repaired() -> None:
    @function(on="payments", emits="fees.*", tables="totals", key_by="account", timers=True)
    async def total(pay: dict[str, Any], ctx: Context) -> None:
        cents = await ctx.table("totals").get(ctx.key, 0) + incident.factor
        ctx.table("totals").put(ctx.key, cents)
        ctx.emit({"cents": cents}, topic=f"fees.{ctx.key}")
        ctx.schedule(datetime.timedelta(days=1), {"cents": 10 * incident.factor}, topic="fees.later")

    clock = ManualClock()
    async with Harness(total, clock=clock) as harness:
        incident = Incident(harness, total, clock)
        await harness.publish({"account": "ada"}, topic="payments")
        await harness.advance(datetime.timedelta(minutes=1))
        await incident.export("export")
        incident.factor = 2
        await harness.publish({"account": "ada"}, topic="payments")
        await harness.advance(datetime.timedelta(minutes=1))
        (output,) = (await incident.repair()).outputs
        assert list_cents(output) == [3, 2]
        assert await incident.read() == {"ada": 2}
        harness.start()
        await harness.advance(datetime.timedelta(days=2))
        assert await harness.emitted("fees.later") == [{"cents": 10}] * 2
