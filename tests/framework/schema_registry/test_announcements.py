"""Schemas that are announced on the bus or frozen in files."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.support import records
from tests.support.naming import Names
from tests.support.waiting import deliver, eventually

from sixfold import App, Batch, BatchContext, Context, Event, Publisher, Retry, function, topics
from sixfold.bus import open_bus
from sixfold.bus.base import Bus, NewRecord
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.operations.replay import invoke
from sixfold.process import Process
from sixfold.schema_registry import announcements, resolver
from sixfold.testing import Harness
from sixfold.worker import lifecycle
from sixfold_events.formats import avro, canonical
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import RequestFailed, SchemaAnnounced

CLOCK = clocks.SystemClock()


class Car(Event, type="announced.car", key="plate"):
    plate: str


def new_version() -> type[Event]:

    class Car(Event, type="announced.car", key="plate"):
        plate: str
        doors: int | None = None

    return Car


NewCar: Any = new_version()


class Washed(Event, type="announced.washed", key="plate"):
    plate: str


class Price(Event, type="announced.price", key="plate"):
    plate: str


def record(event: Event, partition: int | None = None) -> NewRecord:
    """An event of a publisher that announces no schema."""
    attributes = cloudevents.Attributes(id="1", type=event.__event__.type, source="/test")
    encoded = cloudevents.encode(event, attributes)
    return NewRecord(encoded.topic, encoded.value, encoded.key, encoded.headers, partition)


ONE_BY_ONE: list[dict[str, Any]] = [{"ordering": "partition"}, {"ordering": "key"}, {"ordering": "none"}]
BATCHES = [{**options, "batch": Batch(size=10, window_s=0)} for options in ONE_BY_ONE]


@pytest.mark.parametrize("options", [*ONE_BY_ONE, *BATCHES], ids=str)
async def test_a_record_with_an_unknown_schema_waits_and_delays_no_other(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "RETRY_DELAY_S", 0.05)
    handled: list[tuple[str, int]] = []

    async def take(cars: Any, ctx: Context | BatchContext) -> None:
        for car in cars if isinstance(cars, list) else [cars]:
            handled.append((car.plate, ctx.attempt))

    wash: AnyFunction = function(on=Car, name="wash", retry=Retry(attempts_max=1), **options)(take)
    with capture_logs() as logs:
        async with Harness(wash, clock=CLOCK) as harness:
            other = 1 if options["ordering"] == "partition" else 0
            await harness.publish_records(record(NewCar(plate="new"), 0), *[record(Car(plate="old"), other)] * 5)
            await eventually(lambda: handled == [("old", 1)] * 5, "the records that can be read are handled")
            await announcements.announce(harness.bus, [NewCar], CLOCK)
            await harness.until_idle()
            assert handled[5:] == [("new", 1)]
            assert await harness.dead_letters(wash) == []
            assert harness.worker(wash).counters.failures == 0
    [log_entry] = [entry for entry in logs if entry["action"] == "read.waiting"]
    assert (log_entry["log_level"], log_entry["topic"], log_entry["partition"], log_entry["offset"]) == (
        "warning",
        "announced.car",
        0,
        0,
    )
    assert f"announced.car: unknown schema id {avro.codec(NewCar).id}" in log_entry["reason"]
    assert "SIXFOLD_REGISTRY_URL" in log_entry["reason"]


@pytest.mark.parametrize("options", [{}, {"batch": Batch(size=10, window_s=0)}], ids=str)
async def test_records_are_dead_lettered_if_their_schema_is_not_announced_within_an_hour(
    options: dict[str, Any],
) -> None:
    @function(on=Car, name="wash", **options)
    async def wash(cars: Any, ctx: Any) -> None:
        raise AssertionError("there is nothing to handle")

    async with Harness(wash) as harness:
        started_s = harness.clock.monotonic()
        await deliver(harness, NewRecord("announced.car", b"{}", headers=[("ce_type", b"announced.car")]))
        assert len(await harness.dead_letters(wash)) == 1
        assert harness.clock.monotonic() - started_s < 1
        await deliver(harness, *[record(NewCar(plate="a"))] * 20)
        assert harness.clock.monotonic() - started_s == pytest.approx(3600, rel=0.1)
        letters = await harness.dead_letters(wash)
        assert len(letters) == 21
        assert "configure its schema registry (SIXFOLD_REGISTRY_URL)" in letters[-1].error_message


async def test_an_announced_schema_can_have_renamed_fields() -> None:
    class Towed(Event, rename="camel"):
        number_plate: str

    async with Harness(events=[Towed]) as harness:
        await announcements.announce(harness.bus, [Towed], harness.clock)
        schemas = announcements.AnnouncedSchemas(harness.bus, harness.clock)
        assert await schemas.find(avro.codec(Towed).id) == avro.build_schema(Towed)
        await schemas.close()


async def read_announced_types(bus: Bus) -> set[str]:
    values = await records.read_values(bus, topics.SCHEMAS.name)
    events = (avro.codec(SchemaAnnounced).decode(value or b"") for value in values)
    return {event.event_type for event in events if isinstance(event, SchemaAnnounced)}


@function(on=Car, emits=Washed, replies=Price, name="wash")
async def emitting(car: Car, ctx: Context) -> Price:
    ctx.emit(Washed(plate=car.plate))
    return Price(plate=car.plate)


async def by_publisher(process: Process) -> None:
    await Publisher(process.require_bus(), source="/test").publish(Car(plate="a"))


async def by_client(process: Process) -> None:
    async with App("cars", functions=(emitting,)).client(data_dir=process.data_dir) as client:
        await client.publish(Car(plate="a"))


async def by_invocation(process: Process) -> None:
    await invoke.invoke(emitting, Car(plate="a"), process=process, emit=True)


async def by_function(process: Process) -> None:
    ready = asyncio.Event()
    running = asyncio.create_task(
        lifecycle.run_functions(process, [emitting], stopping=process.stopping, ready=ready.set)
    )
    await ready.wait()
    process.stopping.set()
    await running


@pytest.mark.parametrize(
    ("publish", "types"),
    [
        (by_publisher, {"announced.car"}),
        (by_client, {"announced.car"}),
        (by_invocation, {"announced.washed"}),
        (by_function, {"announced.washed", "announced.price"}),
    ],
)
async def test_every_publisher_announces_its_schemas(
    publish: Callable[[Process], Awaitable[None]], types: set[str], tmp_path: Path
) -> None:
    async with open_bus("embedded:", data_dir=tmp_path) as bus:
        await lifecycle.create_topics(bus, [emitting])
        registry = TypeRegistry([Car, Washed, Price, RequestFailed])
        process = Process(name="test", data_dir=tmp_path, registry=registry, bus=bus)
        await publish(process)
        await process.resources.close()
        assert await read_announced_types(bus) == types


async def test_a_reader_finds_newly_announced_schemas(bus: Bus, names: Names) -> None:
    versions: list[Any] = [
        type("Car", (Event,), {"__annotations__": {name: str}, "__module__": __name__}, type=names("car"))
        for name in (f"field_{uuid.uuid4().hex}" for _ in range(2))  # a broker keeps the schemas of earlier runs
    ]
    schemas = announcements.AnnouncedSchemas(bus, CLOCK)
    for cls in versions:
        schema = avro.build_schema(cls)
        assert await schemas.find(avro.fingerprint(schema)) is None
        await announcements.announce(bus, [cls], CLOCK)
        assert await schemas.find(avro.fingerprint(schema)) == schema
        assert await schemas.find(canonical.compute_guid(canonical.to_text(schema))) == schema
    await schemas.close()


FROZEN = """
from sixfold_events import Event; from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry

