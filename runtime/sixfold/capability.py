"""`Capability`: what an installed package provides. `Catalog`: all installed capabilities.

Capabilities are found by the entry-point group `sixfold.capabilities`, so third-party packages can add their own. The
runtime imports no capability directly. A `Capability` contains import strings (`module:attribute`) instead of objects.
Finding all capabilities is therefore cheap, and a process imports only what it runs.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import importlib
import re
import types
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import sixfold_events
from sixfold import errors, extras, platform, topics
from sixfold.bus.base import TopicSpec
from sixfold.files.system_file import DeclaredFunction
from sixfold.function import AnyFunction, Function
from sixfold_events import Event
from sixfold_events.event import get_encrypted_fields
from sixfold_events.type_registry import TypeRegistry

GROUP = "sixfold.capabilities"


class CapabilityError(errors.SixfoldError):
    """A capability names something that cannot be imported, or two capabilities conflict."""


@dataclass(frozen=True, kw_only=True)
class Service:
    """A long-running process that is not a function, for example a storage node."""

    name: str
    """For example `volume.storage`. `sixfold run volume.storage --node a1` starts a process of it."""
    run: str
    """`module:attribute` of `async def run(process: sixfold.process.Process) -> None`. It must return after
    `process.stopping` was set."""
    module: str | None = None
    """A module that the supervisor runs instead of `run`, with `--data-dir` and the options. It is for a service
    without a bus that needs less memory without an event loop. It must use the `SupervisorChannel` itself."""
    summary: str = ""
    options: tuple[str, ...] = ()
    """Options that identify a process (`node` for `--node`). Their values are part of its name."""
    settings: tuple[str, ...] = ()
    """Options that configure a process but do not identify it."""
    instances: tuple[Mapping[str, str], ...] = ({},)
    """The processes that `sixfold up` starts, each with its options."""
    current: str | None = None
    """`module:attribute` of `async def current(bus: Bus, registry: TypeRegistry) -> Sequence[Mapping[str, str]]`.
    Replaces `instances` if the processes to start change over time. Called at each `sixfold up`, and when `sixfold
    start` names a process that the supervisor does not know yet."""
    settings_file: str | None = None
    """A path in the data directory. The supervisor starts the service only if this file exists."""
    bus: bool = True
    """False for a process without access to the bus, for example a deployment agent."""
    outside_home: bool = False
    """Whether it runs only in zones other than the home zone. There it starts before all other processes."""


class FormatError(errors.SixfoldError):
    """Another version of Sixfold wrote data that this version cannot read."""


@dataclass(frozen=True, kw_only=True)
class Format:
    """A format of stored data, with the versions of it that this release of Sixfold can read.

    `sixfold up` rejects a data directory that contains any other version.
    """

    name: str
    summary: str
    version: int
    """The newest version that is written. Raise it with every change that the release before cannot read."""
    oldest: int | None = None
    """The oldest version that can be read; by default `version`."""
    probe: str | None = None
    """`module:attribute` of `def versions(data_dir: Path) -> Iterable[tuple[str, int]]`, which yields places and the
    versions in them. It changes nothing, and raises FormatError for data of another version that has no number."""
    path: str = ""
    """A path in the data directory. The probe is called only if it exists."""
    is_outside: bool = False
    """Whether the probe reads outside the data directory. Then only `sixfold upgrade --check` calls it."""


@dataclass(frozen=True)
class Problem:
    """Something that a check of `sixfold doctor` has found, and how to fix it."""

    description: str
    fix: str
    is_warning: bool = False
    """Whether the system works in spite of it."""

    @classmethod
    def from_error(cls, error: object, *, is_warning: bool = False) -> Problem:
        """Creates a problem from an error message. The last clause or sentence of the message is the suggested fix."""
        text = str(error)
        parts = re.fullmatch(r"(.+)[;.] (.+)", text, re.DOTALL) or re.fullmatch(r"(.+): (chmod .+)", text)
        description, fix = parts.groups() if parts else (text, "correct this, and run `sixfold doctor` again")
        return cls(description, fix, is_warning)


@dataclass(frozen=True, kw_only=True)
class Capability:
    """What one capability provides: functions, HTTP routes, commands, services, dashboard panels."""

    name: str
    summary: str
    needs: tuple[str, ...] = ()
    """Names of the capabilities that must also run, because this one calls their clients."""
    extra: str | None = None
    """The extra of Sixfold that installs its dependencies. Without that extra, `load_catalog` leaves it out."""
    functions: tuple[str, ...] = ()
    """Modules that contain its `Function` objects."""
    events: tuple[str, ...] = ()
    """Modules that contain its `Event` classes, in sixfold_events or its own package."""
    topics: str | None = None
    """`module:attribute` of a sequence of `TopicSpec`, for topics with settings other than the defaults."""
    routes: str | None = None
    """`module:attribute` of `def routes(gateway: sixfold.gateway.Gateway) -> Sequence[sixfold.gateway.Route]`."""
    commands: str | None = None
    """`module:attribute` of a typer.Typer, mounted as `sixfold <name> …`."""
    command_groups: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    """Further command groups by name: (`module:attribute` of a typer.Typer, summary)."""
    services: tuple[Service, ...] = ()
    panels: tuple[str, ...] = ()
    """`module:attribute` of each `sixfold.dashboard.panel.Panel`."""
    field_keys: str | None = None
    """`module:attribute` of `async def open_keys(process: Process) -> sixfold.encryption.FieldKeys`, the keys for
    encrypted fields."""
    field_topics: tuple[str, str] | None = None
    """Two topics: the one where processes request the keys for encrypted fields, and the one for the replies. Every
    process with encrypted fields needs access to both."""
    security_warning: str | None = None
    """`module:attribute` of `def unprotected() -> str`: a warning about missing security features of this machine, with
    the fix; empty if there are none. `sixfold up` prints it at the start."""
    needs_linux: bool = False
    """Whether its work needs Linux. On other systems, `sixfold up` and `sixfold doctor` warn about it."""
    checks: Mapping[str, str] = field(default_factory=dict)
    """Checks of `sixfold doctor` by name: `module:attribute` of `def problems(data_dir: Path) -> Iterable[Problem]`. A
    check changes nothing, and works whether a system runs or not. An error that it raises counts as a fault."""
    formats: tuple[Format, ...] = ()
    """Formats of the data that it stores."""
    in_every_zone: bool = False
    """Whether all zones of a system run it. Otherwise only the home zone does, because it needs that zone's disk."""
    home_only: tuple[str, ...] = ()
    """With `in_every_zone`: names of its functions and services that `sixfold up` starts only in the home zone."""


