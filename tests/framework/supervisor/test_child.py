"""Child processes: start, crash, stop, and the end of the supervisor."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import random
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.support import buses, waiting
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.supervisor import (
    child,
    control,
    entrypoint,
    function_processes,
    member_names,
    plan,
    startup_values,
    supervisor_channel,
)
from sixfold.supervisor.child import Child, ChildEvent, ChildState, RestartPolicy
from sixfold.supervisor.plan import ProcessSpec
from sixfold.supervisor.process_manager import Supervisor
from sixfold.worker.control import settings
from sixfold_events.records.type_registry import TypeRegistry

QUICK = RestartPolicy(backoff_s=0.01, backoff_max_s=0.05, stop_s=0.5)

READY = """
import os, signal, threading
from sixfold.supervisor.supervisor_channel import SupervisorChannel
line = SupervisorChannel.from_environment(os.environ)
assert "lifeline_fd" not in os.environ.get("SIXFOLD_STARTUP", "")
line.watch(lambda: print("lost", flush=True), grace_s=0.2)
line.report_ready()
print("serving as", line.name, flush=True)
"""
SERVE = READY + "signal.pause()\n"
STUBBORN = "import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\n" + READY + "while True: signal.pause()\n"


@contextlib.asynccontextmanager
async def run_child(tmp_path: Path, *command: str, **options: Any) -> AsyncIterator[Child]:
    supervised = Child(
        ProcessSpec(name="this.child", command=command),
        log=tmp_path / "logs" / "this.child.log",
        clock=clocks.SystemClock(),
        rng=random.Random(1),
        environment=os.environ,
        policy=QUICK,
        **options,
    )
    try:
        yield supervised
    finally:
        await asyncio.wait_for(supervised.stop(), HANG_TIMEOUT_S)
        await supervised.close()


BLOCKS_ONCE = """
import asyncio, sys, threading
from pathlib import Path
from sixfold.supervisor import entrypoint, supervisor_channel, startup_values
from sixfold_events.records.type_registry import TypeRegistry

supervisor_channel.HEARTBEAT_INTERVAL_S = {alive_s}

async def serve(process):
    process.ready()
    blocked = process.data_dir / "blocked"
    if not blocked.exists():
        blocked.touch()
        threading.Event().wait()
    await asyncio.sleep({goes_on_s})
    process.finished = True

asyncio.run(entrypoint.run_process(entrypoint.Entrypoint(
    name="this.child", data_dir=Path(sys.argv[1]), registry=TypeRegistry(), run=serve, bus_url=None
)))
"""


@pytest.mark.slow
async def test_an_unresponsive_service_is_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its event loop is blocked, so nothing in it can end it. The next one answers, and is left alone until it has finished."""
    silent_s = 2.0
    reasons: list[str] = []
    monkeypatch.setattr(supervisor_channel, "HEARTBEAT_TIMEOUT_S", silent_s, raising=False)
    program = BLOCKS_ONCE.format(goes_on_s=1.5 * silent_s, alive_s=silent_s / 12)
    command = (sys.executable, "-c", program, str(tmp_path))
    async with run_child(tmp_path, *command, on_change=lambda child: reasons.append(child.status().reason)) as child:
        await asyncio.wait_for(child.start(), HANG_TIMEOUT_S)
        await waiting.eventually(lambda: child.state is ChildState.STOPPED, "the second one has finished")
    assert child.status().restarts == 1
    assert "killed: its event loop was blocked for 2 s" in reasons


async def test_a_slow_supervisor_does_not_miss_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor_channel, "HEARTBEAT_TIMEOUT_S", 0.001 * supervisor_channel.HEARTBEAT_WAITS)
    supervisor_end, child_end = socket.socketpair()
    supervisor_end.setblocking(False)
    clock = clocks.SystemClock()
    with supervisor_end:
        monitor_task = asyncio.create_task(
            supervisor_channel.wait_until_unresponsive(supervisor_end, lambda state: None)
        )
        with child_end:
            for _ in range(50):
                child_end.send(supervisor_channel.HEARTBEAT)
                until_s = clock.monotonic() + 0.003
                while clock.monotonic() < until_s:
                    pass
                for _ in range(4):
                    await asyncio.sleep(0)
        assert not await monitor_task


