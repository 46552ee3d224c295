"""A real MariaDB that crashes while its commits wait for an acknowledgement."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest
from tests.support.waiting import eventually

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.integrity]
OPTIONS = ["--innodb-buffer-pool-size=32M", "--innodb-log-file-size=8M"]
CHANGES_NO_ROW = (
    "SET binlog_format=STATEMENT, autocommit=0",
    "INSERT INTO shop.sums SELECT 1, 0 FROM (SELECT 1) AS one ON DUPLICATE KEY UPDATE shop.sums.n = shop.sums.n + 0",
    "COMMIT",
)
"""Like a comparison without a difference. The binlog gives it an XID, but InnoDB stores no prepared transaction."""


async def crash_while_commits_wait(engine: Engine) -> None:
    """Kills the server when its binlog has an insert, and behind it a transaction that changes no row."""
    await engine.admin.execute("SET GLOBAL rpl_semi_sync_master_enabled=1")
    binlog_file = max(engine.data.glob("binlog.0*"), key=lambda path: (path.suffix != ".idx", path.name))
    commits = []
    with contextlib.ExitStack() as stack:
        for statements in (("INSERT INTO shop.orders VALUES ()",), CHANGES_NO_ROW):
            size = binlog_file.stat().st_size
            session = stack.enter_context(contextlib.closing(await engine.connect()))
            commits.append(asyncio.create_task(session.execute(*statements)))
            await eventually(lambda size=size: binlog_file.stat().st_size > size, "the binlog has the transaction")  # type: ignore[misc]
        await engine.kill()
        await asyncio.gather(*commits, return_exceptions=True)


async def test_the_position_after_a_crash_has_no_transaction_that_recovery_has_removed(
    mariadb: debian.Programs, tmp_path: Path
) -> None:
    engine = Engine(mariadb, tmp_path, Keys(bytes(32)), clocks.SystemClock())
    with engine.replace_data_dir() as data:
        await engine.install(data)
    try:
        await engine.start(options=OPTIONS)
        await engine.admin.execute(
            "CREATE DATABASE shop",
            "CREATE TABLE shop.orders (id SERIAL)",
            "CREATE TABLE shop.sums (id INT PRIMARY KEY, n INT) SELECT 1 AS id, 1 AS n",
        )
        for start_count in (1, 2):  # the first start may end before its correction
            await engine.admin.execute("INSERT INTO shop.orders VALUES ()")
            last = await engine.read_gtid()
            await crash_while_commits_wait(engine)
            for _ in range(start_count):
                await engine.kill()
                await engine.start(options=OPTIONS)
            await engine.correct_position()
            assert await engine.admin.values("SELECT COUNT(*) FROM shop.orders") == [str(start_count)]
            assert await engine.read_gtid() == last
        await engine.admin.execute("INSERT INTO shop.orders VALUES ()")
        assert (await engine.read_gtid()).sequence == last.sequence + 1
    finally:
        await engine.kill()
