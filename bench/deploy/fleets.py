"""Deployments a minute, one deployment to a thousand instances, and the cost of an agent that waits.

A simulated agent speaks the agents' protocol. It downloads the artifact and checks its digest, and sends each report in
a request of its own. It runs no script.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import json
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from bench.deploy.system import Connection, System, memory_mb, running
from bench.runtime.sides import SideError
from sixfold.network import credentials
from sixfold_functions.deploy import model, owners
from sixfold_functions.deploy.instances import registration, signed_command
from sixfold_functions.deploy.revision import bundle
from sixfold_functions.shared.stores import content_store

CALLERS = 32
"""Clients of the API, each with one deployment at a time."""
_WITH_WORK = ("DownloadBundle", "Install")


class Agent:
    """A simulated agent."""

    def __init__(self, system: System, name: str, fleet: str) -> None:
        self.name = name
        self.fleet = fleet
        self.downloads = 0
        self.connected = asyncio.Event()
        credential = registration.ensure_credential(system.data_dir, name, fleet)
        key = credentials.read_signing_key(credential, kind=registration.KIND, name=name)
        self._connection = Connection(system.port, key)

    async def run(self) -> None:
        """Polls for commands and answers them until it is cancelled."""
        after = -1
        with contextlib.closing(self._connection):
            while True:
                query = f"after={after}&wait={25 if self.connected.is_set() else 0}"
                response = json.loads(await self._request("GET", f"/deploy/agents/{self.name}/commands?{query}"))
                self.connected.set()
                for envelope in response["commands"]:
                    after = envelope["position"]
                    await self._execute(json.loads(base64.b64decode(envelope["payload"])))

    async def _execute(self, command: dict[str, Any]) -> None:
        for name in command.get("events", model.INSTALL):
            if name in _WITH_WORK:
                await self._report(command, name, "InProgress")
            if name == "DownloadBundle":
                path = f"/deploy/artifacts/{command['artifact']}"
                while not (data := await self._request("GET", path)):
                    await self._report(command, "", "Heartbeat")
                self.downloads += hashlib.sha256(data).hexdigest() == command["artifact"]
            await self._report(command, name, "Succeeded" if name in _WITH_WORK else "Skipped")

    async def _report(self, command: dict[str, Any], name: str, status: str) -> None:
        report = {"lifecycle_event": name, "status": status, "budget_ms": 600_000}
        body = [report | {key: command[key] for key in ("deployment_id", "group_id", "command_id")}]
        await self._request("POST", f"/deploy/agents/{self.name}/reports", json.dumps(body).encode())

    async def _request(self, method: str, target: str, body: bytes = b"") -> bytes:
        """Returns the response; empty if a download must wait. Repeats a request that found its connection closed."""
        try:
            status, content = await self._connection.request(method, target, body)
        except OSError, EOFError:
            status, content = await self._connection.request(method, target, body)
        if status >= 300 and not (status == 503 and "/artifacts/" in target):
            raise SideError(f"{self.name}: {method} {target}: {status} {content[:300]!r}")
        return b"" if status == 503 else content


@contextlib.asynccontextmanager
async def connected(agents: list[Agent]) -> AsyncIterator[None]:
    """Runs agents. They start one after the other, as machines do."""
    async with asyncio.TaskGroup() as group:
        tasks = []
        for agent in agents:
            tasks.append(group.create_task(agent.run()))
            await agent.connected.wait()
        yield
        for task in tasks:
            task.cancel()


def write_revision(directory: Path, size_bytes: int) -> Path:
    """Writes a revision with one file that cannot be compressed."""
    directory.mkdir()
    (directory / "data").write_bytes(random.Random(1).randbytes(size_bytes))
    (directory / "appspec.yml").write_text("version: 0.0\nos: linux\nfiles:\n  - {source: data, destination: /srv}\n")
    return directory


async def store_revision(system: System, directory: Path) -> str:
    """Stores a revision for the application `web`, and returns its digest."""
    packed = directory.with_suffix(".tar.gz")
    bundle.pack(directory, packed)
    api = system.api()
    application = (await api.call("GetApplication", applicationName="web"))["application"]
    api.connection.close()
    owner = content_store.Owner(owners.APPLICATION, application["applicationId"])
    return await content_store.get_store(system.data_dir).put(owner, packed)


async def _per_minute(
    groups: list[str], callers: int, seconds: float, deploy: Callable[[int, str], Awaitable[None]]
) -> float:
    """Lets `callers` deploy to their share of the groups by turns. Returns how many calls ended in a minute."""
    start_s = time.monotonic()
    count = 0

    async def call(index: int) -> None:
        nonlocal count
        own = groups[index::callers]
        turn = 0
        while own and time.monotonic() < start_s + seconds:
            await deploy(index, own[turn % len(own)])
            turn = turn + 1
            count = count + 1

    await asyncio.gather(*map(call, range(callers)))
    return count / (time.monotonic() - start_s) * 60


async def create_groups(system: System, groups: list[str]) -> None:
    """Creates groups for the fleets of their names, as a user of the API does."""
    import boto3

    token = credentials.read_token(credentials.bootstrap(system.data_dir))
    keys = {"aws_access_key_id": "bootstrap", "aws_secret_access_key": token, "region_name": "us-east-1"}
    iam = boto3.client("iam", endpoint_url=f"http://127.0.0.1:{system.port}", **keys)
    trust = {"Effect": "Allow", "Principal": {"Service": "codedeploy.amazonaws.com"}, "Action": "sts:AssumeRole"}
    document = json.dumps({"Version": "2012-10-17", "Statement": [trust]})
    role = (await asyncio.to_thread(iam.create_role, RoleName="deploy", AssumeRolePolicyDocument=document))["Role"]
    api = system.api()
    await api.call("CreateApplication", applicationName="web")
    for group in groups:
        names = {"applicationName": "web", "deploymentGroupName": group}
        await api.call("CreateDeploymentGroup", **names, serviceRoleArn=role["Arn"], autoScalingGroups=[group])
    api.connection.close()


async def rate(count: int, seconds: float) -> dict[str, float]:
    """Measures deployments to one instance each, from `CreateDeployment` until `GetDeployment` says `Succeeded`."""
    groups = [f"g-{index}" for index in range(count)]
    async with running() as system, connected([Agent(system, f"sim-{group}", group) for group in groups]):
        await create_groups(system, groups)
        artifact = await store_revision(system, write_revision(system.data_dir / "revision", 10_000))
        apis = [system.api() for _ in range(CALLERS)]

        async def deploy(index: int, group: str) -> None:
            info = await apis[index].wait_for_end(await apis[index].create("web", group, artifact))
            if info["status"] != "Succeeded":
                raise SideError(f"a deployment did not succeed: {info}")

        per_minute = await _per_minute(groups, CALLERS, seconds, deploy)
        for api in apis:
            api.connection.close()
        return {"deployments_per_min": per_minute}


async def large_fleet(count: int) -> dict[str, float]:
    """Deploys a revision of 1 MB to `count` instances at once."""
    async with running() as system:
        agents = [Agent(system, f"sim-{index}", "large") for index in range(count)]
        async with connected(agents):
            await create_groups(system, ["large"])
            artifact = await store_revision(system, write_revision(system.data_dir / "revision", 1_000_000))
            api = system.api()
            gateway = (await system.pids())["gateway"]
            start_s = time.monotonic()
            name = await api.create("web", "large", artifact, deploymentConfigName="CodeDeployDefault.AllAtOnce")
            info = await api.wait_for_end(name, every_s=1.0)
            api.connection.close()
            return {
                "fleet_s": time.monotonic() - start_s,
                "fleet_not_succeeded": count - info["deploymentOverview"]["Succeeded"],
                "fleet_downloads_each": max(agent.downloads for agent in agents),
                "gateway_mb": memory_mb(gateway, "VmHWM"),
            }


async def idle_agent(seconds: float) -> dict[str, float]:
    """Measures a real agent, started as on a machine of its own, that waits after one deployment."""
    async with running() as system:
        credential = (await system.run("deploy", "instances", "register", "idle", "--fleet", "idle"))["credential"]
        agent = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "sixfold_functions.deploy.agent", "--instance", "idle", "--credential", credential),
            *("--gateway", f"http://127.0.0.1:{system.port}", "--directory", str(system.data_dir / "idle")),
            *("--root", str(system.data_dir / "idle" / "root")),
            *("--public-key", str(signed_command.ensure_key_pair(system.data_dir))),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )

        def cpu_s() -> float:
            return (
                sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{agent.pid}/task").glob("*/schedstat"))
                / 1e9
            )

        try:
            directory = str(write_revision(system.data_dir / "revision", 10_000))
            await system.run("deploy", "create", "--application", "web", "--group", "idle", "--directory", directory)
            before_s = cpu_s()
            await asyncio.sleep(seconds)
            return {"agent_mb": memory_mb(agent.pid, "Pss"), "agent_cpu_percent": (cpu_s() - before_s) / seconds * 100}
        finally:
            agent.terminate()
            await agent.wait()
