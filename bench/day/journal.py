"""The record of a run, as JSON lines in its directory. The report is computed from it."""

from __future__ import annotations

from pathlib import Path

import msgspec

FILE = "journal.jsonl"


class Operation(msgspec.Struct, tag=True):
    """Something that the operator did. Times are Unix seconds."""

    started_s: float
    ended_s: float
    name: str
    result: str
    has_failed: bool


class Sample(msgspec.Struct, tag=True):
    """The resources in use at one time, by measure (such as `sockets`) and subject (such as `gateway`)."""

    time_s: float
    values: dict[str, dict[str, float]]


class Backlog(msgspec.Struct, tag=True):
    """The number of orders that customers have placed, and that have not ended."""

    time_s: float
    orders: int


class LoggedError(msgspec.Struct, tag=True):
    """A line of a log that reports an error. Its time is when it was read, at most some seconds after it was written."""

    time_s: float
    log: str
    line: str


Entry = Operation | Sample | Backlog | LoggedError


def append(directory: Path, entry: Entry) -> None:
    with (directory / FILE).open("ab") as file:
        file.write(msgspec.json.encode(entry) + b"\n")


def read(directory: Path) -> list[Entry]:
    return msgspec.json.Decoder(Entry).decode_lines((directory / FILE).read_bytes())
