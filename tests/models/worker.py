"""The worker against a sequential loop. A seed draws the options of a function, its events, and faults."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import functools
import itertools
import random
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.models.runner import EMBEDDED
from tests.models.worker_mutations import MUTATIONS as MUTATIONS
from tests.support.letters import read_counts

from sixfold import (
    Batch,
    BatchContext,
    Context,
    EffectivelyOnce,
    Event,
    ExactlyOnce,
    PerKey,
    PermanentError,
    Retry,
    TableSpec,
    TemporaryError,
    function,
    publisher,
)
from sixfold.bus import NewRecord, Record, TopicSpec, binding
from sixfold.bus.partitioner import select_partition
from sixfold.declaration.functions import AnyFunction, Delivery, Ordering
from sixfold.state import timers
from sixfold.telemetry.outcome_counts import OutcomeCounts
from sixfold.testing import LIMITS, Faults, Harness, faults
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.lifecycle import FunctionRunner
from sixfold.worker.processing import key_limits

TIMEOUT_S = 3.0
"""Of a handler on virtual time. Longer than the delays of a whole batch."""
SOON = datetime.timedelta(seconds=0.3)
"""Delay of the timers that fire during a run."""
LATER = datetime.timedelta(days=1)
"""Delay of the named timers, which are still stored at the end."""
ACTIONS = ("add", "add", "add", "delete", "set timer", "cancel timer", "remind")
KEYED_TABLES_EVERY = 4
"""A seed that is a multiple of this has tables and the ordering "key"."""
RATE_EVERY = 7
"""One seed in this many has a rate limit, so its faults also hit calls that wait for a permit."""
HOT_KEYS_EVERY = 3
"""One seed in this many has a slow key with a backlog, and limits at which that key is parked."""
PER_KEY_EVERY = 11
"""Two seeds in this many have `per_key=`."""
PAUSE_S = 0.4
"""The `delay_s` of each TemporaryError, with `per_key=`."""
REPEATABLE_SEEDS = (3, 5)
"""A seed with one of these remainders of 12 has repeatable batches, unless it has `per_key=`."""
SHORT_DEDUPE_S = 40.0
"""With a hot key. Each duplicate is published within this time after its original, but may wait much longer."""
ERRORS = ("temporary", "temporary", "timeout", "permanent", "broken")
STRAY_DIGITS = (3, 5, 8)
"""A seed that ends in one of these also has records that no handler may complete. With a 5, it has no faults."""
SKIP_REASONS = {"filtered": "filter", "other type": "other_type", "deletion": "tombstone"}
"""The reason for which each kind of stray record is left out. With tables, a deletion is a dead letter."""
KEYLESS_SHARE = 0.25
"""Of the records in a topic with one partition."""


class Step(NamedTuple):
    """An input event. Its handler first does `action`, and then fails in the first `failures` attempts."""

    number: int
    key: str
    topic: int
    action: str
    error: str
    failures: int
    has_key: bool = True
    """Whether its record has a key, which is the part of `key` before the slash. The handler uses the row `key`."""
    call_s: float = 0.0
    """How long the handler waits between reading and writing its row."""
    pause_s: float = 0.0
    """How long the producer waits before it."""
    stray: str = ""
    """What is special about its record, if no handler may complete it."""
    id_of: int | None = None
    """The number of the step whose event id it repeats."""
    tenant: str = ""
    """Its key after `key_by=`, if several calls of a key can run at once."""

    @property
    def record_key(self) -> str | None:
        return self.key.partition("/")[0] if self.has_key else None

    @property
    def limited_key(self) -> str | None:
        return self.key.upper() if self.stray == "wrong key" else self.tenant or self.record_key


@dataclass(frozen=True, kw_only=True)
class Program:
    """Everything that a seed decides."""

    has_tables: bool
    ordering: Ordering
    delivery: Delivery
    concurrency: int
    retry: Retry
    batch: Batch | None
    raises: bool
    """Whether the handler raises its errors. A batch handler otherwise reports them with `ctx.fail`."""
    topics: int
    partitions: int
    faults: Faults
    settings: WorkerSettings = field(repr=False)
    has_key_by: bool = False
    standby: bool = False
    rate: str | None = None
    per_key: PerKey | None = None
    switches_ordering: bool = False
    """Whether a worker that follows a crash or a stop may have ordering "partition" instead of "key"."""
    dedupe_s: float = LATER.total_seconds()
    steps: list[Step] = field(default_factory=list)
    """In the order of publishing. A step that is listed twice is published twice with the same event id."""

    @property
    def is_ordered(self) -> bool:
        return self.ordering != "none" and self.retry.mode == "in_place"

    @property
    def is_repeatable(self) -> bool:
        return self.batch is not None and self.batch.repeatable

    @property
    def has_strays(self) -> bool:
        return any(step.stray for step in self.steps)

    @property
    def has_tenants(self) -> bool:
        return any(step.tenant for step in self.steps)

    @property
    def fails_whole_batches(self) -> bool:
        """Whether an error counts as an attempt of all events that happen to be in the batch."""
        return self.batch is not None and self.raises and not self.batch.bisect


def draw_program(seed: int, rng: random.Random) -> Program:
    has_keyed_tables = seed % KEYED_TABLES_EVERY == 0
    has_tables = has_keyed_tables or rng.random() < 0.4
    ordering: Ordering = "partition" if has_tables else rng.choice(["partition", "key", "none"])
    uses_retry_topic = not has_tables and ordering != "key" and rng.random() < 0.5
    deliveries: list[Delivery] = ["at-least-once", "exactly-once"]
    if has_keyed_tables:
        deliveries += ["at-least-once", "effectively-once"]  # deduplication hides an event that is delivered again
    elif ordering != "none":
        deliveries += ["effectively-once", "effectively-once"]
    batch = None
    if rng.random() < 0.5:
        bisect = uses_retry_topic or rng.random() < 0.5
        batch = Batch(size=rng.randint(1, 8), window_s=rng.choice([0, 0.05]), bisect=bisect)
    shares = {kind: rng.choice([0, 0, 0.05, 0.2]) for kind in faults.KINDS if kind != "duplicate"}
    program = Program(
        has_tables=has_tables,
        ordering=ordering,
        delivery=rng.choice(deliveries),
        concurrency=rng.choice([1, 2, 4]),
        retry=Retry(attempts_max=rng.randint(1, 4), backoff_s=0.03, mode="topic" if uses_retry_topic else "in_place"),
        batch=batch,
        raises=batch is None or rng.random() < 0.4,
        topics=rng.randint(1, 2),
        partitions=rng.randint(1, 3),
        rate="20/s" if seed % RATE_EVERY == 3 else None,
        faults=Faults(seed=seed, slow_s=0.3, **shares),
        settings=dataclasses.replace(
            LIMITS,
            fetch_records_max=rng.choice([1, 3, 100]),
            backlog_records_max=rng.choice([4, 2_000]),
            uncommitted_records_max=rng.choice([2, 5_000]),
            commit_bytes_max=rng.choice([500, LIMITS.commit_bytes_max]),
            linger_s=rng.choice([0.001, 0.05]),
            drain_s=rng.choice([0.1, LIMITS.drain_s]),  # the short times cancel slow handlers
            revoke_s=rng.choice([0.1, LIMITS.revoke_s]),
        ),
    )
    if seed % 12 in REPEATABLE_SEEDS and not has_key_limits(seed):
        program = make_repeatable(program, rng)
    program = dataclasses.replace(program, steps=draw_steps(program, rng))
    if seed % HOT_KEYS_EVERY == 1:
        return add_hot_key(program, rng)
    return order_by_key(program, rng) if has_keyed_tables else program


def has_key_limits(seed: int) -> bool:
    return seed % PER_KEY_EVERY in (2, 9)


def add_key_limits(program: Program, rng: random.Random) -> Program:
    """Gives a program `per_key=`. Without tables, most get tenants whose calls overlap, and limits that park them."""
    rate = rng.choice([None, "5/s", "50/s"])
    retry = dataclasses.replace(program.retry, mode="in_place")
    drawn_faults = dataclasses.replace(program.faults, slow_handler=0)  # it would hide when a call has started
    program = dataclasses.replace(
        program, ordering="key", batch=None, raises=True, retry=retry, switches_ordering=False, faults=drawn_faults
    )
    if program.has_tables or rng.random() < 0.15:
        return dataclasses.replace(program, per_key=PerKey(rate=rate))
    program = dataclasses.replace(program, topics=1)
    steps: list[Step] = []
    for first in (0, 100, 200):
        drawn = [step for step in draw_steps(program, rng) if step.error != "broken"]
        replacements = {}
        for step in dict.fromkeys(drawn):
            tenant = rng.choice("xxxxyz")
            has_key = rng.random() < 0.6
            key = tenant + (step.key if has_key else str(first + step.number))
            call_s = rng.choice([0, 0.01, 0.1, 1.0])
            replacements[step] = step._replace(
                number=first + step.number, key=key, has_key=has_key, tenant=tenant, call_s=call_s
            )
        repeats = [step for step in drawn if replacements[step].has_key and program.delivery == "effectively-once"]
        steps += [replacements[step] for step in (*replacements, *repeats[:2])]
    settings = dataclasses.replace(
        program.settings,
        backlog_records_max=rng.choice([4, 10, 2_000]),
        span_records_max=rng.choice([5, 50_000]),
        parked_keys_max=rng.choice([1, 25, 25]),
        parked_bytes_max=rng.choice([1, 2_000, 64_000]),
    )
    return dataclasses.replace(
        program,
        per_key=PerKey(concurrency=rng.choice([2, 4]), rate=rate),
        concurrency=rng.choice([4, 8]),
        has_key_by=True,
        dedupe_s=LATER.total_seconds(),
        steps=steps,
        settings=settings,
    )


def make_repeatable(program: Program, rng: random.Random) -> Program:
    """Gives a program repeatable batches, the options that these allow, and crashes between a call and its commit."""
    is_unordered = program.topics > 1 or program.ordering == "none"
    return dataclasses.replace(
        program,
        has_tables=False,
        ordering="none" if is_unordered else "partition",
        delivery="exactly-once" if is_unordered and program.delivery == "effectively-once" else program.delivery,
        retry=dataclasses.replace(program.retry, mode="in_place"),
        batch=Batch(size=rng.randint(1, 8), window_s=rng.choice([0, 0.05]), repeatable=True),
        raises=rng.random() < 0.5,
        faults=dataclasses.replace(program.faults, crash_before_commit=rng.choice([0.05, 0.2, 0.4])),
    )


def add_strays(program: Program, rng: random.Random) -> Program:
    """Inserts records that must be left out or become dead letters, and must not disturb the others."""
    kinds = [] if program.has_key_by else list(SKIP_REASONS)  # the function that copies has its own outcomes
    if program.has_tables and not program.has_key_by:
        kinds += ["wrong key", "no key"] if program.partitions > 1 else ["wrong key"]
    steps = [step for step in program.steps if not step.pause_s]
    for number in range(2_000, 2_000 + rng.randint(3, 8)):
        index = rng.randrange(len(steps))
        earlier = steps[index]
        stray = Step(number, earlier.key, earlier.topic, "add", "", 0)
        is_remembered = program.delivery != "at-least-once" and not (earlier.error or earlier.stray)
        if is_remembered and program.is_ordered and earlier.has_key and rng.random() < 0.4:
            steps.insert(index + 1, stray._replace(stray="conflict", id_of=earlier.number))
        elif kinds:
            kind = rng.choice(kinds)
            steps.insert(index, stray._replace(stray=kind, has_key=kind != "no key"))
    return dataclasses.replace(program, steps=[*steps, *(step for step in program.steps if step.pause_s)])


def find_skip_reason(program: Program, step: Step) -> str:
    """Returns why the function may leave `step` out, unless it is a copy; empty if it may not."""
    return "" if step.stray == "deletion" and program.has_tables else SKIP_REASONS.get(step.stray, "")


def add_hot_key(program: Program, rng: random.Random) -> Program:
    """Gives a program the ordering "key", many events of the slow key "a", and a late event of another key."""
    retry = Retry(attempts_max=rng.randint(1, 4), backoff_s=rng.choice([0.03, 0.5]))
    program = dataclasses.replace(
        program, ordering="key", batch=None, raises=True, retry=retry, concurrency=rng.choice([1, 4, 8])
    )
    steps: list[Step] = []
    for _ in range(3):
        first = max((step.number for step in steps), default=-1) + 1
        drawn = draw_steps(program, rng)
        keys = {step.number: rng.choice(["a", "a", "a", "b", step.key]) for step in drawn}
        steps += [step._replace(number=first + step.number, key=keys[step.number]) for step in drawn]
    if program.delivery == "effectively-once":
        steps += [step for step in steps if step.key == "a"][:2]
    program = dataclasses.replace(program, steps=steps)
    if program.has_tables:
        program = order_by_key(program, rng)
    has_keyless = rng.random() < 0.3
    slow_s = rng.choice([0.1, 2.5, 2.5])
    steps = [
        step._replace(has_key=step.has_key or not has_keyless, call_s=slow_s if step.key == "a" else step.call_s)
        for step in program.steps
    ]
    late_key = next(
        key for key in "stuvwxyz" if len({find_partition(own, program.partitions) for own in ("a", key)}) == 1
    )
    steps.append(Step(1_000, late_key, 0, "add", "", 0, pause_s=1.3 * SHORT_DEDUPE_S))
    settings = dataclasses.replace(
        program.settings,
        backlog_records_max=rng.choice([4, 10]),
        unfinished_records_max=rng.choice([2, 4, 500]),
        span_records_max=rng.choice([5, 50_000]),
        parked_keys_max=rng.choice([1, 2, 25, 25]),
        parked_bytes_max=rng.choice([1, 700, 64_000]),
    )
    return dataclasses.replace(
        program, steps=steps, settings=settings, dedupe_s=SHORT_DEDUPE_S, switches_ordering=rng.random() < 0.2
    )


def order_by_key(program: Program, rng: random.Random) -> Program:
    """Gives a program with tables the ordering "key", slow calls, scans, nested rows, and records without a key."""
    has_key_by = program.topics == 1 and program.delivery == "effectively-once" and rng.random() < 0.7
    replacements = {}
    for step in dict.fromkeys(program.steps):
        replacements[step] = step._replace(
            key=find_child_key(step.key, program.partitions) if rng.random() < 0.3 else step.key,
            action="scan" if rng.random() < 0.15 else step.action,
            has_key=has_key_by or rng.random() > KEYLESS_SHARE or program.partitions > 1,
            call_s=rng.choice([0, 0.001, 0.01, 0.05]),
        )
    return dataclasses.replace(
        program,
        ordering="key",
        concurrency=rng.choice([1, 4, 8]),
        faults=dataclasses.replace(program.faults, crash_after_commit=rng.choice([0, 0.2, 0.5])),
        has_key_by=has_key_by,
        standby=rng.random() < 0.3,
        switches_ordering=rng.random() < 0.3,
        settings=dataclasses.replace(program.settings, unfinished_records_max=rng.choice([1, 3, 500, 500])),
        # The function that copies for key_by= has its own dead letters.
        steps=[replacements[step] for step in program.steps if not (has_key_by and step.error == "broken")],
    )


def find_partition(key: str, partitions: int) -> int:
    return select_partition(key.encode(), partitions)


def find_child_key(key: str, partitions: int) -> str:
    """Returns a key that begins with `key` and a slash, and is in the same partition."""
    children = (f"{key}/{number}" for number in itertools.count())
    return next(child for child in children if find_partition(child, partitions) == find_partition(key, partitions))


def fit_to_kafka(program: Program) -> Program:
    """Allows for real time: a member needs time to join, and a rebalance or the commit of a stop can take seconds."""
    return dataclasses.replace(
        program,
        settings=dataclasses.replace(program.settings, revoke_s=LIMITS.revoke_s, drain_s=WorkerSettings.drain_s),
        faults=dataclasses.replace(program.faults, rebalance=program.faults.rebalance / 3),
        dedupe_s=LATER.total_seconds(),
        steps=[step._replace(call_s=min(step.call_s, 0.3), pause_s=0) for step in program.steps],
    )


def draw_steps(program: Program, rng: random.Random) -> list[Step]:
    attempts_max = program.retry.attempts_max
    keys = "abcdef"[: rng.randint(1, 6)]
    # A copy has the time of its original, so its place among the events of another topic is not defined.
    may_repeat = program.topics == 1 or program.delivery == "effectively-once"
    repeat_share = rng.choice([0, 0.2]) if may_repeat else 0
    steps: list[Step] = []
    for number in range(rng.randint(5, 25)):
        if steps and rng.random() < repeat_share:
            steps.append(rng.choice(steps))
            continue
        error = rng.choice(ERRORS) if rng.random() < 0.3 else ""
        if error == "timeout" and not program.raises:
            error = "temporary"
        failures = rng.randint(1, attempts_max) if error else 0
        if program.fails_whole_batches and error != "broken":  # no dead letters: they would depend on the batches
            error = "temporary"
            failures = min(failures, attempts_max - 1)
        steps.append(
            Step(number, rng.choice(keys), rng.randrange(program.topics), rng.choice(ACTIONS), error, failures)
        )
    return steps


class Output(NamedTuple):
    """What the handler emits for a step."""

    number: int
    total: int
    attempt: int


@dataclass
class Results:
    outputs: list[Output] = field(default_factory=list)
    reminders: list[int] = field(default_factory=list)
    """Numbers of the steps whose timers have fired."""
    dead_letters: list[tuple[int, int]] = field(default_factory=list)
    """Number of the step, and its attempts."""
    rows: dict[str, int] = field(default_factory=dict)
    timers: dict[str, int] = field(default_factory=dict)
    """For each stored timer, the number of the step that set it."""


def get_timer_name(program: Program, step: Step) -> str:
    if step.tenant:
        return f"{step.tenant}/{step.key}"
    return step.key if program.is_ordered else f"{step.key}/{step.number}"


def compute_expected(program: Program) -> Results:
    """The model: handles one step after another, without faults."""
    results = Results()
    steps = dict.fromkeys(program.steps) if program.delivery != "at-least-once" else program.steps
    for step in steps:
        if find_skip_reason(program, step):
            continue
        is_final = program.is_repeatable and not program.raises  # `ctx.fail` then allows no retry
        if step.error in ("permanent", "broken") or step.stray or (step.error and is_final):
            results.dead_letters.append((step.number, 1))
            continue
        if step.failures == program.retry.attempts_max:
            results.dead_letters.append((step.number, step.failures))
            continue
        if step.action == "add" and program.has_tables:
            results.rows[step.key] = 3 * results.rows.get(step.key, 0) + step.number + 1  # the order matters
        elif step.action == "delete":
            results.rows.pop(step.key, None)
        elif step.action == "set timer":
            results.timers[get_timer_name(program, step)] = step.number
        elif step.action == "cancel timer":
            results.timers.pop(get_timer_name(program, step), None)
        elif step.action == "remind":
            results.reminders.append(step.number)
        attempt = 0 if program.fails_whole_batches else step.failures + 1
        total = (
            sum_visible_rows(program, step, results.rows) if step.action == "scan" else results.rows.get(step.key, 0)
        )
        results.outputs.append(Output(step.number, total, attempt))
    return results


def sum_visible_rows(program: Program, step: Step, rows: dict[str, int]) -> int:
    """Adds the rows of the record's key, or all rows of its partition if it has no key."""
    if step.record_key is None:
        partition = find_partition(step.key, program.partitions)
        return sum(value for key, value in rows.items() if find_partition(key, program.partitions) == partition)
    return sum(value for key, value in rows.items() if step.record_key in (key, key.partition("/")[0]))


