"""A transaction that the primary accepts and a copy rejects: the way past it, and what can be restored."""

from __future__ import annotations

import os
import random
import shutil
import signal
import struct
from typing import Any

import pytest
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database
from tests.framework.cli.commands import Sixfold
from tests.support.waiting import eventually_sync

from sixfold.machine import clock, times
from sixfold_events.types.mysql import DatabaseGapFound
from sixfold_functions.mysql.backup import gaps, recovery
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.log import SnapshotLabel
from sixfold_functions.volume import client as volumes

pytestmark = pytest.mark.timeout(600)
ROWS = "SELECT id FROM orders ORDER BY id"
END = 30


def build_snapshot(sequence: int, copied_at: int) -> volumes.Snapshot:
    """In these tests, transaction n is committed at 10 n ms."""
    label = str(SnapshotLabel(Gtid(0, 7, sequence), Gtid(0, 7, copied_at)))
    unused: dict[str, Any] = dict.fromkeys(("timeline", "first_lsn", "origin_epoch", "backlink_epoch"), 0)
    return volumes.Snapshot(lsn=sequence, label=label, committed_ms=10 * sequence, holder="", upload="", **unused)


@pytest.mark.parametrize("seed", range(4))
def test_a_time_is_restorable_exactly_if_a_restore_gives_the_data_of_the_primary(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        effects = {sequence: rng.choice(("rejected", "differs")) for sequence in rng.sample(range(2, END), 3)}
        known_gaps = [
            DatabaseGapFound(
                id="", volume="", good=bad - 1, bad=bad, differs=effect == "differs", good_ms=10 * bad - 1, at_ms=0
            )
            for bad, effect in effects.items()
        ]
        stored = []
        copied_at = 0
        state = "right"
        expected = []
        for sequence in range(1, END + 1):  # `state` is that of a copy that starts with the newest snapshot
            state = state if state == "rejected" else effects.get(sequence, state)
            if rng.random() < 0.15:
                copied_at = sequence
                state = "right"
                stored.append(build_snapshot(sequence, copied_at))
            elif rng.random() < 0.2 and state != "rejected":
                stored.append(build_snapshot(sequence, copied_at))
                assert (stored[-1] in gaps.filter_right(known_gaps, stored)) == (state == "right")
            expected += [state == "right"] * 10
        periods = gaps.compute_periods(known_gaps, stored, 10, 10 * END + 9)
        times_ms = range(10, 10 * END + 10)
        assert [any(period.from_ms <= at_ms <= period.to_ms for period in periods) for at_ms in times_ms] == expected
        assert (gaps.find_open(known_gaps, stored) is None) == expected[-1]
        starts = {period.from_ms for period in periods} - {10}
        assert {snapshot.committed_ms for snapshot in gaps.find_closing(known_gaps, stored)} >= starts


@pytest.mark.parametrize(
    ("log", "offset", "expected"),
    [
        ("commit commit commit", 200, 2),
        ("commit ddl ddl commit ddl", 100, 3),  # InnoDB notes no offset for DDL
        ("commit sequence commit", 100, 1),
        ("sequence ddl commit", 0, 2),
        ("commit commit rotate commit commit", 200, 2),  # the next file has the same offsets
        ("commit failover ddl commit", 100, 1),
    ],
)
def test_the_last_commit_of_innodb_is_found_in_the_log(log: str, offset: int, expected: int) -> None:
    assert locate(log, offset) == expected


@pytest.mark.parametrize("offset", [150, 5000])
def test_an_offset_that_innodb_has_kept_from_another_binlog_is_rejected(offset: int) -> None:
    with pytest.raises(DatabaseError, match="InnoDB's binlog offset"):
        locate("commit commit commit", offset)


def locate(log: str, offset: int) -> int:
    """Returns the sequence number of the last transaction in the files. Each step of `log` has 100 bytes."""
    locator = recovery.Locator(binlog.START, 7, offset)
    server_id = 7
    sequence = 0
    end = 0
    for step in log.split():
        if step in ("rotate", "failover"):
            server_id = server_id + (step == "failover")
            end = 0
            continue
        sequence = sequence + 1
        end = end + 100
        flags = binlog.STANDALONE if step == "ddl" else 0
        locator.add(binlog.HEADER.pack(0, binlog.GTID, server_id, 0, 0, 0) + struct.pack("<QIB", sequence, 0, flags))
        header = binlog.HEADER.pack(0, binlog.XID if step == "commit" else binlog.QUERY, server_id, 0, end, 0)
        locator.add(header + bytes(14) + (b"DROP TABLE t" if step == "ddl" else b"COMMIT") + bytes(4))
    locator.check()
    return locator.gtid.sequence


def create(sixfold: Sixfold, name: str, replicas: int) -> Database:
    database = databases.up(sixfold, name, "--replicas", str(replicas))
    database.run("CREATE TABLE orders (id SERIAL PRIMARY KEY)", "INSERT INTO orders VALUES ()")
    return database


def open_gap(database: Database, row_id: int | str = "DEFAULT") -> list[tuple[Any, ...]]:
    """Commits a statement that every copy rejects, and then a row. Returns all rows."""
    return database.run(
        "CREATE TEMPORARY TABLE spare (id INT)",
        "RENAME TABLE spare TO other, orders TO spare, spare TO orders",  # the log lacks the temporary table
        f"INSERT INTO orders VALUES ({row_id})",
        ROWS,
    )


def mark_time() -> str:
    at_ms = clock.now_ms(clock.SystemClock())
    eventually_sync(lambda: clock.now_ms(clock.SystemClock()) > at_ms + 1, "the clock goes on")
    return times.format_time(at_ms)


def derive(sixfold: Sixfold, verb: str, source: Database, *args: str) -> list[tuple[Any, ...]]:
    """Returns the rows of a restore or a clone."""
    options = ("--from", source.name, "--replicas=0", "--port", databases.free_port(), *args)
    rows = Database(sixfold, sixfold.json("mysql", verb, "copy", *options)).run(ROWS)
    sixfold.run_ok("mysql", "delete", "copy", "--yes")
    return rows


def fail_to_restore(sixfold: Sixfold, source: Database, at: str) -> str:
    options = ("--from", source.name, "--replicas=0", "--port", databases.free_port(), "--to", at)
    return " ".join(sixfold.run_failing("mysql", "restore", "copy", *options, code=2).split())


@pytest.mark.slow
@pytest.mark.integrity
def test_a_replica_and_the_backup_get_past_a_rejected_transaction(sixfold: Sixfold) -> None:
    shop = create(sixfold, "shop", replicas=1)
    shop.wait_until_synced()
    columns = ", ".join(f"c{number} VARCHAR(60)" for number in range(40))
    shop.run("SET innodb_strict_mode=0", f"CREATE TABLE wide (id INT PRIMARY KEY, {columns})")  # it needs no snapshot
    before = mark_time()
    acknowledged: list[int] = []
    with databases.writing(shop.connect, "orders", acknowledged, pause_s=0.02):
        open_gap(shop, row_id=2)  # the next automatic id may be one that a writer is about to insert
        inside = mark_time()
        eventually_sync(lambda: len(sixfold.json("mysql", "list-backups", "shop")["restorable"]) == 2, "the gap closes")
    servers = shop.wait_until_synced().values()
    assert len({tuple(shop.run(ROWS, port=server["port"])) for server in servers}) == 1

    status = sixfold.json("mysql", "list-backups", "shop")
    last_good, next_good = (
        times.format_time(period[end]) for period, end in zip(status["restorable"], ("to_ms", "from_ms"), strict=True)
    )
    assert (
        times.parse_time(before) <= times.parse_time(last_good) < times.parse_time(inside) < times.parse_time(next_good)
    )
    assert f"last good time is {last_good}, and the next one is {next_good}" in fail_to_restore(sixfold, shop, inside)
    assert [snapshot["from_primary"] for snapshot in status["snapshots"]] == [True]
    sixfold.run_ok("mysql", "delete", "shop", "--yes")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
def test_without_a_replica_a_clone_and_the_check_find_the_gap(sixfold: Sixfold) -> None:
    solo = create(sixfold, "solo", replicas=0)
    rows = open_gap(solo)
    assert derive(sixfold, "clone", solo) == rows
    open_gap(solo)
    status = sixfold.json("mysql", "snapshot", "solo")
    assert (len(status["restorable"]), status["open_gap"], status["check"]["error"]) == (3, None, "")
    assert derive(sixfold, "restore", solo, "--to", times.format_time(status["restorable"][1]["to_ms"])) == rows

    solo.run("CREATE TABLE secrets (id SERIAL PRIMARY KEY, body TEXT) SELECT 'confidential' AS body")
    newest = sixfold.json("mysql", "snapshot", "solo", "--from-primary")["snapshots"][-1]
    assert newest["from_primary"]
    assert newest["lsn"] > status["snapshots"][-1]["lsn"]
    assert not set(databases.files_with(b"confidential", sixfold.data_dir))
    sixfold.run_ok("mysql", "delete", "solo", "--yes")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
def test_after_a_power_failure_the_files_of_the_primary_lead_past_the_gap(sixfold: Sixfold) -> None:
    lone = create(sixfold, "lone", replicas=0)
    directory = sixfold.data_dir / "mysql/lone/servers/a"
    process = "mysql.server.lone.a"
    open_gap(lone)
    lone.run("CREATE TABLE keyless (n INT)", "INSERT INTO keyless VALUES (1)")
    binlog_file = max(directory.glob("data/binlog.0*"))
    synced_bytes = binlog_file.stat().st_size
    rows = lone.run("INSERT INTO keyless VALUES (2)", "INSERT INTO orders VALUES ()", "CREATE TABLE last (n INT)", ROWS)

    # The disk gets InnoDB's files of this moment and an earlier binlog. The last commit is only in the volume.
    pid = lone.primary()["pid"]
    os.kill(pid, signal.SIGSTOP)
    shutil.copytree(directory / "data", directory / "on-disk", ignore=shutil.ignore_patterns("*.sock"))
    os.kill(pid, signal.SIGCONT)
    os.truncate(directory / "on-disk" / binlog_file.name, synced_bytes)
    lone.run("INSERT INTO keyless VALUES (3)")
    sixfold.run_ok("stop", process)
    shutil.rmtree(directory / "data")
    (directory / "on-disk").rename(directory / "data")
    (directory / "running").write_text("the id of an earlier boot")

    # First the files are unusable: the command says so and names the way out, and they stay.
    (system_tablespace := directory / "data/ibdata1").rename(directory / "ibdata1")
    message = " ".join(sixfold.run_failing("mysql", "create", "lone", code=1).split())
    assert "sixfold mysql restore NEW --from lone --to" in message
    good_ms = sixfold.json("mysql", "list-backups", "lone")["open_gap"]["good_ms"]
    eventually_sync(
        lambda: sixfold.json("mysql", "list-backups", "lone")["latest_ms"] > good_ms, "the backup has the gap"
    )
    assert sixfold.json("mysql", "list-backups", "lone")["restorable"][-1]["to_ms"] == good_ms
    sixfold.run_ok("stop", process)
    (directory / "running").write_text("the id of another boot")
    (directory / "ibdata1").rename(directory / "former-primary" / system_tablespace.name)

    sixfold.run_ok("mysql", "create", "lone")
    assert lone.run(ROWS) == rows
    assert lone.run("SELECT n FROM keyless UNION ALL SELECT n FROM last") == [(1,), (2,), (3,)]
    sixfold.run_ok("mysql", "delete", "lone", "--yes")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
def test_a_command_fails_if_every_promotion_fails(sixfold: Sixfold) -> None:
    broken = create(sixfold, "broken", replicas=0)
    with broken.connect_as_operator("a") as operator:
        operator.cursor().execute("ALTER TABLE sixfold.promotions ADD UNIQUE (server(1))")
    sixfold.run_ok("stop", "mysql.server.broken.a")
    assert "it has failed" in " ".join(sixfold.run_failing("mysql", "create", "broken", code=1).split())
    sixfold.run_ok("mysql", "delete", "broken", "--yes")
