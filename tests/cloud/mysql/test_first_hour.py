"""What a new user does first: schemas, users, passwords, time zones, an import, and other people's tools."""

from __future__ import annotations

import collections
import configparser
import contextlib
import datetime
import getpass
import gzip
import hashlib
import importlib.resources
import io
import os
import re
import shutil
import ssl
import subprocess
import urllib.request
import zoneinfo
from pathlib import Path
from typing import Any

import pymysql
import pytest
from bench.runtime import environments
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database, is_closed
from tests.conftest import missing
from tests.framework.cli import commands
from tests.support import archives, brokers, trixie
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold.files import system_file
from sixfold.network import credentials
from sixfold_functions.mysql import accounts
from sixfold_functions.mysql.engine import time_zones
from sixfold_functions.mysql.errors import ProtocolError, SqlError
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
BERLIN = "SELECT CONVERT_TZ('2030-07-01 12:00', 'UTC', 'Europe/Berlin')"
BERLIN_TIME = [(datetime.datetime.fromisoformat("2030-07-01 14:00"),)]
SAKILA_COUNTS = (16, 47_273, 7, 6, 6)
"""Tables, rows, views, triggers and routines."""
SAKILA_PATH = "pool/main/p/percona-toolkit/percona-toolkit_3.2.1.orig.tar.gz"
SAKILA_SHA256 = "92da0d3712533205f283515ff47ce68521fc2de20989c45b4c65a9743d0f7487"
DJANGO_TEST = """
from django.contrib.auth.models import User
from django.test import TestCase
from django.utils.timezone import localdate

class UserTest(TestCase):
    def test_joined_today(self):
        user = User.objects.create_user("ann")
        self.assertEqual(User.objects.filter(date_joined__date=localdate(user.date_joined)).count(), 1)
"""


def run_as(database: Database, user: str, password: str, statement: str) -> list[tuple[Any, ...]]:
    address = {"host": database.access["host"], "port": database.access["port"]}
    with pymysql.connect(**address, user=user, password=password, autocommit=True) as connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        return list(cursor.fetchall())


def read_script(page: str, *headings: str) -> str:
    blocks = Page(ROOT / "docs/services" / page).select_blocks(*headings)
    return "".join(block.text for block in blocks if block.kind == "bash")


def test_admin_owns_every_schema_except_those_of_the_system(shop: Database) -> None:
    for name in ("test_shop", "prisma_migrate_shadow_db_1-2", "Größe", "mysql2"):
        shop.run(f"CREATE DATABASE `{name}`", f"CREATE TABLE `{name}`.t (id INT)", f"DROP DATABASE `{name}`")
    for statement in (
        *(f"CREATE TABLE `{name}`.t (id INT)" for name in (*accounts.SYSTEM_SCHEMAS, "#reserved")),
        *(f"DROP DATABASE {name}" for name in ("mysql", "sys", "sixfold")),
        *(
            f"SELECT * FROM {name}"
            for name in ("mysql.global_priv", "sixfold.promotions", "performance_schema.threads")
        ),
        "LOCK TABLES sixfold.promotions WRITE",
        "GRANT SELECT ON `%`.* TO PUBLIC",
        "REVOKE LOCK TABLES ON mysql.* FROM admin",
    ):
        with pytest.raises(pymysql.MySQLError, match="denied"):
            shop.run(statement)


def test_a_table_of_another_engine_is_innodb_on_every_server(shop: Database) -> None:
    shop.run(
        "CREATE TEMPORARY TABLE scratch (id INT) ENGINE=MEMORY",
        "CREATE DATABASE engines",
        "CREATE TABLE engines.created (id INT PRIMARY KEY) ENGINE=MyISAM",
        "CREATE TABLE engines.selected ENGINE=MEMORY SELECT 1 id",
        "CREATE TABLE engines.split (id INT PRIMARY KEY) ENGINE=MyISAM PARTITION BY KEY (id) PARTITIONS 2",
        "CREATE TABLE engines.altered (id INT PRIMARY KEY)",
        "ALTER TABLE engines.altered ENGINE=Aria",
    )
    query = "SELECT table_name, engine FROM information_schema.tables WHERE table_schema='engines' AND engine!='InnoDB'"
    for server in shop.wait_until_synced().values():
        assert shop.run(query, port=server["port"]) == []


