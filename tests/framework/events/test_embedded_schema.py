"""A process reads Sixfold's own events in a version that it does not know."""

from __future__ import annotations

import base64
import json
import zlib
from pathlib import Path

import msgspec
import pytest
from tests.support import releases

from sixfold import bus, publisher
from sixfold.bus import binding, reader
from sixfold.catalog import load_catalog
from sixfold.machine.clock import SystemClock
from sixfold.operations.replay.samples import build_sample
from sixfold_events import DecodeError, Event
from sixfold_events.formats import avro, embedded_schema, json_format
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.iam import AccessKeyChanged

DISABLED = AccessKeyChanged(entry="access-key/A", access_key_id="A", user="ann", created_at_ms=1, active=False)


def create_record(event: Event) -> bus.NewRecord:
    return publisher.create_record(event, source="/tests", clock=SystemClock())


async def test_a_view_reads_a_newer_version_and_skips_invalid_records(tmp_path: Path) -> None:
    newer = create_record(releases.to_next_version(DISABLED))
    assert newer.value is not None
    others = [header for header in newer.headers if header[0] != embedded_schema.HEADER]
    invalid = [
        msgspec.structs.replace(newer, value=newer.value[:-3]),
        msgspec.structs.replace(newer, value=b"\0\0\0\0\1" + newer.value[5:]),
        msgspec.structs.replace(newer, headers=others),
        msgspec.structs.replace(newer, headers=[*others, (embedded_schema.HEADER, b"data:application/zlib;base64,x")]),
    ]
    # With a binding that fits, they would stop the view: see tests/project/release/test_unknown_events.py.
    invalid = [msgspec.structs.replace(record, headers=binding.remove(record.headers)) for record in invalid]
    events: list[Event] = []
    async with bus.open_bus("embedded:", data_dir=tmp_path) as embedded_bus:
        await embedded_bus.create_topics([bus.TopicSpec(name=newer.topic, partitions=1)])
        await embedded_bus.publish([*invalid, newer, *invalid])
        await reader.read_once(embedded_bus, TypeRegistry([AccessKeyChanged]), newer.topic, events.append)
    assert events == [DISABLED]


def test_the_embedded_schema_of_every_event_type_is_accepted_and_small() -> None:
    for cls in load_catalog().registry.classes.values():
        embedded_schema._check_type(avro.to_wire_form(avro.codec(cls).schema), set())
        newer = type(releases.to_next_version(json_format.convert(cls, build_sample(cls))))
        for _, header in embedded_schema.build_headers(newer):
            assert len(header) < 1200, cls
            embedded_schema._parse_header(avro.codec(newer).id, header)


def test_a_schema_with_a_type_that_no_event_has_is_rejected() -> None:
    schema = avro.to_wire_form(avro.codec(AccessKeyChanged).schema)
    schema["fields"].append({"name": "added", "type": "null"})
    value = avro.codec(AccessKeyChanged).encode(DISABLED, avro.build_id_prefix(avro.fingerprint(schema)).prefix)
    header = b"data:application/zlib;base64," + base64.b64encode(zlib.compress(json.dumps(schema).encode()))
    with pytest.raises(DecodeError, match="only the types"):
        TypeRegistry([AccessKeyChanged]).decode_as(AccessKeyChanged, value, [(embedded_schema.HEADER, header)])
