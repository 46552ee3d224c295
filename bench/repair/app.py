"""A function that counts payments. With the variable BUG, it counts each one twice."""

import os

from sixfold import Context, Event, function

STEP = 2 if "BUG" in os.environ else 1


class Paid(Event, topic="paid", key="account", format="json"):
    account: str


@function(on=Paid, tables={"totals": int})
async def total(paid: Paid, ctx: Context) -> None:
    totals = ctx.table("totals", int)
    totals.put(paid.account, await totals.get(paid.account, 0) + STEP)
