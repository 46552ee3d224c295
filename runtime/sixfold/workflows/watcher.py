"""`StatusWatcher`: wakes the callers that wait for runs. All of them share one reader of the topic `NAME.status`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import weakref
from collections.abc import Iterable
from typing import cast

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import LATEST, Bus, BusError, Record
from sixfold.concurrency.tasks import shield
from sixfold.workflows.inbox import STATUS_SUFFIX, StatusChanged, get_status_class
from sixfold_events import DecodeError
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry


class Subscription:
    """What the topic has reported about a run since the subscription began."""

    def __init__(self, siblings: weakref.WeakKeyDictionary[Subscription, None]) -> None:
        self.siblings = siblings
        """All subscriptions of the run. The watcher forgets the run with the last one."""
        self.request_id = ""
        """The request whose reply is awaited, if any."""
        self.reply: bytes | None = None
        self.report: StatusChanged | None = None
        """The latest change of the status."""
        self.correlation_id = ""
        """That of `report`."""
        self.changed = asyncio.Event()
        """Set at a change, at the reply, and when reading ends."""

    async def wait(self, within_s: float) -> None:
        """Waits for `changed`, or until the time is over."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self.changed.wait()


class StatusWatcher:
    """Reads the status changes and replies of one workflow, from `start` until `close`."""

    def __init__(self, bus: Bus, workflow: str) -> None:
        self._bus = bus
        self._topic = workflow + STATUS_SUFFIX
        self._registry = TypeRegistry([get_status_class(workflow)])
        self._subscriptions = weakref.WeakValueDictionary[bytes | None, weakref.WeakKeyDictionary[Subscription, None]]()
        self._task: asyncio.Task[None] | None = None
        self._started: asyncio.Future[BusError | None] | None = None
        self._is_closed = False

    @property
    def is_reading(self) -> bool:
        return self._started is not None and self._started.done()

    def subscribe(self, run_id: str) -> Subscription:
        """Returns a subscription that lasts while it is referenced. It gets nothing unless the watcher is reading."""
        subscription = Subscription(self._subscriptions.setdefault(run_id.encode(), weakref.WeakKeyDictionary()))
        subscription.siblings[subscription] = None
        return subscription

    async def start(self) -> None:
        """Returns when the watcher is reading. Raises BusError."""
        if self._is_closed:
            raise errors.UsageError("the client is closed; wait for a run inside the client's `async with` block")
        if self._started is None:
            self._started = asyncio.get_running_loop().create_future()
            self._task = asyncio.create_task(self._read(self._started), name=self._topic)
        if (error := await shield(self._started)) is not None:
            raise error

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
                        if subscriptions := self._subscriptions.get(record.key):
                            self._notify(subscriptions, record)
        except BusError as error:
            failure = error
        finally:
            self._started = None
            if not started.done():
                started.set_result(failure)
            for subscription in itertools.chain.from_iterable(self._subscriptions.values()):
                subscription.changed.set()

    def _notify(self, subscriptions: Iterable[Subscription], record: Record) -> None:
        report = None
        with contextlib.suppress(DecodeError):  # the callers then read the table
            report = cast("StatusChanged", self._registry.decode(record.value, record.headers))
        for subscription in subscriptions:
            if report is None or not report.request_id:
                subscription.report = report
                subscription.correlation_id = cloudevents.parse_attributes(record.headers).correlation_id
                subscription.changed.set()
            elif report.request_id == subscription.request_id:
                subscription.reply = report.data
                subscription.changed.set()
