"""Starts, watches and controls runs from outside. Writes go to the workflow's inbox, and reads come from its table."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import re
from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, cast, get_args, overload

from sixfold import errors, row_codec
from sixfold.bus import reader as topic_reader
from sixfold.bus.base import Bus, BusUnavailableError, Position, TopicPartition, UnknownTopicError
from sixfold.machine import clock as clocks
from sixfold.publisher import Publisher
from sixfold.workflows import failures, inbox, redrive, store, stored_values, timeline
from sixfold.workflows.failures import RunNotResumableError
from sixfold.workflows.history import Entry, Failure
from sixfold.workflows.store import RunInfo, Status, StoredRun
from sixfold.workflows.watcher import StatusWatcher, Subscription
from sixfold_events import AnyEvent, Event
from sixfold_events.records import cloudevents

if TYPE_CHECKING:
    from sixfold.process import Process
    from sixfold.workflows.declaration import Workflow


TIMEOUT_S = 30.0
_POLL_S_MIN = 0.005
_POLL_S_MAX = 1.0
"""Intervals at which a handle checks whether a worker has handled its messages."""
_WATCH_S_MAX = 0.25
"""Longest interval at which a handle looks for a state."""
_RECHECK_S = 30.0
"""Interval at which `result` reads the run without a notification, because Kafka can lose the last records."""
_FIRST_READ_S = 5.0
"""How long `result` waits for the status of a run that it has started, before it reads the table. On Kafka, that read
costs more than a short run, because it updates a local copy of the table."""


class RunNotFoundError(errors.SixfoldError):
    """No run with this id has started, or it has expired."""


class RunTimeoutError(errors.SixfoldError, TimeoutError):
    """The wait of a client has ended. The run is not affected."""


class RunError(errors.SixfoldError):
    """A run has no result. `info` describes the run, and `info.failure` the cause."""

    def __init__(self, message: str, info: RunInfo) -> None:
        super().__init__(message, info)
        self.info = info

    def __str__(self) -> str:
        return str(self.args[0])


class RunFailedError(RunError):
    """A run has failed with an error whose class is not in the workflow's `raises=`."""


class RunCancelledError(RunError):
    """A run was cancelled or terminated."""


class RunStuckError(RunError):
    """A run waits for a fix of its code, or for an operator. It can still complete."""


class RunEndedError(RunError):
    """A run has ended, so it does not receive a signal, reply to it, or reach a state."""


class Resumption(NamedTuple):
    """What `Client.resume_failed_runs` has done with one run."""

    run_id: str
    problem: str
    """Why the run cannot continue; empty if the request is stored."""


@dataclasses.dataclass
class SentMessage:
    """A message in the inbox. Rows can have offsets of an earlier inbox, so only `event_id` identifies it there."""

    run_id: str
    kind: inbox.MessageKind
    event_id: str
    position: Position
    is_handled: bool = False
    """Whether `WorkflowClient.is_handled` has confirmed it."""

    def is_start_of(self, correlation_id: str, start_offset: int) -> bool:
        """Whether it has started the run with these values. The next run of an entity differs only in the offset."""
        return (correlation_id, start_offset) == (self.event_id, self.position.offset)


