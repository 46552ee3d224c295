"""Private files, locks and archives."""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
import tarfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.support import disks

from sixfold.files import private_files
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.files.private_files import PrivateFileError
from sixfold.machine import clock as clocks
from sixfold.testing import ManualClock
from sixfold_functions.shared import yaml_document
from sixfold_functions.shared.stores import archive


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("umask", [0, 0o077, 0o277])
def test_a_private_file_has_mode_0600(tmp_path: Path, umask: int) -> None:
    new = tmp_path / "new"
    old = tmp_path / "old"
    old.write_bytes(b"old")
    old.chmod(0o644)
    before = os.umask(umask)
    try:
        assert private_files.write_new(new, b"secret")
        private_files.replace(old, b"secret")
    finally:
        os.umask(before)
    assert [(mode(path), path.read_bytes()) for path in (new, old)] == [(0o600, b"secret")] * 2
    assert sorted(tmp_path.iterdir()) == [new, old]


def test_a_private_directory_has_mode_0700(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir(0o755)
    for directory in (tmp_path / "old", tmp_path / "a" / "new"):
        private_files.make_directory(directory)
        assert mode(directory) == 0o700


def test_only_one_of_several_writers_creates_a_file(tmp_path: Path) -> None:
    path = tmp_path / "key"
    contents = [str(number).encode() for number in range(20)]
    with ThreadPoolExecutor(8) as threads:
        created = list(threads.map(lambda content: private_files.write_new(path, content), contents))
    assert created.count(True) == 1
    assert path.read_bytes() == contents[created.index(True)]


@pytest.mark.parametrize("wipe", [False, True])
def test_wipe_overwrites_the_old_content(tmp_path: Path, wipe: bool) -> None:
    path = tmp_path / "key"
    old = tmp_path / "old"
    private_files.replace(path, b"old secret")
    os.link(path, old)
    private_files.replace(path, b"new", wipe=wipe)
    assert path.read_bytes() == b"new"
    assert old.read_bytes() == (bytes(10) if wipe else b"old secret")


def test_only_regular_files_are_replaced(tmp_path: Path) -> None:
    target = tmp_path / "target"
    link = tmp_path / "link"
    pipe = tmp_path / "pipe"
    target.write_bytes(b"of somebody else")
    link.symlink_to(target)
    os.mkfifo(pipe)
    for path in (link, pipe, tmp_path):
        with pytest.raises(PrivateFileError, match="not a regular file"):
            private_files.replace(path, b"secret", wipe=True)
    assert not private_files.write_new(link, b"secret")
    assert target.read_bytes() == b"of somebody else"
    with pytest.raises(PrivateFileError, match="cannot be written"):
        private_files.make_directory(target)
    assert link.is_symlink()
    assert pipe.is_fifo()


def test_on_a_full_disk_the_old_file_is_kept_and_a_lock_works(tmp_path: Path) -> None:
    with disks.small(tmp_path / "disk", size="64k") as directory:
        path = directory / "key"
        lock = FileLock(directory / "lock")
        private_files.replace(path, b"old")
        lock.path.touch()
        disks.fill(directory / "ballast")
        with pytest.raises(PrivateFileError, match="No space left"):
            private_files.replace(path, b"new" * 10_000)
        assert path.read_bytes() == b"old"
        assert sorted(directory.iterdir()) == [directory / "ballast", path, lock.path]
        lock.acquire()
        with pytest.raises(LockHeldError, match=f"locked by process ({os.getpid()}|unknown);"):
            FileLock(lock.path).acquire()
        lock.release()


@pytest.mark.parametrize(("write", "old"), [(private_files.write_new, None), (private_files.replace, b"old")])
def test_a_write_is_atomic_and_durable(
    tmp_path: Path, write: Any, old: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The complete new file is synced while its name is still the old one's, so a crash leaves one of the two."""
    path = tmp_path / "key"
    synced = list[tuple[int | str, bytes | None]]()
    if old:
        path.write_bytes(old)

    def fsync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        kind_or_size = "directory" if stat.S_ISDIR(status.st_mode) else status.st_size
        synced.append((kind_or_size, path.read_bytes() if path.exists() else None))

    monkeypatch.setattr(os, "fsync", fsync)
    inode = path.stat().st_ino if old else None
    write(path, b"secret")
    assert synced == [(len(b"secret"), old), ("directory", b"secret")]
    assert path.stat().st_ino != inode, "it was not written in place"


def test_a_file_that_others_can_read_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "key"
    private_files.write_new(path, b"secret")
    private_files.check(path)
    for wrong in (0o640, 0o604, 0o620, 0o602, 0o610):
        path.chmod(wrong)
        with pytest.raises(PrivateFileError, match=rf"has mode {wrong:04o}, expected 0600: chmod 600"):
            private_files.check(path)
    path.chmod(0o600)
    monkeypatch.setattr(os, "geteuid", lambda: path.stat().st_uid + 1)
    with pytest.raises(PrivateFileError, match="belongs to user"):
        private_files.check(path)
    with pytest.raises(FileNotFoundError):
        private_files.check(tmp_path / "missing")


async def test_only_one_holder_has_the_lock(tmp_path: Path) -> None:
    shared = [FileLock(tmp_path / "run" / "a.lock") for _ in range(3)]
    steps = []

    async def take(lock: FileLock) -> None:
        async with lock.hold(clocks.SystemClock()):
            steps.append("in")
            await asyncio.sleep(0)
            steps.append("out")

    await asyncio.gather(*(take(lock) for lock in shared * 4))
    assert steps == ["in", "out"] * 12


async def test_a_wait_for_a_lock_ends_at_its_timeout_or_with_the_release(tmp_path: Path) -> None:
    holder = FileLock(tmp_path / "a.lock")
    other = FileLock(tmp_path / "a.lock")
    clock = ManualClock()
    holder.acquire()
    thread = asyncio.create_task(asyncio.to_thread(other.acquire, wait=True))
    waiting = asyncio.create_task(other.hold(clock, timeout_s=10).__aenter__())
    while not waiting.done():
        clock.advance(0.1)
        await asyncio.sleep(0)
    assert (round(clock.monotonic()), thread.done()) == (10, False)
    with pytest.raises(LockHeldError, match=f"{holder.path} is locked by process {os.getpid()};"):
        await waiting
    holder.release()
    await thread
    other.release()


def create_files(root: Path, *paths: str) -> Path:
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(path)
    return root


def pack(root: Path, target: Path) -> int:
    return archive.pack_files(root, target, bytes_max=10_000, files_max=10, is_selected=lambda path: "no" not in path)


def test_equal_files_make_equal_archives(tmp_path: Path) -> None:
    digests = []
    for number, names in enumerate([("a", "b/c"), ("b/c", "a")]):
        root = create_files(tmp_path / str(number), *names, f".git/{number}", f"no{number}")
        os.utime(root / "a", (number, number))
        (root / "a").chmod(0o664 if number else 0o644)
        assert pack(root, tmp_path / "out") == 2
        digests.append(hashlib.sha256((tmp_path / "out").read_bytes()).hexdigest())
    assert digests[0] == digests[1]


def test_an_archive_keeps_links_and_the_right_to_execute(tmp_path: Path) -> None:
    root = create_files(tmp_path / "root", "a/b", "run")
    (root / "link").symlink_to("a")
    (root / "run").chmod(0o755)
    assert pack(root, tmp_path / "out") == 3
    with tarfile.open(tmp_path / "out") as packed:
        assert [(member.name, member.linkname) for member in packed] == [("a/b", ""), ("link", "a"), ("run", "")]
        assert [packed.getmember(name).mode & 0o100 for name in ("a/b", "run")] == [0, 0o100]


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda root: os.mkfifo(root / "pipe"), "pipe: it is not a file, directory or link"),
        (lambda root: create_files(root, *map(str, range(10))), "more than 10000 bytes or 10 files"),
        (lambda root: os.truncate(root / "a", 1 << 40), "more than 10000 bytes"),
    ],
    ids=["pipe", "too many files", "too large"],
)
def test_a_directory_that_cannot_be_packed_is_an_error(
    tmp_path: Path, spoil: Callable[[Path], object], reason: str
) -> None:
    root = create_files(tmp_path / "root", "a")
    os.mkfifo(root / "no-pipe")  # not chosen
    assert pack(root, tmp_path / "good") == 1
    spoil(root)
    with pytest.raises(archive.PackError, match=reason):
        pack(root, tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_leading_zeros_do_not_hide_a_number_that_is_too_large() -> None:
    with pytest.raises(yaml_document.DocumentError, match="from 0 to 9"):
        yaml_document.read(b"0" * 20 + b"99", "a.yml").number(0, 9)


@pytest.mark.parametrize(
    ("limit", "expected_message"),
    [("_METADATA_BYTES_MAX", "names and attributes"), ("_READ_BYTES_MAX", "a header .* is larger")],
)
def test_the_headers_of_an_archive_have_limits(tmp_path: Path, limit: str, expected_message: str) -> None:
    """Ordinary names with special spaces and joiners are accepted."""
    names = [f"{number}\u202fPM\u3000\u200d" + "x" * 150 for number in range(5)]
    with tarfile.open(path := tmp_path / "a.tar", "w") as tar:
        for name in names:
            tar.addfile(tarfile.TarInfo(name))
    with archive.open_members(path) as members:
        assert [name for _, name, _ in members] == names
    lowered = mock.patch.object(archive, limit, 1000)
    with lowered, pytest.raises(archive.ArchiveError, match=expected_message), archive.open_members(path) as members:
        list(members)


def test_a_member_of_an_archive_has_no_negative_size() -> None:
    member = tarfile.TarInfo("a")
    member.size = -1
    with pytest.raises(archive.ArchiveError, match="negative size"):
        list(archive._check_members(iter([(member, mock.Mock())])))
