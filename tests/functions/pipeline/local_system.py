"""A data folder with a repository, pushed to by the real git, and the functions of pipelines."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.functions.deploy.cloud import Json, policy
from tests.functions.git.git_client import Git

from sixfold.capability import discover, events_of
from sixfold.clock import SystemClock
from sixfold.files import credentials
from sixfold.function import AnyFunction
from sixfold.testing import Harness
from sixfold_events.types.iam import RoleDefined
from sixfold_functions.git import catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.push_events import PushEventPublisher
from sixfold_functions.iam import topics as iam_topics
from sixfold_functions.pipeline import client, handlers
from sixfold_functions.pipeline.build.handlers import build
from sixfold_functions.pipeline.model import Execution
from sixfold_functions.pipeline.topics import TOPICS

FUNCTIONS = (handlers.source, handlers.advance, handlers.task, build, handlers.deployed)
EVENTS = [cls for each in discover() if each.name in ("deploy", "git", "iam", "pipeline") for cls in events_of(each)]


def harness(data_dir: Path, *functions: AnyFunction) -> Harness:
    """The functions on the embedded bus. The clock is the real one, as records older than a year are deleted."""
    topics = (*TOPICS, *iam_topics.topics, catalog.STORE.topic)
    return Harness(*functions, data_dir=data_dir, clock=SystemClock(), events=EVENTS, topics=topics)


def role(name: str, *statements: Json, pipeline: str = "web", ref: str = "") -> RoleDefined:
    """A role with these permissions. It trusts `pipeline`, and with `ref` only for that ref."""
    condition = {"ArnLike": {"aws:SourceArn": f"arn:aws:codepipeline:*:*:{pipeline}"}}
    condition |= {"StringLike": {"codecommit:References": ref}} if ref else {}
    trust = {"Principal": {"Service": "codepipeline.amazonaws.com"}, "Action": "sts:AssumeRole", "Condition": condition}
    named: Json = {"entry": f"role/{name}", "name": name, "role_id": f"AROA{name.upper()}"}
    policies = {"own": policy(*statements)} if statements else {}
    return RoleDefined(**named, trust_policy=policy(trust), policies=policies, defined_at_ms=0, created_at_ms=0)


@dataclass
class Checkout:
    """The repository `web` in the harness's data folder, and a working copy of it."""

    harness: Harness
    git: Git
    folder: Path

    @classmethod
    @contextlib.asynccontextmanager
    async def started(cls, folder: Path, *functions: AnyFunction) -> AsyncIterator[Self]:
        """Runs the functions on the data folder `folder/data`."""
        data_dir, home = folder / "data", folder / "home"
        for each in (data_dir, home):
            each.mkdir()
        credentials.bootstrap(data_dir)
        async with harness(data_dir, *functions) as running:
            git, path = Git(home, data_dir), await GitRepositories(data_dir).create("web")
            yield cls(running, git, await git.working_copy("work", str(path)))


class World(Checkout):
    """Pushes start pipelines."""

    async def run(self, text: str, branch: str = "main", pusher: str = "operator:bootstrap", **files: str) -> str:
        """Pushes `text` as pipeline.yaml for `pusher`, and waits until the functions are idle. Returns the commit."""
        for name, content in files.items():
            (self.folder / name).write_text(content)
        commit = await self.git.commit(self.folder, "pipeline.yaml", text)
        named = {"GIT_COMMITTER_NAME": pusher}
        await self.git("push", "--quiet", "origin", f"HEAD:{branch}", cwd=self.folder, env=named)
        await PushEventPublisher(GitRepositories(self.harness.data_dir), self.harness.bus, SystemClock()).sweep()
        await self.harness.until_idle()
        return commit

    async def executions(self) -> list[Execution]:
        """The executions of `web`, newest first."""
        return (await client.history(self.harness.process)).executions("web")
