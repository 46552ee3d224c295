"""Requests and controls deployments, and reads their status. Other capabilities may import this module."""

from __future__ import annotations

import bisect
import contextlib
import heapq
import operator
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold.bus import EARLIEST, Record, Start, TopicPartition, own_events, reader
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.waits import Wait, poll
from sixfold.errors import SixfoldError, UsageError
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_events.records import cloudevents
from sixfold_events.types.deploy import (
    AgentSeen,
    DeploymentChanged,
    DeploymentRequested,
    DeploymentSignalled,
    DeploymentTargetChanged,
    Step,
)
from sixfold_functions.deploy import catalog, model, topics
from sixfold_functions.deploy.owners import build_deployment_owner as build_deployment_owner
from sixfold_functions.deploy.task import alarms

ACCEPT_TIMEOUT_S = 30.0
"""How long `create` waits for the deploy functions."""
CLOCK_SKEW_MS = 5_000
"""Allowed clock skew between machines. A reader that seeks to the time in an event starts this much earlier."""
_POLL_INTERVAL_S_MIN = 0.01
_POLL_INTERVAL_S_MAX = 0.25


class NotAcceptedError(SixfoldError):
    """A deployment request was not accepted in time. It will be accepted when the `deploy` functions run again."""


def build_page_key(deployment: DeploymentChanged, *, is_one_group: bool = True) -> str:
    """Returns a key that sorts the newest deployment first. Only deployments of one group have comparable numbers."""
    position = deployment.number if is_one_group else deployment.created_at_ms
    return f"{10**14 - position:015d}/{deployment.deployment_id}"


class History:
    """Keeps the latest state of each recent deployment in memory."""

    def __init__(self) -> None:
        self.deployments: dict[str, DeploymentChanged] = {}
        """By id."""
        self.active: dict[str, DeploymentChanged] = {}
        """Those that have not ended, by id."""
        self._groups: dict[str, dict[str, DeploymentChanged]] = {}
        self._sorted_ids: dict[str, list[str]] = {}
        """The results of `_sort`. They last until a deployment is added or deleted."""

    def apply(self, event: Event) -> None:
        """Stores the state in an event of the topic `deploy.status`."""
        if not isinstance(event, DeploymentChanged):
            return
        before = self.deployments.get(event.deployment_id)
        if before is None or (before.number, before.created_at_ms) != (event.number, event.created_at_ms):
            self._forget_order(event.group_id)
        self.deployments[event.deployment_id] = event
        self._groups.setdefault(event.group_id, {})[event.deployment_id] = event
        if event.status in model.ENDED:
            self.active.pop(event.deployment_id, None)
        else:
            self.active[event.deployment_id] = event

    def delete(self, deployment_id: str) -> None:
        """Forgets a deployment that the garbage collection has removed from the topic."""
        if deployment := self.deployments.pop(deployment_id, None):
            del self._groups[deployment.group_id][deployment_id]
            self.active.pop(deployment_id, None)
            self._forget_order(deployment.group_id)

    def list_newest_first(self, group_id: str = "") -> list[DeploymentChanged]:
        """Returns the deployments of a group, or of all groups. Only different groups are interleaved by time."""
        return list(self.iter_newest_first(group_id))

    def iter_newest_first(self, group_id: str = "") -> Iterator[DeploymentChanged]:
        """Like `list_newest_first`, for a caller that needs only the first ones. Do not `await` between two items."""
        if group_id:
            return map(self.deployments.__getitem__, self._sort(group_id))
        by_group = map(self.iter_newest_first, filter(None, self._groups))
        return heapq.merge(*by_group, key=lambda deployment: deployment.created_at_ms, reverse=True)

    def iter_changes(self, group_id: str) -> Iterator[DeploymentChanged]:
        """Yields the deployments of a group, newest first. Those for instances that joined change no revision."""
        return (deployment for deployment in self.iter_newest_first(group_id) if deployment.creator != model.JOIN)

    def find_rollback_target(self, bad: DeploymentChanged) -> DeploymentChanged | None:
        """Returns the last deployment before `bad` that has succeeded with another revision."""
        earlier = (other for other in self.iter_newest_first(bad.group_id) if other.number <= bad.number)
        return next(
            (other for other in earlier if other.status == model.SUCCEEDED and other.artifact != bad.artifact), None
        )

    def iter_after(self, group_id: str, key: str) -> Iterator[tuple[str, DeploymentChanged]]:
        """Yields the deployments of a group or of all groups, each with a key for paging. Starts after `key`."""

        def build_key(deployment_id: str) -> str:
            return build_page_key(self.deployments[deployment_id], is_one_group=bool(group_id))

        ids = self._sort(group_id)
        for index in range(bisect.bisect_right(ids, key, key=build_key), len(ids)):
            yield build_key(ids[index]), self.deployments[ids[index]]

    def list_active(self, group_id: str) -> list[DeploymentChanged]:
        """Returns the deployments of a group that have not ended, newest first."""
        active = (deployment for deployment in self.active.values() if deployment.group_id == group_id)
        return sorted(active, key=lambda deployment: -deployment.number)

    def _sort(self, group_id: str) -> list[str]:
        """Returns ids, newest first: those of a group, or all. The order is that of `build_page_key`."""
        if group_id not in self._sorted_ids:
            deployments = self._groups.get(group_id, {}) if group_id else self.deployments
            by_position = operator.attrgetter("number" if group_id else "created_at_ms")
            newest_first = sorted(deployments.values(), key=lambda entry: (-by_position(entry), entry.deployment_id))
            self._sorted_ids[group_id] = [deployment.deployment_id for deployment in newest_first]
        return self._sorted_ids[group_id]

    def _forget_order(self, group_id: str) -> None:
        self._sorted_ids.pop(group_id, None)
        self._sorted_ids.pop("", None)

    def get(self, deployment_id: str) -> DeploymentChanged:
        """Returns a deployment. Raises UsageError if there is none with this id."""
        if deployment_id not in self.deployments:
            raise UsageError(f"there is no deployment {deployment_id!r}; list them with `sixfold deploy list`")
        return self.deployments[deployment_id]


