"""The fault injector gives no false pass: zones are really cut off, and a stall or a wrong history is found."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.conftest import missing
from tests.models.faults import cell, history
from tests.models.faults.history import Event, Operation, Progress, Recorder
from tests.support.checkout import ROOT

from sixfold.machine import clock as clocks

IN_A_CELL = "import sys; from tests.models.faults import cell; sys.exit(cell.run(sys.argv[1:]))"
ZONES = """
import asyncio, socket, subprocess
from tests.models.faults.cell import HUB, Zones

CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=0.5)"

async def main():
    zones = Zones()
    await zones.open()
    with socket.create_server((HUB, 0)) as server:
        def reach():
            where = [HUB, str(server.getsockname()[1])]
            commands = ([*zones.enter(zone), "python3", "-c", CONNECT, *where] for zone in "abc")
            return "".join("-+"[not subprocess.run(command, capture_output=True).returncode] for command in commands)
        print(reach())
        zones.cut("b")
        print(reach())
        zones.join("b")
        print(reach())
    await zones.close()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.needs("ip")
def test_a_zone_that_is_cut_off_reaches_nothing_until_it_is_joined_again() -> None:
    if rejection := cell.unavailable_reason():
        missing(rejection)
    command = [sys.executable, "-c", IN_A_CELL, sys.executable, "-c", ZONES]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.stdout.split() == ["+++", "+-+", "+++"], result.stderr


def test_only_replies_to_requests_since_the_mark_count(tmp_path: Path) -> None:
    path = tmp_path / "history"
    clock = clocks.SystemClock()
    progress = Progress(path, clock)
    recorder = Recorder(path, clock)
    early = recorder.invoke("one-1.0", "append")
    progress.mark()
    recorder.complete(early, "ok")
    recorder.complete(recorder.invoke("one-1.1", "append"), "fail")
    assert not progress.has_any_reply()
    recorder.complete(recorder.invoke("one-1.0", "append"), "ok")
    assert progress.has_any_reply()
    assert not progress.has_all_replies(["one"])


def operation(
    name: str, at: tuple[int, int], lsn: int, *records: str, f: Any = "append", outcome: Any = "ok"
) -> Operation:
    """Returns an operation that lasted from `at[0]` to `at[1]`."""
    invoked = Event(type="invoke", process=name, number=1, at_ns=at[0], f=f, records=records if f == "append" else ())
    completed = replace(invoked, type=outcome, at_ns=at[1], lsn=lsn, records=records if f == "read" else ())
    return Operation(invoked, completed)


@pytest.mark.parametrize(
    ("log", "history_", "violation"),
    [
        ("ab", [operation("p", (0, 1), 1, "a"), operation("q", (2, 3), 2, "b")], ""),
        ("ba", [operation("p", (0, 9), 2, "a"), operation("q", (2, 3), 1, "b")], ""),
        ("ba", [operation("p", (0, 1), 2, "a"), operation("q", (2, 3), 1, "b")], "had seen LSN 2 before it began"),
        ("ba", [operation("p", (0, 1), 1, "b", "a", f="read"), operation("q", (2, 3), 1, "b")], "had seen LSN 2"),
        ("b", [operation("p", (0, 1), 1, "a")], "p#1 expects ['a'] at LSN 1, which has ['b']"),
        ("ab", [operation("p", (0, 1), 1, "a", "b", f="read")], ""),
        ("ab", [operation("p", (0, 1), 1, "a", "c", f="read")], "which has ['a', 'b']"),
        ("aba", [operation("p", (0, 1), 1, "a")], "a is there 2 times"),
        ("a", [operation("p", (0, 1), 0, "a", outcome="fail")], "p#1 was rejected"),
        ("ab", [operation("p", (0, 1), 0, "a", "b", outcome="info")], ""),
        ("b", [operation("p", (0, 1), 0, "a", outcome="info")], ""),
        ("ab", [operation("p", (0, 1), 0, "a", "c", outcome="info")], "expects ['a', 'c'] at LSN 1"),
    ],
)
def test_a_history_that_contradicts_the_log_is_found(log: str, history_: list[Operation], violation: str) -> None:
    violations = history.find_violations({node: [record.encode() for record in log] for node in ("a1", "b1")}, history_)
    assert any(violation in message for message in violations) if violation else violations == []


def test_nodes_with_different_records_are_found() -> None:
    assert history.find_violations({"a1": [b"a", b"b"], "b1": [b"a", b"c"]}, []) == ["nodes a1 and b1 differ at LSN 2"]
