"""A database in three zones, by the commands of docs/operations/zones.md. `bench.zones` also loses the brokers."""

from __future__ import annotations

import contextlib
import json
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pymysql
import pytest
from tests.conftest import missing
from tests.models.faults import cell
from tests.support.waiting import eventually_sync
from tests.support.zones import Machine, Zones, run_zones

from sixfold.network import zones as variables
from sixfold_functions.mysql.engine import engine
from sixfold_functions.shared.root_key import root_key

pytestmark = [pytest.mark.slow, pytest.mark.kafka, pytest.mark.integrity, pytest.mark.timeout(1500)]
CHEAP = root_key.Cost(memory_kib=64, iterations=1, lanes=1)
WAIT_S = 120
CANNOT_CONNECT = 2003


@pytest.fixture
def zones(tmp_path: Path) -> Iterator[Zones]:
    if reason := cell.unavailable_reason():
        missing(reason)
    engine.find_programs()
    passphrase = tmp_path / "passphrase"
    passphrase.touch(0o600)
    passphrase.write_text("the passphrase of a test")
    with run_zones(tmp_path, has_one_broker=True) as zones:
        for zone in zones:
            zone.environment["SIXFOLD_KMS_PASSPHRASE_FILE"] = str(passphrase)
            root_key.create(zone.data_dir, passphrase=passphrase.read_text(), cost=CHEAP)
        yield zones


def start(zone: Machine) -> None:
    zone.sixfold("up", "--host", "0.0.0.0", "--detach", "--only", "mysql,backup" if zone.name == "a" else "mysql")


def start_all(zones: Zones) -> None:
    start(zones["a"])
    for name in "bc":
        zones.copy_secret("a", name)
    with ThreadPoolExecutor() as pool:
        list(pool.map(start, (zones["b"], zones["c"])))
    zones["a"].sixfold("backup", "start", zones.shared_dir)


def run_json(zone: Machine, *args: str) -> Any:
    return json.loads(zone.sixfold(*args, "--json").stdout)


def list_files(zones: Zones, directory: str) -> list[str]:
    """Returns the names in a directory of each zone."""
    return [" ".join(sorted(path.name for path in zone.data_dir.glob(f"{directory}/*/"))) for zone in zones]


def list_faults(zone: Machine) -> list[str]:
    results = json.loads(zone.sixfold("doctor", "--json", "--only", "mysql", check=False).stdout)
    return [problem["description"] for result in results for problem in result["problems"] if not problem["is_warning"]]


class Application:
    """A client that verifies the name in the certificate."""

    def __init__(self, info: dict[str, Any]) -> None:
        self._options = {
            "user": info["user"],
            "password": Path(info["password_file"]).read_text(),
            "database": info["schema"],
            "port": info["port"],
            "ssl": ssl.create_default_context(cafile=info["ca_file"]),
        }

    def query(self, zone: Machine, sql: str) -> list[Any]:
        """Runs `sql` in `zone`, through its endpoint."""
        with zone.network():
            connection = pymysql.connect(host=zone.address, autocommit=True, read_timeout=WAIT_S, **self._options)
        with connection, connection.cursor() as cursor:
            cursor.execute(sql)
            return [row[0] for row in cursor.fetchall()]

    def insert(self, zone: Machine, number: int) -> None:
        def try_insert() -> bool:
            with contextlib.suppress(pymysql.OperationalError):
                return self.query(zone, f"REPLACE INTO orders VALUES ({number})") == []
            return False

        eventually_sync(try_insert, f"zone {zone.name} commits", WAIT_S)

    def is_port_closed(self, zone: Machine) -> bool:
        try:
            self.query(zone, "SELECT 1")
        except pymysql.OperationalError as error:
            return bool(error.args[0] == CANNOT_CONNECT)
        return False


def create(zone: Machine) -> Application:
    application = Application(run_json(zone, "mysql", "create", "shop"))
    application.query(zone, "CREATE TABLE orders (id INT PRIMARY KEY)")
    return application


def test_a_database_is_in_three_zones_and_survives_the_loss_of_the_home_zone(zones: Zones) -> None:
    home, second, third = zones
    start_all(zones)
    application = create(second)
    for number, zone in enumerate(zones):
        application.insert(zone, number)

    assert list_files(zones, "volume/default") == list_files(zones, "volume/mysql-shop") == ["a1 a2", "b1 b2", "c1 c2"]
    assert list_files(zones, "mysql/shop/servers") == ["a", "b", "c"]
    status = run_json(third, "mysql", "status")
    assert status["endpoints"] == [f"{zone.address}:3306" for zone in zones]
    assert [node["machine"] for node in status["volume"]["nodes"]] == [zones[name].hostname for name in "aabbcc"]

    third.sixfold("mysql", "promote", "--server", "a")
    zones.cut("a")
    application.insert(second, 3)
    assert [fault for fault in list_faults(second) if fault.startswith("zone a is away")]
    eventually_sync(lambda: application.is_port_closed(home), "the cut-off zone closes the primary's port", WAIT_S)

    zones.destroy("a")
    application.insert(third, 4)
    assert application.query(third, "SELECT id FROM orders ORDER BY id") == [0, 1, 2, 3, 4]
    nodes = run_json(third, "mysql", "status")["volume"]["nodes"]
    assert [node["state"] for node in nodes if node["zone"] == "a"] == ["unknown", "unknown"]


