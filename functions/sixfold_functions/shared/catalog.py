"""Catalogs: typed entries by kind and key, stored as JSON in a compacted topic and held in memory by each reader.

A service defines an event type for the topic, a `Kind` for each struct that it stores, and a subclass of `Entries`::

    ALARMS = Kind("alarm", Alarm)

    class Catalog(Entries):
        kinds = (ALARMS,)

    STORE = Store(DeployCatalogChanged, Catalog)

    await STORE.write(process, ALARMS.put("freeze", Alarm(...)), ALARMS.delete("errors"))
    alarm = (await STORE.read(process))[ALARMS].get("freeze")
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple, Protocol

import msgspec

from sixfold.bus import Cleanup, TopicSpec
from sixfold.bus.own_events import UnknownSymbolError
from sixfold.files.lock import FileLock
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event, Tombstone


class Change(NamedTuple):
    """A change of one entry. Create it with `Kind.put` or `Kind.delete`."""

    kind: str
    key: str
    entry: msgspec.Struct | None
    """The new entry; None deletes it."""


@dataclass(frozen=True)
class Kind[T: msgspec.Struct]:
    """A kind of entry: its name in the topic's keys, and the struct that it is stored as.

    The struct should be frozen, because all readers in a process share one instance.
    """

    name: str
    struct: type[T]

    def put(self, key: str, entry: T) -> Change:
        """Returns the change that adds or replaces an entry."""
        return Change(self.name, key, entry)

    def delete(self, key: str) -> Change:
        """Returns the change that deletes an entry."""
        return Change(self.name, key, None)


class Entries:
    """The entries of a catalog, held in memory. `entries[kind]` maps keys to the entries of that kind."""

    kinds: ClassVar[tuple[Kind[Any], ...]] = ()
    """The kinds that the catalog stores."""

    def __init__(self) -> None:
        self._structs = {kind.name: kind.struct for kind in self.kinds}
        self._entries: dict[str, dict[str, Any]] = defaultdict(dict)

    def __getitem__[T: msgspec.Struct](self, kind: Kind[T]) -> Mapping[str, T]:
        return self._entries[kind.name]

    def get_previous(self, change: Change) -> msgspec.Struct | None:
        """Returns the entry that `change` would replace or delete; None if there is none."""
        return self._entries[change.kind].get(change.key)

    def apply(self, event: Event) -> None:
        """Adds, replaces or deletes the entry that `event` describes. Raises ValueError if it is invalid."""
        path = getattr(event, "entry", "")
        text = getattr(event, "document", "")
        kind, _, key = path.partition("/")
        if kind not in self._structs:
            if text:
                raise UnknownSymbolError(f"the entry {path} has an unknown kind")
            return  # another event type, or a deletion
        try:
            entry = msgspec.json.decode(text, type=self._structs[kind]) if text else None
        except msgspec.DecodeError as error:
            raise ValueError(f"the entry {path} is invalid: {error}") from error
        self.index(kind, key, self._entries[kind].get(key), entry)
        self._entries[kind].pop(key, None)
        if entry is not None:
            self._entries[kind][key] = entry

    def delete(self, path: str) -> None:
        """Deletes the entry `<kind>/<key>`, which the garbage collection has removed from the topic."""
        kind, _, key = path.partition("/")
        self.index(kind, key, self._entries[kind].pop(key, None), None)

    def is_applied(self, change: Change) -> bool:
        """Returns whether the entries already are as `change` would leave them."""
        kind, key, entry = change
        return bool(self._entries[kind].get(key) == entry)

    def index(self, kind: str, key: str, before: Any, after: Any) -> None:
        """A hook that runs before an entry changes. A subclass overrides it to update its own indexes.

        `before` is None for a new entry, and `after` for a deleted one. Use `isinstance` to tell the kinds apart.
        """


class Writer(Protocol):
    """How a process excludes other writers of a catalog, and stores its changes. Get it with `open_writer`."""

    def lock(self, topic: str) -> contextlib.AbstractAsyncContextManager[object]:
        """Excludes other changes of the catalog in `topic` during the block."""

    async def publish(self, topic: str, events: Sequence[Event | Tombstone]) -> None:
        """Returns when `events` are durable and readable. Raises BusError."""


class DirectoryWriter:
    """The `Writer` of the processes that share a data directory."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._locks: dict[str, FileLock] = {}

    def lock(self, topic: str) -> contextlib.AbstractAsyncContextManager[object]:
        if topic not in self._locks:
            self._locks[topic] = FileLock(self._process.data_dir / f"{topic}.lock")
        return self._locks[topic].hold(self._process.clock)

    async def publish(self, topic: str, events: Sequence[Event | Tombstone]) -> None:
        await create_publisher(self._process, topic).publish(*events)