def platform_warning(capabilities: Iterable[Capability]) -> str:
    """Returns a warning that names the capabilities that cannot work on this operating system; empty if all can."""
    names = [capability.name for capability in capabilities if capability.needs_linux]
    if not names or platform.has_procfs():
        return ""
    return f"only Linux can run {', '.join(names)}; to use them, run Sixfold on Linux, or in its container image"


@functools.cache
def discover() -> tuple[Capability, ...]:
    """All declared capabilities, sorted by name, including those whose extra is not installed.

    Raises CapabilityError if one cannot be loaded or two share a name.
    """
    import importlib.metadata  # slow, and many commands need no capability

    capabilities: dict[str, Capability] = {}
    for entry in sorted(importlib.metadata.entry_points(group=GROUP), key=lambda entry: entry.name):
        try:
            capability = entry.load()
        except Exception as error:
            raise CapabilityError(f"capability {entry.name} ({entry.value}) cannot be loaded: {error}") from error
        if not isinstance(capability, Capability):
            raise CapabilityError(
                f"capability {entry.name}: {entry.value} is a {type(capability).__name__}, expected a Capability"
            )
        if capability.name in capabilities:
            raise CapabilityError(f"two installed packages provide a capability named {capability.name}; uninstall one")
        capabilities[capability.name] = capability
    return tuple(capabilities.values())


def resolve(reference: str) -> Any:
    """Imports the object named by `module:attribute`, or the module if there is no `:attribute`."""
    module_name, _, attribute = reference.partition(":")
    try:
        module = importlib.import_module(module_name)
        return getattr(module, attribute) if attribute else module
    except (ImportError, AttributeError) as error:
        raise CapabilityError(f"{reference} cannot be imported: {error}") from error


def load_functions(capability: Capability) -> tuple[AnyFunction, ...]:
    """The `Function` objects in the capability's modules, in the order of definition."""
    return tuple(value for module in capability.functions for value in functions_in(resolve(module)))


def functions_in(module: types.ModuleType) -> tuple[AnyFunction, ...]:
    """The `Function` objects among a module's attributes, without duplicates."""
    return tuple({id(value): value for value in vars(module).values() if isinstance(value, Function)}.values())


