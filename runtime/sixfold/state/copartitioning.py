"""Checks that all events and state of a key share a partition number. Stops the function if not.

Tables, windows, named timers and ids of handled events belong to a partition number. An event finds the state of
earlier events with its key only if all of them are in partitions with the same number. This has three conditions:

- All topics that a function reads have the same number of partitions ("co-partitioned" in Kafka Streams).
- This number does not change. Tables store the number with which they were created. Ids of events expire after
  `dedupe_s`, so a function without other state may restart with another number.
- Producers select the partition as Kafka's default partitioner does: murmur2(key) mod partitions.

The first two conditions are checked when a worker starts, the third for each handled record. This also detects keys
that moved because partitions were added while the worker was running.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from sixfold import errors, topics
from sixfold.bus.base import Bus, BusError, Record, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.declaration import key_by
from sixfold.declaration.functions import NAMED_TIMERS_TABLE, AnyFunction
from sixfold.state import ownership
from sixfold.telemetry.skipped_records import SkipReason
from sixfold_events import Tombstone, cloudevents

_REBUILD = (
    "publish the events again, by key, to a new topic, and read that one under another name=, whose state "
    "lacks the events that have expired (docs/guides/co-partitioning.md shows how)"
)

_UNCHECKED = (SkipReason, Tombstone)
"""Types of decoded records whose partition is not checked."""


class CopartitioningError(errors.DeclarationError):
    """The state of a key would be split over several partitions, so handlers would not find it."""


class Copartitioning:
    """Checks that a function's events arrive in the partition that holds the state of their key."""

    def __init__(self, function: AnyFunction, bus: Bus, names: Sequence[str]) -> None:
        """Prepares to check that the records for `function` are in the right partitions. `names` lists its topics."""
        self._function = function
        self._bus = bus
        # The framework selects the partitions of the others: a retry keeps the number of the original record.
        self._names = [name for name in names if name not in (function.retry_topic, topics.TICKS.name)]
        self._partitions: dict[str, int] = {}
        self._copied_partitions: dict[str, int] = {}
        self._has_named_timers = self._confirmed_timers = False
        self._misplaced: Record | None = None

    async def start(self, topic_specs: Mapping[str, TopicSpec], *, creates_tables: bool = True) -> None:
        """Checks that the input topics of a function with state have equal, unchanged numbers of partitions.

        Call it before any record is read. `topic_specs` has the function's topics. Raises CopartitioningError.
        """
        self._partitions = {name: topic_specs[name].partitions for name in self._names if name in topic_specs}
        copied_topics = (cls.__event__.topic for cls in self._function.key_by)
        if count := self._partitions.get(self._function.by_key_topic):
            self._copied_partitions = dict.fromkeys(copied_topics, count)
        if self._function.has_keyed_state:
            await self._confirm(self._function.tables, creates_tables=creates_tables)

    def wrap_decoder(self, decode: Callable[[Record], Any]) -> Callable[[Record], Any]:
        """Wraps `decode` so that it raises CopartitioningError for an event that is not in the partition of its key.

        Returns `decode` unchanged if the consuming function keeps no state by key, or rejects such events itself.
        """
        if not self._function.has_keyed_state or self._function.handles_wrong_partition:
            return decode

        def decode_and_check(record: Record) -> Any:
            event = decode(record)
            if type(event) not in _UNCHECKED:
                self._check(record)
                if record.key is None and self._needs_key(record):
                    self._check_has_key(record, event)
            return event

        def decode_and_check_id(record: Record) -> Any:
            event = decode(record)
            if type(event) not in _UNCHECKED and cloudevents.get_identity(record.headers, record.value) is not None:
                self._check(record)
                self._check_has_key(record, event)
            return event

        return decode_and_check if self._function.tables else decode_and_check_id

    @property
    def partitions(self) -> int:
        """The greatest number of partitions among the function's input topics. Call `start` first."""
        return max(self._partitions.values(), default=1)

    def may_be_misplaced(self, record: Record) -> bool:
        """Whether a decoder of `wrap_decoder` could reject `record`. That also depends on its event."""
        return record.key is None or select_partition(record.key, self.partitions) != record.partition

    async def admit_named_timers(self, record: Record) -> None:
        """Checks a record whose handler has set or cancelled a named timer. Raises CopartitioningError."""
        self._has_named_timers = True
        if not self._confirmed_timers:
            await self._confirm([NAMED_TIMERS_TABLE])
            self._confirmed_timers = True
        self._check(record)

    async def explain(self) -> None:
        """Checks whether a record was in the wrong partition because its topic's partition count has changed.

        Call this after a CopartitioningError. If the count has changed, raises a new error that names this cause.
        """
        record = self._misplaced
        with contextlib.suppress(BusError):
            if record is not None and record.topic in (topic_specs := await self._bus.topics(self._partitions)):
                before = self._partitions[record.topic]
                now = topic_specs[record.topic].partitions
                if now != before:
                    raise self._partition_count_error(record.topic, before, now, _format_position(record))

    async def _confirm(self, tables: Sequence[str], *, creates_tables: bool = True) -> None:
        """Checks that all input topics have the same partition count, and that `tables` were created for that count."""
        if not self._partitions:
            return
        (name, partitions), *others = self._partitions.items()
        if any(count != partitions for _, count in others):
            counts = ", ".join(
                [f"{name} has {partitions} partitions", *(f"{other} {count}" for other, count in others)]
            )
            has_tables = any([await self._bus.count_table_partitions(self._function.name, table) for table in tables])
            advice = self._advise_growth() if has_tables else ""
            raise self._error(counts, advice or f"Give them the same number while they are empty. Otherwise {_REBUILD}")
        if tables and creates_tables:
            table_partitions = list((await self._bus.create_tables(self._function.name, tables, partitions)).values())
        else:
            table_partitions = [await self._bus.count_table_partitions(self._function.name, table) for table in tables]
        for created_with in filter(None, table_partitions):
            if created_with != partitions:
                raise self._partition_count_error(
                    name, created_with, partitions, f"{name}:{created_with}:0" if created_with < partitions else ""
                )

    def _check(self, record: Record) -> None:
        """Raises CopartitioningError if `record` is not in the partition of its key."""
        # Only a dead letter from before `sixfold grow` has a topic that the function now reads through `NAME.by-key`.
        partitions = self._partitions.get(record.topic) or self._copied_partitions.get(record.topic)
        if partitions is None or record.key is None:
            return
        expected = select_partition(record.key, partitions)
        if record.partition == expected or key_by.is_broadcast(self._function, record):
            return
        self._misplaced = record
        key = record.key[:100].decode(errors="replace")
        raise self._error(
            f"{_format_position(record)} has the key {key!r}, which belongs to partition {expected} of {partitions} (murmur2)",
            f"{_describe_likely_cause(record.key, record.partition, partitions)}. For existing records, {_REBUILD}",
        )

    def _needs_key(self, record: Record) -> bool:
        """Whether a function with tables needs the key of `record`, also if its handler uses no rows by key.

        Otherwise the first use of such a row checks the key.
        """
        function = self._function
        if function.is_join:
            return True
        has_id = cloudevents.get_identity(record.headers, record.value) is not None
        return has_id and function.skips_duplicates and bool(function.shared_tables)

    def _check_has_key(self, record: Record, event: Any) -> None:
        """Raises CopartitioningError if `record` has no key, so that the events that it must meet could be elsewhere."""
        if record.key is not None or self._partitions.get(record.topic, 1) == 1:
            return
        if ownership.has_null_key(record, event) or key_by.is_broadcast(self._function, record):
            return
        if self._function.is_join:
            problem = ownership.explain_missing_key(record, event, "the events that share rows")
        else:
            problem = ownership.explain_missing_key(record, event, "an event and its duplicates")
            problem += '. Or declare delivery="at-least-once"'
        raise CopartitioningError(f"{self._function.name}: {problem}")

    def _partition_count_error(self, name: str, before: int, now: int, first: str) -> CopartitioningError:
        """Returns the error for a topic whose number of partitions has changed.

        `first` is the position of the first record that may be affected. From there on, a key may be in another
        partition than before.
        """
        problem = f"{name} has {now} partitions, but had {before} when the state was created"
        if self._function.tables or self._has_named_timers:
            advice = self._advise_growth() if now > before else ""
            return self._error(problem, advice or f"To continue, {_REBUILD}", first)
        warning = f"events that are redelivered within {self._function.dedupe_s:g} s may be handled twice"
        return self._error(problem, f"Restart the function to continue; {warning}", first)

    def _advise_growth(self) -> str:
        function = self._function
        if function.extension is not None or function.topic_patterns:
            return ""
        return f"To continue with the state, run `sixfold --app APP grow {function.name} --keep-state`"

    def _error(self, problem: str, fix: str, first: str = "") -> CopartitioningError:
        consequence = "rows of a key would be in different partitions"
        if not (self._function.tables or self._has_named_timers):
            consequence = "redelivered events would not be recognized"
            fix = f'{fix}. Or declare delivery="at-least-once"'
        since = f"from {first} on, " if first else ""
        return CopartitioningError(f"{self._function.name}: {problem}: {since}{consequence}. {fix}")


def _format_position(record: Record) -> str:
    return f"{record.topic}:{record.partition}:{record.offset}"


def _describe_likely_cause(key: bytes, partition: int, partitions: int) -> str:
    """Returns a hint for an error message: which Kafka client would put `key` in `partition`, and how to fix it."""
    if zlib.crc32(key) % partitions == partition:
        return "This is the default of librdkafka (confluent-kafka): set partitioner=murmur2_random in the producer"
    if _fnv1a(key, partitions) == partition:
        return (
            "This is the partition that sarama and kafka-go's Hash select: use a murmur2 partitioner (kafka-go: "
            "Murmur2Balancer)"
        )
    return "The producer uses another partitioner: set it to murmur2"


def _fnv1a(key: bytes, partitions: int) -> int:
    """Returns the partition that Go's Kafka clients select for `key`.

    That is the key's FNV-1a hash as a signed 32-bit number, without its sign, modulo `partitions`.
    """
    digest = 0x811C9DC5
    for byte in key:
        digest = (digest ^ byte) * 0x01000193 & 0xFFFFFFFF
    return min(digest, 2**32 - digest) % partitions
