"""Comparisons between two real MariaDB servers, without a volume: one replicates directly from the other."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import json
import random
import shutil
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.models.mysql import statements as generator
from tests.models.mysql import variables
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.comparison import catalog
from sixfold_functions.mysql.comparison import primary as comparison
from sixfold_functions.mysql.comparison.ddl import DdlHistory
from sixfold_functions.mysql.election import DIFFERENT, PENDING, VERIFIED
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import ApplyError, DivergedError, PositionError, SqlError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.replication.binlog import START, Gtid
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.integrity]
KEYS = Keys(bytes(32))
DUMP_NON_BLOCK = 1
OPTIONS = ["--innodb-buffer-pool-size=32M", "--innodb-log-file-size=8M"]

COMPARE = "-- the statements before this one are compared"
DIFFERING = {
    "random default": ["ALTER TABLE t ADD c DOUBLE DEFAULT (RAND() + @@global.server_id), FORCE"],
    "instant column": ["SET @x = 5", "ALTER TABLE t ADD c INT DEFAULT (@x)", "ALTER TABLE t ALTER c DROP DEFAULT"],
    "same definition": ["SET @x = 5", "ALTER TABLE t DROP n, ADD n INT DEFAULT (@x)", "ALTER TABLE t ALTER n SET DEFAULT NULL"],
    "renamed": ["ALTER TABLE t ADD c UUID DEFAULT UUID()", "RENAME TABLE t TO `ü-``x`"],
    "last digit": ["SET @x = 1e-7", "ALTER TABLE t ADD c FLOAT DEFAULT (1 + IFNULL(@x, 0))"],
    "stored column": ["SET div_precision_increment = 9", "ALTER TABLE t ADD c DOUBLE AS (CONCAT(n / 7)) STORED"],
    "history": [
        "ALTER TABLE t ADD SYSTEM VERSIONING",
        "DELETE FROM t",
        "SET @x = 5, system_versioning_alter_history = KEEP",
        "ALTER TABLE t ADD c INT DEFAULT (@x)",
    ],
    "character set": ["SET old_mode = ''", "CREATE TABLE u (c TEXT CHARSET utf8)"],
    "copied character set": ["SET old_mode = ''", "CREATE TABLE u (c TEXT) CHARSET 'utf8'", "CREATE TABLE w LIKE u", "DROP TABLE u"],
    "schema's character set": ["SET old_mode = ''", "ALTER DATABASE shop CHARSET utf8"],
    "quoted variable": ["SET @x = 5", "ALTER TABLE t ADD c INT DEFAULT @'x'"],
    "quoted function": ["ALTER TABLE t ADD c UUID DEFAULT `uuid`()"],
    "default in another clause": ["ALTER TABLE t ADD c UUID, ALTER c SET DEFAULT UUID()"],
    "swapped": ["CREATE TABLE u LIKE t", "ALTER TABLE t ADD c UUID DEFAULT UUID()", "RENAME TABLE t TO w, u TO t, w TO u"],
    "renamed by ALTER": ["ALTER TABLE t ADD c UUID DEFAULT UUID()", "ALTER TABLE t RENAME AS u", "CREATE TABLE t (n INT)"],
    "exchanged": [
        "ALTER TABLE t ADD c UUID DEFAULT UUID()",
        "CREATE TABLE u (id INT PRIMARY KEY, n INT, c UUID DEFAULT UUID()) PARTITION BY HASH (id) PARTITIONS 1",
        "ALTER TABLE u EXCHANGE PARTITION p0 WITH TABLE t",
    ],
    "latin1 name": ["SET NAMES latin1", "RENAME TABLE t TO `ü`", "ALTER TABLE `ü` ADD c UUID DEFAULT UUID()"],
    "latin1 default": ["SET NAMES latin1", "CREATE TABLE u (c TEXT DEFAULT 'ü') SELECT 1 AS n"],
    "dialect": ["SET sql_mode = NO_FIELD_OPTIONS", "CREATE TABLE u (id SERIAL) SELECT 1 AS n"],
    "brackets": ["RENAME TABLE t TO `a b`", "SET sql_mode = MSSQL", "ALTER TABLE [a b] ADD c UUID DEFAULT UUID()"],
    "rebuilt stored column": [
        "ALTER TABLE t ADD c DOUBLE AS (CONCAT(n / 7)) STORED",
        COMPARE,
        "SET div_precision_increment = 9",
        "ALTER TABLE t FORCE, ALGORITHM=COPY",
    ],
    "stopwords": ["SET innodb_ft_enable_stopword = 0", "CREATE TABLE u (c TEXT, FULLTEXT (c))"],
    "stopwords of partitions": [
        "SET innodb_ft_enable_stopword = 0",
        "CREATE TABLE u (n INT, c TEXT, FULLTEXT (c)) PARTITION BY HASH (n) PARTITIONS 2",
    ],
    "transaction ids": [
        ("CREATE TABLE u (c INT, s BIGINT UNSIGNED AS ROW START, e BIGINT UNSIGNED AS ROW END, "
        "PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING")
    ],
}  # fmt: skip
DIFFERING_UNSEEN = {
    "compression": ["SET innodb_compression_default = 1", "CREATE TABLE u (c INT)"],
    "temporary table": ["CREATE TABLE u (n INT)", "CREATE TEMPORARY TABLE u (n INT)", "RENAME TABLE u TO w, t TO x"],
}
"""The log does not show these risks. Only the comparison of all definitions finds the difference."""
COMPUTES_NOTHING = [
    "CREATE TABLE u (id INT PRIMARY KEY, n INT REFERENCES t (id))",
    "ALTER TABLE u ADD c UUID DEFAULT UUID(), MODIFY n INT NOT NULL",
    "CREATE TABLE copy SELECT id, RAND() AS r FROM t",
    "CREATE TABLE staging LIKE t",
    "TRUNCATE staging",
    "INSERT INTO staging SELECT * FROM t",
    "RENAME TABLE copy TO old, staging TO copy, old TO staging",
    "DROP TABLE staging",
    "CREATE UNIQUE INDEX i ON t (n)",
    "DROP INDEX i ON t",
    ("ALTER TABLE t ADD a INT NOT NULL DEFAULT -1, ADD COLUMN b VARCHAR(9) DEFAULT 'x' COMMENT 'AS' AFTER id, "
    "ADD d DECIMAL(5, 2) DEFAULT 1.5, ADD e TIMESTAMP(3) DEFAULT CURRENT_TIMESTAMP(3), ADD f BIT DEFAULT b'1', ADD KEY (a)"),
    "ALTER TABLE t DROP d, RENAME COLUMN a TO z, ALTER b DROP DEFAULT, ADD CONSTRAINT k CHECK (id > 0)",
    "ALTER TABLE t FORCE, ALGORITHM=COPY",
    "/*!40000 ALTER TABLE `t` DISABLE KEYS */",
    "OPTIMIZE TABLE t, copy",
    "ANALYZE TABLE t",
    "CREATE OR REPLACE VIEW v AS SELECT RAND() FROM t",
    "CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW SET NEW.n = RAND()",
    "CREATE FUNCTION f() RETURNS INT RETURN 1",
    "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO DO 1",
    "CREATE SEQUENCE s",
    "CREATE USER ann",
    "GRANT SELECT ON shop.* TO ann",
]  # fmt: skip
HARMLESS = [
    ("CREATE TABLE `a-ä` (k VARCHAR(9) COLLATE utf8mb4_bin, d DATETIME(6), u UUID, e ENUM('z', 'a'), f FLOAT, g POINT, "
    "b BIT(9), i INET6, j JSON, s TIMESTAMP DEFAULT '2020-01-01', v DOUBLE AS (RAND()), x TEXT CHARSET utf16 INVISIBLE, "
    "body TEXT, FULLTEXT (body), PRIMARY KEY (k, d, u, e), CHECK (f > 0))"),
    ("INSERT INTO `a-ä` (k, d, u, e, f, g, b, i, j, x) SELECT CHAR(65 + seq % 40 USING ascii), NOW(6) + INTERVAL seq % 3 "
    "SECOND, UUID(), 1 + seq % 2, seq / 3, POINT(seq, 1), seq, '::1', '[]', 'é' FROM seq_1_to_300"),
    "CREATE TABLE `A-ä` (n INT PRIMARY KEY REFERENCES t (id)) SELECT id AS n FROM t",
    "CREATE TABLE parts (n INT, PRIMARY KEY (n DESC)) PARTITION BY HASH (n) PARTITIONS 3 SELECT seq AS n FROM seq_1_to_99",
    "CREATE TABLE texts (n INT, c TEXT, FULLTEXT (c)) PARTITION BY HASH (n) PARTITIONS 2",
    "CREATE TABLE keyless WITH SYSTEM VERSIONING SELECT 1 AS n FROM seq_1_to_3",
    "UPDATE keyless SET n = 2 LIMIT 1",
    "ALTER TABLE t ADD at DATETIME(6) DEFAULT NOW(6), ADD INDEX (n)",
    "CREATE VIEW v AS SELECT n / 3 FROM t",
    "CREATE VIEW broken AS SELECT at FROM t",
    "ALTER TABLE t RENAME COLUMN at TO since",
    "CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW SET NEW.n = 1",
    "CREATE PROCEDURE p(n INT) SELECT n",
    "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO DO 1",
    "CREATE SEQUENCE s",
    "SELECT NEXTVAL(s)",
]  # fmt: skip


@dataclasses.dataclass
class Triggers:
    """Takes the place of the server's reports."""

    sequence: int = 0
    requested_ms: int = 0
    compared_ms: int = 0
    compared_sequence: int = 0
    is_pending: bool = True
    is_urgent: bool = False

    def report(self, **fields: int) -> None:
        self.is_pending &= "compared_sequence" not in fields
        self.compared_sequence = fields.get("compared_sequence", self.compared_sequence)
        self.compared_ms = fields.get("compared_ms", self.compared_ms)


