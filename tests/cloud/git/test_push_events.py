"""Every move of a ref is in the log once, whatever happens to the push, the gateway or the log."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest
import structlog
from tests.cloud.git import local_server
from tests.cloud.git.git_client import Git, GitFailedError
from tests.cloud.git.test_streaming import build_request_head, connect, find_git_pids
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.bus.base import Bus, BusUnavailableError
from sixfold.files.state_file import DamagedFileError
from sixfold.machine.clock import SystemClock
from sixfold_events.types.git import NO_COMMIT
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.maintenance.maintenance import RepositoryMaintenance
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.transport import pkt_line

REF = "refs/heads/main"


async def wait_for_events(bus: Bus, count: int) -> list[tuple[str, str]]:
    """Ids and new commits of the events, once there are `count`."""

    async def read_if_complete() -> list[tuple[str, str]]:
        pushes = await local_server.read_pushes(bus)
        return [(identifier, event.new) for identifier, event in pushes] if len(pushes) >= count else []

    return await eventually(read_if_complete, f"{count} events in the log")


async def wait_for_commits(bus: Bus, count: int) -> list[str]:
    return [new for _, new in await wait_for_events(bus, count)]


async def build_push_body(directory: Path, head: str) -> bytes:
    """The body of a push of a new working copy, as git sends it."""
    argv = ("git", "pack-objects", "--quiet", "--revs", "--all", "--stdout")
    pack = await asyncio.to_thread(subprocess.check_output, argv, cwd=directory, stdin=subprocess.DEVNULL)
    command = f"{NO_COMMIT} {head} {REF}\0 report-status side-band-64k agent=test"
    return pkt_line.encode_packet(command.encode()) + pkt_line.FLUSH + pack


def replace_receive_pack(script: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces `git receive-pack` of a push with `script`, in which `"$git" "$@"` is the real one."""
    wrapper = directory / "bin" / "git"
    wrapper.parent.mkdir()
    wrapper.write_text(
        f"#!/bin/sh\ngit={shutil.which('git')}\n"
        'case "$*" in *advertise-refs*) ;; receive-pack*)\n' + script + '\nexit;;\nesac\nexec "$git" "$@"\n'
    )
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", str(wrapper.parent), prepend=":")


@pytest.mark.slow
@pytest.mark.usefixtures("web")
@pytest.mark.integrity
async def test_a_killed_gateway_publishes_the_event_later(
    git: Git, data_dir: Path, repositories: GitRepositories
) -> None:
    async with local_server.spawn_gateway(data_dir, "stuck") as (url, child):
        directory = await git.create_working_copy("work", f"{url}/git/web")
        push = asyncio.create_task(git("push", "-o", "ci.skip", "origin", "main", cwd=directory))
        await eventually(lambda: repositories.list_refs("web"), "the ref moved")
        child.kill()
        with pytest.raises(GitFailedError):
            await push
    for _ in range(2):
        async with local_server.spawn_gateway(data_dir), open_bus(data_dir=data_dir) as bus:
            assert await wait_for_commits(bus, 1) == [await git.head(directory)]
            assert {(event.pusher, *event.options) for _, event in await local_server.read_pushes(bus)} == {
                ("operator:bootstrap", "ci.skip")
            }


async def test_the_log_may_delay_the_event(git: Git, directory: Path, bus: Bus, repositories: GitRepositories) -> None:
    with local_server.replace_publish(bus, BusUnavailableError("the log takes nothing now")):
        with pytest.raises(GitFailedError, match=r"git\.pushed events are delayed"):
            await git("push", "origin", "main", cwd=directory)
        assert repositories.list_refs("web") == {REF: await git.head(directory)}
        assert await local_server.read_pushes(bus) == []
    assert await wait_for_commits(bus, 1) == [await git.head(directory)]


