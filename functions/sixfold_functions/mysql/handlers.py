"""The services of MySQL databases. Each database has its own processes, and its own volume for its log."""

from __future__ import annotations

import asyncio
import functools
import os
import socket

from sixfold import errors, service
from sixfold.concurrency.tasks import race
from sixfold.network import zones
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_events.types.zones import ZoneReported
from sixfold_functions.mysql import instances, topics
from sixfold_functions.shared.zones import zone_client

VOLUME_TOPICS = "volume.*.mysql*"
"""The topics of the databases' volumes, such as `volume.redo.mysql-shop`."""
KMS_SETTINGS = ("kms-role", "kms-token-file", "gateway-url")


async def _load_own_zone(process: Process, database: DatabaseDefined) -> ZoneReported | None:
    """Returns the zone that gives `process` its addresses; None if the database is on one machine."""
    if not database.zones:
        return None
    return (await zone_client.load_reports(process.require_bus())).get(zones.get_name())


@service(
    name="mysql.storage",
    reads=("mysql.databases", VOLUME_TOPICS),
    writes=VOLUME_TOPICS,
    options=("database", "node"),
    settings="scrub-mb-per-s",
    instances=(),
    current=instances.list_nodes,
    preload="sixfold_functions.volume.client",
    stops_after=("mysql.server", "mysql.backup"),
)
async def run_storage(process: Process) -> None:
    """Stores one of the six copies of a database's log, as `volume.storage` does."""
    from sixfold_functions.volume import client as volumes

    database = await topics.load_definition(process, process.options.get("database", ""))
    process.options = {**process.options, "volume": database.volume}
    await volumes.run_storage(process)


@service(
    name="mysql.server",
    reads=("mysql.databases", "mysql.accounts", "mysql.backups", "mysql.servers.*", "system.zones", VOLUME_TOPICS),
    writes=("mysql.accounts", "mysql.backups", "mysql.servers.*", VOLUME_TOPICS),
    options=("database", "server"),
    settings=("host", "backup-url", *KMS_SETTINGS),
    instances=(),
    current=instances.list_servers,
)
async def run_server(process: Process) -> None:
    """Runs one MariaDB of a database with its binlog server. The primary also writes the database's volume."""
    from sixfold_functions.mysql import addresses, connection_files, keys, member
    from sixfold_functions.mysql.engine import engine
    from sixfold_functions.mysql.server import monitor, server

    async def run(database: DatabaseDefined, database_keys: keys.Keys) -> None:
        name = process.options.get("server", "")
        if name not in database.servers:
            raise errors.UsageError(f"--server {name!r}: expected one of {', '.join(database.servers)}")
        zone = await _load_own_zone(process, database)
        host = zone.names[0] if zone else process.options.get("host", addresses.get_default_server_host(database))
        local_member = member.Member(process, database, database_keys, name, host, zone.host if zone else "")
        feed = local_member.feed
        mariadb: engine.Engine | None = None

        async def reload_secrets() -> None:
            feed.reload_secrets()
            if mariadb is not None:
                await mariadb.reload_certificate(feed.names)

        async def follow_zones() -> None:
            async for reports in zone_client.follow_reports(process):
                if (names := addresses.list_certificate_names(reports)) != feed.names:
                    feed.names[:] = names  # in place, because a MariaDB that is starting has this list
                    await reload_secrets()

        if zone:
            feed.names = addresses.list_certificate_names(await zone_client.load_reports(process.require_bus()))
        elif not engine.is_loopback(database.host):
            feed.names += [*tls_settings.parse_names(os.environ), socket.gethostname()]
        feed.reload_secrets()

        async def on_rotation(latest: DatabaseDefined) -> None:
            await reload_secrets()
            connection_files.refresh(process, latest, database_keys)
            local_member.update(secret_versions=latest.secret_versions)

        database_keys.on_rotation = on_rotation
        local_member.update(secret_versions=database.secret_versions)
        programs = await asyncio.to_thread(engine.find_programs)
        directory = await instances.claim_server_directory(process, database, name)
        mariadb = engine.Engine(programs, directory, database_keys, process.clock)
        server_monitor = monitor.Monitor(local_member, mariadb)
        serving = local_member.run(server.Server(local_member, mariadb).serve)
        await race(serving, server_monitor.run(), *([follow_zones()] if zone else []))

    await keys.run_with_keys(process, run)


@service(
    name="mysql.rows",
    reads=("mysql.databases", "mysql.servers.*", "mysql.rows.*", VOLUME_TOPICS),
    writes=("mysql.rows.*", "mysql.rejected-rows", "system.schemas", VOLUME_TOPICS),
    options="database",
    settings=KMS_SETTINGS,
    instances=(),
    current=instances.list_subscribed,
)
async def run_rows(process: Process) -> None:
    """Publishes the changes of a database's subscribed tables, to the topics that the subscriptions name."""
    from sixfold_functions.mysql import keys
    from sixfold_functions.mysql.rows import publisher

    await keys.run_with_keys(process, functools.partial(publisher.run, process))


@service(
    name="mysql.endpoint",
    reads=("mysql.databases", "mysql.servers.*", "system.zones"),
    options="database",
    settings="host",
    instances=(),
    current=instances.list_endpoints,
)
async def run_endpoint(process: Process) -> None:
    """Forwards connections to a database's primary, replicas and binlog server."""
    from sixfold_functions.mysql.endpoint import endpoint

    database = await topics.load_definition(process, process.options.get("database", ""))
    zone = await _load_own_zone(process, database)
    proxy = endpoint.Endpoint(process, database, process.options.get("host", zone.host if zone else database.host))
    await process.unless_stopped(proxy.run())


@service(
    name="mysql.backup",
    reads=("mysql.databases", "mysql.backups", VOLUME_TOPICS),
    writes=("mysql.backups", "system.zones", VOLUME_TOPICS),
    options="database",
    settings=KMS_SETTINGS,
    instances=(),
    current=instances.list_databases,
    stops_after="mysql.server",
)
async def run_backup(process: Process) -> None:
    """Backs up a database's log, checks that it can be restored, and stores snapshots."""
    from sixfold_functions.mysql.backup import service as backup_service

    await backup_service.run(process)
