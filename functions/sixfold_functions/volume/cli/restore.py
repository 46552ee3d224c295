"""`sixfold volume restore`, `clone`, `serve` and `delete`: creates volumes from a backup, runs and deletes them."""

from __future__ import annotations

import asyncio
import signal
from typing import Annotated

import msgspec
import typer

from sixfold import errors
from sixfold.bus.base import Bus, TopicPartition
from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.concurrency.tasks import race
from sixfold.concurrency.waits import Wait
from sixfold.files import system_file
from sixfold.machine import times
from sixfold.process import Process
from sixfold_functions.volume import topics
from sixfold_functions.volume.backup import archive, keys, object_format, system
from sixfold_functions.volume.backup.restore import RestoreError
from sixfold_functions.volume.backup.snapshot_client import Backup
from sixfold_functions.volume.backup.stores import VolumeStore
from sixfold_functions.volume.cli import backups
from sixfold_functions.volume.nodes import deletion, discovery, disk, node_client
from sixfold_functions.volume.nodes.local_cluster import LocalCluster
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker import status

REPLY_TIMEOUT_S = 2.0
"""A storage node on another machine that does not reply within this time counts as stopped."""


class CreatedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that was created by `restore` or `clone`."""

    volume: str
    source: str
    url: str
    at: str
    at_ms: int
    first_lsn: int
    """First LSN of its log. A snapshot stands for the records before."""
    last_lsn: int
    shared: bool
    directories: list[str]
    """Directories of the nodes' logs that were created here; empty if each node creates its own."""
    seconds: float


Lsn = Annotated[
    int | None, typer.Option("--to-lsn", min=1, help="Instead of a time: the last LSN of an append.", metavar="LSN")
]


@command()
async def restore(
    ctx: typer.Context,
    new: backups.New,
    to: Annotated[
        str | None,
        typer.Option(
            "--to", help="The time, for example 2026-11-25T12:00:03Z; by default the latest.", metavar="TIMESTAMP"
        ),
    ] = None,
    lsn: Lsn = None,
    source: backups.From = None,
    volume: backups.Source = placement.DEFAULT_VOLUME,
) -> Result:
    """Create a volume with the records of a backup up to a given time. Needs only the object store.

    With the name of the volume that was backed up, a lost volume comes back on an empty data directory. Its backup
    continues in the same place.

    Example:  sixfold volume restore yesterday --to 2026-11-25T12:00:03Z
    """
    if new != volume:
        return await _create_from_options(ctx, new, to, lsn, source, volume, shared=False)
    store = backups.open_store(ctx, source)
    restored = await _restore_in_place(ctx, volume, to, lsn, store)
    run = "sixfold up" if volume == placement.DEFAULT_VOLUME else f"sixfold volume serve {volume}"
    message = f"volume {volume} is back as of {times.format_optional_time(restored.at_ms)}. Run it with: {run}"
    return Result(restored, message + await _format_kms_note(store, volume))


async def _format_kms_note(store: VolumeStore, volume: str) -> str:
    """Returns a line about the KMS keys that the backup of `volume` needs; empty if it is not encrypted."""
    stored = await asyncio.to_thread(keys.read, archive.Archive(store, volume))
    kms_keys = ", ".join(sorted({key.kms_key for key in stored if key.wrapped_key}))
    if not kms_keys:
        return ""
    return (
        f"\nIt is encrypted. Reads and appends need the KMS that has {kms_keys}; a new key with the same alias does "
        "not work. If that KMS is lost too, restore the whole system instead: sixfold backup restore"
    )


async def _restore_in_place(
    ctx: typer.Context, volume: str, to: str | None, lsn: int | None, store: VolumeStore
) -> system.RestoredVolume:
    topics.check_name(volume)
    if lsn is not None:
        raise errors.UsageError("a volume comes back under its own name only to a time; use --to, or another name")
    at_ms = times.parse_time(to) if to is not None else None
    backup = archive.Archive(store, volume)
    async with base.process(ctx) as process:
        with Wait(f"restoring volume {volume}") as wait:
            return await system.restore_volume(
                process, backup, at_ms, progress=lambda _, done, last: wait.count(done, last, "records")
            )


