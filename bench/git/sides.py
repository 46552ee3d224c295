"""What both sides of a comparison can do, and Sixfold's side."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, Protocol

import httpx

from bench.deploy.system import System
from bench.runtime.sides import SideError
from sixfold.network import sigv4

WAIT_S = 600.0
"""A build or a merge that takes longer is an error of the measurement."""
_TARGETS = {"codecommit": "CodeCommit_20150413", "codepipeline": "CodePipeline_20150709", "kms": "TrentService"}
_IDENTITY = {
    f"GIT_{role}_{part}": value
    for role in ("AUTHOR", "COMMITTER")
    for part, value in (("NAME", "Ada"), ("EMAIL", "ada@example.org"))
}


async def run(*command: str, cwd: Path, stdin: bytes = b"") -> str:
    """Runs a program without the user's configuration, and returns its output. Raises SideError."""
    base_environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(cwd),
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_TERMINAL_PROMPT": "0",
    }
    pipe = asyncio.subprocess.PIPE
    environment = {**base_environment, **_IDENTITY}
    child = await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        env=environment,
        stdin=pipe if stdin else asyncio.subprocess.DEVNULL,
        stdout=pipe,
        stderr=pipe,
    )
    printed, errors = await child.communicate(stdin or None)
    if child.returncode:
        raise SideError(f"{' '.join(command[:2])}: {(errors or printed).decode(errors='replace')[-2000:]}")
    return printed.decode().strip()


class WorkingCopy:
    """A directory with the remote `origin`."""

    def __init__(self, directory: Path, repository: str) -> None:
        self.directory = directory
        self.repository = repository

    async def git(self, *args: str, stdin: bytes = b"") -> str:
        """Returns what git prints. Raises SideError."""
        return await run("git", *args, cwd=self.directory, stdin=stdin)

    async def commit(self, files: Mapping[str, str] | None = None) -> str:
        """Commits `files`, or one small change. Returns the commit's id."""
        for name, text in (files or {"changed.txt": f"{time.time_ns()}\n"}).items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        await self.git("add", "--all")
        await self.git("commit", "--quiet", "--message", "Change it")
        return await self.git("rev-parse", "HEAD")

    async def push(self, branch: str = "main") -> None:
        """Pushes the current commit."""
        await self.git("push", "--quiet", "origin", f"HEAD:refs/heads/{branch}")


class Side(Protocol):
    """A Git server with pull requests and builds."""

    name: str
    directory: Path
    """Where its clients have their working copies."""

    async def create(self, repository: str) -> str:
        """Creates a repository. Returns its URL, with the credential in it."""

    async def use_helper(self, copy: WorkingCopy) -> None:
        """Replaces the credential in the URL with the credential helper that a user of this side has."""

    def build_files(self, command: str) -> dict[str, str]:
        """Returns the files with which each push runs `command`, and has a working copy."""

    async def wait_for_builds(self, repository: str, commits: list[str]) -> None:
        """Returns when the server says that the builds of `commits` have succeeded. Raises SideError if one fails."""

    async def merge(self, repository: str, source: str, destination: str) -> str:
        """Creates a pull request and merges it with a merge commit. Returns its id, if the server says it."""


async def create_working_copy(side: Side, repository: str) -> WorkingCopy:
    """Creates a repository and an empty working copy of it."""
    copy = WorkingCopy(side.directory / repository, repository)
    copy.directory.mkdir(parents=True)
    await copy.git("init", "--quiet", "--initial-branch=main")
    await copy.git("config", "gc.auto", "0")
    await copy.git("remote", "add", "origin", await side.create(repository))
    return copy


