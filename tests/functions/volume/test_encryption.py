"""Encryption at rest: what lies in a node's directory reveals nothing, changed or moved data is detected, and its keys."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import random
from collections.abc import AsyncIterator
from copy import deepcopy
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs
from tests.functions.kms.local_system import System
from tests.functions.volume import simulated_nodes
from tests.functions.volume.in_process_cluster import InProcessVolume
from tests.functions.volume.simulated_nodes import (
    A1,
    LABEL,
    MARK,
    build_world,
    content,
    log,
    payloads,
    restart,
    rotate,
)
from tests.simulation.lossy import ARN, Keys, LossyDisk, data_key
from tests.simulation.world import World
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.clock import SystemClock
from sixfold.files import system_file
from sixfold_events.types.volume import VolumeKeysReplied
from sixfold_functions.kms.client import KmsError, ReplyTimeoutError
from sixfold_functions.volume import topics
from sixfold_functions.volume.cli import keys as key_commands
from sixfold_functions.volume.disk import LogDamagedError
from sixfold_functions.volume.encryption import file_cipher, key_provider, keyring, kms_session
from sixfold_functions.volume.encryption import settings as encryption_settings
from sixfold_functions.volume.encryption.file_cipher import DataKey, FileCipher
from sixfold_functions.volume.encryption.keyring import KeyMissingError, Keyring, WrongKeyError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.services.storage import run_storage
from sixfold_functions.volume.storage import frames, reencryption, segment_cipher, segment_log, service
from sixfold_functions.volume.storage.reencryption import DiskFullError, SegmentRewriter


def test_no_file_of_a_node_holds_a_payload_and_readers_get_all() -> None:
    assert any(MARK in data for data in content(build_world(encrypted=False).disks["a1"]).values())
    world = build_world()
    before = payloads(world)
    assert len(before) == 60
    for lost in ("", "index"):
        files = content(world.disks["a1"])
        assert len(files) > 5
        for name, data in files.items():
            assert MARK not in data, name
            assert not any(key.plaintext in data for key in world.keys["a1"].created), name
        rotate(world)
        rewriter = world.nodes["a1"].create_rewriter()
        for segment_key in rewriter.list_stale_segments():
            assert all(payloads(world) == before for _ in rewriter.rewrite(segment_key.segment)), (
                "reads go on meanwhile"
            )
        assert set(ids(world.disks["a1"])) == {world.keys["a1"].created[-1].id}
        restart(world, lost=lost)
        assert payloads(world) == before


def test_a_flipped_bit_anywhere_is_found_and_never_read_as_something_else() -> None:
    """With its CRC made right again, as one who wants it unseen would."""
    disk, keys = LossyDisk(), Keys(1)
    node_log = log(disk, keys.keyring())
    list(node_log.replay())
    location = node_log.prepare_next_location()
    node_log.append([frames.FrameEntry(frames.EntryKind.BATCH, 7, MARK)])
    path = disk.segments()[0]
    original = disk.open(path).read_at(0, disk.size(path))
    frame = frames.decode(original, location.position)
    assert frame is not None
    sealed = frame.entries[0].data
    for position in range(len(sealed)):
        changed = sealed[:position] + bytes([sealed[position] ^ 1 << position % 8]) + sealed[position + 1 :]
        forged = frames.encode(frame.sequence, [frame.entries[0]._replace(data=changed)])
        disk.write(path, original[: location.position] + forged)
        with pytest.raises(LogDamagedError, match=r"was not written there with this segment's key"):
            log(disk, keys.keyring()).read(location)
    for position in range(location.position, len(original)):  # and the head, without care for the CRC
        disk.write(path, original[:position] + bytes([original[position] ^ 4]) + original[position + 1 :])
        with pytest.raises(LogDamagedError):
            log(disk, keys.keyring()).read(location)


@pytest.mark.parametrize("moved", [True, False], ids=["moved", "forged"])
def test_a_moved_or_forged_frame_is_rejected(moved: bool) -> None:
    """The second frame instead of the third, or one in clear, as anyone can make it."""
    disk = build_world().disks["a1"]
    path = disk.segments()[2]
    data = disk.open(path).read_at(0, disk.size(path))
    starts = simulated_nodes.boundaries(data)
    second, third = frames.decode(data, starts[1]), frames.decode(data, starts[2])
    assert second is not None
    assert third is not None
    entries = second.entries if moved else [frames.FrameEntry(frames.EntryKind.BATCH, 1, b"forged")]
    disk.write(path, data[: starts[2]] + frames.encode(third.sequence, entries) + data[starts[3] :])
    with pytest.raises(LogDamagedError, match=r"00000003\.seg: the frame at byte \d+ was not written there"):
        list(log(disk, Keys(3).keyring()).replay(from_start=True))


@pytest.fixture(params=["fresh", "re-encrypted"])
def full(request: pytest.FixtureRequest) -> World:
    """A node with full segments, of frames or of chunks."""
    world = build_world()
    if request.param == "re-encrypted":
        rotate(world)
        simulated_nodes.rewrite(world.nodes["a1"].create_rewriter())
        rotate(world, reencrypt=False)
    return world


def test_a_chunk_or_a_segment_that_was_moved_is_rejected(full: World) -> None:
    disk = full.disks["a1"]
    first_path, second_path = disk.segments()[1:3]
    first, second = (disk.open(path).read_at(0, disk.size(path)) for path in (first_path, second_path))
    disk.write(first_path, second)
    disk.write(second_path, first)
    with pytest.raises(WrongKeyError, match=r"segment 2 of node a1.*the envelope was changed or copied"):
        log(disk, full.keys["a1"].keyring()).read(segment_log.FrameLocation(2, 0))


def test_damage_in_chunks_is_found_on_read_and_repaired_in_place() -> None:
    disk, keys = LossyDisk(), Keys(1)
    data = random.Random(5).randbytes(1000)
    path = A1 / "00000001.seg"
    file = disk.open(path, create=True)
    writer = segment_cipher.ChunkWriter(file, 1, LABEL, keys.keyring(), len(data), 256)
    for start in range(0, len(data), 256):
        writer.add(data[start : start + 256])
    decrypted = segment_cipher.open_decrypted(file, 1, LABEL, keys.keyring())
    assert decrypted.read_at(0, 5000) == data
    assert [decrypted.read_at(start, 300) for start in (0, 200, 900)] == [data[:300], data[200:500], data[900:]]
    for position in range(disk.size(path) - 1000, disk.size(path), 7):
        decrypted = segment_cipher.open_decrypted(file, 1, LABEL, keys.keyring())
        disk.damage(path, position)
        read_back = decrypted.read_at(0, 1000)
        wrong = [start for start in range(0, 1000, 256) if read_back[start : start + 256] != data[start : start + 256]]
        assert len(wrong) == 1
        assert set(read_back[wrong[0] : wrong[0] + 256]) == {0}
        decrypted.write_at(wrong[0], data[wrong[0] : wrong[0] + 256])
        assert segment_cipher.open_decrypted(file, 1, LABEL, keys.keyring()).read_at(0, 1000) == data


def test_a_wrong_key_opens_nothing_and_a_missing_one_is_named() -> None:
    disk = build_world().disks["a1"]
    before = content(disk)
    true = data_key(0)
    with pytest.raises(WrongKeyError, match="cannot decrypt its envelope with data key"):
        list(log(disk, Keyring([DataKey(ARN, true.blob, bytes(32))])).replay())
    with pytest.raises(KeyMissingError, match=rf"under data key {true.id} of {ARN}, which this process does not have"):
        list(log(disk, Keyring()).replay())
    assert content(disk) == before


def record_nonces(monkeypatch: pytest.MonkeyPatch) -> list[tuple[bytes, bytes]]:
    """Every key and nonce that anything is encrypted with from now on."""
    real, used = AESGCM, list[tuple[bytes, bytes]]()

    class Cipher:
        def __init__(self, key: bytes) -> None:
            self._key = key
            self._cipher = real(key)
            self.decrypt = self._cipher.decrypt

        def encrypt(self, nonce: bytes, data: bytes, bound: bytes) -> bytes:
            used.append((self._key, nonce))
            return self._cipher.encrypt(nonce, data, bound)

    monkeypatch.setattr(file_cipher, "AESGCM", Cipher)
    return used


STEPS = st.lists(st.sampled_from(["write", "write", "write", "lose power", "kill", "rotate", "rewrite"]), max_size=40)


@settings(max_examples=60, deadline=None)
@given(steps=STEPS, seed=st.integers(0, 1 << 30), size=st.sampled_from([300, 1500, 1 << 20]))
def test_no_nonce_is_used_twice_under_one_key_whatever_crashes(steps: list[str], seed: int, size: int) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        used, rng = record_nonces(monkeypatch), random.Random(seed)
        disk, keys = LossyDisk(), Keys(seed)

        def start() -> tuple[segment_log.SegmentLog, Keyring]:
            keyring = keys.keyring(reencrypt=True)
            reopened = log(disk, keyring, size=size)
            list(reopened.replay())
            return reopened, keyring

        node_log, keyring = start()
        for step in steps:
            if step == "write":
                node_log.prepare_next_location()
                node_log.append([frames.FrameEntry(frames.EntryKind.BATCH, 1, rng.randbytes(rng.randrange(200)))])
            elif step == "rotate":
                keyring.use(keys.fresh(), reencrypt=True)
                node_log.roll()
            elif step == "rewrite":
                simulated_nodes.rewrite(SegmentRewriter(disk, A1, node_log, label=LABEL, keyring=keyring))
            else:
                if step == "lose power":
                    # a frame was on its way: any beginning of it may be on the disk
                    disk.open(disk.segments()[-1]).append(rng.randbytes(rng.randrange(90)))
                    disk.lose_power(rng)
                node_log, keyring = start()
        assert len(used) == len(set(used))


def test_a_session_key_counts_to_its_end_and_then_there_is_another(monkeypatch: pytest.MonkeyPatch) -> None:
    used = record_nonces(monkeypatch)
    cipher = FileCipher(bytes(32), "a file", random.Random(1).randbytes)
    first = cipher.seal(b"frame", 0, 1, 0, b"one")
    cipher._count = file_cipher.MESSAGES_PER_SESSION_MAX - 1
    last, following = (cipher.seal(b"frame", 0, 1, 0, data) for data in (b"last", b"following"))
    assert first[:16] == last[:16] != following[:16]
    plaintexts = [cipher.open(b"frame", 0, 1, 0, sealed) for sealed in (first, last, following)]
    assert plaintexts == [b"one", b"last", b"following"]
    assert len(set(used)) == 3
    assert cipher.open(b"chunk", 0, 1, 0, first) is None
    assert cipher.open(b"frame", 0, 1, 0, first[:20]) is None


def ids(disk: LossyDisk) -> list[str]:
    """The data key of each segment; empty for one in plain."""
    return [
        segment_key.envelope.data_key_id if segment_key.envelope else ""
        for segment_key in reencryption.list_segment_keys(disk, A1)
    ]


def batches(node_log: segment_log.SegmentLog) -> list[frames.FrameEntry]:
    entries = [entry for _, frame in node_log.replay(from_start=True) for entry in frame.entries]
    return [entry for entry in entries if entry.kind is frames.EntryKind.BATCH]


def write_segments(keyring: Keyring | None) -> LossyDisk:
    """Some full segments of one log, and the newest."""
    disk = LossyDisk()
    node_log = log(disk, keyring, size=700)
    list(node_log.replay())
    for number in range(6):
        node_log.prepare_next_location()
        node_log.append([frames.FrameEntry(frames.EntryKind.BATCH, number, MARK * 20)])
    disk.sync_directory(A1)
    return disk


@pytest.mark.parametrize("power", [False, True], ids=["killed", "power lost"])
@pytest.mark.parametrize("plain", [False, True], ids=["under an old key", "plain"])
def test_a_crash_at_any_call_of_rewriting_loses_nothing_and_the_next_start_finishes(plain: bool, power: bool) -> None:
    keys, calls, crashed = Keys(3), 0, True
    before = write_segments(None if plain else keys.keyring())
    old, new = keys.created[0], keys.fresh()
    while crashed:
        calls += 1
        disk, keyring = deepcopy(before), Keyring([old], current=None if plain else old)
        node_log = log(disk, keyring, size=700)
        everything = batches(node_log)
        assert len(everything) == 6
        simulated_nodes.crash_at(disk, calls)
        with contextlib.suppress(simulated_nodes.Crash):
            keyring.use(new, reencrypt=True)
            node_log.roll()
            simulated_nodes.rewrite(SegmentRewriter(disk, A1, node_log, label=LABEL, keyring=keyring))
            crashed = False
        disk.before = lambda: None
        if crashed and power:
            disk.lose_power(random.Random(calls))
        newest = reencryption.list_segment_keys(disk, A1)[-1]
        if newest.envelope is None or newest.envelope.data_key != new.blob:
            continue  # the rotation was not finished, so it got no reply
        keyring = Keyring([old], current=new, reencrypt=newest.reencrypt)
        node_log = log(disk, keyring, size=700)
        assert batches(node_log) == everything
        rewriter = SegmentRewriter(disk, A1, node_log, label=LABEL, keyring=keyring)
        rewriter.remove_temporary_files()
        simulated_nodes.rewrite(rewriter)
        assert not [name for name in disk.names(A1) if name.endswith(".new")]
        assert set(ids(disk)) == {new.id}
        assert batches(log(disk, Keyring([new]), size=700)) == everything
    assert calls > 20


def test_a_full_disk_stops_rewriting_and_harms_nothing() -> None:
    world = build_world()
    rotate(world)
    everything, before = payloads(world), ids(world.disks["a1"])
    world.disks["a1"].room_bytes = 2000
    with pytest.raises(DiskFullError, match="not enough disk space in /volume/a1 to re-encrypt segment 1"):
        simulated_nodes.rewrite(world.nodes["a1"].create_rewriter())
    world.disks["a1"].room_bytes = None
    assert ids(world.disks["a1"]) == before
    assert not [name for name in world.disks["a1"].names(A1) if name.endswith(".new")]
    assert payloads(world) == everything
    simulated_nodes.rewrite(world.nodes["a1"].create_rewriter())
    assert payloads(world) == everything


def test_a_damaged_segment_is_named_and_stays_as_it_is(full: World) -> None:
    disk = full.disks["a1"]
    path = disk.segments()[1]
    disk.damage(path, disk.size(path) // 2)
    rotate(full)
    before = disk.open(path).read_at(0, 1 << 20)
    rewriter = full.nodes["a1"].create_rewriter()
    for segment_key in rewriter.list_stale_segments():
        if segment_key.segment == 2:
            with pytest.raises(LogDamagedError, match=r"00000002\.seg: .* keeps its old data key"):
                list(rewriter.rewrite(2))
        else:
            list(rewriter.rewrite(segment_key.segment))
    assert disk.open(path).read_at(0, 1 << 20) == before
    assert [segment_key.segment for segment_key in rewriter.list_stale_segments()] == [2]
    assert full.nodes["a1"].create_segment_repair().log.suspects == {2}


async def test_reencryption_goes_on_once_a_damaged_segment_is_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "RETRY_S", 0.01)
    world = build_world(20)
    world.disks["a1"].damage(A1 / "00000001.seg", 2000)
    rotate(world)
    keys = service.KeyService(world.nodes["a1"], mock.Mock(), clock=SystemClock())
    with capture_logs() as logs:
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(keys.run())
            await eventually(lambda: any(log_entry.get("failed") for log_entry in logs), "one segment is left")
            world.disks["a1"].damage(A1 / "00000001.seg", 2000)  # flips the bit back
            await eventually(lambda: not world.nodes["a1"].create_rewriter().list_stale_segments(), "none is left")
            running.cancel()


async def test_rotate_key_does_not_wait_for_a_node_whose_rotation_failed() -> None:
    state = VolumeKeysReplied(volume="default", node="a1", request_id="", left_files=1, error="denied")
    reports = [key_commands.NodeKeys(node="a1", responds=True, state=state, error=state.error)]
    process = mock.Mock(clock=mock.Mock(sleep=mock.AsyncMock(side_effect=AssertionError("it waits"))))
    assert await key_commands._wait_for_reencryption(process, mock.Mock(), reports) == reports


ALIAS = "alias/volume"


@pytest.fixture
async def volume(kms: System) -> AsyncIterator[InProcessVolume]:
    cluster = InProcessVolume(kms.bus, kms.data_dir)
    cluster.options = {"kms-key": ALIAS, "gateway-url": kms.url}
    await kms.bus.create_topics(topics.build_specs())
    try:
        yield cluster
    finally:
        await cluster.close()


async def keys(volume: InProcessVolume, node: str, **options: bool) -> VolumeKeysReplied:
    async with volume.client() as client:
        return await client.node_client.request_keys(node, timeout_s=30.0, **options)


async def wait_for_reencryption(volume: InProcessVolume, node: str) -> None:
    async def is_reencrypted() -> bool:
        return (await keys(volume, node)).left_files == 0

    await eventually(is_reencrypted, f"{node} was re-encrypted")


def files_with(directory: Path, needle: bytes) -> list[str]:
    return [path.name for path in directory.rglob("*") if path.is_file() and needle in path.read_bytes()]


async def test_six_nodes_are_encrypted(kms: System, volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    data_keys: list[file_cipher.DataKey] = []

    def recorded(*fields: Any) -> file_cipher.DataKey:
        data_keys.append(file_cipher.DataKey(*fields))
        return data_keys[-1]

    monkeypatch.setattr(key_provider, "DataKey", recorded)
    with capture_logs() as logs:
        await volume.start(*placement.NODES)
        await volume.append_each([MARK + b"before"])
        before = {node: (await keys(volume, node)).keys for node in placement.NODES}
        assert len({use.data_key for uses in before.values() for use in uses}) == 6
        assert not (await keys(volume, "a1", rotate=True, reencrypt=True)).error
        await wait_for_reencryption(volume, "a1")
        (use,) = (await keys(volume, "a1")).keys
        assert (use.current, use.files) == (True, 2)
        assert use.data_key != before["a1"][0].data_key
        announced = await topics.read_last_records(volume.bus, placement.topics("default").membership, 100)
        assert any(use.data_key.encode() in (record.value or b"") for record in announced), "new nodes learn of it"
        await volume.stop("a1")
        await volume.start("a1")
        await volume.append_each([MARK + b"after"])
    assert await volume.read("a1") == await volume.read("c2") == [MARK + b"before", MARK + b"after"]
    assert len(data_keys) == 8
    assert files_with(kms.data_dir / "volume", MARK) == []
    for key in data_keys:
        for shape in (key.plaintext, base64.b64encode(key.plaintext), key.plaintext.hex().encode()):
            assert files_with(kms.data_dir, shape) == []
        assert repr(key.plaintext) not in repr(logs)
        assert repr(key.plaintext) not in repr(key)
    audited = await kms.wait_for_audit_record("GenerateDataKey")
    assert audited["requestParameters"]["encryptionContext"]["volume"] == "default"
    assert audited["requestParameters"]["encryptionContext"]["node"] in placement.NODES


async def test_a_role_that_may_not_decrypt_keys_starts_a_node_once(kms: System, volume: InProcessVolume) -> None:
    await kms.create_issuer()
    await kms.put_role("storage", [{"Effect": "Allow", "Action": "kms:GenerateDataKey", "Resource": "*"}])
    token = kms.data_dir / "storage.jwt"
    token.write_text(kms.token())
    volume.options |= {"kms-role": "storage", "kms-token-file": str(token)}
    await volume.start("a1")
    await volume.stop("a1")
    before = {path.name: path.read_bytes() for path in volume.directory("a1").iterdir()}
    with pytest.raises(keyring.KeyAccessDeniedError, match=r"node a1 of volume default: .*AccessDenied.*kms:Decrypt"):
        await volume.start("a1")
    assert {path.name: path.read_bytes() for path in volume.directory("a1").iterdir()} == before
    allowed = {"Effect": "Allow", "Action": ["kms:Decrypt", "kms:GenerateDataKey"], "Resource": "*"}
    context = {"StringEquals": {"kms:EncryptionContext:node": "a1"}}
    await kms.put_role("storage", [{**allowed, "Condition": context}])

    async def starts() -> bool:
        try:
            await volume.start("a1")
        except keyring.KeyAccessDeniedError:
            return False  # a role that was redefined counts within a quarter of a second
        return True

    await eventually(starts, "the role may open keys now")
    with pytest.raises(keyring.KeyAccessDeniedError, match="AccessDenied"):
        await volume.start("b1")


async def test_a_node_waits_for_the_key_service_says_so_and_can_be_stopped(
    kms: System, volume: InProcessVolume
) -> None:
    del volume.options["gateway-url"]
    stopped = volume.process("a2", {"node": "a2", "kms-key": ALIAS})
    with capture_logs() as logs:
        starting, running = asyncio.create_task(volume.start("a1")), asyncio.create_task(run_storage(stopped))
        await eventually(
            lambda: sum("no gateway runs on" in log_entry.get("error", "") for log_entry in logs) > 1, "both say so"
        )
    stopped.stopping.set()
    await running
    assert (volume.directory("a2").exists(), starting.done()) == (False, False)
    system_file.write(kms.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=kms.url))
    await starting
    assert [use.current for use in (await keys(volume, "a1")).keys] == [True]


async def test_a_node_retries_while_the_key_service_does_not_respond(
    kms: System, volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway responds with HTTP 503 while the root key is sealed."""
    failures = [ReplyTimeoutError("no reply"), KmsError("HTTP 503", "sealed"), KmsError("KMSInternalException", "")]
    monkeypatch.setattr(kms_session, "_create_session", mock.AsyncMock(side_effect=[*failures, await kms.operator()]))
    monkeypatch.setattr(key_provider, "RETRY_S", 0.0)
    await volume.start("a1")
    assert [use.current for use in (await keys(volume, "a1")).keys] == [True]


