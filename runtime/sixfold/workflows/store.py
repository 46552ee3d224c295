"""The rows of a workflow's table, and `RunReader`, which reads them without the workflow's code.

| key | value |
|---|---|
| `run/RUN_ID` | `Head`: the run's status, with the newest entries of its history |
| `history/HISTORY_ID/PAGE` | older entries |
| `pending/TOKEN/INDEX` | `Pending`: an entry that waits, for example because the run is stuck |
| `backlog/TOKEN/INDEX` | `Entry`: a signal that the run cannot take yet, or any more (`signal_backlog.py`) |
| `response/DIGEST` | the value of `run.reply`, by run and request |
| `held/TOKEN/DUE_MS/INDEX` | `Pending`: a signal that waits for an earlier timer (`signal_order.py`) |
| `stuck/RUN_ID` | nothing; an index of the stuck runs |
| `signal/DIGEST` | a digest of its content; recognizes a signal that arrives twice |
| `running/HISTORY_ID/NUMBER` | `Task`: a step with a recorded attempt |
| `waiting/HISTORY_ID/NUMBER` | `Task`: a step between attempts |
| `queue/DUE_MS/HISTORY_ID/NUMBER` | nothing; the order in which waiting steps start |

All rows of a run are in the partition of its id. Values are bytes that hold MessagePack.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Any, Literal, NamedTuple, Protocol

import msgspec

from sixfold.bus.base import Bus
from sixfold.bus.own_events import UnknownFormatError
from sixfold.bus.partitioner import select_partition
from sixfold.machine import clock as clocks
from sixfold.state import queries
from sixfold.state.table import Table
from sixfold.workflows import history
from sixfold.workflows.history import Entry, Failure, Waiting
from sixfold.workflows.inbox import INBOX_SUFFIX, STATUS_SUFFIX, Parent
from sixfold_events.records import cloudevents

TABLE = "sixfold-runs"
RUN = "run/"
STUCK = "stuck/"
RUNNING = "running/"
WAITING = "waiting/"
QUEUE = "queue/"
WAITING_COMMANDS_MAX = 100
"""Open commands that `RunInfo.waiting` lists."""
BACKLOG_SIGNALS_MAX = 1_000
"""Signals of a backlog that are read for display and checks."""
RESUME_MANUALLY = b"manual"
"""Value in the index of stuck runs: a new owner must not resume this run, because that may kill the process."""
REPLY_S = 86400
"""How long a client can read the value of `run.reply`."""
NO_OPEN_RUN = b""
"""The reply to a request that no run has got. No encoded value is empty."""
REASON_CHARS_MAX = 10_000
EVENT_ID_CHARS_MAX = 500
SUSPECT_INTERRUPTIONS = 2
"""A step starts on probation after this many interruptions in a row. One says nothing: any process can be killed."""
SUSPECT_STRIKES = 2
"""From this many interruptions in a row on probation, each counts as a failed attempt."""
INTERRUPTIONS_MAX = 20
"""From this many interruptions in a row, each counts. So a step also fails if it kills its process after its probation."""
_SCAN_ROWS = 100

Status = Literal["running", "stuck", "completed", "failed", "cancelled"]
ENDED = ("completed", "failed", "cancelled")


class RunInfo(msgspec.Struct, omit_defaults=True, kw_only=True):
    """What is known about a run without its history. Times are milliseconds since 1970."""

    id: str
    status: Status
    version: int = 0
    """The `version=` of the workflow when the current history started."""
    started_ms: int = 0
    updated_ms: int = 0
    ended_ms: int = 0
    entries: int = 0
    """Length of the current history."""
    restarts: int = 0
    """Calls of `run.again`, and runs of this id that `signal_with_start` has replaced."""
    result: bytes = b""
    """The encoded result of a completed run."""
    failure: Failure | None = None
    """Why the run has failed, is stuck, or was terminated."""
    waiting: Waiting = Waiting()
    """What the run waits for, with at most `WAITING_COMMANDS_MAX` commands."""
    state: dict[str, Any] = {}
    """The values of `run.set_state`, as JSON types."""
    unreceived_signals: dict[str, int] = {}
    """After the end: the number of signals that the run has not received, by event type. It includes later ones."""
    may_restart: bool = False
    """Whether the run has ended, but one of its waiting signals may start the next run of its id."""
    correlation_id: str = ""
    parent: Parent | None = None
    start_offset: int = -1
    """Offset in the inbox of the message that started the run."""
    offset: int = -1
    """Offset in the inbox of the last handled message when the run last changed. Offsets repeat in a new inbox."""

    @property
    def has_ended(self) -> bool:
        return self.status in ENDED

    def accepts_signal(self, *, can_start: bool) -> bool:
        """Whether this run, or the next one of its id, can receive a signal. `can_start` is for `signal_with_start`."""
        return not self.has_ended or self.may_restart or (can_start and self.status != "failed")


class Backlog(msgspec.Struct, array_like=True):
    """The indexes of the signals that wait in the table."""

    start: int = 0
    end: int = 0
    expiring_end: int = 0
    """The rows from `start` to before this index have a time of expiry."""
    counts: dict[str, int] = {}
    """By event type."""

    @property
    def is_empty(self) -> bool:
        return self.start == self.end


class StartIdentity(msgspec.Struct, frozen=True, array_like=True):
    """What recognizes a copy of the event that has started a run; see `repeats.py`."""

    digest: bytes
    event_id: str = ""
    """Empty if the event was not published with an id."""


class Head(msgspec.Struct, omit_defaults=True):
    """The main row of a run. Before the start, it exists only to count early signals."""

    token: str
    """Distinguishes the runs that have had the same id."""
    info: RunInfo
    pages: int = 0
    """Rows with older entries."""
    tail: list[msgspec.Raw] = []
    """The newest entries. So most messages write no other row for the history."""
    history_bytes: int = 0
    pending_start: int = 0
    pending_end: int = 0
    held_queues: dict[int, tuple[int, int]] = {}
    """For each due time, the start and the end of the indexes of the signals that wait for it."""
    held_after: int = 0
    """Pending entries below this index come before the held signals. The others come after them."""
    backlog: Backlog = msgspec.field(default_factory=Backlog)
    expiring_pages: int = 0
    """The pages that have a time of expiry, because the run has ended."""
    postponed_timers: dict[int, int] = {}
    """The new due times of the timeouts around steps that an operator has repeated, by timer number."""
    awaits_first_signal: bool = False
    """Whether a signal has started the run, and it has received none. Such a run must not restart in a loop."""
    start: StartIdentity | None = None
    """None if a signal or version 0.1.0 has started the run."""
    checked_entries: int = 0
    checked_backlog: int = 0
    """After the end: the unreceived signals before this position of the history, and this index, are dead letters."""

    @property
    def has_started(self) -> bool:
        return self.info.start_offset >= 0

    @property
    def has_leftovers(self) -> bool:
        """Whether there are rows of pending entries or held signals."""
        return self.pending_start < self.pending_end or bool(self.held_queues)

    @property
    def history_id(self) -> str:
        """Identifies the current history among all of the workflow. It is also the seed of its `Execution`."""
        return f"{self.token}.{self.info.restarts}"

    def add_expiring_key(self) -> str | None:
        """Returns the key of the next page or signal without a time of expiry, and counts it as having one."""
        if self.expiring_pages < self.pages:
            self.expiring_pages += 1
            return format_page_key(self.history_id, self.expiring_pages - 1)
        if self.backlog.expiring_end < self.backlog.end:
            self.backlog.expiring_end += 1
            return format_backlog_key(self.token, self.backlog.expiring_end - 1)
        return None

    def pop_expiring_key(self) -> str | None:
        """The reverse of `add_expiring_key`."""
        if self.expiring_pages:
            self.expiring_pages -= 1
            return format_page_key(self.history_id, self.expiring_pages)
        if self.backlog.expiring_end > self.backlog.start:
            self.backlog.expiring_end -= 1
            return format_backlog_key(self.token, self.backlog.expiring_end)
        return None


class Pending(msgspec.Struct, array_like=True):
    """An entry that is not in the history yet."""

    entry: Entry
    history_id: str = ""
    """The only history that may get it; empty for a start, a signal or a cancellation."""
    published_ms: int = 0
    """When a signal or the end of a child was published; 0 for other entries."""
    is_repeated: bool = False
    """Whether an operator has asked to repeat the step or the child that this entry would end."""


class Task(msgspec.Struct, array_like=True):
    """A step that has not ended."""

    run_id: str
    history_id: str
    number: int
    name: str
    argument: bytes
    correlation_id: str
    causation_id: str
    attempt: int = 1
    """Number of the running or next attempt."""
    starts: int = 0
    """Recorded starts, including the interrupted ones."""
    interruptions: int = 0
    """Starts in a row during which the process died."""
    time_ms: int = 0
    """When the running attempt was recorded, or when the next one is due. 0 while the step is unrunnable."""
    process: int = 0
    """Identifies the process of the running attempt."""
    is_cancelled: bool = False
    is_on_probation: bool = False
    """Whether the running attempt is the only young one in its process; see `scheduler.py`."""
    strikes: int = 0
    """Interruptions in a row during a probation."""
    excused: int = 0
    """The failed attempts that do not count, because an outage has caused them."""

    @property
    def path(self) -> str:
        return format_step_path(self.history_id, self.number)

    @property
    def is_suspect(self) -> bool:
        """Whether the step may be what kills the process."""
        return self.interruptions >= SUSPECT_INTERRUPTIONS

    def note_end(self, *, is_interrupted: bool) -> bool:
        """Notes the end of an attempt that has failed. Returns whether it counts toward `Retry.attempts_max`."""
        self.interruptions = self.interruptions + 1 if is_interrupted else 0
        self.strikes = self.strikes + 1 if is_interrupted and self.is_on_probation else 0
        return not is_interrupted or self.strikes >= SUSPECT_STRIKES or self.interruptions >= INTERRUPTIONS_MAX


class QueueEntry(NamedTuple):
    """The place of a waiting step in the queue."""

    due_ms: int
    path: str

    @property
    def key(self) -> str:
        return f"{QUEUE}{self.due_ms:020d}/{self.path}"


def _build_decoder[T](row_type: type[T]) -> Callable[[bytes | msgspec.Raw], T]:
    """Returns a decoder whose error stops the worker, so that it changes no run of a later version."""
    decoder = msgspec.msgpack.Decoder(row_type)

    def decode(row: bytes | msgspec.Raw) -> T:
        try:
            return decoder.decode(row)
        except msgspec.ValidationError as error:
            raise UnknownFormatError.at(f"the table {TABLE}", f"a row in another format ({error})") from error

    return decode


encode = msgspec.msgpack.Encoder().encode
decode_head = _build_decoder(Head)
decode_pending = _build_decoder(Pending)
decode_entry = _build_decoder(Entry)
decode_task = _build_decoder(Task)
_decode_page = _build_decoder(list[Entry])


def format_step_path(history_id: str, number: int) -> str:
    """Returns the end of the keys of a step's rows."""
    return f"{history_id}/{number:09d}"


