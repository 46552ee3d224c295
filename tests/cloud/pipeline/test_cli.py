"""`sixfold pipeline …` as it is typed, against a running system: what it prints, and its exit codes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.cloud.clients.cases import Account
from tests.cloud.deploy.cloud import policy
from tests.cloud.git.git_client import Git
from tests.framework.cli.commands import Sixfold, read_until
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import run_detached
from tests.support.waiting import eventually_sync

from sixfold.bus.base import BusUnavailableError
from sixfold.concurrency import waits
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold.network.gateway_client import Signature
from sixfold_functions.pipeline import client

REPORT = '<testsuite><testcase name="adds"><failure message="1 is not 2"/></testcase></testsuite>'
RELEASE = """\
version: 1
variables: {CODE: 0}
stages:
  - name: build
    actions:
      - {name: say, category: Test, matrix: {N: [1, 2]}, commands: ['echo "number $N"']}
      - {name: test, category: Test, reports: [report.xml], commands: ['echo the reason; exit $CODE']}
  - name: release
    before_entry: {rules: [{provider: VariableCheck, configuration: {Variable: "#{variables.CODE}", Operator: EQ, Value: "0"}}]}
    actions: [{name: gate, category: Approval, message: "Release #{source.BranchName}?"}]
"""


@pytest.fixture(scope="module")
def sixfold(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sixfold]:
    """One system for all tests. Each has its own repository."""
    with run_detached(Sixfold(tmp_path_factory.mktemp("pipeline") / "data"), "--only", "git,pipeline") as system:
        yield system


def push(sixfold: Sixfold, home: Path, name: str, text: str, *options: str) -> str:
    url = sixfold.json("git", "create", name)["clone_url"]
    git = Git(home, sixfold.data_dir)

    async def work() -> str:
        directory = await git.create_working_copy(name, url)
        (directory / "report.xml").write_text(REPORT)
        commit = await git.commit(directory, "pipeline.yaml", text)
        await git("push", "--quiet", *options, "origin", "HEAD:main", cwd=directory)
        return commit

    return asyncio.run(work())


def normalize_spaces(text: str) -> str:
    return " ".join(text.split())


def read_audited_actions(sixfold: Sixfold, pipeline: str) -> list[str]:
    records = [json.loads(line)["data"] for line in sixfold.run_ok("tail", "iam.calls", "--json").splitlines()]
    return [
        record["action"]
        for record in records
        if record["service"] == "codepipeline" and pipeline in record["parameters"].values()
    ]


@pytest.mark.slow
def test_a_failed_execution_shows_its_tests_and_logs_and_is_retried(sixfold: Sixfold, tmp_path: Path) -> None:
    commit = push(sixfold, tmp_path, "shop", RELEASE, "-o", "ci.variable=CODE=7")
    followed = sixfold.spawn("pipeline", "logs", "shop", "--commit", commit, "--follow", timeout_s=200)
    assert {"say-1 | number 1", "say-2 | number 2", "the reason"} <= set(followed.stdout.splitlines())
    assert (followed.returncode, "shop/1 is Failed: build/test" in normalize_spaces(followed.stderr)) == (1, True)
    [summary] = sixfold.json("pipeline", "list", "shop")
    assert (summary["status"], summary["commit"], summary["name"]) == ("Failed", commit, "shop/1")
    assert (
        sixfold.json("pipeline", "show", summary["execution"]) == sixfold.json("pipeline", "show", "shop/1") == summary
    )
    assert "shop/1" in sixfold.run_ok("pipeline", "list")
    tree = normalize_spaces(sixfold.run_ok("pipeline", "show", "shop"))
    assert all(text in tree for text in ("exit code 7", "adds 1 is not 2", "the reason"))
    lines = sixfold.run_ok("pipeline", "logs", "shop", "--action", "say-2", "--json").splitlines()
    assert {"stage": "build", "action": "say-2", "text": "number 2"} in map(json.loads, lines)
    retried: Any = sixfold.run("pipeline", "retry", "shop", "--json")
    attempts = [action["attempts"] for action in json.loads(retried.stdout)["stages"][1]["actions"]]
    assert (retried.returncode, attempts) == (1, [1, 1, 2])
    assert read_audited_actions(sixfold, "shop") == ["RetryStageExecution"]
    for log in sixfold.data_dir.glob("pipeline/builds/*/log"):
        log.unlink()
    assert "the log of say-2 is not stored" in sixfold.run("pipeline", "logs", "shop/1", "--action", "say-2").stderr


@pytest.mark.slow
def test_a_log_is_served_live_to_those_whose_policy_allows_it(sixfold: Sixfold, tmp_path: Path) -> None:
    waits = "{name: wait, category: Test, commands: ['echo begun; sleep 3600']}"
    push(sixfold, tmp_path, "live", f"version: 1\nstages: [{{name: test, actions: [{waits}]}}]")
    eventually_sync(lambda: sixfold.json("pipeline", "list", "live"), "the execution is listed")
    run = sixfold.json("pipeline", "show", "live")["stages"][1]["actions"][0]["run"]
    secret = credentials.read_token(credentials.bootstrap(sixfold.data_dir))
    users = Account(str(system_file.read_gateway_url(sixfold.data_dir)), secret).client("iam", "", "local")
    users.create_user(UserName="ann")
    allowed = {"Action": "sixfold:GetBuildLog", "Resource": "arn:aws:codepipeline:*:*:li*"}
    users.put_user_policy(UserName="ann", PolicyName="logs", PolicyDocument=policy(allowed))
    key = users.create_access_key(UserName="ann")["AccessKey"]
    signature = Signature(key["AccessKeyId"], key["SecretAccessKey"])

    def get(pipeline: str) -> AbstractContextManager[httpx.Response]:
        url = f"{users.meta.endpoint_url}/pipelines/{pipeline}/runs/{run}/log?follow=true"
        return httpx.stream("GET", url, auth=signature, timeout=None, trust_env=False)

    with get("shop") as denied, get("like") as other, get("live") as response:
        assert (denied.status_code, other.status_code) == (403, 404)
        lines = response.iter_lines()
        assert "begun" in lines
        sixfold.run_ok("pipeline", "stop", "live")
        assert "begun" not in list(lines)


@pytest.mark.slow
def test_a_command_needs_the_number_of_an_execution_that_is_not_the_newest(sixfold: Sixfold, tmp_path: Path) -> None:
    gate = "version: 1\nstages: [{name: release, actions: [{name: gate, category: Approval}]}]"
    commit = push(sixfold, tmp_path, "gated", gate)
    eventually_sync(lambda: "approve" in sixfold.run("pipeline", "show", "gated").stdout, "the approval is requested")
    sixfold.run_ok("pipeline", "run", "gated", "--no-wait")
    for options in ((), ("--reject",)):
        error = normalize_spaces(sixfold.run_failing("pipeline", "approve", "gated", *options, code=2))
        assert (f"gated/1 ({commit[:12]}" in error, "gated/2" in error) == (True, True)
    sixfold.run_ok("pipeline", "stop", "gated")
    assert "write gated/1" in normalize_spaces(sixfold.run_failing("pipeline", "stop", "gated", code=2))
    sixfold.run_ok("pipeline", "run", "gated", "--no-wait")
    assert "write gated/2" in normalize_spaces(sixfold.run_failing("pipeline", "retry", "gated", code=2))
    assert sixfold.json("pipeline", "approve", "gated/1")["status"] == "Succeeded"


@pytest.mark.slow
def test_a_release_is_approved_paused_overridden_rolled_back_and_stopped(sixfold: Sixfold, tmp_path: Path) -> None:
    passing = RELEASE.replace("matrix: {N: [1, 2]}, ", "").replace("reports: [report.xml], ", "")
    push(sixfold, tmp_path, "site", passing, "-o", "ci.skip")
    eventually_sync(
        lambda: (
            "the push had the option ci.skip"
            in normalize_spaces(sixfold.run_failing("pipeline", "show", "site", code=2))
        ),
        "the skipped push is shown",
    )
    first = sixfold.json("pipeline", "run", "site", "--no-wait")
    eventually_sync(
        lambda: (
            "`sixfold pipeline approve`. Release main?" in normalize_spaces(sixfold.run_ok("pipeline", "show", "site"))
        ),
        "the approval is requested",
    )
    assert sixfold.json("pipeline", "approve", "site")["status"] == "Succeeded"

    assert "printable" in sixfold.run_failing("pipeline", "pause", "site", "release", "-m", "a\x1b", code=2)
    sixfold.run_ok("pipeline", "pause", "site", "release", "-m", "Freeze: see #12, [/x]")
    sixfold.run_ok("pipeline", "run", "site", "--ref", "main", "--variable", "CODE=00", "--no-wait")
    eventually_sync(
        lambda: sixfold.json("pipeline", "show", "site")["reason"].endswith("has paused: Freeze: see #12, [/x]"),
        "the execution is paused",
    )
    assert "[/x]" in sixfold.run_ok("pipeline", "show", "site")
    sixfold.run_ok("pipeline", "resume", "site", "release")
    assert "'00' EQ '0' is false" in normalize_spaces(sixfold.run("pipeline", "show", "site", "--follow").stdout)
    sixfold.run_ok("pipeline", "override", "site", "--no-wait")
    assert (
        sixfold.json("pipeline", "approve", "site", "--reject", "-m", "no", "--no-wait")["reason"] == "release/gate: no"
    )

    assert sixfold.json("pipeline", "rollback", "site", "release", "--no-wait")["rollback_to"] == first["execution"]
    assert sixfold.json("pipeline", "stop", "site", "--drain")["status"] == "Stopping"
    assert sixfold.json("pipeline", "stop", "site")["status"] == "Stopped"
    assert read_audited_actions(sixfold, "site") == [
        *("StartPipelineExecution", "PutApprovalResult"),
        *("DisableStageTransition", "StartPipelineExecution", "EnableStageTransition"),
        *("OverrideStageCondition", "PutApprovalResult"),
        *("RollbackStage", "StopPipelineExecution", "StopPipelineExecution"),
    ]


def test_a_faulty_pipeline_is_shown_with_its_line_and_is_not_run(sixfold: Sixfold, tmp_path: Path) -> None:
    commit = push(sixfold, tmp_path, "broken", "version: 1\nstages: []\n")
    assert "pipeline.yaml:2:" in sixfold.run("pipeline", "show", "broken", "--commit", commit, "-f").stdout
    assert "pipeline.yaml:2:" in normalize_spaces(sixfold.run_failing("pipeline", "run", "broken", code=2))


def test_the_start_of_an_executions_id_selects_it_unless_a_pipeline_has_that_name(
    sixfold: Sixfold, tmp_path: Path
) -> None:
    commit = push(sixfold, tmp_path, "short", "version: 2")
    execution = json.loads(sixfold.run("pipeline", "show", "short", "--commit", commit, "-f", "--json").stdout)[
        "execution"
    ]
    assert commit[:12] in sixfold.run_ok("pipeline", "list", "short"), "`pr merge --commit` needs 12 digits"
    assert sixfold.json("pipeline", "show", execution[:8])["execution"] == execution
    push(sixfold, tmp_path, execution[:8], "version: 2")
    eventually_sync(lambda: sixfold.json("pipeline", "list", execution[:8]), "the other pipeline exists")
    assert "is ambiguous" in normalize_spaces(sixfold.run_failing("pipeline", "show", execution[:8], code=2))
    assert sixfold.json("pipeline", "show", f"{execution[:8]}/1")["pipeline"] == execution[:8]


def test_a_deployment_says_that_it_waits_for_a_system_with_deploy(sixfold: Sixfold, tmp_path: Path) -> None:
    deploy = "{name: web, category: Deploy, application: web, group: production}"
    push(sixfold, tmp_path, "lonely", f"version: 1\nstages: [{{name: deploy, actions: [{deploy}]}}]\n", "-o", "ci.skip")
    eventually_sync(
        lambda: sixfold.run("pipeline", "run", "lonely", "--no-wait").returncode == 0, "the pipeline starts"
    )
    eventually_sync(
        lambda: "deployments do not run" in sixfold.run_ok("pipeline", "show", "lonely"), "the reason is shown"
    )


def test_lint_needs_no_system_and_checks_buildspecs_too(tmp_path: Path) -> None:
    sixfold = Sixfold(tmp_path / "data")
    file = tmp_path / "pipeline.yaml"
    assert "cannot read" in sixfold.run_failing("pipeline", "lint", str(file), code=2)
    file.write_text(RELEASE)
    assert "build: say-1 + say-2, then test" in sixfold.run_ok("pipeline", "lint", str(file))
    file.write_text(RELEASE.replace("commands: ['echo the reason; exit $CODE']", "buildspec: spec.yml"))
    (tmp_path / "spec.yml").write_text("version: 0.2\nphases: {bild: {commands: [x]}}\n")
    assert "spec.yml:2:" in "".join(sixfold.run_failing("pipeline", "lint", str(file), code=1).split())
    (tmp_path / "spec.yml").write_text("version: 0.2\nphases: {}\ncahce: {}\n")
    assert "spec.yml:3:" in "".join(sixfold.run_failing("pipeline", "lint", str(file), code=1).split())
    deploy = "{name: web, category: Deploy, application: web, group: production}"
    file.write_text(f"version: 1\nstages: [{{name: deploy, actions: [{deploy}]}}]\n")
    (tmp_path / "appspec.yml").write_text("version: 0.0\nos: linux\nhoks: {}\n")
    assert "appspec.yml:3:" in "".join(sixfold.run_failing("pipeline", "lint", str(file), code=1).split())
    builds = ", ".join(f"{{name: {name}, category: Test, buildspec: {name}.yml}}" for name in ("spec", "absent"))
    file.write_text(f"version: 1\nstages: [{{name: all, actions: [{builds}, {deploy}]}}]\n")
    problems = "".join(sixfold.run_failing("pipeline", "lint", str(file), code=1).split())
    assert all(place in problems for place in ("/spec.yml:3:", "absent.yml", "appspec.yml:3:"))
    assert sixfold.json("pipeline", "list") == []


@pytest.mark.slow
def test_following_a_first_push_waits_until_its_execution_exists(sixfold: Sixfold, tmp_path: Path) -> None:
    sixfold.run_ok("pause", "pipeline.source")
    try:
        push(
            sixfold,
            tmp_path,
            "first",
            "version: 1\nstages: [{name: a, actions: [{name: a, category: Test, commands: [':']}]}]",
        )
        follower = sixfold.start("pipeline", "show", "first", "--follow")
        read_until(follower, "waiting for the latest pushes")
    finally:
        sixfold.run_ok("resume", "pipeline.source")
    assert "Succeeded" in follower.communicate(timeout=HANG_TIMEOUT_S)[0]
    assert "there is no pipeline" in sixfold.run_failing("pipeline", "show", "absent", "--follow", code=2)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["show", "logs"])
def test_following_outlasts_an_outage_of_the_bus(
    sixfold: Sixfold, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    read_history = client.read_history

    async def fail_once_while_following(*arguments: Any, **options: Any) -> client.History:
        if any(wait.activity == f"waiting for {command}/1" for wait in waits.list_current()):
            monkeypatch.setattr(client, "read_history", read_history)
            await asyncio.to_thread(sixfold.spawn, "resume", "pipeline.build")
            raise BusUnavailableError("no leader")
        return await read_history(*arguments, **options)

    monkeypatch.setattr(client, "read_history", fail_once_while_following)
    definition = "version: 1\nstages: [{name: a, actions: [{name: a, category: Test, commands: [':']}]}]"
    sixfold.run_ok("pause", "pipeline.build")
    commit = push(sixfold, tmp_path, command, definition)
    sixfold.run_ok("pipeline", command, command, "--commit", commit, "--follow", "--json")
    assert client.read_history is read_history
