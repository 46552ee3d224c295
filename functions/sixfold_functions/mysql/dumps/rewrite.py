"""Adapts one statement of a dump to a database of Sixfold. It never changes row data, strings or quoted names."""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

from sixfold_functions.mysql.dumps.reader import COMMENT, MYSQL_COMMENT, DumpError, Quoting, Statement

_HEAD_TOKENS = 12
_ROW_STATEMENTS = ("INSERT", "REPLACE")
_SKIPPED = {
    "account statement skipped": re.compile(
        r"GRANT |REVOKE |(CREATE|ALTER|DROP|RENAME) (OR REPLACE )?(USER|ROLE) |SET (PASSWORD|DEFAULT ROLE|ROLE) "
    ),
    "replication statement skipped": re.compile(
        r"CHANGE (MASTER|REPLICATION) |(START|STOP|RESET) (ALL )?(SLAVES?|REPLICAS?|MASTER) "
        r"|SET (@@)?(GLOBAL |SESSION )?(\. )?(GTID_PURGED|GTID_SLAVE_POS|SQL_LOG_BIN) "
    ),
    "server statement skipped": re.compile(r"FLUSH |SET (@@)?GLOBAL "),
}
_SCHEMA_STATEMENT = re.compile(
    r"USE |(CREATE|DROP) (OR REPLACE )?(DATABASE|SCHEMA) (IF (NOT )?EXISTS )?|ALTER (DATABASE|SCHEMA) (?=\?)"
)
_TABLE_STATEMENT = re.compile(r"(CREATE|ALTER) (OR REPLACE |TEMPORARY |ONLINE |IGNORE )*TABLE ")
_BEFORE_DEFINER = re.compile(r"(CREATE|ALTER) (OR REPLACE )?(ALGORITHM = \w+ )?DEFINER = ")
_PLAIN_ENGINES = ("MYISAM", "ARIA", "MEMORY", "HEAP", "ARCHIVE", "CSV", "ROCKSDB", "TOKUDB")
"""Engines that only store rows. Others, such as FEDERATED, mean something that InnoDB cannot do."""
_REMOVED_OPTIONS = ("ENCRYPTION", "ENCRYPTED", "ENCRYPTION_KEY_ID", "PAGE_CHECKSUM", "TRANSACTIONAL")
_MYSQL_COLLATION = re.compile(r"UTF8MB4_(?:(\w+)_)?0900_(AI_CI|AS_CI|AS_CS|BIN)")
_LANGUAGES = {
    **dict.fromkeys(("", "bg", "mn_cyrl", "ru"), ""),
    **dict.fromkeys(("bs", "hr", "sr_latn"), "croatian_"),
    **dict.fromkeys(("da", "nb", "nn"), "danish_"),
    **dict.fromkeys(("es", "gl"), "spanish_"),
    "cs": "czech_",
    "de_pb": "german2_",
    "eo": "esperanto_",
    "es_trad": "spanish2_",
    "et": "estonian_",
    "hu": "hungarian_",
    "is": "icelandic_",
    "la": "roman_",
    "lt": "lithuanian_",
    "lv": "latvian_",
    "pl": "polish_",
    "ro": "romanian_",
    "sk": "slovak_",
    "sl": "slovenian_",
    "sv": "swedish_",
    "tr": "turkish_",
    "vi": "vietnamese_",
}
"""MySQL's language codes, and MariaDB's names for the same order."""
_INVISIBLE_COLUMN = b"/*!80023 INVISIBLE */"


class Plan(NamedTuple):
    """What to do with a statement."""

    sql: bytes
    """Empty if the statement is skipped."""
    verb: str
    """Its first word in upper case."""
    changes: list[str]
    """The kind of each change."""
    schema: str = ""
    """The schema that it selects, creates, alters or drops."""


class _Token(NamedTuple):
    kind: str
    """`word`, `quoted`, `symbol`, or `mysql` for a comment that only MySQL executes."""
    start: int
    text: bytes

    @property
    def end(self) -> int:
        return self.start + len(self.text)

    @property
    def keyword(self) -> str:
        """The text in upper case; `?` for a string or a quoted name."""
        return "?" if self.kind == "quoted" else self.text.decode("latin-1").upper()

    @property
    def name(self) -> str:
        """The text without its quotes."""
        quote = self.text[:1]
        text = self.text[1:-1].replace(quote * 2, quote) if self.kind == "quoted" else self.text
        return text.decode(errors="replace")


class _Edit(NamedTuple):
    start: int
    end: int
    replacement: bytes
    change: str


@functools.cache
def _compile_token(quoting: Quoting) -> re.Pattern[bytes]:
    parts = (
        b"(?P<mysql>%s)" % MYSQL_COMMENT,
        rb"%s|/\*M?!\d*|\*/" % COMMENT,
        b"(?P<quoted>%s)" % quoting.pattern,
        rb"(?P<word>(?:@@)?[\w$\x80-\xff]+)|(?P<symbol>\S)",
    )
    return re.compile(b"|".join(parts), re.DOTALL)


def _tokenize(sql: bytes, quoting: Quoting) -> Iterator[_Token]:
    for match in _compile_token(quoting).finditer(sql):
        if match.lastgroup:
            yield _Token(match.lastgroup, match.start(), match[0])


def _format_head(tokens: list[_Token]) -> str:
    return "".join(f"{token.keyword} " for token in tokens[:_HEAD_TOKENS])


