"""Row events of a real MariaDB, read with Confluent's deserializer and by a real function."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import datetime
import io
import ipaddress
import json
import re
import struct
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import fastavro
import httpx
import pymysql
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database
from tests.framework.cli import commands
from tests.framework.cli.commands import Sixfold
from tests.support.pages import ROOT, Page
from tests.support.tree import run_detached
from tests.support.waiting import eventually_sync

from sixfold import bus
from sixfold.bus import reader
from sixfold.files import system_file
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.mysql import DatabaseRowRejected
from sixfold_functions.mysql.replication import columns
from sixfold_functions.mysql.replication.binlog import parse_gtid
from sixfold_functions.shared.programs import debian

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
UUID = "123e4567-e89b-12d3-a456-426614174000"
HOUR = 3600 * 10**6
TYPES: list[tuple[str, str, Any]] = [
    *(
        case
        for name, bits in {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32}.items()
        for case in (
            (name, f"-{2 ** (bits - 1)}", -(2 ** (bits - 1))),
            (f"{name} unsigned", f"{2**bits - 1}", 2**bits - 1),
        )
    ),
    ("bigint", f"-{2**63}", -(2**63)),
    ("year", "2155", 2155),
    ("year", "0", 0),
    ("bit(1)", "1", 1),
    ("bit(63)", f"{2**63 - 2}", 2**63 - 2),
    ("int(8) zerofill", "42", 42),
    ("boolean", "true", 1),
    ("decimal(65,30)", f"-{'9' * 35}.{'0' * 29}1", f"-{'9' * 35}.{'0' * 29}1"),
    ("decimal(10,2) zerofill", "0.5", "0.50"),
    ("decimal(18,0)", "-1000000000", "-1000000000"),
    ("decimal(4,4)", "-0.0001", "-0.0001"),
    ("float", "0.1", struct.unpack("f", struct.pack("f", 0.1))[0]),
    ("double", "-1.7976931348623157e308", -1.7976931348623157e308),
    ("date", "'1000-01-01'", datetime.date(1000, 1, 1)),
    ("date", "'0000-00-00'", None),
    ("datetime", "'9999-12-31 23:59:59'", datetime.datetime.fromisoformat("9999-12-31 23:59:59")),
    *(
        (f"datetime({n})", f"'{text}'", datetime.datetime.fromisoformat(text))
        for n in range(1, 7)
        for text in [f"1969-07-20 20:17:40.{'123456'[:n]}"]
    ),
    ("datetime", "'0000-00-00 00:00:00'", None),
    ("timestamp(3) null", "'2026-01-02 05:04:05.678'", datetime.datetime.fromisoformat("2026-01-02 03:04:05.678Z")),
    ("timestamp null", "'0000-00-00 00:00:00'", None),
    ("time", "'-00:00:01'", -(10**6)),
    ("time", "'838:59:59'", 839 * HOUR - 10**6),
    *((f"time({n})", "'-00:00:01.2'", -1_200_000) for n in range(1, 7)),
    ("char(5)", "'a  '", "a"),
    ("char(255)", "'😀'", "😀"),
    ("varchar(5)", "'a  '", "a  "),
    ("varchar(300) collate utf8mb4_uca1400_ai_ci", "'ß'", "ß"),
    ("varchar(5) collate utf8mb4_nopad_bin", "''", ""),
    ("varchar(5) charset latin1", "x'80fc81'", "€ü\x81"),
    ("text charset cp1251", "'Да'", "Да"),
    ("tinytext charset sjis", "'日本'", "日本"),
    *((f"varchar(5) charset {name}", "'aü'", "aü") for name in ("ucs2", "utf16", "utf16le", "utf32")),
    ("varchar(500) compressed", "repeat('ab', 200)", "ab" * 200),
    ("mediumtext compressed", "'short'", "short"),
    ("json", """'{"a": [1]}'""", '{"a": [1]}'),
    ("binary(4)", "x'0100'", b"\1\0\0\0"),
    ("varbinary(4)", "x'ff00'", b"\xff\0"),
    ("longblob", "x'00fe'", b"\0\xfe"),
    ("point", "point(1, 2)", struct.pack("<IBIdd", 0, 1, 1, 1, 2)),
    ("uuid", f"'{UUID}'", uuid.UUID(UUID).bytes),
    ("inet6", "'2001:db8::'", ipaddress.ip_address("2001:db8::").packed),
    ("inet4", "'10.0.0.0'", b"\n\0\0\0"),
    ("enum('a', 'ü') charset latin1", "'ü'", "ü"),
    ("enum('it''s', 'a,(b)')", "'a,(b)'", "a,(b)"),
    ("set('a', 'b', 'ü')", "'ü,a'", ["a", "ü"]),
    ("set('a')", "''", []),
    ("int as (1 + 1) virtual", "default", 2),
    ("int invisible", "7", 7),
    ("text unique", "'hashed'", "hashed"),
]
"""A column's definition, a value in SQL, and that value in an event."""


class RowEvent(NamedTuple):
    id: str
    key: Any
    value: Any

    @property
    def summary(self) -> tuple[Any, ...]:
        if self.value is None:
            return ("tombstone", *self.key.values())
        rows = (self.value[image] for image in ("before", "after"))
        return (self.value["op"], *(tuple(row.values()) for row in rows if row))


