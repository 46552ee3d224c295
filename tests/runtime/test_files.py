"""Private files, locks, archives, and objects named by their digests."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal
import stat
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.support import disks
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold.errors import SixfoldError
from sixfold.files import archive, content_store, private_files
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.files.private_files import PrivateFileError
from sixfold.testing import ManualClock


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("umask", [0, 0o077, 0o277])
def test_a_private_file_has_mode_0600(tmp_path: Path, umask: int) -> None:
    new, old = tmp_path / "new", tmp_path / "old"
    old.write_bytes(b"old")
    old.chmod(0o644)
    before = os.umask(umask)
    try:
        assert private_files.write_new(new, b"secret")
        private_files.replace(old, b"secret")
    finally:
        os.umask(before)
    assert [(mode(each), each.read_bytes()) for each in (new, old)] == [(0o600, b"secret")] * 2
    assert sorted(tmp_path.iterdir()) == [new, old]


def test_a_private_folder_has_mode_0700(tmp_path: Path) -> None:
    folder = tmp_path / "a" / "b"
    private_files.make_folder(folder)
    assert mode(folder) == 0o700
    folder.chmod(0o755)
    private_files.make_folder(folder)
    assert mode(folder) == 0o700


def test_only_one_of_several_writers_creates_a_file(tmp_path: Path) -> None:
    path = tmp_path / "key"
    contents = [str(number).encode() for number in range(20)]
    with ThreadPoolExecutor(8) as threads:
        created = list(threads.map(lambda content: private_files.write_new(path, content), contents))
    assert created.count(True) == 1
    assert path.read_bytes() == contents[created.index(True)]


@pytest.mark.parametrize("wipe", [False, True])
def test_wipe_overwrites_the_old_content(tmp_path: Path, wipe: bool) -> None:
    path, old = tmp_path / "key", tmp_path / "old"
    private_files.replace(path, b"old secret")
    os.link(path, old)
    private_files.replace(path, b"new", wipe=wipe)
    assert path.read_bytes() == b"new"
    assert old.read_bytes() == (bytes(10) if wipe else b"old secret")


def test_only_regular_files_are_replaced(tmp_path: Path) -> None:
    target, link, pipe = tmp_path / "target", tmp_path / "link", tmp_path / "pipe"
    target.write_bytes(b"of somebody else")
    link.symlink_to(target)
    os.mkfifo(pipe)
    for path in (link, pipe, tmp_path):
        with pytest.raises(PrivateFileError, match="not a regular file"):
            private_files.replace(path, b"secret", wipe=True)
    assert not private_files.write_new(link, b"secret")
    assert target.read_bytes() == b"of somebody else"
    assert link.is_symlink()
    assert pipe.is_fifo()


def test_a_failed_write_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "missing" / "key", tmp_path / "file" / "key"):
        for write in (private_files.write_new, private_files.replace):
            with pytest.raises(PrivateFileError, match=r"key cannot be written: .*; check the free space"):
                write(path, b"secret")
    with pytest.raises(PrivateFileError, match="cannot be written"):
        private_files.make_folder(tmp_path / "file")


async def test_a_full_disk_keeps_the_old_file(tmp_path: Path) -> None:
    with disks.small(tmp_path / "disk", size="64k") as folder:
        path = folder / "key"
        private_files.replace(path, b"old")
        disks.fill(folder / "ballast")
        with pytest.raises(PrivateFileError, match="No space left"):
            private_files.replace(path, b"new" * 10_000)
        assert path.read_bytes() == b"old"
        assert sorted(folder.iterdir()) == [folder / "ballast", path]


@pytest.mark.parametrize("name", ["write_new", "replace"])
def test_a_write_is_durable_when_the_call_returns(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    sync = os.fsync

    def fsync(descriptor: int) -> None:
        calls.append("sync folder" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "sync file")
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)

    def naming(call: Callable[[Path, Path], None]) -> Callable[[Path, Path], None]:
        def called(draft: Path, path: Path) -> None:
            calls.append("name")
            call(draft, path)

        return called

    monkeypatch.setattr(os, "link", naming(os.link))
    monkeypatch.setattr(os, "replace", naming(os.replace))
    getattr(private_files, name)(tmp_path / "key", b"secret")
    assert calls == ["sync file", "name", "sync folder"]


DYING = """
import os, pathlib, signal, sys
from sixfold.files import private_files
folder = pathlib.Path(sys.argv[1])
def dies_before(call, left):
    def called(*arguments, **named):
        left[0] -= 1
        if not left[0]:
            os.kill(os.getpid(), signal.SIGKILL)
        return call(*arguments, **named)
    return called
