"""Decides which Git objects are no longer needed, and when they are pruned.

A daily check notes since when each object is unreachable. After the grace period, an object is pruned unless a pull
request, a pipeline or a younger object needs it. The new pack is written while pushes continue. It replaces the old one
only if the repository has not changed meanwhile, and only this step excludes writers and the backup.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple, NoReturn

import structlog

from sixfold import errors
from sixfold.bus.base import TopicPartition
from sixfold.bus.reader import end_offsets
from sixfold.files.state_file import StateFile
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types.pipeline import PipelineStatusChanged
from sixfold_functions.git import catalog, client
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.git.review import pull_requests
from sixfold_functions.git.storage import directory_lock, packing, unreachable_objects
from sixfold_functions.git.storage.object_database import OID
from sixfold_functions.shared.stores import content_store

GRACE_MS = 14 * 24 * 3600 * 1000
"""How long an unreachable object stays; the same as git's default for `gc.pruneExpire`."""
CHECK_INTERVAL_S = 24 * 3600.0
RETRY_DELAY_S = 3600.0
"""Time until the first check after a start, and until the next check of a busy repository."""
_BACKUP_WAIT_S_MAX = 5.0
"""How long pushes may have to wait because the backup reads."""
_UNREACHABLE_FILE = "sixfold/unreachable.json"
UNREACHABLE = StateFile(f"git/*.git/{_UNREACHABLE_FILE}", dict[str, int], on_damage="recreate")
"""Since when each object is unreachable, in Unix milliseconds. If the file is lost, the grace period starts again."""
log = structlog.get_logger()


class _Selection(NamedTuple):
    """The unreachable objects of a repository: those to prune, and the roots of those that stay."""

    garbage: set[str]
    roots: set[str]


class Pruner:
    """Prunes the repositories of a data directory. Several processes can run one at the same time."""

    def __init__(self, process: Process, repositories: client.GitRepositories) -> None:
        self._process = process
        self._repositories = repositories
        self._settings = repositories.settings
        self._event_publisher = PushEventPublisher(repositories, process.require_bus(), process.clock)

    async def run(self) -> NoReturn:
        """Checks each repository once a day, until cancelled. Logs errors."""
        clock = self._process.clock
        due_s: dict[str, float] = {}
        while True:
            await clock.sleep(RETRY_DELAY_S)
            due_s = {name: at_s for name, at_s in due_s.items() if at_s > clock.monotonic()}
            for name in await self._list_names():
                if name not in due_s and await self._try_prune(name):
                    due_s[name] = clock.monotonic() + CHECK_INTERVAL_S

    async def _list_names(self) -> list[str]:
        try:
            return await asyncio.to_thread(self._repositories.names)
        except OSError as error:
            log.warning("cannot list the repositories; will retry", action="git.prune.failed", reason=str(error))
            return []

    async def _try_prune(self, name: str) -> bool:
        """Returns False if the repository was busy."""
        try:
            await self.prune(name)
        except client.RepositoryNotFoundError:
            pass  # it was deleted or renamed
        except client.RepositoryBusyError as error:
            log.info("pruning postponed", action="git.prune.postponed", repository=name, reason=str(error))
            return False
        except Exception as error:  # a damaged repository must not stop the pruning of others
            reason = errors.get_message(error)
            log.warning("repository not pruned; will retry", action="git.prune.failed", repository=name, reason=reason)
        return True

    async def prune(self, name: str) -> int:
        """Deletes the objects whose grace period has ended and that nothing needs. Returns their number.

        Raises RepositoryBusyError if others use the repository, and other errors if it is not certain what is needed.
        """
        path = self._repositories.path(name)
        settings = self._settings
        async with packing.try_lock_objects(path, settings) as is_locked:
            if not is_locked:
                raise _busy_error(name, "a repack or a checkout")
            if not (await self._select(name, path)).garbage:
                return 0
            await packing.repack(path, settings, self._repositories.clock_guard)
            snapshot = await unreachable_objects.take_snapshot(path, settings)
            if len(snapshot.packs) != 1:
                raise _busy_error(name, "a push")
            # Again, because only changes after the snapshot are noticed.
            selection = await self._select(name, path, snapshot)
            if selection.garbage:
                await self._delete(name, path, snapshot, selection)
        return len(selection.garbage)

    async def _select(self, name: str, path: Path, snapshot: unreachable_objects.Snapshot | None = None) -> _Selection:
        unreachable = await unreachable_objects.list_unreachable(path, self._settings)
        async with self._repositories.lock_for_writing(name):
            since_ms = await asyncio.to_thread(
                _record_unreachable, path, unreachable, clocks.now_ms(self._process.clock)
            )
        cutoff_ms = self._process.clock_guard.compute_cutoff_ms(GRACE_MS)
        expired = {oid for oid in unreachable if since_ms[oid] <= cutoff_ms}
        if not expired:
            return _Selection(set(), unreachable)
        needed = await self._list_needed(name, path)
        needed.update(snapshot.refs.values() if snapshot else ())
        roots = (unreachable - expired) | (unreachable & needed)
        return _Selection(expired - await unreachable_objects.list_reachable(path, self._settings, roots), roots)

    async def _list_needed(self, name: str, path: Path) -> set[str]:
        """Returns the ids of the commits that must stay without a ref. They need not be in this repository."""
        needed = await asyncio.to_thread(unreachable_objects.list_logged_tips, path)
        git_catalog = await catalog.STORE.read(self._process)
        for pull in pull_requests.iter_for_repository(git_catalog, self._repositories.get_id(name)):
            needed.update((pull.source_commit, pull.destination_commit))
            needed.update(merge.commit for merge in (pull.merging, pull.merged) if merge)
        return needed | await _list_pipeline_commits(self._process)

    async def _delete(
        self, name: str, path: Path, snapshot: unreachable_objects.Snapshot, selection: _Selection
    ) -> None:
        [old_pack] = snapshot.packs
        # If a crash leaves this directory behind, a repack finds it by its prefix and removes it.
        with tempfile.TemporaryDirectory(prefix="tmp_objdir-prune-", dir=path / "objects") as directory:
            # The refs by their ids too, because one could be deleted now and be back before the comparison below.
            roots = {*selection.roots, *snapshot.refs.values()}
            await unreachable_objects.write_pack(path, self._settings, roots, Path(directory))
            async with self._repositories.lock_for_writing(name, exclusive=True):
                # A cleared reflog could not be published any more.
                has_late_events = await self._event_publisher.publish(name) > 0
                if has_late_events or await unreachable_objects.take_snapshot(path, self._settings) != snapshot:
                    raise _busy_error(name, "a push")
                if not selection.garbage.isdisjoint(await self._list_needed(name, path)):
                    raise _busy_error(name, "a pipeline or a pull request")
                async with self._exclude_backup(name):
                    await unreachable_objects.replace_pack(path, old_pack, Path(directory), selection.garbage)
        await packing.write_commit_graph(path, self._settings)
        log.info("unreachable objects pruned", action="git.pruned", repository=name, objects=len(selection.garbage))

    @contextlib.asynccontextmanager
    async def _exclude_backup(self, name: str) -> AsyncIterator[None]:
        """Takes the lock of `DirectoryObjects.pause_deletion`, which the backup holds while it reads a restore point."""
        objects = content_store.get_store(self._process.data_dir)
        directory = objects.directory
        directory.mkdir(mode=0o700, exist_ok=True)
        timeout_s = min(self._settings.wait_timeout_s, _BACKUP_WAIT_S_MAX)
        async with directory_lock.try_lock(directory, exclusive=True, timeout_s=timeout_s) as is_locked:
            if not is_locked:
                raise _busy_error(name, "the backup")
            yield


