"""One machine fulfils the contract of platforms. `tests/cloud/kubernetes/test_platform.py` runs it on Kubernetes."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cloud.serverless.applications import Application, Command, open_application
from tests.cloud.serverless.contract import OutageContract, PlatformContract
from tests.support.tree import run_detached

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Machine:
    """Implements `Driver` for `sixfold up`."""

    def __init__(self, directory: Path) -> None:
        self.sixfold = Command(directory / "data", "embedded:")
        self.host = "127.0.0.1"
        self._directory = directory
        self._pids: set[int] = set()
        """Those of all workers that were ever listed, so that one that outlives its status is noticed."""

    def package(self, application: str, source: str) -> list[str]:
        file = self._directory / application / "app.py"
        file.parent.mkdir(exist_ok=True)
        file.write_text(source)
        return [str(file)]

    def list_workers(self, application: str) -> list[str]:
        for entry in self.sixfold.json("releases", "list"):
            for function in entry["functions"]:
                self._pids.update(worker["pid"] for worker in function["workers"] if worker["pid"])
        self._pids = set(filter(_is_running, self._pids))
        return sorted(map(str, self._pids))


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    machine = Machine(tmp_path_factory.mktemp("machine"))
    with run_detached(machine.sixfold, "--bus", "embedded:", "--only", "serverless"):
        yield machine


@pytest.fixture
def app(machine: Machine) -> Iterator[Application]:
    with open_application(machine, f"shop{uuid.uuid4().hex[:6]}") as application:
        yield application


class TestOutageOnOneMachine(OutageContract):
    pass


@pytest.mark.long
class TestOneMachine(PlatformContract):
    pass
