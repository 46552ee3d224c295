"""Reads the text files of users: UTF-8 with or without a byte order mark, and UTF-16, which PowerShell writes."""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from sixfold import errors

_HEAD_BYTES = 4
"""What `json.detect_encoding` looks at."""


class EncodingError(errors.UsageError):
    """A file is not text in an encoding of Unicode. The message does not quote it, because it may be a secret."""

    problem = "not UTF-8 text; save it as UTF-8"

    def __init__(self, name: object, line: int) -> None:
        super().__init__(f"{name}:{line}: {self.problem}")
        self.line = line


class _Rewound(io.RawIOBase):
    """A stream whose `head` was already read. A pipe cannot seek, and its `peek` may return a single byte."""

    def __init__(self, head: bytes, rest: BinaryIO) -> None:
        self._head = io.BytesIO(head)
        self._rest = rest if len(head) == _HEAD_BYTES else io.BytesIO()  # a terminal reports its end only once

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._head.readinto(buffer) or self._rest.readinto1(buffer)  # type: ignore[attr-defined]


def read_lines(
    file: Path | BinaryIO,
    name: object = None,
    *,
    chars_max: int = -1,
    newline: str | None = None,
    on_encoding: Callable[[str], None] | None = None,
) -> Iterator[str]:
    """Yields the lines of a file or stream; a line of more than `chars_max` characters in parts.

    `newline` is as for `open`. Raises OSError, or EncodingError with `name`, which is the path by default.
    """
    with file.open("rb") if isinstance(file, Path) else contextlib.nullcontext(file) as stream:
        head = stream.read(_HEAD_BYTES)
        encoding = json.detect_encoding(head)
        if on_encoding is not None:
            on_encoding(encoding)
        with io.TextIOWrapper(io.BufferedReader(_Rewound(head, stream)), encoding, newline=newline) as text:
            number = 1
            try:
                while line := text.readline(chars_max):
                    number += line.endswith("\n")
                    yield line
            except UnicodeDecodeError as error:  # in a block that is decoded ahead of its lines
                valid_text = error.object[: error.start].decode(error.encoding)
                raise EncodingError(name or file, number + valid_text.count("\n")) from None


def read(file: Path | BinaryIO, name: object = None, *, chars_max: int = -1) -> str:
    """Returns the text of `read_lines`, up to `chars_max` characters."""
    text = io.StringIO()
    for line in read_lines(file, name, chars_max=chars_max):
        text.write(line)
        if 0 <= chars_max <= text.tell():
            return text.getvalue()[:chars_max]
    return text.getvalue()
