"""Careless programs: small applications whose author has left out options at random.

Each program runs with one and with six partitions, live and after a backlog. Each run must equal a sequential loop with
separate state for each key over the events that are no dead letters, or stop before a wrong result. A program that has
stopped or has a dead letter gets the cure that the error names, and runs again. The cured program then also gets stray
records, which must not stop it. No event is late, and no program chooses the order of arrival.
"""

import asyncio
import dataclasses
import datetime
import itertools
import operator
import random
import urllib.parse
import uuid
import warnings
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec
from tests.models.runner import EMBEDDED
from tests.models.worker_mutations import SILENT_SKIPS
from tests.support.letters import read_counts

from sixfold import ALL, Context, EffectivelyOnce, Event, ExactlyOnce, TableSpec, Tumbling, errors, function
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.bus.partitioner import MURMUR2, PARTITIONERS
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.publisher import create_record
from sixfold.testing import Harness

KINDS = ("forward", "total", "history", "window", "join", "timeout", "broadcast")
TWO_INPUTS = ("join", "timeout", "broadcast")
CUSTOMERS = (
    ("ada", "adam", "bob", "eve"),
    ("ada", "bob", "ünal", "a b"),
    ("plant/1", "plant/2", "plant/10", "yard/1"),
    ("docs", "docs/1", "docs/1/2", "/docs", "docs%2F1"),
)
OMISSION_SHARE = 0.4
INTERVAL_S = 0.05
"""Between two events. The functions of a live run finish each event in this time."""
WINDOW_MS = 200
TIMEOUT_S = 6
CURES_MAX = 7
STRAYS = ("deletion", "broken", "no key", "conflict", "old")
MUTATIONS = SILENT_SKIPS


class Input(NamedTuple):
    """How the events of one type reach the function."""

    key: str | None = "customer"
    """The option `key=` of the published class."""
    is_foreign: bool = False
    """Whether another program writes the records, without keys and ids."""
    has_upstream: bool = False
    """Whether a function converts them first, to a class with the key `customer`."""
    has_key_by: bool = False
    partitioner: str = MURMUR2
    """That of the client that writes the records."""
    is_plain: bool = False
    """Whether the functions name the topics, and read each record as a dict."""


@dataclasses.dataclass(frozen=True)
class Program:
    kind: str
    inputs: dict[str, Input]
    options: dict[str, Any]
    has_grace: bool
    emits_for_broadcast: bool
    has_plain_results: bool = False
    has_subclasses: bool = False
    """Whether each class only inherits its format and its key."""
    forgets_await: bool = False
    has_broadcast_function: bool = False
    quotes_keys: bool = False


class Step(NamedTuple):
    """An outside event."""

    type: str
    number: int
    customer: str
    value: int
    copies: int = 1
    stray: str = ""
    """One of `STRAYS`."""
    id_of: int | None = None
    """The number of the step whose event id it repeats."""


Results = Counter[tuple[str, int, int]]
"""Emitted events: customer, number and value."""


class Run(NamedTuple):
    results: Results
    rejection: str = ""
    """The error that has stopped a function."""
    letters: Mapping[int, str] = {}
    """The errors of the dead letters, by the number of their step."""
    side_letters: Mapping[int, str] = {}
    """The same for the function that converts broadcast events. The main function gets them in any case."""


def draw(rng: random.Random) -> tuple[Program, list[Step]]:
    kind = rng.choice(KINDS)
    inputs = {name: _draw_input(rng) for name in (("Order", "Change") if kind in TWO_INPUTS else ("Order",))}
    options = {
        "ordering": rng.choice([None, None, "time"]),
        "delivery": rng.choice([None, "effectively-once", "exactly-once"]),
        "dedupe_s": rng.choice([None, None, None, 3600]),
    }
    options = {name: value for name, value in options.items() if value is not None}
    program = Program(kind, inputs, options, rng.random() > OMISSION_SHARE, rng.random() < OMISSION_SHARE)
    customers = rng.choice(CUSTOMERS)
    if kind == "history" and inputs["Order"].key is None:
        customers = CUSTOMERS[0]  # without any key, nothing says that two rows have different owners
    skips_duplicates = kind not in ("forward", "timeout") or bool(options.keys() - {"ordering"})
    steps = []
    for number in range(rng.randint(8, 16)):
        name = rng.choice(list(inputs))
        is_repeated = skips_duplicates and not inputs[name].is_foreign and rng.random() < 0.2
        steps.append(Step(name, number, rng.choice(customers), rng.randint(1, 99), 2 if is_repeated else 1))
    inputs |= {name: item._replace(partitioner=rng.choice(list(PARTITIONERS))) for name, item in inputs.items()}
    if not (kind == "history" and inputs["Order"].is_foreign and customers != CUSTOMERS[0]):  # no key, as above
        inputs |= {name: item._replace(is_plain=rng.random() < OMISSION_SHARE) for name, item in inputs.items()}
    omissions: dict[str, Any] = {
        name: rng.random() < OMISSION_SHARE for name in ("has_plain_results", "has_subclasses", "forgets_await")
    }
    return dataclasses.replace(program, **omissions), steps


