"""Clients encrypt a volume's records and snapshots, with data keys of a real KMS."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import datetime
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System
from tests.cloud.volume.backup.sample_backups import backing_up, chunks, open_archive, read, read_records
from tests.cloud.volume.in_process_cluster import InProcessVolume, render_status
from tests.framework.cli import commands
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually, eventually_sync

from sixfold import bus as buses
from sixfold import errors
from sixfold.catalog import load_catalog
from sixfold.machine.clock import SystemClock
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.kms import KeyChanged
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.kms.operations import lifecycle
from sixfold_functions.mysql import checks as database_checks
from sixfold_functions.mysql import topics as database_topics
from sixfold_functions.volume import checks
from sixfold_functions.volume import client as volumes
from sixfold_functions.volume.backup import keys, snapshots, verify
from sixfold_functions.volume.backup.archive import KEYS
from sixfold_functions.volume.encryption import cipher, key_topic, keyring
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.protocol import placement

PAGE = Page(ROOT / "docs/services/volume.md")
KMS_KEY = "alias/volume"
SECRET = b"the secret of the owner"
NO_KMS = volumes.KeySettings(gateway_url="http://127.0.0.1:1")


@pytest.fixture
async def volume(kms: System, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessVolume]:
    """An empty volume whose nodes run, on the bus of KMS. Its writer service will name a key."""
    monkeypatch.setenv("SIXFOLD_GATEWAY_URL", kms.url)
    monkeypatch.setenv("SIXFOLD_DATA_DIR", str(kms.data_dir))
    empty = InProcessVolume(kms.bus, kms.data_dir)
    empty.writer_options = {"kms-key": KMS_KEY}
    try:
        await empty.start(*placement.NODES)
        yield empty
    finally:
        await empty.close()


def create_keyring(volume: InProcessVolume) -> Keyring:
    return Keyring(volume.bus, registry=volume.registry, volume=volume.name, clock=SystemClock())


async def append(volume: InProcessVolume, *records: bytes) -> None:
    async with volume.client() as client:
        await client.append(records, timeout_s=HANG_TIMEOUT_S)


async def read_stored(volume: InProcessVolume, lsn: int) -> bytes:
    """The record at `lsn`, as the nodes have it."""
    async with volume.client() as client:

        async def read_record() -> bytes:
            with contextlib.suppress(volumes.NodeUnavailableError):
                epoch, durable_lsn = await client.fetch_durable_point()
                return await client.node_client.read_one(lsn, epoch=epoch, durable_lsn=durable_lsn) or b""
            return b""

        return await eventually(read_record, "a node sends the record")


async def read_all(volume: InProcessVolume, count: int) -> list[bytes]:
    """The first `count` records, as a replica gets them."""
    records: list[bytes] = []
    async with volumes.VolumeReplica(
        volume.bus, registry=volume.registry, volume=volume.name, apply=lambda point: records.extend(point.records)
    ) as replica:
        await replica.wait_for_lsn(count, timeout_s=HANG_TIMEOUT_S)
    return records


def search(directory: Path, secret: bytes) -> set[str]:
    """The files below `directory` that contain `secret`: as it is, in hexadecimal or in base64."""
    encoded = [base64.b64encode(secret[skipped:])[:-4] for skipped in range(3)]
    paths = set()
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            data = path.read_bytes() if path.is_file() else b""
            if any(form in data for form in (secret, secret.hex().encode(), *encoded)):
                paths.add(str(path.relative_to(directory)))
    return paths


@pytest.mark.slow
async def test_doctor_reports_a_key_that_the_next_start_cannot_use(kms: System, volume: InProcessVolume) -> None:
    key = await create_keyring(volume).add_key(KMS_KEY)
    operator = principals.client(kms, "kms", await kms.operator(), "local")

    async def report() -> str:
        process = volume.process("doctor")
        try:
            return "".join([str(problem) async for problem in checks.check_keys(process) if not problem.is_warning])
        finally:
            await process.resources.close()

    assert await report() == ""
    await principals.call(operator.disable_key, KeyId=key.kms_key)
    assert f"{key.kms_key} of volume default is disabled" in await report()
    deletion = await principals.call(operator.schedule_key_deletion, KeyId=key.kms_key)
    assert f"will be deleted at {deletion['DeletionDate'].astimezone(datetime.UTC):%Y-%m-%d}" in await report()
    assert "aws kms cancel-key-deletion" in await report()
    await principals.call(operator.cancel_key_deletion, KeyId=key.kms_key)
    await principals.call(operator.enable_key, KeyId=key.kms_key)
    assert await report() == ""

    *_, state = await kms.events(KeyChanged)
    await Publisher(kms.bus, source="/test").publish(lifecycle.build_tombstone(state, 0, 0))
    assert "no longer exists" in await report()

    database = DatabaseDefined(
        name="shop",
        volume="mysql-shop",
        origin="shop",
        kms_key=key.kms_key,
        data_key=key.wrapped_key,
        servers=["a"],
    )
    process = Process(name="doctor", data_dir=kms.data_dir, registry=load_catalog().events_only.registry, bus=kms.bus)
    await database_topics.define(process, database, previous=None)
    problem, *_ = [problem async for problem in database_checks.check_databases(process)]
    await process.resources.close()
    assert "of database shop no longer exists" in problem.description


def test_a_record_with_any_bit_flipped_is_rejected() -> None:
    key_id = "ab" * cipher.KEY_ID_BYTES
    data_key = os.urandom(32)
    record = cipher.Encryptor(key_id, data_key).encrypt(SECRET)
    decryptor = cipher.Decryptor(data_key)
    assert len(record) == len(SECRET) + cipher.OVERHEAD_BYTES == len(SECRET) + 56
    assert (cipher.parse_key_id(record), decryptor.decrypt(record)) == (key_id, SECRET)
    assert decryptor.decrypt(record, b"another purpose") is None
    flipped = [(int.from_bytes(record) ^ 1 << bit).to_bytes(len(record)) for bit in range(8 * len(record))]
    for changed in (*flipped, *(record[:length] for length in range(len(record)))):
        assert cipher.parse_key_id(changed) != key_id or decryptor.decrypt(changed) is None


@pytest.mark.slow
@pytest.mark.integrity
def test_no_nonce_is_used_twice_by_restarts_or_forks() -> None:
    """Equal plaintexts give equal ciphertexts exactly if key and nonce are equal."""
    program = """
