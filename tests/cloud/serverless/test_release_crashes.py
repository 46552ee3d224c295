"""Releases end, and released functions come back, after `kill -9` of the whole system."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cloud.serverless import systems
from tests.cloud.serverless.systems import Project
from tests.framework.cli.commands import Sixfold
from tests.support import brokers, leftovers
from tests.support.tree import start_detached
from tests.support.waiting import eventually_sync

KEYS = [f"key-{number}" for number in range(12)]


@pytest.fixture(params=["embedded", pytest.param("kafka", marks=pytest.mark.kafka)])
def bus_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """On Kafka, a broker of its own, because a system's topics have fixed names."""
    if request.param == "embedded":
        yield "embedded:"
        return
    request.getfixturevalue("java")
    with brokers.local() as bootstrap:
        yield f"kafka://{bootstrap}"


def crash_and_restart(sixfold: Sixfold, bus_url: str) -> None:
    def kill_all() -> bool:
        pids = leftovers.find_processes(sixfold.data_dir)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not pids

    eventually_sync(kill_all, "all processes are dead")
    start_detached(sixfold, "--bus", bus_url, "--only", "serverless")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.integrity
def test_a_release_that_is_killed_in_each_state_ends_and_counts_each_event_once(tmp_path: Path, bus_url: str) -> None:
    with systems.run_serverless(tmp_path, bus_url=bus_url) as sixfold:
        shop = Project(sixfold, tmp_path / "shop")
        shop.write("one")
        shop.release()
        rounds = 0

        def crash_in(*states: str) -> None:
            """Kills the system when the last release has one of `states`."""
            nonlocal rounds
            eventually_sync(lambda: shop.describe()["releases"][0]["state"] in states, f"the release is {states[0]}")
            crash_and_restart(sixfold, bus_url)
            shop.add(*KEYS)
            rounds += 1

        def add_events_during_canary() -> bool:
            """After a restart, the old version can handle the events of the canary's partition before the canary runs."""
            nonlocal rounds
            if shop.describe()["releases"][0]["state"] != "canary":
                return True
            shop.add(*KEYS)
            rounds += 1
            return False

        crash_in("released")
        shop.write("two")
        shop.release("--canary", "1h", "--no-wait")
        crash_in("checking", "canary")
        crash_in("canary")
        shop.call("releases", "promote", "shop", "--no-wait")
        crash_in("shifting", "released")
        eventually_sync(lambda: shop.describe()["releases"][0]["state"] == "released", "the release ends")

        shop.write("three", 'raise PermanentError("a defect")')
        shop.release("--canary", "1h", "--no-wait")
        crash_in("canary")
        eventually_sync(add_events_during_canary, "the canary fails", every_s=1)
        crash_in("rolling_back", "rolled_back")
        eventually_sync(lambda: shop.describe()["releases"][0]["state"] == "rolled_back", "the release is undone")

        results = shop.read_results(rounds * len(KEYS))
        for key in KEYS:
            assert [result["total"] for result in results if result["key"] == key] == list(range(1, rounds + 1))
        description = shop.describe()
        assert [version["number"] for version in description["versions"]] == [3, 2, 1]
        assert [(alias["number"], alias["canary"]) for alias in description["aliases"]] == [(2, None)]