def load_events(capability: Capability) -> tuple[type[Event], ...]:
    """Returns the event classes in the capability's modules, and those that its functions consume or emit."""
    classes: dict[type[Event], None] = {}
    for module in capability.events:
        for value in vars(resolve(module)).values():
            if isinstance(value, type) and issubclass(value, Event) and value is not Event:
                classes[value] = None
    for function in load_functions(capability):
        classes.update(dict.fromkeys((*function.on, *function.emits)))
    return tuple(classes)


# The catalog: functions, event types, topics and services of all installed capabilities.

SCHEMAS = Path(sixfold_events.__file__).parent / "schemas"
SAMPLES = Path(sixfold_events.__file__).parent / "samples"


TOPICS = (topics.REPORTS,)
SYSTEM = Capability(
    name="system",
    summary="Metrics of the system's processes",
    events=("sixfold_events.types.system",),
    topics="sixfold.capability:TOPICS",
)
"""Describes the runtime's own events and topics, as other capabilities describe theirs."""
LAMBDA = Capability(
    name="lambda",
    summary="AWS Lambda's API for functions",
    extra="gateway",
    events=("sixfold_events.types.aws_lambda",),
    topics="sixfold.aws_lambda.api:topics",
    routes="sixfold.aws_lambda.routes:routes",
)
BUILT_IN = (SYSTEM, LAMBDA)


class UnknownNameError(errors.UsageError):
    """No installed object has this name. The message suggests similar names."""


