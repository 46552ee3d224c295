"""The application that two releases run together. Each runs this file as its own commit has it.

So it may follow the API, but must keep its names, topics and results.
Each result names the installation of Sixfold that has computed it.
"""

import asyncio
import datetime
import operator
import os

import sixfold
from sixfold import App, Context, Event, Run, Tumbling, function, workflow

PREFIX = os.environ.get("MIXED_PREFIX", f"mixed-{os.urandom(4).hex()}.")
INSTALLATION = sixfold.__file__
WINDOW_ROUNDS = 5
ROUND_MS = 3_600_000
"""Event time runs far faster than the clock, so that only events close windows."""
START_MS = 70_000 * WINDOW_ROUNDS * ROUND_MS


class Visited(Event, key="page", topic=f"{PREFIX}visited"):
    page: str
    round: int


class Counted(Event, key="page", topic=f"{PREFIX}counted"):
    page: str
    round: int
    earlier_visits: int
    installation: str


class Reminded(Event, key="page", topic=f"{PREFIX}reminded"):
    page: str
    round: int


class Collected(Event, key="page", topic=f"{PREFIX}collected"):
    page: str
    rounds: list[int]


class Ordered(Event, key="order", topic=f"{PREFIX}ordered"):
    order: str
    round: int


class Approved(Event, key="order", topic=f"{PREFIX}approved"):
    order: str


class Reserved(Event, key="order", topic=f"{PREFIX}reserved"):
    order: str
    round: int
    installation: str


class Shipped(Event, key="order", topic=f"{PREFIX}shipped"):
    order: str
    reserved_by: str
    shipped_by: str


ROUNDS = Tumbling(
    name="rounds",
    size_s=WINDOW_ROUNDS * ROUND_MS / 1000,
    grace_s=ROUND_MS / 1000,
    initial="",
    add=operator.add,
    result=lambda window: Collected(page=window.key, rounds=[int(word) for word in window.value.split()]),
)


@function(
    name=f"{PREFIX}count",
    on=Visited,
    emits=[Counted, Reminded, Collected],
    tables="visits",
    windows=ROUNDS,
    timers=True,
    delivery="exactly-once",
)
async def count(visit: Visited, ctx: Context) -> None:
    visits = ctx.table("visits", int)
    earlier_visits = await visits.get(visit.page, 0)
    visits.put(visit.page, earlier_visits + 1)
    await ctx.window(ROUNDS).add(visit.page, START_MS + visit.round * ROUND_MS, f"{visit.round} ")
    ctx.schedule(datetime.timedelta(seconds=3), Reminded(page=visit.page, round=visit.round))
    ctx.emit(Counted(page=visit.page, round=visit.round, earlier_visits=earlier_visits, installation=INSTALLATION))


async def get_installation() -> str:
    return INSTALLATION


@workflow(
    name=f"{PREFIX}ship", steps=[get_installation], signals=[Approved], emits=[Reserved, Shipped], start="earliest"
)
async def ship(order: Ordered, run: Run) -> None:
    reserved_by = await run.step(get_installation)
    run.emit(Reserved(order=order.order, round=order.round, installation=reserved_by))
    await asyncio.sleep(1)
    await run.receive(Approved)
    shipped_by = await run.step(get_installation)
    run.emit(Shipped(order=order.order, reserved_by=reserved_by, shipped_by=shipped_by))


app = App("mixed", (count, ship))
