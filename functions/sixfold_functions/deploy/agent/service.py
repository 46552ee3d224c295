"""Runs agents on the same machine as the system, with their files in the system's data directory."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from pathlib import Path

import structlog

from sixfold.errors import SixfoldError, UsageError
from sixfold.files import system_file
from sixfold.network.tls import trust
from sixfold.process import Process
from sixfold.supervisor.supervisor_channel import HEARTBEAT_INTERVAL_S, HEARTBEAT_TIMEOUT_S
from sixfold_functions.deploy.agent.agent import Agent, Document, Log, StartError
from sixfold_functions.deploy.agent.settings import Settings
from sixfold_functions.deploy.agent.state_directory import StateDirectory, get_start_command
from sixfold_functions.deploy.instances import local_processes, registration, signed_command

REGION_VARIABLE = "SIXFOLD_DEPLOY_REGION"
"""Region of AWS's clients on the instances that run on the system's machine; `local` by default."""


def get_instance_directory(data_dir: Path, instance: str) -> Path:
    """Returns the directory of a deployment instance whose agent runs on this machine."""
    return data_dir / "deploy" / "instances" / instance


def build_settings(data_dir: Path, instance: str) -> Settings:
    """Returns the agent settings for an instance on this machine. Creates the credential of a new instance."""
    data_dir = data_dir.resolve()  # the sandbox does not contain the symbolic links
    return Settings(
        instance=instance,
        gateway=str(data_dir / system_file.GATEWAY_FILE),
        directory=str(get_instance_directory(data_dir, instance)),
        credential=str(registration.ensure_local_credential(data_dir, instance)),
        public_key=str(signed_command.ensure_key_pair(data_dir)),
        ca_file=str(trust.get_bundle_path(data_dir)),
        root=str(get_instance_directory(data_dir, instance) / "root"),
        data_dir=str(data_dir),
        region=os.environ.get(REGION_VARIABLE, ""),
    )


def _list_restarts(directory: StateDirectory) -> list[Document]:
    """Returns the signed commands that started the instance's services, oldest first; none if any process still runs.

    The services end with the system, or with the machine.
    """
    envelopes = []
    for group_id in sorted(directory.list_installed_groups(), key=directory.read_install_time_ns):
        with contextlib.suppress(FileNotFoundError, ValueError, SixfoldError):  # no service, or a damaged file
            if revision := directory.find_last_install(group_id):
                envelopes.append(json.loads(get_start_command(revision).read_bytes()))
    return envelopes if envelopes and not local_processes.find([directory.path]) else []


def _create_log(name: str) -> Log:
    """Returns a logging function for the agent's threads. It labels each message with the process name `name`."""

    def log(level: str, event: str, **fields: object) -> None:
        getattr(structlog.get_logger(), level)(event, process=name, **fields)

    return log


async def run(process: Process) -> None:
    """Runs the deployment agent of the instance that the option `--instance` names."""
    loop = asyncio.get_running_loop()

    def on_ready() -> None:
        loop.call_soon_threadsafe(process.ready)

    settings = build_settings(process.data_dir, process.options["instance"])
    restarts = _list_restarts(StateDirectory(Path(settings.directory)))
    agent = Agent(settings, log=_create_log(process.name), ready=on_ready, restarts=restarts)
    stopping = asyncio.create_task(process.stopping.wait())
    stopping.add_done_callback(lambda _: agent.stop())
    running = asyncio.create_task(asyncio.to_thread(agent.run))
    try:
        while not running.done():
            await asyncio.wait([running], timeout=HEARTBEAT_INTERVAL_S)
            if process.replace is not None and await asyncio.to_thread(agent.is_blocked, HEARTBEAT_TIMEOUT_S):
                process.replace(f"the agent has been blocked for {HEARTBEAT_TIMEOUT_S:g} s")
                return
        await running
    except StartError as error:
        raise UsageError(str(error)) from error
    finally:
        stopping.cancel()
