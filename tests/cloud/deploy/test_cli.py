"""`sixfold deploy …` beside a running system."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
import subprocess
import types
from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.console import Console
from structlog.testing import capture_logs
from tests.cloud.deploy.local_system import System, build_request, hooks, wait_for_pid, write_files
from tests.framework.cli.commands import Sixfold, running
from tests.support import projects
from tests.support.checkout import Checkout
from tests.support.waiting import eventually

from sixfold.network import credentials
from sixfold_events.types.deploy import DeploymentFinished
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.cli import progress
from sixfold_functions.deploy.instances import registration
from sixfold_functions.deploy.instances.signed_command import Command
from sixfold_functions.deploy.revision import sources
from sixfold_functions.deploy.start import admission
from sixfold_functions.git.client import GitRepositories

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
CREATE = ("create", "--group", "production", "--application", "web", "--directory")


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """No outcome depends on the machine's speed."""
    monkeypatch.setattr("sixfold_functions.deploy.cli.main.OUTCOME_WAIT_S", 100.0)


async def run_ok(system: System, *args: str | Path) -> str:
    return await asyncio.to_thread(Sixfold(system.data_dir).run_ok, "deploy", *map(str, args))


async def run_json(system: System, *args: str) -> Any:
    return await asyncio.to_thread(Sixfold(system.data_dir).json, "deploy", *args)


async def run_failing(system: System, *args: str) -> str:
    return await asyncio.to_thread(lambda: Sixfold(system.data_dir).run_failing("deploy", *args, code=2))


async def issue_command(system: System, instance: str, fleet: str, deployment: str) -> Command:
    """The command of a new deployment to an instance that has polled once, and has no agent."""
    async with system.client(instance, fleet) as client:
        await client.get(f"/deploy/agents/{instance}/commands")
    await system.request(deployment, hooks(AfterInstall="true"), group=fleet)
    return msgspec.json.decode((await system.wait_for_command(deployment)).payload, type=Command)


async def test_a_directory_is_deployed_and_its_deployment_listed_and_shown(
    system: System, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await system.start_agent("i-1")
    run = Sixfold(system.data_dir).run
    directory = str(write_files(tmp_path / "web", hooks(AfterInstall="echo installed")))
    completed = await asyncio.to_thread(run, "deploy", *CREATE, directory, "--revision", "abc", "--config=AllAtOnce")
    assert completed.returncode == 0
    assert "succeeded" in completed.stdout
    assert "i-1  AfterInstall  Succeeded" in completed.stderr
    listed = await run_json(system, "list", "--group", "production")
    assert [(deployment["application"], deployment["revision"], deployment["status"]) for deployment in listed] == [
        ("web", "abc", "Succeeded")
    ]
    assert await run_json(system, "list", "--group", "other") == []
    [target] = (await run_json(system, "show", listed[0]["deployment_id"]))["targets"]
    assert target["status"] == "Succeeded"
    assert "[stdout]installed" in target["steps"]["AfterInstall"]["log_tail"]

    directory = str(write_files(tmp_path / "broken", hooks(AfterInstall="echo 'no disk' >&2; exit 3")))
    completed = await asyncio.to_thread(run, "deploy", *CREATE, directory)
    assert completed.returncode == 1
    reason = "failed: i-1: AfterInstall failed: script AfterInstall.sh failed with exit code 3: no disk"
    assert reason in " ".join(completed.stdout.split())

    failed = next(deployment for deployment in await run_json(system, "list") if deployment["status"] == "Failed")
    completed = await asyncio.to_thread(run, "deploy", "show", "--follow", failed["deployment_id"])
    assert (completed.returncode, "  [stderr]no disk" in completed.stderr) == (1, True)
    assert f"Deployment {failed['rollback_id']} succeeded" in completed.stdout, "watch follows the rollback to its end"

    monkeypatch.setenv("COLUMNS", "80")
    table = (await asyncio.to_thread(Sixfold(system.data_dir).spawn, "deploy", "list")).stdout
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in table.splitlines() if line.startswith("│")]
    statuses = {row[0]: row[1] for row in rows if row[0]}
    assert statuses == {
        deployment["deployment_id"]: deployment["status"] for deployment in await run_json(system, "list")
    }
    assert "failed with exit code 3: no disk" in " ".join(row[-1] for row in rows), "a long reason is folded, not cut"


