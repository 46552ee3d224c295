"""`sixfold workflows` on the log of real workers. Only `check` gets the code."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from tests.framework.cli.commands import Sixfold, running
from tests.support import travel_app
from tests.support.travel_app import TripApproved, TripWanted, travel
from tests.support.waiting import eventually_sync

from sixfold import App, PermanentError, Run, RunStuckError, bus, workflow
from sixfold.cli import workflows as commands
from sixfold.machine.clock import SystemClock
from sixfold.testing import SyncHarness
from sixfold.testing.harness import ManualClock

CODE = Path(travel_app.__file__).read_text()
FIXED_CODE = CODE.replace("100 // trip.nights", "100 * trip.nights")


@pytest.fixture
def harness(sixfold: Sixfold) -> Iterator[SyncHarness]:
    """Has a run that has completed after retries, one that is stuck, and two that wait."""
    with SyncHarness(travel, data_dir=sixfold.data_dir, clock=ManualClock(SystemClock().now())) as harness:
        harness.publish(TripWanted(trip="done", city="Rome"), TripWanted(trip="free", nights=0))
        harness.publish(TripWanted(trip="w/[bold]"), TripWanted(trip="w2"))
        harness.until_idle()
        harness.publish(TripApproved(trip="done"))
        harness.until_idle()
        yield harness


def list_ids(sixfold: Sixfold, *options: str) -> list[str]:
    return [run["id"] for run in sixfold.json("workflows", "list", *options)["runs"]]


def test_pages_list_each_run_once_and_show_has_its_timeline(sixfold: Sixfold, harness: SyncHarness) -> None:
    harness.stop()
    listed = list[str]()
    options = list[str]()
    for _ in range(5):
        page = sixfold.json("workflows", "list", "--limit", "1", *options)
        listed += [f"{run['workflow']} {run['id']}" for run in page["runs"]]
        options = ["--after", page["next"]]
    assert listed == ["travel done", "travel free", "travel w/[bold]", "travel w2", "visa done"]
    assert page["next"] is None
    assert list_ids(sixfold, "--status", "stuck") == ["free"]
    assert list_ids(sixfold, "travel", "--status", "completed") == ["done"]
    assert "w/[bold]" in sixfold.run_ok("workflows", "list", "--prefix", "w/")

    run = sixfold.json("workflows", "show", "travel", "done")
    assert run["result"] == {"room": "room in Rome", "visa": "visa for done"}
    assert [(span["kind"], span["status"]) for span in run["timeline"]] == [
        *(("start", "received"), ("step", "completed"), ("timer", "cancelled"), ("wait", "completed")),
        *(("signal", "received"), ("child", "completed"), ("emit", "emitted"), ("end", "completed")),
    ]
    assert [attempt["number"] for attempt in run["timeline"][1]["attempts"]] == [1, 2, 3]
    assert re.search(r"attempt 2 .*failed .*ConnectionError", sixfold.run_ok("workflows", "show", "travel", "done"))
    assert "waits for signal travel.approved, timer until" in sixfold.run_ok("workflows", "show", "travel", "w2")
    assert "ZeroDivisionError" in sixfold.run_ok("workflows", "show", "travel", "free")
    assert "has no run 'w3'" in sixfold.run_failing("workflows", "show", "travel", "w3", code=1)
    for name in ("travl", "no/topic"):
        assert "travel, visa" in sixfold.run_failing("workflows", "list", name, code=2)


def test_cancel_and_resume_report_their_effect(
    sixfold: Sixfold, harness: SyncHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commands, "WORKER_WAIT_S", 30)
    assert "travel has stuck runs: 1" in sixfold.run("doctor").stdout
    resumed = sixfold.run("workflows", "resume", "travel", "--all")
    assert (resumed.returncode, "free: stuck: ZeroDivisionError" in resumed.stdout) == (1, True)
    assert "is not stuck" in sixfold.run_failing("workflows", "resume", "travel", "w2", code=1)
    assert "already ended" in sixfold.run_failing("workflows", "cancel", "travel", "done", code=1)
    assert sixfold.json("workflows", "cancel", "travel", "free", "--force")["status"] == "cancelled"
    harness.stop()
    monkeypatch.setattr(commands, "WORKER_WAIT_S", 0.01)
    assert "no worker has handled it yet" in sixfold.run_ok("workflows", "cancel", "travel", "w2")
    harness.start()
    harness.until_idle()
    run = sixfold.json("workflows", "show", "travel", "w2")
    assert (run["status"], run["timeline"][-2]["name"]) == ("cancelled", "release")


def test_resume_continues_the_failed_runs_of_a_period_and_changes_a_version(
    sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch
) -> None:
    outages = ["hotel"]

    async def book() -> None:
        if outages:
            raise PermanentError("down")

    @workflow(on=TripWanted, name="travel", steps=[book], version=2)
    async def flow(trip: TripWanted, run: Run) -> None:
        if trip.nights == 0:
            raise PermanentError("no nights")
        await (run.step(book) if trip.nights == 1 else asyncio.sleep(1 // (2 - run.version)))

    monkeypatch.setattr(commands, "WORKER_WAIT_S", 30)
    with SyncHarness(flow, data_dir=sixfold.data_dir, clock=ManualClock(SystemClock().now())) as harness:
        harness.publish(*(TripWanted(trip=f"t-{nights}", nights=nights) for nights in range(3)))
        harness.until_idle()
        outages.clear()
        resume = ("workflows", "resume", "travel")
        assert "no run of travel has failed" in sixfold.run_ok(*resume, "--failed-since", "2h", "--failed-until", "1h")
        result = sixfold.run(*resume, "--failed-since", "1h")
        assert (result.returncode, "t-0: failed: " in result.stdout) == (1, True)
        assert "t-2: running" in sixfold.run_ok(*resume, "t-2", "--version", "1")
        harness.until_idle()
        assert list_ids(sixfold, "--status", "failed") == ["t-0"]


def test_a_run_that_the_code_cannot_replay_is_cancelled_only_by_force(
    sixfold: Sixfold, harness: SyncHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    @workflow(on=TripWanted, name="travel")
    async def changed(trip: TripWanted, run: Run) -> None:
        await asyncio.sleep(1)

    monkeypatch.setattr(commands, "WORKER_WAIT_S", 30)
    harness.stop()
    with SyncHarness(changed, data_dir=sixfold.data_dir, clock=harness.clock):
        result = sixfold.run("workflows", "cancel", "travel", "w2")
        assert (result.returncode, "--force" in result.stderr) == (1, True)
        assert sixfold.json("workflows", "cancel", "travel", "w2", "--force")["status"] == "cancelled"


def test_check_names_each_run_that_the_code_would_stop_and_writes_nothing(
    sixfold: Sixfold, harness: SyncHarness
) -> None:
    harness.stop()

    def check(name: str, code: str, *options: str) -> tuple[int, str]:
        path = sixfold.data_dir.parent / f"{name}.py"
        path.write_text(code)
        result = sixfold.run("workflows", "check", str(path), *options)
        return result.returncode, result.stdout

    async def read_ends() -> dict[Any, bus.Offsets]:
        async with bus.open_bus("embedded:", data_dir=sixfold.data_dir) as log:
            counts = await log.count_partitions()
            return await log.written_offsets(
                [bus.TopicPartition(name, n) for name in counts for n in range(counts[name])]
            )

    ends = asyncio.run(read_ends())
    code, output = check("unchanged", CODE)
    assert (code, "travel/free would stay stuck: ZeroDivisionError" in output) == (1, True)
    code, output = check("fixed", FIXED_CODE)
    assert (code, "travel: 3 open runs replayed, 0 would be stuck; 1 would no longer be stuck" in output) == (0, True)
    reordered = FIXED_CODE.replace("    room = await", "    await run.step(release, trip)\n    room = await")
    code, output = check("reordered", reordered, "--json")
    problems = json.loads(output)["workflows"][1]["problems"]
    assert (code, [problem["run_id"] for problem in problems]) == (1, ["free", "w/[bold]", "w2"])
    assert "the history has: step reserve; the code now does: step release" in problems[1]["reason"]
    renamed = FIXED_CODE.replace("def travel(", "def journey(")
    code, output = check("renamed", renamed)
    assert (code, "travel: the code lacks this workflow, which has 3 open runs" in output) == (1, True)
    assert check("other_app", renamed, "--ignore", "travel")[0] == 0
    assert asyncio.run(read_ends()) == ends


@pytest.mark.slow
def test_status_reports_the_stuck_runs_of_a_workflow_without_workers(sixfold: Sixfold, harness: SyncHarness) -> None:
    harness.stop()
    with running(sixfold, "run", f"{sixfold.app}:accept", ready="partitions assigned"):
        eventually_sync(lambda: "travel has stuck runs: 1" in sixfold.run("status").stdout, "status has the run")


@pytest.mark.slow
def test_status_reports_a_stuck_run_and_a_client_waits_through_the_restart_that_fixes_it(sixfold: Sixfold) -> None:
    sixfold.rewrite(CODE)
    with App("trips", (travel,)).sync_client(data_dir=sixfold.data_dir, timeout_s=120) as client:
        with running(sixfold, "run", str(sixfold.app), ready="partitions assigned") as worker:
            eventually_sync(
                lambda: sixfold.run("workflows", "list", "travel").returncode == 0, "the workflow has started"
            )
            stuck = client.start(travel, TripWanted(trip="free", nights=0))
            with pytest.raises(RunStuckError):
                stuck.result()
            eventually_sync(lambda: "travel has stuck runs: 1" in sixfold.run("status").stdout, "status has the run")
            waiting = client.start(travel, TripWanted(trip="t"))
            pool = ThreadPoolExecutor(1)
            result = pool.submit(waiting.result)
            pool.shutdown(wait=False)
            assert not waiting.is_duplicate()
            worker.kill()  # it owns the embedded log
        sixfold.rewrite(FIXED_CODE)
        with running(sixfold, "run", str(sixfold.app), ready="partitions assigned"):
            waiting.signal(TripApproved(trip="t"))
            assert result.result().visa == "visa for t"
            eventually_sync(lambda: stuck.describe().status == "running", "the new worker has resumed the run")