@dataclasses.dataclass
class Pair:
    primary: Engine
    replica: Engine
    primary_ddl: DdlHistory = dataclasses.field(default_factory=DdlHistory)
    replica_ddl: DdlHistory = dataclasses.field(default_factory=DdlHistory)
    _read_until: Gtid = START

    async def read_binlog(self) -> None:
        """Takes the place of the recorder and the binlog server, which give each event to a history."""
        with contextlib.closing(await self.primary.connect()) as stream:
            await stream.execute(
                "SET @master_binlog_checksum='CRC32', @mariadb_slave_capability=4, "
                f"@slave_connect_state='{self._read_until}'"
            )
            stream.send(struct.pack("<BIHI", protocol.COM_BINLOG_DUMP, 4, DUMP_NON_BLOCK, 1), first=True)
            while (packet := await stream.read_packet())[0] != protocol.EOF:
                event = packet[1:]
                if event[4] == binlog.GTID:
                    self._read_until = binlog.parse_gtid_event(event)
                self.primary_ddl.add(event)
                self.replica_ddl.add(event)

    async def promote(self) -> None:
        await self.primary.prepare_comparisons("a", self._read_until, self.primary_ddl, is_verified=True)

    async def read_running_verdict(self) -> str:
        """The verdict of a replica that has seen the statements."""
        await self.wait_for_replica()
        await self.read_binlog()
        return (await self.replica.read_verification(ddl=self.replica_ddl)).verdict

    async def run(self, *statements: str) -> None:
        with contextlib.closing(await self.connect()) as session:
            await session.execute(*statements)

    async def connect(self) -> protocol.Connection:
        session = await self.primary.connect()
        await session.execute("USE shop")
        return session

    @contextlib.asynccontextmanager
    async def comparing(self, triggers: Triggers) -> AsyncIterator[None]:
        await self.read_binlog()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self.primary.compare(triggers))
            yield
            task.cancel()

    async def compare(self, requested_ms: int = 0) -> None:
        async with self.comparing(triggers := Triggers(requested_ms=requested_ms)):
            await eventually(
                lambda: not triggers.is_pending and triggers.compared_ms >= requested_ms, "the comparison has ended", 60
            )

    async def wait_for_replica(self) -> None:
        last = await self.primary.read_gtid()

        async def has_applied() -> bool:
            await self.replica.read_verification(cached=True)
            return (await self.replica.read_applied_gtid()).sequence >= last.sequence

        await eventually(has_applied, "the replica has applied everything", 60)

    async def read_verdict(self) -> str:
        """The verdict in the replica's files, when it has applied everything."""
        await self.wait_for_replica()
        verification = await self.replica.read_verification()
        assert await self.replica.read_verification(cached=True) == verification
        return verification.verdict

    async def reset(self) -> None:
        """Makes both servers equal and verified, with one small table."""
        await self.primary.admin.execute(
            "CREATE OR REPLACE DATABASE shop",
            "CREATE TABLE shop.t (id INT PRIMARY KEY, n INT) SELECT seq AS id, seq AS n FROM shop.seq_1_to_50",
            "TRUNCATE sixfold.comparisons",
        )
        await self.compare()
        assert await self.read_verdict() == VERIFIED


