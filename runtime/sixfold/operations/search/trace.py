"""Finds what happened to a key or an event: its causes and effects in all topics, and what is still to come.

There is no index. Each pass reads the headers of all topics, and collects the records that have one of the ids known so
far. A correlation id or a position usually needs one pass, and a key or an event id two.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus import binding, reader
from sixfold.bus.base import BusRejectedError, Position, Record, TopicPartition, TopicSpec, UnknownTopicError
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import HANDLED_SUFFIX, PARTITIONERS_SUFFIX, PAUSE_SUFFIX, RATE_SUFFIX, TIMERS_TABLE
from sixfold.operations.search import positions, tree
from sixfold.operations.search.letters import LetterSearch
from sixfold.operations.search.runs import RunKey, Runs
from sixfold.operations.search.scan import Budget, Gap, Scan, format_names
from sixfold.operations.search.tree import Node
from sixfold.process import Process
from sixfold.state import timers
from sixfold.worker.failures.handled_letters import HandledLetters, Mark
from sixfold.workflows import store
from sixfold.workflows.inbox import INBOX_SUFFIX, ROUTER_SUFFIX
from sixfold_events.records import cloudevents

RECORDS_MAX = 1_000
"""Maximum number of records in a trace."""
KEY_RECORDS_MAX = 100
"""A trace of a key starts at this many of its newest records."""
PASSES_MAX = 16
_SKEW_MS = 3_600_000
"""How much older than its cause an effect may seem. The bus rejects timestamps that are further ahead."""
_TOPICS_AT_ONCE = 8
_TIMERS_PER_READ = 2_000
_CONTROL_SUFFIXES = (".changelog", HANDLED_SUFFIX, PARTITIONERS_SUFFIX, PAUSE_SUFFIX, RATE_SUFFIX)
_POSITION = re.compile(r"([\w.-]+):(\d{1,9}):(\d{1,18})")


class FunctionInfo(NamedTuple):
    """What a trace needs to know about a function, from its declaration or its metrics report."""

    name: str
    consumes: Collection[str]
    emits: Collection[str]
    """With its dead-letter topic."""
    windows: Collection[str]
    dead_letter_topic: str = ""
    """Empty for the default."""


class Trace(NamedTuple):
    """The result of `Tracer.trace`."""

    nodes: list[Node]
    """In depth-first order."""
    gaps: list[Gap]
    records_read: int


class Tracer:
    """Builds one trace. It reads only `topics`, from the time `start_ms` on, and for about `timeout_s` seconds."""

    def __init__(
        self,
        process: Process,
        topics: Mapping[str, TopicSpec],
        functions: Sequence[FunctionInfo],
        *,
        timeout_s: float,
        start_ms: int | None = None,
    ) -> None:
        self._bus = process.require_bus()
        self._clock = process.clock
        self._topics = {name: spec for name, spec in topics.items() if not name.endswith(_CONTROL_SUFFIXES)}
        self._functions = functions
        self._start_ms = start_ms
        self._timeout_s = timeout_s
        self._deadline_s = self._clock.monotonic() + timeout_s
        self._budgets: list[Budget] = []
        self._nodes: dict[Position, Node] = {}
        self._annotations: list[Node] = []
        """Nodes that are no records of a topic."""
        self._runs = Runs()
        self._searched_runs: set[RunKey] = set()
        self._searched_ids: set[str] = set()
        self._has_uncorrelated = False
        """Whether a record has a cause but no correlation id. Only then must the id of each event be followed."""
        self._gaps: dict[Gap, None] = {}
        self._unfinished_topics: set[str] = set()
        self._deleted_before_ms: dict[str, float] = {}
        """For each topic that has deleted records, a time after which it has all."""

    async def trace(self, subject: str) -> Trace:
        """Traces a key, an event id, a correlation id, or a position `TOPIC:PARTITION:OFFSET`.

        Raises UsageError for a position without a record, and BusUnavailableError.
        """
        if not subject:
            raise errors.UsageError("expected a key, an event id, a correlation id or TOPIC:PARTITION:OFFSET")
        with Wait("tracing", lambda: f"pass {len(self._budgets)}, {self._count_read():,} records read"):
            with self._report_unreadable("the list of workflows"):
                self._runs = Runs(await store.list_workflows(self._bus))
            position = _POSITION.fullmatch(subject)
            if position and position[1] in self._topics:
                await self._add_position(Position(position[1], int(position[2]), int(position[3])))
            else:
                await self._search({subject}, self._start_ms, key=subject.encode(errors="surrogateescape"))
            await self._follow_ids()
            windowed: set[Node] = set()
            while await self._follow_windows(windowed):
                await self._follow_ids()
            self._drop_unrelated(subject)
            for function in self._list_consumers():
                with self._report_unreadable(f"the offsets and timers of {function.name}"):
                    if function.name not in self._runs.workflows.values():
                        await self._add_timers(function)
                    await self._add_waiting(function)
            await self._mark_handled_letters()
            self._annotations += self._runs.attach_effects(self._nodes.values())
            for node in sorted((*self._nodes.values(), *self._annotations), key=lambda node: node.run_id):
                with self._report_unreadable(f"the runs of {node.function}"):
                    await self._runs.add_status(self._bus, self._clock, node)
            await self._add_inferred_letters(subject)
        nodes = tree.arrange([*(self._nodes[position] for position in sorted(self._nodes)), *self._annotations])
        return Trace(nodes, self._list_gaps(), self._count_read())

    def _count_read(self) -> int:
        return sum(budget.records_read for budget in self._budgets)

    async def _add_position(self, position: Position) -> None:
        record = None
        if position.partition < self._topics[position.topic].partitions:
            record = await reader.record_at(self._bus, TopicPartition(*position[:2]), position.offset)
        if record is None:
            raise errors.UsageError(
                f"there is no record at {position.topic}:{position.partition}:{position.offset}; it may have been "
                "deleted, so trace its key or its id"
            )
        self._add(record)

    def _add(self, record: Record) -> None:
        position = Position(record.topic, record.partition, record.offset)
        if position not in self._nodes and self._has_room(self._nodes):
            node = self._runs.add(record) if record.topic in self._runs.workflows else tree.to_node(record)
            if node is not None:
                self._nodes[position] = node

    def _has_room(self, nodes: Sized) -> bool:
        if len(nodes) >= RECORDS_MAX:
            self._gaps[Gap("limit", f"further records, because a trace has at most {RECORDS_MAX:,}")] = None
        return len(nodes) < RECORDS_MAX

    async def _follow_ids(self) -> None:
        """Searches until the records that were found name no further id."""
        await self._follow_runs()
        while ids := set(self._list_linked_ids()) - self._searched_ids:
            if len(self._budgets) >= PASSES_MAX:
                self._gaps[
                    Gap("limit", f"ids that were new after {PASSES_MAX} passes: {format_names(sorted(ids))}")
                ] = None
                return
            await self._search(ids, self._find_start_ms(ids))
            await self._follow_runs()

    async def _follow_runs(self) -> None:
        """Adds all messages of the runs that are new. A signal has a correlation id of its own."""
        keys = set(self._runs.by_id.values()) - self._searched_runs
        self._searched_runs |= keys

        def visit(records: list[Record]) -> None:
            for record in records:
                if self._runs.get_key(record) in keys:
                    self._add(record)

        if keys:
            inboxes = {workflow + INBOX_SUFFIX for workflow, _ in keys}
            await self._read_topics(self._topics.keys() & inboxes, self._start_ms, visit)

    def _drop_unrelated(self, subject: str) -> None:
        """Removes the nodes that only a position links to `subject`, if that position has had several records."""
        nodes = [*self._nodes.values(), *self._annotations]
        if reused_ids := positions.detach_false_effects(nodes, nodes):
            key = subject.encode(errors="surrogateescape")
            links: set[object] = {subject, *(run for run in self._runs.by_id.values() if run[1] == subject)}
            for position, node in self._nodes.items():
                names = ("{}:{}:{}".format(*position), node.correlation_id)
                if subject in names or (node.record and node.record.key == key):
                    links.add(node)
            related = positions.find_related(nodes, links, self._runs.by_id, reused_ids)
            self._nodes = {position: node for position, node in self._nodes.items() if node in related}
            self._annotations = [node for node in self._annotations if node in related]

    def _find_start_ms(self, ids: set[str]) -> int | None:
        """Returns a time before all records that name one of `ids`. It is known if their events were found."""
        times_ms = {
            alias: node.time_ms or 0 for node in self._nodes.values() if node.kind == "event" for alias in node.ids
        }
        if not ids <= times_ms.keys():
            return self._start_ms
        return max(self._start_ms or 0, min(times_ms[event_id] for event_id in ids) - _SKEW_MS)

    def _list_event_ids(self) -> set[str]:
        events = (node for node in self._nodes.values() if node.kind in ("event", "run"))
        return {alias for node in events for alias in node.ids} | self._runs.by_id.keys()

    def _list_linked_ids(self) -> Iterator[str]:
        resolved = self._list_event_ids()
        yield from self._runs.correlation_ids
        for node in self._nodes.values():
            if node.correlation_id:
                yield node.correlation_id
            if node.parent_id and node.parent_id not in resolved:
                yield node.parent_id
            is_invocation = node.record is not None and node.record.topic == tree.INVOCATIONS_TOPIC
            if self._has_uncorrelated or is_invocation or not node.correlation_id:
                yield from node.ids

    async def _search(self, ids: set[str], start_ms: int | None, key: bytes | None = None) -> None:
        """Makes one pass over all topics. Adds the records that name one of `ids`, and the newest with `key`."""
        self._searched_ids |= ids
        encoded_ids = {event_id.encode(errors="replace") for event_id in ids}
        keyed: list[Record] = []

        def visit(records: list[Record]) -> None:
            for record in records:
                if self._has_id(record, ids, encoded_ids):
                    self._add(record)
                elif key is not None and record.key == key:
                    if record.topic in self._runs.workflows:  # a run's many messages must not displace events
                        self._add(record)
                    else:
                        keyed.append(record)
            if len(keyed) > KEY_RECORDS_MAX:
                keyed[:] = heapq.nlargest(
                    KEY_RECORDS_MAX, keyed, key=lambda record: (record.timestamp_ms, record.offset)
                )
                self._gaps[Gap("limit", f"records of the key before its newest {KEY_RECORDS_MAX}")] = None

        await self._read_topics(self._topics, start_ms, visit)
        for record in keyed:
            self._add(record)

    def _has_id(self, record: Record, ids: set[str], encoded_ids: set[bytes]) -> bool:
        if record.topic == tree.INVOCATIONS_TOPIC and record.key in encoded_ids:
            return True
        if not record.headers:
            return not ids.isdisjoint(tree.list_position_ids(record))
        get_header = dict(record.headers).get
        if binding.format_position_id(record) in ids:  # the id of a record whose headers were copied
            return True
        event_id = get_header("ce_id")
        correlation_id = cloudevents.get_correlation_id(get_header)
        if event_id and correlation_id:
            return (
                correlation_id in encoded_ids or event_id in encoded_ids or get_header("ce_causationid") in encoded_ids
            )
        node = tree.to_node(record)
        self._has_uncorrelated |= bool(node.parent_id and not node.correlation_id)
        return not ids.isdisjoint((*node.ids, node.parent_id, node.correlation_id))

    async def _read_topics(
        self, names: Iterable[str], start_ms: int | None, visit: Callable[[list[Record]], None]
    ) -> None:
        """Passes the records of the topics to `visit`. Small topics come first, so that a large one hides none."""
        # One pass gets at most half of the time, because its ids are of little use without the next.
        budget = Budget(self._clock, min(self._timeout_s / 2, self._deadline_s - self._clock.monotonic()))
        self._budgets.append(budget)

        async def read(scan: Scan) -> None:
            name = scan.spec.name
            first_times_ms = dict[int, int]()
            async with contextlib.aclosing(scan.read(budget)) as batches:
                async for records in batches:
                    first_times_ms.setdefault(records[0].partition, records[0].timestamp_ms)
                    visit(records)
            if scan.remaining:
                self._unfinished_topics.add(name)
            if scan.deleted:
                self._deleted_before_ms[name] = max(first_times_ms.get(number, float("inf")) for number in scan.deleted)
            self._gaps |= {gap: None for gap in scan.list_gaps() if gap.reason == "transaction"}

        scans = [Scan(self._bus, self._topics[name]) for name in names]
        await self._run_all(scans, lambda scan: scan.plan(start_ms=start_ms))
        await self._run_all(sorted(scans, key=Scan.count_remaining), read)

    async def _run_all(self, scans: Sequence[Scan], action: Callable[[Scan], Awaitable[None]]) -> None:
        pending = iter(scans)

        async def work() -> None:
            for scan in pending:
                with self._report_unreadable(f"the topic {scan.spec.name}"):
                    await action(scan)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_TOPICS_AT_ONCE):
                    group.create_task(work())
        except* errors.SixfoldError as failures:
            raise failures.exceptions[0] from None

    @contextlib.contextmanager
    def _report_unreadable(self, what: str) -> Iterator[None]:
        try:
            yield
        except (BusRejectedError, UnknownTopicError) as error:
            self._gaps[Gap("unreadable", f"{what}: {error}")] = None

    def _list_inputs(self, function: FunctionInfo) -> list[tuple[Node, Record]]:
        """Returns the records of the trace that are in the topics of `function`."""
        topics = {*function.consumes, f"{function.name}.retry"}
        return [(node, node.record) for node in self._nodes.values() if node.record and node.record.topic in topics]

    def _list_consumers(self) -> list[FunctionInfo]:
        return [function for function in self._functions if self._list_inputs(function)]

    async def _follow_windows(self, visited: set[Node]) -> bool:
        """Links each new input of a function with windows to its windows' results. Returns whether some are new.

        A window does not store the ids of its events, so this link is inferred.
        """
        count = len(self._nodes)
        for function in self._functions:
            inputs = [entry for entry in self._list_inputs(function) if function.windows and entry[0] not in visited]
            visited.update(node for node, _ in inputs)
            if inputs:
                await self._link_window_results(function, inputs)
        return len(self._nodes) > count

    async def _link_window_results(self, function: FunctionInfo, inputs: list[tuple[Node, Record]]) -> None:
        linked: set[Node] = set()

        def visit(results: list[Record]) -> None:
            for result in results:
                window = tree.parse_window(result)
                if window is None or window.function != function.name:
                    continue
                for node, record in inputs:
                    if window.contains(record):
                        linked.add(node)
                        self._add(result)
                        detail = f"{window.describe()}; inferred from the key and the timestamp of the event"
                        self._annotate(
                            node, Node(kind="window", function=function.name, detail=detail, ids=(window.id,))
                        )

        start_ms = min(record.timestamp_ms for _, record in inputs)
        await self._read_topics(self._topics.keys() & function.emits, start_ms, visit)
        for node, _ in inputs:
            if node not in linked:
                detail = "no result was found for the key and the timestamp of the event; its window may be open"
                self._annotate(node, Node(kind="waiting", function=function.name, detail=detail))

    def _annotate(self, parent: Node, annotation: Node) -> None:
        annotation.parent_id = parent.ids[0]
        if self._has_room(self._annotations):
            self._annotations.append(annotation)

    async def _add_timers(self, function: FunctionInfo) -> None:
        """Adds the timers and delayed retries of `function` that belong to the trace and have not fired."""
        ids = {alias for node, _ in self._list_inputs(function) for alias in node.ids}
        numbers = {record.partition for _, record in self._list_inputs(function)}
        for number in sorted(numbers & set(range(await self._bus.count_table_partitions(function.name, TIMERS_TABLE)))):
            start = b""
            while rows := await self._bus.read_rows(
                function.name, TIMERS_TABLE, number, start=start, end=timers.SUMMARY_KEY, limit=_TIMERS_PER_READ
            ):
                for _, value in rows:
                    timer = timers.decode(value)
                    node = tree.to_node(
                        Record(timer.topic, -1, -1, timer.due_ms, timer.key, timer.value, timer.headers)
                    )
                    if node.parent_id not in ids:
                        continue
                    when_set = msgspec.structs.replace(node, time_ms=timer.set_ms or None)
                    is_false = positions.detach_false_effects([when_set], self._nodes.values())
                    if not is_false and self._has_room(self._annotations):
                        node.kind = "timer"
                        node.detail = f"{node.detail} not yet published".lstrip()
                        self._annotations.append(node)
                start = rows[-1][0] + b"\0"
                if len(rows) == _TIMERS_PER_READ and self._clock.monotonic() >= self._deadline_s:
                    self._gaps[Gap("limit", f"some timers of {function.name}, because the time was over")] = None
                    return

    async def _add_waiting(self, function: FunctionInfo) -> None:
        """Adds a node for each record that `function` has not committed."""
        committed = await self._bus.committed(function.name)
        for node, record in self._list_inputs(function):
            if committed.get(TopicPartition(record.topic, record.partition), 0) <= record.offset:
                detail = f"has not committed {record.topic}:{record.partition}:{record.offset}"
                self._annotate(node, Node(kind="waiting", function=function.name, detail=detail))

    async def _mark_handled_letters(self) -> None:
        letters = [node for node in self._nodes.values() if node.kind == "dead letter" and node.function]
        for name in {node.function for node in letters}:
            with self._report_unreadable(f"which dead letters of {name} were handled"):
                handled = HandledLetters(self._bus, name)
                await handled.load()
                for node in letters:
                    if node.record and Mark.from_record(node.record) in handled:
                        node.detail += "; redriven or discarded since"

    async def _add_inferred_letters(self, subject: str) -> None:
        """Searches the dead letters of the trace's functions for `subject` and the ids of its runs.

        An empty trace has no functions, so it searches those of all.
        """
        runs = [node for node in (*self._nodes.values(), *self._annotations) if node.kind == "run"]
        words = {subject, *(node.run_id for node in runs if node.run_id)}
        workflows = {node.function for node in runs} if self._nodes else self._runs.workflows.values()
        topics = dict.fromkeys((name + ROUTER_SUFFIX for name in workflows), "")
        for function in self._list_consumers() if self._nodes else self._functions:
            topics[function.name] = function.dead_letter_topic
        for name, topic in sorted(topics.items()):
            with self._report_unreadable(f"the dead letters of {name}"):
                await self._search_letters(name, topic or f"{name}.dlq", words)

    async def _search_letters(self, function: str, topic: str, words: set[str]) -> None:
        if topic not in self._topics or not (await self._bus.offsets(TopicPartition(topic, 0))).end:
            return
        handled = HandledLetters(self._bus, function)
        await handled.load()
        search = LetterSearch(function, handled, words)

        def visit(records: list[Record]) -> None:
            for record in records:
                if Position(record.topic, record.partition, record.offset) not in self._nodes:
                    search.add(record)

        await self._read_topics([topic], self._start_ms, visit)
        self._annotations += search.nodes
        self._gaps |= dict.fromkeys(search.list_gaps())

    def _list_gaps(self) -> list[Gap]:
        """Returns the gaps, without deletions that are older than the trace or in topics that it cannot reach."""
        gaps = list(self._gaps)
        if self._unfinished_topics:
            names = format_names(sorted(self._unfinished_topics))
            gaps.append(Gap("limit", f"the newer records of {names}, because the time was over"))
        nodes = self._nodes.values()
        ids = self._list_event_ids()
        has_all_causes = all(
            node.parent_id in ids or (node.record and tree.parse_window(node.record))
            for node in nodes
            if node.parent_id
        )
        first_ms = min((node.time_ms or 0 for node in nodes), default=0) if has_all_causes else 0
        outputs = {name for function in self._list_consumers() for name in function.emits}
        reachable = {*outputs, *(position.topic for position in self._nodes)} if first_ms else set(self._topics)
        deleted = [
            name
            for name, time_ms in self._deleted_before_ms.items()
            if time_ms >= first_ms or name in reachable  # earlier events of the key may have been there
        ]
        compacted = [name for name in reachable & self._topics.keys() if self._topics[name].cleanup.is_compacted]
        if deleted:
            gaps.append(Gap("retention", f"the deleted records of {format_names(sorted(deleted))}"))
        if compacted:
            gaps.append(Gap("compaction", f"records that compaction has replaced in {format_names(sorted(compacted))}"))
        if hidden := outputs - self._topics.keys():
            names = format_names(sorted(hidden))
            gaps.append(Gap("unreadable", f"topics that are not selected, not permitted or missing: {names}"))
        return gaps
