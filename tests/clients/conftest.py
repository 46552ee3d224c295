"""One running system for clients that are programs of their own, and running such a program against it."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import subprocess
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar
from xml.etree import ElementTree

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal
from bench.runtime import environments
from tests import conftest
from tests.clients import aws_cli, peers
from tests.functions.kms import boto_client
from tests.functions.kms.local_system import System, running_system
from tests.support import buses

from sixfold_functions.iam.client import role_arn

T = TypeVar("T")
REGION = "eu-north-1"
ROLE = "clients"
ALLOWED = [{"Effect": "Allow", "Action": "kms:*", "Resource": "*"}]
PROGRAM_S = 600
PROGRAMS = Path(__file__).parent / "programs"


@dataclasses.dataclass(frozen=True)
class Cloud:
    """A system whose loop runs in a thread, and whose gateway has a real port."""

    system: System
    loop: BlockingPortal
    token_file: Path

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        found: T = self.loop.call(lambda: work)
        return found

    @property
    def environment(self) -> dict[str, str]:
        kept = {name: value for name, value in os.environ.items() if not name.upper().startswith("AWS_")}
        return {
            **kept,
            **aws_cli.environment(self.system.url, REGION),
            "AWS_ROLE_ARN": role_arn(ROLE),
            "AWS_ROLE_SESSION_NAME": "tests",
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(self.token_file),
        }


@pytest.fixture(scope="session")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    """With an issuer, and a role that may do everything with keys."""
    folder = tmp_path_factory.mktemp("cloud")
    place = buses.Place("embedded:", folder / "system")
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(running_system(place)) as system:
        loop.call(system.issuer)
        loop.call(system.role, ROLE, ALLOWED)
        token_file = folder / "token.jwt"
        token_file.touch(0o600)
        token_file.write_text(system.token(lifetime_s=3600))
        yield Cloud(system, loop, token_file)


async def key_of(system: System) -> str:
    kms = await boto_client.operator(system, REGION)
    return str((await kms("create_key"))["KeyMetadata"]["Arn"])


@pytest.fixture
def key(cloud: Cloud) -> str:
    """A new symmetric key's ARN, in the clients' region."""
    return cloud.run(key_of(cloud.system))


@contextlib.contextmanager
def _installed() -> Iterator[None]:
    try:
        yield
    except environments.InstallError as error:
        conftest.missing(str(error))


@pytest.fixture
def python_of() -> Callable[[str], str]:
    """The interpreter that has a client."""
    return _installed()(peers.python_of)


def _folder(find: Callable[[], Path]) -> Any:
    """Makes a fixture of what a client needs; its tests are skipped where that cannot be installed."""
    return pytest.fixture(_installed()(find))


sdk_tests = _folder(peers.sdk_tests)
moto_tests = _folder(peers.moto_tests)
token_vectors = _folder(peers.token_vectors)
node_modules = _folder(peers.node_modules)
terraform = _folder(peers.terraform)
guards = _folder(peers.guards)

Said = Callable[..., Any]


@pytest.fixture
def say(cloud: Cloud) -> Said:
    """Run a program with the clients' environment alone: what it said in JSON, or as text with `text=True`."""

    def run(*command: str | Path, text: bool = False, code: int = 0, cwd: Path | None = None, **more: str) -> Any:
        words, environment = [str(each) for each in command], {**cloud.environment, **more}
        done = subprocess.run(words, capture_output=True, text=True, timeout=PROGRAM_S, cwd=cwd, env=environment)
        assert done.returncode == code, f"{words[:4]}:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
        if code:
            return done.stderr
        return done.stdout if text else json.loads(done.stdout)

    return run


def outcomes_of(
    python: str, words: Sequence[str], folder: Path, environment: Mapping[str, str], report: Path
) -> dict[str, str]:
    """How each of a client's own tests ended: `passed`, or as JUnit's report has it (`failure`, the message)."""
    command = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--junitxml={report}", *words]
    variables = {**environment, "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=600)
    assert report.exists(), done.stdout[-3000:] + done.stderr[-3000:]
    found = {}
    for case in ElementTree.parse(report).iter("testcase"):
        parts = [f"{each.tag} {each.get('message')}" for each in case if not each.tag.startswith("system-")]
        found[f"{case.attrib['classname']}::{case.attrib['name']}"] = " ".join(parts) or "passed"
    return found
