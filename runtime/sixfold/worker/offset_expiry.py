"""Warns if Kafka has deleted the offsets of a function that was stopped for longer than `offsets.retention.minutes`.

On the cluster, such a function looks like a new one. So a file in the data directory notes that it has committed.
"""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path

import structlog

from sixfold.bus import has_changelogs
from sixfold.declaration.functions import AnyFunction
from sixfold.files import private_files
from sixfold.process import Process
from sixfold.state import journal


class OffsetExpiryCheck:
    """The check for one function. It does nothing on the embedded log, or if tables store the function's position."""

    def __init__(self, function: AnyFunction, process: Process) -> None:
        self._function = function
        self._process = process
        self._has_noted = False

    def note_commit(self) -> None:
        """Notes that the function has offsets on this bus. Only the first call writes the file."""
        if self._has_noted:
            return
        self._has_noted = True
        if path := self._get_path():
            with contextlib.suppress(OSError, private_files.PrivateFileError):  # the function works without it
                private_files.make_directory(path.parent)
                path.touch(0o600)

    async def run(self) -> None:
        """Call it before a worker starts. Raises BusError."""
        function = self._function
        path = self._get_path()
        if path is None or not path.exists() or await self._process.require_bus().committed(function.name):
            return
        structlog.get_logger().warning(
            "the function's offsets have expired or were deleted, so it begins at its start position again, and repeats "
            "or skips events; correct that with `sixfold rewind`, and raise offsets.retention.minutes on the brokers",
            action="offsets.lost",
            function=function.name,
            start=function.start.at,
        )
        path.unlink(missing_ok=True)
        self._has_noted = False

    def _get_path(self) -> Path | None:
        url = self._process.require_bus().url
        if self._function.tables or not has_changelogs(url):
            return None
        bus_digest = hashlib.sha256(url.encode()).hexdigest()[:8]
        return self._process.data_dir / journal.DIRECTORY / f"{self._function.name}.{bus_digest}.committed"
