"""Each reader of Sixfold's own events reads those of a later release, or stops. Other invalid records stop nothing."""

from __future__ import annotations

import asyncio
import contextlib
import types
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from tests.framework.sample_events import Order, batched
from tests.support import releases

from sixfold import Context, Run, function, publisher, workflow
from sixfold.bus import Cleanup, NewRecord, Record, TopicSpec, binding, open_bus, own_events, reader
from sixfold.bus.own_events import UnknownFormatError
from sixfold.catalog import load_catalog
from sixfold.machine.clock import SystemClock
from sixfold.operations.replay.samples import build_sample
from sixfold.outcomes import Skip, SkipReason
from sixfold.schema_registry import resolver
from sixfold.testing import Harness, ManualClock
from sixfold.worker.processing.decoder import create_decoder
from sixfold.workflows import inbox, store
from sixfold_events import DecodeError, Event
from sixfold_events.formats import json_format
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.git import GitPushed
from sixfold_events.types.iam import GroupChanged, UserChanged
from sixfold_events.types.serverless import ServerlessCatalogChanged
from sixfold_functions.iam.directory import Directory, InvalidEntryError
from sixfold_functions.serverless import catalog
from sixfold_functions.serverless.isolation import permissions
from sixfold_functions.volume.nodes.disk import OsDisk
from sixfold_functions.volume.storage import frames
from sixfold_functions.volume.storage.node import StorageNode

REGISTRY = load_catalog().registry
CLASSES = [cls for cls in REGISTRY.classes.values() if cls.__module__.startswith("sixfold_events.")]
CHANGES = pytest.mark.parametrize("change", ["type", "schema", "field type"])


def create_sample(cls: type[Event]) -> Event:
    return json_format.convert(cls, build_sample(cls))


def encode(event: Event) -> NewRecord:
    return publisher.create_record(event, source="/tests", clock=ManualClock())


def create_unreadable(cls: type[Event], change: str) -> NewRecord:
    """Returns a record of another release. Only with the change `field type` does it bring its schema."""
    declaration = cls.__event__
    field = cls.__struct_fields__[0]
    namespace = {"__annotations__": {field: list[float]}, "__module__": cls.__module__}
    options = {
        "topic": declaration.topic,
        "type": "added.later" if change == "type" else declaration.type,
        "version": 2 if change == "field type" else 1,
    }
    newer = types.new_class(cls.__name__, (Event,), options, lambda body: body.update(namespace))
    return binding.rebind(replace(encode(newer(**{field: [1.0]})), key=b"newer"))


def create_garbage(record: NewRecord) -> list[NewRecord]:
    """Returns variations of `record` that Sixfold has not written to its topic."""
    from_other_topic = binding.rebind(replace(record, topic="other"))
    return [
        replace(record, headers=[]),
        replace(record, headers=binding.remove(record.headers)),
        replace(record, value=b"\0\0\0\0\1damaged"),
        binding.rebind(replace(record, value=b"text")),
        replace(record, headers=[*from_other_topic.headers, ("sixfold_dlq_original-topic", b"other")]),
    ]


def to_stored(record: NewRecord) -> Record:
    fields: dict[str, Any] = {name: getattr(record, name) for name in ("topic", "key", "value", "headers")}
    return Record(partition=0, offset=0, timestamp_ms=0, **fields)


def test_no_topic_that_code_may_write_without_a_permission_stops_a_reader() -> None:
    shared = permissions._load_services().shared
    assert {topic for topic, operations in shared.items() if "Write" in operations} == own_events.SHARED_TOPICS


@CHANGES
def test_each_function_of_the_services_reads_a_later_event_or_stops(change: str) -> None:
    for service_function in load_catalog().functions.values():
        decode = create_decoder(service_function, REGISTRY).decode
        for cls in set(service_function.on) & set(CLASSES):
            event = create_sample(cls)
            assert decode(to_stored(encode(releases.to_next_version(event)))) == decode(to_stored(encode(event)))
            record = create_unreadable(cls, change)
            with pytest.raises(DecodeError if record.topic in own_events.SHARED_TOPICS else UnknownFormatError):
                decode(to_stored(record))
            for garbage in create_garbage(record):
                with contextlib.suppress(DecodeError):
                    assert decode(binding.verify(to_stored(garbage))).reason is SkipReason.OTHER_TYPE


def test_a_process_without_the_services_skips_the_other_types_of_their_topics() -> None:
    @function(on=[UserChanged, Order])
    async def handle(event: UserChanged | Order, ctx: Context) -> None: ...

    decoder = create_decoder(handle, TypeRegistry([UserChanged, Order]))
    record = to_stored(encode(create_sample(GroupChanged)))
    assert decoder.decode(record) == Skip(SkipReason.OTHER_TYPE, GroupChanged.__event__.type)
    with pytest.raises(DecodeError, match="unknown type"):  # in a user's topic, it becomes a dead letter
        decoder.decode(replace(record, topic=Order.__event__.topic))


@CHANGES
async def test_a_view_of_each_topic_stops_at_a_later_event_and_skips_garbage(tmp_path: Path, change: str) -> None:
    by_topic = {cls.__event__.topic: cls for cls in CLASSES if cls.__event__.topic not in own_events.SHARED_TOPICS}
    events: list[Event] = []
    async with open_bus("embedded:", data_dir=tmp_path, clock=ManualClock()) as bus:
        await bus.create_topics([TopicSpec(name=topic, partitions=1) for topic in by_topic])
        for topic, cls in by_topic.items():
            record = create_unreadable(cls, change)
            garbage = create_garbage(record)
            await bus.publish([*garbage, record, encode(create_sample(cls))])
            with pytest.raises(UnknownFormatError, match=f"{topic}:0:{len(garbage)}: expected .* found .* run the"):
                await reader.read_once(bus, REGISTRY, topic, events.append)
    assert events == []


