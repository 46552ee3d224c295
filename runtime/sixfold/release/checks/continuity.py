"""Checks that each function continues where it is: it repeats no event, skips none, and finds its state.

Offsets and rows belong to a function's name. A change that is always wrong is a problem. One that may be intended is
a note in the result of the check.
"""

from __future__ import annotations

import contextlib
import fnmatch
from collections.abc import AsyncIterator, Iterable, Sequence

from sixfold import key_by, topics
from sixfold.bus import reader
from sixfold.bus.base import EARLIEST, Start, TopicPartition
from sixfold.functions import ALL, BY_KEY_SUFFIX, INTERNAL_TOPIC_SUFFIXES, NAMED_TIMERS_TABLE, TIMERS_TABLE, AnyFunction
from sixfold.process import Process
from sixfold.release.checks.positions import add_position, locate_function
from sixfold.release.checks.protocol import Input, Layout, Manifest, Report
from sixfold.state import rows, timers
from sixfold.window_specs import Spec
from sixfold.workflows import inbox
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events import DecodeError, Event
from sixfold_events.event import get_key

COPIES_MAX = 100
"""How many of the last records of each partition of `NAME.by-key` are read to learn their key."""
_PLAIN_TABLE = "a table"
_NEW_NAME = "undo the change, or give the function a new name= (docs/guides/releases.md#add-rename-or-remove-functions)"


def describe(functions: Sequence[AnyFunction]) -> dict[str, Layout]:
    """Returns `Manifest.functions`."""
    return {
        function.name: Layout(
            inputs=(
                *(item for cls in function.on for item in _list_inputs(function, cls)),
                *(Input(type="", topic=topic) for topic in function.raw_topics),
            ),
            tables=dict.fromkeys(function.tables, _PLAIN_TABLE)
            | {spec.name: _describe_windows(spec) for spec in function.windows},
        )
        for function in functions
        if not isinstance(function, key_by.KeyByFunction)
    }


def _list_inputs(function: AnyFunction, cls: type[Event]) -> list[Input]:
    declared, field = cls.__event__, function.key_by.get(cls)
    if declared.topic == topics.TICKS.name:  # all schedules share it
        return []
    key = "ALL" if field is ALL else repr(field or declared.key)
    return [
        Input(type=declared.type, topic=topic, key=key, is_copied=field is not None)
        for topic in function.topic_patterns or [declared.topic]
    ]


def _describe_windows(spec: Spec) -> str:
    sizes = [f"{name}={getattr(spec, name):.15g}" for name in ("size_s", "step_s", "gap_s") if hasattr(spec, name)]
    return f"{type(spec).__name__}({', '.join(sizes)})"


async def check(process: Process, functions: Sequence[AnyFunction], new: Manifest, live: Manifest) -> Report:
    """Compares `functions`, which `new` describes, with the live version and with the offsets and rows on the bus."""
    comparison = _Comparison(process, new.functions, live.functions)
    problems = [
        add_position(f"{function.name}: {problem}", locate_function(function))
        for function in functions
        if function.name in new.functions
        async for problem in comparison.find_problems(function)
    ]
    notes = [note async for note in comparison.list_notes(functions)]
    return Report(problems=tuple(problems), detail="; ".join(notes) or "as before")


def _get_group(name: str, item: Input) -> str:
    """Returns the consumer group that reads the topic of `item` for the function `name`."""
    return name + key_by.SUFFIX if item.is_copied else name


def _format_count(count: int) -> str:
    return f"{count or 'no'} event{'' if count == 1 else 's'}"


