"""`sixfold top` and `sixfold status` on a running system."""

from __future__ import annotations

import asyncio
import fcntl
import io
import json
import os
import pty
import select
import subprocess
import termios
from collections.abc import Iterator
from typing import Any

import pytest
from rich.console import Console
from tests.runtime.cli.commands import Sixfold, end, eventually, running, until
from tests.support import buses, naming

from sixfold import capability
from sixfold.cli import functions, output
from sixfold.gateway.function_status import FunctionStatus

pytestmark = pytest.mark.timeout(180)

APP = """
from sixfold import Context, Event, PermanentError, function


class Thing(Event, topic="{topic}", key="number"):
    number: int


@function(on=Thing, name="{name}")
async def handle(thing: Thing, ctx: Context) -> None:
    if thing.number == 0:
        raise PermanentError("never")
"""


@pytest.fixture
def system(sixfold: Sixfold, place: buses.Place, names: naming.Names) -> Iterator[Sixfold]:
    """A system without functions, and one function beside it."""
    sixfold.app.write_text(APP.format(name=names("handle"), topic=names("things")))
    without = [word for each in ("functions", *capability.installed().services) for word in ("--without", each)]
    until(sixfold.start("--bus", place.url, "up", "--port", "0", *without), "Next")
    until(sixfold.start("--bus", place.url, "run", str(sixfold.app)), "assigned")
    yield sixfold
    for process in reversed(sixfold.started):
        end(process)
    if place.is_kafka:
        asyncio.run(names.delete_all(place))


@pytest.mark.slow
def test_top_and_status_show_the_state_of_each_function(
    system: Sixfold, place: buses.Place, names: naming.Names
) -> None:
    name = names("handle")
    lines = "\n".join(json.dumps({"number": number}) for number in range(5))
    system.good("--app", str(system.app), "publish", "thing", "--file", "-", text=lines)

    def function(*words: str) -> dict[str, Any]:
        return next((each for each in system.json(*words)["functions"] if each["name"] == name), {})

    def seen() -> dict[str, Any] | None:
        found = function("top", "--once")
        return found if found.get("attempts") == 5 and found["lag"] == 0 else None

    found = eventually(seen, "top shows what was done")
    assert (found["status"], found["dead_letters"], found["restarts"], found["age_s"]) == ("ok", 1, 0, 0.0)
    assert 0 < found["p50_s"] <= found["p99_s"]
    assert found["processes"]
    assert function("status")["status"] == "ok"
    status = {row["name"]: row["running"]["status"] for row in system.json("functions") if row.get("running")}
    assert status[name] == "ok", "`sixfold run` started it beside the system"
    assert {row["name"]: row["lag"] for row in system.json("topics")}[names("things")] == {name: 0}
    asked = system.run("--bus", "kafka://127.0.0.1:9" if place.url == "embedded:" else "embedded:", "top", "--once")
    assert (asked.returncode != 0, name in asked.stdout) == (True, False), "the functions of the bus that was named"
    table = system.good("status")
    assert "gateway" in table
    assert name in table
    for key in (b"q", b"\x03"):
        _live(system, name, key)


def _live(sixfold: Sixfold, name: str, key: bytes) -> None:
    """Run `sixfold top` in a terminal and end it with `key`."""
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, b"\x28\x00\xf0\x00\x00\x00\x00\x00")  # 40 lines of 240
    before = termios.tcgetattr(theirs)
    process = subprocess.Popen(
        [*sixfold.command, "top", "--interval", "0.2"],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env={**sixfold.environment, "TERM": "xterm"},
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    try:
        shown = b""
        while shown.count(name.encode()) < 3:  # it is drawn again and again
            assert process.poll() is None, shown[-500:]
            shown += _read(ours)
        os.write(ours, key)
        while process.poll() is None:
            shown += _read(ours)
        assert process.returncode == 0, shown[-500:]
        assert b"unhealthy" in shown
        assert termios.tcgetattr(theirs) == before
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)


def _read(descriptor: int) -> bytes:
    ready, _, _ = select.select([descriptor], [], [], 0.1)
    return os.read(descriptor, 65536) if ready else b""


def status(name: str, **fields: Any) -> FunctionStatus:
    return FunctionStatus(name=name, **{"status": "ok", **fields})


def test_unhealthy_functions_are_listed_first() -> None:
    found = functions.by_lag(
        [status("a"), status("b", lag=5), status("c", lag=70), status("d", status="halted", lag=1)]
    )
    assert [each.name for each in found] == ["d", "c", "b", "a"]


@pytest.mark.parametrize("width", [60, 80, 240])
def test_a_narrow_terminal_shows_names_and_reasons(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setattr(output, "console", Console(width=width, file=io.StringIO()))
    timed: dict[str, Any] = {"age_s": 100.7, "p50_s": 0.5, "p99_s": 0.5, "attempts": 540, "processes": ("functions",)}
    with output.console.capture() as shown:
        output.draw(
            functions.table_of(
                [status("pipeline.deployed", lag=1, retrying=1, **timed), status("receipt", dead_letters=7, **timed)]
            )
        )
    head, *rows = shown.get().splitlines()
    assert len(head) <= width
    assert ("Process" in rows[0], "Dead" in rows[0]) == (width == 240, True)
    assert any("│ pipeline.deployed │ ok, 1 " in row for row in rows)


def test_durations_have_a_suitable_unit() -> None:
    shown = {None: "", 0.0012: "1.2 ms", 3.44: "3.4 s", 119.0: "119.0 s", 300.0: "5 min", 7200.0: "2 h", 2e5: "2 d"}
    assert {value: functions.seconds(value) for value in shown} == shown


def test_functions_that_run_alone_are_shown_without_a_gateway(sixfold: Sixfold, app: list[str]) -> None:
    """The user's own come first in the list of all functions."""
    assert sixfold.json(*app, "functions")[0]["name"] == "accept"
    with running(sixfold, "run", str(sixfold.app), ready="assigned"):
        [found] = sixfold.json("top", "--once")["functions"]
        assert (found["name"], found["status"], found["lag"]) == ("accept", "ok", 0)
        listed = sixfold.json("functions")[0]
        assert (listed["name"], listed["running"]["status"], listed["running"]["lag"]) == ("accept", "ok", 0)
        assert "accept" in sixfold.good("functions")
        assert {row["name"]: row["lag"] for row in sixfold.json("topics")}["order.placed"] == {"accept": 0}
