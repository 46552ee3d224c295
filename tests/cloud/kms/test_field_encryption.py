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
from tests.cloud.kms.local_system import System, run_kms
from tests.framework.cli.commands import Sixfold
from tests.support import buses
from tests.support.records import read_all
from tests.support.shifted_clock import ShiftedClock
from tests.support.system import run_workers
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import App, BatchContext, Context, Event, Field, Publisher, encryption, function, user_code
from sixfold.bus.base import Record
from sixfold.declaration.functions import Batch
from sixfold.errors import DeclarationError
from sixfold.files import system_file
from sixfold.process import Process
from sixfold.testing import simulation
from sixfold.testing.harness import Harness, LocalKeys
from sixfold.worker import lifecycle
from sixfold_events import DecodeError, EncryptedValue
from sixfold_events.records.type_registry import TypeRegistry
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


received: list[OrderPlaced] = []


@function(on=OrderPlaced, emits=[OrderCharged])
async def charge(order: OrderPlaced, ctx: Context) -> None:
    received.append(order)
    ctx.emit(OrderCharged(order_id=order.order_id, receipt={"card": order.card}))


@function(on=OrderPlaced, on_decrypt_error="keep")
async def ship(order: OrderPlaced, ctx: Context) -> None:
    received.append(order)


@function(on=OrderPlaced, emits=[OrderCharged], batch=Batch(size=50, window_s=0.2), delivery="at-least-once")
async def charge_many(orders: Sequence[OrderPlaced], ctx: BatchContext) -> None:
    for index, order in enumerate(orders):
        received.append(order)
        ctx[index].emit(OrderCharged(order_id=order.order_id, receipt={"card": order.card}))


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    """A system with a key, a role that may use it for cards, and one that may not."""
    received.clear()
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as running_:
        await running_.create_issuer()
        await running_.create_key(KEY)
        condition = {"StringEquals": {"kms:EncryptionContext:sixfold:topic": ["order.placed", "order.charged"]}}
        uses = {"Effect": "Allow", "Action": ["kms:GenerateDataKey", "kms:Decrypt"], "Resource": "*"}
        await running_.put_role("cashier", [{**uses, "Condition": condition}])
        await running_.put_role("packer", [{"Effect": "Allow", "Action": "kms:ListKeys", "Resource": "*"}])
        yield running_


def build_process(system: System, role: str, tmp_path: Path) -> Process:
    """A process whose environment names a role and its token."""
    process = Process(
        name=f"as-{role}", data_dir=tmp_path / role, registry=TypeRegistry([OrderPlaced, OrderCharged]), bus=system.bus
    )
    token_file = tmp_path / f"{role}.jwt"
    token_file.write_text(system.token())
    settings = field_encryption.Settings(role=role, token_file=token_file, gateway_url=system.url)
    keys = field_encryption.RoleKeys(process, settings)

    process.resources._by_opener[field_encryption.open_keys] = keys
    return process


async def publish(process: Process, *events: Event) -> None:
    await lifecycle.create_topics(process.require_bus(), [charge, ship])
    encryptor = await process.resources.get(encryption.open_encryptor)
    await Publisher(process.require_bus(), source="/test", encryptor=encryptor).publish(*events)


async def read_stored_bytes(system: System, topic: str) -> bytes:
    records = await read_all(system.bus, topic)
    return b"".join((record.value or b"") + repr(record.headers).encode() for record in records)


async def wait_for_records(system: System, topic: str, count: int) -> list[Record]:
    """The records of a topic, once there are `count`."""

    async def poll() -> list[Record]:
        records = await system.records(topic)
        return records if len(records) == count else []

    return await eventually(poll, f"{count} records are in {topic}") or []


