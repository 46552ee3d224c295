"""A real MariaDB on a real volume: what its clients see while parts of the system fail."""

from __future__ import annotations

import asyncio
import concurrent.futures
import configparser
import contextlib
import ctypes
import itertools
import os
import select
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pymysql
import pytest
import sqlalchemy
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import WAITING, Database, query
from tests.conftest import missing
from tests.framework.cli.commands import Sixfold
from tests.support import archives, brokers, forwarder
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import start_detached
from tests.support.waiting import eventually, eventually_sync

from sixfold.bus import open_bus
from sixfold.bus.base import TopicPartition
from sixfold.bus.reader import read_to_end
from sixfold.catalog import load_catalog
from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_functions.deploy.traffic import service as traffic
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.endpoint import endpoint, proxy_protocol
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
THREE_NODES = ("mysql.storage.shop.c", "mysql.storage.shop.a1")
TABLES = itertools.count()


@pytest.fixture(scope="module")
def shared_shop(sixfold: Sixfold) -> Database:
    """A database whose two servers have fixed ports."""
    return databases.up(sixfold, "shop", "--server-port", databases.free_port())


def new_table(shop: Database) -> str:
    name = f"t{next(TABLES)}"
    shop.run(f"CREATE TABLE {name} (id BIGINT PRIMARY KEY, body LONGBLOB)")
    return name


@contextlib.contextmanager
def writing(shop: Database, connect: Callable[[], Any] | None = None) -> Iterator[Callable[[], None]]:
    """Four clients insert rows. Yields a function that waits for more commits. At the end all servers have each one."""
    table = new_table(shop)
    acknowledged = list[int]()
    with databases.writing(connect or shop.connect, table, acknowledged) as wait_for_commits:
        yield wait_for_commits
        wait_for_commits()
    rows_by_server = [
        shop.run(f"SELECT id FROM {table} ORDER BY id", port=server["port"])
        for server in shop.wait_until_synced().values()
    ]
    assert set(acknowledged) <= {number for (number,) in rows_by_server[0]}
    assert all(rows == rows_by_server[0] for rows in rows_by_server)


@contextlib.contextmanager
def without_quorum(shop: Database, statement: str) -> Iterator[concurrent.futures.Future[object]]:
    """Runs `statement` while three copies are stopped. Yields its future once its commit waits."""
    shop.wait_until_synced()  # otherwise the commit of a comparison can be the one that waits
    with concurrent.futures.ThreadPoolExecutor() as pool:
        shop.sixfold.run_ok("stop", *THREE_NODES)
        try:
            commit: concurrent.futures.Future[object] = pool.submit(shop.run, statement)
            eventually_sync(lambda: shop.run(WAITING), "the commit waits")
            yield commit
        finally:
            shop.sixfold.run_ok("start", *THREE_NODES)


def commit_row(connection: pymysql.Connection[Any], table: str, number: int) -> str:
    """Inserts a row, and returns its GTID."""
    query(connection, f"INSERT INTO {table} (id) VALUES ({number})")
    return str(query(connection, "SELECT @@last_gtid")[0][0])


def wait_for_commit(reader: pymysql.Connection[Any], gtid: str, timeout_s: float = HANG_TIMEOUT_S) -> int:
    """Returns the result of the statement in the documentation's "Read your own writes"."""
    statement = Page(ROOT / "docs/services/mysql.md").select_blocks("Addresses")[0].lines[-1]
    return int(query(reader, statement.replace(", 5)", f", {timeout_s})").replace("0-7-25", gtid))[0][0])


async def test_no_reader_is_sent_to_a_new_server_before_it_has_the_user(shop: Database) -> None:
    await asyncio.to_thread(shop.wait_until_synced)
    registry = load_catalog().registry
    routes = endpoint.Routes(silence_s=60.0)
    gtids = dict[str, str]()
    partition = TopicPartition(topics.build_servers_topic(shop.name).name, 0)
    async with open_bus("embedded:", data_dir=shop.sixfold.data_dir) as bus, bus.assign([partition]) as consumer:
        start, end = await bus.offsets(partition)
        await consumer.seek(partition, start)
        history = [record async for records in read_to_end(consumer, {partition: end}) for record in records]
    for record in history:
        if isinstance(report := registry.decode(record.value, record.headers), DatabaseServerReported):
            routes.on_status(report, 0.0)
            gtids[report.server] = report.gtid
            for server in routes.targets("replicas"):
                assert binlog.parse_gtid(gtids[server]).sequence >= 3, "the schema, the user and a grant"
    assert set(routes.targets("replicas")) - set(routes.targets("primary"))