@pytest.fixture(scope="module")
def sixfold(mariadb: debian.Programs, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sixfold]:
    class WithRegistry(Sixfold):
        @property
        def environment(self) -> dict[str, str]:
            return {**super().environment, "SIXFOLD_REGISTRY_URL": "embedded:"}

    running = WithRegistry(tmp_path_factory.mktemp("rows") / "data")
    with run_detached(running, *databases.UP_OPTIONS):  # with `--only mysql`, which must add the registry
        yield running


def get_registry_login(sixfold: Sixfold) -> tuple[str, str]:
    """The registry's URL and password."""
    system = system_file.read(sixfold.data_dir)
    assert system is not None
    return f"{system.gateway_url}/registry", (sixfold.data_dir / "credentials/bootstrap.token").read_text().strip()


def get_table_status(shop: Database, table: str) -> dict[str, Any]:
    statuses: list[dict[str, Any]] = shop.sixfold.json("mysql", "rows", "list")
    return next(status for status in statuses if status["table"] == f"shop.{table}")


def read_records(sixfold: Sixfold, topic: str) -> list[bus.Record]:
    async def read() -> list[bus.Record]:
        partition = bus.TopicPartition(topic, 0)
        async with (
            bus.open_bus("embedded:", data_dir=sixfold.data_dir) as embedded_bus,
            embedded_bus.assign([partition]) as consumer,
        ):
            ends = await reader.end_offsets(embedded_bus, [partition])
            return [record async for records in reader.read_to_end(consumer, ends) for record in records]

    return asyncio.run(read())


def events(shop: Database, table: str) -> list[RowEvent]:
    """Waits until everything that is committed is published. Returns the table's events."""

    def has_published() -> bool:  # a comparison of the servers can commit later
        status = get_table_status(shop, table)
        return status["state"] == "streaming" and parse_gtid(status["gtid"]).sequence >= parse_gtid(last).sequence

    ((last,),) = shop.run("SELECT @@gtid_binlog_pos")
    eventually_sync(has_published, table)
    url, password = get_registry_login(shop.sixfold)
    topic = f"shop.{table}"
    with SchemaRegistryClient({"url": url, "basic.auth.user.info": f"operator:{password}"}) as registry:
        read = AvroDeserializer(registry)
        key, value = (SerializationContext(topic, part) for part in (MessageField.KEY, MessageField.VALUE))
        return [
            RowEvent((dict(record.headers)["ce_id"] or b"").decode(), read(record.key, key), read(record.value, value))
            for record in read_records(shop.sixfold, topic)
        ]


def summaries(shop: Database, table: str) -> list[tuple[Any, ...]]:
    return [event.summary for event in events(shop, table)]


def subscribe(shop: Database, table: str, definition: str = "(id INT PRIMARY KEY, n INT)", *args: str) -> Any:
    shop.run(f"CREATE TABLE IF NOT EXISTS {table} {definition}")
    return shop.sixfold.json("mysql", "rows", "add", table, *args)


def as_operator(shop: Database, statements: str) -> None:
    result = shop.sixfold.spawn("mysql", "shell", "--operator", "-e", f"USE shop; {statements}")
    assert result.returncode == 0, result.stderr


@pytest.mark.integrity
def test_the_documentation_leads_from_a_table_to_a_running_function(mariadb: debian.Programs, tmp_path: Path) -> None:
    """In a system without a registry; the other tests have one."""
    page = Page(ROOT / "docs/services/row-events.md")
    module = tmp_path / "orders_app.py"
    with databases.system(tmp_path) as sixfold:
        shop = databases.up(sixfold, "shop", "--replicas", "0")
        databases.shell(sixfold, "".join(block.text for block in page.blocks if block.kind == "bash"), tmp_path)
        assert all(line in module.read_text() for block in page.blocks if block.kind == "py" for line in block.lines)
        with commands.running(sixfold, "run", str(module), ready="cents=1250") as function:
            shop.run("ALTER TABLE orders ADD note TEXT FIRST, MODIFY cents BIGINT", "UPDATE orders SET cents=990")
            commands.read_until(function, "cents=990")
        with pytest.MonkeyPatch.context() as patch:
            environment = {**sixfold.environment, "SIXFOLD_REGISTRY_URL": "embedded:"}
            patch.setattr(Sixfold, "environment", environment)
            assert "add schema_registry to its --only" in sixfold.spawn("mysql", "rows", "add", "orders").stderr


