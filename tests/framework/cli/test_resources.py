"""The resources and hooks of an app under the commands that run its functions."""

from __future__ import annotations

import pytest
from tests.framework.cli.commands import Sixfold, read_until, terminate

SHOP = """
import os
from sixfold import App, Event, function

class OrderPlaced(Event):
    pass

def open_pool():
    if os.environ.get("SHOP_IS_DOWN"):
        raise OSError("no answer from postgres://shop:hunter2@db")
    print("pool opened", flush=True)
    yield "pool"
    print("pool closed", flush=True)

def trace(event, ctx):
    yield
    print("traced with", ctx.resource(open_pool), flush=True)

@function()
def accept(order: OrderPlaced, ctx): ...

app = App("shop", (accept,), resources=open_pool, around=trace)
"""


def test_a_function_that_is_named_alone_has_the_resources_and_hooks_of_its_app(
    sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch
) -> None:
    sixfold.rewrite(SHOP)
    command = ("invoke", f"{sixfold.app}:accept", "--data", "{}")
    assert "pool opened\ntraced with pool\npool closed\n" in sixfold.run_ok(*command)
    monkeypatch.setenv("SHOP_IS_DOWN", "1")
    assert "cannot open the resource open_pool" in sixfold.run_failing(*command, code=1)


@pytest.mark.slow
def test_a_failed_opener_fails_a_detached_start(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    check_failed_start(sixfold, monkeypatch, "run", "--detach")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("command", ["run", "up --detach --port 0 --only iam"])
def test_a_failed_opener_fails_other_starts(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    check_failed_start(sixfold, monkeypatch, *command.split())


def check_failed_start(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch, *command: str) -> None:
    sixfold.rewrite(SHOP)
    monkeypatch.setenv("SHOP_IS_DOWN", "1")
    try:
        result = sixfold.spawn("--app", str(sixfold.app), *command, timeout_s=200)
    finally:
        sixfold.run("down")
    output = " ".join((result.stdout + result.stderr).split())
    assert (result.returncode, "cannot open the resource open_pool" in output) == (1, True), output
    logs = [path.read_text() for path in sixfold.data_dir.glob("logs/*.log")]
    assert [text for text in (output, *logs) if "hunter2" in text or "Traceback" in text] == []


@pytest.mark.slow
@pytest.mark.long
def test_a_signal_closes_the_resources(sixfold: Sixfold) -> None:
    sixfold.rewrite(SHOP)
    sixfold.run_ok("--app", str(sixfold.app), "publish", "order.placed", "--data", "{}")
    process = sixfold.start("run", str(sixfold.app))
    assert "pool opened" in read_until(process, "traced with pool")
    assert "pool closed" in terminate(process)
