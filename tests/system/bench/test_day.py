"""The checks of `make bench NAME=day` notice each kind of fault."""

from __future__ import annotations

from decimal import Decimal

import pytest
from bench.day import orders, report
from bench.day.journal import Backlog, Entry, LoggedError, Operation, Sample


@pytest.mark.parametrize(
    ("histories", "lost", "twice"),
    [
        ({"1": ["accepted", "shipped"]}, 0, 0),
        ({}, 1, 0),
        ({"1": ["accepted"]}, 1, 0),
        ({"1": ["accepted", "shipped", "shipped"]}, 0, 1),
        ({"1": ["accepted", "rejected"]}, 1, 1),
        ({"1": ["accepted", "shipped"], "2": ["accepted"]}, 0, 1),
    ],
)
def test_missing_and_repeated_effects_are_counted(histories: dict[str, list[str]], lost: int, twice: int) -> None:
    placed = [orders.Order("1", "GB", Decimal(5))]
    assert orders.compare_histories(placed, histories) == {"lost": lost, "twice": twice}


def create_samples(*memories_mb: float, last_pid: int = 1, backlogs: tuple[int, ...] = (5, 5, 5, 5)) -> list[Entry]:
    entries: list[Entry] = [Backlog(100.0 * quarter, count) for quarter, count in enumerate(backlogs)]
    return entries + [
        Sample(100.0 * quarter, {"pid": {"gateway": pid}, "memory_mb": {"gateway": memory_mb}})
        for quarter, (memory_mb, pid) in enumerate(zip(memories_mb, (1, 1, 1, last_pid), strict=True))
    ]


def test_memory_is_compared_between_the_second_and_the_fourth_quarter() -> None:
    assert report.build(create_samples(50, 100, 200, 115)).has_passed
    leaking = report.build(create_samples(100, 100, 100, 116))
    assert not leaking.has_passed
    assert leaking.growth == {"memory_mb of gateway": [100, 100, 100, 116]}


def test_the_backlog_must_not_grow() -> None:
    assert report.build(create_samples(100, 100, 100, 100, backlogs=(5, 50, 300, 50))).has_passed
    assert not report.build(create_samples(100, 100, 100, 100, backlogs=(5, 30, 60, 90))).has_passed


def test_a_restart_hides_no_leak() -> None:
    assert not report.build(create_samples(100, 100, 100, 100, last_pid=2)).has_passed


@pytest.mark.parametrize(
    ("name", "error_s", "has_passed"),
    [("kill", 99, False), ("kill", 130, True), ("kill", 170, False), ("release", 130, False)],
)
def test_only_a_recent_kill_explains_an_error(name: str, error_s: float, has_passed: bool) -> None:
    entries = create_samples(100, 100, 100, 100)
    entries += [Operation(100, 101, name, "", has_failed=False), LoggedError(error_s, "gateway", "failed")]
    assert report.build(entries).has_passed == has_passed