@pytest.mark.integrity
def test_every_type_has_the_same_value_in_the_log_in_a_snapshot_and_in_the_class(
    shop: Database, tmp_path: Path
) -> None:
    names = ["straße", "from", "datetime", *(f"c{n}" for n in range(3, len(TYPES)))]
    definition = ", ".join(f"`{name}` {kind}" for name, (kind, _, _) in zip(names, TYPES, strict=True))
    module = tmp_path / "kinds_app.py"
    subscribe(shop, "kinds", f"({definition}, b INT, a VARCHAR(9), PRIMARY KEY (a(3), b))", "-o", str(module))
    values = ", ".join(value for _, value, _ in TYPES)
    insert = f"INSERT INTO kinds (`{'`, `'.join(names)}`, b, a) VALUES ({values}, 1, 'k')"
    shop.run("SET time_zone='+02:00'", insert, "DELETE FROM kinds", "INSERT INTO kinds SET b=2, a='k'")
    compressed = "SET GLOBAL log_bin_compress=1, GLOBAL log_bin_compress_min_len=10"
    as_operator(shop, f"{compressed}; SET NAMES utf8mb4, time_zone='+02:00'; TRUNCATE TABLE kinds; {insert}")
    as_operator(shop, "SET GLOBAL log_bin_compress=0")
    subscribe(shop, "kinds", "(id INT)", "--snapshot")
    created, deleted, _, nulls, truncated, unpacked, read = events(shop, "kinds")
    for row in (created.value["after"], deleted.value["before"], unpacked.value["after"], read.value["after"]):
        assert list(row) == ["stra_e", *names[1:], "b", "a"]
        assert [
            (kind, actual)
            for (kind, _, expected), actual in zip(TYPES, row.values(), strict=False)
            if actual != expected
        ] == []
    assert set(nulls.value["after"].values()) == {None, 2, "k"}
    assert (truncated.summary, read.value["op"]) == (("t",), "r")
    assert list(created.key.items()) == list(read.key.items()) == [("a", "k"), ("b", 1)]
    module.write_text(module.read_text().replace('ctx.log.info("row changed", row=row)', "print(row, flush=True)"))
    with commands.running(shop.sixfold, "run", str(module), ready="datetime.datetime(1969, 7, 20, 20, 17, 40, 123456)"):
        pass


def test_generate_function_finds_the_key_and_the_columns_in_the_registry(shop: Database) -> None:
    subscribe(shop, "sampled", "(id INT PRIMARY KEY, day DATE)")
    shop.run("INSERT INTO sampled VALUES (100000, '2026-03-01')", "DELETE FROM sampled")
    assert len(events(shop, "sampled")) == 3
    result = shop.sixfold.spawn("generate", "function", "shop.sampled", "--registry", "embedded:")
    assert 'key="id", rows=True):\n    id: int\n    day: datetime.date | None' in result.stdout, result.stderr


def test_collations_have_the_character_sets_that_mariadb_names(shop: Database) -> None:
    rows = shop.run("SELECT id, character_set_name FROM information_schema.collation_character_set_applicability")
    charsets = {collation: name for collation, name in rows if name in columns.CHARSETS}
    assert {collation: name for collation, name in charsets.items() if columns.get_charset(collation) != name} == {}


@pytest.mark.integrity
def test_only_committed_changes_become_events_in_their_order(shop: Database) -> None:
    subscribe(shop, "changes")
    keep_log = "CREATE OR REPLACE TEMPORARY TABLE scratch (n INT)"  # after it, MariaDB logs what it rolls back
    shop.run(
        *("INSERT INTO changes VALUES (1, 1), (2, 2)", "UPDATE changes SET n=5 WHERE id=1"),
        *("UPDATE changes SET id=3 WHERE id=2", "DELETE FROM changes WHERE id=1"),
        *("BEGIN", "INSERT INTO changes VALUES (4, 0)", keep_log, "ROLLBACK"),
        *("BEGIN", "INSERT INTO changes VALUES (5, 5)", "SAVEPOINT `a b`", "INSERT INTO changes VALUES (6, 0)"),
        *(keep_log, "ROLLBACK TO `A b`", "INSERT INTO changes VALUES (7, 7)", "COMMIT"),
        *("XA START 'x'", "INSERT INTO changes VALUES (8, 0)", "XA END 'x'", "XA PREPARE 'x'", "XA ROLLBACK 'x'"),
        *("XA START 'x'", "INSERT INTO changes VALUES (9, 9)", "XA END 'x'", "XA PREPARE 'x'", "XA COMMIT 'x'"),
        *("XA START 'x'", "INSERT INTO changes VALUES (10, 1)", "XA END 'x'", "XA COMMIT 'x' ONE PHASE"),
        *("CREATE TABLE changes2 (n INT)", "INSERT INTO changes2 VALUES (1)", "TRUNCATE changes2"),
        *("/* why */ truncate `shop` . changes", "DROP TABLE IF EXISTS changes2, changes"),
    )
    assert summaries(shop, "changes") == [
        *(("c", (1, 1)), ("c", (2, 2)), ("u", (1, 1), (1, 5))),
        *(("d", (2, 2)), ("tombstone", 2), ("c", (3, 2)), ("d", (1, 5)), ("tombstone", 1)),
        *(("c", (5, 5)), ("c", (7, 7)), ("c", (9, 9)), ("c", (10, 1)), ("t",), ("t",)),
    ]


