"""Real agents and clients of a system with deployments, and sample revisions."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
from tests.support.http_clients import NO_CERTIFICATES
from tests.support.system import GatewayServer, run_system
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.capability import Capability
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.telemetry import logs
from sixfold_events import Event
from sixfold_events.types.deploy import AgentCommandIssued, DeploymentChanged, DeploymentFinished, DeploymentRequested
from sixfold_functions.deploy import client
from sixfold_functions.deploy.capability import capability
from sixfold_functions.deploy.entries import ADDRESS_TAG
from sixfold_functions.deploy.instances import registration, signed_command
from sixfold_functions.deploy.revision import bundle
from sixfold_functions.iam.capability import capability as identity
from sixfold_functions.shared.stores import content_store

READY = re.compile(r"^ready$|action=ready\b", re.MULTILINE)


@dataclasses.dataclass
class System:
    """The running functions, their gateway, and the agents that a test has started."""

    process: Process
    """That of the functions."""
    gateway: GatewayServer
    data_dir: Path
    agents: dict[str, asyncio.subprocess.Process] = dataclasses.field(default_factory=dict)

    @property
    def url(self) -> str:
        return self.gateway.url

    def client(self, instance: str, fleet: str = "production") -> httpx.AsyncClient:
        """A client that shows an instance's credential. The instance joins `fleet` with its first poll."""
        token = credentials.read_token(registration.ensure_credential(self.data_dir, instance, fleet))
        headers = {"Authorization": f"Bearer {token}"}
        return httpx.AsyncClient(
            base_url=self.url, trust_env=False, headers=headers, timeout=HANG_TIMEOUT_S, verify=NO_CERTIFICATES
        )

    def directory(self, instance: str) -> Path:
        return self.data_dir / "deploy" / "instances" / instance

    async def start_agent(
        self, instance: str, fleet: str = "production", *, local: bool = False, options: Sequence[str] = ()
    ) -> None:
        """Start the agent as a process of its own and wait until it is ready: a `local` one as `sixfold up` does."""
        address = registration.assign_loopback_address(self.data_dir, instance)
        credential = await registration.register(self.process, instance, fleet=fleet, tags={ADDRESS_TAG: address})
        # fmt: off
        command = [
            sys.executable, "-P", "-m", "sixfold_functions.deploy.agent", "--instance", instance,
            "--gateway", self.url, "--directory", str(self.directory(instance)), "--credential", str(credential),
            "--public-key", str(signed_command.ensure_key_pair(self.data_dir)),
            "--root", str(self.directory(instance) / "root"), *options,
        ]
        # fmt: on
        if local:
            system_file.write(
                self.data_dir, system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url=self.url)
            )
            command = [sys.executable, "-P", "-m", "sixfold", "--data-dir", str(self.data_dir)]
            command += ["run", "deploy.agent", "--instance", instance]
        log = (self.data_dir / f"{instance}.log").open("wb")
        with log:
            process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
        self.agents[instance] = process
        await eventually(
            lambda: process.returncode is not None or READY.search(self.log(instance)) is not None,
            f"the agent of {instance} is ready",
        )
        assert process.returncode is None, self.log(instance)

    def log(self, instance: str) -> str:
        """What the instance's agent wrote since it was started last."""
        return (self.data_dir / f"{instance}.log").read_text()

    async def kill_agent(self, instance: str, signal_number: int = signal.SIGKILL) -> None:
        agent = self.agents.pop(instance)
        agent.send_signal(signal_number)
        await agent.wait()

    async def store(self, files: Mapping[str, str], owner: content_store.Owner) -> str:
        """The artifact of a revision with these files."""
        directory = self.data_dir / "packing"
        packed = self.data_dir / "packed.tar.gz"
        shutil.rmtree(directory, ignore_errors=True)
        bundle.pack(write_files(directory, files), packed)
        return await content_store.get_store(self.process.data_dir).put(owner, packed)

    async def request(self, name: str, files: Mapping[str, str], **changes: Any) -> None:
        request = build_request(name, await self.store(files, client.build_deployment_owner(name)), **changes)
        await Publisher(self.process.require_bus(), source="/test").publish(request)

    async def wait_for_state(
        self, name: str, predicate: Callable[[DeploymentChanged], object] = bool
    ) -> DeploymentChanged:
        """The state of a deployment, once it is as wanted."""

        async def poll() -> DeploymentChanged | None:
            deployment = (await client.read_history(self.process)).deployments.get(name)
            return deployment if deployment and predicate(deployment) else None

        deployment = await eventually(poll, f"deployment {name} is as wanted", 60.0)
        assert deployment is not None
        return deployment

    async def wait_for_finish(self, name: str) -> DeploymentFinished:
        return (await self.wait_for_events(DeploymentFinished, lambda event: event.deployment_id == name))[0]

    async def wait_for_command(self, name: str) -> AgentCommandIssued:
        """The first command of a deployment."""
        return (await self.wait_for_events(AgentCommandIssued, lambda event: event.deployment_id == name))[0]

    async def wait_for_events[E: Event](
        self, cls: type[E], predicate: Callable[[E], bool], deadline_s: float = 60.0
    ) -> list[E]:
        """The events of a type that are wanted, once there is one."""

        async def poll() -> list[E]:
            return [event for event in await self.events(cls) if predicate(event)]

        check: Callable[[], Awaitable[list[E]]] = poll
        return await eventually(check, f"a {cls.__name__} that is wanted", deadline_s)

    async def deploy(self, name: str, files: Mapping[str, str], **options: Any) -> DeploymentFinished:
        await self.request(name, files, **options)
        return await self.wait_for_finish(name)

    async def events[E: Event](self, cls: type[E]) -> list[E]:
        return [event async for _, event in client.records(self.process, cls)]


def build_request(name: str, artifact: str, **changes: Any) -> DeploymentRequested:
    defaults = {"application": "web", "group": "production", "revision": f"revision-{name}", "creator": "user"}
    return DeploymentRequested(deployment_id=name, artifact=artifact, **defaults | changes)


def write_files(directory: Path, files: Mapping[str, str]) -> Path:
    """The directory, with these files in it. Scripts are executable."""
    for name, text in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if name.endswith(".sh") else 0o644)
    return directory


async def wait_for_pid(path: Path) -> int:
    return int(await eventually(lambda: path.exists() and path.read_text().strip(), f"{path} has a process id"))


def hooks(timeout_s: int = 600, /, **scripts: str) -> dict[str, str]:
    """A revision without files whose hooks are these shell commands."""
    spec = "version: 0.0\nos: linux\nhooks:\n"
    files = {}
    for event, script in scripts.items():
        spec += f"  {event}:\n    - location: {event}.sh\n      timeout: {timeout_s}\n"
        files[f"{event}.sh"] = f"#!/bin/sh\n{script}\n"
    return {"appspec.yml": spec, **files}


@contextlib.asynccontextmanager
async def run_deploy(data_dir: Path, *others: Capability) -> AsyncIterator[System]:
    """Runs deployments and the capabilities `others`. Agents that the test has started end with the block."""
    logs.to_terminal(level=logging.WARNING, include_stdlib=False)  # not to the standard output of a command under test
    capabilities = [capability, *others]
    if identity not in others:  # each command reads the roles of instances from its topics
        capabilities.append(dataclasses.replace(identity, handlers=None, routes=None))
    async with run_system(capabilities, data_dir, shares_process=False) as running:
        system = System(running.process, running.gateway, data_dir)
        try:
            yield system
        finally:
            for instance in list(system.agents):
                await system.kill_agent(instance, signal.SIGTERM)
