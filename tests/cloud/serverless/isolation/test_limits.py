"""The limits count what real processes use, and nothing that they only reserve."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest
from tests.conftest import missing

from sixfold.machine import platform
from sixfold.machine.clock import SystemClock
from sixfold_functions.serverless.isolation import limits

LIMIT_MB = 64
HOLD = "import os; data = b'x' * (24 << 20); os.read(0, 1)"
ORDINARY = """
import mmap, os, threading
for _ in range(32):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
reserved = mmap.mmap(-1, 1 << 30, flags=mmap.MAP_PRIVATE)
with open("table", "wb+") as file:
    file.truncate(100 << 20)
    table = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
sum(table[::4096])
shared = b"x" * (30 << 20)
for _ in range(3):
    if not os.fork():
        os.read(0, 1)
        os._exit(0)
print(flush=True)
os.read(0, 1)
"""


class CountingClock(SystemClock):
    """Counts the measurements."""

    def __init__(self) -> None:
        super().__init__()
        self.sleeps = asyncio.Semaphore(0)

    async def sleep(self, seconds: float) -> None:
        self.sleeps.release()
        await super().sleep(seconds)


async def start(source: str, directory: Path) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    command = (sys.executable, "-S", "-W", "ignore", "-c", source)
    return await asyncio.create_subprocess_exec(*command, cwd=directory, stdin=pipe, stdout=pipe)


@pytest.mark.parametrize(
    "source",
    [
        pytest.param("import os; data = b'x' * (70 << 20); os.read(0, 1)", id="itself"),
        pytest.param(
            "import mmap, os; m = mmap.mmap(-1, 70 << 20); m[::4096] = bytes(70 << 8); os.read(0, 1)", id="shared"
        ),
        pytest.param(
            "import subprocess, sys, threading\n"
            f"for _ in range(3): threading.Thread(target=subprocess.run, args=([sys.executable, '-c', {HOLD!r}],)).start()",
            id="with its subprocesses",
        ),
    ],
)
async def test_a_process_above_its_limit_is_killed(source: str, tmp_path: Path) -> None:
    child = await start(source, tmp_path)
    exceeded = await limits.enforce_limits(SystemClock(), child.pid, LIMIT_MB)
    assert exceeded.reason == "exceeded its memory limit of 64 MB"
    await child.communicate(b"\n")
    assert child.returncode == -9


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("for _ in range(1024): _thread.start_new_thread(signal.pause, ())", "1024 processes and threads"),
        ("os.fork()\nfor _ in range(512): _thread.start_new_thread(signal.pause, ())", "1024 processes and threads"),
        ("for name in 'ab': open(name, 'wb').write(bytes(600_000))", "1 MB for its files"),
        ("file = tempfile.TemporaryFile(dir='.'); file.write(bytes(2 << 20))", "1 MB for its files"),
    ],
)
async def test_processes_threads_and_files_are_limited(
    statement: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FILES_MB_MAX", 1)
    child = await start(f"import _thread, os, signal, tempfile\n{statement}\nos.read(0, 1)", tmp_path)
    directories = [limits.LimitedDirectory(tmp_path, "its files")]
    assert (await limits.enforce_limits(SystemClock(), child.pid, 1024, directories)).reason.endswith(reason)
    await child.communicate(b"\n")
    assert child.returncode == -9


async def test_stacks_reserved_addresses_mapped_files_and_forks_do_not_count(tmp_path: Path) -> None:
    if platform.find_file_system_type(tmp_path) == "tmpfs":
        missing("a temporary directory on a disk, because a mapped file in tmpfs is memory; set TMPDIR")
    child = await start(ORDINARY, tmp_path)
    clock = CountingClock()
    assert child.stdout
    await child.stdout.readline()
    limit_task = asyncio.create_task(limits.enforce_limits(clock, child.pid, LIMIT_MB))
    measured_task = asyncio.create_task(clock.sleeps.acquire())
    await asyncio.wait([limit_task, measured_task], return_when=asyncio.FIRST_COMPLETED)
    limit_task.cancel()
    measured_task.cancel()
    await child.communicate(b"\n")
    assert child.returncode == 0
