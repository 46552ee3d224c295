"""Filters, start positions and declarations of functions."""

from __future__ import annotations

import dataclasses
import datetime
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pytest
from tests.framework.sample_events import ONE, create_record, recording_function
from tests.support.waiting import deliver, eventually

from sixfold import (
    Batch,
    Breaker,
    Context,
    EffectivelyOnce,
    Event,
    Field,
    Retry,
    TableSpec,
    TemporaryError,
    Tombstone,
    function,
)
from sixfold.bus import EARLIEST, LATEST, NewRecord, TopicPartition, TopicSpec, offset_metadata
from sixfold.bus.base import Start
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.testing import LIMITS, Harness


class Order(Event, topic="shop.orders", key="number"):
    number: int
    country: str = "de"
    tags: list[str] = msgspec.field(default_factory=list)


class Priced(Event, topic="shop.orders", format="json"):
    number: int
    price: Decimal


GERMAN = {"value": {"country": ["de"]}}


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ({"value": {"country": ["fr"]}}, [1]),
        ({"value": {"tags": [{"prefix": "gift"}]}}, [2]),
        ({"key": ["3"]}, [3]),
        ({"headers": {"tenant": ["acme"]}}, [0, 2]),
        ({"headers": {"tenant": ["acme"]}, "value": {"number": [{"numeric": [">", 0]}]}}, [2]),
        ({"attributes": {"source": [{"wildcard": "/shop/*"}], "id": ["o-1", "o-2"]}}, [1, 2]),
        ({"offset": [{"numeric": [">=", 2]}], "partition": [0], "topic": ["shop.orders"], "timestamp": [5]}, [2, 3]),
        ({"$or": [{"value": {"country": ["fr"]}}, {"headers": {"tenant": ["acme"]}}]}, [0, 1, 2]),
        ([{"key": ["0"]}, {"key": ["1"]}], [0, 1]),
    ],
)  # fmt: skip
async def test_a_filter_can_use_each_part_of_a_record(pattern: Any, expected: list[int]) -> None:
    handled: list[int] = []
    take = recording_function(handled, on=Order, filter=pattern)
    orders = [Order(number=0), Order(number=1, country="fr"), Order(number=2, tags=["x", "gift-1"]), Order(number=3)]
    async with Harness(take, topics=ONE) as harness:
        for order, tenant in zip(orders, (b"acme", b"other", b"acme", b"other"), strict=True):
            options: Any = {"event_id": f"o-{order.number}", "source": "/shop/eu", "headers": [("tenant", tenant)]}
            await deliver(harness, create_record(order, timestamp_ms=5, **options))
        assert harness.worker(take).counters.skipped == len(orders) - len(expected)
        assert await harness.dead_letters(take) == []
    assert handled == expected


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ({"attributes": {"source": ["/0.30"]}}, [0]),
        ({"value": {"price": [{"numeric": [">", 0, "<=", 0.3]}]}}, [0]),
        ({"value": {"price": [0.3, "5.00"]}}, [0, 1]),
        ({"value": {"price": [{"suffix": ".00"}]}}, [1]),
    ],
)
async def test_a_filter_sees_decimals_and_structured_attributes(pattern: Any, expected: list[int]) -> None:
    handled: list[int] = []
    async with Harness(recording_function(handled, on=Priced, filter=pattern), topics=ONE) as harness:
        for number, price in enumerate(("0.30", "5.00", "sNaN")):
            attributes = {"specversion": "1.0", "id": price, "type": "priced", "source": f"/{price}"}
            value = msgspec.json.encode({**attributes, "data": {"number": number, "price": price}})
            headers = [("content-type", b"application/cloudevents+json")]
            await deliver(harness, NewRecord("shop.orders", value, headers=headers))
    assert handled == expected


async def test_an_undecodable_value_is_dead_lettered_if_the_filter_needs_it() -> None:
    handled: list[int] = []
    take = recording_function(handled, on=Order, filter={"key": ["a"], **GERMAN})
    async with Harness(take, topics=ONE) as harness:
        await deliver(harness, *(NewRecord("shop.orders", b"?", key, [("ce_type", b"order")]) for key in (b"a", b"b")))
        assert [letter.key for letter in await harness.dead_letters(take)] == [b"a"]
    assert handled == []


async def test_a_record_older_than_age_max_s_is_dead_lettered() -> None:
    handled: list[int] = []

    @function(on=Order, retry=Retry(attempts_max=1000, backoff_s=10, jitter=0, age_max_s=60))
    async def take(order: Order, ctx: Context) -> None:
        handled.append(order.number)
        if order.number == 1:
            raise TemporaryError("never works")

    async with Harness(take, topics=ONE) as harness:
        await harness.publish_records(create_record(Order(number=0), timestamp_ms=5))  # of 1970
        await deliver(harness, Order(number=1))
        await deliver(harness, Order(number=2))
        old, failed = await harness.dead_letters(take)
        assert (old.offset, old.attempts) == (0, 1)
        assert "more than age_max_s=60" in old.error_message
        assert (failed.offset, failed.attempts, failed.error_message) == (1, 4, "never works")
    assert handled == [1] * 4 + [2], "at 0, 10, 30 and 60 seconds; at 90 it would be too old"