class Sixfold:
    """Our side, used through git and AWS's APIs as the operator."""

    name = "sixfold"

    def __init__(self, system: System, http: httpx.AsyncClient) -> None:
        self.system = system
        self.directory = system.data_dir / "clients"
        self.http = http
        self._token = (system.data_dir / "credentials" / "bootstrap.token").read_text().strip()
        self._host = f"127.0.0.1:{system.port}"

    async def call(self, service: str, operation: str, **parameters: Any) -> Any:
        """Returns the result of an operation. Raises SideError and httpx.TransportError."""
        target = {"x-amz-target": f"{_TARGETS[service]}.{operation}", "content-type": "application/x-amz-json-1.1"}
        request = self.http.build_request("POST", f"http://{self._host}/", json=parameters, headers=target)
        described = sigv4.Request("POST", "/", "", [("host", self._host), *target.items()])
        key = ("bootstrap", self._token)
        request.headers.update(
            sigv4.build_auth_headers(*key, described, request.content, service, "local", time.time())
        )
        response = await self.http.send(request)
        if response.status_code != 200:
            raise SideError(f"{operation}: {response.status_code} {response.text[:500]}")
        return response.json() if response.content else {}

    async def create(self, repository: str) -> str:
        await self.call("codecommit", "CreateRepository", repositoryName=repository)
        return f"http://sixfold:{self._token}@{self._host}/git/{repository}"

    async def use_helper(self, copy: WorkingCopy) -> None:
        await copy.git("remote", "set-url", "origin", f"http://{self._host}/git/{copy.repository}")
        await self.system.run("git", "setup", str(copy.directory))

    def build_files(self, command: str) -> dict[str, str]:
        build = f"{{name: build, category: Build, network: true, commands: [{command!r}]}}"
        stages = f"stages: [{{name: build, actions: [{build}]}}]"
        return {"pipeline.yaml": f"version: 1\nmode: PARALLEL\non: {{branches: [main, 'run-*']}}\n{stages}\n"}

    async def wait_for_builds(self, repository: str, commits: list[str]) -> None:
        async with asyncio.timeout(WAIT_S):
            while set((statuses := await self._read_statuses(repository, commits)).values()) != {"Succeeded"}:
                if "Failed" in statuses.values():
                    raise SideError(f"an execution failed: {await self.system.run('pipeline', 'show', repository)}")
                await asyncio.sleep(0.05)

    async def _read_statuses(self, repository: str, commits: list[str]) -> dict[str, str]:
        statuses = dict.fromkeys(commits, "")
        try:
            listed = await self.call(
                "codepipeline", "ListPipelineExecutions", pipelineName=repository, maxResults=len(commits)
            )
        except SideError as error:
            if "PipelineNotFound" not in str(error):  # the first push creates it
                raise
            return statuses
        for summary in listed["pipelineExecutionSummaries"]:
            statuses |= {revision["revisionId"]: summary["status"] for revision in summary.get("sourceRevisions", ())}
        return {commit: statuses[commit] for commit in commits}

    async def merge(self, repository: str, source: str, destination: str) -> str:
        target = {"repositoryName": repository, "sourceReference": source, "destinationReference": destination}
        created = await self.call(
            "codecommit", "CreatePullRequest", title=source, targets=[target], clientRequestToken=str(uuid.uuid4())
        )
        names = {"pullRequestId": created["pullRequest"]["pullRequestId"], "repositoryName": repository}
        merged = await self.call("codecommit", "MergePullRequestByThreeWay", **names)
        return str(merged["pullRequest"]["pullRequestTargets"][0]["mergeMetadata"]["mergeCommitId"])


@contextlib.asynccontextmanager
async def ours(system: System) -> AsyncIterator[Sixfold]:
    """Yields our side of a running system."""
    async with httpx.AsyncClient(timeout=WAIT_S, trust_env=False) as http:
        yield Sixfold(system, http)


class Signals:
    """Receives a line from each build that starts, so that the measurement does not depend on what a server says."""

    def __init__(self) -> None:
        self.port = 0
        self.times: dict[str, list[float]] = defaultdict(list)
        """The moments (`time.monotonic`) at which each line arrived."""
        self._arrived = asyncio.Condition()

    def command(self, line: str) -> str:
        """Returns the shell command that sends `line`."""
        return f'bash -c "echo {line} > /dev/tcp/127.0.0.1/{self.port}"'

    async def wait_for_line(self, line: str) -> float:
        """Waits for a line, and returns when it first arrived."""
        async with asyncio.timeout(WAIT_S), self._arrived:
            await self._arrived.wait_for(lambda: line in self.times)
        return self.times[line][0]

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Receives lines."""

        async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError):
                self.times[(await reader.readline()).decode().strip()].append(time.monotonic())
            async with self._arrived:
                self._arrived.notify_all()

        with contextlib.closing(await asyncio.start_server(receive, "127.0.0.1", 0)) as server:
            self.port = server.sockets[0].getsockname()[1]
            yield
