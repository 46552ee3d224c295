"""Lists the processes that `sixfold up` starts for the databases on this machine, and removes what they leave."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from pathlib import Path

from sixfold.bus.base import Bus, UnknownTopicError
from sixfold.files import private_files
from sixfold.files.lock import FileLock
from sixfold.files.state_file import StateFile
from sixfold.network import zones
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import addresses, topics

# The supervisor imports this module at each start. So modules that only databases need are imported in the functions.

Options = list[dict[str, str]]
SERVER_VOLUME = StateFile("mysql/*/servers/*/volume", str, on_damage="recreate")
"""The volume from which the files in a server's directory come."""


def _runs_here(zone: str) -> bool:
    """Whether this machine runs the processes of `zone`. An empty name stands for the first home zone."""
    if zone and zones.is_multi_zone():
        return zone == zones.get_name()
    return not zones.get_first_home_url()


async def list_databases(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options for one process per database."""
    return [{"database": name} for name in await topics.load_definitions(bus, registry)]


async def list_endpoints(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the options of each proxy process to start: one for each database that runs in this zone."""
    return [
        {"database": name}
        for name, database in (await topics.load_definitions(bus, registry)).items()
        if any(map(_runs_here, database.zones or [""]))
    ]


async def list_subscribed(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the options of the `mysql.rows` processes to start: one process per database with subscribed tables."""
    return [
        {"database": name} for name, database in (await topics.load_definitions(bus, registry)).items() if database.rows
    ]


async def list_servers(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options of each server process to start."""
    return [
        {"database": name, "server": server}
        for name, database in (await topics.load_definitions(bus, registry)).items()
        for server in database.servers
        if _runs_here(addresses.get_server_zone(database, server))
    ]


async def list_nodes(bus: Bus, registry: TypeRegistry) -> Options:
    """Returns the command-line options of each storage process to start."""
    options: Options = []
    for name, database in (await topics.load_definitions(bus, registry)).items():
        from sixfold_functions.volume import client as volumes

        nodes = await volumes.list_supervised_nodes(bus, registry, database.volume)
        options += [{"database": name, "node": node} for node in nodes]
    return options


async def sync_zone(process: Process) -> None:
    """Places the nodes of new databases, and deletes this zone's files of deleted databases and removed servers."""
    for database in (await topics.load_definitions(process.require_bus(), process.registry, deleted=True)).values():
        from sixfold_functions.volume import client as volumes

        if not database.deleted:
            await volumes.assign_zones(process, database.volume)
            await delete_removed_servers(process, database)
        elif volumes.get_node_directory(process.data_dir, database.volume, "").exists():
            with contextlib.suppress(volumes.NodeRunningError, UnknownTopicError):  # the last zone deletes the topics
                await volumes.delete_local_nodes(process, database.volume)
                await _delete_files(process, database)
                await delete_data(process, database)
        elif not any(topics.get_database_directory(process.data_dir, database.name).glob("servers/*")):
            await _delete_files(process, database)  # it has replaced another database, which has taken its servers


async def claim_server_directory(process: Process, database: DatabaseDefined, server: str) -> Path:
    """Returns the directory of `server`. After `sixfold mysql replace`, it first moves the files of its volume there.

    Those of another volume wait beside the databases' directories, until their own server starts.
    """
    root = topics.get_database_directory(process.data_dir, "")
    directory = root / database.name / "servers" / server
    marker = directory / "volume"
    if SERVER_VOLUME.read(marker) == database.volume:
        return directory  # without a write, because a server with a full disk must start to report that
    async with FileLock(process.data_dir / "mysql.servers.lock").hold(
        process.clock, activity="moving a server's files"
    ):
        volume = SERVER_VOLUME.read(marker) or database.secrets_volume or database.volume
        if volume != database.volume and directory.exists():
            SERVER_VOLUME.write(marker, volume)
            parked = root / f"{volume}.parked" / "servers"
            private_files.make_directory(parked)
            directory.rename(parked / server)
        private_files.make_directory(directory.parent)
        for other in root.glob(f"*/servers/{server}/volume"):
            if not directory.exists() and SERVER_VOLUME.read(other) == database.volume:
                other.parent.rename(directory)
        private_files.make_directory(directory)
        SERVER_VOLUME.write(marker, database.volume)
    return directory


async def delete_removed_servers(process: Process, database: DatabaseDefined) -> None:
    """Deletes this machine's files of the servers that `database` no longer has."""
    for directory in topics.get_database_directory(process.data_dir, database.name).glob("servers/*"):
        if directory.name not in database.servers:
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


async def delete_data(process: Process, database: DatabaseDefined) -> None:
    """Deletes the volume, the topics and the local files of `database`, but not its backup.

    Remove its processes first. Raises BusError and NodeRunningError.
    """
    from sixfold_functions.mysql.rows import progress
    from sixfold_functions.volume import client as volumes

    bus = process.require_bus()
    await volumes.delete_volume(process, database.volume)
    own_topics = {topics.build_servers_topic(database.name).name, progress.build_checkpoint_topic(database.name).name}
    for topic in await bus.topics(own_topics):
        with contextlib.suppress(UnknownTopicError):  # another zone was faster
            await bus.delete_topic(topic)
    await _delete_files(process, database)


async def _delete_files(process: Process, database: DatabaseDefined) -> None:
    for name in (database.name, f"{database.volume}.parked"):
        await asyncio.to_thread(
            shutil.rmtree, topics.get_database_directory(process.data_dir, name), ignore_errors=True
        )
