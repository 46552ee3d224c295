"""An inbox with batches: one transaction for each, and each event takes effect once."""

from __future__ import annotations

from typing import Any

import pytest
import sqlalchemy as sa
from tests.framework.sample_events import create_record
from tests.framework.sql.bank import Bank, Booked, Deposited

from sixfold import Batch, PermanentError, Retry, TemporaryError, function
from sixfold.bus import TopicSpec
from sixfold.declaration.functions import AnyFunction
from sixfold.sql.inbox import STATEMENT_ROWS
from sixfold.testing import Faults, Harness

pytestmark = pytest.mark.integrity
ONE = [TopicSpec(name="bank.deposits", partitions=1)]


def declare(bank: Bank, batch: Batch, calls: list[list[int]]) -> AnyFunction:
    """The note of an event says how it fails. Only a handler with repeatable batches continues after a failure."""

    def book(events: list[Deposited], ctx: Any, owner: Any) -> None:
        calls.append([event.number for event in events])
        for index, (event, own) in enumerate(zip(events, ctx, strict=True)):
            if event.note == "invalid" or (event.note == "once" and own.attempt == 1):
                ctx.fail(index, PermanentError("invalid") if event.note == "invalid" else TemporaryError("later"))
                if batch.repeatable:
                    continue
                bank.book(owner, event)  # a part of its work
                return
            bank.book(owner, event)
            own.emit(Booked(account=event.account, number=event.number))

    async def book_async(events: list[Deposited], ctx: Any, owner: Any) -> None:
        await owner.run_sync(lambda plain: book(events, ctx, plain))

    handler: Any = book_async if bank.is_async else book
    options: dict[str, Any] = {"emits": Booked, "delivery": "at-least-once", "retry": Retry(backoff_s=0.01)}
    return function(name="bank.book", resources=[bank.opener], batch=batch, **options)(
        bank.inbox.transactional(handler)
    )


@pytest.mark.parametrize("repeatable", [False, True])
@pytest.mark.parametrize("style", ["engine", "async_session"])
async def test_each_event_is_written_and_emitted_once_in_spite_of_crashes_copies_and_failures(
    url: sa.URL, style: str, repeatable: bool
) -> None:
    bank = Bank(url, style)
    book = declare(bank, Batch(size=5, window_s=0, repeatable=repeatable), [])
    notes = {3: "invalid", 11: "once", 12: "once"}
    events = [Deposited(account="ada", number=number, note=notes.get(number, "")) for number in range(24)]
    records = [create_record(event) for event in events]
    async with Harness(book, topics=ONE, faults=Faults(seed=1, crash_before_commit=0.4)) as harness:
        await harness.publish_records(records[0], *records, *records[5:9])
        await harness.until_idle()
        failed = [3, 11, 12] if repeatable else [3]
        assert [letter.offset - 1 for letter in await harness.dead_letters(book)] == failed
        expected = [number for number in range(24) if number not in failed]
        assert [event.number for event in await harness.emitted(Booked)] == expected
    assert bank.read_numbers() == expected
    assert len(bank.read(bank.inbox.table)) == len(expected)


async def test_a_large_batch_has_one_transaction_and_its_handler_gets_only_the_new_events(bank: Bank) -> None:
    calls: list[list[int]] = []
    count = 2 * STATEMENT_ROWS + 1
    book = declare(bank, Batch(size=1_000), calls)
    records = [create_record(Deposited(account="ada", number=number), event_id=f"e{number}") for number in range(count)]
    other = create_record(Deposited(account="ada", number=-1), event_id="e0")
    commits: list[object] = []
    async with Harness(book, topics=ONE) as harness:
        await harness.publish_records(*records[::2])
        await harness.until_idle()
        sa.event.listen(sa.Engine, "commit", on_commit := lambda connection: commits.append(connection))
        try:
            await harness.publish_records(*records, other)
            await harness.until_idle()
        finally:
            sa.event.remove(sa.Engine, "commit", on_commit)
        assert [letter.error_type for letter in await harness.dead_letters(book)] == ["sixfold.outcomes.ConflictError"]
    assert calls == [[*range(0, count, 2)], [*range(1, count, 2)]]
    assert len(commits) == 1
    assert sorted(bank.read_numbers()) == [*range(count)]
