"""The application of `timers.py`: a function that sleeps between its timers."""

import datetime

from sixfold import Context, Event, function


class Requested(Event, topic="alarms.requested", key="name"):
    name: str
    due_s: float | None
    """None if it needs no timer."""


class Accepted(Event, topic="alarms.accepted", key="name"):
    name: str


class Fired(Event, topic="alarms.fired", key="name"):
    name: str
    due_s: float


@function(on=Requested, emits=[Accepted, Fired], timers=True, delivery="exactly-once", workers=(0, 1))
async def alarm(request: Requested, ctx: Context) -> None:
    if request.due_s is not None:
        due = datetime.datetime.fromtimestamp(request.due_s, datetime.UTC)
        ctx.schedule(due, Fired(name=request.name, due_s=request.due_s))
    ctx.emit(Accepted(name=request.name))
