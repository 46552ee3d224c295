"""`Catalog`: the functions, services, event types and topics of the installed capabilities and of the user."""

from __future__ import annotations

import dataclasses
import functools
import types
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

import sixfold_events
from sixfold import topics
from sixfold.bus import own_events
from sixfold.bus.base import Cleanup, TopicSpec
from sixfold.capability import (
    Capability,
    CapabilityError,
    Store,
    discover,
    load_services,
    resolve,
)
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction, Function, FunctionGroup
from sixfold.errors import UnknownNameError, ambiguous_type_error, unknown_name_error
from sixfold.files.system_file import DeclaredFunction
from sixfold.machine import extras
from sixfold.services import Service
from sixfold.topics import checks as topic_checks
from sixfold_events import Event, is_event_class
from sixfold_events.classes.event import get_encrypted_fields
from sixfold_events.records.type_registry import TypeRegistry

SCHEMAS = own_events.SCHEMAS
SAMPLES = Path(sixfold_events.__file__).parent / "samples"
DEAD_LETTER_BYTES_MAX = 256_000_000
"""Size of the dead-letter topic of a capability's function, beyond which the oldest dead letters are deleted."""


TOPICS = (topics.REPORTS,)
SYSTEM = Capability(
    name="system",
    summary="Metrics of the system's processes",
    events=("sixfold_events.types.system",),
    stores=(
        Store("directory", "artifacts", "what a retained execution, deployment, revision, repository or version has"),
        Store("directory", "bus", "the topics and tables of the embedded log"),
        Store("directory", "credentials", "a few small files for each credential that exists"),
        Store("directory", "handling", "a few small files for each worker and each function"),
        Store("directory", "logs", "a few rotated files for each process name"),
        Store("directory", "members", "one small file for each process name"),
        Store("directory", "run", "sockets and locks of the processes"),
        Store("directory", "tables", "local copies of the tables on Kafka"),
        Store("directory", "tls", "the certificates of the gateway"),
        Store("topic", "*.dlq-handled", "one small record for each handled dead letter that its topic still has"),
        Store("topic", "*.sixfold-pause", "one record"),
        Store("topic", "*.sixfold-partitioners", "a few records for each function with state"),
        Store("topic", "*.sixfold-rate", "the newest 10 MB of claims for permits"),
        Store("topic", "system.processes", "one record for each process name of the last week, or function"),
        Store("topic", "system.schemas", "one record for each version of an event type"),
    ),
    topics="sixfold.catalog:TOPICS",
)
"""Describes the runtime's own events and topics, as other capabilities describe theirs."""
_OWN_PACKAGE = "sixfold_functions."


