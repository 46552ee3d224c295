"""The requests and replies of a volume's clients, and the check that the log can explain them.

Each event is one line of JSON, written with one `write` to a file that is opened for appending. So several processes
can share the file, and a killed process cuts no line. Times are from the machine's monotonic clock, which all processes
share.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from sixfold.machine import clock as clocks


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The start or the end of an operation."""

    type: Literal["invoke", "ok", "fail", "info"]
    """`fail`: the operation had no effect and never will have one. `info`: the outcome is unknown."""
    process: str
    """The client; it has one operation at a time."""
    number: int
    """Counts the operations of the process."""
    at_ns: int
    f: Literal["append", "read"]
    lsn: int = 0
    """LSN of the first record."""
    records: tuple[str, ...] = ()


class Operation(msgspec.Struct, frozen=True):
    """An operation. Its outcome is `info` if its process was killed."""

    invoked: Event
    completed: Event | None = None

    @property
    def outcome(self) -> str:
        return self.completed.type if self.completed is not None else "info"

    @property
    def name(self) -> str:
        return f"{self.invoked.process}#{self.invoked.number}"


class Recorder:
    """Writes the events of one process."""

    def __init__(self, path: Path, clock: clocks.Clock) -> None:
        self._path = path
        self._clock = clock
        self._counts: collections.Counter[str] = collections.Counter()

    def invoke(self, process: str, f: Literal["append", "read"], records: Sequence[str] = ()) -> Event:
        """Records the start of an operation. Returns the event that `complete` needs."""
        self._counts[process] += 1
        number = self._counts[process]
        return self._write(Event(type="invoke", process=process, number=number, at_ns=0, f=f, records=tuple(records)))

    def complete(
        self, invoked: Event, outcome: Literal["ok", "fail", "info"], lsn: int = 0, records: Sequence[str] = ()
    ) -> None:
        """Records the end of an operation."""
        self._write(msgspec.structs.replace(invoked, type=outcome, lsn=lsn, records=tuple(records)))

    def _write(self, event: Event) -> Event:
        event = msgspec.structs.replace(event, at_ns=int(self._clock.monotonic() * 1e9))
        line = msgspec.json.encode(event) + b"\n"
        with self._path.open("ab", buffering=0) as file:
            written = file.write(line)
        assert written == len(line), "a regular file takes a line whole, or raises"
        return event


def read(path: Path) -> list[Operation]:
    """Returns the operations in a file, without a last line that is not complete."""
    operations: dict[tuple[str, int], Operation] = {}
    for line in path.read_bytes().split(b"\n")[:-1]:
        event = msgspec.json.decode(line, type=Event)
        key = event.process, event.number
        operations[key] = Operation(event) if event.type == "invoke" else Operation(operations[key].invoked, event)
    return list(operations.values())


def find_violations(records_by_node: dict[str, list[bytes]], history: Sequence[Operation]) -> list[str]:
    """Returns what contradicts the final log; `records_by_node` has all records of each node."""
    first, *others = records_by_node
    records = [record.decode() for record in records_by_node[first]]
    lsns: dict[str, list[int]] = {}
    for lsn, record in enumerate(records, 1):
        lsns.setdefault(record, []).append(lsn)
    problems = [
        f"{record[:40]} is there {len(record_lsns)} times"
        for record, record_lsns in lsns.items()
        if len(record_lsns) > 1
    ]
    for other in others:
        pairs = enumerate(zip(records_by_node[first], records_by_node[other], strict=True), 1)
        problems += [
            f"nodes {first} and {other} differ at LSN {lsn}"
            for lsn, (left_record, right_record) in pairs
            if left_record != right_record
        ][:3]
    for operation in history:
        present = [lsns[record][0] for record in operation.invoked.records if record in lsns]
        if operation.outcome == "fail" and present:
            problems.append(f"{operation.name} was rejected, but LSN {present[0]} has a record of it")
        elif operation.outcome == "info" and present:
            problems += _missing(operation, present[0], operation.invoked.records, records)
        elif operation.completed is not None and operation.outcome == "ok":
            problems += _missing(
                operation, operation.completed.lsn, operation.invoked.records or operation.completed.records, records
            )
    return [*problems, *_out_of_order(history)]


def _missing(operation: Operation, lsn: int, expected: Sequence[str], records: Sequence[str]) -> Iterator[str]:
    actual = records[lsn - 1 : lsn - 1 + len(expected)]
    if actual != list(expected):
        yield f"{operation.name} expects {list(expected)} at LSN {lsn}, which has {actual}"


def _out_of_order(history: Sequence[Operation]) -> Iterator[str]:
    """Finds appends whose LSN is lower than one that a client had seen before the append started."""
    ended = [
        (
            operation.completed.at_ns,
            operation.completed.lsn + len(operation.invoked.records or operation.completed.records) - 1,
        )
        for operation in history
        if operation.completed is not None and operation.outcome == "ok"
    ]
    ended.sort(reverse=True)
    highest_lsn = 0
    for operation in sorted(history, key=lambda operation: operation.invoked.at_ns):
        while ended and ended[-1][0] < operation.invoked.at_ns:
            highest_lsn = max(highest_lsn, ended.pop()[1])
        if (
            operation.completed is not None
            and operation.invoked.f == "append"
            and 0 < operation.completed.lsn <= highest_lsn
        ):
            yield f"{operation.name} is at LSN {operation.completed.lsn}, but a client had seen LSN {highest_lsn} before it began"


class Progress:
    """Follows a history while it is written."""

    def __init__(self, history: Path, clock: clocks.Clock) -> None:
        self._history = history
        self._clock = clock
        self._offset = 0
        self._since_ns = 0
        self._invoked_ns: dict[str, int] = {}
        """When each session started its current operation."""
        self._starts: dict[str, int] = {}
        """The newest start of each client process; sessions of earlier ones are gone."""
        self._sessions: dict[str, dict[str, int]] = {}
        """When each session started the append that was acknowledged last."""
        self.counts: collections.Counter[str] = collections.Counter()
        """Events by type."""

    def mark(self) -> None:
        """From now on only replies to new requests count."""
        self._read_new_events()
        self._since_ns = int(self._clock.monotonic() * 1e9)

    def has_any_reply(self) -> bool:
        """Whether any session had a reply since the mark."""
        self._read_new_events()
        return any(
            invoked_ns > self._since_ns for sessions in self._sessions.values() for invoked_ns in sessions.values()
        )

    def has_all_replies(self, names: Iterable[str]) -> bool:
        """Whether all sessions of these processes, as they run now, had one."""
        self._read_new_events()
        return all(min(self._sessions.get(name, {}).values(), default=0) > self._since_ns for name in names)

    def _read_new_events(self) -> None:
        if not self._history.exists():
            return
        with self._history.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        complete_lines = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete_lines)
        for line in complete_lines.splitlines():
            self._apply(msgspec.json.decode(line, type=Event))

    def _apply(self, event: Event) -> None:
        self.counts[event.type] += 1
        process, _, session = event.process.partition(".")
        name, _, start = process.rpartition("-")
        if int(start) > self._starts.get(name, 0):
            self._starts[name] = int(start)
            self._sessions[name] = {}
        if int(start) < self._starts[name]:
            return
        if event.type == "invoke":
            self._invoked_ns[event.process] = event.at_ns
            self._sessions[name].setdefault(session, 0)
        elif event.type == "ok" and event.f == "append":
            self._sessions[name][session] = self._invoked_ns[event.process]