class Call(NamedTuple):
    """A call of a handler with `per_key=`."""

    step: Step
    start_s: float
    end_s: float
    worker: object
    pauses: bool


class EventTypes(NamedTuple):
    inputs: list[Any]
    handled: Any
    reminder: Any
    others: list[Any]
    """Types that share the topics of the inputs."""


@functools.lru_cache(maxsize=1)
def define_events(name: str) -> EventTypes:
    class First(Event, topic=f"{name}.first", key="key"):
        key: str
        number: int

    class Second(Event, topic=f"{name}.second", key="key"):
        key: str
        number: int

    class Handled(Event, topic=f"{name}.handled"):
        number: int
        total: int
        attempt: int

    class Reminder(Event, topic=f"{name}.reminder"):
        number: int

    class FirstNote(First, topic=f"{name}.first"):
        pass

    class SecondNote(Second, topic=f"{name}.second"):
        pass

    return EventTypes([First, Second], Handled, Reminder, [FirstNote, SecondNote])


def find_worker() -> object:
    """Returns the dispatcher that runs the current call."""
    task = asyncio.current_task()
    return task.get_coro().cr_frame.f_locals["self"]  # type: ignore[union-attr]


class Run:
    """One run of a program on real workers."""

    def __init__(self, program: Program, bus: str, rng: random.Random) -> None:
        self.program = program
        self.calls: list[tuple[float, int, int]] = []
        """Time, step and attempt of each call of the handler."""
        self.limited_calls: list[Call] = []
        self.batches: list[tuple[str, tuple[tuple[str, int, int], ...]]] = []
        """For each call with a repeatable batch: its id, and the positions of its records."""
        self.output_records: list[Record] = []
        self.counts = OutcomeCounts()
        """What the function has reported at the end."""
        self._bus = bus
        self._rng = rng
        self._steps = {step.number: step for step in program.steps}
        name = "model" if bus == EMBEDDED else f"model-{uuid.uuid4().hex[:12]}"
        self._types = define_events(name)
        self._runner: FunctionRunner | None = None
        deliveries: dict[str, Any] = {
            "effectively-once": EffectivelyOnce(dedupe_s=program.dedupe_s),
            "exactly-once": ExactlyOnce(dedupe_s=program.dedupe_s),
        }
        new_key = (lambda event: event.key[0]) if program.has_tenants else "key"
        handle = self._handle if program.per_key is None else self._handle_and_time
        self._function: AnyFunction = function(
            name=name,
            on=self._types.inputs[: program.topics],
            emits=[self._types.handled, self._types.reminder],
            timers=True,
            filter={"headers": {"hidden": [{"exists": False}]}} if program.has_strays else (),
            tables=TableSpec("totals", standby=program.standby) if program.has_tables else (),
            key_by={self._types.inputs[0]: new_key} if program.has_key_by else {},
            ordering=program.ordering,
            delivery=deliveries.get(program.delivery, program.delivery),
            concurrency=program.concurrency,
            retry=program.retry,
            batch=program.batch,
            rate=program.rate,
            per_key=program.per_key,
            timeout_s=TIMEOUT_S if bus == EMBEDDED else 60,
        )(handle if program.batch is None else self._handle_batch)

    async def _handle_and_time(self, event: Any, ctx: Context) -> None:
        start_s = ctx.clock.monotonic()
        worker = find_worker()
        pauses = False
        try:
            await self._handle(event, ctx)
        except TemporaryError as error:
            pauses = True
            raise TemporaryError("not yet", delay_s=PAUSE_S) from error
        finally:
            self.limited_calls.append(Call(self._steps[event.number], start_s, ctx.clock.monotonic(), worker, pauses))

    async def _handle(self, event: Any, ctx: Context) -> None:
        step = self._steps[event.number]
        self.calls.append((ctx.clock.monotonic(), step.number, ctx.attempt))
        if self.program.switches_ordering and self._runner is not None:  # takes effect with the next worker
            ordering: Ordering = "key" if len(self.calls) % 2 else "partition"
            self._runner.function = dataclasses.replace(self._runner.function, ordering=ordering)
        total = await self._update_row(step, ctx) if self.program.has_tables else 0
        if step.call_s and not self.program.has_tables:
            await ctx.clock.sleep(step.call_s)
        reminder = self._types.reminder(number=step.number)
        if step.action == "set timer":
            ctx.schedule(LATER, reminder, name=get_timer_name(self.program, step))
        elif step.action == "cancel timer":
            ctx.unschedule(get_timer_name(self.program, step))
        elif step.action == "remind":
            ctx.schedule(SOON, reminder)
        attempt = 0 if self.program.fails_whole_batches else ctx.attempt
        ctx.emit(self._types.handled(number=step.number, total=total, attempt=attempt))
        if step.error == "permanent":
            raise PermanentError("never")
        if ctx.attempt <= step.failures:
            if step.error == "timeout" and self._bus == EMBEDDED:  # on Kafka it would take real time
                await asyncio.Event().wait()
            raise TemporaryError("not yet")

    async def _update_row(self, step: Step, ctx: Context) -> int:
        table = ctx.table("totals", int)
        total = await table.get(step.key, 0)
        if step.call_s:
            await ctx.clock.sleep(step.call_s)
        if step.action == "scan":
            return sum(value for _, value in await table.scan(step.record_key or ""))
        if step.action == "add":
            table.put(step.key, 3 * total + step.number + 1)
        elif step.action == "delete":
            table.delete(step.key)
        return await table.get(step.key, 0)

    async def _handle_batch(self, events: list[Any], ctx: BatchContext) -> None:
        if self.program.is_repeatable:
            members = tuple((record.topic, record.partition, record.offset) for record in ctx.records)
            self.batches.append((ctx.batch_id, members))
            assert self._runner is not None
            batch = Batch(size=1 + len(self.batches) % 8, window_s=0.05, repeatable=True)  # for the next worker
            self._runner.function = dataclasses.replace(self._runner.function, batch=batch)
        for index, event in enumerate(events):
            try:
                await self._handle(event, ctx[index])
            except (PermanentError, TemporaryError) as error:
                if self.program.raises:
                    raise
                ctx.fail(index, error)

    async def execute(self) -> Results:
        program = self.program
        names = dict.fromkeys([*self._function.topics, self._types.inputs[0].__event__.topic])
        topics = [TopicSpec(name=name, partitions=program.partitions) for name in names]
        topics += [TopicSpec(name=cls.__event__.topic, partitions=1) for cls in self._function.emits]
        async with Harness(
            self._function,
            bus=self._bus,
            topics=topics,
            events=self._types.others[: program.topics] if program.has_strays else (),
            limits=program.settings,
            seed=program.faults.seed,
            faults=program.faults,
            allow_dead_letters=True,
        ) as harness:
            self._runner = harness._runners[0]
            await self._publish(harness)
            within_s = 600 if self._bus == EMBEDDED else 120
            await harness.until_idle(within_s)
            await harness.clock.sleep(SOON.total_seconds())
            await harness.until_idle(within_s)
            return await self._read_results(harness)

    async def _publish(self, harness: Harness) -> None:
        """Publishes the steps in groups: some to a running function, and some while it is stopped."""
        records: dict[Step, NewRecord] = {}
        remaining = [step for step in self.program.steps if not step.pause_s]
        while remaining:
            size = self._rng.randint(1, 15)
            group, remaining = remaining[:size], remaining[size:]
            is_stopped = self._rng.random() < 0.25
            if is_stopped:
                await harness.stop()
            for _, steps in itertools.groupby(group, key=lambda step: step.topic):  # one call has no order of topics
                await harness.publish_records(
                    *(records.setdefault(step, self._encode(step, harness)) for step in steps)
                )
            if is_stopped:
                harness.start()
            await harness.clock.sleep(self._rng.choice([0, 0.002, 0.1]))
        for step in filter(lambda step: step.pause_s, self.program.steps):
            await harness.clock.sleep(step.pause_s)
            await harness.publish_records(self._encode(step, harness))

    def _encode(self, step: Step, harness: Harness) -> NewRecord:
        classes = self._types.others if step.stray == "other type" else self._types.inputs
        event = classes[step.topic](key=step.key.partition("/")[0], number=step.number)
        event_id = str(step.number if step.id_of is None else step.id_of)
        record = publisher.create_record(event, source="/model", clock=harness.clock, event_id=event_id)
        value = b"\xff" if step.error == "broken" else record.value
        key = None if step.record_key is None else step.record_key.encode()
        partition = find_partition(step.key, self.program.partitions)
        headers = [*record.headers]
        if step.stray:
            headers.append(("hidden" if step.stray == "filtered" else "stray", b"%d" % step.number))
        if step.stray == "deletion":
            value = None
        elif step.stray == "wrong key":
            key = step.key.upper().encode()
            partition = find_partition(step.key.upper(), self.program.partitions)
        return binding.rebind(NewRecord(record.topic, value, key, headers, partition, record.timestamp_ms))

    async def _read_results(self, harness: Harness) -> Results:
        results = Results()
        decode = harness.process.registry.decode_as
        self.output_records = await harness.records(self._types.handled.__event__.topic)
        for record in self.output_records:
            event: Any = decode(self._types.handled, record.value, record.headers)
            results.outputs.append(Output(event.number, event.total, event.attempt))
        results.reminders = [event.number for event in await harness.emitted(self._types.reminder)]
        for letter in await harness.dead_letters(self._function):
            headers = dict(letter.headers)
            if number := headers.get("stray"):  # it may have been in a batch that has failed before
                results.dead_letters.append((int(number), 1))
            else:
                results.dead_letters.append((int(headers["ce_id"] or b""), letter.attempts))
        self.counts = read_counts(harness, self._function)
        if self.program.has_tables:
            results.rows = await harness.table(self._function, "totals")
        for name, row in timers.list_by_name((await harness.table_rows(self._function, timers.TABLE)).items()):
            timer = timers.decode(row)
            reminder: Any = decode(self._types.reminder, timer.value, timer.headers)
            results.timers[name.decode().removeprefix(timers.NAMED_PREFIX)] = reminder.number
        return results


