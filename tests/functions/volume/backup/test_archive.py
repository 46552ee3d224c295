"""The archive of a backup, the stores that keep it, and its data keys."""

from __future__ import annotations

import asyncio
import os
import zlib
from pathlib import Path

import msgspec
import pytest
from tests.functions.kms.local_system import System
from tests.functions.volume.backup.sample_backups import (
    DAY_MS,
    START_MS,
    batches,
    build_archive,
    open_archive,
    read_records,
)
from tests.support.object_store import MemoryStore
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.catalog import load_catalog
from sixfold.files import object_store
from sixfold.files.lock import FileLock
from sixfold.files.object_store import ObjectInfo
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from sixfold_functions.volume.backup import archive, keys, object_format, restore, uploader, verify
from sixfold_functions.volume.backup.ancestor import AncestorBackup
from sixfold_functions.volume.encryption import key_provider
from sixfold_functions.volume.encryption.file_cipher import DataKey
from sixfold_functions.volume.encryption.keyring import KeyAccessDeniedError, KeyMissingError, Keyring
from sixfold_functions.volume.encryption.settings import KeySettings


@pytest.fixture(params=["memory", "obstore", "directory", pytest.param("s3", marks=pytest.mark.slow)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> object_store.Store:
    """A store of each kind."""
    match request.param:
        case "memory":
            return MemoryStore()
        case "obstore":
            return object_store.open_store("memory:///")
        case "directory":
            return object_store.open_store(str(tmp_path / "backups"))
    return object_store.open_store(f"s3://{request.getfixturevalue('bucket')}/sixfold")


def test_an_object_is_created_once_and_can_be_read_in_parts_replaced_and_deleted(store: object_store.Store) -> None:
    assert store.create("a/b/one", b"0123456789")
    assert not store.create("a/b/one", b"second")
    assert [store.read("a/b/one", *part) for part in ((), (2, 3), (8, 30))] == [b"0123456789", b"234", b"89"]
    store.replace("a/b/one", b"second")
    assert store.read("a/b/one") == b"second"
    store.delete("a/b/one")
    store.delete("a/b/one")
    assert store.names() == []
    for size in (None, 5):
        with pytest.raises(object_store.ObjectMissingError, match="has no object a/b/one"):
            store.read("a/b/one", 0, size)


def test_objects_are_listed_by_directory_in_order(store: object_store.Store) -> None:
    for name in ("b/2", "b/1", "a/1", "bb/1"):
        store.create(name, b"data")
    assert store.names("b") == [ObjectInfo("b/1", 4), ObjectInfo("b/2", 4)]
    assert [item.name for item in store.names()] == ["a/1", "b/1", "b/2", "bb/1"]
    assert store.names("c") == []


def test_directory_store_syncs_before_it_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    sync, link = os.fsync, os.link

    def record_fsync(descriptor: int) -> None:
        calls.append("sync " + ("directory" if os.path.isdir(f"/proc/self/fd/{descriptor}") else "object"))
        sync(descriptor)

    def record_link(source: Path, target: Path) -> None:
        calls.append("link")
        link(source, target)

    store = object_store.open_store(str(tmp_path))
    store.create("a/first", b"")
    monkeypatch.setattr(os, "fsync", record_fsync)
    monkeypatch.setattr(os, "link", record_link)
    store.create("a/second", b"data")
    assert calls == ["sync object", "link", "sync directory"]


def test_what_a_killed_process_left_half_written_is_not_listed(tmp_path: Path) -> None:
    store = object_store.open_store(str(tmp_path))
    store.create("a/one", b"data")
    (tmp_path / "a" / "two#12345").write_bytes(b"da")
    assert store.names() == [ObjectInfo("a/one", 4)]


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("ftp://host/x", "expected a directory or a URL"),
        ("s3://key:secret@bucket/x", "must not contain credentials"),
        ("az://container/x", "cannot open"),
    ],
)
def test_an_invalid_url_is_rejected_without_its_secrets(url: str, message: str) -> None:
    with pytest.raises(errors.UsageError, match=message) as caught:
        object_store.open_store(url)
    assert "secret" not in str(caught.value)


@pytest.mark.slow
def test_a_bucket_that_is_not_there_is_named(bucket: str) -> None:
    with pytest.raises(object_store.StoreError, match="s3://nobody-has-it/x: failed to list"):
        object_store.open_store("s3://nobody-has-it/x").names()