def format_page_key(history_id: str, page: int) -> str:
    """Returns the key of a row with older entries."""
    return f"history/{history_id}/{page}"


def format_pending_key(token: str, index: int) -> str:
    """Returns the key of a pending entry."""
    return f"pending/{token}/{index}"


def format_backlog_key(token: str, index: int) -> str:
    """Returns the key of a signal in the backlog."""
    return f"backlog/{token}/{index}"


def _format_response_key(run_id: str, event_id: str) -> str:
    return f"response/{cloudevents.derive_event_id(run_id, event_id, 0)}"


def format_held_key(token: str, due_ms: int, index: int) -> str:
    """Returns the key of a signal that waits for an earlier timer."""
    return f"held/{token}/{due_ms}/{index}"


def format_signal_key(run_id: str, event_id: str) -> str:
    """Returns the key of the row that says that a run has got a signal."""
    return f"signal/{cloudevents.derive_event_id(run_id, event_id, 0)}"


def parse_queue_key(key: str) -> QueueEntry:
    """The reverse of `QueueEntry.key`."""
    _, due_ms, path = key.split("/", 2)
    return QueueEntry(int(due_ms), path)


def put_reply(rows: Table[bytes], run_id: str, event_id: str, reply: bytes) -> None:
    """Stores the reply to the request `event_id`."""
    rows.put(_format_response_key(run_id, event_id), reply, ttl_s=REPLY_S)


