"""A database and its backups after the machine's MariaDB has moved from 10.11 to 11.8, and back."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database
from tests.conftest import missing
from tests.support import trixie
from tests.support.waiting import eventually_sync

from sixfold.machine import clock, times
from sixfold_functions.mysql.engine import versions
from sixfold_functions.mysql.errors import VersionError
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900), pytest.mark.integrity]

QUERY = "SELECT id, word, word='s', twice(id) FROM recent ORDER BY id"


def test_a_database_and_its_backups_survive_an_upgrade_and_reject_a_downgrade(
    mariadb: debian.Programs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if versions.read_program_series(mariadb) != (10, 11):
        missing("the upgrade starts with MariaDB 10.11, and the machine has another version")
    try:
        newer = trixie.fetch_mariadb()
    except debian.PackageError as error:
        missing(str(error))
    # The processes run what `installed` has. While it is empty, they find 10.11.
    installed = tmp_path / "installed"
    monkeypatch.setenv("PATH", f"{installed}{os.pathsep}{os.environ['PATH']}")

    with databases.system(tmp_path) as sixfold:

        def restart(server: str) -> None:
            sixfold.run_ok("stop", f"mysql.server.shop.{server}")
            sixfold.run_ok("start", f"mysql.server.shop.{server}")

        def insert() -> list[tuple[object, ...]]:
            shop.run("INSERT INTO words (word) VALUES ('ß')")
            return shop.run(QUERY)

        def read_all_servers() -> dict[str, list[tuple[object, ...]]]:
            ports = [server["port"] for server in shop.wait_until_synced().values()]
            return {
                shop.run("SELECT LEFT(VERSION(), 4)", port=port)[0][0]: shop.run(QUERY, port=port) for port in ports
            }

        shop = databases.up(sixfold, "shop")
        shop.run("CREATE FUNCTION twice(n INT) RETURNS INT DETERMINISTIC RETURN 2 * n")
        sixfold.run_ok("mysql", "snapshot", "shop")
        sixfold.run_ok("mysql", "snapshot", "shop", "--from-primary")
        shop.run(
            "CREATE TABLE words (id INT AUTO_INCREMENT PRIMARY KEY, word VARCHAR(9)) CHARSET utf8mb4",
            "CREATE VIEW recent AS SELECT * FROM words",
        )
        before = insert()
        before_ms = clock.now_ms(clock.SystemClock()) // 1000 * 1000 + 1000
        eventually_sync(lambda: clock.now_ms(clock.SystemClock()) > before_ms + 1000, "that second is over")
        primary = shop.primary()
        (replica,) = shop.servers().keys() - {primary["server"]}
        servers = sixfold.data_dir / "mysql/shop/servers"

        installed.symlink_to(newer)
        restart(replica)
        rows = insert()
        assert read_all_servers() == {"10.1": rows, "11.8": rows}
        assert not (servers / replica / "discarded").exists()  # its own files were upgraded
        assert (servers / replica / "data/mariadb_upgrade_info").read_text().startswith("11.8")

        assert "different series" in sixfold.run_ok("mysql", "status", "shop")

        with pytest.raises(VersionError, match="Restart the servers"):
            versions.check_copyable(servers / replica / "data", mariadb)

        # The files of a crashed server are replaced: by the snapshot from 10.11, and the log of both versions.
        shop.signal(f"mysql.server.shop.{primary['server']}")
        eventually_sync(lambda: shop.servers()[replica]["role"] == "primary", "the upgraded server takes over")
        rows = insert()
        assert read_all_servers() == {"11.8": rows}
        assert [path for path in (servers / primary["server"]).glob("*/ibdata1") if path.parent.name != "data"]

        assert (servers / primary["server"] / "data/mariadb_upgrade_info").read_text().startswith("11.8")

        port = databases.free_port()
        access = sixfold.json(
            "mysql", "restore", "old", "--from", "shop", "--to", times.format_time(before_ms), "--port", port
        )
        assert Database(sixfold, access).run(QUERY) == before
        sixfold.run_ok("mysql", "delete", "old", "--yes")
        sixfold.run_ok("mysql", "snapshot", "shop")
        sixfold.run_ok("mysql", "snapshot", "shop", "--from-primary")

        def list_files() -> dict[Path, int]:
            return {path: path.stat().st_mtime_ns for path in servers.glob("*/*/**/*") if path.is_file()}

        sixfold.run_ok("stop", "mysql.server.shop.a", "mysql.server.shop.b")
        (servers / "b/running").write_text("the boot id before a power failure")
        files = list_files()
        installed.unlink()
        message = " ".join(sixfold.run_failing("mysql", "create", "shop", code=1).split())
        assert "expected MariaDB 11.8 or newer" in message
        eventually_sync(
            lambda: all("install 11.8" in server["message"] for server in shop.servers().values()), "both say so"
        )
        assert list_files() == files
        assert "install 11.8" in " ".join(sixfold.run("mysql", "snapshot", "shop").stderr.split())

        installed.symlink_to(newer)
        sixfold.run_ok("mysql", "create", "shop")
        assert read_all_servers() == {"11.8": rows}

        # Only 11.8 has vector indexes. The log lacks the variables that give their options.
        shop.run("SET mhnsw_default_distance=cosine", "CREATE TABLE points (v VECTOR(2) NOT NULL, VECTOR KEY (v))")
        for server in shop.wait_until_synced().values():
            assert "cosine" in shop.run("SHOW CREATE TABLE points", port=server["port"])[0][1]