def may_repeat_outputs(program: Program, bus: str) -> bool:
    """Whether a fault of the program can store the outputs of one call twice."""
    if program.delivery == "exactly-once":
        return False
    # On Kafka, outputs do not wait for the checkpoint that has their offsets.
    interruptions = (program.faults.rebalance, program.faults.crash_before_commit, program.faults.crash_after_commit)
    is_interrupted = bus != EMBEDDED and any(interruptions)
    return is_interrupted or program.faults.crash_after_outputs > 0 or program.faults.commit_timeout > 0


def group_ordered(program: Program, outputs: Iterable[Output]) -> dict[object, list[Output]]:
    """Returns the lists of outputs whose order the function guarantees."""
    steps = {step.number: step for step in program.steps}
    groups: dict[object, list[Output]] = {}
    for output in outputs:
        step = steps[output.number]
        if program.ordering == "none" or (program.retry.mode == "topic" and step.failures):
            continue
        scope = step.key if program.ordering == "key" else find_partition(step.key, program.partitions)
        groups.setdefault(scope, []).append(output)
    return groups


def expect_equal(what: str, actual: object, expected: object) -> None:
    assert actual == expected, f"{what} differ\nexpected {expected}\nfound    {actual}"


def compare(program: Program, bus: str, actual: Results, expected: Results) -> None:
    expect_equal("rows", actual.rows, expected.rows)
    expect_equal("timers", actual.timers, expected.timers)
    may_repeat = may_repeat_outputs(program, bus)
    normalize: Callable[[Any], Sequence[Any]] = (lambda values: [*dict.fromkeys(values)]) if may_repeat else list
    outputs = normalize(actual.outputs)
    expected_outputs = normalize(expected.outputs)
    expect_equal("outputs", sorted(outputs), sorted(expected_outputs))
    expect_equal("orders", group_ordered(program, outputs), group_ordered(program, expected_outputs))
    has_copies = len(set(program.steps)) < len(program.steps)
    if program.delivery != "at-least-once" and not has_copies:
        expect_equal("dead letters", Counter(actual.dead_letters), Counter(expected.dead_letters))
    if has_copies:
        # The timer of a copy may replace that of its original. A copy of a failed event may be skipped or fail too.
        normalize = lambda values: [*dict.fromkeys(values)]  # noqa: E731
    expect_equal("reminders", Counter(normalize(actual.reminders)), Counter(normalize(expected.reminders)))
    expect_equal("dead letters", Counter(normalize(actual.dead_letters)), Counter(normalize(expected.dead_letters)))


