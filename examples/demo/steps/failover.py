"""Kills the primary of a MySQL database while a client commits rows."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
from typing import Any

from examples.demo.context import Demo
from examples.demo.programs import Program
from examples.demo.system import CLOCK, StepError, deadline, spawn

from sixfold.concurrency.tasks import cancel_and_wait

DATABASE = "shop"
ROWS = 200
"""Number of commits before the kill, and again after it."""


class Writer:
    """Commits rows one at a time with MariaDB's own client, and reconnects if the connection is lost."""

    def __init__(self, client: Program, options_file: str, table: str) -> None:
        self._command = (client.path, f"--defaults-file={options_file}", "--skip-column-names", "--unbuffered")
        self._environment = client.environment
        self._table = table
        self._row_ids = itertools.count(1)
        self.acknowledged: list[int] = []
        """The ids of the rows whose commit has returned."""
        self.resumed_s: float | None = None
        """Monotonic time of the first commit after a lost connection."""
        self.error = ""
        """Why the last connection was lost."""

    async def run(self) -> None:
        """Commits rows until it is cancelled."""
        while True:
            await self._write_until_disconnected()

    async def _write_until_disconnected(self) -> None:
        async with spawn(*self._command, "--skip-reconnect", has_input=True, variables=self._environment) as client:
            assert client.stdin and client.stdout and client.stderr
            while not client.stdin.is_closing():
                row_id = next(self._row_ids)
                # The client exits at an error, so it prints the id only if the commit has succeeded.
                client.stdin.write(f"INSERT INTO {self._table} VALUES ({row_id}); SELECT {row_id};\n".encode())
                if not await client.stdout.readline():
                    break
                self.acknowledged.append(row_id)
                if self.error and self.resumed_s is None:
                    self.resumed_s = CLOCK.monotonic()
            self.error = (await client.stderr.read()).decode(errors="replace").strip() or "the client has exited"


async def kill_primary(demo: Demo) -> str:
    """Checks that the replica takes over, and that it has every acknowledged row."""
    client = await demo.require_program("mariadb")
    access = await demo.sixfold("mysql", "create", DATABASE)
    table = f"orders{demo.suffix}".replace("-", "_")
    *_, gtid = (await _query(demo, f"CREATE TABLE {table} (id INT PRIMARY KEY); SELECT @@last_gtid")).split()
    await _wait_for_verified_replica(demo, gtid)
    old_primary = await _wait_for_primary(demo)

    writer = Writer(client, access["options_file"], table)
    writing = asyncio.create_task(writer.run())
    try:
        await _wait_for_commits(demo, writer, ROWS)
        if writer.error:
            raise StepError(f"the client lost its connection before the kill: {writer.error}")
        os.kill(old_primary["pid"], signal.SIGKILL)
        killed_s = CLOCK.monotonic()
        demo.log(f"$ kill -9 {old_primary['pid']}  # server {old_primary['server']}, while a client commits rows")
        await _wait_for_commits(demo, writer, len(writer.acknowledged) + ROWS)
    finally:
        await cancel_and_wait(writing, reraise=True)

    new_primary = await _wait_for_primary(demo)
    if writer.resumed_s is None or new_primary["server"] == old_primary["server"]:
        raise StepError(f"expected a failover, but server {old_primary['server']} is still the primary")
    _header, *rows = (await _query(demo, f"SELECT id FROM {table}")).split()
    if lost_ids := set(writer.acknowledged) - {int(row) for row in rows}:
        raise StepError(f"expected every acknowledged row, but these are missing: {sorted(lost_ids)}")
    return (
        f"commits resumed on server {new_primary['server']} after {writer.resumed_s - killed_s:.2f} s; "
        f"it has all {len(writer.acknowledged):,} acknowledged rows"
    )


async def _query(demo: Demo, statement: str) -> str:
    demo.log(f"$ sixfold mysql shell {DATABASE} -e '{statement}'")
    return await demo.shell.run(*demo.shell.sixfold, "mysql", "shell", DATABASE, "-e", statement)


async def _wait_for_primary(demo: Demo) -> Any:
    """Returns the primary's entry in `sixfold mysql status`."""
    async with deadline("a primary"):
        while not (primary := await _find_server(demo, "primary")):
            await demo.pause()
    return primary


async def _wait_for_verified_replica(demo: Demo, ddl_gtid: str) -> None:
    """A replica takes over only after its last DDL has been compared with the primary."""
    async with deadline("a verified replica"):
        while True:
            replica = await _find_server(demo, "replica")
            if (
                replica
                and replica["verdict"] == "verified"
                and _parse_sequence(replica["gtid"]) > _parse_sequence(ddl_gtid)
            ):
                return
            await demo.pause()


async def _find_server(demo: Demo, role: str) -> Any:
    status = await demo.shell.call("mysql", "status", DATABASE)
    return next((server for server in status["servers"] if server["role"] == role), None)


def _parse_sequence(gtid: str) -> int:
    return int(gtid.rpartition("-")[2] or 0)


async def _wait_for_commits(demo: Demo, writer: Writer, count: int) -> None:
    try:
        async with deadline(f"{count} commits"):
            while len(writer.acknowledged) < count:
                await demo.pause()
    except StepError as error:
        raise StepError(f"{error}; the client's last error: {writer.error or 'none'}") from None