def open_writer(process: Process) -> Writer:
    """The resource for the catalogs of a process. One without a lasting data directory provides another `Writer`."""
    return DirectoryWriter(process)


def create_publisher(process: Process, topic: str) -> Publisher:
    """Returns the publisher for the catalog in `topic`."""
    return Publisher(process.require_bus(), source="/" + topic.replace(".", "/"), clock=process.clock)


class Store[D: Entries]:
    """Reads and writes a catalog: typed entries by kind and key, stored in a compacted topic.

    The topic's event class must have the text fields `entry` (the record key), `document` and `previous`.
    """

    def __init__(self, event: type[Event], entries: Callable[[], D]) -> None:
        self._event = event
        self._create_entries = entries
        # One partition, so that all readers see the changes in the same order.
        self.topic = TopicSpec(name=event.__event__.topic, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)

    async def _create_topic(self, process: Process) -> None:
        process.registry.add(self._event)  # a command may have loaded only its own types
        bus = process.require_bus()
        if self.topic.name not in await bus.topics([self.topic.name]):
            await bus.create_topics([self.topic])

    async def read(self, process: Process, *, age_s_max: float = 0.0) -> D:
        """Returns the catalog's entries. The data is at most `age_s_max` seconds old. Raises BusError."""
        await process.resources.get(self._create_topic)  # once per process
        return await process.view(self.topic.name, self._create_entries, age_s_max=age_s_max)

    @contextlib.asynccontextmanager
    async def lock(self, process: Process) -> AsyncIterator[D]:
        """Locks the catalog during the `async with` block, and yields its current entries.

        Use it to read and then change entries without overwriting another change. The lock is shared by all processes
        with the same data directory. Do not nest these blocks.
        """
        writer = await process.resources.get(open_writer)
        async with writer.lock(self.topic.name):
            yield await self.read(process)

    async def write(self, process: Process, *changes: Change) -> None:
        """Publishes `changes`, and waits until they are durable and visible to `read`. Raises BusError."""
        if not changes:
            return
        entries = await self.read(process)
        events = [self.to_event(change, entries.get_previous(change)) for change in changes]
        writer = await process.resources.get(open_writer)
        await writer.publish(self.topic.name, events)
        await self.read(process)

    async def purge(self, process: Process, *deletions: Change) -> None:
        """Lets compaction remove the records of deleted entries whose keys are never used again. Raises BusError."""
        if deletions:
            tombstones = [Tombstone(self._event, f"{change.kind}/{change.key}") for change in deletions]
            writer = await process.resources.get(open_writer)
            await writer.publish(self.topic.name, tombstones)

    def to_event(self, change: Change, previous: msgspec.Struct | None = None) -> Event:
        """Returns the event that stores `change`, without publishing it.

        `previous` is the entry before the change.
        """
        kind, key, entry = change
        fields = {"entry": f"{kind}/{key}", "document": _encode(entry), "previous": _encode(previous)}
        return self._event(**fields)


def _encode(entry: msgspec.Struct | None) -> str:
    return "" if entry is None else msgspec.json.encode(entry).decode()