def check_outcomes(program: Program, results: Results) -> None:
    """Each published event has exactly one outcome. Its copies may be left out."""
    handled = {output.number for output in results.outputs}
    failed = {number for number, _ in results.dead_letters}
    for step in program.steps:
        outcomes = [step.number in handled, step.number in failed, bool(find_skip_reason(program, step))]
        expect_equal(f"the numbers of outcomes of {step}", sum(outcomes), 1)


def check_counts(program: Program, results: Results, counts: OutcomeCounts) -> None:
    """The function's counts are those of the log, and add up to the published records."""
    skipped = Counter(filter(None, (find_skip_reason(program, step) for step in program.steps)))
    skipped["duplicate"] = len(program.steps) - len(results.outputs) - len(results.dead_letters) - skipped.total()
    assert 0 <= skipped["duplicate"] <= len(program.steps) - len(set(program.steps))
    notes = Counter(("first.note", "second.note")[step.topic] for step in program.steps if step.stray == "other type")
    expected = OutcomeCounts(
        read=len(program.steps),
        handled=len(results.outputs),
        dead_letters=len(results.dead_letters),
        skipped=dict(+skipped),
        skipped_types=dict(notes),
    )
    expect_equal("counts", counts, expected)


def check_event_ids(program: Program, outputs: Sequence[Output], records: Sequence[Record]) -> None:
    """A repeated output has the id of the first one, and no other output has this id."""
    counts = Counter(step.number for step in program.steps)
    pairs = {
        (output.number, dict(record.headers)["ce_id"])
        for output, record in zip(outputs, records, strict=True)
        if counts[output.number] == 1
    }
    numbers = {number for number, _ in pairs}
    event_ids = {event_id for _, event_id in pairs}
    assert len(pairs) == len(numbers) == len(event_ids), f"expected one event id for each step, found {sorted(pairs)}"


