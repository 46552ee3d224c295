"""Automatic member names for consumer groups: a number among the processes that run the same functions here.

Kafka reserves the partitions of a lost member until its session times out. A member that returns with the same name
(static membership, KIP-345) gets them back at once. A process takes the lowest free number for its functions in its
data directory. The kernel releases the number when the process ends, so the successor of a killed process gets the
same one. The name also contains an id of the data directory, so that directories never share a name, even in
containers with the same host name and path.
"""

from __future__ import annotations

import contextlib
import re
import uuid
from collections.abc import Iterator
from itertools import count
from pathlib import Path

from sixfold.files.lock import FileLock
from sixfold.files.state_file import StateFile

DIRECTORY = "members"
IDENTITY = StateFile(f"{DIRECTORY}/identity", str, on_damage="recreate")
NAME_MAX = 200
"""Maximum length of the first part of a member name. Kafka's `group.instance.id` has up to 249 letters, digits,
dots, dashes and underscores."""


@contextlib.contextmanager
def reserve_member_name(directory: Path, kind: str) -> Iterator[str]:
    """Reserves a unique name for this process in consumer groups, and yields it. The name is freed on exit.

    The name starts with `kind`, which is the same for all processes with the same functions. `directory` contains the
    lock files of the reserved names.
    """
    members_dir = directory / DIRECTORY
    members_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    kind = re.sub(r"[^A-Za-z0-9._-]", "_", kind)[:NAME_MAX]
    for number in count():
        lock = FileLock(members_dir / f"{kind}.{number}.lock")
        if lock.try_acquire():
            break
    try:
        yield f"{kind}.{read_identity(directory)}.{number}"
    finally:
        lock.release()


def read_identity(directory: Path) -> str:
    """Returns the id of the data directory, and creates it if there is none. `directory` is that of the lock files."""
    members_dir = directory / DIRECTORY
    members_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    return IDENTITY.create(members_dir / "identity", uuid.uuid4().hex[:12])