class Catalog:
    """Looks up the functions, event types, topics and services of several capabilities. Imports them at first use."""

    def __init__(
        self,
        capabilities: Iterable[Capability],
        functions: Iterable[AnyFunction] = (),
        events: Iterable[type[Event]] = (),
    ) -> None:
        self.capabilities = tuple(capabilities)
        self.user_functions = tuple(functions)
        """The user's functions, which belong to no capability."""
        self.client_events = tuple(events)
        """The classes in `App(events=…)`, which the user's clients publish."""
        used = (cls for function in self.user_functions for cls in function.event_classes)
        self.user_events = tuple(dict.fromkeys([*used, *self.client_events]))
        """The event classes of the user's functions and clients."""

    @functools.cached_property
    def functions(self) -> dict[str, AnyFunction]:
        """Functions by name, including those that `key_by=` adds.

        Raises CapabilityError if two have the same name, as they would share a consumer group, or if a service has the
        name of a function or of another service.
        """
        functions: dict[str, AnyFunction] = {}
        for capability in self.capabilities:
            for function in load_functions(capability):
                if functions.setdefault(function.name, function) is not function:
                    raise CapabilityError(
                        f"two functions are named {function.name}; rename the one of {capability.name} with name="
                    )
        for function in self.user_functions:
            if functions.setdefault(function.name, function) is not function:
                raise CapabilityError(
                    f"another function of yours or of a capability is also named {function.name}; rename yours with name="
                )
        _ = self.services  # compares their names with those of the functions
        return {function.name: function for function in key_by.expand(functions.values())}

    @functools.cached_property
    def declared(self) -> tuple[DeclaredFunction, ...]:
        """The declarations of all functions, without their code."""
        user_names = {function.name for function in key_by.expand(self.user_functions)}
        return tuple(
            DeclaredFunction(
                name=function.name,
                summary=function.summary,
                on=tuple(cls.__event__.type for cls in function.on),
                topics=function.topics,
                emits=tuple(
                    cls.__event__.type
                    for cls in (function.on if isinstance(function, key_by.KeyByFunction) else function.emits)
                ),
                ordering=function.ordering,
                concurrency=function.concurrency,
                attempts_max=int(function.retry.attempts_max),
                timeout_s=function.timeout_s,
                dead_letter_topic=function.dead_letter_topic,
                is_user_function=function.name in user_names,
            )
            for function in self.functions.values()
        )

    @functools.cached_property
    def services(self) -> dict[str, Service]:
        """Services by name. Raises CapabilityError if a service has the name of a function or of another service."""
        function_names = {function.name for capability in self.capabilities for function in load_functions(capability)}
        function_names.update(function.name for function in self.user_functions)
        services: dict[str, Service] = {}
        providers: dict[str, str] = {}
        for capability in self.capabilities:
            for service in load_services(capability):
                name = service.name
                if name in function_names:
                    raise CapabilityError(f"a function and a service are named {name}; rename one with name=")
                if name in services:
                    raise CapabilityError(
                        f"two services are named {name}, in {providers[name]} and in {capability.name}; rename one with name="
                    )
                services[name] = service
                providers[name] = capability.name
        return services

    def narrow_to(self, names: Iterable[str] = ()) -> Catalog:
        """Returns a copy that has the same functions and services for `names` and for the names of the user's functions.

        The handlers of Sixfold's own capabilities take 20 MB. Their names start with that of their capability, so the
        copy omits those that cannot match. A plug-in may use any name.
        """
        prefixes = {name.partition(".")[0] for name in (*names, *(function.name for function in self.user_functions))}
        capabilities = []
        for capability in self.capabilities:
            is_unused = (capability.handlers or "").startswith(_OWN_PACKAGE) and capability.name not in prefixes
            capabilities.append(dataclasses.replace(capability, handlers=None) if is_unused else capability)
        return Catalog(capabilities, self.user_functions, self.client_events)

    def find_service(self, name: str) -> Service | None:
        """Returns the service `name`, or None.

        Looks first in the capability that the name starts with, so that a service's process imports no other handlers.
        """
        prefix = name.partition(".")[0]
        for capability in sorted(self.narrow_to([name]).capabilities, key=lambda capability: capability.name != prefix):
            if service := Catalog([capability], self.user_functions).services.get(name):
                return service
        return None

    @functools.cached_property
    def events(self) -> dict[str, type[Event]]:
        """Event classes by type, with the newest version of each."""
        return self.registry.classes

    @functools.cached_property
    def event_classes(self) -> list[type[Event]]:
        """The newest class of each type on each topic."""
        return [cls for name in self.events for cls in self.registry.list_classes(name)]

    @functools.cached_property
    def events_only(self) -> Catalog:
        """A copy of this catalog that has the events of Sixfold's services but not their functions.

        The copy loads much faster. It is enough to read and publish events, and for services that run no function. If a
        service does not list its event modules, the copy keeps its functions, because only they name its events.
        """
        return Catalog(
            (
                dataclasses.replace(capability, handlers=None) if capability.events else capability
                for capability in self.capabilities
            ),
            self.user_functions,
            self.client_events,
        )

    @functools.cached_property
    def registry(self) -> TypeRegistry:
        """All event classes and their schemas.

        Raises CapabilityError if a class of the user has the type of a capability's class, which it would replace.
        """
        classes = dict.fromkeys(cls for capability in self.capabilities for cls in load_events(capability))
        classes_by_type = {cls.__event__.type: cls for cls in classes}
        for cls in self.user_events:
            if cls not in classes and (other := classes_by_type.get(cls.__event__.type)):
                raise CapabilityError(
                    f"your class {cls.__name__} has the event type {cls.__event__.type}, which belongs to "
                    f"{other.__module__}.{other.__name__}; import that class, or give yours another type with type="
                )
            classes[cls] = None
        return TypeRegistry(classes)

    @functools.cached_property
    def topics(self) -> tuple[TopicSpec, ...]:
        """Topics of all capabilities and functions."""
        return self.resolve_topics({})

    @functools.cached_property
    def topic_settings(self) -> dict[str, TopicSpec]:
        """The settings of the topics that the capabilities (Sixfold's services and plug-ins) declare, by topic name.

        If several capabilities declare the same topic, the first declaration that differs from the defaults is used.
        """
        declared: dict[str, TopicSpec] = {}
        for capability in self.capabilities:
            for spec in resolve(capability.topics) if capability.topics else ():
                if declared.get(spec.name) in (None, TopicSpec(name=spec.name)):
                    declared[spec.name] = spec
        return declared

    def resolve_topics(self, existing: Mapping[str, TopicSpec]) -> tuple[TopicSpec, ...]:
        """Returns the topics of all capabilities and functions, for a bus that already has the topics `existing`.

        An existing topic keeps its settings, unless a capability declares non-default ones. A function's retry and
        dead-letter topics are made large enough for its input topics, including those that match its patterns.
        """
        events = [cls for capability in self.capabilities for cls in load_events(capability)]
        events += self.client_events
        required = topics.collect_required_topics(self.functions.values(), self.topic_settings, existing, events)
        for function in (function for capability in self.capabilities for function in load_functions(capability)):
            name = function.dead_letter_topic
            if name not in existing and name not in self.topic_settings:
                required[name] = msgspec.structs.replace(required[name], retention_bytes=DEAD_LETTER_BYTES_MAX)
        return tuple({**topics.resolve_declared_settings(self.topic_settings, existing), **required}.values())

    def list_topics_to_create(self, existing: Mapping[str, TopicSpec]) -> list[TopicSpec]:
        """Returns the topics to pass to `create_topics` on a bus that already has the topics `existing`.

        These are the missing topics. A topic whose partition count differs from its declaration is also included, so
        that `create_topics` reports the conflict. Raises UnsafeTopicError if a service's compacted topic loses records.
        """
        for name, spec in self.topic_settings.items():
            is_state = spec.cleanup is Cleanup.COMPACT and spec != topics.REPORTS  # each report replaces the last one
            if is_state and name in existing and topic_checks.loses_records(spec, existing[name]):
                raise topic_checks.UnsafeTopicError(
                    topic_checks.describe_loss(spec, existing[name], command="sixfold topics apply --all")
                )
        return [
            spec
            for spec in self.resolve_topics(existing)
            if spec.name not in existing or spec.partitions != existing[spec.name].partitions
        ]

    def function(self, name: str) -> AnyFunction:
        if name not in self.functions:
            raise unknown_name_error(
                "function", name, self.functions, self.advise_app("`sixfold functions list --all` lists all")
            )
        return self.functions[name]

    def topic(self, name: str) -> TopicSpec | None:
        """The settings of topic `name`; None if it is not declared."""
        return next(
            (spec for catalog in (self.events_only, self) for spec in catalog.topics if spec.name == name), None
        )

    def event(self, name: str) -> type[Event]:
        """The newest class of the event type `name`, or of the only event type on the topic `name`.

        Raises UnknownNameError, and UsageError if the type has several topics.
        """
        for catalog in (self.events_only, self):
            of_type = {cls.__event__.topic: cls for cls in catalog.registry.list_classes(name)}
            if len(of_type) > 1 and name not in of_type:
                raise ambiguous_type_error(name, of_type, accepts_topic=True)
            if of_type:
                return of_type.get(name, catalog.events[name])
            on_topic = catalog.registry.list_topic_classes(name)
            if len(on_topic) == 1:
                return on_topic[0]
            if on_topic:
                types = ", ".join(sorted(cls.__event__.type for cls in on_topic))
                raise UnknownNameError(f"{name!r} is a topic with several event types; choose one of {types}")
        raise unknown_name_error("event type", name, self.events, self.advise_app("`sixfold events list` lists all"))

    def advise_app(self, advice: str) -> str:
        """Returns `advice` for an unknown name. It also mentions `--app` if no function of the user is loaded."""
        return advice if self.user_functions else f"if it is your own, add --app FILE or set SIXFOLD_APP; {advice}"


