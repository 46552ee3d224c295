"""The application that `releases.py` releases again and again: a function with a table, and a workflow."""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator

from bench.serverless.ledger import VERSION, Entry, Posted, post
from sixfold import Context, Event, Run, function, workflow

DEFECT = os.environ.get("DEFECT", "")


class Transfer(Event, topic="ledger.transfers", key="account"):
    account: str
    """Each transfer has one of its own, because it is the id of the run."""
    sequence: int
    amount: int


@contextlib.asynccontextmanager
async def open_database() -> AsyncIterator[None]:
    if DEFECT == "resource does not open":
        raise ConnectionRefusedError("this version has a wrong address")
    if os.environ.get("OUTAGE") == "worker crashes":
        asyncio.get_running_loop().call_later(2, os._exit, 3)
    yield


@function(on=Entry, emits=Posted, tables="totals", delivery="exactly-once", resources=open_database, workers=(1, 1))
async def book(entry: Entry, ctx: Context) -> None:
    if DEFECT == "crashes":
        os._exit(3)
    if DEFECT == "hangs":
        await asyncio.Event().wait()
    await post("book", entry, ctx)


async def reserve(transfer: Transfer) -> int:
    return transfer.amount


async def confirm(transfer: Transfer) -> Posted:
    if DEFECT == "step fails":
        raise KeyError("this version has a bug")
    return Posted(
        account=transfer.account,
        function="pay",
        sequence=transfer.sequence,
        total=transfer.amount,
        version=VERSION,
        handled_s=time.time(),
    )


@workflow(on=Transfer, steps=[reserve, confirm], emits=Posted, workers=(1, 1))
async def pay(transfer: Transfer, run: Run) -> None:
    """Sleeps between its steps, so that each handover finds open runs."""
    amount = await run.step(reserve, transfer)
    await asyncio.sleep(1)
    run.emit(await run.step(confirm, Transfer(account=transfer.account, sequence=transfer.sequence, amount=amount)))