class WorkflowClient:
    """The connection of a client to one workflow. It needs only the workflow's name.

    Each wait for a worker runs inside the context manager `around_wait()`.
    """

    def __init__(
        self,
        bus: Bus,
        clock: clocks.Clock,
        publisher: Publisher,
        name: str,
        around_wait: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self.name = name
        self.reader = store.RunReader(bus, clock, name)
        self.watcher = StatusWatcher(bus, name)
        self.around_wait = around_wait
        self._bus = bus
        self._clock = clock
        self._publisher = publisher

    async def send(
        self, run_id: str, kind: inbox.MessageKind, reply_to: Subscription | None = None, **fields: Any
    ) -> SentMessage:
        """Stores a message with the `fields` of `inbox.Message` in the inbox. `reply_to` gets its reply."""
        message = inbox.get_message_class(self.name)(run_id=run_id, kind=kind, **fields)
        try:
            record = await self._publisher.record(message)
            event_id = cloudevents.parse_attributes(record.headers).id
            if reply_to is not None:
                reply_to.request_id = event_id
            (position,) = await self._publisher.publish_records(record)
        except UnknownTopicError as error:
            advice = f"Start the workflow {self.name}, or run `sixfold --app FILE topics apply`"
            raise UnknownTopicError(f"{error}. {advice}") from None
        return SentMessage(run_id, kind, event_id, position)

    async def is_handled(self, message: SentMessage) -> bool:
        """Whether a worker has committed `message`."""
        if not message.is_handled and await self._is_committed(message):
            message.is_handled = True
        return message.is_handled

    async def _is_committed(self, message: SentMessage) -> bool:
        if message.kind == "signal" and await self.reader.has_accepted_signal(message.run_id, message.event_id):
            return True  # a message of another run may delay the group's offset
        position = message.position
        offsets = await self._bus.committed(self.name)
        return offsets.get(TopicPartition(position.topic, position.partition), 0) > position.offset

    async def check_redrive(self, workflow: str, run: StoredRun) -> None:
        """Raises RunNotResumableError unless a failed run of `workflow` and its failed children can continue."""
        plan = redrive.plan(run.entries)
        for command in dict.fromkeys((*plan.children, *plan.cancelled_children)):
            child = await store.RunReader(self._bus, self._clock, command.name).read_run(command.run_id)
            parent = inbox.Parent(workflow=workflow, run_id=run.info.id, history_id=run.seed, number=command.number)
            prefix = f"its child {command.name}/{command.run_id}"
            is_usable = child is not None and child.info.parent == parent and child.info.status != "cancelled"
            if child is None or not is_usable or any(entry.kind == "cancel" for entry in child.entries):
                raise RunNotResumableError(f"{prefix} was cancelled, has expired, or could not start")
            try:
                if child.info.status == "failed":
                    await self.check_redrive(command.name, child)
            except RunNotResumableError as error:
                raise RunNotResumableError(f"{prefix} cannot continue: {error}") from None

    async def find_run(self, run_id: str, start_topic: str) -> RunInfo | None:
        """Reads a run. If it has not started, waits until the workers have handled the starts that are on the way."""
        info = await self.reader.read_info(run_id)
        for group, topic in (
            (self.name + inbox.ROUTER_SUFFIX, start_topic),
            (self.name, self.name + inbox.INBOX_SUFFIX),
        ):
            if info is not None:
                break
            count = (await self._bus.count_partitions([topic])).get(topic, 0)
            ends = await topic_reader.end_offsets(self._bus, (TopicPartition(topic, number) for number in range(count)))
            for delay_s in _iter_delays_s(_POLL_S_MAX):
                await asyncio.sleep(delay_s)
                committed = await self._bus.committed(group)
                info = await self.reader.read_info(run_id)
                if info is not None or all(committed.get(partition, 0) >= end for partition, end in ends.items()):
                    break
        return info


def _iter_delays_s(delay_s_max: float) -> Iterator[float]:
    """Yields the waits before the checks of a poll, without an end. The first is 0."""
    delay_s = 0.0
    while True:
        yield delay_s
        delay_s = min(max(2 * delay_s, _POLL_S_MIN), delay_s_max)


async def open_workflow(process: Process, name: str) -> WorkflowClient:
    """Returns a client for a command or a page. Raises UnknownNameError if the workflow has never run on the bus."""
    from sixfold.schema_registry.resolver import open_schemas

    bus = process.require_bus()
    is_valid_name = re.fullmatch(r"[A-Za-z0-9._-]{1,160}", name)
    if not is_valid_name or not await bus.count_table_partitions(name, store.TABLE):
        names = await store.list_workflows(bus)
        advice = f"on this bus, these have run: {', '.join(names) or 'none'}"
        raise errors.unknown_name_error("workflow", name[:200], names, advice)
    schemas = await process.resources.get(open_schemas)
    publisher = Publisher(bus, source=f"/{process.name}", clock=process.clock, schemas=schemas)
    return WorkflowClient(bus, process.clock, publisher, name)


async def list_runs(
    reader: store.RunReader, *, status: Status | None = None, prefix: str = "", after: str | None = None, limit: int
) -> list[RunInfo]:
    """Implements `Client.list_runs`."""
    if status not in (None, *get_args(Status)):
        raise errors.UsageError(f"status is {status!r}, expected one of: {', '.join(get_args(Status))}")
    if limit < 1:
        raise errors.UsageError(f"limit is {limit}, expected 1 or more runs")
    runs: list[RunInfo] = []
    async for info in (
        _iter_stuck(reader, prefix, after) if status == "stuck" else reader.iter_runs(prefix, after=after)
    ):
        if status in (None, info.status):
            runs.append(info)
        if len(runs) == limit:
            break
    return runs


async def resume_failed_runs(
    client: WorkflowClient, since_ms: int, until_ms: int | None = None
) -> AsyncIterator[tuple[RunControl, str]]:
    """Resumes the runs that have failed in a period. Yields each with the reason why it cannot continue, if any."""
    if until_ms is not None and until_ms <= since_ms:
        raise errors.UsageError("the end of the period is not after its start; exchange them")
    async for info in client.reader.iter_runs():
        if info.status == "failed" and info.ended_ms >= since_ms and (until_ms is None or info.ended_ms < until_ms):
            run = RunControl(client, info.id)
            problem = ""
            try:
                if not await run.resume():
                    continue  # somebody else was faster
            except (RunNotResumableError, RunNotFoundError) as error:
                problem = str(error)
            yield run, problem


def to_ms(name: str, moment: datetime.datetime) -> int:
    """Returns the time of the parameter `name` in Unix milliseconds. Raises UsageError."""
    if not isinstance(moment, datetime.datetime) or moment.utcoffset() is None:
        raise errors.UsageError(f"{name} is {moment!r}, expected a datetime with a zone, for example datetime.UTC")
    return round(moment.timestamp() * 1000)


async def _iter_stuck(reader: store.RunReader, prefix: str, after: str | None) -> AsyncIterator[RunInfo]:
    for run_id in await reader.list_stuck_ids(after=after):
        if run_id.startswith(prefix) and (info := await reader.read_info(run_id)) is not None:
            yield info


@dataclasses.dataclass
class SentMessages:
    """What a handle has sent."""

    start: SentMessage | None = None
    last: SentMessage | None = None


class RunControl:
    """Reads and controls a run without the workflow's code.

    Reads need no worker, and raise RunNotFoundError for an unknown or expired run. But a read reflects all that this
    object has sent: it waits until a worker has handled that, and raises RunTimeoutError after 30 s.
    """

    def __init__(self, client: WorkflowClient, run_id: str) -> None:
        if not isinstance(run_id, str) or run_id.encode(errors="replace").decode() != run_id:
            raise errors.UsageError(f"expected text as the id of a run, found {run_id!r}; convert it with str()")
        self.id = run_id
        self.sent = SentMessages()
        self._client = client
        self._label = f"the run {run_id!r} of {client.name}"

    async def describe(self) -> RunInfo:
        """Returns the run's status, its times, and what it waits for."""
        async with self._limit_wait(TIMEOUT_S, lambda: None):
            return await self._read_after_sent()

    async def history(self) -> list[Entry]:
        """Returns the entries since the start or the last `run.again`, oldest first. Values are encoded."""
        return (await self.read()).entries

    async def read(self) -> StoredRun:
        """Returns the description and the history from one moment."""
        await self.describe()
        run = await self._client.reader.read_run(self.id)
        if run is None:
            raise await self._build_not_found_error()
        return run

    async def query(self, name: str) -> Any:
        """Returns the last value of `run.set_state(name, …)`, as JSON types. Raises UnknownNameError if there is none."""
        state = (await self.describe()).state
        if name not in state:
            raise errors.unknown_name_error("state", name, state, f"{self._label} has set {', '.join(state) or 'none'}")
        return state[name]

    async def wait_for_state(
        self, name: str, until: Callable[[Any], object] | None = None, *, timeout_s: float | None = TIMEOUT_S
    ) -> Any:
        """Waits until the run has set the state `name` to a value for which `until` is true, and returns that value.

        It reads the run up to four times a second, so it can miss a value that the run replaces sooner. An id that is
        unknown is awaited too. Raises RunEndedError, RunStuckError, and RunTimeoutError after `timeout_s`.
        """
        info: RunInfo | None = None
        async with self._limit_wait(timeout_s, lambda: info, f"has not reached the state {name!r}"):
            for delay_s in _iter_delays_s(_WATCH_S_MAX):
                await asyncio.sleep(delay_s)
                with contextlib.suppress(RunNotFoundError):
                    info = await self._read_after_sent()
                    if name in info.state and (until is None or until(info.state[name])):
                        return info.state[name]
                    self._check_running(info, f"it does not reach the state {name!r}")
        raise AssertionError

    async def cancel(self) -> bool:
        """Requests that the body gets CancelledError, and does not wait for it. Returns False if the run has ended.

        If a stuck run cannot be replayed, the request waits for a fix.
        """
        return await self._send_unless_ended("cancel")

    async def terminate(self) -> bool:
        """Ends the run as cancelled without running its code, so nothing is undone.

        A failed run becomes cancelled too, so that it cannot be resumed. Returns False if it has ended otherwise.
        """
        return await self._send_unless_ended("terminate")

    async def resume(self, *, version: int | None = None) -> bool:
        """Makes a stuck run try again, or a failed run continue from its failed step. Returns False for other runs.

        A step for which the run needs an operator is repeated, with the same `ctx.event_id`. `version` becomes the
        `run.version` of a stuck run, if the code can replay its history with it. Raises RunNotResumableError if a
        failed run has had effects since its failure, such as a compensation, or is a child.
        """
        if version is not None and (type(version) is not int or version < 1):
            raise errors.UsageError(f"version is {version!r}, expected a whole number from 1")
        info = await self.describe()
        if info.status == "failed":
            if version is not None:
                raise errors.UsageError(f"{self._label} has failed, and only a stuck run can get another version")
            await self._check_resumable(info)
        elif info.status != "stuck":
            return False
        await self._send("resume", number=version or 0)
        return True

    async def _check_resumable(self, info: RunInfo) -> None:
        prefix = f"{self._label} cannot be resumed"
        if info.parent is not None:
            parent = f"{info.parent.workflow}/{info.parent.run_id}"
            raise RunNotResumableError(f"{prefix} alone, because its parent has got its error; resume {parent}")
        try:
            await self._client.check_redrive(self._client.name, await self.read())
        except RunNotResumableError as error:
            raise RunNotResumableError(f"{prefix}: {error}") from None

    def _check_running(self, info: RunInfo, consequence: str) -> None:
        if info.status == "stuck":
            raise RunStuckError(f"{self._label} is stuck, so {consequence} now: {timeline.format_summary(info)}", info)
        if info.has_ended and not info.may_restart:
            raise RunEndedError(f"{self._label} has ended as {info.status}, so {consequence}", info)

    async def _send_unless_ended(self, kind: inbox.MessageKind) -> bool:
        info = await self._client.reader.read_info(self.id)
        if info is None and (self.sent.start is None or await self._client.is_handled(self.sent.start)):
            info = await self.describe()
        if info is not None and info.has_ended and (kind, info.status) != ("terminate", "failed"):
            return False
        await self._send(kind)
        return True

    async def _send(self, kind: inbox.MessageKind, **fields: Any) -> SentMessage:
        previous = self.sent.last
        message = await self._client.send(self.id, kind, **fields)
        last = self.sent.last
        if last is None or last is previous or last.position < message.position:  # offsets order only concurrent calls
            self.sent.last = message
        return message

    async def _read_after_sent(self, info: RunInfo | None = None) -> RunInfo:
        """Reads the run once its worker has handled the sent messages. `info` is a reading that the caller just made."""
        last = self.sent.last
        if info is None and last is not None and last.is_handled:
            last = None  # the first read reflects it
        delay_s = _POLL_S_MIN
        info = info or await self._client.reader.read_info(self.id)
        while last is not None and (info is None or not last.is_start_of(info.correlation_id, info.start_offset)):
            is_handled = await self._client.is_handled(last)
            if not is_handled:
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, _POLL_S_MAX)
            info = await self._client.reader.read_info(self.id)
            if is_handled:
                break
        if info is None:
            raise await self._build_not_found_error()
        return info

    @contextlib.asynccontextmanager
    async def _limit_wait(
        self, timeout_s: float | None, get_info: Callable[[], RunInfo | None], lack: str = "has not ended"
    ) -> AsyncIterator[None]:
        timeout = asyncio.timeout(timeout_s)
        try:
            with self._client.around_wait():
                async with timeout:
                    yield
        except TimeoutError:
            if not timeout.expired():
                raise
            if (info := get_info()) is not None and info.status == "running":
                problem = f"{self._label} {lack}; it waits for {timeline.format_waiting(info)}"
            else:
                problem = f"no response for {self._label}; check the bus and the workers with `sixfold status`"
            raise RunTimeoutError(f"after {timeout_s:g} s, {problem}") from None

    async def _build_not_found_error(self) -> RunNotFoundError:
        if signals := await self._client.reader.read_early_signals(self.id):
            return RunNotFoundError(f"{self._label} has not started; {timeline.format_early_signals(signals)}")
        return RunNotFoundError(
            f"{self._client.name} has no run {self.id[:200]!r}: no worker has started it yet, or it has expired; "
            f"`sixfold workflows list {self._client.name}` lists the runs"
        )