def check_key_limits(limits: PerKey, calls: Sequence[Call], bus: str) -> None:
    """The rate holds over all workers. A worker that has lost a partition may still have calls, and takes its pauses along."""
    tolerance_s = 1e-5 if bus == EMBEDDED else 0.02
    for key in {call.step.limited_key for call in calls} - {None}:
        own = sorted((call for call in calls if call.step.limited_key == key), key=lambda call: call.start_s)
        for (first, earlier), (second, later) in itertools.combinations(enumerate(own), 2):
            gap_s = later.start_s - earlier.start_s + tolerance_s
            is_too_fast = gap_s + key_limits.LATENESS_MAX_S < (second - first) * limits.interval_s
            assert not is_too_fast, f"calls differ from the rate: {second - first} after {earlier} came {later}"
            is_paused = earlier.pauses and tolerance_s < later.start_s - earlier.end_s < PAUSE_S - tolerance_s
            assert not (is_paused and earlier.worker is later.worker), f"calls differ from a pause: {earlier}, {later}"
        for call in own:
            running = [other for other in own if other.start_s <= call.start_s < other.end_s - 1e-5]
            running = [other for other in running if other.worker is call.worker]
            assert len(running) <= limits.concurrency, f"calls differ from the concurrency: {running}"
            keys = [other.step.key for other in running]
            assert len(keys) == len(set(keys)), f"calls differ from the order, as they overlap: {running}"


