"""Background maintenance of repositories: publishes missed `git.pushed` events and repacks.

A push publishes its own events. If the bus is unavailable, the push is interrupted or the gateway crashes, events can
be missing. At its start, maintenance checks every repository; later, only those that a push has marked. An error in one
repository does not block the others. Repacking is a separate task, so that events do not wait for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import structlog

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.git import client
from sixfold_functions.git.pushes.push_events import OnDurable, PushEventPublisher
from sixfold_functions.git.storage import packing

RETRY_DELAY_S = 1.0
"""Delay between attempts to publish missed events."""
log = structlog.get_logger()


class RepositoryMaintenance:
    """Packs git repositories, and publishes the push events that were missed earlier. Each gateway process runs one."""

    def __init__(
        self, repositories: client.GitRepositories, event_publisher: PushEventPublisher, clock: clocks.Clock
    ) -> None:
        self._repositories = repositories
        self.event_publisher = event_publisher
        self._clock = clock
        self._unpublished: set[str] = set()
        self._has_unpublished = asyncio.Event()
        self._unpacked: set[str] = set()
        self._has_unpacked = asyncio.Event()

    async def publish(self, name: str, refs: Collection[str], on_durable: OnDurable | None = None) -> bool:
        """Publishes the events of a push to the repository `name`. Returns False if that failed.

        After a failure or a cancellation, the method `run` publishes the events later. Each attempt calls the callback
        `on_durable` as soon as the events are stored in their topic.
        """
        attempts = self._repositories.settings.publish_attempts_max
        try:
            for attempt in range(1, attempts + 1):
                if await self._try_publish(name, refs, on_durable, attempt):
                    self._schedule_repack(name)
                    return True
        except asyncio.CancelledError:
            self.schedule_catch_up(name)
            raise
        self.schedule_catch_up(name)
        return False

    def schedule_catch_up(self, name: str) -> None:
        """Schedules a check of the repository `name`, which may have ref updates that are not published yet."""
        self._unpublished.add(name)
        self._has_unpublished.set()

    def _schedule_repack(self, name: str) -> None:
        self._unpacked.add(name)
        self._has_unpacked.set()

    async def run(self) -> None:
        """Publishes missed `git.pushed` events and repacks repositories, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publish_missed(), name="git.sweep.publish")
            tasks.create_task(self._repack_changed(), name="git.sweep.pack")

    async def _try_publish(self, name: str, refs: Collection[str], on_durable: OnDurable | None, attempt: int) -> bool:
        try:
            await self.event_publisher.publish(name, refs, on_durable=on_durable)
        except Exception as error:  # catch everything, because the refs are already updated
            log.warning(
                "events of a push not published; will retry",
                action="git.late",
                repository=name,
                attempt=attempt,
                error=str(error),
            )
            return False
        return True

    async def _publish_missed(self) -> None:
        while not await self._scan_repositories():
            await self._clock.sleep(RETRY_DELAY_S)
        while True:
            self._has_unpublished.clear()
            for name in sorted(self._unpublished):
                await self._catch_up(name)
            if self._unpublished:
                await self._clock.sleep(RETRY_DELAY_S)
            else:
                await self._has_unpublished.wait()

    async def _repack_changed(self) -> None:
        while True:
            self._has_unpacked.clear()
            while self._unpacked:
                name = self._unpacked.pop()
                try:
                    path = self._repositories.path(name)
                    await packing.repack_if_needed(path, self._repositories.settings, self._repositories.clock_guard)
                except client.RepositoryNotFoundError:
                    pass  # the repository was deleted after the push
                except Exception as error:  # retried after the next push
                    log.warning("repository not packed", action="git.packed", repository=name, error=str(error))
            await self._has_unpacked.wait()

    async def _scan_repositories(self) -> bool:
        try:
            await asyncio.to_thread(self._repositories.remove_deleted)
            self._unpublished.update(await asyncio.to_thread(self._repositories.names))
        except OSError as error:
            log.warning("cannot list the repositories; will retry", action="git.late", error=str(error))
            return False
        return True

    async def _catch_up(self, name: str) -> None:
        self._unpublished.discard(name)  # before publishing, because a push may mark it again in the meantime
        try:
            async with self._repositories.lock_for_writing(name):
                await self.event_publisher.publish(name)
            self._schedule_repack(name)
        except client.RepositoryNotFoundError:
            await self._scan_repositories()  # it may have another name now
        except Exception as error:  # a damaged repository must not block the events of others
            log.warning("missed events not published; will retry", action="git.late", repository=name, error=str(error))
            self._unpublished.add(name)


def open_maintenance(process: Process) -> RepositoryMaintenance:
    """Creates a `RepositoryMaintenance` for this process, without starting it.

    A gateway process does not need this function: it uses the `RepositoryMaintenance` that it already runs.
    """
    repositories = client.open_repositories(process)
    event_publisher = PushEventPublisher(repositories, process.require_bus(), process.clock)
    return RepositoryMaintenance(repositories, event_publisher, process.clock)
