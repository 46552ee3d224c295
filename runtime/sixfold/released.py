"""Finds the functions and event types of released applications, whose code only their sandboxes may import."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from sixfold import bus, capability, errors
from sixfold.bus.base import TopicSpec
from sixfold.catalog import Catalog
from sixfold.declaration.functions import AnyFunction
from sixfold.files import system_file
from sixfold.machine import extras
from sixfold.process import Process
from sixfold_events import Event, EventDefinitionError
from sixfold_events.classes import unset_fields
from sixfold_events.classes.event import Format
from sixfold_events.formats import avro

STORED_MODULE = "<stored>"
"""The `__module__` of rebuilt classes. With that of a package of Sixfold, they would count as Sixfold's own."""


class StoredType(msgspec.Struct, frozen=True, kw_only=True):
    """An event class without its code."""

    type: str
    topic: str
    version: int = 1
    format: Format = "avro"
    key: str | None = None
    """The key's field, by its name in records."""
    schema: Any = None
    defaults: dict[str, Any] = {}
    """As JSON data, by `RECORD.FIELD`. A field whose default is computed for each event is required."""
    obstacle: str = ""
    """Why only the real class can encode its events."""


class Application(NamedTuple):
    """The live version of a released application. `Capability.applications` returns these."""

    name: str
    function_names: tuple[str, ...]
    load_functions: Callable[[], Sequence[AnyFunction]]
    """Returns placeholders with the topics and tables of its functions."""
    types: tuple[StoredType, ...]
    """None has the name of a type of the services. One with a topic of theirs has an obstacle."""
    rebuild_type: Callable[[StoredType], type[Event]]
    """Returns a class for one of `types`. Raises EventDefinitionError if only the real class can encode it."""
    has_open_release: bool = False
    """Whether a release or a rollback has not ended, so that another version may run too."""


class StoredTypeError(errors.UsageError):
    """The stored schema of an event type is not enough to publish its events."""


def is_rebuilt(cls: type[Event]) -> bool:
    """Whether `cls` is made from a `StoredType`."""
    return cls.__module__ == STORED_MODULE


def build_headers(event: Event, data: Any) -> list[tuple[str, bytes]]:
    """Returns the headers that a rebuilt class omits for the JSON `data`. The real one may know its unset fields."""
    return unset_fields.build_missing_headers(event, data) if is_rebuilt(type(event)) else []


def may_exist(data_dir: Path, bus_url: str) -> bool:
    """Whether anything can have been released, here or on Kubernetes. If not, a command need not open the bus."""
    return bus.has_changelogs(bus_url) or (data_dir / system_file.ARTIFACTS_DIRECTORY).exists()


async def list_applications(process: Process, catalog: Catalog) -> list[Application]:
    """Returns the released applications. Raises BusError."""
    if not may_exist(process.data_dir, process.bus_url):
        return []
    remote = [
        other
        for other in capability.discover()
        if other.client_extra and extras.is_installed(other.client_extra) and not extras.is_installed(other.extra)
    ]
    readers = dict.fromkeys(other.applications for other in (*catalog.capabilities, *remote) if other.applications)
    return [application for name in readers for application in await capability.resolve(name)(process)]


async def load_functions(process: Process, catalog: Catalog, name: str) -> dict[str, AnyFunction]:
    """Returns placeholders for all functions of the application that has the function `name`; none if there is none."""
    for application in await list_applications(process, catalog):
        if name in application.function_names:
            return {function.name: function for function in application.load_functions()}
    return {}


def load_type(applications: Sequence[Application], name: str) -> type[Event]:
    """Returns a class for `name`, one of `list_type_names`, in its newest version.

    Raises StoredTypeError if only the real class can encode it, or if applications declare it differently.
    """
    matches = [(owner, stored) for owner in applications for stored in owner.types if stored.type == name]
    advice = "name its code with --app FILE, for the gateway in `sixfold --app FILE up`"
    newest = max(stored.version for _, stored in matches)
    try:
        classes = [owner.rebuild_type(stored) for owner, stored in matches if stored.version == newest]
    except EventDefinitionError as error:
        raise StoredTypeError(f"the stored schema of {name} is not enough: {error}; {advice}") from error
    routes = {(stored.topic, stored.format, stored.key) for _, stored in matches if not stored.obstacle}
    schemas = {msgspec.json.encode(avro.to_declared_form(avro.codec(cls).schema)) for cls in classes}
    if len(routes) > 1 or len(schemas) > 1 or len({stored.topic for _, stored in matches}) > 1:
        owners = ", ".join(sorted({owner.name for owner, _ in matches}))
        raise StoredTypeError(f"expected one declaration of {name}, found different ones in {owners}; {advice}")
    return classes[0]


def list_type_names(applications: Sequence[Application], topic: str | None = None) -> list[str]:
    """Returns the names of the event types of `applications`, or only of those on `topic`."""
    types = (stored for application in applications for stored in application.types)
    return sorted({stored.type for stored in types if topic in (None, stored.topic)})


async def fetch_topic(process: Process, cls: type[Event]) -> TopicSpec:
    """Returns the topic of a class from `load_type`. Raises StoredTypeError if the workers have not created it."""
    declared = cls.__event__
    spec = (await process.require_bus().topics([declared.topic])).get(declared.topic)
    if spec is None:
        raise StoredTypeError(
            f"the topic {declared.topic} of {declared.type} does not exist; wait until its release has ended, or "
            "create it with `sixfold topics create`"
        )
    return spec
