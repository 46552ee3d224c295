"""A data directory with a repository, pushed to by the real git, and the functions of pipelines."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.cloud.deploy.cloud import Json, policy
from tests.cloud.git.git_client import Git

from sixfold.capability import discover
from sixfold.catalog import load_events
from sixfold.declaration.functions import AnyFunction
from sixfold.machine.clock import SystemClock
from sixfold.network import credentials
from sixfold.testing import Harness
from sixfold_events.types.iam import RoleDefined
from sixfold_functions.deploy import topics as deploy_topics
from sixfold_functions.git import catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.model import statuses
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.iam import topics as iam_topics
from sixfold_functions.pipeline import client, handlers
from sixfold_functions.pipeline.model import Execution
from sixfold_functions.pipeline.topics import TOPICS

FUNCTIONS = (
    handlers.source,
    handlers.advance,
    handlers.task,
    handlers.build,
    handlers.build_pull_request,
    handlers.deployed,
)
EVENTS = [
    cls
    for capability in discover()
    if capability.name in ("deploy", "git", "iam", "pipeline")
    for cls in load_events(capability)
]


def harness(data_dir: Path, *functions: AnyFunction) -> Harness:
    """The functions on the embedded bus. The clock is the real one, as records older than a year are deleted."""
    topics = (*TOPICS, *deploy_topics.TOPICS, *iam_topics.TOPICS, catalog.STORE.topic, statuses.TOPIC)
    return Harness(*functions, data_dir=data_dir, clock=SystemClock(), events=EVENTS, topics=topics)


def role(name: str, *statements: Json, pipeline: str = "web", ref: str = "") -> RoleDefined:
    """A role with these permissions. It trusts `pipeline`, and with `ref` only for that ref."""
    condition = {"ArnLike": {"aws:SourceArn": f"arn:aws:codepipeline:*:*:{pipeline}"}}
    condition |= {"StringLike": {"codecommit:References": ref}} if ref else {}
    trust = {"Principal": {"Service": "codepipeline.amazonaws.com"}, "Action": "sts:AssumeRole", "Condition": condition}
    identifiers: Json = {"entry": f"role/{name}", "name": name, "role_id": f"AROA{name.upper()}"}
    policies = {"own": policy(*statements)} if statements else {}
    return RoleDefined(**identifiers, trust_policy=policy(trust), policies=policies, defined_at_ms=0, created_at_ms=0)


@dataclass
class Checkout:
    """The repository `web` in the harness's data directory, and a working copy of it."""

    harness: Harness
    git: Git
    directory: Path

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, directory: Path, *functions: AnyFunction) -> AsyncIterator[Self]:
        """Runs the functions on the data directory `directory/data`."""
        data_dir = directory / "data"
        home = directory / "home"
        for new_directory in (data_dir, home):
            new_directory.mkdir()
        credentials.bootstrap(data_dir)
        async with harness(data_dir, *functions) as running:
            git = Git(home, data_dir)
            path = await GitRepositories(data_dir).create("web")
            yield cls(running, git, await git.create_working_copy("work", str(path)))


class World(Checkout):
    """Pushes start pipelines."""

    async def run(self, text: str, branch: str = "main", pusher: str = "operator:bootstrap", **files: str) -> str:
        """Pushes `text` as pipeline.yaml for `pusher`, and waits until the functions are idle. Returns the commit."""
        for name, content in files.items():
            (self.directory / name).write_text(content)
        commit = await self.git.commit(self.directory, "pipeline.yaml", text)
        environment = {"GIT_COMMITTER_NAME": pusher}
        await self.git("push", "--quiet", "origin", f"HEAD:{branch}", cwd=self.directory, env=environment)
        await PushEventPublisher(GitRepositories(self.harness.data_dir), self.harness.bus, SystemClock()).sweep()
        await self.harness.until_idle()
        return commit

    async def executions(self) -> list[Execution]:
        """The executions of `web`, newest first."""
        return (await client.read_history(self.harness.process)).executions("web")
