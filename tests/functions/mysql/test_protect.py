"""A plain MariaDB of somebody else, protected by a real system: what its clients keep when things fail."""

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
from tests.runtime.cli.commands import Sixfold, eventually
from tests.support.pages import ROOT, Page

from sixfold_functions import debian
from sixfold_functions.mysql import protect
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication.binlog import Gtid

PAGE = Page(ROOT / "docs/services/mysql-protect.md")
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
    return next(each.text for each in PAGE.blocks if each.kind == kind)


class Plain:
    """A MariaDB with TLS and an option file, as its owner runs it."""

    def __init__(self, programs: debian.Programs, folder: Path) -> None:
        self.programs, self.folder, self.port = programs, folder, int(databases.free_port())
        keys = Keys(os.urandom(32))
        (folder / "ca.pem").write_bytes(keys.ca_pem)
        (folder / "own.pem").write_bytes(keys.server_pem([]))
        (folder / "password").write_text(PASSWORD)
        base, user = Path(programs.path("mariadbd")).resolve().parents[1], pwd.getpwuid(os.geteuid()).pw_name
        self.options = f"[mariadbd]\nbasedir={base}\ndatadir={folder}/data\nuser={user}\ninnodb_log_file_size=8M\n"
        self.options += f"port={self.port}\nbind_address=127.0.0.1\nsocket=own.sock\nskip_name_resolve\n"
        self.options += f"ssl_cert={folder}/own.pem\nssl_key={folder}/own.pem\nlog_error=own.log\n"
        install = ("--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve")
        words = ("--no-defaults", f"--basedir={base}", f"--datadir={folder}/data", "--innodb-log-file-size=8M")
        command = [programs.path("mariadb-install-db"), *words, *install]
        subprocess.run(command, env=programs.environment, check=True, capture_output=True)
        self.process: subprocess.Popen[bytes] | None = None
        self.address = f"127.0.0.1:{self.port}"
        self.words = ("mysql", "protect", self.address, "--password-file", str(folder / "password"))

    def restart(self, lines: str = "") -> None:
        """Kills it, adds `lines` to its option file, and starts it."""
        self.kill()
        self.options += lines
        (self.folder / "my.cnf").write_text(self.options)
        command = [self.programs.path("mariadbd"), f"--defaults-file={self.folder}/my.cnf"]
        self.process = subprocess.Popen(command, env=self.programs.environment)

        def answers() -> bool:
            with contextlib.suppress(pymysql.OperationalError):
                return bool(self.run("SELECT 1"))
            return False

        eventually(answers, "the server answers")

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
        host="127.0.0.1", port=port, user=user, password=password, autocommit=True, read_timeout=databases.DEADLINE_S
    )


@pytest.fixture
def plain(mariadb: debian.Programs, tmp_path: Path) -> Iterator[Plain]:
    server = Plain(mariadb, tmp_path)
    yield server
    server.kill()