async def _create_topics(process: Process) -> None:
    await topics.ensure(process.require_bus())


async def read_history(process: Process) -> History:
    """Returns the up-to-date history of all deployments. Raises BusError."""
    await process.resources.get(_create_topics)  # once per process
    return await process.view("deploy.status", History)


async def create(process: Process, request: DeploymentRequested, *, source: str) -> DeploymentChanged:
    """Requests a deployment and returns its first state. A second request with the same id has no effect.

    Raises NotAcceptedError if the request is not accepted within 30 seconds (`ACCEPT_TIMEOUT_S`).
    """
    await read_history(process)
    await Publisher(process.require_bus(), source=source, clock=process.clock).publish(request)
    await process.clock.sleep(_POLL_INTERVAL_S_MIN)
    return await wait_until_accepted(process, request.deployment_id)


async def wait_until_accepted(process: Process, deployment_id: str) -> DeploymentChanged:
    """Waits until the system has accepted a requested deployment, and returns the deployment's state.

    Raises NotAcceptedError after `ACCEPT_TIMEOUT_S` seconds.
    """
    deadline_s = process.clock.monotonic() + ACCEPT_TIMEOUT_S
    backoff = Backoff(_POLL_INTERVAL_S_MIN, _POLL_INTERVAL_S_MAX)
    outcome = "The request is stored, and the deployment begins when the deploy functions run"
    with Wait(f"waiting until deployment {deployment_id} is accepted", needs="functions", outcome=outcome):
        while process.clock.monotonic() < deadline_s:
            if deployment := (await read_history(process)).deployments.get(deployment_id):
                return deployment
            await process.clock.sleep(backoff.next_delay_s())
    raise NotAcceptedError(
        f"deployment {deployment_id} was requested, but not accepted within {ACCEPT_TIMEOUT_S:g} s. It begins when "
        "the deploy functions run; check them with `sixfold status`"
    )


