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
from tests.cloud.iam import principals
from tests.cloud.kms.boto_client import operator
from tests.cloud.kms.local_system import CAPABILITIES, System, delete_topics, run_kms
from tests.cloud.kms.test_checkpoints import wait_for_checkpoints
from tests.support import buses
from tests.support.shifted_clock import ShiftedClock
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.bus.base import Bus, BusUnavailableError
from sixfold.catalog import Catalog
from sixfold.machine import clock as clocks
from sixfold.network import credentials
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.kms import AuditRecordAppended, KeyReplied
from sixfold_functions.iam.sts.service import StsService
from sixfold_functions.kms.audit import entries
from sixfold_functions.kms.client import DataKey, KmsClient, ReplyTimeoutError

KILLS = 4
KILLS_KAFKA = 2
CHECKPOINT_APP = str(Path(__file__).with_name("checkpoint_app.py"))
SERVING = "kms.serve", "kms.record-calls", "test.checkpoint"
DEADLINE_S = 60.0
"""A cluster takes a killed member for dead after ten seconds."""


async def start(bus_location: buses.BusLocation, *args: str) -> asyncio.subprocess.Process:
    """`sixfold run …`."""
    system = ("--data-dir", str(bus_location.data_dir), "--bus", bus_location.url, "--app", CHECKPOINT_APP)
    with (bus_location.data_dir / "log").open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "sixfold", *system, "run", *args),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


def build_system(bus_location: buses.BusLocation, bus: Bus, url: str = "") -> System:
    process = Process(name="test", data_dir=bus_location.data_dir, registry=Catalog(CAPABILITIES).registry, bus=bus)
    return System(process, ShiftedClock(), url, bus_location.data_dir)


async def request_data_keys(
    client: KmsClient, issued: list[tuple[str, DataKey]], name: str, stop: asyncio.Event
) -> None:
    while not stop.is_set():
        with contextlib.suppress(ReplyTimeoutError):
            issued.append((name, await client.generate_data_key("alias/crash", {"asker": name})))


