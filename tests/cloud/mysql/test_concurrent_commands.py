"""Commands that change databases at the same time. Each one takes effect, or fails."""

from __future__ import annotations

import concurrent.futures
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cloud.mysql.databases import Database
from tests.framework.cli.commands import Sixfold, read_until

from sixfold import bus
from sixfold.catalog import load_catalog
from sixfold.cli import system
from sixfold.files.lock import FileLock
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.errors import DatabaseError

SHOP = DatabaseDefined(name="shop", volume="mysql-shop", kms_key="", data_key=b"", origin="shop", servers=["a"])


def run_together(sixfold: Sixfold, *commands: str) -> list[Any]:
    """Runs `sixfold mysql` with each of `commands` at the same time. Returns their results."""

    def run(command: str) -> Any:
        result = sixfold.spawn("mysql", *command.split(), "--json", timeout_s=120)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    with concurrent.futures.ThreadPoolExecutor(len(commands)) as pool:
        return list(pool.map(run, commands))


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_no_change_of_a_database_is_lost(sixfold: Sixfold, shop: Database) -> None:
    shop.run(*(f"CREATE TABLE {table} (id INT PRIMARY KEY)" for table in "abc"))
    old_password = Path(shop.access["password_file"]).read_text()

    run_together(
        sixfold,
        *(f"rows add {table} --database shop" for table in "abc"),
        "settings set long_query_time=3 --database shop",
        "settings set max_connections=77 --database shop",
        "retain shop --days 11",
        "rotate shop",
    )

    subscriptions = sixfold.json("mysql", "rows", "list", "--database", "shop")
    assert {subscription["table"] for subscription in subscriptions} == {"shop.a", "shop.b", "shop.c"}
    assert sixfold.json("mysql", "list-backups", "shop")["retention_days"] == 11
    assert Path(shop.access["password_file"]).read_text() != old_password
    assert shop.run("SELECT @@long_query_time, @@max_connections") == [(3, 77)]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(600)
def test_new_databases_get_one_key_each_and_ports_of_their_own(sixfold: Sixfold) -> None:
    names = ("first", "first", "second")

    results = run_together(sixfold, *(f"create {name} --replicas 0 --buffer-pool-mb 32" for name in names))

    assert [Database(sixfold, access).run("SELECT DATABASE()") for access in results] == [[(name,)] for name in names]


@pytest.mark.slow
@pytest.mark.usefixtures("mariadb")
def test_create_starts_no_system_while_another_command_starts_one(tmp_path: Path) -> None:
    cli = Sixfold(tmp_path / "data")
    cli.data_dir.mkdir()
    lock = FileLock(cli.data_dir / control.DIRECTORY / system.START_LOCK)
    lock.acquire()
    try:
        read_until(cli.start("mysql", "create", "shop"), "waiting for another command that starts the system")
        assert not (cli.data_dir / "logs").exists()
    finally:
        cli.kill()
        lock.release()


async def test_definition_that_another_command_has_replaced_is_not_overwritten(tmp_path: Path) -> None:
    async with bus.open_bus("embedded:", data_dir=tmp_path) as event_bus:
        process = Process(name="cli", data_dir=tmp_path, registry=load_catalog().registry, bus=event_bus)
        await topics.define(process, SHOP, previous=None)

        with pytest.raises(DatabaseError, match="another command has changed shop"):
            await topics.define(process, msgspec.structs.replace(SHOP, data_key=b"other"), previous=None)

        assert await topics.load_definition(process, "shop") == SHOP


async def test_write_of_another_machine_after_the_comparison_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bus.open_bus("embedded:", data_dir=tmp_path) as event_bus:
        here, there = (
            Process(name="cli", data_dir=tmp_path / machine, registry=load_catalog().registry, bus=event_bus)
            for machine in ("here", "there")
        )
        await topics.define(here, SHOP, previous=None)

        async def publish_second(records: Sequence[bus.NewRecord]) -> list[bus.Position]:
            monkeypatch.undo()
            await topics.define(there, msgspec.structs.replace(SHOP, retention_days=1), previous=SHOP)
            return await event_bus.publish(records)

        monkeypatch.setattr(event_bus, "publish", publish_second)
        with pytest.raises(DatabaseError, match="another machine changed a database at the same time"):
            await topics.define(here, msgspec.structs.replace(SHOP, failover_ms=900), previous=SHOP)