def plan(statement: Statement, quoting: Quoting) -> Plan:
    """Returns what to run for `statement`. Raises DumpError if MariaDB or InnoDB have no equivalent."""
    sql = statement.sql
    first_tokens = list(
        itertools.islice((token for token in _tokenize(sql, quoting) if token.kind != "mysql"), _HEAD_TOKENS)
    )
    head = _format_head(first_tokens)
    verb = first_tokens[0].keyword if first_tokens else ""
    if verb == "SOURCE":
        raise DumpError(statement.line, "expected SQL, found the client's command `source`; put that file's text here")
    for change, pattern in _SKIPPED.items():
        if pattern.match(head):
            is_variable = verb == "SET" and "ROLE " not in head
            if is_variable and any(token.text == b"," for token in _tokenize(sql, quoting)):
                raise DumpError(statement.line, "cannot skip only a part of this SET; give each variable its own")
            return Plan(b"", verb, [change])
    if verb in _ROW_STATEMENTS and b"/*!" not in sql:
        return Plan(sql, verb, [])
    edits = list(_edit_mysql_comments(_tokenize(sql, quoting)))
    if verb in _ROW_STATEMENTS or not verb:
        return Plan(sql if verb else b"", verb, sorted({edit.change for edit in edits}))
    schema = ""
    if verb in ("CREATE", "ALTER", "SET", "USE", "DROP"):
        tokens = [token for token in _tokenize(sql, quoting) if token.kind != "mysql"]
        edits += [*_edit_definer(tokens), *_edit_collations(tokens, statement.line)]
        if (match := _SCHEMA_STATEMENT.match(head)) and len(tokens) > (index := match[0].count(" ")):
            schema = tokens[index].name
        if schema or _TABLE_STATEMENT.match(head):
            edits += _edit_options(tokens, statement.line)
    for edit in sorted(edits, reverse=True):
        line_breaks = b"\n" * (sql.count(b"\n", edit.start, edit.end) - edit.replacement.count(b"\n"))
        sql = sql[: edit.start] + edit.replacement + line_breaks + sql[edit.end :]
    return Plan(sql, verb, [edit.change for edit in edits], schema)


def _edit_mysql_comments(tokens: Iterator[_Token]) -> Iterator[_Edit]:
    for token in tokens:
        if token.text == _INVISIBLE_COLUMN:
            yield _Edit(token.start, token.end, b"INVISIBLE", "invisible column kept")
        elif token.kind == "mysql":
            keywords = re.match(rb"/\*!\d+ *((?:[A-Z]+\b ?){0,2})", token.text)
            label = keywords[1].decode().strip() if keywords else ""
            change = f"/*!{token.text[3:8].decode()} {label or '…'} */ ignored, because it is only for MySQL"
            yield _Edit(token.start, token.end, token.text, change)


def _edit_definer(tokens: list[_Token]) -> Iterator[_Edit]:
    """Makes the importing user the definer. To name another one needs a privilege that lets a user become anyone."""
    match = _BEFORE_DEFINER.match(_format_head(tokens))
    if (
        match is None
        or len(tokens) <= (first := match[0].count(" ")) + 2
        or tokens[first].keyword.startswith("CURRENT_")
    ):
        return
    last = first
    if tokens[first + 1].text == b"@":
        last = first + 2
        while last + 1 < len(tokens) and tokens[last].kind != "quoted" and tokens[last + 1].start == tokens[last].end:
            last += 1  # an address without quotes
    yield _Edit(tokens[first].start, tokens[last].end, b" CURRENT_USER ", "DEFINER replaced by the importing user")


def _edit_collations(tokens: list[_Token], line: int) -> Iterator[_Edit]:
    for index, token in enumerate(tokens):
        before = [other.keyword for other in tokens[max(index - 2, 0) : index] if other.text != b"="][-1:]
        is_collation = before == ["COLLATE"] or (token.kind == "word" and "COLLATION_" in "".join(before))
        if not is_collation or (match := _MYSQL_COLLATION.fullmatch(token.name.upper())) is None:
            continue
        name = token.name.lower()
        language = _LANGUAGES.get((match[1] or "").lower())
        if language is None:
            raise DumpError(line, f"MariaDB has no collation like {name}; choose another one in the dump")
        other = "utf8mb4_nopad_bin" if match[2] == "BIN" else f"utf8mb4_uca1400_{language}nopad_{match[2].lower()}"
        yield _Edit(token.start, token.end, other.encode(), f"collation {name} replaced by {other}")


def _edit_options(tokens: list[_Token], line: int) -> Iterator[_Edit]:
    """Edits the `NAME=VALUE` options of a table, its partitions, or a schema."""
    depth = 0
    is_in_partitions = False
    for index, (option, equals, value) in enumerate(zip(tokens, tokens[1:], tokens[2:], strict=False)):
        depth += (option.text == b"(") - (option.text == b")")
        is_in_partitions |= depth == 0 and option.keyword == "PARTITION"
        if depth == 0 and option.keyword == "SELECT":
            return
        if equals.text != b"=" or depth > 2 * is_in_partitions:
            continue
        name = option.name.upper()
        setting = value.name.upper()
        if option.keyword == "ENGINE" and setting != "INNODB":
            if setting not in _PLAIN_ENGINES:
                raise DumpError(
                    line, f"expected a table that InnoDB can hold, found the engine {setting}; leave it out"
                )
            yield _Edit(value.start, value.end, b"InnoDB", f"engine {value.name} replaced by InnoDB")
        elif name in _REMOVED_OPTIONS or (name == "ROW_FORMAT" and setting in ("FIXED", "PAGE")):
            start = tokens[index - 1].start if tokens[index - 1].keyword == "DEFAULT" else option.start
            yield _Edit(start, value.end, b" ", f"option {name} removed")
        elif option.keyword == "DIRECTORY":
            yield _Edit(tokens[index - 1].start, value.end, b" ", "option DIRECTORY removed")
