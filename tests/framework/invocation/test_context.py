"""What a handler sees of its context."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import pytest
from tests.framework.sample_events import ONE, Order
from tests.support.waiting import eventually

from sixfold import Batch, BatchContext, Context, Retry, TemporaryError, function
from sixfold.testing import Harness

COMMON_MEMBERS = {"attempt", "clock", "function", "log", "process", "resource"}


def list_public_members(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")}


def test_a_context_shows_only_what_a_handler_needs() -> None:
    descriptions = {"attributes", "data_dir", "event_id", "is_last_attempt", "key", "record", "row_key"}
    actions = {"emit", "reply", "schedule", "table", "unschedule", "window"}
    refusals = {"batch_id"}  # it stops the function; an AttributeError would make each record a dead letter
    assert list_public_members(Context) == COMMON_MEMBERS | descriptions | actions | refusals


def test_a_batch_context_shows_only_what_a_handler_needs() -> None:
    own_members = list_public_members(BatchContext) - list_public_members(Sequence)
    assert own_members == COMMON_MEMBERS | {"batch_id", "fail", "records"}


@pytest.mark.parametrize("mode", ["in_place", "topic"])
async def test_only_the_attempt_before_the_dead_letter_is_the_last(mode: Literal["in_place", "topic"]) -> None:
    attempts: list[tuple[int, bool]] = []

    @function(on=Order, retry=Retry(attempts_max=3, backoff_s=0, mode=mode))
    async def fail(order: Order, ctx: Context) -> None:
        attempts.append((ctx.attempt, ctx.is_last_attempt))
        raise TemporaryError("not yet")

    async with Harness(fail, topics=ONE) as harness:
        await harness.publish(Order(number=1))
        await eventually(lambda: harness.worker(fail).counters.dead_letters, "the record is a dead letter")
        assert len(await harness.dead_letters(fail)) == 1
    assert attempts == [(1, False), (2, False), (3, True)]


async def test_a_batch_context_finds_the_index_of_a_record_context() -> None:
    indexes: list[int] = []

    @function(on=Order, batch=Batch(size=2, window_s=300), retry=Retry(attempts_max=1))
    async def locate(orders: list[Order], ctx: BatchContext) -> None:
        indexes.extend(ctx.index(record_ctx) for record_ctx in ctx)

    async with Harness(locate, topics=ONE) as harness:
        await harness.publish(Order(number=1), Order(number=2))
        await eventually(lambda: harness.worker(locate).counters.attempts, "the handler was called")
    assert indexes == [0, 1]
