"""Carries out the steps of a history on `sixfold up`, with git and boto3, and describes what they show."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from examples.demo.system import Shell, kill_processes
from tests.cloud.clients.cases import REGION, Account
from tests.cloud.deploy.local_system import write_files
from tests.cloud.git.git_client import Git
from tests.models.delivery.balancer import Balancer
from tests.models.delivery.model import INSTANCES, name_execution
from tests.support import leftovers
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import ProcessTree
from tests.support.waiting import eventually, wait_for_next_ms

from sixfold.files import system_file
from sixfold.network import credentials
from sixfold.network.gateway_client import OperatorSignature
from sixfold_events.types.deploy import derive_deployment_id
from sixfold_functions.backup import settings as backup_settings
from sixfold_functions.shared.programs import sandbox
from sixfold_functions.shared.root_key import root_key, unseal_secrets

PIPELINE = """\
version: 1
on:
  branches: [main, release, topic]
  tags: ["v*"]
  pull_requests: {branches: [main, release]}
  paths: ["**", "!docs/**"]
stages:
  - name: build
    actions:
      - name: build
        category: Build
        commands:
          - echo "$SIXFOLD_COMMIT" > REVISION
          - GATES/wait.sh "${CODEBUILD_BUILD_ID##*:}"
        artifact: {files: [REVISION, appspec.yml, validate.sh]}
  - name: deploy
    before_entry:
      result: SKIP
      rules:
        - provider: VariableCheck
          configuration: {Variable: "is-#{source.BranchName}", Operator: EQ, Value: is-main}
    actions:
      - {name: deploy, category: Deploy, application: web, group: production, config: OneAtATime}
"""
APPSPEC = """\
version: 0.0
os: linux
files:
  - {source: REVISION, destination: /srv/web}
hooks:
  ValidateService:
    - location: validate.sh
