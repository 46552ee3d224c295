"""No signal is lost: a backlog waits, a sender learns of an ended run, and leftovers stay visible."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import datetime
import decimal
import random
from typing import Any

import pytest
from tests.support.examples import seeds

from sixfold import (
    Event,
    PermanentError,
    Run,
    RunEndedError,
    RunNotFoundError,
    RunStuckError,
    RunTimeoutError,
    workflow,
)
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.testing import LIMITS, Faults, Harness, simulation
from sixfold.workflows import history, store, stored_values, timeline, transition
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.functions import build_functions

pytestmark = pytest.mark.integrity
DAY_S = 86400


class Account(Event, key="id", topic="signals.events", partitions=1):
    id: str = "a"
    balance: int = 0


class Deposit(Event, key="id", topic="signals.events"):
    id: str = "a"
    cents: int = 1


class Audit(Event, key="id", topic="signals.events"):
    id: str = "a"
    cents: int = 0


BOOKED: list[int] = []


async def book(cents: int) -> None:
    BOOKED.append(cents)


@pytest.fixture(autouse=True)
def use_small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    BOOKED.clear()
    monkeypatch.setattr(history, "SIGNALS_MAX", 3)
    monkeypatch.setattr(history, "SIGNALS_MIN", 2)
    monkeypatch.setattr(transition, "ROWS_MAX", 4)


class Booked(Event, key="id", partitions=1):
    id: str
    cents: int


async def list_dead_signals(harness: Harness, flow: AnyWorkflow) -> list[Any]:
    signals = []
    for letter in await harness.dead_letters(flow):
        message: Any = harness.process.registry.decode(letter.value, letter.headers)
        signals.append(stored_values.get_codec(flow.get_signal_class(message.name)).decode(message.data))
    return signals


@pytest.mark.parametrize("seed", seeds(30, quick_count=6))
def test_each_signal_is_received_once_and_in_order_or_is_a_dead_letter(seed: int) -> None:
    """A run skips to an audit, and then receives a drawn number of signals. An entity goes on in further runs."""
    rng = random.Random(seed)
    count = rng.randint(1, 25)
    is_entity = seed % 2 == 1
    signals: list[Any] = [rng.choice([Deposit, Deposit, Audit])(cents=cents) for cents in range(1, 40)]
    first_audit = next(signal for signal in signals if isinstance(signal, Audit))
    expected = signals if is_entity else [first_audit, *(signal for signal in signals if signal is not first_audit)]

    @workflow(signals=[Deposit, Audit], signal_with_start=[Deposit, Audit] * is_entity, steps=[book], emits=[Booked])
    async def keep(account: Account, run: Run) -> None:
        for index in range(account.balance, count):
            signal = await (run.receive(Deposit, Audit) if index or is_entity else run.receive(Audit))
            await run.step(book, signal.cents)
            run.emit(Booked(id=run.id, cents=signal.cents))
            if index % 7 == 6:
                run.again(Account(balance=index + 1))

    async def check() -> None:
        limits = dataclasses.replace(LIMITS, cached_runs_max=rng.choice([0, 10]))
        events = [*signals]
        events.insert(0 if is_entity else rng.randrange(len(events)), Account())
        async with Harness(keep, limits=limits, faults=Faults(seed=seed, crash_before_commit=0.02)) as harness:
            for event in events:
                await harness.publish(event)
                if rng.random() < 0.1:
                    await harness.until_idle()
            await harness.until_idle()
            handle = harness.client.get_run(keep, "a")
            received = [event.cents for event in await harness.emitted(Booked)]
            unreceived = await handle.unreceived_signals()
            assert received + [signal.cents for signal in unreceived] == [signal.cents for signal in expected]
            assert len(received) == (len(signals) if is_entity else count)
            assert sum((await handle.describe()).unreceived_signals.values()) == len(unreceived)
            assert await list_dead_signals(harness, keep) == unreceived

    simulation.run(check(), seed=seed)


@workflow(signals=[Deposit], retention=datetime.timedelta(days=30))
async def wait(account: Account, run: Run) -> int:
    await asyncio.sleep(account.balance)
    return (await run.receive(Deposit)).cents


async def test_a_sender_learns_that_the_run_has_ended_or_does_not_exist() -> None:
    async with Harness(wait) as harness:
        handle = harness.client.get_run(wait, "a")
        await harness.publish(Deposit(id="other"))
        with pytest.raises(RunNotFoundError):
            await handle.signal(Deposit())
        await harness.publish(Account())
        await handle.signal(Deposit(cents=5))  # the start is still on its way
        assert await handle.result() == 5
        with pytest.raises(RunEndedError, match="has ended as completed, so the signal was not sent"):
            await handle.signal(Deposit())
        assert await handle.unreceived_signals() == []


async def test_leftover_signals_are_dead_letters_and_are_shown_until_they_expire() -> None:
    async with Harness(wait) as harness:
        await harness.publish(*[Deposit()] * 6, Account(balance=10 * DAY_S))
        await harness.advance(11 * DAY_S)
        await harness.publish(Deposit())
        await harness.until_idle()
        run = await harness.client.get_run(wait, "a").read()
        statuses = [span.status for span in timeline.build_spans(run) if span.kind == "signal"]
        assert statuses == ["received", *["unreceived"] * 6]
        assert timeline.format_summary(run.info) == "signals that it has not received: deposit (6)"
        assert await list_dead_signals(harness, wait) == [Deposit()] * 6
        for _ in range(3):
            await harness.advance(31 * DAY_S)
        assert not await harness.table_rows(build_functions(wait)[1], store.TABLE)


@pytest.mark.parametrize("has_outage", [False, True])
@pytest.mark.parametrize("has_failed_run", [False, True])
async def test_signals_that_wait_in_vain_become_dead_letters_when_they_expire(
    *, has_failed_run: bool, has_outage: bool
) -> None:
    @workflow(signals=[Deposit])
    async def fail(account: Account, run: Run) -> None:
        raise PermanentError("no")

    signals = [Deposit(cents=cents) for cents in range(12)]
    async with Harness(fail) as harness:
        await harness.publish(*signals[:6], *[Account()] * has_failed_run)
        await harness.advance(3 * DAY_S)
        await harness.publish(*signals[6:])
        await harness.advance(3 * DAY_S)
        assert await list_dead_signals(harness, fail) == []
        if has_outage:
            await harness.stop()
            await harness.advance(5 * DAY_S)
            harness.start()
        await harness.advance(2 * DAY_S)
        assert await list_dead_signals(harness, fail) == (signals if has_failed_run or has_outage else signals[:6])
        for _ in range(3):
            await harness.advance(3 * DAY_S)
        assert await list_dead_signals(harness, fail) == signals
        assert not await harness.table_rows(build_functions(fail)[1], store.TABLE)


@workflow(signal_with_start=[Deposit], signals=[Audit])
async def entity(account: Account, run: Run) -> None:
    balance = account.balance
    while isinstance(signal := await run.receive(Deposit, Audit), Deposit):
        if signal.cents < 0:
            raise PermanentError("negative")
        balance += signal.cents
        run.set_state("balance", balance)
        if signal.cents:
            run.reply(signal, decimal.Decimal(balance) / 100)


async def test_a_request_gets_the_reply_to_its_own_signal() -> None:
    async with Harness(entity) as harness:
        handle, other = (harness.client.get_run(entity, "a") for _ in range(2))
        reached = asyncio.create_task(other.wait_for_state("balance", lambda balance: balance > 2))
        replies = await asyncio.gather(*(handle.request(Deposit(), decimal.Decimal) for _ in range(3)))
        assert (sorted(map(str, replies)), await reached) == (["0.01", "0.02", "0.03"], 3)
        assert (await handle.describe()).state == {"balance": 3}
        with pytest.raises(RunTimeoutError, match=r"has not replied to the signal|no response"):
            await handle.request(Deposit(cents=0), timeout_s=0.05)
        with pytest.raises(RunEndedError, match="has received the signal, and has ended as completed without a reply"):
            await handle.request(Audit())
        with pytest.raises(RunEndedError, match="does not reach the state 'other'"):
            await handle.wait_for_state("other")
        assert await handle.request(Deposit()) == decimal.Decimal("0.01")


async def test_a_reply_to_a_copy_of_its_signal_makes_the_run_stuck() -> None:
    @workflow(signal_with_start=[Deposit])
    async def copy_and_reply(account: Account, run: Run) -> None:
        run.reply(copy.copy(await run.receive(Deposit)))

    async with Harness(copy_and_reply) as harness:
        with pytest.raises(RunStuckError, match="got a copy of a signal"):
            await harness.client.get_run(copy_and_reply, "a").request(Deposit())


@pytest.mark.parametrize("calls_again", [False, True])
def test_a_request_learns_of_the_end_of_its_run_although_the_next_one_has_started(calls_again: bool) -> None:
    @workflow(signal_with_start=[Deposit])
    async def restart(account: Account, run: Run) -> None:
        deposit = await run.receive(Deposit)
        await asyncio.sleep(2)
        if deposit.cents:
            run.reply(deposit, deposit.cents)
            await run.receive(Deposit)
        if calls_again:
            run.again(account)

    async def scenario() -> None:
        async with Harness(restart, clock=simulation.VirtualClock()) as harness:
            handle = harness.client.get_run(restart, "a")
            unanswered = asyncio.create_task(handle.request(Deposit(cents=0)))
            await asyncio.sleep(1)
            assert await handle.request(Deposit(cents=7)) == 7
            with pytest.raises(RunEndedError, match="has ended without a reply, and has started again"):
                await unanswered

    simulation.run(scenario())


async def test_a_failed_entity_keeps_its_id_and_signals_until_it_is_terminated() -> None:
    async with Harness(entity) as harness:
        await harness.publish(Deposit(cents=-1), Audit(), Deposit(cents=7))
        await harness.advance(30 * DAY_S)
        handle = harness.client.get_run(entity, "a")
        with pytest.raises(RunEndedError, match="has ended as failed"):
            await handle.signal(Deposit())
        assert await handle.unreceived_signals() == [Audit(), Deposit(cents=7)]
        assert await handle.terminate()
        assert await handle.request(Deposit()) == decimal.Decimal("0.08")
        await harness.until_idle()
        assert await list_dead_signals(harness, entity) == [Audit()]


async def test_an_entity_that_receives_nothing_does_not_restart_in_a_loop() -> None:
    @workflow(signal_with_start=[Deposit], steps=[book])
    async def ignore(account: Account, run: Run) -> None:
        await run.step(book, 0)

    async with Harness(ignore) as harness:
        await harness.publish(Deposit())
        await harness.until_idle()
        assert (BOOKED, await harness.client.get_run(ignore, "a").unreceived_signals()) == ([0], [Deposit()])
        await harness.advance(8 * DAY_S)
        assert (BOOKED, await list_dead_signals(harness, ignore)) == ([0], [Deposit()])


def test_a_start_event_that_needs_more_than_the_id_is_rejected() -> None:
    with pytest.raises(FunctionDefinitionError, match="give its field cents a default"):

        @workflow(signal_with_start=[Deposit])
        async def keep(event: Booked, run: Run) -> None: ...
