"""The Git capability for AWS's clients, which block: its gateway and functions run on an event loop in a thread."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

from anyio.from_thread import BlockingPortal, start_blocking_portal
from tests.clients.cases import REGION, Account
from tests.functions.deploy.cloud import Json, policy, refusal, unique
from tests.functions.deploy.local_system import Door, System
from tests.functions.git.git_client import Git
from tests.functions.kms.local_system import quick
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.capability import LAMBDA, Capability, Catalog, functions_of
from sixfold.files import credentials
from sixfold.process import Process
from sixfold.telemetry import logs
from sixfold.worker import runner
from sixfold_events import Event
from sixfold_functions.git.capability import capability
from sixfold_functions.iam.capability import capability as identity

__all__ = ["Cloud", "Json", "policy", "refusal", "running_cloud", "unique"]

T = TypeVar("T")
E = TypeVar("E", bound=Event)


@dataclasses.dataclass
class Cloud:
    """The system, and clients of its operator: `api` for CodeCommit, `iam`, and the real `git`."""

    system: System
    loop: BlockingPortal
    account: Account

    def __post_init__(self) -> None:
        self.api, self.iam = (self.account.client(each, "", REGION) for each in ("codecommit", "iam"))
        self.home = self.system.data_dir.parent / "home"
        self.home.mkdir(exist_ok=True)
        self.client = Git(self.home, self.system.data_dir)

    def git(self, *arguments: str, cwd: Path | None = None) -> str:
        """What git prints. Raises GitFailedError."""
        return self.loop.call(functools.partial(self.client, *arguments, cwd=cwd))

    def clone(self, repository: str) -> Path:
        folder = self.home / unique("clone")
        url = self.api.get_repository(repositoryName=repository)["repositoryMetadata"]["cloneUrlHttp"]
        self.git("clone", "--quiet", url, str(folder))
        return folder

    def caller(self, *statements: Json, region: str = REGION) -> Any:
        """A client in the name of a new role with these permissions."""
        name, trust = (
            unique("role"),
            {"Principal": {"AWS": "arn:aws:iam::000000000000:root"}, "Action": "sts:AssumeRole"},
        )
        arn = self.iam.create_role(RoleName=name, AssumeRolePolicyDocument=policy(trust))["Role"]["Arn"]
        if statements:
            self.iam.put_role_policy(RoleName=name, PolicyName="p", PolicyDocument=policy(*statements))
        self.account.assume(arn, arn)
        return self.account.client("codecommit", arn, region)

    def repository(self, files: Mapping[str, str] | None = None, **settings: Any) -> str:
        """The name of a new repository. With `files`, it has a commit on main."""
        name = unique("repository")
        self.api.create_repository(repositoryName=name, **settings)
        if files:
            self.api.create_commit(repositoryName=name, branchName="main", **_changes(files))
        return name

    def tip(self, repository: str, branch: str = "main") -> str:
        return str(self.api.get_branch(repositoryName=repository, branchName=branch)["branch"]["commitId"])

    def commit(self, repository: str, branch: str, files: Mapping[str, str | None], *, start: str = "") -> str:
        """Writes files, or deletes those that are None. With `start`, the branch is created at that commit first."""
        named = {"repositoryName": repository, "branchName": branch}
        if start:
            self.api.create_branch(**named, commitId=start)
        parent = start or self.tip(repository, branch)
        return str(self.api.create_commit(**named, parentCommitId=parent, **_changes(files))["commitId"])

    def events(self, kind: type[E]) -> list[E]:
        found: list[E] = self.loop.call(self.system.events, kind)
        return found

    def until(self, check: Callable[[], T], what: str) -> T:
        found: T = self.loop.call(eventually, lambda: asyncio.to_thread(check), what, 60.0)
        return found


def _changes(files: Mapping[str, str | None]) -> Json:
    return {
        "putFiles": [{"filePath": path, "fileContent": text} for path, text in files.items() if text is not None],
        "deleteFiles": [{"filePath": path} for path, text in files.items() if text is None],
    }


@contextlib.asynccontextmanager
async def _running(data_dir: Path, *others: Capability) -> AsyncIterator[System]:
    logs.to_terminal(level=logging.WARNING, everything=False)
    credentials.bootstrap(data_dir)
    served = (capability, identity, LAMBDA, *others)
    catalog = Catalog(served)
    async with open_bus("embedded:", data_dir=data_dir) as bus:
        await bus.create_topics(catalog.topics)
        process = Process(name="test", data_dir=data_dir, registry=catalog.registry, bus=bus)
        wanted = [quick(each) for each in functions_of(capability)]
        functions = asyncio.create_task(
            runner.run_functions(process, wanted, stopping=process.stopping, topics=catalog.topics)
        )
        gateway = Door(process, served)
        await gateway.open()
        (data_dir / "gateway.json").write_text(f'{{"url": "{gateway.url}"}}')
        try:
            yield System(process, gateway, data_dir)
        finally:
            await gateway.close()
            process.stopping.set()
            await functions
            await process.resources.close()


@contextlib.contextmanager
def running_cloud(data_dir: Path, *others: Capability) -> Iterator[Cloud]:
    """Runs the functions of `git`. The gateway also serves the capabilities `others`."""
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(_running(data_dir, *others)) as system:
        yield Cloud(system, loop, Account(system.url, credentials.token(credentials.bootstrap(data_dir))))