"""
VALIDATE = """\
#!/bin/sh
[ "$INSTANCE_ID" != i-2 ] || exec GATES/wait.sh "$DEPLOYMENT_ID"
"""
WAIT = """\
#!/bin/sh
until [ -s "GATES/$1" ]; do sleep 0.1; done
grep -q Succeeded "GATES/$1"
"""
PASSPHRASE = "the passphrase of a history"


class System:
    """See `model.Model` for the steps. A rejected one raises ClientError or GitFailedError."""

    def __init__(self, directory: Path) -> None:
        self.data_dir = directory / "data"
        self.gates = directory / "gates"
        self._work = directory / "work"
        self._store = directory / "store"
        self._passphrase_file = directory / "passphrase"
        self._tree = ProcessTree(self.data_dir, only="backup,deploy,pipeline")
        self._shell = Shell(self.data_dir, self._tree.bus_url, self._work)
        self._git = Git(self._work, self.data_dir)
        self._balancer = Balancer(self._shell, INSTANCES)
        self._name = "web"
        self._commits: dict[str, str] = {}
        """The model's name for each commit id."""
        self._tips: dict[str, str] = {}
        self._pulls: list[str] = []
        self._execution_ids: dict[str, str] = {}
        self._run_ids: dict[str, str] = {}
        """The action that is in progress, by the name of its execution."""
        self._clients = contextlib.ExitStack()

    async def create(self) -> None:
        """Starts the system with a backup, and pushes the first commit to `main` and `release`."""
        self._passphrase_file.touch(0o600)
        self._passphrase_file.write_text(PASSPHRASE)
        root_key.create(self.data_dir, passphrase=PASSPHRASE, cost=root_key.Cost(memory_kib=64, iterations=1, lanes=1))
        write_files(self.gates, {"wait.sh": WAIT.replace("GATES", str(self.gates))})
        await self._shell.call("kms", "unseal", "--passphrase-file", str(self._passphrase_file))
        await self._start()
        await self._shell.call("backup", "start", str(self._store))
        self._codecommit.create_repository(repositoryName=self._name)
        files = {"pipeline.yaml": PIPELINE, "appspec.yml": APPSPEC, "validate.sh": VALIDATE}
        write_files(self._work, {name: text.replace("GATES", str(self.gates)) for name, text in files.items()})
        await self._git("init", "--quiet")
        self._root = await self._git.commit(self._work, "README.md", "A history\n")
        for branch in ("main", "release"):
            await self._git("push", "--push-option=ci.skip", self._url, f"HEAD:refs/heads/{branch}")
        self._add_commit("main", self._root)
        self._protect()

    async def close(self) -> None:
        self._clients.close()
        if system_file.read(self.data_dir):
            await self._tree.kill()
        await self._kill_leftovers()
        self._balancer.close()
        unseal_secrets.drop(self.data_dir)

    # Steps of Git.

    async def push(self, branch: str, option: str = "") -> None:
        parent = self._root if option == "force" else self._tips.get(branch, self._root)
        await self._git("checkout", "--quiet", "--detach", parent)
        directory = "docs" if "docs" in (branch, option) else "src"
        commit = await self._git.commit(self._work, f"{directory}/c{len(self._commits)}", branch)
        options = {"force": ["--force"], "ci.skip": ["--push-option=ci.skip"]}.get(option, [])
        await self._git("push", *options, self._url, f"HEAD:refs/heads/{branch}")
        self._add_commit(branch, commit)

    async def amend(self, branch: str) -> None:
        await self._git("checkout", "--quiet", "--detach", self._tips[branch])
        await self._git("commit", "--amend", f"--message=c{len(self._commits)}")
        await self._git("push", "--force", self._url, f"HEAD:refs/heads/{branch}")
        self._add_commit(branch, await self._git.head(self._work))

    async def push_tags(self, branch: str, *tags: str) -> None:
        await self._git("push", self._url, *(f"{self._tips[branch]}:refs/tags/{tag}" for tag in tags))

    async def delete_branch(self, branch: str) -> None:
        await self._git("push", self._url, f":refs/heads/{branch}")
        del self._tips[branch]

    async def open_pull(self, source: str, destination: str) -> None:
        target = {"repositoryName": self._name, "sourceReference": source, "destinationReference": destination}
        pull = self._codecommit.create_pull_request(title=f"Merge {source}", targets=[target])["pullRequest"]
        self._pulls.append(pull["pullRequestId"])

    async def close_pull(self, ref: str) -> None:
        self._codecommit.update_pull_request_status(pullRequestId=ref.removeprefix("pull/"), pullRequestStatus="CLOSED")

    async def merge_pull(self, ref: str, method: str) -> None:
        merge = getattr(self._codecommit, f"merge_pull_request_by_{method}")
        pull = merge(pullRequestId=ref.removeprefix("pull/"), repositoryName=self._name)["pullRequest"]
        [target] = pull["pullRequestTargets"]
        destination = target["destinationReference"]
        await self._git("fetch", "--quiet", self._url, destination)
        self._add_commit(destination.removeprefix("refs/heads/"), target["mergeMetadata"]["mergeCommitId"])

    async def rename(self, name: str) -> None:
        self._codecommit.update_repository_name(oldName=self._name, newName=name)
        self._name = name
        self._protect()

    @property
    def _url(self) -> str:
        return f"{system_file.read_gateway_url(self.data_dir)}/git/{self._name}"

    def _add_commit(self, branch: str, commit: str) -> None:
        self._commits[commit] = f"c{len(self._commits)}"
        self._tips[branch] = commit

    def _protect(self) -> None:
        protection = {"pattern": "refs/heads/release", "checks": [f"pipeline/{self._name}"]}
        self._http.put(f"{self._url}/protections", json=protection).raise_for_status()

    # Steps of executions.

    async def finish(self, name: str, result: str) -> None:
        for gate in _list_gates(self._run_ids[name]):
            (self.gates / gate).write_text(result)

    async def stop(self, name: str, mode: str) -> None:
        self._codepipeline.stop_pipeline_execution(
            pipelineName=self._name, pipelineExecutionId=self._execution_ids[name], abandon=mode == "now"
        )

    async def retry(self, name: str, stage: str) -> None:
        self._codepipeline.retry_stage_execution(
            pipelineName=self._name,
            stageName=stage,
            pipelineExecutionId=self._execution_ids[name],
            retryMode="FAILED_ACTIONS",
        )

    async def roll_back(self, name: str) -> None:
        self._codepipeline.rollback_stage(
            pipelineName=self._name, stageName="deploy", targetPipelineExecutionId=self._execution_ids[name]
        )

    # Steps of the load balancer.

    async def fill_balancer(self) -> None:
        await self._balancer.fill(self._codedeploy)

    async def retag(self, mode: str, *changes: str) -> None:
        await self._balancer.change(self._codedeploy, mode, changes)

    # Steps of the system.

    async def restart(self, signal: str) -> None:
        if signal == "SIGKILL":
            await self._tree.kill()
        else:
            assert await self._tree.stop() == 0, self._tree.log[-2000:]
        await self._start()

    async def restore(self) -> None:
        now_ms = await wait_for_next_ms()
        await eventually(
            lambda: backup_settings.read_status(self.data_dir).latest_ms > now_ms, "the backup has every step", 120
        )
        await self._tree.kill()
        await self._kill_leftovers()
        shutil.rmtree(self.data_dir)
        await self._shell.call("backup", "restore", str(self._store), "--passphrase-file", str(self._passphrase_file))
        await self._start()

    async def _start(self) -> None:
        self._clients.close()
        await self._tree.start()
        url = system_file.read_gateway_url(self.data_dir) or ""
        account = Account(url, credentials.read_token(credentials.bootstrap(self.data_dir)))
        self._codecommit, self._codepipeline, self._codedeploy = (
            self._clients.enter_context(contextlib.closing(account.client(service, "", REGION)))
            for service in ("codecommit", "codepipeline", "codedeploy")
        )
        self._http = httpx.Client(auth=OperatorSignature(self.data_dir), timeout=2 * HANG_TIMEOUT_S, trust_env=False)
        self._clients.enter_context(self._http)

    async def _kill_leftovers(self) -> None:
        def has_none_left() -> bool:
            pids = leftovers.find_processes(self.gates) | leftovers.find_processes(self.data_dir)
            kill_processes(pids)
            return not pids

        await eventually(has_none_left, "no process of the system is left")

    # The state.

    async def describe(self) -> dict[str, object]:
        """Returns the state in the form of `Model.describe`. Its parts are read one after the other."""
        repositories = self._codecommit.list_repositories()["repositories"]
        pipelines = [pipeline["name"] for pipeline in self._codepipeline.list_pipelines()["pipelines"]]
        state: dict[str, object] = {
            "repositories": [repository["repositoryName"] for repository in repositories],
            "pipelines": pipelines,
        }
        for line in (await self._git("ls-remote", "--heads", "--tags", self._url)).splitlines():
            commit, ref = line.split()
            state[f"ref {_shorten(ref)}"] = self._name_commit(commit)
        for number in self._pulls:
            state |= self._describe_pull(number)
        if self._name in pipelines:
            state |= self._describe_executions()
        state["processes at gates"] = self._list_at_gates()
        state["deployments"] = self._count_deployments()
        state["servers of the load balancer"] = await self._balancer.list_servers()
        return state | {f"instance {instance}": self._read_revision(instance) for instance in INSTANCES}

    def _name_commit(self, commit: str) -> str:
        return self._commits.get(commit, commit)

    def _describe_pull(self, number: str) -> dict[str, object]:
        pull = self._codecommit.get_pull_request(pullRequestId=number)["pullRequest"]
        [target] = pull["pullRequestTargets"]
        ref = f"pull/{number}"
        commit = target["sourceCommit"]
        state = "merged" if target["mergeMetadata"]["isMerged"] else pull["pullRequestStatus"].lower()
        description: dict[str, object] = {ref: (state, self._name_commit(commit))}
        if state == "open":
            requirements = self._http.get(f"{self._url}/pulls/{number}/checks").raise_for_status().json()
            states = {requirement["name"]: requirement["state"] for requirement in requirements}
            description[f"check of {ref}"] = states.get(f"check pipeline/{self._name}", "missing")
        return description

    def _describe_executions(self) -> dict[str, object]:
        summaries = self._list_oldest_first("list_pipeline_executions", "pipelineExecutionSummaries")
        runs = self._list_oldest_first("list_action_executions", "actionExecutionDetails")
        description: dict[str, object] = {}
        refs: dict[str, str] = {}
        self._execution_ids = {}
        self._run_ids = {}
        for summary in summaries:
            execution_id = summary["pipelineExecutionId"]
            target_id = summary.get("rollbackMetadata", {}).get("rollbackTargetPipelineExecutionId")
            ref = refs[execution_id] = refs.get(target_id) or _shorten(summary["trigger"]["triggerDetail"])
            commit = "".join(revision["revisionId"] for revision in summary["sourceRevisions"])
            name = name_execution(ref, self._name_commit(commit), self._execution_ids)
            self._execution_ids[name] = execution_id
            own_runs = [run for run in runs if run["pipelineExecutionId"] == execution_id]
            actions = {run["actionName"]: run["status"] for run in own_runs if run["stageName"] != "source"}
            description[f"execution {name}"] = (summary["status"], actions)
            if own_runs and own_runs[-1]["status"] == "InProgress":
                self._run_ids[name] = own_runs[-1]["actionExecutionId"]
        return description

    def _list_oldest_first(self, operation: str, member: str) -> list[Any]:
        pages = self._codepipeline.get_paginator(operation).paginate(pipelineName=self._name)
        return list(pages.search(member))[::-1]

    def _list_at_gates(self) -> list[str]:
        """Returns the executions whose script waits at its gate. For a script that should have ended, its gate."""
        names = {gate: name for name, run_id in self._run_ids.items() for gate in _list_gates(run_id)}
        script = re.compile(rf"/bin/sh {re.escape(str(self.gates))}/wait\.sh (\S+)")
        matches = map(script.match, leftovers.find_processes(self.gates).values())
        return sorted({names.get(match[1], match[1]) for match in matches if match})

    def _count_deployments(self) -> dict[str, int]:
        """Also opens the gates of automatic rollbacks, which no step finishes."""
        statuses: Counter[str] = Counter()
        for page in self._codedeploy.get_paginator("list_deployments").paginate():
            for start in range(0, len(page["deployments"]), 25):
                response = self._codedeploy.batch_get_deployments(deploymentIds=page["deployments"][start : start + 25])
                for deployment in response["deploymentsInfo"]:
                    statuses[deployment["status"]] += 1
                    gate = self.gates / deployment["deploymentId"]
                    if deployment["creator"] == "codeDeployRollback" and not gate.exists():
                        gate.write_text("Succeeded")
        return dict(statuses)

    def _read_revision(self, instance: str) -> str | None:
        path = self.data_dir / "deploy" / "instances" / instance / "root" / "srv" / "web" / "REVISION"
        try:
            return self._name_commit(path.read_text().strip())
        except FileNotFoundError:
            return None


def _list_gates(run_id: str) -> tuple[str, str]:
    """Returns the gate of a run if it is a build, and if it is a deployment."""
    return run_id, derive_deployment_id(run_id)


def _shorten(ref: str) -> str:
    return ref.removeprefix("refs/heads/").removeprefix("refs/tags/").replace("pull request ", "pull/")


@contextlib.asynccontextmanager
async def run_delivery(directory: Path) -> AsyncIterator[System]:
    """A new system in the empty `directory`. None of its processes is left afterwards."""
    system = System(directory)
    tools = [*filter(None, [os.environ.get(sandbox.TOOLS_VARIABLE)]), str(system.gates)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(sandbox.TOOLS_VARIABLE, os.pathsep.join(tools))
        try:
            await system.create()
            yield system
        finally:
            await system.close()
