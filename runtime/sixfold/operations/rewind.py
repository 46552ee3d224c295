"""Moves a function to other offsets, and decides what happens to its state.

A plan is data. `build_plan` does no I/O, so a dry run prints what `apply` would do. While `apply` runs, the function's
pause record says so. If the command is interrupted, the function stays paused until a rewind has finished.

Rows are deleted with ordinary commits. So local replicas and standby replicas on all machines learn of it from the
changelog, and the operator needs no permission to delete topics. Source: the application reset tool of Kafka Streams.
"""

from __future__ import annotations

import contextlib
import datetime
import shlex
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus import offset_metadata
from sixfold.bus.base import EARLIEST, Bus, OffsetAndMetadata, Offsets, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.declaration import key_by
from sixfold.declaration.functions import PROGRESS_TABLE, SEEN_TABLE, TIMERS_TABLE, AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold.operations import repeated_letters
from sixfold.operations.tables import exporting, kept_exports, row_store, writer
from sixfold.operations.tables.snapshot import Revision, Snapshot, unfinished_error
from sixfold.state.rows import IMPORTED_KEY
from sixfold.state.stored_declarations import PLAIN_TABLE
from sixfold.topics import TICKS, list_uses
from sixfold.worker.control import pause, topic_monitor
from sixfold.worker.failures import dead_letters
from sixfold.worker.takeover import declaration_check
from sixfold.workflows.functions import WorkflowFunction

Target = Literal["earliest", "latest", "committed", "remaining"] | int | datetime.datetime
TableChoice = Literal["empty", "keep"]
StateKind = Literal["table", "windows", "timers", "seen ids", "event time"]


class Request(NamedTuple):
    """The arguments of `sixfold rewind`. None selects all topics or partitions."""

    target: Target
    topic: str | None = None
    partition: int | None = None
    tables: TableChoice | None = None
    force: bool = False
    new_batch_ids: bool = False

    def format_command(self, name: str) -> str:
        """Returns the command line that makes this request for the function `name`."""
        target = self.target.isoformat() if isinstance(self.target, datetime.datetime) else self.target
        options = {"--to": target, "--topic": self.topic, "--partition": self.partition, "--tables": self.tables}
        words = [str(word) for option in options.items() if option[1] is not None for word in option]
        if self.force:
            words.append("--force")
        if self.new_batch_ids:
            words.append("--new-batch-ids")
        return shlex.join(["sixfold", "rewind", name, *words])


class PartitionOffsets(NamedTuple):
    """What a plan needs to know about one input partition."""

    readable: Offsets
    committed: int | None
    initial: int
    """Where the function starts without a committed offset."""
    at_time: int | None = None
    """The first offset at or after the target, if that is a time."""
    finished: offset_metadata.Finished = offset_metadata.Finished(0)
    is_compacted: bool = False
    is_recreated: bool = False
    """Whether a worker has noted that the function had rows before it began to read this topic."""
    is_late: bool = False
    """The same, if the function's other inputs can explain those rows."""
    has_batch_ids: bool = False
    """Whether a worker with repeatable batches has committed the offset."""


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """The old and the new offset of one partition."""

    topic: str
    partition: int
    old_offset: int | None
    """None if the function has committed none."""
    new_offset: int
    start_offset: int
    end_offset: int
    keeps_finished: bool = False
    """Whether the records that have finished behind a parked key stay finished. They can be days of traffic."""


