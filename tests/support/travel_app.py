"""Workflows with each kind of entry, for the tests of clients, commands and pages."""

from __future__ import annotations

import asyncio
import dataclasses

from sixfold import Event, PermanentError, Retry, Run, StepContext, step, workflow

DAY_S = 86_400


class TripWanted(Event, type="travel.wanted", key="trip"):
    trip: str
    city: str = "Oslo"
    nights: int = 1


class TripApproved(Event, type="travel.approved", key="trip"):
    trip: str
    approver: str = "ada"


class TripBooked(Event, type="travel.booked", key="trip"):
    trip: str


class VisaWanted(Event, type="travel.visa", key="trip"):
    trip: str


class TourWanted(Event, type="travel.tour", key="trip"):
    trip: str
    stops: int
    rounds: int = 0


@dataclasses.dataclass
class Booking:
    room: str
    visa: str


class SoldOutError(Exception):
    def __init__(self, city: str, nights: int) -> None:
        super().__init__(f"no room in {city}")
        self.nights = nights


@step(retry=Retry(attempts_max=3, backoff_s=0.02))
async def reserve(trip: TripWanted, ctx: StepContext) -> str:
    if trip.city == "Atlantis":
        raise SoldOutError(trip.city, trip.nights)
    if trip.city == "Nowhere":
        raise PermanentError("no such city")
    if trip.city == "Rome" and ctx.attempt < 3:
        raise ConnectionError("the hotel does not answer")
    return f"room in {trip.city}"


async def release(trip: TripWanted) -> None:
    return


async def visit(number: int) -> int:
    return number


@workflow(on=VisaWanted, steps=[visit])
async def visa(request: VisaWanted, run: Run) -> str:
    await run.step(visit, 0)
    return f"visa for {request.trip}"


@workflow(
    on=TripWanted,
    steps=[reserve, release],
    signals=[TripApproved],
    emits=[TripBooked],
    raises=[SoldOutError],
    children=[visa],
)
async def travel(trip: TripWanted, run: Run) -> Booking:
    room = await run.step(reserve, trip)
    run.set_state("price", 100 // trip.nights)
    try:
        async with asyncio.timeout(7 * DAY_S):
            approval = await run.receive(TripApproved)
    except TimeoutError, asyncio.CancelledError:
        async with run.compensation():
            await run.step(release, trip)
        raise
    run.set_state("approver", approval.approver)
    booking = Booking(room, await run.child(visa, VisaWanted(trip=trip.trip)))
    run.emit(TripBooked(trip=trip.trip))
    return booking


@workflow(on=TourWanted, steps=[visit])
async def tour(request: TourWanted, run: Run) -> int:
    stops = await asyncio.gather(*(run.step(visit, number) for number in range(request.stops)))
    if request.rounds:
        run.again(TourWanted(trip=request.trip, stops=request.stops + 1, rounds=request.rounds - 1))
    return len(stops)
