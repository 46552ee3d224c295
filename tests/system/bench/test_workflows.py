"""Workflows keep their guarantees through `kill -9`, and the checker of `make bench NAME=workflows` notices if not."""

from __future__ import annotations

import datetime
import json
import random
from collections.abc import Sequence

import pytest
from bench.workflows import app, checker, crashes, probes, request_log
from tests.support import buses, naming

SHIPPED = "reserve pick authorize pack charge ship"
RELEASED = "reserve pick authorize pack charge release"
IN_TIME_S = 4 + checker.APPROVAL_S - 0.1
"""The last step before the approval is called at second 4."""


def to_calls(actions: str, run_id: str = "1") -> list[checker.Call]:
    """Returns one call a second. An apostrophe after an action gives it another key."""
    return [
        checker.Call(run_id, action.rstrip("'"), key=action, at_s=second, pid=1)
        for second, action in enumerate(actions.split())
    ]


def list_violations(calls: Sequence[checker.Call], results: Sequence[str], signalled_s: float | None) -> list[str]:
    """Checks run 1. Each of `results` is the last action of a result."""
    receipts = [
        [checker.format_receipt("1", action) for action in (*checker.BEFORE_APPROVAL, last)] for last in results
    ]
    signals = {} if signalled_s is None else {"1": signalled_s}
    return [name for name, runs in checker.find_violations(["1"], calls, {"1": receipts}, signals).items() if runs]


@pytest.mark.parametrize(
    ("actions", "results", "signalled_s", "expected"),
    [
        (SHIPPED, ["ship"], IN_TIME_S, []),
        (RELEASED, ["release"], None, []),
        (RELEASED, ["release"], IN_TIME_S + 0.2, []),
        ("reserve reserve pick authorize pack authorize charge pack ship ship", ["ship"], 0, []),
        (SHIPPED, [], 0, ["runs_lost"]),
        ("", [], None, ["runs_lost"]),
        (SHIPPED, ["ship", "ship"], 0, ["results_twice"]),
        (f"{RELEASED} reserve", ["release"], None, ["late_repeats"]),
        ("reserve pick pack pick authorize charge ship", ["ship"], 0, ["late_repeats"]),
        (SHIPPED, ["release"], 0, ["results_wrong"]),
        (SHIPPED, ["ship"], None, ["results_wrong"]),
        (f"{RELEASED} ship", ["ship"], 0, ["results_wrong"]),
        ("reserve pick authorize pack ship", ["ship"], 0, ["results_wrong"]),
        (f"{SHIPPED} ship'", ["ship"], 0, ["keys_wrong"]),
        (RELEASED, ["release"], IN_TIME_S, ["signals_overtaken"]),
    ],
)
def test_checker_reports_each_violation_and_allows_the_repeat_of_an_open_step(
    actions: str, results: list[str], signalled_s: float | None, expected: list[str]
) -> None:
    assert list_violations(to_calls(actions), results, signalled_s) == expected


def test_checker_reports_a_key_that_two_runs_share() -> None:
    assert list_violations([*to_calls(SHIPPED), *to_calls("reserve", run_id="2")], ["ship"], 0) == ["keys_wrong"]


def test_overrun_counts_only_the_later_steps_of_the_same_run() -> None:
    calls = [*to_calls("a b c d"), *to_calls("a b", run_id="2")]
    assert probes.compute_overruns(calls, {"1": 1.5, "2": 1.5}) == {"steps": [2, 0], "ms": [1500, 0]}


def test_request_log_sets_rejections_apart_and_ignores_the_broker_and_other_times() -> None:
    def format_line(at_s: float, name: str, client_id: str, error_code: int = 0) -> str:
        header = {"requestApiKeyName": name, "clientId": client_id}
        entry = json.dumps({"requestHeader": header, "response": {"errorCode": error_code}}, separators=(",", ":"))
        moment = datetime.datetime.fromtimestamp(at_s, datetime.UTC).astimezone()
        return f"{moment:%Y-%m-%dT%H:%M:%S},000 DEBUG Completed request:{entry} (logger)"

    lines = [
        format_line(9, "FETCH", "sixfold"),
        format_line(10, "ADD_OFFSETS_TO_TXN", "sixfold", error_code=51),
        format_line(11, "ADD_OFFSETS_TO_TXN", "sixfold"),
        format_line(12, "WRITE_TXN_MARKERS", "broker-1-txn-marker-sender"),
        format_line(20, "FETCH", "sixfold"),
    ]
    assert request_log.count_requests("\n".join(lines), 10, 20) == {request_log.REJECTED: 1, "ADD_OFFSETS_TO_TXN": 1}


@pytest.mark.slow
@pytest.mark.integrity
async def test_runs_keep_their_guarantees_through_kills(bus_location: buses.BusLocation) -> None:
    try:
        report = await crashes.measure(bus_location, 30, random.Random(), kills=("step", "all"))
    finally:
        if bus_location.is_kafka:
            await naming.delete_topics(bus_location, lambda topic: app.PREFIX in topic)
    assert report.violations == {name: [] for name in checker.VIOLATIONS}