class StateStep(msgspec.Struct, frozen=True, kw_only=True):
    """What happens to one table of the function."""

    kind: StateKind
    table: str
    emptied_partitions: list[int]
    """Its other partitions keep their rows."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a rewind changes."""

    function: str
    command: str
    moves: list[Move]
    state: list[StateStep]
    repeated_outputs: list[str]
    """Topics to which the function may emit events again. Their old events stay."""
    warnings: list[str]
    losses: list[str] = []
    """Why the input cannot build the emptied state again. The plan then needs `--force`."""
    replayed_partitions: list[int] = []
    """The partition numbers whose events are handled again."""
    dead_letter_topic: str | None = None
    is_forced: bool = False
    export: str | None = None
    """The file that has the state from before the rewind."""

    @property
    def replayed_offsets(self) -> dict[TopicPartition, offset_metadata.Finished]:
        """The offsets from which all events are handled, also those with a known id."""
        moves = [move for move in self.moves if move.partition in self.replayed_partitions and not move.keeps_finished]
        return {TopicPartition(move.topic, move.partition): offset_metadata.Finished(move.new_offset) for move in moves}

    @property
    def emptied_partitions(self) -> list[int]:
        """The partition numbers that lose rows or timers."""
        steps = [step for step in self.state if step.kind in ("table", "windows", "timers")]
        return sorted({number for step in steps for number in step.emptied_partitions})


async def read_offsets(bus: Bus, function: AnyFunction, target: Target) -> dict[TopicPartition, PartitionOffsets]:
    """Reads the offsets of all partitions that `function` consumes. Changes nothing.

    Raises UsageError if its tables were created for another number of partitions, which no rewind repairs.
    """
    names = function.resolve_sources(await topic_monitor.list_source_candidates(bus, function))
    counts = await bus.count_partitions(names)
    await _check_partition_counts(bus, function, {name: counts[name] for name in _list_inputs(function, counts)})
    specs = await bus.topics(_list_inputs(function, counts))
    compacted = {name for name, spec in specs.items() if spec.cleanup.is_compacted}
    committed = await bus.committed(function.name)
    texts = await bus.committed_metadata(function.name)
    partitions = [TopicPartition(name, number) for name, count in counts.items() for number in range(count)]
    offsets: dict[TopicPartition, PartitionOffsets] = {}
    with Wait("reading offsets") as wait:
        for partition in partitions:
            wait.count(len(offsets), len(partitions), "partitions")
            readable = await bus.offsets(partition)
            start = function.start
            initial = readable.start
            if partition.topic not in (function.retry_topic, function.by_key_topic) and start.at != "earliest":
                initial = readable.end if start.at == "latest" else await bus.offset_at(partition, start.timestamp_ms)
            if target == "remaining" and partition not in committed:  # its tables may know the position
                own_start = EARLIEST if partition.topic in (function.retry_topic, function.by_key_topic) else start
                async with bus.assign([partition], group=function.name, start=own_start) as consumer:
                    initial = max(consumer.position(partition), readable.start)
            at_time = None
            if isinstance(target, datetime.datetime):
                at_time = await bus.offset_at(partition, round(target.timestamp() * 1000))
            text = texts.get(partition, "")
            finished = offset_metadata.Finished(0)
            with contextlib.suppress(errors.DeclarationError):  # a rewind is the cure for a damaged text
                finished = offset_metadata.decode(committed.get(partition, 0), text)
            offsets[partition] = PartitionOffsets(
                readable,
                committed.get(partition),
                initial,
                at_time,
                finished,
                is_compacted=partition.topic in compacted,
                is_recreated=bool(offset_metadata.get_part(offset_metadata.RECREATED_PREFIX, text)),
                is_late=bool(offset_metadata.get_part(offset_metadata.LATE_INPUT_PREFIX, text)),
                has_batch_ids=bool(offset_metadata.get_part(offset_metadata.REPEATABLE_PREFIX, text)),
            )
    return offsets


async def _check_partition_counts(bus: Bus, function: AnyFunction, inputs: Mapping[str, int]) -> None:
    for table in function.tables:
        table_count = await bus.count_table_partitions(function.name, table)
        for topic, count in inputs.items():
            if table_count not in (0, count):
                raise errors.UsageError(
                    f"expected {table_count} partitions in {topic}, as in the table {table}, found {count}. A rewind "
                    f"does not change the partitions of a table, so {function.name} would still stop; "
                    "docs/guides/co-partitioning.md shows how to continue"
                )


