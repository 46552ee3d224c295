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
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.supervisor import forkserver, startup_values
from sixfold.supervisor.spawn import PYTHON, ChildProcess, ExecSpawner, ForkedProcess, ForkSpawner, Launch, Spawner

pytestmark = pytest.mark.asyncio(loop_scope="module")  # one fork server for all

PROC = Path("/proc")
REPORT_PROGRAM = """
import json, os, random, resource, signal, sys, threading
seen = {
    "words": sys.argv[1:], "file": __file__, "name": __name__, "main": sys.modules["__main__"].__file__,
    "path": sys.path, "environment": dict(os.environ), "directory": os.getcwd(),
    "parent": os.getppid(), "leads its session": os.getsid(0) == os.getpid() == os.getpgrp(),
    "standard": [os.readlink(f"/proc/self/fd/{number}") for number in range(3)],
    "descriptors": sorted(int(name) for name in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{name}")),
    "signals": {number.name: repr(signal.getsignal(number)) for number in signal.valid_signals() if number < 32
                and isinstance(number, signal.Signals)},
    "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "nice": os.nice(0), "files": resource.getrlimit(resource.RLIMIT_NOFILE), "umask": os.umask(0o77),
    "threads": threading.active_count(), "given": os.read(int(json.loads(os.environ["SIXFOLD_STARTUP"])["channel_fd"]), 5).decode(),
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


class Sandbox:
    """A module that reports what it sees, and processes that run it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.report_file = directory / "seen.json"
        (directory / "seen_by_child.py").write_text(REPORT_PROGRAM)
        self.environment = {**os.environ, "PYTHONPATH": str(directory), "TAKEN_AWAY": "1"}
        self.log = directory / "output"
        self.forking = ForkSpawner(self.environment, directory / "logs" / "forkserver.log")

    async def spawn(self, *args: str, spawner: Spawner | None = None, command: Sequence[str] = ()) -> ChildProcess:
        """By default in a forked process."""
        reading, writing = os.pipe()
        os.write(writing, b"given")
        os.close(writing)
        output = os.open(self.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        environment = {name: value for name, value in self.environment.items() if name != "TAKEN_AWAY"}
        environment["WHERE"] = str(self.report_file)
        launch = Launch(
            name="volume.storage.a1",
            command=command or (*PYTHON, "seen_by_child", *args),
            environment=environment,
            output=output,
            descriptors={startup_values.Key.CHANNEL_FD: reading},
        )
        try:
            return await (spawner or self.forking).spawn(launch)
        finally:
            os.close(output)
            os.close(reading)

    async def read_report(self) -> dict[str, Any]:
        await waiting.eventually(self.report_file.exists, f"it has looked around; see {self.log}")
        report: dict[str, Any] = json.loads(self.report_file.read_text())
        self.report_file.unlink()
        return report


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_sandbox(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Sandbox]:
    new_sandbox = Sandbox(tmp_path_factory.mktemp("spawning"))
    async with new_sandbox.forking:
        yield new_sandbox


@pytest.fixture
def sandbox(shared_sandbox: Sandbox) -> Sandbox:
    shared_sandbox.log.write_text("")
    shared_sandbox.report_file.unlink(missing_ok=True)
    return shared_sandbox


def to_comparable(report: Mapping[str, Any]) -> dict[str, Any]:
    """Everything except the numbers of descriptors."""
    observations = dict(report["seen"])
    observations["environment"] = {**observations["environment"], startup_values.VARIABLE: "a number"}
    observations["descriptors"] = len(observations["descriptors"])
    return observations


async def test_a_forked_process_equals_an_executed_one(sandbox: Sandbox) -> None:
    executed = await sandbox.spawn("0", "a word", spawner=ExecSpawner())
    assert await executed.wait() == 0
    first = await sandbox.read_report()
    forked = await sandbox.spawn("0", "a word")
    assert isinstance(forked, ForkedProcess)
    assert await forked.wait() == 0
    second = await sandbox.read_report()
    assert to_comparable(second) == to_comparable(first)
    assert second["pid"] == forked.pid
    assert (second["seen"]["given"], "TAKEN_AWAY" in second["seen"]["environment"]) == ("given", False)
    assert sandbox.log.read_text() == "said\nsaid\n"


@pytest.mark.parametrize(("args", "code"), [((), 0), (("7",), 7), (("break",), 1)])
async def test_a_forked_process_has_the_exit_code_of_its_command(
    sandbox: Sandbox, args: tuple[str, ...], code: int
) -> None:
    started = await sandbox.spawn(*args)
    assert await started.wait() == code
    assert ("RuntimeError: broken" in sandbox.log.read_text()) == (args == ("break",))
    with pytest.raises(ProcessLookupError):
        started.send_signal(signal.SIGTERM)


async def test_forked_processes_have_different_random_numbers(sandbox: Sandbox) -> None:
    drawn = []
    for _ in range(3):
        await (await sandbox.spawn()).wait()
        drawn.append((await sandbox.read_report())["drawn"])
    assert len(set(drawn)) == 3


@pytest.mark.slow
async def test_processes_survive_their_fork_server(sandbox: Sandbox) -> None:
    first = await sandbox.spawn("wait")
    report = await sandbox.read_report()
    server = sandbox.forking._server
    assert server is not None
    os.kill(server.pid, signal.SIGKILL)
    await waiting.eventually(lambda: not Path(f"/proc/{server.pid}").exists(), "the fork server is gone")
    second = await sandbox.spawn("wait")
    await sandbox.read_report()
    assert isinstance(second, ForkedProcess)
    assert sandbox.forking._server not in (None, server)
    os.kill(report["pid"], 0)
    for process in (first, second):
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), HANG_TIMEOUT_S) == -signal.SIGTERM