def load_catalog(
    functions: Iterable[AnyFunction] = (), *, events: Iterable[type[Event]] = (), only: Iterable[str] = ()
) -> Catalog:
    """Returns a catalog of the installed capabilities and of the user's own `functions` and `events`.

    If `only` is empty, the catalog has all capabilities. Otherwise it has those named in `only`, their dependencies,
    and those that are always loaded. If `functions` use encrypted fields, it also has the capability that provides
    encryption keys.

    Raises UnknownNameError if a name is unknown, and MissingExtraError if a named capability's extra is not installed.
    """
    own = Catalog((), functions, events)
    names = frozenset(only)
    if names and any(map(get_encrypted_fields, own.user_events)):
        names |= {capability.name for capability in discover() if capability.field_keys}
    catalog = _load_installed(names)
    if not own.user_functions and not own.client_events:
        return catalog
    return Catalog(catalog.capabilities, own.user_functions, own.client_events)


@functools.cache
def _load_installed(names: frozenset[str]) -> Catalog:
    """Returns a catalog of the named capabilities and their dependencies. If `names` is empty, all are included.

    The result is cached, so that forked processes share its imports and schemas.
    """
    capabilities = {capability.name: capability for capability in discover()}
    selected: set[str] = set()
    installed = [name for name in capabilities if extras.is_installed(capabilities[name].extra)]
    pending = [name for name in installed if not names or capabilities[name].is_always_loaded]
    pending += names
    while pending:
        name = pending.pop()
        if name not in capabilities:
            raise unknown_name_error("capability", name, capabilities, f"there are {', '.join(sorted(capabilities))}")
        if name not in selected:
            extras.require(capabilities[name].extra, f"the capability {name}")
            selected.add(name)
            pending += capabilities[name].needs
    loaded = [capability for capability in capabilities.values() if capability.name in selected]
    loaded.sort(key=lambda capability: not capability.is_always_loaded)  # the others may extend them
    return Catalog((SYSTEM, *loaded))


def load_functions(capability: Capability) -> tuple[AnyFunction, ...]:
    """Imports the capability's handlers, and returns its functions in the order of definition."""
    return find_functions(resolve(capability.handlers)) if capability.handlers else ()


def find_functions(module: types.ModuleType) -> tuple[AnyFunction, ...]:
    """Returns the functions among a module's attributes, and those of its workflows, without duplicates."""
    functions: list[AnyFunction] = []
    for value in vars(module).values():
        if isinstance(value, Function):
            functions.append(value)
        elif isinstance(value, FunctionGroup):
            functions += value.list_functions()
    return tuple(dict.fromkeys(functions))


def load_events(capability: Capability) -> tuple[type[Event], ...]:
    """Returns the event classes in the capability's modules, and those that its functions use."""
    classes: dict[type[Event], None] = {}
    for module in capability.events:
        for value in vars(resolve(module)).values():
            if is_event_class(value):
                classes[value] = None
    for function in load_functions(capability):
        classes.update(dict.fromkeys(function.event_classes))
    return tuple(classes)
