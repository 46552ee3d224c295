"""The function of the benchmark. A bid's price is its number within its key, from 1."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import msgspec

from bench.hot_keys import work
from bench.stateful.events import JOB, Bid, Result
from bench.stateful.work import DIRECTORY_VARIABLE
from sixfold import Context, Retry, function

FIXED_PATH = Path(os.environ[DIRECTORY_VARIABLE]) / work.FIXED_FILE


class Row(msgspec.Struct):
    count: int = 0
    last_number: int = 0
    out_of_order: int = 0


@function(
    name=JOB.group,
    on=Bid,
    emits=Result,
    tables={"rows": Row},
    ordering="key",
    concurrency=work.CONCURRENCY,
    retry=Retry(attempts_max=sys.maxsize, backoff_max_s=1.0),
)
async def count_bids(bid: Bid, ctx: Context) -> None:
    if bid.auction == work.FAILING_KEY and not FIXED_PATH.exists():
        raise ConnectionError("the endpoint of this key is down")
    if bid.auction.startswith(work.SLOW_KEY) and not FIXED_PATH.exists():
        await asyncio.sleep(work.SLOW_CALL_S)
    rows = ctx.table("rows", Row)
    row = await rows.get(bid.auction) or Row()
    row.count += 1
    row.out_of_order += bid.price < row.last_number
    row.last_number = bid.price
    rows.put(bid.auction, row)
    if bid.bidder != work.SILENT:
        ctx.emit(Result(key=bid.auction, at_ms=bid.price, value=row.count, note=str(row.out_of_order)))