UNCHANGED = ""
TRUNCATED = "t"
REPORTED = "reported"
STATEMENTS = {
    TRUNCATED: [
        "CREATE OR REPLACE TABLE ddl (a INT PRIMARY KEY) SELECT 1 a UNION ALL SELECT 1",  # fails after the drop
        "CREATE OR REPLACE TABLE ddl (a INT, a INT)",
        "CREATE OR REPLACE SEQUENCE ddl",
        "DROP TABLES absent, ddl",
        "SET STATEMENT lock_wait_timeout=9 FOR TRUNCATE .ddl WAIT 5",
    ],
    REPORTED: [
        "RENAME TABLE ddl TO spare",
        "RENAME TABLE ddl TO spare, shop.other TO `ddl`",
        "ALTER TABLE ddl RENAME spare",
        "ALTER TABLE ddl ADD c INT DEFAULT 9",
        "ALTER TABLE ddl ADD INDEX (n), ADD (b INT, c INT NOT NULL)",
        "ALTER TABLE ddl ADD c INT AS (n + 1)",
        "ALTER TABLE ddl MODIFY n DECIMAL(5, 1)",
        "ALTER TABLE ddl DROP n",
        "ALTER TABLE ddl RENAME COLUMN n TO m",
        "SET sql_mode=NO_BACKSLASH_ESCAPES; ALTER TABLE ddl COMMENT '\\', ADD c INT DEFAULT 1, COMMENT 'b'",
        "ALTER TABLE ddl DROP PARTITION low",
        "ALTER TABLE ddl TRUNCATE PARTITION low",
        "ALTER TABLE ddl CONVERT PARTITION low TO TABLE spare",
        "ALTER TABLE ddl EXCHANGE PARTITION low WITH TABLE other",
        "ALTER TABLE ddl REMOVE PARTITIONING; ALTER IGNORE TABLE ddl ADD UNIQUE (n)",
        (
            "ALTER TABLE ddl REMOVE PARTITIONING; ALTER TABLE other PARTITION BY HASH (id) (PARTITION p); "
            "ALTER TABLE other EXCHANGE PARTITION p WITH TABLE ddl"
        ),
        (
            "ALTER TABLE ddl REMOVE PARTITIONING; ALTER TABLE other PARTITION BY LIST (id) (PARTITION p VALUES IN (3)); "
            "ALTER TABLE other CONVERT TABLE ddl TO PARTITION q VALUES IN (1, 20)"
        ),
    ],
    UNCHANGED: [
        "ALTER TABLE ddl ADD c VARCHAR(9) DEFAULT NULL COMMENT 'NOT NULL' AFTER id, ADD KEY (id, n), LOCK=SHARED",
        "ALTER TABLE ddl ALTER n SET DEFAULT 3, COMMENT='a' ROW_FORMAT=DYNAMIC",
        "ALTER TABLE other ADD ddl INT DEFAULT 1",
        "OPTIMIZE TABLE ddl; ANALYZE TABLE ddl; CREATE TABLE spare SELECT * FROM ddl",
        "CREATE TEMPORARY TABLE ddl (a INT); TRUNCATE ddl; ALTER TABLE ddl ADD b INT DEFAULT 1; DROP TABLE ddl",
    ],
}
"""What a consumer must learn about the table `ddl` from the last of some statements."""


def read_rejections(shop: Database, table: str) -> list[DatabaseRowRejected]:
    registry = TypeRegistry([DatabaseRowRejected])
    records = read_records(shop.sixfold, "mysql.rejected-rows")
    rejections = [registry.decode(record.value, record.headers) for record in records]
    return [event for event in rejections if isinstance(event, DatabaseRowRejected) and event.topic == f"shop.{table}"]


@pytest.mark.long
@pytest.mark.integrity
def test_no_statement_changes_rows_silently(shop: Database) -> None:
    partitions = "PARTITION BY RANGE (id) (PARTITION low VALUES LESS THAN (10), PARTITION high VALUES LESS THAN (99))"
    subscribe(shop, "ddl")
    gtids = {}
    changed = set()
    with shop.connect(cursorclass=pymysql.cursors.DictCursor) as connection, connection.cursor() as cursor:

        def read_rows() -> list[dict[str, Any]]:
            try:
                cursor.execute("SELECT * FROM ddl")
            except pymysql.ProgrammingError:
                return []
            return [{name: str(value) for name, value in row.items() if value is not None} for row in cursor]

        for script in (script for scripts in STATEMENTS.values() for script in scripts):
            for statement in (
                *("SET sql_mode=DEFAULT", "DROP TABLE IF EXISTS ddl, other, spare"),
                *(
                    f"CREATE TABLE ddl (id INT PRIMARY KEY, n INT) {partitions}",
                    "INSERT INTO ddl VALUES (1, 1), (20, 1)",
                ),
                *("CREATE TABLE other (id INT PRIMARY KEY, n INT)", "INSERT INTO other VALUES (3, 3)"),
            ):
                cursor.execute(statement)
            before = read_rows()
            for statement in script.split("; "):
                with (
                    contextlib.suppress(pymysql.MySQLError)
                    if script in STATEMENTS[TRUNCATED]
                    else contextlib.ExitStack()
                ):
                    cursor.execute(statement)
            cursor.execute("SELECT @@last_gtid AS gtid")
            gtids[script] = cursor.fetchall()[0]["gtid"]
            changed |= {script} if read_rows() != before else set()
    assert changed == {*STATEMENTS[TRUNCATED], *STATEMENTS[REPORTED]}
    outcomes = {event.value["source"]["gtid"]: TRUNCATED for event in events(shop, "ddl") if event.summary == ("t",)}
    outcomes |= {rejection.gtid: REPORTED for rejection in read_rejections(shop, "ddl")}
    expected = {script: outcome for outcome, scripts in STATEMENTS.items() for script in scripts}
    assert {script: outcomes.get(gtid, UNCHANGED) for script, gtid in gtids.items()} == expected
    assert get_table_status(shop, "ddl")["incomplete_since"] == gtids[STATEMENTS[REPORTED][0]]


