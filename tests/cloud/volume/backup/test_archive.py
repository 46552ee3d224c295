"""The archive of a backup, the stores that keep it, and its data keys."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.cloud.volume.backup.sample_backups import (
    DAY_MS,
    START_MS,
    batches,
    build_archive,
    open_archive,
    read_records,
)
from tests.support.object_store import MemoryStore

from sixfold import errors
from sixfold.files.lock import FileLock
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.shared.stores import object_store
from sixfold_functions.shared.stores.object_store import ObjectInfo
from sixfold_functions.volume.backup import archive, chain, object_format, restore

IDLE_MS = START_MS + 600_000
"""A time at which the first objects of a backup are old enough to be merged."""
SEAWEEDFS = pytest.param("seaweedfs", marks=[pytest.mark.slow, pytest.mark.long])


@pytest.fixture(params=["memory", "obstore", "directory", pytest.param("s3", marks=pytest.mark.slow), SEAWEEDFS])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> object_store.Store:
    """A store of each kind."""
    match request.param:
        case "memory":
            return MemoryStore()
        case "obstore":
            return object_store.open_store("memory:///")
        case "directory":
            return object_store.open_store(str(tmp_path / "backups"))
        case "seaweedfs":
            return object_store.open_store(request.getfixturevalue("real_s3_url"))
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
    assert store.names("b", after="b/1") == [ObjectInfo("b/2", 4)]


@pytest.mark.parametrize("store", ["directory", SEAWEEDFS], indirect=True)
def test_one_of_several_concurrent_writers_creates_an_object(store: object_store.Store) -> None:
    with ThreadPoolExecutor(8) as pool:
        for name in map(str, range(20)):
            contents = [b"writer %d" % number for number in range(8)]
            results = pool.map(functools.partial(store.create, name), contents)
            assert list(itertools.compress(contents, results)) == [store.read(name)]


def test_directory_store_skips_temporary_files_and_reports_failures(tmp_path: Path) -> None:
    store = object_store.open_store(str(tmp_path / "backups"))
    store.create("a/one", b"data")
    (tmp_path / "backups" / "a" / "two#1230").write_bytes(b"left by a crash")
    (tmp_path / "outside").write_bytes(b"secret")
    assert store.names("a/") == [ObjectInfo("a/one", 4)]
    assert store.names("a/one") == []
    for call in (store.read, store.delete, store.names):
        with pytest.raises(object_store.StoreError, match="leads out of the directory"):
            call("../outside")
    with pytest.raises(object_store.StoreError, match="ends before the offset 4"):
        store.read("a/one", 4, 1)
    (tmp_path / "backups" / "loop").symlink_to("loop")
    with pytest.raises(object_store.StoreError, match="failed to list"):
        store.names()


def test_directory_store_syncs_before_it_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    sync = os.fsync
    link = os.link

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
    first = build_archive(store=store)
    second = build_archive(store=store)
    first.add(batches(3))
    second.add(batches(5))
    first.add(batches(6, first_lsn=7))
    second.add(batches(4, first_lsn=11))
    first.refresh()
    assert read_records(first) == [f"record {lsn}".encode() for lsn in range(1, 19)]
    first.compact(retention_ms=DAY_MS)
    assert sorted(backup_object.last_lsn for backup_object in first.backup_objects) == [10, 18]
    assert read_records(second) == read_records(first)


@pytest.mark.slow
@pytest.mark.integrity
def test_merging_keeps_every_record_and_every_time() -> None:
    backup = build_archive()
    unmerged = build_archive()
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


def compact_and_read(backup: archive.Archive) -> list[bytes]:
    backup.compact(retention_ms=DAY_MS)
    return read_records(backup)


@contextlib.contextmanager
def interrupt_file_access(number: int, action: Callable[[], object]) -> Iterator[threading.Event]:
    """Runs `action` before the file access with this `number`, counted from 0. Yields an event that is set then."""
    accesses = itertools.count()
    interrupted = threading.Event()

    def wrap(method: Callable[..., object]) -> Callable[..., object]:
        def access(*args: object, **options: object) -> object:
            if next(accesses) == number:
                action()
                interrupted.set()
            return method(*args, **options)

        return access

    with pytest.MonkeyPatch.context() as patch:
        for name in ("iterdir", "stat", "open"):
            patch.setattr(Path, name, wrap(getattr(Path, name)))
        yield interrupted


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(lambda backup: restore.find_origin(backup, None, volume="new").last_lsn, id="restore"),
        pytest.param(lambda backup: restore.find_origin(backup, IDLE_MS, volume="new").last_lsn, id="restore-to-time"),
        archive.Archive.read_tail,
        read_records,
        compact_and_read,
    ],
)
def test_the_service_can_merge_objects_and_renew_its_idle_marker_at_any_step_of_a_command(
    operation: Callable[[archive.Archive], object], tmp_path: Path
) -> None:
    def maintain(directory: Path) -> None:
        backup = open_archive(directory)
        backup.store_idle_marker(chain.IdleMarker(IDLE_MS + 5_000, 4))
        backup.compact(retention_ms=DAY_MS)
        assert len(backup.backup_objects) == 1

    original = tmp_path / "original"
    backup = build_archive(batches(1), batches(1, first_lsn=3), store=object_store.DirectoryStore(original))
    backup.store_idle_marker(chain.IdleMarker(IDLE_MS, 4))
    expected = operation(open_archive(shutil.copytree(original, tmp_path / "undisturbed")))
    for number in itertools.count():
        directory = shutil.copytree(original, tmp_path / str(number))
        with interrupt_file_access(number, functools.partial(maintain, directory)) as interrupted:
            assert operation(open_archive(directory)) == expected, f"at access {number}"
        if not interrupted.is_set():
            break
    assert number > 5


def test_an_object_that_is_lost_after_the_listing_does_not_give_an_earlier_point() -> None:
    backup = build_archive(batches(1), batches(1, first_lsn=3))
    backup.store.delete(backup.chain.objects[-1].name)
    with pytest.raises(object_store.ObjectMissingError):
        backup.find_point(IDLE_MS)


def test_a_restore_that_fails_early_frees_its_locks(tmp_path: Path) -> None:
    backup = open_archive(MemoryStore())
    backup.add(batches(3))
    origin = restore.find_origin(backup, None, volume="new")
    directories = {name: tmp_path / name for name in ("a1", "a2")}
    other = FileLock(tmp_path / ".restoring-a2.lock")
    other.acquire()
    with pytest.raises(restore.RestoreError, match="another process is creating"):
        restore.build_logs(directories, origin, backup, registry=TypeRegistry([]), now_ms=0)
    other.release()
    restore.build_logs(directories, origin, backup, registry=TypeRegistry([]), now_ms=0)
    assert all(directory.is_dir() for directory in directories.values())
