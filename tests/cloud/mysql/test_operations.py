"""Settings, scheduled events and monitoring: the state of a server that is not in the log."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database
from tests.framework.cli.commands import Sixfold
from tests.support.checkout import ROOT
from tests.support.pages import Page
from tests.support.waiting import eventually_sync

from sixfold.machine.clock import SystemClock
from sixfold_functions.mysql import settings
from sixfold_functions.mysql.engine import engine, scheduler
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600)]

EVENTS = (
    "SELECT event_name, status, definer, sql_mode, collation_connection, last_altered FROM information_schema.events"
)


def change(shop: Database, *args: str) -> dict[str, Any]:
    return {row["name"]: row for row in shop.sixfold.json("mysql", "settings", *args, "--database", shop.name)}


def query_all_servers(shop: Database, statement: str) -> set[tuple[Any, ...]]:
    return {shop.run(statement, port=server["port"])[0] for server in shop.wait_until_synced().values()}


def as_operator(shop: Database, statement: str) -> None:
    result = shop.sixfold.spawn("mysql", "shell", shop.name, "--operator", "-e", statement)
    assert result.returncode == 0, result.stderr


def crash_primary(shop: Database) -> None:
    """Kills the primary's MariaDB. It restarts only after the failover, because it could win the election."""
    primary = shop.primary()
    process = f"mysql.server.{shop.name}.{primary['server']}"
    shop.signal(process, signal.SIGSTOP)
    try:
        os.kill(primary["pid"], signal.SIGKILL)
        eventually_sync(
            lambda: shop.sixfold.json("mysql", "status", shop.name)["primary"] not in ("", primary["server"]),
            "failover",
        )
    finally:
        shop.signal(process, signal.SIGCONT)
    eventually_sync(lambda: shop.servers()[primary["server"]]["pid"] not in (0, primary["pid"]), "it has restarted")
    assert shop.primary()["server"] != primary["server"]


def test_defaults_do_not_depend_on_the_version_or_the_machine(shop: Database) -> None:
    rows = shop.run(
        "CREATE TEMPORARY TABLE words (word CHAR(2)) CHARSET utf8mb4 SELECT 'ß' AS word",
        "SELECT COLLATION(word), @@collation_database, @@time_zone, @@innodb_snapshot_isolation FROM words",
    )
    assert rows == [("utf8mb4_general_ci", "utf8mb4_general_ci", "+00:00", 0)]


def test_each_setting_accepts_the_value_that_it_has(shop: Database) -> None:
    current = {name: row["current"] for name, row in change(shop, "show", "--all").items()}
    assert tuple(current) == settings.NAMES
    stored = change(shop, "set", *(f"{name}={value}" for name, value in current.items()))
    assert {name: row["value"] for name, row in stored.items() if not row["differences"]} == current
    assert change(shop, "reset", *current) == {}


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("sync_binlog=1", "durability"),
        ("rpl-semi-sync-master-timeout=1", "durability"),
        ("innodb_strict_mode=OFF", "not in the log"),
        ("max_conections=5", "max_connections"),
        ("max_connections=1", "from 50 to"),
        ("max_connections=many", "whole number"),
        ("max_allowed_packet=2000001", "multiple of 1024"),
        ("sort_buffer_size=100G", "to 268435456"),
        ("innodb_autoinc_lock_mode=3", "from 0 to 2"),
        ("performance_schema=maybe", "ON or OFF"),
        ("sql_mode=STRICT", "1231"),
        ("time_zone=Mars/Olympus", "1298"),
        ("long_query_time=99999999999", "Nothing was changed"),
        ("sql_mode=a'b", "without spaces or quotes"),
    ],
)
def test_a_wrong_setting_is_rejected_and_nothing_is_stored(shop: Database, assignment: str, message: str) -> None:
    args = ("mysql", "settings", "set", "wait_timeout=77", assignment, "--database", "shop")
    assert message in " ".join(shop.sixfold.run_failing(*args, code=2).split())
    assert change(shop, "show") == {}


