"""`sixfold deploy …` beside a running system."""

from __future__ import annotations

import asyncio
import io
import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.console import Console
from tests.functions.deploy.local_system import System, hooks, pid_in, written
from tests.runtime.cli.commands import Sixfold, running
from tests.support.checkout import Checkout
from tests.support.waiting import eventually

from sixfold.files import credentials
from sixfold_events.types.deploy import DeploymentFinished
from sixfold_functions.deploy import catalog, registration
from sixfold_functions.deploy.cli import main
from sixfold_functions.deploy.signed_command import Command
from sixfold_functions.git.client import GitRepositories

pytestmark = pytest.mark.asyncio(loop_scope="module")
CREATE = ("create", "--group", "production", "--application", "web", "--directory")


async def good(system: System, *words: str | Path) -> str:
    return await asyncio.to_thread(Sixfold(system.data_dir).good, "deploy", *map(str, words))


async def told(system: System, *words: str) -> Any:
    return await asyncio.to_thread(Sixfold(system.data_dir).json, "deploy", *words)


async def bad(system: System, *words: str) -> str:
    return await asyncio.to_thread(lambda: Sixfold(system.data_dir).bad("deploy", *words, code=2))


async def polled(system: System, instance: str, fleet: str, deployment: str) -> Command:
    """The command of a new deployment to an instance that has polled once, and has no agent."""
    async with system.client(instance, fleet) as client:
        await client.get(f"/deploy/agents/{instance}/commands")
    await system.request(deployment, hooks(AfterInstall="true"), group=fleet)
    return msgspec.json.decode((await system.commanded(deployment)).payload, type=Command)


async def test_a_folder_is_deployed_and_its_deployment_listed_and_shown(
    system: System, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await system.start_agent("i-1")
    run = Sixfold(system.data_dir).run
    folder = str(written(tmp_path / "web", hooks(AfterInstall="echo installed")))
    done = await asyncio.to_thread(run, "deploy", *CREATE, folder, "--revision", "abc", "--config=AllAtOnce", "--wait")
    assert done.returncode == 0
    assert "succeeded" in done.stdout
    assert "i-1  AfterInstall  Succeeded" in done.stderr
    listed = await told(system, "list", "--group", "production")
    assert [(each["application"], each["revision"], each["status"]) for each in listed] == [("web", "abc", "Succeeded")]
    assert await told(system, "list", "--group", "other") == []
    [target] = (await told(system, "show", listed[0]["deployment_id"]))["targets"]
    assert target["status"] == "Succeeded"
    assert "[stdout]installed" in target["steps"]["AfterInstall"]["log_tail"]

    folder = str(written(tmp_path / "broken", hooks(AfterInstall="echo 'no disk' >&2; exit 3")))
    done = await asyncio.to_thread(run, "deploy", *CREATE, folder, "--wait")
    assert done.returncode == 1
    reason = "failed: i-1: AfterInstall failed: script AfterInstall.sh failed with exit code 3: no disk"
    assert reason in " ".join(done.stdout.split())

    failed = next(each for each in await told(system, "list") if each["status"] == "Failed")
    done = await asyncio.to_thread(run, "deploy", "watch", failed["deployment_id"])
    assert (done.returncode, "  [stderr]no disk" in done.stderr) == (1, True)
    assert f"Deployment {failed['rollback_id']} succeeded" in done.stdout, "watch follows the rollback to its end"

    monkeypatch.setenv("COLUMNS", "80")
    table = (await asyncio.to_thread(Sixfold(system.data_dir).spawn, "deploy", "list")).stdout
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in table.splitlines() if line.startswith("│")]
    found = {row[0]: row[1] for row in rows if row[0]}
    assert found == {each["deployment_id"]: each["status"] for each in await told(system, "list")}
    assert "failed with exit code 3: no disk" in " ".join(row[-1] for row in rows), "a long reason is folded, not cut"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("show d-none", "list them with `sixfold deploy list`"),
        ("forget i-9", "there is no instance 'i-9'; registered instances: "),
        (f"{' '.join(CREATE)} gone", "is not a folder"),
        (f"{' '.join(CREATE)} . --config some", "expected OneAtATime, HalfAtATime, AllAtOnce, "),
        (f"{' '.join(CREATE)} . --s3 s3://a/b.zip", "expected exactly one of"),
        (f"{' '.join(CREATE[:-1])} --s3 s3://a/b.rar", "expected s3://BUCKET/KEY that ends with .zip"),
        (f"{' '.join(CREATE[:-1])} --github a/b --commit main", "needs a commit id"),
        (f"{' '.join(CREATE[:-1])} --repository none", "none"),
        ("register i-1 --fleet a/b", "expected 1 to 100 letters"),
        ("register i-1 --tag Address=here", "expected an IP address"),
        ("group set web g --blue-green", "needs a load balancer"),
        ("group set web g --balancer web", "create it with `sixfold deploy balancer create`"),
        ("group set web g --steps 10", "add --blue-green"),
        ("group delete web g", "has no group 'g'"),
    ],
)
async def test_wrong_use_ends_with_2_and_says_what_to_do(system: System, words: str, said: str) -> None:
    assert said in await bad(system, *words.split())


