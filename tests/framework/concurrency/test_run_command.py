"""A command ends within its time limit, and leaves no process behind unless it may."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from pathlib import Path

import pytest
from tests.support.waiting import eventually

from sixfold.concurrency import commands
from sixfold.machine import platform
from sixfold.supervisor import child

START_CHILD = "sleep 600 & echo $! > pid.new; mv pid.new pid"


def is_running(pid: int) -> bool:
    return b"sleep" in platform.read_process_file(pid, "cmdline")


async def test_only_the_end_of_the_output_is_kept() -> None:
    outcome = await commands.run(("sh", "-c", "seq 100000; echo last >&2; exit 3"), timeout_s=600)
    assert outcome.exit_code == 3
    assert outcome.output.endswith("100000\nlast")
    assert len(outcome.output) <= commands.OUTPUT_BYTES_MAX


async def test_a_pipe_passes_more_than_its_buffer_holds() -> None:
    data = os.urandom(1 << 20)
    outcome = await commands.run(["cat"], timeout_s=600, stdin=data, stdout=subprocess.PIPE, stderr=None)
    assert outcome == commands.Outcome(0, "", data)


async def test_a_command_is_killed_at_its_time_limit() -> None:
    outcome = await commands.run(("sleep", "600"), timeout_s=0.01)
    assert outcome.exit_code is None


async def test_a_cancellation_kills_the_children_too(tmp_path: Path) -> None:
    command = ("sh", "-c", f"{START_CHILD}; wait")
    task = asyncio.create_task(commands.run(command, directory=tmp_path, timeout_s=600, may_leave_children=True))
    await eventually((tmp_path / "pid").exists, "the child starts")
    pid = int((tmp_path / "pid").read_text())
    await eventually(lambda: is_running(pid), "the child runs")
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await eventually(lambda: not is_running(pid), "the child ends")


async def test_a_child_outlives_its_command_only_on_request(tmp_path: Path) -> None:
    command = ("sh", "-c", START_CHILD)
    await commands.run(command, directory=tmp_path, timeout_s=600, may_leave_children=True)
    kept_pid = int((tmp_path / "pid").read_text())
    await commands.run(command, directory=tmp_path, timeout_s=600)
    killed_pid = int((tmp_path / "pid").read_text())
    await eventually(lambda: is_running(kept_pid) and not is_running(killed_pid), "only the first child runs")
    os.kill(kept_pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("code", "text"), [(3, "exit code 3"), (-9, "killed by SIGKILL"), (-99, "killed by signal 99")]
)
def test_an_exit_is_described_by_its_code_or_signal(code: int, text: str) -> None:
    assert commands.describe_exit(code) == text


@pytest.mark.parametrize(("level", "text"), [("info", "exit code 3"), ("error", "exit code 3: ready")])
def test_the_last_log_entry_explains_an_exit_only_if_it_is_an_error(level: str, text: str) -> None:
    assert child.describe_exit(3, f'{{"level": "{level}", "event": "ready"}}') == text
