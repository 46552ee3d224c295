"""The released function. The stored data has its own copy; the test takes only the event types from this file."""

from __future__ import annotations

from sixfold import Context, Event, function


class GuestArrived(Event, key="name"):
    """A guest has arrived."""

    name: str


class GuestGreeted(Event, key="name"):
    """A guest was greeted."""

    name: str
    text: str
    visit: int


@function(on=GuestArrived, emits=GuestGreeted, tables="visits")
async def greet(guest: GuestArrived, ctx: Context) -> None:
    """Greet a guest."""
    visits = ctx.table("visits")
    visit = await visits.get(guest.name, 0) + 1
    visits.put(guest.name, visit)
    ctx.emit(GuestGreeted(name=guest.name, text=f"Hello, {guest.name}", visit=visit))
