"""Dead letters of a function: format, topics, and how to list, redrive or discard them.

`handled_letters.py` remembers which dead letters were handled. A redrive publishes a dead letter to the function's retry
topic and marks it as handled in one transaction. The function's workers discover that topic within
`WorkerSettings.topics_s`.
"""

from __future__ import annotations

import contextlib
import functools
import heapq
import itertools
import traceback
from collections import Counter, deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
)
from dataclasses import dataclass, field

import msgspec
import structlog

from sixfold import errors, topics
from sixfold.bus import binding, offset_metadata, reader, validation
from sixfold.bus.base import (
    Bus,
    BusRejectedError,
    BusUnavailableError,
    Header,
    NewRecord,
    Record,
    RecordTooLargeError,
    TopicPartition,
    TopicSpec,
)
from sixfold.bus.offset_metadata import PendingBatch
from sixfold.concurrency import waits
from sixfold.declaration.functions import AnyFunction, Function, Retry
from sixfold.machine import clock as clocks
from sixfold.outcomes import ConflictError
from sixfold.telemetry.metrics import Counters
from sixfold.worker.control.settings import DEFAULT, WorkerSettings
from sixfold.worker.control.topic_monitor import fetch_used_topics
from sixfold.worker.failures import retry
from sixfold.worker.failures.error_groups import ErrorGroups
from sixfold.worker.failures.handled_letters import HandledLetters, Mark
from sixfold_events.types.system import FunctionReport

# The format: the original record with additional headers for its position and the error.
# Value, key and headers keep their original bytes, so a redrive publishes the same record. The header names follow
# Spring's `kafka_dlt-…`. If a record fails again after a redrive, only the newest headers are kept. If a record is too
# large, it is stored without its value, and a header says so. The value is then read from the original topic, as long
# as it exists there.

PREFIX = "sixfold_dlq_"
MISSING = PREFIX + "missing"
"""Header of an incomplete dead letter. Its value is the reason."""
MESSAGE_CHARS_MAX = 2_000
STACK_CHARS_MAX = 8_000
_KEPT_DETAILS = ("attempts", "error-type", "error-message", "error-stack", "version", "positions", "batch")
"""A redriven record carries these details of its dead letter, for the case that it is skipped."""


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True):
    """A record that a function failed to handle, with its original position and the error."""

    topic: str
    """Topic of the original record."""
    partition: int
    offset: int
    timestamp_ms: int
    function: str
    attempts: int
    redrives: int
    """How often the record was redriven before it failed again."""
    error_type: str
    error_message: str
    error_stack: str
    key: bytes | None
    value: bytes | None
    headers: list[Header]
    """Headers of the original record."""
    missing: str
    """Why the value is missing and must be read from the original topic; empty if it is present."""
    version: str = ""
    """The id of the released version that failed; empty if the function was not released."""
    skipped: str = ""
    """Why the worker has not handled its last redrive. The error is then that of the dead letter before."""
    positions: str = ""
    """How far the function was when the record first failed (`failure_positions.py`); empty if that is unknown."""
    batch: str = ""
    """The `PendingBatch` with which the record has failed as a whole; empty if it can be redriven alone."""

    def to_record(self) -> Record:
        """Returns the original record."""
        return Record(self.topic, self.partition, self.offset, self.timestamp_ms, self.key, self.value, self.headers)


class CanaryStoppedError(errors.DeclarationError):
    """A worker with `stops_at_dead_letter` would have written a dead letter. The record stays uncommitted."""


def to_dead_letter(
    function: AnyFunction,
    record: Record,
    attempts: int,
    error: BaseException,
    redrives: int = 0,
    *,
    settings: WorkerSettings = DEFAULT,
    positions: str = "",
) -> NewRecord:
    """Converts `record` to a dead letter, after `function` has failed to handle it `attempts` times.

    `error` is the last attempt's error. `redrives` is how often the record was sent back from the dead-letter topic.
    Raises CanaryStoppedError if the worker's `settings` allow no dead letters.
    """
    if settings.stops_at_dead_letter:
        place = f"{record.topic}:{record.partition}:{record.offset}" if record.offset >= 0 else f"for {record.topic}"
        raise CanaryStoppedError(
            f"the record {place} would become a dead letter: {retry.describe(error)[:MESSAGE_CHARS_MAX]}"
        ) from error
    stack = "".join(traceback.format_exception(error))
    details = {
        "original-topic": record.topic,
        "original-partition": str(record.partition),
        "original-offset": str(record.offset),
        "original-timestamp": str(record.timestamp_ms),
        "function": function.name,
        "attempts": str(attempts),
        "redrives": str(redrives),
        "error-type": f"{type(error).__module__}.{type(error).__qualname__}",
        "error-message": errors.get_message(error)[:MESSAGE_CHARS_MAX],
        # Keep the end of the stack, because it names the line that raised.
        "error-stack": stack[-STACK_CHARS_MAX:],
    }
    if settings.version:
        details["version"] = settings.version
    if positions:
        details["positions"] = positions
    return NewRecord(
        topic=function.dead_letter_topic,
        partition=0,  # `DeadLetters` reads only this partition
        value=record.value,
        key=record.key,
        headers=[
            *strip_dead_letter_headers(record.headers),
            *((PREFIX + name, text.encode(errors="replace")) for name, text in details.items()),
        ],
    )


