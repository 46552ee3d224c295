"""The peer: Gitea with SQLite, and its runner, which runs jobs on this machine without containers."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import httpx

from bench.git.sides import WAIT_S, WorkingCopy, run
from bench.runtime import environments
from bench.runtime.sides import SideError
from bench.volume.etcd import free_ports

GITEA = "gitea=1.25.5"
"""A package of conda-forge. It is installed without its own git, so that both sides run the same one."""
RUNNER = "gitea.com/gitea/runner@v1.0.9-0.20260731160927-34bfa1915022"
"""A Go module; it needs Go 1.26."""
USER = "ada"
INSTALL_TIMEOUT_S = 1800
_SETTINGS = """\
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = http://127.0.0.1:{port}/
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[service]
DISABLE_REGISTRATION = true
[webhook]
ALLOWED_HOST_LIST = loopback
[cron.update_checker]
ENABLED = false
[log]
LEVEL = Warn
"""
_WORKFLOW = """\
on: {{push: {{branches: [main, 'run-*']}}}}
jobs:
  build:
    runs-on: host
    steps:
      - run: {command!r}
      - run: git clone --quiet "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" . && git checkout --quiet "$GITHUB_SHA"
"""


def _install(pinned: str, program: str) -> Path:
    """Returns a program from the cache of peers. Installs it first if it is missing. Raises InstallError."""
    path = environments.directory() / f"gitea-{program}-{hashlib.sha256(pinned.encode()).hexdigest()[:12]}"
    environments.directory().mkdir(parents=True, exist_ok=True)
    with (environments.directory() / f"gitea-{program}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if path.exists():
            return path
        print(f"installing {pinned}", flush=True)
        with tempfile.TemporaryDirectory(dir=environments.directory()) as scratch:
            conda = ("--yes", "--quiet", "--no-deps", "--channel", "conda-forge", "--override-channels")
            command = (
                ("micromamba", "create", *conda, "-r", f"{scratch}/downloads", "-p", f"{scratch}/new", pinned)
                if pinned == GITEA
                else ("env", f"GOBIN={scratch}/new/bin", "CGO_ENABLED=0", "go", "install", pinned)
            )
            try:
                subprocess.run(command, cwd=scratch, capture_output=True, timeout=INSTALL_TIMEOUT_S, check=True)
            except (OSError, subprocess.SubprocessError) as error:
                stderr = (getattr(error, "stderr", None) or b"").decode(errors="replace")[-2000:]
                raise environments.InstallError(f"{pinned} cannot be installed: {error}\n{stderr}") from error
            shutil.move(Path(scratch, "new", "bin", program), path)
    return path


class Gitea:
    """Gitea's side, used through git and its API."""

    name = "gitea"

    def __init__(self, directory: Path, http: httpx.AsyncClient, token: str) -> None:
        self.directory = directory / "clients"
        self.token = token
        self._http = http
        self.url = str(http.base_url).rstrip("/")

    async def _request(self, method: str, path: str, body: object = None) -> httpx.Response:
        headers = {"authorization": f"token {self.token}"}
        return await self._http.request(method, f"/api/v1{path}", json=body, headers=headers)

    async def call(self, method: str, path: str, **body: Any) -> Any:
        """Returns the result of a request to its API. Raises SideError."""
        response = await self._request(method, path, body or None)
        if not response.is_success:
            raise SideError(f"{method} {path}: {response.status_code} {response.text[:500]}")
        return response.json() if response.content else None

    async def create(self, repository: str) -> str:
        await self.call("POST", "/user/repos", name=repository, default_branch="main")
        return f"{self.url.replace('://', f'://{USER}:{self.token}@')}/{USER}/{repository}.git"

    async def use_helper(self, copy: WorkingCopy) -> None:
        stored = copy.directory / ".git" / "credentials"
        stored.write_text(self.url.replace("://", f"://{USER}:{self.token}@") + "\n")
        await copy.git("config", "credential.helper", f"store --file={stored}")
        await copy.git("remote", "set-url", "origin", f"{self.url}/{USER}/{copy.repository}.git")

    def build_files(self, command: str) -> dict[str, str]:
        return {".gitea/workflows/build.yaml": _WORKFLOW.format(command=command)}

    async def wait_for_builds(self, repository: str, commits: list[str]) -> None:
        async with asyncio.timeout(WAIT_S):
            for commit in commits:
                path = f"/repos/{USER}/{repository}/commits/{commit}/status"
                while (state := (await self.call("GET", path))["state"]) != "success":
                    if state in ("failure", "error"):
                        raise SideError(f"Gitea's build of {commit} in {repository} ended with {state}")
                    await asyncio.sleep(0.2)

    async def merge(self, repository: str, source: str, destination: str) -> str:
        pulls = f"/repos/{USER}/{repository}/pulls"
        number = (await self.call("POST", pulls, title=source, head=source, base=destination))["number"]
        async with asyncio.timeout(WAIT_S):
            # 405 means that it still checks the pull request for conflicts.
            while True:
                response = await self._request("POST", f"{pulls}/{number}/merge", {"Do": "merge"})
                if response.status_code != 405:
                    break
                await asyncio.sleep(0.02)
        if not response.is_success:
            raise SideError(f"Gitea did not merge: {response.status_code} {response.text[:500]}")
        return ""


