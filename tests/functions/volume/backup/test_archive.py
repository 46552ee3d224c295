"""The archive of a backup, the stores that keep it, and its data keys."""

from __future__ import annotations

import asyncio
import os
import zlib
from pathlib import Path

import msgspec
import pytest
from tests.functions.kms.local_system import System
from tests.functions.volume.backup.sample_backups import BEGAN_MS, DAY_MS, archive_of, batches, opened, records
from tests.support.object_store import MemoryStore
from tests.support.waiting import eventually

from sixfold import capability, errors
from sixfold.files import object_store
from sixfold.files.lock import FileLock
from sixfold.files.object_store import Item
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from sixfold_functions.volume.backup import archive, keys, object_format, restore, uploader, verify
from sixfold_functions.volume.encryption import key_provider
from sixfold_functions.volume.encryption.file_cipher import DataKey
from sixfold_functions.volume.encryption.keyring import KeyAccessDeniedError, KeyMissingError, Keyring
from sixfold_functions.volume.encryption.settings import KeySettings


@pytest.fixture(params=["memory", "obstore", "folder", pytest.param("s3", marks=pytest.mark.slow)])
def kept(request: pytest.FixtureRequest, tmp_path: Path) -> object_store.Store:
    """A store of each kind."""
    match request.param:
        case "memory":
            return MemoryStore()
        case "obstore":
            return object_store.open_store("memory:///")
        case "folder":
            return object_store.open_store(str(tmp_path / "backups"))
    return object_store.open_store(f"s3://{request.getfixturevalue('bucket')}/sixfold")


def test_an_object_is_created_once_and_can_be_read_in_parts_replaced_and_deleted(kept: object_store.Store) -> None:
    assert kept.create("a/b/one", b"0123456789")
    assert not kept.create("a/b/one", b"second")
    assert [kept.read("a/b/one", *part) for part in ((), (2, 3), (8, 30))] == [b"0123456789", b"234", b"89"]
    kept.replace("a/b/one", b"second")
    assert kept.read("a/b/one") == b"second"
    kept.delete("a/b/one")
    kept.delete("a/b/one")
    assert kept.names() == []
    for size in (None, 5):
        with pytest.raises(object_store.ObjectMissingError, match="has no object a/b/one"):
            kept.read("a/b/one", 0, size)


def test_objects_are_listed_by_folder_in_order(kept: object_store.Store) -> None:
    for name in ("b/2", "b/1", "a/1", "bb/1"):
        kept.create(name, b"data")
    assert kept.names("b") == [Item("b/1", 4), Item("b/2", 4)]
    assert [item.name for item in kept.names()] == ["a/1", "b/1", "b/2", "bb/1"]
    assert kept.names("c") == []


def test_a_folder_keeps_what_it_returned_from(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    happened: list[str] = []
    sync, link = os.fsync, os.link

    def synced(descriptor: int) -> None:
        happened.append("sync " + ("folder" if os.path.isdir(f"/proc/self/fd/{descriptor}") else "object"))
        sync(descriptor)

    def linked(source: Path, target: Path) -> None:
        happened.append("link")
        link(source, target)

    kept = object_store.open_store(str(tmp_path))
    kept.create("a/first", b"")
    monkeypatch.setattr(os, "fsync", synced)
    monkeypatch.setattr(os, "link", linked)
    kept.create("a/second", b"data")
    assert happened == ["sync object", "link", "sync folder"]


def test_what_a_killed_process_left_half_written_is_not_listed(tmp_path: Path) -> None:
    kept = object_store.open_store(str(tmp_path))
    kept.create("a/one", b"data")
    (tmp_path / "a" / "two#12345").write_bytes(b"da")
    assert kept.names() == [Item("a/one", 4)]


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("ftp://host/x", "expected a folder or a URL"),
        ("s3://key:secret@bucket/x", "must not contain credentials"),
        ("az://container/x", "cannot open"),
    ],
)
def test_a_url_that_cannot_be_is_refused_without_its_secrets(url: str, said: str) -> None:
    with pytest.raises(errors.UsageError, match=said) as caught:
        object_store.open_store(url)
    assert "secret" not in str(caught.value)


