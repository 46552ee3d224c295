"""`App`: a named set of functions, as run by `sixfold run module:app`."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from sixfold import errors
from sixfold.declaration import identity
from sixfold.declaration.functions import (
    AnyFunction,
    DuplicateFunctionError,
    Function,
    FunctionGroup,
    Hook,
    Opener,
    extend,
    format_callable,
    to_tuple,
)
from sixfold.files import system_file
from sixfold_events import AnyEvent, Event, is_event_class

if TYPE_CHECKING:
    from sixfold.client.async_client import Client
    from sixfold.client.hosting import ClientSpec
    from sixfold.client.sync_client import SyncClient
    from sixfold.workflows.declaration import AnyWorkflow


def list_functions(targets: Iterable[AnyFunction | AnyWorkflow]) -> tuple[AnyFunction, ...]:
    """Returns `targets` with each workflow replaced by its functions and those of its children.

    Raises UsageError for anything else.
    """
    functions: list[AnyFunction] = []
    for target in targets:
        if isinstance(target, Function):
            functions.append(target)
        elif isinstance(target, FunctionGroup):
            functions += [function for function in target.list_functions() if function not in functions]
        else:
            raise errors.UsageError(
                f"expected a function or a workflow, found {format_callable(target)}; decorate it with @function or "
                "@workflow(…)"
            )
    return tuple(functions)


@dataclass(frozen=True, init=False)
class App:
    """A named set of functions and workflows, for example `App("orders", functions=(accept, ship))`."""

    name: str
    functions: tuple[AnyFunction, ...]
    """A workflow is here as its two functions."""
    events: Sequence[type[AnyEvent]]
    """Event types that clients publish and no function of the app declares."""
    resources: Opener | Sequence[Opener]
    """Resources of all its functions. They are opened before those that a function declares."""
    around: Hook | Sequence[Hook]
    """Hooks of all its functions. They run outside those that a function declares."""
    _sync_clients: dict[object, SyncClient] = field(init=False, repr=False, compare=False)

    def __init__(
        self,
        name: str,
        functions: Iterable[AnyFunction | AnyWorkflow] = (),
        events: Sequence[type[AnyEvent]] = (),
        *,
        resources: Opener | Sequence[Opener] = (),
        around: Hook | Sequence[Hook] = (),
    ) -> None:
        if not isinstance(name, str):
            raise errors.UsageError(f'expected a name as in App("shop", functions=[…]), found a {type(name).__name__}')
        if not isinstance(events, Sequence) or not all(map(is_event_class, events)):
            raise errors.UsageError(f"app {name}: expected a list of event classes in events=, found {events}")
        extended = (extend(function, to_tuple(resources), to_tuple(around)) for function in list_functions(functions))
        vars(self).update(
            name=name,
            functions=tuple(extended),
            events=tuple(events),
            resources=resources,
            around=around,
            _sync_clients={},
        )
        names = [function.name for function in self.functions]
        for function_name in names:
            if names.count(function_name) > 1:
                raise DuplicateFunctionError(
                    f"app {name}: two functions are named {function_name!r}; rename one with name="
                )
        identity.memberships.update(dict.fromkeys(self.functions, identity.Membership(name, names)))

    @property
    def event_classes(self) -> tuple[type[Event], ...]:
        """The classes of `events`, and those that the functions consume, read, emit and reply with."""
        used = (cls for function in self.functions for cls in function.event_classes)
        return tuple(dict.fromkeys([*used, *cast("Sequence[type[Event]]", self.events)]))

    def client(
        self, bus_url: str | None = None, *, data_dir: Path | None = None
    ) -> AbstractAsyncContextManager[Client]:
        """Opens a client that publishes events, requests replies and reads tables::

            async with app.client() as client:
                accepted = await client.request(OrderPlaced(order_id="o-1", amount_cents=1999), timeout_s=5)

        The defaults are those of the command line. `data_dir` is SIXFOLD_DATA_DIR or `./.sixfold`. `bus_url` is
        SIXFOLD_BUS, the bus of the system in that directory, or the embedded log. While a `Harness` is open, the client
        uses its bus instead, whatever the arguments are. Raises the errors of `open_bus`.
        """
        from sixfold.client import hosting

        return hosting.open_client(self._describe_client(bus_url, data_dir))

    def running(
        self, bus_url: str | None = None, *, data_dir: Path | None = None
    ) -> AbstractAsyncContextManager[Client]:
        """Runs the functions in the current event loop during an `async with` block, such as an ASGI lifespan.

        It creates missing topics, and yields a client once the functions have started. It raises the error of a start
        that fails. `client.check()` reports a function that stops later, and the end of the block raises its error.
        The end also waits for running handlers and commits their results.

        The arguments are those of `client`. While a `Harness` is open, it starts nothing and yields a client of that.

        Raises DuplicateFunctionError if another app of this process runs a function of the same name on the bus, and
        UsageError if harnesses are open, but none runs a function of the app.
        """
        from sixfold.client import hosting

        if not self.functions:
            raise errors.UsageError(f"app {self.name}: expected functions to run, found none; use app.client()")
        return hosting.run_app(self._describe_client(bus_url, data_dir))

    def sync_client(
        self, bus_url: str | None = None, *, data_dir: Path | None = None, timeout_s: float = 30.0
    ) -> SyncClient:
        """Returns a client for code without an event loop. All threads can share it, and it survives a fork.

        It connects at its first use, so a module can create it at import. Calls with the same arguments return the same
        client. `timeout_s` limits each call. The other arguments are those of `client`.
        """
        from sixfold.client import hosting
        from sixfold.client.sync_client import SyncClient

        open_client = functools.partial(hosting.open_client, self._describe_client(bus_url, data_dir))
        client = SyncClient(open_client, timeout_s=timeout_s)
        return self._sync_clients.setdefault((bus_url, data_dir, timeout_s), client)

    def _describe_client(self, bus_url: str | None, data_dir: Path | None) -> ClientSpec:
        from sixfold.client.hosting import ClientSpec

        # Cached, so that a client that connects again keeps its bus after a change of the working directory.
        locate = functools.cache(functools.partial(system_file.locate, data_dir, bus_url))
        return ClientSpec(self.name, self.event_classes, locate, self.functions)

    async def request(
        self, event: AnyEvent, timeout_s: float = 30.0, *, bus_url: str | None = None, data_dir: Path | None = None
    ) -> Any:
        """Publishes `event` and returns the reply of a function.

        Each call opens a client of its own; for many requests, use `client`. Raises the errors of `Client.request`.
        """
        async with self.client(bus_url, data_dir=data_dir) as client:
            return await client.request(event, timeout_s=timeout_s)