@pytest.mark.integrity
def test_clients_reach_primary_and_replica_with_verified_tls_and_can_read_their_writes(shop: Database) -> None:
    table = new_table(shop)
    access = shop.access
    shop.wait_until_synced()
    assert Path(access["password_file"]).stat().st_mode & 0o777 == 0o600
    tls = {"ssl_ca": access["ca_file"], "ssl_verify_cert": True, "ssl_verify_identity": True}
    with shop.connect(**tls) as primary, shop.connect(port=access["port"] + 1, **tls) as replica:
        read = replica.cursor()
        for number in range(20):
            assert wait_for_commit(replica, commit_row(primary, table, number)) == 0
            assert read.execute(f"SELECT * FROM {table}") == number + 1
        with pytest.raises(pymysql.MySQLError, match="read-only"):
            read.execute(f"DELETE FROM {table}")


def test_clients_can_read_their_writes_when_the_port_for_reads_leads_to_the_primary(shop: Database) -> None:
    table = new_table(shop)
    former = shop.primary()["server"]
    with shop.connect() as writer:
        before_switch_over = commit_row(writer, table, 1)
    shop.sixfold.run_ok("mysql", "promote")
    shop.sixfold.run_ok("stop", f"mysql.server.shop.{former}")
    try:
        with shop.connect() as writer, shop.connect(port=shop.access["port"] + 1) as reader:
            assert query(reader, "SELECT @@read_only") == [(0,)]
            assert wait_for_commit(reader, before_switch_over, timeout_s=0) == 0
            assert wait_for_commit(reader, commit_row(writer, table, 2), timeout_s=0) == 0
            # A primary that is cut off is still writable, and lacks the commits of its successor.
            assert wait_for_commit(reader, "0-1-1000000", timeout_s=0) == -1
    finally:
        shop.sixfold.run_ok("start", f"mysql.server.shop.{former}")


def test_the_server_sees_the_address_of_the_client(shop: Database) -> None:
    primary = shop.primary()
    tls = {"ssl_ca": shop.access["ca_file"]}
    for port in (shop.access["port"], shop.access["port"] + 1, primary["port"]):
        for options in ({"ssl_disabled": True}, tls):
            with shop.connect(port=port, bind_address="127.0.0.9", **options) as connection:
                assert query(connection, "SELECT USER()") == [("admin@127.0.0.9",)]
                assert query(connection, f"SELECT LENGTH('{'x' * 300_000}')") == [(300_000,)]
    with socket.create_connection(("127.0.0.1", primary["port"]), timeout=HANG_TIMEOUT_S) as direct:
        direct.sendall(proxy_protocol.build_header(("10.1.2.3", 4000), ("10.1.2.4", 3306)))
        received = b""
        while b"Proxy header is not accepted" not in received:
            received += (data := direct.recv(1000))
            assert data


def test_kill_on_another_server_reaches_no_client(shop: Database) -> None:
    shop.wait_until_synced()
    with contextlib.ExitStack() as stack:
        writers = list[Any]()
        readers = list[Any]()
        # Both servers count through the same ids.
        while len(writers) < 3 or len(readers) < 3:
            writer_id, reader_id = (side[-1].thread_id() if side else 0 for side in (writers, readers))
            side, port = (writers, 0) if writer_id <= reader_id else (readers, 1)
            side.append(stack.enter_context(shop.connect(port=shop.access["port"] + port)))
        for writer in writers:
            with pytest.raises(pymysql.MySQLError, match=r"Unknown thread id|not owner"):
                readers[0].cursor().execute(f"KILL {writer.thread_id()}")
        writers[0].cursor().execute(f"KILL {writers[1].thread_id()}")


MYSQLCLIENT = "mysqlclient==2.3.2"