def test_an_object_ends_at_its_size() -> None:
    backup = build_archive()
    backup.add(batches(10), bytes_max=300)
    assert [backup_object.last_lsn for backup_object in backup.chain.objects] == [8, 16, 20]


def test_two_writers_of_the_same_records_do_no_harm() -> None:
    store = MemoryStore()
    first, second = build_archive(store=store), build_archive(store=store)
    first.add(batches(3))
    second.add(batches(5))
    first.add(batches(6, first_lsn=7))
    second.add(batches(4, first_lsn=11))
    first.refresh()
    assert read_records(first) == [f"record {lsn}".encode() for lsn in range(1, 19)]
    first.compact(retention_ms=DAY_MS)
    assert sorted(backup_object.last_lsn for backup_object in first.backup_objects) == [10, 18]
    assert read_records(second) == read_records(first)


def test_merging_keeps_every_record_and_every_time() -> None:
    backup, unmerged = build_archive(), build_archive()
    for minute in range(0, 4_200, 60):
        backup.add(batches(60, first_lsn=2 * minute + 1))
        unmerged.add(batches(60, first_lsn=2 * minute + 1))
        backup.compact(retention_ms=DAY_MS)
    assert len(backup.backup_objects) < 20 < len(unmerged.backup_objects)
    assert {backup_object.level for backup_object in backup.backup_objects} == {0, 1, 2}
    assert read_records(backup) == read_records(unmerged)
    for second in range(0, 4_200, 37):
        at_ms = START_MS + 1_000 * second
        assert backup.find_point(at_ms) == unmerged.find_point(at_ms)
        assert backup.find_point(at_ms).last_lsn == 2 * second + 2


def test_a_damaged_last_object_is_backed_up_again() -> None:
    store = MemoryStore()
    backup = build_archive(batches(3), batches(2, first_lsn=7), store=store)
    last = f"default/{backup.chain.objects[-1].name}"
    store.objects[last] = store.objects[last][:50]
    backup.refresh()
    assert backup.read_tail().last_lsn == 6
    backup.add(batches(2, first_lsn=7))
    assert len(read_records(backup)) == 10


def test_a_damaged_object_is_no_reason_to_delete_what_it_replaced() -> None:
    store = MemoryStore()
    backup = build_archive(*(batches(1, first_lsn=2 * n + 1, every_ms=400_000) for n in range(3)), store=store)
    larger = object_format.ObjectBuilder("default")
    for batch in batches(3, every_ms=400_000):
        larger.add(batch)
    head, data = larger.finish()
    name = head.to_backup_object(1).name
    store.create(f"default/{name}", data[:-1] + bytes([data[-1] ^ 1]))
    backup.refresh()
    backup.compact(retention_ms=DAY_MS)
    assert len(read_records(backup)) == 6
    assert len(backup.backup_objects) == 4


def test_a_merged_object_that_was_cut_off_is_written_again_and_stays() -> None:
    backup = build_archive(
        *(batches(1, first_lsn=lsn, every_ms=every_ms) for lsn, every_ms in ((1, 1), (3, 1), (5, 200_000)))
    )
    merged = backup.chain.objects[0]._replace(level=1, last_lsn=4, last_ms=START_MS + 1)
    backup.store.create(merged.name, b"cut off")
    for _ in range(2):
        backup.refresh()
        backup.compact(retention_ms=DAY_MS)
    assert len(read_records(open_archive(backup.root_store))) == 6


def test_the_objects_around_a_damaged_one_are_merged() -> None:
    backup = build_archive(
        *(batches(1, first_lsn=lsn) for lsn in (1, 3, 5, 7, 9)), batches(1, first_lsn=11, every_ms=80_000)
    )
    backup.store.replace(backup.chain.objects[2].name, b"damaged")
    assert [backup.compact(retention_ms=DAY_MS) for _ in range(2)] == [0, 4]
    assert [backup_object.last_lsn for backup_object in backup.chain.objects] == [4, 6, 10, 12]