def put_running(rows: Table[bytes], task: Task, *, now_ms: int, process: int) -> None:
    """Records the next start of a step."""
    task.starts = task.starts + 1
    task.time_ms = now_ms
    task.process = process
    task.is_on_probation = task.is_suspect
    rows.put(RUNNING + task.path, encode(task))


def put_waiting(rows: Table[bytes], task: Task, due_ms: int) -> None:
    """Adds a step to the queue."""
    task.time_ms = due_ms
    rows.put(WAITING + task.path, encode(task))
    rows.put(QueueEntry(due_ms, task.path).key, b"")


def delete_waiting(rows: Table[bytes], task: Task) -> None:
    """Removes a step from the queue."""
    rows.delete(WAITING + task.path)
    rows.delete(QueueEntry(task.time_ms, task.path).key)


class Rows(Protocol):
    """One partition of the table, in a worker or from outside."""

    async def get(self, key: str) -> bytes | None: ...

    async def scan(
        self, prefix: str = "", *, after: str | None = None, limit: int | None = None
    ) -> list[tuple[str, bytes]]: ...


async def scan_pages(rows: Rows, prefix: str) -> AsyncGenerator[list[tuple[str, bytes]]]:
    """Yields the rows whose keys begin with `prefix`, a few at a time."""
    after = None
    while page := await rows.scan(prefix, after=after, limit=_SCAN_ROWS):
        yield page
        after, _ = page[-1]


