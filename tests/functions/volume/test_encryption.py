"""Encryption at rest: what lies in a copy's folder says nothing, whoever changes or moves it is found out, and its keys."""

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
from tests.functions.volume.in_process_cluster import InsideVolume
from tests.functions.volume.simulated_nodes import (
    A1,
    LABEL,
    MARK,
    content,
    grown,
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
from sixfold_functions.kms.client import KmsError, NoAnswerError
from sixfold_functions.volume import services, topics
from sixfold_functions.volume.cli import keys as key_commands
from sixfold_functions.volume.disk import LogDamagedError
from sixfold_functions.volume.encryption import file_cipher, key_provider, keyring, kms_session
from sixfold_functions.volume.encryption import settings as encryption_settings
from sixfold_functions.volume.encryption.file_cipher import DataKey, FileCipher
from sixfold_functions.volume.encryption.keyring import KeyMissingError, Keyring, KeyWrongError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.storage import frames, reencryption, segment_cipher, segment_log, service
from sixfold_functions.volume.storage.reencryption import NoRoomError, Rewriter


def test_no_file_of_a_copy_holds_a_payload_and_readers_get_all() -> None:
    assert any(MARK in data for data in content(grown(encrypted=False).disks["a1"]).values())
    world = grown()
    before = payloads(world)
    assert len(before) == 60
    for lost in ("", "index"):
        found = content(world.disks["a1"])
        assert len(found) > 5
        for name, data in found.items():
            assert MARK not in data, name
            assert not any(key.plaintext in data for key in world.keys["a1"].made), name
        rotate(world)
        rewriter = world.copies["a1"].rewriter()
        for held in rewriter.stale():
            assert all(payloads(world) == before for _ in rewriter.rewrite(held.segment)), "reads go on meanwhile"
        assert set(ids(world.disks["a1"])) == {world.keys["a1"].made[-1].id}
        restart(world, lost=lost)
        assert payloads(world) == before


def test_a_flipped_bit_anywhere_is_found_and_never_read_as_something_else() -> None:
    """With its CRC made right again, as one who wants it unseen would."""
    disk, keys = LossyDisk(), Keys(1)
    made = log(disk, keys.keyring())
    list(made.replay())
    location = made.next_location()
    made.append([frames.Entry(frames.Kind.BATCH, 7, MARK)])
    path = disk.segments()[0]
    whole = disk.open(path).read_at(0, disk.size(path))
    frame = frames.decode(whole, location.position)
    assert frame is not None
    sealed = frame.entries[0].data
    for position in range(len(sealed)):
        changed = sealed[:position] + bytes([sealed[position] ^ 1 << position % 8]) + sealed[position + 1 :]
        forged = frames.encode(frame.sequence, [frame.entries[0]._replace(data=changed)])
        disk.write(path, whole[: location.position] + forged)
        with pytest.raises(LogDamagedError, match=r"was not written there with this segment's key"):
            log(disk, keys.keyring()).read(location)
    for position in range(location.position, len(whole)):  # and the head, without care for the CRC
        disk.write(path, whole[:position] + bytes([whole[position] ^ 4]) + whole[position + 1 :])
        with pytest.raises(LogDamagedError):
            log(disk, keys.keyring()).read(location)


@pytest.mark.parametrize("moved", [True, False], ids=["moved", "made by somebody else"])
def test_a_frame_that_was_moved_or_made_by_somebody_else_is_refused(moved: bool) -> None:
    """The second frame in the place of the third, or one in clear, as anybody can make it."""
    disk = grown().disks["a1"]
    path = disk.segments()[2]
    data = disk.open(path).read_at(0, disk.size(path))
    starts = simulated_nodes.boundaries(data)
    second, third = frames.decode(data, starts[1]), frames.decode(data, starts[2])
    assert second is not None
    assert third is not None
    entries = second.entries if moved else [frames.Entry(frames.Kind.BATCH, 1, b"forged")]
    disk.write(path, data[: starts[2]] + frames.encode(third.sequence, entries) + data[starts[3] :])
    with pytest.raises(LogDamagedError, match=r"00000003\.seg: the frame at byte \d+ was not written there"):
        list(log(disk, Keys(3).keyring()).replay(whole=True))


@pytest.fixture(params=["fresh", "written anew"])
def full(request: pytest.FixtureRequest) -> World:
    """A copy with full segments, of frames or of chunks."""
    world = grown()
    if request.param == "written anew":
        rotate(world)
        simulated_nodes.rewrite(world.copies["a1"].rewriter())
        rotate(world, reencrypt=False)
    return world


def test_a_chunk_or_a_segment_that_was_moved_is_refused(full: World) -> None:
    disk = full.disks["a1"]
    one, other = disk.segments()[1:3]
    first, second = (disk.open(path).read_at(0, disk.size(path)) for path in (one, other))
    disk.write(one, second)
    disk.write(other, first)
    with pytest.raises(KeyWrongError, match=r"segment 2 of copy a1.*the envelope was changed or copied"):
        log(disk, full.keys["a1"].keyring()).read(segment_log.Location(2, 0))


def test_damage_in_chunks_is_found_by_whoever_reads_it_and_is_mended_in_place() -> None:
    disk, keys = LossyDisk(), Keys(1)
    data = random.Random(5).randbytes(1000)
    path = A1 / "00000001.seg"
    file = disk.open(path, create=True)
    writer = segment_cipher.Writer(file, 1, LABEL, keys.keyring(), len(data), 256)
    for start in range(0, len(data), 256):
        writer.add(data[start : start + 256])
    shown = segment_cipher.opened(file, 1, LABEL, keys.keyring())
    assert shown.read_at(0, 5000) == data
    assert [shown.read_at(start, 300) for start in (0, 200, 900)] == [data[:300], data[200:500], data[900:]]
    for position in range(disk.size(path) - 1000, disk.size(path), 7):
        shown = segment_cipher.opened(file, 1, LABEL, keys.keyring())
        disk.damage(path, position)
        found = shown.read_at(0, 1000)
        wrong = [start for start in range(0, 1000, 256) if found[start : start + 256] != data[start : start + 256]]
        assert len(wrong) == 1
        assert set(found[wrong[0] : wrong[0] + 256]) == {0}
        shown.write_at(wrong[0], data[wrong[0] : wrong[0] + 256])
        assert segment_cipher.opened(file, 1, LABEL, keys.keyring()).read_at(0, 1000) == data


def test_a_wrong_key_opens_nothing_and_a_missing_one_is_named() -> None:
    disk = grown().disks["a1"]
    before = content(disk)
    true = data_key(0)
    with pytest.raises(KeyWrongError, match="cannot decrypt its envelope with data key"):
        list(log(disk, Keyring([DataKey(ARN, true.blob, bytes(32))])).replay())
    with pytest.raises(KeyMissingError, match=rf"under data key {true.id} of {ARN}, which this process does not have"):
        list(log(disk, Keyring()).replay())
    assert content(disk) == before


def recorded(monkeypatch: pytest.MonkeyPatch) -> list[tuple[bytes, bytes]]:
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
        used, rng = recorded(monkeypatch), random.Random(seed)
        disk, keys = LossyDisk(), Keys(seed)

        def start() -> tuple[segment_log.SegmentLog, Keyring]:
            keyring = keys.keyring(reencrypt=True)
            opened = log(disk, keyring, size=size)
            list(opened.replay())
            return opened, keyring

        made, keyring = start()
        for step in steps:
            if step == "write":
                made.next_location()
                made.append([frames.Entry(frames.Kind.BATCH, 1, rng.randbytes(rng.randrange(200)))])
            elif step == "rotate":
                keyring.use(keys.fresh(), reencrypt=True)
                made.roll()
            elif step == "rewrite":
                simulated_nodes.rewrite(Rewriter(disk, A1, made, label=LABEL, keyring=keyring))
            else:
                if step == "lose power":
                    # a frame was on its way: any beginning of it may be on the disk
                    disk.open(disk.segments()[-1]).append(rng.randbytes(rng.randrange(90)))
                    disk.lose_power(rng)
                made, keyring = start()
        assert len(used) == len(set(used))


def test_a_session_key_counts_to_its_end_and_then_there_is_another(monkeypatch: pytest.MonkeyPatch) -> None:
    used = recorded(monkeypatch)
    cipher = FileCipher(bytes(32), "a file", random.Random(1).randbytes)
    first = cipher.seal(b"frame", 0, 1, 0, b"one")
    cipher._count = file_cipher.COUNTS_MAX - 1
    last, following = (cipher.seal(b"frame", 0, 1, 0, data) for data in (b"last", b"following"))
    assert first[:16] == last[:16] != following[:16]
    opened = [cipher.open(b"frame", 0, 1, 0, sealed) for sealed in (first, last, following)]
    assert opened == [b"one", b"last", b"following"]
    assert len(set(used)) == 3
    assert cipher.open(b"chunk", 0, 1, 0, first) is None
    assert cipher.open(b"frame", 0, 1, 0, first[:20]) is None


def ids(disk: LossyDisk) -> list[str]:
    """The data key of each segment; empty for one in plain."""
    return [held.envelope.data_key_id if held.envelope else "" for held in reencryption.segments(disk, A1)]


def batches(of: segment_log.SegmentLog) -> list[frames.Entry]:
    entries = [entry for _, frame in of.replay(whole=True) for entry in frame.entries]
    return [entry for entry in entries if entry.kind is frames.Kind.BATCH]


def written(keyring: Keyring | None) -> LossyDisk:
    """Some full segments of one log, and the newest."""
    disk = LossyDisk()
    made = log(disk, keyring, size=700)
    list(made.replay())
    for number in range(6):
        made.next_location()
        made.append([frames.Entry(frames.Kind.BATCH, number, MARK * 20)])
    disk.sync_folder(A1)
    return disk


@pytest.mark.parametrize("power", [False, True], ids=["killed", "power lost"])
@pytest.mark.parametrize("plain", [False, True], ids=["under an old key", "plain"])
def test_a_crash_at_any_call_of_rewriting_loses_nothing_and_the_next_start_finishes(plain: bool, power: bool) -> None:
    keys, calls, crashed = Keys(3), 0, True
    before = written(None if plain else keys.keyring())
    old, new = keys.made[0], keys.fresh()
    while crashed:
        calls += 1
        disk, keyring = deepcopy(before), Keyring([old], current=None if plain else old)
        made = log(disk, keyring, size=700)
        everything = batches(made)
        assert len(everything) == 6
        simulated_nodes.crash_at(disk, calls)
        with contextlib.suppress(simulated_nodes.Crash):
            keyring.use(new, reencrypt=True)
            made.roll()
            simulated_nodes.rewrite(Rewriter(disk, A1, made, label=LABEL, keyring=keyring))
            crashed = False
        disk.before = lambda: None
        if crashed and power:
            disk.lose_power(random.Random(calls))
        newest = reencryption.segments(disk, A1)[-1]
        if newest.envelope is None or newest.envelope.data_key != new.blob:
            continue  # the rotation was not finished, so it was not answered
        keyring = Keyring([old], current=new, reencrypt=newest.reencrypt)
        made = log(disk, keyring, size=700)
        assert batches(made) == everything
        rewriter = Rewriter(disk, A1, made, label=LABEL, keyring=keyring)
        rewriter.tidy()
        simulated_nodes.rewrite(rewriter)
        assert not [name for name in disk.names(A1) if name.endswith(".new")]
        assert set(ids(disk)) == {new.id}
        assert batches(log(disk, Keyring([new]), size=700)) == everything
    assert calls > 20


def test_a_full_disk_stops_rewriting_and_harms_nothing() -> None:
    world = grown()
    rotate(world)
    everything, before = payloads(world), ids(world.disks["a1"])
    world.disks["a1"].room_bytes = 2000
    with pytest.raises(NoRoomError, match="not enough disk space in /volume/a1 to re-encrypt segment 1"):
        simulated_nodes.rewrite(world.copies["a1"].rewriter())
    world.disks["a1"].room_bytes = None
    assert ids(world.disks["a1"]) == before
    assert not [name for name in world.disks["a1"].names(A1) if name.endswith(".new")]
    assert payloads(world) == everything
    simulated_nodes.rewrite(world.copies["a1"].rewriter())
    assert payloads(world) == everything


def test_a_damaged_segment_is_named_and_stays_as_it_is(full: World) -> None:
    disk = full.disks["a1"]
    path = disk.segments()[1]
    disk.damage(path, disk.size(path) // 2)
    rotate(full)
    before = disk.open(path).read_at(0, 1 << 20)
    rewriter = full.copies["a1"].rewriter()
    for held in rewriter.stale():
        if held.segment == 2:
            with pytest.raises(LogDamagedError, match=r"00000002\.seg: .* keeps its old data key"):
                list(rewriter.rewrite(2))
        else:
            list(rewriter.rewrite(held.segment))
    assert disk.open(path).read_at(0, 1 << 20) == before
    assert [held.segment for held in rewriter.stale()] == [2]
    assert full.copies["a1"].mender().log.suspects == {2}


async def test_reencryption_goes_on_once_a_damaged_segment_is_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "RETRY_S", 0.01)
    world = grown(20)
    world.disks["a1"].damage(A1 / "00000001.seg", 2000)
    rotate(world)
    keys = service.KeyService(world.copies["a1"], mock.Mock(), clock=SystemClock())
    with capture_logs() as said:
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(keys.run())
            await eventually(lambda: any(each.get("failed") for each in said), "one segment is left")
            world.disks["a1"].damage(A1 / "00000001.seg", 2000)  # flips the bit back
            await eventually(lambda: not world.copies["a1"].rewriter().stale(), "none is left")
            running.cancel()


async def test_rotate_key_does_not_wait_for_a_copy_whose_rotation_failed() -> None:
    state = VolumeKeysReplied(volume="default", copy="a1", request_id="", left_files=1, error="denied")
    found = [key_commands.CopyKeys(copy="a1", answers=True, state=state, error=state.error)]
    process = mock.Mock(clock=mock.Mock(sleep=mock.AsyncMock(side_effect=AssertionError("it waits"))))
    assert await key_commands._finished(process, mock.Mock(), found) == found


ALIAS = "alias/volume"


@pytest.fixture
async def volume(kms: System) -> AsyncIterator[InsideVolume]:
    made = InsideVolume(kms.bus, kms.data_dir)
    made.options = {"kms-key": ALIAS, "gateway-url": kms.url}
    await kms.bus.create_topics(topics.specs())
    try:
        yield made
    finally:
        await made.close()


async def keys(volume: InsideVolume, copy: str, **asked: bool) -> VolumeKeysReplied:
    async with volume.client() as client:
        return await client.reader.keys(copy, timeout_s=30.0, **asked)


async def written_anew(volume: InsideVolume, copy: str) -> None:
    async def written() -> bool:
        return (await keys(volume, copy)).left_files == 0

    await eventually(written, f"{copy} was written anew")


def files_with(folder: Path, wanted: bytes) -> list[str]:
    return [path.name for path in folder.rglob("*") if path.is_file() and wanted in path.read_bytes()]


async def test_six_copies_are_encrypted(kms: System, volume: InsideVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[file_cipher.DataKey] = []

    def recorded(*fields: Any) -> file_cipher.DataKey:
        made.append(file_cipher.DataKey(*fields))
        return made[-1]

    monkeypatch.setattr(key_provider, "DataKey", recorded)
    with capture_logs() as said:
        await volume.start(*placement.COPIES)
        await volume.append_each([MARK + b"before"])
        before = {copy: (await keys(volume, copy)).keys for copy in placement.COPIES}
        assert len({use.data_key for uses in before.values() for use in uses}) == 6
        assert not (await keys(volume, "a1", rotate=True, reencrypt=True)).error
        await written_anew(volume, "a1")
        (use,) = (await keys(volume, "a1")).keys
        assert (use.current, use.files) == (True, 2)
        assert use.data_key != before["a1"][0].data_key
        announced = await topics.last_records(volume.bus, placement.topics("default").membership, 100)
        assert any(use.data_key.encode() in (each.value or b"") for each in announced), "new copies learn of it"
        await volume.stop("a1")
        await volume.start("a1")
        await volume.append_each([MARK + b"after"])
    assert await volume.read("a1") == await volume.read("c2") == [MARK + b"before", MARK + b"after"]
    assert len(made) == 8
    assert files_with(kms.data_dir / "volume", MARK) == []
    for key in made:
        for shape in (key.plaintext, base64.b64encode(key.plaintext), key.plaintext.hex().encode()):
            assert files_with(kms.data_dir, shape) == []
        assert repr(key.plaintext) not in repr(said)
        assert repr(key.plaintext) not in repr(key)
    audited = await kms.audited("GenerateDataKey")
    assert audited["requestParameters"]["encryptionContext"]["volume"] == "default"
    assert audited["requestParameters"]["encryptionContext"]["copy"] in placement.COPIES


async def test_a_role_that_may_not_decrypt_keys_starts_a_copy_once(kms: System, volume: InsideVolume) -> None:
    await kms.issuer()
    await kms.role("storage", [{"Effect": "Allow", "Action": "kms:GenerateDataKey", "Resource": "*"}])
    token = kms.data_dir / "storage.jwt"
    token.write_text(kms.token())
    volume.options |= {"kms-role": "storage", "kms-token-file": str(token)}
    await volume.start("a1")
    await volume.stop("a1")
    before = {path.name: path.read_bytes() for path in volume.folder("a1").iterdir()}
    with pytest.raises(keyring.KeyAccessDeniedError, match=r"copy a1 of volume default: .*AccessDenied.*kms:Decrypt"):
        await volume.start("a1")
    assert {path.name: path.read_bytes() for path in volume.folder("a1").iterdir()} == before
    allowed = {"Effect": "Allow", "Action": ["kms:Decrypt", "kms:GenerateDataKey"], "Resource": "*"}
    context = {"StringEquals": {"kms:EncryptionContext:copy": "a1"}}
    await kms.role("storage", [{**allowed, "Condition": context}])

    async def starts() -> bool:
        try:
            await volume.start("a1")
        except keyring.KeyAccessDeniedError:
            return False  # a role that was defined anew counts within a quarter of a second
        return True

    await eventually(starts, "the role may open keys now")
    with pytest.raises(keyring.KeyAccessDeniedError, match="AccessDenied"):
        await volume.start("b1")


async def test_a_copy_waits_for_the_key_service_says_so_and_can_be_stopped(kms: System, volume: InsideVolume) -> None:
    del volume.options["gateway-url"]
    stopped = volume.process("a2", {"copy": "a2", "kms-key": ALIAS})
    with capture_logs() as said:
        starting, running = asyncio.create_task(volume.start("a1")), asyncio.create_task(services.run_storage(stopped))
        await eventually(lambda: sum("no gateway runs on" in each.get("error", "") for each in said) > 1, "both say so")
    stopped.stopping.set()
    await running
    assert (volume.folder("a2").exists(), starting.done()) == (False, False)
    system_file.write(kms.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=kms.url))
    await starting
    assert [use.current for use in (await keys(volume, "a1")).keys] == [True]


async def test_a_copy_asks_again_while_the_key_service_does_not_respond(
    kms: System, volume: InsideVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway answers with HTTP 503 while the root key is sealed."""
    failures = [NoAnswerError("no reply"), KmsError("HTTP 503", "sealed"), KmsError("KMSInternalException", "")]
    monkeypatch.setattr(kms_session, "_session", mock.AsyncMock(side_effect=[*failures, await kms.operator()]))
    monkeypatch.setattr(key_provider, "RETRY_S", 0.0)
    await volume.start("a1")
    assert [use.current for use in (await keys(volume, "a1")).keys] == [True]


async def test_a_plain_copy_is_encrypted_once_a_key_is_configured(kms: System, volume: InsideVolume) -> None:
    key, volume.options = volume.options, {}
    await volume.start(*placement.COPIES)
    async with volume.writer() as writer:
        await writer.append([MARK + b"one"])
    assert files_with(volume.folder("a1"), MARK) == ["00000001.seg"]
    refused = await keys(volume, "a1", rotate=True)
    assert "is not encrypted and has no KMS key" in refused.error
    assert [(use.data_key, use.current) for use in refused.keys] == [("", True)]
    await volume.stop("a1")
    volume.options = key
    await volume.start("a1")
    uses = (await keys(volume, "a1")).keys
    assert [(bool(use.data_key), use.current) for use in uses] == [(False, False), (True, True)]
    async with volume.writer() as writer:
        last = await writer.append([MARK + b"two"])
        await eventually(lambda: volume.is_level(last.last_lsn), "all six are level")
    assert files_with(volume.folder("a1"), MARK + b"two") == []
    assert files_with(volume.folder("a2"), MARK + b"two") == ["00000001.seg"]
    assert (await keys(volume, "a1", rotate=True, reencrypt=True)).left_files == 2
    await written_anew(volume, "a1")
    assert files_with(volume.folder("a1"), MARK) == []
    volume.options = {"gateway-url": kms.url}  # the log names its key from now on
    await volume.stop("a1")
    await volume.start("a1")
    assert await volume.read("a1") == [MARK + b"one", MARK + b"two"]
    await volume.lose("a1")
    await volume.start("a1")
    assert [bool(use.data_key) for use in (await keys(volume, "a1")).keys] == [True], "an emptied copy stays encrypted"


def test_role_and_token_belong_together() -> None:
    environment = {"SIXFOLD_VOLUME_KMS_KEY": "alias/other", "SIXFOLD_VOLUME_GATEWAY_URL": "http://gateway:6480"}
    found = encryption_settings.read({"kms-key": ALIAS}, environment)
    assert (found.kms_key, found.gateway_url, found.role) == (ALIAS, "http://gateway:6480", "")
    with pytest.raises(errors.UsageError, match=r"must be used together.*found only a role"):
        encryption_settings.read({"kms-role": "storage"}, {})
