"""A real database whose disks, replicas or readers misbehave, and what its endpoint does for clients."""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pymysql
import pytest
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database, is_closed, query
from tests.conftest import missing
from tests.framework.cli.commands import Sixfold
from tests.support import disks
from tests.support.waiting import eventually_sync

from sixfold_functions.mysql.endpoint import proxy_protocol

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def diagnose(database: Database) -> str:
    """What `sixfold doctor` says about databases."""
    return "".join(database.sixfold.run("doctor", "--json").stdout.partition('"databases"')[1:])


@pytest.mark.long
def test_a_connection_to_the_replicas_address_does_not_stay_at_a_primary(shop: Database) -> None:
    replica = shop.replica()
    port = shop.access["port"] + 1
    process = f"mysql.server.shop.{replica['server']}"
    shop.sixfold.run_ok("stop", process)
    with shop.connect(port=port) as fallback:
        assert f"server {replica['server']} of shop is" in diagnose(shop)
        shop.sixfold.run_ok("start", process)
        eventually_sync(lambda: is_closed(fallback), "the connection to the primary is closed")
    assert '"state":"primary, 0 ms behind"' in (shop.sixfold.data_dir / "logs/mysql.endpoint.shop.log").read_text()
    with shop.connect(port=port) as reader:
        shop.sixfold.run_ok("mysql", "promote", "shop")
        assert is_closed(reader)


@pytest.mark.long
def test_a_reader_that_blocks_replication_is_named_and_disconnected(shop: Database) -> None:
    shop.run("CREATE TABLE altered (id INT PRIMARY KEY)", "CREATE TABLE unrelated (id INT PRIMARY KEY)")
    replica = shop.replica()
    port = shop.access["port"] + 1
    with shop.connect(port=port, autocommit=False) as blocker, shop.connect(port=port, autocommit=False) as bystander:
        query(blocker, "SELECT * FROM altered")
        query(bystander, "SELECT * FROM unrelated")
        name = f"connection {query(blocker, 'SELECT CONNECTION_ID()')[0][0]} of admin@127.0.0.1"
        shop.run("DROP TABLE altered")
        eventually_sync(
            lambda: f"{name} blocked replication" in shop.servers()[replica["server"]]["blocker"], "it is closed"
        )
        shop.wait_until_synced()
        assert (is_closed(blocker), is_closed(bystander)) == (True, False)
    assert name in diagnose(shop)
    assert name in (shop.sixfold.data_dir / f"logs/mysql.server.shop.{replica['server']}.log").read_text()


@contextlib.contextmanager
def hold_up_replica(shop: Database, table: str) -> Iterator[dict[str, Any]]:
    """Yields a replica that cannot apply a change of `table`. The lock is the operator's, so the server leaves it."""
    shop.run(f"CREATE TABLE {table} (id INT)")
    replica = shop.replica()
    with shop.connect_as_operator(replica["server"]) as operator:
        query(operator, f"LOCK TABLES shop.{table} READ")
        shop.run(f"INSERT INTO {table} VALUES (1)")
        yield replica


@pytest.mark.long
@pytest.mark.integrity
def test_the_primary_keeps_serving_until_the_target_of_a_switch_over_has_caught_up(shop: Database) -> None:
    former = shop.primary()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        with hold_up_replica(shop, "keyless") as replica:
            eventually_sync(lambda: "shop.keyless" in diagnose(shop), "the table without a key is reported")
            rejection = shop.sixfold.run_failing("mysql", "promote", "shop", "--timeout", "2", code=1)
            for text in ("s behind", f"Server {former['server']} stays the primary", "shop.keyless"):
                assert text in " ".join(rejection.split())
            promotion = pool.submit(shop.sixfold.spawn, "mysql", "promote", "shop")
            lag_ms = shop.servers()[replica["server"]]["lag_ms"]
            eventually_sync(lambda: shop.servers()[replica["server"]]["lag_ms"] > lag_ms + 3000, "the lag grows")
            shop.run("INSERT INTO keyless VALUES (2)", port=former["port"])
        assert promotion.result().returncode == 0
    assert (shop.primary()["server"], shop.run("SELECT COUNT(*) FROM keyless")) == (replica["server"], [(2,)])


