"""The checks of the benchmark on Kubernetes can fail. They need no cluster."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from bench.kubernetes import checker, releases
from bench.kubernetes.__main__ import list_missed
from bench.kubernetes.checker import Verdict
from bench.serverless.ledger import Entry, Posted
from bench.serverless.ledger_checker import Pause


def create_result(account: str, sequence: int, handled_s: float) -> Posted:
    return Posted(account=account, function="book", sequence=sequence, total=0, version=2, handled_s=handled_s)


ALL_PARTITIONS = [create_result(f"account-{number}", number, 5.0) for number in range(60)]


@pytest.mark.parametrize(
    ("verdict", "results", "violations"),
    [
        (Verdict(2, is_broken=False, is_released=True, ended_s=4.0), ALL_PARTITIONS, {}),
        (Verdict(2, is_broken=False, is_released=False, ended_s=6.0), ALL_PARTITIONS, {"good_rolled_back": 1}),
        (Verdict(2, is_broken=False, is_released=True, ended_s=4.0), ALL_PARTITIONS[:1], {"good_rolled_back": 1}),
        (Verdict(2, is_broken=True, is_released=False, ended_s=6.0), ALL_PARTITIONS[:1], {}),
        (Verdict(2, is_broken=True, is_released=False, ended_s=4.0), ALL_PARTITIONS[:1], {"bad_promoted": 1}),
        (Verdict(2, is_broken=True, is_released=True, ended_s=6.0), [], {"bad_promoted": 1}),
    ],
)
def test_verdict_must_match_version_and_results(
    verdict: Verdict, results: list[Posted], violations: dict[str, int]
) -> None:
    assert +checker.count_wrong_verdicts([verdict], results, ["book"]) == violations


def test_pause_counts_from_deletion_to_next_result() -> None:
    entries = [Entry(account="ada", sequence=at_s, amount=1, is_poison=False, published_s=at_s) for at_s in (0, 9, 30)]
    results = [create_result("ada", 0, 8.0), create_result("ada", 9, 16.0), create_result("ada", 30, 50.0)]
    assert list(checker.find_longest_pauses_s(entries, results, Pause(10.0, 12.0)).values()) == [6.0]


def test_repeated_early_and_missing_timers_do_not_count() -> None:
    due_s = dict.fromkeys(("once", "twice", "early", "never"), 5.0)
    assert checker.count_fired_once(due_s, [("once", 5.1), ("twice", 5.1), ("twice", 9.0), ("early", 4.0)]) == 1


def test_results_outside_their_limits_are_missed() -> None:
    assert list_missed({"lost": 0, "lost_pod_pause_s": 5, "timers_fired_once": 100}) == []
    values = {"lost": 1, "lost_pod_pause_s": 5.1, "timers_fired_once": 99, "timer_late_s": None}
    assert list_missed(values) == list(values)


def test_full_plan_has_all_releases_and_kills() -> None:
    steps = releases.plan_steps(1.0, random.Random(1))
    assert Counter(bool(step.defect) for step in steps) == {False: 10, True: 5}
    assert Counter(step.kill.target for step in steps if step.kill) == {"canary": 4, "live": 4, "controller": 2}
    assert sorted(step.outage for step in steps if step.outage and not step.defect) == sorted(releases.OUTAGES)