@pytest.mark.slow
def test_a_bucket_that_is_not_there_is_named(bucket: str) -> None:
    with pytest.raises(object_store.StoreError, match="s3://nobody-has-it/x: failed to list"):
        object_store.open_store("s3://nobody-has-it/x").names()


def test_an_object_ends_at_its_size() -> None:
    made = archive_of()
    made.add(batches(10), bytes_max=300)
    assert [piece.last_lsn for piece in made.chain.pieces] == [8, 16, 20]


def test_two_that_add_the_same_records_do_no_harm() -> None:
    kept = MemoryStore()
    one, other = archive_of(kept=kept), archive_of(kept=kept)
    one.add(batches(3))
    other.add(batches(5))
    one.add(batches(6, first_lsn=7))
    other.add(batches(4, first_lsn=11))
    one.refresh()
    assert records(one) == [f"record {lsn}".encode() for lsn in range(1, 19)]
    one.compact(retention_ms=DAY_MS)
    assert sorted(piece.last_lsn for piece in one.pieces) == [10, 18]
    assert records(other) == records(one)


def test_merging_keeps_every_record_and_every_time() -> None:
    made, plain = archive_of(), archive_of()
    for minute in range(0, 4_200, 60):
        made.add(batches(60, first_lsn=2 * minute + 1))
        plain.add(batches(60, first_lsn=2 * minute + 1))
        made.compact(retention_ms=DAY_MS)
    assert len(made.pieces) < 20 < len(plain.pieces)
    assert {piece.level for piece in made.pieces} == {0, 1, 2}
    assert records(made) == records(plain)
    for second in range(0, 4_200, 37):
        at_ms = BEGAN_MS + 1_000 * second
        assert made.find(at_ms) == plain.find(at_ms)
        assert made.find(at_ms).last_lsn == 2 * second + 2


def test_a_damaged_object_at_the_end_is_taken_anew() -> None:
    kept = MemoryStore()
    made = archive_of(batches(3), batches(2, first_lsn=7), kept=kept)
    last = f"default/{made.chain.pieces[-1].name}"
    kept.objects[last] = kept.objects[last][:50]
    made.refresh()
    assert made.tail().last_lsn == 6
    made.add(batches(2, first_lsn=7))
    assert len(records(made)) == 10


def test_a_damaged_object_is_no_reason_to_delete_what_it_replaced() -> None:
    kept = MemoryStore()
    made = archive_of(*(batches(1, first_lsn=2 * n + 1, every_ms=400_000) for n in range(3)), kept=kept)
    larger = object_format.Writing("default")
    for batch in batches(3, every_ms=400_000):
        larger.add(batch)
    head, data = larger.done()
    name = head.piece(1).name
    kept.create(f"default/{name}", data[:-1] + bytes([data[-1] ^ 1]))
    made.refresh()
    made.compact(retention_ms=DAY_MS)
    assert len(records(made)) == 6
    assert len(made.pieces) == 4


def test_a_merged_object_that_was_cut_off_is_written_again_and_stays() -> None:
    made = archive_of(
        *(batches(1, first_lsn=lsn, every_ms=every_ms) for lsn, every_ms in ((1, 1), (3, 1), (5, 200_000)))
    )
    merged = made.chain.pieces[0]._replace(level=1, last_lsn=4, last_ms=BEGAN_MS + 1)
    made.store.create(merged.name, b"cut off")
    for _ in range(2):
        made.refresh()
        made.compact(retention_ms=DAY_MS)
    assert len(records(opened(made.whole_store))) == 6


def test_the_objects_around_a_damaged_one_are_merged() -> None:
    made = archive_of(
        *(batches(1, first_lsn=lsn) for lsn in (1, 3, 5, 7, 9)), batches(1, first_lsn=11, every_ms=80_000)
    )
    made.store.replace(made.chain.pieces[2].name, b"damaged")
    assert [made.compact(retention_ms=DAY_MS) for _ in range(2)] == [0, 4]
    assert [piece.last_lsn for piece in made.chain.pieces] == [4, 6, 10, 12]


