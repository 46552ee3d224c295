"""The clients of the small cloud, on the machine outside the zones: a developer, and an instance with a service.

They reach the gateways at one address, where HAProxy passes each connection to a zone that accepts it.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from tests.support.waiting import eventually_sync
from tests.support.zones import HOME, Machine, Zones

from sixfold_functions.deploy import model
from sixfold_functions.deploy.agent import login
from sixfold_functions.deploy.traffic import service as balancers

DEADLINE_S = 300.0
TIMEOUT_S = 60
HOOK_S = 3
_HAPROXY = """\
defaults
  mode tcp
  timeout connect 2s
  timeout client 10m
  timeout server 10m
  option redispatch
listen sixfold
  bind :6480
  default-server check inter 1s on-marked-down shutdown-sessions
"""
"""As in docs/operations/zones.md."""
_FILES = {
    "pipeline.yaml": "version: 1\nstages:\n- {name: deploy, actions: [{name: deploy, category: Deploy, application: web, group: web}]}\n",
    "appspec.yml": "version: 0.0\nos: linux\nfiles: [{source: version, destination: /srv}]\nhooks: {AfterInstall: [{location: start.sh}]}\n",
    "start.sh": f"#!/bin/sh\nsleep {HOOK_S}\n",
}
_SERVICE = """
import time, boto3
kms = None
while True:
    try:
        kms = kms or boto3.Session().client("kms")
        kms.generate_data_key(KeyId="alias/web", KeySpec="AES_256")
        print(time.monotonic(), flush=True)
    except Exception:
        pass
    time.sleep(1)
"""


class Cloud:
    """Sets the clients up, and runs them until `stack` is closed."""

    def __init__(self, zones: Zones, stack: contextlib.ExitStack) -> None:
        self.home = zones[HOME]
        self._stack = stack
        self._machine = zones.outside
        self._directory = zones.outside.directory
        self._log = stack.enter_context((self._directory / "clients.log").open("wb"))
        self._versions = itertools.count()
        self._url = f"https://{self._machine.address}:6480"
        self._token = (self.home.data_dir / "credentials" / "bootstrap.token").read_text().strip()
        self._ca_file = self._directory / "ca.pem"
        self._ca_file.write_text(self.home.sixfold("tls", "ca").stdout)
        self._start_balancer(zones)
        self._start_agent()
        for name in ("web", "work"):
            self.home.sixfold("git", "create", name)
            self.git(".", "init", "--quiet", "--initial-branch=main", name)
            self.git(
                name, "remote", "add", "origin", self._url.replace("//", f"//operator:{self._token}@") + f"/git/{name}"
            )
        for name, text in _FILES.items():
            (self._directory / "web" / name).write_text(text)
        (self._directory / "web" / "start.sh").chmod(0o755)

    def git(self, directory: str, *args: str) -> str:
        """Runs git, and returns its output. Raises CalledProcessError and TimeoutExpired."""
        author = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com")
        command = self._machine.command(f"GIT_SSL_CAINFO={self._ca_file}", "git", *author, "-C", directory, *args)
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=TIMEOUT_S).stdout.strip()

    def commit(self, repository: str, path: str, content: str) -> str:
        (self._directory / repository / path).write_text(content)
        self.git(repository, "add", ".")
        self.git(repository, "commit", "--message", f"Change {path}")
        return self.git(repository, "rev-parse", "HEAD")

    @contextlib.contextmanager
    def open_client(self, service: str) -> Iterator[Any]:
        """Yields a client of the operator. It never repeats a call, so that no retry hides a lost change."""
        session = boto3.Session("bootstrap", self._token, region_name="local")
        config = Config(retries={"total_max_attempts": 1})
        with self._machine.network():
            yield session.client(service, endpoint_url=self._url, verify=str(self._ca_file), config=config)

    def push_version(self) -> str:
        """Pushes a new version of the service, and repeats that until it succeeds. Returns the version."""
        version = str(next(self._versions))
        self.commit("web", "version", version)

        def push() -> bool:
            with contextlib.suppress(subprocess.SubprocessError):
                self.git("web", "push", "origin", "main")
                return True
            return False

        eventually_sync(push, "the push succeeds", DEADLINE_S, every_s=1)
        return version

    def wait_until_installed(self, version: str) -> None:
        """Returns when the instance has the files of `version`. Its script then runs for `HOOK_S`."""
        path = self._directory / "instance" / "srv" / "version"
        eventually_sync(lambda: path.exists() and path.read_text() == version, "the version is installed", DEADLINE_S)

    def deploy(self) -> list[str]:
        """Pushes a version, and waits until it is deployed. Returns the status of each deployment, the newest first."""
        self.wait_until_installed(self.push_version())
        with self.open_client("codedeploy") as client:

            def list_statuses() -> list[str]:
                ids = client.list_deployments()["deployments"]
                deployments = client.batch_get_deployments(deploymentIds=ids)["deploymentsInfo"]
                deployments.sort(key=lambda deployment: deployment["createTime"], reverse=True)
                return [deployment["status"] for deployment in deployments]

            eventually_sync(
                lambda: set(list_statuses()) <= set(model.ENDED), "all deployments end", DEADLINE_S, every_s=0.5
            )
            statuses = list_statuses()
        assert statuses[0] == model.SUCCEEDED, statuses
        return statuses

    def revoke_key(self, user: str) -> None:
        """Creates an access key, and deactivates it."""
        with self.open_client("iam") as client:
            client.create_user(UserName=user)
            key_id = client.create_access_key(UserName=user)["AccessKey"]["AccessKeyId"]
            client.update_access_key(UserName=user, AccessKeyId=key_id, Status="Inactive")

    def start_service(self) -> Service:
        """Starts a program with the variables of the instance's role."""
        environment = login.read_environment_file(self._directory / "instance" / "role" / "environment")
        return Service(self._start([sys.executable, "-c", _SERVICE], environment, stdout=subprocess.PIPE))

    def _start(
        self, command: list[str], environment: dict[str, str] | None, stdout: int | IO[bytes]
    ) -> subprocess.Popen[bytes]:
        with self._machine.network():
            process = self._stack.enter_context(
                subprocess.Popen(command, env=environment, stdout=stdout, stderr=self._log)
            )
        self._stack.callback(process.kill)
        return process

    def _start_balancer(self, zones: Zones) -> None:
        path = self._directory / "haproxy.cfg"
        path.write_text(_HAPROXY + "".join(f"  server {zone.name} {zone.address}:6480\n" for zone in zones))
        programs = balancers.find_programs()
        self._start([programs.path("haproxy"), "-f", str(path)], programs.environment, self._log)

    def _start_agent(self) -> None:
        """The agent gets only the address of the first home zone."""
        policy = self._directory / "policy.json"
        policy.write_text(
            json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}})
        )
        self.home.sixfold("kms", "create-key", "--alias", "alias/web")
        self.home.sixfold("iam", "roles", "create", "web", "--for-instances", "--policy", policy)
        registration = ("deploy", "instances", "register", "web-1", "--fleet", "web", "--profile", "web", "--json")
        summary = json.loads(self.home.sixfold(*registration).stdout)
        directory = self._directory / "instance"
        directory.mkdir()
        options = [
            f"--{name.replace('_', '-')}={shutil.copy(summary[name], directory)}"
            for name in ("credential", "public_key", "ca_file")
        ]
        options += [
            "--instance=web-1",
            f"--gateway=https://{self.home.address}:6480",
            f"--directory={directory}",
            f"--root={directory}",
        ]
        self._start([sys.executable, "-m", "sixfold_functions.deploy.agent", *options], None, self._log)
        eventually_sync(Path(directory, "role", "environment").exists, "the agent has its role", DEADLINE_S)