async def read_history(rows: Rows, head: Head) -> list[Entry] | None:
    """Returns the entries of a run's current history; None if a page is missing."""
    entries: list[Entry] = []
    for page in range(head.pages):
        data = await rows.get(format_page_key(head.history_id, page))
        if data is None:
            return None
        entries += _decode_page(data)
    entries += _decode_page(encode(head.tail))
    if start := next((entry for entry in entries if entry.kind == "start"), None):
        start.version = head.info.version  # an operator may have changed it
    return entries


async def truncate_history(rows: Table[bytes], head: Head, length: int) -> None:
    """Removes the entries after the first `length`. No page may be missing."""
    while head.info.entries > length:
        if not head.tail:
            head.pages -= 1
            key = format_page_key(head.history_id, head.pages)
            head.tail = msgspec.msgpack.decode(await rows.get(key, b""), type=list[msgspec.Raw])
            rows.delete(key)
        head.history_bytes -= len(head.tail.pop())
        head.info.entries -= 1
    head.expiring_pages = min(head.expiring_pages, head.pages)


class StoredRun(msgspec.Struct, frozen=True):
    """A run with its history."""

    info: RunInfo
    seed: str
    """For `Execution`."""
    entries: list[Entry]
    pending: list[Entry]
    """The entries that a stuck run has not applied yet."""
    held_entries: list[Entry] = []
    """The signals and ends of children that wait for an earlier timer."""
    backlog: list[Entry] = []
    """The first `BACKLOG_SIGNALS_MAX` signals that wait in the table. They follow the unreceived ones of `entries`."""
    queued_steps: list[int] = []
    """The numbers of the steps of `info.waiting` that wait for a slot or for a retry."""


