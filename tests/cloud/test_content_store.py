"""Objects named by their digests."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from sixfold_functions.shared.stores import content_store

BIG = bytes(range(256)) * 4096  # 1 MiB: several chunks
OWNER = content_store.Owner("repository", "1")


@pytest.fixture
def store(tmp_path: Path) -> content_store.DirectoryObjects:
    return content_store.DirectoryObjects(tmp_path / "artifacts")


async def stream(data: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(data), 100_000):
        yield data[start : start + 100_000]


@pytest.mark.parametrize("data", [b"", b"x", BIG], ids=["empty", "small", "big"])
async def test_equal_contents_are_one_object(
    store: content_store.DirectoryObjects, tmp_path: Path, data: bytes
) -> None:
    file = tmp_path / "source"
    file.write_bytes(data)
    at_once = await asyncio.gather(*(store.put(OWNER, data) for _ in range(8)))
    digests = {*at_once, await store.put(OWNER, file), await store.put(OWNER, stream(data))}
    assert digests == {hashlib.sha256(data).hexdigest()}
    digest = digests.pop()
    assert await store.get(OWNER, digest) == data
    assert b"".join([chunk async for chunk in store.open(OWNER, digest)]) == data
    assert await store.save(OWNER, digest, tmp_path / "copy") == len(data)
    assert (tmp_path / "copy").read_bytes() == data
    assert sorted(path.name for path in store.directory.iterdir()) == [digest, "owners"]


async def test_a_changed_object_is_never_returned(store: content_store.DirectoryObjects, tmp_path: Path) -> None:
    digest = await store.put(OWNER, BIG)
    (store.directory / digest).write_bytes(BIG[:-1] + b"!")
    with pytest.raises(content_store.CorruptObjectError, match="changed or damaged"):
        await store.get(OWNER, digest)
    received = bytearray()
    with pytest.raises(content_store.CorruptObjectError):  # noqa: PT012 (the chunks before the error count)
        async for chunk in store.open(OWNER, digest):
            received += chunk
    assert 0 < len(received) < len(BIG)
    with pytest.raises(content_store.CorruptObjectError):
        await store.save(OWNER, digest, tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


async def test_containers_that_share_only_the_store_exclude_each_other(
    store: content_store.DirectoryObjects, tmp_path: Path
) -> None:
    await store.put(OWNER, b"content")
    (tmp_path / "builder").mkdir()
    mounted = content_store.DirectoryObjects(tmp_path / "builder" / "artifacts")
    mounted.directory.symlink_to(store.directory)
    async with mounted.pause_deletion():  # an upload holds the same lock
        with pytest.raises(BlockingIOError):
            store.release(store.list_claims())


async def test_a_broken_stream_stores_nothing(store: content_store.DirectoryObjects) -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield b"half"
        raise ConnectionError("gone")

    with pytest.raises(ConnectionError):
        await store.put(OWNER, broken())
    assert list(store.directory.iterdir()) == []


async def test_objects_have_a_size_limit(store: content_store.DirectoryObjects) -> None:
    for content in (stream(BIG), BIG):
        with pytest.raises(content_store.ObjectTooLargeError):
            await store.put(OWNER, content, bytes_max=10)
    assert list(store.directory.iterdir()) == []


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("0" * 64, "does not exist"),
        *((name, "64 lower-case hex digits") for name in ("", "../../etc/passwd", "A" * 64, "0" * 63, "0" * 64 + "\n")),
    ],
)
async def test_an_unknown_object_or_name_is_reported(
    store: content_store.DirectoryObjects, name: str, reason: str
) -> None:
    with pytest.raises(content_store.ObjectNotFoundError, match=reason):
        await store.get(OWNER, name)
    assert not await store.is_intact(OWNER, "0" * 64)