def test_the_shell_speaks_utf8mb4(shop: Database) -> None:
    assert "utf8mb4" in shop.sixfold.spawn("mysql", "shell", "shop", "-e", "SELECT @@character_set_client").stdout


def test_every_server_knows_named_time_zones(shop: Database) -> None:
    for server in shop.wait_until_synced().values():
        assert shop.run("SET time_zone='UTC'", BERLIN, port=server["port"]) == BERLIN_TIME


@pytest.mark.long
def test_every_server_converts_times_as_python_does_also_after_an_update(shop: Database) -> None:
    count = "SELECT COUNT(*) FROM mysql.time_zone_transition"
    before = shop.sixfold.spawn("mysql", "shell", "shop", "--operator", "-e", count).stdout
    shop.sixfold.run_ok("mysql", "update-time-zones", "shop")
    assert shop.sixfold.spawn("mysql", "shell", "shop", "--operator", "-e", count).stdout == before != ""
    times = []
    expected = []
    for zone, names in time_zones.read_zones().items():
        content = (importlib.resources.files("tzdata") / "zoneinfo" / names[-1]).read_bytes()
        rules = zoneinfo.ZoneInfo.from_file(io.BytesIO(content))
        changes = [time_s + delta for time_s, _ in zone.transitions[::7] for delta in (-1, 0)]
        for time_s in (time_s for time_s in (*changes, *range(86_400, 1 << 31, 91_000_000)) if time_s < 1 << 31):
            times.append(f"CONVERT_TZ(FROM_UNIXTIME({time_s}), '+00:00', '{names[-1]}')")
            expected.append(datetime.datetime.fromtimestamp(time_s, rules).replace(tzinfo=None))
    for server in shop.wait_until_synced().values():
        with shop.connect(port=server["port"], init_command="SET time_zone='UTC'") as connection:
            cursor = connection.cursor()
            for start in range(0, len(times), 500):
                cursor.execute(f"SELECT {','.join(times[start : start + 500])}")
                assert cursor.fetchone() == tuple(expected[start : start + 500])


@pytest.mark.long
def test_a_role_allows_what_it_says_and_no_more(shop: Database) -> None:
    sixfold = shop.sixfold
    shop.run(*(f"CREATE DATABASE {name}" for name in ("a_b", "axb")), "CREATE TABLE a_b.t (id INT)")
    password = Path(sixfold.json("mysql", "users", "create", "ann")["password_file"]).read_text()
    statements = ("SELECT * FROM a_b.t", "DELETE FROM a_b.t", "TRUNCATE a_b.t", "CREATE TABLE axb.t (id INT)")

    def count_allowed() -> int:
        for count, statement in enumerate((*statements, "SELECT * FROM mysql.global_priv")):
            try:
                run_as(shop, "ann", password, statement)
            except pymysql.OperationalError as error:
                assert "denied" in str(error)  # noqa: PT017 (the error is optional)
                return count
        return -1

    for role, schema, allowed in [("write", "a_b", 2), ("owner", "a_b", 3), ("read", "a_b", 1), ("owner", "*", 1)]:
        user = sixfold.json("mysql", "users", "grant", "ann", "--role", role, "--schema", schema)
        assert (f"{role} on {schema}" in user["roles"], count_allowed()) == (True, allowed)
    assert sixfold.json("mysql", "users", "revoke", "ann", "--schema", "a_b")["roles"] == ["owner on *"]
    assert count_allowed() == 4
    for args in (
        ("grant", "ann", "--role", "SUPER"),
        ("grant", "ann", "--role", "write", "--schema", "mysql"),
        ("revoke", "ann", "--schema", "mysql"),
        ("create", "sixfold@10.%"),
        ("delete", "admin"),
    ):
        sixfold.run_failing("mysql", "users", *args, code=2)
    run_as(shop, "ann", password, "CREATE VIEW a_b.v AS SELECT 1")
    assert "would stop working" in sixfold.run_failing("mysql", "users", "delete", "ann", code=2)
    sixfold.run_ok("mysql", "users", "delete", "ann", "--force")
    assert [user["name"] for user in sixfold.json("mysql", "users", "list")] == ["admin"]


