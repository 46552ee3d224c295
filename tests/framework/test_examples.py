"""The examples."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support import debezium
from tests.support.pages import ROOT, Page
from tests.support.waiting import deliver

from sixfold import user_code
from sixfold.bus import NewRecord
from sixfold.client.async_client import Client, RequestFailedError
from sixfold.testing import Harness
from sixfold_events.types.system import RequestFailed

EXAMPLES = Path(__file__).parents[2] / "examples"


def load(path: str) -> Any:
    return user_code.resolve_reference(str(EXAMPLES / path))


async def test_the_minimal_example_accepts_an_order() -> None:
    example = load("01-minimal/orders.py")
    async with Harness(example.accept) as harness:
        await deliver(harness, example.OrderPlaced(order_id="o-1", amount_cents=5))
        assert [event.order_id for event in await harness.emitted(example.OrderAccepted)] == ["o-1"]


async def test_the_state_example_sums_up_and_rejects_an_overdraft() -> None:
    example = load("02-state/balances.py")
    moves = [("ada", 500), ("bob", 100), ("ada", -200), ("bob", -101), ("bob", -100)]
    async with Harness(example.balance) as harness:
        await deliver(harness, *(example.MoneyMoved(account=account, amount_cents=cents) for account, cents in moves))
        assert await harness.table(example.balance, "balances") == {"ada": 300, "bob": 0}
        (letter,) = await harness.dead_letters(example.balance)
        assert letter.error_message == "bob has 100 cents, 101 were asked for"
        changes = [(event.account, event.balance_cents) for event in await harness.emitted(example.BalanceChanged)]
        assert sorted(changes) == [("ada", 300), ("ada", 500), ("bob", 0), ("bob", 100)]


async def test_the_retry_example_waits_for_its_outbox(tmp_path: Path) -> None:
    example = load("03-retries-and-dead-letters/mail.py")
    async with Harness(example.send_mail, data_dir=tmp_path) as harness:
        await harness.publish(
            example.MailRequested(to="ada", text="no at sign"), example.MailRequested(to="ada@example.org", text="hi")
        )
        (tmp_path / "outbox").mkdir()
        await harness.until_idle()
        (sent,) = await harness.emitted(example.MailSent)
        mail = json.loads((tmp_path / "outbox" / f"{sent.message_id}.json").read_text())
        assert mail == {"to": "ada@example.org", "text": "hi"}
        (letter,) = await harness.dead_letters(example.send_mail)
        assert letter.error_message == "'ada' is no address"
        assert letter.attempts == 1


async def test_the_encryption_example_needs_access_to_its_key() -> None:
    example = load("08-encrypted-fields/payments.py")
    card = "4111 1111 1111 1234"
    async with Harness(example.take_payment, example.count_payments) as harness:
        await deliver(harness, example.PaymentRequested(payment_id="p-1", card=card))
        assert await harness.emitted(example.PaymentTaken) == [example.PaymentTaken(payment_id="p-1", card_ends="1234")]
        [record] = await harness.records("payment.requested")
        assert card.encode() not in (record.value or b"")
        harness.keys.rejected.add("alias/cards")
        await deliver(harness, NewRecord("payment.requested", record.value, record.key, record.headers))
        [letter] = await harness.dead_letters(example.take_payment)
        assert "denies the use of alias/cards" in letter.error_message
        assert await harness.dead_letters(example.count_payments) == []


async def test_the_shop_example_stores_sums_reminds_and_replies() -> None:
    shop = load("04-batches-and-time/shop.py")
    minute = 1415811600000
    functions = user_code.load_functions(str(EXAMPLES / "04-batches-and-time/shop.py"))
    assert len(functions) == len(shop.app.functions), "each is found once, though the app names it too"
    async with Harness(*shop.app.functions, events=[RequestFailed]) as harness:
        orders = [
            shop.OrderPlaced(shop=where, order_id=f"o-{number}", at_ms=minute + at * 1000, amount_cents=cents)
            for number, (where, at, cents) in enumerate(
                [("oslo", 1, 500), ("oslo", 59, 300), ("test-1", 2, 7), ("oslo", 3, -1), ("oslo", 70, 50)]
            )
        ]
        await deliver(harness, *orders)
        assert {event.order_id for event in await harness.emitted(shop.OrderStored)} == {"o-0", "o-1", "o-2", "o-4"}
        (letter,) = await harness.dead_letters(shop.store)
        assert letter.error_message == "o-3 has a negative amount"
        await harness.advance(70)
        (closed,) = await harness.emitted(shop.TakingsClosed)
        assert (closed.shop, closed.minute_ms, closed.total_cents) == ("oslo", minute, 800)
        await deliver(harness, *(shop.OrderPaid(order_id=order_id) for order_id in ("o-0", "o-2")))
        await harness.advance(86_401)
        assert {event.order_id for event in await harness.emitted(shop.PaymentMissing)} == {"o-1", "o-4"}
        assert len(await harness.emitted(shop.PriceRequested)) == 1, "the night came once in that day"
        async with Client(harness.bus, harness.process.registry, clock=harness.clock) as client:
            assert await client.request(shop.PriceRequested(sku="milk")) == shop.PriceQuoted(
                sku="milk", amount_cents=119
            )
            with pytest.raises(RequestFailedError, match="nobody sells gold"):
                await client.request(shop.PriceRequested(sku="gold"))
        await harness.until_idle()
        [replier] = [function for function in functions if function.replies]
        assert len(await harness.dead_letters(replier)) == 1


def test_the_lambda_example_names_an_invalid_order() -> None:
    event = {"records": {"orders-0": [{"offset": 4, "value": base64.b64encode(b'{"amount_cents": -1}')}]}}
    response = load("06-lambda/app.py").handler(event, None)
    assert response == {"batchItemFailures": [{"itemIdentifier": {"partition": "orders-0", "offset": 4}}]}


async def test_the_page_on_debezium_pays_once_although_connect_repeats_changes(tmp_path: Path) -> None:
    (block,) = Page(ROOT / "docs/coming-from/debezium.md").select_blocks("Topics of rows")
    path = tmp_path / "debezium_page.py"
    path.write_text(block.text)
    page = load(str(path))
    changes = [
        msgspec.structs.replace(record, topic="shop.public.orders") for record in debezium.load_records("paid-once")
    ]
    deletion = msgspec.structs.replace(changes[-1], value=None)
    async with Harness(page.find_payments) as harness:
        for _ in range(2):
            await deliver(harness, *changes, deletion)
            assert await harness.emitted(page.OrderPaid) == [page.OrderPaid(order_id=7)]