def build_plan(
    function: AnyFunction,
    request: Request,
    offsets: Mapping[TopicPartition, PartitionOffsets],
    topology: Topology | None = None,
) -> Plan:
    """Decides the new offsets, and which state is deleted. Raises UsageError if the request is invalid or unsafe.

    `topology` has the function's application; by default, it has no other function.
    """
    if request.target == "remaining":
        return _plan_remaining(function, request, offsets)
    topology = topology or Topology([function])
    others = list(topology.functions.values())
    inputs = _list_inputs(function, {partition.topic for partition in offsets})
    _check_request(function, request, inputs)
    has_batch_ids = function.has_repeatable_batches or any(entry.has_batch_ids for entry in offsets.values())
    if has_batch_ids and not request.new_batch_ids:
        raise errors.UsageError(
            f"{function.name} has repeatable batches, and a rewind cannot keep their ids: the events from the new offsets "
            "on get other batches, also those of an unfinished one. Delete what the function has written for these events, "
            "or accept that it is written twice, and add --new-batch-ids. A batch can also have earlier events, whose rows "
            "must stay: docs/guides/batches.md#rewind"
        )
    selected = _select_partitions(function, request, offsets)
    moves = []
    replayed = set[int]()
    for partition in selected:
        entry = offsets[partition]
        keeps_finished = bool(entry.finished.parked) and request.target != "committed" and request.tables != "empty"
        if partition.topic in inputs or partition.topic == request.topic:
            new_offset = _resolve_target(partition, request.target, entry)
            is_forward = new_offset == entry.readable.end or new_offset > (entry.committed or 0)
            if request.target != "committed" and not is_forward:
                replayed.add(partition.partition)
                keeps_finished = False
        else:
            new_offset = _resolve_derived(partition, request, entry)
        moves.append(
            Move(
                topic=partition.topic,
                partition=partition.partition,
                old_offset=entry.committed,
                new_offset=new_offset,
                start_offset=entry.readable.start,
                end_offset=entry.readable.end,
                keeps_finished=keeps_finished and new_offset >= entry.finished.position,
            )
        )
    emptied = {partition.partition for partition in selected} if request.tables == "empty" else set()
    keeps_time = _omits_inputs(request, inputs)
    outputs = [*function.output_topics, *function.output_patterns] if replayed else []
    plan = Plan(
        function=function.name,
        command=request.format_command(function.name),
        moves=moves,
        state=_plan_state(function, topology, sorted(emptied), sorted(replayed | emptied), keeps_time=keeps_time),
        repeated_outputs=sorted(set(outputs)),
        warnings=[
            *_list_offset_warnings(function, request, moves, inputs),
            *(_list_finished_warnings(function, moves, offsets) if request.tables == "keep" else ()),
            *(_list_replay_warnings(function, request, outputs, others, keeps_time=keeps_time) if replayed else ()),
        ],
        replayed_partitions=sorted(replayed | emptied),
        dead_letter_topic=function.dead_letter_topic,
        is_forced=request.force,
    )
    if not plan.emptied_partitions:
        return plan
    input_offsets = {partition: offsets[partition] for partition in selected if partition.topic in inputs}
    warnings = [*plan.warnings, *_list_recreation_warnings(input_offsets)]
    return msgspec.structs.replace(plan, losses=_list_losses(function, input_offsets), warnings=warnings)


def _plan_remaining(
    function: AnyFunction, request: Request, offsets: Mapping[TopicPartition, PartitionOffsets]
) -> Plan:
    """Moves only the offsets that are missing, or whose records were deleted. All other progress and all state stay."""
    if request.tables == "empty":
        raise errors.UsageError("`--to remaining` keeps all state; to empty the tables, use `--to earliest`")
    moves = []
    warnings = []
    for partition in _select_partitions(function, request, offsets):
        entry = offsets[partition]
        start, end = entry.readable
        if entry.committed is None:
            warnings.append(
                f"{partition.topic}:{partition.partition} has no offset; events may be repeated or skipped."
            )
        elif entry.committed < start:
            warnings.append(
                f"Up to {start - entry.committed:,} records of {partition.topic}:{partition.partition} are lost."
            )
        else:
            continue
        moves.append(
            Move(
                topic=partition.topic,
                partition=partition.partition,
                old_offset=entry.committed,
                new_offset=entry.initial if entry.committed is None else start,
                start_offset=start,
                end_offset=end,
                keeps_finished=True,
            )
        )
    command = request.format_command(function.name)
    return Plan(function=function.name, command=command, moves=moves, state=[], repeated_outputs=[], warnings=warnings)


