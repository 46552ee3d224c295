"""`sixfold pipeline …` as it is typed: what it prints, and its exit codes."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from tests.functions.git.client import Git
from tests.functions.pipeline import world as worlds
from tests.functions.pipeline.world import World, yaml
from tests.runtime.cli.commands import Sixfold

from sixfold_events.types.pipeline import PipelineFailed
from sixfold_functions.pipeline.history import History


@pytest.fixture
def sixfold(tmp_path: Path) -> Sixfold:
    """Commands on a folder where one execution failed in its build, and one at its definition."""
    folder = tmp_path / "data"
    folder.mkdir()

    async def happen() -> None:
        async with worlds.harness(folder) as harness:
            world = await worlds.world(tmp_path, harness)
            await world.run("version: 1\nstages: []\n")
            await world.run(yaml("echo the reason; exit 7"))

    asyncio.run(happen())
    return Sixfold(folder)


def test_executions_are_listed_shown_and_retried(sixfold: Sixfold) -> None:
    newest, broken = sixfold.json("pipeline", "list")
    assert (newest["status"], broken["status"]) == ("Failed", "Failed")
    assert "pipeline.yaml:1: name is missing" in broken["reason"]
    assert newest["execution"] in sixfold.good("pipeline", "list")
    assert sixfold.json("pipeline", "show", newest["execution"]) == newest
    drawn = sixfold.good("pipeline", "show", "web")
    assert "exit code 7" in " ".join(drawn.split())
    assert "  the reason" in drawn
    followed = sixfold.run("pipeline", "show", "web", "--commit", newest["commit"], "--follow", "--json")
    assert (followed.returncode, json.loads(followed.stdout)) == (1, newest)
    logs = sixfold.spawn("pipeline", "logs", "web").stdout.splitlines()
    assert logs[-2:] == ["the reason", "== command 1 of 1 (echo the reason; exit 7) failed with exit code 7"]
    lines = [json.loads(line) for line in sixfold.spawn("pipeline", "logs", "web", "--json").stdout.splitlines()]
    assert [each["text"] for each in lines] == logs
    assert {(each["stage"], each["action"]) for each in lines} == {("build", "build")}
    assert sixfold.json("pipeline", "retry", newest["execution"])["execution"] == newest["execution"]

    async def go_on() -> int:
        async with worlds.harness(sixfold.data_dir) as harness:
            await harness.until_idle()
            return len(await harness.emitted(PipelineFailed))

    assert asyncio.run(go_on()) == 3


def test_an_execution_that_runs_is_stopped_and_the_newest_one_begins(sixfold: Sixfold) -> None:
    async def happen(*pushes: str) -> list[tuple[str, str]]:
        async with worlds.harness(sixfold.data_dir) as harness:
            home = sixfold.data_dir.parent / "home"
            world = World(harness, Git(home, sixfold.data_dir), home / "work")
            for note in pushes:
                await world.push(yaml("mkdir dist", "echo 1 > dist/version"), note=note)
            await harness.until_idle()
            async with History(harness.process) as history:
                return [(each.status, each.reason) for each in history.view.executions.values()][2:]

    assert [status for status, _ in asyncio.run(happen("1"))] == ["InProgress"]
    running = sixfold.json("pipeline", "list")[0]["execution"]
    assert [status for status, _ in asyncio.run(happen("2", "3"))] == ["InProgress", "Superseded", "Waiting"]
    assert sixfold.json("pipeline", "stop", running)["execution"] == running
    first, (superseded, _), (newest, _) = asyncio.run(happen())
    assert first == ("Failed", "deploy was stopped by operator:cli")
    asked = json.loads(sixfold.good("tail", "deploy.requests", "--json").splitlines()[0])["data"]
    stopped = json.loads(sixfold.good("tail", "deploy.requests", "--json").splitlines()[1])["data"]
    assert stopped["deployment_id"] == asked["deployment_id"], "the deployment is stopped, too"
    assert (superseded, newest) == ("Superseded", "InProgress")
    refused = sixfold.bad("pipeline", "stop", running, code=2)
    assert "only an execution that is InProgress" in " ".join(refused.split())


def test_what_cannot_be_done_says_what_to_do(sixfold: Sixfold, tmp_path: Path) -> None:
    unknown = " ".join(sixfold.bad("pipeline", "show", "nothing", code=2).split())
    assert "there is no execution 'nothing'" in unknown
    assert "with a pipeline.yaml to start one" in unknown
    broken = sixfold.json("pipeline", "list")[1]
    refused = sixfold.bad("pipeline", "retry", broken["execution"], code=2)
    assert "fix that and push again" in " ".join(refused.split())
    assert Sixfold(tmp_path / "empty").json("pipeline", "list") == []