def test_an_open_connection_keeps_no_withdrawn_privilege(shop: Database) -> None:
    sixfold = shop.sixfold
    withdrawals = {
        "revoked": ("shop", "revoke revoked"),
        "demoted": ("shop", "grant demoted --role read"),
        "confined": ("*", "grant confined --role read --schema shop"),
        "watcher": ("shop", "revoke watcher --monitor"),
        "promoted": ("shop", "grant promoted --role owner"),
    }

    passwords = {}
    for user, (schema, _) in withdrawals.items():
        login = sixfold.json("mysql", "users", "create", user, "--role", "write", "--schema", schema)
        passwords[user] = Path(login["password_file"]).read_text()
    sixfold.run_ok("mysql", "users", "grant", "watcher", "--role", "monitor")
    ports = [server["port"] for server in shop.wait_until_synced().values()]
    with contextlib.ExitStack() as stack:
        connections = {
            (user, port): stack.enter_context(pymysql.connect(port=port, user=user, password=password, database="shop"))
            for user, password in passwords.items()
            for port in ports
        }
        for _, command in reversed(withdrawals.values()):
            sixfold.run_ok("mysql", "users", *command.split())
        eventually_sync(
            lambda: all(is_closed(connection) != (user == "promoted") for (user, _), connection in connections.items()),
            "only the connections of users who lost a privilege are closed",
        )
    for user in withdrawals:
        sixfold.run_ok("mysql", "users", "delete", user)


def test_a_rotation_is_the_way_back_after_set_password(shop: Database) -> None:
    sixfold = shop.sixfold
    old = Path(shop.access["password_file"]).read_text()
    shop.run("SET PASSWORD=PASSWORD('my own')")
    assert "sixfold mysql rotate shop" in sixfold.run_failing("mysql", "shell", "shop", "-e", "DO 0", code=2)
    assert "admin" in databases.shell(sixfold, "MYSQL_PWD='my own' sixfold mysql shell shop -e 'SELECT USER()'")
    sixfold.run_ok("mysql", "rotate", "shop")
    assert shop.run("SELECT 1") == [(1,)]
    for password in (old, "my own"):
        with pytest.raises(pymysql.OperationalError, match="1045"):
            run_as(shop, "admin", password, "DO 0")


@pytest.mark.long
async def test_running_servers_change_their_certificates_and_the_replicas_password(shop: Database) -> None:
    def read_login() -> tuple[str, str, ssl.SSLContext]:
        options = configparser.ConfigParser()
        options.read(Path(shop.access["ca_file"]).with_name("replica.cnf"))
        return "replica", options["client"]["password"], ssl.create_default_context(cafile=shop.access["ca_file"])

    def run(*args: str) -> None:
        result = shop.sixfold.spawn("mysql", "rotate", "shop", *args)
        assert result.returncode == 0, result.stderr

    admin = "admin", Path(shop.access["password_file"]).read_text()  # noqa: ASYNC240
    primary, binlog_server = (("127.0.0.1", shop.access["port"] + offset) for offset in (0, 2))
    user, old_password, old_tls = read_login()
    run("--user", "replica")
    run("--certificates")
    with pytest.raises(SqlError, match="1045"):
        await protocol.connect(binlog_server, user, old_password, old_tls)
    (await protocol.connect(primary, *admin, old_tls)).close()
    run("--certificates")
    with pytest.raises(ProtocolError, match="TLS"):
        await protocol.connect(primary, *admin, old_tls)
    (await protocol.connect(primary, *admin, read_login()[2])).close()
    (await protocol.connect(binlog_server, *read_login())).close()


