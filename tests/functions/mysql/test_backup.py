"""Snapshots, restores and clones of a real database."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.functions.mysql import databases
from tests.functions.mysql.databases import Database
from tests.runtime.cli.commands import Sixfold, eventually
from tests.support.pages import ROOT, Page

from sixfold import clock
from sixfold.files import private_files
from sixfold_functions import debian
from sixfold_functions.root_key import unseal_secrets

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
ROWS = "SELECT id FROM orders ORDER BY id"


@pytest.fixture(scope="module")
def shop(sixfold: Sixfold) -> Database:
    shop = databases.up(sixfold, "shop", "--replicas", "0")
    shop.run("CREATE TABLE orders (id SERIAL PRIMARY KEY, body LONGBLOB)")
    return shop


def order(database: Database, body: str = "'confidential'") -> list[tuple[Any, ...]]:
    """Inserts a row. Returns the ids of all."""
    return database.run(f"INSERT INTO orders (body) VALUES ({body})", ROWS)


def snapshot(database: Database) -> dict[str, Any]:
    """Runs a check. Returns the newest snapshot, which must have the last transaction."""
    last = database.run("SELECT @@gtid_binlog_pos")[0][0]
    eventually(lambda: database.sixfold.json("mysql", "snapshot", database.name)["check"]["gtid"] == last, "checked")
    found: dict[str, Any] = database.sixfold.json("mysql", "backups", database.name)["snapshots"][-1]
    assert found["gtid"] == last
    return found


@contextlib.contextmanager
def made(sixfold: Sixfold, verb: str, new: str, source: str, *words: str) -> Iterator[Database]:
    port = databases.free_port()
    yield Database(sixfold, sixfold.json("mysql", verb, new, "--from", source, "--replicas=0", "--port", port, *words))
    sixfold.good("mysql", "delete", new, "--yes")


def forget_local_snapshots(sixfold: Sixfold) -> None:
    for folder in sixfold.data_dir.glob("mysql/*/snapshot-*"):
        shutil.rmtree(folder)


def test_a_restore_has_what_was_committed_at_its_time_and_nothing_later(sixfold: Sixfold, shop: Database) -> None:
    def moment() -> str:
        at_ms = clock.now_ms(clock.SystemClock())
        eventually(lambda: clock.now_ms(clock.SystemClock()) > at_ms, "the clock goes on")
        return clock.text(at_ms)

    states = [(order(shop), moment())]  # before the first snapshot
    order(shop, "REPEAT('confidential', 500000)")
    snapshot(shop)
    states.append((order(shop), moment()))
    order(shop)
    forget_local_snapshots(sixfold)
    for rows, at in states:
        with made(sixfold, "restore", "past", "shop", "--to", at) as past:
            assert past.run(ROWS) == rows
            assert len(order(past)) == len(rows) + 1
    assert not set(databases.files_with(b"confidential", sixfold.data_dir / "backups"))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("restore new --from shop --to 2020-01-01T00:00:00Z", "expected a time from"),
        ("restore new --from shop --to 2999-01-01T00:00:00Z", "expected a time from"),
        ("restore new --from shop --to yesterday", "is not a time"),
        ("restore shop --from shop", "expected another name"),
        ("clone new --from shpo", "shop"),
        ("clone ../new --from shop", "lower-case letter"),
    ],
)
def test_a_wrong_request_makes_nothing(sixfold: Sixfold, shop: Database, words: str, message: str) -> None:
    assert message in " ".join(sixfold.bad("mysql", *words.split(), code=2).split())
    assert not list(sixfold.data_dir.glob("*/*-new"))


def test_a_clone_has_every_commit_goes_its_own_way_and_outlives_its_files(sixfold: Sixfold, shop: Database) -> None:
    snapshot(shop)
    sixfold.good("stop", "mysql.backup.shop")  # the command must not depend on the pace of the service
    rows = order(shop)
    with made(sixfold, "clone", "twin", "shop") as twin:
        sixfold.good("start", "mysql.backup.shop")
        assert twin.run(ROWS) == rows
        twin.run("DELETE FROM orders")
        assert order(shop)[:-1] == rows
        assert len(rows := order(twin)) == 1
        at_ms = clock.now_ms(clock.SystemClock())
        eventually(lambda: sixfold.json("mysql", "backups", "twin")["latest_ms"] > at_ms, "the backup has the row")
        names = [each["name"] for each in sixfold.json("status")["processes"] if ".twin" in each["name"]]
        sixfold.good("stop", *names)
        for folder in ("mysql/twin", "volume/mysql-twin"):
            shutil.rmtree(sixfold.data_dir / folder)
        forget_local_snapshots(sixfold)
        with made(sixfold, "restore", "found", "twin") as found:
            assert found.run(ROWS) == rows
            rows = order(found)
    assert "is deleted" in sixfold.bad("mysql", "clone", "again", "--from", "found", code=2)
    with made(sixfold, "restore", "again", "found") as again:
        assert again.run(ROWS) == rows
        # Its copies have no log before the snapshot, as after a trim. A new replica must begin with the store.
        assert sixfold.run("volume", "read", "--volume", "mysql-again", "--from", "1", "--count", "1").returncode
        sixfold.good("mysql", "up", "again", "--replicas", "1")
        assert again.run(ROWS, port=again.level()["b"]["port"]) == rows


def test_a_check_replaces_a_damaged_snapshot_and_reports_a_damaged_log(sixfold: Sixfold, shop: Database) -> None:
    order(shop)
    damaged, part = snapshot(shop), max(sixfold.data_dir.glob("backups/mysql-shop/parts/*/000001"))
    part.write_bytes(part.read_bytes()[:-1])
    assert snapshot(shop)["lsn"] == damaged["lsn"]
    assert not part.exists()
    sixfold.good("stop", *(helpers := ("mysql.backup.shop", "mysql.storage.shop")))  # they would repair the log
    log = {path: path.read_bytes() for path in sixfold.data_dir.glob("backups/mysql-shop/redo/*/*")}
    try:
        for path, content in log.items():
            path.write_bytes(bytes(len(content)))
        assert "the check of shop failed" in sixfold.bad("mysql", "snapshot", "shop", code=1)
        assert "failed" in sixfold.good("mysql", "status", "shop")
    finally:
        for path, content in log.items():
            path.write_bytes(content)
        sixfold.good("start", *helpers)


def test_the_service_takes_snapshots_and_thins_them(sixfold: Sixfold, shop: Database) -> None:
    def checked() -> str:
        order(shop)
        last: str = shop.run("SELECT @@gtid_binlog_pos")[0][0]
        eventually(lambda: (sixfold.json("mysql", "backups", "shop")["check"] or {}).get("gtid") == last, "a check")
        return last

    assert sixfold.json("mysql", "retain", "shop", "--snapshot-every-s", "1", "--days", "3")["retention_days"] == 3
    taken = [checked(), checked()]
    for _ in range(3):  # the first one of an hour stays
        taken.append(checked())
        kept = {each["gtid"] for each in sixfold.json("mysql", "backups", "shop")["snapshots"]}
        if set(taken) - kept:
            break
    assert set(taken[-2:]) <= kept
    assert set(taken) - kept
    sixfold.good("mysql", "retain", "shop", "--snapshot-every-s", "3600")


def test_the_commands_of_the_documentation_work(sixfold: Sixfold, shop: Database) -> None:
    blocks = Page(ROOT / "docs/services/mysql-backup.md").blocks
    script = "".join(block.text for block in blocks if block.kind == "bash")
    script = re.sub("--from shop", lambda found: f"{found[0]} --port {databases.free_port()}", script)
    assert "before has what shop had at" in databases.shell(sixfold, script)


def test_a_database_comes_back_with_its_system_on_an_empty_machine(mariadb: debian.Programs, tmp_path: Path) -> None:
    store, passphrase = str(tmp_path / "store"), tmp_path / "passphrase"
    private_files.write_new(passphrase, b"correct horse battery staple")
    with databases.system(tmp_path, "--only", "mysql,backup") as lost:
        shop = databases.up(lost, "shop", "--replicas", "0")
        shop.run("CREATE TABLE orders (id SERIAL PRIMARY KEY, body LONGBLOB)")
        order(shop)
        snapshot(shop)
        lost.good("kms", "rotate-root", "--seal", "passphrase", "--passphrase-file", str(passphrase))
        lost.good("backup", "start", store)
        expected, at_ms = order(shop), clock.now_ms(clock.SystemClock())

        def has_all() -> bool:
            shown = lost.run("backup", "status", "--json").stdout
            return bool(shown and json.loads(shown)["latest_ms"] > at_ms)

        eventually(has_all, "the backup has the last commit")
    shutil.rmtree(lost.data_dir)
    lost.good("restore", store, "--passphrase-file", str(passphrase))
    try:
        databases.start(lost, "--only", "mysql,backup")
        shop = Database(lost, lost.json("mysql", "up", "shop"))
        assert shop.run(ROWS) == expected
        assert len(order(shop)) == len(expected) + 1
    finally:
        lost.spawn("down", timeout_s=databases.DEADLINE_S)
        unseal_secrets.drop(lost.data_dir)