def _list_recreation_warnings(inputs: Mapping[TopicPartition, PartitionOffsets]) -> list[str]:
    """One of several inputs that was created again looks like one that is new, or has never had an event."""
    read_topics = {partition.topic for partition, entry in inputs.items() if entry.committed is not None}
    unread_topics = {partition.topic for partition in inputs} - read_topics
    late_topics = {partition.topic for partition, entry in inputs.items() if entry.is_late}
    findings = [f"There is no committed offset in {topic}" for topic in sorted(unread_topics) if read_topics]
    findings += [f"The tables had rows before the first event of {topic}" for topic in sorted(late_topics)]
    return [f"{finding}. If it was created again, the tables will lack its earlier events." for finding in findings]


def _list_losses(function: AnyFunction, inputs: Mapping[TopicPartition, PartitionOffsets]) -> list[str]:
    """Returns one reason for each topic that cannot repeat all its events."""
    losses: dict[str, str] = {}
    for (topic, number), entry in inputs.items():
        start, end = entry.readable
        if entry.is_compacted and end:
            losses.setdefault(topic, f"{topic} is compacted, so it keeps only the last event of each key")
        elif start:
            losses.setdefault(topic, f"{topic}:{number} starts at offset {start}, expected 0")
        elif (entry.committed or 0) > end:
            losses.setdefault(topic, f"{topic}:{number} ends at offset {end}, expected at least {entry.committed}")
        elif entry.is_recreated:
            losses.setdefault(topic, f"it had rows before it read {topic}, so that may have been created again")
    if TICKS.name in function.topics:
        losses[TICKS.name] = "past ticks of its schedule are not repeated"
    return list(losses.values())


async def add_state_losses(bus: Bus, plan: Plan) -> Plan:
    """Returns `plan` with a loss if it empties rows that do not come from the input. It reads these tables."""
    steps = [step for step in plan.state if step.kind in ("table", "windows") and step.emptied_partitions]
    if not steps:
        return plan
    losses = list(plan.losses)
    with row_store.open_database() as database:
        live = Snapshot(database, bus, plan.function, [step.table for step in steps])
        await live.update()
        if any(live.rows.has(step.table, number, IMPORTED_KEY) for step in steps for number in step.emptied_partitions):
            losses.append("an import has changed its rows")
        elif await _has_rows_without_offset(live, plan, steps):
            losses.append("it has rows but no committed offset, so its input may have been created again")
    return msgspec.structs.replace(plan, losses=losses)


async def _has_rows_without_offset(live: Snapshot, plan: Plan, steps: Sequence[StateStep]) -> bool:
    """The deletion of a topic also deletes the committed offsets for it."""
    read_numbers = {move.partition for move in plan.moves if move.old_offset is not None}
    for step in steps:
        kind = PLAIN_TABLE if step.kind == "table" else step.kind
        for number in set(step.emptied_partitions) - read_numbers:
            if await declaration_check.has_rows(live.rows, step.table, number, kind):
                return True
    return False


