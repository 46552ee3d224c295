"""Tells which tables the DDL statements in the log can have made different. Free of I/O.

A statement is a risk unless it is known to have the same result on every server. The log has a statement's time, time
zone and SQL mode, but no user variables, no random numbers, and few other session variables.

DML counts too if it is logged as text. MariaDB 10.11.19 does that despite `binlog_format=ROW` for a statement that changes
no row but adds a history partition, and for tables that are versioned by transaction id.
"""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

from sixfold_functions.mysql.replication import binlog, statements
from sixfold_functions.mysql.replication.statements import Statement, skip, to_words
from sixfold_functions.mysql.replication.tables import Name

STATEMENTS_MAX = 10_000
"""A history with more statements replaces them by one that is unknown."""

_CHANGES_NO_TABLE = re.compile(
    rb"(SAVEPOINT|ROLLBACK|COMMIT|XA)\b|(INSERT INTO|REPLACE INTO|UPDATE|DELETE FROM) sixfold\.", re.IGNORECASE
)
"""Statements within transactions that need no parsing: MariaDB's own, and those of the comparison."""
_DML_TABLES = re.compile(r".*?(?=\b(SET|WHERE|VALUES?|SELECT) |$)")
"""The start of a DML statement, which names the tables that it changes."""
_KEEPS_TABLES = re.compile(
    r"(CREATE|ALTER|DROP) (OR REPLACE )?(ALGORITHM \S+ )?(DEFINER \S+ (@ \S+ )?)?(SQL SECURITY \S+ )?(AGGREGATE )?"
    r"(VIEW|TRIGGER|PROCEDURE|FUNCTION|PACKAGE|EVENT|SEQUENCE|DATABASE|SCHEMA|USER|ROLE) "
    r"|DROP (TEMPORARY )?(TABLE|SEQUENCE) |(GRANT|REVOKE|FLUSH|COMMIT|RENAME USER|SET PASSWORD|SET DEFAULT ROLE) "
    r"|ANALYZE TABLES? "
)
_REBUILDS = re.compile(r"TRUNCATE( TABLE)? |(OPTIMIZE|REPAIR) TABLES? ")
_CHANGES_INDEX = re.compile(r"(CREATE( OR REPLACE)?( UNIQUE| FULLTEXT| SPATIAL| VECTOR)?|DROP) INDEX .*? ON ")
_DEPENDS_ON_OLD_MODE = re.compile(r"_?utf8(_\w+)?", re.IGNORECASE)
"""The session's `old_mode` decides whether this is utf8mb3 or utf8mb4."""
_CONSTANT = r"(\? (?![(.] )|((\. )?\d+|0X[\dA-F]+|NULL|TRUE|FALSE|[BXN] \?|CURRENT_TIMESTAMP|NOW) )"
# These patterns apply to one clause of ALTER TABLE.
_KEEPS_VALUES = re.compile(
    r"(((DEFAULT )?(CHARACTER SET|CHARSET|COLLATE)|ALGORITHM|LOCK|COMMENT|AUTO_INCREMENT|ROW_FORMAT|ENGINE|STATS_\w+) \S+ "
    r"|FORCE |(DIS|EN)ABLE KEYS )*"
    r"|(DROP|RENAME|(TRUNCATE|COALESCE|REBUILD|ANALYZE|OPTIMIZE) PARTITION) .*"
    rf"|(ADD|ALTER)(?!.* (DEFAULT (?!$|{_CONSTANT})|(AUTO_INCREMENT|SERIAL|AS|VERSIONING|PERIOD) )) .*"
)


class Risk(enum.IntEnum):
    """How a statement can make a table differ between servers. Each value includes the lower ones."""

    NONE = enum.auto()
    REBUILDS = enum.auto()
    """It copies the values, but makes generated columns, history and search indexes by the session's settings."""
    COMPUTES = enum.auto()
    """It computes or converts values of the existing rows."""
    UNSAFE = enum.auto()
    """Even a table that is empty now can differ: its definition depends on the session, or DML has run as text."""
    UNKNOWN = enum.auto()
    """It can change any table."""


class Ddl(NamedTuple):
    """One statement of the log."""

    sequence: int
    risk: Risk
    names: tuple[Name, ...] = ()
    """The tables that it names. It can move rows and definitions between them."""


class Change(NamedTuple):
    """What the statements from the sequence number `first` to `last` have done to the table that now has `name`."""

    name: Name
    risk: Risk
    first: int
    last: int


