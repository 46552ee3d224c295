"""Every move of a ref is in the log once, whatever happens to the push, the gateway or the log."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from pathlib import Path
from unittest import mock

import pytest
import structlog
from tests.functions.git import local_server
from tests.functions.git.git_client import Git, GitFailedError
from tests.functions.git.test_streaming import connect, request_head, serving_git
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.bus.base import Bus, BusUnavailableError
from sixfold.clock import SystemClock
from sixfold_events.types.git import NO_COMMIT
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.maintenance import RepositoryMaintenance
from sixfold_functions.git.push_events import PushEventPublisher
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.transport import pkt_line

REF = "refs/heads/main"


async def arrived(bus: Bus, number: int) -> list[tuple[str, str]]:
    """Ids and new commits of the events, once there are `number`."""

    async def enough() -> list[tuple[str, str]]:
        found = await local_server.pushed(bus)
        return [(identifier, event.new) for identifier, event in found] if len(found) >= number else []

    return await eventually(enough, f"{number} events in the log")


async def commits(bus: Bus, number: int) -> list[str]:
    return [new for _, new in await arrived(bus, number)]


async def push_of(folder: Path, head: str) -> bytes:
    """The body of a push of a new working copy, as git sends it."""
    words = ("git", "pack-objects", "--quiet", "--revs", "--all", "--stdout")
    pack = await asyncio.to_thread(subprocess.check_output, words, cwd=folder, stdin=subprocess.DEVNULL)
    command = f"{NO_COMMIT} {head} {REF}\0 report-status side-band-64k agent=test"
    return pkt_line.packet(command.encode()) + pkt_line.FLUSH + pack


def receive_pack_is(script: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces `git receive-pack` of a push with `script`, in which `"$git" "$@"` is the real one."""
    wrapper = folder / "bin" / "git"
    wrapper.parent.mkdir()
    wrapper.write_text(
        f"#!/bin/sh\ngit={shutil.which('git')}\n"
        'case "$*" in *advertise-refs*) ;; receive-pack*)\n' + script + '\nexit;;\nesac\nexec "$git" "$@"\n'
    )
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", str(wrapper.parent), prepend=":")


@pytest.mark.slow
@pytest.mark.usefixtures("web")
async def test_a_killed_gateway_publishes_the_event_later(
    git: Git, data_dir: Path, repositories: GitRepositories
) -> None:
    async with local_server.separate(data_dir, "stuck") as (url, child):
        folder = await git.working_copy("work", f"{url}/git/web")
        push = asyncio.create_task(git("push", "-o", "ci.skip", "origin", "main", cwd=folder))
        await eventually(lambda: repositories.refs("web"), "the ref moved")
        child.kill()
        with pytest.raises(GitFailedError):
            await push
    for _ in range(2):
        async with local_server.separate(data_dir), open_bus(data_dir=data_dir) as bus:
            assert await commits(bus, 1) == [await git.head(folder)]
            assert {(each.pusher, *each.options) for _, each in await local_server.pushed(bus)} == {
                ("operator:bootstrap", "ci.skip")
            }


async def test_the_log_may_delay_the_event(git: Git, folder: Path, bus: Bus, repositories: GitRepositories) -> None:
    with mock.patch.object(bus, "publish", side_effect=BusUnavailableError("the log takes nothing now")):
        with pytest.raises(GitFailedError, match=r"git\.pushed events are delayed"):
            await git("push", "origin", "main", cwd=folder)
        assert repositories.refs("web") == {REF: await git.head(folder)}
        assert await local_server.pushed(bus) == []
    assert await commits(bus, 1) == [await git.head(folder)]


