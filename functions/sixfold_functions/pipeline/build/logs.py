"""Writes the log of a build, and reads it and the build's test results."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from sixfold.files.state_file import StateFile
from sixfold.process import Process
from sixfold_functions.pipeline.build import directories
from sixfold_functions.pipeline.build.reports import Tests

BYTES_MAX = 8 << 20
"""Maximum size of a log. If the output is longer, the log has its beginning and its last `END_BYTES`."""
END_BYTES = 64 * 1024
TAIL_BYTES = 4096
"""How much of the end of the output is in the report of a failed build. It should fit on a screen."""
_CHUNK_BYTES = 1 << 18
_POLL_INTERVAL_S = 0.05
_MASK = b"***"
TESTS_FILE = StateFile(
    f"pipeline/builds/*/{directories.TESTS}",
    Tests,
    on_damage="refuse",
    fix="delete it; the build then has no test report",
)


class BuildLog:
    """The log file of a build. It has a limited size, and no secrets."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)
        self._remaining_bytes = max(0, BYTES_MAX - self._file.tell())
        self._tail = b""
        self._dropped_bytes = 0
        self._secrets: list[bytes] = []
        self._pending = b""
        """The end of the output, held back because it may be the beginning of a secret."""

    def mask(self, *secrets: str) -> None:
        """Masks these secrets in all later output."""
        self._secrets += [secret.encode() for secret in secrets]

    def redact(self, text: str) -> str:
        """Returns `text` without the secrets."""
        for secret in self._secrets:
            text = text.replace(secret.decode(), _MASK.decode())
        return text

    def write(self, data: bytes) -> None:
        """Appends output to the build's log and masks secrets in it, even a secret that is split across calls."""
        data = self._pending + data
        for secret in self._secrets:
            data = data.replace(secret, _MASK)
        safe_length = min((find_partial_suffix(data, secret) for secret in self._secrets), default=len(data))
        self._pending = data[safe_length:]
        self._store(data[:safe_length])

    def write_line(self, text: str) -> None:
        """Writes a message of the builder on a line of its own, marked with `==`."""
        is_open = (self._pending or self._tail)[-1:] not in (b"", b"\n")
        self.write(b"\n" * is_open + f"== {text}\n".encode(errors="replace"))

    def tail(self) -> str:
        """Returns the last lines of the output, at most `TAIL_BYTES`."""
        text = self._tail[-TAIL_BYTES:].decode(errors="replace")
        return (text.partition("\n")[2] or text) if len(self._tail) > TAIL_BYTES else text

    def close(self) -> None:
        """Closes the file. If the output was too long, first appends its last part."""
        with self._file:
            self._store(self._pending)
            if self._dropped_bytes:
                end = self._tail[-min(self._dropped_bytes, END_BYTES) :]
                self._file.write(
                    b"\n== output too long: %d bytes omitted here\n" % (self._dropped_bytes - len(end)) + end
                )

    def _store(self, data: bytes) -> None:
        self._tail = (self._tail + data)[-END_BYTES:]
        accepted = data[: self._remaining_bytes]
        self._remaining_bytes -= len(accepted)
        self._dropped_bytes += len(data) - len(accepted)
        if accepted:
            self._file.write(accepted)


def find_partial_suffix(data: bytes, pattern: bytes) -> int:
    """Finds where `data` ends with only the first bytes of `pattern`.

    Returns the index in `data` at which these bytes start, or `len(data)` if there are none.
    """
    start = max(0, len(data) - len(pattern) + 1)
    while (start := data.find(pattern[:1], start)) >= 0:
        if pattern.startswith(data[start:]):
            return start
        start += 1
    return len(data)


async def follow(
    process: Process, run: str, *, until: Callable[[], Awaitable[bool]] | None = None
) -> AsyncIterator[bytes]:
    """Yields the log of the build with the id `run`, from its beginning. Raises UsageError for an invalid id.

    If `until` is None, yields only what the log contains now. Otherwise waits for more until the build has a result or
    `until()` returns True. A build that has not started, or whose log was deleted, has an empty log.
    """
    directory = directories.run_directory(process.data_dir, run)
    offset = 0
    while True:
        has_ended = until is None or (directory / directories.RESULT).exists() or await until()
        while chunk := await asyncio.to_thread(_read, directory / directories.LOG, offset):
            offset += len(chunk)
            yield chunk
        if has_ended:
            return
        await process.clock.sleep(_POLL_INTERVAL_S)


def _read(path: Path, offset: int) -> bytes:
    try:
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(_CHUNK_BYTES)
    except FileNotFoundError:
        return b""


def read_tail(data_dir: Path, run: str, bytes_max: int) -> bytes:
    """Returns the last `bytes_max` bytes of a run's log. Raises UsageError if `run` is not an id."""
    try:
        with (directories.run_directory(data_dir, run) / directories.LOG).open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - bytes_max))
            return file.read(bytes_max)
    except FileNotFoundError:
        return b""


def read_tests(process: Process, run: str) -> Tests | None:
    """Returns the test results from the JUnit reports of the build with the id `run`; None if there are no results."""
    return TESTS_FILE.read(directories.run_directory(process.data_dir, run) / directories.TESTS)