async def test_a_plain_node_is_encrypted_once_a_key_is_configured(kms: System, volume: InProcessVolume) -> None:
    key, volume.options = volume.options, {}
    await volume.start(*placement.NODES)
    async with volume.writer() as writer:
        await writer.append([MARK + b"one"])
    assert files_with(volume.directory("a1"), MARK) == ["00000001.seg"]
    rejected = await keys(volume, "a1", rotate=True)
    assert "is not encrypted and has no KMS key" in rejected.error
    assert [(use.data_key, use.current) for use in rejected.keys] == [("", True)]
    await volume.stop("a1")
    volume.options = key
    await volume.start("a1")
    uses = (await keys(volume, "a1")).keys
    assert [(bool(use.data_key), use.current) for use in uses] == [(False, False), (True, True)]
    async with volume.writer() as writer:
        last = await writer.append([MARK + b"two"])
        await eventually(lambda: volume.is_caught_up(last.last_lsn), "all six are level")
    assert files_with(volume.directory("a1"), MARK + b"two") == []
    assert files_with(volume.directory("a2"), MARK + b"two") == ["00000001.seg"]
    assert (await keys(volume, "a1", rotate=True, reencrypt=True)).left_files == 2
    await wait_for_reencryption(volume, "a1")
    assert files_with(volume.directory("a1"), MARK) == []
    volume.options = {"gateway-url": kms.url}  # the log names its key from now on
    await volume.stop("a1")
    await volume.start("a1")
    assert await volume.read("a1") == [MARK + b"one", MARK + b"two"]
    await volume.lose("a1")
    await volume.start("a1")
    assert [bool(use.data_key) for use in (await keys(volume, "a1")).keys] == [True], "an emptied node stays encrypted"


def test_role_and_token_belong_together() -> None:
    environment = {"SIXFOLD_VOLUME_KMS_KEY": "alias/other", "SIXFOLD_VOLUME_GATEWAY_URL": "http://gateway:6480"}
    key_settings = encryption_settings.read({"kms-key": ALIAS}, environment)
    assert (key_settings.kms_key, key_settings.gateway_url, key_settings.role) == (ALIAS, "http://gateway:6480", "")
    with pytest.raises(errors.UsageError, match=r"must be used together.*found only a role"):
        encryption_settings.read({"kms-role": "storage"}, {})
