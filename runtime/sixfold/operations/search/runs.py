"""Condenses the topics of workflows for a trace: a run is one node, and so is each message to it from outside."""

from __future__ import annotations

from collections.abc import Iterable

from sixfold.bus.base import Bus, Record
from sixfold.machine import clock as clocks
from sixfold.operations.search import tree
from sixfold.operations.search.tree import Node
from sixfold.workflows import history, inbox, store
from sixfold_events import DecodeError
from sixfold_events.records.type_registry import TypeRegistry

_EXTERNAL_KINDS = ("start", "signal", "cancel", "terminate", "resume")
RunKey = tuple[str, str]
"""The name of a workflow, and the id of a run."""


class Runs:
    """The runs that one trace has reached."""

    def __init__(self, workflows: Iterable[str] = ()) -> None:
        self.workflows = {
            name + suffix: name for name in workflows for suffix in (inbox.INBOX_SUFFIX, inbox.STATUS_SUFFIX)
        }
        """The name of the workflow by each of its topics."""
        self.by_id: dict[str, RunKey] = {}
        """The run of each record that `add` got, by the record's event id."""
        self.correlation_ids: set[str] = set()
        self._registry = TypeRegistry(map(inbox.get_message_class, set(self.workflows.values())))
        self._starts: dict[str, Node] = {}
        self._requests: dict[Node, tuple[str, str]] = {}
        """For the other messages from outside: the kind, and the event id that a history has for it."""
        self._stored: dict[RunKey, tuple[store.StoredRun | None, set[str]]] = {}
        """The last run that was read, with the ids of the signals that wait for its start."""

    def get_key(self, record: Record) -> RunKey:
        """Returns the run of a record of one of the topics in `workflows`."""
        return self.workflows[record.topic], (record.key or b"").decode(errors="replace")

    def add(self, record: Record) -> Node | None:
        """Notes a record of one of the topics in `workflows`. Returns its node; None if it is internal to its run."""
        node = tree.to_node(record)
        workflow, run_id = self.by_id[node.ids[0]] = self.get_key(record)
        self.correlation_ids.add(node.correlation_id or node.ids[0])
        if record.topic.endswith(inbox.STATUS_SUFFIX):
            return None
        try:
            message = self._registry.decode_as(inbox.get_message_class(workflow), record.value or b"", record.headers)
        except DecodeError:
            return node
        assert isinstance(message, inbox.Message)
        if message.kind not in _EXTERNAL_KINDS or message.is_automatic or message.failure:
            return None
        node.kind = "run"
        node.function = workflow
        node.run_id = run_id
        node.detail = f"{message.kind} {message.name}".rstrip()
        node.cause_ms = message.source_ms
        if message.kind == "start":
            self._starts[node.ids[0]] = node
        else:
            event_id = (node.parent_id if message.source_ms else "") or node.ids[0]
            self._requests[node] = message.kind, event_id[: store.EVENT_ID_CHARS_MAX]
        return node

    def attach_effects(self, nodes: Iterable[Node]) -> list[Node]:
        """Moves the effects of all messages of a run below its start. Returns a node for each start that is missing."""
        starts: dict[RunKey, list[Node]] = {}
        for start in self._starts.values():
            starts.setdefault((start.function, start.run_id), []).append(start)
        placeholders = []
        for node in nodes:
            is_from_client = node.kind == "run" and not node.parent_id and node.ids[0] not in self._starts
            key = self.by_id.get(node.ids[0] if is_from_client else node.parent_id)
            if key is None:
                continue
            if key not in starts:
                workflow, run_id = key
                starts[key] = [Node(kind="run", function=workflow, run_id=run_id, ids=(f"{workflow}/{run_id}",))]
                placeholders += starts[key]
            # Runs that have had the same id differ in their correlation ids.
            same_chain = (start for start in starts[key] if start.correlation_id == node.correlation_id)
            node.parent_id = next(same_chain, starts[key][0]).ids[0]
        return placeholders

    async def add_status(self, bus: Bus, clock: clocks.Clock, node: Node) -> None:
        """Describes the status of a run at its start, and at other messages what became of them. Raises BusError."""
        if node.kind != "run":
            return
        reader = store.RunReader(bus, clock, node.function)
        if node in self._requests:
            node.detail = await self._describe_request(reader, node)
            return
        info = await reader.read_info(node.run_id)
        if info is None:
            node.detail = "has not started, or has expired"
        elif node.record is not None and node.record.offset != info.start_offset:
            node.detail = "another start with this id: a copy, a dead letter, expired, or not handled yet"
        else:
            node.detail = info.status + (f": {info.failure.type}: {info.failure.message}" if info.failure else "")

    async def _describe_request(self, reader: store.RunReader, node: Node) -> str:
        assert node.record is not None
        (kind, event_id) = self._requests[node]
        key = (node.function, node.run_id)
        offset = node.record.offset
        if key not in self._stored:
            run = await reader.read_run(node.run_id)
            early = [] if run else await reader.read_early_signals(node.run_id)
            self._stored = {key: (run, {signal.event_id for signal in early})}  # a history can be large
        run, early_ids = self._stored[key]
        if run is None:
            fate = "waits for the start" if event_id in early_ids else "is not handled yet, or has no run any more"
        elif any(
            entry.event_id == event_id for entry in (*history.find_unreceived(run.entries).values(), *run.backlog)
        ):
            fate = "is not received, because the run has ended" if run.info.has_ended else "waits for run.receive"
        elif run.info.has_ended and offset > run.info.offset:
            fate = "is ignored, because the run had ended"
        elif offset > run.info.offset:
            fate = "is not handled yet, or was rejected"
        elif any(entry.event_id == event_id for entry in run.entries) or (
            offset > run.info.start_offset and kind != "signal"
        ):
            return f"gets {node.detail}"
        elif not run.info.has_ended and any(entry.event_id == event_id for entry in run.held_entries):
            fate = "waits for an earlier timer"
        elif not run.info.has_ended and any(entry.event_id == event_id for entry in run.pending):
            fate = "waits until the run continues"
        elif run.info.restarts:
            fate = "came before the last run.again"
        else:
            fate = "is ignored" if offset > run.info.start_offset else "is ignored, or was for an earlier run"
        return f"{node.detail} {fate}"