class _Comparison:
    def __init__(self, process: Process, new: dict[str, Layout], live: dict[str, Layout]) -> None:
        self._bus, self._registry = process.require_bus(), process.registry
        self._new, self._live = new, live
        self._removed = {name: layout for name, layout in live.items() if name not in new}

    async def find_problems(self, function: AnyFunction) -> AsyncIterator[str]:
        layout, live = self._new[function.name], self._live.get(function.name)
        for item in layout.inputs:
            if live is None:
                problem = await self._compare_with_bus(function, item) or await self._find_rename(function, item)
            elif any(old.topic == item.topic or old.type == item.type for old in live.inputs):
                problem = await self._compare_with_live(function, item, live)
            else:
                problem = await self._compare_with_bus(function, item)
            if problem:
                yield problem
        for table, kind in layout.tables.items():
            before = live.tables.get(table, kind) if live else kind
            if before != kind and await self._has_rows(function.name, table, before):
                yield f"{table!r} is now {kind}, but has rows of {before}; undo the change, or give it another name"

    async def _compare_with_live(self, function: AnyFunction, item: Input, live: Layout) -> str:
        name = function.name
        for old in live.inputs:
            if old.type != item.type or old in self._new[name].inputs:
                continue
            if not await self._read_progress(_get_group(name, old), old.topic):
                continue
            if old.topic == item.topic and old.is_copied != item.is_copied:
                return _explain_new_group(item)
            if old.key != item.key and await self._has_state(name, live.tables):
                return f"the key of {item.type} is now {item.key}, but the state is stored by {old.key}; {_NEW_NAME}"
            is_moved = item.type and old.topic != item.topic and not function.topic_patterns
            if is_moved and (count := await self._count_unread(name, [old])):
                return (
                    f"it now reads {item.type} from {item.topic}, and would skip {_format_count(count)} in "
                    f"{old.topic}; release it when the live version has handled them"
                )
        return ""

    async def _compare_with_bus(self, function: AnyFunction, item: Input) -> str:
        """For an input that the live version lacks. `sixfold run` or an earlier version may have read it."""
        name = function.name
        other_group = name if item.is_copied else name + key_by.SUFFIX
        has_started = await self._read_progress(_get_group(name, item), item.topic)
        if not has_started and await self._read_progress(other_group, item.topic):
            return _explain_new_group(item)
        is_keyed = item.is_copied and await self._has_state(name, self._new[name].tables)
        if is_keyed and await self._has_copy_with_other_key(function, item):
            return f"the key of {item.type} is now {item.key}, but the state is stored by another key; {_NEW_NAME}"
        return ""

    async def _has_copy_with_other_key(self, function: AnyFunction, item: Input) -> bool:
        partitions = await self._list_partitions(function.by_key_topic)
        if not partitions:
            return False
        async with self._bus.assign(partitions) as consumer:
            ranges = {partition: await self._bus.offsets(partition) for partition in partitions}
            for partition, offsets in ranges.items():
                await consumer.seek(partition, max(offsets.start, offsets.end - COPIES_MAX))
            ends = {partition: offsets.end for partition, offsets in ranges.items()}
            copies = [record async for records in reader.read_to_end(consumer, ends) for record in records]
        for record in copies:
            if record.value is not None and dict(record.headers).get("ce_type") == item.type.encode():
                with contextlib.suppress(DecodeError):
                    event = self._registry.decode(record.value, record.headers)
                    field = function.key_by.get(type(event))
                    if record.key != get_key(event, field if isinstance(field, str) else None):
                        return True
        return False

    async def _find_rename(self, function: AnyFunction, item: Input) -> str:
        starts = await self._find_starts(_get_group(function.name, item), item.topic, function.start)
        for name, layout in self._removed.items():
            handled: dict[TopicPartition, int] = {}
            for group in sorted({_get_group(name, old) for old in layout.inputs}):
                handled |= await self._bus.committed(group)
            if count := sum(max(0, handled.get(partition, 0) - start) for partition, start in starts.items()):
                is_workflow = isinstance(function, WorkflowFunction)
                old_name = name.removesuffix(inbox.ROUTER_SUFFIX) if is_workflow else name
                can_skip = not is_workflow and not await self._read_progress(
                    _get_group(function.name, item), item.topic
                )
                return (
                    f"it would repeat {_format_count(count)} of {item.topic} that {name} has handled, which this "
                    f'release removes. If it is the same function, keep name="{old_name}". '
                    + ('To skip existing events, set start="latest". ' if can_skip else "")
                    + f"To handle them again, keep {old_name} in this release, and remove it in the next"
                )
        return ""

    async def list_notes(self, functions: Sequence[AnyFunction]) -> AsyncIterator[str]:
        for name, layout in self._removed.items():
            note = (
                f"removes {name}, which leaves {_format_count(await self._count_unread(name, layout.inputs))} unhandled"
            )
            yield note + (" and timers that will not fire" if await self._has_timers(name) else "")
        for function in functions:
            name = function.name
            if name not in self._new:
                continue
            new, live = self._new[name], self._live.get(name)
            if live is None:
                count = await self._count_unread(name, new.inputs, function.start)
                yield f"adds {name}, with {_format_count(count)} to handle"
                continue
            for item in _subtract(new.inputs, live.inputs):
                count = await self._count_unread(name, [item], function.start)
                yield f"{name} now reads {_format_input(item)}, with {_format_count(count)} to handle"
            for item in _subtract(live.inputs, new.inputs):
                count = await self._count_unread(name, [item])
                yield f"{name} no longer reads {_format_input(item)}, and leaves {_format_count(count)} unhandled"
            for table, kind in live.tables.items():
                if table not in new.tables and await self._has_rows(name, table, kind):
                    state = "rows stay unused" if kind == _PLAIN_TABLE else "open windows will not close"
                    yield f"{name} no longer has {table!r}, whose {state}"

    async def _list_partitions(self, pattern: str) -> list[TopicPartition]:
        """Returns the partitions of a topic, or of the topics that match a pattern."""
        is_pattern = any(character in pattern for character in "*?[")
        counts = await self._bus.count_partitions(None if is_pattern else [pattern])
        return [
            TopicPartition(topic, number)
            for topic, count in counts.items()
            if not is_pattern or (fnmatch.fnmatchcase(topic, pattern) and not topic.endswith(INTERNAL_TOPIC_SUFFIXES))
            for number in range(count)
        ]

    async def _read_progress(self, group: str, pattern: str) -> int:
        """Returns the sum of the group's committed offsets in a topic."""
        committed = await self._bus.committed(group)
        return sum(offset for partition, offset in committed.items() if fnmatch.fnmatchcase(partition.topic, pattern))

    async def _find_starts(self, group: str, pattern: str, start: Start) -> dict[TopicPartition, int]:
        """Returns the offset at which the group would continue in each partition of a topic."""
        committed, starts = await self._bus.committed(group), {}
        for partition in await self._list_partitions(pattern):
            offsets = await self._bus.offsets(partition)
            if partition in committed or start.at == "earliest":
                starts[partition] = max(offsets.start, committed.get(partition, 0))
            elif start.at == "latest":
                starts[partition] = offsets.end
            else:
                starts[partition] = await self._bus.offset_at(partition, start.timestamp_ms)
        return starts

    async def _count_unread(self, name: str, inputs: Sequence[Input], start: Start = EARLIEST) -> int:
        """Counts offsets, so other types in the same topics and the markers of transactions count too."""
        sources = {(_get_group(name, item), item.topic): start for item in inputs}
        if any(item.is_copied for item in inputs):
            sources[name, name + BY_KEY_SUFFIX] = EARLIEST
        count = 0
        for (group, topic), first in sources.items():
            starts = await self._find_starts(group, topic, first)
            ends = await reader.end_offsets(self._bus, starts)
            count += sum(max(0, ends[partition] - offset) for partition, offset in starts.items())
        return count

    async def _has_state(self, name: str, tables: dict[str, str]) -> bool:
        for table, kind in tables.items():
            if await self._has_rows(name, table, kind):
                return True
        return bool(await self._bus.count_table_partitions(name, NAMED_TIMERS_TABLE)) and await self._has_timers(name)

    async def _has_timers(self, name: str) -> bool:
        return await self._has_keys(name, TIMERS_TABLE, b"", timers.SUMMARY_KEY)

    async def _has_rows(self, name: str, table: str, kind: str) -> bool:
        # Each open window has a row below due/. Other rows stay after the windows have closed.
        start, end = (b"", rows.INDEX_START) if kind == _PLAIN_TABLE else (b"due/", b"due0")
        return await self._has_keys(name, table, start, end)

    async def _has_keys(self, name: str, table: str, start: bytes, end: bytes) -> bool:
        for number in sorted({partition.partition for partition in await self._bus.committed(name)}):
            if await self._bus.read_rows(name, table, number, start=start, end=end, limit=1):
                return True
        return False


def _explain_new_group(item: Input) -> str:
    change = "now has key_by=, but was handled without it" if item.is_copied else "was handled with key_by="
    return f"{item.type} {change}, so events of {item.topic} would be handled again or skipped; {_NEW_NAME}"


def _subtract(inputs: Iterable[Input], others: Iterable[Input]) -> list[Input]:
    sources = {(item.type, item.topic) for item in others}
    return [item for item in inputs if (item.type, item.topic) not in sources]


def _format_input(item: Input) -> str:
    return item.topic if item.type in ("", item.topic) else f"{item.type} in {item.topic}"
