"""Compares the repositories with the bus, which is newer than they are after a restore of the files alone.

Each process does so once, before it uses a repository. It reads only the events since the last comparison. A ref moves
forward if the objects are there; otherwise the push is recorded as lost. Each step can be repeated after a crash.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Mapping, Sequence

import structlog
from msgspec.structs import replace

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import BusError, TopicPartition
from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.git import NO_COMMIT, GitCatalogChanged, GitPushed
from sixfold_events.unique_ids import RepositoryId
from sixfold_functions.git import catalog
from sixfold_functions.git.model.entries import PULL_REQUESTS
from sixfold_functions.git.pushes import lost_pushes
from sixfold_functions.git.pushes.lost_pushes import LOST_PUSHES, LostPush
from sixfold_functions.git.pushes.push_events import PUBLISHED, PublishedState, PushEventPublisher
from sixfold_functions.git.storage import command
from sixfold_functions.git.storage.object_database import OID
from sixfold_functions.git.storage.reflog import PublishedPosition
from sixfold_functions.git.storage.repositories import PUBLISHED_FILE, GitRepositories

COMPARED = StateFile("git/.compared/offsets.json", dict[str, list[int]], on_damage="recreate")
"""For each topic, the offsets up to which it was compared. By its name, a backup reads it before the repositories."""
RETRY_DELAY_S = 1.0
_TYPES = (GitPushed, GitCatalogChanged)
log = structlog.get_logger()


async def ensure_compared(process: Process) -> None:
    """Runs the comparison unless this process has done so. Do not hold the catalog's lock. Raises BusError."""
    await process.resources.get(_compare)


async def wait_until_compared(process: Process) -> None:
    """Calls `ensure_compared` until it succeeds."""
    while True:
        try:
            return await ensure_compared(process)
        except (errors.SixfoldError, OSError) as error:
            log.warning("repositories not compared; will retry", action="git.compare.failed", error=str(error))
        await process.clock.sleep(RETRY_DELAY_S)


async def _compare(process: Process) -> None:
    bus = process.require_bus()
    file = process.data_dir / COMPARED.pattern
    starts = COMPARED.read(file) or {}
    ends = {}
    for topic, count in (await bus.count_partitions([kind.__event__.topic for kind in _TYPES])).items():
        offsets = await reader.end_offsets(bus, [TopicPartition(topic, index) for index in range(count)])
        if any(offsets.values()):
            ends[topic] = list(offsets.values())
    if ends == starts:
        return
    pushes: dict[RepositoryId, list[GitPushed]] = {}

    def add(event: Event) -> None:
        if isinstance(event, GitPushed) and event.number and OID.fullmatch(event.new):
            pushes.setdefault(event.repository_id, []).append(event)
        elif isinstance(event, GitCatalogChanged) and (repository_id := catalog.get_changed_repository(event)):
            pushes.setdefault(repository_id, [])

    for topic in ends:
        await reader.read_once(bus, TypeRegistry(_TYPES), topic, add, starts=starts.get(topic, ()))
    is_complete = True
    async with catalog.STORE.lock(process) as git_catalog:  # it excludes renames and deletions
        for repository_id in sorted(pushes, key=lambda key: key not in git_catalog.deleted_ids):
            try:
                await _compare_repository(process, git_catalog, repository_id, pushes[repository_id])
            except BusError:
                raise
            except errors.SixfoldError as error:  # a damaged repository must not block the others
                log.error("repository not compared", action="git.compare.failed", id=repository_id, error=str(error))
                is_complete = False
        if is_complete:
            private_files.make_directory(file.parent)
            await asyncio.to_thread(COMPARED.write, file, ends)


async def _compare_repository(
    process: Process, git_catalog: catalog.Catalog, repository_id: RepositoryId, pushes: Sequence[GitPushed]
) -> None:
    """Repeats the creation or the rename of a repository, then compares its refs.

    A deleted one only gives up its name, because an operator may have restored it on purpose.
    """
    repositories = GitRepositories(process.data_dir)
    stored_name = git_catalog.get_repository(repository_id).name
    last_name = stored_name or (pushes[-1].repository if pushes else "lost")
    name = repositories.find_name(repository_id, last_name)
    if repository_id in git_catalog.deleted_ids:
        if name and not name.endswith(repository_id[:8]):
            await repositories.rename(name, f"{name[:80]}-deleted-{repository_id[:8]}")
        return
    if not name:  # with its id, it keeps its protections, pull requests and pipeline
        name = f"{last_name[:80]}-{repository_id[:8]}" if last_name in repositories.names() else last_name
        await repositories.create(name, repository_id=repository_id)
        log.error("a lost repository was created again, empty", action="git.repository.lost", repository=name)
    elif stored_name not in ("", name) and stored_name not in repositories.names():
        await repositories.rename(name, stored_name)
        name = stored_name
    histories = defaultdict(list)
    for push in pushes:
        histories[push.ref].append(push)
    await _compare_refs(process, repositories, name, histories)


