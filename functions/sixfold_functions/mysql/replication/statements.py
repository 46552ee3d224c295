"""Finds the tables whose rows an SQL statement in the binlog changes. The binlog has no row events for these changes.

A statement counts as a change unless it is known to keep all values. Source: MariaDB Knowledge Base, "QUERY_EVENT" and
"ALTER TABLE".
"""
# ruff: noqa: S105 (the tokens are words of SQL)

from __future__ import annotations

import enum
import re
import struct
from collections.abc import Collection, Iterator

from sixfold_functions.mysql.replication import binlog, columns
from sixfold_functions.mysql.replication.tables import Name

_EXECUTE_LOAD = 18
_QUERY_COMPRESSED = 165
EVENTS = (binlog.QUERY, _EXECUTE_LOAD, _QUERY_COMPRESSED)
"""Types of binlog events with a statement."""
OWN_SCHEMA = "sixfold"
"""Sixfold's own statements read the tables of users, and write only to this schema."""
_CHARS_MAX = 1 << 20
_SQL_MODE = 1
_CATALOG = 6
_CHARSET = 4
_STATUS_BYTES = {0: 4, _SQL_MODE: 8, 3: 4, _CHARSET: 6}
_ANSI_QUOTES = 1 << 2
_MSSQL = 1 << 10
_NO_BACKSLASH_ESCAPES = 1 << 20
_DIALECTS = sum(1 << bit for bit in range(8, 19)) | _NO_BACKSLASH_ESCAPES | 1 << 32
"""The SQL modes from POSTGRESQL to ANSI, and EMPTY_STRING_IS_NULL."""

_EMPTIES = re.compile(r"TRUNCATE( TABLE)? |DROP (TABLE|SEQUENCE)( IF EXISTS)? |CREATE OR REPLACE (TABLE|SEQUENCE) ")
_EMPTIES_SCHEMA = re.compile(r"DROP (DATABASE|SCHEMA)( IF EXISTS)? |CREATE OR REPLACE (DATABASE|SCHEMA) ")
CREATES = re.compile(r"CREATE( OR REPLACE)? TABLE( IF NOT EXISTS)? ")
ALTERS = re.compile(r"ALTER( ONLINE| IGNORE)* TABLE( IF EXISTS)? ")
RENAMES = re.compile(r"RENAME TABLES? ")
_WRITES = re.compile(
    r"(ANALYZE (FORMAT \S+ )?)?(INSERT|UPDATE|DELETE|REPLACE|LOAD|SELECT|DO|WITH) |CREATE( OR REPLACE)? TABLE .* SELECT "
)
_WRITES_ONE_TABLE = re.compile(
    r"(INSERT|REPLACE)( IGNORE)?( INTO)? |UPDATE (?=\S+( \. \S+)? SET )|DELETE FROM (?=\S+( \. \S+)? (WHERE |$))"
)
# These patterns apply to one clause of ALTER TABLE.
MOVES_ROWS = re.compile(r"(RENAME(?! COLUMN | INDEX | KEY )|EXCHANGE|CONVERT (PARTITION|TABLE)) ")
_RENAMES_TABLE = re.compile(r"\bRENAME (?!COLUMN |INDEX |KEY )")
_CASCADES = re.compile(r"\bON (DELETE|UPDATE) (CASCADE|SET) ")
_KEEPS_VALUES = re.compile(
    r"((ALGORITHM|LOCK|COMMENT|AUTO_INCREMENT|ROW_FORMAT) \S+ |ENGINE INNODB |FORCE |(DIS|EN)ABLE KEYS )*"
    r"|ADD (CONSTRAINT (\S+ )?)?(INDEX|KEY|UNIQUE|FULLTEXT|SPATIAL|CHECK|FOREIGN|PARTITION) .*"
    r"|(DROP (INDEX|KEY|FOREIGN|CONSTRAINT)|RENAME (INDEX|KEY)|ALTER) .*"
    # a new column that is NULL in all rows
    r"|ADD(?!.* (DEFAULT(?! NULL)|NOT NULL|AUTO_INCREMENT|AS|SERIAL|KEY|TIMESTAMP(?! NULL)|VERSIONING) ) .*"
)


class Effect(enum.Enum):
    """What a statement does to the rows of a table."""

    TRUNCATES = enum.auto()
    ALTERS = enum.auto()
    """It is DDL that may add, change or remove rows."""
    CASCADES = enum.auto()
    """It adds a foreign key that changes rows from now on."""
    WRITES = enum.auto()
    """It is DML that names the table."""
    WRITES_INDIRECTLY = enum.auto()
    """It is DML that does not name the table, but can reach it through a view, trigger or function."""


