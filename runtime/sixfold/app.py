"""`App`: a named set of functions, as run by `sixfold run module:app`."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from sixfold import errors
from sixfold.functions import AnyFunction
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.system import RequestFailed

if TYPE_CHECKING:
    from sixfold.request_reply import Client


class DuplicateFunctionError(errors.SixfoldError):
    """Two functions of an app have the same name. They would share a consumer group."""


@dataclass(frozen=True)
class App:
    """A named set of functions, for example `App("orders", functions=(accept, ship))`."""

    name: str
    functions: tuple[AnyFunction, ...]

    def __post_init__(self) -> None:
        names = [function.name for function in self.functions]
        for name in names:
            if names.count(name) > 1:
                raise DuplicateFunctionError(
                    f"app {self.name}: two functions are named {name!r}; rename one with name="
                )

    @contextlib.asynccontextmanager
    async def client(self, bus_url: str | None = None, *, data_dir: Path | None = None) -> AsyncIterator[Client]:
        """Opens a client that publishes events, requests replies and reads tables::

            async with app.client() as client:
                accepted = await client.request(OrderPlaced(order_id="o-1", amount_cents=1999), timeout_s=5)

        The defaults are those of the command line. `data_dir` is SIXFOLD_DATA_DIR or `./.sixfold`. `bus_url` is
        SIXFOLD_BUS, the bus of the system in that directory, or the embedded log. Raises the errors of `open_bus`.
        """
        from sixfold import encryption
        from sixfold.bus import open_bus
        from sixfold.files import system_file
        from sixfold.process import Process
        from sixfold.request_reply import Client
        from sixfold.schema_registry.resolver import open_schemas

        classes = [cls for function in self.functions for cls in (*function.on, *function.emits, *function.replies)]
        registry = TypeRegistry([*classes, RequestFailed])
        directory, bus_url = system_file.locate(data_dir, bus_url)
        async with open_bus(bus_url, data_dir=directory) as bus:
            process = Process(name=f"client-of-{self.name}", data_dir=directory, registry=registry, bus=bus)
            try:
                encryptor = (
                    await process.resources.get(encryption.open_encryptor)
                    if encryption.has_encrypted_fields(classes)
                    else None
                )
                schemas = await process.resources.get(open_schemas)
                source = f"/apps/{self.name}"
                async with Client(bus, registry, source=source, encryptor=encryptor, schemas=schemas) as client:
                    yield client
            finally:
                await process.resources.close()

    async def request(
        self, event: Event, timeout_s: float = 30.0, *, bus_url: str | None = None, data_dir: Path | None = None
    ) -> Event:
        """Publishes `event` and returns the reply of a function.

        Each call opens a client of its own; for many requests, use `client`. Raises the errors of `Client.request`.
        """
        async with self.client(bus_url, data_dir=data_dir) as client:
            return await client.request(event, timeout_s=timeout_s)
