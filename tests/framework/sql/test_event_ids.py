"""An id means the same from each publisher of an application's events, for an inbox and for `dedupe_s`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from structlog.testing import capture_logs
from tests.framework.sql.bank import Bank, Deposited

from sixfold import Context, Event, function
from sixfold.declaration.functions import AnyFunction
from sixfold.machine.clock import now_ms
from sixfold.publisher import Publisher
from sixfold.testing import Harness

DEPOSIT = Deposited(account="ada", number=1)


class Reversed(Event, topic="bank.deposits", type="bank.reversed", key="account"):
    account: str
    number: int


class Counted(Event, key="account"):
    account: str


@pytest.fixture
def url(tmp_path: Path) -> sa.URL:
    return sa.make_url(f"sqlite:///{tmp_path}/bank.db")


@pytest.fixture(params=["inbox", "dedupe_s"])
def count(request: pytest.FixtureRequest, bank: Bank) -> AnyFunction:
    def handle(event: Deposited | Reversed, ctx: Context, _connection: Any = None) -> Counted:
        return Counted(account=event.account)

    if request.param == "inbox":
        return function(resources=[bank.opener])(bank.inbox.transactional(handle))
    return function(delivery="effectively-once")(handle)


async def publish(harness: Harness, source: str, event: Event = DEPOSIT) -> int:
    """Publishes `event`, always with the same id. Returns how many events were handled so far."""
    await Publisher(harness.bus, source=source, clock=harness.clock).publish(event, event_id="d-1")
    await harness.until_idle()
    return len(await harness.emitted(Counted))


async def test_only_the_same_event_of_another_app_is_skipped(count: AnyFunction) -> None:
    async with Harness(count) as harness:
        for source in ("/apps/bank", "/apps/repair", "/apps/repair", "/outboxes/relay", "/cli", "/dashboard"):
            assert await publish(harness, source) == 1
        assert await publish(harness, "/clinic") == 2
        assert await publish(harness, "/partner") == 3
        assert await publish(harness, "/apps/audit", Reversed(account="ada", number=1)) == 4
        assert await publish(harness, "/apps/branch", Deposited(account="bob", number=1)) == 5


@pytest.mark.parametrize("sources", [("/apps/bank", "/apps/bank"), ("/apps/bank", "/apps/repair"), ("/shop", "/shop")])
async def test_another_value_under_a_known_id_is_a_dead_letter(count: AnyFunction, sources: tuple[str, str]) -> None:
    async with Harness(count, allow_dead_letters=True) as harness:
        await publish(harness, sources[0])
        assert await publish(harness, sources[1], Deposited(account="ada", number=2)) == 1
        assert await publish(harness, sources[1]) == 1
        [letter] = await harness.dead_letters(count)
    assert "the id 'd-1' of a handled event" in letter.error_message


async def test_an_inbox_trusts_a_derived_id(count: AnyFunction) -> None:
    async with Harness(count) as harness:
        await publish(harness, "/functions/stamp")
        assert await publish(harness, "/functions/stamp", Deposited(account="ada", number=2)) == 1


async def test_an_inbox_reports_copies_that_the_function_before_it_has_passed_on(bank: Bank) -> None:
    @function()
    async def forward(event: Deposited, ctx: Context) -> list[Counted]:
        return [Counted(account=event.account), Counted(account="total")]

    @function(resources=[bank.opener])
    @bank.inbox.transactional
    def store(event: Counted, ctx: Context, _connection: Any) -> None:
        pass

    with capture_logs() as logs:
        async with Harness(forward, store) as harness:
            await harness.publish(DEPOSIT, DEPOSIT)
            for source, warnings in (("/apps/bank", 0), ("/apps/bank", 0), ("/apps/repair", 2)):
                await publish(harness, source)
                assert [log.get("action") for log in logs].count("inbox.possible_duplicate") == warnings


async def test_a_renamed_relay_finds_what_it_has_published_before_a_crash(bank: Bank) -> None:
    async with Harness(bank.relay) as harness:
        await harness.stop()
        bank.add(DEPOSIT)
        [row] = bank.read(bank.outbox.table)
        with bank.engine.begin() as connection:
            connection.execute(bank.outbox.table.update().values(attempts=1, attempted_at_ms=now_ms(harness.clock)))
        await Publisher(harness.bus, source="/outboxes/old", clock=harness.clock).publish(
            DEPOSIT, event_id=row.event_id
        )
        harness.start()
        await harness.until_idle()
        assert bank.read(bank.outbox.table) == []
        assert len(await harness.records("bank.deposits")) == 1