async def signal(
    process: Process,
    deployment: DeploymentChanged,
    name: str,
    *,
    source: str,
    reason: str = "",
    rollback: bool | None = None,
) -> None:
    """Sends the signal `name`, such as `stop` or `pause`, to a deployment.

    The event class `DeploymentSignalled` lists all signals. Raises UsageError if the deployment has ended.
    """
    if deployment.status in model.ENDED:
        raise UsageError(f"deployment {deployment.deployment_id} has already ended: {deployment.status}")
    event = DeploymentSignalled(
        group_id=deployment.group_id,
        deployment_id=deployment.deployment_id,
        signal=name,
        reason=reason,
        rollback=rollback,
    )
    await Publisher(process.require_bus(), source=source, clock=process.clock).publish(event)


class Outcome(NamedTuple):
    """The state of a deployment after a request has taken effect, or after it has ended without that."""

    deployment: DeploymentChanged
    is_wanted: bool
    rollback_status: str
    """Empty if it has no rollback."""

    @property
    def is_rolling_back(self) -> bool:
        return self.rollback_status not in ("", *model.ENDED)

    @property
    def has_failed(self) -> bool:
        return not self.is_wanted or self.rollback_status in (model.FAILED, model.STOPPED)


async def wait_for_outcome(
    process: Process, deployment_id: str, is_wanted: Callable[[DeploymentChanged], bool], timeout_s: float
) -> Outcome | None:
    """Waits until a deployment is in a wanted state or has ended, and then for the end of its rollback.

    It returns what is known after `timeout_s`, and immediately if no worker runs. None means no effect so far.
    """

    async def read_outcome() -> Outcome | None:
        states = (await read_history(process)).deployments
        deployment = states.get(deployment_id)
        if deployment is None or not (is_wanted(deployment) or deployment.status in model.ENDED):
            return None
        rollback = states.get(deployment.rollback_id)
        status = rollback.status if rollback else model.QUEUED
        return Outcome(deployment, is_wanted(deployment), status if deployment.rollback_id else "")

    async def is_final() -> bool:
        outcome = await read_outcome()
        return outcome is not None and not outcome.is_rolling_back

    if await process.require_bus().list_members("deploy.step"):
        await poll(process.clock, is_final, timeout_s)
    return await read_outcome()


class Target(msgspec.Struct, kw_only=True):
    """The state of one instance in a deployment."""

    instance: str
    status: str = model.PENDING
    label: str = ""
    """`Blue`, `Green` or empty."""
    message: str = ""
    changed_at_ms: int = 0
    steps: dict[str, Step] = {}
    """Its lifecycle events by name, in order. Unstarted ones are `Pending`; `Skipped` if `status` is final."""

    def apply(self, event: DeploymentTargetChanged) -> None:
        """Updates this instance's deployment status from `event`. After a final status, further events are ignored."""
        if self.status in model.TARGET_ENDED:
            return
        self.status = event.status
        self.message = event.message
        self.changed_at_ms = event.changed_at_ms
        self.label = event.label or self.label
        for name in event.planned:
            self.steps.setdefault(name, Step(lifecycle_event=name, status=model.PENDING))
        if event.step is not None:
            self.steps[event.step.lifecycle_event] = event.step
        for name, step in self.steps.items() if self.status in model.TARGET_ENDED else ():
            if step.status == model.PENDING:
                self.steps[name] = msgspec.structs.replace(step, status=model.SKIPPED)
            elif step.status == model.IN_PROGRESS:
                ended = {"status": model.FAILED, "message": event.message, "ended_at_ms": event.changed_at_ms}
                self.steps[name] = msgspec.structs.replace(step, **ended)


async def read_target_changes(
    process: Process, deployment: DeploymentChanged, *, follow: bool = False
) -> AsyncGenerator[DeploymentTargetChanged]:
    """Yields what has happened to the instances of a deployment, in order. The topic keeps it for 30 days.

    With `follow`, waits for more until all instances have ended. Close the iterator if you leave the loop early.
    """
    if deployment.status in model.ENDED and not deployment.targets:
        return
    start = Start("timestamp", deployment.created_at_ms - CLOCK_SKEW_MS)
    open_targets = set[str]()
    changes = records(process, DeploymentTargetChanged, start=start, follow=follow, key=deployment.deployment_id)
    async with contextlib.aclosing(changes):
        async for _, event in changes:
            yield event
            if event.status not in model.TARGET_ENDED:
                open_targets.add(event.instance)
                continue
            open_targets.discard(event.instance)
            if not open_targets:  # all instances were `Pending` before the first one ended
                return


