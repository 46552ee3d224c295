"""Entry points of a database's processes, and which of them `sixfold up` starts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from sixfold import errors
from sixfold.bus.base import Bus
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import topics

if TYPE_CHECKING:
    from sixfold_functions.mysql.keys import Keys

# The supervisor imports this module at each start. So modules that only databases need are imported in the functions.

Options = list[dict[str, str]]


async def databases(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options for one process per database."""
    return [{"database": name} for name in await topics.load_definitions(bus, registry)]


async def endpoints(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the options of each proxy process to start: one for each database whose server Sixfold runs itself."""
    return [
        {"database": name}
        for name, database in (await topics.load_definitions(bus, registry)).items()
        if not database.external
    ]


async def subscribed(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the options of the `mysql.rows` processes to start: one process per database with subscribed tables."""
    return [
        {"database": name} for name, database in (await topics.load_definitions(bus, registry)).items() if database.rows
    ]


async def servers(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options of each server process to start: one process per server of each database."""
    definitions = await topics.load_definitions(bus, registry)
    return [
        {"database": name, "server": server} for name, database in definitions.items() for server in database.servers
    ]


async def nodes(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options of each storage process to start: one per storage node of each database."""
    options: Options = []
    for name, database in (await topics.load_definitions(bus, registry)).items():
        from sixfold_functions.volume import client as volumes

        options += [
            {"database": name, "node": node} for node in await volumes.list_nodes(bus, registry, database.volume)
        ]
    return options


async def run_storage(process: Process) -> None:
    """Runs one storage node of a database's volume: `sixfold run mysql.storage --database shop --node a1`."""
    from sixfold_functions.volume import client as volumes

    database = await topics.load_definition(process, process.options.get("database", ""))
    process.options = {**process.options, "volume": database.volume}
    await volumes.run_storage(process)


async def run_with_keys(process: Process, run: Callable[[DatabaseDefined, Keys], Coroutine[Any, Any, None]]) -> None:
    """Unlocks the keys of the database that `--database` names, then calls `run` with the database and its keys.

    Waits while KMS is unavailable. If the process is stopped meanwhile, `run` is not called.
    """
    from sixfold_functions.mysql import keys
    from sixfold_functions.volume import client as volumes

    database = await topics.load_definition(process, process.options.get("database", ""))
    if database_keys := await volumes.unless_stopped(process, keys.unlock(process, database)):
        await run(database, database_keys)


async def run_server(process: Process) -> None:
    """Runs one server: `sixfold run mysql.server --database shop --server a`."""
    from sixfold_functions.mysql import engine, member, protect, server

    async def run(database: DatabaseDefined, keys: Keys) -> None:
        name = process.options.get("server", "")
        if name not in database.servers:
            raise errors.UsageError(f"--server {name!r}: expected one of {', '.join(database.servers)}")
        local_member = member.Member(process, database, keys, name, process.options.get("host", "127.0.0.1"))
        if database.external:
            await local_member.run(protect.Protector(local_member, database.external).serve)
        else:
            await local_member.run(server.Server(local_member, await asyncio.to_thread(engine.find_programs)).serve)

    await run_with_keys(process, run)


async def run_rows(process: Process) -> None:
    """Publishes the changes of a database's subscribed tables: `sixfold run mysql.rows --database shop`."""
    from sixfold_functions.mysql.rows import publisher

    await run_with_keys(process, lambda database, keys: publisher.run(process, database, keys))


async def run_endpoint(process: Process) -> None:
    """Forwards connections to a database's servers: `sixfold run mysql.endpoint --database shop`."""
    from sixfold_functions.mysql import endpoint
    from sixfold_functions.volume import client as volumes

    database = await topics.load_definition(process, process.options.get("database", ""))
    proxy = endpoint.Endpoint(process, database, process.options.get("host", database.host))
    await volumes.unless_stopped(process, proxy.run())
