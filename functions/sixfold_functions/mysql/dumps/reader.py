"""Splits a dump into SQL statements, without changing them.

Of the commands of the `mariadb` client it knows only DELIMITER. It runs nothing.

Source: MariaDB Knowledge Base, "Comment Syntax" and "String Literals".
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import IO, NamedTuple

from sixfold_functions.mysql.errors import DatabaseError

CHUNK_BYTES = 1 << 20
_DELIMITER_COMMAND = re.compile(rb"delimiter[ \t]+([^\s\\'\"`]{1,16})[ \t\r]*(?:\n|\Z)", re.IGNORECASE)
_SPACE = re.compile(rb"\s+|\xef\xbb\xbf|(?:--|#)[^\n]*|/\*(?:M?!999999|(?!M?!)).*?\*/", re.DOTALL)
"""What may come before a statement. The version 999999 marks a command for the client."""
_HEADER = re.compile(rb"-- (?:MySQL|MariaDB) dump \d")
_FOOTER = b"-- Dump completed"
_SAVE_TIME_ZONE = b"/*!40103 SET @OLD_TIME_ZONE="
_RESTORE_TIME_ZONE = re.compile(rb"/\*!40103 SET TIME_ZONE=(?:IFNULL\()?@OLD_TIME_ZONE")
"""A dump without comments has no header and no footer, but it has these two statements."""
MYSQL_COMMENT = rb"/\*!(?:50[7-9]\d\d|5[1-9]\d{3}|[6-9]\d{4})(?!\d).*?\*/"
"""An executable comment for MySQL 5.7 or newer. MariaDB skips it."""
_OTHER_FORMATS = {
    b"\xfd7zXZ": "xz; use `xz -dc`",
    b"BZh": "bzip2; use `bzip2 -dc`",
    b"\x28\xb5\x2f\xfd": "Zstandard; use `zstd -dc`",
    b"PK\x03\x04": "ZIP; use `unzip -p`",
    b"\xff\xfe": "UTF-16; use `iconv -f UTF-16 -t UTF-8`",
    b"\xfe\xff": "UTF-16; use `iconv -f UTF-16 -t UTF-8`",
}
"""Files that are not SQL text, by their first bytes."""
COMMENT = rb"(?:--(?=\s)|\#)[^\n]*|/\*(?!M?!).*?\*/"


def _repeat(pattern: bytes) -> bytes:
    """Matches `pattern` any number of times, without backtracking."""
    return b"(?:%s)*+" % pattern


class DumpError(DatabaseError):
    """The dump cannot be imported beyond a line."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(f"line {line:,}: {problem}")


class Quoting(NamedTuple):
    """How the session's `sql_mode` reads quotes."""

    has_escapes: bool = True
    has_ansi_quotes: bool = False

    @classmethod
    def from_sql_mode(cls, sql_mode: str) -> Quoting:
        """Returns the quoting of a session with `sql_mode`."""
        modes = sql_mode.split(",")
        return cls("NO_BACKSLASH_ESCAPES" not in modes, "ANSI_QUOTES" in modes)

    @property
    def pattern(self) -> bytes:
        """Matches a string literal or a quoted name."""
        escapes = {b"'": self.has_escapes, b'"': self.has_escapes and not self.has_ansi_quotes, b"`": False}
        return b"|".join(
            (b"Q%sQ" % _repeat(rb"[^Q\\]++|\\.|QQ" if has_escapes else rb"[^Q]++|QQ")).replace(b"Q", quote)
            for quote, has_escapes in escapes.items()
        )


class Statement(NamedTuple):
    """One statement without its delimiter, and the number of its first line."""

    line: int
    sql: bytes


@functools.lru_cache(maxsize=16)
def _compile_body(delimiter: bytes, quoting: Quoting) -> re.Pattern[bytes]:
    """Matches SQL up to the delimiter, a client command, or a string or comment that does not end."""
    plain = rb"[^'\"`/#\\\-" + re.escape(delimiter[:1]) + rb"]++"
    executable_comment = rb"/\*(?!!(?:50[7-9]\d\d|5[1-9]\d{3}|[6-9]\d{4})(?!\d))M?!"
    parts = (plain, quoting.pattern, COMMENT, MYSQL_COMMENT, executable_comment, rb"\\N", rb"(?!/\*)[^'\"`\\]")
    return re.compile(_repeat(rb"(?!%s)(?:%s)" % (re.escape(delimiter), b"|".join(parts))), re.DOTALL)