async def test_only_authorized_roles_can_read_the_field(system: System, tmp_path: Path) -> None:
    """One data key and one decryption serve all events."""
    cashier = build_process(system, "cashier", tmp_path)
    packer = build_process(system, "packer", tmp_path)
    orders = [OrderPlaced(order_id=str(number), card=f"{CARD} {number}") for number in range(20)]
    await publish(cashier, *orders)
    async with run_workers(cashier, [charge]):
        await wait_for_records(system, "order.charged", 20)
    assert sorted(received, key=lambda order: int(order.order_id)) == orders
    links = await system.events(AuditRecordAppended)
    counted = [link.event_name for link in links if link.event_name in ("GenerateDataKey", "Decrypt")]
    assert sorted(counted) == ["Decrypt", "GenerateDataKey", "GenerateDataKey"], "one for each type, and one opened"
    received.clear()
    rejected = dataclasses.replace(charge, name="charge-elsewhere")
    async with run_workers(packer, [ship, rejected]):
        await eventually(lambda: len(received) == 20, "every order is shipped")
        [*_, dead] = await wait_for_records(system, "charge-elsewhere.dlq", 20)
    assert all(isinstance(order.card, EncryptedValue) for order in received)
    assert b"AccessDeniedException" in repr(dead.headers).encode()
    for topic in ("order.placed", "order.charged", "charge-elsewhere.dlq", "kms.audit", "kms.replies"):
        assert CARD.encode() not in await read_stored_bytes(system, topic), topic
    dead_order = cashier.registry.decode(dead.value, dead.headers)
    assert isinstance(dead_order, OrderPlaced), "a dead letter keeps its bytes"
    assert isinstance(dead_order.card, EncryptedValue)


async def test_a_batch_reads_and_publishes_encrypted_fields(system: System, tmp_path: Path) -> None:
    cashier = build_process(system, "cashier", tmp_path)
    await publish(cashier, *[OrderPlaced(order_id=str(number), card=CARD) for number in range(5)])
    async with run_workers(cashier, [charge_many]):
        [receipt, *_] = await wait_for_records(system, "order.charged", 5)
        encryptor = await cashier.resources.get(encryption.open_encryptor)
        decrypted = await encryptor.decrypt(cashier.registry.decode(receipt.value, receipt.headers))
    assert isinstance(decrypted, OrderCharged)
    assert decrypted.receipt == {"card": CARD}
    assert {order.card for order in received} == {CARD}
    assert CARD.encode() not in await read_stored_bytes(system, "order.charged")


async def test_unavailable_key_service_causes_no_dead_letters(system: System, tmp_path: Path) -> None:
    cashier = build_process(system, "cashier", tmp_path)
    await publish(cashier, OrderPlaced(order_id="1", card=CARD))
    late = build_process(system, "cashier", tmp_path)
    keys: Any = late.resources._by_opener[field_encryption.open_keys]
    good_settings = keys._settings
    keys._settings = dataclasses.replace(good_settings, gateway_url="http://127.0.0.1:9")
    async with run_workers(late, [charge]):
        encryptor = await late.resources.get(encryption.open_encryptor)
        [record] = await read_all(system.bus, "order.placed")
        with pytest.raises(encryption.KeyServiceUnavailableError, match="does not respond"):
            await encryptor.decrypt(late.registry.decode(record.value, record.headers))
        keys._settings = good_settings
        await eventually(lambda: len(received) == 1, "the order is charged")
    assert await read_all(system.bus, "charge.dlq") == []
    await cashier.resources.close()


def test_a_slow_key_service_does_not_use_up_the_time_limit_of_the_handler() -> None:
    get_encryption_key = LocalKeys.get_encryption_key

    async def get_key_slowly(keys: LocalKeys, key_id: str, context: dict[str, str], size_bytes: int) -> Any:
        await asyncio.sleep(20)  # on virtual time
        return await get_encryption_key(keys, key_id, context, size_bytes)

    async def scenario() -> None:
        async with Harness(dataclasses.replace(charge, timeout_s=5)) as harness:
            await harness.publish(OrderPlaced(order_id="1", card=CARD))
            await harness.advance(600)
            assert len(await harness.emitted(OrderCharged)) == 1

    with mock.patch.object(LocalKeys, "get_encryption_key", get_key_slowly):
        simulation.run(scenario(), seed=0)


async def test_a_wrong_value_is_not_encrypted_and_a_missing_one_is_not_read() -> None:
    encryptor = encryption.FieldEncryptor(LocalKeys())
    with pytest.raises(DecodeError, match=r"^field card: expected a value of its declared type, found another$"):
        await encryptor.encrypt(OrderPlaced(order_id="1", card=4111))  # type: ignore[arg-type]
    with pytest.raises(encryption.FieldUnreadableError, match="card: found no value"):
        await encryptor.decrypt(encryption.redact(OrderPlaced(order_id="1", card=CARD)))