async def test_a_long_reason_is_cut_between_words_and_says_so(tmp_path: Path) -> None:
    async with run_child(tmp_path, sys.executable, "-c", "import sys; sys.exit('damage ' * 100)") as child:
        child.apply(ChildEvent.START)
        await waiting.eventually(lambda: child.status().restarts >= 1, "a restart")
        assert child.status().reason.endswith(" damage … (the rest is in its log)")


async def test_a_child_that_does_not_start_is_retried_and_reported(tmp_path: Path) -> None:
    async with run_child(tmp_path, sys.executable, "-c", "import sys; sys.exit('error: the disk is on fire')") as child:
        child.apply(ChildEvent.START)
        await waiting.eventually(lambda: child.status().restarts >= 3, "several restarts")
        assert child.status().reason == "exit code 1: error: the disk is on fire"
        with pytest.raises(control.ControlError, match=r"this.child does not start; retries continue: .* on fire"):
            await asyncio.wait_for(child.start(crashes_max=2), HANG_TIMEOUT_S)
        restarts = child.status().restarts
        await waiting.eventually(lambda: child.status().restarts > restarts, "it is tried on")
    assert child.status().state == "stopped"
    async with run_child(tmp_path, "/no/such/program") as child:
        child.apply(ChildEvent.START)
        await waiting.eventually(lambda: child.status().restarts >= 1, "a restart")
        assert child.status().reason.startswith("cannot start")


async def test_a_function_that_is_killed_at_its_start_is_restarted_with_a_delay(tmp_path: Path) -> None:
    program = "import os, signal; os.kill(os.getpid(), signal.SIGKILL)"
    async with run_child(tmp_path, sys.executable, "-c", program) as child:
        starting = asyncio.create_task(function_processes._start(child))
        await waiting.eventually(lambda: child.status().restarts >= 2, "restarts that were due")
    await asyncio.wait_for(starting, HANG_TIMEOUT_S)
    assert child.state is ChildState.STOPPED


async def test_a_child_that_does_not_stop_is_killed(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    async with run_child(tmp_path, sys.executable, "-c", STUBBORN) as child:
        await asyncio.wait_for(child.start(), HANG_TIMEOUT_S)
        started_s = loop.time()
    assert loop.time() - started_s >= QUICK.stop_s


async def test_a_failing_listener_does_not_stop_restarts(tmp_path: Path) -> None:
    def broken(child: Child) -> None:
        raise OSError(28, "No space left on device")

    async with run_child(tmp_path, sys.executable, "-c", SERVE, on_change=broken) as child:
        await asyncio.wait_for(child.start(), HANG_TIMEOUT_S)
        pid = child.status().pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        await waiting.eventually(
            lambda: child.status().restarts == 1 and child.state is ChildState.RUNNING, "it is back"
        )


@pytest.mark.parametrize("program", [SERVE, STUBBORN], ids=["serves", "ignores SIGTERM"])
async def test_a_process_ends_after_its_supervisor(program: str) -> None:
    """The kernel closes the lifeline of a killed supervisor."""
    supervisor_end, child_end = socket.socketpair()
    environment = startup_values.add(os.environ, {startup_values.Key.LIFELINE_FD: child_end.fileno()})
    with supervisor_end:
        with child_end:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", program),
                env=environment,
                pass_fds=[child_end.fileno()],
                stdout=asyncio.subprocess.PIPE,
            )
        assert await supervisor_channel.wait_until_ready(supervisor_end)
    output, _ = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert b"lost" in output


def test_the_restart_delay_grows_up_to_a_limit() -> None:
    policy = RestartPolicy(backoff_s=0.2, backoff_max_s=30.0, jitter=0.2)
    rng = random.Random(6)
    waits = [child.compute_delay_s(policy, failures, rng) for failures in range(1, 2000)]
    for failures, wait in enumerate(waits, start=1):
        expected = min(30.0, 0.2 * 2 ** min(failures - 1, 30))
        assert 0.8 * expected <= wait <= 1.2 * expected
    assert len({round(wait, 6) for wait in waits[20:]}) > 1000


def test_a_steady_process_restarts_with_the_shortest_delay() -> None:
    policy = RestartPolicy(steady_s=30.0)
    assert child.count_failures_after(policy, 5, ran_s=1.0) == 6
    assert child.count_failures_after(policy, 5, ran_s=30.0) == 1


