"""The function `pipeline.build` without the engine: tests publish its requests, and read its reports.

`python -m tests.cloud.pipeline.build.machine DATA_DIR` runs it until it is killed; with `bare` after it, as on a
machine without bubblewrap.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import tarfile
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any

import msgspec
from tests.cloud.git import local_server
from tests.cloud.pipeline.local_system import Checkout, harness, role
from tests.support.waiting import eventually

from sixfold.machine import clock
from sixfold_events.types.pipeline import ActionReported, Artifact, BuildRequested, Origin
from sixfold_events.unique_ids import RepositoryId
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.iam.capability import capability as iam
from sixfold_functions.pipeline import handlers
from sixfold_functions.pipeline.build import build_user, directories, logs
from sixfold_functions.pipeline.build.artifacts import build_owner
from sixfold_functions.pipeline.model import IN_PROGRESS, Action, BuildOptions, Files, TypeId, Work
from sixfold_functions.shared.programs import sandbox
from sixfold_functions.shared.stores import content_store

ROLE = "arn:aws:iam::000000000000:role/builder"
WAIT = "touch begun; while [ ! -e go ]; do sleep 0.02; done"
"""A command that runs until the test creates the file `go`."""


@dataclass
class Machine(Checkout):
    """Builds commits of the repository `web`."""

    commit: str = ""

    @property
    def repository_id(self) -> RepositoryId:
        return GitRepositories(self.harness.data_dir).get_id("web")

    async def push(self, files: dict[str, str], branch: str = "main") -> str:
        for name, content in files.items():
            self.commit = await self.git.commit(self.directory, name, content)
        await self.git("push", "--quiet", "origin", f"HEAD:{branch}", cwd=self.directory)
        return self.commit

    def create_work(self, *commands: str, outputs: tuple[str, ...] = (), **settings: Any) -> Work:
        """The work of `Commands`, or without commands of `CodeBuild`. `settings` are fields of it or of its parts."""

        def pop_fields(kind: type[msgspec.Struct]) -> dict[str, Any]:
            return {name: settings.pop(name) for name in kind.__struct_fields__ if name in settings}

        ref = settings.pop("ref", "refs/heads/main")
        origin = Origin(
            **{"repository": "web", "repository_id": self.repository_id, "commit": self.commit, "ref": ref}
            | pop_fields(Origin)
        )
        options = pop_fields(BuildOptions)
        work_fields = pop_fields(Work)
        action: dict[str, Any] = {
            "name": "build",
            "action_type_id": TypeId(category="Build", provider="Commands" if commands else "CodeBuild"),
            "commands": list(commands),
            "output_artifacts": [Files(name=name, base_directory="dist") for name in outputs],
            "build": BuildOptions(**options) if options else None,
        }
        work = {
            "pipeline": "web",
            "pipeline_id": work_fields.get("pipeline", "web"),
            "execution": "1",
            "number": 7,
            "stage": "build",
            "run": str(uuid.uuid4()),
            "origin": origin,
            "concurrency_group": ref,
            "revision": "",
            "role_arn": "",
            "in_file": True,
            "action": Action(**action | settings),
            "inputs": {
                "source": Artifact(
                    format="git", repository="web", repository_id=self.repository_id, revision=origin.commit
                )
            },
            "actor": "operator:bootstrap",
            "started_at_ms": clock.now_ms(self.harness.clock),
        }
        return Work(**work | work_fields)

    async def start(self, work: Work) -> Work:
        await self.harness.publish(BuildRequested(run=work.run, work=msgspec.json.encode(work).decode()))
        return work

    async def reports(self, work: Work) -> list[ActionReported]:
        return [report for report in await self.harness.emitted(ActionReported) if report.run == work.run]

    async def wait_for_result(self, work: Work) -> ActionReported:
        async def read_final_reports() -> list[ActionReported]:
            return [report for report in await self.reports(work) if report.status != IN_PROGRESS]

        return (await eventually(read_final_reports, "the build has ended", 60))[-1]

    async def build(self, *commands: str, **settings: Any) -> tuple[ActionReported, str]:
        """The result of a build, and the output of its commands."""
        work = await self.start(self.create_work(*commands, **settings))
        report = await self.wait_for_result(work)
        lines = (await self.log(work.run)).splitlines()
        return report, "\n".join(line for line in lines if not line.startswith("== "))

    async def log(self, run: str) -> str:
        return b"".join([chunk async for chunk in logs.follow(self.harness.process, run)]).decode()

    async def list_members(self, artifact: Artifact) -> list[str]:
        with tarfile.open(
            fileobj=BytesIO(
                await content_store.get_store(self.harness.process.data_dir).get(
                    build_owner(artifact.execution), artifact.digest
                )
            )
        ) as archive:
            return archive.getnames()

    async def wait_until_running(self, work: Work) -> Path:
        """The working copy of a build, once it runs `WAIT`."""
        directory = directories.run_directory(self.harness.data_dir, work.run) / directories.FILES / "work"
        await eventually((directory / "begun").exists, "the build runs")
        return directory

    async def allow(self, *actions: str, **statement: Any) -> None:
        """Defines `ROLE`, which trusts the pipeline `web`."""
        statements = [{"Action": list(actions), "Resource": "*"} | statement] if actions else []
        await self.harness.publish(role("builder", *statements))

    def gateway(self) -> contextlib.AbstractAsyncContextManager[str]:
        """The URL of a gateway with IAM and STS."""
        return local_server.serve_capability(self.harness.process, iam)


@contextlib.asynccontextmanager
async def start_machine(directory: Path, *, builds: bool = True) -> AsyncIterator[Machine]:
    """A machine whose data directory is `directory/data`."""
    async with Machine.open(directory, *[handlers.build] * builds) as machine:
        machine.commit = await machine.git.head(machine.directory)
        await machine.push({})
        yield machine


async def main(data_dir: Path) -> None:
    async with harness(data_dir, handlers.build):
        await asyncio.Event().wait()


if __name__ == "__main__":
    if "bare" in sys.argv:
        sandbox.unavailable_reason = lambda: "switched off"  # type: ignore[assignment]
        build_user._is_possible = lambda: False
    asyncio.run(main(Path(sys.argv[1])))
