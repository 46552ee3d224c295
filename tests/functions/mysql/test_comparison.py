"""Comparisons between two real MariaDB servers, without a volume: one replicates directly from the other."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold_functions import debian
from sixfold_functions.mysql.comparison import primary as comparison
from sixfold_functions.mysql.election import DIFFERENT, PENDING, VERIFIED
from sixfold_functions.mysql.engine import Engine
from sixfold_functions.mysql.errors import ApplyError, DivergedError, PositionError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.mysql.replication.binlog import START

pytestmark = [pytest.mark.slow, pytest.mark.integrity]
KEYS = Keys(bytes(32))
OPTIONS = ["--innodb-buffer-pool-size=32M", "--innodb-log-file-size=8M"]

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
    "compression": ["SET innodb_compression_default = 1", "CREATE TABLE u (c INT)"],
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
    """Takes the place of the recorder, which notices DDL, and of the server's reports."""

    sequence: int = 0
    requested_ms: int = 0
    compared_ms: int = 0
    compared_sequence: int = 0
    is_pending: bool = True
    is_urgent: bool = False

    def pop_first_ddl(self) -> int:
        return 0

    def report(self, **fields: int) -> None:
        self.is_pending &= "compared_sequence" not in fields
        self.compared_sequence = fields.get("compared_sequence", self.compared_sequence)
        self.compared_ms = fields.get("compared_ms", self.compared_ms)


@dataclasses.dataclass
class Pair:
    primary: Engine
    replica: Engine

    async def run(self, *statements: str) -> None:
        with contextlib.closing(await self.connect()) as session:
            await session.execute(*statements)

    async def connect(self) -> protocol.Connection:
        session = await self.primary.connect()
        await session.execute("USE shop")
        return session

    @contextlib.asynccontextmanager
    async def comparing(self, triggers: Triggers) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self.primary.compare(triggers))
            yield
            task.cancel()

    async def compare(self, requested_ms: int = 0) -> None:
        async with self.comparing(triggers := Triggers(requested_ms=requested_ms)):
            await eventually(
                lambda: not triggers.is_pending and triggers.compared_ms >= requested_ms, "the comparison has ended", 60
            )

    async def read_verdict(self) -> str:
        """The replica's verdict, when it has applied everything."""
        last = await self.primary.read_gtid()

        async def has_applied() -> bool:
            await self.replica.read_verification(cached=True)
            return (await self.replica.read_applied_gtid()).sequence >= last.sequence

        await eventually(has_applied, "the replica has applied everything", 60)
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
        await primary.prepare_comparisons("a", START, is_verified=True)
        await primary.commit_promotion("a")
        await primary.admin.execute("GRANT REPLICATION SLAVE ON *.* TO copier IDENTIFIED BY 'secret'")
        await replica.replicate(("127.0.0.1", primary.port), "copier", "secret")
        servers = Pair(primary, replica)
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
        await pair.run(*statements)
        before = await pair.read_verdict()
        await pair.compare()
        verdicts[name] = before, await pair.read_verdict()
        await pair.reset()
    assert verdicts == dict.fromkeys(DIFFERING, (PENDING, DIFFERENT))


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
    await pair.primary.prepare_comparisons("a", START, is_verified=True)
    await pair.compare()
    assert await pair.read_verdict() == DIFFERENT
    assert (await pair.replica.read_verification()).good == 1000
