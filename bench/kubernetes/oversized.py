"""The application of `memory.py`: a function with a table, for which a poison event needs too much memory."""

import asyncio
import os
import signal

from bench.serverless.ledger import Entry, Posted, post
from sixfold import Context, function

LIMIT_MB = 384
GROWS = "grows"
KILLED = "killed"
"""Both are accounts of poison events."""
_STEP_MB = 8


@function(on=Entry, emits=Posted, tables="totals", delivery="exactly-once", workers=(1, 1))
async def book(entry: Entry, ctx: Context) -> None:
    if entry.account == GROWS:
        blocks = []
        for _ in range(LIMIT_MB // _STEP_MB):
            blocks.append(b"x" * (_STEP_MB << 20))
            await asyncio.sleep(0.05)
    if entry.is_poison:
        # The nodes enforce no limits, so this does what the kernel would do.
        assert "SIXFOLD_POD" in os.environ
        os.kill(-1, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)
    await post("book", entry, ctx)