@pytest.mark.long
def test_commands_act_on_all_zones_and_one_that_was_away_catches_up(zones: Zones) -> None:
    home, second, third = zones
    start_all(zones)
    application = create(home)
    application.insert(home, 1)

    rival = second.sixfold("--data-dir", "other", "up", "--port", "0", "--only", "kms", check=False)
    assert "zone b already runs" in rival.stderr

    zones.cut("c")
    assert "expected the zones a, b, c" in second.sixfold("mysql", "create", "other", check=False).stderr
    changed = second.sixfold("mysql", "create", "shop", "--port", "4000", "--buffer-pool-mb", "64", "--json")
    assert "zone c is away" in changed.stderr
    zones.heal("c")
    application = Application(json.loads(changed.stdout))
    application.insert(third, 2)  # at the new port, so the zone has read the requests

    def has_restarted() -> bool:
        is_primary = not home.sixfold("mysql", "promote", "--server", "c", check=False).returncode
        with contextlib.suppress(pymysql.OperationalError):
            return is_primary and application.query(third, "SELECT @@innodb_buffer_pool_size") == [64 << 20]
        return False

    eventually_sync(has_restarted, "server c has the new setting", WAIT_S)
    second.sixfold("mysql", "snapshot")

    zones.cut("c")
    assert "zone c is away" in second.sixfold("mysql", "delete", "shop", "--yes").stderr
    assert list_files(zones, "volume/mysql-shop") == ["", "", "c1 c2"]
    assert "volume.redo.mysql-shop" in home.sixfold("topics", "list", "--json").stdout
    zones.heal("c")
    restored = Application(run_json(third, "mysql", "restore", "copy", "--from", "shop"))
    assert restored.query(second, "SELECT id FROM orders ORDER BY id") == [1, 2]
    assert list_files(zones, "volume/mysql-copy") == ["a1 a2", "b1 b2", "c1 c2"]
    assert list_files(zones, "volume/mysql-shop") == list_files(zones, "mysql/shop") == ["", "", ""]
    assert "mysql-shop" not in home.sixfold("topics", "list", "--json").stdout


@pytest.mark.long
def test_a_replacement_acts_on_all_zones_and_can_be_undone(zones: Zones) -> None:
    home, second, third = zones
    start_all(zones)
    application = create(home)
    application.insert(home, 1)
    second.sixfold("mysql", "restore", "copy", "--from", "shop")
    application.insert(home, 2)

    assert run_json(third, "mysql", "replace", "shop", "--with", "copy")["kept"] == "shop-old"
    application.insert(second, 3)
    assert [application.query(zone, "SELECT id FROM orders ORDER BY id") for zone in zones] == [[1, 3]] * 3
    assert list_files(zones, "mysql/copy") == ["", "", ""]

    assert run_json(home, "mysql", "replace", "shop", "--with", "shop-old")["kept"] == "shop-old2"
    assert application.query(third, "SELECT id FROM orders ORDER BY id") == [1, 2]
    kept = Application(run_json(second, "mysql", "create", "shop-old2"))
    assert kept.query(home, "SELECT id FROM orders ORDER BY id") == [1, 3]
    assert not [path for zone in zones for path in zone.data_dir.glob("mysql/*/servers/*/discarded")]


@pytest.mark.long
def test_an_existing_database_stays_until_the_operator_moves_it(zones: Zones) -> None:
    home, second, _ = zones
    secret_file = home.environment.pop(variables.SECRET_FILE)
    start(home)
    application = Application(run_json(home, "mysql", "create", "shop", "--host", "0.0.0.0"))
    application.query(home, "CREATE TABLE orders (id INT PRIMARY KEY) SELECT 1 AS id")
    home.sixfold("down")

    home.environment[variables.SECRET_FILE] = secret_file
    start_all(zones)
    assert "only the home zone runs servers" in second.sixfold("mysql", "create", "shop").stderr
    assert (
        list_files(zones, "volume/default") == list_files(zones, "volume/mysql-shop") == ["a1 a2 b1 b2 c1 c2", "", ""]
    )
    assert [fault for fault in list_faults(second) if "two copies of volume mysql-shop in each" in fault]

    for node in ("b1", "b2", "c1", "c2"):
        home.sixfold("volume", "replace", node, "--volume", "mysql-shop")
    copies = run_json(home, "mysql", "create", "shop")["copies"]
    assert copies == {f"zone {zone.name} on {zone.hostname}": 2 for zone in zones}
    assert list_files(zones, "mysql/shop/servers") == ["a", "b", "c"]

    zones.destroy("a")
    application.insert(second, 2)
    assert application.query(second, "SELECT id FROM orders ORDER BY id") == [1, 2]
