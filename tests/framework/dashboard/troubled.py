"""An application in which each function fails in its own way, until `correct` is called with its name."""

from __future__ import annotations

import os
from pathlib import Path

from sixfold import Event, PerKey, PermanentError, Retry, Run, function, workflow

DIRECTORY = Path(__file__).parent
"""The tests run a copy of this file."""
PATIENT = Retry(attempts_max=1000, backoff_s=1, backoff_max_s=1)


def require_corrected(name: str, error: Exception) -> None:
    if not os.path.exists(DIRECTORY / f"{name}.corrected"):
        raise error


@function(on="payments")
async def charge(value: bytes) -> None:
    require_corrected("charge", PermanentError("the card is [bold]declined"))


@function(on="mails", ordering="key", concurrency=4, retry=PATIENT)
async def notify(value: bytes) -> None:
    require_corrected("notify", RuntimeError("account is locked"))


@function(on="entries", ordering="partition", retry=PATIENT)
async def book(value: bytes) -> None:
    require_corrected("book", RuntimeError("the ledger is closed"))


@function(on="hooks", ordering="key", concurrency=50, per_key=PerKey(concurrency=1), retry=PATIENT)
async def deliver(value: bytes) -> None:
    require_corrected("deliver", RuntimeError("the endpoint is down"))


@function(on="visits")
async def count(value: bytes) -> None: ...


class TripWanted(Event, key="trip"):
    trip: str


@workflow(on=TripWanted)
async def travel(trip: TripWanted, run: Run) -> None:
    require_corrected("travel", KeyError("visa"))
