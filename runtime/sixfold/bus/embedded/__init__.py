"""The embedded bus: a durable log in one SQLite file, for one machine.

One process owns the file. There, `server.py` holds the lock and the Unix socket, `broker.py` executes requests and
commits writes in groups, `storage.py` keeps the records in SQLite, and `group_coordinator.py` assigns partitions. All
processes, including the owner, are clients: `bus.py` implements `Bus`, and `connection.py` sends its requests. If the
owner dies, `connection.py` takes over or reconnects, and sends unanswered requests again.
"""

from __future__ import annotations

import hashlib
import os
import stat
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from sixfold.bus.base import BusUnavailableError
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.machine import platform


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Settings of the embedded bus. The defaults are for production; tests use shorter intervals."""

    housekeeping_s: float = 3.0
    """Seconds between checks of retention and compaction. A check without due work takes microseconds."""
    catch_up_s: float = 3600.0
    """After a start or a suspend, records are not deleted by age for this time, so that functions can handle them.
    For a topic with a shorter retention, it is that retention."""
    uncommitted_bytes_max: int = 1024 * 1024 * 1024
    """Expired records stay while a group has not committed them, and their partition is smaller than this."""
    uncommitted_ms_max: int = 90 * 24 * 3600 * 1000
    """They stay at most this much longer, because the group of a removed function never commits again."""
    tombstone_ms: int = 24 * 3600 * 1000
    """How long a tombstone is kept in a compacted topic; a day, as Kafka's delete.retention.ms."""
    dirty_ratio_min: float = 0.5
    """Share of uncompacted bytes from which a partition is compacted, as Kafka's min.cleanable.dirty.ratio."""
    dirty_age_max_ms: int = 60_000
    """A partition with uncompacted records is compacted after this time at the latest."""
    takeover_grace_s: float = 1.0
    """After the owner died, group members have this long to reconnect before their partitions are reassigned.
    Reconnecting takes milliseconds; a second is enough on a busy machine."""
    connect_timeout_s: float = 10.0
    """How long an owner may be silent or missing before calls raise BusUnavailableError."""
    frame_bytes_max: int = 64 * 1024 * 1024
    """Maximum size of a message on the socket, and so of a publish call: 64 records of the largest size."""
    batch_bytes_max: int = 256 * 1024
    """Approximate size of the batches in which records are stored, read and decoded."""
    fetch_bytes_max: int = 1024 * 1024
    """Maximum bytes in one fetch response, but at least one batch."""
    checkpoint_pages: int = 4000
    """Size of the write-ahead log at which it is moved into the database: 16 MiB, so that this is rare."""
    synchronous: str = "FULL"
    """SQLite's `synchronous`. FULL syncs every commit to disk. Only tests use another value."""
    has_server_thread: bool = True
    """Whether the owner serves the log in a thread. A simulation serves it in its own event loop."""
    vfs: str | None = None
    """Name of the apsw VFS that opens the file; None is the operating system's. Used by the power-loss tests."""
    owner_socket: Path | None = None
    """If set, the process only connects to this socket. It never opens the log's directory or becomes the owner."""
    token: str = field(default="", repr=False)
    """What the process sends to `TOKEN_SOCKET`."""


# Ownership: the process that holds the file lock owns the log and listens on a Unix socket.
# A forked child that does not start another program shares the lock. So open the bus after a fork.
# The socket is `owner/bus.sock` in the log's directory. If this path is too long for a socket address (about 100 bytes),
# the socket is below a private directory, `$XDG_RUNTIME_DIR/sixfold-UID` or `/tmp/sixfold-UID`, and its path has a hash
# of the log's directory. The same holds for `TOKEN_SOCKET`, which is alone in a directory that is never replaced. So a
# sandbox that mounts this directory reaches each new owner, and neither the other socket nor a file of the log.

OWNER_SOCKET = "owner/bus"
TOKEN_SOCKET = "token/bus"  # noqa: S105 (a path)
"""The owner's second socket. Its clients can do only what their token allows; see `authorizer.py`."""


def acquire(directory: Path) -> FileLock | None:
    """Locks `directory`. Returns None if another process has the lock.

    Creates the directory with mode 0700. Raises BusUnavailableError.
    """
    lock = FileLock(directory / "lock")
    try:
        for path in (directory.parent, directory):  # `parents` would ignore the mode
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock.acquire()
    except LockHeldError:
        return None
    except OSError as error:
        raise BusUnavailableError(
            f"cannot use the bus directory {directory}: {error.strerror}; check its path and permissions"
        ) from error
    return lock


def get_socket_path(directory: Path, name: str = OWNER_SOCKET) -> Path:
    """Returns the path of the Unix socket `name` of the log in `directory`.

    The default name is the socket on which the process that owns the log listens.
    """
    directory = directory.absolute()
    path = directory / f"{name}.sock"
    if len(os.fsencode(path)) <= platform.SOCKET_PATH_BYTES_MAX:
        return path
    base = Path(os.environ.get("XDG_RUNTIME_DIR") or tempfile.gettempdir())
    private = base / f"sixfold-{os.getuid()}"
    private.mkdir(mode=0o700, exist_ok=True)
    status = private.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise BusUnavailableError(
            f"{private} is not a private directory of this user (expected mode 0700); remove it, or use a "
            "shorter data directory"
        )
    digest = hashlib.sha256(os.fsencode(directory.resolve() / name)).hexdigest()[:24]
    return private / digest / path.name if name in (OWNER_SOCKET, TOKEN_SOCKET) else private / f"{digest}.sock"
