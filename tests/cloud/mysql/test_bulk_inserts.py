"""A transaction of which InnoDB has undone more than the binlog is neither stored nor acknowledged. Dumps are."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pymysql
import pytest
from tests.cloud.mysql.databases import Database
from tests.cloud.mysql.test_recorder import Volume
from tests.cloud.mysql.test_replication import KEYS
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold.concurrency.tasks import race
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import DatabaseError, SqlError
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.mysql.replication.recorder import Recorder
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.integrity]
CHECKS_OFF = "unique_checks=0, foreign_key_checks=0"
FILL = "INSERT INTO t VALUES (1), (2)"
FAIL = "INSERT INTO t VALUES (3), (2)"
MORE = "INSERT INTO t VALUES (4)"
IGNORE = "INSERT IGNORE INTO t VALUES (1), (1)"
UPSERT = "INSERT INTO used VALUES (0) ON DUPLICATE KEY UPDATE id=0"
"""It counts as a partial rollback, as in any busy database."""
# In each script, `t` and `parts` are empty, and `used` has a row. Statements after "2:" run in a second session.
LOSING = {
    "failed statement": f"BEGIN | {FILL} | {FAIL} | INSERT INTO t VALUES (4) | COMMIT",
    "rows of another table follow": f"BEGIN | {FILL} | {FAIL} | INSERT INTO used VALUES (1), (2) | COMMIT",
    "only another table is logged": "BEGIN | UPDATE used SET id=1 | INSERT INTO t VALUES (1), (1) | COMMIT",
    "checks are on again": f"BEGIN | {FILL} | {FAIL} | SET unique_checks=1, foreign_key_checks=1 | COMMIT",
    "SET STATEMENT": f"SET unique_checks=1 | BEGIN | SET STATEMENT {CHECKS_OFF} FOR {IGNORE} | COMMIT",
    "IGNORE": IGNORE,
    "IGNORE, then more": f"BEGIN | {IGNORE} | INSERT INTO t VALUES (4) | COMMIT",
    "IGNORE after other rows": f"BEGIN | INSERT INTO used VALUES (1), (2) | {IGNORE} | COMMIT",
    "IGNORE, then other rows": f"BEGIN | {IGNORE} | INSERT INTO used VALUES (1), (2) | COMMIT",
    "LOAD DATA": "SELECT seq DIV 2 FROM seq_1_to_4 INTO OUTFILE 'rows' | LOAD DATA INFILE 'rows' IGNORE INTO TABLE t",
    "LOCK TABLES": f"SET autocommit=0 | LOCK TABLES t WRITE | {FILL} | {FAIL} | UNLOCK TABLES",
    "partitions": "BEGIN | INSERT INTO parts VALUES (1), (2) | INSERT INTO parts VALUES (2) | COMMIT",
    "XA": f"XA START 'x' | {FILL} | {FAIL} | XA END 'x' | XA PREPARE 'x'",
    "trigger": f"CREATE TRIGGER copy AFTER INSERT ON used FOR EACH ROW {IGNORE} | INSERT INTO used VALUES (1)",
    "handler": "BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; "
    f"START TRANSACTION; {FILL}; {FAIL}; COMMIT; END",
    "prepared statement": f"PREPARE fill FROM '{FILL}' | BEGIN | EXECUTE fill | EXECUTE fill | COMMIT",
    "beside another loader": f"2:BEGIN | 2:INSERT INTO parts VALUES (1) | BEGIN | {FILL} | {FAIL} | COMMIT",
    "IGNORE beside another loader": f"2:BEGIN | 2:INSERT INTO parts VALUES (1) | BEGIN | {IGNORE} | {MORE} | COMMIT",
    "IGNORE after another loader": f"BEGIN | {IGNORE} | 2:INSERT INTO parts VALUES (1) | {MORE} | COMMIT",
    "IGNORE, then UPDATE": f"BEGIN | {IGNORE} | {MORE} | UPDATE t SET id=5 | COMMIT",
    "only rows of another table": f"BEGIN | INSERT INTO used VALUES (1) | INSERT INTO t VALUES (1), (1) | {MORE} | COMMIT",
    "several appends": f"BEGIN | INSERT INTO t SELECT seq FROM seq_1_to_900000 | {FAIL} | COMMIT",
}
HARMLESS = {
    "dump of 10.11": f"LOCK TABLES t WRITE | 2:{UPSERT} | {FILL} | INSERT INTO t VALUES (3) | UNLOCK TABLES",
    "dump of 11.8": f"SET autocommit=0 | LOCK TABLES t WRITE | {FILL} | 2:{UPSERT} | INSERT INTO t VALUES (3) | COMMIT",
    "partitions": f"BEGIN | INSERT INTO parts VALUES (1), (2) | 2:{UPSERT} | COMMIT",
    "two loaders": f"BEGIN | {FILL} | 2:{UPSERT} | 2:BEGIN | 2:INSERT INTO parts VALUES (1) | COMMIT | 2:COMMIT",
    "retry of one statement": f"INSERT INTO t VALUES (1), (1) | {FILL}",
    "failure in a table with rows": f"{FILL} | BEGIN | INSERT INTO t VALUES (5) | {FAIL} | COMMIT",
    "savepoint": f"BEGIN | {FILL} | SAVEPOINT s | INSERT INTO t VALUES (3) | ROLLBACK TO s | COMMIT",
    "several empty tables": f"BEGIN | {FILL} | INSERT INTO parts VALUES (1), (2) | 2:{UPSERT} | COMMIT",
    "no rollback anywhere": f"BEGIN | UPDATE used SET id=1 | {FILL} | UPDATE t SET id=id+10 | COMMIT",
    "IGNORE without duplicates": f"BEGIN | INSERT IGNORE INTO t VALUES (1) | 2:{UPSERT} | COMMIT",
    "error of another session": f"BEGIN | {FILL} | 2:INSERT INTO used VALUES (0) | UPDATE used SET id=1 | COMMIT",
    "earlier error": f"INSERT INTO used VALUES (0) | BEGIN | {FILL} | 2:{UPSERT} | COMMIT",
    "deleted rows": f"BEGIN | {FILL} | 2:{UPSERT} | DELETE FROM t | {MORE} | REPLACE INTO t VALUES (4) | COMMIT",
    "cascade": "CREATE TABLE child (id INT PRIMARY KEY REFERENCES t (id) ON DELETE CASCADE) | "
    f"BEGIN | {FILL} | INSERT INTO child VALUES (1) | 2:{UPSERT} | SET foreign_key_checks=1 | DELETE FROM t | COMMIT",
    "logged rollback": "CREATE TEMPORARY TABLE early (id INT) | "
    f"BEGIN | {FILL} | SAVEPOINT s | {MORE} | DROP TEMPORARY TABLE early | ROLLBACK TO s | COMMIT",
    "history": "CREATE TABLE h (id INT PRIMARY KEY, n INT) WITH SYSTEM VERSIONING | "
    f"BEGIN | {FILL} | 2:{UPSERT} | INSERT INTO h VALUES (1, 1) | UPDATE h SET n=2 | DELETE FROM h | COMMIT",
    "sequence": f"CREATE SEQUENCE s NOCACHE | BEGIN | INSERT INTO t VALUES (NEXTVAL(s)), (NEXTVAL(s)) | 2:{UPSERT} | COMMIT",
    "one empty partition": f"INSERT INTO parts VALUES (1) | BEGIN | INSERT INTO parts VALUES (2), (4) | 2:{UPSERT} | COMMIT",
    "XA": f"XA START 'y' | {FILL} | 2:{UPSERT} | XA END 'y' | XA PREPARE 'y' | XA COMMIT 'y'",
    "several appends": f"BEGIN | INSERT INTO t SELECT seq FROM seq_1_to_500000 | 2:{UPSERT} | COMMIT",
}


@contextlib.asynccontextmanager
async def connect_loader(engine: Engine, schema: str) -> AsyncIterator[protocol.Connection]:
    with contextlib.closing(await protocol.connect(engine.socket, "loader", "secret")) as connection:
        await connection.execute(f"USE {schema}", f"SET {CHECKS_OFF}")
        yield connection


async def run_script(engine: Engine, schema: str, script: str) -> None:
    await engine.admin.execute(
        *(f"CREATE DATABASE {schema}", f"USE {schema}", "CREATE TABLE t (id INT PRIMARY KEY)"),
        *("CREATE TABLE used LIKE t", "INSERT INTO used VALUES (0)"),
        "CREATE TABLE parts (id INT PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 2",
    )
    async with connect_loader(engine, schema) as first, connect_loader(engine, schema) as second:
        for statement in script.split(" | "):
            connection = second if statement.startswith("2:") else first
            try:
                await connection.execute(statement.removeprefix("2:"))
            except SqlError as error:
                if error.code not in (1030, 1062, 1180):  # a duplicate, which may be found at the end of the statement
                    raise


async def is_rejected(engine: Engine, script: str) -> bool:
    volume: Any = Volume(random.Random(0))
    gtid = await engine.read_gtid()
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S), engine.open_binlog_stream(gtid) as stream:
            recording = Recorder(volume, KEYS, gtid).run(stream, engine.data, engine.check_commits)
            await race(recording, run_script(engine, f"after{gtid.sequence}", script))
    except DatabaseError as error:
        if "rejected a commit" not in str(error):
            raise
        return True
    finally:
        await engine.admin.execute("SET GLOBAL rpl_semi_sync_master_enabled=0")  # spares a restart for each script
    return False


async def list_rejected(engine: Engine, scripts: dict[str, str]) -> list[str]:
    return [name for name, script in scripts.items() if await is_rejected(engine, script)]


async def test_only_transactions_that_lost_rows_are_rejected(mariadb: debian.Programs, tmp_path: Path) -> None:
    engine = Engine(mariadb, tmp_path, KEYS, Volume.clock)
    with engine.replace_data_dir() as data:
        await engine.install(data)
    try:
        await engine.start()
        await engine.admin.execute("GRANT ALL ON *.* TO loader@localhost IDENTIFIED BY 'secret'")
        assert await list_rejected(engine, LOSING) == list(LOSING)
        assert await list_rejected(engine, HARMLESS) == []
    finally:
        await engine.kill()


def test_no_server_keeps_a_rejected_transaction(shop: Database) -> None:
    shop.run("CREATE OR REPLACE TABLE t (id INT PRIMARY KEY)")
    shop.wait_until_synced()
    with shop.connect(autocommit=False, init_command=f"SET {CHECKS_OFF}") as connection:
        cursor = connection.cursor()
        cursor.execute(FILL)
        with pytest.raises(pymysql.IntegrityError):
            cursor.execute(FAIL)
        cursor.execute("INSERT INTO t VALUES (4)")
        with pytest.raises(pymysql.OperationalError):
            connection.commit()
    for server in shop.wait_until_synced().values():
        assert shop.run("SELECT * FROM t", port=server["port"]) == []


@contextlib.contextmanager
def lose_rows_without_proof(database: Database) -> Iterator[None]:
    """Commits three rows, of which the primary keeps one. Nobody can count or compare them before the block ends."""
    database.run("CREATE OR REPLACE TABLE t (id INT PRIMARY KEY)")
    database.sixfold.json("mysql", "verify", database.name)
    database.wait_until_synced()
    with database.connect(autocommit=False, init_command=f"SET {CHECKS_OFF}") as connection:
        cursor = connection.cursor()
        cursor.execute("LOCK TABLES t WRITE")
        cursor.execute(FILL)
        with pytest.raises(pymysql.IntegrityError):
            cursor.execute(FAIL)
        cursor.execute(MORE)
        connection.commit()
        yield


def test_servers_agree_if_the_primary_ends_before_it_has_compared_a_loss(shop: Database) -> None:
    def do_servers_agree() -> bool:
        with contextlib.suppress(pymysql.OperationalError):
            ports = [server["port"] for server in shop.wait_until_synced().values()]
            return len({tuple(shop.run("SELECT * FROM t", port=port)) for port in ports}) == 1
        return False

    pid = shop.primary()["pid"]
    with lose_rows_without_proof(shop):
        os.kill(pid, signal.SIGKILL)
    eventually_sync(do_servers_agree, "all servers have the same rows")


def test_a_loss_without_proof_is_found_by_a_comparison_and_reported(shop: Database) -> None:
    def is_reported() -> bool:
        return "removes any rows" in shop.sixfold.run("doctor", "--json").stdout

    with lose_rows_without_proof(shop):
        assert not is_reported()
    eventually_sync(is_reported, "doctor reports the repair")
    shop.wait_until_synced()
    assert is_reported()
    assert shop.sixfold.run("mysql", "verify", "shop").returncode == 0
    assert not is_reported()