async def test_without_a_fork_server_processes_are_executed(sandbox: Sandbox) -> None:
    log = sandbox.directory / "forkserver.log"
    async with ForkSpawner(sandbox.environment, log, modules=["no.such.module"]) as forking:
        for _ in range(2):
            started = await sandbox.spawn("3", spawner=forking)
            assert isinstance(started, asyncio.subprocess.Process)
            assert await started.wait() == 3
        assert forking._server is None
    assert "No module named 'no'" in log.read_text()


async def test_the_fork_server_has_one_thread_and_no_open_files(sandbox: Sandbox) -> None:
    await (await sandbox.spawn()).wait()
    assert sandbox.forking._server is not None
    server = Path(f"/proc/{sandbox.forking._server.pid}")
    log = str(sandbox.directory / "logs" / "forkserver.log")
    assert len(list((server / "task").iterdir())) == 1
    targets = [str(link.readlink()).partition(":[")[0] for link in (server / "fd").iterdir()]
    assert sorted(targets) == sorted(["/dev/null", log, log, "socket"])


async def test_orphans_of_a_process_are_not_adopted_by_the_supervisor(sandbox: Sandbox) -> None:
    started = await sandbox.spawn(command=("/bin/sh", "-c", "sleep 20 & echo $! >&2; exit 4"))
    assert await started.wait() == 4
    orphan = int(sandbox.log.read_text())
    parent = int((PROC / f"{orphan}/stat").read_text().rpartition(")")[2].split()[1])
    os.kill(orphan, signal.SIGKILL)
    assert parent != os.getpid()


async def test_a_fork_that_fails_leaves_no_pipe_open() -> None:
    with mock.patch.object(forkserver, "os") as system:
        system.pipe.side_effect = [(3, 4), (5, 6)]
        system.fork.side_effect = BlockingIOError
        with pytest.raises(BlockingIOError):
            forkserver.fork_orphan()
    assert sorted(call.args[0] for call in system.close.call_args_list) == [3, 4, 5, 6]