def check_batches(batches: Sequence[tuple[str, tuple[tuple[str, int, int], ...]]]) -> None:
    """An id always has the same members, and no record is in two batches."""
    members_by_id = dict(batches)
    ids_by_member = {member: batch_id for batch_id, members in batches for member in members}
    for batch_id, members in batches:
        expect_equal(f"the members of the batch {batch_id}", members, members_by_id[batch_id])
        expect_equal(f"the batches of {members}", {ids_by_member[member] for member in members}, {batch_id})


async def check(seed: int, bus: str) -> object:
    rng = random.Random(seed)
    program = draw_program(seed, rng)
    if has_key_limits(seed):
        program = add_key_limits(program, rng)
    if seed % 10 in STRAY_DIGITS and not program.has_tenants:
        program = add_strays(program, rng)
    if seed % 10 == 5:
        program = dataclasses.replace(program, faults=Faults(seed=seed))
    if bus != EMBEDDED:
        program = fit_to_kafka(program)
    run = Run(program, bus, rng)
    try:
        results = await run.execute()
        check_batches(run.batches)
        check_outcomes(program, results)
        if program.per_key is not None:
            check_key_limits(program.per_key, run.limited_calls, bus)
        compare(program, bus, results, compute_expected(program))
        if not any(getattr(program.faults, kind) for kind in faults.KINDS if kind != "slow"):
            check_counts(program, results, run.counts)
        check_event_ids(program, results.outputs, run.output_records)
    except Exception as error:
        error.add_note(repr(program))
        raise
    return run.calls, run.output_records, results