class RunHandle[R](RunControl):
    """A run of a workflow whose result has the type `R`. `Client.start` and `Client.get_run` return it."""

    def __init__(self, client: WorkflowClient, workflow: Workflow[Any, R], run_id: str) -> None:
        super().__init__(client, run_id)
        self._workflow = workflow
        self._subscription: Subscription | None = None

    @classmethod
    async def start(cls, client: WorkflowClient, workflow: Workflow[Any, R], event: Any) -> RunHandle[R]:
        """Implements `Client.start`."""
        if problem := workflow.find_start_problem(event):
            raise errors.UsageError(problem)
        handle = cls(client, workflow, workflow.get_run_id(event))
        if client.watcher.is_reading:
            handle._subscription = client.watcher.subscribe(handle.id)
        handle.sent.start = await handle._send(
            "start", name=workflow.on.__event__.type, data=workflow.encode_event(event)
        )
        return handle

    async def is_duplicate(self) -> bool:
        """Whether the id was in use, so that `Client.start` started nothing. The handle then refers to the earlier run.

        It waits for the worker's decision. Of several concurrent starts, exactly one gets False.
        """
        if self.sent.start is None:
            raise errors.UsageError("is_duplicate() needs a handle from client.start(), found one from get_run()")
        info = await self.describe()
        return not self.sent.start.is_start_of(info.correlation_id, info.start_offset)

    async def signal(self, event: AnyEvent) -> None:
        """Sends an event of `signals=` to the run alone, not to the event's topic. Returns when it is stored.

        Raises RunEndedError or RunNotFoundError, and sends nothing, if the run has ended or does not exist. A type of
        `signal_with_start` starts a run instead, unless the last one has failed. If the run ends before it receives the
        signal, it becomes a dead letter, and `unreceived_signals` has it; `request` reports that too.
        """
        fields = self._encode_signal(event)
        is_handled = self.sent.last is None or await self._client.is_handled(self.sent.last)
        info = await self._client.reader.read_info(self.id)
        can_start = type(event) in self._workflow.signal_with_start
        may_open_run = info is None and (can_start or not is_handled)
        if not may_open_run:
            is_outdated = info is not None and info.has_ended and not is_handled
            async with self._limit_wait(TIMEOUT_S, lambda: None):
                await self._check_receiver(event, None if is_outdated else info)
        await self._send("signal", **fields)

    @overload
    async def request[T](self, event: AnyEvent, reply_type: type[T], *, timeout_s: float | None = ...) -> T: ...

    @overload
    async def request(self, event: AnyEvent, reply_type: Any = ..., *, timeout_s: float | None = ...) -> Any: ...

    async def request(self, event: AnyEvent, reply_type: Any = Any, *, timeout_s: float | None = TIMEOUT_S) -> Any:
        """Sends a signal, and returns the value that the body passes to `run.reply`, as Temporal's update does.

        A model or an enum in the value needs `reply_type`. Raises the errors of `signal`, and RunEndedError if the run
        ends without a reply, or calls `run.again` instead of replying. After that error, RunStuckError and
        RunTimeoutError, the run may have received the signal or may still receive it, so do not send it again blindly.
        """
        codec = stored_values.get_codec(reply_type)
        fields = self._encode_signal(event)
        poll_s = _POLL_S_MAX if timeout_s is None else min(_POLL_S_MAX, timeout_s / 2)
        readings: collections.deque[RunInfo | None] = collections.deque([None], maxlen=1)
        async with self._limit_wait(timeout_s, lambda: readings[-1], "has not replied to the signal"):
            with contextlib.suppress(BusUnavailableError, UnknownTopicError):  # sending reports these
                await self._client.watcher.start()
            while True:
                subscription = self._client.watcher.subscribe(self.id)
                message = await self._send("signal", reply_to=subscription, is_request=True, **fields)
                data = await self._wait_for_reply(message, subscription, poll_s, readings.append)
                message.is_handled = True
                if data != store.NO_OPEN_RUN:
                    return codec.decode(data, f"the reply of {self._label}")
                await self._check_receiver(event, None)

    async def _wait_for_reply(
        self, message: SentMessage, subscription: Subscription, poll_s: float, on_read: Callable[[RunInfo | None], None]
    ) -> bytes:
        """Also reads the table every `poll_s`, because the watcher can miss the reply, and `run.again` reports nothing."""
        reader = self._client.reader
        checked_restarts = 0
        while True:
            await subscription.wait(poll_s)
            if subscription.reply is not None:
                return subscription.reply
            subscription.changed.clear()
            is_handled = await self._client.is_handled(message)
            info = await reader.read_info(self.id)
            on_read(info if is_handled else None)  # otherwise it waits for a worker, whatever the run waits for
            if (data := await reader.read_reply(self.id, message.event_id)) is not None:
                return data
            if is_handled and info is not None:
                if info.restarts != checked_restarts and await self._check_restart(info, message.event_id):
                    checked_restarts = info.restarts
                await self._check_may_reply(info, message.event_id)

    async def _check_restart(self, info: RunInfo, event_id: str) -> bool:
        """Raises RunEndedError if only an earlier history had the request. Returns whether the current one has it."""
        reader = self._client.reader
        has_request = await reader.has_request(self.id, event_id)
        if has_request is False and await reader.read_reply(self.id, event_id) is None:
            raise RunEndedError(
                f"{self._label} has ended without a reply, and has started again without the signal; it may have "
                "received the signal before, so check its effects before you send it again",
                info,
            )
        return bool(has_request)

    async def _check_may_reply(self, info: RunInfo, event_id: str) -> None:
        if info.has_ended and not info.may_restart:
            unreceived = await self._client.reader.read_unreceived_signals(self.id)
            if all(entry.event_id != event_id for entry in unreceived):
                problem = f"{self._label} has received the signal, and has ended as {info.status} without a reply"
                raise RunEndedError(problem, info)
        self._check_running(info, "it keeps the signal, and does not reply")

    async def unreceived_signals(self) -> list[Any]:
        """Returns the signals that the run has not received, oldest first. It includes those from after its end."""
        await self.describe()
        return [
            stored_values.get_codec(self._workflow.get_signal_class(entry.name)).decode(entry.data, "a signal")
            for entry in await self._client.reader.read_unreceived_signals(self.id)
        ]

    def _encode_signal(self, event: AnyEvent) -> dict[str, Any]:
        """Returns the fields of the signal's message. Raises UsageError."""
        signal = cast("Event", event)
        if type(signal) not in self._workflow.signals:
            names = ", ".join(cls.__name__ for cls in self._workflow.signals) or "none"
            raise errors.UsageError(
                f"expected a type in signals= of {self._workflow.name} ({names}), found {type(signal).__name__}"
            )
        if (run_id := self._workflow.get_run_id(signal)) != self.id:
            id_field = self._workflow.by[type(signal)]
            raise errors.UsageError(f"expected {self.id!r} in the signal's field {id_field}, found {run_id!r}")
        return {"name": signal.__event__.type, "data": self._workflow.encode_event(signal)}

    async def _check_receiver(self, event: AnyEvent, info: RunInfo | None) -> None:
        """Raises unless the run can receive `event`. Without a reading `info`, waits for the starts on their way."""
        if info is None:
            await self._client.find_run(self.id, self._workflow.on.__event__.topic)
            info = await self._read_after_sent()
        if not info.accepts_signal(can_start=type(event) in self._workflow.signal_with_start):
            raise RunEndedError(f"{self._label} has ended as {info.status}, so the signal was not sent", info)

    async def result(self, *, timeout_s: float | None = TIMEOUT_S) -> R:
        """Waits until the run ends, also across `run.again` and restarts of workers, and returns its result.

        Raises the run's error if its class is in `raises=`, and otherwise RunFailedError. Also raises RunCancelledError,
        RunStuckError, and RunTimeoutError after `timeout_s`; None waits without a limit. An id that is unknown is
        awaited too, because its event may be on the way.
        """
        info: RunInfo | None = None
        async with self._limit_wait(timeout_s, lambda: info):
            first_read_s = _FIRST_READ_S if timeout_s is None else min(_FIRST_READ_S, timeout_s / 2)
            if (data := await self._wait_for_reported_result(first_read_s)) is not None:
                return self._decode_result(data)
            while True:
                try:
                    subscription = self._client.watcher.subscribe(self.id)
                    await self._client.watcher.start()
                    info = await self._client.reader.read_info(self.id)
                    if info is not None and info.status != "running":
                        info = await self._read_after_sent(info)
                        if info.status != "running":
                            break
                    await subscription.wait(_RECHECK_S)
                except BusUnavailableError, UnknownTopicError:  # the first worker may still create the topic
                    await asyncio.sleep(_POLL_S_MAX)
        if info.status != "completed":
            raise self._to_error(info)
        return self._decode_result(info.result)

    async def _wait_for_reported_result(self, within_s: float) -> bytes | None:
        """Returns the result of the run that this handle has started, if the status topic has it in time."""
        subscription = self._subscription
        start = self.sent.start
        if subscription is None or start is None:
            return None
        await subscription.wait(within_s)
        if (report := subscription.report) is None:
            return None
        is_own = start.is_start_of(subscription.correlation_id, report.start_offset)
        return report.data if is_own and report.status == "completed" else None

    def _decode_result(self, data: bytes) -> R:
        try:
            return cast("R", self._workflow.result_codec.decode(data, f"the result of {self._label}"))
        except row_codec.RowTypeError as error:
            raise row_codec.RowTypeError(f"{error}, or use the same version of the workflow as its workers") from error

    def _to_error(self, info: RunInfo) -> Exception:
        if info.status == "cancelled":
            return RunCancelledError(f"{self._label} was cancelled", info)
        failure = info.failure or Failure("UnknownError", "")
        if info.status == "stuck":
            return RunStuckError(f"{self._label} is stuck: {failure.message}", info)
        declared = failures.to_declared_error(failure, self._workflow.raises)
        return declared or RunFailedError(f"{self._label} has failed: {failure}", info)