@pytest.mark.parametrize(
    ("statement", "problem"),
    [
        ("INSERT INTO t VALUES (1)", "Duplicate entry"),
        ("INSERT INTO t VALUES (300)", "may have changed a value"),
        ("ALTER TABLE t MODIFY id DECIMAL(1, 1); UPDATE t SET id=0", "may have changed a value"),
        ("SET sql_notes=0; CREATE TEMPORARY TABLE d (n DECIMAL); INSERT INTO d VALUES (0.5)", "may have changed"),
        ("DELETE FROM mysql.global_priv", "denied"),
        ("LOAD DATA LOCAL INFILE 'rows.csv' INTO TABLE t", "error 4166"),
        ("system date", "error 1064"),
        ("USE other", "expected only the schema failing"),
    ],
)
def test_an_import_stops_at_the_line_that_fails(shop: Database, statement: str, problem: str) -> None:
    start = "SET sql_mode='';\nCREATE OR REPLACE TABLE t (id TINYINT PRIMARY KEY);\nINSERT INTO t VALUES (1);\n"
    dump = f"{start}{statement};\nDROP TABLE t;"
    args = ("mysql", "import", "-", "--schema", "failing")
    error = " ".join(shop.sixfold.run_failing(*args, "--overwrite", code=1, text=dump).split())
    assert re.search(f"line 4: .*{problem}.* stays in failing", error)
    assert "Nothing was imported" in " ".join(shop.sixfold.run_failing(*args, code=1, text=dump).split())
    assert shop.run("SELECT MIN(id) > 0 FROM failing.t") == [(1,)]


@pytest.mark.long
def test_a_dump_of_mysql_8_is_imported_as_the_documentation_says(shop: Database, tmp_path: Path) -> None:
    (tmp_path / "store.sql.gz").write_bytes(gzip.compress((Path(__file__).parent / "mysql8.sql").read_bytes()))
    (tmp_path / "guest.password").write_text("it's a # secret\n")
    script = read_script("mysql-migration.md", "Import a dump")
    assert "utf8mb4_0900_ai_ci" in databases.shell(shop.sixfold, script, tmp_path)
    for server in shop.wait_until_synced().values():
        assert shop.run("SELECT body, raw, hid FROM store.odd WHERE de='A'", port=server["port"]) == [
            ("DEFINER=`a`@`b`; \\! ls\n/* ; 😀", bytes.fromhex("00ff275c0d0a1a3b"), 2)
        ]
    assert shop.run("SELECT store.f(c) FROM store.v WHERE id=2") == [("x;",)]
    assert shop.run("SELECT DISTINCT definer FROM information_schema.views WHERE table_schema='store'") == [
        ("guest@%",)
    ]


@pytest.mark.long
def test_the_commands_for_users_in_the_documentation_work(shop: Database) -> None:
    script = read_script(
        "mysql-operations.md", "Schemas and users", "Rotate passwords and certificates", "The operator"
    )
    assert "write on billing" in databases.shell(shop.sixfold, script)
    shop.sixfold.run_ok("mysql", "promote", "shop")
    assert shop.run(BERLIN) == BERLIN_TIME
    password = Path(shop.access["password_file"]).read_bytes()
    assert set(databases.files_with(password, shop.sixfold.data_dir)) == {"password", "client.cnf"}


def fetch_sakila(directory: Path) -> None:
    with urllib.request.urlopen(f"{trixie.find_mirror()}/{SAKILA_PATH}", timeout=HANG_TIMEOUT_S) as response:
        content = response.read()
    assert hashlib.sha256(content).hexdigest() == SAKILA_SHA256
    (directory / "source.tar.gz").write_bytes(content)
    archives.unpack(directory / "source.tar.gz")


@pytest.fixture(scope="module")
def sakila() -> bytes:
    """Sakila's own script, from the source package of Percona Toolkit."""
    try:
        source = archives.fetch_cached(environments.directory() / f"sakila-{SAKILA_SHA256[:12]}", fetch_sakila)
    except (OSError, debian.PackageError) as error:
        missing(f"cannot fetch Sakila: {error}")
    return b"".join((source / f"sandbox/sakila-db/sakila-{part}.sql").read_bytes() for part in ("schema", "data"))


def describe_sakila(connection: pymysql.Connection[Any]) -> dict[str, Any]:
    """Returns all rows of each table, the names of the other objects, and the results of a view and a function."""
    with connection, connection.cursor() as cursor:

        def query(statement: str) -> list[tuple[Any, ...]]:
            cursor.execute(statement)
            return list(cursor.fetchall())

        query("SET time_zone='+00:00'")
        tables = query("SHOW FULL TABLES IN sakila WHERE table_type!='VIEW'")
        content: dict[str, Any] = {
            "rows": {name: collections.Counter(query(f"SELECT * FROM sakila.{name}")) for name, _ in tables},
            "results": query("SELECT COUNT(*), sakila.inventory_in_stock(1) FROM sakila.customer_list"),
        }
        for kind, prefix in {"views": "table", "triggers": "trigger", "routines": "routine"}.items():
            names = query(f"SELECT {prefix}_name FROM information_schema.{kind} WHERE {prefix}_schema='sakila'")
            content[kind] = sorted(names)
    rows = sum(table.total() for table in content["rows"].values())
    assert (len(tables), rows, *(len(content[kind]) for kind in ("views", "triggers", "routines"))) == SAKILA_COUNTS
    return content