@pytest.fixture
def mysqlclient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes mysqlclient importable. It is built with MariaDB's C library, because Debian's is for another Python."""
    try:
        root = debian.fetch("libmariadb", ["libmariadb-dev", "libmariadb3"]).root
    except debian.PackageError as error:
        missing(str(error))
    assert root is not None
    [library] = root.glob("usr/lib/*/libmariadb.so.3")

    def build(target: Path) -> None:
        flags = {"MYSQLCLIENT_CFLAGS": f"-I{root}/usr/include/mariadb", "MYSQLCLIENT_LDFLAGS": str(library)}
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-cache-dir", "--target", target, MYSQLCLIENT]
        subprocess.run(command, env={**os.environ, **flags}, check=True)

    ctypes.CDLL(str(library))
    directory = debian.get_cache_directory().with_name(f"{MYSQLCLIENT}-{sys.implementation.cache_tag}")
    monkeypatch.syspath_prepend(archives.fetch_cached(directory, build))


@contextlib.contextmanager
def open_pool(shop: Database, port: int) -> Iterator[sqlalchemy.Engine]:
    """Yields SQLAlchemy's pool of mysqlclient connections with TLS."""
    access = shop.access
    password = Path(access["password_file"]).read_text()
    url = sqlalchemy.URL.create("mysql+mysqldb", access["user"], password, access["host"], port, access["schema"])
    engine = sqlalchemy.create_engine(url, pool_pre_ping=True, connect_args={"ssl": {"ca": access["ca_file"]}})
    try:
        yield engine
    finally:
        engine.dispose()


@pytest.mark.usefixtures("mysqlclient")
@pytest.mark.parametrize("cause", ["KILL", "death of the endpoint"])
def test_a_pool_of_mysqlclient_replaces_a_closed_tls_connection(shop: Database, cause: str) -> None:
    with open_pool(shop, shop.access["port"]) as engine:
        with engine.connect() as connection:
            poller = select.poll()
            poller.register(connection.connection.fileno(), select.POLLHUP)
            connection_id = connection.exec_driver_sql("SELECT CONNECTION_ID()").scalar()
        if cause == "KILL":
            shop.run(f"KILL {connection_id}")
        else:
            shop.signal("mysql.endpoint.shop")
        assert poller.poll(HANG_TIMEOUT_S * 1000), "the connection is reset"
        shop.wait_until_healthy()
        with engine.connect() as connection:
            assert connection.exec_driver_sql("SELECT 1").scalar() == 1


@pytest.mark.usefixtures("mysqlclient")
async def test_with_the_documented_haproxy_a_client_without_timeouts_leaves_a_lost_endpoint(
    shop: Database, tmp_path: Path
) -> None:
    """The pool also needs the documented listener, because its ping is under way when the connection ends."""
    page = Page(ROOT / "docs/operations/zones.md")
    blocks = {block.kind: block.text for block in page.select_blocks("Connect an application")}
    port = int(databases.free_port())
    links = {zone: forwarder.Link() for zone in "abc"}
    configuration = blocks["haproxy"].replace("127.0.0.1:3306", f"127.0.0.1:{port}").replace("tcp-ut 10s", "tcp-ut 3s")

    def read_connection_id(engine: sqlalchemy.Engine) -> object:
        with engine.connect() as connection:
            return connection.exec_driver_sql("SELECT CONNECTION_ID()").scalar()

    async with contextlib.AsyncExitStack() as stack:
        for zone, link in links.items():
            proxy = forwarder.forward(lambda: f"127.0.0.1:{shop.access['port']}", link=link)
            configuration = configuration.replace(f"{zone}.example.com:3306", await stack.enter_async_context(proxy))
        (tmp_path / "haproxy.cfg").write_text(configuration)
        programs = await asyncio.to_thread(traffic.find_programs)
        haproxy = await asyncio.create_subprocess_exec(
            programs.path("haproxy"), "-db", "-f", tmp_path / "haproxy.cfg", env=programs.environment
        )
        stack.push_async_callback(haproxy.wait)
        stack.callback(haproxy.kill)
        engine = stack.enter_context(open_pool(shop, port))
        names: dict[str, Any] = {}
        exec(blocks["python"], names)
        stack.callback(sqlalchemy.event.remove, sqlalchemy.Engine, "handle_error", names["on_error"])

        async def connect() -> object:
            with contextlib.suppress(sqlalchemy.exc.OperationalError):
                return await asyncio.to_thread(read_connection_id, engine)
            return None

        first_id = await eventually(connect, "HAProxy listens")
        [lost] = [link for link in links.values() if link.writers]
        lost.drop_packets()
        assert await asyncio.to_thread(read_connection_id, engine) != first_id
        for _ in links:  # HAProxy tries each zone in turn
            engine.dispose()
            await asyncio.to_thread(read_connection_id, engine)


def test_servers_limit_the_time_of_a_vanished_client_and_of_crash_recovery(shop: Database) -> None:
    assert shop.run("SELECT @@innodb_log_file_size") == [(32 << 20,)]
    assert shop.run("SELECT @@tcp_keepalive_time + @@tcp_keepalive_interval * @@tcp_keepalive_probes") == [(120,)]


