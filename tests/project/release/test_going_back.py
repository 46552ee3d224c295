"""A version uses the directory of a later one exactly if it can read that version's events and formats."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.framework.cli.commands import Sixfold
from tests.project.release.test_unknown_events import (
    CANCEL,
    CLASSES,
    create_garbage,
    create_sample,
    create_unreadable,
    encode,
)
from tests.support import releases

from sixfold import App, Event
from sixfold.bus import NewRecord, TopicSpec, binding
from sixfold.capability import FormatError
from sixfold.supervisor import formats
from sixfold_events.formats import avro
from sixfold_events.types.git import GitPushed
from sixfold_events.types.system import SchemaAnnounced
from sixfold_functions.volume.storage import frames

STORED_BY_NODES = list(dict.fromkeys(frames.REPLAYED_TYPES.values()))


def write_as_later_version(data_dir: Path, records: Sequence[NewRecord], *topics: str, **versions: int) -> None:
    """Stores `records`, and a stamp with the schemas of those that belong to services."""
    specs = [TopicSpec(name=name, partitions=1) for name in {*topics, *(record.topic for record in records)}]
    Sixfold(data_dir).create_topics(*specs, records=records)
    formats.record(data_dir)
    stamp = formats.read(data_dir)
    assert stamp is not None
    values = [record.value or b"" for record in records if record.topic != CANCEL.__event__.topic]
    schemas = [int.from_bytes(value[1:5]) for value in values]
    later = replace(stamp, release="10.0.0", formats=stamp.formats | versions, schemas=stamp.schemas + schemas)
    formats.STAMP.write(data_dir / formats.FILE, later)


def check_rejected(data_dir: Path, message: str) -> None:
    with pytest.raises(FormatError, match=message):
        formats.claim(data_dir, "embedded:")
    assert not formats.is_current(data_dir)


def test_new_fields_do_not_prevent_going_back(tmp_path: Path) -> None:
    node_topics = {cls.__event__.topic for cls in STORED_BY_NODES}
    events = [create_sample(cls) for cls in CLASSES if cls.__event__.topic not in node_topics]
    write_as_later_version(tmp_path, [encode(releases.to_next_version(event)) for event in events])
    formats.claim(tmp_path, "embedded:")
    assert formats.is_current(tmp_path)


def test_a_new_field_in_an_event_that_storage_nodes_keep_is_rejected(tmp_path: Path) -> None:
    for number, cls in enumerate(STORED_BY_NODES):
        data_dir = tmp_path / str(number)
        write_as_later_version(data_dir, [encode(releases.to_next_version(create_sample(cls)))])
        check_rejected(data_dir, cls.__event__.type)


@pytest.mark.parametrize("change", ["type", "schema", "field type"])
def test_an_unreadable_event_is_found_behind_a_record_of_another_program(tmp_path: Path, change: str) -> None:
    record = create_unreadable(GitPushed, change)
    write_as_later_version(tmp_path, [NewRecord(record.topic, b"text"), record])
    check_rejected(tmp_path, "git.pushed:0:1 .* use Sixfold 10.0.0")


@pytest.mark.parametrize("has_new_field", [False, True])
def test_an_unknown_message_of_a_workflow_is_rejected(tmp_path: Path, has_new_field: bool) -> None:
    message = releases.to_next_version(CANCEL) if has_new_field else CANCEL
    codec = avro.codec(type(message))
    announced = SchemaAnnounced(guid="1", schema_id=codec.id, event_type="waits.inbox", schema=json.dumps(codec.schema))
    readable = encode(message)
    assert readable.value is not None
    unreadable = binding.rebind(replace(readable, value=readable.value.replace(b"cancel", b"freeze")))
    skipped = create_garbage(unreadable)
    write_as_later_version(tmp_path, [encode(announced), readable, *skipped, unreadable], "waits.route.dlq")
    check_rejected(tmp_path, f"waits.inbox:0:{1 + len(skipped)} .*freeze")


def test_commands_and_clients_reject_a_later_format(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def open_client() -> None:
        async with App("shop", events=[GitPushed]).client():
            pass

    write_as_later_version(tmp_path, [encode(create_sample(GitPushed))], tables=99)
    assert "tables in format 99" in Sixfold(tmp_path).run_failing("tail", "git.pushed", code=1)
    monkeypatch.setenv("SIXFOLD_DATA_DIR", str(tmp_path))
    with pytest.raises(FormatError, match="tables in format 99"):
        asyncio.run(open_client())


class UserChanged(Event):
    """An event of a user. IAM has one of the same type, in another topic."""

    email: str


def test_a_users_event_with_the_type_of_a_service_is_accepted(tmp_path: Path) -> None:
    write_as_later_version(tmp_path, [encode(UserChanged(email="ada@example.com"))])
    formats.claim(tmp_path, "embedded:")
    (tmp_path / formats.FILE).unlink()  # as after `sixfold publish` in a new directory
    formats.claim(tmp_path, "embedded:")
    assert formats.is_current(tmp_path)
