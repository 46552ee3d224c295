"""Each record is handled, is a dead letter, or is left out for a declared reason; and the counts say which."""

import dataclasses
import decimal
import functools
import json
from typing import Any, Literal
from unittest import mock

import msgspec
import pytest
from tests.support.letters import read_counts
from tests.support.waiting import QUICK_DISCOVERY, wait_until_equal

from sixfold import Batch, Context, Event, Retry, TemporaryError, Tumbling, function, outcomes
from sixfold.bus.base import Cleanup, NewRecord, TopicSpec
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import DeclarationError
from sixfold.gateway.function_status import summarize_reports
from sixfold.state import deduplication
from sixfold.telemetry.outcome_counts import OutcomeCounts
from sixfold.telemetry.skipped_records import TYPES_MAX
from sixfold.testing import Harness
from sixfold.worker.failures.dead_letters import DeadLetters

COMPACTED = TopicSpec(name="out", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
ONE_PARTITION = TopicSpec(name="in", partitions=1)
both_loops = pytest.mark.parametrize("is_batch", [False, True], ids=["single", "batch"])


def declare(handle: Any, hint: Any = dict, *, is_batch: bool = False, **options: Any) -> AnyFunction:
    """Returns a function on the topic `in` that calls `handle` with each value and its context."""

    async def take_one(value: Any, ctx: Any) -> None:
        await handle(value, ctx)

    async def take_all(value: Any, ctx: Any) -> None:
        for index, item in enumerate(value):
            await handle(item, ctx[index])

    handler = take_all if is_batch else take_one
    handler.__annotations__["value"] = list[hint] if is_batch else hint
    return function(**{"name": "job", "on": "in", **options}, batch=Batch(window_s=0) if is_batch else None)(handler)


def to_record(key: str | None, value: Any, **headers: str) -> NewRecord:
    encoded = None if value is None else json.dumps(value).encode()
    return NewRecord("in", encoded, key and key.encode(), [(name, text.encode()) for name, text in headers.items()])


async def deliver(harness: Harness, *records: NewRecord) -> None:
    await harness.publish_records(*records)
    await harness.until_idle()


async def redrive(harness: Harness, declared: AnyFunction, **options: Any) -> None:
    async with DeadLetters(harness.bus, declared) as letters:
        await letters.redrive(None, **options)

    async def read_lag() -> int:
        return sum((await harness.bus.lag(declared.name, [declared.retry_topic])).values())

    await wait_until_equal(read_lag, 0)
    await harness.until_idle()


async def ignore(value: Any, ctx: Any) -> None:
    pass


async def add_up(payment: Any, ctx: Any) -> None:
    totals = ctx.table("totals")
    if payment is None:
        totals.delete(ctx.key)
    else:
        totals.put(payment["tenant"], await totals.get(payment["tenant"], 0) + payment["cents"])


def pay(tenant: str, cents: int = 1, **headers: str) -> NewRecord:
    return to_record(tenant, {"tenant": tenant, "cents": cents}, **headers)


@dataclasses.dataclass
class Euros:
    currency: Literal["EUR"]


@dataclasses.dataclass
class Kroner:
    currency: Literal["NOK"]


class EuroEvent(Event, topic="in", format="json"):
    currency: Literal["EUR"]


@both_loops
@pytest.mark.parametrize("hint", [Euros, EuroEvent])
async def test_the_literal_of_a_single_class_validates(hint: Any, is_batch: bool) -> None:
    job = declare(ignore, hint, is_batch=is_batch)
    async with Harness(job) as harness:
        await deliver(harness, to_record("a", {"currency": "USD"}), to_record("a", {"currency": "EUR"}))
        (letter,) = await harness.dead_letters(job)
        assert "currency" in letter.error_message
        assert read_counts(harness, job) == OutcomeCounts(read=2, handled=1, dead_letters=1)


async def test_other_types_are_counted_by_a_limited_number_of_names() -> None:
    job = declare(ignore, Euros | Kroner)
    async with Harness(job, topics=[ONE_PARTITION]) as harness:
        await deliver(harness, *(to_record("a", {"currency": name}) for name in ["USD", *map(str, range(200)), "USD"]))
        counts = read_counts(harness, job)
        assert summarize_reports([harness.worker(job).counters.report()])[0] == "skipping"
        await deliver(harness, to_record("a", {"currency": "NOK"}))
        assert summarize_reports([harness.worker(job).counters.report()])[0] == "ok"
    assert counts.skipped == {"other_type": 202}
    assert counts.skipped_types["USD"] == 2
    assert len(counts.skipped_types) == TYPES_MAX + 1
    *rows, total = counts.list_rows()
    assert sum(row.records for row in rows) == total.records == 202


async def test_a_record_counts_once_however_often_it_returns_through_the_retry_topic() -> None:
    async def fail_twice(value: Any, ctx: Any) -> None:
        if ctx.attempt < 3:
            raise TemporaryError

    job = declare(fail_twice, retry=Retry(mode="topic"))
    async with Harness(job) as harness:
        await deliver(harness, pay("a"))
        await harness.advance(60)
        assert read_counts(harness, job) == OutcomeCounts(read=1, handled=1)


@both_loops
@pytest.mark.parametrize(("source", "is_copy"), [("/shop", False), ("/functions/upstream", True)])
async def test_an_id_with_other_content_is_a_copy_only_if_it_is_derived(
    source: str, is_copy: bool, is_batch: bool
) -> None:
    job = declare(add_up, tables="totals", is_batch=is_batch)
    async with Harness(job, limits=QUICK_DISCOVERY) as harness:
        await deliver(harness, *(pay("a", cents, ce_id="1", ce_source=source) for cents in (100, 100, 50)))
        assert await harness.table(job, "totals") == {"a": 100}
        assert len(await harness.dead_letters(job)) == (not is_copy)
        await redrive(harness, job, out_of_order=True)
        assert await harness.table(job, "totals") == {"a": 100 if is_copy else 150}


@pytest.mark.parametrize("attribute", ["type", "subject"])
@pytest.mark.parametrize("is_structured", [False, True], ids=["binary", "structured"])
async def test_an_id_with_another_type_or_subject_is_no_copy(attribute: str, is_structured: bool) -> None:
    def encode(text: str) -> NewRecord:
        attributes = {"specversion": "1.0", "id": "1", "source": "/shop", "type": "paid", attribute: text}
        if is_structured:
            return to_record("a", attributes | {"data": {}})
        return to_record("a", {}, **{f"ce_{name}": value for name, value in attributes.items()})

    job = declare(ignore, tables="totals")
    async with Harness(job) as harness:
        await deliver(harness, *map(encode, ["paid", "paid", "refunded"]))
        assert len(await harness.dead_letters(job)) == 1
        assert read_counts(harness, job).skipped == {"duplicate": 1}


async def test_a_copy_is_known_by_the_digests_of_the_first_version() -> None:
    compute_first = functools.partial(deduplication.compute_all_digests, has_attributes=False)
    record = pay("a", ce_id="1", ce_source="/shop", ce_type="paid")
    job = declare(add_up, tables="totals")
    async with Harness(job) as harness:
        with mock.patch.object(deduplication, "compute_all_digests", compute_first):
            await deliver(harness, record)
        await deliver(harness, record)
        assert read_counts(harness, job).skipped == {"duplicate": 1}


@dataclasses.dataclass
class Price:
    amount: decimal.Decimal
    currency: str = "EUR"
    coupon: str | None = None


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        ({"amount": [{"numeric": [">", 100]}]}, {"amount": "250.00"}, {"amount": "2.50"}),
        ({"currency": ["EUR"]}, {"amount": 1}, {"currency": "NOK"}),
        ({"coupon": [{"exists": True}]}, {"amount": 1, "coupon": "c"}, {"amount": 1}),
        ({"coupon": [{"exists": False}]}, {"amount": 1}, {"amount": 1, "coupon": "c"}),
    ],
)
async def test_a_filter_sees_the_fields_of_a_model_and_hides_no_broken_record(
    pattern: dict[str, Any], matching: dict[str, Any], other: dict[str, Any]
) -> None:
    job = declare(ignore, Price, filter={"value": pattern})
    async with Harness(job) as harness:
        await deliver(harness, to_record("a", matching), to_record("a", other), NewRecord("in", b'{"amount":', b"a"))
        assert len(await harness.dead_letters(job)) == 1
        counts = read_counts(harness, job)
    assert (counts.handled, counts.skipped) == (1, {"filter": 1})