def to_skipped_letter(function: AnyFunction, redriven: Record, error: BaseException) -> NewRecord:
    """Converts a record of the retry topic to the dead letter that it was. `error` says why it is not handled."""
    original, _, redrives = retry.parse_retry_record(redriven)
    letter = to_dead_letter(function, original, 0, error, redrives)
    carried = dict(redriven.headers)
    details = {PREFIX + name: carried.get(retry.PREFIX + name) for name in _KEPT_DETAILS}
    details[PREFIX + "skipped"] = str(error)[:MESSAGE_CHARS_MAX].encode()
    headers = [header for header in letter.headers if header[0] not in details]
    return msgspec.structs.replace(letter, headers=[*headers, *details.items()])


def get_positions(redriven: Record) -> str:
    """Returns the `DeadLetter.positions` that a record of the retry topic carries."""
    return (dict(redriven.headers).get(retry.PREFIX + "positions") or b"").decode(errors="replace")


def get_batch(redriven: Record) -> PendingBatch | None:
    """Returns the `DeadLetter.batch` that a record of the retry topic carries."""
    return PendingBatch.parse((dict(redriven.headers).get(retry.PREFIX + "batch") or b"").decode(errors="replace"))


def with_detail(letter: NewRecord, name: str, text: str) -> NewRecord:
    """Returns a copy of a dead letter in which the detail `name` is `text`."""
    headers = [header for header in letter.headers if header[0] != PREFIX + name]
    return msgspec.structs.replace(letter, headers=[*headers, (PREFIX + name, text.encode())])


def advise_skipped(function: str, reason: str, number: int | str) -> str:
    """Returns the reason why a redrive was skipped, with the command that forces it; empty without a reason."""
    command = f"sixfold dlq redrive {function} {number} --out-of-order"
    return reason and f"its redrive was skipped: {reason}. To handle it anyway: {command}"


def parse_dead_letter(record: Record) -> DeadLetter:
    """Decodes a record of the dead-letter topic. Missing details are empty or -1."""
    details = {
        name.removeprefix(PREFIX): value.decode(errors="replace")
        for name, value in record.headers
        if name.startswith(PREFIX) and value is not None
    }
    return DeadLetter(
        topic=details.get("original-topic", ""),
        partition=_parse_int(details, "original-partition"),
        offset=_parse_int(details, "original-offset"),
        timestamp_ms=_parse_int(details, "original-timestamp"),
        function=details.get("function", ""),
        attempts=_parse_int(details, "attempts"),
        redrives=max(0, _parse_int(details, "redrives")),
        error_type=details.get("error-type", ""),
        error_message=details.get("error-message", ""),
        error_stack=details.get("error-stack", ""),
        key=record.key,
        value=record.value,
        headers=strip_dead_letter_headers(record.headers),
        missing=details.get("missing", ""),
        version=details.get("version", ""),
        skipped=details.get("skipped", ""),
        positions=details.get("positions", ""),
        batch=details.get("batch", ""),
    )


async def read_original(bus: Bus, letter: DeadLetter) -> Record | None:
    """Reads the original record of `letter` from its topic; None if it no longer exists."""
    spec = (await bus.topics([letter.topic])).get(letter.topic)
    if spec is None or not 0 <= letter.partition < spec.partitions:
        return None
    record = await reader.record_at(bus, TopicPartition(letter.topic, letter.partition), letter.offset)
    # A different timestamp means that the topic was deleted and created again.
    return record if record is not None and record.timestamp_ms == letter.timestamp_ms else None


def with_original_record(letter: DeadLetter, original: Record) -> DeadLetter:
    """Returns a copy of the dead letter `letter` with the key, value and headers of the `original` record."""
    headers = list(letter.headers or binding.verify(original).headers)  # the letter's are those that the function got
    return msgspec.structs.replace(letter, key=original.key, value=original.value, headers=headers, missing="")