import os
from sixfold_functions.volume.encryption.cipher import Encryptor
encryptor = Encryptor("ab" * 8, bytes(32))
for _ in range(3):
    os.write(1, encryptor.encrypt(bytes(16))[-32:].hex().encode() + b" ")
    if child := os.fork():
        os.waitpid(child, 0)
"""
    ciphertexts = b"".join(subprocess.check_output([sys.executable, "-c", program]) for _ in range(2)).split()
    assert len(ciphertexts) == len(set(ciphertexts)) == 14


@pytest.mark.slow
@pytest.mark.integrity
async def test_no_client_gets_a_clear_record_onto_the_bus(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "KEYS_VALID_S", 0.0)
    async with volume.client() as early:
        with pytest.raises(volumes.QuorumLostError, match="None of its records was written"):
            await early.append([SECRET], timeout_s=0.05)  # before the first writer
        appends = [
            asyncio.create_task(early.append([SECRET, b"%d" % number], timeout_s=HANG_TIMEOUT_S)) for number in range(3)
        ]
        await volume.start("writer")
        assert [result.first_lsn for result in await asyncio.gather(*appends)] == [1, 3, 5]
        async with volumes.VolumeClient(volume.bus, registry=volume.registry, key_settings=NO_KMS) as without_kms:
            for call in (
                without_kms.append([SECRET], timeout_s=HANG_TIMEOUT_S),
                without_kms.read(1, 1, timeout_s=HANG_TIMEOUT_S),
            ):
                with pytest.raises(volumes.KeyServiceUnavailableError, match="KMS does not respond"):
                    await call
        for forged in (b"of a client that ignores the keys", cipher.Encryptor("00" * 8, bytes(32)).encrypt(b"")):
            with pytest.raises(volumes.RequestRejectedError, match="expected records that are encrypted"):
                await early._request_append([forged], 0)
        await volume.stop("writer")
        async with volume.writer() as without_key_name:
            await without_key_name.append([SECRET])
    assert await read_all(volume, 7) == [SECRET, b"0", SECRET, b"1", SECRET, b"2", SECRET]
    assert search(volume.data_dir, SECRET) == set()


@pytest.mark.slow
async def test_a_used_volume_cannot_be_encrypted_but_a_new_one_with_its_name_can(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "KEYS_VALID_S", 0.0)
    lookalike = cipher.Encryptor("00" * 8, bytes(32)).encrypt(b"")
    volume.writer_options = {}
    await volume.start("writer")
    async with volume.client() as old_client:
        await old_client.append([lookalike], timeout_s=HANG_TIMEOUT_S)
        assert await read_all(volume, 1) == [lookalike]
        named = volumes.read_settings({"kms-key": KMS_KEY}, os.environ)
        await volume.stop("writer")
        with pytest.raises(errors.UsageError, match="has been used without encryption"):
            async with volumes.VolumeWriter(volume.bus, registry=volume.registry, name="late", key_settings=named):
                pass
        await volume.close()
        await volumes.delete_volume(volume.process("command"), volume.name)
        volume.writer_options = {"kms-key": KMS_KEY}
        await volume.start(*placement.NODES, "writer")
        with contextlib.suppress(
            volumes.QuorumLostError, volumes.KeyServiceUnavailableError
        ):  # it may not hear from the new writer
            await old_client.append([SECRET], timeout_s=0.3)
    assert search(volume.data_dir, SECRET) == set()


@pytest.mark.slow
async def test_a_writer_that_names_a_key_is_ready_only_if_the_volume_is_encrypted(volume: InProcessVolume) -> None:
    volume.writer_options = {"kms-key": "alias/missing"}
    with pytest.raises(volumes.KeyAccessDeniedError, match="kms create-key"):
        await volume.start("writer")
    assert (await volume.status()).encrypted is None
    volume.writer_options = {"kms-key": KMS_KEY}
    await volume.start("writer")
    assert "volume default (encrypted)" in render_status(await volume.status())
    await volume.close()
    volume.writer_options["gateway-url"] = NO_KMS.gateway_url
    await volume.start("writer")  # later starts wait for neither KMS nor the nodes


@pytest.mark.slow
async def test_the_example_of_the_page_continues_at_its_snapshot(volume: InProcessVolume) -> None:
    example: dict[str, Any] = {}
    exec("".join(block.text for block in PAGE.blocks if block.kind == "python"), example)
    await volume.start("writer")
    for total in (5, 10):
        assert await example["count_bytes"](await example["append"](), volume.data_dir) == total


@pytest.mark.slow
@pytest.mark.parametrize("kms_keys", [("", KMS_KEY, ""), (KMS_KEY, "", KMS_KEY)])
async def test_concurrent_first_writers_follow_the_first_decision(
    volume: InProcessVolume, kms_keys: Sequence[str]
) -> None:
    keyrings = [create_keyring(volume) for _ in kms_keys]
    for late, kms_key in zip(keyrings, kms_keys, strict=True):
        await late.add_key(kms_key)  # each has found the topic empty
        assert late.is_encrypted == bool(kms_keys[0])
        assert all(bool(key.wrapped_key) == late.is_encrypted for key in late.keys)


@pytest.mark.slow
@pytest.mark.integrity
async def test_running_clients_follow_rotations_and_survive_an_outage_of_kms(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyring, "ROTATION_POLL_S", 0.02)
    monkeypatch.setattr(volumes, "KEYS_VALID_S", 0.0)
    await volume.start("writer")
    async with volume.client() as client, volume.client() as reader:

        async def read_last(lsn: int) -> list[bytes]:
            return (await reader.read(lsn, 1, timeout_s=HANG_TIMEOUT_S)).payloads

        await client.append([SECRET], timeout_s=HANG_TIMEOUT_S)
        assert await eventually(lambda: read_last(1), "it is readable") == [SECRET]
        with monkeypatch.context() as outage:
            outage.setattr(client._keyring, "settings", NO_KMS)
            added = await asyncio.gather(*(create_keyring(volume).add_key(KMS_KEY) for _ in range(2)))
            await client.append([SECRET], timeout_s=HANG_TIMEOUT_S)
        assert cipher.parse_key_id(await read_stored(volume, 2)) == cipher.parse_key_id(await read_stored(volume, 1))

        async def append_with_new_key() -> int:
            lsn = (await client.append([SECRET], timeout_s=HANG_TIMEOUT_S)).last_lsn
            return lsn if cipher.parse_key_id(await read_stored(volume, lsn)) in {key.key_id for key in added} else 0

        lsn = await eventually(append_with_new_key, "the client uses a new key")
        assert await eventually(lambda: read_last(lsn), "it is readable") == [SECRET]


@pytest.mark.slow
@pytest.mark.integrity
async def test_limits_are_those_of_the_plaintext_and_changed_records_are_named(volume: InProcessVolume) -> None:
    largest = os.urandom(512 * 1024)
    settings = volumes.read_settings({"kms-key": KMS_KEY}, os.environ)
    async with volumes.VolumeWriter(volume.bus, registry=volume.registry, name="w", key_settings=settings) as writer:
        await writer.append([largest])
        with pytest.raises(volumes.VolumeLimitError, match="a record has 524289 bytes; the maximum is 524288"):
            await writer.append([largest + b"x"])
    await volume.start("writer")
    async with volume.client() as client:
        await client.append([largest, b""], timeout_s=HANG_TIMEOUT_S)
        with pytest.raises(volumes.VolumeLimitError, match="with 56 for the encryption of each record"):
            await client.append([b"x"] * 20_000)
    assert await read_all(volume, 3) == [largest, largest, b""]
    await volume.stop("writer")
    stored = await read_stored(volume, 3)
    async with volume.writer() as writer:
        await writer.appender.append([stored[:-1] + bytes([stored[-1] ^ 1]), b"forged"])
    await read_stored(volume, 5)
    with pytest.raises(volumes.DecryptionError, match="the record at LSN 4 was changed or forged"):
        await read_all(volume, 5)
    with pytest.raises(volumes.DecryptionError, match=r"LSN 5 .* it is not encrypted, but the volume is"):
        await volume.read(first_lsn=5)


@pytest.mark.slow
async def test_clients_stop_without_the_keys_until_the_backup_returns_them(
    volume: InProcessVolume, tmp_path: Path
) -> None:
    store = tmp_path / "store"
    await volume.start("writer")
    await append(volume, SECRET)
    async with backing_up(volume, open_archive(store)):
        await eventually(lambda: open_archive(store).chain.last_lsn == 1, "the backup has the record")
    await volume.stop("writer")
    await volume.bus.delete_topic(placement.topics(volume.name).keys)
    volume.writer_options = {}
    await volume.start("writer")
    for call in (
        volume.read,
        lambda: read_all(volume, 1),
        lambda: volumes.Snapshots(volume.process("owner")).save(1, chunks(SECRET)),
    ):
        with pytest.raises(volumes.KeysLostError, match=r"topic volume\.keys was lost"):
            await call()
    with pytest.raises(volumes.RequestRejectedError, match="may be encrypted, but no data keys"):
        await append(volume, SECRET)
    async with backing_up(volume, open_archive(store)):
        await eventually(lambda: key_topic.read(volume.bus, volume.registry, volume.name), "the keys are back")
    await append(volume, SECRET)
    assert await read_all(volume, 2) == [SECRET] * 2
    assert search(tmp_path, SECRET) == set()


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("way", ["clone", "restore", "same name"])
async def test_a_backup_and_the_kms_key_are_enough_to_read_records_and_snapshots(
    volume: InProcessVolume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    monkeypatch.setattr(snapshots, "PART_BYTES", len(SECRET) + 10)
    store = tmp_path / "store"
    owner = volumes.Backup(volume.process("owner"), url=str(store))
    await volume.start("writer")
    await append(volume, SECRET + b"1")
    await owner.save(1, chunks(SECRET * 3))
    async with backing_up(volume, open_archive(store)):
        await eventually(lambda: open_archive(store).chain.last_lsn == 1, "the backup has the first record")
        await create_keyring(volume).add_key(KMS_KEY)
        await append(volume, SECRET + b"2")
        await eventually(lambda: open_archive(store).chain.last_lsn == 2, "the backup has the second record")
        assert len(keys.read(open_archive(store))) == 2
    await volume.close()
    await volumes.delete_volume(volume.process("command"), volume.name)
    assert [record async for record in owner.records(1, 2)] == [(1, SECRET + b"1"), (2, SECRET + b"2")]
    if way == "same name":
        await volumes.restore_volumes(volume.process("restore"), str(store))
    else:
        volume.name = "new"
        await owner.restore(volume.name, None, shared=way == "clone")
    volume.writer_options = {}
    await volume.start(*placement.NODES, "writer")
    await append(volume, SECRET + b"3")
    assert await read_all(volume, 3) == [SECRET + b"1", SECRET + b"2", SECRET + b"3"]
    assert await read(volumes.Snapshots(volume.process("owner"), volume.name, str(store)), 1) == SECRET * 3
    assert search(tmp_path, SECRET) == set()


@pytest.mark.slow
@pytest.mark.integrity
async def test_moved_parts_of_a_snapshot_and_damaged_keys_of_a_backup_are_found(
    volume: InProcessVolume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "PART_BYTES", 1)
    store = tmp_path / "store"
    owner = volumes.Backup(volume.process("owner"), url=str(store))
    backup = open_archive(store)
    await volume.start("writer")
    await append(volume, SECRET)
    snapshot = await owner.save(1, chunks(b"abc"))
    await owner.update()
    [key] = backup.store.names(KEYS)
    for problem in ("was changed", "is missing"):
        backup.store.replace(key.name, b"x")
        if problem == "is missing":
            backup.store.delete(key.name)
        [finding] = verify.verify(backup).findings
        assert problem in finding.problem
        await owner.update()
        assert verify.verify(backup).findings == []
    second = snapshots.read_part(backup, snapshot, 2)
    snapshots.write_part(backup, snapshot, 2, second, is_last=True)
    with pytest.raises(volumes.DecryptionError, match="part 2 of the snapshot at LSN 1"):
        [part async for part in owner.read(msgspec.structs.replace(snapshot, parts=2))]
    snapshots.write_part(backup, snapshot, 1, second, is_last=False)
    with pytest.raises(volumes.DecryptionError, match="part 1 of the snapshot at LSN 1"):
        await read(owner, 1)


class Encrypted(commands.Sixfold):
    """The command line, with the name of a KMS key in its environment."""

    @property
    def environment(self) -> dict[str, str]:
        return {**super().environment, "SIXFOLD_VOLUME_KMS_KEY": KMS_KEY}


def try_json(sixfold: commands.Sixfold, *args: str) -> Any:
    completed = sixfold.run(*args, "--json")
    return json.loads(completed.stdout) if completed.returncode == 0 else None


def fill(sixfold: commands.Sixfold, volume: str, secret: bytes) -> None:
    """Appends `secret` and stores a snapshot with it. Returns when all nodes and the backup have the record."""
    sixfold.run_ok("volume", "append", "--volume", volume, "--data", secret.decode(), "--timeout", "120")

    async def save_snapshot() -> None:
        async with buses.open_bus("embedded:", data_dir=sixfold.data_dir) as bus:
            process = Process(name="owner", data_dir=sixfold.data_dir, registry=load_catalog().registry, bus=bus)
            backup = volumes.Backup(process, volume)
            await backup.save(1, chunks(secret))
            await backup.complete(120)

    asyncio.run(save_snapshot())
    for node in placement.NODES:
        command = "volume", "read", "--volume", volume, "--node", node
        eventually_sync(lambda: secret.decode() in sixfold.run(*command).stdout, f"{node} has it")  # noqa: B023


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.integrity
def test_no_file_of_bus_nodes_or_backup_has_a_record_of_an_encrypted_volume(tmp_path: Path) -> None:
    sixfold = commands.Sixfold(tmp_path / "data")
    public = b"a record of the unencrypted volume"
    up = "up", "--port", "0", "--without", "deploy.agent"
    with commands.running(Encrypted(sixfold.data_dir), *up, ready="gateway running"):
        log = sixfold.data_dir / "logs" / "volume.writer.log"
        eventually_sync(lambda: log.exists() and "kms create-key" in log.read_text(), "the writer misses its key")
        eventually_sync(lambda: try_json(sixfold, "kms", "create-key", "--alias", KMS_KEY), "the key is made")
        fill(sixfold, "default", SECRET)
        rotated = sixfold.json("volume", "rotate-key")
        assert [(key["current"], key == rotated) for key in sixfold.json("volume", "list-keys")] == [
            (False, False),
            (True, True),
        ]
        assert SECRET.decode() in sixfold.run_ok("volume", "read", "--follow", "--from", "1", "--count", "1")
        with commands.running(sixfold, "volume", "serve", "plain", ready="volume plain is running"):
            fill(sixfold, "plain", public)
        assert "is not encrypted" in sixfold.run_failing("volume", "rotate-key", "--volume", "plain", code=2)
        assert search(sixfold.data_dir, SECRET) == set()
    assert search(sixfold.data_dir, SECRET) == set()
    paths = search(sixfold.data_dir, public)
    nodes = [f"volume/plain/{node}/" for node in placement.NODES]
    for place in ("bus/", *nodes, "backups/plain/redo/", "backups/plain/parts/"):
        assert any(path.startswith(place) for path in paths), place


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.integrity
def test_the_commands_of_the_page_encrypt_a_volume_whose_last_record_is_restored_after_a_stop(tmp_path: Path) -> None:
    sixfold = commands.Sixfold(tmp_path / "data")
    [script] = [block.text for block in PAGE.blocks if "kms create-key" in block.text]
    script = script.replace("up --detach", "up --detach --port 0 --only volume,kms")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**sixfold.environment, "PATH": path, "SIXFOLD_DATA_DIR": str(sixfold.data_dir)}
    try:
        subprocess.run(["bash", "-ec", script], env=environment, cwd=tmp_path, check=True)
        [key] = sixfold.json("volume", "list-keys")
        sixfold.run_ok("volume", "append", "--data", SECRET.decode(), "--timeout", "120")
    finally:
        sixfold.run("down")
    assert search(sixfold.data_dir, SECRET) == set()
    restored = commands.Sixfold(tmp_path / "new")
    output = restored.run_ok("volume", "restore", "default", "--from", str(sixfold.data_dir / "backups"))
    assert key["kms_key"] in "".join(output.split())
    assert read_records(open_archive(sixfold.data_dir / "backups"))