async def test_a_record_has_another_type_only_if_no_literal_names_a_declared_one() -> None:
    created = dataclasses.make_dataclass("Created", [("version", Literal[1]), ("type", Literal["created"])])
    deleted = dataclasses.make_dataclass("Deleted", [("version", Literal[2]), ("type", Literal["deleted"])])
    job = declare(ignore, created | deleted)
    async with Harness(job) as harness:
        await deliver(harness, *(to_record("a", {"version": 3, "type": name}) for name in ("created", "moved")))
        assert len(await harness.dead_letters(job)) == 1


@both_loops
@pytest.mark.parametrize("options", [{}, {"filter": {"value": {"cents": [1]}}}], ids=["all", "filter"])
async def test_a_deletion_is_a_dead_letter_until_a_handler_with_tables_takes_it(
    options: dict[str, Any], is_batch: bool, tmp_path: Any
) -> None:
    job = declare(add_up, tables="totals", is_batch=is_batch, **options)
    async with Harness(job, data_dir=tmp_path, limits=QUICK_DISCOVERY) as harness:
        await deliver(harness, pay("a"), to_record("a", None), pay("b"))
        (letter,) = await harness.dead_letters(job)
        assert "| None" in letter.error_message
    cured = declare(add_up, dict | None, tables="totals", is_batch=is_batch, **options)
    async with Harness(cured, data_dir=tmp_path, limits=QUICK_DISCOVERY) as harness:
        await redrive(harness, cured)
        assert await harness.table(cured, "totals") == {"b": 1}


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({}, "tombstone"),
        ({"windows": Tumbling(name="days", size_s=1, grace_s=1, initial=0, add=max)}, "tombstone"),
        ({"tables": "totals", "filter": {"key": ["b"], "value": {"cents": [1]}}}, "filter"),
        ({"tables": "totals", "filter": {"$or": [{"key": ["b"]}, {"partition": [99]}]}}, "filter"),
    ],
)
async def test_a_deletion_is_left_out_without_tables_or_by_a_filter(options: dict[str, Any], reason: str) -> None:
    job = declare(ignore, **options)
    async with Harness(job) as harness:
        await deliver(harness, to_record("a", None))
        assert read_counts(harness, job) == OutcomeCounts(read=1, skipped={reason: 1})