@pytest.mark.parametrize("entry", ["application/shop", "added-later/shop"])
async def test_a_catalog_is_unreadable_until_its_unknown_entry_is_replaced(tmp_path: Path, entry: str) -> None:
    record = encode(ServerlessCatalogChanged(entry=entry, document='{"kind": "added-later"}'))
    async with open_bus("embedded:", data_dir=tmp_path, clock=ManualClock()) as bus:
        await bus.create_topics([TopicSpec(name=record.topic, partitions=1, cleanup=Cleanup.COMPACT)])
        await bus.publish([record])
        view = reader.TopicView(bus, REGISTRY, SystemClock(), record.topic, catalog.Catalog().apply)
        for _ in range(2):
            with pytest.raises(UnknownFormatError, match="added-later"):
                await view.catch_up(age_s_max=3600)
        await bus.publish([NewRecord(topic=record.topic, key=record.key, value=None)])
        await view.catch_up()
        await view.close()


@CHANGES
def test_a_volume_stops_at_a_later_event(tmp_path: Path, change: str) -> None:
    """A node stores values without their headers, so it cannot use an embedded schema either."""
    with contextlib.closing(StorageNode(OsDisk(), tmp_path, volume="default", name="a1", registry=REGISTRY)) as node:
        node.open(1)
        for cls in frames.REPLAYED_TYPES.values():
            unreadable = create_unreadable(cls, change)
            with pytest.raises(UnknownFormatError):
                own_events.try_decode(REGISTRY, to_stored(unreadable))
            for record in (unreadable, encode(releases.to_next_version(create_sample(cls)))):
                with pytest.raises(UnknownFormatError):
                    node.consume([to_stored(record)])
        assert node.position == 0


async def check_stops_at_each_start(target: Any, data_dir: Path, record: NewRecord) -> None:
    """The second start shows that the first has not committed the record."""
    for records in ([record], []):
        with pytest.raises(UnknownFormatError):  # noqa: PT012
            async with Harness(target, data_dir=data_dir) as harness:
                if records:
                    await harness.publish_records(*records)
                await harness.until_idle()


@CHANGES
@pytest.mark.parametrize("is_batched", [False, True])
async def test_a_worker_does_not_pass_a_later_event(tmp_path: Path, change: str, is_batched: bool) -> None:
    @function(on=GitPushed)
    async def handle(push: GitPushed, ctx: Context) -> None: ...

    target = batched(handle, size=2) if is_batched else handle
    await check_stops_at_each_start(target, tmp_path, create_unreadable(GitPushed, change))


@workflow(name="waits")
async def waits(order: Order, run: Run) -> None:
    await asyncio.sleep(3600)


CANCEL = inbox.get_message_class("waits")(run_id="1", kind="cancel")


@pytest.mark.parametrize("change", ["type", "schema", "symbol"])
async def test_a_workflow_does_not_pass_a_later_message(
    tmp_path: Path, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "UNKNOWN_TIMEOUT_S", 0)
    record = create_unreadable(type(CANCEL), change)
    if change == "symbol":
        record = encode(CANCEL)
        assert record.value is not None
        record = binding.rebind(replace(record, value=record.value.replace(b"cancel", b"freeze")))
    await check_stops_at_each_start(waits, tmp_path, record)


@pytest.mark.parametrize("part", ["status", "entry"])
async def test_a_workflow_does_not_change_a_run_with_a_later_status_or_entry(
    tmp_path: Path, part: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def encode_later(value: object) -> bytes:
        if isinstance(value, store.Head) and part == "status":
            value = replace(value, info=replace(value.info, status="frozen"))
        encoded = msgspec.msgpack.encode(value)
        return encoded.replace(b"\xa5start", b"\xa5later") if part == "entry" else encoded

    with monkeypatch.context() as patch:
        patch.setattr(store, "encode", encode_later)
        async with Harness(waits, data_dir=tmp_path) as harness:
            await harness.publish(Order(number=1, text=""))
            await harness.until_idle()
    await check_stops_at_each_start(waits, tmp_path, encode(CANCEL))


def test_the_members_of_a_group_with_a_later_policy_get_no_decision() -> None:
    """Otherwise the group's `Deny` would be lost."""
    statement = {"Effect": "Deny", "Action": "*", "Resource": "*", "Condition": {"AddedLater": {"aws:username": "ann"}}}
    policy = msgspec.json.encode({"Version": "2012-10-17", "Statement": [statement]}).decode()
    group = GroupChanged(entry="group/staff", name="staff", group_id="G", created_at_ms=1, members=["ann"])
    directory = Directory()
    directory.apply(UserChanged(entry="user/ann", name="ann", user_id="U", created_at_ms=1))
    with pytest.raises(InvalidEntryError):
        directory.apply(replace(group, policies={"deny": policy}))
    with pytest.raises(InvalidEntryError, match="staff"):
        directory.get_policies(directory.users["ann"])
    directory.apply(group)
    assert directory.get_policies(directory.users["ann"]) == []
