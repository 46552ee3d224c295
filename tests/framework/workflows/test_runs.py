"""Runs of workflows on real workers: steps, signals, timers, children, stuck runs and expiry."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import math
from typing import Annotated, Any

import msgspec
import pytest
from tests.support.buses import BusLocation
from tests.support.naming import Names

from sixfold import (
    App,
    ChildError,
    Context,
    Event,
    Field,
    PermanentError,
    Retry,
    Run,
    StepContext,
    function,
    step,
    workflow,
)
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.state.copartitioning import CopartitioningError
from sixfold.telemetry import metrics
from sixfold.testing import Faults, Harness
from sixfold.testing.harness import LIMITS
from sixfold.workflows import inbox, store, transition
from sixfold.workflows.functions import build_functions

DAY_S = 86400


class OrderPlaced(Event, key="customer"):
    order_id: str
    customer: str = "ada"
    cents: int = 5


class OrderApproved(Event):
    order_id: str
    note: str = ""


class OrderClosed(Event, key="order_id"):
    order_id: str
    how: str


class CardIssued(Event):
    card: Annotated[str, Field(encrypted=True)]


class DeclinedError(PermanentError):
    pass


async def read_run(harness: Harness, flow: Any, run_id: str = "1") -> store.StoredRun:
    stored = await store.RunReader(harness.bus, harness.clock, flow.name).read_run(run_id)
    assert stored is not None
    return stored


def get_owner(flow: Any) -> Any:
    _, owner = build_functions(flow)
    return owner


def count_stuck(harness: Harness, flow: Any) -> int:
    worker = harness.worker(get_owner(flow))
    worker.update_gauges()
    (report,) = (count for count in worker.counters.report_counts() if count.metric == metrics.STUCK_RUNS.name)
    return report.count


async def send(harness: Harness, flow: Any, kind: inbox.MessageKind, run_id: str = "1", **fields: Any) -> None:
    await harness.publish(inbox.get_message_class(flow.name)(run_id=run_id, kind=kind, **fields))


@pytest.mark.parametrize(("seed", "cached_runs_max"), [(0, 1000), (1, 0), (2, 2)])
async def test_each_path_of_a_saga_ends_once_in_spite_of_faults(seed: int, cached_runs_max: int) -> None:
    calls: list[tuple[str, str, str]] = []

    def declare_step(name: str) -> Any:
        @step(name=name, retry=Retry(attempts_max=3 if name == "pack" else 1))
        async def call(order: OrderPlaced, ctx: StepContext) -> int:
            calls.append((order.order_id, name, ctx.event_id))
            if name == "charge" and order.cents < 0:
                raise DeclinedError
            if name == "pack" and not ctx.is_last_attempt:
                raise ConnectionError
            return order.cents

        return call

    reserve, release, charge, pack = steps = [*map(declare_step, ("reserve", "release", "charge", "pack"))]

    @workflow(by="order_id", steps=steps, signals=OrderApproved, emits=OrderClosed, raises=DeclinedError, concurrency=2)
    async def fulfil(order: OrderPlaced, run: Run) -> None:
        try:
            await run.step(reserve, order)
            async with asyncio.timeout(3 * DAY_S):
                await run.receive(OrderApproved)
            await asyncio.gather(run.step(charge, order), run.step(pack, order))
            await asyncio.sleep(3600)
            run.emit(OrderClosed(order_id=order.order_id, how="shipped"))
        except (TimeoutError, DeclinedError, asyncio.CancelledError) as error:
            await run.step(release, order)
            run.emit(OrderClosed(order_id=order.order_id, how=type(error).__name__))

    faults = Faults(seed=seed, duplicate=0.2, crash_before_commit=0.1, crash_after_commit=0.1, rebalance=0.05)
    limits = dataclasses.replace(LIMITS, cached_runs_max=cached_runs_max)
    async with Harness(fulfil, faults=faults, limits=limits) as harness:
        await harness.publish(OrderApproved(order_id="early"), OrderApproved(order_id="never started"))
        await harness.until_idle()
        for order_id in ("early", "paid", "paid", "declined", "late", "cancelled"):
            await harness.publish(OrderPlaced(order_id=order_id, cents=-1 if order_id == "declined" else 5))
        await harness.until_idle()
        await harness.publish(OrderApproved(order_id="paid"), OrderApproved(order_id="declined"))
        await send(harness, fulfil, "cancel", "cancelled")
        await harness.advance(4 * DAY_S)

        assert sorted((event.order_id, event.how) for event in await harness.emitted(OrderClosed)) == [
            ("cancelled", "CancelledError"),
            ("declined", "DeclinedError"),
            ("early", "shipped"),
            ("late", "TimeoutError"),
            ("paid", "shipped"),
        ]
        assert len(set(calls)) == len({call[:2] for call in calls}) == len({key for _, _, key in calls})
        for order_id in ("cancelled", "declined", "late"):
            names = [name for called_id, name, _ in calls if called_id == order_id]
            assert "reserve" not in names[names.index("release") :]
        await harness.advance(10 * DAY_S)
        assert await harness.table_rows(get_owner(fulfil), store.TABLE) == {}
        assert {letter.key for letter in await harness.dead_letters(fulfil)} == {b"paid", b"never started"}


async def echo(text: str, ctx: StepContext) -> str:
    return ctx.event_id if text == "key" else text


async def test_children_report_results_errors_and_ids_in_use(bus_location: BusLocation, names: Names) -> None:
    class Requested(Event, topic=names("requested"), key="id", partitions=1):
        id: str

    class Delegated(Event, topic=names("delegated"), key="id", partitions=1):
        id: str

    @workflow(name=names("child"), steps=[echo], raises=DeclinedError)
    async def child(event: Delegated, run: Run) -> str:
        if event.id == "declined":
            raise DeclinedError("no money")
        await asyncio.sleep(math.inf if event.id == "endless" else 0)
        return await run.step(echo, event.id)

    @workflow(name=names("parent"), children=[child], raises=DeclinedError)
    async def parent(event: Requested, run: Run) -> list[str]:
        endless = asyncio.create_task(run.child(child, Delegated(id="endless")))
        results = []
        for child_id in ("good", "good", "declined"):
            try:
                results.append(await run.child(child, Delegated(id=child_id)))
            except (ChildError, DeclinedError) as error:
                results.append(error.error_type if isinstance(error, ChildError) else repr(error))
        endless.cancel()
        return results

    inboxes = [TopicSpec(name=flow.name + inbox.INBOX_SUFFIX, partitions=2) for flow in (parent, child)]
    async with Harness(App("shop", (parent, child)), bus=bus_location.url, topics=inboxes) as harness:
        handle = await harness.client.start(parent, Requested(id="1"))
        assert await handle.result() == ["good", "RunExistsError", "DeclinedError('no money')"]
        assert (await read_run(harness, child, "endless")).info.status == "cancelled"


async def test_each_history_of_an_id_has_its_own_keys_and_leaves_no_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transition, "TAIL_BYTES_MAX", 0)
    monkeypatch.setattr(transition, "ROWS_MAX", 2)

    @workflow(by="order_id", steps=[echo], signals=OrderApproved, emits=OrderClosed, retention=datetime.timedelta(1))
    async def repeat(order: OrderPlaced, run: Run) -> None:
        note = (await run.receive(OrderApproved)).note
        run.emit(OrderClosed(order_id=note, how=await run.step(echo, "key")))
        if order.cents:
            run.again(OrderPlaced(order_id=run.id, cents=order.cents - 1))

    async with Harness(repeat) as harness:
        for correlation_id in ("first", "second"):
            await harness.publish(OrderApproved(order_id="1", note="a"))
            await harness.until_idle()
            await harness.publish(OrderPlaced(order_id="1", cents=2), correlation_id=correlation_id)
            await harness.publish(OrderApproved(order_id="1", note="b"), OrderApproved(order_id="1", note="c"))
            await harness.until_idle()
            info = (await read_run(harness, repeat)).info
            assert (info.status, info.restarts) == ("completed", 2)
            await harness.advance(9 * DAY_S)
            assert await harness.table_rows(get_owner(repeat), store.TABLE) == {}
        events = await harness.emitted(OrderClosed)
        assert sorted(event.order_id for event in events) == [*"aabbcc"]
        assert len({event.how for event in events}) == 6
        records = await harness.records(OrderClosed.__event__.topic)
        assert (
            sorted(dict(record.headers)["ce_correlationid"] or b"" for record in records)
            == [b"first"] * 3 + [b"second"] * 3
        )


@pytest.mark.parametrize("bug", ["exception", "changed step", "large event", "undeclared resource"])
async def test_a_stuck_run_keeps_its_messages_and_continues_when_a_worker_starts(bug: str) -> None:
    bugs = set()

    async def finish(ctx: StepContext) -> None:
        if "undeclared resource" in bugs:
            await ctx.resource(dict)

    @workflow(by="order_id", steps=[echo, finish], signals=OrderApproved, emits=OrderClosed)
    async def collect(order: OrderPlaced, run: Run) -> None:
        await run.step(echo, "new" if "changed step" in bugs else "old")
        first = await run.receive(OrderApproved)
        if "exception" in bugs:
            raise KeyError(first.note)
        run.emit(OrderClosed(order_id=run.id, how=first.note * (2_000_000 if "large event" in bugs else 1)))
        await run.step(finish)
        async with asyncio.timeout(60):  # counts from the fix
            run.emit(OrderClosed(order_id=run.id, how=await run.step(echo, (await run.receive(OrderApproved)).note)))

    async with Harness(collect) as harness:
        await harness.publish(OrderPlaced(order_id="1"))
        await harness.until_idle()
        await harness.stop()
        bugs.add(bug)
        harness.start()
        for note in "ab":
            await harness.publish(OrderApproved(order_id="1", note=note))
            await harness.advance(10 * DAY_S)
        assert (await read_run(harness, collect)).info.status == "stuck"
        assert count_stuck(harness, collect) == 1
        await harness.stop()
        bugs.clear()
        harness.start()
        await harness.until_idle()
        assert [event.how for event in await harness.emitted(OrderClosed)] == ["a", "b"]
        assert count_stuck(harness, collect) == 0


async def test_a_stuck_run_can_be_cancelled_before_its_bug_or_ended_with_its_children() -> None:
    @workflow(by="order_id")
    async def child(event: OrderClosed, run: Run) -> None:
        await asyncio.sleep(math.inf)

    @workflow(by="order_id", steps=[echo], children=[child], signals=OrderApproved)
    async def broken(order: OrderPlaced, run: Run) -> str:
        sleeps = [asyncio.sleep(DAY_S) for _ in range(store.WAITING_COMMANDS_MAX + 1)]
        waits = asyncio.gather(*sleeps, run.child(child, OrderClosed(order_id=run.id, how="")), return_exceptions=True)
        try:
            await run.receive(OrderApproved)
        except asyncio.CancelledError:
            waits.cancel()
            return await run.step(echo, "undone")
        raise KeyError

    async with Harness(broken) as harness:
        for cls in (OrderPlaced, OrderApproved):
            await harness.publish(cls(order_id="1"), cls(order_id="2"))
            await harness.until_idle()
        assert count_stuck(harness, broken) == 2
        await send(harness, broken, "cancel", "1")
        await send(harness, broken, "terminate", "2")
        await harness.until_idle()
        assert msgspec.msgpack.decode((await read_run(harness, broken, "1")).info.result) == "undone"
        for flow, run_id in ((broken, "2"), (child, "1"), (child, "2")):
            assert (await read_run(harness, flow, run_id)).info.status == "cancelled"
        assert count_stuck(harness, broken) == 0
        assert len(await harness.dead_letters(broken)) == 2  # neither run has received its approval
        messages = await harness.emitted(inbox.get_message_class("broken"))
        await harness.advance(2 * DAY_S)
        assert await harness.emitted(inbox.get_message_class("broken")) == messages


@workflow(by="order_id", signals=OrderApproved, emits=OrderClosed)
async def wait_for_note(order: OrderPlaced, run: Run) -> None:
    run.emit(OrderClosed(order_id=run.id, how=(await run.receive(OrderApproved)).note))
    run.emit(OrderClosed(order_id=run.id, how=(await run.receive(OrderApproved)).note))


async def test_invalid_and_repeated_messages_do_not_change_a_run() -> None:
    router, owner = build_functions(wait_for_note)
    async with Harness(wait_for_note, faults=Faults(duplicate=1)) as harness:
        await harness.publish(OrderPlaced(order_id="1"), OrderPlaced(order_id=""))
        await harness.publish(OrderApproved(order_id="1", note="x" * 600_000))
        await harness.until_idle()
        await harness.publish_records(NewRecord(owner.topics[0], b"\xff", b"1"))
        await send(harness, wait_for_note, "signal", data=bytes(600_000))
        await send(harness, wait_for_note, "attempt", history_id="other", number=1, ending="completed")
        await send(harness, wait_for_note, "child", number=1, ending="failed", failure=b"\xc1")
        await send(harness, wait_for_note, "timer", number=1)
        await harness.publish(OrderApproved(order_id="1", note="a"))
        await harness.until_idle()
        assert [entry.kind for entry in (await read_run(harness, wait_for_note)).entries] == ["start", "signal"]
        assert len(await harness.dead_letters(router)) == len(await harness.dead_letters(owner)) == 4


async def test_the_encrypted_field_of_an_emitted_event_is_stored_nowhere_as_plaintext() -> None:
    @workflow(by="order_id", emits=CardIssued)
    async def issue(order: OrderPlaced, run: Run) -> None:
        run.emit(CardIssued(card="4111-1111"))

    async with Harness(issue) as harness:
        await harness.publish(OrderPlaced(order_id="1"))
        await harness.until_idle()
        assert await harness.emitted(CardIssued) == [CardIssued(card="4111-1111")]
        records = [await harness.records(topic) for topic in get_owner(issue).output_topics]
        assert "4111-1111" not in repr((records, await harness.table_rows(get_owner(issue), store.TABLE)))


async def test_a_function_with_time_order_gets_the_events_of_runs() -> None:
    notes = []

    @function(ordering="time")
    async def note(event: OrderClosed, ctx: Context) -> None:
        notes.append(event.how)

    async with Harness(wait_for_note, note) as harness:
        await harness.publish(OrderPlaced(order_id="1"), OrderApproved(order_id="1", note="a"))
        await harness.advance(10)
        assert notes == ["a"]


async def test_the_owner_stops_if_its_inbox_has_another_number_of_partitions() -> None:
    (topic,) = get_owner(wait_for_note).topics
    async with Harness(wait_for_note) as harness:
        await harness.publish(OrderPlaced(order_id="1"))
        await harness.until_idle()
        await harness.stop()
        await harness.bus.delete_topic(topic)
        await harness.bus.create_topics([TopicSpec(name=topic, partitions=7)])
        harness.start()
        with pytest.raises(CopartitioningError, match="has 7 partitions, but had 6"):
            await harness.until_idle()