def test_a_reader_misses_no_record_of_objects_that_are_merged_while_it_reads() -> None:
    store = MemoryStore()
    backup = build_archive(*(batches(10, first_lsn=20 * n + 1, every_ms=20_000) for n in range(4)), store=store)
    reading = open_archive(store).read_batches()
    first = next(reading)
    assert backup.compact(retention_ms=DAY_MS) > 0
    assert [batch.first_lsn for batch in (first, *reading)] == list(range(1, 81, 2))


OLD, NEW = (DataKey(kms_key="", blob=bytes([number]) * 40, plaintext=bytes([number]) * 32) for number in (1, 2))
BOTH = Keyring([OLD, NEW], current=NEW, reencrypt=True)


def test_an_encrypted_backup_shows_no_record_and_is_read_with_its_keys_only() -> None:
    store = MemoryStore()
    build_archive(batches(30), store=store)
    backup = open_archive(store, Keyring([OLD], current=OLD))
    for minute in range(1, 20):
        backup.add(batches(30, first_lsn=60 * minute + 1))
    assert any(b"record 61" in data for data in store.objects.values()) is False
    backup.compact(retention_ms=DAY_MS)
    assert backup.chain.objects[0].level > 0
    assert not [name for name, data in store.objects.items() if b"record 1" in data]
    expected = [f"record {lsn}".encode() for lsn in range(1, 1_201)]
    assert read_records(backup) == expected
    with pytest.raises(KeyMissingError, match="does not have"):
        read_records(open_archive(store, Keyring([NEW])))


@pytest.mark.parametrize("position", [-1, -40, -400])
def test_a_changed_byte_of_an_encrypted_object_is_found_even_with_valid_checksums(position: int) -> None:
    store = MemoryStore()
    open_archive(store, Keyring([OLD], current=OLD)).add(batches(30))
    [name] = store.objects
    data = bytearray(store.objects[name])
    data[position] ^= 1
    head = object_format.parse_head(bytes(data), name)
    start = object_format.parse_head_end(bytes(data), name)
    blocks = [
        msgspec.structs.replace(
            block, crc=zlib.crc32(data[start + block.position : start + block.position + block.size])
        )
        for block in head.blocks
    ]
    store.objects[name] = object_format.pack_object(msgspec.structs.replace(head, blocks=blocks), [bytes(data[start:])])
    with pytest.raises(object_format.ObjectDamagedError, match="with the object's key"):
        read_records(open_archive(store, Keyring([OLD])))


def reencrypt_all(backup: archive.Archive) -> int:
    stale = list(uploader.find_stale_objects(backup))
    for backup_object in stale:
        uploader.reencrypt_object(backup, backup_object)
    backup.refresh()
    return len(stale)


def test_no_object_uses_a_retired_key_after_reencryption() -> None:
    store = MemoryStore()
    for number, keyring in enumerate((Keyring(), Keyring([OLD], current=OLD), Keyring([OLD], current=OLD))):
        open_archive(store, keyring).add(batches(30, first_lsn=60 * number + 1))
    expected = read_records(open_archive(store, BOTH))
    assert len(expected) == 180
    assert set(verify.verify(open_archive(store, BOTH)).keys) == {"", OLD.id}
    names = set(store.objects)
    assert reencrypt_all(open_archive(store, BOTH)) == 3
    assert reencrypt_all(open_archive(store, BOTH)) == 0
    assert set(store.objects) == names
    alone = open_archive(store, Keyring([NEW], current=NEW))
    report = verify.verify(alone)
    assert (report.findings, set(report.keys)) == ([], {NEW.id})
    assert read_records(alone) == expected


def test_reencryption_leaves_a_damaged_object_unchanged() -> None:
    store = MemoryStore()
    open_archive(store, Keyring([OLD], current=OLD)).add(batches(30))
    [name] = store.objects
    store.objects[name] = damaged = store.objects[name][:-1] + b"x"
    other = open_archive(store, BOTH)
    with pytest.raises(object_format.ObjectDamagedError, match="CRC-32 does not match"):
        uploader.reencrypt_object(other, next(uploader.find_stale_objects(other)))
    assert store.objects[name] == damaged


