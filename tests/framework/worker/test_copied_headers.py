"""Records whose headers another program has copied from other records, as Kafka Streams does."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from tests.framework.sample_events import batched
from tests.support.waiting import deliver, eventually

from sixfold import Context, Event, PermanentError, Retry, function, outcomes, publisher
from sixfold.bus import NewRecord, TopicSpec, binding, origin, reader
from sixfold.bus.base import Header, Record
from sixfold.cli import output
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation import request_reply
from sixfold.operations.search import tree
from sixfold.testing import Harness, ManualClock
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry


class Payment(Event, topic="payments", key="account", format="json"):
    account: str
    amount: int


class Line(Event, topic="lines", key="account", format="json"):
    account: str
    amount: int


class Booked(Event, topic="booked", key="account", format="json"):
    account: str
    amount: int


class Opened(Event, topic="accounts", type="opened", key="account", format="json"):
    account: str


class Closed(Event, topic="accounts", type="closed", key="account", format="json"):
    account: str


class Structured(Event, topic="structured", key="account", format="cloudevents"):
    account: str
    amount: int


TOPICS = [TopicSpec(name=name, partitions=1) for name in ("lines", "booked", "accounts", "structured")]
OTHER_VALUE = b'{"account":"a","amount":2}'


def encode(event: Event, *, time_s: float = 1, **options: Any) -> NewRecord:
    return publisher.create_record(event, source="/shop", clock=ManualClock(time_s), event_id="first", **options)


def copy(record: NewRecord, *added: Header, **changes: Any) -> NewRecord:
    return msgspec.structs.replace(record, headers=[*record.headers, *added], **changes)


def to_stored(record: NewRecord) -> Record:
    return Record(record.topic, 0, 7, 1000, record.key, record.value, record.headers)


def create_reader(events: list[Any], on: Any = Line, **options: Any) -> AnyFunction:
    async def note(event: Any, ctx: Context) -> None:
        events.append(event)

    return function(on=on, delivery="effectively-once", **options)(note)


PAYMENT = encode(Payment(account="a", amount=1))
LINE = encode(Line(account="a", amount=1))


@pytest.mark.parametrize("in_batches", [False, True])
@pytest.mark.parametrize(
    "record",
    [
        pytest.param(copy(PAYMENT, topic="lines"), id="topic"),
        pytest.param(copy(PAYMENT, topic="lines", value=OTHER_VALUE), id="topic and value"),
        pytest.param(copy(LINE, key=b"b"), id="key"),
        pytest.param(copy(LINE, value=OTHER_VALUE), id="value"),
    ],
)
async def test_each_record_with_copied_headers_is_handled(record: NewRecord, in_batches: bool) -> None:
    events: list[Line] = []
    note = create_reader(events)
    async with Harness(batched(note) if in_batches else note, topics=TOPICS, events=[Payment]) as harness:
        await deliver(harness, record, record, record)
    assert events == [msgspec.json.decode(record.value or b"", type=Line)] * 3


@pytest.mark.parametrize("options", [{}, {"key_by": {Line: "amount"}}], ids=["directly", "key_by"])
async def test_copies_cause_events_with_different_ids(options: dict[str, Any]) -> None:
    @function(on=Line, emits=Booked, **options)
    async def book(line: Line, ctx: Context) -> None:
        ctx.emit(Booked(account=line.account, amount=line.amount))

    events: list[Booked] = []
    async with Harness(book, create_reader(events, Booked), topics=TOPICS) as harness:
        await deliver(harness, *[copy(PAYMENT, topic="lines")] * 3, LINE, LINE)
        outputs = [cloudevents.parse_attributes(record.headers) for record in await harness.records("booked")]
    assert len(events) == 4, "three copies, and one event that was stored twice"
    assert {attributes.correlation_id for attributes in outputs} == {"first"}


async def test_a_function_with_raw_records_gets_copied_headers_but_does_not_trust_them() -> None:
    handled: list[tuple[str, Sequence[Header]]] = []

    async def note(record: Any, ctx: Context) -> None:
        handled.append((ctx.event_id, record.headers))

    raw = dataclasses.replace(function(on=Line, delivery="effectively-once")(note), on=(), raw_topics=("lines",))
    async with Harness(raw, topics=TOPICS) as harness:
        await deliver(harness, *[copy(PAYMENT, topic="lines")] * 2)
    assert len({event_id for event_id, _ in handled}) == 2
    assert [list(headers) for _, headers in handled] == [PAYMENT.headers] * 2


@pytest.mark.parametrize("record", [LINE, copy(PAYMENT, topic="lines")], ids=["original", "copy"])
async def test_an_event_keeps_its_id_in_retries_and_redrives(record: NewRecord) -> None:
    ids: list[str] = []

    @function(on=Line, retry=Retry(attempts_max=3, backoff_s=0.01, mode="topic"))
    async def fail(line: Line, ctx: Context) -> None:
        ids.append(ctx.event_id)
        if len(ids) < 3:
            raise (RuntimeError if len(ids) == 1 else PermanentError)("not yet")

    async with Harness(fail, topics=TOPICS) as harness:
        await deliver(harness, record)
        await harness.advance(1)
        assert len(await harness.dead_letters(fail)) == 1
        (letter,) = await harness.records(fail.dead_letter_topic)
        async with DeadLetters(harness.bus, fail) as letters:
            await letters.redrive(None, rate_per_s=1000)
        await eventually(lambda: len(ids) == 3, "the redriven event is handled")
    assert ids == [ids[0]] * 3
    assert ids[0].startswith(output.record_to_json(letter, TypeRegistry())["id"])


async def test_a_type_that_was_copied_counts_only_for_the_same_value() -> None:
    events: list[Event] = []
    note = create_reader(events, [Opened, Closed])
    closed = encode(Closed(account="a"), topic="old-accounts")
    changed = copy(closed, topic="accounts", value=b'{"account":"b"}')
    async with Harness(note, topics=TOPICS) as harness:
        await deliver(harness, copy(closed, topic="accounts"), changed, copy(changed, ("ce_type", b"opened")))
        (letter,) = await harness.dead_letters(note)
    assert events == [Closed(account="a"), Opened(account="b")]
    assert "one that was copied from another record does not count" in letter.error_message


async def test_a_changed_structured_event_is_read_in_the_form_that_it_has() -> None:
    events: list[Structured] = []
    record = encode(Structured(account="a", amount=1))
    edited = (record.value or b"").replace(b'"amount":1', b'"amount":3')
    async with Harness(create_reader(events, Structured), topics=TOPICS) as harness:
        await deliver(harness, record, copy(record, value=OTHER_VALUE), copy(record, value=edited))
    assert [event.amount for event in events] == [1, 2, 3]


@pytest.mark.parametrize("own_type", [[("ce_type", b"line")], []], ids=["own type", "copied type"])
async def test_an_id_that_another_producer_has_set_still_identifies_duplicates(own_type: list[Header]) -> None:
    events: list[Line] = []
    record = copy(PAYMENT, ("ce_id", b"own"), *own_type, topic="lines", value=OTHER_VALUE)
    async with Harness(create_reader(events), topics=TOPICS) as harness:
        await deliver(harness, record, record)
    assert events == [Line(account="a", amount=2)]


@pytest.mark.parametrize("in_batches", [False, True])
async def test_a_repeated_id_with_other_content_is_a_dead_letter(in_batches: bool) -> None:
    events: list[Line] = []
    note = create_reader(events, [Line, Booked])
    foreign = NewRecord("lines", LINE.value, b"a", [("ce_id", b"1"), ("ce_source", b"/other")])
    async with Harness(batched(note) if in_batches else note, topics=TOPICS) as harness:
        await deliver(harness, foreign, foreign, copy(foreign, value=OTHER_VALUE))
        await harness.stop()
        harness.start()
        await deliver(harness, foreign, copy(foreign, key=b"b"), copy(foreign, topic="booked"))
        counts = harness.worker(note).counters.skips.counts
        letters = await harness.dead_letters(note)
    assert len(events) == 1
    assert counts == {outcomes.DUPLICATE: 2}
    assert ["its own id" in letter.error_message for letter in letters] == [True] * 3


async def test_a_structured_event_that_was_encoded_again_is_a_plain_duplicate() -> None:
    note = create_reader([], Structured)
    records = [
        encode(Structured(account="a", amount=amount), time_s=time_s) for amount, time_s in ((1, 1), (1, 2), (2, 3))
    ]
    async with Harness(note, topics=TOPICS) as harness:
        await deliver(harness, *records)
        assert harness.worker(note).counters.skips.counts == {outcomes.DUPLICATE: 1}
        assert [letter.offset for letter in await harness.dead_letters(note)] == [2]


async def test_a_view_reads_records_with_copied_headers_as_the_type_of_their_topic() -> None:
    events: list[Event] = []
    async with Harness(create_reader([]), topics=TOPICS, events=[Payment]) as harness:
        await deliver(harness, copy(PAYMENT, topic="lines"), copy(PAYMENT, topic="lines", value=OTHER_VALUE))
        await reader.read_once(harness.bus, harness.process.registry, "lines", events.append)
    assert events == [Line(account="a", amount=1), Line(account="a", amount=2)]


def test_a_copy_loses_its_origin_its_reply_address_and_the_description_of_the_old_value() -> None:
    prefix = avro.SchemaIdPrefix(b"", ((avro.HEADER, b"\0\0\0\0\1"),))
    record = encode(Payment(account="a", amount=1), schema_prefix=prefix, headers={"tenant": "acme"})
    own = [(name, b"1") for name in (origin.HEADER, origin.TIME_HEADER, request_reply.HEADER)]
    verified = binding.verify(to_stored(copy(record, *own, topic="lines", value=OTHER_VALUE)))
    assert dict(verified.headers) == {
        "ce_specversion": b"1.0",
        "ce_id": b"lines-0-7-1000",
        "ce_causationid": b"first",
        "ce_correlationid": b"first",
        "tenant": b"acme",
    }


@pytest.mark.parametrize("topic", ["payments", "primary.payments", "eu.primary.payments"])
def test_a_mirrored_record_is_the_same_event(topic: str) -> None:
    record = to_stored(copy(PAYMENT, topic=topic))
    assert binding.verify(record) is record


def test_tail_and_trace_show_a_copy_as_an_event_of_its_own() -> None:
    record = to_stored(copy(PAYMENT, topic="lines", value=b'{"total":1}'))
    shown = output.record_to_json(record, TypeRegistry([Payment]))
    assert (shown["id"], shown["data"]) == ("lines-0-7-1000", {"total": 1})
    node = tree.to_node(record)
    assert (node.ids[0], node.parent_id) == ("lines-0-7-1000", "first")
