"""An external MariaDB, protected by a real system: what its clients keep when things fail."""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import os
import pwd
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pymysql
import pytest
from tests.functions.mysql import databases
from tests.functions.mysql.databases import WAITING
from tests.runtime.cli.commands import Sixfold
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold_functions.mysql import protect
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.shared import debian

BLOCKS = Page(ROOT / "docs/services/mysql-migration.md").select_blocks("Protect a MariaDB of your own")
PASSWORD = 'a "secret" #1 \\n'
SCHEMA = (
    "CREATE DATABASE own",
    "CREATE TABLE own.t (id BIGINT PRIMARY KEY, body BLOB)",
    "INSERT INTO own.t VALUES (-1, 'confidential')",
    "CREATE FUNCTION own.twice(n INT) RETURNS INT DETERMINISTIC RETURN 2 * n",
    "CREATE USER app IDENTIFIED BY 'app'",
    "GRANT ALL ON own.* TO app",
)


def block(kind: str) -> str:
    return next(page_block.text for page_block in BLOCKS if page_block.kind == kind)


class ExternalServer:
    """A MariaDB with TLS and an option file, as its owner runs it."""

    def __init__(self, programs: debian.Programs, directory: Path) -> None:
        self.programs = programs
        self.directory = directory
        self.port = int(databases.free_port())
        keys = Keys(os.urandom(32))
        (directory / "ca.pem").write_bytes(keys.ca_pem)
        (directory / "own.pem").write_bytes(keys.issue_server_pem([]))
        (directory / "password").write_text(PASSWORD)
        base = Path(programs.path("mariadbd")).resolve().parents[1]
        user = pwd.getpwuid(os.geteuid()).pw_name
        self.options = f"[mariadbd]\nbasedir={base}\ndatadir={directory}/data\nuser={user}\ninnodb_log_file_size=8M\n"
        self.options += f"port={self.port}\nbind_address=127.0.0.1\nsocket=own.sock\nskip_name_resolve\n"
        self.options += f"ssl_cert={directory}/own.pem\nssl_key={directory}/own.pem\nlog_error=own.log\n"
        install = ("--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve")
        base_args = ("--no-defaults", f"--basedir={base}", f"--datadir={directory}/data", "--innodb-log-file-size=8M")
        command = [programs.path("mariadb-install-db"), *base_args, *install]
        subprocess.run(command, env=programs.environment, check=True, capture_output=True)
        self.process: subprocess.Popen[bytes] | None = None
        self.address = f"127.0.0.1:{self.port}"
        self.protect_args = ("mysql", "protect", self.address, "--password-file", str(directory / "password"))

    def restart(self, lines: str = "") -> None:
        """Kills it, adds `lines` to its option file, and starts it."""
        self.kill()
        self.options += lines
        (self.directory / "my.cnf").write_text(self.options)
        command = [self.programs.path("mariadbd"), f"--defaults-file={self.directory}/my.cnf"]
        self.process = subprocess.Popen(command, env=self.programs.environment)

        def is_responding() -> bool:
            with contextlib.suppress(pymysql.OperationalError):
                return bool(self.run("SELECT 1"))
            return False

        eventually_sync(is_responding, "the server responds")

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def run(self, *statements: str) -> list[tuple[Any, ...]]:
        with connect(self.port, "root", "") as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def add_recorder(self) -> None:
        """Runs the statements of the documentation."""
        self.run(*block("sql").replace("'…'", pymysql.converters.escape_str(PASSWORD)).split(";")[:-1])


def connect(port: int, user: str = "app", password: str = "app") -> pymysql.Connection[Any]:
    return pymysql.connect(
        host="127.0.0.1", port=port, user=user, password=password, autocommit=True, read_timeout=HANG_TIMEOUT_S
    )


@pytest.fixture
def external(mariadb: debian.Programs, tmp_path: Path) -> Iterator[ExternalServer]:
    server = ExternalServer(mariadb, tmp_path)
    yield server
    server.kill()


def wait_for(sixfold: Sixfold, name: str, problem: str) -> None:
    """Waits until the status names `problem`; for an empty one, until the server is protected."""

    def is_reported() -> bool:
        message = sixfold.json("mysql", "status", name)["problem"]
        return problem in message if problem else not message

    eventually_sync(is_reported, problem or "the server is protected")


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["db.example.com"], "needs TLS"),
        (["root:secret@localhost"], "without a user or a password"),
        (["localhost:70000"], "expected HOST"),
        (["localhost"], "expected a password"),
        (["localhost", "--password-file", "missing"], "expected a text file"),
        (["localhost", "--ca-file", __file__], "expected certificates"),
    ],
)
def test_bad_arguments_are_explained(args: list[str], message: str, tmp_path: Path) -> None:
    assert message in Sixfold(tmp_path / "data").run_failing("mysql", "protect", *args, code=2)


