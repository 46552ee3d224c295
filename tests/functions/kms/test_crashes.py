"""Killed key services and gateways lose no key and no audit record."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from tests.functions.iam import principals
from tests.functions.kms.boto_client import operator
from tests.functions.kms.local_system import CAPABILITIES, ShiftedClock, System, delete_topics, running_system
from tests.functions.kms.test_checkpoints import signed
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold.bus import open_bus
from sixfold.bus.base import Bus, BusUnavailableError
from sixfold.capability import Catalog
from sixfold.files import credentials
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.kms import AuditRecordAppended, KeyReplied
from sixfold_functions.iam.sts.service import Sts
from sixfold_functions.kms.audit import entries
from sixfold_functions.kms.client import DataKey, KmsClient, NoAnswerError

KILLS, KILLS_KAFKA = 4, 2
CHECKPOINT_APP = str(Path(__file__).with_name("checkpoint_app.py"))
SERVING = "kms.serve", "kms.record-calls", "test.checkpoint"
DEADLINE_S = 60.0
"""A cluster takes a killed member for dead after ten seconds."""


async def start(place: buses.Place, *words: str) -> asyncio.subprocess.Process:
    """`sixfold run …`."""
    system = ("--data-dir", str(place.data_dir), "--bus", place.url, "--app", CHECKPOINT_APP)
    with (place.data_dir / "log").open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "sixfold", *system, "run", *words),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


def system_of(place: buses.Place, bus: Bus, url: str = "") -> System:
    process = Process(name="test", data_dir=place.data_dir, registry=Catalog(CAPABILITIES).registry, bus=bus)
    return System(process, ShiftedClock(), url, place.data_dir)


async def ask(client: KmsClient, made: list[tuple[str, DataKey]], name: str, stop: asyncio.Event) -> None:
    while not stop.is_set():
        with contextlib.suppress(NoAnswerError):
            made.append((name, await client.generate_data_key("alias/crash", {"asker": name})))


@pytest.fixture
async def bus(place: buses.Place) -> AsyncIterator[Bus]:
    async with open_bus(place.url, data_dir=place.data_dir) as opened:
        await opened.create_topics(Catalog(CAPABILITIES).topics)
        yield opened
        if place.is_kafka:
            await delete_topics(place)


@pytest.mark.slow
async def test_a_killed_key_service_loses_no_audit_record_and_no_key(place: buses.Place, bus: Bus) -> None:
    """Each answer has its record, no call has two, and every data key opens after the last kill."""
    system = system_of(place, bus)
    credentials = await Sts(system.process).operator_session("t")
    made: list[tuple[str, DataKey]] = []
    stop = asyncio.Event()
    worker = await start(place, *SERVING)
    try:
        async with KmsClient(bus, credentials, clock=clocks.SystemClock(), timeout_s=DEADLINE_S) as client:
            await client.create_key(alias="alias/crash")
            asking = [asyncio.create_task(ask(client, made, str(number), stop)) for number in range(8)]
            for _ in range(KILLS_KAFKA if place.is_kafka else KILLS):
                await more(made, 25, asking)
                worker.kill()
                await worker.wait()
                worker = await start(place, *SERVING)
            await more(made, 1, asking)
            stop.set()
            await asyncio.gather(*asking)
            for name, key in made[:: len(made) // 10]:
                assert await client.decrypt(key.ciphertext_blob, {"asker": name}) == key.plaintext
            await signed(system, "Decrypt", DEADLINE_S)
    finally:
        worker.terminate()
        await worker.wait()
    links = await system.events(AuditRecordAppended)
    assert all(entries.is_consistent(link) for link in links)
    records = [json.loads(link.record) for link in links]
    audited = {record["requestID"] for record in records}
    answered = Counter(each.request_id for each in await system.events(KeyReplied))
    assert set(answered) <= audited
    # On a cluster links and answers may be stored without the state, then their requests are handled again (docs/internals/kms.md).
    repeated = len(records) - len({record["eventID"] for record in records})
    assert place.is_kafka or (max(answered.values()), repeated) == (1, 0)
    await system.process.resources.close()


async def more(made: list[tuple[str, DataKey]], count: int, asking: list[asyncio.Task[None]]) -> None:
    """Wait until `count` more data keys were issued; whoever asks must not have failed."""
    enough = len(made) + count

    def are_there() -> bool:
        for task in asking:
            if task.done():
                task.result()
        return len(made) >= enough

    await eventually(are_there, "data keys are issued", DEADLINE_S)


GATEWAY_KILLS, ANSWERS = 2, 10


async def encrypt_until(client: Any, key: str, answered: set[str], stop: asyncio.Event) -> None:
    """Ask for data keys until told to stop; whoever got an answer remembers its request's id."""
    while not stop.is_set():
        try:
            found = await asyncio.to_thread(client.generate_data_key, KeyId=key, KeySpec="AES_256")
        except (BotoCoreError, ClientError):
            continue
        answered.add(found["ResponseMetadata"]["RequestId"])