@command()
def delete(
    ctx: typer.Context,
    volume: Annotated[str, typer.Argument(help="Name of the volume.", metavar="NAME")],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Delete it although its backup lacks records.")] = False,
) -> Result:
    """Delete the topics of a stopped volume, and its nodes in this data directory. Its backup stays.

    In a system with zones, run it in each zone. Nodes that you run elsewhere keep their directories; delete those
    before they start again.

    Example:  sixfold volume delete yesterday --force
    """
    if not yes and not typer.confirm(f"Delete volume {volume} with all records that its backup lacks?", err=True):
        raise errors.UsageError("nothing was deleted")
    if zones := base.run(_delete(ctx, volume, force=force)):
        raise errors.UsageError(
            f"the copies of volume {volume} in this data directory are deleted, but zone {', '.join(zones)} still has "
            "some; repeat this command there"
        )
    hint = "" if force else f" To bring it back from its backup: sixfold volume restore {volume} --volume {volume}"
    message = f"volume {volume} is deleted.{hint}"
    return Result({"deleted": volume}, message)


async def _delete(ctx: typer.Context, volume: str, *, force: bool) -> list[str]:
    specs = topics.build_specs(volume)
    async with base.process(ctx) as process:
        bus = process.require_bus()
        data_dir = process.data_dir
        existing = await bus.topics()
        if (
            not any(spec.name in existing for spec in specs)
            and not disk.get_node_directory(data_dir, volume, "").exists()
        ):
            raise errors.UsageError(f"there is no volume {volume}; check its name, --data-dir and --bus")
        if placement.belongs_to_system(volume) and system_file.read_if_running(data_dir):
            cure = "stop it first: sixfold down"
            if placement.belongs_to_database(volume):
                cure = "it holds the commits of a database, so delete that instead: sixfold mysql delete NAME"
            raise errors.UsageError(f"the running system uses volume {volume}; {cure}")
        await bus.create_topics(specs)  # an interrupted run has left only some
        async with node_client.open_client(process, volume) as client:
            if running := await client.request_all(timeout_s=REPLY_TIMEOUT_S):
                raise errors.UsageError(f"nodes {', '.join(running)} of volume {volume} are running; stop them first")
        with deletion.lock_nodes(data_dir, volume):
            if not force:
                await _check_backup(ctx, volume, await status.read_announced_lsn(bus, process.registry, volume))
        return await deletion.delete_volume(process, volume)


async def _check_backup(ctx: typer.Context, volume: str, durable_lsn: int) -> None:
    backup = archive.Archive(backups.open_store(ctx, None), volume)
    await asyncio.to_thread(backup.refresh)
    if not backup.chain.last_lsn:
        raise errors.UsageError(f"{backup.url} has no records of volume {volume}; to lose them all, add --force")
    if backup.chain.last_lsn < durable_lsn:
        raise errors.UsageError(
            f"volume {volume} has records up to LSN {durable_lsn}, but its backup in {backup.url} ends at LSN "
            f"{backup.chain.last_lsn}; run the volume until `sixfold volume list-backups` shows them, or add --force to "
            "lose them"
        )


@command()
async def clone(
    ctx: typer.Context,
    new: backups.New,
    to: Annotated[
        str | None,
        typer.Option("--to", help="An earlier time; by default all records that are durable now.", metavar="TIMESTAMP"),
    ] = None,
    lsn: Lsn = None,
    source: backups.From = None,
    volume: backups.Source = placement.DEFAULT_VOLUME,
) -> Result:
    """Create a volume that shares the records of another one. Nothing is copied, whatever its size.

    The clone reads these records from the backup, so the backup must be kept as long as the clone exists.

    Example:  sixfold volume clone experiment
    """
    return await _create_from_options(ctx, new, to, lsn, source, volume, shared=True)


async def _create_from_options(
    ctx: typer.Context, new: str, to: str | None, lsn: int | None, source: str | None, volume: str, *, shared: bool
) -> Result:
    at_ms = times.parse_time(to) if to is not None else None
    topics.check_name(new)
    if to is not None and lsn is not None:
        raise errors.UsageError("use either --to or --to-lsn")
    if new == volume:
        raise errors.UsageError(f"{new} is the source volume; choose another name for the new one")
    store = backups.open_store(ctx, source)
    try:
        async with base.process(ctx) as process:
            created = await _create(process, Backup(process, volume, store.url), new, at_ms, lsn, shared=shared)
    except object_format.ObjectDamagedError as error:
        options = f"--volume {volume} --from {store.url}"
        raise RestoreError(f"{error}. For the restorable times, see: sixfold volume verify {options}") from error
    return Result(created, _format_created(created) + await _format_kms_note(store, volume))