class Catalog:
    """Looks up the functions, event types, topics and services of several capabilities. Imports them at first use."""

    def __init__(self, capabilities: Iterable[Capability], functions: Iterable[AnyFunction] = ()) -> None:
        self.capabilities = tuple(capabilities)
        self.user_functions = tuple(functions)
        """The user's functions, which belong to no capability."""

    @functools.cached_property
    def functions(self) -> dict[str, AnyFunction]:
        """Functions by name.

        Raises CapabilityError if two have the same name, as they would share a consumer group.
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
                raise CapabilityError(f"a capability already has a function {function.name}; rename yours with name=")
        return functions

    @functools.cached_property
    def declared(self) -> tuple[DeclaredFunction, ...]:
        """The declarations of all functions, without their code."""
        return tuple(
            DeclaredFunction(
                name=function.name,
                summary=function.summary,
                on=tuple(cls.__event__.type for cls in function.on),
                topics=function.topics,
                emits=tuple(cls.__event__.type for cls in function.emits),
                ordering=function.ordering,
                concurrency=function.concurrency,
                attempts_max=function.retry.attempts_max,
                timeout_s=function.timeout_s,
                dead_letter_topic=function.dead_letter_topic,
                is_user_function=function in self.user_functions,
            )
            for function in self.functions.values()
        )

    @functools.cached_property
    def services(self) -> dict[str, Service]:
        return {service.name: service for capability in self.capabilities for service in capability.services}

    @functools.cached_property
    def events(self) -> dict[str, type[Event]]:
        """Event classes by type, with the newest version of each."""
        return self.registry.classes

    @functools.cached_property
    def events_only(self) -> Catalog:
        """A copy of this catalog that has the events of Sixfold's services but not their functions.

        The copy loads much faster. It is enough to read and publish events, and for services that run no function. If a
        service does not list its event modules, the copy keeps its functions, because only they name its events.
        """
        return Catalog(
            (
                dataclasses.replace(capability, functions=()) if capability.events else capability
                for capability in self.capabilities
            ),
            self.user_functions,
        )

    @functools.cached_property
    def registry(self) -> TypeRegistry:
        """All event classes and their schemas.

        Raises CapabilityError if a class of the user has the type of a capability's class, which it would replace.
        """
        classes = dict.fromkeys(cls for capability in self.capabilities for cls in load_events(capability))
        classes_by_type = {cls.__event__.type: cls for cls in classes}
        for cls in (
            cls for function in self.user_functions for cls in (*function.on, *function.emits, *function.replies)
        ):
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
        return self.topics_on({})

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

    def topics_on(self, existing: Mapping[str, TopicSpec]) -> tuple[TopicSpec, ...]:
        """Returns the topics of all capabilities and functions, for a bus that already has the topics `existing`.

        An existing topic keeps its settings, unless a capability declares non-default ones. A function's retry and
        dead-letter topics are made large enough for its input topics, including those that match its patterns.
        """
        events = (cls for capability in self.capabilities for cls in load_events(capability))
        required = topics.required_topics(self.functions.values(), self.topic_settings, existing, events)
        return tuple({**topics.declared_settings(self.topic_settings, existing), **required}.values())

    def topics_to_create(self, existing: Mapping[str, TopicSpec]) -> list[TopicSpec]:
        """Returns the topics to pass to `create_topics` on a bus that already has the topics `existing`.

        These are the missing topics. A topic whose partition count differs from its declaration is also included, so
        that `create_topics` reports the conflict.
        """
        return [
            spec
            for spec in self.topics_on(existing)
            if spec.name not in existing or spec.partitions != existing[spec.name].partitions
        ]

    def function(self, name: str) -> AnyFunction:
        if name not in self.functions:
            raise unknown_name_error(
                "function", name, self.functions, self.advise_app("`sixfold functions --all` lists all")
            )
        return self.functions[name]

    def topic(self, name: str) -> TopicSpec | None:
        """The settings of topic `name`; None if it is not declared."""
        return next(
            (spec for catalog in (self.events_only, self) for spec in catalog.topics if spec.name == name), None
        )

    def event(self, name: str) -> type[Event]:
        """The newest class of the event type `name`, or of the only event type on the topic `name`.

        Raises UnknownNameError.
        """
        for events in (self.events_only.events, self.events):
            if name in events:
                return events[name]
            on_topic = [cls for cls in events.values() if cls.__event__.topic == name]
            if len(on_topic) == 1:
                return on_topic[0]
            if on_topic:
                types = ", ".join(sorted(cls.__event__.type for cls in on_topic))
                raise UnknownNameError(f"{name!r} is a topic with several event types; choose one of {types}")
        raise unknown_name_error("event type", name, self.events, self.advise_app("`sixfold event types` lists all"))

    def advise_app(self, advice: str) -> str:
        """Returns `advice` for an unknown name. It also mentions `--app` if no function of the user is loaded."""
        return advice if self.user_functions else f"if it is your own, add --app FILE or set SIXFOLD_APP; {advice}"


def unknown_name_error(kind: str, name: str, valid_names: Iterable[str], advice: str) -> UnknownNameError:
    """Creates the error "there is no <kind> <name>". It suggests similar names from `valid_names`, and ends with `advice`."""
    names: Sequence[str] = sorted(valid_names)
    similar = (
        difflib.get_close_matches(name, names, n=3, cutoff=0.6)
        or [candidate for candidate in names if name in candidate][:3]
    )
    guess = f"did you mean {' or '.join(similar)}? " if similar else ""
    return UnknownNameError(f"there is no {kind} {name!r}; {guess}{advice}")


def load_catalog(functions: Iterable[AnyFunction] = (), *, only: Iterable[str] = ()) -> Catalog:
    """Returns a catalog of the installed capabilities and of the user's own `functions`.

    If `only` is empty, the catalog has all capabilities. Otherwise it has those named in `only`, their dependencies,
    and the built-in ones. If `functions` use encrypted fields, it also has the capability that provides encryption
    keys.

    Raises UnknownNameError if a name is unknown, and MissingExtraError if a named capability's extra is not installed.
    """
    functions, names = tuple(functions), frozenset(only)
    if names and any(
        get_encrypted_fields(cls)
        for function in functions
        for cls in (*function.on, *function.emits, *function.replies)
    ):
        names |= {capability.name for capability in discover() if capability.field_keys}
    catalog = _load_installed(names)
    return Catalog(catalog.capabilities, functions) if functions else catalog


@functools.cache
def _load_installed(names: frozenset[str]) -> Catalog:
    """Returns a catalog of the named capabilities and their dependencies. If `names` is empty, all are included.

    The result is cached, so that forked processes share its imports and schemas.
    """
    capabilities = {capability.name: capability for capability in discover()}
    selected: set[str] = set()
    pending = list(names) or [name for name in capabilities if extras.is_installed(capabilities[name].extra)]
    while pending:
        name = pending.pop()
        if name not in capabilities:
            raise unknown_name_error("capability", name, capabilities, f"there are {', '.join(sorted(capabilities))}")
        if name not in selected:
            extras.require(capabilities[name].extra, f"the capability {name}")
            selected.add(name)
            pending += capabilities[name].needs
    built_in = [capability for capability in BUILT_IN if extras.is_installed(capability.extra)]
    return Catalog((*built_in, *(capability for capability in capabilities.values() if capability.name in selected)))