def wait_for(sixfold: Sixfold, name: str, problem: str) -> None:
    """Waits until the status names `problem`; for an empty one, until the server is protected."""

    def is_said() -> bool:
        said = sixfold.json("mysql", "status", name)["problem"]
        return problem in said if problem else not said

    eventually(is_said, problem or "the server is protected")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["db.example.com"], "needs TLS"),
        (["root:secret@localhost"], "without a user or a password"),
        (["localhost:70000"], "expected HOST"),
        (["localhost"], "expected a password"),
        (["localhost", "--password-file", "missing"], "expected a text file"),
        (["localhost", "--ca-file", __file__], "expected certificates"),
    ],
)
def test_bad_arguments_are_explained(words: list[str], said: str, tmp_path: Path) -> None:
    assert said in Sixfold(tmp_path / "data").bad("mysql", "protect", *words, code=2)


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
    ("change", "said"),
    [
        ({"rpl_semi_sync_master_no_tx": "1"}, "up to number 7 did not wait"),
        ({"rpl_semi_sync_master_status": "OFF"}, "do not wait"),
        ({"rpl_semi_sync_master_clients": "2"}, "other semi-sync replicas"),
        ({"rpl_semi_sync_master_timeout": "10000"}, "timeout"),
        ({"gtid_domain_id": "1"}, "one GTID domain"),
    ],
)
def test_a_broken_promise_holds_again_only_when_what_did_not_wait_is_durable(change: dict[str, str], said: str) -> None:
    promise = protect.Promise()

    def look(values: dict[str, str], last: int, durable: int) -> str:
        return "; ".join(promise.problems(protect.State(values, frozenset(), f"0-1-{last}", True), Gtid(0, 1, durable)))

    assert look(GOOD, 6, 5) == ""  # a commit that still waits
    assert said in look(GOOD | change, 7, 5)
    assert "did not wait" in look(GOOD, 7, 6)
    assert look(GOOD, 8, 7) == ""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_failed_check_has_a_line_that_mends_it(plain: Plain, tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "sixfold")

    def failed() -> dict[str, str]:
        done = sixfold.run(*plain.words, "--check", "--json")
        found = {each["name"]: each["mend"] for each in json.loads(done.stdout)["checks"] if each["state"] == "failed"}
        assert done.returncode == bool(found)
        return found

    plain.restart("init_rpl_role=SLAVE\nthread_handling=pool-of-threads\n")
    plain.run("CREATE DATABASE own", "CREATE TABLE own.old (id INT) ENGINE=MyISAM")
    assert "Access denied" in sixfold.bad(*plain.words, code=1)
    plain.run(f"CREATE USER recorder IDENTIFIED BY {pymysql.converters.escape_str(PASSWORD)}")
    assert "GRANT REPLICATION SLAVE" in sixfold.run(*plain.words).stdout
    plain.run(failed()["privileges"])
    lines = [mend.removeprefix("option file: ") for mend in failed().values() if mend.startswith("option file")]
    assert len(lines) == 3
    plain.restart("\n".join([*lines, ""]))
    plain.run(*failed().values())
    assert failed() == {}
    with connect(plain.port, "root", "") as replica:
        replica.cursor().execute(
            "SET @rpl_semi_sync_slave=1, @master_binlog_checksum='CRC32', @mariadb_slave_capability=4"
        )
        replica._execute_command(0x12, b"\4\0\0\0\0\0\7\0\0\0")  # type: ignore[attr-defined]
        eventually(lambda: list(failed()) == ["other semi-sync replicas"], "the other replica is seen")
    plain.restart("binlog_ignore_db=own\n")
    plain.run("SET gtid_domain_id=5", "CREATE DATABASE other", "CREATE TABLE own.open (id INT) ENCRYPTED=NO")
    assert failed().keys() >= {"binlog filters", "one GTID domain", "tables with own folder or key"}
    assert not sixfold.data_dir.exists() or not (sixfold.data_dir / "mysql").exists()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_no_acknowledged_commit_is_lost_with_the_server(sixfold: Sixfold, plain: Plain) -> None:
    plain.restart(block("ini"))
    plain.add_recorder()
    plain.run(*SCHEMA)
    acknowledged, own = [-1], databases.Database(sixfold, {"name": "own"})
    wrong_ca = plain.folder / "wrong.pem"
    wrong_ca.write_bytes(Keys(os.urandom(32)).ca_pem)
    assert "TLS" in sixfold.bad(*plain.words, "--ca-file", str(wrong_ca), code=1)

    def recorder_process() -> str:
        wait_for(sixfold, "own", "")
        server = eventually(lambda: sixfold.json("mysql", "status", "own")["primary"], "a recorder")
        return f"mysql.server.own.{server}"

    def lsns() -> list[int]:
        return [each["complete_lsn"] for each in sixfold.json("mysql", "status", "own")["volume"]["copies"]]

    with databases.writing(lambda: connect(plain.port), "own.t", acknowledged, pause_s=0.02) as go_on:
        script = block("sh").replace("db.example.com", plain.address)
        assert "its commits wait while Sixfold is down" in databases.shell(sixfold, script, plain.folder)
        assert "delete that first" in sixfold.bad(*plain.words, "--name", "second", code=2)
        plain.run("GRANT SELECT ON mysql.* TO app")
        own.signal(recorder_process())
        go_on()
        plain.restart(f"{protect.SEMI_SYNC}=ON\n")
        go_on()

    with concurrent.futures.ThreadPoolExecutor() as pool:
        # Three copies store the commit. The recorder dies before a fourth one has it, so it never acknowledges it.
        sixfold.good("stop", "mysql.server.own.b")  # so that no failover comes between
        eventually(lambda: recorder_process().endswith(".a"), "the other server records")
        process, copies = recorder_process(), ("mysql.storage.own.c", "mysql.storage.own.a1")
        before = max(lsns())
        sixfold.good("stop", *copies)
        commit = pool.submit(plain.run, "INSERT INTO own.t (id) VALUES (-2)")
        eventually(lambda: plain.run(WAITING), "the commit waits")
        eventually(lambda: sum(lsn > before for lsn in lsns()) == 3, "three copies have it")
        assert "commits wait" in sixfold.good("mysql", "status", "own")
        own.signal(process)
        assert (plain.run("SELECT id FROM own.t WHERE id=-2"), commit.done()) == ([], False)
        sixfold.good("start", *copies)
        commit.result()
        acknowledged.append(-2)

    plain.run(f"SET GLOBAL {protect.SEMI_SYNC}=OFF")
    wait_for(sixfold, "own", "do not wait")
    assert "NOT PROTECTED" in sixfold.good("mysql", "list")
    sixfold.good(*plain.words)  # without TLS now, so the recorders start again

    with databases.writing(lambda: connect(plain.port), "own.t", acknowledged, pause_s=0.02):
        plain.kill()
    shutil.rmtree(plain.folder / "data")
    wait_for(sixfold, "own", "nothing is recorded")
    clone = sixfold.json("mysql", "clone", "rescued", "--from", "own", "--port", databases.free_port())
    with connect(clone["port"]) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT id FROM own.t WHERE own.twice(2) = 4 AND EXISTS (SELECT 1 FROM mysql.db)")
        assert set(acknowledged) <= {number for (number,) in cursor}
    for secret in (b"confidential", PASSWORD.encode()):
        assert not set(databases.files_with(secret, sixfold.data_dir))
    assert "--force" in sixfold.bad("mysql", "delete", "own", "--yes", code=1)
    sixfold.good("mysql", "delete", "own", "--yes", "--force")
    sixfold.good("mysql", "delete", "rescued", "--yes")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_failed_dump_and_delete_leave_no_commit_waiting_and_divergence_is_noticed(
    sixfold: Sixfold, plain: Plain
) -> None:
    plain.restart(block("ini"))
    plain.add_recorder()
    plain.run(*SCHEMA, "CREATE TABLE own.gone (id INT)", "CREATE VIEW own.broken AS SELECT id FROM own.gone")
    plain.run("DROP TABLE own.gone")
    assert "the dump failed" in sixfold.bad(*plain.words, code=1)
    wait_for(sixfold, "protected", "no snapshot")
    assert plain.run("DROP VIEW own.broken", f"SELECT @@{protect.SEMI_SYNC}") == [(0,)]
    with concurrent.futures.ThreadPoolExecutor() as pool, connect(plain.port) as blocker:
        blocker.cursor().execute("LOCK TABLES own.t WRITE")
        command = pool.submit(sixfold.spawn, *plain.words, timeout_s=5 * databases.DEADLINE_S)
        eventually(lambda: plain.run(WAITING.replace("semi-sync ACK", "table metadata lock")), "the dump waits")
        plain.run("CREATE USER late")
    assert "changed during the dump" in command.result().stderr
    assert sixfold.json(*plain.words)["name"] == "protected"

    # The owner goes back to a copy of the files. The server gives the same GTID to another transaction.
    plain.kill()
    shutil.copytree(plain.folder / "data", plain.folder / "copy", ignore=shutil.ignore_patterns("*.sock"))
    plain.restart(f"{protect.SEMI_SYNC}=ON\n")
    lost = plain.run("INSERT INTO own.t (id) VALUES (1)", "SELECT @@last_gtid")
    sixfold.good("stop", "mysql.server.protected")
    plain.kill()
    shutil.rmtree(plain.folder / "data")
    (plain.folder / "copy").rename(plain.folder / "data")
    plain.restart()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        commit = pool.submit(plain.run, "INSERT INTO own.t VALUES (2, 'longer')", "SELECT @@last_gtid")
        eventually(lambda: plain.run(WAITING), "the commit waits")
        sixfold.good("start", "mysql.server.protected")
        wait_for(sixfold, "protected", "diverged")
        assert not commit.done()
        sixfold.good("mysql", "delete", "protected", "--yes")
        assert commit.result() == lost
