"""Catalogs: JSON documents by kind and key, stored in a compacted topic and held in memory by each reader.

A service that needs a catalog defines an event type for the topic, and adds lookup methods in a subclass of
`Documents`.
"""

from __future__ import annotations

import contextlib
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Generic, TypeVar

from sixfold.bus import Cleanup, TopicSpec
from sixfold.bus.reader import TopicView
from sixfold.files.lock import FileLock
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event

Document = dict[str, Any]
Change = tuple[str, str, Document | None]
"""Kind, key and new document of an entry. None deletes it."""


class Documents:
    """The JSON documents of a catalog by kind and key, held in memory.

    Do not modify a document. Store a changed copy with `Store.write`.
    """

    def __init__(self) -> None:
        self._entries: dict[str, dict[str, Document]] = defaultdict(dict)

    def apply(self, event: Event) -> None:
        """Adds, replaces or deletes the document that `event` describes. Raises ValueError if it is invalid."""
        entry, text = getattr(event, "entry", ""), getattr(event, "document", "")
        if not entry:
            return
        kind, _, key = entry.partition("/")
        document = json.loads(text) if text else None
        try:
            self.index(kind, key, self._entries[kind].get(key), document)
        except (KeyError, TypeError) as error:
            raise ValueError(f"the document of {entry} lacks {error}") from error
        self._entries[kind].pop(key, None)
        if document:
            self._entries[kind][key] = document

    def index(self, kind: str, key: str, before: Document | None, after: Document | None) -> None:
        """A hook that runs before a document changes. A subclass overrides it to update its own indexes."""

    def all(self, kind: str) -> Mapping[str, Document]:
        """Returns the documents of a kind, by key."""
        return self._entries[kind]


D = TypeVar("D", bound=Documents)


class Store(Generic[D]):
    """Reads and writes a catalog: JSON documents by kind and key, stored in a compacted topic.

    The topic's event class must have the text fields `entry` (the record key), `document` and `previous`.
    """

    def __init__(self, event: type[Event], documents: Callable[[], D]) -> None:
        self._event = event
        self._documents = documents
        # One partition, so that all readers see the changes in the same order.
        self.topic = TopicSpec(name=event.__event__.topic, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)

    async def _open(self, process: Process) -> _OpenCatalog[D]:
        bus, name = process.require_bus(), self.topic.name
        if name not in await bus.topics():
            await bus.create_topics([self.topic])
        documents = self._documents()
        return _OpenCatalog(
            documents, process.topic_view(name, documents.apply), FileLock(process.data_dir / f"{name}.lock")
        )

    async def read(self, process: Process, *, age_s_max: float = 0.0) -> D:
        """Returns the catalog's documents. The data is at most `age_s_max` seconds old. Raises BusError."""
        catalog = await process.resources.get(self._open)
        await catalog.view.catch_up(age_s_max=age_s_max)
        return catalog.documents

    @contextlib.asynccontextmanager
    async def lock(self, process: Process) -> AsyncIterator[D]:
        """Locks the catalog during the `async with` block, and yields its current documents.

        Use it to read and then change documents without overwriting another change. The lock is shared by all processes
        with the same data directory. Do not nest these blocks.
        """
        async with (await process.resources.get(self._open)).lock.hold(process.clock):
            yield await self.read(process)

    async def write(self, process: Process, *changes: Change) -> None:
        """Publishes `changes`, and waits until they are durable and visible to `read`. Raises BusError."""
        if not changes:
            return
        documents = await self.read(process)
        events = [self.to_event((kind, key, new), documents.all(kind).get(key)) for kind, key, new in changes]
        source = "/" + self.topic.name.replace(".", "/")
        await Publisher(process.require_bus(), source=source, clock=process.clock).publish(*events)
        await self.read(process)

    def to_event(self, change: Change, previous: Document | None = None) -> Event:
        """Returns the event that stores `change`, without publishing it.

        `previous` is the document before the change.
        """
        kind, key, document = change
        fields = {"entry": f"{kind}/{key}", "document": _encode(document), "previous": _encode(previous)}
        return self._event(**fields)


class _OpenCatalog(Generic[D]):
    """One process's copy of a catalog: the documents, the topic reader that keeps them current, and the lock."""

    def __init__(self, documents: D, view: TopicView, lock: FileLock) -> None:
        self.documents = documents
        self.view = view
        self.lock = lock

    async def close(self) -> None:
        await self.view.close()


def _encode(document: Document | None) -> str:
    return "" if document is None else json.dumps(document, separators=(",", ":"))