@pytest.mark.long
@pytest.mark.integrity
def test_a_snapshot_marks_its_end_and_statements_that_reach_the_table_are_reported(shop: Database) -> None:
    def read_marks() -> list[tuple[str, str]]:
        return [(event.value["op"], event.value["source"]["snapshot"]) for event in events(shop, "marks")]

    subscribe(shop, "marks", "(id SERIAL)", "--snapshot")
    assert read_marks() == [("t", "last")]
    shop.run("CREATE VIEW marks_view AS SELECT * FROM marks", f"INSERT INTO marks VALUES (1), (2), (3), ({2**63})")
    subscribe(shop, "marks", "(id SERIAL)", "--snapshot")
    assert read_marks()[1:] == [*[("c", "false")] * 3, ("r", "first"), ("r", "true"), ("r", "last")]
    shop.run(f"DELETE FROM marks WHERE id={2**63}")
    subscribe(shop, "marks", "(id SERIAL)", "--snapshot")
    read_marks()
    assert get_table_status(shop, "marks")["incomplete_since"] == ""
    earlier = len(read_rejections(shop, "marks"))
    as_operator(
        shop,
        "CREATE TABLE sixfold.sums (n INT); SET binlog_format=STATEMENT; "
        "INSERT INTO sixfold.sums SELECT SUM(id) FROM marks; UPDATE sixfold.sums SET n=(SELECT 1 FROM marks LIMIT 1); "
        "DROP TABLE sixfold.sums; DELETE FROM marks_view WHERE id=1; DELETE FROM marks_view WHERE id=2; "
        "ALTER TABLE marks ADD parent BIGINT UNSIGNED, ADD FOREIGN KEY (parent) REFERENCES marks (id) ON DELETE CASCADE",
    )
    read_marks()
    indirect, cascade = read_rejections(shop, "marks")[earlier:]
    assert "through a view" in indirect.reason
    assert "foreign key" in cascade.reason


DEBEZIUM = json.loads((Path(__file__).parent / "debezium.json").read_text())


def read_avro_values(shop: Database, table: str) -> tuple[Any, list[Any]]:
    """Returns the schema of a table's events, and their values as they are encoded: without logical types."""
    events(shop, table)
    url, password = get_registry_login(shop.sixfold)
    text = httpx.get(f"{url}/subjects/shop.{table}-value/versions/latest", auth=("", password)).json()["schema"]
    plain = json.loads(text.replace('"logicalType"', '"doc"'))
    records = read_records(shop.sixfold, f"shop.{table}")
    return json.loads(text), [
        fastavro.schemaless_reader(io.BytesIO((r.value or b"")[5:]), plain, None) for r in records
    ]


def check_table(heading: str, rows: Sequence[tuple[str, ...]]) -> None:
    """Checks the first table after `heading` in the page for users of Debezium."""
    page = (ROOT / "docs/coming-from/debezium.md").read_text()
    documented = re.findall(r"\|---.*\n((?:\|.*\n)*)", page.partition(heading)[2])[0]
    actual = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    assert documented == actual, f"the table must be:\n{actual}"


def to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=lambda data: base64.b64encode(data).decode())


def shorten(text: str) -> str:
    return f"`{text if len(text) <= 40 else text[:30] + '…'}`"


@pytest.mark.integrity
def test_values_differ_from_those_of_debezium_as_the_page_says(shop: Database) -> None:
    # Other tests have the row that is rejected, and system versioning.
    cases = [case for case in DEBEZIUM["types"] if "no event" not in str(case) and "VERSIONING" not in str(case)]
    names = [f"c{index}" for index in range(len(cases))]
    definition = ", ".join(f"{name} {case['column']}" for name, case in zip(names, cases, strict=True))
    subscribe(shop, "cases", f"({definition})")
    values = ", ".join(case["value"] for case in cases)
    shop.run("SET time_zone='+00:00'", f"INSERT INTO cases ({', '.join(names)}) VALUES ({values})")
    started_ms = shop.run("SELECT UNIX_TIMESTAMP() * 1000")[0][0]
    subscribe(shop, "cases", "(id INT)", "--snapshot")
    schema, (created, read) = read_avro_values(shop, "cases")
    assert created["after"] == read["after"]
    assert (list(read), list(read["source"])) == (DEBEZIUM["envelope"]["fields"], DEBEZIUM["envelope"]["source_fields"])
    for times in (created, created["source"], read, read["source"]):
        assert times["ts_ms"] * 10**6 == times["ts_us"] * 1000 == times["ts_ns"]
    assert created["source"]["ts_ms"] <= created["ts_ms"] and started_ms <= read["ts_ms"]  # noqa: PT018
    rows = []
    for case, field in zip(cases, schema["fields"][0]["type"][1]["fields"], strict=True):
        value = to_json(read["after"][field["name"]])
        avro_type = field["type"][1]
        assert value == to_json(case.get("sixfold", case.get("stream"))), case
        theirs = {
            part: "" if f"{part}_error" in case else to_json(case[part])
            for part in ("snapshot", "stream")
            if {part, f"{part}_error"} & case.keys()
        }
        if set(theirs.values()) != {value}:
            theirs = {part: shorten(text) if text else "stops" for part, text in theirs.items()}
            is_same = len(set(theirs.values())) == 1
            text = next(iter(theirs.values())) if is_same else "; ".join(f"{part}: {theirs[part]}" for part in theirs)
            type_name = avro_type if isinstance(avro_type, str) else avro_type.get("logicalType", avro_type["type"])
            debezium = text + (" (wrong)" if "wrong" in case else "")
            debezium += f"; {case['note']}" if "note" in case else ""
            rows.append((f"`{case['column']}`", shorten(case["value"]), debezium, shorten(value), f"`{type_name}`"))
    check_table("### Values", rows)