class DumpReader:
    """Reads statements of up to `statement_bytes_max` from `file`. It holds about one statement in memory."""

    def __init__(self, file: IO[bytes], statement_bytes_max: int) -> None:
        self.quoting = Quoting()
        """Set it when a statement has changed `sql_mode`."""
        self.read_bytes = 0
        self.has_end_mark = False
        """Whether the dump has a last line or statement, by which a cut is noticed."""
        self.line = 1
        """The line at which the next statement is looked for."""
        self._file = file
        self._statement_bytes_max = statement_bytes_max
        self._delimiter = b";"
        self._buffer = b""
        """It ends at the end of a line, so only a string or a block comment can be incomplete."""
        self._start = 0
        self._needs_footer = False

    def __iter__(self) -> Iterator[Statement]:
        """Yields the statements. Raises DumpError, also if the dump is cut off, and the errors of the file."""
        needs_last_statements = False
        self._read_more()
        for magic, description in _OTHER_FORMATS.items():
            if self._buffer.startswith(magic):
                raise DumpError(1, f"expected SQL text, plain or with gzip, found {description}, and import its output")
        while self._skip_to_statement():
            length = self._measure_statement()
            statement = Statement(self.line, self._buffer[self._start : self._start + length])
            self._advance(self._start + length + len(self._delimiter))
            if statement.sql.startswith(_SAVE_TIME_ZONE):
                needs_last_statements = True
            elif _RESTORE_TIME_ZONE.match(statement.sql):
                needs_last_statements = False
                self.has_end_mark = True
            yield statement
        self._check_footer("the end")
        if needs_last_statements:
            raise DumpError(self.line, "expected `SET TIME_ZONE=@OLD_TIME_ZONE`, found the end: the dump is incomplete")

    def _check_footer(self, place: str) -> None:
        if self._needs_footer:
            raise DumpError(self.line, f"expected `{_FOOTER.decode()}`, found {place}: the dump is incomplete")

    def _advance(self, position: int) -> None:
        self.line += self._buffer.count(b"\n", self._start, position)
        self._start = position

    def _read_more(self) -> bool:
        rest = self._buffer[self._start :]
        self._check_size(len(rest))
        chunk = self._file.read(max(CHUNK_BYTES, len(rest)))
        line_end = self._file.readline(self._statement_bytes_max + 1)
        self._check_size(len(line_end))
        self.read_bytes += len(chunk) + len(line_end)
        self._buffer = rest + chunk + line_end
        self._start = 0
        return bool(chunk)

    def _check_size(self, size: int) -> None:
        if size > self._statement_bytes_max:
            raise DumpError(
                self.line,
                f"expected statements and lines of at most {self._statement_bytes_max:,} bytes, found a longer one; "
                "raise the database's max_allowed_packet",
            )

    def _skip_to_statement(self) -> bool:
        while self._start < len(self._buffer) or self._read_more():
            if match := _SPACE.match(self._buffer, self._start):
                if _HEADER.match(match[0]):
                    self._check_footer("the start of another dump")
                    self._needs_footer = True
                elif match[0].startswith(_FOOTER):
                    self._needs_footer = False
                    self.has_end_mark = True
            elif match := _DELIMITER_COMMAND.match(self._buffer, self._start):
                self._delimiter = match[1]
            elif self._is_in_open_comment() and self._read_more():
                continue
            else:
                return True
            self._advance(match.end())
        return False

    def _is_in_open_comment(self) -> bool:
        return self._buffer.startswith(b"/*", self._start) and self._buffer.find(b"*/", self._start + 2) < 0

    def _measure_statement(self) -> int:
        body = _compile_body(self._delimiter, self.quoting)
        length = 0
        while True:
            match = body.match(self._buffer, self._start + length)
            assert match is not None
            length = match.end() - self._start
            if self._buffer.startswith(self._delimiter, match.end()):
                self._check_size(length)
                return length
            if self._buffer.startswith(b"\\", match.end()):
                line = self.line + self._buffer.count(b"\n", self._start, match.end())
                raise DumpError(line, "expected SQL, found a backslash command of the client; remove it")
            if not self._read_more():
                raise DumpError(
                    self.line,
                    f"expected `{self._delimiter.decode(errors='replace')}` after this statement, found the end: the "
                    "dump is incomplete",
                )