def _record_unreachable(repository: Path, unreachable: set[str], now_ms: int) -> dict[str, int]:
    """Stores since when each object is unreachable, and returns that. Forgets those that are reachable again."""
    stored = UNREACHABLE.read(repository / _UNREACHABLE_FILE) or {}
    since_ms = {oid: stored.get(oid, now_ms) for oid in unreachable}
    if since_ms != stored:
        UNREACHABLE.write(repository / _UNREACHABLE_FILE, since_ms)
    return since_ms


class _PipelineCommits:
    """A view of the commit ids in the states of pipelines and of their retained executions.

    It takes every id in a state, so it depends on no field of the pipelines' model.
    """

    def __init__(self) -> None:
        self.ids_by_entry: dict[str, set[str]] = {}

    def apply(self, event: Event) -> None:
        if isinstance(event, PipelineStatusChanged):
            self.ids_by_entry[event.entry] = set(OID.findall(event.document))

    def delete(self, entry: str) -> None:
        self.ids_by_entry.pop(entry, None)


async def _list_pipeline_commits(process: Process) -> set[str]:
    """Returns the commits that an execution may still check out, for example in a retry or a rollback."""
    bus = process.require_bus()
    topic = PipelineStatusChanged.__event__.topic
    partition_count = (await bus.count_partitions([topic])).get(topic, 0)
    partitions = [TopicPartition(topic, index) for index in range(partition_count)]
    if not partitions or not any((await end_offsets(bus, partitions)).values()):
        return set()  # there has never been a pipeline
    view = await process.read_complete_view(topic, _PipelineCommits)
    return set().union(*view.ids_by_entry.values())


def _busy_error(name: str, user: str) -> client.RepositoryBusyError:
    return client.RepositoryBusyError(f"{user} has used repository '{name}' meanwhile; try again later")
