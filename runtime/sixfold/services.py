"""`@service`: declares a long-running process of a capability, with the topics that it reads and writes."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sixfold.bus.base import Bus
    from sixfold.process import Process
    from sixfold_events.type_registry import TypeRegistry

Options = Mapping[str, str]
"""The command-line options of one process: `{"node": "a1"}` for `--node a1`."""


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
    bus: bool
    """False for a process without access to the bus, for example a deployment agent."""
    outside_home: bool
    """Whether it runs only in zones other than the home zone. There it starts before all other processes."""


def service(
    *,
    name: str,
    reads: str | Sequence[str] = (),
    writes: str | Sequence[str] = (),
    options: str | Sequence[str] = (),
    settings: str | Sequence[str] = (),
    instances: Sequence[Options] = ({},),
    current: Callable[[Bus, TypeRegistry], Awaitable[Sequence[Options]]] | None = None,
    preload: str | Sequence[str] = (),
    settings_file: str | None = None,
    bus: bool = True,
    outside_home: bool = False,
) -> Callable[[Callable[[Process], Awaitable[None]]], Service]:
    """Declares a service in the `handlers` module of a capability. `Service` describes the options.

        @service(name="search.indexer", reads="shop.orders", options="shard", instances=[{"shard": "1"}])
        async def indexer(process: Process) -> None: ...

    Every process that runs functions imports that module. So import a large implementation in the service's body.
    """

    def declare(run: Callable[[Process], Awaitable[None]]) -> Service:
        first_paragraph = (inspect.getdoc(run) or "").partition("\n\n")[0]
        return Service(
            name=name,
            run=run,
            summary=first_paragraph.replace("\n", " "),
            reads=_to_names(reads),
            writes=_to_names(writes),
            options=_to_names(options),
            settings=_to_names(settings),
            instances=tuple(instances),
            current=current,
            preload=_to_names(preload),
            settings_file=settings_file,
            bus=bus,
            outside_home=outside_home,
        )

    return declare


def _to_names(names: str | Sequence[str]) -> tuple[str, ...]:
    return (names,) if isinstance(names, str) else tuple(names)
