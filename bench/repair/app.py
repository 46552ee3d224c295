"""Functions that count payments. `large_table.System` plants a bug in a copy of this file."""

from sixfold import Context, Event, function

STEP = 1


class Paid(Event, topic="paid", key="account", format="json"):
    account: str


class Counted(Event, topic="counted", key="account", format="json"):
    account: str
    count: int


@function(on=Paid, emits=Counted, tables={"totals": int})
async def announce(paid: Paid, ctx: Context) -> None:
    """Its bug reaches one account in a hundred."""
    totals = ctx.table("totals", int)
    count = await totals.get(paid.account, 0) + (STEP if paid.account.endswith("00") else 1)
    totals.put(paid.account, count)
    ctx.emit(Counted(account=paid.account, count=count))


@function(on=Paid, tables={"totals": int})
async def total(paid: Paid, ctx: Context) -> None:
    totals = ctx.table("totals", int)
    totals.put(paid.account, await totals.get(paid.account, 0) + STEP)