class Statement:
    """An SQL statement from a binlog event."""

    def __init__(self, event: bytes) -> None:
        schema_bytes, self._error_code, status_bytes = struct.unpack_from("<BHH", event, binlog.HEADER.size + 8)
        status_start = binlog.HEADER.size + (26 if event[4] == _EXECUTE_LOAD else 13)
        schema_start = status_start + status_bytes
        status = _parse_status(event[status_start:schema_start])
        data = event[schema_start + schema_bytes + 1 : -binlog.CHECKSUM_BYTES]
        self._schema = event[schema_start : schema_start + schema_bytes].decode(errors="replace")
        self._sql_mode = int.from_bytes(status.get(_SQL_MODE, b""), "little")
        client_collation = int.from_bytes(status.get(_CHARSET, b"")[:2], "little")
        self.text = _decode(columns.inflate(data) if event[4] == _QUERY_COMPRESSED else data, client_collation)
        self._is_utf8 = columns.get_charset(client_collation).startswith("utf8")

    @property
    def is_understood(self) -> bool:
        """Whether the statement has succeeded, and its tokens are certainly those that every server reads.

        MariaDB 10.11.19 logs `CREATE TABLE … SELECT` in UTF-8, but with the client's character set.
        """
        is_decoded = self._is_utf8 or self.text.isascii()
        has_brackets = self._sql_mode & _MSSQL and "[" in self.text
        return is_decoded and not has_brackets and not self._error_code and len(self.text) <= _CHARS_MAX

    @property
    def has_dialect(self) -> bool:
        """Whether its SQL mode makes MariaDB omit or misread parts of a `CREATE TABLE` that it has written itself."""
        return bool(self._sql_mode & _DIALECTS)

    def is_dml(self) -> bool:
        """Whether the statement writes rows, so that a rollback undoes it. A rollback does not undo DDL."""
        words = to_words(self.tokenize())
        return bool(_WRITES.match(words)) and not CREATES.match(words)

    def find_effects(self, names: Collection[Name]) -> Iterator[tuple[Name, Effect]]:
        """Yields what the statement does to each of the tables `names`; nothing for a table that keeps its rows."""
        by_lower_case = {(schema.lower(), table.lower()): (schema, table) for schema, table in names}
        for name, effect in self._find_all_effects(names):
            if name in names:
                yield name, effect
            elif similar := by_lower_case.get((name[0].lower(), name[1].lower())):  # see lower_case_table_names
                yield similar, Effect.ALTERS if effect is Effect.TRUNCATES else effect

    def find_new_cascades(self, parents: Collection[Name]) -> Iterator[Name]:
        """Yields the `parents` that get a cascading foreign key or another name. Unknown tables then reach their children."""
        if effects := list(self.find_effects(parents)):
            renames = _RENAMES_TABLE.search(to_words(self.tokenize()))
            yield from (name for name, effect in effects if effect is Effect.CASCADES or renames)

    def _find_all_effects(self, names: Collection[Name]) -> Iterator[tuple[Name, Effect]]:
        tokens = self.tokenize()
        words = to_words(tokens)
        if verb := _EMPTIES_SCHEMA.match(words):
            schema = unquote(skip(tokens, verb)[0])
            yield from (((schema, name[1]), Effect.TRUNCATES) for name in names if name[0].lower() == schema.lower())
        elif verb := _EMPTIES.match(words):
            rest = skip(tokens, verb)
            items = _split_list(rest) if words.startswith("DROP") else [rest]
            yield from ((self.read_name(item)[0], Effect.TRUNCATES) for item in items)
        elif verb := RENAMES.match(words):
            yield from ((name, Effect.ALTERS) for name in self._list_names(skip(tokens, verb)))
        elif verb := ALTERS.match(words):
            yield from self._find_alter_effects(skip(tokens, verb), ignores_errors="IGNORE" in verb[0])
        if (verb := CREATES.match(words) or ALTERS.match(words)) and _CASCADES.search(words):
            yield self.read_name(skip(tokens, verb))[0], Effect.CASCADES
        if _WRITES.match(words) and not self._is_own_write(tokens, words, names):
            identifiers = {self._schema, *map(unquote, tokens)}
            for name in names:
                yield name, Effect.WRITES if identifiers.issuperset(name) else Effect.WRITES_INDIRECTLY

    def _find_alter_effects(self, tokens: list[str], *, ignores_errors: bool) -> Iterator[tuple[Name, Effect]]:
        table, clauses = self.read_alter(tokens)
        changed = [table] if ignores_errors else []  # IGNORE deletes the rows that violate a new constraint
        for clause in clauses:
            words = to_words(clause)
            if not _KEEPS_VALUES.fullmatch(words):
                changed.append(table)
            if verb := MOVES_ROWS.match(words):
                changed += self._list_names(skip(clause, verb))
        yield from ((name, Effect.ALTERS) for name in dict.fromkeys(changed))

    def _is_own_write(self, tokens: list[str], words: str, names: Collection[Name]) -> bool:
        if not (verb := _WRITES_ONE_TABLE.match(words)):
            return False
        target, _ = self.read_name(skip(tokens, verb))
        return target[0] == OWN_SCHEMA and target not in names

    def read_alter(self, tokens: list[str]) -> tuple[Name, list[list[str]]]:
        """Returns the table and the clauses in the `tokens` after ALTER TABLE."""
        table, rest = self.read_name(tokens)
        if wait := re.match(r"WAIT \S+ |NOWAIT ", to_words(rest[:2])):
            rest = skip(rest, wait)
        return table, _split_list(rest)

    def read_name(self, tokens: list[str]) -> tuple[Name, list[str]]:
        """Returns the table's name at the start of `tokens`, and the tokens after it."""
        match tokens:
            case [schema, ".", table, *rest] if schema != ".":
                return (unquote(schema), unquote(table)), rest
            case [".", table, *rest] | [table, *rest]:
                return (self._schema, unquote(table)), rest
        return ("", ""), []

    def _list_names(self, tokens: list[str]) -> list[Name]:
        """Returns everything in `tokens` that can be the name of a table, each once."""
        names = []
        while tokens:
            name, tokens = self.read_name(tokens)
            names.append(name)
        return list(dict.fromkeys(names))

    def tokenize(self) -> list[str]:
        """Returns the words, quoted texts, and the characters `.,()@`."""
        has_escapes = not self._sql_mode & _NO_BACKSLASH_ESCAPES
        quoted = (
            _build_quoted_pattern("`", has_escapes=False),
            _build_quoted_pattern("'", has_escapes=has_escapes),
            _build_quoted_pattern('"', has_escapes=has_escapes and not self._sql_mode & _ANSI_QUOTES),
        )
        comment = r"/\*M?!\d*|/\*.*?\*/|(?:#|--\s)[^\n]*"  # or the start of one that MariaDB executes
        pattern = rf"{comment}|({'|'.join(quoted)}|[\w$\x80-\uffff]+|[.,()@])"
        tokens = [token for token in re.findall(pattern, self.text[:_CHARS_MAX], re.DOTALL) if token]
        keywords = [token.upper() for token in tokens]
        while keywords[:2] == ["SET", "STATEMENT"] and "FOR" in keywords:
            start = keywords.index("FOR") + 1
            tokens = tokens[start:]
            keywords = keywords[start:]
        return tokens


