"""Calling a function directly or through the bus."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import json
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any

import pytest
from tests.framework.sample_events import Bill, Order, batched
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import deliver, eventually

from sixfold import App, Batch, BatchContext, Context, Event, Field, PermanentError, Retry, TemporaryError, function
from sixfold.bus import reader
from sixfold.bus.base import BusUnavailableError, Consumer, Record
from sixfold.client.async_client import Client, RequestFailedError, RequestTimeoutError
from sixfold.errors import UsageError
from sixfold.invocation.plain_outputs import UndeclaredEmitError
from sixfold.machine.clock import SystemClock
from sixfold.operations.replay.invoke import invoke, invoke_from
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold_events.errors import EventDataError
from sixfold_events.formats import avro
from sixfold_events.records.cloudevents import parse_attributes
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import RequestFailed


class Bought(Event, topic="invoking.bought", key="who"):
    who: str
    cents: int


class Returned(Event, topic="invoking.bought", key="who"):
    who: str


class Thanked(Event, topic="invoking.thanked", key="who"):
    who: str
    total_cents: int


@function(on=Bought, emits=[Thanked], name="thank", tables=["totals"])
async def thank(event: Bought, ctx: Context) -> dict[str, int]:
    totals = ctx.table("totals")
    total = await totals.get(event.who, 0) + event.cents
    totals.put(event.who, total)
    ctx.emit(Thanked(who=event.who, total_cents=total))
    return {"total": total}


@function(on=[Bought, Returned], name="either")
def either(event: Event, ctx: Context) -> str:
    return type(event).__name__


def create_offline_process() -> Process:
    return Process(name="offline", data_dir=Path("/nonexistent"), registry=TypeRegistry([Bought, Returned, Thanked]))


async def test_invoke_returns_the_result_the_outputs_and_the_rows() -> None:
    invocation = await invoke(thank, '{"who": "ada", "cents": 250}', process=create_offline_process())
    assert (invocation.result, invocation.verdict, invocation.tables) == (
        {"total": 250},
        "ack",
        {"totals": {"ada": 250}},
    )
    (output,) = invocation.outputs
    assert (output["data"], output["source"]) == ({"who": "ada", "total_cents": 250}, "/functions/thank")
    assert (output["partitionkey"], output["causationid"]) == ("ada", invocation.event_id)
    with pytest.raises(UsageError, match="needs a bus"):
        await invoke(thank, Bought(who="ada", cents=1), process=create_offline_process(), emit=True)


async def test_the_ids_of_outputs_depend_on_the_source_and_the_id_of_the_event() -> None:
    output_ids = []
    for source, event_id in (("/a", "1"), ("/a", "1"), ("/b", "1"), ("/a/b", "1"), ("/a", "b/1")):
        data = {"who": "ada", "cents": 5}
        event = {"specversion": "1.0", "type": "bought", "id": event_id, "source": source, "data": data}
        invocation = await invoke(thank, json.dumps(event), process=create_offline_process())
        output_ids.append(invocation.outputs[0]["id"])
    assert output_ids[0] == output_ids[1]
    assert len(set(output_ids)) == 4


@pytest.mark.parametrize(
    ("data", "expected_message"),
    [
        ("[]", "expected a JSON object"),
        ('{"who": "ada", "cents": 1, "cent": 1}', "field cent: .*did you mean cents"),
        ('{"who": "ada", "cents": 99999999999999999999}', "does not fit|expected int"),
        ('{"specversion": "1.0", "type": "bought", "data_base64": "?"}', "not an Avro body in base64"),
        ('{"specversion": "1.0", "type": "bought", "data_base64": "é"}', "field data_base64: not an Avro body"),
    ],
)
async def test_invalid_json_is_reported_with_its_field(data: str, expected_message: str) -> None:
    with pytest.raises(EventDataError, match=expected_message):
        await invoke(thank, data, process=create_offline_process())


class Charged(Event):
    card: Annotated[str, Field(encrypted=True)]


@function(on=Charged, emits=[Thanked])
def charge(event: Charged, ctx: Context) -> list[str]:
    ctx.emit(Thanked(who="ada", total_cents=1), headers={"binary": b"\xff"})
    return [event.card, threading.current_thread().name.partition("_")[0]]


async def test_invoke_takes_encrypted_fields_shows_binary_headers_and_has_its_own_threads() -> None:
    """A handler that hangs must not keep one of the threads that the rest of the gateway needs."""
    invocation = await invoke(charge, {"card": "4111"}, process=create_offline_process())
    assert (invocation.result, invocation.outputs[0]["binary"]) == (["4111", "dry-run"], "\\xff")


async def test_the_event_type_is_taken_from_the_envelope_or_the_caller() -> None:
    plain: dict[str, Any] = {"who": "ada"}
    envelope = {"specversion": "1.0", "id": "e-1", "source": "/x", "type": "returned", "data": plain}
    invocation = await invoke(either, envelope, process=create_offline_process())
    assert (invocation.result, invocation.event_id) == ("Returned", "e-1")
    assert (await invoke(either, plain, process=create_offline_process(), event_type="returned")).result == "Returned"
    body = base64.b64encode(avro.codec(Bought).encode(Bought(who="ada", cents=1))).decode()
    binary = {"specversion": "1.0", "type": "bought", "data_base64": body}
    assert (await invoke(either, binary, process=create_offline_process())).result == "Bought"
    with pytest.raises(UsageError, match="select one with --type: bought, returned"):
        await invoke(either, plain, process=create_offline_process())
    with pytest.raises(UsageError, match="does not consume thanked"):
        await invoke(either, plain, process=create_offline_process(), event_type="thanked")


@pytest.mark.parametrize(
    ("error", "verdict"),
    [
        (TemporaryError("later"), "retry"),
        (PermanentError("never"), "dead_letter"),
        (UndeclaredEmitError("add it to emits="), "halt"),
    ],
)
async def test_an_error_has_the_format_of_lambda_and_the_verdict_of_a_worker(error: Exception, verdict: str) -> None:
    @function(on=Bought, name="failing")
    async def failing(event: Bought, ctx: Context) -> None:
        raise error

    invocation = await invoke(failing, Bought(who="ada", cents=1), process=create_offline_process())
    assert invocation.error is not None
    assert (invocation.error.errorType, invocation.error.errorMessage) == (type(error).__name__, str(error))
    assert "raise error" in invocation.error.stackTrace[-1]
    assert (invocation.verdict, invocation.outputs) == (verdict, [])


async def test_invoke_enforces_the_time_limit() -> None:
    @function(on=Bought, name="sleepy", timeout_s=0.02)
    async def sleepy(event: Bought, ctx: Context) -> None:
        await asyncio.Event().wait()

    process = create_offline_process()
    process.clock = SystemClock()
    invocation = await invoke(sleepy, Bought(who="ada", cents=1), process=process)
    assert invocation.error is not None
    assert invocation.error.errorType == "AttemptTimeoutError"


async def test_invoke_handles_stored_records_like_a_worker_without_effects() -> None:
    async with Harness(thank) as harness:
        await deliver(harness, Bought(who="ada", cents=100), Bought(who="ada", cents=20))
        first, second = await harness.records("invoking.bought")
        committed = await harness.bus.committed("thank")
        real = [parse_attributes(record.headers).id for record in await harness.records("invoking.thanked")]
        invocations = await invoke_from(thank, [first, second], process=harness.process)
        assert [invocation.position for invocation in invocations] == [
            f"invoking.bought:{first.partition}:{n}" for n in (0, 1)
        ]
        assert [invocation.outputs[0]["id"] for invocation in invocations] == real
        assert [invocation.event_id for invocation in invocations] == [
            parse_attributes(invocation.headers).id for invocation in (first, second)
        ]
        assert [invocation.tables["totals"]["ada"] for invocation in invocations] == [220, 240], (
            "rows begin as stored, then add up"
        )
        assert len(await harness.records("invoking.thanked")) == 2
        assert await harness.table(thank, "totals") == {"ada": 120}
        assert await harness.bus.committed("thank") == committed
        assert (await invoke_from(thank, [first], process=harness.process, emit=True))[0].emitted
        assert len(await harness.records("invoking.thanked")) == 3


async def test_invoke_applies_key_by_to_a_record_of_the_input_topic() -> None:
    large = {"value": {"cents": [100]}}

    @function(on=Bought, key_by={Bought: "cents"}, tables="counts", emits=Thanked, filter=large)
    async def count(bought: Bought, ctx: Context) -> None:
        counts = ctx.table("counts", int)
        counts.put(str(bought.cents), await counts.get(str(bought.cents), 0) + 1)
        ctx.emit(Thanked(who=bought.who, total_cents=bought.cents))

    async with Harness(count, events=[Returned]) as harness:
        await deliver(harness, Bought(who="ada", cents=100), Bought(who="ada", cents=1), Returned(who="ada"))
        records = await harness.records("invoking.bought")
        (emitted,) = await harness.records("invoking.thanked")
        handled, filtered, other = await invoke_from(count, records, process=harness.process)
    assert handled.position == f"invoking.bought:{records[0].partition}:0"
    assert handled.tables["counts"] == {"100": 2}
    assert handled.outputs[0]["id"] == parse_attributes(emitted.headers).id
    assert filtered.skipped
    assert other.skipped


async def test_invoke_passes_records_to_a_batch_function_as_one_batch() -> None:
    @function(on=Bought, emits=[Thanked], batch=Batch(size=10), delivery="at-least-once")
    async def both(events: list[Bought], ctx: BatchContext) -> int:
        ctx[0].emit(Thanked(who="a", total_cents=1))
        ctx.fail(1, PermanentError("no"))
        return len(events)

    async with Harness(both, events=[Returned], allow_dead_letters=True) as harness:
        await deliver(harness, Bought(who="a", cents=1), Returned(who="a"), Bought(who="a", cents=-1))
        invocations = await invoke_from(both, await harness.records("invoking.bought"), process=harness.process)
        summaries = [
            (invocation.result, invocation.skipped, invocation.verdict, len(invocation.outputs))
            for invocation in invocations
        ]
        assert summaries == [(2, False, "ack", 1), (None, True, "ack", 0), (None, False, "dead_letter", 0)]
        with pytest.raises(UsageError, match=r"does not consume topic invoking.thanked; it consumes invoking.bought"):
            await invoke_from(both, await harness.records("invoking.thanked"), process=harness.process)


@function(on=Order, replies=Bill, retry=Retry(attempts_max=3, backoff_s=0.001), ordering="key", concurrency=4)
async def double(order: Order, ctx: Context) -> Bill | None:
    if order.number < 0:
        raise PermanentError("a negative number")
    if order.number == 3 and ctx.attempt < 3:
        raise TemporaryError("not yet")
    return None if order.number == 13 else Bill(number=order.number * 2)


def create_client(harness: Harness) -> Client:
    return Client(harness.bus, harness.process.registry, clock=harness.clock)


async def test_each_client_gets_the_reply_to_its_own_request() -> None:
    async with Harness(double, events=[RequestFailed]) as harness:
        await deliver(harness, Order(number=1))
        assert await harness.records("system.replies") == [], "an event that is no request has no reply"
        async with create_client(harness) as first, create_client(harness) as second:
            requests = [
                client.request(Order(number=n), timeout_s=HANG_TIMEOUT_S)
                for n in range(12)
                for client in (first, second)
            ]
            replies = asyncio.gather(*requests)
            while not replies.done():
                await harness.until_idle()
            assert await replies == [Bill(number=2 * n) for n in range(12) for _ in (first, second)]
        assert await harness.emitted(Bill) == [], "replies go to the caller, not to the type's own topic"


async def test_a_failed_request_raises_immediately_and_one_without_a_reply_times_out() -> None:
    async with Harness(double, events=[RequestFailed]) as harness, create_client(harness) as client:
        with pytest.raises(RequestFailedError, match="double failed: PermanentError: a negative number"):
            await client.request(Order(number=-1), timeout_s=20)
        with pytest.raises(RequestTimeoutError, match="may still be handled"):
            await client.request(Order(number=13), timeout_s=0.3)
        assert len(await harness.dead_letters(double)) == 1


async def test_an_undeclared_reply_stops_the_function() -> None:
    async with Harness(dataclasses.replace(double, replies=(Order,)), events=[RequestFailed, Bill]) as harness:
        await harness.publish(Order(number=1))
        with pytest.raises(UndeclaredEmitError, match="add it to replies="):
            await harness.until_idle()


async def test_a_batch_function_replies_to_each_record() -> None:
    @function(on=Order, replies=Bill)
    async def echo(order: Order, ctx: Context) -> None:
        ctx.reply(Bill(number=order.number))

    async with Harness(batched(echo)) as harness, create_client(harness) as client:
        replies = await asyncio.gather(*(client.request(Order(number=n), timeout_s=HANG_TIMEOUT_S) for n in range(5)))
        assert replies == [Bill(number=n) for n in range(5)]


async def test_a_reply_that_is_stored_while_the_client_reconnects_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    follow = reader.follow

    async def fail_once(consumer: Consumer) -> AsyncIterator[list[Record]]:
        monkeypatch.setattr(reader, "follow", follow)
        await eventually(lambda: harness.records("system.replies"), "the reply is stored")
        yield []
        raise BusUnavailableError("the connection is lost")

    monkeypatch.setattr("sixfold.client.async_client.RETRY_DELAY_S", 0.0)
    async with Harness(double, events=[RequestFailed]) as harness:
        monkeypatch.setattr(reader, "follow", fail_once)
        async with create_client(harness) as client:
            assert await client.request(Order(number=1), timeout_s=HANG_TIMEOUT_S) == Bill(number=2)


async def test_an_app_provides_a_client(tmp_path: Path) -> None:
    app = App("doubling", functions=(double,))
    async with Harness(double, events=[RequestFailed], data_dir=tmp_path) as harness:
        async with app.client(data_dir=tmp_path) as client:
            assert await client.request(Order(number=21), timeout_s=HANG_TIMEOUT_S) == Bill(number=42)
            await client.publish(Order(number=1))
        assert await app.request(Order(number=4), 20, data_dir=tmp_path) == Bill(number=8)
        await harness.until_idle()