@pytest.mark.integrity
def test_changes_differ_from_those_of_debezium_as_the_page_says(shop: Database) -> None:
    def describe(key: Any, value: Any) -> str:
        return f"`{value['op'] if value else 'tombstone'}`" + "".join(f" {part}" for part in (key or {}).values())

    def to_comparable(key: Any, value: Any) -> Any:
        return to_json(key), value and [value[name] for name in ("op", "before", "after")]

    shop.run(*DEBEZIUM["setup"].split("; "))
    for table in ("ops", "ck", "uk"):
        subscribe(shop, table)
    last_sequences = []
    for case in DEBEZIUM["changes"]:
        ((gtid,),) = shop.run(*case["sql"].split("; "), "SELECT @@last_gtid")
        last_sequences.append(int(gtid.rpartition("-")[2]))
    published = [event for table in ("ops", "ck", "uk") for event in events(shop, table)]
    rows = []
    for case, last in zip(DEBEZIUM["changes"], last_sequences, strict=True):
        ours = [event for event in published if int(re.split("[-:]", event.id)[2]) <= last]
        published = [event for event in published if event not in ours]
        sides = (
            [(event["key"], None if "tombstone" in event else event) for event in case["events"]],
            [(event.key, event.value) for event in ours],
        )
        if [to_comparable(*event) for event in sides[0]] != [to_comparable(*event) for event in sides[1]]:
            rows.append(
                (f"`{case['sql']}`", *(", ".join(describe(*event) for event in side) or "none" for side in sides))
            )
    check_table("### Changes", rows)


@pytest.mark.integrity
def test_a_table_with_system_versioning_gives_ordinary_events(shop: Database) -> None:
    table = "versioned"
    definition = "(id INT PRIMARY KEY, n INT) WITH SYSTEM VERSIONING"
    shop.run(f"CREATE TABLE {table} {definition}", f"INSERT INTO {table} VALUES (1, 1)")
    subscribe(shop, table, "(id INT)", "--snapshot")
    events(shop, table)
    shop.run(f"UPDATE {table} SET n=2", f"DELETE FROM {table}", f"DELETE HISTORY FROM {table}")
    row_events = events(shop, table)
    assert [event.summary for event in row_events] == [
        ("r", (1, 1)),
        ("u", (1, 1), (1, 2)),
        ("d", (1, 2)),
        ("tombstone", 1),
    ]
    assert all(event.key == {"id": 1} for event in row_events)


@pytest.mark.integrity
def test_a_change_that_cannot_be_published_is_reported_and_others_go_on(shop: Database) -> None:
    subscribe(shop, "odd", "(id SERIAL, body LONGBLOB)")
    shop.run("INSERT INTO odd VALUES (1, repeat('x', 2000000))", f"INSERT INTO odd VALUES ({2**64 - 2}, ''), (2, '')")
    as_operator(
        shop,
        "SET binlog_row_image=MINIMAL; DELETE FROM odd WHERE id=1; "
        "SET binlog_format=STATEMENT; UPDATE odd SET body='y' WHERE id=2",
    )
    assert summaries(shop, "odd") == [("c", (2, b""))]
    rejected = b"".join(record.value or b"" for record in read_records(shop.sixfold, "mysql.rejected-rows"))
    advice = b'{"id": 1}', b"at most 1,000,000 bytes", b"--as-string id", b"binlog_row_image=FULL", b"binlog_format=ROW"
    assert [hint for hint in advice if hint not in rejected] == []
    assert get_table_status(shop, "odd")["rejected"] == 4
    subscribe(shop, "odd", "(id INT)", "--as-string", "id", "--snapshot")
    assert "another type: id." in eventually_sync(
        lambda: get_table_status(shop, "odd")["error"], "the registry rejects another type"
    )
    url, password = get_registry_login(shop.sixfold)
    for subject in ("shop.odd-key", "shop.odd-value"):
        httpx.put(f"{url}/config/{subject}", json={"compatibility": "NONE"}, auth=("", password)).raise_for_status()
    subscribe(shop, "odd")
    assert summaries(shop, "odd")[1:] == [("r", ("2", b"y")), ("r", (str(2**64 - 2), b""))]