def unquote(token: str) -> str:
    """Returns an identifier without its quotes."""
    return token[1:-1].replace(2 * token[0], token[0]) if token[0] in '`"' else token


def _parse_status(data: bytes) -> dict[int, bytes]:
    """Returns the first status variables of a statement by their codes. They include the SQL mode and the character set."""
    variables = {}
    offset = 0
    while offset < len(data) and (data[offset] in _STATUS_BYTES or data[offset] == _CATALOG):
        code = data[offset]
        end = offset + 1 + (1 + data[offset + 1] if code == _CATALOG else _STATUS_BYTES[code])
        variables[code], offset = data[offset + 1 : end], end
    return variables


def _decode(data: bytes, client_collation: int) -> str:
    """Decodes a statement. One that MariaDB has rewritten, such as DROP TABLE, is UTF-8 for every client."""
    for charset in ("utf8mb4", columns.get_charset(client_collation)):
        if isinstance(text := columns.decode_text(data, charset), str):
            return text
    return data.decode(errors="replace")


def _build_quoted_pattern(quote: str, *, has_escapes: bool) -> str:
    character = rf"[^{quote}\\]|\\." if has_escapes else f"[^{quote}]"
    return f"{quote}(?:{character}|{quote}{quote})*{quote}"


def to_words(tokens: list[str]) -> str:
    """Returns the tokens in upper case, each followed by a space. `?` replaces a quoted one."""
    return "".join("? " if token[0] in "`'\"" else re.sub(r"\s", "_", token.upper()) + " " for token in tokens)


def skip(tokens: list[str], words: re.Match[str]) -> list[str]:
    """Returns the tokens after those that `words`, a match at the start of `to_words(tokens)`, covers."""
    return tokens[words[0].count(" ") :]


def _split_list(tokens: list[str]) -> list[list[str]]:
    """Splits `tokens` at the commas outside of parentheses."""
    items: list[list[str]] = [[]]
    depth = 0
    for token in tokens:
        depth += (token == "(") - (token == ")")
        if token == "," and not depth:
            items.append([])
        else:
            items[-1].append(token)
    return items