def test_a_clone_keeps_reading_while_its_objects_are_reencrypted() -> None:
    store = MemoryStore()
    backup = open_archive(store, Keyring([OLD], current=OLD))
    backup.add(batches(9_000))
    assert len(backup.read_head(backup.chain.objects[0]).blocks) > 2
    origin = restore.find_origin(backup, None, volume="cloned", shared=True)
    reader = AncestorBackup(open_archive(store, BOTH), origin)
    read_batches = [next(reader.between(1, 2))]
    longer = DataKey(kms_key="arn:aws:kms:longer", blob=NEW.blob, plaintext=NEW.plaintext)
    reencrypt_all(open_archive(store, Keyring([OLD, longer], current=longer)))
    read_batches += reader.between(3, 18_000)
    assert [batch.first_lsn for batch in read_batches] == list(range(1, 18_000, 2))


def test_a_restore_that_fails_early_frees_its_locks(tmp_path: Path) -> None:
    backup = open_archive(MemoryStore())
    backup.add(batches(3))
    origin, directories = (
        restore.find_origin(backup, None, volume="new"),
        {name: tmp_path / name for name in ("a1", "a2")},
    )
    other = FileLock(tmp_path / ".restoring-a2.lock")
    other.acquire()
    with pytest.raises(restore.RestoreError, match="another process is creating"):
        restore.build_logs(directories, origin, backup, registry=TypeRegistry([]), now_ms=0)
    other.release()
    restore.build_logs(directories, origin, backup, registry=TypeRegistry([]), now_ms=0)
    assert all(directory.is_dir() for directory in directories.values())


def test_the_service_re_encrypts_all_objects_through_errors_of_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryStore()
    backup = open_archive(store, Keyring([OLD], current=OLD))
    backup.add(batches(30))
    backup.add(batches(30, first_lsn=61))
    maintenance, expected = uploader.BackupMaintenance(backup), read_records(backup)
    backup.keyring = BOTH

    def lose_the_response(name: str, data: bytes) -> None:
        MemoryStore.replace(store, name, data)
        raise object_store.StoreError("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(store, "replace", lose_the_response)
        for keys_then in ({OLD.id: 2}, {OLD.id: 1, NEW.id: 1}):
            maintenance._run(START_MS)
            assert verify.verify(open_archive(store, BOTH)).keys == keys_then
    maintenance._run(START_MS)
    assert read_records(open_archive(store, Keyring([NEW]))) == expected
    open_archive(store, Keyring([OLD], current=OLD)).add(batches(30, first_lsn=121))
    maintenance._run(START_MS)
    assert verify.verify(open_archive(store, BOTH)).keys == {NEW.id: 3}


async def test_a_running_process_loads_a_rotated_data_key(kms: System, tmp_path: Path) -> None:
    registry = load_catalog().registry
    process = Process(name="volume.backup", data_dir=kms.data_dir, registry=registry, bus=kms.bus, options={})
    key_settings = KeySettings(kms_key="alias/volume", gateway_url=kms.url)
    store = object_store.open_store(str(tmp_path / "backups"))
    running, by_hand, later = (open_archive(store, Keyring()) for _ in range(3))
    await keys.unlock(process, running, key_settings, create_if_missing=True)
    running.add(batches(30))
    first = running.keyring.current
    by_hand.refresh()
    await keys.unlock(process, by_hand, KeySettings(gateway_url=kms.url))
    new_key = await keys.rotate(process, by_hand, KeySettings(gateway_url=kms.url), reencrypt=True)
    follow_task = asyncio.create_task(keys.follow(process, running, key_settings, interval_s=0.05))
    try:

        def has_new_key() -> bool:
            current = running.keyring.current
            return current is not None and current.id == new_key.id and running.keyring.reencrypt

        await eventually(has_new_key, "the one that runs has the new key")
    finally:
        follow_task.cancel()
        await asyncio.gather(follow_task, return_exceptions=True)
    running.add(batches(30, first_lsn=61))
    await keys.unlock(process, later, key_settings)
    later.refresh()
    assert len(read_records(later)) == 120
    assert first is not None
    assert verify.verify(later).keys == {first.id: 1, new_key.id: 1}
    assert reencrypt_all(later) == 1

    decrypt = key_provider.KeyProvider.decrypt

    async def rejecting(provider: key_provider.KeyProvider, blob: bytes) -> bytes:
        if blob == first.blob:
            raise KeyAccessDeniedError("the key is disabled")
        return await decrypt(provider, blob)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(key_provider.KeyProvider, "decrypt", rejecting)
        alone = open_archive(store, Keyring())
        await keys.unlock(process, alone, key_settings)
    assert len(read_records(alone)) == 120
