"""The outbox and the inbox keep their guarantees through crashes, and `make bench NAME=outbox` notices if not."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from bench.outbox import checker, crashes, databases, failed_rows
from tests.support.buses import BusLocation

CORRECT = checker.History(
    acknowledged=[1, 2],
    committed=[
        checker.Transfer(1, payer=1, payee=1, amount=10, sequence=1),
        checker.Transfer(2, payer=1, payee=2, amount=20, sequence=2),
        checker.Transfer(3, payer=2, payee=2, amount=5, sequence=1),
    ],
    journal=[1, 2, 3],
    credits=[1, 2, 3],
    payer_balances={1: -30, 2: -5},
    payee_balances={1: 10, 2: 25},
    sent_references={2: 7},
    received_references={1: 0, 2: 7, 3: 0},
)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, {}),
        ({"journal": [3, 1, 2], "credits": [3, 2, 1]}, {}),
        ({"journal": [2, 3]}, {"lost": 1}),
        ({"credits": [1]}, {"lost": 2}),
        ({"acknowledged": [1, 2, 4]}, {"lost": 1}),
        ({"journal": [1, 2, 3, 1]}, {"twice": 1}),
        ({"credits": [1, 2, 2]}, {"twice": 1, "lost": 1}),
        ({"journal": [1, 2, 10, 3]}, {"from_rollback": 1}),
        ({"credits": [1, 2, 3, 10]}, {"from_rollback": 1}),
        ({"journal": [2, 3, 1]}, {"out_of_order": 1}),
        ({"payee_balances": {1: 25, 2: 10}}, {"wrong_balances": 2}),
        ({"payee_balances": {1: 20, 2: 25}}, {"wrong_balances": 1, "money_difference": 10}),
        ({"payer_balances": {1: -30, 2: -12}}, {"wrong_balances": 1, "money_difference": 7}),
        ({"sent_references": {}, "received_references": {}}, {}),
        ({"received_references": {1: 0, 2: 0, 3: 0}}, {"wrong_values": 1}),
        ({"received_references": {1: 7, 2: 7}}, {"wrong_values": 2}),
        ({"dead_letters": 2}, {"dead_letters": 2}),
    ],
)
def test_checker_counts_each_violation(changes: dict[str, Any], expected: dict[str, int]) -> None:
    assert checker.count_violations(CORRECT._replace(**changes)) == dict.fromkeys(checker.VIOLATIONS, 0) | expected


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
@pytest.mark.timeout(300)
@pytest.mark.parametrize("has_pgbouncer", [False, True])
async def test_transfers_arrive_once_and_in_order_through_crashes(tmp_path: Path, has_pgbouncer: bool) -> None:
    targets = ["web", "relays", "function", "database", "workflow"]
    run_server = databases.run_pgbouncer if has_pgbouncer else databases.run_postgresql
    with run_server(tmp_path) as server:
        report = await crashes.measure(server, BusLocation("embedded:", tmp_path / "bank"), 300, targets)
    assert [fault.target for fault in report.faults] == targets
    assert report.responses["rolled_back"] > 0
    assert report.violations == dict.fromkeys(checker.VIOLATIONS, 0)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
@pytest.mark.timeout(300)
async def test_new_field_arrives_through_old_and_new_relays(tmp_path: Path) -> None:
    targets = ["new-web", "new-relay", "new-workers"]
    with databases.run_postgresql(tmp_path) as server:
        report = await crashes.measure(server, BusLocation("embedded:", tmp_path / "bank"), 100, targets)
    assert [fault.target for fault in report.faults] == targets
    assert 0 < report.upgraded_transfers < report.transfers
    assert report.violations == dict.fromkeys(checker.VIOLATIONS, 0)


@pytest.mark.slow
@pytest.mark.long
async def test_valid_events_pass_failed_rows(tmp_path: Path) -> None:
    with databases.run_postgresql(tmp_path) as server:
        report = await failed_rows.measure(server, BusLocation("embedded:", tmp_path / "bank"), 500, retries_s=0)
    assert report.first_failures.log_lines > 0
    assert report.retries.events > 0