def strip_dead_letter_headers(headers: Iterable[Header]) -> list[Header]:
    """`headers` without those added to dead letters."""
    return [header for header in headers if not header[0].startswith(PREFIX)]


def _parse_int(details: Mapping[str, str], name: str) -> int:
    text = details.get(name, "")
    return int(text) if text.isdecimal() else -1


# Dead-letter and retry topics must accept every record, whatever its producer and current topic limits.

LIMIT_TRIES = 10
LIMIT_WAIT_S = 0.1
"""Brokers learn of a new limit one after another, so a publish is retried this often with this wait."""
_Publish = Callable[[NewRecord], Awaitable[None]]


async def ensure_failure_topics(bus: Bus, function: AnyFunction, names: Collection[str]) -> Mapping[str, TopicSpec]:
    """Increases the size limits of the function's dead-letter and retry topics, so that every input record fits.

    Only topics in `names` are changed. Missing topics are created. A limit stays as it is if this user may not change
    it. Returns the new settings of these topics.
    """
    topic_specs = await fetch_used_topics(bus, function)
    for spec in (topics.build_dead_letter_spec(function, topic_specs), topics.retry_topic(function, topic_specs)):
        existing = topic_specs.get(spec.name)
        if spec.name not in names:
            continue
        if existing is None:
            await bus.create_topics([spec])
        elif existing.record_bytes_max < spec.record_bytes_max:
            with contextlib.suppress(errors.UsageError, BusRejectedError):
                await bus.alter_topic(msgspec.structs.replace(existing, record_bytes_max=spec.record_bytes_max))
    return await bus.topics(names)


class FailureTopics:
    """Stores dead letters and retry records that the bus rejected in a normal commit.

    It first creates their topics or increases the topics' size limits. If that does not help, it makes the records
    smaller.
    """

    def __init__(
        self, bus: Bus, function: AnyFunction, clock: clocks.Clock, counters: Counters, settings: WorkerSettings
    ) -> None:
        self.names = frozenset({function.dead_letter_topic, function.retry_topic})
        self._bus = bus
        self._function = function
        self._clock = clock
        self._counters = counters
        self._settings = settings

    async def store(self, records: deque[NewRecord], publish: _Publish) -> None:
        """Publishes `records` in order to their retry or dead-letter topics. Removes each stored one from the deque.

        A record that is too large is stored without its value; a retry that is too large becomes a dead letter. Raises
        the errors of `publish` if the bus also rejects the smaller record.
        """
        names = {self._function.dead_letter_topic, *(record.topic for record in records)}
        topic_specs = await ensure_failure_topics(self._bus, self._function, names)
        limits = {name: spec.record_bytes_max for name, spec in topic_specs.items()}
        while records:
            await self._store(records[0], limits, publish)
            records.popleft()

    async def convert_unwritable(self, records: Sequence[NewRecord]) -> dict[int, NewRecord]:
        """Returns a dead letter for each of `records` that its topic does not accept, by the `id()` of the record.

        `records` are the events of timers. Retries and dead letters among them are left to `store`.
        """
        specs = await self._bus.topics({record.topic for record in records}) if records else {}
        letters = {}
        for record in records:
            if record.topic in self.names or not (reason := _find_rejection(record, specs.get(record.topic))):
                continue
            error = errors.PermanentError(
                f"the event of a timer cannot be published: {reason}; correct the topic, publish the event again, "
                "and discard this dead letter"
            )
            original = Record(
                record.topic, -1, -1, clocks.now_ms(self._clock), record.key, record.value, record.headers
            )
            letters[id(record)] = to_dead_letter(self._function, original, 1, error, settings=self._settings)
            self._counters.dead_letters += 1
            structlog.get_logger().error(
                "event of a timer sent to dead-letter topic",
                action="dead_letter.stored",
                function=self._function.name,
                reason=reason,
            )
        return letters

    async def _store(self, record: NewRecord, limits: dict[str, int], publish: _Publish) -> None:
        log = structlog.get_logger().bind(function=self._function.name)
        reason = await self._publish(record, limits, publish)
        retry_reason = reason if record.topic == self._function.retry_topic else ""
        if retry_reason:
            record = self._retry_to_dead_letter(record, f"its retry {reason}")
            reason = await self._publish(record, limits, publish)
        omitted = []
        for part in ("value", "key and headers"):
            if reason:
                omitted.append(part)
                record = _shrink(record, reason)
                reason = await self._publish(record, limits, publish)
        if reason:
            raise RecordTooLargeError(f"a dead letter without value, key and headers {reason}; raise the topic's limit")
        if omitted:
            log.warning(
                "dead letter stored without all of its data", action="dead_letter.truncated", without=", ".join(omitted)
            )
        if retry_reason:
            self._counters.dead_letters += 1
            log.error(
                "record sent to dead-letter topic: it is too large for the retry topic",
                action="dead_letter.stored",
                reason=f"it {retry_reason}",
            )

    def _retry_to_dead_letter(self, record: NewRecord, reason: str) -> NewRecord:
        """Converts a record that is too large for the retry topic to a dead letter. `reason` is the error message."""
        retry_record = Record(record.topic, 0, 0, 0, record.key, record.value, record.headers)
        original, attempt, redrives = retry.parse_retry_record(retry_record)
        error = RecordTooLargeError(reason)
        return to_dead_letter(self._function, original, attempt - 1, error, redrives, settings=self._settings)

    async def _publish(self, record: NewRecord, limits: dict[str, int], publish: _Publish) -> str:
        """Publishes `record` and returns an empty string. If the record is too large, returns an error message."""
        size = validation.compute_size_bytes(record.key, record.value, record.headers)
        topic = record.topic
        if size > limits.get(topic, size):
            return f"has {size:,} bytes, and topic {topic} allows {limits[topic]:,}"
        for _ in range(LIMIT_TRIES):
            try:
                await publish(record)
            except RecordTooLargeError:
                await self._clock.sleep(LIMIT_WAIT_S)
            else:
                return ""
        limits[topic] = size - 1  # the settings are outdated, or not visible to this user
        return f"has {size:,} bytes, and topic {topic} allows less"


