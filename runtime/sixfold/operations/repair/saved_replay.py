"""Keeps the replay of a preview in the data directory, so that `--apply` continues from it."""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import os
import shutil
import sys
from pathlib import Path

import apsw
import msgspec

from sixfold import errors
from sixfold.bus.base import OffsetAndMetadata, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.files import private_files

_ROW_TABLES = ("file", "second")


class Progress(msgspec.Struct, kw_only=True):
    """What a replay has done, besides its tables."""

    identity: str
    """It changes with the export, the function and the state's revision."""
    offsets: list[tuple[TopicPartition, OffsetAndMetadata]]
    events: int = 0
    dead_letters: int = 0
    first_timestamp_ms: int | None = None
    has_unordered: bool = False
    """Whether there was a redrive or a tick, whose place among the other records is not stored."""
    imported_causes: set[str] = set()
    """The ids of the events whose keys an import has changed."""
    output_offsets: list[tuple[TopicPartition, int]] = []
    incomplete_topics: set[str] = set()
    """Retention or compaction may have removed sent events there."""
    balances: bytearray = bytearray()
    """See `spool.py`."""
    unstable_calls: set[str] = set()
    outside_reads: set[str] = set()
    environment_reads: dict[str, str] = {}
    modules: list[str] = []
    """The files of all modules that the process had loaded when it saved this."""
    code_digest: str = ""


def save(database: apsw.Connection, path: Path, progress: Progress) -> bool:
    """Returns False if the file cannot be written, or would take more than a quarter of the free space."""
    files = (inspect.getattr_static(module, "__file__", None) for module in sys.modules.copy().values())
    progress.modules = sorted(filter(None, files))
    progress.code_digest = _compute_code_digest(progress)
    draft = path.with_name(f"{path.name}.{os.getpid()}")
    try:
        private_files.make_directory(path.parent)
        if 4 * database.pragma("page_count") * database.pragma("page_size") > shutil.disk_usage(path.parent).free:
            return False
        draft.touch(mode=0o600)
        with contextlib.ExitStack() as stack:
            _attach(stack, database, draft)
            database.pragma("page_size", 65536, schema="saved")
            database.execute("CREATE TABLE saved.progress AS SELECT ? AS value", (msgspec.msgpack.encode(progress),))
            for table in (*_ROW_TABLES, "spool"):
                database.execute(f"CREATE TABLE saved.{table} AS SELECT * FROM {table}")  # noqa: S608
        draft.replace(path)
    except OSError, apsw.Error, private_files.PrivateFileError:
        return False
    finally:
        with contextlib.suppress(OSError):
            draft.unlink()
    return True


def load(database: apsw.Connection, path: Path, identity: str) -> Progress | None:
    """Replaces the rows of the replays, and attaches `saved.spool`. Returns None for a file of another export or code."""
    with Wait("reading the saved replay"), contextlib.ExitStack() as stack:
        try:
            private_files.check(path)
            _attach(stack, database, path)
            progress = msgspec.msgpack.decode(database.execute("SELECT value FROM saved.progress").get, type=Progress)
        except OSError, apsw.Error, msgspec.DecodeError, private_files.PrivateFileError:
            return None
        if progress.identity != identity or progress.code_digest != _compute_code_digest(progress):
            return None
        try:
            for table in _ROW_TABLES:
                database.execute(f"DELETE FROM main.{table}; INSERT INTO main.{table} SELECT * FROM saved.{table}")  # noqa: S608
        except apsw.CorruptError as error:
            raise errors.UsageError(f"the saved preview is damaged; delete {path}, and run this again") from error
        stack.pop_all()
    database.execute("BEGIN")
    return progress


def _attach(stack: contextlib.ExitStack, database: apsw.Connection, path: Path) -> None:
    database.execute("COMMIT")
    stack.callback(database.execute, "BEGIN")
    database.execute("ATTACH ? AS saved", (str(path),))
    stack.callback(database.execute, "DETACH saved")
    database.pragma("journal_mode", "off", schema="saved")


def _compute_code_digest(progress: Progress) -> str:
    changed_ns = [os.stat(path).st_ctime_ns if os.path.exists(path) else 0 for path in progress.modules]
    environment = sorted(os.environ.items()) if progress.environment_reads else []
    return hashlib.sha256(repr((changed_ns, environment)).encode()).hexdigest()