async def list_workflows(bus: Bus) -> list[str]:
    """Returns the names of the workflows whose workers have run on `bus`, sorted."""
    topics = await bus.count_partitions()
    names = [topic.removesuffix(INBOX_SUFFIX) for topic in topics if topic.endswith(INBOX_SUFFIX)]
    names = sorted(name for name in names if name + STATUS_SUFFIX in topics)
    counts = await asyncio.gather(*(bus.count_table_partitions(name, TABLE) for name in names))
    return [name for name, count in zip(names, counts, strict=True) if count]


class RunReader:
    """Reads the committed runs of a workflow. No worker needs to run. Expired runs are invisible."""

    def __init__(self, bus: Bus, clock: clocks.Clock, workflow: str, *, as_of_s: float | None = None) -> None:
        """`as_of_s` is that of `Bus.read_row`."""
        self._bus = bus
        self._clock = clock
        self._as_of_s = as_of_s
        self._info = queries.TableInfo(workflow, TABLE, "table", bytes)

    async def read_info(self, run_id: str) -> RunInfo | None:
        """Returns None for an unknown run."""
        head = await _read_head(await self._open_partition(run_id), run_id)
        return None if head is None else head.info

    async def read_run(self, run_id: str) -> StoredRun | None:
        """Returns None for an unknown run."""
        rows = await self._open_partition(run_id)
        head = await _read_head(rows, run_id)
        while head is not None:
            entries = await read_history(rows, head)
            if entries is not None:
                held_entries = await _read_entries(rows, head, _list_held_keys(head))
                pending = await _read_entries(rows, head, _list_pending_keys(head))
                backlog = await _read_backlog(rows, head, BACKLOG_SIGNALS_MAX)
                steps = [command.number for command in head.info.waiting.commands if command.kind == "step"]
                queued = [step for step in steps if await rows.get(WAITING + format_step_path(head.history_id, step))]
                return StoredRun(head.info, head.history_id, entries, pending, held_entries, backlog, queued)
            history_id, head = head.history_id, await _read_head(rows, run_id)  # `run.again` has deleted the pages
            if head is not None and head.history_id == history_id:
                break  # they have expired
        return None

    async def read_early_signals(self, run_id: str) -> list[Entry]:
        """Returns the signals that wait for a run to start; none if it has started."""
        data = await (await self._open_partition(run_id)).get(RUN + run_id)
        return [] if data is None or (head := decode_head(data)).has_started else await self.read_waiting_entries(head)

    async def read_unreceived_signals(self, run_id: str) -> list[Entry]:
        """Returns all signals that a run has not received, oldest first; none for an unknown run."""
        rows = await self._open_partition(run_id)
        if (head := await _read_head(rows, run_id)) is None:
            return []
        buffered = history.find_unreceived(await read_history(rows, head) or [])
        later = await _read_entries(rows, head, _list_held_keys(head) + _list_pending_keys(head))
        backlog = await _read_backlog(rows, head, None)
        return [*buffered.values(), *backlog, *(entry for entry in later if entry.kind == "signal")]

    async def has_accepted_signal(self, run_id: str, event_id: str) -> bool:
        """Whether a worker has stored this signal within the last day."""
        rows = await self._open_partition(run_id)
        return await rows.get(format_signal_key(run_id, event_id)) is not None

    async def has_request(self, run_id: str, event_id: str) -> bool | None:
        """Whether the current history has the signal `event_id`, or can still get it.

        Returns None if the run has changed during the read, so that the signal may have moved to another row.
        """
        rows = await self._open_partition(run_id)
        head = await _read_head(rows, run_id)
        if head is None or (entries := await read_history(rows, head)) is None:
            return None
        entries += await _read_entries(rows, head, _list_held_keys(head) + _list_pending_keys(head))
        entries += await _read_backlog(rows, head, None)
        if any(entry.event_id == event_id for entry in entries):
            return True
        if (head.has_leftovers or not head.backlog.is_empty) and await _read_head(rows, run_id) != head:
            return None
        return False

    async def read_reply(self, run_id: str, event_id: str) -> bytes | None:
        """Returns the encoded reply to the request `event_id`; None if there is none."""
        rows = await self._open_partition(run_id)
        return await rows.get(_format_response_key(run_id, event_id))

    async def iter_runs(self, prefix: str = "", *, after: str | None = None) -> AsyncIterator[RunInfo]:
        """Yields the runs whose ids begin with `prefix` and sort after `after`, in the order of their ids."""
        async for head in self.iter_heads(prefix, after=after):
            if head.has_started:
                yield head.info

    async def iter_heads(self, prefix: str = "", *, after: str | None = None) -> AsyncIterator[Head]:
        """As `iter_runs`, but also yields the ids that have only early signals."""
        table = self._open(None)
        after_key = None if after is None else RUN + after
        while rows := await table.list_rows(RUN + prefix, after=after_key, limit=_SCAN_ROWS):
            for row in rows:
                yield decode_head(row.value)
            after_key = rows[-1].key

    async def read_waiting_entries(self, head: Head) -> list[Entry]:
        """Returns the entries that are pending or held, and the first of the backlog, which has the early signals."""
        keys = _list_pending_keys(head) + _list_held_keys(head)
        if not keys and head.backlog.is_empty:
            return []
        rows = await self._open_partition(head.info.id)
        backlog = await _read_backlog(rows, head, BACKLOG_SIGNALS_MAX)
        return backlog + [decode_pending(data).entry for key in keys if (data := await rows.get(key))]

    async def list_stuck_ids(self, *, after: str | None = None) -> list[str]:
        """Returns the ids of the stuck runs, sorted. It does not read the other runs."""
        rows = await self._open(None).list_rows(STUCK, after=None if after is None else STUCK + after)
        return [row.key.removeprefix(STUCK) for row in rows]

    async def _open_partition(self, run_id: str) -> queries.ReadOnlyTable[bytes]:
        count = await self._bus.count_table_partitions(self._info.function, TABLE)
        return self._open(select_partition(run_id.encode(), count) if count else None)

    def _open(self, partition: int | None) -> queries.ReadOnlyTable[bytes]:
        return queries.ReadOnlyTable(self._bus, self._clock, self._info, partition, as_of_s=self._as_of_s)


async def _read_head(rows: Rows, run_id: str) -> Head | None:
    data = await rows.get(RUN + run_id)
    head = None if data is None else decode_head(data)
    return head if head is not None and head.has_started else None


def _list_pending_keys(head: Head) -> list[str]:
    return [format_pending_key(head.token, index) for index in range(head.pending_start, head.pending_end)]


def _list_held_keys(head: Head) -> list[str]:
    queues = sorted(head.held_queues.items())
    return [format_held_key(head.token, due_ms, index) for due_ms, indexes in queues for index in range(*indexes)]


async def _read_entries(rows: Rows, head: Head, keys: list[str]) -> list[Entry]:
    stored = [decode_pending(data) for key in keys if (data := await rows.get(key))]
    return [row.entry for row in stored if row.history_id in ("", head.history_id)]


async def _read_backlog(rows: Rows, head: Head, limit: int | None) -> list[Entry]:
    signals: list[Entry] = []
    for index in range(head.backlog.start, head.backlog.end):
        if len(signals) == limit:
            break
        if (data := await rows.get(format_backlog_key(head.token, index))) is not None:
            signals.append(decode_entry(data))
    return signals
