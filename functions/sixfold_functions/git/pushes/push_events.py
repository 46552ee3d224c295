"""Publishes a `git.pushed` event for each ref update: once per update, in order for each ref.

After a push, only its refs are checked; at the start of the gateway, all refs. `sixfold/published.json` in the
repository records what was published. A crash loses no event: the reflog still has the update, and a repeated event has
the same id (`reflog.py`).
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path

import msgspec
import structlog

from sixfold import publisher
from sixfold.bus.base import Bus, NewRecord
from sixfold.files.lock import FileLock
from sixfold.files.state_file import DamagedFileError, StateFile
from sixfold.machine import clock as clocks
from sixfold_events.types.git import GitPushed
from sixfold_events.unique_ids import RepositoryId
from sixfold_functions.git.pushes import bulk_push, lost_pushes
from sixfold_functions.git.storage import reflog
from sixfold_functions.git.storage.repositories import (
    PUBLISHED_FILE,
    GitRepositories,
    damaged_ref_error,
    is_ref_name,
    read_refs,
    require_deleted,
)

LOOKBACK_BYTES = 8192
"""How far to read back in a reflog to find the last published line.

A line has about 150 bytes, or up to 4 KiB with push options.
"""
log = structlog.get_logger()

OnDurable = Callable[[Sequence[str]], Awaitable[None]]
"""Is called when the events of a push are stored, with the refs that start nothing (`bulk_push.py`)."""


class Deletion(msgspec.Struct, frozen=True):
    """Records who is about to delete a ref. This cannot be in the reflog, which git deletes together with the ref."""

    old: str
    pusher: str
    options: tuple[str, ...]


class PublishedState(msgspec.Struct):
    """Records which ref updates of a repository are published as events. It is stored in `published.json`."""

    refs: dict[str, reflog.PublishedPosition] = {}
    deletions: dict[str, Deletion] = {}


PUBLISHED = StateFile(f"git/*.git/{PUBLISHED_FILE}", PublishedState, on_damage="recreate")
"""It is re-created from the reflogs. Only the last update of each ref is published again, so no old commit is built."""


class PushEventPublisher:
    """Publishes ref updates. Several tasks and processes can use it at the same time."""

    def __init__(self, repositories: GitRepositories, bus: Bus, clock: clocks.Clock) -> None:
        self._repositories = repositories
        self._bus = bus
        self._clock = clock
        self._locks: dict[str, FileLock] = {}

    async def sweep(self) -> int:
        """Publishes all missed events of all repositories. Returns their number."""
        return sum([await self.publish(name) for name in self._repositories.names()])

    async def publish(
        self, name: str, refs: Collection[str] | None = None, *, on_durable: OnDurable | None = None
    ) -> int:
        """Publishes the unpublished updates of `refs` (None: all refs). Returns their number.

        Calls the callback `on_durable` as soon as the events are stored, before the remaining work. Raises BusError if
        the bus rejects the events; the updates then stay unpublished.
        """
        path = self._repositories.path(name)
        async with self.lock(path).hold(self._clock):
            published, updates = await asyncio.to_thread(self.find_unpublished, name, refs)
            bulk_refs = await self._send(name, updates)
            await lost_pushes.forget_repeated(self._repositories, name, updates)
            if on_durable is not None:
                await on_durable(bulk_refs)
            if updates:
                await asyncio.to_thread(_store, path, published)
                log.info("events published", action="git.published", repository=name, events=len(updates))
            return len(updates)

    async def prepare_deletion(
        self, name: str, refs: Collection[str], deleter: str, options: Sequence[str] = ()
    ) -> None:
        """Prepares the deletion of `refs` from the repository `name`. Raises BusError.

        Publishes the unpublished updates of these refs as events, and stores that the user `deleter` deletes the refs.
        """
        path = self._repositories.path(name)
        async with self.lock(path).hold(self._clock):
            published, updates = await asyncio.to_thread(self.find_unpublished, name, refs)
            await self._send(name, updates)
            for ref in refs:
                if (old := published.refs.get(ref, reflog.PublishedPosition()).commit) != reflog.NO_COMMIT:
                    published.deletions[ref] = Deletion(old, deleter, tuple(options))
            await asyncio.to_thread(_store, path, published)

    def lock(self, path: Path) -> FileLock:
        """Returns the lock for the file `published.json` of the repository at `path`."""
        return self._locks.setdefault(path.name, FileLock(path / "sixfold" / "lock"))

    async def _send(self, name: str, updates: Sequence[reflog.RefUpdate]) -> list[str]:
        """Publishes the events of `updates`. Returns the refs that start nothing."""
        if not updates:
            return []
        if any(update.old == reflog.NO_COMMIT for update in updates):
            await self._repositories.adopt_default_branch(name)  # before the events, whose consumers may ask for it
        repository_id = self._repositories.get_id(name)
        batch = self._repositories.settings.publish_batch
        default_ref = bulk_push.HEADS + self._repositories.read_default_branch(name)
        bulk = bulk_push.find_bulk_updates(updates, default_ref)
        bulk_refs = {update.ref for update in bulk}
        others = [update for update in updates if update.ref not in bulk_refs]
        ordered = [update for update in updates if update.ref in bulk_refs]
        ordered += await bulk_push.sort_oldest_first(self._repositories, name, others, default_ref)
        for start in range(0, len(ordered), batch):
            await self._bus.publish(
                [
                    self._build_record(name, repository_id, update, is_bulk=update in bulk)
                    for update in ordered[start : start + batch]
                ]
            )
        return list(bulk_refs)

    def find_unpublished(
        self, name: str, refs: Collection[str] | None
    ) -> tuple[PublishedState, list[reflog.RefUpdate]]:
        """Returns the state to store after the unpublished updates of `refs` are published, and these updates."""
        path = self._repositories.path(name)
        stored = PUBLISHED.read(path / PUBLISHED_FILE)
        is_damaged = stored is None and (path / PUBLISHED_FILE).exists()
        published = stored or PublishedState()
        now_ms = clocks.now_ms(self._clock)
        if refs is None or is_damaged:
            refs = {*self._repositories.list_ref_names(name), *published.refs}
        refs = {*refs, *published.deletions}  # a failed attempt may have deleted refs without publishing that
        names = sorted(ref for ref in refs if is_ref_name(ref) and not ref.startswith(reflog.SERVER_REFS))
        all_updates: list[reflog.RefUpdate] = []
        for ref in names:
            position = published.refs.get(ref, reflog.PublishedPosition())
            try:
                current = _read_checked_ref(path, ref, position, is_being_deleted=ref in published.deletions)
            except DamagedFileError as error:  # the other refs continue
                log.error("a ref is damaged", action="git.ref.damaged", repository=name, error=str(error))
                continue
            log_id, before, lines = _read_log(path / "logs" / ref, position)
            updates, after = reflog.find_unpublished_updates(ref, position, current, before, lines, now_ms)
            if updates:
                deletion = published.deletions.pop(ref, None)
                all_updates += [_with_deleter(update, deletion) for update in (updates[-1:] if is_damaged else updates)]
                published.refs[ref] = msgspec.structs.replace(after, log_id=log_id)
        return published, all_updates

    def _build_record(
        self, name: str, repository_id: RepositoryId, update: reflog.RefUpdate, *, is_bulk: bool
    ) -> NewRecord:
        event = GitPushed(
            repository=name,
            repository_id=repository_id,
            ref=update.ref,
            old=update.old,
            new=update.new,
            pusher=update.pusher,
            pusher_id=update.pusher_id,
            pushed_at_ms=update.at_ms,
            options=list(update.options),
            is_bulk=is_bulk,
            number=update.index + 1,
        )
        identifier = reflog.derive_event_id(repository_id, update)
        return publisher.create_record(event, source=f"/git/{name}", clock=self._clock, event_id=identifier)


def _read_checked_ref(path: Path, ref: str, position: reflog.PublishedPosition, *, is_being_deleted: bool) -> str:
    """Returns the value of a ref; NO_COMMIT if it does not exist. Raises DamagedFileError."""
    current = read_refs(path, [ref]).get(ref, reflog.NO_COMMIT)
    if current == position.commit:
        return current
    if current == reflog.NO_COMMIT and not is_being_deleted:
        require_deleted(path, ref)
    elif current != reflog.NO_COMMIT and _is_similar(current, position.commit):
        raise damaged_ref_error(path, ref, f"expected {position.commit}, found {current}")
    return current


def _is_similar(oid: str, other: str) -> bool:
    """Whether two ids differ in only one digit, as after a flipped bit. Nobody can create two such objects."""
    return sum(digit != other_digit for digit, other_digit in zip(oid, other, strict=True)) == 1


def _with_deleter(update: reflog.RefUpdate, deletion: Deletion | None) -> reflog.RefUpdate:
    if deletion is None or (update.old, update.new) != (deletion.old, reflog.NO_COMMIT):
        return update
    return msgspec.structs.replace(update, pusher=deletion.pusher, options=deletion.options)


def _read_log(path: Path, position: reflog.PublishedPosition) -> tuple[int, str | None, list[reflog.ReflogLine]]:
    """Reads the lines of a reflog that are not yet published as events. `position` says how far it was published.

    Returns the reflog's `log_id`, the ref's last published commit, and the new lines. The commit is None if the reflog
    is missing or replaced.
    """
    start = max(0, position.log_bytes - LOOKBACK_BYTES)
    try:
        with path.open("rb") as file:
            log_id = zlib.crc32(file.readline())
            file.seek(start)
            data = file.read()
    except FileNotFoundError, IsADirectoryError, NotADirectoryError:
        return 0, None, []
    if position.log_bytes == 0:
        return log_id, position.commit if position.commit == reflog.NO_COMMIT else None, reflog.parse_log(data)
    if start:
        first = data.find(b"\n") + 1
        start = start + first
        data = data[first:]
    lines = reflog.parse_log(data, start)
    before = next((line.new for line in lines if line.end == position.log_bytes and line.new == position.commit), None)
    if before is not None:
        return log_id, before, [line for line in lines if line.end > position.log_bytes]
    lines = reflog.parse_log(path.read_bytes())
    if log_id != position.log_id:
        return log_id, None, lines
    # The same reflog lacks published lines, after a power failure or a restore. Git does not sync reflogs.
    first = max((index for index, line in enumerate(lines) if line.old == position.commit), default=len(lines))
    return log_id, position.commit, lines[first:]


def _store(path: Path, published: PublishedState) -> None:
    PUBLISHED.write(path / PUBLISHED_FILE, published)
