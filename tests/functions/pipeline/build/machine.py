"""The function `pipeline.build` without the engine: tests publish its requests, and read its reports.

`python -m tests.functions.pipeline.build.machine DATA_DIR` runs it until it is killed; with `bare` after it, as on a
machine without bubblewrap.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import uvicorn
from tests.functions.git.git_client import Git
from tests.support.waiting import eventually

from sixfold import clock
from sixfold.capability import discover, events_of
from sixfold.files import credentials
from sixfold.gateway.app import create_app
from sixfold.testing import Harness
from sixfold_events.types.iam import RoleDefined
from sixfold_events.types.pipeline import ActionReported, Artifact, BuildRequested, Origin
from sixfold_functions import sandbox
from sixfold_functions.git import catalog as git_catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.iam import topics as iam_topics
from sixfold_functions.iam.capability import capability as iam
from sixfold_functions.pipeline.build import build_user, folders, handlers, logs
from sixfold_functions.pipeline.model import IN_PROGRESS, Action, BuildOptions, Files, TypeId, Work
from sixfold_functions.pipeline.topics import TOPICS

EVENTS = [cls for each in discover() if each.name in ("git", "iam", "pipeline") for cls in events_of(each)]
ROLE = "arn:aws:iam::000000000000:role/builder"
WAIT = "touch begun; while [ ! -e go ]; do sleep 0.02; done"
"""A command that runs until the test creates the file `go`."""


@dataclass
class Machine:
    """Builds commits of the repository `web`."""

    harness: Harness
    git: Git
    folder: Path
    """A working copy of `web`."""
    commit: str = ""

    async def push(self, files: dict[str, str], branch: str = "main") -> str:
        for name, content in files.items():
            self.commit = await self.git.commit(self.folder, name, content)
        await self.git("push", "--quiet", "origin", f"HEAD:{branch}", cwd=self.folder)
        return self.commit

    def work(self, *commands: str, outputs: tuple[str, ...] = (), **settings: Any) -> Work:
        """The work of `Commands`, or without commands of `CodeBuild`. `settings` are fields of it or of its parts."""

        def of(kind: type[msgspec.Struct]) -> dict[str, Any]:
            return {name: settings.pop(name) for name in kind.__struct_fields__ if name in settings}

        ref = settings.pop("ref", "refs/heads/main")
        origin = Origin(**{"repository": "web", "commit": self.commit, "ref": ref} | of(Origin))
        options, of_work = of(BuildOptions), of(Work)
        action: dict[str, Any] = {
            "name": "build",
            "action_type_id": TypeId(category="Build", provider="Commands" if commands else "CodeBuild"),
            "commands": list(commands),
            "output_artifacts": [Files(name=name, base_directory="dist") for name in outputs],
            "build": BuildOptions(**options) if options else None,
        }
        work = {
            "pipeline": "web",
            "execution": "1",
            "number": 7,
            "stage": "build",
            "run": str(uuid.uuid4()),
            "origin": origin,
            "lane": ref,
            "revision": "",
            "role_arn": "",
            "in_file": True,
            "action": Action(**action | settings),
            "inputs": {"source": Artifact(format="git", repository="web", revision=origin.commit)},
            "actor": "operator:bootstrap",
            "started_at_ms": clock.now_ms(self.harness.clock),
        }
        return Work(**work | of_work)

    async def start(self, work: Work) -> Work:
        await self.harness.publish(BuildRequested(run=work.run, work=msgspec.json.encode(work).decode()))
        return work

    async def reports(self, work: Work) -> list[ActionReported]:
        return [each for each in await self.harness.emitted(ActionReported) if each.run == work.run]

    async def result(self, work: Work) -> ActionReported:
        async def ended() -> list[ActionReported]:
            return [each for each in await self.reports(work) if each.status != IN_PROGRESS]

        return (await eventually(ended, "the build has ended", 60))[-1]

    async def build(self, *commands: str, **settings: Any) -> tuple[ActionReported, str]:
        """The result of a build, and the output of its commands."""
        work = await self.start(self.work(*commands, **settings))
        report = await self.result(work)
        lines = (await self.log(work.run)).splitlines()
        return report, "\n".join(line for line in lines if not line.startswith("== "))

    async def log(self, run: str) -> str:
        return b"".join([chunk async for chunk in logs.follow(self.harness.process, run)]).decode()

    async def waiting(self, work: Work) -> Path:
        """The working copy of a build, once it runs `WAIT`."""
        folder = folders.of_run(self.harness.data_dir, work.run) / folders.FILES / "work"
        await eventually((folder / "begun").exists, "the build runs")
        return folder

    async def allow(self, *actions: str, **statement: Any) -> None:
        """Defines `ROLE`, which trusts the pipeline `web`."""

        def document(**statement: Any) -> str:
            return json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", **statement}})

        source = {"ArnLike": {"aws:SourceArn": "arn:aws:codepipeline:*:*:web"}}
        trust = document(Principal={"Service": "codepipeline.amazonaws.com"}, Action="sts:AssumeRole", Condition=source)
        policies = {"own": document(**{"Action": list(actions), "Resource": "*"} | statement)} if actions else {}
        named: dict[str, Any] = {"entry": "role/builder", "name": "builder", "role_id": "AROABUILDER"}
        await self.harness.publish(
            RoleDefined(**named, trust_policy=trust, policies=policies, defined_at_ms=0, created_at_ms=0)
        )

    @contextlib.asynccontextmanager
    async def gateway(self) -> AsyncIterator[int]:
        """The port of a gateway with IAM and STS."""
        process = self.harness.process
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
            url = f"http://127.0.0.1:{port}"
            (process.data_dir / "gateway.json").write_text(json.dumps({"url": url}))
            server = uvicorn.Server(uvicorn.Config(create_app(process, [iam], url), log_level="warning"))
            task = asyncio.create_task(server.serve([listener]))
            try:
                await eventually(lambda: server.started, "the gateway serves")
                yield port
            finally:
                server.should_exit = True
                await task


def harness(data_dir: Path, *, builds: bool = True) -> Harness:
    functions, topics = [handlers.build] * builds, [*TOPICS, *iam_topics.topics]
    return Harness(
        *functions,
        data_dir=data_dir,
        clock=clock.SystemClock(),
        events=EVENTS,
        topics=(*topics, git_catalog.STORE.topic),
    )


@contextlib.asynccontextmanager
async def started(folder: Path, *, builds: bool = True) -> AsyncIterator[Machine]:
    """A machine whose data folder is `folder/data`."""
    data_dir, home = folder / "data", folder / "home"
    for each in (data_dir, home):
        each.mkdir()
    credentials.bootstrap(data_dir)
    async with harness(data_dir, builds=builds) as running:
        git = Git(home, data_dir)
        path = await GitRepositories(data_dir).create("web")
        machine = Machine(running, git, await git.working_copy("work", str(path)))
        machine.commit = await git.head(machine.folder)
        await machine.push({})
        yield machine


async def main(data_dir: Path) -> None:
    async with harness(data_dir):
        await asyncio.Event().wait()


if __name__ == "__main__":
    if "bare" in sys.argv:
        sandbox.missing = lambda: "switched off"  # type: ignore[assignment]
        build_user._is_possible = lambda: False
    asyncio.run(main(Path(sys.argv[1])))
