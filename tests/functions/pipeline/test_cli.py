"""`sixfold pipeline …` as it is typed, against a running system: what it prints, and its exit codes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import boto3
import httpx
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from tests.functions.git.cloud import refusal
from tests.functions.git.git_client import Git
from tests.runtime.cli.commands import Sixfold
from tests.support import waiting

from sixfold.files import system_file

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
    system = Sixfold(tmp_path_factory.mktemp("pipeline") / "data")
    started = system.spawn("up", "--detach", "--port", "0", "--only", "git,pipeline", timeout_s=200)
    assert started.returncode == 0, started.stderr
    try:
        yield system
    finally:
        system.spawn("down")


def push(sixfold: Sixfold, home: Path, name: str, text: str, *options: str) -> str:
    url, git = sixfold.json("git", "create", name)["clone_url"], Git(home, sixfold.data_dir)

    async def work() -> str:
        folder = await git.working_copy(name, url)
        (folder / "report.xml").write_text(REPORT)
        commit = await git.commit(folder, "pipeline.yaml", text)
        await git("push", "--quiet", *options, "origin", "HEAD:main", cwd=folder)
        return commit

    return asyncio.run(work())


def words(text: str) -> str:
    return " ".join(text.split())


def until(check: Callable[[], bool]) -> None:
    asyncio.run(waiting.eventually(lambda: asyncio.to_thread(check), "the command prints it"))


def at_gate(sixfold: Sixfold, name: str) -> None:
    until(
        lambda: "waits for `sixfold pipeline approve`. Release main?" in words(sixfold.good("pipeline", "show", name))
    )


def test_a_failed_execution_shows_its_tests_and_logs_and_is_retried(sixfold: Sixfold, tmp_path: Path) -> None:
    commit = push(sixfold, tmp_path, "shop", RELEASE, "-o", "ci.variable=CODE=7")
    followed = sixfold.spawn("pipeline", "logs", "shop", "--commit", commit, "--follow", timeout_s=200)
    assert {"say-1 | number 1", "say-2 | number 2", "the reason"} <= set(followed.stdout.splitlines())
    assert (followed.returncode, "shop/1 is Failed: build/test" in words(followed.stderr)) == (1, True)
    [listed] = sixfold.json("pipeline", "list", "shop")
    assert (listed["status"], listed["commit"], listed["name"]) == ("Failed", commit, "shop/1")
    assert sixfold.json("pipeline", "show", listed["execution"]) == sixfold.json("pipeline", "show", "shop/1") == listed
    assert "shop/1" in sixfold.good("pipeline", "list")
    drawn = words(sixfold.good("pipeline", "show", "shop"))
    assert all(each in drawn for each in ("exit code 7", "adds 1 is not 2", "the reason"))
    lines = sixfold.good("pipeline", "logs", "shop", "--action", "say-2", "--json").splitlines()
    assert {"stage": "build", "action": "say-2", "text": "number 2"} in map(json.loads, lines)
    again: Any = sixfold.run("pipeline", "retry", "shop", "--follow", "--json")
    attempts = [each["attempts"] for each in json.loads(again.stdout)["stages"][1]["actions"]]
    assert (again.returncode, attempts) == (1, [1, 1, 2])


def test_a_log_is_served_live_to_those_whose_policy_allows_it(sixfold: Sixfold, tmp_path: Path) -> None:
    waits = "{name: wait, category: Test, commands: ['echo begun; sleep 3600']}"
    push(sixfold, tmp_path, "live", f"version: 1\nstages: [{{name: test, actions: [{waits}]}}]")
    until(lambda: bool(sixfold.json("pipeline", "list", "live")))
    run = sixfold.json("pipeline", "show", "live")["stages"][1]["actions"][0]["run"]
    url, token = system_file.gateway_url(sixfold.data_dir), sixfold.data_dir / "credentials" / "bootstrap.token"
    users = boto3.client(
        "iam", "local", endpoint_url=url, aws_access_key_id="bootstrap", aws_secret_access_key=token.read_text().strip()
    )
    users.create_user(UserName="ann")
    allowed = {"Effect": "Allow", "Action": "sixfold:GetBuildLog", "Resource": "arn:aws:codepipeline:*:*:li*"}
    users.put_user_policy(
        UserName="ann", PolicyName="logs", PolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": allowed})
    )
    key = users.create_access_key(UserName="ann")["AccessKey"]
    signer = SigV4Auth(Credentials(key["AccessKeyId"], key["SecretAccessKey"]), "codepipeline", "local")

    def get(pipeline: str) -> AbstractContextManager[httpx.Response]:
        request = AWSRequest("GET", f"{url}/pipelines/{pipeline}/runs/{run}/log?follow=true")
        signer.add_auth(request)
        return httpx.stream("GET", str(request.url), headers=dict(request.headers), timeout=None, trust_env=False)

    with get("shop") as denied, get("like") as other, get("live") as response:
        assert (denied.status_code, other.status_code) == (403, 404)
        lines = response.iter_lines()
        assert "begun" in lines
        sixfold.good("pipeline", "stop", "live")
        assert "begun" not in list(lines)


def test_a_release_is_approved_paused_overridden_rolled_back_and_stopped(sixfold: Sixfold, tmp_path: Path) -> None:
    push(sixfold, tmp_path, "site", RELEASE.replace("matrix: {N: [1, 2]}, ", ""), "-o", "ci.skip")
    until(lambda: "the push had the option ci.skip" in words(sixfold.bad("pipeline", "show", "site", code=2)))
    first = sixfold.json("pipeline", "run", "site")
    at_gate(sixfold, "site")
    assert sixfold.json("pipeline", "approve", "site", "--follow")["status"] == "Succeeded"

    sixfold.good("pipeline", "pause", "site", "release", "-m", "holidays")
    sixfold.good("pipeline", "run", "site", "--ref", "main", "--variable", "CODE=00")
    until(lambda: sixfold.json("pipeline", "show", "site")["reason"].endswith("has paused: holidays"))
    sixfold.good("pipeline", "resume", "site", "release")
    assert "'00' EQ '0' is false" in words(sixfold.run("pipeline", "show", "site", "--follow").stdout)
    sixfold.good("pipeline", "override", "site")
    assert sixfold.json("pipeline", "approve", "site", "--reject", "-m", "no")["reason"] == "release/gate: no"

    assert sixfold.json("pipeline", "rollback", "site", "release")["rollback_to"] == first["execution"]
    assert sixfold.json("pipeline", "stop", "site", "--wait")["status"] == "Stopping"
    assert sixfold.json("pipeline", "stop", "site")["status"] == "Stopped"


def test_a_protected_branch_takes_a_pull_request_only_after_its_pipeline_has_succeeded(
    sixfold: Sixfold, tmp_path: Path
) -> None:
    """The pipeline runs only for pull requests, and the first commit of this one has no `pipeline.yaml`."""
    url, token = system_file.gateway_url(sixfold.data_dir), sixfold.data_dir / "credentials" / "bootstrap.token"
    key = {"aws_access_key_id": "bootstrap", "aws_secret_access_key": token.read_text().strip()}
    api: Any = boto3.client("codecommit", "local", endpoint_url=url, **key)
    named = {"repositoryName": "gated"}
    api.create_repository(**named)
    base = api.put_file(**named, branchName="main", filePath="a", fileContent="a")["commitId"]
    sixfold.good("git", "protect", "gated", "main", "--check", "pipeline/gated")
    api.create_branch(**named, branchName="topic", commitId=base)
    tip = api.put_file(**named, branchName="topic", parentCommitId=base, filePath="b", fileContent="b")["commitId"]
    opened = api.create_pull_request(title="t", targets=[{**named, "sourceReference": "topic"}])["pullRequest"]
    pull = {**named, "pullRequestId": opened["pullRequestId"]}

    def refused_as(state: str) -> None:
        """Fails if any attempt merges."""
        until(lambda: f"check pipeline/gated: {state}" in refusal(api.merge_pull_request_by_fast_forward, **pull)[1])

    def answer(*options: str) -> None:
        refused_as("pending")
        until(lambda: "waits for `sixfold pipeline approve`" in words(sixfold.run("pipeline", "show", "gated").stdout))
        refused_as("pending")
        sixfold.good("pipeline", "approve", "gated", *options)

    refused_as("missing")
    text = "version: 1\non: {pull_requests: }\nstages: [{name: review, actions: [{name: gate, category: Approval}]}]"
    tip = api.put_file(**named, branchName="topic", parentCommitId=tip, filePath="pipeline.yaml", fileContent=text)
    answer("--reject")
    refused_as("failure")
    sixfold.good("pipeline", "retry", "gated")
    answer()
    until(lambda: sixfold.json("git", "status", "gated", "topic")["state"] == "success")
    api.merge_pull_request_by_fast_forward(**pull)
    assert api.get_branch(**named, branchName="main")["branch"]["commitId"] == tip["commitId"]


def test_what_cannot_be_done_says_what_to_do(sixfold: Sixfold, tmp_path: Path) -> None:
    commit = push(sixfold, tmp_path, "broken", "version: 1\nstages: []\n")
    assert "pipeline.yaml:2:" in sixfold.run("pipeline", "show", "broken", "--commit", commit, "-f").stdout
    for command, advice in {
        "show nothing": "Push a commit with a pipeline.yaml",
        "show broken/9": "see `sixfold pipeline list broken`",
        "retry broken": "fix that and push again",
        "approve broken": "no execution of broken that waits for an approval",
        "stop broken/1": "broken/1 is Failed; expected an execution that has not ended",
        "run broken": "pipeline.yaml:2:",
        "run broken --ref nothing": "has no commit, branch or tag 'nothing'",
        "run broken --variable A": "expected NAME=VALUE",
        "pause broken deploy": "does not have a stage with name 'deploy'",
        "rollback broken deploy": "that succeeded in the stage deploy",
    }.items():
        assert advice in words(sixfold.bad("pipeline", *command.split(), code=2)), command


def test_lint_needs_no_system_and_checks_buildspecs_too(tmp_path: Path) -> None:
    sixfold, file = Sixfold(tmp_path / "data"), tmp_path / "pipeline.yaml"
    assert "cannot read" in sixfold.bad("pipeline", "lint", str(file), code=2)
    file.write_text(RELEASE)
    assert "build: say-1 + say-2, then test" in sixfold.good("pipeline", "lint", str(file))
    file.write_text(RELEASE.replace("commands: ['echo the reason; exit $CODE']", "buildspec: spec.yml"))
    (tmp_path / "spec.yml").write_text("version: 0.2\nphases: {bild: {commands: [x]}}\n")
    assert "spec.yml:2:" in "".join(sixfold.bad("pipeline", "lint", str(file), code=1).split())
    assert sixfold.json("pipeline", "list") == []