@pytest.fixture(scope="module")
def empty_files(mariadb: debian.Programs, tmp_path_factory: pytest.TempPathFactory) -> Path:
    engine = Engine(mariadb, tmp_path_factory.mktemp("empty"), KEYS, clocks.SystemClock())
    with engine.replace_data_dir() as data:
        asyncio.run(engine.install(data))
    return engine.data


@pytest.fixture
async def pair(
    mariadb: debian.Programs, empty_files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Pair]:
    monkeypatch.setattr(comparison, "CHUNK_ROWS", 16)
    primary, replica = (Engine(mariadb, tmp_path / name, KEYS, clocks.SystemClock()) for name in "ab")
    try:
        for engine in (primary, replica):
            with engine.replace_data_dir() as data:
                shutil.copytree(empty_files, data, dirs_exist_ok=True)
        await asyncio.gather(
            primary.start(host="127.0.0.1", options=OPTIONS),
            replica.start(options=[*OPTIONS, "--default-time-zone=+03:00"]),
        )
        await primary.bootstrap("shop")
        servers = Pair(primary, replica)
        await servers.promote()
        await primary.commit_promotion("a")
        await primary.admin.execute("GRANT REPLICATION SLAVE ON *.* TO copier IDENTIFIED BY 'secret'")
        await replica.replicate(("127.0.0.1", primary.port), "copier", "secret")
        await servers.reset()
        yield servers
    finally:
        await asyncio.gather(primary.kill(), replica.kill())


