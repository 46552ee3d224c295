"""`@service`: declares a long-running process of a capability, with the topics that it reads and writes."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Never

from sixfold import errors
from sixfold.bus import validation
from sixfold.declaration import handler_types
from sixfold_events import AnyEvent, is_event_class
from sixfold_events.classes.options import reject_unknown

if TYPE_CHECKING:
    from sixfold.bus.base import Bus
    from sixfold.process import Process
    from sixfold_events.records.type_registry import TypeRegistry

Options = Mapping[str, str]
"""The command-line options of one process: `{"node": "a1"}` for `--node a1`."""

Topics = str | type[AnyEvent] | Sequence[str | type[AnyEvent]]
"""Names or patterns of topics. An event class stands for its topic."""


class ServiceDefinitionError(errors.SixfoldError, TypeError):
    """A service's declaration is invalid. The message names the service and the fix."""


@dataclass(frozen=True, kw_only=True)
class Service:
    """A long-running process that has its own loop, for example a storage node. `@service` creates it."""

    name: str
    """For example `volume.storage`. `sixfold run volume.storage --node a1` starts a process of it."""
    run: Callable[[Process], Awaitable[None]]
    """Calls `process.ready()` once it works, and returns after `process.stopping` was set."""
    summary: str
    """The first paragraph of the docstring of `run`."""
    reads: tuple[str, ...]
    """Topics that it reads; `*` stands for any text. They document the service, which opens its own consumers."""
    writes: tuple[str, ...]
    """Topics that it writes, in the same form."""
    options: tuple[str, ...]
    """Options that identify a process (`node` for `--node`). Their values are part of its name."""
    settings: tuple[str, ...]
    """Options that configure a process but do not identify it."""
    instances: tuple[Options, ...]
    """The processes that `sixfold up` starts, each with its options."""
    current: Callable[[Bus, TypeRegistry], Awaitable[Sequence[Options]]] | None
    """Replaces `instances` if the processes to start change over time. Called at each `sixfold up`, and when `sixfold
    start` names a process that the supervisor does not know yet."""
    preload: tuple[str, ...]
    """Modules that `run` imports. The supervisor imports them before it forks, so that the instances share them."""
    settings_file: str | None
    """A path in the data directory. The supervisor starts the service only if this file exists."""
    waits_for: str | None
    """A topic of the capability. The supervisor starts the service when this topic gets its first record."""
    bus: bool
    """False for a process without access to the bus, for example a deployment agent."""
    starts_last: bool
    """Whether it starts when the gateway and the functions are ready, and ends before they are asked to stop."""
    outside_home: bool
    """Whether it runs only in zones other than the home zone. There it starts before all other processes."""
    stops_after: tuple[str, ...]
    """Services whose processes end before its own are asked to stop, if they are stopped together. No cycles."""

    @property
    def required_options(self) -> tuple[str, ...]:
        """The options that all `instances` set. The service needs no default for them."""
        if not self.instances:
            return ()
        return tuple(name for name in self.options if all(name in instance for instance in self.instances))


@reject_unknown(ServiceDefinitionError)
def service(
    *positional: Never,
    name: str = "",
    reads: Topics = (),
    writes: Topics = (),
    options: str | Sequence[str] = (),
    settings: str | Sequence[str] = (),
    instances: Sequence[Options] = ({},),
    current: Callable[[Bus, TypeRegistry], Awaitable[Sequence[Options]]] | None = None,
    preload: str | Sequence[str] = (),
    settings_file: str | None = None,
    waits_for: str | None = None,
    bus: bool = True,
    starts_last: bool = False,
    outside_home: bool = False,
    stops_after: str | Sequence[str] = (),
) -> Callable[[Callable[[Process], Awaitable[None]]], Service]:
    """Declares a service in the `handlers` module of a capability. `Service` describes the options.

        @service(name="search.indexer", reads="shop.orders", options="shard", instances=[{"shard": "1"}])
        async def indexer(process: Process) -> None: ...

    Every process that runs functions imports that module. So import a large implementation in the service's body.

    Raises ServiceDefinitionError if the declaration is invalid, or has no `name`.
    """
    if positional:
        label = getattr(positional[0], "__name__", positional[0])
        raise ServiceDefinitionError(f'{label}: @service has no name=, expected @service(name="…") with parentheses')

    def declare(run: Callable[[Process], Awaitable[None]]) -> Service:
        if not (name and isinstance(name, str)):
            raise ServiceDefinitionError(f'{run.__name__}: name={name!r}, expected a name such as "search.indexer"')
        _check_run(name, run)
        _check_instances(name, instances, (*_to_names(options), *_to_names(settings)))
        first_paragraph = (inspect.getdoc(run) or "").partition("\n\n")[0]
        return Service(
            name=name,
            run=run,
            summary=first_paragraph.replace("\n", " "),
            reads=_to_topics(name, "reads", reads),
            writes=_to_topics(name, "writes", writes),
            options=_to_names(options),
            settings=_to_names(settings),
            instances=tuple(instances),
            current=current,
            preload=_to_names(preload),
            settings_file=settings_file,
            waits_for=waits_for,
            bus=bus,
            starts_last=starts_last or not bus,
            outside_home=outside_home,
            stops_after=_to_names(stops_after),
        )

    return declare


def _to_names(names: str | Sequence[str]) -> tuple[str, ...]:
    return (names,) if isinstance(names, str) else tuple(names)


def _check_run(name: str, run: Callable[..., object]) -> None:
    """Raises ServiceDefinitionError unless `run` is a coroutine function that can be called with a process."""
    if not inspect.iscoroutinefunction(run):
        raise ServiceDefinitionError(f"{name}: the service is not async, expected `async def`")
    if not handler_types.accepts_arguments(run, 1):
        raise ServiceDefinitionError(
            f"{name}: the service takes {handler_types.get_signature(run)}, expected (process)"
        )


def _check_instances(name: str, instances: Sequence[Options], declared_options: Sequence[str]) -> None:
    """Raises ServiceDefinitionError unless each instance can be written as a command line that the service accepts."""
    for instance in instances:
        if not isinstance(instance, Mapping):
            raise ServiceDefinitionError(
                f'{name}: instances={instances!r}, expected a list of dictionaries such as [{{"shard": "1"}}]'
            )
        for option, value in instance.items():
            if option not in declared_options:
                raise ServiceDefinitionError(
                    f"{name}: an instance sets {option!r}, expected only declared options; add it to options="
                )
            if not isinstance(value, str):
                raise ServiceDefinitionError(
                    f'{name}: an instance sets {option!r} to {value!r}, expected a string; write "{value}"'
                )


def _to_topics(name: str, option: str, topics: Topics) -> tuple[str, ...]:
    """Returns the names and patterns in `topics`. Raises ServiceDefinitionError if one is invalid."""
    names = []
    for topic in topics if isinstance(topics, Iterable) and not isinstance(topics, str) else (topics,):
        if is_event_class(topic):
            names.append(topic.__event__.topic)
        elif isinstance(topic, str) and validation.is_topic_name(topic.replace("*", "x")):
            names.append(topic)
        else:
            raise ServiceDefinitionError(
                f"{name}: {option}= contains {topic!r}, expected an event class, or a topic name of letters, digits, "
                "dots, underscores, dashes and *"
            )
    return tuple(dict.fromkeys(names))