@pytest.mark.parametrize(
    ("down_s", "options", "dead_letter_count"), [(120, {}, 0), (3600, {}, 1), (3600, {"attempts_max": 10}, 2)]
)
async def test_a_test_call_of_an_open_breaker_is_one_attempt(
    down_s: int, options: dict[str, Any], dead_letter_count: int
) -> None:
    @function(on=Order, retry=Retry(jitter=0, breaker=Breaker(), **options))
    async def take(order: Order, ctx: Context) -> None:
        if ctx.clock.monotonic() < down_s:
            raise ConnectionError("the bank does not answer")

    async with Harness(take, topics=ONE) as harness:
        await deliver(harness, *(Order(number=number) for number in range(20)))
        assert len(await harness.dead_letters(take)) == dead_letter_count


@pytest.mark.parametrize("batch", [None, Batch(size=1, window_s=0)])
async def test_skipped_records_do_not_affect_the_breaker(batch: Batch | None) -> None:
    calls: list[float] = []
    breaker = Breaker(failure_threshold=3, reset_timeout_s=60, pause_max_s=60)
    retry = Retry(attempts_max=50, backoff_s=0.1, backoff_max_s=0.1, jitter=0, breaker=breaker)

    @function(on=Order, filter=GERMAN, retry=retry, ordering="none", batch=batch)
    async def take(order: Any, ctx: Any) -> None:
        calls.append(ctx.clock.monotonic())
        if calls[-1] < 300:
            raise ConnectionError("the bank does not answer")

    async with Harness(take, topics=ONE) as harness:
        for number in range(4):
            await harness.publish(Order(number=number), *(Order(number=100 + n, country="fr") for n in range(5)))
        await harness.until_idle()
        assert await harness.dead_letters(take) == []
    down = [at for at in calls if at < 300]
    assert 3 + 4 <= len(down) <= 3 + 6, "three that opened it, then one trial a minute"
    assert len(calls) == len(down) + 4


async def test_a_record_without_attempts_left_does_not_use_up_the_test_call() -> None:
    @function(on=Order, retry=Retry(attempts_max=1, breaker=Breaker(failure_threshold=1)))
    async def take(order: Order, ctx: Context) -> None:
        raise ConnectionError("the bank does not answer")

    first = TopicPartition("shop.orders", 0)
    async with Harness(take, topics=ONE) as harness:
        await harness.stop()
        async with harness.bus.assign([first], group="take") as consumer:
            await consumer.commit(offsets={first: 0}, metadata={first: offset_metadata.encode_attempts(0, {1: 1})})
        harness.start()
        await deliver(harness, *(Order(number=number) for number in range(3)))
        assert [letter.offset for letter in await harness.dead_letters(take)] == [0, 1, 2]