@contextlib.contextmanager
def _run_server(directory: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server. At the end, kills it with everything that it has started."""
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    with (
        (directory / "log").open("ab") as log,
        subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log, process_group=0) as server,
    ):
        try:
            yield server
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


@contextlib.asynccontextmanager
async def running(directory: Path, *, jobs: int = 0) -> AsyncIterator[Gitea]:
    """Runs Gitea in a new directory, and a runner for `jobs` jobs at a time unless that is 0. Raises InstallError."""
    program = await asyncio.to_thread(_install, GITEA, "gitea")
    port = free_ports(1)[0]
    await asyncio.to_thread(directory.mkdir)
    (directory / "app.ini").write_text(_SETTINGS.format(port=port))
    gitea = (str(program), "--work-path", str(directory), "--config", str(directory / "app.ini"))
    await run(*gitea, "migrate", cwd=directory)
    user = ("--username", USER, "--password", secrets.token_hex(16), "--email", "ada@example.org", "--admin")
    await run(*gitea, "admin", "user", "create", *user, cwd=directory)
    token_options = ("--username", USER, "--scopes", "all", "--raw")
    token = (await run(*gitea, "admin", "user", "generate-access-token", *token_options, cwd=directory)).split()[-1]
    async with contextlib.AsyncExitStack() as stack:
        server = stack.enter_context(_run_server(directory, *gitea, "web"))
        http = httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_S, trust_env=False)
        side = Gitea(directory, await stack.enter_async_context(http), token)
        async with asyncio.timeout(WAIT_S):
            while not await _is_healthy(http):
                if server.poll() is not None:
                    raise SideError(f"Gitea has ended: {(directory / 'log').read_text()[-2000:]}")
                await asyncio.sleep(0.1)
        if jobs:
            (directory / "runner.yaml").write_text(f"runner: {{capacity: {jobs}}}\ncache: {{enabled: false}}\n")
            runner = (str(await asyncio.to_thread(_install, RUNNER, "runner")), "--config", "runner.yaml")
            secret = (await side.call("POST", "/admin/actions/runners/registration-token"))["token"]
            runner_options = ("--instance", side.url, "--token", secret, "--name", "bench", "--labels", "host:host")
            await run(*runner, "register", "--no-interactive", *runner_options, cwd=directory)
            stack.enter_context(_run_server(directory, *runner, "daemon"))
        yield side


async def _is_healthy(http: httpx.AsyncClient) -> bool:
    try:
        return (await http.get("/api/healthz")).is_success
    except httpx.TransportError:
        return False
