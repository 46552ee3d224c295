"""Statements with which the log does not reproduce the primary: no copy with other data takes over or is restored."""

from __future__ import annotations

import os
import re
import signal
from typing import Any

import pytest
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database
from tests.framework.cli.commands import Sixfold
from tests.support.waiting import eventually_sync

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.integrity]
Rows = list[tuple[Any, ...]]


def read(database: Database, table: str, port: int = 0) -> Rows:
    return database.run(f"SELECT * FROM {table} ORDER BY 1", port=port)


def switch_over(database: Database) -> None:
    """Promotes the replica, which may have to be re-created first."""
    database.sixfold.run_ok("mysql", "promote", database.name)


def add_random_column(database: Database, table: str) -> None:
    database.run(
        f"CREATE TABLE {table} (id INT PRIMARY KEY) SELECT 1 AS id", f"ALTER TABLE {table} ADD u UUID DEFAULT UUID()"
    )


def leave_ddl_uncompared(database: Database, table: str) -> tuple[Rows, Any]:
    """Returns the rows of a new table with a random value, and the connection whose lock delays the comparison."""
    database.run(f"CREATE TABLE {table} (id INT PRIMARY KEY) SELECT 1 AS id")
    database.wait_until_synced()
    connection = database.connect()
    cursor = connection.cursor()
    cursor.execute(f"LOCK TABLES {table} WRITE")
    cursor.execute(f"ALTER TABLE {table} ADD u UUID DEFAULT UUID()")
    cursor.execute(f"SELECT * FROM {table}")
    return list(cursor.fetchall()), connection


def test_a_replica_takes_over_after_ddl_that_computes_nothing(shop: Database) -> None:
    primary = shop.primary()["server"]
    replica = shop.replica()["server"]
    shop.run("CREATE TABLE plain (id INT PRIMARY KEY) SELECT 1 AS id")
    with shop.connect() as connection:
        for statement in ("LOCK TABLES plain WRITE", "ALTER TABLE plain ADD n INT DEFAULT 7, FORCE"):
            connection.cursor().execute(statement)
        shop.signal(f"mysql.server.shop.{primary}", signal.SIGSTOP)
    try:
        eventually_sync(lambda: shop.servers()[replica]["role"] == "primary", "the replica takes over")
    finally:
        shop.signal(f"mysql.server.shop.{primary}", signal.SIGCONT)
    assert not any(server["unverified_ms"] for server in shop.wait_until_synced().values())
    assert read(shop, "plain") == [(1, 7)]


def test_rows_keep_the_keys_that_ddl_gave_them_on_the_primary(shop: Database) -> None:
    shop.run("CREATE TABLE people (name VARCHAR(10))")
    with shop.connect(autocommit=False) as first:
        first.cursor().execute("INSERT INTO people VALUES ('ann')")
        shop.run("INSERT INTO people VALUES ('bob')")
        first.commit()
    shop.run("ALTER TABLE people ADD id INT AUTO_INCREMENT PRIMARY KEY")
    switch_over(shop)
    assert read(shop, "people") == [("ann", 1), ("bob", 2)]


@pytest.mark.long
def test_an_update_after_ddl_that_uses_a_sequence_survives_a_switchover(shop: Database) -> None:
    shop.run(
        *("CREATE SEQUENCE s", "CREATE TABLE t (n INT)", "SELECT NEXTVAL(s)", "INSERT INTO t VALUES (1), (2)"),
        *("ALTER TABLE t ADD id INT NOT NULL DEFAULT NEXTVAL(s) PRIMARY KEY", "UPDATE t SET n = n + 5"),
    )
    switch_over(shop)
    assert read(shop, "t") == [(6, 2), (7, 3)]


@pytest.mark.long
def test_commits_after_ddl_that_a_replica_rejects_survive_a_switchover(shop: Database) -> None:
    columns = ", ".join(f"c{number} VARCHAR(60)" for number in range(40))
    shop.run(
        *("SET innodb_strict_mode=0", f"CREATE TABLE wide (id INT PRIMARY KEY, {columns})"),
        *("CREATE TABLE orders (id INT PRIMARY KEY)", "CREATE TEMPORARY TABLE spare (id INT)"),
        *("RENAME TABLE spare TO other, orders TO spare, spare TO orders", "INSERT INTO orders VALUES (1)"),
    )
    switch_over(shop)
    assert (read(shop, "wide"), read(shop, "orders")) == ([], [(1,)])