async def test_an_event_published_twice_has_one_id(
    git: Git, data_dir: Path, directory: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    """As after a crash between the publish and the note of it."""
    await git("push", "--quiet", "origin", "main", cwd=directory)
    state_file = web / "sixfold" / "published.json"
    await eventually(state_file.exists, "the first push is noted")
    shutil.copy(state_file, data_dir / "before")
    await git.commit(directory, "file", "1\n")
    await git("push", "--quiet", "origin", "main", "main:other", cwd=directory)
    event_publisher = PushEventPublisher(repositories, bus, SystemClock())
    assert await event_publisher.sweep() == 0
    shutil.copy(data_dir / "before", state_file)
    assert (await event_publisher.sweep(), await event_publisher.sweep()) == (2, 0)
    events = await wait_for_events(bus, 5)
    assert sorted(events[1:3]) == sorted(events[3:5])


async def test_damaged_files_delete_no_branch_and_stop_no_other_one(
    git: Git, directory: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    await git("push", "--quiet", "origin", "main", "main:emptied", "main:lost", cwd=directory)
    await git.commit(directory, "file", "1\n")
    await git("push", "--quiet", "origin", "main", cwd=directory)
    event_publisher = PushEventPublisher(repositories, bus, SystemClock())
    assert await event_publisher.sweep() == 0
    (web / "refs" / "heads" / "emptied").write_bytes(b"")
    (web / "refs" / "heads" / "lost").unlink()
    assert await event_publisher.sweep() == 0
    with pytest.raises(DamagedFileError, match="refs/heads/emptied"):
        repositories.list_refs("web")
    (web / "sixfold" / "published.json").write_bytes(b"damaged")
    assert (await event_publisher.sweep(), await event_publisher.sweep()) == (1, 0)
    events = await wait_for_events(bus, 5)
    assert events[4] == events[3], "only the last update is published again"


async def test_a_reflog_that_lost_its_end_repeats_no_event(
    git: Git, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    directory = await git.create_working_copy("work", str(web))
    heads = []
    log = web / "logs" / REF
    for index in range(4):
        heads.append(await git.commit(directory, "file", f"{index}\n"))
        await git("push", "--quiet", "origin", "main", cwd=directory)
        assert await PushEventPublisher(repositories, bus, SystemClock()).sweep() == 1
        if index == 1:
            log.write_bytes(log.read_bytes().splitlines(keepends=True)[0])
    assert await wait_for_commits(bus, 4) == heads


async def test_a_new_repository_has_new_events(git: Git, url: str, bus: Bus, repositories: GitRepositories) -> None:
    directory = await git.create_working_copy("work", f"{url}/web")
    for _ in range(2):
        await repositories.create("web")
        await git("push", "--quiet", "origin", "main", cwd=directory)
        await repositories.delete("web")
    (first, first_commit), (second, second_commit) = await wait_for_events(bus, 2)
    assert first_commit == second_commit
    assert first != second


async def test_direct_ref_updates_are_published_and_packing_changes_nothing(
    git: Git, data_dir: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    """Each step of pushes straight into the directory, and then of pushes to a gateway that packs the repository."""
    directory = await git.create_working_copy("work", str(web))
    heads = []
    for index in range(3):
        heads.append(await git.commit(directory, "file", f"{index}\n"))
        await git("push", "--quiet", "origin", "main", cwd=directory)
    assert await PushEventPublisher(repositories, bus, SystemClock()).sweep() == 3
    async with local_server.serve_git(data_dir, bus, settings=GitSettings(packs_max=2)) as url:
        for index in range(3, 9):
            heads.append(await git.commit(directory, "file", f"{index}\n"))
            await git("push", "--quiet", f"{url}/git/web", "main", cwd=directory)
        await eventually(lambda: len(list(web.glob("objects/pack/*.pack"))) <= 2, "the repository is packed")
        assert await wait_for_commits(bus, 9) == heads
        await git("clone", "--quiet", f"{url}/git/web", "copy")
    assert await PushEventPublisher(repositories, bus, SystemClock()).sweep() == 0


async def test_a_client_that_leaves_after_its_push_was_sent_does_not_stop_it(
    git: Git, url: str, directory: Path, bus: Bus, repositories: GitRepositories, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = await git.head(directory)
    received_file = git.home / "got"
    release_file = git.home / "go"
    body = await build_push_body(directory, head)
    wait = f'cat >{received_file}.part; mv {received_file}.part {received_file}; while [ ! -e {release_file} ]; do sleep 0.02; done; "$git" "$@" <{received_file}'
    replace_receive_pack(wait, git.home, monkeypatch)
    _, writer = await connect(url)
    writer.write(build_request_head(git.data_dir, "git-receive-pack", len(body)) + body)
    await eventually(received_file.exists, "git has the whole push")
    writer.transport.abort()
    await writer.wait_closed()
    assert repositories.list_refs("web") == {}
    release_file.touch()
    assert await wait_for_commits(bus, 1) == [head]
    assert repositories.list_refs("web") == {REF: head}


async def test_a_client_that_leaves_before_its_request_ended_loses_no_event(
    git: Git, url: str, directory: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    """Git moves the ref when it has the pack."""
    head = await git.head(directory)
    body = await build_push_body(directory, head)
    _, writer = await connect(url)
    request = build_request_head(git.data_dir, "git-receive-pack", 0)
    request = request.replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")
    writer.write(request + f"{len(body):x}\r\n".encode() + body + b"\r\n")
    await eventually(lambda: repositories.list_refs("web"), "the ref moved")
    await eventually(lambda: not find_git_pids(web), "git has ended")
    writer.transport.abort()
    assert await wait_for_commits(bus, 1) == [head]


async def test_an_invalid_response_is_harmless(
    git: Git, directory: Path, bus: Bus, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_receive_pack('"$git" "$@"; echo "this is no pkt-line"', git.home, monkeypatch)
    with pytest.raises(GitFailedError):
        await git("push", "origin", "main", cwd=directory)
    assert await wait_for_commits(bus, 1) == [await git.head(directory)]


@pytest.mark.slow
@pytest.mark.usefixtures("web")
@pytest.mark.integrity
async def test_a_call_that_times_out_while_it_publishes_loses_no_event(git: Git, data_dir: Path, bus: Bus) -> None:
    async with local_server.serve_git(data_dir, bus, settings=GitSettings(call_timeout_s=3)) as url:
        directory = await git.create_working_copy("work", f"{url}/git/web")
        with local_server.replace_publish(bus, local_server.hang) as publish:
            pushing = asyncio.create_task(git("push", "origin", "main", cwd=directory))
            await eventually(lambda: publish.called, "the push waits for the log")
        with pytest.raises(GitFailedError):
            await pushing
        assert await wait_for_commits(bus, 1) == [await git.head(directory)]


@pytest.mark.parametrize("how", ["removed", "no git"])
async def test_a_repository_that_cannot_be_packed_does_not_stop_the_others(
    git: Git, data_dir: Path, bus: Bus, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    repositories = GitRepositories(data_dir, GitSettings(packs_max=-1))
    maintenance = RepositoryMaintenance(
        repositories, PushEventPublisher(repositories, bus, SystemClock()), SystemClock()
    )
    paths = [await repositories.create(name) for name in ("web", "other")]
    directories = [await git.create_working_copy(f"work-{path.name}", str(path)) for path in paths]
    for directory in directories:
        await git("push", "--quiet", "origin", "main", cwd=directory)
    assert await maintenance.publish("web", [REF])
    if how == "removed":
        shutil.rmtree(paths[0])
    with structlog.testing.capture_logs() as logs, monkeypatch.context() as without_git:
        if how == "no git":
            without_git.setenv("PATH", "")
        running = asyncio.create_task(maintenance.run())
        await wait_for_events(bus, 2)
        if how == "no git":
            await eventually(lambda: "repository not packed" in str(logs), "it could not be packed")
    await git.commit(directories[1], "file", "1\n")
    await git("push", "--quiet", "origin", "main", cwd=directories[1])
    maintenance.schedule_catch_up("other")
    await wait_for_events(bus, 3)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