async def test_replica_is_pending_after_ddl_and_then_verified_or_different(pair: Pair) -> None:
    await pair.run(*HARMLESS)
    assert await pair.read_verdict() == PENDING
    assert (await pair.primary.read_verification("a")).verdict == VERIFIED, "the last primary is right"
    await pair.compare()
    assert await pair.read_verdict() == VERIFIED, await pair.replica.read_verification()

    await pair.reset()
    with contextlib.closing(await pair.connect()) as first:
        await pair.run("CREATE TABLE people (name TEXT)")
        await first.execute("BEGIN", "INSERT INTO people VALUES ('ann')")
        await pair.run("INSERT INTO people VALUES ('bob')")
        await first.execute("COMMIT", "ALTER TABLE people ADD id INT AUTO_INCREMENT PRIMARY KEY")
    await pair.compare()
    assert await pair.read_verdict() == DIFFERENT
    assert (await pair.replica.read_verification()).differences == ("shop.people",)


@pytest.mark.long
async def test_each_kind_of_difference_is_found(pair: Pair) -> None:
    verdicts = {}
    for name, statements in DIFFERING.items():
        for is_comparison, group in itertools.groupby(statements, lambda statement: statement == COMPARE):
            await (pair.compare() if is_comparison else pair.run(*group))
        before = await pair.read_verdict(), await pair.read_running_verdict()
        await pair.compare()
        verdicts[name] = before, await pair.read_verdict()
        await pair.reset()
    assert verdicts == dict.fromkeys(DIFFERING, ((PENDING, PENDING), DIFFERENT))

    for name, statements in DIFFERING_UNSEEN.items():
        await pair.run(*statements)
        await pair.compare()
        assert await pair.read_verdict() == DIFFERENT, name
        await pair.reset()


