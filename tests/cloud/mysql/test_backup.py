"""Snapshots, restores and clones of a real database."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shutil
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pymysql
import pytest
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database
from tests.cloud.mysql.test_first_hour import run_as
from tests.framework.cli.commands import Sixfold
from tests.support.pages import ROOT, Page
from tests.support.tree import start_detached
from tests.support.waiting import eventually_sync

from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.files import private_files
from sixfold.machine import clock, times
from sixfold.process import Process
from sixfold_functions.mysql.backup import snapshots
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.shared.programs import debian
from sixfold_functions.shared.root_key import unseal_secrets
from sixfold_functions.volume import client as volumes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
ROWS = "SELECT id FROM orders ORDER BY id"


@pytest.fixture(scope="module")
def shared_shop(sixfold: Sixfold) -> Database:
    shop = databases.up(sixfold, "shop", "--replicas", "0")
    shop.run("CREATE TABLE orders (id SERIAL PRIMARY KEY, body LONGBLOB)")
    return shop


def insert_order(database: Database, body: str = "'confidential'") -> list[tuple[Any, ...]]:
    """Inserts a row. Returns the ids of all."""
    return database.run(f"INSERT INTO orders (body) VALUES ({body})", ROWS)


def moment() -> str:
    at_ms = clock.now_ms(clock.SystemClock())
    eventually_sync(lambda: clock.now_ms(clock.SystemClock()) > at_ms, "the clock goes on")
    return times.format_time(at_ms)


def set_password(sixfold: Sixfold, *args: str) -> str:
    return Path(sixfold.json("mysql", *args)["password_file"]).read_text()


def check_denied(database: Database, user: str, password: str, statement: str = "DO 0") -> None:
    with pytest.raises(pymysql.OperationalError, match="denied"):
        run_as(database, user, password, statement)


def take_snapshot(database: Database) -> dict[str, Any]:
    """Runs a check. Returns the newest snapshot, which must have the last transaction."""
    database.wait_until_synced()  # a comparison of the servers commits too
    last = database.run("SELECT @@gtid_binlog_pos")[0][0]
    eventually_sync(
        lambda: database.sixfold.json("mysql", "snapshot", database.name)["check"]["gtid"] == last, "checked"
    )
    newest: dict[str, Any] = database.sixfold.json("mysql", "list-backups", database.name)["snapshots"][-1]
    assert newest["gtid"] == last
    return newest


@contextlib.contextmanager
def derived_database(sixfold: Sixfold, verb: str, new: str, source: str, *args: str) -> Iterator[Database]:
    port = databases.free_port()
    yield Database(sixfold, sixfold.json("mysql", verb, new, "--from", source, "--replicas=0", "--port", port, *args))
    sixfold.run_ok("mysql", "delete", new, "--yes")


def forget_local_snapshots(sixfold: Sixfold) -> None:
    for directory in sixfold.data_dir.glob("mysql/*/snapshot-*"):
        shutil.rmtree(directory)


@pytest.mark.integrity
def test_a_restore_has_what_was_committed_at_its_time_and_nothing_later(sixfold: Sixfold, shop: Database) -> None:
    states = [(insert_order(shop), moment())]  # before the first snapshot
    insert_order(shop, "REPEAT('confidential', 500000)")
    take_snapshot(shop)
    states.append((insert_order(shop), moment()))
    insert_order(shop)
    forget_local_snapshots(sixfold)
    for rows, at in states:
        with derived_database(sixfold, "restore", "past", "shop", "--to", at) as past:
            assert past.run(ROWS) == rows
            assert len(insert_order(past)) == len(rows) + 1
    assert not set(databases.files_with(b"confidential", sixfold.data_dir / "backups"))


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("restore new --from shop --to 2020-01-01T00:00:00Z", "expected a time from"),
        ("restore new --from shop --to 2999-01-01T00:00:00Z", "expected a time from"),
        ("restore new --from shop --to yesterday", "is not a time"),
        ("restore shop --from shop", "expected another name"),
        ("replace shop --with shop", "expected another database"),
        ("replace shop --with new", "new"),
        ("clone new --from shpo", "shop"),
        ("clone ../new --from shop", "lower-case letter"),
    ],
)
def test_an_invalid_request_creates_nothing(sixfold: Sixfold, shop: Database, args: str, message: str) -> None:
    assert message in " ".join(sixfold.run_failing("mysql", *args.split(), code=2).split())
    assert not list(sixfold.data_dir.glob("*/*-new"))


@pytest.mark.integrity
def test_a_clone_has_every_commit_is_independent_and_survives_the_loss_of_its_files(
    sixfold: Sixfold, shop: Database
) -> None:
    take_snapshot(shop)
    sixfold.run_ok("stop", "mysql.backup.shop")  # the command must not depend on the pace of the service
    rows = insert_order(shop)
    with derived_database(sixfold, "clone", "twin", "shop") as twin:
        sixfold.run_ok("start", "mysql.backup.shop")
        assert twin.run(ROWS) == rows
        twin.run("DELETE FROM orders")
        assert insert_order(shop)[:-1] == rows
        assert len(rows := insert_order(twin)) == 1
        at_ms = clock.now_ms(clock.SystemClock())
        eventually_sync(
            lambda: sixfold.json("mysql", "list-backups", "twin")["latest_ms"] > at_ms, "the backup has the row"
        )
        names = [process["name"] for process in sixfold.json("status")["processes"] if ".twin" in process["name"]]
        sixfold.run_ok("stop", *names)
        for directory in ("mysql/twin", "volume/mysql-twin"):
            shutil.rmtree(sixfold.data_dir / directory)
        forget_local_snapshots(sixfold)
        with derived_database(sixfold, "restore", "found", "twin") as recovered:
            assert recovered.run(ROWS) == rows
            rows = insert_order(recovered)
    assert "is deleted" in sixfold.run_failing("mysql", "clone", "again", "--from", "found", code=2)
    with derived_database(sixfold, "restore", "again", "found") as again:
        assert again.run(ROWS) == rows
        # Its copies have no log before the snapshot, as after a trim. A new replica must start with the store.
        assert sixfold.run("volume", "read", "--volume", "mysql-again", "--from", "1", "--count", "1").returncode
        sixfold.run_ok("mysql", "create", "again", "--replicas", "1")
        assert again.run(ROWS, port=again.wait_until_synced()["b"]["port"]) == rows


@pytest.mark.integrity
def test_withdrawn_access_stays_withdrawn_in_a_restore_of_a_deleted_database(sixfold: Sixfold) -> None:
    crm = databases.up(sixfold, "crm", "--replicas", "0")
    crm.run("CREATE TABLE t SELECT 7 n")
    old = {
        user: set_password(sixfold, "users", "create", user, "--role", "owner", "--database", "crm")
        for user in ("leaver", "author", "app", "demoted", "same")
    }
    run_as(crm, "author", old["author"], "CREATE VIEW crm.v AS SELECT n FROM crm.t")
    at = moment()
    with pymysql.connect(port=crm.access["port"], user="leaver", password=old["leaver"], database="crm") as connection:
        sixfold.run_ok("mysql", "users", "delete", "leaver", "--database", "crm")

        def is_closed() -> bool:
            with contextlib.suppress(pymysql.OperationalError):
                return not databases.query(connection, "SELECT n FROM t")
            return True

        eventually_sync(is_closed, "the connection of the deleted user is closed")
    sixfold.run_ok("mysql", "users", "delete", "author", "--force", "--database", "crm")
    sixfold.run_ok("mysql", "users", "grant", "demoted", "--role", "read", "--database", "crm")
    password = set_password(sixfold, "rotate", "crm", "--user", "app")
    later = "CREATE TABLE crm.later (n INT); CREATE ROLE r; GRANT SELECT (n) ON crm.later TO r"
    assert sixfold.spawn("mysql", "shell", "crm", "--operator", "-e", later).returncode == 0
    sixfold.run_ok("mysql", "delete", "crm", "--yes")
    with derived_database(sixfold, "restore", "crm-past", "crm", "--to", at) as past:
        assert {user: action.partition(",")[0] for user, action in past.access["changed_users"].items()} == {
            "app": "has its present password",
            "author": "disabled",
            "demoted": "has its present privileges",
            "leaver": "deleted",
            "r@": "created",
        }
        for user in ("leaver", "author", "app"):
            check_denied(past, user, old[user])
        check_denied(past, "demoted", old["demoted"], "DELETE FROM crm.t")
        for user, valid in {"app": password, "demoted": old["demoted"], "same": old["same"]}.items():
            assert run_as(past, user, valid, "SELECT n FROM crm.v") == [(7,)]
        assert past.run("SELECT n FROM v") == [(7,)]


KILLED_COMMAND = """
import signal, sys
from unittest import mock
from sixfold.cli.main import main