async def test_a_function_with_encrypted_fields_gets_tombstones() -> None:
    class Card(Event, topic="cards", key="owner"):
        owner: str
        number: Annotated[str, Field(encrypted=True, key="alias/cards")]

    handled: list[Any] = []

    @function
    def take(card: Card | Tombstone, ctx: Context) -> None:
        handled.append(card)

    async with Harness(take) as harness:
        await deliver(harness, NewRecord("cards", None, b"ada"))
    assert handled == [Tombstone(Card, "ada")]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"retry": Retry(on_failure="shop.orders")}, "is also consumed by the function"),
        ({"start": "yesterday"}, 'expected "earliest", "latest" or a datetime with a zone'),
        ({"start": datetime.datetime(2026, 11, 25)}, "has no time zone"),  # noqa: DTZ001
        ({"ordering": "keys"}, "ordering='keys', expected one of partition, key, none"),
        ({"timeout_s": 0}, "timeout_s is 0, expected more than 0 seconds"),
        ({"batch": 100}, "batch=100, expected a Batch(…)"),
        ({"batch": Batch(size=0)}, "expected size 1 to 10,000"),
        ({"batch": Batch(size=10_001)}, "expected size 1 to 10,000"),
        ({"batch": Batch(window_s=-1)}, "expected size 1 to 10,000"),
        ({"batch": Batch(bytes_max=0)}, "expected size 1 to 10,000"),
        ({"retry": Retry(mode="topics")}, "retry: mode='topics', expected one of in_place, topic"),  # type: ignore[arg-type]
        ({"retry": Retry(attempts_max=0)}, "attempts_max is 0, expected 1 or more"),
        ({"retry": Retry(backoff_s=-1)}, "backoff_s is -1 and backoff_max_s 30, expected 0 or more seconds"),
        ({"retry": Retry(jitter=20)}, "jitter is 20, expected a share from 0 to 1"),
        ({"retry": Retry(age_max_s=0)}, "age_max_s is 0, expected more than 0 seconds, or None"),
        ({"retry": Retry(mode="topic"), "tables": ["sums"]}, "records from a retry topic arrive out of order"),
        ({"delivery": "effectively-once", "ordering": "none"}, "do not run at once"),
        (
            {"tables": "sums", "ordering": "none", "delivery": "at-least-once"},
            "two handlers would write one row at once",
        ),
        (
            {"tables": TableSpec("sums", shared=True), "ordering": "key"},
            "the handlers of two keys would write one row at once",
        ),
        ({"delivery": "sometimes"}, "expected one of at-least-once, effectively-once, exactly-once"),
        ({"tables": ["rows"], "delivery": EffectivelyOnce(dedupe_s=0)}, "dedupe_s is 0, expected 1 or more seconds"),
        ({"tables": ["sixfold-seen"]}, "'sixfold-seen' is reserved"),
        ({"timers": True}, "add the topics or the types of the scheduled events"),
        ({"on_decrypt_error": "skip"}, "on_decrypt_error='skip', expected one of error, keep"),
        ({"on": (), "every": "0 3 * *"}, "has 4 fields, expected 5"),
        ({"on": (), "every": "61 3 * * *"}, "is not a cron expression"),
        ({"on": (), "every": datetime.timedelta(0)}, "expected 0.1 s to a year"),
        ({"handler": lambda: None}, "take: the handler takes (), expected (event) or (event, ctx)"),
        ({"handler": lambda order, ctx, more: None}, "expected (event) or (event, ctx)"),
        ({"handler": lambda order, ctx: None, "cpu_bound": True, "tables": ["t"]}, "no tables"),
        ({"cpu_bound": True}, "needs a sync handler"),
        ({"filter": {"country": ["de"]}}, "take: filter: country: not a field of a record; expected one of topic, "),
        ({"filter": {"$or": [{"value": {"a": [1]}}, {"colour": ["red"]}]}}, "filter: colour: not a field of a record"),
        ({"filter": {"value": {"country": "de"}}}, "filter: value.country: expected an array of alternatives"),
        ({"filter": [5]}, "filter: the pattern: expected an object, found 5"),
        *(
            ({option: ["orders"]}, f"take: {option}= contains 'orders', expected an event class")
            for option in ("replies", "reads")
        ),
        *(({option: [7]}, f"take: {option}= contains 7, expected the name of a topic") for option in ("on", "emits")),
    ],
)
def test_an_invalid_declaration_is_rejected(arguments: dict[str, Any], message: str) -> None:
    async def take(order: Order, ctx: Any) -> None: ...

    options: dict[str, Any] = {"on": Order, "name": "take", **arguments}
    handler = options.pop("handler", take)
    with pytest.raises(FunctionDefinitionError) as rejected:
        function(**options)(handler)
    assert message in str(rejected.value)


def test_start_is_a_keyword_or_a_time() -> None:
    at = datetime.datetime(2014, 11, 12, 17, tzinfo=datetime.UTC)
    starts = [recording_function([], start=start).start for start in ("earliest", "latest", at)]
    assert starts == [EARLIEST, LATEST, Start("timestamp", 1415811600000)]


@pytest.mark.parametrize("start", ["earliest", "latest"])
async def test_a_topic_pattern_reads_topics_that_are_created_later_from_their_beginning(start: Any) -> None:
    handled: list[tuple[str, int]] = []

    @function(on="tenants.*", name="tenants.take", start=start, retry=Retry(attempts_max=1))
    async def take(order: Order, ctx: Context) -> None:
        handled.append((ctx.record.topic, order.number))
        if order.number == 2:
            raise ValueError("two")

    limits = dataclasses.replace(LIMITS, topics_s=0.3)
    topics = [TopicSpec(name="tenants.acme"), TopicSpec(name="others.x")]
    async with Harness(take, topics=topics, limits=limits) as harness:
        await harness.until_idle()
        for topic, number in (("tenants.acme", 1), ("tenants.acme", 2), ("others.x", 3)):
            await harness.publish_records(create_record(Order(number=number), topic=topic))
        await harness.until_idle()
        assert sorted(handled) == [("tenants.acme", 1), ("tenants.acme", 2)]
        (letter,) = await harness.dead_letters(take)
        assert (letter.topic, letter.offset) in {("tenants.acme", 0), ("tenants.acme", 1)}
        await harness.bus.create_topics([TopicSpec(name="tenants.globex", partitions=1)])
        await harness.publish_records(create_record(Order(number=4), topic="tenants.globex"))
        await eventually(lambda: ("tenants.globex", 4) in handled, "the new topic is read", 10)
        await harness.until_idle()
        assert len(handled) == 3, "what was handled before is not handled again"
