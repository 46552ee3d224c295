"""Random histories for `ordering="time"`, and the sequential computation that specifies their results.

    sales -> clean -> cleaned -> rekey -> regional -> TOTAL -> totals -> GRAND -> grand
                                             rates ----^

Functions in capitals have `ordering="time"` and windows. Outside producers write to sales, rates and regional. This
module shares no code with the worker: it has no marks, buffers or checkpoints. Times count from the history's start.
"""

from __future__ import annotations

import enum
import itertools
import operator
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from sixfold.bus.partitioner import select_partition

DELAY_MS = 4
SIZE_MS = 10
GRACE_MS = 6
CLOSING_MS = 300
"""No window closes later than this long after the last event."""
PAST_MS = -1_000_000
"""Where the events of an import begin."""


class Kind(enum.Enum):
    """What the outside producers publish."""

    LIVE = "live"
    """Recent events, from producers whose clocks differ by less than the delay, or are ahead."""
    IMPORT = "import"
    """Sorted old events, many in each millisecond."""
    STRAGGLERS = "stragglers"
    """Recent events that reach the log long after their timestamps."""
    TABLES = "tables"
    """As LIVE, but `rekey` has a table, so the order of its input counts."""
    BACKFILL = "backfill"
    """Sorted old events with `origin=`, published before the functions start."""


class Payload(NamedTuple):
    """The fields of all event types."""

    name: str
    """Unique in the history."""
    key: str
    region: str
    at_ms: int
    amount: int


class Input(NamedTuple):
    """An event of an outside producer."""

    published_ms: int
    topic: str
    payload: Payload
    time_us: int
    """What the producer's clock showed."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """How the application is declared and run."""

    kind: Kind
    partitions: int
    is_replay: bool
    """Whether the functions start only after the last event."""
    has_key_by: bool
    """Whether `key_by` brings events to their region, and rates to all partitions."""
    has_timers: bool
    is_exactly_once: bool
    upstream_concurrency: int
    buffer_bytes_max: int
    round_ms: int
    idle_ms: int | None


class History(NamedTuple):
    options: Options
    inputs: list[Input]


def generate(seed: int) -> History:
    """Returns the history of `seed`."""
    rng = random.Random(seed)
    kind = list(Kind)[seed % len(Kind)]
    options = Options(
        kind=kind,
        partitions=rng.choice([2, 2, 3]),
        is_replay=kind is Kind.BACKFILL or rng.random() < 0.15,
        has_key_by=rng.random() < 0.3,
        has_timers=rng.random() < 0.4,
        is_exactly_once=rng.random() < 0.15,
        upstream_concurrency=rng.choice([1, 4]),
        buffer_bytes_max=rng.choice([1, 2_000, 10**8, 10**8]),
        round_ms=rng.choice([3, 6, 12]),
        idle_ms=(0, None, 15)[seed % 3],
    )
    keys = [str(key) for key in rng.sample(range(6), rng.randint(1, 6))]  # few keys leave partitions idle
    inputs = []
    now_ms = 0
    for index in range(rng.randint(10, 30)):
        now_ms += rng.choice([0, 0, 0, 1] if kind is Kind.IMPORT else [0, 0, 1, 2, 3, 20 * (rng.random() < 0.2)])
        at_ms = now_ms - rng.choice([0, 0, 1, 1, 2, 2, 5, 5, 20, 20, -30])
        time_ms = now_ms + rng.randint(1 - DELAY_MS, 2 * DELAY_MS)
        if kind is Kind.STRAGGLERS:
            time_ms = now_ms - rng.randint(0, 40)
        elif kind is Kind.IMPORT:
            at_ms = PAST_MS + 7 * index
            time_ms = now_ms
        elif kind is Kind.BACKFILL:
            at_ms = time_ms = PAST_MS + 7 * index
        has_microseconds = kind is not Kind.IMPORT and rng.random() < 0.5
        time_us = time_ms * 1000 + (rng.randrange(1000) if has_microseconds else 0)
        key = rng.choice(keys)
        region = rng.choice(keys) if options.has_key_by else key
        payload = Payload(f"e{index}", key, region, at_ms, rng.randint(1, 99))
        topic = rng.choice(["sales", "sales", "sales", "rates", "regional"])
        inputs.append(Input(now_ms, topic, payload, time_us))
    return History(options, inputs)


def split(sale: Payload) -> list[Payload]:
    """The logic of `clean`: up to two parts, with different keys."""
    return [
        sale._replace(name=f"{sale.name}.{part}", key=str(int(sale.key) + part), amount=sale.amount + part)
        for part in range(sale.amount % 3)
    ]


def assign_region(sale: Payload, options: Options) -> Payload:
    """The logic of `rekey`."""
    region = str(sale.amount % 4)
    return sale._replace(region=region, key=sale.key if options.has_key_by else region)


def compute_reminder_delay_ms(sale: Payload, options: Options) -> int:
    """When `TOTAL` reminds itself of `sale`; 0 for never. A reminder raises the rate of the sale's region."""
    return 1 + sale.amount % 11 if options.has_timers and sale.amount % 2 else 0


