"""One running system for clients that are programs of their own, and running such a program against it."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import subprocess
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal
from bench.runtime import environments
from tests import conftest
from tests.cloud.clients import aws_cli, peers
from tests.cloud.kms import boto_client
from tests.cloud.kms.local_system import System, run_kms
from tests.support import buses
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold_functions.iam.client import format_role_arn

REGION = "eu-north-1"
ROLE = "clients"
ALLOWED = [{"Effect": "Allow", "Action": "kms:*", "Resource": "*"}]
PROGRAM_TIMEOUT_S = 600
PROGRAMS = Path(__file__).parent / "programs"


@dataclasses.dataclass(frozen=True)
class Cloud:
    """A system whose loop runs in a thread, and whose gateway has a real port."""

    system: System
    loop: BlockingPortal
    token_file: Path

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        outcome: T = self.loop.call(lambda: work)
        return outcome

    @property
    def environment(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.upper().startswith("AWS_")}
        return {
            **inherited,
            **aws_cli.environment(self.system.url, REGION),
            "AWS_ROLE_ARN": format_role_arn(ROLE),
            "AWS_ROLE_SESSION_NAME": "tests",
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(self.token_file),
        }


@pytest.fixture(scope="session")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    """With an issuer, and a role that may do everything with keys."""
    directory = tmp_path_factory.mktemp("cloud")
    location = buses.BusLocation("embedded:", directory / "system")
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(run_kms(location)) as system:
        loop.call(system.create_issuer)
        loop.call(system.put_role, ROLE, ALLOWED)
        token_file = directory / "token.jwt"
        token_file.touch(0o600)
        token_file.write_text(system.token(lifetime_s=3600))
        yield Cloud(system, loop, token_file)


async def create_key(system: System) -> str:
    kms = await boto_client.operator(system, REGION)
    return str((await kms("create_key"))["KeyMetadata"]["Arn"])


@pytest.fixture
def key(cloud: Cloud) -> str:
    """A new symmetric key's ARN, in the clients' region."""
    return cloud.run(create_key(cloud.system))


@contextlib.contextmanager
def _skip_on_install_error() -> Iterator[None]:
    try:
        yield
    except environments.InstallError as error:
        conftest.missing(str(error))


@pytest.fixture
def python_of() -> Callable[[str], str]:
    """The interpreter that has a client."""
    return _skip_on_install_error()(peers.ensure_python)


def _directory(find: Callable[[], Path]) -> Any:
    """Makes a fixture of what a client needs; its tests are skipped where that cannot be installed."""
    return pytest.fixture(_skip_on_install_error()(find))


sdk_tests = _directory(peers.sdk_tests)
moto_tests = _directory(peers.moto_tests)
token_vectors = _directory(peers.token_vectors)
node_modules = _directory(peers.node_modules)
terraform = _directory(peers.terraform)
guards = _directory(peers.guards)
sops = _directory(peers.sops)

RunClient = Callable[..., Any]


@pytest.fixture
def run_client(cloud: Cloud) -> RunClient:
    """Run a program with the clients' environment alone: what it said in JSON, or as text with `text=True`."""

    def run(*command: str | Path, text: bool = False, code: int = 0, cwd: Path | None = None, **variables: str) -> Any:
        args = [str(part) for part in command]
        environment = {**cloud.environment, **variables}
        completed = subprocess.run(
            args, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_S, cwd=cwd, env=environment
        )
        assert completed.returncode == code, f"{args[:4]}:\n{completed.stdout[-3000:]}\n{completed.stderr[-3000:]}"
        if code:
            return completed.stderr
        return completed.stdout if text else json.loads(completed.stdout)

    return run


def run_pytest(
    python: str, args: Sequence[str], directory: Path, environment: Mapping[str, str], report: Path
) -> dict[str, str]:
    """How each of a client's own tests ended: `passed`, or as JUnit's report has it (`failure`, the message)."""
    command = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--junitxml={report}", *args]
    variables = {**environment, "PYTHONDONTWRITEBYTECODE": "1"}
    completed = subprocess.run(
        command, cwd=directory, env=variables, capture_output=True, text=True, timeout=10 * HANG_TIMEOUT_S
    )
    assert report.exists(), completed.stdout[-3000:] + completed.stderr[-3000:]
    outcomes = {}
    for case in ElementTree.parse(report).iter("testcase"):
        parts = [f"{element.tag} {element.get('message')}" for element in case if not element.tag.startswith("system-")]
        outcomes[f"{case.attrib['classname']}::{case.attrib['name']}"] = " ".join(parts) or "passed"
    return outcomes