class Car(Event, type="car", key="plate"):
    plate: str

written = avro.codec(Car).encode(Car(plate="a"))
from {module} import Car
print(TypeRegistry([Car]).decode_as(Car, written))
"""


@pytest.mark.parametrize(
    ("file", "directory"),
    [("cars", "schemas"), ("shop/cars", "shop/schemas"), ("shop/cars", "schemas"), ("shop/__init__", "shop/schemas")],
)
def test_frozen_schemas_next_to_the_code_are_found(file: str, directory: str, tmp_path: Path) -> None:
    path = tmp_path / f"{file}.py"
    module = file.removesuffix("/__init__").replace("/", ".")
    path.parent.mkdir(exist_ok=True)
    path.write_text(
        "from sixfold_events import Event\n\n"
        'class Car(Event, type="car", key="plate"):\n    plate: str\n    doors: int | None = None\n'
    )
    frozen = tmp_path / directory / "car" / "v1.avsc"
    frozen.parent.mkdir(parents=True)
    fields = [{"name": "plate", "type": "string"}]
    frozen.write_text(json.dumps({"type": "record", "name": "Car", "namespace": "events", "fields": fields}))
    completed = subprocess.run(
        [sys.executable, "-c", FROZEN.format(module=module)], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert completed.stdout == "Car(plate='a', doors=None)\n", completed.stderr


def build_stray_records(topic: str, time_ms: int) -> list[NewRecord]:
    """Binary values that look as if each had another schema id."""
    return [NewRecord(topic, bytes([0, 0, 0, 0, number]) + b"abc", b"a", (), 0, time_ms) for number in (7, 8, 9)]


@pytest.mark.parametrize("options", [{}, {"batch": Batch(size=1, window_s=0)}], ids=str)
@pytest.mark.parametrize(("age_s", "wait_s"), [(0, 3600), (3000, 600), (7200, 0)])
async def test_the_waits_for_unknown_schemas_end_together_an_hour_after_the_records_arrived(
    options: dict[str, Any], age_s: int, wait_s: int
) -> None:
    """So a worker that starts later waits only for the rest of the hour."""

    @function(on=Car, name="wash", **options)
    async def wash(cars: Any) -> None: ...

    async with Harness(wash) as harness:
        started_s = harness.clock.monotonic()
        await deliver(harness, *build_stray_records("announced.car", clocks.now_ms(harness.clock) - age_s * 1000))
        assert harness.clock.monotonic() - started_s == pytest.approx(wait_s, abs=5)
        assert len(await harness.dead_letters(wash)) == 3


async def test_without_a_registry_a_handler_of_json_reads_announced_avro_and_waits_for_nothing_else() -> None:
    handled: list[Any] = []

    @function(on="announced.car", name="wash")
    async def wash(car: dict[str, Any]) -> None:
        handled.append(car)

    async with Harness(wash) as harness:
        started_s = harness.clock.monotonic()
        await announcements.announce(harness.bus, [NewCar], harness.clock)
        strays = build_stray_records("announced.car", clocks.now_ms(harness.clock))
        await deliver(harness, *strays, record(NewCar(plate="a"), 0))
        assert harness.clock.monotonic() - started_s < 1
        assert (handled, len(await harness.dead_letters(wash))) == ([{"plate": "a", "doors": None}], 3)
