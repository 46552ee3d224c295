"""kill -9 of `sixfold tables repair --apply` while it writes."""

from __future__ import annotations

import asyncio
import contextlib
import runpy
import signal
import sys
from pathlib import Path

import pytest
from tests.support import buses, naming
from tests.support.waiting import CLOCK, deliver, eventually

from sixfold import errors
from sixfold.operations.tables import exporting
from sixfold.testing import Harness
from sixfold.worker.control import pause

pytestmark = [pytest.mark.integrity, pytest.mark.slow]

SOURCE = """
from sixfold import Context, Event, function

STEP = [1]

class Paid(Event, topic="{name}.paid", key="account", partitions=2):
    account: str

class Counted(Event, topic="{name}.counted", key="account", partitions=1):
    account: str

@function(on=Paid, name="{name}", emits=Counted, tables={{"totals": int}})
async def total(paid: Paid, ctx: Context) -> None:
    totals = ctx.table("totals", int)
    totals.put(paid.account, await totals.get(paid.account, 0) + STEP[0])
    ctx.emit(Counted(account=paid.account))
"""
KILLED_COMMAND = """
import os, runpy, signal
from sixfold.operations.tables.writer import Writes

iterate_pages = Writes._iterate_pages

def kill_after_first_page(*arguments):
    yield next(iterate_pages(*arguments))
    os.kill(os.getpid(), signal.SIGKILL)

Writes._iterate_pages = kill_after_first_page
runpy.run_module("sixfold", run_name="__main__")
"""
"""A signal from the test could come too late."""
ACCOUNTS = [f"account-{number}" for number in range(20)]


async def run_python(*arguments: str) -> int:
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments)
    try:
        return await process.wait()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()


@pytest.mark.timeout(300)
async def test_a_repair_that_is_killed_between_two_partitions_finishes_when_it_is_repeated(
    bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    name = names("total")
    app_path = tmp_path / "app.py"
    app_path.write_text(SOURCE.format(name=name))
    app = runpy.run_path(str(app_path))
    function = app["total"]
    payments = [app["Paid"](account=account) for account in ACCOUNTS]
    export_path = tmp_path / "before.jsonl"
    options = [f"--bus={bus_location.url}", f"--data-dir={tmp_path}", f"--app={app_path}"]
    repair = [*options, "tables", "repair", name, str(export_path), "--allow-side-effects", "--apply"]

    async with Harness(function, bus=bus_location.url, data_dir=tmp_path, clock=CLOCK) as harness:
        await deliver(harness, *payments)
        await exporting.export(harness.bus, function, export_path, CLOCK)
        app["STEP"][0] = 100
        await deliver(harness, *payments)
        app["STEP"][0] = 1

        assert await run_python("-c", KILLED_COMMAND, *repair) == -signal.SIGKILL

        async def is_half_repaired() -> bool:
            return set((await harness.table(function, "totals")).values()) == {2, 101}

        await eventually(is_half_repaired, "one of two partitions is repaired")
        with pytest.raises(errors.UsageError, match="run it again: sixfold tables repair"):
            await pause.resume(harness.bus, name)

        await harness.publish(*payments)
        assert await run_python("-m", "sixfold", *repair) == 0
        await harness.until_idle()
        assert await harness.table(function, "totals") == dict.fromkeys(ACCOUNTS, 3)
        assert len(await harness.emitted(app["Counted"])) == 3 * len(ACCOUNTS)