def _find_rejection(record: NewRecord, spec: TopicSpec | None) -> str:
    """Returns why the topic `spec` does not accept `record`; empty if it does. `spec` is None for a deleted topic."""
    if spec is None:
        return f"topic {record.topic} does not exist"
    size = validation.compute_size_bytes(record.key, record.value, record.headers)
    if size > spec.record_bytes_max:
        return f"it has {size:,} bytes, and topic {spec.name} allows {spec.record_bytes_max:,}"
    if record.key is None and spec.cleanup.is_compacted:
        return f"it has no key, and topic {spec.name} is compacted"
    return ""


def _shrink(letter: NewRecord, reason: str) -> NewRecord:
    """Returns a smaller copy of a dead letter that is too large to store. `reason` is added as a header.

    The copy omits the record's value. If `letter` already has no value, the copy omits the key and the original
    headers.
    """
    headers = list(letter.headers)
    if not any(name == MISSING for name, _ in headers):
        headers.append((MISSING, reason.encode()))
    if letter.value is not None:
        return msgspec.structs.replace(letter, value=None, headers=headers)
    headers = [header for header in headers if header[0].startswith(PREFIX)]
    return msgspec.structs.replace(letter, key=None, headers=headers)


REDRIVES_MAX = 3
"""A dead letter that was redriven this often is redriven again only with force."""
RATE_PER_S = 50.0
DROP_CHUNK = 500
"""Dead letters per transaction of `drop`."""
CHUNK_S = 0.1
"""Duration of one chunk of a rate-limited redrive."""


@dataclass(frozen=True)
class ListedDeadLetter:
    """A dead letter with its offset in the dead-letter topic, by which commands refer to it."""

    number: int
    """Its offset in the dead-letter topic, which is its number on the command line."""
    letter: DeadLetter
    mark: Mark

    @property
    def batch_id(self) -> str:
        """The id of the repeatable batch with which it must be redriven; empty if there is none."""
        return self.letter.batch.rpartition(".")[2]

    @property
    def record_id(self) -> Hashable:
        """The same for the letters of one record. Without a transaction, a crash can store a letter twice."""
        letter = self.letter
        if letter.batch or letter.offset < 0:
            return letter.batch or self.number
        # The position is not enough: a mirror has other records there, and a caller may refuse to read a missing value.
        return _identify_record(letter), hash((letter.key, letter.value)), bool(letter.missing)

    @property
    def group_id(self) -> Hashable:
        """The same for the letters that are redriven together."""
        return self.batch_id or self.record_id


@dataclass
class Summary:
    """The unhandled dead letters of a function by their error, as far as `DeadLetters.update_summary` has read."""

    groups: ErrorGroups = field(default_factory=ErrorGroups)
    next_offset: int = 0
    version: tuple[int, int] | None = None
    """The first offset of the topic and the version of the marks. The counts are valid while these stay."""


