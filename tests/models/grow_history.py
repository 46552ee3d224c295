"""The histories of `grow.py`, and their right results, computed one event at a time. It does not use Sixfold.

An event has a time of its own, and a timer that can be replaced is due only after the history. So the results do not
depend on the speed of the machine.
"""

from __future__ import annotations

import collections
import random
from typing import Literal, NamedTuple

ACCOUNTS = 16
WINDOW_S = 30
"""The size of a window, or the gap of a session. The times of two successive events differ by a second."""
TIMERS = ("", "soon", "soon named", "near named", "far named", "far", "cancel")
"""Those that are due soon fire around the growth. The other named ones have the name of their account."""


class Options(NamedTuple):
    start: Literal["key_by", "direct", "grown input"]
    """How the function reads its input before the growth. With a grown input, it has stopped."""
    ordering: Literal["time", "key", "partition"]
    windows: Literal["", "tumbling", "hopping", "session"]
    delivery: Literal["at-least-once", "effectively-once", "exactly-once"]
    partitioner: str
    key_prefix: str
    stops_workers: bool
    """Whether no worker runs during the growth."""


class Payment(NamedTuple):
    name: str
    account: str
    cents: int
    at_s: int
    timer: str
    delay_s: float


class Output(NamedTuple):
    kind: str
    account: str
    name: str
    cents: int


def generate_options(rng: random.Random) -> Options:
    ordering: Literal["time", "key", "partition"] = rng.choice(("time", "time", "time", "key", "partition"))
    return Options(
        start=rng.choice(("key_by", "key_by", "direct", "grown input")),
        ordering=ordering,
        windows=rng.choice(("tumbling", "hopping", "session")) if ordering == "time" else "",
        delivery=rng.choice(("at-least-once", "effectively-once", "exactly-once")),
        partitioner=rng.choice(("murmur2", "crc32", "fnv1a")),
        key_prefix=rng.choice(("", "bank/")),
        stops_workers=rng.random() < 0.15,
    )


def generate_payment(rng: random.Random, number: int, options: Options) -> Payment:
    account = f"{options.key_prefix}account-{rng.randrange(ACCOUNTS)}"
    return Payment(f"payment-{number}", account, rng.randint(1, 99), number, rng.choice(TIMERS), rng.uniform(0, 8))


def add_cents(total: int, cents: int) -> int:
    """The result depends on the order."""
    return (3 * total + cents) % 1_000_003


def compute_rows(payments: list[Payment]) -> dict[str, int]:
    """Includes the rows that expire."""
    rows: dict[str, int] = collections.defaultdict(int)
    for payment in payments:
        for key in (payment.account, f"{payment.account}/day/{payment.cents % 2}", f"{payment.account}/recent"):
            rows[key] = add_cents(rows[key], payment.cents)
    return rows


def compute_timers(payments: list[Payment]) -> list[Output]:
    pending: dict[str, Output] = {}
    for payment in payments:
        output = Output("timer", payment.account, payment.name, payment.cents)
        if payment.timer == "cancel":
            pending.pop(payment.account, None)
        elif payment.timer:
            pending[payment.account if payment.timer in ("near named", "far named") else payment.name] = output
    return list(pending.values())


def compute_windows(payments: list[Payment], options: Options) -> list[Output]:
    """The name of a result is the start of its window."""
    totals: dict[tuple[str, int], int] = collections.defaultdict(int)
    previous: dict[str, tuple[int, int]] = {}
    for payment in payments if options.windows else ():
        starts_s = [payment.at_s - payment.at_s % WINDOW_S]
        if options.windows == "hopping":
            starts_s.append(starts_s[0] - WINDOW_S)
        elif options.windows == "session":
            start_s, last_s = previous.get(payment.account, (0, -WINDOW_S))
            starts_s = [start_s if payment.at_s < last_s + WINDOW_S else payment.at_s]
            previous[payment.account] = (starts_s[0], payment.at_s)
        for start_s in starts_s:
            totals[payment.account, start_s] += payment.cents
    return [Output("window", account, str(start_s), cents) for (account, start_s), cents in totals.items()]
