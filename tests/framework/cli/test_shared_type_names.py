"""Two classes of one type on different topics: each tool chooses by topic, or names the cure."""

from __future__ import annotations

import json

import msgspec
import pytest
from tests.framework.cli.commands import Sixfold

from sixfold import Context, Event, Tombstone, bus, function, publisher
from sixfold.bus import binding
from sixfold.sql import stored_events
from sixfold_events import DecodeError
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.sandboxed.checks import events as event_checks

APP = ("--app", __name__)


class User(Event, type="created", topic="users"):
    id: int
    name: str = ""


class Order(Event, type="created", topic="orders"):
    id: int
    cents: int = 0


@function(on=[User, Order])
async def describe(event: User | Order, ctx: Context) -> str:
    return type(event).__name__


@pytest.mark.parametrize(
    "command",
    [
        'publish created --data {"id":1}',
        'invoke describe --type created --data {"id":1}',
        "events sample created",
        "tail created",
        "schemas check",
    ],
)
def test_a_command_rejects_a_type_with_several_topics(sixfold: Sixfold, command: str) -> None:
    message = " ".join(sixfold.run_failing(*APP, *command.split(), code=2).split())
    assert "orders, users" in message
    assert "type=" in message


@pytest.mark.parametrize("cls", [User, Order])
def test_commands_choose_the_class_by_its_topic(sixfold: Sixfold, cls: type[User | Order]) -> None:
    topic = cls.__event__.topic
    sixfold.run_ok(*APP, "publish", topic, "--data", '{"id":1}')
    assert sixfold.json(*APP, "tail", topic)["data"] == msgspec.to_builtins(cls(id=1))
    assert cls.__name__ in sixfold.run_ok(*APP, "invoke", "describe", "--type", topic, "--data", '{"id":1}')
    assert topic in [row["topic"] for row in sixfold.json(*APP, "events", "list")]
    document = json.loads(sixfold.run_ok(*APP, "generate", "asyncapi", "--json"))
    [name] = document["channels"][topic]["messages"]
    assert document["components"]["messages"][name]["title"] == cls.__name__


@pytest.mark.parametrize("event", [User(id=1), Order(id=1)])
def test_a_reader_gets_the_class_of_the_topic(event: Event) -> None:
    written = publisher.to_record(event, cloudevents.Attributes(id="1", type="created", source="/"))
    for headers in (list(written.headers), []):
        record = bus.Record(written.topic, 0, 0, 0, written.key, written.value, headers)
        assert binding.decode(TypeRegistry([User, Order]), record) == event


@pytest.mark.parametrize("event", [Order(id=1), Tombstone(Order, "1")])
def test_an_event_in_an_outbox_keeps_its_topic(event: Order | Tombstone) -> None:
    stored = stored_events.store(event)
    assert stored_events.load(stored, [User, Order]) == event
    with pytest.raises(DecodeError, match="topic orders"):
        stored_events.load(stored, [User])


def test_a_release_rejects_different_schemas_of_one_type() -> None:
    [problem] = event_checks.find_ambiguous_types(event_checks.list_usages([describe]))
    assert "type=" in problem