async def _compare_refs(
    process: Process, repositories: GitRepositories, name: str, histories: Mapping[str, Sequence[GitPushed]]
) -> None:
    """Repairs the refs that the bus is ahead of, and makes their next events continue the numbers of the bus."""
    publisher = PushEventPublisher(repositories, process.require_bus(), process.clock)
    async with repositories.lock_for_writing(name) as path, publisher.lock(path).hold(process.clock):
        file = path / PUBLISHED_FILE
        stored = PUBLISHED.verify(file) if file.exists() else PublishedState()
        local, _ = await asyncio.to_thread(publisher.find_unpublished, name, histories)
        refs = [ref for ref in histories if histories[ref][-1].number > _get_position(stored, ref).update_count]
        refs = [ref for ref in refs if histories[ref][-1].number >= _get_position(local, ref).update_count]
        if not refs:
            return
        lost = LOST_PUSHES.read(path / lost_pushes.FILE) or []
        for ref in sorted(refs, key=lambda ref: histories[ref][-1].new):  # deletions first: `a` may block `a/b`
            lost += await _advance(repositories, name, histories[ref], _get_position(local, ref))
        if lost:
            await _record_losses(process, repositories, name, lost)
        local, _ = await asyncio.to_thread(publisher.find_unpublished, name, refs)
        for ref in refs:
            is_published = _has_value(histories[ref], _get_position(local, ref).commit)
            position = _get_position(local if is_published else stored, ref)
            stored.refs[ref] = replace(position, update_count=histories[ref][-1].number)
        await repositories.adopt_default_branch(name)
        await asyncio.to_thread(PUBLISHED.write, file, stored)


def _get_position(state: PublishedState, ref: str) -> PublishedPosition:
    return state.refs.get(ref, PublishedPosition())


def _has_value(history: Sequence[GitPushed], commit: str) -> bool:
    return any(commit in (push.old, push.new) for push in history)


async def _advance(
    repositories: GitRepositories, name: str, history: Sequence[GitPushed], position: PublishedPosition
) -> list[LostPush]:
    """Repeats the newest push to a ref whose objects are there. Returns the later pushes, oldest first."""
    lost: list[LostPush] = []
    can_move = _has_value(history, position.commit)  # otherwise the ref has a change that the bus lacks
    for push in itertools.takewhile(lambda push: push.number > position.update_count, reversed(history)):
        if push.new == position.commit:
            break
        if can_move and (push.new == NO_COMMIT or await lost_pushes.is_complete(repositories, name, push.new)):
            path = repositories.path(name)
            environment = command.build_serving_environment(
                path, repositories.settings, pusher=push.pusher, pusher_id=push.pusher_id
            )
            arguments = ("update-ref", "--no-deref", push.ref, push.new, position.commit)
            await command.git(f"--git-dir={path}", *arguments, extra=environment)
            log.warning("a ref was moved forward", action="git.ref.repaired", repository=name, ref=push.ref)
            break
        if push.new != NO_COMMIT and not await lost_pushes.is_ancestor(repositories, name, push.new, position.commit):
            log.error("a push is lost", action="git.push.lost", repository=name, ref=push.ref, commit=push.new)
            lost.insert(0, LostPush(push.ref, push.new, push.pusher))
    return lost


async def _record_losses(process: Process, repositories: GitRepositories, name: str, lost: Sequence[LostPush]) -> None:
    """Stores the lost pushes of a repository, and opens the pull requests that they had merged."""
    repository_id = repositories.get_id(name)
    pulls = {
        (pull.destination_ref, merge.commit): pull
        for pull in (await catalog.STORE.read(process))[PULL_REQUESTS].values()
        if pull.repository_id == repository_id and (merge := pull.merged or pull.merging)
    }
    records = []
    for push in lost:
        entry = pulls.get((push.ref, push.commit))
        records.append(replace(push, pull_request_id=entry.id) if entry else push)
        if entry and entry.merged:
            pull = entry.copy(name)
            pull.reopen(round(process.clock.now(), 3))
            await catalog.STORE.write(process, *pull.take_changes())
    await asyncio.to_thread(LOST_PUSHES.write, repositories.path(name) / lost_pushes.FILE, list(dict.fromkeys(records)))