async def save_state(bus: Bus, function: AnyFunction, plan: Plan, data_dir: Path, clock: clocks.Clock) -> Plan:
    """Exports the state that `plan` empties. Returns `plan` with that file, or with the reason why there is none.

    Raises UsageError if the file cannot be written, unless the plan is forced.
    """
    if not plan.emptied_partitions:
        return plan
    try:
        path = kept_exports.prepare_path(data_dir, function.name, "rewind", clock.now())
        await exporting.export(bus, function, path, clock)
    except exporting.NoStateError:
        return plan
    except (errors.UsageError, OSError) as error:
        if isinstance(error, OSError | private_files.PrivateFileError) and not plan.is_forced:
            raise errors.UsageError(
                f"the state of {function.name} cannot be saved before it is emptied: {error}. Fix that, or add --force"
            ) from error
        return msgspec.structs.replace(plan, warnings=[*plan.warnings, f"The state was not saved: {error}."])
    return msgspec.structs.replace(plan, export=str(path))


async def check_workflow_state(bus: Bus, function: AnyFunction) -> None:
    """Raises UsageError if `function` has the runs of a workflow, and they do not match its offsets, as on a mirror."""
    if not (isinstance(function, WorkflowFunction) and function.is_owner):
        return
    with row_store.open_database() as database:
        has_problem = bool((await Snapshot.take(database, bus, function)).problem)
    if has_problem:
        raise errors.UsageError(
            f"the runs of {function.name} come from another cluster, or have lost changes. They would repeat finished "
            "steps, or wait for skipped messages. Restore a backup instead; --force accepts that damage"
        )


def describe_losses(plan: Plan) -> str:
    """Explains why a plan with `losses` needs `--force`."""
    name = plan.function
    return (
        f"The input cannot build the state of {name} again: {'; '.join(plan.losses)}. Save the state with `sixfold tables "
        f"export {name} FILE`; `sixfold tables import` writes corrected rows. Emptying it needs --force"
    )


def _list_inputs(function: AnyFunction, topics: Collection[str]) -> list[str]:
    """Returns those of `topics` to which the target applies: all but those that the function fills itself."""
    consumed = sorted(set(topics) - {function.retry_topic, TICKS.name})
    own_classes = {cls for output in function.emits for cls in function.find_consumed(output.__event__.topic, output)}
    foreign = {function.get_input_topic(cls) for cls in function.on if cls not in own_classes}
    own = {function.get_input_topic(cls) for cls in function.on} - foreign
    return [topic for topic in consumed if topic not in own] or consumed


def _check_request(function: AnyFunction, request: Request, inputs: Sequence[str]) -> None:
    name = function.name
    if isinstance(function, key_by.KeyByFunction) and request.target not in ("committed", "latest"):
        is_one_partition = isinstance(request.target, int) and request.partition is not None
        if not is_one_partition:
            raise errors.UsageError(
                f"{name} would copy events again, and {function.target.name} would handle them twice; "
                f"rewind {function.target.name} instead"
            )
    if isinstance(function, WorkflowFunction):
        _check_workflow_request(function, request)
    if function.tables and request.tables is None:
        raise errors.UsageError(
            f"{name} has tables ({', '.join(function.tables)}), so choose what happens to them: `--tables empty` "
            "deletes their rows and the timers; `--tables keep` keeps them, and events that are handled again count twice"
        )
    if request.tables == "empty" and _omits_inputs(request, inputs):
        raise errors.UsageError(
            f"the state of {name} comes from {', '.join(inputs) or 'its schedule'}, so {request.topic} alone cannot "
            "rebuild it; omit --topic, or use `--tables keep`"
        )


def _check_workflow_request(function: WorkflowFunction, request: Request) -> None:
    """Allows only the repairs that other errors name: the router may skip events, and the owner may stay in place."""
    name = function.workflow.name
    if function.is_owner and (request.target, request.tables) != ("committed", "keep"):
        raise errors.UsageError(
            f"{name} is a workflow: its runs would repeat finished steps, or wait for skipped messages; use `sixfold workflows "
            "cancel`, or run the workflow under another name=, which starts without its runs"
        )
    if not function.is_owner and request.target not in ("committed", "latest") and request.partition is None:
        raise errors.UsageError(
            f"{function.name} would send the runs of {name} their signals twice, and start expired runs again; publish "
            "the events that you need again, or move one partition with --topic and --partition"
        )