@pytest.mark.parametrize(
    ("command_line", "message"),
    [
        ("show d-none", "list them with `sixfold deploy list`"),
        ("instances deregister i-9", "there is no instance 'i-9'; registered instances: "),
        (f"{' '.join(CREATE)} gone", "is not a directory"),
        (f"{' '.join(CREATE[:-1])} --s3 s3://a/b.zip --config some", "expected OneAtATime, HalfAtATime, AllAtOnce, "),
        (f"{' '.join(CREATE)} . --s3 s3://a/b.zip", "expected exactly one of"),
        (f"{' '.join(CREATE[:-1])} --s3 s3://a/b.rar", "expected s3://BUCKET/KEY that ends with .zip"),
        (f"{' '.join(CREATE[:-1])} --github a/b --commit main", "needs a commit id"),
        (f"{' '.join(CREATE[:-1])} --repository none", "none"),
        ("instances register i-1 --fleet a/b", "expected 1 to 100 letters"),
        ("instances register i-1 --tag Address=here", "expected an IP address"),
        ("groups create web g --blue-green", "needs a load balancer"),
        ("groups create web g --balancer web", "create it with `sixfold deploy balancers create`"),
        ("groups create web g --steps 10", "add --blue-green"),
        ("groups create web g --tag a=1 --tag b=1 --tag c=1 --tag d=1", "expected at most 3 --tag"),
        ("alarms delete none", "list the alarms with `sixfold deploy alarms list`"),
        ("groups delete web g", "has no group 'g'"),
    ],
)
async def test_wrong_use_ends_with_2_and_says_what_to_do(system: System, command_line: str, message: str) -> None:
    assert message in await run_failing(system, *command_line.split())


async def test_a_deregistered_instance_gets_no_deployments(system: System) -> None:
    await system.start_agent("f-1", "forgetful")
    await system.start_agent("f-2", "forgetful")
    await system.kill_agent("f-1")
    assert await run_json(system, "instances", "deregister", "f-1") == {"instance": "f-1", "deregistered": True}
    finished = await system.deploy("forgotten", hooks(AfterInstall="true"), group="forgetful")
    assert finished.status == "Succeeded"
    remaining = [row["instance"] for row in await run_json(system, "instances", "list") if row["fleet"] == "forgetful"]
    assert remaining == ["f-2"]


async def test_a_change_of_a_group_warns_that_its_new_instances_have_no_revision(system: System) -> None:
    for name in ("wide-1", "wide-2"):
        await system.start_agent(name, "widened")
        await registration.register(system.process, name, tags={"host": name})

    async def change_group(*options: str) -> str:
        args = ("deploy", "groups", "create", "web", "widened", *options)
        result = await asyncio.to_thread(Sixfold(system.data_dir).run, *args)
        assert result.returncode == 0, result.stderr
        return " ".join(result.stderr.split())

    assert "warning" not in await change_group("--tag", "host=wide-1")
    assert "warning" not in await change_group("--no-rollback")
    with capture_logs() as logs:  # for callers of the API
        assert "until the next deployment: wide-2;" in await change_group("--tag", "host=wide-2")
        await eventually(lambda: any(log.get("instances") == "wide-2" for log in logs), "the log has the warning")


async def test_a_commit_is_deployed_by_tags_and_paused_continued_and_undone(system: System, tmp_path: Path) -> None:
    for name in ("p-1", "p-2", "p-3"):
        await system.start_agent(name, "paused")
        await registration.register(system.process, name, tags={"tier": "web" if name != "p-3" else "db"})
    assert (await run_json(system, "groups", "create", "web", "tagged", "--tag", "tier=web"))["instances"] == [
        "p-1",
        "p-2",
    ]
    wait = f"echo $BUNDLE_COMMIT > $INSTANCE_ROOT/has; until [ -f {tmp_path}/$BUNDLE_COMMIT ]; do sleep 0.05; done"
    (tmp_path / "first").touch()
    first = await system.deploy("first", hooks(AfterInstall=wait), group="tagged", revision="first")
    assert first.status == "Succeeded"

    checkout = Checkout(write_files(tmp_path / "copy", {**hooks(AfterInstall=wait), "new": ""}))
    await checkout.git("init", "--quiet", "--initial-branch", "main")
    commit = await checkout.commit("Second")
    await checkout.git("push", "--quiet", str(await GitRepositories(system.data_dir).create("web")), "main")
    create = ("create", "--group", "tagged", "--application", "web", "--repository", "web", "--commit", commit[:8])
    name = (await run_json(system, *create, "--no-wait"))["deployment_id"]
    await system.wait_for_state(name, lambda deployment: deployment.status == "InProgress")
    assert f"{name} is paused" in await run_ok(system, "pause", name)
    (tmp_path / commit).touch()
    await system.wait_for_state(name, lambda deployment: deployment.targets == {"Succeeded": 1, "Pending": 1})
    assert (await run_json(system, "resume", name))["status"] in ("InProgress", "Succeeded")
    changes = [json.loads(line) for line in (await run_ok(system, "show", "--follow", name, "--json")).splitlines()]
    assert (changes[-1]["revision"], changes[-1]["targets"]) == (commit, {"Succeeded": 2})

    third = await system.deploy("third", hooks(AfterInstall="true"), group="tagged", revision="third")
    assert f"but {third.deployment_id} (revision third" in " ".join(
        (await run_failing(system, "rollback", name)).split()
    )
    assert (await run_json(system, "rollback", name, "--force"))["revision"] == "first"
    assert [(system.directory(instance) / "root" / "has").read_text() for instance in ("p-1", "p-2")] == ["first\n"] * 2
    await run_ok(system, "groups", "delete", "web", "tagged")
    assert "tagged" not in await run_ok(system, "groups", "list")