GOOD = {name: setting.value for name, setting in protect.SETTINGS.items()} | {
    "gtid_domain_id": "0",
    "rpl_status": "AUTH_MASTER",
    "slaves_running": "0",
    protect.SEMI_SYNC: "ON",
    "rpl_semi_sync_master_status": "ON",
    "rpl_semi_sync_master_clients": "1",
    "rpl_semi_sync_master_no_tx": "0",
}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"rpl_semi_sync_master_no_tx": "1"}, "up to number 7 did not wait"),
        ({"rpl_semi_sync_master_status": "OFF"}, "do not wait"),
        ({"rpl_semi_sync_master_clients": "2"}, "other semi-sync replicas"),
        ({"rpl_semi_sync_master_timeout": "10000"}, "timeout"),
        ({"gtid_domain_id": "1"}, "one GTID domain"),
    ],
)
def test_protection_resumes_only_when_unacknowledged_commits_are_durable(change: dict[str, str], message: str) -> None:
    monitor = protect.DurabilityMonitor()

    def check(values: dict[str, str], last: int, durable: int) -> str:
        return "; ".join(
            monitor.find_problems(protect.ServerState(values, frozenset(), f"0-1-{last}", True), Gtid(0, 1, durable))
        )

    assert check(GOOD, 6, 5) == ""  # a commit that still waits
    assert message in check(GOOD | change, 7, 5)
    assert "did not wait" in check(GOOD, 7, 6)
    assert check(GOOD, 8, 7) == ""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_failed_check_has_a_line_that_fixes_it(external: ExternalServer, tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "sixfold")

    def failed_checks() -> dict[str, str]:
        result = sixfold.run(*external.protect_args, "--check", "--json")
        fixes = {
            check["name"]: check["fix"] for check in json.loads(result.stdout)["checks"] if check["state"] == "failed"
        }
        assert result.returncode == bool(fixes)
        return fixes

    external.restart("init_rpl_role=SLAVE\nthread_handling=pool-of-threads\n")
    external.run("CREATE DATABASE own", "CREATE TABLE own.old (id INT) ENGINE=MyISAM")
    assert "Access denied" in sixfold.run_failing(*external.protect_args, code=1)
    external.run(f"CREATE USER recorder IDENTIFIED BY {pymysql.converters.escape_str(PASSWORD)}")
    assert "GRANT REPLICATION SLAVE" in sixfold.run(*external.protect_args).stdout
    external.run(failed_checks()["privileges"])
    lines = [fix.removeprefix("option file: ") for fix in failed_checks().values() if fix.startswith("option file")]
    assert len(lines) == 3
    external.restart("\n".join([*lines, ""]))
    external.run(*failed_checks().values())
    assert failed_checks() == {}
    with connect(external.port, "root", "") as replica:
        replica.cursor().execute(
            "SET @rpl_semi_sync_slave=1, @master_binlog_checksum='CRC32', @mariadb_slave_capability=4"
        )
        replica._execute_command(0x12, b"\4\0\0\0\0\0\7\0\0\0")  # type: ignore[attr-defined]
        eventually_sync(lambda: list(failed_checks()) == ["other semi-sync replicas"], "the other replica is seen")
    external.restart("binlog_ignore_db=own\n")
    external.run("SET gtid_domain_id=5", "CREATE DATABASE other", "CREATE TABLE own.open (id INT) ENCRYPTED=NO")
    assert failed_checks().keys() >= {"binlog filters", "one GTID domain", "tables with own directory or key"}
    assert not sixfold.data_dir.exists() or not (sixfold.data_dir / "mysql").exists()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.integrity