for write, before in ((private_files.write_new, None), (private_files.replace, b"old")):
    path = folder / write.__name__
    step = killed = 1
    while killed:
        path.unlink(missing_ok=True)
        if before:
            private_files.write_new(path, before)
        child = os.fork()
        if not child:
            left = [step]
            for name in ("replace", "link", "fsync", "open", "close", "unlink"):
                setattr(os, name, dies_before(getattr(os, name), left))
            write(path, b"new")
            os._exit(0)
        killed = os.waitpid(child, 0)[1]
        found = path.read_bytes() if path.exists() else None
        assert found in (before, b"new"), (write, step, found)
        assert killed or found == b"new"
        step += 1
    print(step)
"""


def test_a_killed_writer_leaves_the_old_or_the_new_file(tmp_path: Path) -> None:
    ran = subprocess.run([sys.executable, "-c", DYING, str(tmp_path)], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert all(int(steps) > 5 for steps in ran.stdout.split())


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


CLOCK = clocks.SystemClock()
HOLDER = """
import sys, time
from pathlib import Path
from sixfold.files.lock import FileLock

FileLock(Path(sys.argv[1])).acquire()
print("locked", flush=True)
time.sleep(600)
"""


@contextlib.asynccontextmanager
async def holder(path: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", HOLDER, str(path), stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    assert await process.stdout.readline() == b"locked\n"
    try:
        yield process
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGKILL)
        await process.wait()


async def test_only_one_holder_has_the_lock(tmp_path: Path) -> None:
    shared = [FileLock(tmp_path / "run" / "a.lock") for _ in range(3)]
    inside, most, done = 0, 0, 0

    async def take(lock: FileLock) -> None:
        nonlocal inside, most, done
        async with lock.held(CLOCK):
            inside += 1
            most = max(most, inside)
            await asyncio.sleep(0)
            inside -= 1
            done += 1

    await asyncio.gather(*(take(lock) for lock in shared * 4))
    assert (most, done) == (1, 12)


async def test_waiting_for_a_lock_can_be_cancelled_and_a_killed_holder_releases_it(tmp_path: Path) -> None:
    path = tmp_path / "a.lock"
    async with holder(path) as process:
        lock = FileLock(path)
        entered = asyncio.Event()

        async def take() -> None:
            async with lock.held(CLOCK):
                entered.set()

        stopped, waiting = asyncio.create_task(take()), asyncio.create_task(take())
        await asyncio.sleep(0)
        stopped.cancel()
        await asyncio.gather(stopped, return_exceptions=True)
        assert not entered.is_set()

        def wait_in_a_thread() -> None:
            other = FileLock(path)
            other.acquire(wait=True)
            other.release()

        thread = asyncio.create_task(asyncio.to_thread(wait_in_a_thread))
        process.send_signal(signal.SIGKILL)
        await process.wait()
        await eventually(entered.is_set, "the next one has it")
        await waiting
        await thread


async def test_a_lock_error_names_the_holder(tmp_path: Path) -> None:
    path = tmp_path / "a.lock"
    async with holder(path) as process:
        with pytest.raises(LockHeldError, match=f"{path} is locked by process {process.pid};") as caught:
            FileLock(path).acquire()
        assert isinstance(caught.value, SixfoldError)
        assert isinstance(caught.value, BlockingIOError)
        clock = ManualClock()
        waiting = asyncio.create_task(FileLock(path).held(clock, timeout_s=10).__aenter__())
        for _ in range(200):
            assert not waiting.done() or clock.monotonic() >= 10
            clock.advance(0.1)
            await asyncio.sleep(0)
        with pytest.raises(LockHeldError):
            await waiting


def make(root: Path, *paths: str) -> Path:
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(path)
    return root


def pack(root: Path, target: Path) -> int:
    return archive.pack_files(root, target, bytes_max=10_000, files_max=10, chosen=lambda path: "no" not in path)


def test_equal_files_make_equal_archives(tmp_path: Path) -> None:
    digests = []
    for number, names in enumerate([("a", "b/c"), ("b/c", "a")]):
        root = make(tmp_path / str(number), *names, f".git/{number}", f"no{number}")
        os.utime(root / "a", (number, number))
        (root / "a").chmod(0o640 if number else 0o600)
        assert pack(root, tmp_path / "out") == 2
        digests.append(hashlib.sha256((tmp_path / "out").read_bytes()).hexdigest())
    assert digests[0] == digests[1]
    (tmp_path / "0" / "a").chmod(0o755)
    pack(tmp_path / "0", tmp_path / "out")
    assert hashlib.sha256((tmp_path / "out").read_bytes()).hexdigest() != digests[0]


def test_a_link_is_packed_as_a_link(tmp_path: Path) -> None:
    root = make(tmp_path / "root", "a/b")
    (root / "link").symlink_to("a")
    assert pack(root, tmp_path / "out") == 2
    with tarfile.open(tmp_path / "out") as packed:
        assert [(each.name, each.linkname) for each in packed] == [("a/b", ""), ("link", "a")]


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda root: (root / "link").symlink_to("/etc/passwd"), "the link link points outside"),
        (lambda root: (root / "link").symlink_to("../../root/a"), "the link link points outside"),
        (lambda root: (root / "link").symlink_to(".."), "the link link points outside"),
        (lambda root: os.mkfifo(root / "pipe"), "pipe: it is not a file, folder or link"),
        (lambda root: make(root, *map(str, range(10))), "more than 10000 bytes or 10 files"),
        (lambda root: os.truncate(root / "a", 1 << 40), "more than 10000 bytes"),
    ],
    ids=["link to the root", "link to its sibling", "link to its parent", "pipe", "too many files", "too large"],
)
def test_a_folder_that_cannot_be_packed_is_an_error(
    tmp_path: Path, spoil: Callable[[Path], object], reason: str
) -> None:
    root = make(tmp_path / "root", "a")
    os.mkfifo(root / "no-pipe")  # not chosen
    assert pack(root, tmp_path / "good") == 1
    spoil(root)
    with pytest.raises(archive.PackError, match=reason):
        pack(root, tmp_path / "out")
    if "link" not in reason:  # links are read while they are packed, all else before
        assert not (tmp_path / "out").exists()


def test_an_empty_selection_creates_no_archive(tmp_path: Path) -> None:
    assert pack(make(tmp_path / "root", "no"), tmp_path / "out") == 0
    assert not (tmp_path / "out").exists()


BIG = bytes(range(256)) * 4096  # 1 MiB: several chunks


@pytest.fixture
def store(tmp_path: Path) -> content_store.FolderObjects:
    return content_store.FolderObjects(tmp_path / "artifacts")


async def stream(data: bytes, size: int = 1000) -> AsyncIterator[bytes]:
    for start in range(0, len(data), size):
        yield data[start : start + size]


@pytest.mark.parametrize("data", [b"", b"x", BIG], ids=["empty", "small", "big"])
async def test_equal_contents_are_one_object(store: content_store.FolderObjects, tmp_path: Path, data: bytes) -> None:
    file = tmp_path / "source"
    file.write_bytes(data)
    at_once = await asyncio.gather(*(store.put(data) for _ in range(8)))
    digests = {*at_once, await store.put(file), await store.put(stream(data))}
    assert digests == {hashlib.sha256(data).hexdigest()}
    digest = digests.pop()
    assert await store.get(digest) == data
    assert b"".join([chunk async for chunk in store.open(digest)]) == data
    assert await store.save(digest, tmp_path / "copy") == len(data)
    assert (tmp_path / "copy").read_bytes() == data
    assert [path.name for path in store.folder.iterdir()] == [digest]


async def test_a_changed_object_is_never_returned(store: content_store.FolderObjects, tmp_path: Path) -> None:
    digest = await store.put(BIG)
    (store.folder / digest).write_bytes(BIG[:-1] + b"!")
    with pytest.raises(content_store.CorruptObjectError, match="changed or damaged"):
        await store.get(digest)
    given: list[int] = []

    async def read() -> None:
        async for chunk in store.open(digest):
            given.append(len(chunk))

    with pytest.raises(content_store.CorruptObjectError):
        await read()
    assert 0 < sum(given) < len(BIG)
    with pytest.raises(content_store.CorruptObjectError):
        await store.save(digest, tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


async def test_a_broken_stream_stores_nothing(store: content_store.FolderObjects) -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield b"half"
        raise ConnectionError("gone")

    with pytest.raises(ConnectionError):
        await store.put(broken())
    assert list(store.folder.iterdir()) == []


async def test_objects_have_a_size_limit(store: content_store.FolderObjects) -> None:
    with pytest.raises(content_store.ObjectTooLargeError):
        await store.put(stream(BIG), bytes_max=10)
    with pytest.raises(content_store.ObjectTooLargeError):
        await store.put(BIG, bytes_max=10)
    assert list(store.folder.iterdir()) == []
    digest = await store.put(BIG)
    with pytest.raises(content_store.ObjectTooLargeError):
        await store.get(digest, bytes_max=10)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("0" * 64, "does not exist"),
        *((name, "64 lower-case hex digits") for name in ("", "../../etc/passwd", "A" * 64, "0" * 63, "0" * 64 + "\n")),
    ],
)
async def test_an_unknown_object_or_name_is_reported(
    store: content_store.FolderObjects, name: str, reason: str
) -> None:
    with pytest.raises(content_store.ObjectNotFoundError, match=reason):
        await store.get(name)
    assert not await store.exists("0" * 64)


def test_a_lock_can_be_acquired_on_a_full_disk(tmp_path: Path) -> None:
    with disks.small(tmp_path / "full", size="64k") as full:
        path = full / "a.lock"
        path.touch()
        disks.fill(full / "ballast")
        lock = FileLock(path)
        lock.acquire()
        with pytest.raises(LockHeldError, match=f"locked by process ({os.getpid()}|unknown);"):
            FileLock(path).acquire()
        lock.release()
