"""Versions whose code is `probe.py`, started as the host starts them."""

from __future__ import annotations

import asyncio
import contextlib
import json
import textwrap
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System, document, run_kms
from tests.support import buses, projects

from sixfold import encryption, topics
from sixfold.bus.acls import Acl
from sixfold.capability import Capability
from sixfold.files import system_file
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.build import installation
from sixfold_functions.serverless.isolation.launches import Launch
from sixfold_functions.serverless.launch import open_launch
from sixfold_functions.serverless.model import Configuration, Version

NAME = "shop"
ID = "id-shop"
_PROBE = Path(__file__).with_name("probe.py").read_text()
TRUST = document({"Effect": "Allow", "Principal": {"Service": "lambda.amazonaws.com"}, "Action": "sts:AssumeRole"})


class Probe(NamedTuple):
    child: asyncio.subprocess.Process
    launch: Launch

    async def run(self, source: str) -> Any:
        """Runs `source` in the process. Returns its `result`, or the text of its exception."""
        assert self.child.stdin
        assert self.child.stdout
        self.child.stdin.write(json.dumps(textwrap.dedent(source)).encode() + b"\n")
        return json.loads(await self.child.stdout.readline())


@contextlib.asynccontextmanager
async def open_system(data_dir: Path, *capabilities: Capability) -> AsyncIterator[System]:
    """IAM, KMS and the gateway, which the data directory names as after `sixfold up`."""
    async with run_kms(buses.BusLocation("embedded:", data_dir), extra_capabilities=capabilities) as system:
        system_file.write(data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=system.url))
        yield system


async def create_role(system: System, *statements: Mapping[str, Any], name: str = "worker") -> dict[str, Any]:
    """Returns the fields of a `Configuration` for a new role that trusts the service."""
    arn = await principals.create_role(system, name, TRUST, *statements)
    return {"role_arn": arn, "role_id": (await iam.read_directory(system.process)).roles[name].unique_id}


async def create_version(process: Process, application: str = NAME, **configuration: Any) -> Version:
    """The version has boto3 and the client of KMS."""
    files = {"probe.py": _PROBE, "requirements.txt": "sixfold[services]"}
    version = await projects.store_version(process, files, application=application, entry_point="probe.py")
    version, _ = await installation.lock_dependencies(process, version, None)
    requests, replies = encryption.get_key_topics() or ("", "")
    acls = (Acl("topic", requests, topics.WRITE), Acl("topic", replies, topics.READ))
    return replace(version, configuration=Configuration(**configuration), acls=acls)


@contextlib.asynccontextmanager
async def start_probe(process: Process, version: Version) -> AsyncIterator[Probe]:
    async with open_launch(process, version, await installation.install(process, version)) as launch:
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(
            *launch.command, "probe.py", env=launch.environment, cwd=launch.directory, stdin=pipe, stdout=pipe
        )
        try:
            yield Probe(child, launch)
        finally:
            with contextlib.suppress(ProcessLookupError):
                child.kill()
            await child.communicate(b"\n")