def test_no_acknowledged_commit_is_lost_with_the_server(sixfold: Sixfold, external: ExternalServer) -> None:
    external.restart(block("ini"))
    external.add_recorder()
    external.run(*SCHEMA)
    acknowledged = [-1]
    own = databases.Database(sixfold, {"name": "own"})
    wrong_ca = external.directory / "wrong.pem"
    wrong_ca.write_bytes(Keys(os.urandom(32)).ca_pem)
    assert "TLS" in sixfold.run_failing(*external.protect_args, "--ca-file", str(wrong_ca), code=1)

    def recorder_process() -> str:
        wait_for(sixfold, "own", "")
        server = eventually_sync(lambda: sixfold.json("mysql", "status", "own")["primary"], "a recorder")
        return f"mysql.server.own.{server}"

    def lsns() -> list[int]:
        return [node["complete_lsn"] for node in sixfold.json("mysql", "status", "own")["volume"]["nodes"]]

    with databases.writing(lambda: connect(external.port), "own.t", acknowledged, pause_s=0.02) as wait_for_commits:
        script = block("sh").replace("db.example.com", external.address)
        assert "its commits wait while Sixfold is down" in databases.shell(sixfold, script, external.directory)
        assert "delete that first" in sixfold.run_failing(*external.protect_args, "--name", "second", code=2)
        external.run("GRANT SELECT ON mysql.* TO app")
        own.signal(recorder_process())
        wait_for_commits()
        external.restart(f"{protect.SEMI_SYNC}=ON\n")
        wait_for_commits()

    with concurrent.futures.ThreadPoolExecutor() as pool:
        # Three copies store the commit. The recorder dies before a fourth one has it, so it never acknowledges it.
        sixfold.run_ok("stop", "mysql.server.own.b")  # so that no failover comes between
        eventually_sync(lambda: recorder_process().endswith(".a"), "the other server records")
        process = recorder_process()
        nodes = ("mysql.storage.own.c", "mysql.storage.own.a1")
        before = max(lsns())
        sixfold.run_ok("stop", *nodes)
        commit = pool.submit(external.run, "INSERT INTO own.t (id) VALUES (-2)")
        eventually_sync(lambda: external.run(WAITING), "the commit waits")
        eventually_sync(lambda: sum(lsn > before for lsn in lsns()) == 3, "three copies have it")
        assert "commits wait" in sixfold.run_ok("mysql", "status", "own")
        own.signal(process)
        assert (external.run("SELECT id FROM own.t WHERE id=-2"), commit.done()) == ([], False)
        sixfold.run_ok("start", *nodes)
        commit.result()
        acknowledged.append(-2)

    external.run(f"SET GLOBAL {protect.SEMI_SYNC}=OFF")
    wait_for(sixfold, "own", "do not wait")
    assert "NOT PROTECTED" in sixfold.run_ok("mysql", "list")
    sixfold.run_ok(*external.protect_args)  # without TLS now, so the recorders start again

    with databases.writing(lambda: connect(external.port), "own.t", acknowledged, pause_s=0.02):
        external.kill()
    shutil.rmtree(external.directory / "data")
    wait_for(sixfold, "own", "nothing is recorded")
    clone = sixfold.json("mysql", "clone", "rescued", "--from", "own", "--port", databases.free_port())
    with connect(clone["port"]) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT id FROM own.t WHERE own.twice(2) = 4 AND EXISTS (SELECT 1 FROM mysql.db)")
        assert set(acknowledged) <= {number for (number,) in cursor}
    for secret in (b"confidential", PASSWORD.encode()):
        assert not set(databases.files_with(secret, sixfold.data_dir))
    assert "--force" in sixfold.run_failing("mysql", "delete", "own", "--yes", code=1)
    sixfold.run_ok("mysql", "delete", "own", "--yes", "--force")
    sixfold.run_ok("mysql", "delete", "rescued", "--yes")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.integrity
def test_a_failed_dump_and_delete_leave_no_commit_waiting_and_divergence_is_noticed(
    sixfold: Sixfold, external: ExternalServer
) -> None:
    external.restart(block("ini"))
    external.add_recorder()
    external.run(*SCHEMA, "CREATE TABLE own.gone (id INT)", "CREATE VIEW own.broken AS SELECT id FROM own.gone")
    external.run("DROP TABLE own.gone")
    assert "the dump failed" in sixfold.run_failing(*external.protect_args, code=1)
    wait_for(sixfold, "protected", "no snapshot")
    assert external.run("DROP VIEW own.broken", f"SELECT @@{protect.SEMI_SYNC}") == [(0,)]
    with concurrent.futures.ThreadPoolExecutor() as pool, connect(external.port) as blocker:
        blocker.cursor().execute("LOCK TABLES own.t WRITE")
        command = pool.submit(sixfold.spawn, *external.protect_args, timeout_s=300)
        eventually_sync(lambda: external.run(WAITING.replace("semi-sync ACK", "table metadata lock")), "the dump waits")
        external.run("CREATE USER late")
    assert "changed during the dump" in command.result().stderr
    external.run("XA START 'x'", "INSERT INTO own.t (id) VALUES (-2)", "XA END 'x'", "XA PREPARE 'x'")
    assert "XA RECOVER" in " ".join(sixfold.run_failing(*external.protect_args, code=1).split())
    external.run("XA COMMIT 'x'")
    assert sixfold.json(*external.protect_args)["name"] == "protected"
    external.run("CREATE TABLE own.old (id INT) ENGINE=MyISAM")

    # The owner goes back to a copy of the files. The server gives the same GTID to another transaction.
    external.kill()
    shutil.copytree(external.directory / "data", external.directory / "copy", ignore=shutil.ignore_patterns("*.sock"))
    external.restart(f"{protect.SEMI_SYNC}=ON\n")
    wait_for(sixfold, "protected", "not InnoDB: `own`.`old`")
    lost = external.run("INSERT INTO own.t (id) VALUES (1)", "SELECT @@last_gtid")
    sixfold.run_ok("stop", "mysql.server.protected")
    external.kill()
    shutil.rmtree(external.directory / "data")
    (external.directory / "copy").rename(external.directory / "data")
    external.restart()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        commit = pool.submit(external.run, "INSERT INTO own.t VALUES (2, 'longer')", "SELECT @@last_gtid")
        eventually_sync(lambda: external.run(WAITING), "the commit waits")
        sixfold.run_ok("start", "mysql.server.protected")
        wait_for(sixfold, "protected", "diverged")
        assert not commit.done()
        sixfold.run_ok("mysql", "delete", "protected", "--yes")
        assert commit.result() == lost