@pytest.mark.integrity
def test_a_row_with_unreadable_text_is_reported_with_its_key_and_its_neighbors_are_published(shop: Database) -> None:
    subscribe(shop, "texts", "(id VARCHAR(9) CHARSET ascii PRIMARY KEY, a TEXT CHARSET ascii, u CHAR(2) CHARSET ucs2)")
    shop.run(
        "SET sql_mode=''",
        "INSERT INTO texts VALUES ('a', '', 'é'), ('b', _ascii x'E9', ''), ('c', '', _ucs2 x'D800'), "
        "(_ascii x'64E9', '', ''), ('e', '', '')",
    )
    valid = [("a", "", "é"), ("e", "", "")]
    assert summaries(shop, "texts") == [("c", row) for row in valid]
    subscribe(shop, "texts", "(id INT)", "--snapshot")
    assert summaries(shop, "texts")[2:] == [("r", row) for row in valid]
    shop.run("ALTER TABLE texts ADD s TEXT CHARSET swe7", "INSERT INTO texts (id, s) VALUES ('f', 'x'), ('g', NULL)")
    assert summaries(shop, "texts")[4:] == [("c", ("g", None, None, None))]
    rejected = b"".join(record.value or b"" for record in read_records(shop.sixfold, "mysql.rejected-rows"))
    counts = [rejected.count(b'{"id": "%s"}' % key) for key in (b"b", b"c", rb"d\\xe9", b"f")]
    assert counts == [2, 2, 2, 1]


@pytest.mark.integrity
def test_a_row_with_a_date_that_does_not_exist_is_reported_in_the_stream_and_in_a_snapshot(shop: Database) -> None:
    subscribe(shop, "dates", "(id INT PRIMARY KEY, born DATE, seen DATETIME)")
    shop.run(
        "SET sql_mode='ALLOW_INVALID_DATES'",
        "INSERT INTO dates VALUES (1, '1980-00-00', NULL), (2, '2026-02-30', NULL), (3, NULL, '2026-05-00 10:00'), "
        "(4, NULL, '0000-00-00 10:00'), (5, '0000-00-00', '0000-00-00')",
    )
    subscribe(shop, "dates", "(id INT)", "--snapshot")
    assert summaries(shop, "dates") == [("c", (5, None, None)), ("r", (5, None, None))]
    rejected = [record.value or b"" for record in read_records(shop.sixfold, "mysql.rejected-rows")]
    assert sum(b"expected a date that exists" in value for value in rejected) == 2 * 4


def test_a_rejected_change_names_each_whole_key_and_the_snapshot_that_publishes_a_corrected_row(shop: Database) -> None:
    subscribe(shop, "visits", "(at DATETIME PRIMARY KEY)")
    shop.run(
        "SET sql_mode='ALLOW_INVALID_DATES'",
        "INSERT INTO visits VALUES ('2026-06-31 09:00')",
        "UPDATE visits SET at='2026-06-31 10:00'",
        "UPDATE visits SET at='2026-07-01 10:00'",
    )
    assert summaries(shop, "visits") == []
    records = read_records(shop.sixfold, "mysql.rejected-rows")
    rejected = [record.value for record in records if record.value and b"shop.visits" in record.value]
    counts = [sum(b"2026-06-31 %s" % time in value for value in rejected) for time in (b"09:00:00", b"10:00:00")]
    assert counts == [2, 2]
    assert b"column at before the change" in rejected[-1]
    assert b"--snapshot" in rejected[-1]

    subscribe(shop, "visits", "(id INT)", "--snapshot")
    assert summaries(shop, "visits") == [("r", (datetime.datetime.fromisoformat("2026-07-01 10:00"),))]


def test_each_transaction_that_can_cascade_is_reported(shop: Database) -> None:
    shop.run(
        "CREATE TABLE firms (id INT PRIMARY KEY, name TEXT)",
        "CREATE TABLE teams (id INT PRIMARY KEY, n INT, firm INT REFERENCES firms (id) ON DELETE CASCADE)",
        "CREATE TABLE towns (id INT PRIMARY KEY)",
    )
    team = "team INT REFERENCES teams (id) ON DELETE CASCADE ON UPDATE CASCADE"
    subscribe(shop, "staff", f"(id INT PRIMARY KEY, {team}, town INT REFERENCES towns (id))")
    shop.run(
        "INSERT INTO firms VALUES (1, 'a'), (2, 'b')",
        "INSERT INTO teams VALUES (1, 0, 1)",
        "INSERT INTO towns VALUES (1)",
        "INSERT INTO staff VALUES (1, 1, NULL)",
        "UPDATE teams SET n=1",
        "UPDATE firms SET id=3 WHERE id=2",
        "DELETE FROM towns",
    )
    assert (len(events(shop, "staff")), get_table_status(shop, "staff")["incomplete_since"]) == (1, "")
    [(first,)] = shop.run("UPDATE teams SET id=2", "SELECT @@last_gtid")
    statements = ("DELETE FROM firms WHERE id=1", "DELETE FROM firms")
    [(second,)] = shop.run("BEGIN", *statements, "COMMIT", "SELECT @@last_gtid")
    assert (len(events(shop, "staff")), get_table_status(shop, "staff")["incomplete_since"]) == (1, first)
    assert [rejection.gtid for rejection in read_rejections(shop, "staff")] == [first, second]


