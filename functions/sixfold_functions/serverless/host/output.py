"""Copies the output of a sandboxed process to a log file. The process gets only a pipe, so the file stays bounded."""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import os
import sys
from pathlib import Path

from sixfold.telemetry import logs

_CHUNK_BYTES = 64 * 1024
_DRAIN_CHUNKS_MAX = 16
"""A pipe holds at most 1 MiB. More would come from a process that is still writing."""
_TAIL_CHARS = 4096


class _StandardOutput:
    """The log of a pod. Its processes share it, so only whole lines are written."""

    def __init__(self) -> None:
        self._rest = ""

    def write(self, text: str) -> None:
        lines, newline, self._rest = (self._rest + text).rpartition("\n")
        sys.stdout.write(lines + newline)
        sys.stdout.flush()
        if len(self._rest) > _CHUNK_BYTES:
            self.write("\n")

    def close(self) -> None:
        if self._rest:
            self.write("\n")


def _open_log(log_dir: Path | None, name: str) -> logs.BoundedFile | _StandardOutput:
    return _StandardOutput() if log_dir is None else logs.BoundedFile(log_dir / f"{name}{logs.SUFFIX}")


def append_line(log_dir: Path, name: str, text: str) -> None:
    """Adds a line to the log `name`, for a process that cannot write it itself."""
    with contextlib.suppress(OSError), contextlib.closing(_open_log(log_dir, name)) as file:
        file.write(f"{text}\n")


class Output:
    """A pipe whose content is appended to the log `name`, or without `log_dir` to the standard output."""

    def __init__(self, log_dir: Path | None, name: str) -> None:
        self._file = _open_log(log_dir, name)
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        self._reader = os.fdopen(reader, "rb", buffering=0)
        self.writer = os.fdopen(writer, "wb", buffering=0)
        """The end for the process. Close it after passing it on."""
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._tail = ""
        asyncio.get_running_loop().add_reader(reader, self._copy)

    @property
    def last_line(self) -> str:
        """The last line that is not empty."""
        return self._tail.rstrip().rpartition("\n")[2].strip()

    def _copy(self) -> bool:
        """Copies one chunk. Returns False if the pipe is empty."""
        data = self._reader.read(_CHUNK_BYTES)
        if data == b"":
            asyncio.get_running_loop().remove_reader(self._reader.fileno())
        if not data:
            return False
        text = self._decoder.decode(data)
        self._file.write(text)
        self._tail = (self._tail + text)[-_TAIL_CHARS:]
        return True

    def close(self) -> None:
        """Copies what is in the pipe, and closes it. Later calls have no effect."""
        if self._reader.closed:
            return
        for _ in range(_DRAIN_CHUNKS_MAX):
            if not self._copy():
                break
        asyncio.get_running_loop().remove_reader(self._reader.fileno())
        self._reader.close()
        self.writer.close()
        self._file.close()