def summarize(key: str, start_ms: int, parts: Iterable[str]) -> Payload:
    """The result of a window. Its name lists the window's content."""
    parity = str(start_ms // SIZE_MS % 2)
    return Payload(f"{key}@{start_ms}({' '.join(parts)})", parity, parity, start_ms, 0)


class Call(NamedTuple):
    """A successful call of a handler."""

    time_us: int
    """Of the event's origin."""
    topic: str
    name: str


@dataclass
class Outcome:
    """What a time-ordered function did."""

    calls: dict[int, list[Call]] = field(default_factory=dict)
    """By partition."""
    late: set[str] = field(default_factory=set)
    results: set[str] = field(default_factory=set)


def sort_ties(calls: Sequence[Call]) -> list[Call]:
    """Sorts the timers and window results that are due at the same moment. Their order is not specified."""
    runs = itertools.groupby(calls, lambda call: call[:2] if call.topic in ("reminders", "totals") else call)
    return [call for _, run in runs for call in sorted(run)]


class _Message(NamedTuple):
    time_us: int
    topic: str
    payload: Payload


class _Partition:
    """One partition of `TOTAL` or `GRAND`, whose time moves millisecond by millisecond."""

    def __init__(self, outcome: Outcome, number: int, options: Options) -> None:
        self.results: list[_Message] = []
        self._outcome = outcome
        self._calls = outcome.calls.setdefault(number, [])
        self._options = options
        self._rates: dict[str, int] = {}
        self._windows: dict[tuple[str, int], list[str]] = {}
        self._reminders: list[_Message] = []
        self._now_ms = PAST_MS - 1
        self._latest_ms = 2 * PAST_MS
        """The latest `at_ms`. One from the future counts as the time of its arrival."""
        self._added_ms = 0
        """When the last value was added."""
        self._closing_ms: dict[str, int] = {}
        """By key: the latest time of the events of this millisecond that close a window."""
        self._closed_starts_ms: dict[str | None, int] = {}
        """The start of the last closed window of each key. None stands for all keys."""

    def advance(self, until_ms: int) -> None:
        while self._now_ms < until_ms:
            is_waiting = self._closing_ms or self._reminders or (self._windows and self._options.idle_ms is not None)
            self._now_ms = self._now_ms + 1 if is_waiting else until_ms
            for key, start_ms in self._mark_closed():
                result = summarize(key, start_ms, self._windows.pop((key, start_ms)))
                self._outcome.results.add(result.name)
                self.results.append(_Message(self._now_ms * 1000, "totals", result))
            for reminder in [message for message in self._reminders if message.time_us == self._now_ms * 1000]:
                self._reminders.remove(reminder)
                self.handle(reminder)

    def handle(self, message: _Message) -> None:
        payload = message.payload
        rate = self._rates.get(payload.region, 1)
        if message.topic == "rates":
            self._rates[payload.region] = payload.amount
        elif message.topic == "reminders":
            self._rates[payload.region] = rate + 1
        elif self._has_closed(payload.region, start_ms := payload.at_ms - payload.at_ms % SIZE_MS):
            self._outcome.late.add(payload.name)
            return
        else:
            at_ms = min(payload.at_ms, self._now_ms)
            self._latest_ms = max(self._latest_ms, at_ms)
            self._added_ms = self._now_ms
            if any(key == payload.region and start + SIZE_MS + GRACE_MS <= at_ms for key, start in self._windows):
                self._closing_ms[payload.region] = max(at_ms, self._closing_ms.get(payload.region, at_ms))
            parts = self._windows.setdefault((payload.region, start_ms), [])
            if message.topic == "totals":
                parts[:] = sorted([*parts, payload.name])
            else:
                parts.append(f"{payload.name}*{rate}")
                if delay_ms := compute_reminder_delay_ms(payload, self._options):
                    self._reminders.append(_Message((self._now_ms + delay_ms) * 1000, "reminders", payload))
        self._calls.append(Call(message.time_us, message.topic, payload.name))

    def _mark_closed(self) -> list[tuple[str, int]]:
        """Returns the windows that close in this millisecond."""
        idle_ms = self._options.idle_ms
        for key, start_ms in sorted(self._windows, key=operator.itemgetter(1)):
            needed_ms = start_ms + SIZE_MS + GRACE_MS
            if key in self._closing_ms and needed_ms <= self._closing_ms[key]:
                self._closed_starts_ms[key] = start_ms
            elif idle_ms is not None and needed_ms + idle_ms <= self._latest_ms + self._now_ms - self._added_ms:
                self._closed_starts_ms[None] = start_ms
        self._closing_ms = {}
        return [window for window in self._windows if self._has_closed(*window)]

    def _has_closed(self, key: str, start_ms: int) -> bool:
        return any(start_ms <= closed_ms for owner, closed_ms in self._closed_starts_ms.items() if owner in (key, None))


def compute_sequentially(history: History) -> dict[str, Outcome]:
    """Handles one outside event at a time, through all functions. Returns the outcomes of "total" and "grand"."""
    options = history.options
    floors: dict[tuple[str, int], int] = {}
    roots = []
    for index, (_, topic, payload, time_us) in enumerate(history.inputs):
        partition = topic, select_partition(payload.key.encode(), options.partitions)
        floors[partition] = max(floors.get(partition, time_us), time_us)
        roots.append((floors[partition], partition, index, payload))
    messages = []
    for time_us, (topic, _), _, payload in sorted(roots):
        if topic == "sales":
            messages += [_Message(time_us, "regional", assign_region(part, options)) for part in split(payload)]
        else:
            messages.append(_Message(time_us, topic, payload))

    outcomes = {"total": Outcome(), "grand": Outcome()}
    for outcome in outcomes.values():
        partitions = [_Partition(outcome, number, options) for number in range(options.partitions)]
        for message in messages:
            owner = partitions[select_partition(message.payload.region.encode(), options.partitions)]
            for receiver in partitions if message.topic == "rates" and options.has_key_by else [owner]:
                receiver.advance(message.time_us // 1000)
                receiver.handle(message)
        for receiver in partitions:
            receiver.advance(history.inputs[-1].published_ms + CLOSING_MS)
        results = [result for receiver in partitions for result in receiver.results]
        messages = sorted(results, key=lambda result: (result.time_us, result.payload.at_ms))
    return outcomes
