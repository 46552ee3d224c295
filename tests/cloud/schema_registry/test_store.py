"""The registry in the log: what a gateway wrote another one knows, two that write at once lose nothing."""

from __future__ import annotations

import asyncio
import dataclasses
import uuid
from typing import Any

import hypothesis
import pytest
from hypothesis import strategies
from tests.cloud.schema_registry import local_server
from tests.cloud.schema_registry.local_server import build_body
from tests.support import buses
from tests.support.examples import examples

from sixfold.testing import Harness
from sixfold_events import Event
from sixfold_events.types.schema_registry import SchemaRegistered, SubjectChanged
from sixfold_functions.schema_registry import subjects, topics
from sixfold_functions.schema_registry.errors import RejectedError
from sixfold_functions.schema_registry.routes import Store
from sixfold_functions.schema_registry.subjects import Decision, RegistryState


def schema(name: str, *fields: str) -> dict[str, Any]:
    schema_fields = [{"name": field_name, "type": "string", "default": ""} for field_name in fields]
    return {"type": "record", "name": name, "fields": schema_fields}


async def test_a_gateway_that_starts_again_knows_everything(bus_location: buses.BusLocation) -> None:
    subject = f"again-{uuid.uuid4().hex}"
    name = f"R{uuid.uuid4().hex}"
    async with local_server.serve_registry(bus_location) as first:
        ids = [(await first.register(subject, schema(name, *"abc"[:count])))["id"] for count in (1, 2, 3)]
        await first.request("DELETE", f"/subjects/{subject}/versions/2")
        await first.request("PUT", f"/config/{subject}", {"compatibility": "FORWARD"})
    async with local_server.serve_registry(bus_location) as second:
        assert await second.request("GET", f"/subjects/{subject}/versions") == [1, 3]
        assert await second.request("GET", f"/config/{subject}") == {"compatibilityLevel": "FORWARD"}
        for identifier in ids:
            assert (await second.request("GET", f"/schemas/ids/{identifier}"))["id"] == identifier
        assert (await second.register(subject, schema(name, *"abc")))["version"] == 3


async def test_two_gateways_at_once_give_each_schema_a_version_of_its_own(bus_location: buses.BusLocation) -> None:
    subject = f"race-{uuid.uuid4().hex}"
    name = f"R{uuid.uuid4().hex}"
    async with local_server.serve_registry(bus_location) as one, local_server.serve_registry(bus_location) as two:
        await one.request("PUT", f"/config/{subject}", {"compatibility": "NONE"})
        responses = await asyncio.gather(
            *((one, two)[number % 2].register(subject, schema(name, f"field_{number}")) for number in range(12))
        )
        assert sorted(registered["version"] for registered in responses) == list(range(1, 13))
        for served in (one, two):
            for registered in responses:
                version = await served.request("GET", f"/subjects/{subject}/versions/{registered['version']}")
                assert version["id"] == registered["id"]


@pytest.mark.parametrize(("order", "subject"), [("purge first", "b"), ("purge last", "b"), ("purge last", "a")])
async def test_a_schema_that_is_purged_and_registered_at_once_keeps_its_text(order: str, subject: str) -> None:
    sent = subjects.parse_schema(subjects.RegistryState(), build_body(schema("R")))
    async with Harness(events=[SchemaRegistered, SubjectChanged], topics=topics.TOPICS) as harness:
        store = Store(harness.process)
        await store.write(lambda state, now_ms: subjects.register(state, "a", sent, now_ms))
        await store.write(lambda state, now_ms: subjects.delete_subject(state, "a", now_ms, permanent=False))
        state = await store.read()
        purge = subjects.delete_subject(state, "a", 0, permanent=True)
        register = subjects.register(state, subject, sent, 0)
        for decision in (purge, register) if order == "purge first" else (register, purge):
            decisions = iter([decision, Decision((), None)])  # a rejected request gives up
            await store.write(lambda *_, remaining=decisions: next(remaining))
        await store.close()
        assert state.uses(sent.wire_id)
        assert state.schemas[sent.wire_id].schema == sent.text
        assert (await harness.emitted(SchemaRegistered))[-1].schema == sent.text, "compaction keeps the last record"


