"""The check of a changed declaration: whether a function can continue with the offsets and rows that it finds.

A worker calls `check_start` and `check_key_by` before it joins its group, and `TableCheck.check` for each partition number that it gets.
`sixfold release` calls all for the new code. They change nothing, so the previous version can still continue. Progress
beyond an offset needs no check except for parked keys, because `progress_conversion.py` converts it for each ordering.
`identity_check.py` checks the function's name.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec

from sixfold import errors, outcomes, row_codec
from sixfold.bus import binding, has_changelogs, offset_metadata, reader
from sixfold.bus.base import EARLIEST, Bus, BusRejectedError, Record, Start, TopicPartition
from sixfold.declaration import identity, key_by, topic_patterns
from sixfold.declaration.event_options import Broadcast, KeyFunction
from sixfold.declaration.functions import INTERNAL_TABLES, TIMERS_TABLE, AnyFunction, is_internal_topic
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import row_types, rows, stored_declarations, timers, windows
from sixfold.state.copartitioning import Copartitioning, CopartitioningError
from sixfold.state.overlay import TableReader
from sixfold.state.partitioners import Partitioners
from sixfold.state.queries import CommittedRows
from sixfold.state.stored_declarations import NAMED_TIMERS, PLAIN_TABLE, Declaration, Input, Selection
from sixfold.worker.control import foreign_topics
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import DecodeError, Event
from sixfold_events.classes.event import get_key
from sixfold_events.records import plain

SAMPLE_RECORDS = 100
"""How many of the last records of each partition are read to learn their key."""
COMPARED_COPIES_MAX = 1_000_000
"""How many copies are read to learn whether a changed `key_by=` gives the same keys."""
PAGE_ROWS = 2_000
POSITIONS_MAX = 12
"""How many partitions a warning lists."""
_NEW_NAME = (
    'undo the change, or give the function a new name= and start="earliest", which builds its state again only if the '
    "input still has all events (docs/guides/changes.md)"
)


class IncompatibleChangeError(errors.DeclarationError):
    """The function would repeat or skip events, or would not find its state. The message names the cure."""


def get_group(name: str, item: Input) -> str:
    """Returns the consumer group that reads the topic of `item` for the function `name`."""
    return name + key_by.SUFFIX if item.is_copied else name


def format_count(count: int) -> str:
    """Returns a number of events as text."""
    return f"{count or 'no'} event{'' if count == 1 else 's'}"


def format_rewind(process: Process, function: AnyFunction, suffix: str = "") -> str:
    """Returns the command that accepts a change of `function`, or of its companion with `suffix`."""
    location = ["--bus", process.bus_url, "--data-dir", str(process.data_dir)]
    rewind = ["rewind", function.name + suffix, "--to", "committed"]
    tables = ["--tables", "keep"] if function.tables and not suffix else []
    return f"`{shlex.join(['sixfold', *location, '--app', str(identity.get_file(function)), *rewind, *tables])}`"


async def list_partitions(bus: Bus, pattern: str) -> list[TopicPartition]:
    """Returns the partitions of a topic, or of the topics that match a pattern. Omits topics that this user may not see."""
    is_pattern = topic_patterns.has_wildcard(pattern)
    specs = {} if is_pattern else await bus.topics([pattern])
    counts = await bus.count_partitions() if is_pattern else {name: spec.partitions for name, spec in specs.items()}
    is_foreign: dict[str, bool] = {}
    if is_pattern:
        await foreign_topics.classify(bus, counts, [pattern], is_foreign)
    return [
        TopicPartition(topic, number)
        for topic, count in counts.items()
        if not is_pattern or (topic_patterns.is_match(topic, pattern) and not is_internal_topic(topic, is_foreign))
        for number in range(count)
    ]


async def find_starts(bus: Bus, group: str, pattern: str, start: Start) -> dict[TopicPartition, int]:
    """Returns the offset at which the group would continue in each partition of a topic."""
    committed = await bus.committed(group)
    starts = {}
    for partition in await list_partitions(bus, pattern):
        offsets = await bus.offsets(partition)
        if partition in committed or start.at == "earliest":
            starts[partition] = max(offsets.start, committed.get(partition, 0))
        elif start.at == "latest":
            starts[partition] = offsets.end
        else:
            starts[partition] = await bus.offset_at(partition, start.timestamp_ms)
    return starts


async def count_unread(bus: Bus, group: str, pattern: str, start: Start = EARLIEST) -> int:
    """Counts offsets, so other types in the same topic and the markers of transactions count too."""
    starts = await find_starts(bus, group, pattern, start)
    ends = await reader.end_offsets(bus, starts)
    return sum(max(0, ends[partition] - offset) for partition, offset in starts.items())


async def find_skipped_events(bus: Bus, function: AnyFunction, previous: Sequence[Input]) -> str:
    """Describes the events that `function` would skip because their type has moved to another topic; else empty."""
    inputs = stored_declarations.list_inputs(function)
    for old in () if function.topic_patterns else previous:
        moved = next((item for item in inputs if item.type and item.type == old.type and item.topic != old.topic), None)
        if moved is None or any((item.type, item.topic) == (old.type, old.topic) for item in inputs):
            continue
        group = get_group(function.name, old)
        has_read = any(_matches(partition, old) for partition in await read_progress(bus, group))
        if has_read and (count := await count_unread(bus, group, old.topic)):
            return (
                f"it now reads {old.type} from {moved.topic}, and would skip {format_count(count)} in {old.topic}; "
                "make the change when the previous version has handled them"
            )
    return ""


def _matches(partition: TopicPartition, item: Input) -> bool:
    return topic_patterns.is_match(partition.topic, item.topic)


async def has_rows(table_reader: TableReader, table: str, number: int, kind: str) -> bool:
    """Whether a partition of a table has rows, open windows or named timers. `kind` is `Declaration.kind`."""
    if kind == NAMED_TIMERS:  # far timers are stored by their time, so any timer counts
        table = TIMERS_TABLE
        start = b""
        end = timers.SUMMARY_KEY
    elif kind == PLAIN_TABLE:
        start = b""
        end = rows.INDEX_START
    else:
        start, end = windows.DUE_RANGE
    return bool(await table_reader.scan_rows(table, number, start=start, end=end, limit=1))


async def read_progress(bus: Bus, group: str) -> dict[TopicPartition, int]:
    """Returns the committed offsets of the partitions in which `group` may have handled a record.

    An offset is still 0 if the first record waits while later ones are finished.
    """
    texts = await bus.committed_metadata(group)
    prefixes = (offset_metadata.PREFIX, offset_metadata.READ_PREFIX)
    return {
        partition: offset
        for partition, offset in (await bus.committed(group)).items()
        if offset or any(offset_metadata.get_part(prefix, texts.get(partition, "")) for prefix in prefixes)
    }


def check_parked_keys(process: Process, function: AnyFunction, texts: Mapping[TopicPartition, str]) -> None:
    """Raises IncompatibleChangeError if `function` cannot finish the parked keys in the metadata `texts`."""
    if function.ordering in ("key", "partition") and not process.topology.forwards_origin(function.name):
        return
    for (topic, number), text in texts.items():
        if offset_metadata.get_part(offset_metadata.PARKED_PREFIX, text):
            raise IncompatibleChangeError(
                f"{function.name}: keys of {topic}:{number} are parked, and this version cannot finish them; run "
                f'{function.name.removesuffix(key_by.SUFFIX)} with ordering="key", and without a time-ordered function '
                "behind it, until they have caught up, or skip their events with `sixfold rewind`"
            )


async def check_start(bus: Bus, function: AnyFunction, empty_topics: Collection[str] = ()) -> None:
    """Raises IncompatibleChangeError if the first read of one of `Function.guarded_topics` could repeat work.

    `empty_topics` had no events when the process started, so all their events are new.
    """
    for topic in function.guarded_topics:
        if topic in empty_topics:
            continue
        if any(topic_patterns.is_match(partition.topic, topic) for partition in await bus.committed(function.name)):
            continue
        if not function.has_inbox and (count := await count_unread(bus, function.name, topic)):
            raise IncompatibleChangeError(
                f"{function.name}: the topic {topic} already has {format_count(count)}, and this workflow has not read it "
                'before. Set start="earliest" to handle them, or start="latest" or a time to skip them. If you '
                "have renamed the workflow, keep its old name="
            )


async def check_backlog(process: Process, function: AnyFunction, copartitioning: Copartitioning) -> None:
    """Checks the last records of each topic that a join has not read before. Raises CopartitioningError.

    A misplaced record, or a topic without keys, stops the function in any case. But by then, other partitions could have missed its row.
    """
    if not function.is_join or function.start.at != "earliest":
        return
    bus = process.require_bus()
    read_topics = {partition.topic for partition, offset in (await bus.committed(function.name)).items() if offset}
    decode = copartitioning.wrap_decoder(create_decoder(function, process.registry).decode)
    for item in stored_declarations.list_inputs(function):
        if item.is_copied or any(topic_patterns.is_match(topic, item.topic) for topic in read_topics):
            continue
        read_topics.add(item.topic)
        ends = await reader.end_offsets(bus, await list_partitions(bus, item.topic))
        filled = {partition: end for partition, end in ends.items() if end}
        records = await reader.read_last_records(bus, filled, SAMPLE_RECORDS)
        has_no_keys = len(records) >= outcomes.BAD_KEYS_MAX and all(record.key is None for record in records)
        for record in filter(copartitioning.may_be_misplaced, records):
            decode_record = functools.partial(decode, binding.verify(record))
            look_up = functools.partial(resolver.decode_with_lookup, process, decode_record)
            try:
                await copartitioning.decode_and_admit(record, look_up)
            except outcomes.RecordKeyError as error:
                if has_no_keys:
                    raise CopartitioningError(f"{function.name}: {error}") from None
            except DecodeError, errors.TemporaryError:
                pass  # its attempt reports these


async def check_key_by(process: Process, function: AnyFunction) -> set[str]:
    """Raises IncompatibleChangeError if a type has got or lost `key_by=`, has another key there, or leaves copies.

    `function` may also be a `NAME.key-by`. Both check it, so that no event is copied for a function that is rejected.
    Returns the topics in which `NAME.key-by` must continue where NAME has stopped; see `key_by_offsets.py`.
    """
    target = function.target if isinstance(function, key_by.KeyByFunction) else function
    bus = process.require_bus()
    by_key_partitions = await list_partitions(bus, target.by_key_topic)
    if not target.key_by and not by_key_partitions:
        return set()
    check = _KeyByCheck(process, target, by_key_partitions)
    await check.load()
    if await check.has_lost_state():
        raise IncompatibleChangeError(
            f"{target.name}: expected the state of the events that {target.name}{key_by.SUFFIX} has copied, found that "
            f"{target.by_key_topic} was created again, and that no changelog has rows. If the input still has all events, "
            f'give the function a new name= and start="earliest". '
            f"To continue without that state: `sixfold rewind {target.name} --to "
            "earliest --tables keep`"
        )
    for item in stored_declarations.list_inputs(target):
        if problem := await (check.find_copied_problem(item) if item.is_copied else check.find_direct_problem(item)):
            raise IncompatibleChangeError(f"{target.name}: {problem}")
    if problem := await check.find_unhandled_copies():
        raise IncompatibleChangeError(f"{target.name}: {problem}")
    if function is not target and check.has_new_type():  # the previous version could not handle its copies
        await check_tables(process, target)
    return check.moved_topics


async def hash_by_key_id(bus: Bus, target: AnyFunction) -> str:
    """Returns the value for `offset_metadata.COPIED_TO_PREFIX`; empty if `target` has no changelogs to lose."""
    if not target.tables or not has_changelogs(bus.url):
        return ""
    return stored_declarations.hash_text(await bus.read_id(target.by_key_topic))


async def check_tables(process: Process, function: AnyFunction) -> list[str]:
    """Checks all partitions of the function's tables from outside its group, and returns the warnings.

    Raises IncompatibleChangeError.
    """
    bus = process.require_bus()
    check = TableCheck(process, function)
    table_reader = CommittedRows(bus, function.name)
    counts = [await bus.count_table_partitions(function.name, table) for table in check.encoded]
    await check.check_renames()
    for number in range(max(counts, default=0)):
        await check.check(table_reader, number)
    return check.pop_warnings()


class _KeyByCheck:
    """Compares a function's `key_by=` with the offsets of its two consumer groups."""

    def __init__(self, process: Process, function: AnyFunction, by_key_partitions: Sequence[TopicPartition]) -> None:
        self._process = process
        self._bus = process.require_bus()
        self._function = function
        self._by_key_partitions = by_key_partitions
        self._direct_topics = {item.topic for item in stored_declarations.list_inputs(function) if not item.is_copied}
        self.moved_topics: set[str] = set()

    async def load(self) -> None:
        name = self._function.name
        self._handled = await self._bus.committed(name)
        self._progress = await read_progress(self._bus, name)
        self._copied = await self._bus.committed(name + key_by.SUFFIX)
        self._metadata = await self._bus.committed_metadata(name + key_by.SUFFIX)
        self._copy_ends = await reader.end_offsets(self._bus, self._by_key_partitions)

    async def has_lost_state(self) -> bool:
        """Whether `NAME.by-key` and the changelogs were deleted. The offsets that would show it go with that topic."""
        # A commit that was retried during the deletion leaves an offset of the old topic, beyond the new end.
        has_offset = any(self._handled.get(tp, end + 1) <= end for tp, end in self._copy_ends.items())
        if not self._by_key_partitions or has_offset:
            return False
        texts = [text for partition, text in self._metadata.items() if self._copied.get(partition)]
        noted_ids = {offset_metadata.get_part(offset_metadata.COPIED_TO_PREFIX, text) for text in texts} - {""}
        if not noted_ids or not self._function.tables or noted_ids == {await hash_by_key_id(self._bus, self._function)}:
            return False
        return not await self._read_used_declarations()

    def _get_stored_keys(self, item: Input) -> set[str]:
        """Returns the hashes of the keys under which the type of `item` was copied."""
        if not any(self._copy_ends.values()) and not any(self._copied.values()):
            return set()
        stored = map(stored_declarations.decode_keys, self._list_texts(item))
        return {key for keys in stored if (key := keys.get(stored_declarations.hash_text(item.type)))}

    def has_new_type(self) -> bool:
        """Whether an earlier version has handled events, and has not copied all types that this one copies."""
        copied = [item for item in stored_declarations.list_inputs(self._function) if item.is_copied]
        return bool(self._handled or self._copied) and not all(map(self._get_stored_keys, copied))

    async def find_direct_problem(self, item: Input) -> str:
        return _explain_new_group(item) if self._get_stored_keys(item) else ""

    async def find_copied_problem(self, item: Input) -> str:
        stored_keys = self._get_stored_keys(item)
        if not stored_keys:
            was_handled = await self._was_handled_directly(item)
            if await self._cures_conflict(item, was_handled=was_handled):
                if self._needs_move(item.topic):
                    self.moved_topics.add(item.topic)
                return ""
            return _explain_new_group(item) if was_handled else ""
        function = self._function
        has_same_name = stored_keys == {stored_declarations.hash_text(item.key)}
        stored_code = {
            offset_metadata.get_part(offset_metadata.KEY_CODE_PREFIX, text) for text in self._list_texts(item)
        }
        is_same = has_same_name and stored_code <= {"", stored_declarations.hash_key_code(function, item.topic)}
        key = function.key_by.get(_find_class(function, item))
        # The same code or field can get its value from a changed model or library. Only the last copies are read for that.
        may_differ = not is_same or not (
            isinstance(key, Broadcast) or (isinstance(key, KeyFunction) and key.takes_record)
        )
        if not may_differ or not await self._depends_on_key():
            return ""
        change = "comes from changed code" if has_same_name else f"is now {item.key}"
        is_equal: bool | None
        if is_same:
            is_equal = await _compare_last_keys(self._process, function, item, self._copy_ends) is not False
        else:
            is_equal = await self._compare_all_keys(item)
        if is_equal is None and (has_same_name or await self._has_copies()):  # the tables also store the name
            return (
                f"the key of {item.type} {change}, and {function.by_key_topic} cannot show that all stored keys stay the "
                f"same. If they do, run {format_rewind(self._process, function, key_by.SUFFIX)}. Otherwise {_NEW_NAME}"
            )
        return (
            "" if is_equal else f"the key of {item.type} {change}, but the state is stored by another key; {_NEW_NAME}"
        )

    async def _has_copies(self) -> bool:
        return bool(await reader.read_last_records(self._bus, self._copy_ends, SAMPLE_RECORDS))

    def _list_texts(self, item: Input) -> list[str]:
        return [text for partition, text in self._metadata.items() if partition.topic == item.topic]

    async def _compare_all_keys(self, item: Input) -> bool | None:
        """Whether each copy has the key that the function would give it. None if some are deleted, or too many to read."""
        starts = {partition: (await self._bus.offsets(partition)).start for partition in self._copy_ends}
        if any(starts.values()) or sum(self._copy_ends.values()) > COMPARED_COPIES_MAX:
            return await _compare_last_keys(self._process, self._function, item, self._copy_ends) and None
        is_equal = None
        async with (
            self._bus.assign(self._by_key_partitions) as consumer,
            contextlib.aclosing(reader.read_to_end(consumer, self._copy_ends)) as pages,
        ):
            async for page in pages:
                is_page_equal = await _compare_keys(self._process, self._function, item, page)
                if is_page_equal is False:
                    return False
                is_equal = is_equal or is_page_equal
        return is_equal

    async def find_unhandled_copies(self) -> str:
        """Describes waiting copies of a type that the function no longer consumes. All types share their offsets."""
        function = self._function
        stored_types = {
            type_hash for text in self._metadata.values() for type_hash in stored_declarations.decode_keys(text)
        }
        removed_types = stored_types - {stored_declarations.hash_text(cls.__event__.type) for cls in function.key_by}
        if not function.key_by or not removed_types:
            return ""
        async with self._bus.assign(self._by_key_partitions) as consumer:
            for partition, start in (
                await find_starts(self._bus, function.name, function.by_key_topic, EARLIEST)
            ).items():
                await consumer.seek(partition, start)
            async with contextlib.aclosing(reader.read_to_end(consumer, self._copy_ends)) as pages:
                async for page in pages:
                    types = set(map(key_by.get_copied_type, page))
                    for name in sorted(name.decode(errors="replace") for name in types):
                        if stored_declarations.hash_text(name) in removed_types:
                            return _explain_unhandled_copies(function, name)
        return ""

    async def _cures_conflict(self, item: Input, *, was_handled: bool) -> bool:
        """Whether the function has stopped for a misplaced record, and the copies of `item` will find its state."""
        has_read = was_handled or any(partition.topic == item.topic for partition in self._handled)
        copied_types = self._list_copied_types(item.topic)
        is_shared = bool(copied_types) and stored_declarations.hash_text(item.type) not in copied_types
        if not has_read or is_shared or item.topic in self._direct_topics:
            return False
        partitioners = Partitioners(self._bus, self._function)
        await partitioners.load()
        # `sixfold release` checks the code before it creates `NAME.by-key`.
        partitions = await list_partitions(self._bus, item.topic)
        if len(self._by_key_partitions or partitions) not in partitioners.conflicts:
            return False
        ends = await reader.end_offsets(self._bus, partitions)
        return not was_handled or bool(await _compare_last_keys(self._process, self._function, item, ends))

    def _list_copied_types(self, topic: str) -> set[str]:
        texts = (text for partition, text in self._metadata.items() if partition.topic == topic)
        return {type_hash for text in texts for type_hash in stored_declarations.decode_keys(text)}

    def _needs_move(self, topic: str) -> bool:
        is_behind = any(self._copied.get(tp, -1) < offset for tp, offset in self._progress.items() if tp.topic == topic)
        return is_behind or not self._list_copied_types(topic)

    async def _was_handled_directly(self, item: Input) -> bool:
        handled = {tp: offset for tp, offset in self._progress.items() if tp.topic == item.topic}
        if item.topic in self._direct_topics:  # both groups read it, so its offsets do not tell
            if handled and not self._handled.keys() & self._by_key_partitions:
                return True
        elif handled:  # `sixfold grow` has copied the offsets if none is behind
            return any(self._copied.get(tp, -1) < offset for tp, offset in handled.items())
        # On Kafka, rows can be stored before the first offset is committed.
        inputs = [old for stored in await self._read_used_declarations() for old in stored.inputs]
        is_direct = any((old.type, old.topic, old.is_copied) == (item.type, item.topic, False) for old in inputs)
        return is_direct and not any(self._copied.values())

    async def _depends_on_key(self) -> bool:
        """Whether there is state under the old key, or a copy with that key that would create some."""
        if await self._read_used_declarations():
            return True
        function = self._function
        return bool(function.tables) and bool(await count_unread(self._bus, function.name, function.by_key_topic))

    async def _read_used_declarations(self) -> list[Declaration]:
        """Returns the stored declarations of the table partitions that have rows."""
        name = self._function.name
        used = []
        table_reader = CommittedRows(self._bus, name)
        for table in stored_declarations.describe(self._function):
            for number in range(await self._bus.count_table_partitions(name, table)):
                row = await table_reader.get_row(table, number, rows.DECLARATION_KEY)
                stored = None if row is None else stored_declarations.decode(name, table, row)
                if stored is not None and await has_rows(table_reader, table, number, stored.kind):
                    used.append(stored)
        return used


