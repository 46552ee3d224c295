"""The process of the service `volume.backup`."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable

from sixfold import errors
from sixfold.network import zones
from sixfold.process import Process
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.backup import archive, system, uploader
from sixfold_functions.volume.backup.stores import VolumeStore
from sixfold_functions.volume.protocol import placement


async def run_backup(process: Process) -> None:
    """Keeps a volume's backup up to date: `sixfold run volume.backup --to s3://bucket/prefix`."""
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    backup_settings = settings.BackupSettings(
        retention_days=_parse_retention_days(process.options.get("retention-days"))
    )
    await process.require_bus().create_topics(topics.build_specs(volume))
    await process.unless_stopped(system.complete_restore(process, volume))
    if "to" in process.options:
        await _back_up(process, volume, process.options["to"], backup_settings, lambda: False, set())
        return
    while not process.stopping.is_set():
        await _back_up_to_current_url(process, volume, backup_settings)
        if zones.is_multi_zone() and not process.stopping.is_set():
            await zone_client.notify(process)  # the store has changed


async def _back_up_to_current_url(process: Process, volume: str, backup_settings: settings.BackupSettings) -> None:
    """Backs up `volume` to the data directory's current backup URL.

    Returns when that URL changes or the process stops.
    """
    *former, url = urls = settings.list_backup_urls(process.data_dir)
    default_urls = await asyncio.to_thread(settings.record_default_url, process.data_dir)
    if former:  # part of a system's backup, which is only as recent as its oldest part
        backup_settings = dataclasses.replace(backup_settings, empty_every_s=backup_settings.every_s)
    await _back_up(
        process,
        volume,
        url,
        backup_settings,
        lambda: settings.list_backup_urls(process.data_dir) != urls,
        {*former, *default_urls} - {url},
    )


async def _back_up(
    process: Process,
    volume: str,
    url: str,
    backup_settings: settings.BackupSettings,
    has_moved: Callable[[], bool],
    former: set[str],
) -> None:
    backup = archive.Archive(VolumeStore(url, process.data_dir), volume)
    service = uploader.create_service(process, backup, backup_settings)
    await service.run(process.stopping, process.ready, has_moved, former)


def _parse_retention_days(text: str | None) -> int:
    if text is None:
        return settings.RETENTION_DAYS
    if not text.isdecimal() or not 1 <= int(text) <= settings.RETENTION_DAYS_MAX:
        raise errors.UsageError(f"--retention-days {text}: expected a number of 1 to {settings.RETENTION_DAYS_MAX}")
    return int(text)