def _omits_inputs(request: Request, inputs: Sequence[str]) -> bool:
    return request.topic is not None and list(inputs) != [request.topic]


def _select_partitions(
    function: AnyFunction, request: Request, partitions: Collection[TopicPartition]
) -> list[TopicPartition]:
    topics = sorted({partition.topic for partition in partitions})
    if not topics:
        raise errors.UsageError(f"no topic of {function.name} exists on this bus; check --bus and --data-dir")
    if request.topic is not None and request.topic not in topics:
        raise errors.UsageError(
            f"{function.name} does not consume {request.topic}; expected one of {', '.join(topics)}"
        )
    # Retries and the function's own events belong to the state that is deleted.
    topic = None if request.tables == "empty" else request.topic
    in_topic = [partition for partition in sorted(partitions) if topic in (None, partition.topic)]
    selected = [partition for partition in in_topic if request.partition in (None, partition.partition)]
    if not selected:
        last = max(partition.partition for partition in in_topic)
        raise errors.UsageError(f"there is no partition {request.partition}; expected 0 to {last}")
    return selected


def _resolve_target(partition: TopicPartition, target: Target, entry: PartitionOffsets) -> int:
    start, end = entry.readable
    if isinstance(target, datetime.datetime):
        assert entry.at_time is not None
        return min(entry.at_time, end)
    if target in ("earliest", "latest"):
        return start if target == "earliest" else end
    if isinstance(target, int):
        offset = target
    else:
        offset = entry.initial if entry.committed is None else max(entry.committed, start)
    if not start <= offset <= end:
        raise errors.UsageError(
            f"{partition.topic}:{partition.partition} has the offsets {start} to {end}, found {offset}; choose one "
            f"with `--to OFFSET --topic {partition.topic} --partition {partition.partition}`, or give a time such "
            "as 2026-03-01T12:00Z"
        )
    return offset


def _resolve_derived(partition: TopicPartition, request: Request, entry: PartitionOffsets) -> int:
    """Returns the new offset in a topic that the function fills itself.

    It never moves back, because the function fills it again. With empty tables, its old records would count twice.
    """
    start, end = entry.readable
    if request.tables == "empty" and partition.topic != TICKS.name:
        return end
    return entry.initial if entry.committed is None else min(max(entry.committed, start), end)


def _plan_state(
    function: AnyFunction, topology: Topology, emptied: list[int], replayed: list[int], *, keeps_time: bool
) -> list[StateStep]:
    """Seen ids and the checkpoint of event time would skip the events of a replay, so they are deleted for it.

    With `keeps_time` the checkpoint stays, because it also says which records of the other topics are handled.
    """
    kinds: dict[str, tuple[StateKind, list[int]]] = {
        **dict.fromkeys(function.tables, ("table", emptied)),
        **{spec.name: ("windows", emptied) for spec in function.windows},
        TIMERS_TABLE: ("timers", emptied),
        SEEN_TABLE: ("seen ids", replayed),
        PROGRESS_TABLE: ("event time", [] if keeps_time else replayed),
    }
    used = {use.table for use in list_uses(function, topology)}
    return [
        StateStep(kind=kind, table=table, emptied_partitions=numbers)
        for table, (kind, numbers) in kinds.items()
        if table in used
    ]


def _list_offset_warnings(
    function: AnyFunction, request: Request, moves: Sequence[Move], inputs: Collection[str]
) -> list[str]:
    warnings = []
    for topic in dict.fromkeys(move.topic for move in moves):
        topic_moves = [move for move in moves if move.topic == topic]
        skipped = sum(max(0, move.new_offset - max(move.old_offset or 0, move.start_offset)) for move in topic_moves)
        if skipped:
            warnings.append(f"Up to {skipped:,} unhandled records of {topic} are skipped.")
        if topic == function.by_key_topic and isinstance(request.target, datetime.datetime):
            warnings.append(f"In {topic}, the time is compared with the time at which each event was copied.")
        is_incomplete = topic in inputs and any(move.new_offset for move in topic_moves)
        if is_incomplete and request.tables == "empty" and function.tables:
            warnings.append(f"The tables will lack the events of {topic} before the new offsets.")
    if request.target == "committed" and request.tables != "empty":
        warnings.append("Events after the committed offsets are handled, even if they were handled before.")
    return warnings