class Service:
    """A program that requests a data key each second, with the defaults of boto3."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.started_s = time.monotonic()
        self.process = process
        self._times_s: list[float] = []
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with contextlib.suppress(ValueError):  # the pipe was closed
            for line in self.process.stdout:
                self._times_s.append(float(line))

    def measure_pause_s(self, since_s: float) -> float:
        return _measure_pause_s(self._times_s, since_s, "the service gets a data key")


def _measure_pause_s(successes_s: list[float], since_s: float, description: str) -> float:
    """Waits until another thread adds a success. Returns the longest time without one since `since_s`."""
    count = len(successes_s)
    eventually_sync(lambda: len(successes_s) > count, description, DEADLINE_S)
    times_s = [since_s, *(time_s for time_s in successes_s if time_s > since_s)]
    return max(later - earlier for earlier, later in itertools.pairwise(times_s))


class Developer:
    """Pushes a branch and merges its pull request, again and again. It never repeats a call."""

    def __init__(self, cloud: Cloud) -> None:
        self.acknowledged: list[str] = []
        """The commits of the pushes and merges that have succeeded."""
        self.push_durations_s: list[float] = []
        self._push_times_s: list[float] = []
        self._cloud = cloud
        self._numbers = itertools.count()
        self._base = cloud.commit("work", "README", "work")
        cloud.git("work", "push", "origin", "main")

    def push(self) -> str:
        """Pushes a new branch, and returns its name. Raises SubprocessError."""
        branch = f"change-{next(self._numbers)}"
        self._cloud.git("work", "checkout", "--quiet", "-b", branch, self._base)
        commit = self._cloud.commit("work", branch, branch)
        started_s = time.monotonic()
        self._cloud.git("work", "push", "origin", branch)
        self._push_times_s.append(time.monotonic())
        self.push_durations_s.append(time.monotonic() - started_s)
        self.acknowledged.append(commit)
        return branch

    @contextlib.contextmanager
    def keep_working(self) -> Iterator[None]:
        stopping = threading.Event()
        thread = threading.Thread(target=self._work, args=(stopping,), daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join()

    def _work(self, stopping: threading.Event) -> None:
        with self._cloud.open_client("codecommit") as client:
            while not stopping.is_set():
                try:
                    target = {"repositoryName": "work", "sourceReference": self.push()}
                    request = client.create_pull_request(title="A change", targets=[target])["pullRequest"]
                    merged = client.merge_pull_request_by_squash(
                        pullRequestId=request["pullRequestId"], repositoryName="work"
                    )
                    self.acknowledged.append(
                        merged["pullRequest"]["pullRequestTargets"][0]["mergeMetadata"]["mergeCommitId"]
                    )
                except subprocess.SubprocessError, BotoCoreError, ClientError:
                    stopping.wait(1)

    def measure_pause_s(self, since_s: float) -> float:
        return _measure_pause_s(self._push_times_s, since_s, "a push succeeds")

    def count_lost(self) -> int:
        """Returns the number of acknowledged commits that no branch of the server has."""
        self._cloud.git("work", "fetch", "--prune", "origin")
        return len(set(self.acknowledged) - set(self._cloud.git("work", "rev-list", "--remotes").split()))


def is_backup_current(home: Machine) -> bool:
    return home.sixfold("backup", "status", check=False).returncode == 0