async def test_a_forgotten_instance_is_deployed_to_no_more(system: System) -> None:
    await system.start_agent("f-1", "forgetful")
    await system.start_agent("f-2", "forgetful")
    await system.kill_agent("f-1")
    assert await told(system, "forget", "f-1") == {"instance": "f-1", "forgotten": True}
    finished = await system.deploy("forgotten", hooks(AfterInstall="true"), group="forgetful")
    assert finished.status == "Succeeded"
    left = [each["instance"] for each in await told(system, "instances") if each["fleet"] == "forgetful"]
    assert left == ["f-2"]


@pytest.mark.slow
async def test_a_commit_is_deployed_by_tags_and_paused_continued_and_undone(system: System, tmp_path: Path) -> None:
    for name in ("p-1", "p-2", "p-3"):
        await system.start_agent(name, "paused")
        await registration.register(system.process, name, tags={"tier": "web" if name != "p-3" else "db"})
    assert (await told(system, "group", "set", "web", "tagged", "--tag", "tier=web"))["instances"] == ["p-1", "p-2"]
    wait = f"echo $BUNDLE_COMMIT > $INSTANCE_ROOT/has; until [ -f {tmp_path}/$BUNDLE_COMMIT ]; do sleep 0.05; done"
    (tmp_path / "first").touch()
    first = await system.deploy("first", hooks(AfterInstall=wait), group="tagged", revision="first")
    assert first.status == "Succeeded"

    checkout = Checkout(written(tmp_path / "copy", {**hooks(AfterInstall=wait), "new": ""}))
    await checkout.git("init", "--quiet", "--initial-branch", "main")
    commit = await checkout.commit("Second")
    await checkout.git("push", "--quiet", str(await GitRepositories(system.data_dir).create("web")), "main")
    create = ("create", "--group", "tagged", "--application", "web", "--repository", "web")
    name = (await told(system, *create))["deployment_id"]
    await system.state(name, lambda each: each.status == "InProgress")
    await good(system, "pause", name)
    await system.state(name, lambda each: each.paused)
    (tmp_path / commit).touch()
    await system.state(name, lambda each: each.targets == {"Succeeded": 1, "Pending": 1})
    assert "a deployment is InProgress" in await bad(system, "group", "delete", "web", "tagged")
    await good(system, "continue", name)
    changes = [json.loads(line) for line in (await good(system, "watch", name, "--json")).splitlines()]
    assert (changes[-1]["revision"], changes[-1]["targets"]) == (commit, {"Succeeded": 2})

    assert (await told(system, "rollback", name, "--wait"))["revision"] == "first"
    assert [(system.folder(each) / "root" / "has").read_text() for each in ("p-1", "p-2")] == ["first\n"] * 2
    await good(system, "group", "delete", "web", "tagged")
    assert "tagged" not in await good(system, "group", "list")