@pytest.mark.slow
@pytest.mark.parametrize("place", ["embedded"], indirect=True)
async def test_whatever_a_killed_gateway_answered_is_in_the_trail(place: buses.Place, bus: Bus) -> None:
    """A record without a reply there may be, a reply without a record not."""
    token = credentials.token(credentials.bootstrap(place.data_dir))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    system = system_of(place, bus, f"http://127.0.0.1:{port}")
    worker = await start(place, "kms.serve", "kms.record-uses")
    gateway = await start(place, "gateway", "--port", port)
    stop, answered = asyncio.Event(), set[str]()
    try:
        kms = principals.client(system, "kms", {"AccessKeyId": "bootstrap", "SecretAccessKey": token}, "local")
        key = await eventually(lambda: made(kms), "a key is made", DEADLINE_S) or ""
        asking = [asyncio.create_task(encrypt_until(kms, key, answered, stop)) for _ in range(3)]
        for _ in range(GATEWAY_KILLS):
            enough = len(answered) + ANSWERS
            await eventually(lambda: len(answered) >= enough, "data keys are issued", DEADLINE_S)  # noqa: B023
            gateway.kill()
            await gateway.wait()
            gateway = await start(place, "gateway", "--port", port)
        stop.set()
        await asyncio.gather(*asking)

        async def all_there() -> bool:
            links = await system.events(AuditRecordAppended)
            assert all(entries.is_consistent(link) for link in links)
            return answered <= {json.loads(link.record)["requestID"] for link in links}

        await eventually(all_there, "every answered call is in the trail", DEADLINE_S)
    finally:
        stop.set()
        for each in (gateway, worker):
            if each.returncode is None:
                each.terminate()
                await each.wait()
        await system.process.resources.close()


async def made(kms: Any) -> str:
    """A key's id, once the gateway and the worker are there."""
    try:
        found: Mapping[str, Any] = await asyncio.to_thread(kms.create_key)
    except (BotoCoreError, ClientError):
        return ""
    return str(found["KeyMetadata"]["KeyId"])


async def test_a_call_that_cannot_be_recorded_is_not_answered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_system(buses.Place("embedded:", tmp_path)) as system:
        await system.issuer()
        kms = await operator(system)
        key = (await kms("create_key"))["KeyMetadata"]["KeyId"]
        sealed = await kms("encrypt", KeyId=key, Plaintext=b"secret")
        publish = Publisher.publish

        async def fail(publisher: Publisher, *events: Any, **options: Any) -> Any:
            raise BusUnavailableError("the disk is full")

        monkeypatch.setattr(Publisher, "publish", fail)
        refused = await kms.refused("decrypt", CiphertextBlob=sealed["CiphertextBlob"])
        assert refused == ("KMSInternalException", "The call was rejected because it cannot be recorded; try again")
        monkeypatch.setattr(Publisher, "publish", publish)
        assert (await kms("decrypt", CiphertextBlob=sealed["CiphertextBlob"]))["Plaintext"] == b"secret"
