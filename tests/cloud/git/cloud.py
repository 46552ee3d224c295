"""The Git capability for AWS's clients, which block: its gateway and functions run on an event loop in a thread."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from anyio.from_thread import start_blocking_portal
from tests.cloud.clients.cases import REGION, Account
from tests.cloud.deploy import cloud as deployments
from tests.cloud.deploy.cloud import Json, policy, unique
from tests.cloud.deploy.local_system import run_deploy
from tests.cloud.git.git_client import Git
from tests.support import lambda_handlers

from sixfold.aws_lambda import lambda_function
from sixfold.capability import Capability
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold_events import Event
from sixfold_functions.aws_lambda.capability import capability as lambda_capability
from sixfold_functions.git.capability import capability
from sixfold_functions.iam.capability import capability as identity

handler = lambda_function(lambda_handlers.report_arguments, name="handler")
HANDLERS = Capability(name="handlers", summary="A Lambda handler for triggers", handlers=__name__)


class Cloud(deployments.Cloud):
    """The system, and clients of its operator: `api` for CodeCommit, `iam`, and the real `git`."""

    def __post_init__(self) -> None:
        self.api, self.iam = (self.account.client(service, "", REGION) for service in ("codecommit", "iam"))
        self.home = self.system.data_dir.parent / "home"
        self.home.mkdir(exist_ok=True)
        self.client = Git(self.home, self.system.data_dir)

    def git(self, *arguments: str, cwd: Path | None = None) -> str:
        """What git prints. Raises GitFailedError."""
        return self.loop.call(functools.partial(self.client, *arguments, cwd=cwd))

    def clone(self, repository: str) -> Path:
        directory = self.home / unique("clone")
        url = self.api.get_repository(repositoryName=repository)["repositoryMetadata"]["cloneUrlHttp"]
        self.git("clone", "--quiet", url, str(directory))
        return directory

    def caller(self, *statements: Json, service: str = "codecommit", region: str = REGION) -> Any:
        return super().caller(*statements, service=service, region=region)

    def create_access_key(self, name: str, *statements: Json, path: str = "/") -> tuple[str, str]:
        """Creates a user with these permissions. Returns the id and the secret of its key."""
        self.iam.create_user(UserName=name, Path=path)
        self.iam.put_user_policy(UserName=name, PolicyName="p", PolicyDocument=policy(*statements))
        key = self.iam.create_access_key(UserName=name)["AccessKey"]
        return key["AccessKeyId"], key["SecretAccessKey"]

    def create_repository(self, files: Mapping[str, str] | None = None, **settings: Any) -> str:
        """The name of a new repository. With `files`, it has a commit on main."""
        name = unique("repository")
        self.api.create_repository(repositoryName=name, **settings)
        if files:
            self.api.create_commit(repositoryName=name, branchName="main", **_to_file_changes(files))
        return name

    def tip(self, repository: str, branch: str = "main") -> str:
        return str(self.api.get_branch(repositoryName=repository, branchName=branch)["branch"]["commitId"])

    def commit(self, repository: str, branch: str, files: Mapping[str, str | None], *, start: str = "") -> str:
        """Writes files, or deletes those that are None. With `start`, the branch is created at that commit first."""
        branch_parameters = {"repositoryName": repository, "branchName": branch}
        if start:
            self.api.create_branch(**branch_parameters, commitId=start)
        parent = start or self.tip(repository, branch)
        return str(
            self.api.create_commit(**branch_parameters, parentCommitId=parent, **_to_file_changes(files))["commitId"]
        )

    def events[E: Event](self, kind: type[E]) -> list[E]:
        events: list[E] = self.loop.call(self.system.events, kind)
        return events


def _to_file_changes(files: Mapping[str, str | None]) -> Json:
    return {
        "putFiles": [{"filePath": path, "fileContent": text} for path, text in files.items() if text is not None],
        "deleteFiles": [{"filePath": path} for path, text in files.items() if text is None],
    }


@contextlib.contextmanager
def running_cloud[C: deployments.Cloud](kind: type[C], data_dir: Path, *others: Capability) -> Iterator[C]:
    """Runs Git, IAM, Lambda and the capabilities `others`."""
    running = run_deploy(data_dir, identity, capability, lambda_capability, *others)
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(running) as system:
        system_file.write(data_dir, system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url=system.url))
        yield kind(system, loop, Account(system.url, credentials.read_token(credentials.bootstrap(data_dir))), 0)
