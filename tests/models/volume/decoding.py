"""Events of a simulated world, encoded and decoded once: six copies, two replicas and the checks all read the same bytes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from sixfold_events.classes.event import Event
from sixfold_events.records.cloudevents import Header
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types import volume as events
from sixfold_functions.volume.protocol import redo_codec
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.writer.redo_sender import EncodedBatch, RedoSender

CLASSES = [
    value for value in vars(events).values() if isinstance(value, type) and issubclass(value, Event) and value != Event
]
REMEMBERED_MAX = 50_000
"""Events; a life has about that many."""
REAL_EVERY = 31
"""One life in so many (a prime, so that it is of each kind in turn) encodes whatever is sent, and decodes whatever is read, each time."""


class RememberingRegistry(TypeRegistry):
    """Gives the event that the same bytes decoded to before. Events are frozen, so nobody sees a difference."""

    def __init__(self, classes: Iterable[type[Event]]) -> None:
        super().__init__(classes)
        self._cache: dict[bytes, Event] = {}
        self.sent: dict[int, tuple[Event, EncodedBatch]] = {}
        """The batch that was last sent with each first LSN, and its bytes."""

    def decode_as(
        self, cls: type[Event], value: bytes | None, headers: Iterable[tuple[str, bytes | None]] = (), topic: str = ""
    ) -> Event:
        cached = self._cache.get(value) if value is not None else None
        if type(cached) is cls:
            return cached
        event = super().decode_as(cls, value, headers, topic)
        if value is not None:
            self.remember(value, event)
        return event

    def remember(self, value: bytes, event: Event) -> None:
        """These bytes are that event."""
        if len(self._cache) >= REMEMBERED_MAX:
            self._cache.clear()
        self._cache[value] = event


REAL = TypeRegistry(CLASSES)
REMEMBERING = RememberingRegistry(CLASSES)


class RememberingSender(RedoSender):
    """Sends the bytes that the same batch was encoded to before: most are sent to one node after the other."""

    _headers: Sequence[Header] = ()

    def _encode(self, event: Event) -> EncodedBatch:
        if not isinstance(event, events.VolumeRedoBatch):
            return super()._encode(event)
        cached = REMEMBERING.sent.get(event.first_lsn)
        if cached is None or cached[0] != event:
            self._headers = self._headers or super()._encode(event).headers  # of ids and times nothing depends here
            cached = REMEMBERING.sent[event.first_lsn] = event, EncodedBatch(redo_codec.encode(event), self._headers)
            REMEMBERING.remember(cached[1].value, event)
        return cached[1]


def remember(node: StorageNode, registry: TypeRegistry) -> None:
    """Have a node take whole batches where they are remembered, in place of reading what it needs of each one's bytes."""
    if registry is REMEMBERING:
        node.decode_header = lambda value: None


def registry_for_seed(seed: int) -> TypeRegistry:
    """What the life of a seed decodes with."""
    return REAL if seed % REAL_EVERY == REAL_EVERY - 1 else REMEMBERING