def test_a_process_is_killed_only_after_all_deadlines_of_its_workers() -> None:
    assert RestartPolicy().stop_s > settings.DEFAULT.stop_s >= settings.DEFAULT.drain_s


async def test_the_ready_file_exists_while_a_process_is_ready(tmp_path: Path) -> None:
    mark = tmp_path / "run" / f"this.one{entrypoint.READY_SUFFIX}"
    mark.parent.mkdir()
    mark.touch()
    marker_states: list[bool] = []

    async def serve(process: Process) -> None:
        marker_states.append(mark.exists())
        process.ready()
        marker_states.append(mark.exists())

    await entrypoint.run_process(
        entrypoint.Entrypoint(name="this.one", data_dir=tmp_path, registry=TypeRegistry(), run=serve, bus_url=None)
    )
    assert marker_states == [False, True]
    assert not mark.exists()


def test_a_process_takes_the_lowest_free_number(tmp_path: Path) -> None:
    with member_names.reserve_member_name(tmp_path, "run.orders") as first:
        with (
            member_names.reserve_member_name(tmp_path, "run.orders") as second,
            member_names.reserve_member_name(tmp_path, "run.bills") as other,
        ):
            assert len({first, second, other}) == 3
        with member_names.reserve_member_name(tmp_path, "run.orders") as third:
            assert third == second
    with member_names.reserve_member_name(tmp_path, "run.orders") as again:
        assert again == first


@pytest.mark.parametrize("kind", ["run.a+b", "run." + "x" * 400, "run.größe/1"])
def test_a_member_name_is_valid_in_kafka_and_differs_between_data_directories(tmp_path: Path, kind: str) -> None:
    with (
        member_names.reserve_member_name(tmp_path / "a", kind) as one,
        member_names.reserve_member_name(tmp_path / "b", kind) as two,
    ):
        assert re.fullmatch(r"[A-Za-z0-9._-]{1,249}", one)
        assert one != two


async def test_a_process_has_a_stable_member_name_on_kafka(bus_location: buses.BusLocation) -> None:
    member_names: list[str | None] = []

    async def run(process: Process) -> None:
        member_names.append(process.member)

    process_entrypoint = entrypoint.Entrypoint(
        name="run.orders",
        data_dir=bus_location.data_dir,
        registry=TypeRegistry([]),
        run=run,
        bus_url=bus_location.url,
        is_singleton=False,
    )
    await entrypoint.run_process(process_entrypoint)
    await entrypoint.run_process(process_entrypoint)
    with mock.patch.dict(os.environ, startup_values.add({}, {startup_values.Key.MEMBER: "mine"})):
        await entrypoint.run_process(process_entrypoint)
    assert member_names[2] == "mine"
    assert member_names[0] == member_names[1]
    assert (member_names[0] is not None) is bus_location.is_kafka


async def test_down_neither_signals_the_process_that_a_lock_names_nor_follows_a_link(tmp_path: Path) -> None:
    """Scripts on an instance can write to the lock file, and could name another process or another file."""
    lock = tmp_path / control.DIRECTORY / f"{control.DETACHED}.lock"
    supervisor = Supervisor(plan.Settings(data_dir=tmp_path), lambda child: None)
    other = await asyncio.create_subprocess_exec("sleep", "60")
    async with control.serve(tmp_path, supervisor, control.DETACHED):
        with lock.open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(str(other.pid))
            file.flush()
            with pytest.raises(control.ControlError, match="has not ended within"):
                await control.shut_down(tmp_path, control.DETACHED, timeout_s=0.1)
        assert supervisor.stopping.is_set()
        other.kill()
        assert await other.wait() == -signal.SIGKILL

        target = lock.rename(tmp_path / "another file")
        lock.symlink_to(target)
        with pytest.raises(OSError, match="symbolic links"):
            await control.shut_down(tmp_path, control.DETACHED)
        assert target.read_text() == str(other.pid)


async def test_a_stop_also_ends_a_start_that_waits_for_an_earlier_stop(tmp_path: Path) -> None:
    async with run_child(tmp_path, sys.executable, "-c", SERVE) as supervised:
        await supervised.start()
        supervised.apply(ChildEvent.STOP)
        await asyncio.wait_for(asyncio.gather(supervised.start(), supervised.stop()), HANG_TIMEOUT_S)
        assert supervised.state is ChildState.STOPPED