SUBJECTS = ("a", "b")
TEXTS = [schema("R", *names) for names in ("", "x", "xy", "xyz")]


@dataclasses.dataclass
class Log:
    """Records by offset; a cleaner leaves gaps."""

    records: list[Event | None] = dataclasses.field(default_factory=list)

    def compact(self) -> None:
        newest = {get_entry(event): index for index, event in enumerate(self.records) if event is not None}
        retained = set(newest.values())
        self.records = [event if index in retained else None for index, event in enumerate(self.records)]


@dataclasses.dataclass
class Gateway:
    """A gateway as far as the core goes: its fold, and what it is about to write."""

    log: Log
    state: RegistryState = dataclasses.field(default_factory=RegistryState)
    offset: int = 0
    subject: str = ""
    sent: subjects.RegisterRequest | None = None
    pending_events: tuple[Event, ...] = ()

    def catch_up(self) -> None:
        for event in self.log.records[self.offset :]:
            if event is not None:
                self.state.apply(event)
        self.offset = len(self.log.records)

    def read(self) -> None:
        self.catch_up()
        self.log.records.extend(self.state.shadowed.values())
        self.catch_up()

    def decide(self) -> None:
        """Register on what was read so far, which others may have changed meanwhile."""
        assert self.sent is not None
        self.state.rejected.clear()
        try:
            self.pending_events = subjects.register(self.state, self.subject, self.sent, len(self.log.records)).events
        except RejectedError:
            self.pending_events = ()

    def append(self) -> tuple[Event, ...]:
        """The first half of a write."""
        events, self.pending_events = self.pending_events, ()
        self.log.records.extend([*self.state.shadowed.values(), *events])
        return events

    def write(self) -> SubjectChanged | None:
        while self.pending_events:
            events = self.append()
            self.catch_up()
            if not any(event in self.state.rejected for event in events):
                return next(event for event in events if isinstance(event, SubjectChanged))
            self.decide()
        return None


def get_entry(event: Event) -> str:
    assert isinstance(event, SchemaRegistered | SubjectChanged)
    return event.entry


STEP = strategies.tuples(
    strategies.sampled_from(["decide", "decide", "write", "write", "die", "compact"]),
    strategies.integers(0, 1),
    strategies.sampled_from(SUBJECTS),
    strategies.sampled_from(TEXTS),
)


@hypothesis.given(steps=strategies.lists(STEP, max_size=40))
@examples(300)
def test_concurrent_gateways_crashes_and_compaction_lose_nothing(steps: list[tuple[str, int, str, Any]]) -> None:
    log = Log()
    gateways = [Gateway(log), Gateway(log)]
    acknowledged: dict[tuple[str, int], int] = {}
    for verb, number, subject, text in steps:
        gateway = gateways[number]
        if verb == "decide" and not gateway.pending_events:
            gateway.read()
            gateway.subject = subject
            gateway.sent = subjects.parse_schema(subjects.RegistryState(), build_body(text))
            gateway.decide()
        elif verb == "write":
            change = gateway.write()
            if change is not None:
                acknowledged |= {
                    (change.subject, subject_version.version): subject_version.schema_id
                    for subject_version in change.versions
                }
        elif verb == "die":
            gateway.append()  # what it wrote last, nobody was told of
            gateways[number] = Gateway(log)
        elif verb == "compact":
            gateway.read()  # a cleaner comes minutes after a record, a gateway's next request before it
            log.compact()
    gateways.append(Gateway(log))
    for gateway in gateways:
        gateway.read()
        for (subject, version), schema_id in acknowledged.items():
            schema_ids = {
                subject_version.version: subject_version.schema_id
                for subject_version in gateway.state.versions(subject)
            }
            assert schema_ids[version] == schema_id
            assert gateway.state.find_schema(schema_id) is not None
