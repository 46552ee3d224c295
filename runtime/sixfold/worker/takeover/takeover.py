"""Reads and checks what earlier owners have stored for the partitions that a worker gets."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgspec
import structlog

from sixfold.bus import offset_metadata
from sixfold.bus.base import Consumer, FencedError, TopicPartition
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import PROGRESS_TABLE, AnyFunction
from sixfold.invocation import event_ids
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.state import stored_declarations
from sixfold.worker.control.start_offsets import StartOffsets
from sixfold.worker.event_time.sequencer import CHECKPOINT_ROW, Checkpoint
from sixfold.worker.ordering.origins import FLOOR_ROW, find_writers
from sixfold.worker.takeover import declaration_check, progress_conversion, truncated_inputs
from sixfold.worker.takeover.declaration_check import TableCheck


class StoredState(NamedTuple):
    """The framework's own rows of one partition number."""

    floor_row: bytes | None
    checkpoint: Checkpoint | None
    outdated_declarations: Mapping[str, bytes | None]
    """See `TableCheck.check`."""
    usages: Mapping[str, bytes]
    """See `TableCheck.read_usages`."""


class Takeover:
    """Prepares the partitions of one worker. Its methods raise DeclarationError before anything is handled or changed."""

    def __init__(
        self, function: AnyFunction, process: Process, consumer: Consumer, start_offsets: StartOffsets | None
    ) -> None:
        self._start_offsets = None if start_offsets is None else dict(start_offsets)
        self._function = function
        self._process = process
        self._consumer = consumer
        self.table_check = TableCheck(process, function, self._on_page)
        self._first_counts: dict[str, int] = {}
        """With `start="latest"`: the number of partitions that each topic had when the function first read it."""
        self._truncated: dict[str, int] = {}
        """The first offsets of the topics that had lost events before the function first read them."""
        self._recreated_topics: set[str] = set()
        """The topics that the function began to read while it had rows from an earlier input."""
        self._late_topics: set[str] = set()
        """The topics that it began to read while it had rows from other inputs. They are new, or were created again."""
        self._by_key_id = ""
        """For a `NAME.key-by`: the result of `declaration_check.hash_by_key_id` at its first takeover."""
        self._filter_hash = ""
        if isinstance(function, key_by.KeyByFunction):
            self._filter_hash = stored_declarations.hash_filter(function.target)
        self._filter_since_us = 0
        """For a `NAME.key-by`: when that hash has last changed; 0 if it never has."""
        self._checked_topics: set[str] = set()
        """The topics that were checked for compaction."""
        self._known_windows = {spec.name for spec in function.windows}
        """The windows that the function has, or whose removal was logged."""
        self._has_listed_tables = False
        self._uses_event_ids = str(function.module).partition(".")[0] not in ("sixfold", "sixfold_functions")
        self.checked_pages = 0
        """Number of pages of rows that were checked. It shows the watchdog that a long check advances."""

    def _on_page(self) -> None:
        self.checked_pages += 1

    async def find_bases(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """Returns where reading starts. `start="latest"` does not apply to a partition that was added since."""
        bases = {partition: self._consumer.position(partition) for partition in partitions}
        await self._check_truncation(bases)
        await self._check_recreation(bases)
        if isinstance(self._function, key_by.KeyByFunction) and not self._by_key_id:
            self._by_key_id = await declaration_check.hash_by_key_id(self._process.require_bus(), self._function.target)
        if self._function.start.at != "latest" or not partitions:
            return bases
        bus = self._process.require_bus()
        texts = await bus.committed_metadata(self._function.name)
        self._first_counts |= await bus.count_partitions({partition.topic for partition in partitions})
        for partition, text in texts.items():
            if count := offset_metadata.decode_time(offset_metadata.PARTITIONS_PREFIX, text):
                self._first_counts[partition.topic] = count
        committed = await bus.committed(self._function.name)
        for partition in partitions:
            offset = self._find_start_offset(partition)
            if (
                offset < bases[partition]
                and partition not in committed
                and not await self._consumer.metadata(partition)
            ):
                bases[partition] = max(int(offset), (await bus.offsets(partition)).start)
                with contextlib.suppress(FencedError):  # revoked meanwhile; the listener will be called
                    await self._consumer.seek(partition, bases[partition])
        return bases

    async def _check_truncation(self, bases: Mapping[TopicPartition, int]) -> None:
        function = self._function
        if not truncated_inputs.list_patterns(function):
            return
        texts = {partition: await self._consumer.metadata(partition) for partition in bases}
        self._truncated |= truncated_inputs.decode(function, texts)
        bus = self._process.require_bus()
        first_offsets = await truncated_inputs.select_new(bus, function, bases)
        new_topics = {partition.topic for partition in bases} - self._checked_topics
        warnings = await truncated_inputs.list_compaction_warnings(bus, function, new_topics)
        self._checked_topics |= new_topics

        for topic in sorted(first_offsets.keys() - self._truncated.keys()):
            self._truncated[topic] = first_offsets[topic]
            warnings.append(truncated_inputs.describe(topic, first_offsets[topic]))
        name = function.name.removesuffix(key_by.SUFFIX)
        for warning in warnings:
            structlog.get_logger().warning(
                f"{warning}; {truncated_inputs.ADVICE}", action="state.incomplete", function=name
            )

    async def _check_recreation(self, bases: Mapping[TopicPartition, int]) -> None:
        """Notes rows without a committed offset, for a later rewind. The deletion of a topic deletes its offsets."""
        function = self._function
        if not function.tables or function.extension is not None:
            return
        texts = {tp: await self._consumer.metadata(tp) for tp in bases if tp.topic != function.retry_topic}
        for partition, text in texts.items():
            if offset_metadata.get_part(offset_metadata.RECREATED_PREFIX, text):
                self._recreated_topics.add(partition.topic)
            if offset_metadata.get_part(offset_metadata.LATE_INPUT_PREFIX, text):
                self._late_topics.add(partition.topic)

        unread = {partition for partition, text in texts.items() if not text and not bases[partition]}
        unread_numbers = sorted({partition.partition for partition in unread})
        filled_numbers = {number for number in unread_numbers if await self._has_rows(number)}
        if not filled_numbers:
            return
        committed = await self._process.require_bus().committed(function.name)
        read = {partition for partition in texts if partition in committed or partition not in unread}
        read_numbers = {partition.partition for partition in read}
        read_topics = {partition.topic for partition in (*read, *committed)}
        for topic, number in unread:
            if number in filled_numbers - read_numbers:
                self._recreated_topics.add(topic)
            elif number in filled_numbers and topic not in read_topics:
                self._late_topics.add(topic)

    async def _has_rows(self, number: int) -> bool:
        window_names = {spec.name for spec in self._function.windows}
        with contextlib.suppress(FencedError):  # revoked meanwhile; the listener will be called
            for table in self._function.tables:
                kind = "windows" if table in window_names else stored_declarations.PLAIN_TABLE
                if await declaration_check.has_rows(self._consumer, table, number, kind):
                    return True
        return False

    def _find_start_offset(self, partition: TopicPartition) -> float:
        """Returns where `start="latest"` begins without a committed offset; infinity for the current end."""
        if partition.partition >= self._first_counts.get(partition.topic, math.inf):
            return 0
        return math.inf if self._start_offsets is None else self._start_offsets.get(partition, 0)

    def encode_fixed_parts(self, topic: str) -> str:
        """Returns the parts of the metadata that each offset of `topic` gets."""
        count = offset_metadata.encode_time(offset_metadata.PARTITIONS_PREFIX, self._first_counts.get(topic, 0))
        truncated = offset_metadata.encode_time(offset_metadata.TRUNCATED_PREFIX, self._truncated.get(topic, 0))
        recreated = f"{offset_metadata.RECREATED_PREFIX}1" if topic in self._recreated_topics else ""
        late = f"{offset_metadata.LATE_INPUT_PREFIX}1" if topic in self._late_topics else ""
        copied_to = self._by_key_id and offset_metadata.COPIED_TO_PREFIX + self._by_key_id
        filter_hash = self._filter_hash and offset_metadata.FILTER_PREFIX + self._filter_hash
        filter_since = offset_metadata.encode_time(offset_metadata.FILTER_TIME_PREFIX, self._filter_since_us)
        repeatable = f"{offset_metadata.REPEATABLE_PREFIX}1" if self._function.has_repeatable_batches else ""
        keys = self._encode_keys(topic)
        parts = (count, truncated, recreated, late, copied_to, filter_hash, filter_since, repeatable, keys)
        return ";".join(filter(None, parts))

    async def read_states(self, bases: Mapping[TopicPartition, int]) -> dict[int, StoredState]:
        """Checks the tables, and returns what is stored for each partition number. Omits numbers that were revoked."""
        function = self._function
        states = {}
        has_floor = bool(function.tables) and self._process.topology.forwards_origin(function.name)
        texts = [await self._consumer.metadata(partition) for partition in bases]
        has_frontier = function.ordering == "time" or any(map(_has_time_order, texts))
        for number in sorted({partition.partition for partition in bases}):
            with contextlib.suppress(FencedError):
                outdated = await self.table_check.check(self._consumer, number)
                floor_row = await self._consumer.get_row(PROGRESS_TABLE, number, FLOOR_ROW) if has_floor else None
                checkpoint = await read_checkpoint(self._consumer, number) if has_frontier else None
                usages = await self.table_check.read_usages(self._consumer, number)
                states[number] = StoredState(floor_row, checkpoint, outdated, usages)
        await self._check_renamed_tables(states.values())
        for warning in self.table_check.pop_warnings():
            structlog.get_logger().warning(warning, action="state.incomplete", function=function.name)
        self._report_removed_windows(
            {name for state in states.values() if state.checkpoint for name in state.checkpoint.windows}
        )
        return states

    async def _check_renamed_tables(self, states: Collection[StoredState]) -> None:
        """Checks only if a declared table is unused, because the list of tables is costly on Kafka."""
        if self._has_listed_tables or not states:
            return
        function = self._function
        outdated = [state.outdated_declarations for state in states]
        has_unused = any(all(rows.get(table, b"") is None for rows in outdated) for table in function.tables)
        if has_unused and await self._process.require_bus().committed(function.name):
            await self.table_check.check_renames()
        self._has_listed_tables = True

    def _report_removed_windows(self, stored_names: set[str]) -> None:
        for name in sorted(stored_names - self._known_windows):
            structlog.get_logger().warning(
                "the previous version had windows that this one lacks; those that are open emit no result until you "
                "declare them again",
                action="windows.removed",
                function=self._function.name,
                windows=name,
            )
        self._known_windows |= stored_names

    async def read_metadata(
        self, bases: Mapping[TopicPartition, int], states: Mapping[int, StoredState]
    ) -> dict[TopicPartition, str]:
        """Returns the metadata of the offsets `bases`, in a form that the function's ordering reads."""
        function = self._function
        texts = {}
        for partition, base in bases.items():
            metadata = await self._consumer.metadata(partition)
            progress_conversion.check_parts(function, partition, metadata)
            self._note_filter(metadata)
            state = states.get(partition.partition)
            texts[partition] = await progress_conversion.convert(
                self._process.require_bus(),
                function,
                partition,
                base=base,
                metadata=metadata,
                checkpoint=None if state is None else state.checkpoint,
                writers=find_writers(function, self._process, partition.topic),
            )
        await self._load_first_suffixed_offsets(bases)
        await self._commit_keys(bases, texts)
        await self._commit_first_offsets(bases)
        return texts

    async def _load_first_suffixed_offsets(self, bases: Mapping[TopicPartition, int]) -> None:
        """Commits those that it adopts before the first call, because a later owner would adopt others."""
        function = self._function
        if not self._uses_event_ids:
            return
        first_offsets = await event_ids.read_first_offsets(self._process.require_bus(), function.name)
        self._process.first_suffixed_offsets[function.name] = first_offsets
        texts = {tp: await self._consumer.metadata(tp) for tp in bases if tp in first_offsets}
        adopted = {
            tp: event_ids.add_part(text, tp, first_offsets)
            for tp, text in texts.items()
            if not event_ids.is_stored(text)
        }
        if adopted:
            with contextlib.suppress(FencedError):  # revoked meanwhile; the listener will be called
                await self._consumer.commit(offsets={tp: bases[tp] for tp in adopted}, metadata=adopted)

    def encode_partition_parts(self, partition: TopicPartition) -> str:
        """Returns the parts of the metadata that each offset of `partition` gets."""
        text = self.encode_fixed_parts(partition.topic)
        first_offsets = self._process.first_suffixed_offsets.get(self._function.name, {})
        return event_ids.add_part(text, partition, first_offsets) if self._uses_event_ids else text

    def _note_filter(self, metadata: str) -> None:
        """A repair cannot replay the records that an earlier filter has left out, so it needs the time of the change."""
        since_us = offset_metadata.decode_time(offset_metadata.FILTER_TIME_PREFIX, metadata)
        if self._has_other_filter(metadata):
            since_us = 1000 * clocks.now_ms(self._process.clock)
        self._filter_since_us = max(self._filter_since_us, since_us)

    def _has_other_filter(self, metadata: str) -> bool:
        return offset_metadata.get_part(offset_metadata.FILTER_PREFIX, metadata) not in ("", self._filter_hash)

    async def _commit_first_offsets(self, bases: Mapping[TopicPartition, int]) -> None:
        """Shows `declaration_check.check_start` that the function has read these topics while they were empty."""
        patterns = self._function.guarded_topics
        guarded = {tp: base for tp, base in bases.items() if topic_patterns.is_match(tp.topic, *patterns)}
        if not guarded:
            return
        committed = await self._process.require_bus().committed(self._function.name)
        if first_offsets := {tp: base for tp, base in guarded.items() if tp not in committed}:
            with contextlib.suppress(FencedError):  # revoked meanwhile; the listener will be called
                await self._consumer.commit(offsets=first_offsets)

    def _encode_keys(self, topic: str) -> str:
        """Returns the parts about keys for the offsets of `topic`; empty unless the function is a `NAME.key-by`."""
        function = self._function
        return (
            stored_declarations.encode_keys(function.target, topic)
            if isinstance(function, key_by.KeyByFunction)
            else ""
        )

    def _has_other_keys(self, topic: str, metadata: str) -> bool:
        keys = self._encode_keys(topic)
        return bool(keys) and not set(keys.split(";")).issubset(metadata.split(";"))

    async def _commit_keys(self, bases: Mapping[TopicPartition, int], texts: Mapping[TopicPartition, str]) -> None:
        """Stores new keys before the first copy, because a crash can leave copies without an offset."""
        prefixes = (
            offset_metadata.PARTITIONS_PREFIX,
            offset_metadata.TRUNCATED_PREFIX,
            offset_metadata.COPIED_TO_PREFIX,
            offset_metadata.FILTER_PREFIX,
            offset_metadata.FILTER_TIME_PREFIX,
            offset_metadata.KEYS_PREFIX,
            offset_metadata.KEY_CODE_PREFIX,
        )
        changed = {
            partition: offset_metadata.replace_parts(text, prefixes, self.encode_fixed_parts(partition.topic))
            for partition, text in texts.items()
            if self._has_other_keys(partition.topic, text) or self._has_other_filter(text)
        }
        if changed:
            with contextlib.suppress(FencedError):  # revoked meanwhile; the listener will be called
                await self._consumer.commit(offsets={tp: bases[tp] for tp in changed}, metadata=changed)


def _has_time_order(metadata: str) -> bool:
    """Whether time order has committed the offset with this metadata."""
    prefixes = (offset_metadata.FRONTIER_PREFIX, offset_metadata.READ_PREFIX)
    return any(offset_metadata.get_part(prefix, metadata) for prefix in prefixes)


async def read_checkpoint(consumer: Consumer, number: int) -> Checkpoint | None:
    """Returns what time order has stored for a partition number of the consumer's group. Raises FencedError."""
    row = await consumer.get_row(PROGRESS_TABLE, number, CHECKPOINT_ROW)
    return None if row is None else msgspec.msgpack.decode(row, type=Checkpoint)