class DdlHistory:
    """The DDL statements after the transaction `start` that the primary has not compared yet."""

    def __init__(self, start: int = 0) -> None:
        self.start = start
        self.is_complete = False
        """Whether all DDL up to `start` is known to be compared."""
        self.statements: list[Ddl] = []
        self._open_sequence = 0
        self._is_ddl_open = False

    def add(self, event: bytes) -> None:
        """Adds the next event of the binlog. Transactions may come again."""
        kind = event[4]
        if kind == binlog.GTID:
            self._open_sequence = binlog.parse_gtid_event(event).sequence
            self._is_ddl_open = binlog.is_ddl(event)
        elif kind in statements.EVENTS:
            if (
                kind == binlog.QUERY
                and not self._is_ddl_open
                and _CHANGES_NO_TABLE.match(binlog.parse_statement(event))
            ):
                return
            risk, names = classify(Statement(event))
            self.append(Ddl(self._open_sequence, risk, tuple(names)))

    def append(self, ddl: Ddl) -> None:
        """Adds a statement, or another transaction whose tables need a comparison."""
        if len(self.statements) >= STATEMENTS_MAX:
            last = max(earlier.sequence for earlier in self.statements)
            self.statements = [Ddl(self.statements[0].sequence, Risk.UNKNOWN), Ddl(last, Risk.UNKNOWN)]
        self.statements.append(ddl)

    def mark_compared(self, sequence: int) -> None:
        """Notes that all DDL up to the transaction `sequence` is compared."""
        self.is_complete |= sequence >= self.start
        self.statements = [ddl for ddl in self.statements if ddl.sequence > sequence]

    @property
    def names_all_changes(self) -> bool:
        """Whether only the tables of `list_changes` can differ."""
        return self.is_complete and all(ddl.risk != Risk.UNKNOWN for ddl in self.statements)

    def list_changes(self) -> list[Change]:
        """Returns one change for each name in the statements. Some of those tables may no longer exist."""
        changes: dict[Name, Change] = {}
        for ddl in self.statements:
            keys = [_to_lower_case(name) for name in ddl.names]
            earlier = [changes[key] for key in keys if key in changes]
            risk = max([ddl.risk, *(change.risk for change in earlier)])
            first = min([ddl.sequence, *(change.first for change in earlier)])
            last = max([ddl.sequence, *(change.last for change in earlier)])
            changes |= {key: Change(key, risk, first, last) for key in keys}
        names = dict.fromkeys(name for ddl in self.statements for name in ddl.names)
        return [changes[_to_lower_case(name)]._replace(name=name) for name in names]


def _to_lower_case(name: Name) -> Name:
    """With `lower_case_table_names`, two spellings are one table."""
    schema, table = name
    return schema.lower(), table.lower()


def classify(statement: Statement) -> tuple[Risk, list[Name]]:
    """Returns the risk of a statement, and the tables that have it."""
    tokens = statement.tokenize()
    risk, names = _classify_tokens(statement, tokens)
    if not statement.is_understood:
        return Risk.UNKNOWN, []
    if any(_DEPENDS_ON_OLD_MODE.fullmatch(token.strip("`'\"")) for token in tokens):
        risk = max(risk, Risk.UNSAFE) if names else Risk.UNKNOWN
    return risk, names


def _classify_tokens(statement: Statement, tokens: list[str]) -> tuple[Risk, list[Name]]:
    words = to_words(tokens)
    if _KEEPS_TABLES.match(words):
        return Risk.NONE, []
    if verb := _REBUILDS.match(words):
        return Risk.REBUILDS, _list_tables(statement, skip(tokens, verb))
    if verb := _CHANGES_INDEX.match(words):
        name, _ = statement.read_name(skip(tokens, verb))
        return Risk.REBUILDS, [name]
    if verb := statements.RENAMES.match(words):
        return Risk.NONE, _list_tables(statement, skip(tokens, verb))
    if verb := statements.CREATES.match(words):
        name, rest = statement.read_name(skip(tokens, verb))
        if like := re.match(r"(\( )?LIKE ", to_words(rest[:2])):
            source, _ = statement.read_name(skip(rest, like))
            return Risk.REBUILDS, [name, source]
        if statement.has_dialect:
            return Risk.UNSAFE, [name]
        return Risk.COMPUTES if " SELECT " in words else Risk.REBUILDS, [name]  # or row events follow
    if verb := statements.ALTERS.match(words):
        name, clauses = statement.read_alter(skip(tokens, verb))
        keeps_values = "IGNORE" not in verb[0] and all(_KEEPS_VALUES.fullmatch(to_words(clause)) for clause in clauses)
        return Risk.REBUILDS if keeps_values else Risk.COMPUTES, [name, *_list_targets(statement, clauses)]
    if statement.is_dml() and (start := _DML_TABLES.match(words)):
        return Risk.UNSAFE, _list_tables(statement, tokens[1 : start[0].count(" ")])
    return Risk.UNKNOWN, []


def _list_targets(statement: Statement, clauses: list[list[str]]) -> list[Name]:
    """Returns the tables to which clauses of ALTER TABLE move rows."""
    names = []
    for clause in clauses:
        if verb := statements.MOVES_ROWS.match(to_words(clause)):
            names += _list_tables(statement, skip(clause, verb))
    return names


def _list_tables(statement: Statement, tokens: list[str]) -> list[Name]:
    """Returns the names in a list such as `a TO b, c TO d`."""
    names = []
    while tokens:
        if tokens[0].upper() in ("TO", ","):
            tokens = tokens[1:]
        else:
            name, tokens = statement.read_name(tokens)
            names.append(name)
    return names
