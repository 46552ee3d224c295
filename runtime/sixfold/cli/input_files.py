"""Splits the input file of a command into records: its lines, or its JSON values if they span lines."""

from __future__ import annotations

import functools
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, NamedTuple

import msgspec
import typer

from sixfold.cli import base, output
from sixfold.errors import UsageError
from sixfold.files import text_files

LINE_BYTES_MAX = 16 * 1024 * 1024
DOCUMENT_BYTES_MAX = 64 * 1024 * 1024
"""For JSON that spans lines, which is read at once."""
_VALUE_START = re.compile(r"[^ \t\r\n]")
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str)  # it only has to find the end of a value

BinaryOption = Annotated[
    bool, typer.Option("--binary", help="The lines of --file are bytes, not text; keep them as they are.")
]


class InputError(UsageError):
    """A part of the input is invalid. The message names its line."""


class Entry(NamedTuple):
    """The content of one record, and the line at which it starts."""

    line: int
    value: bytes
    item: int = 0
    """Its number in a JSON array, from 1."""

    def describe(self, file: str) -> str:
        return f"{base.name_input(file)} line {self.line}" + (f", item {self.item}" if self.item else "")


def read_bytes(file: str) -> Iterator[Entry]:
    """Yields the lines of `--binary` with their ends. Raises UsageError."""
    with base.open_input(file) as stream:
        yield from _number_lines(file, iter(functools.partial(stream.readline, LINE_BYTES_MAX + 1), b""))


def read_text(file: str, on_encoding: Callable[[str], None] | None = None) -> Iterator[Entry]:
    """Yields the lines with their ends, in UTF-8. Raises UsageError."""
    name = base.name_input(file)
    with base.open_input(file) as stream:
        lines = text_files.read_lines(stream, name, chars_max=LINE_BYTES_MAX + 1, newline="\n", on_encoding=on_encoding)
        # Files that `cat` has joined have further byte order marks.
        yield from _number_lines(file, (line.removeprefix("\ufeff").encode() for line in lines))


def read_unchecked_text(file: str) -> Iterator[Entry]:
    """As `read_text`, for records without a type. No later check would show that binary values were taken for text."""
    name = base.name_input(file)
    advice = "to keep its bytes, use --binary"

    def check(encoding: str) -> None:
        if encoding.endswith(("-le", "-be")):  # guessed from zero bytes, without a byte order mark
            raise text_files.EncodingError(name, 1)
        if not encoding.startswith("utf-8"):
            output.print_note(f"note: {name} is converted from {encoding.upper()} to UTF-8; {advice}")

    try:
        yield from read_text(file, check)
    except text_files.EncodingError as error:
        raise InputError(f"{error}, or {advice}") from error


def _number_lines(file: str, lines: Iterable[bytes]) -> Iterator[Entry]:
    for entry in itertools.starmap(Entry, enumerate(lines, 1)):
        if len(entry.value) > LINE_BYTES_MAX:
            raise InputError(f"{entry.describe(file)}: longer than {LINE_BYTES_MAX:,} bytes; write one record per line")
        yield entry


def split_values(file: str, lines: Iterator[Entry]) -> Iterator[Entry]:
    """Yields each line that is not blank, or each JSON value from where one spans lines. Raises UsageError."""
    is_first = True
    for line in lines:
        content = line.value.strip()
        if not content:
            continue
        # Further down, an incomplete line is a broken record among whole ones.
        if content in (b"{", b"[") or (is_first and _is_part_of_document(content.decode())):
            yield from _split_document(file, line, lines)
            return
        is_first = False
        yield Entry(line.line, line.value.rstrip(b"\r\n"))


def split_array(entry: Entry) -> Iterator[Entry]:
    """Yields the items of `entry` if it is a JSON array, and otherwise `entry`."""
    try:
        items = msgspec.json.decode(entry.value, type=list[msgspec.Raw])
    except msgspec.MsgspecError, RecursionError:
        yield entry
        return
    line, counted, end = entry.line, 0, entry.value.index(b"[") + 1
    for number, item in enumerate(map(bytes, items), 1):
        start = entry.value.index(item, end)
        line += entry.value.count(b"\n", counted, start)
        counted, end = start, start + len(item)
        yield Entry(line, item, number)


def _is_part_of_document(line: str) -> bool:
    """Whether `line` starts a JSON object or array that it does not end, or has several objects."""
    try:
        _DECODER.decode(line)
    except json.JSONDecodeError as error:
        return line[0] in "{[" and (error.pos == len(line) or (line[0], line[error.pos]) == ("{", "{"))
    except RecursionError:
        return False
    return False


def _split_document(file: str, first: Entry, rest: Iterator[Entry]) -> list[Entry]:
    content = bytearray(first.value)
    for line in rest:
        content += line.value
        if len(content) > DOCUMENT_BYTES_MAX:
            raise InputError(
                f"{first.describe(file)}: more than {DOCUMENT_BYTES_MAX:,} bytes of JSON that spans lines; write one "
                "record per line, for an array with `jq -c '.[]'`"
            )
    text = content.decode()
    entries = []
    number, counted, end = first.line, 0, 0
    while found := _VALUE_START.search(text, end):
        number += text.count("\n", counted, found.start())
        counted = found.start()
        try:
            _, end = _DECODER.raw_decode(text, found.start())
        except json.JSONDecodeError as error:
            raise InputError(
                f"{base.name_input(file)} line {first.line + error.lineno - 1}: not valid JSON, in the value that "
                f"starts at line {number}: {error.msg}"
            ) from None
        except RecursionError:
            raise InputError(f"{base.name_input(file)} line {number}: the JSON is nested too deeply") from None
        entries.append(Entry(number, text[found.start() : end].encode()))
    return entries
