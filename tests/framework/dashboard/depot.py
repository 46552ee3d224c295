"""A function and a workflow that fail until a test repairs them. They must run in the test's process."""

from __future__ import annotations

from sixfold import Context, Event, PermanentError, Run, function, step, workflow

BROKEN: set[str] = set()
"""The parcels that cannot be handled."""
HANDLED: list[tuple[str, int]] = []


class Scanned(Event, topic="depot.scanned", type="depot.scanned", key="parcel"):
    parcel: str
    gate: int = 0


class Sent(Event, topic="depot.sent", type="depot.sent", key="parcel"):
    parcel: str


class Signed(Event, topic="depot.signed", type="depot.signed", key="parcel"):
    parcel: str


class Lost(Event, topic="depot.desk", type="depot.lost", key="parcel"):
    parcel: str


class Found(Event, topic="depot.desk", type="depot.found", key="parcel"):
    parcel: str


@function(on=[Lost, Found], name="desk")
async def desk(report: Lost | Found, ctx: Context) -> None:
    pass


@function(on=Scanned, name="track", ordering="key")
async def track(scanned: Scanned, ctx: Context) -> None:
    if scanned.parcel in BROKEN:
        raise PermanentError(f"{scanned.parcel} is unreadable")
    HANDLED.append((scanned.parcel, scanned.gate))


@step()
async def load(parcel: str) -> None:
    if parcel in BROKEN and not parcel.startswith("stuck"):
        raise PermanentError(f"{parcel} is too heavy")


@workflow(on=Sent, steps=[load], signals=[Signed], name="deliver")
async def deliver(sent: Sent, run: Run) -> None:
    await run.step(load, sent.parcel)
    if sent.parcel in BROKEN and sent.parcel.startswith("stuck"):
        raise RuntimeError("a bug")
    if sent.parcel.startswith("valuable"):
        await run.receive(Signed)
    await run.receive(Signed)