@dataclass
class RedriveResult:
    """Which dead letters were sent back to their function and which were skipped, by their offsets."""

    sent: list[int] = field(default_factory=list)
    looping: list[int] = field(default_factory=list)
    """Skipped because they were redriven `redrives_max` times before."""
    missing: list[int] = field(default_factory=list)
    """Skipped because their value is missing and the original record no longer exists."""
    incomplete: list[int] = field(default_factory=list)
    """Skipped because other letters of their repeatable batch cannot be sent."""
    records: set[tuple[object, ...]] = field(default_factory=set)
    """Identifies the records of the sent letters."""
    next_number: int = 0
    """A letter that returns gets at least this number."""
    lacks_workers: bool = False
    """Whether `wait_for_returned` has found that the function does not run."""

    def describe_wait(self, name: str) -> str:
        """Says why the function `name` has no outcome yet."""
        if self.lacks_workers:
            return f"{name} does not run now, so they wait until it is started or resumed"
        return f"{name} has not finished them yet"


async def find_unknown_functions(
    bus: Bus, functions: Collection[AnyFunction], topics: Collection[str] = (), *, is_complete: bool = True
) -> dict[str, AnyFunction]:
    """Returns placeholders, by name, for functions that have dead letters but are not among `functions`.

    These are event source mappings, or functions of apps that the caller did not load. The name and the input topic of
    a placeholder come from its oldest dead letter. It searches `topics`, or else all. See `DeadLetters.iter_letters`
    for `is_complete`.
    """
    placeholders: dict[str, AnyFunction] = {}
    for topic in sorted(topics or await bus.count_partitions()):
        users = {function.name for function in functions if function.dead_letter_topic == topic}
        # The default topic of a known function is its own, and reading all of it would take long.
        is_default = any(topic == f"{name}.dlq" for name in users)
        if (users or topic.endswith(".dlq")) and not is_default:
            writers = await _read_writers(bus, TopicPartition(topic, 0), is_complete=is_complete)
            for name, source in writers.items():
                if name not in users and (name or not users):
                    name = name or topic.removesuffix(".dlq")
                    placeholders[name] = create_placeholder(name, (source,), topic)
    return placeholders


def create_placeholder(name: str, topics: tuple[str, ...], dead_letter_topic: str | None) -> AnyFunction:
    """Returns a Sixfold function that does nothing. It stands in for the function `name`, whose code is not loaded."""
    retry = Retry(on_failure=dead_letter_topic)
    return Function(name=name, handler=lambda event, ctx: None, on=(), raw_topics=topics, retry=retry)


def create_reported_placeholder(report: FunctionReport) -> AnyFunction:
    """Returns a placeholder for a function that is known only from the report of a process."""
    sources = tuple(topic for topic in report.topics if topic != f"{report.function}.retry")
    return create_placeholder(report.function, sources, report.dead_letter_topic or None)


async def _read_writers(bus: Bus, partition: TopicPartition, *, is_complete: bool) -> dict[str, str]:
    """Returns the names of the functions with dead letters in `partition`, each with the input topic of its oldest."""
    input_topics: dict[str, str] = {}
    start, end = await bus.offsets(partition)
    records = (
        reader.read_written(bus, {partition: start}) if is_complete else reader.read_range(bus, partition, start, end)
    )
    async for record in records:
        letter = parse_dead_letter(record)
        input_topics.setdefault(letter.function, letter.topic)
    return input_topics