@pytest.mark.integrity
def test_settings_reach_all_servers_and_survive_restarts_failovers_and_clones(sixfold: Sixfold, shop: Database) -> None:
    query = "SELECT @@max_connections, @@sql_mode, @@time_zone, @@max_allowed_packet, @@innodb_ft_min_token_size"
    modes = "ANSI_QUOTES,NO_BACKSLASH_ESCAPES"
    pids = {server["pid"] for server in shop.wait_until_synced().values()}
    change(shop, "set", "max_connections=1500", f"sql_mode={modes.lower()}", "time_zone=Europe/Berlin")
    change(shop, "set", "max_allowed_packet=128M")
    assert query_all_servers(shop, query) == {(1500, modes, "Europe/Berlin", 128 << 20, 3)}
    assert {server["pid"] for server in shop.servers().values()} == pids

    change(shop, "set", "innodb_ft_min_token_size=2")
    expected = {(1500, modes, "Europe/Berlin", 128 << 20, 2)}
    assert query_all_servers(shop, query) == expected
    shop.run("CREATE TABLE notes (body TEXT, FULLTEXT (body))", "INSERT INTO notes VALUES ('ox')")
    sixfold.run_ok("mysql", "snapshot", "shop")
    crash_primary(shop)
    assert query_all_servers(shop, query) == expected
    access = sixfold.json("mysql", "clone", "tuned", "--from", "shop", "--port", databases.free_port())
    clone = Database(sixfold, access)
    assert query_all_servers(clone, query) == expected
    assert clone.run("SELECT body FROM notes WHERE MATCH (body) AGAINST ('ox' IN BOOLEAN MODE)") == [("ox",)]
    sixfold.run_ok("mysql", "delete", "tuned", "--yes")

    change(shop, "reset", "max_connections", "sql_mode", "time_zone", "max_allowed_packet")
    assert query_all_servers(shop, "SELECT @@max_connections, @@time_zone") == {(1000, "+00:00")}


def test_extreme_settings_do_not_stop_sixfolds_own_work(sixfold: Sixfold, shop: Database) -> None:
    extremes = {
        "sql_mode": "ORACLE,NO_BACKSLASH_ESCAPES,EMPTY_STRING_IS_NULL,ONLY_FULL_GROUP_BY,PAD_CHAR_TO_FULL_LENGTH",
        "collation_server": "latin1_german2_ci",
        "time_zone": "Asia/Kathmandu",
        "tx_isolation": "READ-UNCOMMITTED",
        "max_statement_time": "0.001",
        "max_allowed_packet": "4M",
        "group_concat_max_len": "4",
        **dict.fromkeys(("max_prepared_stmt_count", "lock_wait_timeout", "innodb_lock_wait_timeout"), "0"),
        **dict.fromkeys(("wait_timeout", "idle_transaction_timeout", "net_read_timeout", "net_write_timeout"), "1"),
    }
    shop.run("CREATE TABLE extremes (id INT PRIMARY KEY)", "INSERT INTO extremes VALUES (1)")
    change(shop, "set", *(f"{name}={value}" for name, value in extremes.items()))
    shop.run("SET max_statement_time=0, lock_wait_timeout=60", "ALTER TABLE extremes ADD n INT DEFAULT 2, FORCE")
    sixfold.run_ok("mysql", "rows", "add", "extremes", "--database", "shop", "--snapshot")
    sixfold.run_ok("mysql", "snapshot", "shop", "--from-primary")
    sixfold.run_ok("mysql", "promote", "shop")
    sixfold.run_ok("mysql", "snapshot", "shop")
    sixfold.run_ok("mysql", "queries", "shop")
    assert not change(shop, "reset", *extremes).keys() & extremes.keys()
    assert query_all_servers(shop, "SELECT * FROM extremes") == {(1, 2)}
    assert [table["published"] for table in sixfold.json("mysql", "rows", "list", "--database", "shop")] == [1]
    assert not list(sixfold.data_dir.glob("mysql/shop/servers/*/discarded"))
    sixfold.run_ok("mysql", "rows", "remove", "extremes", "--database", "shop")


def test_an_operators_set_global_is_shown_until_it_is_reset(shop: Database) -> None:
    primary = shop.primary()["server"]
    as_operator(shop, "SET GLOBAL max_connections=77, binlog_row_metadata=MINIMAL")
    eventually_sync(lambda: "max_connections" in change(shop, "show"), "the difference is reported")
    rows = change(shop, "show")
    assert rows["max_connections"]["differences"] == {primary: "77"}
    assert rows["binlog_row_metadata"]["differences"] == {primary: "MINIMAL"}
    assert "max_connections" in shop.sixfold.run_ok("mysql", "status", "shop")
    assert "max_connections" in shop.sixfold.run("doctor").stdout
    change(shop, "reset", "max_connections")
    assert shop.run("SELECT @@max_connections, @@binlog_row_metadata") == [(1000, "FULL")]