def _format_created(created: CreatedVolume) -> str:
    hint = "" if created.directories else " Each node creates its log when it starts."
    first = "LSN 1" if created.first_lsn == 1 else f"a snapshot and LSN {created.first_lsn:,}"
    return (
        f"volume {created.volume} begins with {created.source} as of {created.at}, {first} to {created.last_lsn:,}, in "
        f"{created.seconds:.1f} s.{hint} Run it with: sixfold volume serve {created.volume}"
    )


async def _create(
    process: Process, backup: Backup, new: str, at_ms: int | None, lsn: int | None, *, shared: bool
) -> CreatedVolume:
    started = process.clock.monotonic()
    if shared and at_ms is None:
        await backup.update()
    with Wait(f"restoring volume {new}") as wait:
        origin, directories = await backup.restore(
            new, at_ms, shared=shared, lsn=lsn, progress=lambda done, last_lsn: wait.count(done, last_lsn, "records")
        )
    return CreatedVolume(
        volume=new,
        source=backup.volume,
        url=origin.url,
        at=times.format_optional_time(origin.at_ms),
        at_ms=origin.at_ms,
        first_lsn=origin.first_lsn,
        last_lsn=origin.last_lsn,
        shared=shared,
        directories=[str(directory) for directory in directories],
        seconds=process.clock.monotonic() - started,
    )


def serve(ctx: typer.Context, new: backups.New, as_json: output.JsonOption = False) -> None:
    """Run a volume other than the default one, until Ctrl-C: six copies, a writer and a backup.

    Example:  sixfold volume serve yesterday
    """
    base.run(_serve(ctx, new, as_json=as_json))


async def _serve(ctx: typer.Context, volume: str, *, as_json: bool) -> None:
    settings = base.get_settings(ctx)
    if volume == placement.DEFAULT_VOLUME:
        raise errors.UsageError("the default volume runs with the whole system: sixfold up")
    topics.build_specs(volume)
    settings.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    stopping = asyncio.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signal_number, stopping.set)
    async with base.process(ctx) as process:
        new = "" if await _has_started(process.require_bus(), volume) else ", new and empty"
        nodes = (await discovery.load(process.require_bus(), process.registry, volume))[0].membership.members
    async with LocalCluster(settings.data_dir, bus_url=settings.bus_url, volume=volume, nodes=nodes) as cluster:
        await cluster.start_writer()
        await cluster.start_backup()
        pids = {name: child.pid for name, child in cluster.processes.items()}
        message = (
            f"volume {volume} is running{new}; use it with --volume {volume}, for example: "
            f"sixfold volume read --volume {volume}"
        )
        Result({"volume": volume, "processes": pids}, message).print(as_json=as_json)
        with Wait(f"serving volume {volume}; stop with Ctrl-C", is_endless=True):
            ended = await _wait_for_first_exit(cluster, stopping)
        if ended is not None:
            raise errors.SixfoldError(
                f"volume {volume}: its process {ended} stopped unexpectedly; last output: "
                f"{_read_last_line(cluster.read_log(ended))}"
            )


async def _has_started(bus: Bus, volume: str) -> bool:
    """Whether `volume` is not new: it was restored from a backup, or a writer has run on it before."""
    await bus.create_topics(topics.build_specs(volume))
    return (await bus.offsets(TopicPartition(placement.topics(volume).redo, 0))).end > 0


async def _wait_for_first_exit(cluster: LocalCluster, stopping: asyncio.Event) -> str | None:
    """Waits until a process ends unexpectedly or `stopping` is set. Returns the name of the process, else None.

    A storage node that exits with code 0 was replaced or asked to stop. The volume continues without it.
    """

    async def end(name: str) -> str:
        if await cluster.processes[name].wait() == 0 and name not in ("writer", "backup"):
            await stopping.wait()
        return name

    ended = await race(stopping.wait(), *map(end, cluster.processes))
    return None if stopping.is_set() else str(ended)


def _read_last_line(log: str) -> str:
    lines = [line for line in log.splitlines() if line.strip()]
    return lines[-1] if lines else "nothing"
