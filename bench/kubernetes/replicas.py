"""The application of `lost_pod.py`: a function with a table in three pods."""

import socket

from bench.serverless.ledger import Entry, Posted, post
from sixfold import Context, function

PODS = 3


@function(on=Entry, emits=Posted, tables="totals", delivery="exactly-once", workers=(PODS, PODS))
async def book(entry: Entry, ctx: Context) -> None:
    """Its results have the name of the pod in place of that of the function."""
    await post(socket.gethostname(), entry, ctx)