def _list_finished_warnings(
    function: AnyFunction, moves: Sequence[Move], offsets: Mapping[TopicPartition, PartitionOffsets]
) -> list[str]:
    """A rewind deletes the list of finished records. Only with parked keys does a move forward keep it."""
    ranges = {move: offsets[TopicPartition(move.topic, move.partition)].finished.ranges for move in moves}
    ends = {move: max((end for _, end in ranges[move]), default=0) for move in moves}
    return [
        f"Some events of {move.topic}:{move.partition} from offset {move.new_offset} to {end - 1} have finished before "
        f"earlier ones. They are handled again, and may count twice in {', '.join(function.tables)}."
        for move, end in ends.items()
        if function.tables and move.new_offset < end and not move.keeps_finished
    ]


def _list_replay_warnings(
    function: AnyFunction,
    request: Request,
    outputs: Collection[str],
    others: Collection[AnyFunction],
    *,
    keeps_time: bool,
) -> list[str]:
    warnings = [
        "The handler's side effects happen again, and events that fail again become new dead letters.",
        (
            f"Dead letters in {function.dead_letter_topic} are discarded now if their events will be read again at the "
            "same offsets. Others stay, such as those of a mirror or of the function's own events. If the replay repeats "
            f"them, discard them by their numbers with `sixfold dlq delete {function.name}`."
        ),
    ]
    if outputs:
        warnings.append(
            "A consumer that skips duplicates ignores corrected outputs within its dedupe_s, because they have the old "
            "ids, and keeps its old results. It handles older outputs twice."
        )
    if function.emits:  # a release does not store `timers=`
        warnings.append("If the handler sets timers, those that have fired fire once more, also named ones.")
    if function.tables and function.ordering != "time":
        warnings.append("Results that depend on when an event is handled can differ, such as rows with ttl_s.")
    if function.has_inbox:
        warnings.append(
            "For events that its inbox still knows, the handler is skipped, and its old outputs are repeated."
        )
    if function.tables and request.tables == "keep":
        warnings.append(f"Events that are handled again count twice in {', '.join(function.tables)}.")
    if function.ordering == "time" and keeps_time:
        warnings.append(f"The function's time does not move back, so the events of {request.topic} are late.")
    elif function.windows:
        warnings.append("Windows that were closed are opened and emitted again.")
    for other in others:
        if shared := sorted(set(outputs).intersection(other.resolve_sources(outputs))):
            consequence = f", and may count them twice in {', '.join(other.tables)}" if other.tables else ""
            warnings.append(f"{other.name} gets the events of {', '.join(shared)} again{consequence}.")
    return warnings


async def check_stopped(bus: Bus, name: str, clock: clocks.Clock) -> None:
    """Raises UsageError if the function `name` runs. If it is paused, waits until its workers have stopped."""
    if await pause.read(bus, name) is not None:
        await pause.wait_for_workers(bus, name, clock)
    elif members := await bus.list_members(name):
        raise errors.UsageError(f"{name} is running ({', '.join(members)}); first run `sixfold pause {name}`")


