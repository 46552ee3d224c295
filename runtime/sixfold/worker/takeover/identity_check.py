"""Stops a function that has got another name, or that has the name of another application's function.

Both checks read the `Identity` in the metadata of offsets, so they need no topic and no ACL of their own. Offsets
without one are adopted. `sixfold rewind` removes it, so that command accepts a change.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from sixfold import catalog
from sixfold.bus import offset_metadata
from sixfold.bus.base import Bus, BusRejectedError, BusUnavailableError, TopicPartition
from sixfold.declaration import identity, key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.identity import Identity
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.state import stored_declarations
from sixfold.topics import TICKS
from sixfold.worker.takeover import declaration_check

GROUPS_AT_ONCE = 16
_ROUTER_SUFFIX = ".route"


class IdentityCheck:
    """Compares the function of one worker with the identities on the bus. Raises IncompatibleChangeError, and BusError."""

    def __init__(self, function: AnyFunction, process: Process, *, is_released: bool) -> None:
        """`sixfold release` has checked a released function, and knows its application."""
        self._function = function = function.target if isinstance(function, key_by.KeyByFunction) else function
        self._process = process
        self._identity = identity.describe(function)
        self.metadata = "" if self._identity is None else self._identity.encode()
        """The part that the worker commits with each offset."""
        self.is_settled = self._is_exempt = is_released or self._identity is None
        """Whether the group is known to be this application's. Another one then stops itself."""

    async def check_start(self) -> None:
        """Call it before the worker joins its group."""
        await self.check_name(is_member=False)
        function = self._function
        if self._is_exempt or function.name not in self._process.topology.functions:
            return
        if problem := await find_rename(self._process, function):
            raise declaration_check.IncompatibleChangeError(f"{_get_declared_name(function)}: {problem}")

    async def check_name(self, *, is_member: bool = True) -> None:
        """Checks that no other application has committed offsets under the function's name."""
        function = self._function
        if self.is_settled or self._identity is None:
            return
        name = _get_declared_name(function)
        bus = self._process.require_bus()
        try:
            texts = await bus.committed_metadata(name)
        except BusRejectedError:  # the ACLs of a router need not cover its workflow's group
            self.is_settled = True
            return
        if name == function.name:  # a rewind changes only the offsets of the present inputs
            sources = function.resolve_sources({partition.topic for partition in texts})
            texts = {partition: text for partition, text in texts.items() if partition.topic in sources}
        identities = sorted(set(filter(None, map(identity.decode, texts.values()))))
        others = [stored for stored in identities if not identity.is_same_function(function, self._identity, stored)]
        self.is_settled = bool(identities) and not others
        if others and (
            await declaration_check.read_progress(bus, name) or len(await bus.list_members(name)) > is_member
        ):
            raise declaration_check.IncompatibleChangeError(
                f"{name}: expected the offsets of {self._identity.format_application()} under this name, found those of "
                f"{others[0].format_application()}. Two functions with one name would each get only some of the events, "
                "so give this one another name=. If it is the same function, stop it everywhere, and run "
                f"{declaration_check.format_rewind(self._process, self._process.topology.functions.get(name, function))}"
            )

    async def watch(self, clock: clocks.Clock, interval_s: float, has_all_partitions: Callable[[], bool]) -> None:
        """Finds an application that has joined the group before its first commit. Never returns."""
        while not self.is_settled:
            await clock.sleep(clocks.compute_tick_delay_s(clock.monotonic(), interval_s))
            if not has_all_partitions():
                with contextlib.suppress(BusUnavailableError):
                    await self.check_name()
        await asyncio.Event().wait()

    def is_outdated(self, metadata: str) -> bool:
        """Whether the metadata of an offset lacks this identity."""
        return bool(self.metadata) and self.metadata not in metadata.split(";")


class _Reader(NamedTuple):
    """What a consumer group has read."""

    passed: Mapping[TopicPartition, int]
    identity: Identity | None


class _Readers:
    """The consumer groups of the bus. The new functions of a process share one read of each."""

    def __init__(self, process: Process) -> None:
        self._bus = process.require_bus()
        self._lock = asyncio.Lock()
        self._names: list[str] | None = None
        self._readers: dict[str, _Reader] = {}

    async def read(self, is_candidate: Callable[[str], bool]) -> dict[str, _Reader]:
        async with self._lock:
            if self._names is None:
                self._names = await self._bus.groups()
            names = list(filter(is_candidate, self._names))
            unread = [name for name in names if name not in self._readers]
            for first in range(0, len(unread), GROUPS_AT_ONCE):
                page = unread[first : first + GROUPS_AT_ONCE]
                readers = await asyncio.gather(*(_read_group(self._bus, name) for name in page))
                self._readers.update(zip(page, readers, strict=True))
            return {name: self._readers[name] for name in names}


