"""An instance's role and its data keys work without the home zone, with the agent's variables and boto3's defaults."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.conftest import missing
from tests.models.faults import cell
from tests.support.waiting import eventually_sync
from tests.support.zones import Machine, Zones, run_zones

from sixfold_functions.deploy.agent import gateways, login
from sixfold_functions.deploy.agent.gateway_client import Connection, UnauthenticatedError
from sixfold_functions.deploy.agent.settings import Settings

pytestmark = [pytest.mark.slow, pytest.mark.kafka, pytest.mark.timeout(900)]
WAIT_S = 120
SERVICE = """
import functools, sys
import boto3
from botocore import exceptions

def on_response(exception, **_):
    assert not isinstance(exception, exceptions.ReadTimeoutError), "the connection to the lost zone stayed open"

@functools.cache
def create_client():
    kms = boto3.client("kms")
    kms.meta.events.register("response-received", on_response)
    return kms

def generate(attempts):
    try:
        return create_client().generate_data_key(KeyId="alias/web", KeySpec="AES_256")["Plaintext"]
    except (exceptions.ClientError, exceptions.CredentialRetrievalError):
        if not attempts:
            raise
        return generate(attempts - 1)

for _ in sys.stdin:
    print(len(generate(10)), flush=True)
"""
"""Requests a data key for each line of input. It repeats calls that fail while the other zones take over."""


@pytest.fixture
def zones(tmp_path: Path) -> Iterator[Zones]:
    if reason := cell.unavailable_reason():
        missing(reason)
    with run_zones(tmp_path, has_one_broker=True) as zones:
        zones["a"].sixfold("up", "--host", "0.0.0.0", "--detach", "--only", "deploy,kms", "--without", "deploy.agent")
        zones.copy_secret("a", "b")
        zones["b"].sixfold("up", "--host", "0.0.0.0", "--detach", "--only", "kms")
        yield zones


def register(zones: Zones, instance: str) -> Settings:
    """Registers an instance with the role, and copies its files to the machine outside the zones."""
    output = zones["a"].sixfold("deploy", "instances", "register", instance, "--profile", "web", "--json").stdout
    summary = json.loads(output)
    directory = zones.outside.directory / instance
    directory.mkdir()
    files: dict[str, Any] = {
        name: shutil.copy(summary[name], directory) for name in ("credential", "public_key", "ca_file")
    }
    return Settings(instance, f"https://{zones['a'].address}:6480", str(directory), root=str(directory), **files)


@contextlib.contextmanager
def run_agent(machine: Machine, settings: Settings) -> Iterator[None]:
    """Runs an agent during the block, which starts when it has replaced its token."""
    options = [f"--{name.replace('_', '-')}={value}" for name, value in settings._asdict().items() if value]

    def read_tokens() -> set[str]:
        return {path.read_text() for path in Path(settings.directory).glob("role/[!.]*.token")}

    old_tokens = read_tokens()
    with machine.network():
        agent = subprocess.Popen([sys.executable, "-m", "sixfold_functions.deploy.agent", *options])
    with agent:
        try:
            eventually_sync(lambda: read_tokens() - old_tokens, "the agent listens")
            yield
        finally:
            agent.kill()


@contextlib.contextmanager
def run_service(machine: Machine, environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-c", SERVICE]
    with machine.network():
        service = subprocess.Popen(
            command, env={"HOME": os.devnull, **environment}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
    with service:
        try:
            yield service
        finally:
            service.kill()


def request_data_key(service: subprocess.Popen[bytes]) -> None:
    assert service.stdin is not None
    assert service.stdout is not None
    service.stdin.write(b"\n")
    assert service.stdout.readline() == b"32\n"


def is_accepted(zone: Machine, settings: Settings) -> bool:
    with zone.network():
        try:
            return bool(Connection(settings._replace(gateway=f"https://{zone.address}:6480")).fetch_credentials())
        except UnauthenticatedError:
            return False


def test_a_role_and_its_data_keys_work_without_the_home_zone(zones: Zones, tmp_path: Path) -> None:
    from_instance = {"IpAddress": {"aws:SourceIp": zones.outside.address}}
    statement = {"Effect": "Allow", "Action": "kms:*", "Resource": "*", "Condition": from_instance}
    (tmp_path / "policy.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": statement}))
    zones["a"].sixfold("kms", "create-key", "--alias", "alias/web")
    zones["a"].sixfold("iam", "roles", "create", "web", "--for-instances", "--policy", tmp_path / "policy.json")
    settings = register(zones, "web-1")
    revoked = register(zones, "web-2")
    assert is_accepted(zones["b"], revoked)
    (zones["a"].data_dir / "credentials" / "agent-web-2.json").unlink()
    eventually_sync(lambda: not is_accepted(zones["b"], revoked), "zone b rejects a revoked credential", every_s=1)

    def read_environment() -> dict[str, str]:
        return login.read_environment_file(Path(settings.directory, "role", "environment"))

    with contextlib.ExitStack() as services:
        with run_agent(zones.outside, settings):
            eventually_sync(lambda: len(gateways.read_zone_gateways(settings).urls) == 2, "it knows the zones", WAIT_S)
            eventually_sync(lambda: "localhost" in read_environment()["AWS_ENDPOINT_URL_KMS"], "it relays")
            environment = read_environment()
            running = services.enter_context(run_service(zones.outside, environment))
            request_data_key(running)
            zones.cut("a")
            request_data_key(running)  # on its open connection
        with run_agent(zones.outside, settings):
            request_data_key(running)
            request_data_key(services.enter_context(run_service(zones.outside, environment)))
            assert read_environment() == environment
