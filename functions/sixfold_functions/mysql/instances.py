"""Lists the processes that `sixfold up` starts for the databases."""

from __future__ import annotations

from sixfold.bus.base import Bus
from sixfold_events.type_registry import TypeRegistry
from sixfold_functions.mysql import topics

# The supervisor imports this module at each start. So modules that only databases need are imported in the functions.

Options = list[dict[str, str]]


async def list_databases(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options for one process per database."""
    return [{"database": name} for name in await topics.load_definitions(bus, registry)]


async def list_endpoints(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the options of each proxy process to start: one for each database whose server Sixfold runs itself."""
    return [
        {"database": name}
        for name, database in (await topics.load_definitions(bus, registry)).items()
        if not database.external
    ]


async def list_subscribed(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the options of the `mysql.rows` processes to start: one process per database with subscribed tables."""
    return [
        {"database": name} for name, database in (await topics.load_definitions(bus, registry)).items() if database.rows
    ]


async def list_servers(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options of each server process to start: one process per server of each database."""
    definitions = await topics.load_definitions(bus, registry)
    return [
        {"database": name, "server": server} for name, database in definitions.items() for server in database.servers
    ]


async def list_nodes(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options of each storage process to start: one per storage node of each database."""
    options: Options = []
    for name, database in (await topics.load_definitions(bus, registry)).items():
        from sixfold_functions.volume import client as volumes

        options += [
            {"database": name, "node": node} for node in await volumes.list_nodes(bus, registry, database.volume)
        ]
    return options
