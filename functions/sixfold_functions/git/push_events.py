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

from sixfold import clock as clocks
from sixfold import publisher
from sixfold.bus.base import Bus, NewRecord
from sixfold.files import private_files
from sixfold.files.lock import FileLock
from sixfold_events.types.git import GitPushed
from sixfold_functions.git import reflog
from sixfold_functions.git.storage.repositories import GitRepositories, is_ref_name, read_refs

LOOK_BACK_BYTES = 8192
"""How far to read back in a reflog to find the last published line.

A line has about 150 bytes, or up to 4 KiB with push options.
"""
log = structlog.get_logger()


class Deletion(msgspec.Struct, frozen=True):
    """Records who is about to delete a ref. This cannot be in the reflog, which git deletes together with the ref."""

    old: str
    who: str
    options: tuple[str, ...]


class Published(msgspec.Struct):
    """Records which ref updates of a repository are published as events. It is stored in `published.json`."""

    refs: dict[str, reflog.Known] = {}
    deletions: dict[str, Deletion] = {}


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
        self, name: str, refs: Collection[str] | None = None, *, durable: Callable[[], Awaitable[None]] | None = None
    ) -> int:
        """Publishes the unpublished updates of `refs` (None: all refs). Returns their number.

        Calls the callback `durable` as soon as the events are stored, before the remaining work. Raises BusError if the
        bus rejects the events; the updates then stay unpublished.
        """
        path = self._repositories.path(name)
        async with self._lock(path).held(self._clock):
            published, moves = await asyncio.to_thread(self._unpublished, name, refs)
            await self._send(name, moves)
            if durable is not None:
                await durable()
            if moves:
                await asyncio.to_thread(_store, path, published)
                log.info("events published", action="git.published", repository=name, events=len(moves))
            return len(moves)

    async def before_deletion(self, name: str, refs: Collection[str], who: str, options: Sequence[str] = ()) -> None:
        """Prepares the deletion of `refs` from the repository `name`. Raises BusError.

        Publishes the unpublished updates of these refs as events, and stores that the user `who` deletes the refs.
        """
        path = self._repositories.path(name)
        async with self._lock(path).held(self._clock):
            published, moves = await asyncio.to_thread(self._unpublished, name, refs)
            await self._send(name, moves)
            for ref in refs:
                if (old := published.refs.get(ref, reflog.Known()).commit) != reflog.NO_COMMIT:
                    published.deletions[ref] = Deletion(old, who, tuple(options))
            await asyncio.to_thread(_store, path, published)

    def _lock(self, path: Path) -> FileLock:
        return self._locks.setdefault(path.name, FileLock(path / "sixfold" / "lock"))

    async def _send(self, name: str, moves: Sequence[reflog.Move]) -> None:
        if not moves:
            return
        if any(move.old == reflog.NO_COMMIT for move in moves):
            await self._repositories.adopt_default_branch(name)  # before the events, whose consumers may ask for it
        repository_id, batch = self._repositories.id_of(name), self._repositories.settings.publish_batch
        for start in range(0, len(moves), batch):
            await self._bus.publish([self._record(name, repository_id, move) for move in moves[start : start + batch]])

    def _unpublished(self, name: str, refs: Collection[str] | None) -> tuple[Published, list[reflog.Move]]:
        path = self._repositories.path(name)
        published = _load(path)
        now_ms = clocks.now_ms(self._clock)
        if refs is None:
            refs = self._repositories.refs(name).keys() | published.refs.keys()
        refs = {*refs, *published.deletions}  # a failed attempt may have deleted refs without publishing that
        names = sorted(ref for ref in refs if is_ref_name(ref) and not ref.startswith(reflog.SERVER_REFS))
        values = read_refs(path, names)
        found: list[reflog.Move] = []
        for ref in names:
            known = published.refs.get(ref, reflog.Known())
            log_id, before, lines = _read_log(path / "logs" / ref, known)
            moves, after = reflog.moves(ref, known, values.get(ref, reflog.NO_COMMIT), before, lines, now_ms)
            if moves:
                deletion = published.deletions.pop(ref, None)
                found += [_with_deleter(move, deletion) for move in moves]
                published.refs[ref] = msgspec.structs.replace(after, log_id=log_id)
        return published, found

    def _record(self, name: str, repository_id: str, move: reflog.Move) -> NewRecord:
        event = GitPushed(
            repository=name,
            ref=move.ref,
            old=move.old,
            new=move.new,
            pusher=move.who,
            pushed_at_ms=move.at_ms,
            options=list(move.options),
        )
        identifier = reflog.event_id(repository_id, move)
        return publisher.record_of(event, source=f"/git/{name}", clock=self._clock, event_id=identifier)


def _with_deleter(move: reflog.Move, deletion: Deletion | None) -> reflog.Move:
    if deletion is None or (move.old, move.new) != (deletion.old, reflog.NO_COMMIT):
        return move
    return msgspec.structs.replace(move, who=deletion.who, options=deletion.options)


def _read_log(path: Path, known: reflog.Known) -> tuple[int, str | None, list[reflog.Line]]:
    """Reads the lines of a reflog that are not yet published as events. `known` says how far it was published.

    Returns the reflog's `log_id`, the ref's last published commit, and the new lines. The commit is None if the reflog
    is missing or replaced.
    """
    start = max(0, known.log_bytes - LOOK_BACK_BYTES)
    try:
        with path.open("rb") as file:
            log_id = zlib.crc32(file.readline())
            file.seek(start)
            data = file.read()
    except (FileNotFoundError, IsADirectoryError, NotADirectoryError):
        return 0, None, []
    if known.log_bytes == 0:
        return log_id, known.commit if known.commit == reflog.NO_COMMIT else None, reflog.parse_log(data)
    if start:
        first = data.find(b"\n") + 1
        start, data = start + first, data[first:]
    lines = reflog.parse_log(data, start)
    before = next((line.new for line in lines if line.end == known.log_bytes and line.new == known.commit), None)
    if before is not None:
        return log_id, before, [line for line in lines if line.end > known.log_bytes]
    lines = reflog.parse_log(path.read_bytes())
    if log_id != known.log_id:
        return log_id, None, lines
    # The same reflog lacks published lines, after a power failure or a restore. Git does not sync reflogs.
    first = max((index for index, line in enumerate(lines) if line.old == known.commit), default=len(lines))
    return log_id, known.commit, lines[first:]


def _load(path: Path) -> Published:
    try:
        return msgspec.json.decode((path / "sixfold" / "published.json").read_bytes(), type=Published)
    except FileNotFoundError:
        return Published()


def _store(path: Path, published: Published) -> None:
    private_files.replace(path / "sixfold" / "published.json", msgspec.json.encode(published))