async def test_dml_that_is_logged_as_a_statement_is_compared(pair: Pair) -> None:
    """MariaDB 10.11.19 logs a statement that changes no row but adds a history partition as text, also with `binlog_format=ROW`."""
    await pair.run(
        "CREATE TABLE u (c UUID) WITH SYSTEM VERSIONING PARTITION BY SYSTEM_TIME LIMIT 1 AUTO",
        "INSERT INTO u VALUES (UUID())",
    )
    await pair.compare()
    await pair.run("SET @x = 1", "UPDATE u SET c = UUID()", "UPDATE u SET c = UUID() WHERE @x IS NULL")
    assert await pair.read_running_verdict() == PENDING
    await pair.compare()
    assert await pair.read_verdict() == DIFFERENT


async def test_replica_stays_verified_after_ddl_that_computes_nothing_and_no_row_is_read(pair: Pair) -> None:
    for statement in COMPUTES_NOTHING:
        await pair.run(statement)
        assert await pair.read_running_verdict() == VERIFIED, statement
    for table in ("t", "copy"):
        checksum = f"CHECKSUM TABLE shop.{table}"
        assert await pair.replica.admin.query(checksum) == await pair.primary.admin.query(checksum)
    await pair.replica.admin.execute("SET STATEMENT sql_log_bin=0 FOR DELETE FROM shop.copy")
    await pair.compare()
    assert await pair.read_verdict() == VERIFIED, "a comparison of rows would have found the deletion"


def draw_ddl(rng: random.Random) -> tuple[list[str], list[str]]:
    """Returns statements that fill the table `u`, and DDL on it with unusual session variables. Some of them fail."""

    def fill(template: str) -> str:
        choices = {"column": generator._COLUMNS, "computed": generator._COMPUTED_COLUMNS, "key": generator._KEYS}
        values = {name: rng.choice(options) for name, options in choices.items()}
        return template.format(**values, options=rng.choice(generator._OPTIONS), c="c", new="d")

    create = fill("CREATE TABLE u (n INT, v VARCHAR(60), c {column}{key}) {options}")
    rows = "INSERT INTO u (n, v) VALUES (0, 'größe '), (40, NULL), (NULL, '12.50'), (7, '')"
    names = rng.sample(sorted(variables.SEMANTIC.keys() - {"innodb_compression_default", "skip_replication"}), 8)
    settings = [f"SET {name} = {rng.choice(variables.SEMANTIC[name])}" for name in (*names, "sql_mode")]
    ddl = rng.choice(
        [
            *[f"ALTER TABLE u {rng.choice(generator._ALGORITHMS)}{rng.choice(generator._ALTERATIONS)}"] * 6,
            f"ALTER TABLE u {rng.choice(generator._PARTITION_CHANGES)}",
            "CREATE TABLE d (n INT, c {column}{key}) {options}",
            "CREATE TABLE d (e {column}) SELECT * FROM u",
            rng.choice(["OPTIMIZE TABLE u", "TRUNCATE u", "CREATE TABLE d LIKE u"]),
        ]
    )
    return [create, rows, "DELETE FROM u WHERE n = 7"], [*settings, fill(ddl)]


