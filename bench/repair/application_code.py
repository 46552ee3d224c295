"""The application of the example in `docs/operations/repair.md`. `application.py` plants a bug in a copy."""

import asyncio
import operator

from sixfold import Context, Event, Run, Tumbling, function, workflow

PREFIX = ""
"""Of all topics, functions and workflows, so that a test can share a broker."""
DAY_MS = 86_400_000
REWARD_EVERY_CENTS = 10_000
VOUCHER_CENTS = 500


class Purchase(Event, topic=f"{PREFIX}purchases", key="customer", partitions=3):
    receipt: str
    customer: str
    at_ms: int
    cents: int
    status: str
    department: str


class DayTotal(Event, topic=f"{PREFIX}day-totals", key="customer", partitions=3):
    customer: str
    day: int
    cents: int


class RewardEarned(Event, topic=f"{PREFIX}rewards", key="receipt", partitions=3):
    receipt: str
    customer: str


class VoucherBooked(Event, topic=f"{PREFIX}vouchers", key="customer", partitions=3):
    receipt: str
    customer: str
    cents: int


DAYS = Tumbling(
    name="days",
    size_s=86_400,
    grace_s=0,
    initial=0,
    add=operator.add,
    result=lambda window: DayTotal(customer=window.key, day=window.start_ms // DAY_MS, cents=window.value),
)


@function(on=Purchase, name=f"{PREFIX}loyalty", tables={"cents": int}, windows=DAYS, emits=[DayTotal, RewardEarned])
async def loyalty(purchase: Purchase, ctx: Context) -> None:
    if purchase.status != "paid":
        return
    await ctx.window(DAYS).add(purchase.customer, purchase.at_ms, purchase.cents)
    total = await _add(ctx, purchase.customer, purchase.cents)
    if total // REWARD_EVERY_CENTS > (total - purchase.cents) // REWARD_EVERY_CENTS:
        ctx.emit(RewardEarned(receipt=purchase.receipt, customer=purchase.customer))


@function(on=DayTotal, name=f"{PREFIX}revenue", key_by="day", tables={"cents": int})
async def revenue(total: DayTotal, ctx: Context) -> None:
    await _add(ctx, str(total.day), total.cents)


@workflow(name=f"{PREFIX}voucher", emits=[VoucherBooked], start="earliest")
async def voucher(reward: RewardEarned, run: Run) -> None:
    """Grants a voucher for a year. A cancellation takes it back."""
    run.emit(VoucherBooked(receipt=reward.receipt, customer=reward.customer, cents=VOUCHER_CENTS))
    try:
        await asyncio.sleep(365 * 86_400)
    except asyncio.CancelledError:
        run.emit(VoucherBooked(receipt=reward.receipt, customer=reward.customer, cents=-VOUCHER_CENTS))
        raise


@function(on=VoucherBooked, name=f"{PREFIX}credit", tables={"cents": int}, ordering="partition")
async def credit(booking: VoucherBooked, ctx: Context) -> None:
    await _add(ctx, booking.customer, booking.cents)


async def _add(ctx: Context, key: str, cents: int) -> int:
    table = ctx.table("cents", int)
    total = await table.get(key, 0) + cents
    table.put(key, total)
    return total