def _explain_unhandled_copies(function: AnyFunction, event_type: str) -> str:
    return (
        f"it no longer consumes {event_type}, and would skip the copies that wait in {function.by_key_topic}; run "
        f"`sixfold pause {function.name}{key_by.SUFFIX}`, let the previous version handle them, make the change, and resume"
    )


def _explain_new_group(item: Input) -> str:
    change = "now has key_by=, but was handled without it" if item.is_copied else "was handled with key_by="
    growth = ". If partitions were added, run `sixfold grow` instead" if item.is_copied else ""
    return f"{item.type} {change}, so events of {item.topic} would be handled again or skipped; {_NEW_NAME}{growth}"


def _find_class(function: AnyFunction, item: Input) -> type[Event]:
    classes = {cls.__event__.topic: cls for cls in function.on if cls.__event__.type == item.type}
    return classes.get(item.topic) or next(iter(classes.values()))


async def _compare_last_keys(
    process: Process, function: AnyFunction, item: Input, ends: Mapping[TopicPartition, int]
) -> bool | None:
    """Calls `_compare_keys` for the last records before the offsets `ends`."""
    records = await reader.read_last_records(process.require_bus(), ends, SAMPLE_RECORDS)
    return await _compare_keys(process, function, item, records)


async def _compare_keys(process: Process, function: AnyFunction, item: Input, records: Sequence[Record]) -> bool | None:
    """Whether the events of `item` among `records` have the keys that `function` would give them; None without any."""
    cls = _find_class(function, item)
    if item.key == "ALL" or cls.__event__.rows:
        return None
    field: Any = function.key_by.get(cls)
    decode: Callable[..., Any] = functools.partial(process.registry.decode_as, cls)
    if plain.is_plain(cls):
        decode = functools.partial(plain.Reader(cls).read, registry=process.registry)
    is_confirmed = None
    for record in map(binding.verify, records):
        is_only_type = plain.is_plain(cls) and record.topic == item.topic
        if record.value is None or not (is_only_type or key_by.get_copied_type(record) in (b"", item.type.encode())):
            continue
        with contextlib.suppress(DecodeError, errors.PermanentError):
            event = await resolver.decode_with_lookup(process, functools.partial(decode, record.value, record.headers))
            if event is None:  # no model of the handler fits
                continue
            original = key_by.restore_original(function, record)
            if record.key != (get_key(event) if field is None else key_by.compute_key(event, field, original)):
                return False
            is_confirmed = True
    return is_confirmed


