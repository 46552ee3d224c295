"""The buttons that publish. An event goes through `POST /events` as the signed-in user, so its checks apply."""

from __future__ import annotations

import contextlib
import functools
import uuid
from typing import Any

import msgspec

from sixfold import errors, released
from sixfold.bus.base import NewRecord, Position
from sixfold.dashboard.blocks import Action
from sixfold.dashboard.panel import View
from sixfold.declaration.functions import is_reserved_topic
from sixfold.gateway import events_api
from sixfold.gateway.problems import Problem
from sixfold.operations.replay import samples
from sixfold_events import DecodeError, Event
from sixfold_events.classes import models
from sixfold_events.formats import json_format

SOURCE = "/dashboard"
PROMPT = "Data, as JSON"


async def build_actions(view: View, topic: str) -> list[Action]:
    """Returns a button for each event class of `topic`, or else one for a plain record.

    There is none if the gateway accepts no events. No policy applies to a plain record, so only the operator may get here.
    """
    if not view.has_route(events_api.PATH):
        return []
    registry = view.process.registry
    classes = registry.classes | {cls.__event__.type: cls for cls in registry.list_topic_classes(topic)}
    applications = await released.list_applications(view.process, view.context.catalog)
    released_names = released.list_type_names(applications, topic)
    for name in set(released_names) - classes.keys():
        with contextlib.suppress(released.StoredTypeError):
            classes[name] = released.load_type(applications, name)
    actions = [build_event_action(view, cls) for _, cls in sorted(classes.items()) if cls.__event__.topic == topic]
    if actions or released_names or is_reserved_topic(topic) or topic in view.context.catalog.topic_settings:
        return actions
    question = "Publish this record as it is? The topic's functions will handle it."
    run = functools.partial(_publish_record, view, topic)
    return [view.record_action("Publish a record", run, about={"Topic": topic}, confirm=question)]


async def find_class(view: View, event_type: str) -> type[Event] | None:
    """Returns the class of an event type of the gateway or of a released application; None if it is unknown."""
    if classes := view.process.registry.list_classes(event_type):
        return classes[0] if len(classes) == 1 else None
    applications = await released.list_applications(view.process, view.context.catalog)
    if event_type in released.list_type_names(applications):
        with contextlib.suppress(released.StoredTypeError):
            return released.load_type(applications, event_type)
    return None


def build_event_action(view: View, cls: type[Event], key: str = "") -> Action:
    """Returns the button that publishes an event of the class `cls`. The sample in its dialog has `key`, if given."""
    declaration = cls.__event__
    return view.action(
        f"Publish {declaration.type}",
        functools.partial(_publish_event, view, declaration.type),
        about={"Topic": declaration.topic, "Type": declaration.type},
        confirm="Publish this event? The topic's functions will handle it.",
        prompt=PROMPT,
        text=format_sample(cls, declaration.key if key and isinstance(declaration.key, str) else None, key),
    )


def format_sample(cls: type[Event], id_field: str | None, id_value: str) -> str:
    """Returns a sample of `cls` as JSON. Its field `id_field` has the value `id_value`."""
    sample = dict(_build_sample(cls))
    for field in models.list_fields(cls):
        if field.name == id_field:
            is_number = isinstance(sample.get(field.encode_name), int) and id_value.removeprefix("-").isdecimal()
            sample[field.encode_name] = int(id_value) if is_number else id_value
    return msgspec.json.format(msgspec.json.encode(sample), indent=2).decode()


@functools.cache
def _build_sample(cls: type[Event]) -> dict[str, Any]:
    try:
        return samples.build_sample(cls)
    except errors.UsageError:  # a validator of the class rejects generated values
        return dict.fromkeys(field.encode_name for field in models.list_fields(cls))


async def _publish_event(view: View, event_type: str, data: str) -> str:
    attributes = {"specversion": "1.0", "id": str(uuid.uuid4()), "source": SOURCE, "type": event_type}
    headers = {f"ce-{name}": value for name, value in attributes.items()}
    response = await view.post(events_api.PATH, data.encode(), headers)
    [position] = msgspec.json.decode(response)["positions"]
    return _format_position(Position(position["topic"], position["partition"], position["offset"]))


async def _publish_record(view: View, topic: str, key: str, value: str) -> str:
    if not value:
        raise Problem(422, "expected a value, such as JSON or text; `sixfold publish --delete` publishes a tombstone")
    if value.lstrip().startswith("{"):  # a typing error would become a dead letter
        try:
            json_format.parse(value.encode())
        except DecodeError as error:
            raise Problem(422, f"the value begins like JSON, but: {error}") from None
    [position] = await view.process.require_bus().publish([NewRecord(topic, value.encode(), key=key.encode() or None)])
    return _format_position(position)


def _format_position(position: Position) -> str:
    return f"Published to {position.topic}, partition {position.partition}, offset {position.offset}."