async def read_targets(process: Process, deployment: DeploymentChanged) -> dict[str, Target]:
    """Returns the instances of a deployment by name, in the order in which they are deployed."""
    targets: dict[str, Target] = {}
    async for event in read_target_changes(process, deployment):
        targets.setdefault(event.instance, Target(instance=event.instance)).apply(event)
    return targets


async def read_group_tags(process: Process, application: str, group: str) -> dict[str, str]:
    """Returns the tags of a deployment group, or an empty dict if the group does not exist."""
    entry = (await catalog.read(process)).find_group(application, group)
    return dict(entry.tags) if entry else {}


async def read_alarm_state(process: Process, name: str) -> alarms.AlarmState | None:
    """Returns the state of an alarm now; None if there is no such alarm."""
    alarm = (await catalog.read(process)).alarms.get(name)
    return None if alarm is None else await alarms.evaluate(process, alarm)


async def read_last_seen(process: Process) -> dict[str, int]:
    """Returns when the agent of each instance last asked for commands, in Unix milliseconds; exact to a minute."""
    return {event.instance: event.seen_at_ms async for _, event in records(process, AgentSeen)}


async def records[E: Event](
    process: Process, cls: type[E], *, start: Start = EARLIEST, follow: bool = False, key: str | None = None
) -> AsyncGenerator[tuple[Record, E]]:
    """Yields (record, event) for each event of type `cls`. If `key` is given, only records with this key are used.

    With `follow`, keeps waiting for new events. Close the iterator (contextlib.aclosing) if you leave the loop early.
    """
    bus = process.require_bus()
    topic = cls.__event__.topic
    spec = (await bus.topics([topic])).get(topic)
    if spec is None:
        return  # no deployment has been requested on this bus yet
    partitions = [TopicPartition(topic, partition) for partition in range(spec.partitions)]
    encoded_key = None if key is None else key.encode()
    async with bus.assign(partitions, start=start) as consumer:
        batches = (
            reader.follow(consumer)
            if follow
            else reader.read_to_end(consumer, await reader.end_offsets(bus, partitions))
        )
        async with contextlib.aclosing(batches):
            async for batch in batches:
                for record in batch:
                    event = _decode(process, cls, record) if encoded_key in (None, record.key) else None
                    if event is not None:
                        yield record, event


def _decode[E: Event](process: Process, cls: type[E], record: Record) -> E | None:
    """Returns the decoded event, or None for other types and invalid records. Raises UnknownFormatError."""
    if record.value is None or cloudevents.parse_attributes(record.headers).type != cls.__event__.type:
        own_events.check_skippable(process.registry, record)
        return None
    event = own_events.try_decode(process.registry, record)
    return event if isinstance(event, cls) else None


def lint_appspec(text: bytes, file: str, directory: Path) -> list[str]:
    """Checks an AppSpec strictly. Raises yaml_document.DocumentError.

    Returns its warnings, and those about its permissions and scripts, as far as the revision's `directory` has them.
    """
    from sixfold_functions.deploy.revision import appspec, assumptions, bundle  # other commands need no YAML parser

    spec = appspec.parse(text, file, strict=True)
    warnings = [*spec.warnings, *bundle.check_directory(directory, spec)]
    paths = [directory / script.location for scripts in spec.hooks.values() for script in scripts]
    for path in filter(os.path.isfile, paths):
        with contextlib.suppress(OSError), path.open("rb") as stream:
            lines = assumptions.find(stream.read(assumptions.SCRIPT_BYTES_MAX))
            warnings += [f"{path}:{line}: {assumption.advice}" for assumption, line in lines.items()]
    return warnings