@pytest.mark.long
def test_a_prepared_transaction_is_in_the_snapshot_that_re_creates_a_replica(shop: Database) -> None:
    shop.run("CREATE TABLE branches (id INT PRIMARY KEY)")
    shop.wait_until_synced()
    shop.run("XA START 'x'", "INSERT INTO branches VALUES (1)", "XA END 'x'", "XA PREPARE 'x'")
    add_random_column(shop, "beside")
    switch_over(shop)
    shop.run("XA COMMIT 'x'")
    assert [read(shop, "branches", server["port"]) for server in shop.wait_until_synced().values()] == [[(1,)]] * 2


@pytest.mark.long
@pytest.mark.parametrize("crash", ["process", "machine"])
def test_the_files_of_a_crashed_primary_win_over_a_replica_that_is_not_compared(shop: Database, crash: str) -> None:
    primary = shop.primary()
    rows, connection = leave_ddl_uncompared(shop, crash)
    eventually_sync(lambda: "not compared" in shop.sixfold.run("doctor").stdout, "doctor names the replica")
    if crash == "machine":
        (shop.sixfold.data_dir / "mysql/shop/servers" / primary["server"] / "running").write_text("an earlier boot")
    os.kill(primary["pid"], signal.SIGKILL)
    connection.close()
    servers = shop.wait_until_synced().values()
    assert [read(shop, crash, server["port"]) for server in servers] == [rows, rows]
    assert not any(server["unverified_ms"] for server in servers)


@pytest.mark.long
def test_without_the_primary_an_unverified_replica_takes_over_with_a_lasting_warning(shop: Database) -> None:
    sixfold = shop.sixfold
    primary = shop.primary()["server"]
    _, connection = leave_ddl_uncompared(shop, "lost")
    sixfold.run_ok("stop", f"mysql.server.shop.{primary}")
    connection.close()
    eventually_sync(
        lambda: "may have changed" in " ".join(sixfold.run("doctor").stdout.split()), "a replica takes over"
    )
    rows = read(shop, "lost")
    sixfold.run_ok("start", f"mysql.server.shop.{primary}")
    assert [read(shop, "lost", server["port"]) for server in shop.wait_until_synced().values()] == [rows, rows]
    switch_over(shop)
    assert "may have changed" in sixfold.json("mysql", "verify", "shop")["warning"]
    assert not any(server["unverified_ms"] for server in shop.servers().values())


@pytest.mark.long
def test_verify_finds_and_repairs_a_row_that_no_statement_explains(shop: Database) -> None:
    shop.run("CREATE TABLE damaged (id INT PRIMARY KEY) SELECT 1 AS id")
    replica = shop.replica()["server"]
    assert shop.sixfold.json("mysql", "verify", "shop")["equal"] == [replica]
    with shop.connect_as_operator(replica) as connection:
        connection.cursor().execute("SET STATEMENT sql_log_bin=0 FOR UPDATE shop.damaged SET id = 2")
    assert shop.sixfold.json("mysql", "verify", "shop")["recreated"] == [replica]
    assert read(shop, "damaged", shop.servers()[replica]["port"]) == [(1,)]


@pytest.mark.long
def test_without_a_replica_a_clone_and_the_check_find_other_values(sixfold: Sixfold) -> None:
    solo = databases.up(sixfold, "solo", "--replicas", "0")
    add_random_column(solo, "first")
    copy = Database(sixfold, sixfold.json("mysql", "clone", "copy", "--from", "solo", "--port", databases.free_port()))
    assert read(copy, "first") == read(solo, "first")
    add_random_column(solo, "second")
    assert "no replica applies the log" in sixfold.run("mysql", "list-backups", "solo").stderr
    status = sixfold.json("mysql", "snapshot", "solo")
    assert (len(status["restorable"]), status["open_gap"], status["check"]["error"]) == (3, None, "")
    for name in ("copy", "solo"):
        sixfold.run_ok("mysql", "delete", name, "--yes")