async def test_an_event_published_twice_has_one_id(
    git: Git, data_dir: Path, folder: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    """As after a crash between the publish and the note of it."""
    await git("push", "--quiet", "origin", "main", cwd=folder)
    noted = web / "sixfold" / "published.json"
    await eventually(noted.exists, "the first push is noted")
    shutil.copy(noted, data_dir / "before")
    await git.commit(folder, "file", "1\n")
    await git("push", "--quiet", "origin", "main", "main:other", cwd=folder)
    publication = PushEventPublisher(repositories, bus, SystemClock())
    assert await publication.sweep() == 0
    shutil.copy(data_dir / "before", noted)
    assert (await publication.sweep(), await publication.sweep()) == (2, 0)
    found = await arrived(bus, 5)
    assert sorted(found[1:3]) == sorted(found[3:5])


async def test_a_reflog_that_lost_its_end_repeats_no_event(
    git: Git, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    folder, heads, log = await git.working_copy("work", str(web)), [], web / "logs" / REF
    for number in range(4):
        heads.append(await git.commit(folder, "file", f"{number}\n"))
        await git("push", "--quiet", "origin", "main", cwd=folder)
        assert await PushEventPublisher(repositories, bus, SystemClock()).sweep() == 1
        if number == 1:
            log.write_bytes(log.read_bytes().splitlines(keepends=True)[0])
    assert await commits(bus, 4) == heads


async def test_a_new_repository_has_new_events(git: Git, url: str, bus: Bus, repositories: GitRepositories) -> None:
    folder = await git.working_copy("work", f"{url}/web")
    for _ in range(2):
        await repositories.create("web")
        await git("push", "--quiet", "origin", "main", cwd=folder)
        await repositories.delete("web")
    (first, one), (second, other) = await arrived(bus, 2)
    assert one == other
    assert first != second


async def test_moves_made_in_the_folder_are_published_and_packing_changes_nothing(
    git: Git, data_dir: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    """Each step of pushes straight into the folder, and then of pushes to a gateway that packs the repository."""
    folder, heads = await git.working_copy("work", str(web)), []
    for number in range(3):
        heads.append(await git.commit(folder, "file", f"{number}\n"))
        await git("push", "--quiet", "origin", "main", cwd=folder)
    assert await PushEventPublisher(repositories, bus, SystemClock()).sweep() == 3
    async with local_server.serving(data_dir, bus, settings=GitSettings(packs_max=2)) as url:
        for number in range(3, 9):
            heads.append(await git.commit(folder, "file", f"{number}\n"))
            await git("push", "--quiet", f"{url}/git/web", "main", cwd=folder)
        await eventually(lambda: len(list(web.glob("objects/pack/*.pack"))) <= 2, "the repository is packed")
        assert await commits(bus, 9) == heads
        await git("clone", "--quiet", f"{url}/git/web", "copy")
    assert await PushEventPublisher(repositories, bus, SystemClock()).sweep() == 0


async def test_a_client_that_leaves_after_its_push_was_sent_does_not_stop_it(
    git: Git, url: str, folder: Path, bus: Bus, repositories: GitRepositories, monkeypatch: pytest.MonkeyPatch
) -> None:
    head, got, go = await git.head(folder), git.home / "got", git.home / "go"
    body = await push_of(folder, head)
    wait = f'cat >{got}.part; mv {got}.part {got}; while [ ! -e {go} ]; do sleep 0.02; done; "$git" "$@" <{got}'
    receive_pack_is(wait, git.home, monkeypatch)
    _, writer = await connect(url)
    writer.write(request_head(git.data_dir, "git-receive-pack", len(body)) + body)
    await eventually(got.exists, "git has the whole push")
    writer.transport.abort()
    await writer.wait_closed()
    assert repositories.refs("web") == {}
    go.touch()
    assert await commits(bus, 1) == [head]
    assert repositories.refs("web") == {REF: head}


async def test_a_client_that_leaves_before_its_request_ended_loses_no_event(
    git: Git, url: str, folder: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    """Git moves the ref when it has the pack."""
    head = await git.head(folder)
    body = await push_of(folder, head)
    _, writer = await connect(url)
    request = request_head(git.data_dir, "git-receive-pack", 0)
    request = request.replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")
    writer.write(request + f"{len(body):x}\r\n".encode() + body + b"\r\n")
    await eventually(lambda: repositories.refs("web"), "the ref moved")
    await eventually(lambda: not serving_git(web), "git has ended")
    writer.transport.abort()
    assert await commits(bus, 1) == [head]


async def test_an_invalid_answer_is_harmless(git: Git, folder: Path, bus: Bus, monkeypatch: pytest.MonkeyPatch) -> None:
    receive_pack_is('"$git" "$@"; echo "this is no pkt-line"', git.home, monkeypatch)
    with pytest.raises(GitFailedError):
        await git("push", "origin", "main", cwd=folder)
    assert await commits(bus, 1) == [await git.head(folder)]


@pytest.mark.slow
@pytest.mark.usefixtures("web")
async def test_a_call_that_times_out_while_it_publishes_loses_no_event(git: Git, data_dir: Path, bus: Bus) -> None:
    async with local_server.serving(data_dir, bus, settings=GitSettings(call_timeout_s=3)) as url:
        folder = await git.working_copy("work", f"{url}/git/web")
        with mock.patch.object(bus, "publish", side_effect=local_server.stuck) as publish:
            pushing = asyncio.create_task(git("push", "origin", "main", cwd=folder))
            await eventually(lambda: publish.called, "the push waits for the log")
        with pytest.raises(GitFailedError):
            await pushing
        assert await commits(bus, 1) == [await git.head(folder)]


@pytest.mark.parametrize("how", ["removed", "no git"])
async def test_a_repository_that_cannot_be_packed_does_not_stop_the_others(
    git: Git, data_dir: Path, bus: Bus, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    repositories = GitRepositories(data_dir, GitSettings(packs_max=-1))
    sweep = RepositoryMaintenance(repositories, PushEventPublisher(repositories, bus, SystemClock()), SystemClock())
    paths = [await repositories.create(name) for name in ("web", "other")]
    folders = [await git.working_copy(f"work-{path.name}", str(path)) for path in paths]
    for folder in folders:
        await git("push", "--quiet", "origin", "main", cwd=folder)
    assert await sweep.publish("web", [REF])
    if how == "removed":
        shutil.rmtree(paths[0])
    with structlog.testing.capture_logs() as logs, monkeypatch.context() as without_git:
        if how == "no git":
            without_git.setenv("PATH", "")
        running = asyncio.create_task(sweep.run())
        await arrived(bus, 2)
        if how == "no git":
            await eventually(lambda: "repository not packed" in str(logs), "it could not be packed")
    await git.commit(folders[1], "file", "1\n")
    await git("push", "--quiet", "origin", "main", cwd=folders[1])
    sweep.late("other")
    await arrived(bus, 3)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
