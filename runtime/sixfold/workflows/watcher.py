"""`StatusWatcher`: wakes the callers that wait for runs. All of them share one reader of the topic `NAME.status`."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import LATEST, Bus, BusError, Record
from sixfold.workflows.inbox import STATUS_SUFFIX


class Subscription:
    """The latest status change of a run since `StatusWatcher.subscribe`."""

    def __init__(self) -> None:
        self.record: Record | None = None
        self.changed = asyncio.Event()
        """Set at the first change, and when reading ends."""


class StatusWatcher:
    """Reads the status changes of one workflow, from the first `watch` until `close`."""

    def __init__(self, bus: Bus, workflow: str) -> None:
        self._bus = bus
        self._topic = workflow + STATUS_SUFFIX
        self._events: dict[bytes | None, set[asyncio.Event]] = {}
        self._subscriptions = weakref.WeakValueDictionary[bytes | None, Subscription]()
        self._task: asyncio.Task[None] | None = None
        self._started: asyncio.Future[BusError | None] | None = None
        self._is_closed = False

    def subscribe(self, run_id: str) -> Subscription | None:
        """Returns a subscription that lasts while it is referenced, or None if the watcher is not reading."""
        if self._started is None or not self._started.done():
            return None
        return self._subscriptions.setdefault(run_id.encode(), Subscription())

    @contextlib.asynccontextmanager
    async def watch(self, run_id: str) -> AsyncIterator[asyncio.Event]:
        """Yields an event that is set when the run ends or becomes stuck. Raises BusError.

        It is also set when reading ends. So watch again, and then read the run, after each wait.
        """
        if self._is_closed:
            raise errors.UsageError("the client is closed; wait for a run inside the client's `async with` block")
        key = run_id.encode()
        event = asyncio.Event()
        self._events.setdefault(key, set()).add(event)
        try:
            if self._started is None:
                self._started = asyncio.get_running_loop().create_future()
                self._task = asyncio.create_task(self._read(self._started), name=self._topic)
            if (error := await asyncio.shield(self._started)) is not None:
                raise error
            yield event
        finally:
            self._events[key].remove(event)
            if not self._events[key]:
                del self._events[key]

    async def close(self) -> None:
        """Stops reading, and wakes all callers."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _read(self, started: asyncio.Future[BusError | None]) -> None:
        failure = None
        try:
            partitions = await reader.list_partitions(self._bus, self._topic)
            async with self._bus.assign(partitions, start=LATEST) as consumer:
                started.set_result(None)
                async for records in reader.follow(consumer):
                    for record in records:
                        for event in self._events.get(record.key, ()):
                            event.set()
                        if (subscription := self._subscriptions.get(record.key)) is not None:
                            subscription.record = record
                            subscription.changed.set()
        except BusError as error:
            failure = error
        finally:
            self._started = None
            if not started.done():
                started.set_result(failure)
            for subscription in self._subscriptions.values():
                subscription.changed.set()
            for events in self._events.values():
                for event in events:
                    event.set()
