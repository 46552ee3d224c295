"""Forked processes, compared with executed ones."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import pytest_asyncio
from tests.support import waiting

from sixfold.supervisor import forkserver
from sixfold.supervisor.spawn import PYTHON, ChildProcess, ExecSpawner, Forked, ForkSpawner, Launch, Spawner

pytestmark = pytest.mark.asyncio(loop_scope="module")  # one fork server for all

PROC = Path("/proc")
SEEN = """
import json, os, random, resource, signal, sys, threading
seen = {
    "words": sys.argv[1:], "file": __file__, "name": __name__, "main": sys.modules["__main__"].__file__,
    "path": sys.path, "environment": dict(os.environ), "folder": os.getcwd(),
    "parent": os.getppid(), "leads its session": os.getsid(0) == os.getpid() == os.getpgrp(),
    "standard": [os.readlink(f"/proc/self/fd/{number}") for number in range(3)],
    "descriptors": sorted(int(name) for name in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{name}")),
    "signals": {number.name: repr(signal.getsignal(number)) for number in signal.valid_signals() if number < 32
                and isinstance(number, signal.Signals)},
    "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "nice": os.nice(0), "files": resource.getrlimit(resource.RLIMIT_NOFILE), "umask": os.umask(0o77),
    "threads": threading.active_count(), "given": os.read(int(os.environ["GIVEN"]), 5).decode(),
}
where = os.environ["WHERE"]
with open(where + ".draft", "w") as file:
    json.dump({"seen": seen, "drawn": random.random(), "pid": os.getpid()}, file)
os.rename(where + ".draft", where)
print("said")
if "wait" in sys.argv:
    signal.pause()
if "break" in sys.argv:
    raise RuntimeError("broken")
if sys.argv[1:]:
    sys.exit(int(sys.argv[1]))
"""


class Place:
    """A module that reports what it sees, and processes that run it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.seen_file = folder / "seen.json"
        (folder / "seen_by_child.py").write_text(SEEN)
        self.environment = {**os.environ, "PYTHONPATH": str(folder), "TAKEN_AWAY": "1"}
        self.log = folder / "output"
        self.forking = ForkSpawner(self.environment, folder / "logs" / "forkserver.log")

    async def spawn(self, *words: str, spawner: Spawner | None = None, command: Sequence[str] = ()) -> ChildProcess:
        """By default in a forked process."""
        reading, writing = os.pipe()
        os.write(writing, b"given")
        os.close(writing)
        output = os.open(self.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        environment = {name: value for name, value in self.environment.items() if name != "TAKEN_AWAY"}
        environment["WHERE"] = str(self.seen_file)
        launch = Launch(
            name="volume.storage.a1",
            command=command or (*PYTHON, "seen_by_child", *words),
            environment=environment,
            output=output,
            descriptors={"GIVEN": reading},
        )
        try:
            return await (spawner or self.forking).spawn(launch)
        finally:
            os.close(output)
            os.close(reading)

    async def seen(self) -> dict[str, Any]:
        await waiting.eventually(self.seen_file.exists, f"it has looked around; see {self.log}")
        found: dict[str, Any] = json.loads(self.seen_file.read_text())
        self.seen_file.unlink()
        return found


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Place]:
    found = Place(tmp_path_factory.mktemp("spawning"))
    async with found.forking:
        yield found


@pytest.fixture
def place(shared: Place) -> Place:
    shared.log.write_text("")
    shared.seen_file.unlink(missing_ok=True)
    return shared


def comparable(found: Mapping[str, Any]) -> dict[str, Any]:
    """Everything except the numbers of descriptors."""
    seen = dict(found["seen"])
    seen["environment"] = {**seen["environment"], "GIVEN": "a number"}
    seen["descriptors"] = len(seen["descriptors"])
    return seen


async def test_a_forked_process_equals_an_executed_one(place: Place) -> None:
    executed = await place.spawn("0", "a word", spawner=ExecSpawner())
    assert await executed.wait() == 0
    first = await place.seen()
    forked = await place.spawn("0", "a word")
    assert isinstance(forked, Forked)
    assert await forked.wait() == 0
    second = await place.seen()
    assert comparable(second) == comparable(first)
    assert second["pid"] == forked.pid
    assert (second["seen"]["given"], "TAKEN_AWAY" in second["seen"]["environment"]) == ("given", False)
    assert place.log.read_text() == "said\nsaid\n"


@pytest.mark.parametrize(("words", "code"), [((), 0), (("7",), 7), (("break",), 1)])
async def test_a_forked_process_has_the_exit_code_of_its_command(
    place: Place, words: tuple[str, ...], code: int
) -> None:
    started = await place.spawn(*words)
    assert await started.wait() == code
    assert ("RuntimeError: broken" in place.log.read_text()) == (words == ("break",))
    with pytest.raises(ProcessLookupError):
        started.send_signal(signal.SIGTERM)


async def test_forked_processes_have_different_random_numbers(place: Place) -> None:
    drawn = []
    for _ in range(3):
        await (await place.spawn()).wait()
        drawn.append((await place.seen())["drawn"])
    assert len(set(drawn)) == 3


async def test_processes_survive_their_fork_server(place: Place) -> None:
    first = await place.spawn("wait")
    seen = await place.seen()
    server = place.forking._server
    assert server is not None
    os.kill(server.pid, signal.SIGKILL)
    await waiting.eventually(lambda: not Path(f"/proc/{server.pid}").exists(), "the fork server is gone")
    second = await place.spawn("wait")
    await place.seen()
    assert isinstance(second, Forked)
    assert place.forking._server not in (None, server)
    os.kill(seen["pid"], 0)
    for each in (first, second):
        each.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(each.wait(), 20) == -signal.SIGTERM


async def test_without_a_fork_server_processes_are_executed(place: Place) -> None:
    log = place.folder / "forkserver.log"
    async with ForkSpawner(place.environment, log, modules=["no.such.module"]) as forking:
        for _ in range(2):
            started = await place.spawn("3", spawner=forking)
            assert isinstance(started, asyncio.subprocess.Process)
            assert await started.wait() == 3
        assert forking._server is None
    assert "No module named 'no'" in log.read_text()


async def test_the_fork_server_has_one_thread_and_no_open_files(place: Place) -> None:
    await (await place.spawn()).wait()
    assert place.forking._server is not None
    server, log = Path(f"/proc/{place.forking._server.pid}"), str(place.folder / "logs" / "forkserver.log")
    assert len(list((server / "task").iterdir())) == 1
    opened = [str(each.readlink()).partition(":[")[0] for each in (server / "fd").iterdir()]
    assert sorted(opened) == sorted(["/dev/null", log, log, "socket"])


async def test_orphans_of_a_process_are_not_adopted_by_the_supervisor(place: Place) -> None:
    started = await place.spawn(command=("/bin/sh", "-c", "sleep 20 & echo $! >&2; exit 4"))
    assert await started.wait() == 4
    orphan = int(place.log.read_text())
    parent = int((PROC / f"{orphan}/stat").read_text().rpartition(")")[2].split()[1])
    os.kill(orphan, signal.SIGKILL)
    assert parent != os.getpid()


async def test_a_fork_that_fails_leaves_no_pipe_open() -> None:
    with mock.patch.object(forkserver, "os") as system:
        system.pipe.side_effect, system.fork.side_effect = [(3, 4), (5, 6)], BlockingIOError
        with pytest.raises(BlockingIOError):
            forkserver.fork_orphan()
    assert sorted(each.args[0] for each in system.close.call_args_list) == [3, 4, 5, 6]
