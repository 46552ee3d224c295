"""A data folder with a repository, pushed to by the real git, and the functions of pipelines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.functions.git.git_client import Git

from sixfold.capability import discover, events_of
from sixfold.clock import SystemClock
from sixfold.function import AnyFunction
from sixfold.testing import Harness
from sixfold_functions.git import catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.push_events import PushEventPublisher
from sixfold_functions.pipeline import client, handlers
from sixfold_functions.pipeline.build.handlers import build
from sixfold_functions.pipeline.model import Execution
from sixfold_functions.pipeline.topics import TOPICS

FUNCTIONS = (handlers.source, handlers.advance, handlers.task, build, handlers.deployed)
EVENTS = [cls for each in discover() if each.name in ("deploy", "git", "iam", "pipeline") for cls in events_of(each)]


def harness(data_dir: Path, functions: Sequence[AnyFunction] = FUNCTIONS) -> Harness:
    """The functions on the embedded bus. The clock is the real one, as records older than a year are deleted."""
    return Harness(
        *functions, data_dir=data_dir, clock=SystemClock(), events=EVENTS, topics=(*TOPICS, catalog.STORE.topic)
    )


YAML = """\
version: 1
name: web
stages:
  - name: build
    actions:
      - name: build
        category: Build
        commands:
{commands}
        timeout_s: {timeout_s}
        artifact: {{base_directory: dist}}
  - name: deploy
    actions:
      - {{name: deploy, category: Deploy, application: web, group: production}}
"""


def yaml(*commands: str, timeout_s: int = 60) -> str:
    return YAML.format(commands="\n".join(f"          - '{command}'" for command in commands), timeout_s=timeout_s)


@dataclass
class World:
    """The repository `web` in the harness's data folder, and a working copy of it."""

    harness: Harness
    git: Git
    folder: Path

    async def push(self, text: str, branch: str = "main", pusher: str = "operator:bootstrap", **files: str) -> str:
        """Commit `text` as pipeline.yaml, push it as the gateway does for `pusher`, and let the log know; the commit."""
        for name, content in files.items():
            (self.folder / name).write_text(content)
        commit = await self.git.commit(self.folder, "pipeline.yaml", text)
        named = {"GIT_COMMITTER_NAME": pusher}
        await self.git("push", "--quiet", "origin", f"HEAD:{branch}", cwd=self.folder, env=named)
        await PushEventPublisher(GitRepositories(self.harness.data_dir), self.harness.bus, SystemClock()).sweep()
        return commit

    async def run(self, text: str, **options: str) -> str:
        """Like `push`, and wait until the functions have done all that follows."""
        commit = await self.push(text, **options)
        await self.harness.until_idle()
        return commit

    async def executions(self) -> list[Execution]:
        """The executions of `web`, newest first."""
        return (await client.history(self.harness.process)).executions("web")


async def world(tmp_path: Path, harness: Harness) -> World:
    home = tmp_path / "home"
    home.mkdir()
    path = await GitRepositories(harness.data_dir).create("web")
    git = Git(home, harness.data_dir)
    return World(harness, git, await git.working_copy("work", str(path)))
