"""`sixfold top` beside `sixfold run`, and its table."""

from __future__ import annotations

import io

import pytest
from rich.console import Console
from tests.runtime.cli.commands import Sixfold, running

from sixfold.cli import functions, output
from sixfold.gateway.function_status import FunctionStatus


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


@pytest.mark.parametrize("width", [80, 240])
def test_the_table_begins_with_unhealthy_functions_and_fits_its_terminal(
    width: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setattr(output, "console", Console(width=width, file=io.StringIO()))
    statuses = [
        FunctionStatus(name="receipt", status="ok", dead_letters=7, processes=("functions",)),
        FunctionStatus(name="pipeline.deployed", status="ok", lag=5, retrying=1, age_s=300.0, p50_s=0.5, p99_s=3.0),
        FunctionStatus(name="ship", status="halted", lag=1),
    ]
    with output.console.capture() as shown:
        output.draw(functions.table_of(functions.by_lag(statuses)))
    text = shown.get()
    assert max(map(len, text.splitlines())) <= width
    assert ("Process" in text, "Dead" in text) == (width == 240, True)
    assert text.index("│ ship") < text.index("│ pipeline.deployed │ ok, 1 ") < text.index("│ receipt")