@pytest.mark.long
def test_a_switch_over_waits_for_a_long_statement(shop: Database) -> None:
    shop.run("CREATE TABLE steps (n INT PRIMARY KEY)")
    former = shop.primary()["server"]
    with concurrent.futures.ThreadPoolExecutor() as pool, shop.connect() as holder:
        query(holder, "DO GET_LOCK('step', 0)")
        step = pool.submit(shop.run, "INSERT INTO steps SELECT GET_LOCK('step', 600)")
        eventually_sync(lambda: "User lock" in str(query(holder, "SHOW PROCESSLIST")), "the statement runs")
        rejection = shop.sixfold.run_failing("mysql", "promote", "shop", "--timeout", "6", code=1)
        assert "waits for a running statement" in " ".join(rejection.split())
        shop.run("INSERT INTO steps VALUES (2)")
        query(holder, "DO RELEASE_LOCK('step')")
        step.result()
    assert shop.sixfold.json("mysql", "promote", "shop")["primary"] != former
    assert shop.run("SELECT * FROM steps") == [(1,), (2,)]


@pytest.mark.long
@pytest.mark.integrity
def test_a_crashed_primary_that_is_ready_before_the_lagging_replica_takes_over_again(shop: Database) -> None:
    former = shop.primary()
    with contextlib.suppress(pymysql.Error), hold_up_replica(shop, "contended"):
        os.kill(former["pid"], signal.SIGKILL)
        eventually_sync(lambda: shop.servers()[former["server"]]["epoch"] > former["epoch"], "it takes over")
    assert shop.primary()["server"] == former["server"]


@pytest.mark.long
def test_a_new_setting_restarts_the_replica_first_and_changes_the_primary_once(shop: Database) -> None:
    former = shop.primary()
    count = "SELECT COUNT(*) FROM sixfold.promotions"
    with shop.connect_as_operator(former["server"]) as operator:
        ((promotions,),) = query(operator, count)
    shop.sixfold.run_ok("mysql", "create", "shop", "--buffer-pool-mb", "64", "--proxy-networks", "10.0.1.0/24")
    assert shop.primary()["server"] != former["server"]
    for name in shop.wait_until_synced():
        with shop.connect_as_operator(name) as operator:
            assert query(operator, count) == [(promotions + 1,)]
            settings = "SELECT @@innodb_buffer_pool_size >> 20, @@proxy_protocol_networks"
            assert query(operator, settings) == [(64, f"{proxy_protocol.LOCAL_SOURCE},10.0.1.0/24")]


@pytest.fixture(scope="module")
def own_disk(sixfold: Sixfold, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Database, Path]]:
    """A database whose server `a` has an ext4 file system of its own, and the directory of that server."""
    image = tmp_path_factory.mktemp("disk") / "image"
    directory = sixfold.data_dir / "mysql/fragile/servers/a"
    directory.mkdir(parents=True)
    script = 'truncate -s 300M "$0" && mkfs.ext4 -q -m 0 "$0" && mount -o loop "$0" "$1" && chmod 700 "$1"'
    if subprocess.run(["sh", "-c", script, image, directory], capture_output=True, check=False).returncode:
        missing("a failing disk is a loop device with ext4; run the tests as a root user that may mount")
    try:
        yield databases.up(sixfold, "fragile"), directory
    finally:
        subprocess.run(["umount", "-l", directory], check=True)


@contextlib.contextmanager
def break_disk(directory: Path, fault: str) -> Iterator[None]:
    if fault == "is full":
        disks.fill(directory / "ballast")
    else:
        subprocess.run(
            ["fsfreeze", "--freeze", directory] if fault == "does not respond" else ["chattr", "+i", directory],
            check=True,
        )
    try:
        yield
    finally:
        if fault == "is full":
            (directory / "ballast").unlink()
        else:
            subprocess.run(
                ["fsfreeze", "--unfreeze", directory] if fault == "does not respond" else ["chattr", "-i", directory],
                check=True,
            )


@pytest.mark.long
@pytest.mark.parametrize("fault", ["is full", "rejects writes", "does not respond"])
@pytest.mark.integrity
def test_a_replica_takes_over_if_the_disk_of_the_primary_fails(own_disk: tuple[Database, Path], fault: str) -> None:
    database, directory = own_disk
    database.wait_until_synced()
    database.sixfold.run_ok("mysql", "promote", "fragile", "--server", "a")
    database.run("CREATE OR REPLACE TABLE orders (id INT PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
    database.wait_until_synced()
    with break_disk(directory, fault):
        eventually_sync(lambda: database.servers()["b"]["role"] == "primary", "the replica takes over")
        database.run("INSERT INTO orders VALUES (2)")
        assert fault in database.servers()["a"]["disk_problem"]
        assert "running replica" in database.sixfold.run_failing("mysql", "promote", "fragile", code=1)
    assert database.run("SELECT id FROM orders", port=database.wait_until_synced()["a"]["port"]) == [(1,), (2,)]
    assert not (directory / "discarded").exists()
