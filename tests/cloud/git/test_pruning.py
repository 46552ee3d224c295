"""Unreachable objects are pruned after a grace period, and what others rely on stays."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.git import local_server
from tests.cloud.git.git_client import Git, GitFailedError
from tests.support.shifted_clock import ShiftedClock
from tests.support.waiting import eventually

from sixfold.bus.base import Bus, Cleanup, NewRecord, TopicSpec
from sixfold.clock_guard import ClockGuard
from sixfold.machine.clock import Clock, SystemClock
from sixfold.process import IncompleteViewError, Process
from sixfold.publisher import Publisher
from sixfold.testing import ManualClock
from sixfold_events import Tombstone
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.git import NO_COMMIT, GitCatalogChanged, GitPushed
from sixfold_events.types.pipeline import PipelineStatusChanged
from sixfold_functions.git import catalog
from sixfold_functions.git.client import GitCommandError, GitRepositories, RepositoryBusyError
from sixfold_functions.git.maintenance import pruner
from sixfold_functions.git.model import entries
from sixfold_functions.git.review import pull_requests
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.storage import object_database, packing, unreachable_objects
from sixfold_functions.shared.stores import content_store

pytestmark = [pytest.mark.slow, pytest.mark.integrity]

GRACE_S = pruner.GRACE_MS / 1000 + 1
REGISTRY = TypeRegistry([GitPushed, GitCatalogChanged, PipelineStatusChanged])
STATUSES = TopicSpec(name="pipeline.status", partitions=1, cleanup=Cleanup.COMPACT)


@dataclass
class Site:
    """The served repository `web` with a commit on main, a working copy, and a pruner with its own clock."""

    git: Git
    directory: Path
    path: Path
    process: Process
    clock: ShiftedClock
    repositories: GitRepositories

    async def push(self, *refspecs: str) -> None:
        await self.git("push", "--force", "origin", *refspecs, cwd=self.directory)

    async def commit(self, name: str, parent: str = "main") -> str:
        await self.git("checkout", "--detach", parent, cwd=self.directory)
        return await self.git.commit(self.directory, name, f"content of {name}")

    async def abandon(self, *names: str) -> list[str]:
        """Pushes a commit for each name to a branch, and deletes the branches."""
        commits = [await self.commit(name) for name in names]
        await self.push(*(f"{commit}:refs/heads/{name}" for commit, name in zip(commits, names, strict=True)))
        await self.push(*(f":{name}" for name in names))
        return commits

    async def prune(self, *, after_s: float = 0) -> int:
        self.clock.ahead_s += after_s
        return await pruner.Pruner(self.process, self.repositories).prune("web")

    async def list_objects(self) -> set[str]:
        """Returns the ids of all stored objects, after git has checked the repository with its reflogs."""
        await self.git("fsck", "--full", "--strict", cwd=self.path)
        listing = await self.git("cat-file", "--batch-all-objects", "--batch-check=%(objectname)", cwd=self.path)
        return set(listing.split())


def create_process(data_dir: Path, bus: Bus, clock: Clock) -> Process:
    process = Process(name="pruner", data_dir=data_dir, registry=REGISTRY, bus=bus, clock=clock)
    process.clock_guard = ClockGuard(None, clock)  # the gateway has the file, and another clock
    return process


@pytest.fixture
async def site(git: Git, directory: Path, web: Path, data_dir: Path, bus: Bus) -> AsyncIterator[Site]:
    clock = ShiftedClock()
    process = create_process(data_dir, bus, clock)
    site = Site(git, directory, web, process, clock, GitRepositories(data_dir))
    await site.push("main")
    yield site
    await process.resources.close()


async def test_an_object_is_pruned_a_grace_period_after_it_lost_its_last_ref(site: Site, url: str, bus: Bus) -> None:
    first = await site.git.head(site.directory)
    secret = await site.commit("secret")
    await site.push(f"{secret}:main")
    await packing.repack(site.path, GitSettings(), site.repositories.clock_guard)
    assert await site.prune() == await site.prune(after_s=GRACE_S) == 0
    amended = await site.commit("amended")
    await site.push(f"{amended}:main")
    restored, parent = await site.abandon("restored", "parent")
    assert await site.prune() == 0, "the age of the commit does not count"
    await site.push(f"{restored}:refs/heads/restored")
    assert await site.prune(after_s=GRACE_S - 3600) == 0
    child = await site.commit("child", parent)
    await site.push(f"{child}:refs/heads/child", ":restored")
    await site.push(":child")
    events = await local_server.read_pushes(bus)

    assert await site.prune(after_s=3600) == 3, "a commit, its tree and its file"
    assert await site.list_objects() & {secret, restored, parent, child} == {restored, parent, child}
    await site.git("clone", "--quiet", f"{url}/web", "before")
    await site.git("fetch", "origin", child, cwd=site.git.home / "before")
    with pytest.raises(GitFailedError):
        await site.git("fetch", "origin", secret, cwd=site.git.home / "before")
    assert await site.prune(after_s=GRACE_S) == 9
    await site.git("clone", "--bare", f"{url}/web", "after")
    cloned = await site.git("rev-list", "--all", "--objects", "--no-object-names", cwd=site.git.home / "after")
    assert await site.list_objects() == set(cloned.split()) >= {first, amended}

    await site.push(f"{secret}:main")
    new_events = [(event.old, event.new) for _, event in (await local_server.read_pushes(bus))[len(events) :]]
    assert new_events == [(amended, secret)], "the cleared reflog repeats no event"
    assert secret in await site.list_objects()


async def test_commits_of_pull_requests_executions_and_lost_refs_stay(site: Site, bus: Bus) -> None:
    pinned, destination, executed, lost, unused = await site.abandon("pinned", "target", "executed", "lost", "unused")
    await pull_requests.pin_commits(site.repositories, "web", pinned)
    texts: Any = dict.fromkeys(("title", "token", "attempt", "source_ref", "destination_ref", "merge_base"), "")
    pull = entries.PullRequest(
        **texts,
        id="1",
        repository="web",
        repository_id=site.repositories.get_id("web"),
        author=entries.Actor(""),
        pusher=entries.Actor(""),
        closed_by=entries.Actor(""),
        source_commit=pinned,
        destination_commit=destination,
        created_s=0,
    )
    async with catalog.STORE.lock(site.process):
        await catalog.STORE.write(site.process, entries.PULL_REQUESTS.put(pull.id, pull))
    await bus.create_topics([STATUSES])
    publisher = Publisher(bus, source="/test", clock=SystemClock())
    await publisher.publish(PipelineStatusChanged(entry="p/e", document=json.dumps({"origin": {"commit": executed}})))
    await site.push(f"{lost}:refs/heads/lost")
    (site.path / "refs/heads/lost").unlink()
    await site.prune()
    await site.prune(after_s=GRACE_S)
    commits = {pinned, destination, executed, lost, unused}
    assert commits - await site.list_objects() == {unused}

    await publisher.publish(Tombstone(PipelineStatusChanged, "p/e"))
    await bus.publish([NewRecord(STATUSES.name, b"damaged", key=b"p/other")])
    with pytest.raises(IncompleteViewError):
        await site.prune()
    await publisher.publish(Tombstone(PipelineStatusChanged, "p/other"))
    await site.prune()
    assert commits - await site.list_objects() == {unused, executed}


@pytest.mark.parametrize("user", ["push", "new ref", "new commit", "execution", "writer", "backup"])
async def test_nothing_is_pruned_while_others_rely_on_it(
    site: Site, bus: Bus, monkeypatch: pytest.MonkeyPatch, user: str
) -> None:
    """Each of them arrives after the new pack was written without the commit."""
    [commit] = await site.abandon("topic")
    write_pack = unreachable_objects.write_pack
    stack = contextlib.AsyncExitStack()

    def store_child() -> None:
        with site.repositories.open_objects("web") as objects:
            person = object_database.Person("a", "a@localhost", "0 +0000")
            objects.add_commit(objects.add_tree({}), [commit], person, person, "")
            objects.store(lambda _: None)

    async def write_pack_and_use_commit(*arguments: Any) -> None:
        await write_pack(*arguments)
        if user == "push":
            await site.push(f"{await site.commit('child', commit)}:refs/heads/child")
        elif user == "new ref":
            await pull_requests.pin_commits(site.repositories, "web", commit)
        elif user == "new commit":
            await asyncio.to_thread(store_child)
        elif user == "execution":
            await bus.create_topics([STATUSES])
            status = PipelineStatusChanged(entry="p/e", document=json.dumps({"origin": {"commit": commit}}))
            await Publisher(bus, source="/test", clock=SystemClock()).publish(status)
        elif user == "writer":
            await stack.enter_async_context(GitRepositories(site.process.data_dir).lock_for_writing("web"))
        else:
            await stack.enter_async_context(content_store.get_store(site.process.data_dir).pause_deletion())

    await site.prune()
    site.repositories = GitRepositories(site.process.data_dir, GitSettings(wait_timeout_s=0))
    with monkeypatch.context() as patched:
        patched.setattr(unreachable_objects, "write_pack", write_pack_and_use_commit)
        async with stack:
            with pytest.raises(RepositoryBusyError):
                await site.prune(after_s=GRACE_S)
    assert commit in await site.list_objects()
    site.repositories = GitRepositories(site.process.data_dir)
    assert await site.prune() == (3 if user in ("writer", "backup") else 0)


async def test_pins_and_commits_of_the_api_exclude_the_pruner(site: Site) -> None:
    repositories = GitRepositories(site.process.data_dir, GitSettings(wait_timeout_s=0))
    async with site.repositories.lock_for_writing("web", exclusive=True):
        with pytest.raises(RepositoryBusyError):
            await pull_requests.pin_commits(repositories, "web", repositories.resolve("web", "main"))

    async def lock_as_pruner() -> None:
        async with repositories.lock_for_writing("web", exclusive=True):
            pass

    def store_blob() -> None:
        with repositories.open_objects("web") as objects:
            objects.add_blob(b"new")
            objects.store(lambda _: asyncio.run(lock_as_pruner()))

    with pytest.raises(RepositoryBusyError):
        await asyncio.to_thread(store_blob)


async def test_a_crash_at_any_step_leaves_a_whole_repository(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = await site.commit("secret")
    await site.push(f"{commit}:main")
    await site.push("main")
    await site.prune()
    site.clock.ahead_s += GRACE_S
    before = await site.list_objects()
    step_count = 0

    def crash_at(step: int, operation: Any) -> Any:
        def run(path: Path, *arguments: Any, **options: Any) -> Any:
            nonlocal step_count
            step_count += path.name.startswith("pack-")
            if step_count == step:
                raise InterruptedError
            return operation(path, *arguments, **options)

        return run

    for step in range(1, 20):
        step_count = 0
        with monkeypatch.context() as patched, contextlib.suppress(InterruptedError):
            for name in ("rename", "unlink"):
                patched.setattr(Path, name, crash_at(step, getattr(Path, name)))
            await site.prune()
        if (objects := await site.list_objects()) != before:
            break
    assert (len(before - objects), commit in objects, step > 3) == (3, False, True)


async def test_a_damaged_repository_is_not_pruned(site: Site) -> None:
    await site.abandon("topic")
    await site.prune()
    (site.path / "refs/heads/main").write_text(f"{NO_COMMIT[:-1]}1\n")
    packs = sorted(site.path.glob("objects/pack/*"))
    with pytest.raises(GitCommandError, match="fsck"):
        await site.prune(after_s=GRACE_S)
    assert sorted(site.path.glob("objects/pack/*")) == packs


async def test_the_pruner_checks_repositories_without_a_push(site: Site, bus: Bus) -> None:
    [commit] = await site.abandon("topic")
    clock = ManualClock()
    process = create_process(site.process.data_dir, bus, clock)
    task = asyncio.create_task(pruner.Pruner(process, site.repositories).run())

    async def is_pruned() -> bool:
        clock.advance(pruner.CHECK_INTERVAL_S)
        return (
            "missing"
            in (await site.repositories.run("web", "cat-file", "--batch-check", stdin=commit.encode())).decode()
        )

    try:
        await eventually(is_pruned, "the commit is pruned")
    finally:
        task.cancel()
        await asyncio.wait([task])
        await process.resources.close()