def test_events_run_on_each_primary_with_their_status_and_definer(sixfold: Sixfold, shop: Database) -> None:
    def create(name: str, schedule: str = "EVERY 1 SECOND") -> str:
        insert = f"INSERT INTO runs (event, server_id, user) VALUES ('{name}', @@server_id, CURRENT_USER())"
        return f"CREATE EVENT `{name}` ON SCHEDULE {schedule} DO {insert}"

    def check(database: Database) -> None:
        runs = "SELECT event, user FROM runs WHERE server_id=@@server_id"
        eventually_sync(lambda: len(database.run(runs)) >= 2, "the event runs on this primary")
        assert set(database.run(runs)) == {("tück", "admin@%")}
        assert set(database.run(EVENTS)) == events

    def check_schedulers(database: Database) -> None:
        for server in database.wait_until_synced().values():
            expected = "ON" if server["role"] == "primary" else "OFF"
            assert database.run("SELECT @@event_scheduler", port=server["port"]) == [(expected,)]

    shop.run(
        "CREATE TABLE runs (id SERIAL PRIMARY KEY, event TEXT, server_id BIGINT, user TEXT)",
        "SET sql_mode='PIPES_AS_CONCAT', collation_connection=latin1_german1_ci",
        create("tück"),
        create("once", "AT NOW() ON COMPLETION PRESERVE"),
        create("off", "EVERY 1 SECOND DISABLE"),
        create("paused"),
    )
    eventually_sync(lambda: len(shop.run("SELECT DISTINCT event FROM runs")) == 3, "the enabled events run")
    shop.run("ALTER EVENT paused DISABLE")
    events = set(shop.run(EVENTS))
    assert [name for name, status, *_ in events if status == "ENABLED"] == ["tück"]
    sixfold.run_ok("mysql", "promote", "shop")
    check(shop)
    check_schedulers(shop)
    sixfold.run_ok("mysql", "snapshot", "shop", "--from-primary")  # so the clone's replica has enabled events
    crash_primary(shop)
    check(shop)
    clone = Database(
        sixfold, sixfold.json("mysql", "clone", "timed", "--from", "shop", "--port", databases.free_port())
    )
    check(clone)
    check_schedulers(clone)
    sixfold.run_ok("mysql", "delete", "timed", "--yes")
    change(shop, "set", "event_scheduler=OFF")
    eventually_sync(lambda: shop.run("SELECT @@event_scheduler") == [("OFF",)], "the scheduler stops")


def test_slow_queries_are_counted_and_named_without_their_values(sixfold: Sixfold, shop: Database) -> None:
    blocks = Page(ROOT / "docs/services/mysql-operations.md").select_blocks("Settings", "Monitoring")
    assert "long_query_time" in databases.shell(
        sixfold, "".join(block.text for block in blocks if block.kind == "bash")
    )
    change(shop, "set", "slow_query_log=ON")
    sixfold.run_ok("mysql", "queries", "shop", "--reset")
    shop.run("SELECT SLEEP(0.6), 'a secret'")
    digests = sixfold.json("mysql", "queries", "shop")
    assert re.fullmatch(r"SELECT `SLEEP` \(\?\) , \? ?", digests[0]["statement"])
    assert not [digest for digest in digests if "GLOBAL" in digest["statement"]]  # Sixfold's own
    assert set(databases.files_with(b"a secret", sixfold.data_dir)) == {"slow.log"}

    primary = shop.primary()["server"]
    (replica,) = shop.servers().keys() - {primary}
    token = (sixfold.data_dir / "credentials/bootstrap.token").read_text().strip()
    url = sixfold.json("status")["gateway_url"]

    def read_metric(name: str, server: str) -> float:
        request = urllib.request.Request(f"{url}/metrics", headers={"Authorization": f"Bearer {token}"})
        with urllib.request.urlopen(request) as response:
            pattern = rf'sixfold_mysql_{name}{{database="shop",server="{server}"}} (\S+)'
            return float(re.findall(pattern, response.read().decode())[0])

    eventually_sync(lambda: read_metric("slow_queries_total", primary) >= 1, "the slow query is counted")
    assert read_metric("replica_lag_seconds", replica) >= 0
    before = read_metric("connections", primary)
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(shop.connect())
        eventually_sync(lambda: read_metric("connections", primary) >= before + 8, "the connections are counted")


async def test_an_event_without_a_saved_status_stays_off_and_is_counted(
    mariadb: debian.Programs, tmp_path: Path
) -> None:
    server = engine.Engine(mariadb, tmp_path, Keys(bytes(32)), SystemClock())
    with server.replace_data_dir() as data:
        await server.install(data)
    await server.start()
    try:
        admin = server.admin
        await admin.execute(
            "CREATE DATABASE sixfold", scheduler.CREATE_TABLE, "USE sixfold", "SET timestamp=UNIX_TIMESTAMP() - 60"
        )
        for name in ("saved", "changed"):
            await admin.execute(f"CREATE EVENT {name} ON SCHEDULE EVERY 1 HOUR DO DO 0")
        await admin.execute("SET timestamp=DEFAULT")
        await server.scheduler.save_all(admin)
        # This is what a replica has if `changed` was disabled just before the primary's crash.
        await admin.execute("ALTER EVENT changed DISABLE", "UPDATE mysql.event SET status='SLAVESIDE_DISABLED'")
        await server.scheduler.resume(admin)
        rows = await admin.query("SELECT name, status FROM mysql.event")
        assert {row["name"]: row["status"] for row in rows} == {"saved": "ENABLED", "changed": "SLAVESIDE_DISABLED"}
        assert await scheduler.count_suspended(admin) == 1
    finally:
        await server.kill()
