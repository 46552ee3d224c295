"""Lists and closes the sessions of clients, and finds those whose locks block replication."""
# ruff: noqa: S608 (the statements contain only constants)

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterable
from typing import NamedTuple

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.replication import protocol

ROW_LOCKS_CHECK_S = 0.5
PREPARED = "0"
"""The connection id of a prepared XA transaction."""
_APPLIER = "system user"


class Session(NamedTuple):
    """A client's connection to MariaDB."""

    id: int
    user: str
    host: str

    def __str__(self) -> str:
        return f"connection {self.id} of {self.user}@{self.host.rpartition(':')[0] or self.host}"


async def list_clients(admin: protocol.Connection, condition: str = "TRUE") -> list[Session]:
    """Returns the sessions that meet `condition`, except MariaDB's own, and those of the user of `admin`."""
    rows = await admin.query(
        "SELECT id, user, host FROM information_schema.processlist "
        f"WHERE user NOT IN ('{_APPLIER}', 'event_scheduler', SUBSTRING_INDEX(USER(), '@', 1)) AND {condition}"
    )
    return [Session(int(row["id"]), row["user"], row["host"]) for row in rows]


class RowLockMonitor:
    """Finds the transactions for whose row locks replication waits.

    InnoDB updates its tables of locks only if nobody has read them for 0.1 s (MariaDB 10.11.19). So frequent calls
    share one result.
    """

    def __init__(self, clock: clocks.Clock) -> None:
        self._clock = clock
        self._holder_ids: set[str] = set()
        self._expires_at_s = -math.inf

    async def read_holder_ids(self, admin: protocol.Connection) -> set[str]:
        """Returns the ids of their connections, or `PREPARED`. The result is at most `ROW_LOCKS_CHECK_S` old."""
        if self._clock.monotonic() >= self._expires_at_s:
            holders = await admin.query(
                "SELECT holder.trx_mysql_thread_id AS id FROM information_schema.innodb_lock_waits "
                "JOIN information_schema.innodb_trx holder ON holder.trx_id=blocking_trx_id "
                "JOIN information_schema.innodb_trx waiter ON waiter.trx_id=requesting_trx_id "
                f"JOIN information_schema.processlist ON id=waiter.trx_mysql_thread_id WHERE user='{_APPLIER}'"
            )
            self._holder_ids = {holder["id"] for holder in holders}
            self._expires_at_s = self._clock.monotonic() + ROW_LOCKS_CHECK_S
        return self._holder_ids


async def find_blockers(admin: protocol.Connection, holder_ids: set[str]) -> list[Session]:
    """Returns the clients for whose locks replication waits now. `holder_ids` are those with row locks.

    MariaDB does not show which metadata lock a session waits for. So these are the clients with a lock on a table that
    the waiting statement names, or else all clients with a metadata lock.
    """
    waiting = await admin.query(
        f"SELECT info FROM information_schema.processlist WHERE user='{_APPLIER}' AND state LIKE 'Waiting for % lock'"
    )
    if not holder_ids and not waiting:
        return []
    clients = {str(session.id): session for session in await list_clients(admin)}
    if not holder_ids:
        locks = await admin.query("SELECT thread_id AS id, table_name FROM information_schema.metadata_lock_info")
        locks = [lock for lock in locks if lock["id"] in clients]
        statements = " ".join(row["info"] for row in waiting)
        holders = [lock for lock in locks if _has_word(statements, lock["table_name"])] or locks
        holder_ids = {holder["id"] for holder in holders}
    return [session for session_id, session in clients.items() if session_id in holder_ids]


def _has_word(text: str, word: str) -> bool:
    return bool(word) and re.search(rf"(?<!\w){re.escape(word)}(?!\w)", text) is not None


async def disconnect(admin: protocol.Connection, sessions: Iterable[Session]) -> None:
    """Closes the connections `sessions`, which rolls their transactions back."""
    for session in sessions:
        with contextlib.suppress(SqlError):  # it has ended by itself
            await admin.execute(f"KILL {session.id}")
