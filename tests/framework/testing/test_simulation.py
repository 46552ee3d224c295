"""The event loop with virtual time."""

from __future__ import annotations

import asyncio

import pytest
from tests.framework.sample_events import Bill, Order, orders

from sixfold import Context, Retry, TemporaryError, errors, function
from sixfold.bus import Record
from sixfold.testing import Faults, Harness, faults, simulation


def test_waiting_takes_no_real_time_and_a_deadlock_is_reported() -> None:
    async def wait_a_year() -> float:
        await asyncio.sleep(365 * 86400)
        return await asyncio.to_thread(simulation.VirtualClock().monotonic)

    assert simulation.run(wait_a_year()) == pytest.approx(365 * 86400, abs=1)
    with pytest.raises(simulation.DeadlockError):
        simulation.run(asyncio.Event().wait())

    async def poll_for_ever() -> None:
        while True:  # noqa: ASYNC110 (it must not end)
            await asyncio.sleep(1)

    with pytest.raises(simulation.DeadlockError, match="within 100 turns"):
        simulation.run(poll_for_ever(), turns_max=100)


@function(on=Order, emits=Bill, retry=Retry(mode="topic", backoff_s=5))
async def bill(order: Order, ctx: Context) -> None:
    if order.number % 3 == 0 and ctx.attempt == 1:
        raise TemporaryError("once")
    ctx.emit(Bill(number=order.number))


def test_a_seed_repeats_all_records_with_their_ids_and_times() -> None:
    async def scenario() -> list[Record]:
        async with Harness(bill, faults=Faults(**dict.fromkeys(faults.KINDS, 0.2), seed=1)) as harness:
            await harness.publish(*orders(20))
            await harness.until_idle(within_s=600)
            assert {event.number for event in await harness.emitted(Bill)} == set(range(20))
            assert {kind for kind, *_ in harness.chaos.injected} == set(faults.KINDS)
            return await harness.records(Bill.__event__.topic)

    first, second, other = (simulation.run(scenario(), seed=seed) for seed in (1, 1, 2))
    assert first == second != other


def test_what_needs_a_thread_is_rejected() -> None:
    async def scenario() -> None:
        with pytest.raises(errors.UsageError, match="bill is sync"):
            Harness(function(on=Order, name="bill")(lambda order, ctx: None))
        with pytest.raises(errors.UsageError, match="expected the embedded bus"):
            Harness(bill, bus="kafka://127.0.0.1:9092")

    simulation.run(scenario())