class DeadLetters:
    """Lists, redrives and discards the dead letters of one function.

    Use it as an async context manager. `HandledLetters.open_writer` says how concurrent changes exclude each other.
    """

    def __init__(self, bus: Bus, function: AnyFunction, *, clock: clocks.Clock | None = None) -> None:
        self._bus = bus
        self._function = function
        self._clock = clock or clocks.SystemClock()
        self._tp = TopicPartition(function.dead_letter_topic, 0)
        self._exists = False
        self._handled = HandledLetters(bus, function.name)

    async def __aenter__(self) -> DeadLetters:
        self._exists = bool(await self._bus.count_partitions([self._tp.topic]))
        if self._exists:
            await self._handled.load()
        return self

    async def __aexit__(self, *details: object) -> None:
        pass

    async def iter_letters(
        self, *, handled: bool = False, is_complete: bool = True
    ) -> AsyncGenerator[ListedDeadLetter]:
        """Yields the function's dead letters that were not yet redriven or discarded, oldest first.

        If `handled` is true, yields all of them. Those of other functions that use the same topic are left out.
        An open transaction hides the letters after it, so it waits for that. Monitoring can turn off `is_complete`.
        """
        if not self._exists:
            return
        first = 0 if handled else await self._handled.find_first_unhandled(self._tp)
        async with contextlib.aclosing(self._read(first, is_complete=is_complete)) as letters:
            async for listed in letters:
                if self._is_own(listed) and (handled or not self.is_handled(listed.mark)):
                    yield listed

    async def update_summary(self, summary: Summary) -> None:
        """Counts the new letters, or all if some were handled or have expired. A cancelled call keeps its progress."""
        if not self._exists:
            return
        start, end = await self._bus.offsets(self._tp)
        version = (start, self._handled.version)
        if summary.version != version or summary.next_offset > end:
            summary.next_offset = await self._handled.find_first_unhandled(self._tp)
            summary.groups = ErrorGroups()
            summary.version = version
        async with contextlib.aclosing(self._read(summary.next_offset, is_complete=False)) as letters:
            async for listed in letters:
                summary.next_offset = listed.number + 1
                if self._is_own(listed) and not self.is_handled(listed.mark):
                    summary.groups.add(listed.number, listed.letter.error_type, listed.letter.error_message)

    async def find_waiting(self, number: int) -> ListedDeadLetter | None:
        """Returns the function's dead letter `number`; None if it does not exist or was handled."""
        if not self._exists:
            return None
        async with contextlib.aclosing(self._read(number, is_complete=False)) as letters:
            listed = await anext(letters, None)
        if listed is None or listed.number != number or not self._is_own(listed) or self.is_handled(listed.mark):
            return None
        return listed

    async def has_waiting(self) -> bool:
        """Whether a dead letter of the function was neither redriven nor discarded."""
        async with contextlib.aclosing(self.iter_letters()) as waiting:
            return await anext(waiting, None) is not None

    async def _read(self, first: int, *, is_complete: bool = True) -> AsyncGenerator[ListedDeadLetter]:
        """Yields the letters of the topic from the offset `first` on. See `iter_letters` for `is_complete`."""
        if is_complete:
            await self._wait_for_transactions()
        start, end = await self._bus.offsets(self._tp)
        async with contextlib.aclosing(reader.read_range(self._bus, self._tp, max(start, first), end)) as records:
            async for record in records:
                yield ListedDeadLetter(record.offset, parse_dead_letter(record), Mark.from_record(record))

    async def _wait_for_transactions(self) -> None:
        """Waits until all letters that are stored now can be read. Raises BusUnavailableError if that takes too long."""
        topic = self._tp.topic
        written = (await self._bus.written_offsets([self._tp]))[self._tp]

        async def is_readable() -> bool:
            return (await self._bus.offsets(self._tp)).end >= written.end

        with waits.Wait(f"waiting for a transaction in {topic}", "Kafka aborts that of a killed worker within 40 s"):
            if not await waits.poll(self._clock, is_readable, reader.TRANSACTION_WAIT_S):
                raise BusUnavailableError(
                    f"expected to read all of {topic}, found a transaction that is still open after "
                    f"{reader.TRANSACTION_WAIT_S:g} s; if its worker was killed, start the function, and try again"
                )

    def _is_own(self, listed: ListedDeadLetter) -> bool:
        return listed.letter.function in ("", self._function.name)

    def is_handled(self, mark: Mark) -> bool:
        """Whether the dead letter was redriven or discarded."""
        return mark in self._handled

    async def redrive(
        self,
        numbers: Collection[int] | None,
        *,
        rate_per_s: float = RATE_PER_S,
        redrives_max: int = REDRIVES_MAX,
        progress: Callable[[int], None] = lambda count: None,
        out_of_order: bool = False,
    ) -> RedriveResult:
        """Sends dead letters back to the function: those in `numbers`, or all if it is None.

        Sends at most `rate_per_s` per second. The attempt count and the age of each record start again. `progress` is
        called with the count sent so far. Raises errors of the bus; dead letters sent before the error are marked as
        handled. Unless `out_of_order` is true, the worker skips those that could undo later events (`redrive_order.py`).
        It skips duplicates in any case, unless `numbers` names them too. A letter of a repeatable batch is sent with all
        others of that batch, in one transaction. Several letters of one record are sent as one.
        """
        result = RedriveResult()
        chunk: list[ListedDeadLetter] = []
        size = max(1, round(rate_per_s * CHUNK_S))
        async with self._select(await self._add_group_members(numbers)) as selected:
            retry_topic = self._function.retry_topic
            partitions = (await ensure_failure_topics(self._bus, self._function, {retry_topic}))[retry_topic].partitions
            send = functools.partial(
                self._send, partitions=partitions, out_of_order=out_of_order, is_named=numbers is not None
            )
            result.next_number = (await self._bus.offsets(self._tp)).end if selected else 0
            skips = Counter[tuple[str, int, int]]()
            first_numbers: dict[tuple[str, int, int], int] = {}
            async for listed in self.iter_letters(handled=True):
                skips[_locate(listed)] += bool(listed.letter.skipped)
                first_numbers.setdefault(_locate(listed), listed.number)
            ordered = _sort_by_event(selected, first_numbers, has_time_order=self._function.ordering == "time")
            for group in _group(ordered):
                sendable = []
                for listed in group:
                    if listed.letter.redrives - skips[_locate(listed)] >= redrives_max:
                        result.looping.append(listed.number)
                    elif restored := await self._restore(listed):
                        sendable.append(restored)
                    else:
                        result.missing.append(listed.number)
                if _is_whole(sendable):
                    chunk += sendable
                    result.records.update(_identify_record(listed.letter) for listed in sendable)
                else:
                    result.incomplete += [listed.number for listed in sendable]
                if len(chunk) >= size:
                    result.sent += await send(chunk)
                    progress(len(result.sent))
                    await self._clock.sleep(len(chunk) / rate_per_s)
                    chunk = []
            if chunk:
                result.sent += await send(chunk)
                progress(len(result.sent))
        result.sent.sort()
        return result

    async def wait_for_returned(self, result: RedriveResult, timeout_s: float) -> list[ListedDeadLetter] | None:
        """Waits until the function has finished a redrive, and returns the new letters of the records that failed again.

        Returns None after `timeout_s`, and immediately if no worker runs or the caller may not see the function's group.
        """
        name = self._function.name

        async def is_finished() -> bool:
            return not any((await self._bus.lag(name, [self._function.retry_topic])).values())

        if not result.sent:
            return []
        try:
            result.lacks_workers = not await self._bus.list_members(name)
            if result.lacks_workers or not await waits.poll(self._clock, is_finished, timeout_s):
                return None
        except BusRejectedError:
            return None
        new = (listed async for listed in self._read(result.next_number) if self._is_own(listed))
        return [listed async for listed in new if _identify_record(listed.letter) in result.records]

    async def _add_group_members(self, numbers: Collection[int] | None) -> Collection[int] | None:
        """Adds the other letters of their records, and of their batches.

        Of a batch, it leaves out those without a value. A caller may have refused to read that.
        """
        if numbers is None:
            return None
        named_groups = set()
        groups: dict[int, Hashable] = {}
        async for listed in self.iter_letters():
            if listed.number in numbers:
                named_groups.add(listed.group_id)
            if not (listed.batch_id and listed.letter.missing):
                groups[listed.number] = listed.group_id
        return {*numbers, *(number for number, group_id in groups.items() if group_id in named_groups)}

    async def _restore(self, listed: ListedDeadLetter) -> ListedDeadLetter | None:
        """Returns `listed` with its value; None if that is missing, and the original record no longer exists."""
        if not listed.letter.missing:
            return listed
        original = await read_original(self._bus, listed.letter)
        if original is None:
            return None
        return ListedDeadLetter(listed.number, with_original_record(listed.letter, original), listed.mark)

    async def drop(self, numbers: Collection[int] | None, *, may_split_batches: bool = False) -> list[int]:
        """Marks the dead letters in `numbers` as handled, without sending them back to the function. None selects all.

        Their records stay in the dead-letter topic. By default, raises UsageError for only a part of a repeatable batch.
        """
        async with self._select(numbers) as selected:
            if numbers is not None and not may_split_batches:
                await self._check_whole_batches(selected)
            for start in range(0, len(selected), DROP_CHUNK):
                await self._handled.add([listed.mark for listed in selected[start : start + DROP_CHUNK]])
        return [listed.number for listed in selected]

    async def _check_whole_batches(self, selected: Sequence[ListedDeadLetter]) -> None:
        batch_ids = {listed.batch_id for listed in selected if listed.batch_id}
        if not batch_ids:
            return
        letter_ids = {listed.mark.letter_id for listed in selected}
        async for listed in self.iter_letters():
            if listed.batch_id in batch_ids and listed.mark.letter_id not in letter_ids:
                raise errors.UsageError(
                    f"expected all dead letters of the repeatable batch {listed.batch_id}, found that {listed.number} would "
                    "stay, and could never be redriven. To leave out one event, let the handler call ctx.fail for it, and "
                    "redrive the batch"
                )

    @contextlib.asynccontextmanager
    async def _select(self, numbers: Collection[int] | None) -> AsyncIterator[list[ListedDeadLetter]]:
        """Yields the waiting letters among `numbers`, for marking. Afterwards deletes the marks of deleted letters."""
        if not self._exists:
            yield []
            return
        async with self._handled.open_writer(self._clock):
            marks = []
            waiting = set[bytes]()
            selected: dict[bytes, ListedDeadLetter] = {}  # a mirror may have copied a letter twice
            async for listed in self._read(0):
                marks.append(listed.mark)
                if self._is_own(listed) and not self.is_handled(listed.mark):
                    waiting.add(listed.mark.letter_id)
                    if numbers is None or listed.number in numbers:
                        selected.setdefault(listed.mark.letter_id, listed)
            yield list(selected.values())
            finished = list(
                itertools.takewhile(lambda mark: mark.letter_id not in waiting or self.is_handled(mark), marks)
            )
            await self._handled.clean_up(marks, finished[-1] if finished else None)

    async def _send(
        self, letters: Sequence[ListedDeadLetter], partitions: int, *, out_of_order: bool, is_named: bool
    ) -> list[int]:
        records = []
        batch_partitions: dict[str, int] = {}
        for listed in _without_copies(letters):
            letter = listed.letter
            retried = retry.RetriedRecord(letter.to_record(), 1, letter.redrives + 1)
            # Use the partition with the original number, because the function's table rows for it are there.
            number = letter.partition if 0 <= letter.partition < partitions else None
            if listed.batch_id:
                number = batch_partitions.setdefault(listed.batch_id, number or 0)
            record = retry.to_retry_record(self._function, retried, number)
            details = [
                (retry.PREFIX + name, str(getattr(letter, name.replace("-", "_"))).encode()) for name in _KEPT_DETAILS
            ]
            added = [*details, *([retry.OUT_OF_ORDER] if out_of_order else [])]
            is_forced = out_of_order and (is_named or letter.error_type.endswith(f".{ConflictError.__name__}"))
            if not is_forced:  # a worker checks only the records of a request
                added.append((retry.REQUEST, b"%d" % self._handled.version))
            records.append(msgspec.structs.replace(record, headers=[*record.headers, *added]))
        await self._handled.add([listed.mark for listed in letters], records)
        return [listed.number for listed in letters]


