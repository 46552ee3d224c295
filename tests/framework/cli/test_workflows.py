"""Workflows under `sixfold run` and the commands for functions."""

from __future__ import annotations

import asyncio

import pytest
from tests.framework.cli.commands import Sixfold, running
from tests.support.waiting import eventually

from sixfold import bus
from sixfold.machine.clock import SystemClock
from sixfold.workflows import store

APP = """
import asyncio, os, time

from sixfold import Event, Retry, Run, StepError, step, workflow

EXIT = os._exit


class Requested(Event, key="id"):
    id: str


@step(retry=Retry(attempts_max=2, backoff_s=0), timeout_s=0.5)
async def harm(how: str) -> None:
    if how == "exit":
        os._exit(1)
    time.sleep(600)


@step(retry=Retry(attempts_max=1), timeout_s=0.5)
def hang() -> None:
    time.sleep(600)


@step(retry=Retry(attempts_max=1))
async def wait() -> None:
    await asyncio.sleep(2)


@workflow(steps=[harm, hang, wait], start="earliest")
async def risky(event: Requested, run: Run) -> None:
    if event.id == "body":
        EXIT(1)
    elif event.id == "thread":
        await run.step(hang)
    elif event.id in ("exit", "block"):
        await run.step(harm, event.id)
    else:
        await run.step(wait)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "status", "reason"),
    [
        ("exit", "failed", "harm: ProcessDiedError"),
        pytest.param("block", "failed", "harm: ProcessDiedError", marks=pytest.mark.long),
        pytest.param("thread", "failed", "hang: AttemptTimeoutError", marks=pytest.mark.long),
        pytest.param("body", "stuck", "the process ended 3 times", marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(300)
def test_code_that_ends_its_process_stops_only_its_own_run(
    sixfold: Sixfold, how: str, status: str, reason: str
) -> None:
    sixfold.rewrite(APP if how in ("block", "thread") else APP.replace("sleep(2)", "sleep(0.3)"))
    run_ids = ("a", how, "b")
    for run_id in run_ids:
        sixfold.run_ok("--app", str(sixfold.app), "publish", "requested", "--data", f'{{"id": "{run_id}"}}')

    async def wait_for_runs() -> list[store.RunInfo]:
        async with bus.open_bus("embedded:", data_dir=sixfold.data_dir) as log:
            reader = store.RunReader(log, SystemClock(), "risky")

            async def list_stopped() -> list[store.RunInfo]:
                infos = [await reader.read_info(run_id) for run_id in run_ids]
                stopped = [info for info in infos if info is not None and info.status != "running"]
                return stopped if len(stopped) == len(run_ids) else []

            return await eventually(list_stopped, "no run is running", 120, every_s=0.2)

    with running(sixfold, "--app", str(sixfold.app), "run", "risky", ready="partitions assigned"):
        first, harmful, last = asyncio.run(wait_for_runs())
    assert (first.status, harmful.status, last.status) == ("completed", status, "completed")
    assert reason in str(harmful.failure)


def test_commands_for_functions_refuse_to_repeat_a_workflow(sixfold: Sixfold) -> None:
    sixfold.rewrite(APP.replace("EXIT(1)", "pass"))
    app = ("--app", str(sixfold.app))
    sixfold.run_ok(*app, "topics", "apply")
    for name in ("risky", str(sixfold.app), f"{sixfold.app}:risky"):
        assert "is a workflow" in sixfold.run_failing(*app, "invoke", name, "--data", '{"id": "1"}', code=2)
    for name, problem in (("risky", "repeat finished steps"), ("risky.route", "signals twice")):
        sixfold.run_ok(*app, "pause", name)
        assert problem in sixfold.run_failing(*app, "rewind", name, "--to", "earliest", "--tables", "keep", code=2)