def check_import(shop: Database, dump: bytes, path: Path, expected: dict[str, Any]) -> None:
    path.write_bytes(dump)
    shop.run("DROP DATABASE IF EXISTS sakila")
    report = shop.sixfold.json("mysql", "import", str(path), "--schema", "sakila")
    assert report["changes"]["DEFINER replaced by the importing user"] == sum(SAKILA_COUNTS[2:])
    for server in shop.wait_until_synced().values():
        assert describe_sakila(shop.connect(port=server["port"])) == expected


@pytest.mark.long
@pytest.mark.integrity
def test_sakila_is_imported_from_its_script_and_from_mariadb_dump(
    shop: Database, mariadb: debian.Programs, sakila: bytes, tmp_path: Path
) -> None:
    (script := tmp_path / "script.sql").write_bytes(sakila)
    shop.sixfold.run_ok("mysql", "import", str(script), "--overwrite")
    command = (mariadb.path("mariadb-dump"), f"--defaults-file={shop.access['options_file']}", "-R", "-B", "sakila")
    dump = subprocess.check_output(command, env=mariadb.environment).replace(b"`admin`@`%`", b"`root`@`localhost`")
    check_import(shop, dump, tmp_path / "dump.sql", describe_sakila(shop.connect()))


@pytest.mark.long
@pytest.mark.integrity
def test_sakila_is_imported_from_mysql_8(shop: Database, sakila: bytes, tmp_path: Path) -> None:
    home = environments.directory() / "mysql-8.4.2"
    if not (home / "bin/mysqldump").exists():
        if not shutil.which("micromamba"):
            missing("expected micromamba on the PATH, to install MySQL 8")
        packages = ("--override-channels", "--channel", "conda-forge", "mysql-server=8.4.2", "mysql-client=8.4.2")
        subprocess.run(["micromamba", "create", "--yes", "--quiet", "--prefix", home, *packages], check=True)
    socket = tmp_path / "socket"
    server = [f"{home}/bin/mysqld", "--no-defaults", f"--user={getpass.getuser()}", f"--datadir={tmp_path / 'data'}"]
    server += ["--character-set-server=utf8mb4", "--collation-server=utf8mb4_0900_ai_ci", "--mysqlx=0"]
    server += ["--sync-binlog=0", "--innodb-flush-log-at-trx-commit=0"]
    login = ("--no-defaults", f"--socket={socket}", "--user=root", "--default-character-set=utf8mb4")
    subprocess.run([*server, "--initialize-insecure"], check=True)
    with subprocess.Popen([*server, "--skip-networking", f"--socket={socket}"]) as mysqld:
        try:
            eventually_sync(socket.exists, "MySQL listens")
            subprocess.run([home / "bin/mysql", *login], input=sakila, check=True)
            dump = subprocess.check_output([home / "bin/mysqldump", *login, "--routines", "--databases", "sakila"])
            expected = describe_sakila(pymysql.connect(unix_socket=str(socket), user="root"))
        finally:
            mysqld.kill()
    assert b"utf8mb4_0900_ai_ci" in dump
    check_import(shop, dump, tmp_path / "dump.sql", expected)


@pytest.mark.long
def test_a_django_project_migrates_and_passes_its_tests(shop: Database, tmp_path: Path) -> None:
    python = environments.ensure_python("django", {"django": ("django==5.2.7", "PyMySQL==1.2.4")})
    subprocess.run([python, "-m", "django", "startproject", "site1", "."], cwd=tmp_path, check=True)
    access = shop.access
    login = {"NAME": "shop", "USER": "admin", "HOST": access["host"], "PORT": access["port"]}
    login |= {"ENGINE": "django.db.backends.mysql", "PASSWORD": Path(access["password_file"]).read_text()}
    with (tmp_path / "site1/settings.py").open("a") as settings:
        settings.write("import pymysql; pymysql.install_as_MySQLdb()\n")
        settings.write(f"DATABASES = {{'default': {login!r}}}\nTIME_ZONE = 'Europe/Berlin'\n")
    (tmp_path / "site1/tests.py").write_text(DJANGO_TEST)
    subprocess.run([python, "manage.py", "migrate"], cwd=tmp_path, check=True)
    assert "Found 1 test" in subprocess.check_output([python, "manage.py", "test"], cwd=tmp_path, text=True)