async def test_a_failed_record_of_a_handler_that_takes_deletions_is_a_dead_letter() -> None:
    job = declare(add_up, dict | None, tables="totals")
    async with Harness(job, topics=[ONE_PARTITION]) as harness:
        await deliver(harness, NewRecord("in", b"{", b"a"), pay("b"))
        assert len(await harness.dead_letters(job)) == 1
        assert await harness.table(job, "totals") == {"b": 1}


class Copy(Event, topic="out", key="id", format="json"):
    id: str


@both_loops
@pytest.mark.parametrize("is_typed", [False, True], ids=["plain", "typed"])
@pytest.mark.parametrize("restarts", [False, True], ids=["seen", "from the log"])
@pytest.mark.parametrize("field", ["id", "owner"])
@pytest.mark.parametrize("emits", ["out", "ou*"])
async def test_a_deletion_reaches_only_a_compacted_output_with_the_same_keys(
    emits: str, field: str, restarts: bool, is_typed: bool, is_batch: bool
) -> None:
    async def copy(account: dict[str, str], ctx: Any) -> None:
        ctx.emit(Copy(id=account[field])) if is_typed else ctx.emit(account, topic="out", key=account[field])

    job = declare(copy, emits=Copy if is_typed else emits, delivery="at-least-once", is_batch=is_batch)
    records = [to_record(key, {"id": key, "owner": "9"}) for key in "12"]
    async with Harness(job, topics=[ONE_PARTITION, COMPACTED]) as harness:
        if restarts:
            await deliver(harness, *records)
            await harness.stop()
            harness.start()
        await deliver(harness, *([] if restarts else records), to_record("1", None), records[1])
        written = [(record.key, record.value is not None) for record in await harness.records("out")]
        counts = read_counts(harness, job)
    if field == "id":
        assert written == [(b"1", True), (b"2", True), (b"1", False), (b"2", True)]
        assert counts == OutcomeCounts(read=4, handled=4)
    else:
        assert written == [(b"9", True)] * 3
        assert counts == OutcomeCounts(read=4, handled=3, skipped={"tombstone": 1})


@both_loops
async def test_a_deletion_is_a_dead_letter_while_the_keys_of_a_compacted_output_are_unknown(is_batch: bool) -> None:
    job = declare(ignore, emits="out", delivery="at-least-once", is_batch=is_batch)
    async with Harness(job, topics=[COMPACTED]) as harness:
        await harness.publish_records(NewRecord("out", b"{}", b"1"))
        await deliver(harness, to_record("1", None))
        (letter,) = await harness.dead_letters(job)
        assert "| None" in letter.error_message
        assert len(await harness.records("out")) == 1


