"""What `sixfold tables repair` tells the user to do, and which files `sixfold publish` takes."""

from __future__ import annotations

import asyncio
import runpy
import shlex
from pathlib import Path

import pytest
from tests.framework.cli.commands import Sixfold
from tests.support.waiting import CLOCK, deliver

from sixfold.testing import Harness

pytestmark = pytest.mark.slow

SOURCE = """
from sixfold import Context, Event, function

class Paid(Event, key="account"):
    account: str
    cents: int

class Charged(Event, key="account"):
    account: str
    cents: int

@function(on=Paid, emits=Charged, tables="totals")
async def charge(paid: Paid, ctx: Context) -> None:
    cents = paid.cents
    ctx.table("totals").put(paid.account, cents)
    if cents > 1:
        ctx.emit(Charged(account=paid.account, cents=cents))

@function(on=Charged, tables="totals")
async def book(charged: Charged, ctx: Context) -> None:
    ctx.table("totals").put(charged.account, charged.cents)
"""


def handle(sixfold: Sixfold, source: str, payments: dict[str, int]) -> None:
    async def run() -> None:
        async with Harness(app["charge"], app["book"], data_dir=sixfold.data_dir, clock=CLOCK) as harness:
            await deliver(harness, *(app["Paid"](account=name, cents=cents) for name, cents in payments.items()))

    sixfold.rewrite(source)
    app = runpy.run_path(str(sixfold.app))
    asyncio.run(run())
    sixfold.rewrite(SOURCE)


def test_a_repair_names_the_consumers_and_says_repaired_only_if_nothing_is_left(
    sixfold: Sixfold, app: list[str], tmp_path: Path
) -> None:
    def repair(name: str) -> str:
        export = str(tmp_path / f"{name}.jsonl")
        return sixfold.run_ok(*app, "tables", "repair", name, export, "--allow-side-effects", "--apply")

    handle(sixfold, SOURCE, {"ada": 5})
    for name in ("charge", "book"):
        sixfold.run_ok(*app, "tables", "export", name, str(tmp_path / f"{name}.jsonl"))
    bug = SOURCE.replace("cents = paid.cents", "cents = paid.cents - 1")
    handle(sixfold, bug, {"bob": 1})
    assert "charge was repaired" in repair("charge")

    handle(sixfold, bug, {"eve": 2, "joe": 9})
    output = repair("charge")
    assert "repaired" not in output
    assert "charged reaches book." in output
    assert f"Correct the consumers of {tmp_path / 'charge.changed.jsonl'} once" in output
    assert "The replay takes the events of charge as they were sent" in repair("book")

    missing = tmp_path / "charge.missing.jsonl"
    assert missing.stat().st_mode & 0o077 == 0
    for text, reason in [
        ((tmp_path / "charge.changed.jsonl").read_text(), "found a changed one"),
        (missing.read_text().replace('"cents":2', '"cents":3'), "was edited"),
        ('{"account": "ada", "cents": 1}', "expected an event type"),
    ]:
        (tmp_path / "other.jsonl").write_text(missing.read_text() + text)
        error = sixfold.run_failing("publish", "--file", str(tmp_path / "other.jsonl"), code=2)
        assert "line 2" in error
        assert reason in " ".join(error.split())
    assert "sixfold publish --file" in repair("charge"), "an invalid file publishes nothing"

    (command,) = (line for line in output.splitlines() if "publish --file" in line)
    sixfold.run_ok(*shlex.split(command)[1:])
    handle(sixfold, SOURCE, {})
    assert sixfold.json(*app, "tables", "get", "book", "totals", "eve")["value"] == 2
    assert "sixfold publish --file" not in repair("charge")