@pytest.fixture
async def bus(bus_location: buses.BusLocation) -> AsyncIterator[Bus]:
    async with open_bus(bus_location.url, data_dir=bus_location.data_dir) as bus:
        await bus.create_topics(Catalog(CAPABILITIES).topics)
        yield bus
        if bus_location.is_kafka:
            await delete_topics(bus_location)


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_killed_key_service_loses_no_audit_record_and_no_key(bus_location: buses.BusLocation, bus: Bus) -> None:
    """Each reply has its record, no call has two, and every data key opens after the last kill."""
    system = build_system(bus_location, bus)
    credentials = await StsService(system.process).create_operator_session("t")
    issued: list[tuple[str, DataKey]] = []
    stop = asyncio.Event()
    worker = await start(bus_location, *SERVING)
    try:
        async with KmsClient(bus, credentials, clock=clocks.SystemClock(), timeout_s=DEADLINE_S) as client:
            await client.create_key(alias="alias/crash")
            requesters = [
                asyncio.create_task(request_data_keys(client, issued, str(number), stop)) for number in range(8)
            ]
            for _ in range(KILLS_KAFKA if bus_location.is_kafka else KILLS):
                await wait_for_more_keys(issued, 25, requesters)
                worker.kill()
                await worker.wait()
                worker = await start(bus_location, *SERVING)
            await wait_for_more_keys(issued, 1, requesters)
            stop.set()
            await asyncio.gather(*requesters)
            for name, key in issued[:: len(issued) // 10]:
                assert await client.decrypt(key.ciphertext_blob, {"asker": name}) == key.plaintext
            await wait_for_checkpoints(system, "Decrypt", DEADLINE_S)
    finally:
        worker.terminate()
        await worker.wait()
    links = await system.events(AuditRecordAppended)
    assert all(entries.is_consistent(link) for link in links)
    records = [json.loads(link.record) for link in links]
    audited = {record["requestID"] for record in records}
    reply_counts = Counter(reply.request_id for reply in await system.events(KeyReplied))
    assert set(reply_counts) <= audited
    # On a cluster links and replies may be stored without the state, then their requests are handled again (docs/internals/kms.md).
    repeated = len(records) - len({record["eventID"] for record in records})
    assert bus_location.is_kafka or (max(reply_counts.values()), repeated) == (1, 0)
    await system.process.resources.close()


async def wait_for_more_keys(
    issued: list[tuple[str, DataKey]], count: int, requesters: list[asyncio.Task[None]]
) -> None:
    """Wait until `count` more data keys were issued; no requester may have failed."""
    enough = len(issued) + count

    def has_enough() -> bool:
        for task in requesters:
            if task.done():
                task.result()
        return len(issued) >= enough

    await eventually(has_enough, "data keys are issued", DEADLINE_S)


GATEWAY_KILLS = 2
RESPONSES_PER_KILL = 10


async def encrypt_until(client: Any, key: str, request_ids: set[str], stop: asyncio.Event) -> None:
    """Requests data keys until `stop` is set, and stores the request id of each response."""
    while not stop.is_set():
        try:
            response = await asyncio.to_thread(client.generate_data_key, KeyId=key, KeySpec="AES_256")
        except BotoCoreError, ClientError:
            continue
        request_ids.add(response["ResponseMetadata"]["RequestId"])


@pytest.mark.slow
@pytest.mark.parametrize("bus_location", ["embedded"], indirect=True)
@pytest.mark.integrity
async def test_every_response_of_a_killed_gateway_is_in_the_trail(bus_location: buses.BusLocation, bus: Bus) -> None:
    """A record without a reply there may be, a reply without a record not."""
    token = credentials.read_token(credentials.bootstrap(bus_location.data_dir))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    system = build_system(bus_location, bus, f"http://127.0.0.1:{port}")
    worker = await start(bus_location, "kms.serve", "kms.record-uses")
    gateway = await start(bus_location, "gateway", "--port", port)
    stop = asyncio.Event()
    request_ids = set[str]()
    try:
        kms = principals.client(system, "kms", {"AccessKeyId": "bootstrap", "SecretAccessKey": token}, "local")
        key = await eventually(lambda: try_create_key(kms), "a key is made", DEADLINE_S) or ""
        requesters = [asyncio.create_task(encrypt_until(kms, key, request_ids, stop)) for _ in range(3)]
        for _ in range(GATEWAY_KILLS):
            enough = len(request_ids) + RESPONSES_PER_KILL
            await eventually(lambda: len(request_ids) >= enough, "data keys are issued", DEADLINE_S)  # noqa: B023
            gateway.kill()
            await gateway.wait()
            gateway = await start(bus_location, "gateway", "--port", port)
        stop.set()
        await asyncio.gather(*requesters)

        async def are_all_audited() -> bool:
            links = await system.events(AuditRecordAppended)
            assert all(entries.is_consistent(link) for link in links)
            return request_ids <= {json.loads(link.record)["requestID"] for link in links}

        await eventually(are_all_audited, "every answered call is in the trail", DEADLINE_S)
    finally:
        stop.set()
        for child in (gateway, worker):
            if child.returncode is None:
                child.terminate()
                await child.wait()
        await system.process.resources.close()


async def try_create_key(kms: Any) -> str:
    """A key's id, once the gateway and the worker are there."""
    try:
        response: Mapping[str, Any] = await asyncio.to_thread(kms.create_key)
    except BotoCoreError, ClientError:
        return ""
    return str(response["KeyMetadata"]["KeyId"])


async def test_call_that_cannot_be_recorded_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as system:
        await system.create_issuer()
        kms = await operator(system)
        key = (await kms("create_key"))["KeyMetadata"]["KeyId"]
        sealed = await kms("encrypt", KeyId=key, Plaintext=b"secret")
        publish = Publisher.publish

        async def fail(publisher: Publisher, *events: Any, **options: Any) -> Any:
            raise BusUnavailableError("the disk is full")

        monkeypatch.setattr(Publisher, "publish", fail)
        rejected = await kms.rejected("decrypt", CiphertextBlob=sealed["CiphertextBlob"])
        assert rejected == ("KMSInternalException", "The call was rejected because it cannot be recorded; try again")
        monkeypatch.setattr(Publisher, "publish", publish)
        assert (await kms("decrypt", CiphertextBlob=sealed["CiphertextBlob"]))["Plaintext"] == b"secret"