async def read_contents(server: Engine) -> list[object]:
    contents: list[object] = []
    for table in await catalog.read_tables(server.admin):
        rows = f"{table.quoted_name} FOR SYSTEM_TIME ALL" if table.has_history else table.quoted_name
        checksums = f"SELECT {table.definition_checksum}, {catalog.build_checksum(table.values)} FROM {rows}"
        contents.append((table.name, await server.admin.values(f"SET STATEMENT {catalog.SESSION} FOR {checksums}")))
    return sorted(contents, key=repr)


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_a_replica_that_is_verified_without_a_comparison_equals_the_primary(pair: Pair) -> None:
    async def run(statements: list[str]) -> None:
        with contextlib.closing(await pair.connect()) as session:
            for statement in statements:
                with contextlib.suppress(SqlError):
                    await session.execute(statement)

    verified = 0
    wrong = []
    for seed in range(400):
        setup, ddl = draw_ddl(random.Random(seed))
        await run(["DROP TABLE IF EXISTS u, d", *setup])
        await pair.read_binlog()
        pair.replica_ddl.mark_compared((await pair.primary.read_gtid()).sequence)
        await run(ddl)
        try:
            verdict = await pair.read_running_verdict()
        except ApplyError:  # a real replica would be re-created
            skip = f"SET GLOBAL gtid_slave_pos='{await pair.primary.read_gtid()}'"
            await pair.replica.admin.execute("STOP SLAVE", skip, "START SLAVE")
            continue
        if verdict == VERIFIED:
            verified += 1
            if await read_contents(pair.primary) != await read_contents(pair.replica):
                wrong.append((setup, ddl))
    assert (wrong, verified > 200) == ([], True)


@pytest.mark.parametrize(("default", "expected"), [("(id + 1)", VERIFIED), ("UUID()", DIFFERENT)])
async def test_open_transaction_and_long_statement_do_not_delay_the_verdict(
    pair: Pair, default: str, expected: str
) -> None:
    async def has_verdict() -> bool:
        return await pair.read_running_verdict() != PENDING

    await pair.run(f"ALTER TABLE t ADD c TEXT DEFAULT {default}", "CREATE TABLE new (n INT)")
    assert await pair.read_running_verdict() == PENDING
    with contextlib.closing(await pair.connect()) as writer, contextlib.closing(await pair.connect()) as migration:
        await writer.execute("DO GET_LOCK('step', 0)", "BEGIN", "UPDATE t SET n = 0", "INSERT INTO new VALUES (1)")
        step = asyncio.create_task(
            migration.execute("CREATE TABLE slow SELECT GET_LOCK('step', 600) AS n FROM seq_1_to_2")
        )
        waiting = "SELECT 1 FROM information_schema.processlist WHERE state = 'User lock'"
        await eventually(lambda: pair.primary.admin.query(waiting), "the long statement runs", 60)
        async with pair.comparing(Triggers()):
            await eventually(has_verdict, "the replica has a verdict", 60)
        assert await pair.read_running_verdict() == expected
        await writer.execute("ROLLBACK", "DO RELEASE_LOCK('step')")
        await step