def test_the_commands_of_the_documentation_work(shop: Database) -> None:
    script = "".join(block.text for block in Page(ROOT / "docs/services/mysql.md").blocks if block.kind == "bash")
    shop.wait_until_synced()
    assert "6 of 6 nodes respond" in databases.shell(shop.sixfold, script)
    assert shop.run("SELECT cents FROM orders") == [(1250,)]


@pytest.mark.parametrize(
    "statement",
    [
        "SET sql_log_bin=0",
        "SET binlog_format=STATEMENT",
        "SET GLOBAL rpl_semi_sync_master_enabled=0",
        "SET enforce_storage_engine=NULL",
        "CREATE TABLE unencrypted (id INT) ENCRYPTED=NO",
        "DELETE FROM mysql.global_priv",
    ],
)
def test_the_applications_user_cannot_break_durability(shop: Database, statement: str) -> None:
    with pytest.raises(pymysql.MySQLError):
        shop.run(statement)


def test_the_applications_user_sees_no_statement_of_another_user(shop: Database) -> None:
    """A statement can contain a password. It is in the binlog, in a replica's relay log, and in the list of sessions."""
    for server in shop.wait_until_synced().values():
        for statement in ("SHOW BINLOG EVENTS", "SHOW RELAYLOG EVENTS", "SHOW ENGINE INNODB STATUS"):
            with pytest.raises(pymysql.MySQLError, match="Access denied"):
                shop.run(statement, port=server["port"])
        assert shop.run("SELECT DISTINCT user FROM information_schema.processlist", port=server["port"]) == [("admin",)]
    # The service `mysql.rows` needs this for a snapshot if the primary is on another machine.
    status = dict(shop.run("START TRANSACTION WITH CONSISTENT SNAPSHOT", "SHOW STATUS LIKE 'binlog_snapshot_%'"))
    ((gtid,),) = shop.run(
        f"SELECT BINLOG_GTID_POS('{status['Binlog_snapshot_file']}', {status['Binlog_snapshot_position']})"
    )
    assert gtid


@pytest.mark.integrity
def test_large_transactions_arrive_whole_and_no_file_has_a_row_or_a_password(shop: Database) -> None:
    table = new_table(shop)
    shop.run(f"INSERT INTO {table} VALUES (1, REPEAT('confidential', 1500000)), (2, 'confidential')")
    for server in shop.wait_until_synced().values():
        assert shop.run(f"SELECT SUM(LENGTH(body)) FROM {table}", port=server["port"]) == [(18_000_012,)]
    password = Path(shop.access["password_file"]).read_bytes()
    assert not set(databases.files_with(b"confidential", shop.sixfold.data_dir))
    assert set(databases.files_with(password, shop.sixfold.data_dir)) <= {"password", "client.cnf"}


async def test_the_binlog_server_needs_tls_and_the_password(shop: Database) -> None:
    options = configparser.ConfigParser()
    options.read(Path(shop.access["ca_file"]).with_name("replica.cnf"))
    login = options["client"]
    tls = ssl.create_default_context(cafile=shop.access["ca_file"])
    address = login["host"], int(login["port"])
    for user, password, context in [
        (login["user"], login["password"], None),
        (login["user"], "wrong", tls),
        ("nobody", "", tls),
    ]:
        with pytest.raises(SqlError, match="1045"):
            await protocol.connect(address, user, password, context)
    connection = await protocol.connect(address, login["user"], login["password"], tls)
    connection.close()
    await asyncio.sleep(0)


@pytest.mark.parametrize(
    "victim", ["MariaDB", "hung MariaDB", "its process", "its process and a zone and a copy", "switch-over"]
)
@pytest.mark.integrity
def test_no_acknowledged_commit_is_lost_in_a_failover(shop: Database, victim: str) -> None:
    former = shop.primary()
    with writing(shop):
        if victim == "switch-over":
            assert shop.sixfold.json("mysql", "promote")["primary"] != former["server"]
        elif "MariaDB" in victim:
            os.kill(former["pid"], signal.SIGSTOP if "hung" in victim else signal.SIGKILL)
        else:
            for prefix in (f"mysql.server.shop.{former['server']}", *THREE_NODES[: 2 * ("zone" in victim)]):
                shop.signal(prefix)
    assert shop.primary()["epoch"] > former["epoch"]