with mock.patch(sys.argv[1], lambda *_: signal.raise_signal(signal.SIGKILL)):
    main(sys.argv[2:])
"""
"""Runs a command that is killed when it calls the function in the first argument. A poll could miss that moment."""


@pytest.mark.integrity
def test_a_restored_database_takes_its_sources_place_also_if_the_command_is_killed(sixfold: Sixfold) -> None:
    def kill_replacement(step: str) -> None:
        arguments = ["--data-dir", str(sixfold.data_dir), "mysql", "replace", "web", "--with", "past"]
        command = [sys.executable, "-c", KILLED_COMMAND, f"sixfold_functions.mysql.{step}", *arguments]
        result = subprocess.run(command, env=sixfold.environment, capture_output=True, text=True, check=False)
        assert result.returncode == -signal.SIGKILL, result.stderr

    web = databases.up(sixfold, "web")
    web.run(
        "CREATE TABLE orders (id BIGINT PRIMARY KEY)", "INSERT INTO orders VALUES (1)", "CREATE TABLE log LIKE orders"
    )
    sixfold.run_ok("mysql", "rows", "add", "orders", "--database", "web")
    leaver = set_password(sixfold, "users", "create", "leaver", "--role", "read", "--database", "web")
    web.wait_until_synced()
    at = moment()
    web.run("DELETE FROM orders", "DROP TABLE log", "CREATE TABLE later LIKE orders")
    sixfold.json(
        "mysql", "restore", "past", "--from", "web", "--to", at, "--replicas=0", "--port", databases.free_port()
    )
    sixfold.run_ok("mysql", "users", "delete", "leaver", "--database", "web")
    newcomer = set_password(sixfold, "users", "create", "newcomer", "--role", "read", "--database", "web")
    password = set_password(sixfold, "rotate", "web")
    tls = ssl.create_default_context(cafile=web.access["ca_file"])

    with databases.writing(web.connect, "later", acknowledged := list[int](), pause_s=0.05):
        kill_replacement("topics.define_all")  # both databases are stopped, and have their old definitions
        kill_replacement("instances.delete_data")  # the restored data runs under the source's name
        result = sixfold.json("mysql", "replace", "web", "--with", "past")
    assert (result["dsn"], result["kept"]) == (web.access["dsn"], "web-old")
    assert result["changed_users"] == {"leaver": "deleted", "newcomer": "created"}
    assert Path(web.access["password_file"]).read_text() == password
    for server in web.wait_until_synced().values():
        with web.connect(port=server["port"], ssl=tls) as connection:
            assert databases.query(connection, ROWS) == [(1,)]
        at_server = Database(sixfold, {**web.access, "port": server["port"]})
        assert run_as(at_server, "newcomer", newcomer, "SELECT * FROM web.log") == []
        check_denied(at_server, "leaver", leaver)
    eventually_sync(
        lambda: (
            [(t["state"], t["published"]) for t in sixfold.json("mysql", "rows", "list", "--database", "web")]
            == [("streaming", 1)]
        ),
        "the topic has a snapshot of the restored table",
    )

    kept = Database(sixfold, sixfold.json("mysql", "create", "web-old"))
    assert set(acknowledged) <= {number for (number,) in kept.run("SELECT id FROM later")}
    assert kept.run(ROWS) == []
    check_denied(kept, "admin", password)
    assert not list(sixfold.data_dir.glob("mysql/past")) + list(sixfold.data_dir.glob("mysql/*.parked/servers/*"))
    assert sixfold.json("mysql", "replace", "web", "--with", "past")["kept"] == "web-old"
    sixfold.run_ok("mysql", "delete", "web-old", "--yes")
    assert web.run("INSERT INTO orders VALUES (2)", ROWS) == [(1,), (2,)]
    sixfold.run_ok("mysql", "delete", "web", "--yes")


@pytest.mark.long
@pytest.mark.integrity
def test_a_check_replaces_a_damaged_snapshot_and_reports_a_damaged_log(sixfold: Sixfold, shop: Database) -> None:
    insert_order(shop)
    damaged = take_snapshot(shop)
    part = max(sixfold.data_dir.glob("backups/mysql-shop/parts/*/000001"))
    part.write_bytes(part.read_bytes()[:-1])
    assert take_snapshot(shop)["lsn"] == damaged["lsn"]
    assert not part.exists()
    sixfold.run_ok("stop", *(helpers := ("mysql.backup.shop", "mysql.storage.shop")))  # they would repair the log
    log = {path: path.read_bytes() for path in sixfold.data_dir.glob("backups/mysql-shop/redo/*/*")}
    try:
        for path, content in log.items():
            path.write_bytes(bytes(len(content)))
        assert "the check of shop failed" in sixfold.run_failing("mysql", "snapshot", "shop", code=1)
        assert "failed" in sixfold.run_ok("mysql", "status", "shop")
    finally:
        for path, content in log.items():
            path.write_bytes(content)
        sixfold.run_ok("start", *helpers)


def test_the_service_takes_snapshots_and_thins_them(sixfold: Sixfold, shop: Database) -> None:
    def wait_for_check() -> str:
        insert_order(shop)
        shop.wait_until_synced()
        last: str = shop.run("SELECT @@gtid_binlog_pos")[0][0]
        eventually_sync(
            lambda: (sixfold.json("mysql", "list-backups", "shop")["check"] or {}).get("gtid") == last, "a check"
        )
        return last

    assert sixfold.json("mysql", "retain", "shop", "--snapshot-every-s", "1", "--days", "3")["retention_days"] == 3
    gtids = [wait_for_check(), wait_for_check()]
    for _ in range(3):  # the first one of an hour stays
        gtids.append(wait_for_check())
        retained = {
            stored_snapshot["gtid"] for stored_snapshot in sixfold.json("mysql", "list-backups", "shop")["snapshots"]
        }
        if set(gtids) - retained:
            break
    assert set(gtids[-2:]) <= retained
    assert set(gtids) - retained
    sixfold.run_ok("mysql", "retain", "shop", "--snapshot-every-s", "3600")


def test_the_commands_of_the_documentation_work(sixfold: Sixfold, shop: Database) -> None:
    blocks = Page(ROOT / "docs/services/mysql-backup.md").blocks
    script = "".join(block.text for block in blocks if block.kind == "bash")
    script = re.sub("--from shop", lambda match: f"{match[0]} --port {databases.free_port()}", script)
    assert "before has what shop had at" in databases.shell(sixfold, script)


@pytest.mark.long
@pytest.mark.integrity
def test_a_clean_stop_backs_up_the_last_commit(mariadb: debian.Programs, tmp_path: Path) -> None:
    with databases.system(tmp_path) as stopped:
        shop = databases.up(stopped, "shop")
        [(last,)] = shop.run("CREATE TABLE orders (id INT)", "INSERT INTO orders VALUES (1)", "SELECT @@last_gtid")

    async def read_end() -> snapshots.LogPosition | None:
        async with open_bus("embedded:", data_dir=stopped.data_dir) as bus:
            process = Process(name="test", data_dir=stopped.data_dir, registry=load_catalog().registry, bus=bus)
            return await snapshots.read_end_position(volumes.Backup(process, "mysql-shop"))

    end = asyncio.run(read_end())
    assert end is not None
    assert end.gtid.sequence >= binlog.parse_gtid(last).sequence


def wait_for_backup(sixfold: Sixfold) -> None:
    at_ms = clock.now_ms(clock.SystemClock())

    def has_all() -> bool:
        stdout = sixfold.run("backup", "status", "--json").stdout
        return bool(stdout and json.loads(stdout)["latest_ms"] > at_ms)

    eventually_sync(has_all, "the system's backup has all that happened until now")


@pytest.mark.long
@pytest.mark.integrity
def test_a_database_comes_back_with_its_system_and_with_its_newest_users(
    mariadb: debian.Programs, tmp_path: Path
) -> None:
    store = str(tmp_path / "store")
    passphrase = tmp_path / "passphrase"
    private_files.write_new(passphrase, b"correct horse battery staple")
    with databases.system(tmp_path, "--only", "mysql,backup") as lost:
        shop = databases.up(lost, "shop", "--replicas", "0")
        shop.run("CREATE TABLE orders (id SERIAL PRIMARY KEY, body LONGBLOB)")
        insert_order(shop)
        take_snapshot(shop)
        lost.run_ok("kms", "rotate-root", "--seal", "passphrase", "--passphrase-file", str(passphrase))
        lost.run_ok("backup", "start", store)
        leaver = set_password(lost, "users", "create", "leaver", "--role", "read")
        old_password = Path(shop.access["password_file"]).read_text()
        expected = insert_order(shop)
        wait_for_backup(lost)
        at = moment()
        wait_for_backup(lost)
        insert_order(shop)
        lost.run_ok("mysql", "users", "delete", "leaver")
        password = set_password(lost, "rotate", "shop")
        take_snapshot(shop)
        wait_for_backup(lost)
    shutil.rmtree(lost.data_dir)
    report = lost.run_ok("backup", "restore", store, "--to", at, "--passphrase-file", str(passphrase))
    try:
        start_detached(lost, *databases.UP_OPTIONS, "--only", "mysql,backup")
        shop = Database(lost, lost.json("mysql", "create", "shop"))
        assert shop.run(ROWS) == expected
        assert len(insert_order(shop)) == len(expected) + 1
        assert Path(shop.access["password_file"]).read_text() == password
        check_denied(shop, "admin", old_password)
        check_denied(shop, "leaver", leaver)
        assert "users of database shop" in report
    finally:
        lost.spawn("down")
        unseal_secrets.drop(lost.data_dir)