def test_a_reader_misses_no_record_of_objects_that_are_merged_while_it_reads() -> None:
    kept = MemoryStore()
    made = archive_of(*(batches(10, first_lsn=20 * n + 1, every_ms=20_000) for n in range(4)), kept=kept)
    reading = opened(kept).batches()
    first = next(reading)
    assert made.compact(retention_ms=DAY_MS) > 0
    assert [batch.first_lsn for batch in (first, *reading)] == list(range(1, 81, 2))


OLD, NEW = (DataKey(kms_key="", blob=bytes([number]) * 40, plaintext=bytes([number]) * 32) for number in (1, 2))
BOTH = Keyring([OLD, NEW], current=NEW, reencrypt=True)


def test_an_encrypted_backup_shows_no_record_and_is_read_with_its_keys_only() -> None:
    kept = MemoryStore()
    archive_of(batches(30), kept=kept)
    made = opened(kept, Keyring([OLD], current=OLD))
    for minute in range(1, 20):
        made.add(batches(30, first_lsn=60 * minute + 1))
    assert any(b"record 61" in data for data in kept.objects.values()) is False
    made.compact(retention_ms=DAY_MS)
    assert made.chain.pieces[0].level > 0
    assert not [name for name, data in kept.objects.items() if b"record 1" in data]
    expected = [f"record {lsn}".encode() for lsn in range(1, 1_201)]
    assert records(made) == expected
    with pytest.raises(KeyMissingError, match="does not have"):
        records(opened(kept, Keyring([NEW])))


@pytest.mark.parametrize("position", [-1, -40, -400])
def test_a_changed_byte_of_an_encrypted_object_is_found_even_with_its_sums_made_right(position: int) -> None:
    kept = MemoryStore()
    opened(kept, Keyring([OLD], current=OLD)).add(batches(30))
    [name] = kept.objects
    data = bytearray(kept.objects[name])
    data[position] ^= 1
    head = object_format.head_of(bytes(data), name)
    start = object_format.head_bytes(bytes(data), name)
    blocks = [
        msgspec.structs.replace(each, crc=zlib.crc32(data[start + each.position : start + each.position + each.size]))
        for each in head.blocks
    ]
    kept.objects[name] = object_format.packed(msgspec.structs.replace(head, blocks=blocks), [bytes(data[start:])])
    with pytest.raises(object_format.ObjectDamagedError, match="with the object's key"):
        records(opened(kept, Keyring([OLD])))


def reencrypted(kept: archive.Archive) -> int:
    stale = list(uploader.stale_pieces(kept))
    for piece in stale:
        uploader.rewrite(kept, piece)
    kept.refresh()
    return len(stale)


def test_nothing_is_left_under_a_retired_key_once_all_is_written_anew() -> None:
    kept = MemoryStore()
    for number, keyring in enumerate((Keyring(), Keyring([OLD], current=OLD), Keyring([OLD], current=OLD))):
        opened(kept, keyring).add(batches(30, first_lsn=60 * number + 1))
    expected = records(opened(kept, BOTH))
    assert len(expected) == 180
    assert set(verify.verify(opened(kept, BOTH)).keys) == {"", OLD.id}
    names = set(kept.objects)
    assert reencrypted(opened(kept, BOTH)) == 3
    assert reencrypted(opened(kept, BOTH)) == 0
    assert set(kept.objects) == names
    alone = opened(kept, Keyring([NEW], current=NEW))
    found = verify.verify(alone)
    assert (found.findings, set(found.keys)) == ([], {NEW.id})
    assert records(alone) == expected


def test_what_is_damaged_stays_as_it_is() -> None:
    kept = MemoryStore()
    opened(kept, Keyring([OLD], current=OLD)).add(batches(30))
    [name] = kept.objects
    kept.objects[name] = damaged = kept.objects[name][:-1] + b"x"
    other = opened(kept, BOTH)
    with pytest.raises(object_format.ObjectDamagedError, match="CRC-32 does not match"):
        uploader.rewrite(other, next(uploader.stale_pieces(other)))
    assert kept.objects[name] == damaged


