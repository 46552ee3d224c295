"""The store of the volumes' backups: its encryption, and a directory that is not mounted."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest
from tests.cloud.volume.backup.sample_backups import batches, build_archive, store_snapshot_at

from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.stores.object_store import StoreError
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import archive, object_cipher, verify
from sixfold_functions.volume.backup.object_cipher import SEGMENT_BYTES
from sixfold_functions.volume.backup.stores import VolumeStore, derive_store_key

KEY = bytes(range(32))


@pytest.mark.parametrize("size", [1, 100, SEGMENT_BYTES, SEGMENT_BYTES + 1, 3 * SEGMENT_BYTES + 5])
def test_each_range_of_an_encrypted_object_can_be_read(tmp_path: Path, size: int) -> None:
    rng = random.Random(size)
    data = rng.randbytes(size)
    store = VolumeStore(str(tmp_path), key=KEY)
    store.create("a/one", data)
    assert store.read("a/one") == data
    assert store.names()[0].size == object_cipher.compute_stored_size(size)
    edges = [number * SEGMENT_BYTES + shift for number in range(5) for shift in (-1, 0, 1)]
    for start in [rng.randrange(size), *(edge for edge in edges if 0 <= edge < size)]:
        for end in (edge for edge in edges if edge > start):
            assert store.read("a/one", start, end - start) == data[start:end]


def test_each_changed_or_swapped_encrypted_object_is_reported_as_damaged(tmp_path: Path) -> None:
    store = VolumeStore(str(tmp_path), key=KEY)
    store_snapshot_at(build_archive(batches(2), batches(2, first_lsn=5), store=store), 4)
    assert not verify.verify(archive.Archive(store, "default")).findings
    paths = [tmp_path / item.name for item in store.names()]
    for path, other in zip(paths, paths[1:] + paths[:1], strict=True):
        data = path.read_bytes()
        flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in (0, 20, 50, len(data) - 1)]
        for damaged in (*flipped, data[:20], data[:-1], data + b"x", other.read_bytes()):
            path.write_bytes(damaged)
            assert verify.verify(archive.Archive(store, "default")).findings, path
        path.write_bytes(data)


def test_only_the_root_key_of_its_system_opens_an_encrypted_store(tmp_path: Path) -> None:
    url = str(tmp_path / "store")
    zone = tmp_path / "zone"
    other = tmp_path / "other"
    for data_dir in (zone, other):
        root_key.create(data_dir)
    running = VolumeStore(url, zone)
    running.create("a/old", b"old record")

    VolumeStore(url, tmp_path / "home", derive_store_key(root_key.open_root(zone))).enable_encryption()
    running.create("a/new", b"new record")
    assert b"record" not in (tmp_path / "store/a/new").read_bytes()
    root_key.get_file_path(zone).unlink()  # as if it were sealed
    assert [VolumeStore(url, zone).read(name) for name in ("a/old", "a/new")] == [b"old record", b"new record"]

    for store in (VolumeStore(url, other), VolumeStore(url, tmp_path / "empty"), VolumeStore(url)):
        with pytest.raises(StoreError, match="is encrypted with the root key of its system"):
            store.read("a/new")
        with pytest.raises(StoreError, match="is encrypted with the root key of its system"):
            store.replace("a/new", b"record")


@pytest.mark.parametrize("is_noted", [True, False], ids=["noted", "from an older version"])
@pytest.mark.parametrize("place", ["mount", "mount/sixfold/volumes"])
def test_no_new_process_writes_into_an_empty_mount_point(tmp_path: Path, place: str, is_noted: bool) -> None:
    data_dir = tmp_path / "data"
    mount = tmp_path / "mount"
    url = (tmp_path / place).as_uri()
    VolumeStore(url, data_dir if is_noted else None).create("a/1", b"record")
    if not is_noted:
        settings.set_backup_url(data_dir, url)
    mounted = mount.rename(tmp_path / "unmounted")
    mount.mkdir()

    with pytest.raises(StoreError, match="mount it again"):
        VolumeStore(url, data_dir).create("a/2", b"record")
    assert not list(mount.iterdir())
    mounted.replace(mount)
    assert VolumeStore(url, data_dir).create("a/2", b"record")


def test_the_default_directory_is_created_again_only_if_it_is_no_mount_point(tmp_path: Path) -> None:
    directory = settings.get_default_directory(tmp_path)
    directory.mkdir()
    VolumeStore(str(directory), tmp_path).create("a/1", b"record")
    shutil.rmtree(directory)
    directory.mkdir()
    with pytest.raises(StoreError, match="mount it again"):
        VolumeStore(str(directory), tmp_path).create("a/2", b"record")
    directory.rmdir()
    assert VolumeStore(str(directory), tmp_path).create("a/2", b"record")