@pytest.mark.long
async def test_full_comparison_finds_any_single_row_and_disturbs_no_writer(pair: Pair) -> None:
    await pair.run(*HARMLESS, "CREATE TABLE log (n INT)", "DROP TRIGGER g")
    requests = itertools.count(clocks.now_ms(clocks.SystemClock()) + 1)

    async def write(seed: int) -> None:
        with contextlib.closing(await pair.connect()) as session:
            for step in itertools.count(seed):
                await session.execute(
                    "BEGIN",
                    f"UPDATE t SET n = n + 1 WHERE id = {26 + step * 7 % 25}",
                    f"UPDATE t SET n = n - 1 WHERE id = {1 + step % 25}",
                    f"INSERT INTO log VALUES ({step})",
                    "DO SLEEP(0.01)",
                    "COMMIT",
                )

    async with asyncio.TaskGroup() as group:
        writers = [group.create_task(write(seed)) for seed in range(3)]
        await pair.compare(next(requests))
        for writer in writers:
            writer.cancel()
    assert await pair.read_verdict() == VERIFIED

    for key in (1, 16, 17, 50, 51):  # the edges of the chunks
        await pair.reset()
        await pair.replica.admin.execute(f"SET STATEMENT sql_log_bin=0 FOR REPLACE INTO shop.t VALUES ({key}, 0)")
        await pair.compare(clocks.now_ms(clocks.SystemClock()))
        assert await pair.read_verdict() == DIFFERENT, key


@pytest.mark.long
async def test_comparison_ends_although_some_row_is_always_locked(pair: Pair) -> None:
    async def write(key: int) -> None:
        with contextlib.closing(await pair.connect()) as session:
            update = f"UPDATE t SET n = n + 1 WHERE id = {key}"
            while True:
                await session.execute("BEGIN", "SELECT * FROM t", update, f"DO SLEEP({0.05 + key / 100})", "COMMIT")

    async with asyncio.TaskGroup() as group:  # a writer that gets an error fails the test
        writers = [group.create_task(write(key)) for key in range(1, 17)]
        await pair.compare(clocks.now_ms(clocks.SystemClock()) + 1)
        for writer in writers:
            writer.cancel()
    assert await pair.read_verdict() == VERIFIED


@pytest.mark.long
async def test_replica_does_not_skip_a_transaction_whose_gtid_it_has_used_itself(pair: Pair) -> None:
    await pair.run(
        "CREATE SEQUENCE s", "SELECT NEXTVAL(s)", "ALTER TABLE t ADD c INT DEFAULT NEXTVAL(s)", "UPDATE t SET n = n + 5"
    )
    with pytest.raises(DivergedError, match="replication stopped"):
        await pair.read_verdict()
    await pair.replica.stop()
    await pair.replica.start(options=OPTIONS)
    with pytest.raises(PositionError, match="binlog ends at"):
        await pair.replica.read_gtid()


@pytest.mark.long
async def test_replica_that_waits_for_a_prepared_transaction_rejects_the_log(pair: Pair) -> None:
    await pair.run(
        "CREATE TABLE keyless (n INT)", "XA START 'x'", "INSERT INTO keyless VALUES (1)", "XA END 'x'", "XA PREPARE 'x'"
    )
    await pair.run(
        "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
        "INSERT INTO keyless VALUES (2)",
        "UPDATE keyless SET n = 3 WHERE n = 2",
    )
    with pytest.raises(ApplyError, match="prepared XA"):
        await pair.read_verdict()


@pytest.mark.long
async def test_search_finds_a_new_row_after_a_crash(pair: Pair) -> None:
    await pair.run(
        "CREATE TABLE texts (v TEXT, FULLTEXT (v))", "INSERT INTO texts VALUES ('plum')", "DELETE FROM texts"
    )
    await pair.read_verdict()
    await pair.replica.kill()
    await pair.replica.start(options=OPTIONS)
    await pair.replica.admin.execute("INSERT INTO shop.texts VALUES ('apple')")
    assert await pair.replica.admin.query("SELECT v FROM shop.texts WHERE MATCH (v) AGAINST ('apple')")