async def apply(bus: Bus, plan: Plan, clock: clocks.Clock) -> bool:
    """Executes `plan`, after `check_stopped`. Returns whether the function is paused afterwards.

    It is paused meanwhile in any case, so that a worker that starts waits. After an error or a crash it stays paused,
    and this must be called again. Raises UsageError if an unfinished rewind has emptied tables that `plan` keeps, or if
    the offsets have changed since `plan` was made.
    """
    name = plan.function
    for step in plan.state:  # raises for a changelog that this user may not see, which would otherwise keep its rows
        await bus.count_table_partitions(name, step.table)
    await _check_unchanged(bus, plan, clock)
    version = await pause.read_version(bus, name)
    state = await pause.read(bus, name)
    unfinished = state and state.rewind
    if unfinished and unfinished.is_growth:
        raise unfinished_error(name, unfinished)
    if unfinished and not plan.is_forced and not set(unfinished.emptied_partitions) <= set(plan.emptied_partitions):
        raise errors.UsageError(
            f"an unfinished rewind may have deleted a part of the state of {name}; run it again: {unfinished.command}"
        )
    resumes = state is None or bool(unfinished and unfinished.resumes)
    marker = pause.UnfinishedRewind(command=plan.command, emptied_partitions=plan.emptied_partitions, resumes=resumes)
    await writer.run_paused(bus, name, clock, marker, lambda: _reset(bus, plan, clock), version=version)
    return await pause.read(bus, name) is not None


async def _check_unchanged(bus: Bus, plan: Plan, clock: clocks.Clock) -> None:
    """Saving the state can take minutes. Meanwhile, another command may have resumed or rewound the function."""
    await check_stopped(bus, plan.function, clock)
    committed = await bus.committed(plan.function)
    for move in plan.moves:
        offset = committed.get(TopicPartition(move.topic, move.partition))
        if offset != move.old_offset:
            raise errors.UsageError(
                f"expected the offset {move.old_offset} in {move.topic}:{move.partition}, found {offset}: a worker or "
                f"another command has moved {plan.function} meanwhile. Nothing was changed; run this command again"
            )


async def _reset(bus: Bus, plan: Plan, clock: clocks.Clock) -> None:
    offsets = await _build_offsets(bus, plan)
    emptied = {step.table: step.emptied_partitions for step in plan.state if step.emptied_partitions}
    with row_store.open_database() as database:
        live = Snapshot(database, bus, plan.function, emptied)
        if emptied:
            await live.update()
        writes = writer.Writes(live, clocks.now_ms(clock))
        for row in live.rows.iterate():
            if row.partition in emptied[row.table]:
                writes.rows.put(row.table, row.partition, row.key, None)
        await _add_revision(bus, plan, writes, clock)
        await writes.commit(bus, offsets)
    placeholder = dead_letters.create_placeholder(plan.function, (), plan.dead_letter_topic)
    await repeated_letters.discard(bus, placeholder, plan.replayed_offsets)


async def _build_offsets(bus: Bus, plan: Plan) -> dict[TopicPartition, OffsetAndMetadata]:
    """Where the rows stay, so does the evidence that an input was created again. A later rewind needs it."""
    texts = await bus.committed_metadata(plan.function)
    prefixes = (offset_metadata.RECREATED_PREFIX, offset_metadata.LATE_INPUT_PREFIX, offset_metadata.REPEATABLE_PREFIX)
    emptied_partitions = plan.emptied_partitions
    offsets = {}
    for move in plan.moves:
        partition = TopicPartition(move.topic, move.partition)
        text = "" if move.partition in emptied_partitions else texts.get(partition, "")
        if move.keeps_finished:
            text = offset_metadata.restrict(move.old_offset or 0, text, start=move.new_offset)
        else:
            text = ";".join(part for part in text.split(";") if part.startswith(prefixes))
        offsets[partition] = OffsetAndMetadata(move.new_offset, text)
    return offsets


async def _add_revision(bus: Bus, plan: Plan, writes: writer.Writes, clock: clocks.Clock) -> None:
    """Marks earlier exports as outdated. The function may return to their offsets, with other rows."""
    numbers = {move.partition for move in plan.moves}
    revision = Revision(time_ms=clocks.now_ms(clock), command=plan.command)
    for step in plan.state:
        if step.kind in ("table", "windows"):
            existing = range(await bus.count_table_partitions(plan.function, step.table))
            writes.put_revision([step.table], numbers.intersection(existing), revision)