def _group(letters: Iterable[ListedDeadLetter]) -> Iterable[list[ListedDeadLetter]]:
    """Returns the letters of each repeatable batch in the order of its records, and those of each other record."""
    groups: dict[Hashable, list[ListedDeadLetter]] = {}
    for listed in letters:
        groups.setdefault(listed.group_id, []).append(listed)
    return [sorted(group, key=lambda listed: listed.number) for group in groups.values()]


def _without_copies(letters: Iterable[ListedDeadLetter]) -> Iterable[ListedDeadLetter]:
    """Keeps the newest letter of each record."""
    return {listed.record_id: listed for listed in letters}.values()


def _is_whole(group: Sequence[ListedDeadLetter]) -> bool:
    """Whether `group` has all records of its repeatable batch, if it belongs to one."""
    batch = PendingBatch.parse(group[0].letter.batch) if group else None
    records = (listed.letter.to_record() for listed in _without_copies(group))
    return batch is None or offset_metadata.digest_records(records) == batch.digest


def _identify_record(letter: DeadLetter) -> tuple[object, ...]:
    """The events of timers have no offset. A letter that is too large has no key."""
    return letter.topic, letter.partition, letter.offset, letter.timestamp_ms, letter.key if letter.offset < 0 else None


def _locate(listed: ListedDeadLetter) -> tuple[str, int, int]:
    return listed.letter.topic, listed.letter.partition, listed.letter.offset


def _sort_by_event(
    letters: Sequence[ListedDeadLetter], first_numbers: Mapping[tuple[str, int, int], int], *, has_time_order: bool
) -> Iterable[ListedDeadLetter]:
    """Sorts in the order in which the records first failed. Without time order, offsets decide within a partition.

    `first_numbers` has that order. A record that has failed again has a new letter behind those of later records.
    """
    groups = itertools.groupby(
        sorted(letters, key=_locate), lambda listed: (listed.letter.topic, listed.letter.partition)
    )
    runs = [[listed] for listed in letters] if has_time_order else [list(group) for _, group in groups]
    return heapq.merge(*runs, key=lambda listed: first_numbers.get(_locate(listed), listed.number))