async def test_comparison_that_blocks_ddl_gives_way_to_an_alter_table_that_has_locked_its_table(pair: Pair) -> None:
    """MariaDB cannot see this deadlock, because the comparison uses two connections. All writers would wait forever."""
    await pair.run("ALTER TABLE t ADD c INT DEFAULT (id + 1)")
    await pair.read_binlog()
    comparer = pair.primary._comparer
    assert comparer is not None

    async def wait_for_lock(statement: str) -> None:
        query = f"SELECT 1 FROM information_schema.processlist WHERE state LIKE 'Waiting for%lock' AND info LIKE '{statement}'"
        await eventually(lambda: pair.primary.admin.query(query), f"{statement} waits for a lock", 60)

    with contextlib.closing(await pair.connect()) as first, contextlib.closing(await pair.connect()) as second:
        await first.execute("BEGIN", "SELECT * FROM t")
        async with asyncio.timeout(HANG_TIMEOUT_S), comparer._open_session() as session, asyncio.TaskGroup() as group:
            # The ALTER locks the table at its start and at its end. The second reader gets in between.
            group.create_task(pair.run("ALTER TABLE t FORCE, ALGORITHM=INPLACE"))
            await wait_for_lock("ALTER%")
            reading = group.create_task(second.execute("BEGIN", "SELECT * FROM t"))
            await wait_for_lock("SELECT%")
            await first.execute("COMMIT")
            await reading
            await wait_for_lock("ALTER%")
            group.create_task(comparer._finish(session, Triggers(), blocking_s=comparison.DELAY_S_MAX))
            await wait_for_lock("%@upper0%")
            await second.execute("COMMIT")
    await pair.compare()
    assert await pair.read_verdict() == VERIFIED


@pytest.mark.long
async def test_comparison_ends_although_ddl_never_pauses(pair: Pair) -> None:
    async def truncate() -> None:
        with contextlib.closing(await pair.connect()) as session:
            while True:
                await session.execute("TRUNCATE staging", "INSERT INTO staging VALUES (RAND() * 1000)")

    await pair.run("CREATE TABLE staging (n INT PRIMARY KEY)", "ALTER TABLE t ADD c UUID DEFAULT UUID()")
    async with asyncio.TaskGroup() as group:
        truncating = group.create_task(truncate())
        await pair.compare()
        truncating.cancel()
    assert await pair.read_verdict() == DIFFERENT
    assert (await pair.replica.read_verification()).differences == ("shop.t",)


@pytest.mark.long
async def test_only_a_requested_comparison_reads_a_large_table_without_key(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pair.run("CREATE TABLE keyless SELECT id FROM t")
    await pair.compare()
    assert await pair.read_verdict() == VERIFIED
    await pair.replica.admin.execute("SET STATEMENT sql_log_bin=0 FOR INSERT INTO shop.keyless VALUES (0)")
    await pair.run("UPDATE sixfold.verification SET compared_ms = 1")
    monkeypatch.setattr(comparison, "KEYLESS_ROWS_MAX", 10)
    async with pair.comparing(triggers := Triggers()):
        await eventually(lambda: triggers.compared_ms > 1, "the comparison has ended", 60)
    assert await pair.read_verdict() == VERIFIED
    await pair.compare(triggers.compared_ms + 1)
    assert await pair.read_verdict() == DIFFERENT


@pytest.mark.long
async def test_after_a_restart_a_gap_does_not_reach_back_to_earlier_ddl(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comparison, "CHECKPOINT_S", 0)
    async with pair.comparing(triggers := Triggers()):
        await eventually(lambda: not triggers.is_pending, "the comparison has ended", 60)
        triggers.sequence = 1000  # commits without DDL
        # A slow disk delays the checkpoint, also with CHECKPOINT_S = 0.
        await eventually(
            lambda: json.loads(pair.primary._checkpoint.read_text())["sequence"] == 1000,
            "the checkpoint is written",
            60,
        )
    await pair.run("ALTER TABLE t ADD c UUID DEFAULT UUID()")
    await pair.read_binlog()
    pair.primary_ddl = DdlHistory()
    await pair.promote()
    await pair.compare()
    assert await pair.read_verdict() == DIFFERENT
    assert (await pair.replica.read_verification()).good == 1000
