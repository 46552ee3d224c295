"""Splitting and adapting dumps, without a server."""

from __future__ import annotations

import io
import lzma

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pymysql.converters import escape_string
from tests.support.examples import examples

from sixfold_functions.mysql.dumps import reader, rewrite
from sixfold_functions.mysql.dumps.reader import DumpError, DumpReader, Quoting, Statement

TRAPS = (";", ";;", "//", "'", '"', "`", "\\", "\n", "-- ", "#", "/*", "*/", "/*!80016 ", "\nDELIMITER $$\n", "é")
REWRITTEN = ("DEFINER=`a`@`b`", " ENGINE=MyISAM ", " COLLATE utf8mb4_0900_ai_ci ", "/*!80023 INVISIBLE */")
TEXTS = st.lists(st.sampled_from(TRAPS + REWRITTEN), max_size=6).map("".join)


def read(dump: bytes) -> list[Statement]:
    return list(DumpReader(io.BytesIO(dump), 10_000))


@examples(100)
@given(st.lists(TEXTS, min_size=1, max_size=3), st.sampled_from([";", ";;", "//", "$$"]), st.integers(1, 50))
def test_no_text_in_a_string_or_a_name_ends_a_statement_or_is_changed(
    texts: list[str], delimiter: str, chunk_bytes: int
) -> None:
    dump = f"DELIMITER {delimiter}\n"
    expected = []
    for text in texts:
        literal = escape_string(text).replace("\\n", "\n")
        name = text.replace("`", "``")
        for sql in (
            f"INSERT INTO `{name}` VALUES ('{literal}', \"{literal}\", 1--1, 4/2, \\N)",
            f"/*!50001 CREATE TABLE t (`{name}` INT /* it's; */ COMMENT '{literal}') COMMENT='{literal}' */ ",
        ):
            dump += "-- it's\n/* a;\nb */ "
            expected.append(Statement(dump.count("\n") + 1, sql.encode()))
            dump += f"{sql}{delimiter}\n"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reader, "CHUNK_BYTES", chunk_bytes)
        assert read(dump.encode()) == expected
    for statement in expected:
        plan = rewrite.plan(statement, Quoting())
        assert (plan.sql, plan.changes) == (statement.sql, [])


def test_a_dump_that_is_cut_off_anywhere_after_its_header_is_rejected() -> None:
    header = b"-- MySQL dump 1"
    footer = b"-- Dump completed"
    dump = header + b"0.13\n/*!40101 SET a=1 */;\nINSERT INTO t VALUES (1),('a');\n" + footer
    assert len(read(dump)) == 2
    for length in range(len(header), len(dump)):
        with pytest.raises(DumpError, match="incomplete"):
            read(dump[:length])


@pytest.mark.parametrize(
    ("dump", "problem"),
    [
        (b"DO 1;\nDO\n\\! date\n;", "line 3: expected SQL, found a backslash command"),
        (b"DO 1;\nINSERT INTO t VALUES (1),(2)", "line 2: expected `;`"),
        (b"\nDO '" + b"a\n" * 10_000 + b"';", "line 2: expected statements and lines of at most 10,000 bytes"),
        (b"/*!999999\\- a */\n/*!40103 SET @OLD_TIME_ZONE=@@TIME_ZONE */;\nDO 1;", "line 3: .* is incomplete"),
        (b"-- MySQL dump 10\nDO 1;\n-- MySQL dump 10\n-- Dump completed", "line 3: .* start of another dump"),
        (b"SET SQL_LOG_BIN=0, time_zone='+01:00';", "line 1: cannot skip only a part"),
        (b"CREATE TABLE t (a INT) ENGINE=FEDERATED;", "line 1: .* found the engine FEDERATED"),
        (b"CREATE TABLE t (a TEXT) COLLATE=utf8mb4_ja_0900_as_cs;", "no collation like utf8mb4_ja_0900_as_cs"),
        (b"DO 1;\nsource rows.dump ;", "line 2: .* command `source`"),
        (lzma.compress(b"DO 1;"), "line 1: .* found xz"),
        ("DO 1;".encode("utf-16"), "line 1: .* found UTF-16"),
    ],
    ids=range(11),
)
def test_what_cannot_be_imported_is_rejected_with_its_line(dump: bytes, problem: str) -> None:
    with pytest.raises(DumpError, match=problem):
        [rewrite.plan(statement, Quoting()) for statement in read(dump)]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SET @@GLOBAL.GTID_PURGED=/*!80000 '+'*/ 'a:1-5'", ""),
        ("SET @@SESSION.SQL_LOG_BIN= 0", ""),
        ("SET GLOBAL gtid_slave_pos='0-1-2'", ""),
        ("/*M!100101 CREATE OR REPLACE USER a */", ""),
        ("SET PASSWORD=PASSWORD('a')", ""),
        ("/*!50717 SET @a=1 */", ""),
        ("SET @a=@@SESSION.SQL_LOG_BIN", None),
        ("CREATE DEFINER=root@127.0.0.1 EVENT e", "CREATE DEFINER= CURRENT_USER EVENT e"),
        ("CREATE DEFINER=`role` PROCEDURE p() DO 1", "CREATE DEFINER= CURRENT_USER PROCEDURE p() DO 1"),
        ("CREATE PROCEDURE p() UPDATE t SET definer=a, engine=memory", None),
        ("CREATE TABLE t (utf8mb4_0900_bin INT CHECK (engine=memory)) SELECT engine=csv", None),
        ("CREATE SCHEMA s DEFAULT ENCRYPTION='N'", "CREATE SCHEMA s"),
        (
            "CREATE TABLE t (a INT) ENGINE=Aria `ENCRYPTED`=NO PARTITION BY KEY (a) (PARTITION p ENGINE = Aria)",
            "CREATE TABLE t (a INT) ENGINE=InnoDB PARTITION BY KEY (a) (PARTITION p ENGINE = InnoDB)",
        ),
    ],
)
def test_only_the_clauses_that_need_it_are_changed(sql: str, expected: str | None) -> None:
    plan = rewrite.plan(Statement(1, sql.encode()), Quoting())
    assert " ".join(plan.sql.decode().split()) == (sql if expected is None else expected)
    assert bool(plan.changes) == (expected is not None)


@pytest.mark.parametrize(
    ("dump", "has_end_mark"),
    [
        (b"DO 1;", False),
        (b"-- MySQL dump 10\nDO 1;\n-- Dump completed", True),
        (b"/*!40103 SET @OLD_TIME_ZONE=@@TIME_ZONE */;\n/*!40103 SET TIME_ZONE=@OLD_TIME_ZONE */;", True),
    ],
)
def test_a_dump_that_may_be_cut_off_is_recognized(dump: bytes, has_end_mark: bool) -> None:
    dump_reader = DumpReader(io.BytesIO(dump), 10_000)
    assert list(dump_reader)
    assert dump_reader.has_end_mark == has_end_mark
