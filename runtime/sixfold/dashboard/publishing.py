"""The buttons that publish an event. They call `POST /events` as the signed-in user, so its checks apply."""

from __future__ import annotations

import contextlib
import functools
import uuid

import msgspec

from sixfold import errors, released
from sixfold.dashboard.blocks import Action
from sixfold.dashboard.panel import View
from sixfold.devtools import samples
from sixfold.gateway import events_api
from sixfold_events import Event, models

SOURCE = "/dashboard"


async def build_actions(view: View, topic: str) -> list[Action]:
    """Returns a button for each event class of `topic` that the gateway knows; none if it does not accept events."""
    if not view.has_route(events_api.PATH):
        return []
    registry = view.process.registry
    classes = registry.classes | {cls.__event__.type: cls for cls in registry.list_topic_classes(topic)}
    applications = await released.list_applications(view.process, view.context.catalog)
    for name in set(released.list_type_names(applications, topic)) - classes.keys():
        with contextlib.suppress(released.StoredTypeError):
            classes[name] = released.load_type(applications, name)
    return [
        view.action(
            f"Publish {event_type}",
            functools.partial(_publish, view, event_type),
            about={"Topic": topic, "Type": event_type},
            confirm="Publish this event? The topic's functions will handle it.",
            prompt="Data, as JSON",
            text=_format_sample(cls),
        )
        for event_type, cls in sorted(classes.items())
        if cls.__event__.topic == topic
    ]


@functools.cache
def _format_sample(cls: type[Event]) -> str:
    try:
        sample = samples.build_sample(cls)
    except errors.UsageError:  # a validator of the class rejects generated values
        sample = dict.fromkeys(field.encode_name for field in models.list_fields(cls))
    return msgspec.json.format(msgspec.json.encode(sample), indent=2).decode()


async def _publish(view: View, event_type: str, data: str) -> str:
    attributes = {"specversion": "1.0", "id": str(uuid.uuid4()), "source": SOURCE, "type": event_type}
    headers = {f"ce-{name}": value for name, value in attributes.items()}
    response = await view.post(events_api.PATH, data.encode(), headers)
    [position] = msgspec.json.decode(response)["positions"]
    return f"Published to {position['topic']}, partition {position['partition']}, offset {position['offset']}."