@pytest.mark.parametrize("restarts", [False, True], ids=["seen", "from the log"])
@pytest.mark.parametrize(
    ("options", "second_id"),
    [({}, "other"), ({"key_by": "id"}, "2"), ({"timers": True}, "2")],
    ids=["mixed keys", "key_by", "timers"],
)
async def test_a_deletion_that_cannot_be_forwarded_safely_is_a_dead_letter(
    options: dict[str, Any], second_id: str, restarts: bool
) -> None:
    async def copy(account: dict[str, str], ctx: Any) -> None:
        ctx.emit(account, key=account["id"])

    job = declare(copy, emits="out", **options)
    async with Harness(job, topics=[ONE_PARTITION, COMPACTED]) as harness:
        await deliver(harness, to_record("1", {"id": "1"}), to_record("2", {"id": second_id}))
        if restarts:
            await harness.stop()
            harness.start()
        await deliver(harness, to_record("1", None))
        (letter,) = await harness.dead_letters(job)
        assert "| None" in letter.error_message


BAD_KEYS = {
    "none": (to_record(None, {"tenant": "a", "cents": 1}), {}),
    "other": (to_record("a", {"tenant": "A", "cents": 1}), {}),
    "not text": (msgspec.structs.replace(pay("a"), key=b"\xff"), {}),
    "null for key_by": (to_record("a", {"tenant": None, "cents": 1}), {"key_by": "tenant"}),
    "missing for key_by": (to_record("a", {"cents": 1}), {"key_by": "tenant"}),
}


@pytest.mark.parametrize(
    ("kind", "is_batch"),
    [(kind, False) for kind in BAD_KEYS] + [(kind, True) for kind in BAD_KEYS if "key_by" not in kind],
)
async def test_only_a_long_row_of_bad_keys_stops_a_function(kind: str, is_batch: bool) -> None:
    bad, options = BAD_KEYS[kind]

    async def count(payment: Any, ctx: Any) -> None:
        await add_up(payment | {"tenant": str(payment["tenant"])}, ctx)

    job = declare(count, tables="totals", is_batch=is_batch, **options)
    almost_too_many = [bad] * (outcomes.BAD_KEYS_MAX - 1)
    async with Harness(job) as harness:
        await deliver(harness, bad, pay("a"), pay("b"))
        await deliver(harness, pay("a"))
        await deliver(harness, *almost_too_many)
        await deliver(harness, pay("a"))
        assert await harness.table(job, "totals") == {"a": 3, "b": 1}
        assert len(await harness.dead_letters(job)) == outcomes.BAD_KEYS_MAX
        with pytest.raises(DeclarationError, match="100 records in a row"):
            await deliver(harness, *almost_too_many, bad)
        await harness.dead_letters(job)


async def test_a_record_without_a_key_does_not_stop_the_function_before_one_with_state() -> None:
    @function(on="in", emits="middle")
    async def forward(payment: dict[str, Any], ctx: Context) -> None:
        ctx.emit(payment, key=payment["tenant"])

    job = declare(add_up, on="middle", tables="totals")
    async with Harness(forward, job) as harness:
        await deliver(harness, BAD_KEYS["none"][0], BAD_KEYS["other"][0], pay("a"))
        assert await harness.table(job, "totals") == {"a": 1}
        assert ['ordering="time"' in letter.error_message for letter in await harness.dead_letters(forward)] == [
            True
        ] * 2


async def test_a_join_starts_with_a_record_without_a_key_but_not_with_a_topic_of_them() -> None:
    keyless, _ = BAD_KEYS["none"]
    job = declare(add_up, on=["in", "refunds"], tables="totals")
    async with Harness(job) as harness:
        await harness.stop()
        await harness.publish_records(keyless, pay("a"))
        harness.start()
        await harness.until_idle()
        assert (len(await harness.dead_letters(job)), await harness.table(job, "totals")) == (1, {"a": 1})
    async with Harness(job) as harness:
        await harness.stop()
        await harness.publish_records(*[keyless] * outcomes.BAD_KEYS_MAX)
        harness.start()
        with pytest.raises(DeclarationError, match="key_by="):
            await harness.until_idle()
        assert await harness.dead_letters(job) == []
