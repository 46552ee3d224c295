"""A system as `sixfold up` starts it, and a small HTTP client for the many connections of the measurements."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.runtime.sides import ROOT, SideError
from bench.volume.etcd import free_ports
from sixfold.network import sigv4
from sixfold.supervisor import control

ENDED = ("Succeeded", "Failed", "Stopped")
DEPLOYMENT_TIMEOUT_S = 900.0
"""A deployment that takes longer is an error of the measurement."""


class Connection:
    """One HTTP/1.1 connection to this machine. It is opened again after an error, but no request is repeated."""

    def __init__(self, port: int, key: tuple[str, str] | None = None, service: str = "sixfold") -> None:
        """With `key`, requests are signed for `service`."""
        self._port = port
        self._key = key
        self._service = service
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def request(
        self, method: str, target: str, body: bytes = b"", headers: Mapping[str, str] | None = None
    ) -> tuple[int, bytes]:
        """Returns status and body of the response. Raises OSError and EOFError."""
        sent = {"host": f"127.0.0.1:{self._port}", **(headers or {})}
        if self._key:
            path, _, query = target.partition("?")
            described = sigv4.Request(method, path, query, list(sent.items()))
            sent |= sigv4.build_auth_headers(*self._key, described, body, self._service, "us-east-1", time.time())
        head = "".join(f"{name}: {value}\r\n" for name, value in sent.items())
        if self._streams is None or self._streams[0].at_eof():
            self.close()
            self._streams = await asyncio.open_connection("127.0.0.1", self._port)
        reader, writer = self._streams
        try:
            writer.write(f"{method} {target} HTTP/1.1\r\n{head}content-length: {len(body)}\r\n\r\n".encode() + body)
            first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().split("\r\n")
            response_headers = dict(line.split(": ", 1) for line in lines if line)
            content = await reader.readexactly(int(response_headers.get("content-length", 0)))
        except BaseException:
            self.close()
            raise
        if "close" in (response_headers.get("connection"), sent.get("connection")):
            self.close()
        return int(first.split()[1]), content

    def close(self) -> None:
        """Closes the connection."""
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


@dataclass(frozen=True)
class System:
    """A running system."""

    data_dir: Path
    port: int
    bus_url: str = "embedded:"
    python: str = sys.executable
    """The interpreter, and with it the revision of Sixfold."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Further variables for its processes."""

    async def run(self, *args: str) -> Any:
        """Returns what `sixfold WORDS --json` prints. Raises SideError."""
        location = ("--data-dir", str(self.data_dir), "--bus", self.bus_url)
        command = (self.python, "-m", "sixfold", *location, *args, "--json")
        child = await asyncio.create_subprocess_exec(
            *command,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            cwd=self.data_dir,
            env={**os.environ, **self.environment},
        )
        printed, errors = await child.communicate()
        if child.returncode:
            raise SideError(f"sixfold {' '.join(args)}: {(errors + printed).decode(errors='replace')[-2000:]}")
        return json.loads(printed.splitlines()[-1])

    def api(self) -> Api:
        """Returns a new connection to CodeDeploy's API, as the operator."""
        token = (self.data_dir / "credentials" / "bootstrap.token").read_text().strip()
        return Api(Connection(self.port, ("bootstrap", token), "codedeploy"))

    async def pids(self) -> dict[str, int]:
        """Returns the running processes by name."""
        status = await control.send_request(self.data_dir, "status")
        return {process.name: process.pid for process in status.processes if process.pid and process.state == "running"}


@dataclass(frozen=True)
class Api:
    """Calls CodeDeploy's API."""

    connection: Connection

    async def call(self, operation: str, **parameters: Any) -> Any:
        """Returns the result of an operation. Raises SideError."""
        headers = {"content-type": "application/x-amz-json-1.1", "x-amz-target": f"CodeDeploy_20141006.{operation}"}
        status, content = await self.connection.request("POST", "/", json.dumps(parameters).encode(), headers)
        if status != 200:
            raise SideError(f"{operation}: {status} {content[:500]!r}")
        return json.loads(content)

    async def create(self, application: str, group: str, artifact: str, **options: Any) -> str:
        """Creates a deployment of an artifact in the system's store, and returns its id."""
        revision = {"revisionType": "S3", "s3Location": {"bucket": "sixfold", "key": artifact, "bundleType": "tgz"}}
        names = {"applicationName": application, "deploymentGroupName": group}
        return str((await self.call("CreateDeployment", **names, revision=revision, **options))["deploymentId"])

    async def wait_for_end(self, deployment: str, every_s: float = 0.2) -> Any:
        """Returns the `DeploymentInfo` of a deployment once it has ended. Waits for a gateway that is away."""
        async with asyncio.timeout(DEPLOYMENT_TIMEOUT_S):
            while True:
                await asyncio.sleep(every_s)
                with contextlib.suppress(OSError, EOFError):
                    info = (await self.call("GetDeployment", deploymentId=deployment))["deploymentInfo"]
                    if info["status"] in ENDED:
                        return info


@contextlib.asynccontextmanager
async def running(
    bus_url: str = "embedded:", *, python: str = sys.executable, environment: Mapping[str, str] | None = None
) -> AsyncIterator[System]:
    """Runs `sixfold up` with default settings. Its data is beside the project, so that fsync is real."""
    data_dir = Path(tempfile.mkdtemp(prefix=".bench-", dir=ROOT))
    system = System(data_dir, free_ports(1)[0], bus_url, python, environment or {})
    try:
        await system.run("up", "--detach", "--port", str(system.port))
        yield system
    finally:
        with contextlib.suppress(SideError):
            await system.run("down")
        shutil.rmtree(system.data_dir, ignore_errors=True)


def memory_mb(pid: int, name: str) -> float:
    """Returns `Pss` of a process, a part such as `Pss_Anon`, or `VmHWM`: its peak of resident memory (proc(5))."""
    text = Path(f"/proc/{pid}/{'smaps_rollup' if name.startswith('Pss') else 'status'}").read_text()
    return int(text.split(f"\n{name}:")[1].split()[0]) / 1024
