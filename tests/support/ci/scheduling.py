"""A plugin for pytest that puts the tests into one queue, from which xdist's processes take one group after the other.

A group is a file, with three exceptions. The first two do not apply with `long` tests, which would make them too long.

- The files with a cluster or a database are one group, because two of them at a time starve each other.
- The tests that share a broker are one group. Each process would start its own, which also takes CPU time while idle.
- The tests of compose.yaml come last, because its containers leave no CPU time for other tests.

Otherwise the longest group comes first, so that no process is left alone with one at the end.
"""

from __future__ import annotations

import collections
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.ci import times

STORED_TIMES = Path(__file__).with_name("times.tsv")
"""A copy of build/ci/slow/times.tsv. It only decides the order."""
SLOW_TEST_S = 30.0
"""Assumed for a slow test without a stored time."""
QUICK_TEST_S = 0.1
CLUSTERS = "clusters"
SHARED_BROKER = "shared broker"
COMPOSE = "compose"
CLUSTER_FILES = (
    "tests/models/faults/",
    "tests/cloud/mysql/",
    "tests/framework/kafka/test_kafka_cluster.py",
    "tests/project/release/test_stored_data.py",
)
_GROUP = pytest.StashKey[str]()


@pytest.hookimpl(trylast=True)  # after the selection by markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not hasattr(config, "workerinput"):
        return
    stored_times = times.read(STORED_TIMES)
    has_long_tests = any(item.get_closest_marker("long") for item in items)
    group_times_s: dict[str, float] = collections.defaultdict(float)
    for item in items:
        path = item.nodeid.partition("::")[0]
        group = _find_group(item, path)
        if has_long_tests and group != COMPOSE:
            group = path
        item.stash[_GROUP] = group
        item.add_marker(pytest.mark.xdist_group(group))
        group_times_s[group] += _estimate_s(item, stored_times.get(path))
    group_times_s[COMPOSE] = -1
    items.sort(key=lambda item: -group_times_s[item.stash[_GROUP]])  # stable: the tests of a group keep their order


def _find_group(item: pytest.Item, path: str) -> str:
    if item.get_closest_marker("slow") and path.startswith(CLUSTER_FILES):
        return CLUSTERS
    fixtures = getattr(item, "fixturenames", ())
    if item.get_closest_marker("containers") and "stack" in fixtures:
        return COMPOSE
    if "kafka_bootstrap" in fixtures or (item.get_closest_marker("kafka") and "java" not in fixtures):
        return SHARED_BROKER
    return path


def _estimate_s(item: pytest.Item, file_time: times.FileTime | None) -> float:
    if not item.get_closest_marker("slow"):
        return QUICK_TEST_S
    if file_time is None or item.get_closest_marker("long"):
        return SLOW_TEST_S
    return file_time.wall_s / file_time.tests


@pytest.hookimpl(wrapper=True, trylast=True)  # inside the capture of the output
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Stops the shared broker after its last test. pytest has no public way to end a scope early."""
    yield
    if nextitem and item.stash.get(_GROUP, "") == SHARED_BROKER != nextitem.stash[_GROUP]:
        item.session._setupstate.teardown_exact(None)