@pytest.mark.integrity
def test_a_list_of_hosts_leads_to_the_primary_and_loses_no_commit_in_a_failover(shop: Database) -> None:
    blocks = Page(ROOT / "docs/services/mysql.md").select_blocks("Connect without the endpoint")
    (check,) = (block.text for block in blocks if block.kind == "sql")
    tls = {"ssl_ca": shop.access["ca_file"], "ssl_verify_cert": True, "ssl_verify_identity": True}
    ports = [int(host.removeprefix("127.0.0.1:")) for host in shop.access["hosts"]]

    def connect() -> pymysql.Connection[Any]:
        with contextlib.suppress(pymysql.MySQLError):
            return shop.connect(port=ports[0], init_command=check, **tls)
        return shop.connect(port=ports[1], init_command=check, **tls)

    former = shop.primary()
    with writing(shop, connect):
        os.kill(former["pid"], signal.SIGKILL)
    assert [server["port"] for server in shop.servers().values()] == ports
    # The killed server can be the primary again, if it is back before the other one is promoted.
    replica = shop.replica()
    with pytest.raises(pymysql.MySQLError, match="sql_warnings"):
        shop.connect(port=replica["port"], init_command=check)
    with pytest.raises(pymysql.MySQLError, match="read-only"):
        shop.run("CREATE TABLE on_replica (id INT)", port=replica["port"])


@pytest.mark.parametrize(
    ("read", "write"),
    [("SELECT * FROM {}", "TRUNCATE TABLE {}"), ("SELECT * FROM {} LOCK IN SHARE MODE", "DELETE FROM {}")],
)
def test_a_reader_with_a_lock_on_the_replica_does_not_hold_up_its_promotion(
    shop: Database, read: str, write: str
) -> None:
    table = new_table(shop)
    shop.run(f"INSERT INTO {table} (id) VALUES (1)")
    replica = shop.replica()
    with shop.connect(port=replica["port"], autocommit=False) as reader:
        reader.cursor().execute(read.format(table))
        shop.run(write.format(table))
        shop.sixfold.run_ok("mysql", "promote", "--server", replica["server"])
    assert shop.run(f"SELECT * FROM {table}") == []


@pytest.mark.integrity
def test_commits_continue_without_a_zone_and_wait_without_a_quorum(shop: Database) -> None:
    with writing(shop):
        shop.sixfold.run_ok("stop", THREE_NODES[0])
    table = new_table(shop)
    with without_quorum(shop, f"INSERT INTO {table} (id) VALUES (1)") as commit:
        status = shop.sixfold.run_ok("mysql", "status")
        assert "commits wait" in status
        assert "○ ended" in status
        rejection = shop.sixfold.run_failing("mysql", "promote", "--timeout", "5", code=1)
        assert "without a quorum" in " ".join(rejection.split())
        assert (shop.run(f"SELECT id FROM {table}"), commit.done()) == ([], False)
    commit.result()
    assert shop.run(f"SELECT id FROM {table}") == [(1,)]


@pytest.mark.integrity
@pytest.mark.parametrize("loses_primary", [False, True])
def test_a_cancelled_commit_gets_ok_only_when_it_is_durable(shop: Database, loses_primary: bool) -> None:
    primary = shop.primary()
    log = shop.sixfold.data_dir / f"logs/mysql.server.shop.{primary['server']}.log"
    table = new_table(shop)
    with without_quorum(shop, f"INSERT INTO {table} (id) VALUES (1)") as commit:
        assert shop.run("SELECT SLEEP(0.2)") == [(0,)]  # slow reads continue, and the commit is slow by now
        reports = log.read_text().count("mysql.server.commit_interrupted")
        ((connection_id,),) = shop.run(WAITING.replace("SELECT 1", "SELECT id"))
        shop.run(f"KILL QUERY {connection_id}")
        eventually_sync(lambda: log.read_text().count("mysql.server.commit_interrupted") > reports, "it is logged")
        assert not commit.done()
        if loses_primary:
            os.kill(primary["pid"], signal.SIGKILL)
            assert isinstance(commit.exception(), pymysql.OperationalError)
            return
    # The endpoint closes the connection if the nodes need too long to start.
    assert commit.exception() is None or isinstance(commit.exception(), pymysql.OperationalError)
    assert shop.run("SELECT SLEEP(0.2)", f"SELECT id FROM {table}") == [(1,)]