def test_ddl_that_hides_later_cascades_is_reported(shop: Database) -> None:
    shop.run(
        "CREATE TABLE lands (id INT PRIMARY KEY)",
        "CREATE TABLE farms (id INT PRIMARY KEY, land INT)",
        "INSERT INTO farms VALUES (1, NULL)",
    )
    subscribe(shop, "cows", "(id INT PRIMARY KEY, farm INT REFERENCES farms (id) ON DELETE CASCADE ON UPDATE CASCADE)")
    shop.run("ALTER TABLE farms ADD size INT NOT NULL DEFAULT 1", "ALTER TABLE farms RENAME COLUMN id TO number")
    gtids = [
        shop.run(statement, "SELECT @@last_gtid")[0][0]
        for statement in (
            "UPDATE farms SET number=2",
            "ALTER TABLE farms ADD FOREIGN KEY (land) REFERENCES lands (id) ON DELETE CASCADE",
            "RENAME TABLE farms TO ranches",
        )
    ]
    assert events(shop, "cows") == []
    assert [rejection.gtid for rejection in read_rejections(shop, "cows")] == gtids
    assert "shop.cows lacks changes" in shop.sixfold.run("doctor", "--json").stdout


def test_add_warns_of_cascades_and_explains_what_it_rejects(shop: Database) -> None:
    shop.run("CREATE TABLE parents (id INT PRIMARY KEY)", "CREATE VIEW a_view AS SELECT 1")
    child = "(parent INT, CONSTRAINT owner FOREIGN KEY (parent) REFERENCES parents (id) ON DELETE SET NULL)"
    cascade, keyless = subscribe(shop, "children", child)["warnings"]
    assert "a change of parents" in cascade
    assert "no primary key" in keyless
    for args, code, message in [
        ("add absent", 1, "check its name"),
        ("add a_view", 1, "a view"),
        ("add mysql.global_priv", 2, "of your own"),
        ("add parents --topic kms.keys", 2, "Sixfold's own"),
        ("add parents --topic shop.children", 2, "another table"),
        ("add parents --as-string name", 2, "integer columns: id"),
        ("remove parents", 2, "not subscribed"),
    ]:
        assert message in shop.sixfold.run_failing("mysql", "rows", *args.split(), code=code)
    shop.run("INSERT INTO children VALUES (NULL)", "DELETE FROM children")
    assert [(event.key, event.value["op"]) for event in events(shop, "children")] == [(None, "c"), (None, "d")]
    shop.sixfold.run_ok("mysql", "rows", "remove", "children")
    assert "children" not in shop.sixfold.run_ok("mysql", "rows", "list")


@pytest.mark.integrity
def test_a_snapshot_and_the_stream_fit_while_others_write(shop: Database) -> None:
    shop.run("CREATE TABLE counter (id INT PRIMARY KEY, n INT)", "INSERT INTO counter VALUES (1, 0)")
    adding = shop.sixfold.start("mysql", "rows", "add", "counter", "--snapshot")
    with shop.connect() as connection:
        while adding.poll() is None or get_table_status(shop, "counter")["published"] < 5:
            assert not adding.returncode
            for _ in range(5):
                connection.cursor().execute("UPDATE counter SET n=n+1")
    (op, (_, start)), *updates = summaries(shop, "counter")
    ((end,),) = shop.run("SELECT n FROM counter")
    assert (op, updates) == ("r", [("u", (1, n), (1, n + 1)) for n in range(start, end)])


@pytest.mark.integrity
def test_no_change_is_lost_in_a_crash_and_a_failover_with_a_prepared_transaction(shop: Database) -> None:
    subscribe(shop, "crashes", "(id INT PRIMARY KEY, body TEXT)")
    large = "INSERT INTO crashes SELECT seq, repeat('x', 5000) FROM seq_1_to_1000"  # more than memory holds
    shop.run("XA START 'late'", large, "XA END 'late'", "XA PREPARE 'late'")
    shop.run("INSERT INTO crashes (id) VALUES (-1)")
    assert summaries(shop, "crashes") == [("c", (-1, None))]
    shop.run("INSERT INTO crashes (id) VALUES (-2)")
    shop.signal("mysql.rows.")
    shop.signal(f"mysql.server.shop.{shop.primary()['server']}")
    shop.wait_until_synced()
    shop.run("XA COMMIT 'late'", "INSERT INTO crashes (id) VALUES (-3)")
    with contextlib.suppress(ProcessLookupError):
        shop.signal("mysql.rows.")
    unique: dict[str, RowEvent] = {}
    assert all(unique.setdefault(event.id, event).summary == event.summary for event in events(shop, "crashes"))
    assert [event.key["id"] for event in unique.values()] == [-1, -2, *range(1, 1001), -3]
