"""Encrypted fields of events."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Annotated, Any
from unittest import mock

import httpx
import pytest
from tests.functions.kms.local_system import ShiftedClock, System, everything, running_system, working
from tests.runtime.cli.commands import Sixfold
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import App, BatchContext, Context, Event, Field, Publisher, encryption, function
from sixfold.bus.base import Record
from sixfold.cli import base
from sixfold.errors import DeclarationError
from sixfold.files import system_file
from sixfold.function import Batch
from sixfold.process import Process
from sixfold.testing.harness import LocalKeys
from sixfold.worker import runner
from sixfold_events import DecodeError, EncryptedValue
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.kms import AuditRecordAppended
from sixfold_functions.kms import field_encryption

CARD = "4111 1111 1111 1111"
KEY = "alias/payments"


class OrderPlaced(Event, key="order_id"):
    order_id: str
    card: Annotated[str, Field(encrypted=True, key="alias/payments", labels={"purpose": "card"})]


class OrderCharged(Event, key="order_id"):
    order_id: str
    receipt: Annotated[dict[str, str] | None, Field(encrypted=True, key="alias/payments")] = None


seen: list[OrderPlaced] = []


@function(on=OrderPlaced, emits=[OrderCharged])
async def charge(order: OrderPlaced, ctx: Context) -> None:
    seen.append(order)
    ctx.emit(OrderCharged(order_id=order.order_id, receipt={"card": order.card}))


@function(on=OrderPlaced, on_decrypt_error="keep")
async def ship(order: OrderPlaced, ctx: Context) -> None:
    seen.append(order)


@function(on=OrderPlaced, emits=[OrderCharged], batch=Batch(size=50, window_s=0.2))
async def charge_many(orders: Sequence[OrderPlaced], ctx: BatchContext) -> None:
    for index, order in enumerate(orders):
        seen.append(order)
        ctx[index].emit(OrderCharged(order_id=order.order_id, receipt={"card": order.card}))


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    """A system with a key, a role that may use it for cards, and one that may not."""
    seen.clear()
    async with running_system(buses.Place("embedded:", tmp_path)) as running_:
        await running_.issuer()
        await running_.key(KEY)
        condition = {"StringEquals": {"kms:EncryptionContext:sixfold:topic": ["order.placed", "order.charged"]}}
        uses = {"Effect": "Allow", "Action": ["kms:GenerateDataKey", "kms:Decrypt"], "Resource": "*"}
        await running_.role("cashier", [{**uses, "Condition": condition}])
        await running_.role("packer", [{"Effect": "Allow", "Action": "kms:ListKeys", "Resource": "*"}])
        yield running_


def process_of(system: System, role: str, tmp_path: Path) -> Process:
    """A process whose environment names a role and its token."""
    process = Process(
        name=f"as-{role}", data_dir=tmp_path / role, registry=TypeRegistry([OrderPlaced, OrderCharged]), bus=system.bus
    )
    token_file = tmp_path / f"{role}.jwt"
    token_file.write_text(system.token())
    found = field_encryption.Settings(role=role, token_file=token_file, gateway_url=system.url)
    keys = field_encryption.RoleKeys(process, found)

    process.resources._opened[field_encryption.open_keys] = keys
    return process


async def publish(process: Process, *events: Event) -> None:
    await runner.create_topics(process.require_bus(), [charge, ship])
    sealer = await process.resources.get(encryption.open_encryptor)
    await Publisher(process.require_bus(), source="/test", sealer=sealer).publish(*events)


async def stored(system: System, topic: str) -> bytes:
    records = await everything(system.bus, topic)
    return b"".join((each.value or b"") + repr(each.headers).encode() for each in records)


async def arrived(system: System, topic: str, count: int) -> list[Record]:
    """The records of a topic, once there are `count`."""

    async def look() -> list[Record]:
        records = await system.records(topic)
        return records if len(records) == count else []

    return await eventually(look, f"{count} records are in {topic}") or []


async def test_whom_the_key_service_lets_reads_the_field_and_nobody_else(system: System, tmp_path: Path) -> None:
    """One data key and one decryption serve all events."""
    cashier, packer = process_of(system, "cashier", tmp_path), process_of(system, "packer", tmp_path)
    orders = [OrderPlaced(order_id=str(number), card=f"{CARD} {number}") for number in range(20)]
    await publish(cashier, *orders)
    async with working(cashier, [charge]):
        await arrived(system, "order.charged", 20)
    assert sorted(seen, key=lambda each: int(each.order_id)) == orders
    links = await system.events(AuditRecordAppended)
    counted = [each.event_name for each in links if each.event_name in ("GenerateDataKey", "Decrypt")]
    assert sorted(counted) == ["Decrypt", "GenerateDataKey", "GenerateDataKey"], "one for each type, and one opened"
    seen.clear()
    refused = dataclasses.replace(charge, name="charge-elsewhere")
    async with working(packer, [ship, refused]):
        await eventually(lambda: len(seen) == 20, "every order is shipped")
        [*_, dead] = await arrived(system, "charge-elsewhere.dlq", 20)
    assert all(isinstance(each.card, EncryptedValue) for each in seen)
    assert b"AccessDeniedException" in repr(dead.headers).encode()
    for topic in ("order.placed", "order.charged", "charge-elsewhere.dlq", "kms.audit", "kms.replies"):
        assert CARD.encode() not in await stored(system, topic), topic
    shown = cashier.registry.decode(dead.value, dead.headers)
    assert isinstance(shown, OrderPlaced), "a dead letter keeps its bytes"
    assert isinstance(shown.card, EncryptedValue)


async def test_a_batch_reads_and_publishes_encrypted_fields(system: System, tmp_path: Path) -> None:
    cashier = process_of(system, "cashier", tmp_path)
    await publish(cashier, *[OrderPlaced(order_id=str(number), card=CARD) for number in range(5)])
    async with working(cashier, [charge_many]):
        [receipt, *_] = await arrived(system, "order.charged", 5)
        sealer = await cashier.resources.get(encryption.open_encryptor)
        opened = await sealer.decrypt(cashier.registry.decode(receipt.value, receipt.headers))
    assert isinstance(opened, OrderCharged)
    assert opened.receipt == {"card": CARD}
    assert {each.card for each in seen} == {CARD}
    assert CARD.encode() not in await stored(system, "order.charged")


async def test_a_key_service_that_is_away_parks_nothing(system: System, tmp_path: Path) -> None:
    cashier = process_of(system, "cashier", tmp_path)
    await publish(cashier, OrderPlaced(order_id="1", card=CARD))
    late = process_of(system, "cashier", tmp_path)
    keys: Any = late.resources._opened[field_encryption.open_keys]
    right = keys._settings
    keys._settings = dataclasses.replace(right, gateway_url="http://127.0.0.1:9")
    async with working(late, [charge]):
        sealer = await late.resources.get(encryption.open_encryptor)
        [record] = await everything(system.bus, "order.placed")
        with pytest.raises(encryption.KeyServiceUnavailableError, match="does not respond"):
            await sealer.decrypt(late.registry.decode(record.value, record.headers))
        keys._settings = right
        await eventually(lambda: len(seen) == 1, "the order is charged")
    assert await everything(system.bus, "charge.dlq") == []
    await cashier.resources.close()


async def test_a_wrong_value_is_not_encrypted_and_a_missing_one_is_not_read() -> None:
    encryptor = encryption.FieldEncryptor(LocalKeys())
    with pytest.raises(DecodeError, match=r"^field card: expected a value of its declared type, found another$"):
        await encryptor.encrypt(OrderPlaced(order_id="1", card=4111))  # type: ignore[arg-type]
    with pytest.raises(encryption.FieldUnreadableError, match="card: found no value"):
        await encryptor.decrypt(encryption.blank(OrderPlaced(order_id="1", card=CARD)))


def test_a_filter_on_an_encrypted_field_is_refused() -> None:
    assert encryption.is_sealing(dataclasses.replace(charge, filter=({"value": {"order_id": ["1"]}},)))
    pattern = {"value": {"$or": [{"order_id": ["1"]}, {"card": [CARD]}]}}
    with pytest.raises(DeclarationError, match="cannot read the encrypted field card"):
        encryption.is_sealing(dataclasses.replace(charge, filter=(pattern,)))


EXAMPLE = str(Path(__file__).parents[3] / "examples" / "08-encrypted-fields" / "payments.py")
CARD_PREFIX = "4111 1111 1111 "


class CardChecked(Event, key="number"):
    number: str
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


class CardKnown(Event, key="number"):
    number: str
    owner: Annotated[str, Field(encrypted=True, key="alias/cards")]


@function(on=CardChecked, replies=CardKnown)
async def check_card(asked: CardChecked, ctx: Context) -> CardKnown:
    return CardKnown(number=asked.number, owner=f"Ada, {asked.card}")


async def test_whoever_publishes_seals_and_a_replay_comes_to_the_same(tmp_path: Path) -> None:
    own = (*base.functions_in(EXAMPLE), check_card)
    [requested] = own[0].on
    async with running_system(buses.Place("embedded:", tmp_path / "data"), own) as system:
        system_file.write(system.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=system.url))
        await system.key("alias/cards")
        typed = functools.partial(asyncio.to_thread, Sixfold(system.data_dir).good, "--app", EXAMPLE)
        payment = f'{{"payment_id": "%s", "card": "{CARD_PREFIX}%s"}}'
        await typed("publish", "payment.requested", "--data", payment % ("p-1", "0001"))
        lines = tmp_path / "payments.ndjson"
        lines.write_text("\n".join(payment % (f"p-{number}", f"000{number}") for number in (2, 3)))
        await typed("publish", "payment.requested", "--file", str(lines))
        async with system.http(operator=True) as http:
            named = {"ce-id": "4", "ce-type": "payment.requested", "ce-source": "/test", "ce-specversion": "1.0"}
            headers = {**named, "Content-Type": "application/json"}
            posted = await http.post("/events", content=payment % ("p-4", "0004"), headers=headers)
            assert posted.status_code == 200, posted.text
        async with App("payments", own).client(data_dir=system.data_dir) as client:
            await client.publish(requested(payment_id="p-5", card=f"{CARD_PREFIX}0005"))
            answer = await client.request(CardChecked(number="1", card=f"{CARD_PREFIX}0006"), timeout_s=20)
            assert answer == CardKnown(number="1", owner=f"Ada, {CARD_PREFIX}0006")

        taken: list[Any] = [
            system.process.registry.decode(each.value, each.headers)
            for each in await arrived(system, "payment.taken", 5)
        ]
        assert sorted(each.card_ends for each in taken) == ["0001", "0002", "0003", "0004", "0005"]
        for topic in ("payment.requested", "card.checked", "system.replies"):
            assert CARD_PREFIX.encode() not in await stored(system, topic), topic

        recording = tmp_path / "recording.ndjson"
        await typed("record", "take-payment", "--out", str(recording))
        assert "5 records replayed, 5 compared: no difference" in await typed("replay", str(recording), "take-payment")
        assert CARD_PREFIX not in recording.read_text()


async def test_a_session_is_used_to_its_end_while_the_gateway_is_away(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, away = ShiftedClock(), httpx.ConnectError("away")
    keys = field_encryption.RoleKeys(mock.Mock(clock=clock), field_encryption.Settings())
    session = mock.Mock(expires_at_s=clock.now() + 200)
    monkeypatch.setattr(keys, "_session", mock.AsyncMock(side_effect=[session, away, away]))
    monkeypatch.setattr(field_encryption, "KmsClient", mock.MagicMock())
    assert await keys._keys() is await keys._keys()
    clock.ahead_s = 201
    with pytest.raises(httpx.ConnectError):
        await keys._keys()
