"""Runs a database's scheduled events (`CREATE EVENT`) on its primary, and only there.

A replica gives each event that it applies the status SLAVESIDE_DISABLED, whether the user has enabled or disabled it.
So the primary copies each event's status to the table `sixfold.events`, and the next primary restores it from there.

A copy counts only if it has the event's time of modification, which is in whole seconds. So it is made when that second
is over. An event without a valid copy stays SLAVESIDE_DISABLED, and the primary reports it.
"""

# ruff: noqa: S608 (all values are quoted)

from __future__ import annotations

import asyncio
import contextlib

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.replication.protocol import Connection, quote, quote_name

POLL_S = 0.25
CREATE_TABLE = (
    "CREATE TABLE IF NOT EXISTS sixfold.events (db VARCHAR(64), name VARCHAR(64), modified BIGINT, status VARCHAR(20), "
    "PRIMARY KEY (db, name)) COLLATE utf8mb4_bin"
)
_SELECT_EVENTS = (
    "SELECT db, name, UNIX_TIMESTAMP(modified) AS modified_s, status, modified != NOW() AS is_final, definer, created, "
    "modified, character_set_client, collation_connection, db_collation FROM mysql.event"
)
_KEPT_COLUMNS = ("created", "modified", "character_set_client", "collation_connection", "db_collation")
"""The columns that each ALTER EVENT overwrites."""
_CLAUSES = {"ENABLED": "ENABLE", "DISABLED": "DISABLE"}

Copies = dict[tuple[str, str], tuple[str, str]]
"""Maps an event's schema and name to its time of modification and its status."""


async def _load_copies(connection: Connection) -> Copies:
    rows = await connection.query("SELECT db, name, modified, status FROM sixfold.events")
    return {(row["db"], row["name"]): (row["modified"], row["status"]) for row in rows}


async def _set_status(connection: Connection, event: dict[str, str], status: str) -> None:
    """Changes only the status of `event`. An UPDATE alone would not reach the scheduler's queue."""
    user, _, host = event["definer"].rpartition("@")
    definer = f"{quote(user)}@{quote(host)}" if host else quote(user)  # a role has no host
    name = quote_name(event["db"], event["name"])
    columns = ", ".join(f"{column}={quote(event[column])}" for column in _KEPT_COLUMNS)
    await connection.execute(
        f"ALTER DEFINER={definer} EVENT {name} {_CLAUSES[status]}",
        f"UPDATE mysql.event SET {columns} WHERE db={quote(event['db'])} AND name={quote(event['name'])}",
    )


async def count_suspended(connection: Connection) -> int:
    """Returns the number of events that do not run on this primary, although nobody may have disabled them."""
    (count,) = await connection.values("SELECT COUNT(*) FROM mysql.event WHERE status='SLAVESIDE_DISABLED'")
    return int(count)


class Scheduler:
    """Controls the event scheduler of one MariaDB server. Methods raise SqlError and ProtocolError."""

    def __init__(self, clock: clocks.Clock) -> None:
        self._clock = clock
        self._is_primary = False
        self._lock = asyncio.Lock()

    def on_start(self) -> None:
        """Notes that the server has started, as a replica."""
        self._is_primary = False

    async def resume(self, connection: Connection) -> None:
        """Gives the events of a new primary the status that they had on the last one. Commits nothing."""
        copies = await _load_copies(connection)
        await connection.execute("SET sql_log_bin=0")
        for event in await connection.query(_SELECT_EVENTS):
            modified_s, status = copies.get((event["db"], event["name"]), ("", ""))
            # A server only has DISABLED from its own time as the primary, and then it may know more than the copy.
            is_current = event["status"] in (status, "DISABLED")
            if modified_s == event["modified_s"] and status in _CLAUSES and not is_current:
                with contextlib.suppress(SqlError):  # one event must not prevent a promotion; it is reported
                    await _set_status(connection, event, status)
        await connection.execute("SET sql_log_bin=1")
        self._is_primary = True

    async def update(self, connection: Connection, *, is_enabled: bool) -> None:
        """On the primary, starts or stops the scheduler and saves the events' status. Elsewhere, stops the scheduler."""
        async with self._lock:
            state = "ON" if is_enabled and self._is_primary else "OFF"
            if await connection.values("SELECT @@event_scheduler") != [state]:
                await connection.execute(f"SET GLOBAL event_scheduler={state}")
            if self._is_primary:
                await self._save(connection)

    async def suspend(self, connection: Connection) -> None:
        """Stops the scheduler of a primary that hands over. `update` commits nothing from now on."""
        async with self._lock:
            self._is_primary = False
            await connection.execute("SET GLOBAL event_scheduler=OFF")

    async def save_all(self, connection: Connection) -> None:
        """Saves the status of all events, which clients cannot change any more. Waits if one has just done so."""
        while not await self._save(connection):
            await self._clock.sleep(POLL_S)

    async def _save(self, connection: Connection) -> bool:
        """Updates the copies that are out of date. Returns False if an event was changed in this very second."""
        events = await connection.query(_SELECT_EVENTS)
        copies = await _load_copies(connection)
        statements = []
        for event in events:
            state = event["modified_s"], event["status"]
            if copies.pop((event["db"], event["name"]), None) != state and event["is_final"] == "1":
                values = ", ".join(map(quote, (event["db"], event["name"], *state)))
                statements.append(f"REPLACE INTO sixfold.events VALUES ({values})")
        statements += [f"DELETE FROM sixfold.events WHERE db={quote(db)} AND name={quote(name)}" for db, name in copies]
        if statements:
            await connection.execute("BEGIN", *statements, "COMMIT")
        return all(event["is_final"] == "1" for event in events)