class TableCheck:
    """Compares a function with the declarations that are stored in its tables. Use one object for all partitions."""

    def __init__(self, process: Process, function: AnyFunction, on_page: Callable[[], None] = lambda: None) -> None:
        """`on_page` is called after each page of rows, because a changed type needs a read of the whole table."""
        self._process = process
        self._function = function
        self._on_page = on_page
        self._declarations = stored_declarations.describe(function)
        self._selection = stored_declarations.describe_selection(function)
        selection_row = msgspec.json.encode(self._selection)
        self.encoded = {
            table: {rows.DECLARATION_KEY: msgspec.json.encode(declared), rows.SELECTION_KEY: selection_row}
            for table, declared in self._declarations.items()
        }
        """The rows in which each table stores its declaration."""
        self._additions: set[str] = set()
        """The changes that were checked for earlier events."""
        self._warnings: list[str] = []
        self._accepted_inputs: set[tuple[Input, ...]] = set()

    async def check(self, table_reader: TableReader, number: int) -> dict[str, bytes | None]:
        """Checks one partition of each table. Returns the stored declarations that must be replaced, by table.

        A table without one has the value None. Raises IncompatibleChangeError, and the errors of `table_reader`.
        """
        outdated = {}
        for table, encoded in self.encoded.items():
            row = await table_reader.get_row(table, number, rows.DECLARATION_KEY)
            selection_row = row and await table_reader.get_row(table, number, rows.SELECTION_KEY)
            if row == encoded[rows.DECLARATION_KEY] and selection_row == encoded[rows.SELECTION_KEY]:
                continue
            stored = None if row is None else stored_declarations.decode(self._function.name, table, row)
            if problem := await self._find_problem(table_reader, table, number, stored):
                raise IncompatibleChangeError(f"{self._function.name}: {problem}")
            if stored is not None:
                await self._check_additions(stored.inputs, selection_row)
            outdated[table] = row
        return outdated

    async def check_renames(self) -> None:
        """Raises IncompatibleChangeError if one version removes a table or windows with rows, and adds another."""
        function = self._function
        if not function.tables or not self._declarations:
            return
        with contextlib.suppress(BusRejectedError):  # the ACLs of a table may have gone with it
            stored_tables = await self._process.require_bus().list_tables(function.name)
            for table in sorted(set(stored_tables).difference(function.tables, INTERNAL_TABLES)):
                neighbors = await self._read_neighbors(table, needs_rows=True)
                new_tables = [name for name in function.tables if name not in neighbors]
                if not neighbors or not new_tables:
                    continue
                present = [await self._read_neighbors(name, needs_rows=False) for name in function.tables]
                if any(names and table not in names for names in present):  # an earlier version has removed it
                    continue
                raise IncompatibleChangeError(
                    f"{function.name}: {table!r} has state and is no longer declared, and {new_tables[0]!r} is new, so "
                    f"it would start empty. If it is the same, keep the name {table!r}. If it is meant to start "
                    f"empty, declare {table!r} beside it for one start"
                )

    async def _read_neighbors(self, table: str, *, needs_rows: bool) -> set[str]:
        """Returns the tables that the function had when it last declared `table`; nothing if that is unused."""
        bus = self._process.require_bus()
        name = self._function.name
        table_reader = CommittedRows(bus, name)
        neighbors: set[str] = set()
        for number in range(await bus.count_table_partitions(name, table)):
            row = await table_reader.get_row(table, number, rows.DECLARATION_KEY)
            if row is None:
                continue
            if not needs_rows or await has_rows(
                table_reader, table, number, stored_declarations.decode(name, table, row).kind
            ):
                selection = await table_reader.get_row(table, number, rows.SELECTION_KEY)
                neighbors.update(msgspec.json.decode(selection, type=Selection).tables if selection else [table])
        return neighbors

    def pop_warnings(self) -> list[str]:
        """Returns a message for each accepted change that leaves earlier events out of the state. Returns each once."""
        warnings, self._warnings = self._warnings, []
        return warnings

    async def read_usages(self, table_reader: TableReader, number: int) -> dict[str, bytes]:
        """Returns the row `rows.USAGE_KEY` of each table that has rows in one partition."""
        usages = {}
        for table, declared in self._declarations.items():
            row = await table_reader.get_row(table, number, rows.USAGE_KEY)
            if row is not None and await has_rows(table_reader, table, number, declared.kind):
                usages[table] = row
        return usages

    async def _check_additions(self, previous: Sequence[Input], selection_row: bytes | None) -> None:
        function = self._function
        inputs = stored_declarations.list_inputs(function)
        added = [item for item in inputs if not any(_is_same_input(old, item) for old in previous)]
        additions = {f"the new type {item.type}": (item,) for item in added}
        selection = msgspec.json.decode(selection_row, type=Selection) if selection_row else self._selection
        other_additions = dict.fromkeys(stored_declarations.list_additions(selection, self._selection), inputs)
        for addition, items in (additions | other_additions).items():
            if addition in self._additions:
                continue
            self._additions.add(addition)
            if positions := await _format_positions(self._process.require_bus(), function.name, items):
                self._warnings.append(
                    f"{addition} applies only from {positions} on, so the state lacks its effect on the events "
                    "before. If that matters, and the topic still has all of them, give the function a new name= and "
                    'start="earliest"'
                )

    async def _find_problem(
        self, table_reader: TableReader, table: str, number: int, stored: Declaration | None
    ) -> str:
        declared = self._declarations[table]
        if stored is not None:
            # Closed windows leave a row, which a plain table would show.
            kind = PLAIN_TABLE if declared.kind == PLAIN_TABLE else stored.kind
            if not await has_rows(table_reader, table, number, kind):
                return ""
            if stored.kind != declared.kind:
                advice = "undo the change, or give it another name, under which it starts empty"
                return f"{table!r} is now {declared.kind}, but has rows of {stored.kind}; {advice}"
            if problem := await self._find_input_problem(stored.inputs, declared.inputs):
                return problem
            if stored.row_type == declared.row_type:
                return ""
            if problem := row_types.find_changed_convention(stored.row_type, declared.row_type):
                return f"table {table!r}: {problem}"
        return await self._find_unreadable_row(table_reader, table, number, None if stored is None else stored.row_type)

    async def _find_input_problem(self, previous: tuple[Input, ...], inputs: tuple[Input, ...]) -> str:
        if previous == inputs or previous in self._accepted_inputs:
            return ""
        pairs = [(old, item) for old in previous for item in inputs if _is_same_input(old, item)]
        unmoved = {old for old, item in pairs if old.topic == item.topic}  # two topics can have the same type
        pairs = [(old, item) for old, item in pairs if old.topic == item.topic or old not in unmoved]
        if previous and inputs and not pairs and not _has_common_topic(previous, inputs):
            return (
                f"its rows come from {_format_topics(previous)}, but it reads {_format_topics(inputs)}, so they may "
                "belong to another application; give one of the two functions another name=. If it is the same "
                "function, first run a version that reads both"
            )
        for old, item in pairs:
            if old.is_copied and not item.is_copied:
                return _explain_new_group(item)
            if old.key != item.key and not await self._has_same_keys(old, item):
                return f"the key of {item.type} is now {item.key}, but the state is stored by {old.key}; {_NEW_NAME}"
        problem = await find_skipped_events(self._process.require_bus(), self._function, previous)
        if not problem:
            self._accepted_inputs.add(previous)
        return problem

    async def _has_same_keys(self, old: Input, item: Input) -> bool:
        function = self._function
        if not item.is_copied and repr(None) in (old.key, item.key):
            return True  # the producer sets the keys, and one version does not name their field
        topic = function.by_key_topic if old.is_copied else old.topic
        committed = await self._process.require_bus().committed(function.name)
        ends = {tp: offset for tp, offset in committed.items() if topic_patterns.is_match(tp.topic, topic)}
        return bool(await _compare_last_keys(self._process, function, item, ends))

    async def _find_unreadable_row(
        self, table_reader: TableReader, table: str, number: int, stored: row_types.RowType | None
    ) -> str:
        row_type: Any = stored_declarations.get_row_type(self._function, table)
        if row_type is Any:
            return ""
        spec = next((spec for spec in self._function.windows if spec.name == table), None)
        start, end = (b"", rows.INDEX_START) if spec is None else windows.get_value_range(spec)
        row_check = row_types.RowCheck(stored, row_type)
        now_ms = clocks.now_ms(self._process.clock)
        while page := await table_reader.scan_rows(table, number, start=start, end=end, limit=PAGE_ROWS):
            for key, data in rows.list_visible(page, now_ms):
                try:
                    row_check.check(data)
                except row_codec.RowTypeError as error:
                    return f"table {table!r}, row {key[:100].decode(errors='replace')!r}: {error}"
            last_key, _ = page[-1]
            start = last_key + b"\0"
            self._on_page()
            await asyncio.sleep(0)  # a local replica responds without waiting
        return ""


async def _format_positions(bus: Bus, name: str, inputs: Sequence[Input]) -> str:
    """Returns where the function `name` continues in the topics of `inputs`; empty if it has read nothing there."""
    positions = set()
    for item in inputs:
        committed = await read_progress(bus, get_group(name, item))
        positions |= {(*tp, offset) for tp, offset in committed.items() if _matches(tp, item)}
    texts = [f"{topic}:{number}:{offset}" for topic, number, offset in sorted(positions)]
    return ", ".join(texts[:POSITIONS_MAX]) + (", …" if len(texts) > POSITIONS_MAX else "")


def _is_same_input(old: Input, item: Input) -> bool:
    return old.type == item.type and (bool(item.type) or old.topic == item.topic)


def _has_common_topic(previous: Collection[Input], inputs: Collection[Input]) -> bool:
    return any(topic_patterns.may_overlap(old.topic, item.topic) for old in previous for item in inputs)


def _format_topics(inputs: Collection[Input]) -> str:
    return ", ".join(sorted({item.topic for item in inputs}))