@pytest.mark.long
@pytest.mark.integrity
def test_the_documented_online_schema_change_loses_no_write(shop: Database) -> None:
    try:
        toolkit = debian.fetch("percona-toolkit", ("percona-toolkit", "libdbi-perl", "libdbd-mysql-perl"))
    except debian.PackageError as error:
        missing(str(error))
    assert toolkit.root is not None
    shop.run("CREATE TABLE orders (id BIGINT PRIMARY KEY)", "INSERT INTO orders SELECT -seq FROM seq_1_to_5000")
    replica = shop.replica()
    variables = {
        **toolkit.environment,
        "PERL5LIB": os.pathsep.join(map(str, toolkit.root.glob("usr/lib/*/perl5/*"))),
        "CLIENT_CNF": shop.access["options_file"],
        "REPLICA_PORT": replica["port"],
    }
    blocks = Page(ROOT / "docs/services/mysql-migration.md").blocks
    script = "".join(f"export {name}='{value}'\n" for name, value in variables.items())
    script += next(block.text for block in blocks if "pt-online" in block.text)
    with databases.writing(shop.connect, "orders", acknowledged := list[int](), pause_s=0.05):
        output = databases.shell(shop.sixfold, script)
    assert ("Successfully altered" in output, "Will check slave lag on" in output) == (True, True)
    for server in shop.wait_until_synced().values():
        rows = shop.run("SELECT id FROM orders WHERE note IS NULL", port=server["port"])
        assert {*range(-5000, 0), *acknowledged} <= {number for (number,) in rows}


@pytest.mark.long
def test_a_clone_has_time_zones_and_its_own_password(shop: Database) -> None:
    sixfold = shop.sixfold
    clone = Database(sixfold, sixfold.json("mysql", "clone", "copy", "--from", "shop", "--port", databases.free_port()))
    assert clone.run(BERLIN) == BERLIN_TIME
    for database, other in ((shop, clone), (clone, shop)):
        with pytest.raises(pymysql.OperationalError, match="1045"):
            run_as(database, "admin", Path(other.access["password_file"]).read_text(), "DO 0")
    sixfold.run_ok("mysql", "delete", "copy", "--yes")


@pytest.mark.long
@pytest.mark.kafka
def test_the_commands_work_without_the_files_of_the_database(
    mariadb: debian.Programs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another machine has only the bus, the gateway and a credential."""
    with brokers.local() as broker, databases.system(tmp_path, "--bus", f"kafka://{broker}") as sixfold:
        shop = databases.up(sixfold, "shop", "--replicas", "0")
        remote = commands.Sixfold(tmp_path / "remote")
        remote.data_dir.mkdir(mode=0o700)
        shutil.copytree(sixfold.data_dir / credentials.DIRECTORY, remote.data_dir / credentials.DIRECTORY)
        system = system_file.read(sixfold.data_dir)
        assert system is not None
        monkeypatch.setenv("SIXFOLD_GATEWAY_URL", system.gateway_url)
        mysql = ("--bus", f"kafka://{broker}", "mysql")
        remote.run_ok(*mysql, "schemas", "create", "billing")
        login = remote.json(*mysql, "users", "create", "ann", "--role", "read", "--schema", "billing")
        password = Path(remote.json(*mysql, "rotate")["password_file"]).read_text()
        remote.run_ok(*mysql, "import", "-", "--schema", "billing", text="CREATE TABLE t SELECT 7 n;")
        assert run_as(shop, "ann", Path(login["password_file"]).read_text(), "SELECT n FROM billing.t") == [(7,)]
        eventually_sync(lambda: Path(shop.access["password_file"]).read_text() == password, "the files follow")
        assert shop.run("SELECT n FROM billing.t") == [(7,)]
