"""The histories of `repair.py`, and what correct code makes of them, one event at a time. It does not use Sixfold.

A history has periods. Events happen at the start of one, and timers are due in the middle of one. So the results do not
depend on the speed of the machine.
"""

from __future__ import annotations

import random
from typing import Literal, NamedTuple

PERIOD_S = 1200
DELAYS = (0.5, 1.5, 2.5, 4.5)
"""Of timers, in periods. The last is a far timer."""
EXPORT_PERIOD = 0
BUG_PERIODS = (1, 2)
REPAIR_PERIOD = 3
LAST_PERIOD = 20
ACCOUNTS = ("ada", "bob", "eve", "joe")
TOPICS = ("cards", "cash")
BUGS = ("", "amount", "ignored", "no emit", "extra emit", "extra row", "no timer", "late timer", "dead letter")


class Payment(NamedTuple):
    name: str
    topic: str
    account: str
    cents: int
    period: int
    timer: str
    """Empty, "unnamed", "named" or "cancel"."""
    delay: float
    bug: str
    """What the wrong code does with it."""


class Output(NamedTuple):
    account: str
    name: str
    cents: int


class Options(NamedTuple):
    ordering: Literal["partition", "key", "time"]
    partitions: int
    has_key_by: bool
    has_windows: bool
    closes_idle_windows: bool
    has_batches: bool
    joins_topics: bool
    """Whether the rows depend on the order between topics."""
    repeats_outputs: bool
    """Whether a worker can crash between its outputs and its offsets."""
    redrives_first: bool


def generate_options(rng: random.Random, *, has_stragglers: bool) -> Options:
    orderings: list[Literal["partition", "key", "time"]] = ["partition", "key", "time", "time"]
    ordering = rng.choice(orderings)
    return Options(
        ordering=ordering,
        partitions=rng.randint(1, 2),
        has_key_by=rng.random() < 0.3,
        has_windows=ordering == "time" and rng.random() < 0.8,
        closes_idle_windows=rng.random() < 0.5,
        has_batches=ordering == "partition" and rng.random() < 0.5,
        joins_topics=ordering == "time" and not has_stragglers,
        repeats_outputs=rng.random() < 0.25,
        redrives_first=rng.random() < 0.5,
    )


def generate_payment(rng: random.Random, name: str, period: int) -> Payment:
    return Payment(
        name=name,
        topic=rng.choice(TOPICS),
        account=rng.choice(ACCOUNTS),
        cents=rng.randint(1, 99),
        period=period,
        timer=rng.choice(["", "unnamed", "named", "named", "cancel"]),
        delay=rng.choice(DELAYS),
        bug=rng.choice(BUGS) if period in BUG_PERIODS else "",
    )


class Model:
    """The rows and outputs of the correct code."""

    def __init__(self, options: Options) -> None:
        self.rows: dict[str, int] = {}
        self.outputs: set[Output] = set()
        self._options = options
        self._period = 0
        self._timers: dict[str, tuple[float, Output]] = {}
        self._windows: dict[tuple[str, int], int] = {}

    def advance_to(self, period: int) -> None:
        self._period = period
        for name, (due, output) in list(self._timers.items()):
            if due < period:
                self.outputs.add(output)
                del self._timers[name]
        if self._options.closes_idle_windows:
            for account in ACCOUNTS:
                self._close_windows(account, period - 1)

    def handle(self, payment: Payment) -> None:
        account = payment.account
        key = account if self._options.joins_topics else f"{account}/{payment.topic}"
        total = self.rows[key] = 2 * self.rows.get(key, 0) + payment.cents
        self.outputs.add(Output(account, f"receipt {payment.name}", total))
        if payment.timer == "cancel":
            self._timers.pop(key, None)
        elif payment.timer:
            reminder = Output(account, f"reminder {payment.name}", total)
            self._timers[key if payment.timer == "named" else payment.name] = self._period + payment.delay, reminder
        if self._options.has_windows and payment.bug != "dead letter":
            self._close_windows(account, self._period)
            self._windows[account, self._period] = self._windows.get((account, self._period), 0) + payment.cents

    def _close_windows(self, account: str, end: int) -> None:
        for period in range(end):
            if (account, period) in self._windows:
                self.outputs.add(Output(account, f"window {period}", self._windows.pop((account, period))))