def test_a_clone_reads_on_while_its_objects_are_written_anew() -> None:
    kept = MemoryStore()
    made = opened(kept, Keyring([OLD], current=OLD))
    made.add(batches(9_000))
    assert len(made.head(made.chain.pieces[0]).blocks) > 2
    origin = restore.find(made, None, volume="cloned", shared=True)
    reader = restore.SharedPast(opened(kept, BOTH), origin)
    found = [next(reader.between(1, 2))]
    longer = DataKey(kms_key="arn:aws:kms:longer", blob=NEW.blob, plaintext=NEW.plaintext)
    reencrypted(opened(kept, Keyring([OLD, longer], current=longer)))
    found += reader.between(3, 18_000)
    assert [batch.first_lsn for batch in found] == list(range(1, 18_000, 2))


def test_a_restore_that_fails_early_frees_its_locks(tmp_path: Path) -> None:
    made = opened(MemoryStore())
    made.add(batches(3))
    origin, folders = restore.find(made, None, volume="new"), {name: tmp_path / name for name in ("a1", "a2")}
    other = FileLock(tmp_path / ".restoring-a2.lock")
    other.acquire()
    with pytest.raises(restore.RestoreError, match="another process is creating"):
        restore.build(folders, origin, made, registry=TypeRegistry([]), now_ms=0)
    other.release()
    restore.build(folders, origin, made, registry=TypeRegistry([]), now_ms=0)
    assert all(each.is_dir() for each in folders.values())


def test_the_service_re_encrypts_all_objects_through_errors_of_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    kept = MemoryStore()
    made = opened(kept, Keyring([OLD], current=OLD))
    made.add(batches(30))
    made.add(batches(30, first_lsn=61))
    keeper, expected = uploader.BackupMaintenance(made), records(made)
    made.keyring = BOTH

    def lose_the_answer(name: str, data: bytes) -> None:
        MemoryStore.replace(kept, name, data)
        raise object_store.StoreError("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(kept, "replace", lose_the_answer)
        for keys_then in ({OLD.id: 2}, {OLD.id: 1, NEW.id: 1}):
            keeper._work(BEGAN_MS)
            assert verify.verify(opened(kept, BOTH)).keys == keys_then
    keeper._work(BEGAN_MS)
    assert records(opened(kept, Keyring([NEW]))) == expected
    opened(kept, Keyring([OLD], current=OLD)).add(batches(30, first_lsn=121))
    keeper._work(BEGAN_MS)
    assert verify.verify(opened(kept, BOTH)).keys == {NEW.id: 3}


async def test_a_new_data_key_of_the_key_service_is_taken_by_whoever_runs(kms: System, tmp_path: Path) -> None:
    registry = capability.installed().registry
    process = Process(name="volume.backup", data_dir=kms.data_dir, registry=registry, bus=kms.bus, options={})
    chosen = KeySettings(kms_key="alias/volume", gateway_url=kms.url)
    kept = object_store.open_store(str(tmp_path / "backups"))
    running, by_hand, later = (opened(kept, Keyring()) for _ in range(3))
    await keys.unlock(process, running, chosen, making=True)
    running.add(batches(30))
    first = running.keyring.current
    by_hand.refresh()
    await keys.unlock(process, by_hand, KeySettings(gateway_url=kms.url))
    made = await keys.rotate(process, by_hand, KeySettings(gateway_url=kms.url), reencrypt=True)
    following = asyncio.create_task(keys.follow(process, running, chosen, every_s=0.05))
    try:

        def taken() -> bool:
            current = running.keyring.current
            return current is not None and current.id == made.id and running.keyring.reencrypt

        await eventually(taken, "the one that runs has the new key")
    finally:
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
    running.add(batches(30, first_lsn=61))
    await keys.unlock(process, later, chosen)
    later.refresh()
    assert len(records(later)) == 120
    assert first is not None
    assert verify.verify(later).keys == {first.id: 1, made.id: 1}
    assert reencrypted(later) == 1

    decrypt = key_provider.KeyProvider.decrypt

    async def refusing(custodian: key_provider.KeyProvider, blob: bytes) -> bytes:
        if blob == first.blob:
            raise KeyAccessDeniedError("the key is disabled")
        return await decrypt(custodian, blob)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(key_provider.KeyProvider, "decrypt", refusing)
        alone = opened(kept, Keyring())
        await keys.unlock(process, alone, chosen)
    assert len(records(alone)) == 120