async def test_a_commit_at_github_is_deployed_again_by_the_id_that_the_list_shows(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(sources.GITHUB_API, "http://127.0.0.1:1")
    commit = "8d1e4c6a" * 5
    await system.start_agent("hub-1", "hub")
    create = ("create", "--group", "hub", "--application", "web", "--no-wait", "--github", "a/b", "--commit")
    assert [(await run_json(system, *create, digits))["revision"] for digits in (commit, commit[:8])] == [commit] * 2


async def test_a_directory_has_the_name_of_its_commit_only_without_changes(system: System, tmp_path: Path) -> None:
    await system.start_agent("copy-1", "copies")
    directory = write_files(tmp_path / "copy", hooks(AfterInstall="true") | {".gitignore": "dist\n"})
    commit = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a && git rev-parse HEAD"
    head = await asyncio.to_thread(subprocess.check_output, ["sh", "-c", commit], cwd=directory, text=True)
    create = ("create", "--group", "copies", "--application", "web", "--no-wait", "--directory", str(directory))
    (directory / "dist").write_text("built")
    assert (await run_json(system, *create))["revision"] == head.strip()
    (directory / "new").write_text("not committed")
    assert (await run_json(system, *create))["revision"] != head.strip()


async def test_a_directory_is_deployed_without_private_files_unless_its_appspec_names_them(
    system: System, tmp_path: Path
) -> None:
    await system.start_agent("private-1", "private")
    files = "[{source: /, destination: /web}, {source: .env.production, destination: /web}]"
    shipped = {*projects.PUBLIC, ".gitignore", "target/CACHEDIR.TAG", "target/app", ".env.production", "appspec.yml"}
    directory = write_files(tmp_path / "web", dict.fromkeys([*projects.PRIVATE, *shipped], "target"))
    write_files(directory, {"appspec.yml": f"version: 0.0\nos: linux\nfiles: {files}"})
    os.mkfifo(directory / ".sixfold/pipe")
    create = ("deploy", "create", "--group", "private", "--application", "web", "--directory", str(directory))
    completed = await asyncio.to_thread(Sixfold(system.data_dir).run, *create)
    assert (completed.returncode, projects.LEFT_OUT in completed.stderr) == (0, True), completed.stderr
    installed = system.directory("private-1") / "root" / "web"
    assert {str(path.relative_to(installed)) for path in installed.rglob("*") if path.is_file()} == shipped


async def test_a_stopped_deployment_ends_its_script_and_the_next_one_begins(system: System, tmp_path: Path) -> None:
    await system.start_agent("h-1", "hanging")
    run = Sixfold(system.data_dir).run
    group = ("create", "--group", "hanging", "--application", "web", "--directory")
    files = hooks(
        ApplicationStart='echo $$ > "$INSTANCE_ROOT/pid"; sleep 300', ApplicationStop="echo stuck >&2; exit 1"
    )
    started = json.loads(await run_ok(system, *group, write_files(tmp_path / "hangs", files), "--json", "--no-wait"))
    pid = await wait_for_pid(system.directory("h-1") / "root" / "pid")
    assert "was stopped: stopped by an operator" in await run_ok(system, "stop", started["deployment_id"])
    await eventually(lambda: not Path(f"/proc/{pid}").exists(), "the script was ended")
    assert "has already ended: Stopped" in await run_failing(system, "pause", started["deployment_id"])

    directory = str(write_files(tmp_path / "next", hooks(AfterInstall="true")))
    completed = await asyncio.to_thread(run, "deploy", *group, directory)
    assert (completed.returncode, "\n  [stderr]stuck\n" in completed.stderr) == (1, True), (
        "the old revision cannot stop"
    )
    advice = f"from deployment {started['deployment_id']}. To replace it, deploy once with --ignore-application-stop-"
    assert advice in " ".join(completed.stdout.split())
    completed = await asyncio.to_thread(run, "deploy", *group, directory, "--ignore-application-stop-failures")
    assert completed.returncode == 0, completed.stdout
    await system.start_agent("h-2", "hanging")
    joined = await system.wait_for_events(
        DeploymentFinished, lambda event: (event.creator, event.group) == ("join", "hanging")
    )
    assert joined[0].status == "Succeeded", "a new instance gets the last good revision"


async def test_create_says_for_which_deployment_it_waits(system: System, tmp_path: Path) -> None:
    await issue_command(system, "w-1", "waiting", "ahead")
    create = ("deploy", "create", "--group", "waiting", "--application", "web", "--directory")

    def wait_for_notice() -> None:
        with running(Sixfold(system.data_dir), *create, str(tmp_path), ready="waits until ahead ends"):
            pass

    (tmp_path / "appspec.yml").write_text("version: 0.0\nos: linux\n")
    await asyncio.to_thread(wait_for_notice)
    await run_ok(system, "instances", "deregister", "w-1")


async def test_create_says_at_once_that_an_agent_has_never_connected(system: System, tmp_path: Path) -> None:
    """Also for an instance whose turn has not come."""
    async with system.client("n-1", "new") as client:
        await client.get("/deploy/agents/n-1/commands")
    await registration.register(system.process, "n-2", fleet="new")
    create = ("deploy", "create", "--group", "new", "--application", "web", "--directory", str(tmp_path))

    def wait_for_notice() -> None:
        with running(Sixfold(system.data_dir), *create, ready="n-2  its agent has never connected; start it"):
            pass

    (tmp_path / "appspec.yml").write_text("version: 0.0\nos: linux\n")
    await asyncio.to_thread(wait_for_notice)
    await run_ok(system, "groups", "delete", "web", "new")


async def test_what_an_instance_reports_is_text_and_nothing_else_at_the_operators_terminal(system: System) -> None:
    """Neither brackets, which would be markup, nor control characters of a message are obeyed."""
    command = await issue_command(system, "t-1", "terminal", "text")
    report = {name: getattr(command, name) for name in ("group_id", "deployment_id", "command_id")}
    async with system.client("t-1") as client:
        await client.post("/deploy/agents/t-1/reports", json=[{**report, "status": "Failed", "message": "[/x]\x1b[1m"}])
    await system.wait_for_finish("text")
    for args in (("show", "text"), ("list",)):
        assert "[/x]\\u001b[1m" in await run_ok(system, *args)


async def test_an_operator_registers_an_instance_and_moves_it_to_another_fleet(system: System) -> None:
    summary = await run_json(system, "instances", "register", "m-1", "--fleet", "staging", "--tag", "Zone=a")
    token = credentials.read_token(Path(summary["credential"]))
    text = " ".join((await run_ok(system, "instances", "register", "m-1", "--fleet", "payroll")).split())
    assert "is in fleet payroll" in text
    assert "--credential agent-m-1.token --public-key signing.pub" in text
    assert credentials.read_token(registration.ensure_local_credential(system.data_dir, "m-1")) == token
    instance = (await catalog.read(system.process)).instances["m-1"]
    assert (instance.fleet, instance.zone) == ("payroll", "a")


async def test_the_live_table_shows_each_instance_with_its_lifecycle_event_and_a_failed_scripts_output(
    system: System,
) -> None:
    for name in ("l-1", "l-2"):
        await system.start_agent(name, "live")
    await system.request("live", hooks(AfterInstall="echo no disk; exit 1"), group="live")
    deployment = await system.wait_for_state("live")
    board = progress.ProgressTable(deployment)
    frames = list[str]()

    def draw(change: progress.Change) -> None:
        board(change)
        console = Console(width=160, file=io.StringIO(), record=True)
        console.print(board)
        frames.append(console.export_text())

    await progress.follow_changes(system.process, deployment, draw)
    assert any(re.search(r"l-1 +│ InProgress +│ \S*▸·+ +│ AfterInstall", frame) for frame in frames)
    assert re.search(r"l-1 +│ Failed .*✗.*\[stdout\]no disk.*l-2 +│ Skipped", frames[-1], re.DOTALL)


async def test_groups_that_are_created_concurrently_share_one_application(system: System) -> None:
    ctx: Any = types.SimpleNamespace(process=system.process, clock=system.process.clock)
    requests = [build_request(group, "", application="shared", group=group) for group in ("blue", "green")]

    group_ids = await asyncio.gather(*(admission.ensure_group(request, ctx) for request in requests))

    groups = (await catalog.read(system.process)).groups
    assert len({groups[group_id].application_id for group_id in group_ids}) == 1