async def _read_group(bus: Bus, group: str) -> _Reader:
    try:
        texts = await bus.committed_metadata(group)
        progress = await declaration_check.read_progress(bus, group)
    except BusRejectedError:  # Kafka also lists groups whose offsets this user may not read
        return _Reader({}, None)
    passed = {tp: offset_metadata.find_end(offset, texts.get(tp, "")) for tp, offset in progress.items()}
    return _Reader(passed, next(filter(None, map(identity.decode, texts.values())), None))


async def find_rename(process: Process, function: AnyFunction, removed: Collection[str] | None = None) -> str:
    """Describes the function that the new `function` seems to replace, with the cures; else returns an empty text.

    That one has read the same topic, and its application no longer declares it. A release knows which functions it
    has `removed`. Otherwise the stored identities tell.
    """
    bus = process.require_bus()
    own = identity.describe(function) or Identity()
    if removed is None:
        for part in key_by.expand([function]):
            if await bus.committed(part.name):
                return ""
    sources = {
        (declaration_check.get_group(function.name, item), item.topic)
        for item in stored_declarations.list_inputs(function)
    }
    partitions = {
        partition for _, topic in sources for partition in await declaration_check.list_partitions(bus, topic)
    }
    if function.tables and not sources:  # its state comes from its schedule
        partitions.update(await declaration_check.list_partitions(bus, TICKS.name))
    ranges = await bus.written_offsets(sorted(partitions)) if partitions else {}
    if not any(offsets.end for offsets in ranges.values()):
        return ""

    if removed is None:
        declared = _list_declared_names(process, function)
        readers = await (await process.resources.get(_Readers)).read(lambda name: _get_owner(name) not in declared)
    else:
        readers = {part: await _read_group(bus, part) for name in removed for part in (name, name + key_by.SUFFIX)}
    for group, (passed, stored) in readers.items():
        old_name = _get_owner(group).removesuffix(_ROUTER_SUFFIX if hasattr(function, "workflow") else "")
        # An inbox must not repeat a write, so a group without an identity may be its former name.
        is_own = function.has_inbox if stored is None else identity.is_same_application(own, stored, old_name)
        topics = sorted({partition.topic for partition in partitions.intersection(passed)})
        if not topics or not (is_own or removed is not None):
            continue
        count = 0
        for own_group, topic in sources:
            starts = await declaration_check.find_starts(bus, own_group, topic, function.start)
            count += sum(max(0, passed.get(partition, 0) - start) for partition, start in starts.items())
        # A `start=` that the old function had too says nothing about this change.
        had_start = bool(stored and stored.start)
        has_new_start = own.start not in ("", stored and stored.start)
        if has_new_start and not (count and removed is not None):
            continue
        effect = (
            f"repeat {declaration_check.format_count(count)}"
            if count
            else "lack the offsets and any state from the events"
        )
        if removed is not None:
            cure = f"keep {old_name} in this release, and remove it in the next"
            cure += "" if had_start else '; or set start="latest" to skip existing events'
        elif had_start:
            cure = f"let it begin as its start= says: {declaration_check.format_rewind(process, function)}"
        else:
            cure = (
                'set start="earliest" to handle all existing events, or start="latest" to skip all, also unhandled ones'
            )
        subject = "a new one with empty tables" if function.tables else "a new one"
        return (
            f"it would {effect} of {', '.join(topics)} that {old_name} has handled, which the application no longer "
            f'declares. If it is the same function, keep name="{old_name}". If it is {subject}, {cure}'
        )
    return ""


def _list_declared_names(process: Process, function: AnyFunction) -> set[str]:
    """A process can run a part of its application."""
    names = set(process.topology.functions)
    if membership := identity.memberships.get(function):
        names.update(membership.function_names)
    elif module := sys.modules.get(identity.get_module_name(function)):
        names.update(other.name for other in catalog.find_functions(module))
    return names


def _get_owner(group: str) -> str:
    return group.removesuffix(key_by.SUFFIX)


def _get_declared_name(function: AnyFunction) -> str:
    return function.workflow.name if hasattr(function, "workflow") else function.name
