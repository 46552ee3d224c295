"""`sixfold top` beside `sixfold run`, and its table."""

from __future__ import annotations

import fcntl
import io
import pty
import select
import subprocess
import termios

import pytest
from rich.console import Console
from tests.framework.cli.commands import Sixfold, running

from sixfold.cli import functions, output
from sixfold.gateway.function_status import FunctionStatus


@pytest.mark.slow
def test_functions_that_run_alone_are_shown_without_a_gateway(sixfold: Sixfold, app: list[str]) -> None:
    """The user's own come first in the list of all functions."""
    assert sixfold.json(*app, "functions", "list")[0]["name"] == "accept"
    with running(sixfold, "run", str(sixfold.app), ready="assigned"):
        [status] = sixfold.json("top", "--once")["functions"]
        assert (status["name"], status["status"], status["lag"]) == ("accept", "ok", 0)
        listed = sixfold.json("functions", "list")[0]
        assert (listed["name"], listed["running"]["status"], listed["running"]["lag"]) == ("accept", "ok", 0)
        assert "accept" in sixfold.run_ok("functions", "list")
        assert {row["name"]: row["lag"] for row in sixfold.json("topics", "list")}["order.placed"] == {"accept": 0}


@pytest.mark.slow
def test_live_top_is_redrawn_until_a_key_ends_it_and_restores_the_terminal(sixfold: Sixfold) -> None:
    with running(sixfold, "run", str(sixfold.app), ready="assigned"):
        for key in (b"q", b"\x03"):
            master_fd, slave_fd = pty.openpty()
            with open(master_fd, "r+b", buffering=0) as screen, open(slave_fd, "r+b", buffering=0) as terminal:
                termios.tcsetwinsize(terminal, (40, 240))
                before = termios.tcgetattr(terminal)
                screen_bytes = b""
                top = subprocess.Popen(
                    [*sixfold.command, "top", "--interval", "0.2"],
                    stdin=terminal,
                    stdout=terminal,
                    env={**sixfold.environment, "TERM": "xterm"},
                    text=True,
                    start_new_session=True,
                    preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
                )
                sixfold.started.append(top)
                typed = 0
                while top.poll() is None:
                    if select.select([screen], [], [], 0.1)[0]:
                        screen_bytes += screen.read(65536)
                    if not typed and screen_bytes.count(b"accept") >= 3:
                        typed = screen.write(key)
                assert (typed, top.returncode) == (1, 0), screen_bytes[-500:]
                assert termios.tcgetattr(terminal) == before


@pytest.mark.parametrize("width", [80, 240])
def test_the_table_starts_with_unhealthy_functions_and_fits_its_terminal(
    width: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setattr(output, "console", Console(width=width, file=io.StringIO()))
    statuses = [
        FunctionStatus(name="receipt", status="ok", dead_letters=7, processes=("functions",)),
        FunctionStatus(name="pipeline.deployed", status="ok", lag=5, retrying=1, age_s=300.0, p50_s=0.5004, p99_s=3.2),
        FunctionStatus(name="ship", status="halted", lag=1),
    ]
    with output.console.capture() as capture:
        output.print_view(functions.render_table(functions.sort_by_lag(statuses)))
    text = capture.get()
    assert max(map(len, text.splitlines())) <= width
    assert ("Process" in text, "Dead" in text) == (width == 240, True)
    assert text.index("│ ship") < text.index("│ pipeline.deployed │ ok, 1 ") < text.index("│ receipt")
