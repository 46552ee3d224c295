"""The home zone as a role, by the commands of docs/operations/zones.md. `bench.zones` also loses the brokers."""

from __future__ import annotations

import contextlib
import itertools
import json
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import pytest
from tests.conftest import missing
from tests.models.faults import cell
from tests.support import seaweedfs
from tests.support.waiting import eventually_sync
from tests.support.zones import Machine, Zones, run_zones

from sixfold.network import credentials
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.volume.client import list_backup_urls

pytestmark = [pytest.mark.slow, pytest.mark.kafka, pytest.mark.integrity, pytest.mark.timeout(1500)]
CHEAP = root_key.Cost(memory_kib=64, iterations=1, lanes=1)
WAIT_S = 120


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.long)])
def store(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def zones(tmp_path: Path, store: str) -> Iterator[Zones]:
    if reason := cell.unavailable_reason():
        missing(reason)
    if store == "s3" and (reason := seaweedfs.provide()):
        missing(reason)
    passphrase = tmp_path / "passphrase"
    passphrase.touch(0o600)
    passphrase.write_text("the passphrase of a test")
    with run_zones(tmp_path, has_one_broker=True) as zones, zones.run_s3() if store == "s3" else nullcontext():
        for zone in zones:
            zone.environment["SIXFOLD_KMS_PASSPHRASE_FILE"] = str(passphrase)
            root_key.create(zone.data_dir, passphrase=passphrase.read_text(), cost=CHEAP)
        start(zones["a"])
        for name in "bc":
            zones.copy_secret("a", name)
        with ThreadPoolExecutor() as pool:
            list(pool.map(start, (zones["b"], zones["c"])))
        zones["a"].sixfold("backup", "start", zones.store_url)

        def know_store() -> bool:
            return all(zones.store_url in list_backup_urls(zone.data_dir)[-1] for zone in zones)

        eventually_sync(know_store, "all zones know the store", WAIT_S)
        yield zones


def start(zone: Machine) -> None:
    zone.sixfold("up", "--host", "0.0.0.0", "--detach", "--only", "git,backup", "--without", "volume.storage")


class Developer:
    """Git on a machine outside the zones. Each push creates a branch."""

    def __init__(self, zones: Zones) -> None:
        self.acknowledged: list[str] = []
        self._machine = zones.outside
        self._numbers = itertools.count()
        self._token = (zones["a"].data_dir / "credentials" / "bootstrap.token").read_text().strip()
        (zones.outside.directory / "ca.pem").write_text(zones["a"].sixfold("tls", "ca").stdout)
        self._machine.run("git", "init", "--quiet", "work")

    def push(self, zone: Machine) -> subprocess.CompletedProcess[str]:
        branch = f"refs/heads/change-{next(self._numbers)}"
        self._git("-c", "user.name=A", "-c", "user.email=a@example.com", "commit", "--allow-empty", "-m", branch)
        result = self._git("push", self._build_url(zone), f"HEAD:{branch}")
        if result.returncode == 0:
            self.acknowledged.append(branch)
        return result

    def list_lost(self, zone: Machine) -> list[str]:
        branches = self._git("ls-remote", self._build_url(zone)).stdout.split()
        return [branch for branch in self.acknowledged if branch not in branches]

    @contextlib.contextmanager
    def keep_pushing(self, zone: Machine) -> Iterator[None]:
        stopping = threading.Event()

        def run() -> None:
            while not stopping.wait(0.5):
                self.push(zone)

        with ThreadPoolExecutor() as pool:
            future = pool.submit(run)
            try:
                yield
            finally:
                stopping.set()
        future.result()

    def _build_url(self, zone: Machine) -> str:
        return f"https://operator:{self._token}@{zone.address}:6480/git/web"

    def _git(self, *args: str) -> subprocess.CompletedProcess[str]:
        ca_file = self._machine.directory / "ca.pem"
        return self._machine.run(f"GIT_SSL_CAINFO={ca_file}", "git", "-C", "work", *args, check=False)


def accepts_connections(zones: Zones, zone: Machine) -> bool:
    with zones.outside.network(), socket.socket() as connection:
        return connection.connect_ex((zone.address, 6480)) == 0


def list_processes(zone: Machine) -> set[str]:
    return {process["name"] for process in json.loads(zone.sixfold("status", "--json").stdout)["processes"]}


def assert_refuses(zone: Machine, reason: str, *args: str) -> None:
    result = zone.sixfold(*args, check=False)
    assert result.returncode != 0
    assert reason in " ".join(result.stderr.split())


def test_another_zone_takes_over_and_no_acknowledged_change_is_lost(zones: Zones) -> None:
    first = zones["a"]
    developer = Developer(zones)
    first.sixfold("git", "create", "web")
    assert_refuses(zones["c"], f"run it on the machine of https://{first.address}:6480", "git", "create", "other")
    assert not (zones["c"].data_dir / "git").exists()
    assert developer.push(zones["c"]).returncode == 0
    zones["c"].sixfold("iam", "users", "create", "ada")
    assert_refuses(zones["b"], "the home zone a runs on machine-a, and reaches the bus", "zones", "promote")

    # The home zone still reaches the store and its clients, and both other zones try to take over.
    with contextlib.ExitStack() as stack:
        stack.enter_context(developer.keep_pushing(first))
        eventually_sync(lambda: len(developer.acknowledged) > 2, "pushes succeed", WAIT_S)
        stack.enter_context(zones.cut_from_bus("a"))
        with ThreadPoolExecutor() as pool:
            promotions = {name: pool.submit(zones[name].sixfold, "zones", "promote", check=False) for name in "bc"}
        results = {name: promotion.result() for name, promotion in promotions.items()}
        winner, loser = sorted(results, key=lambda name: results[name].returncode)
        assert results[winner].returncode == 0, results
        assert f"zone {winner} has taken over first" in " ".join(results[loser].stderr.split())
        assert not accepts_connections(zones, first)
        assert not (zones[loser].data_dir / "git").exists()
        assert developer.list_lost(zones[loser]) == []
        zones[loser].sixfold("iam", "users", "delete", "ada")
        zones[winner].sixfold("git", "create", "later")

    # It returns as an ordinary zone, and its address still works.
    eventually_sync(lambda: developer.push(first).returncode == 0, "the former home zone forwards a push", WAIT_S)
    assert "backup" not in list_processes(first)
    assert_refuses(first, f"https://{zones[winner].address}:6480", "git", "list")

    # A home zone that is stopped hands the role over at once. The older files of its successor are replaced.
    zones[winner].sixfold("down")
    revoked = credentials.create(first.data_dir, kind="agent", name="revoked-meanwhile")
    assert "outdated files" in first.sixfold("zones", "promote").stdout
    assert not revoked.exists()
    start(zones[winner])
    assert "backup" not in list_processes(zones[winner])
    assert developer.push(zones[winner]).returncode == 0
    assert "later" in first.sixfold("git", "list").stdout

    # No time remains after the last response.
    assert developer.push(first).returncode == 0
    first.sixfold("git", "create", "last")
    zones.destroy("a")
    zones[loser].sixfold("zones", "promote")
    assert developer.list_lost(zones[winner]) == []
    assert "last" in zones[loser].sixfold("git", "list").stdout
    assert json.loads(zones[loser].sixfold("backup", "verify", "--json").stdout)["findings"] == []