def test_a_filter_on_an_encrypted_field_is_rejected() -> None:
    assert encryption.emits_encrypted_fields(dataclasses.replace(charge, filter=({"value": {"order_id": ["1"]}},)))
    pattern = {"value": {"$or": [{"order_id": ["1"]}, {"card": [CARD]}]}}
    with pytest.raises(DeclarationError, match="cannot read the encrypted field card"):
        encryption.emits_encrypted_fields(dataclasses.replace(charge, filter=(pattern,)))


EXAMPLE = str(Path(__file__).parents[3] / "examples" / "08-encrypted-fields" / "payments.py")
CARD_PREFIX = "4111 1111 1111 "


class CardChecked(Event, key="number"):
    number: str
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


class CardKnown(Event, key="number"):
    number: str
    owner: Annotated[str, Field(encrypted=True, key="alias/cards")]


@function(on=CardChecked, replies=CardKnown)
async def check_card(request: CardChecked, ctx: Context) -> CardKnown:
    return CardKnown(number=request.number, owner=f"Ada, {request.card}")


async def test_every_publisher_encrypts_and_a_replay_gives_the_same_output(tmp_path: Path) -> None:
    functions = (*user_code.load_functions(EXAMPLE), check_card)
    [requested] = functions[0].on
    async with run_kms(buses.BusLocation("embedded:", tmp_path / "data"), functions) as system:
        system_file.write(system.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=system.url))
        await system.create_key("alias/cards")
        run_command = functools.partial(asyncio.to_thread, Sixfold(system.data_dir).run_ok, "--app", EXAMPLE)
        payment = f'{{"payment_id": "%s", "card": "{CARD_PREFIX}%s"}}'
        await run_command("publish", "payment.requested", "--data", payment % ("p-1", "0001"))
        lines = tmp_path / "payments.ndjson"
        lines.write_text("\n".join(payment % (f"p-{number}", f"000{number}") for number in (2, 3)))
        await run_command("publish", "payment.requested", "--file", str(lines))
        async with system.http(operator=True) as http:
            attributes = {"ce-id": "4", "ce-type": "payment.requested", "ce-source": "/test", "ce-specversion": "1.0"}
            headers = {**attributes, "Content-Type": "application/json"}
            posted = await http.post("/events", content=payment % ("p-4", "0004"), headers=headers)
            assert posted.status_code == 200, posted.text
        async with App("payments", functions).client(data_dir=system.data_dir) as client:
            await client.publish(requested(payment_id="p-5", card=f"{CARD_PREFIX}0005"))
            reply = await client.request(CardChecked(number="1", card=f"{CARD_PREFIX}0006"), timeout_s=HANG_TIMEOUT_S)
            assert reply == CardKnown(number="1", owner=f"Ada, {CARD_PREFIX}0006")

        payments: list[Any] = [
            system.process.registry.decode(record.value, record.headers)
            for record in await wait_for_records(system, "payment.taken", 5)
        ]
        assert sorted(payment_event.card_ends for payment_event in payments) == ["0001", "0002", "0003", "0004", "0005"]
        for topic in ("payment.requested", "card.checked", "system.replies"):
            assert CARD_PREFIX.encode() not in await read_stored_bytes(system, topic), topic

        recording = tmp_path / "recording.ndjson"
        await run_command("record", "take-payment", "--output", str(recording))
        assert "5 records replayed, 5 compared: no difference" in await run_command(
            "replay", str(recording), "take-payment"
        )
        assert CARD_PREFIX not in recording.read_text()


async def test_session_is_used_until_it_expires_while_the_gateway_is_unavailable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ShiftedClock()
    connect_error = httpx.ConnectError("away")
    keys = field_encryption.RoleKeys(mock.Mock(clock=clock), field_encryption.Settings())
    session = mock.Mock(expires_at_s=clock.now() + 200)
    monkeypatch.setattr(keys, "_create_session", mock.AsyncMock(side_effect=[session, connect_error, connect_error]))
    monkeypatch.setattr(field_encryption, "KmsClient", mock.MagicMock())
    assert await keys._get_client() is await keys._get_client()
    clock.ahead_s = 201
    with pytest.raises(httpx.ConnectError):
        await keys._get_client()