@pytest.mark.parametrize(
    ("statement", "is_rebuilt"), [("INSERT INTO {0} (id) VALUES (1)", False), ("DROP TABLE {0}", True)]
)
@pytest.mark.integrity
def test_a_primary_that_was_cut_off_commits_nothing_and_returns_as_a_replica(
    shop: Database, statement: str, is_rebuilt: bool
) -> None:
    table = new_table(shop)
    former = shop.primary()
    process = f"mysql.server.shop.{former['server']}"
    discarded = shop.sixfold.data_dir / "mysql/shop/servers" / former["server"] / "former-primary"
    with concurrent.futures.ThreadPoolExecutor() as pool:
        shop.signal(process, signal.SIGSTOP)  # its MariaDB runs on
        try:
            commit = pool.submit(shop.run, statement.format(table), port=former["port"])
            eventually_sync(lambda: shop.run(WAITING, port=former["port"]), "the commit waits")
            eventually_sync(
                lambda: shop.sixfold.json("mysql", "status")["primary"] not in ("", former["server"]), "failover"
            )
            shop.run(f"INSERT INTO {table} (id) VALUES (2)")
        finally:
            shop.signal(process, signal.SIGCONT)
        assert isinstance(commit.exception(), pymysql.MySQLError)
    assert [
        shop.run(f"SELECT id FROM {table}", port=server["port"]) for server in shop.wait_until_synced().values()
    ] == [[(2,)]] * 2
    assert discarded.exists() or not is_rebuilt


@pytest.mark.integrity
def test_a_server_does_not_trust_its_files_after_a_crash_of_its_machine(shop: Database) -> None:
    table = new_table(shop)
    name = shop.replica()["server"]
    directory = shop.sixfold.data_dir / "mysql/shop/servers" / name
    shop.sixfold.run_ok("stop", f"mysql.server.shop.{name}")
    assert not (directory / "running").exists()
    (directory / "running").write_text("the id of an earlier boot")
    (directory / "data/shop" / f"{table}.frm").unlink()
    shop.sixfold.run_ok("start", f"mysql.server.shop.{name}")
    assert shop.run(f"SELECT * FROM {table}", port=shop.wait_until_synced()[name]["port"]) == []


@pytest.mark.long
def test_replicas_can_be_added_and_removed_and_a_name_can_be_used_again(sixfold: Sixfold) -> None:
    spare = databases.up(sixfold, "spare", "--replicas", "0")
    spare.run("CREATE TABLE kept (id INT)")
    sixfold.run_ok("mysql", "create", "spare", "--replicas", "1")
    assert spare.run("SHOW TABLES", port=spare.wait_until_synced()["b"]["port"]) == [("kept",)]
    sixfold.run_ok("mysql", "promote", "spare", "--server", "b")
    sixfold.run_ok("mysql", "create", "spare", "--replicas", "0", "--buffer-pool-mb", "64")
    assert (list(spare.wait_until_synced()), spare.run("SELECT @@innodb_buffer_pool_size >> 20")) == (["a"], [(64,)])
    assert "expected a server to be a running replica" in sixfold.run_failing("mysql", "promote", "spare", code=1)
    assert "three free ports" in sixfold.run_failing(
        "mysql", "create", "other", "--port", str(spare.access["port"]), code=2
    )
    sixfold.run_ok("mysql", "delete", "spare", "--yes")
    assert "spare" not in sixfold.run_ok("status") + sixfold.run_ok("mysql", "list")
    assert databases.up(sixfold, "spare", "--replicas", "0").run("SHOW TABLES") == []
    sixfold.run_ok("mysql", "delete", "spare", "--yes")


@pytest.mark.parametrize("bus", ["embedded", pytest.param("kafka", marks=pytest.mark.kafka)])
@pytest.mark.long
@pytest.mark.integrity
def test_a_database_returns_with_the_system_after_the_death_of_all_its_processes(
    bus: str, mariadb: debian.Programs, tmp_path: Path
) -> None:
    with contextlib.ExitStack() as stack:
        url = f"kafka://{stack.enter_context(brokers.local())}" if bus == "kafka" else "embedded:"
        sixfold = stack.enter_context(databases.system(tmp_path, "--bus", url))
        shop = databases.up(sixfold, "shop")
        with writing(shop) as wait_for_commits:
            os.kill(shop.servers()[sixfold.json("mysql", "status")["primary"]]["pid"], signal.SIGKILL)
            wait_for_commits()
            os.kill((status := sixfold.json("status"))["pid"], signal.SIGKILL)
            for process in status["processes"]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process["pid"], signal.SIGKILL)
            start_detached(sixfold, *databases.UP_OPTIONS, "--bus", url)
