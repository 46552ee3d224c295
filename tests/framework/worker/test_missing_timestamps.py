"""Records with Kafka's timestamp -1, which means "none". The embedded bus stores none, so its reads are changed."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from sixfold import Context, Event, Retry, function
from sixfold.bus import Record, TopicSpec
from sixfold.bus.embedded import record_batch
from sixfold.cli import output
from sixfold.testing import Harness
from sixfold.workflows import inbox, signal_order
from sixfold_events.records.type_registry import TypeRegistry


class Pay(Event, topic="untimed.pay", key="account"):
    account: str
    number: int


class Forwarded(Event, topic="untimed.forwarded", key="account"):
    account: str
    number: int


TOPICS = [TopicSpec(name=cls.__event__.topic, partitions=1) for cls in (Pay, Forwarded)]
PAYMENTS = [Pay(account="a", number=number) for number in range(4)]
UNTIMED = Record("untimed.pay", 0, 0, -1, None, None, ())


@pytest.fixture(autouse=True)
def remove_timestamps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of the records of `Pay`, only the third keeps its timestamp."""

    def create_record(*fields: Any) -> Record:
        record = Record(*fields)
        if record.topic == Pay.__event__.topic and record.offset != 2:
            return msgspec.structs.replace(record, timestamp_ms=-1)
        return record

    monkeypatch.setattr(record_batch, "Record", create_record)


async def test_a_record_without_a_timestamp_is_not_too_old() -> None:
    handled = []

    @function(on=Pay, retry=Retry(age_max_s=600))
    async def book(pay: Pay, ctx: Context) -> None:
        handled.append(pay)

    async with Harness(book, topics=TOPICS) as harness:
        await harness.publish(*PAYMENTS)
        await harness.until_idle()
    assert handled == PAYMENTS


@pytest.mark.parametrize("on", [Pay, Forwarded])
async def test_time_order_uses_the_time_of_the_previous_record_or_rejects_the_record(on: Any) -> None:
    totals_by_number = {}

    @function(on=Pay, emits=Forwarded)
    async def forward(pay: Pay, ctx: Context) -> Forwarded:
        return Forwarded(account=pay.account, number=pay.number)

    @function(on=on, ordering="time", tables={"totals": int})
    async def count(event: Any, ctx: Context) -> None:
        totals = ctx.table("totals", int)
        total = await totals.get(event.account, 0) + 1
        totals.put(event.account, total, ttl_s=3600)
        totals_by_number[event.number] = total

    async with Harness(forward, count, topics=TOPICS, allow_dead_letters=True) as harness:
        await harness.publish(*PAYMENTS)
        await harness.until_idle()
        letters = await harness.dead_letters(count)
    assert totals_by_number == {2: 1, 3: 2}
    assert [letter.offset for letter in letters] == [0, 1]
    assert all("timestamp" in letter.error_message for letter in letters)


async def test_a_merge_of_topics_warns_once_of_missing_timestamps() -> None:
    @function(on=[Pay, Forwarded])
    async def merge(event: Pay | Forwarded, ctx: Context) -> None:
        pass

    with capture_logs() as logs:
        async with Harness(merge, topics=TOPICS) as harness:
            await harness.publish(*PAYMENTS)
            await harness.until_idle()
    assert [log["record"] for log in logs if log.get("action") == "merge.no_timestamp"] == ["untimed.pay:0:0"]


def test_a_signal_without_a_timestamp_counts_at_the_time_of_its_copy() -> None:
    message = inbox.get_message_class("untimed")(run_id="r", kind="signal", source_ms=-1)
    copy = msgspec.structs.replace(UNTIMED, timestamp_ms=5000)
    assert signal_order.compute_published_ms(message, copy, now_ms=9000) == 5000


def test_a_missing_timestamp_is_not_printed_as_a_time() -> None:
    assert output.record_to_json(UNTIMED, TypeRegistry())["time"] is None
