"""`make demo` as a user starts it: what it shows, how it fails, and that it always leaves the machine as it was."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from subprocess import DEVNULL, PIPE

import pytest
from examples.demo import steps, system
from tests.support import leftovers
from tests.support.checkout import ROOT, Checkout
from tests.support.tree import Tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]


async def run(
    data_dir: Path, checkout: Path, *options: str, script: str = "", ctrl_c_at: Sequence[str] = ()
) -> tuple[int, str, str]:
    """Runs examples/demo, or the script behind `make demo`. Returns its exit code, its output and its errors."""
    program = [str(ROOT / "examples" / "demo.sh"), script] if script else [sys.executable, "-m", "examples.demo"]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")}
    other_bus = "kafka://127.0.0.1:1"  # of some other system of the user's
    environment = {**inherited, "SIXFOLD_DATA_DIR": str(data_dir), "SIXFOLD_BUS": other_bus, "PYTHON": sys.executable}
    command = [*program, "--repository", str(checkout), *options]
    demo = await asyncio.create_subprocess_exec(
        *command, cwd=ROOT, env=environment, stdin=DEVNULL, stdout=PIPE, stderr=PIPE
    )
    assert demo.stderr is not None
    for text in ctrl_c_at:
        await demo.stderr.readuntil(text.encode())
        demo.send_signal(signal.SIGINT)
    out, errors = await demo.communicate()
    assert b"Traceback" not in errors
    return await demo.wait(), out.decode(), errors.decode()


@pytest.fixture
async def checkout(tmp_path: Path) -> AsyncIterator[Checkout]:
    """What is pushed; where the test fails, what it left behind is ended."""
    yield await Checkout(tmp_path / "checkout").make()
    system.kill_processes(leftovers.processes_of(tmp_path))


async def test_a_run_shows_every_step_and_leaves_no_process(tmp_path: Path, checkout: Checkout) -> None:
    commit = await checkout.git("rev-parse", "HEAD")
    code, out, errors = await run(tmp_path / "data", checkout.folder, "--json")
    assert code == 0, errors
    lines = json.loads(out)
    assert [line["step"] for line in lines] == [step.title for step in steps.STEPS]
    assert lines[3]["what"] == f"revision {commit[:12]} answers on i-1, i-2, i-3"
    assert lines[4]["what"].endswith("requests during the release, none failed")
    await leftovers.none_left(tmp_path)


async def test_a_failing_hook_is_the_reason_and_leaves_no_process(tmp_path: Path, checkout: Checkout) -> None:
    checkout.break_script("validate.sh", "i-2", 7)
    checkout.break_script("stop.sh", "i-1", 8)
    start = checkout.service / "scripts" / "start.sh"
    start.write_text(start.read_text().replace('"$(dirname "$0")/stop.sh"\n', ""))
    await checkout.commit("No good")
    code, out, errors = await run(tmp_path / "data", checkout.folder)
    assert (code, out) == (1, "")
    assert "error: Run its pipeline: pipeline sixfold failed" in errors
    assert "i-2: ValidateService failed: script scripts/validate.sh failed with exit code 7" in errors
    assert (tmp_path / "data" / "demo" / "deploy" / "instances" / "i-1" / "root" / "run" / "web.json").exists()
    await leftovers.none_left(tmp_path)


async def test_an_interrupted_run_ends_what_it_started(tmp_path: Path, checkout: Checkout) -> None:
    """Also if Ctrl-C comes again while it cleans up."""
    moments = ("stages source, build, deploy succeeded", "Stop what was started")
    code, out, errors = await run(tmp_path / "data", checkout.folder, ctrl_c_at=moments)
    assert (code, out) == (130, "")
    assert "ended by SIGINT" in errors
    await leftovers.none_left(tmp_path)


async def test_a_system_that_runs_there_is_neither_replaced_nor_stopped(tmp_path: Path, checkout: Checkout) -> None:
    folder = tmp_path / "data" / system.FOLDER
    tree = Tree(folder, only="git")
    folder.mkdir(parents=True)
    (folder / system.MARK).touch()
    await tree.start()
    try:
        (folder / "kept").touch()
        code, out, errors = await run(tmp_path / "data", checkout.folder)
        assert (code, out) == (2, "")
        assert f"a system runs on {folder} (pid {tree.pid})" in errors
        assert f"stop that one first: sixfold --data-dir {folder} down" in errors
        assert (folder / "kept").exists()
    finally:
        assert await tree.stop() == 0
    await leftovers.none_left(tmp_path)


@pytest.mark.kafka
async def test_on_kafka_it_runs_twice_on_one_cluster(java: None, tmp_path: Path, checkout: Checkout) -> None:
    data_dir = tmp_path / "data"
    for run_number in (1, 2):
        code, out, errors = await run(data_dir, checkout.folder, "--json", script="kafka")
        assert code == 0, errors
        what = [line["what"] for line in json.loads(out)]
        assert ("on what an earlier run left" in what[0]) == (run_number == 2)
        await leftovers.none_left(tmp_path, deadline_s=10)
    (former,) = data_dir.glob("demo-*")
    former.rename(tmp_path / "elsewhere")
    code, out, errors = await run(data_dir, checkout.folder, script="kafka")
    assert (code, out) == (2, "")
    assert "has keys and a volume of another data folder" in errors
    await leftovers.none_left(tmp_path, deadline_s=10)
