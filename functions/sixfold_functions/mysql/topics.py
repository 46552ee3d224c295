"""Declares the MySQL topics, and reads and writes the database definitions and status reports in them."""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from sixfold import errors, publisher
from sixfold.bus import own_events, reader
from sixfold.bus.base import (
    LATEST,
    Bus,
    BusError,
    BusUnavailableError,
    Cleanup,
    TopicPartition,
    TopicSpec,
)
from sixfold.files.lock import FileLock
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.classes.event import get_key
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.mysql import (
    DatabaseAccountsSaved,
    DatabaseBackupChecked,
    DatabaseDefined,
    DatabaseGapFound,
    DatabaseServerReported,
    DatabaseSnapshotRequested,
)
from sixfold_functions.mysql.errors import DatabaseError

DATABASES = TopicSpec(name="mysql.databases", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
BACKUPS = TopicSpec(name="mysql.backups", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
ACCOUNTS = TopicSpec(name="mysql.accounts", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
REJECTED_ROWS = TopicSpec(name="mysql.rejected-rows", partitions=1, retention_ms=30 * 24 * 3_600_000)
_SERVERS = TopicSpec(name="mysql.servers", partitions=1, retention_ms=3_600_000)
TOPICS = (ACCOUNTS, REJECTED_ROWS, BACKUPS, DATABASES, _SERVERS)
SERVERS_MAX = 16
"""Maximum number of servers in one database: a primary and 15 replicas, as in Aurora."""
RETRY_S = 0.2
_NAME = re.compile(r"[a-z][a-z0-9-]{0,31}")
_RESERVED = ("mysql", "sys", "sixfold", "information-schema", "performance-schema")


def check_name(name: str) -> None:
    """Raises UsageError if `name` cannot be the name of a database."""
    if not _NAME.fullmatch(name) or name in _RESERVED:
        raise errors.UsageError(
            f"database {name!r}: expected a lower-case letter and up to 31 more letters, digits and hyphens, "
            f"other than {', '.join(_RESERVED)}"
        )


def get_database_directory(data_dir: Path, name: str) -> Path:
    """The directory of the database `name`. Everything in it can be made again from the volume and its backup."""
    return data_dir / "mysql" / name


def get_schema_name(database: DatabaseDefined) -> str:
    """Returns the name of the MariaDB schema that Sixfold creates in `database` for the user `admin`."""
    return database.origin.replace("-", "_")


def build_servers_topic(name: str) -> TopicSpec:
    """The topic on which the servers of the database `name` report."""
    return TopicSpec(name=f"mysql.servers.{name}", partitions=1, retention_ms=3_600_000)


async def _load_latest[E: Event](bus: Bus, registry: TypeRegistry, topic: TopicSpec, event_type: type[E]) -> list[E]:
    """Returns the last event of a type for each key of `topic`. Raises BusError."""
    events = dict[bytes | None, E]()

    def apply(event: Event) -> None:
        if isinstance(event, event_type):
            events[get_key(event)] = event

    await bus.create_topics([topic])
    await reader.read_once(bus, registry, topic.name, apply)
    return list(events.values())


async def load_definitions(bus: Bus, registry: TypeRegistry, *, deleted: bool = False) -> dict[str, DatabaseDefined]:
    """Returns all databases by name; with `deleted`, also those that no longer exist."""
    databases = await _load_latest(bus, registry, DATABASES, DatabaseDefined)
    return {
        database.name: database
        for database in sorted(databases, key=lambda database: database.name)
        if _NAME.fullmatch(database.name) and (deleted or not database.deleted)
    }


async def load_definition(process: Process, name: str, *, deleted: bool = False) -> DatabaseDefined:
    """Returns the settings of the database `name`. The name may be empty if there is only one database.

    With `deleted`, a name may be that of a deleted database. Raises UsageError if the database is not found.
    """
    databases = await load_definitions(process.require_bus(), process.registry, deleted=deleted and bool(name))
    if not name and len(databases) == 1:
        return next(iter(databases.values()))
    if not name and databases:
        raise errors.UsageError(f"there are several databases; name one of {', '.join(databases)}")
    if not name:
        raise errors.UsageError("there is no database; make one with: sixfold mysql create")
    if name not in databases:
        raise errors.unknown_name_error("database", name, databases, "`sixfold mysql list` shows all")
    return databases[name]


async def follow_definition(process: Process, database: DatabaseDefined) -> AsyncIterator[DatabaseDefined]:
    """Yields the current definition of `database`, and again whenever it may have changed. Waits while the bus fails."""
    bus = process.require_bus()
    while True:
        with contextlib.suppress(BusError):
            async with contextlib.aclosing(reader.follow_changes(bus, DATABASES.name)) as changes:
                async for _ in changes:
                    latest = (await load_definitions(bus, process.registry)).get(database.name)
                    if latest is not None and latest.volume == database.volume:
                        yield latest
        await process.clock.sleep(RETRY_S)


@contextlib.asynccontextmanager
async def lock_database(process: Process, name: str) -> AsyncIterator[None]:
    """Excludes this machine's other commands that change the database `name`. Load its definition inside the block.

    The name may be empty if there is only one database. Raises UsageError if it can name none.
    """
    if not _NAME.fullmatch(name):
        name = (await load_definition(process, name)).name
    lock = FileLock(process.data_dir / f"{DATABASES.name}.{name}.lock")
    async with lock.hold(process.clock, activity=f"waiting for another command that changes {name}"):
        yield


async def define(process: Process, database: DatabaseDefined, *, previous: DatabaseDefined | None) -> None:
    """Stores the settings of a database in place of `previous`. Its processes read them when they start.

    `previous` is None for a name that no database has had. Raises DatabaseError if another command has replaced
    `previous`, which `lock_database` prevents only on one machine.
    """
    await define_all(process, [(previous, database)])


async def define_all(process: Process, changes: Sequence[tuple[DatabaseDefined | None, DatabaseDefined]]) -> None:
    """Like `define`, for pairs of the previous settings and the new ones. They go into one batch of one partition."""
    bus = process.require_bus()
    name = " or ".join(database.name for _, database in changes)
    partition = TopicPartition(DATABASES.name, 0)
    await bus.create_topics([DATABASES, *(build_servers_topic(database.name) for _, database in changes)])
    records = [publisher.create_record(database, source="/mysql", clock=process.clock) for _, database in changes]
    lock = FileLock(process.data_dir / f"{DATABASES.name}.lock")
    async with lock.hold(process.clock, activity="waiting for another command that stores a database's settings"):
        offsets = await bus.written_offsets([partition])
        stored = await load_definitions(bus, process.registry, deleted=True)
        if any(stored.get(database.name) != previous for previous, database in changes):
            raise DatabaseError(f"another command has changed {name} since this one started; repeat this one")
        position, *_ = await bus.publish(records)
    if position.offset != offsets[partition].end:  # Kafka has no conditional write
        raise DatabaseError(
            f"a command on another machine changed a database at the same time. If that was {name}, its change may be "
            "lost. Repeat both commands, one after the other"
        )


async def publish_to_servers(process: Process, name: str, event: Event) -> None:
    """Publishes `event` to the servers of the database `name`. Raises BusError."""
    topic = build_servers_topic(name).name
    await process.require_bus().publish(
        [publisher.create_record(event, source=f"/mysql/{name}", clock=process.clock, topic=topic, partition=0)]
    )


async def follow_servers(process: Process, name: str) -> AsyncIterator[Event]:
    """Yields what the servers of the database `name` publish from now on. Waits while the bus is unavailable."""
    topic = build_servers_topic(name)
    bus = process.require_bus()
    partition = TopicPartition(topic.name, 0)
    await bus.create_topics([topic])
    async with bus.assign([partition], start=LATEST) as consumer:
        while True:
            try:
                fetched = await consumer.fetch(wait_s=5.0)
            except BusUnavailableError:
                await process.clock.sleep(RETRY_S)
                continue
            for record in fetched.get(partition, ()):
                event = own_events.try_decode(process.registry, record)
                if event is not None:
                    yield event


async def load_last_reports(process: Process, name: str) -> dict[str, DatabaseServerReported]:
    """Returns the last status report of each server of the database `name`.

    Only the newest records are read, so a server that has not reported for a long time is missing.
    """
    bus = process.require_bus()
    partition = TopicPartition(build_servers_topic(name).name, 0)
    await bus.create_topics([build_servers_topic(name)])
    ends = await reader.end_offsets(bus, [partition])
    reports: dict[str, DatabaseServerReported] = {}
    for record in await reader.read_last_records(bus, ends, 8 * SERVERS_MAX):
        event = own_events.try_decode(process.registry, record)
        if isinstance(event, DatabaseServerReported):
            reports[event.server] = event
    return reports


async def publish_to_backups(process: Process, event: Event, topic: TopicSpec = BACKUPS) -> None:
    """Publishes the result of a check of a backup, a gap, a request for a snapshot, or accounts. Raises BusError."""
    bus = process.require_bus()
    await bus.create_topics([topic])
    await bus.publish([publisher.create_record(event, source="/mysql", clock=process.clock)])


async def load_backup_events[BackupEvent: (DatabaseBackupChecked, DatabaseGapFound, DatabaseSnapshotRequested)](
    process: Process, volume: str, event_type: type[BackupEvent]
) -> list[BackupEvent]:
    """Returns the events of a type about the backup of `volume`: the last one for each key. Raises BusError."""
    events = await _load_latest(process.require_bus(), process.registry, BACKUPS, event_type)
    return [event for event in events if event.volume == volume]


async def load_saved_accounts(process: Process, volume: str) -> DatabaseAccountsSaved | None:
    """Returns the last saved accounts of the database with `volume`; None if there are none. Raises BusError."""
    events = await _load_latest(process.require_bus(), process.registry, ACCOUNTS, DatabaseAccountsSaved)
    return next((event for event in events if event.volume == volume), None)


async def load_last_check(process: Process, volume: str) -> DatabaseBackupChecked | None:
    """Returns the result of the last check of the backup of `volume`; None before the first."""
    return next(iter(await load_backup_events(process, volume, DatabaseBackupChecked)), None)