def test_tables_that_can_give_wrong_results_are_logged(shop: Database) -> None:
    log = shop.sixfold.data_dir / f"logs/mysql.server.shop.{shop.primary()['server']}.log"
    versioned = "(id INT PRIMARY KEY) WITH SYSTEM VERSIONING PARTITION BY SYSTEM_TIME"
    shop.run(
        f"CREATE TABLE by_time {versioned} INTERVAL 1 DAY PARTITIONS 3",
        "CREATE TABLE by_text (id INT PRIMARY KEY, body TEXT, FULLTEXT (body))",
        "CREATE TABLE volatile (id INT PRIMARY KEY) PARTITION BY KEY (id) (PARTITION p ENGINE = MyISAM)",
        f"CREATE TABLE limited {versioned} LIMIT 10 PARTITIONS 3",
        "CREATE TABLE searched (id INT PRIMARY KEY, twice INT AS (2 * id), body TEXT, FULLTEXT (body))",
        "CREATE TABLE by_epoch (id INT PRIMARY KEY, t TIMESTAMP, n BIGINT AS (UNIX_TIMESTAMP(t)) STORED)",
        "CREATE TABLE by_day (id INT PRIMARY KEY, t DATETIME, u TIMESTAMP, day DATE AS (DATE(t)) STORED)",
        "CREATE TABLE daily (id INT PRIMARY KEY, t TIMESTAMP, day DATE AS (DATE(t)) STORED)",
        "CREATE TABLE epochs (id INT PRIMARY KEY, t DATETIME, n BIGINT AS (UNIX_TIMESTAMP(t)) STORED)",
        "CREATE TABLE by_state (id INT PRIMARY KEY, t TIMESTAMP NULL, live INT AS (IF(t IS NULL, 1, NULL)) STORED)",
        "CREATE TABLE by_view (id INT PRIMARY KEY, t TIMESTAMP, v DATE AS (DATE(t)), n INT AS (2 * id) STORED)",
        "CREATE TABLE instants (id INT PRIMARY KEY, t DATETIME, u TIMESTAMP AS (t) STORED)",
        "CREATE TABLE nested (id INT PRIMARY KEY, t TIMESTAMP, v DATE AS (DATE(t)), n INT AS (DAY(v)) STORED)",
        "CREATE TABLE second_copy LIKE daily",
        "CREATE TABLE third_copy LIKE daily",
    )
    with_time_zone = ("daily", "epochs", "instants", "nested", "second_copy", "third_copy")
    lines = (
        *(r"other_engine.*shop\.volatile", r"history_limit.*shop\.limited", r"fulltext_virtual.*shop\.searched"),
        *(rf"time_zone_column.*shop\.{name}" for name in with_time_zone),
    )
    eventually_sync(lambda: all(re.search(line, log.read_text()) for line in lines), "the log names them")
    assert "shop.by_" not in log.read_text()
    shop.run("DROP TABLE by_time, by_text, volatile, limited, searched, by_epoch, by_day, by_state, by_view")
    shop.run(f"DROP TABLE {', '.join(with_time_zone)}")


@pytest.mark.long
def test_the_log_names_each_kind_of_table_that_harms_replication(shop: Database) -> None:
    key = "id INT PRIMARY KEY"
    definitions = {
        "tables_without_key": "(id INT)",
        "other_engine": f"({key}) PARTITION BY HASH (id) (PARTITION p ENGINE=MyISAM)",
        "history_limit": f"({key}) WITH SYSTEM VERSIONING PARTITION BY SYSTEM_TIME LIMIT 10 PARTITIONS 2",
        "fulltext_virtual": f"({key}, body TEXT, n INT AS (id + 1) VIRTUAL, FULLTEXT (body))",
        "time_zone_column": f"({key}, at TIMESTAMP NULL, day DATE AS (DATE(at)) STORED)",
    }
    log = shop.sixfold.data_dir / f"logs/mysql.server.shop.{shop.primary()['server']}.log"
    shop.run(*(f"CREATE TABLE harm_{action} {definition}" for action, definition in definitions.items()))

    def list_logged() -> set[str]:
        lines = log.read_text().splitlines()
        return {
            action
            for action in definitions
            if any(f"mysql.server.{action}" in line and f"shop.harm_{action}" in line for line in lines)
        }

    eventually_sync(lambda: list_logged() == set(definitions), "the log names all tables")
    shop.run(*(f"DROP TABLE harm_{action}" for action in definitions))


def test_doctor_names_the_versioned_tables_that_a_cascade_changes(shop: Database) -> None:
    def diagnose() -> str:
        return shop.sixfold.run("doctor", "--json").stdout

    columns = "id INT PRIMARY KEY, parent INT REFERENCES parents (id)"
    shop.run("CREATE TABLE parents (id INT PRIMARY KEY) WITH SYSTEM VERSIONING")
    shop.run(f"CREATE TABLE unversioned ({columns} ON DELETE CASCADE)")
    shop.run(f"CREATE TABLE restricted ({columns}) WITH SYSTEM VERSIONING")
    shop.run(f"CREATE TABLE deleted ({columns} ON DELETE CASCADE) WITH SYSTEM VERSIONING")
    shop.run(f"CREATE TABLE updated ({columns} ON UPDATE SET NULL)")
    shop.run("ALTER TABLE updated ADD SYSTEM VERSIONING")
    eventually_sync(lambda: "their history: shop.deleted, shop.updated" in diagnose(), "doctor names the tables")
    shop.run("DROP TABLE unversioned, restricted, deleted, updated, parents")