def add_strays(program: Program, steps: list[Step], rng: random.Random) -> list[Step]:
    """Returns `steps` with some orders that other producers get wrong."""
    item = program.inputs["Order"]
    orders = [step for step in steps if step.type == "Order"]
    steps = list(steps)
    for kind in rng.sample(STRAYS, 3):
        stray = Step("Order", len(steps), f"stray {kind}", rng.randint(100, 199), stray=kind)
        if kind == "conflict":
            if orders and item.key == "customer" and not (item.is_foreign or item.has_upstream):
                original = rng.choice(orders)
                steps.append(stray._replace(customer=original.customer, id_of=original.number))
        elif kind != "old" or program.kind in ("forward", "total"):  # elsewhere, its time changes the result
            steps.insert(rng.randint(0, len(steps)), stray)
    return steps


def _draw_input(rng: random.Random) -> Input:
    has_upstream = rng.random() < 0.3
    if rng.random() > OMISSION_SHARE:
        return Input(has_upstream=has_upstream)
    item = rng.choice([Input(key=None), Input(key="number"), Input(is_foreign=True), Input(None, is_foreign=True)])
    return item._replace(has_upstream=has_upstream, has_key_by=rng.random() < 0.3)


def compute_results(program: Program, steps: list[Step]) -> Results:
    """The sequential model."""
    results = Results()
    orders: defaultdict[str, list[int]] = defaultdict(list)
    changes: dict[str, int] = {}
    windows: Counter[tuple[str, int]] = Counter()
    timers: dict[str, Step] = {}
    for step in steps:
        if step.stray == "deletion":
            continue
        if step.type == "Change":
            changes[step.customer] = changes["any"] = step.value
            timers.pop(step.customer, None)
            if program.kind == "broadcast" and program.emits_for_broadcast:
                results[step.customer, step.number, step.value] += 1
            continue
        orders[step.customer].append(step.value)
        windows[step.customer, _to_elapsed_ms(step.number) // WINDOW_MS] += step.value
        timers[step.customer] = step
        values = {
            "forward": step.value,
            "total": sum(orders[step.customer]),
            "history": sum(orders[step.customer]),
            "join": changes.get(step.customer, 0),
            "broadcast": changes.get("any", 0),
        }
        if program.kind in values:
            results[step.customer, step.number, values[program.kind]] += 1
    if program.kind == "window":
        results.update((*window, total) for window, total in windows.items())
    if program.kind == "timeout":
        results.update((step.customer, step.number, step.value) for step in timers.values())
    return results


def _to_elapsed_ms(number: int) -> int:
    return round(number * INTERVAL_S * 1000)


class Application:
    """The classes and functions of a program. Creating it raises the errors of their declarations."""

    def __init__(self, program: Program, prefix: str, partitions: int) -> None:
        self._program = program
        self._prefix = prefix
        self._partitions = partitions
        self.start_ms = 0
        """The time of the first event, which begins a window."""
        self.topics: list[TopicSpec] = []
        self.result = self._declare_class("Result", "customer")
        self._emits = self.result.__event__.topic if program.has_plain_results else self.result
        self.functions: list[AnyFunction] = []
        self.published = {}
        self._consumed = {}
        """For each input, its class or the name of its topic."""
        for name, item in program.inputs.items():
            source = self.published[name] = self._declare_class(f"Raw{name}" if item.has_upstream else name, item.key)
            target = self._declare_class(name, "customer") if item.has_upstream else source
            self._consumed[name] = target.__event__.topic if item.is_plain else target
            if item.has_upstream:
                self._declare_converter(source.__event__.topic if item.is_plain else source, self._consumed[name])
        if program.has_broadcast_function:
            self._declare_converter(self._consumed["Change"], self._emits, delivery="effectively-once")
        self._declare_main()

    def _declare_class(self, name: str, key: str | None) -> Any:
        namespace = {"__annotations__": {"customer": str, "number": int, "value": int}, "__module__": __name__}
        options = {"type": f"{self._prefix}.{name.lower()}", "partitions": self._partitions}
        metaclass: Any = type(Event)
        if self._program.has_subclasses:
            base = metaclass(f"{name}Base", (Event,), namespace, format="json", key=key)
            cls = metaclass(name, (base,), {"__module__": __name__}, **options)
        else:
            cls = metaclass(name, (Event,), namespace, format="json", key=key, **options)
        self.topics.append(TopicSpec(name=cls.__event__.topic, partitions=self._partitions))
        return cls

    def _declare_converter(self, source: Any, target: Any, **options: Any) -> None:
        async def convert(event: Any) -> Any:
            return _create(target, **_to_dict(event))

        if options and self._program.inputs["Change"].has_key_by:
            options["key_by"] = {source: "customer"}
        name = target if isinstance(target, str) else target.__event__.topic
        self.functions.append(function(name=f"{name}.writer", on=source, emits=target, **options)(convert))

    def _declare_main(self) -> None:
        program = self._program
        options = dict(program.options)
        if dedupe_s := options.pop("dedupe_s", None):
            delivery = ExactlyOnce if options.get("delivery") == "exactly-once" else EffectivelyOnce
            options["delivery"] = delivery(dedupe_s=dedupe_s)
        new_keys: dict[Any, Any] = {
            self._consumed[name]: "customer" for name, item in program.inputs.items() if item.has_key_by
        }
        if program.kind == "broadcast":
            new_keys[self._consumed["Change"]] = ALL
            options["tables"] = TableSpec("rows", shared=True)
        elif program.kind == "window":
            grace: dict[str, Any] = {"grace_s": 2, "idle_s": 2} if program.has_grace else {}
            self._spec = options["windows"] = Tumbling(
                name="sums", size_s=WINDOW_MS / 1000, initial=0, add=operator.add, result=self._to_result, **grace
            )
        elif program.kind == "timeout":
            options["timers"] = True
        elif program.kind != "forward":
            options["tables"] = "rows"
        on = list(self._consumed.values())
        declare = function(name=f"{self._prefix}.main", on=on, emits=self._emits, key_by=new_keys, **options)
        self.functions.append(declare(self._handle))

    def _to_result(self, window: Any) -> Any:
        number = (window.start_ms - self.start_ms) // WINDOW_MS
        return _create(self._emits, customer=window.key, number=number, value=window.value)

    async def _handle(self, received: Any, ctx: Context) -> None:
        program = self._program
        name = ctx.record.topic.rpartition(".")[2].title() if isinstance(received, dict) else type(received).__name__
        event = Step(name, **_to_dict(received))
        key = urllib.parse.quote(event.customer, safe="") if program.quotes_keys else event.customer
        value = None
        match program.kind, event.type:
            case "total", _ if program.forgets_await:
                value = ctx.table("rows").get(key, 0) + event.value  # type: ignore[operator]
            case "history", _ if program.forgets_await:
                value = 0 if ctx.table("rows").scan(f"{key}/") else event.value
            case "window", _ if program.forgets_await:
                ctx.window(self._spec).add(key, self.start_ms, event.value)  # type: ignore[unused-coroutine]
            case "forward" | "timeout", _ if program.forgets_await:
                self._emit_later(ctx, event)  # type: ignore[unused-coroutine]
            case _, "Order" if program.forgets_await:
                row = ctx.table("rows").get(key)
                value = 0 if row is None else event.value
            case "forward", _:
                value = event.value
            case "total", _:
                value = await ctx.table("rows").get(key, 0) + event.value
                ctx.table("rows").put(key, value)
            case "history", _:
                ctx.table("rows").put(f"{key}/{event.number}", event.value)
                value = sum(value for _, value in await ctx.table("rows").scan(f"{key}/"))
            case "window", _:
                await ctx.window(self._spec).add(key, self.start_ms + _to_elapsed_ms(event.number), event.value)
            case "timeout", "Order":
                result = _create(self._emits, **_to_dict(received))
                ctx.schedule(datetime.timedelta(seconds=TIMEOUT_S), result, name=key)
            case "timeout", "Change":
                ctx.unschedule(key)
            case "join", "Change":
                ctx.table("rows").put(key, event.value)
            case "broadcast", "Change":
                ctx.table("rows").put("any", event.value)
                value = event.value if program.emits_for_broadcast and not program.has_broadcast_function else None
            case _:
                value = await ctx.table("rows").get(key if program.kind == "join" else "any", 0)
        if value is not None:
            ctx.emit(_create(self._emits, customer=event.customer, number=event.number, value=value))

    async def _emit_later(self, ctx: Context, event: Step) -> None:
        ctx.emit(_create(self._emits, customer=event.customer, number=event.number, value=event.value))


def _create(target: Any, **fields: Any) -> Any:
    """Returns an output for `target`, which is a class or the name of a topic."""
    return fields if isinstance(target, str) else target(**fields)


def _to_dict(event: Any) -> dict[str, Any]:
    return event if isinstance(event, dict) else msgspec.structs.asdict(event)


def apply_cure(program: Program, prefix: str, rejection: str) -> Program:
    """Changes `program` as the error message `rejection` advises first."""
    cures: dict[str, dict[str, Any]] = {
        "write `await ": {"forgets_await": False},
        "grace_s=": {"has_grace": True},
        'Set ordering="time"': {"options": program.options | {"ordering": "time"}},
        'delivery="effectively-once"': {"options": program.options | {"delivery": "effectively-once"}},
        'urllib.parse.quote(key, safe="")': {"quotes_keys": True},
        "in another function without key_by=": {"has_broadcast_function": True},
    }
    for name, item in program.inputs.items():
        advice = f'key_by={{"{prefix}.{name.lower()}": ' if item.is_plain else f"key_by={{{name}: "
        cures[advice] = {"inputs": program.inputs | {name: item._replace(has_key_by=True)}}
    for advice, changes in cures.items():
        if advice in rejection:
            return dataclasses.replace(program, **changes)
    raise AssertionError(f"the error names no cure: {rejection}")


async def run(program: Program, steps: list[Step], bus: str, prefix: str, partitions: int, *, is_live: bool) -> Run:
    try:
        application = Application(program, prefix, partitions)
        harness = Harness(*application.functions, bus=bus, topics=application.topics, allow_dead_letters=True)
    except errors.SixfoldError as error:
        return Run(Results(), str(error))
    rejection = ""
    async with harness:
        if not is_live:
            await harness.stop()
        application.start_ms = (clocks.now_ms(harness.clock) // WINDOW_MS - 1) * WINDOW_MS
        for step in steps:
            await _publish(harness, application, step, program.inputs[step.type], partitions)
            await asyncio.sleep(INTERVAL_S)
        if not is_live:
            harness.start()
        try:
            await harness.until_idle()
            if program.kind in ("window", "timeout"):
                await asyncio.sleep(TIMEOUT_S + 2)
                await harness.until_idle()
        except errors.SixfoldError as error:
            rejection = str(error)
        records = await harness.records(application.result.__event__.topic)
        side_functions = application.functions[-2:-1] if program.has_broadcast_function else []
        functions = [declared for declared in application.functions if declared not in side_functions]
        letters = await _read_letters(harness, functions, checks_counts=not rejection)
        side_letters = await _read_letters(harness, side_functions, checks_counts=not rejection)
    results = Results()
    for record in records:
        event = msgspec.json.decode(record.value or b"")
        assert program.has_plain_results or record.key == event["customer"].encode()
        results[event["customer"], event["number"], event["value"]] += 1
    return Run(results, rejection, letters, side_letters)


async def _read_letters(harness: Harness, functions: list[AnyFunction], *, checks_counts: bool) -> dict[int, str]:
    """Also compares the counts of each function with its topics."""
    errors_by_number = {}
    for declared in key_by.expand(functions):
        letters = [letter for letter in await harness.dead_letters(declared) if letter.function == declared.name]
        for letter in letters:
            number = dict(letter.headers).get("step") or msgspec.json.decode(letter.value or b"")["number"]
            errors_by_number[int(number)] = letter.error_message
        if checks_counts:
            counts = read_counts(harness, declared)
            record_count = sum([len(await harness.records(topic)) for topic in declared.topics])
            assert (counts.read, counts.dead_letters) == (record_count, len(letters)), (
                f"{declared.name} of {record_count}: {counts}"
            )
            assert counts.read == counts.handled + counts.dead_letters + sum(counts.skipped.values())
    return errors_by_number


async def _publish(harness: Harness, application: Application, step: Step, item: Input, partitions: int) -> None:
    event = application.published[step.type](customer=step.customer, number=step.number, value=step.value)
    for _ in range(step.copies):
        record = NewRecord(event.__event__.topic, msgspec.json.encode(event))
        if not item.is_foreign:
            event_id = f"event-{step.number if step.id_of is None else step.id_of}"
            record = create_record(event, source="/test", clock=harness.clock, event_id=event_id)
            number = PARTITIONERS[item.partitioner](record.key, partitions) if record.key else record.partition
            record = msgspec.structs.replace(record, partition=number)
        await harness.publish_records(_to_stray(record, step, clocks.now_ms(harness.clock)))


def _to_stray(record: NewRecord, step: Step, now_ms: int) -> NewRecord:
    if step.stray in ("", "conflict"):
        return record
    changes: dict[str, dict[str, Any]] = {
        "deletion": {"value": None},
        "broken": {"value": b'{"customer": '},
        "no key": {"key": None, "partition": None},
        "old": {"timestamp_ms": now_ms - 2 * 86_400_000},
    }
    return msgspec.structs.replace(record, headers=[("step", b"%d" % step.number)], **changes[step.stray])


def check_results(program: Program, steps: list[Step], result: Run, context: str) -> None:
    """Each event has its results or is a dead letter, unless a function has stopped before it."""
    expected = compute_results(program, [step for step in steps if step.number not in result.letters])
    expected -= Counter(
        (step.customer, step.number, step.value) for step in steps if step.number in result.side_letters
    )
    assert not result.results - expected, f"wrong results {list(result.results - expected)}: {context}"
    missing = expected - result.results
    assert result.rejection or not missing, f"missing results {list(missing)}: {context}"


def check_strays(program: Program, steps: list[Step], result: Run, context: str) -> None:
    """No stray record stops a function or makes another one fail. Only a function without tables leaves out a deletion."""
    assert not result.rejection, f"a stray record has stopped a function: {context}"
    has_tables = program.kind in ("total", "history", "join", "broadcast") and not program.inputs["Order"].has_upstream
    may_fail = {step.number for step in steps if step.stray in ("no key", "conflict")}
    must_fail = {step.number for step in steps if step.stray == "broken" or (step.stray == "deletion" and has_tables)}
    letters = {**result.letters, **result.side_letters}
    assert letters.keys() - may_fail == must_fail, f"wrong dead letters {letters}: {context}"


async def check(seed: int, bus: str) -> list[str]:
    """Returns the rejections. The list is empty if the program is right without a change in all four runs."""
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")
    rng = random.Random(seed)
    drawn, steps = draw(rng)
    steps_with_strays = add_strays(drawn, steps, rng)
    name = f"careless-{seed}" if bus == EMBEDDED else f"careless-{uuid.uuid4().hex[:12]}"
    rejections = []
    for partitions, is_live in itertools.product((1, 6), (True, False)):
        program = drawn
        for attempt in range(CURES_MAX):
            prefix = f"{name}-{partitions}-{is_live:d}-{attempt}"
            result = await run(program, steps, bus, prefix, partitions, is_live=is_live)
            rejection = result.rejection or next(iter({**result.letters, **result.side_letters}.values()), "")
            context = f"{partitions=}, {is_live=}, {program}, {rejection=}"
            check_results(program, steps, result, context)
            if not rejection:
                break
            rejections.append(rejection)
            program = apply_cure(program, prefix, rejection)
        assert not rejection, f"the cures do not help: {context}"
        result = await run(program, steps_with_strays, bus, f"{prefix}-strays", partitions, is_live=is_live)
        if bus != EMBEDDED and ", but other keys fit " in result.rejection:
            # In real time, a copy of `key_by=` may choose the partitioner before another producer's record is read.
            program = apply_cure(program, f"{prefix}-strays", result.rejection)
            result = await run(program, steps_with_strays, bus, f"{prefix}-cured", partitions, is_live=is_live)
        context = f"{partitions=}, {is_live=}, {program}, {steps_with_strays}, {result.rejection=}"
        check_strays(program, steps_with_strays, result, context)
        check_results(program, steps_with_strays, result, context)
    return rejections


def summarize(histories: list[list[str]]) -> str:
    return f"{histories.count([]):,} programs ran unchanged in all four runs"