async def test_a_stopped_deployment_ends_its_script_and_the_next_one_begins(system: System, tmp_path: Path) -> None:
    await system.start_agent("h-1", "hanging")
    run, group = Sixfold(system.data_dir).run, ("create", "--group", "hanging", "--application", "web", "--directory")
    files = hooks(
        ApplicationStart='echo $$ > "$INSTANCE_ROOT/pid"; sleep 300', ApplicationStop="echo stuck >&2; exit 1"
    )
    started = json.loads(await good(system, *group, written(tmp_path / "hangs", files), "--json"))
    pid = await pid_in(system.folder("h-1") / "root" / "pid")
    await good(system, "stop", started["deployment_id"])
    assert (await system.finished(started["deployment_id"])).status == "Stopped"
    await eventually(lambda: not Path(f"/proc/{pid}").exists(), "the script was ended")
    assert "has already ended: Stopped" in await bad(system, "stop", started["deployment_id"])

    folder = str(written(tmp_path / "next", hooks(AfterInstall="true")))
    done = await asyncio.to_thread(run, "deploy", *group, folder, "--wait")
    assert (done.returncode, "\n  [stderr]stuck\n" in done.stderr) == (1, True), "the old revision cannot stop"
    done = await asyncio.to_thread(run, "deploy", *group, folder, "--wait", "--ignore-application-stop-failures")
    assert done.returncode == 0, done.stdout
    await system.start_agent("h-2", "hanging")
    joined = await system.eventually(DeploymentFinished, lambda each: (each.creator, each.group) == ("join", "hanging"))
    assert joined[0].status == "Succeeded", "a new instance gets the last good revision"


async def test_create_says_for_which_deployment_it_waits(system: System, tmp_path: Path) -> None:
    await polled(system, "w-1", "waiting", "ahead")
    create = ("deploy", "create", "--group", "waiting", "--application", "web", "--wait", "--directory")

    def told() -> None:
        with running(Sixfold(system.data_dir), *create, str(tmp_path), ready="waits until ahead ends"):
            pass

    (tmp_path / "appspec.yml").write_text("version: 0.0\nos: linux\n")
    await asyncio.to_thread(told)
    await good(system, "forget", "w-1")


async def test_what_an_instance_reports_is_text_and_nothing_else_at_the_operators_terminal(system: System) -> None:
    """Neither brackets, which would be markup, nor control characters of a message are obeyed."""
    command = await polled(system, "t-1", "terminal", "text")
    report = {name: getattr(command, name) for name in ("group_id", "deployment_id", "command_id")}
    async with system.client("t-1") as client:
        await client.post("/deploy/agents/t-1/reports", json=[{**report, "status": "Failed", "message": "[/x]\x1b[1m"}])
    await system.finished("text")
    for words in (("show", "text"), ("list",)):
        assert "[/x]\\u001b[1m" in await good(system, *words)


async def test_an_operator_registers_an_instance_and_moves_it_to_another_fleet(system: System) -> None:
    made = await told(system, "register", "m-1", "--fleet", "staging", "--tag", "Zone=a")
    token = credentials.token(Path(made["credential"]))
    assert "is in fleet payroll" in " ".join((await good(system, "register", "m-1", "--fleet", "payroll")).split())
    assert credentials.token(registration.local_credential(system.data_dir, "m-1")) == token
    instance = (await catalog.read(system.process)).all("instance")["m-1"]
    assert (instance["fleet"], catalog.tag_of(instance, "Zone")) == ("payroll", "a")


async def test_the_live_table_shows_each_instance_with_its_lifecycle_event_and_a_failed_scripts_output(
    system: System,
) -> None:
    for name in ("l-1", "l-2"):
        await system.start_agent(name, "live")
    await system.request("live", hooks(AfterInstall="echo no disk; exit 1"), group="live")
    begun = await system.state("live")
    board, frames = main.Board(begun), list[str]()

    def draw(change: main.Change) -> None:
        board(change)
        console = Console(width=160, file=io.StringIO(), record=True)
        console.print(board)
        frames.append(console.export_text())

    await main.follow_changes(system.process, begun, draw)
    assert any(re.search(r"l-1 +│ InProgress +│ \S*▸·+ +│ AfterInstall", each) for each in frames)
    assert re.search(r"l-1 +│ Failed .*✗.*\[stdout\]no disk.*l-2 +│ Skipped", frames[-1], re.DOTALL)
