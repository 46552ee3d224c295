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
WINDOW_BUGS = ("earlier window", "later window")
WINDOW_SIZES = {"tumbling": 1, "hopping": 2, "session": 1.25}
"""In periods. Hopping windows start in each period. For sessions, it is the gap."""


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
    own_row: str
    """Empty, or what a row for this payment depends on: a "random" value, or an "expiring" row."""


class Output(NamedTuple):
    account: str
    name: str
    cents: int


class Window(NamedTuple):
    """Its times are in periods."""

    account: str
    start: float
    end: float

    @property
    def name(self) -> str:
        return f"window {self.start:g} to {self.end:g}"


class Options(NamedTuple):
    ordering: Literal["partition", "key", "time"]
    delivery: Literal["effectively-once", "exactly-once"]
    partitions: int
    has_key_by: bool
    windows: str
    """Empty, or a key of `WINDOW_SIZES`."""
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
    is_atomic = rng.random() < 0.3
    return Options(
        ordering=ordering,
        delivery="exactly-once" if is_atomic else "effectively-once",
        partitions=rng.randint(1, 2),
        has_key_by=rng.random() < 0.3,
        windows=rng.choice(list(WINDOW_SIZES)) if ordering == "time" and rng.random() < 0.9 else "",
        closes_idle_windows=rng.random() < 0.5,
        has_batches=ordering == "partition" and rng.random() < 0.5,
        joins_topics=ordering == "time" and not has_stragglers,
        repeats_outputs=not is_atomic and rng.random() < 0.35,
        redrives_first=rng.random() < 0.5,
    )


def generate_payment(rng: random.Random, name: str, period: int, options: Options) -> Payment:
    bugs = BUGS + WINDOW_BUGS if options.windows else BUGS
    bug = rng.choice(bugs) if period in BUG_PERIODS else ""
    is_always_replayed = period in BUG_PERIODS and bug != "dead letter"
    return Payment(
        name=name,
        topic=rng.choice(TOPICS),
        account=rng.choice(ACCOUNTS),
        cents=rng.randint(1, 99),
        period=period,
        timer=rng.choice(["", "unnamed", "named", "named", "cancel"]),
        delay=rng.choice(DELAYS),
        bug=bug,
        own_row=rng.choice(["", "random", "expiring", "expiring", "expiring"]) if is_always_replayed else "",
    )


class Model:
    """The rows and outputs of the correct code."""

    def __init__(self, options: Options) -> None:
        self.rows: dict[str, int] = {}
        self.unreproducible_rows: dict[str, int | None] = {}
        """The rows that depend on chance, or on when the worker ran. None is a random value."""
        self.outputs: set[Output] = set()
        self._options = options
        self._period = 0
        self._timers: dict[str, tuple[float, Output]] = {}
        self._windows: dict[Window, int] = {}
        self._expiring_payments: dict[str, list[Payment]] = {}

    def advance_to(self, period: int) -> None:
        self._period = period
        for name, (due, output) in list(self._timers.items()):
            if due < period:
                self.outputs.add(output)
                del self._timers[name]
        if self._options.closes_idle_windows:
            for account in ACCOUNTS:
                self._close_windows(account, period - 0.5)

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
        if payment.own_row:
            self._add_own_row(key, payment)
        if self._options.windows and payment.bug != "dead letter":
            self._close_windows(account, self._period)
            self._add_to_windows(account, payment.cents)

    def _add_own_row(self, key: str, payment: Payment) -> None:
        own_key = f"{key}/{payment.name}"
        if payment.own_row == "random":
            self.unreproducible_rows[own_key] = None
            return
        payments = self._expiring_payments.setdefault(key, [])
        payments.append(payment)
        cents = sum(earlier.cents for earlier in payments if earlier.period == payment.period)
        has_expired = payments[0].period < payment.period
        if has_expired and self._options.ordering != "time":  # only there, rows expire by the time of the events
            self.unreproducible_rows[own_key] = cents
        else:
            self.rows[own_key] = cents

    def _add_to_windows(self, account: str, cents: int) -> None:
        size = WINDOW_SIZES[self._options.windows]
        if self._options.windows == "session":
            own = Window(account, self._period, self._period + size)
            session = next((window for window in self._windows if window.account == account), own)
            self._windows[session._replace(end=own.end)] = self._windows.pop(session, 0) + cents
            return
        for age in range(int(size)):
            window = Window(account, self._period - age, self._period - age + size)
            self._windows[window] = self._windows.get(window, 0) + cents

    def _close_windows(self, account: str, end: float) -> None:
        for window in list(self._windows):
            if window.account == account and window.end <= end:
                self.outputs.add(Output(account, window.name, self._windows.pop(window)))
