"""A client for a volume's backup, used by the program that builds its state from the volume's log.

This program is called the volume's owner. The class `Snapshots` stores and reads snapshots of its state. The class
`Backup` also reads the log, restores the volume and clones it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import uuid
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import NamedTuple

import msgspec

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.backup import archive, chain, keys, relocation, retention, shared_store, snapshots
from sixfold_functions.volume.backup.restore import RestoreError, RestoreResult, create_volume, find_earliest_ms
from sixfold_functions.volume.backup.snapshots import Snapshot, SnapshotError
from sixfold_functions.volume.backup.stores import VolumeStore
from sixfold_functions.volume.backup.uploader import FencedError, RecordsDeletedError, create_service
from sixfold_functions.volume.encryption import cipher
from sixfold_functions.volume.encryption.key_provider import wait_for_kms
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import read_settings
from sixfold_functions.volume.errors import KeysLostError
from sixfold_functions.volume.nodes import node_client
from sixfold_functions.volume.protocol import epoch as epochs
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.replica.replica import Apply, VolumeReplica
from sixfold_functions.volume.tracker.status import read_backup_states

DURABLE_WAIT_S = 10.0
"""How long `save` waits until a storage node knows that the snapshot's last record is durable."""

Load = Callable[[Snapshot, AsyncIterator[bytes]], Awaitable[None]]


def _format_purpose(snapshot: Snapshot, number: int, *, is_last: bool) -> bytes:
    """Returns the purpose for which a part is encrypted, so that parts cannot be moved or left out."""
    return f"snapshot {snapshot.upload.partition('-')[2]} at {snapshot.lsn}, part {number} {is_last}".encode()


class Snapshots:
    """Stores, lists, reads and deletes the snapshots in the backup of `volume`.

    A snapshot is the state that a program has built from the volume's records up to an LSN. `url` is the location of
    the backup; by default the process's option `backup-url`, or else that of the data directory. The snapshots of
    an encrypted volume are encrypted; then `save` and `read` wait for KMS. All methods raise StoreError.
    """

    def __init__(self, process: Process, volume: str = placement.DEFAULT_VOLUME, url: str | None = None) -> None:
        topics.check_name(volume)
        self.volume = volume
        self._process = process
        self._url = url or process.options.get("backup-url")
        self._key_settings = read_settings(process.options, os.environ, process.data_dir)

    def _create_keyring(self, backup: archive.Archive | None = None) -> Keyring:
        """Returns a keyring with the data keys in `backup`; by default with those of the running volume."""
        process = self._process
        return Keyring(
            process.require_bus(),
            registry=process.registry,
            volume=self.volume,
            clock=process.clock,
            settings=self._key_settings,
            read_keys=None if backup is None else functools.partial(asyncio.to_thread, keys.read, backup),
        )

    async def _open_archive(self, volume: str) -> archive.Archive:
        data_dir = self._process.data_dir
        url = self._url or (await asyncio.to_thread(shared_store.open_store, data_dir)).url
        backup = archive.Archive(VolumeStore(url, data_dir), volume)
        await asyncio.to_thread(backup.refresh)
        return backup

    async def all(self) -> list[Snapshot]:
        """Returns the snapshots from which the volume can be restored, the oldest first."""
        return await asyncio.to_thread(snapshots.list_snapshots, await self._open_archive(self.volume))

    async def get(self, lsn: int) -> Snapshot:
        """Returns the snapshot at `lsn`. Raises SnapshotError if there is none."""
        backup = await self._open_archive(self.volume)
        return retention.find_snapshot(backup, await asyncio.to_thread(snapshots.list_snapshots, backup), lsn)

    async def read(self, snapshot: Snapshot) -> AsyncIterator[bytes]:
        """Yields the bytes of `snapshot` part by part.

        Raises ObjectDamagedError if a part is damaged or missing, and DecryptionError if it was changed.
        """
        holder = await self._open_archive(snapshot.holder)
        keyring = self._create_keyring(holder)
        for number in range(1, snapshot.parts + 1):
            part = await asyncio.to_thread(snapshots.read_part, holder, snapshot, number)
            description = f"part {number} of the snapshot at LSN {snapshot.lsn}"
            purpose = _format_purpose(snapshot, number, is_last=number == snapshot.parts)
            yield await wait_for_kms(
                self._process.clock, functools.partial(keyring.decrypt, part, description, purpose)
            )

    async def delete(self, lsn: int) -> None:
        """Deletes the snapshot at `lsn`.

        Raises SnapshotError if a clone needs it, or if a restore to a time within the retention period needs it.
        """
        await asyncio.to_thread(retention.delete_snapshot, await self._open_archive(self.volume), lsn)

    async def save(
        self, lsn: int, chunks: AsyncIterable[bytes], *, label: str = "", epoch: int | None = None
    ) -> Snapshot:
        """Stores the state after the record at `lsn`, which must be durable and the last one of an append.

        The snapshot exists once this returns. If `chunks` raises an error, no snapshot is stored. `chunks` must raise
        if its source fails, because the log before the oldest snapshot will be deleted.

        `epoch` is the epoch of the writer that produced the state (`VolumeWriter.epoch`). If it is given, the snapshot
        is rejected if a later writer has overwritten the record. Raises SnapshotError, FencedError and the errors of a
        read from the storage nodes.
        """
        backup = await self._open_archive(self.volume)
        await self._check_limits(backup, lsn, label)
        batch = await self._read_durable_batch(backup, lsn)
        snapshot = Snapshot(
            lsn=lsn,
            label=label,
            committed_ms=batch.committed_at_ms,
            timeline=backup.timeline,
            first_lsn=batch.first_lsn,
            origin_epoch=batch.origin_epoch,
            backlink_epoch=batch.backlink_epoch,
            holder=self.volume,
            upload=f"{(started_ms := clocks.now_ms(self._process.clock))}-{uuid.uuid4().hex[:16]}",
        )
        await self._check_history(backup, snapshot, batch, epoch)
        keyring = self._create_keyring()
        await keyring.reload()
        if not keyring.is_decided and cipher.parse_key_id(batch.payloads[0]) is not None:
            raise KeysLostError(self.volume, "it has encrypted records, but no data keys")
        await self._check_store(backup, lsn)
        if keyring.is_encrypted:
            await asyncio.to_thread(keys.store, backup, keyring.keys)
        try:
            snapshot = await self._upload(backup, snapshot, chunks, keyring)
            await asyncio.to_thread(backup.refresh)
            if backup.timeline != snapshot.timeline:
                raise FencedError(backup)
            if clocks.now_ms(self._process.clock) - started_ms > snapshots.UPLOAD_MS_MAX:
                raise self._rejection_error(lsn, "storing it took more than a day")
        except Exception:
            with contextlib.suppress(object_store.StoreError):  # else the backup service deletes them later
                await asyncio.to_thread(snapshots.delete_parts, backup, snapshot.upload)
            raise
        # The parts stay after an error here, because the manifest may exist in spite of it.
        if not await asyncio.to_thread(snapshots.commit, backup, snapshot):
            raise self._rejection_error(lsn, "there is one already")
        if not self._url:  # the backup may have moved meanwhile
            await asyncio.to_thread(relocation.catch_up, self._process.data_dir, self.volume, backup.url)
        return snapshot

    def _rejection_error(self, lsn: int, reason: str) -> SnapshotError:
        return SnapshotError(f"volume {self.volume}: cannot store a snapshot at LSN {lsn}: {reason}")

    async def _check_store(self, backup: archive.Archive, lsn: int) -> None:
        """Rejects this machine's default store if the volume's backup is elsewhere. No reader would look here."""
        if self._url or backup.chain.last_lsn:
            return
        states = await read_backup_states(self._process.require_bus(), self._process.registry, self.volume, 0)
        await asyncio.to_thread(backup.refresh)
        if not backup.chain.last_lsn and (urls := [state.url for state in states if state.last_lsn]):
            raise self._rejection_error(
                lsn,
                f"its backup goes to {urls[0]}, but {backup.url} on this machine has none of it; use a store that all machines reach",
            )

    async def _check_limits(self, backup: archive.Archive, lsn: int, label: str) -> None:
        if not label.isprintable() or len(label.encode()) > snapshots.LABEL_BYTES_MAX:
            raise self._rejection_error(
                lsn, f"expected a label of at most {snapshots.LABEL_BYTES_MAX} bytes of printable text"
            )
        if lsn <= backup.pruning_lsn:
            raise self._rejection_error(
                lsn, f"the backup's log begins at LSN {backup.pruning_lsn + 1}; use a later state"
            )
        existing = await asyncio.to_thread(snapshots.list_snapshots, backup)
        if any(snapshot.lsn == lsn for snapshot in existing):
            raise self._rejection_error(lsn, "there is one already")
        if len(existing) >= snapshots.SNAPSHOTS_MAX:
            raise self._rejection_error(lsn, f"there are {len(existing)}, which is the maximum; delete old ones first")

    async def _read_durable_batch(self, backup: archive.Archive, lsn: int) -> chain.BackupBatch:
        """Reads the batch that contains `lsn`, from a storage node that reports this LSN as durable."""
        process = self._process
        bus = process.require_bus()
        clock = process.clock
        await bus.create_topics(topics.build_specs(self.volume))
        async with node_client.open_client(process, self.volume) as client:
            deadline = clock.monotonic() + DURABLE_WAIT_S + bus.failover_s
            while True:
                statuses = await client.fetch_statuses()
                if 0 < max((status.epoch for status in statuses), default=0) < backup.first_epoch:
                    raise FencedError(backup)
                statuses = [status for status in statuses if status.epoch >= backup.first_epoch]
                reason = f"no node responds; start them: {placement.start_command(self.volume)}"
                if statuses:
                    reason = f"records are durable only up to LSN {statuses[0].commit_lsn}"
                for status in (status for status in statuses if status.commit_lsn >= lsn):
                    try:
                        async for batches in client.read_batches(status.node, lsn, lsn):
                            return chain.from_redo_batch(batches[0])
                    except node_client.READ_ERRORS as error:
                        reason = str(error)
                is_unknown = len(statuses) == len(placement.NODES) and all(
                    status.complete_lsn < lsn for status in statuses
                )
                if is_unknown or clock.monotonic() >= deadline:
                    raise self._rejection_error(lsn, reason)
                await clock.sleep(topics.BUS_RETRY_S)

    async def _check_history(
        self, backup: archive.Archive, snapshot: Snapshot, batch: chain.BackupBatch, epoch: int | None
    ) -> None:
        lsn = snapshot.lsn
        if lsn not in batch.consistency_points:
            raise self._rejection_error(lsn, "that record is inside an append; use the last LSN of an append")
        if epoch is not None and epoch < batch.origin_epoch:
            raise self._rejection_error(
                lsn,
                f"the state is of epoch {epochs.format_epoch(epoch)}, but a later writer, of epoch "
                f"{epochs.format_epoch(batch.origin_epoch)}, wrote that record; build the state again from the volume",
            )
        if lsn <= backup.chain.last_lsn and not await asyncio.to_thread(snapshots.is_in_log, backup, snapshot):
            raise self._rejection_error(
                lsn, f"{backup.url} has the backup of another volume with this name; use another place"
            )

    async def _upload(
        self, backup: archive.Archive, snapshot: Snapshot, chunks: AsyncIterable[bytes], keyring: Keyring
    ) -> Snapshot:
        async def write_part(number: int, data: bytes, *, is_last: bool) -> None:
            if keyring.is_encrypted:
                purpose = _format_purpose(snapshot, number, is_last=is_last)
                encryptor = await wait_for_kms(self._process.clock, lambda: keyring.create_encryptor(purpose))
                data = encryptor.encrypt(data)
            await asyncio.to_thread(snapshots.write_part, backup, snapshot, number, data, is_last=is_last)

        buffer = bytearray()
        parts = 0
        size = 0
        async for chunk in chunks:
            buffer += chunk
            size += len(chunk)
            if size > snapshots.SNAPSHOT_BYTES_MAX:
                raise self._rejection_error(snapshot.lsn, f"it has more than {snapshots.SNAPSHOT_BYTES_MAX:,} bytes")
            while len(buffer) > snapshots.PART_BYTES:
                data = bytes(buffer[: snapshots.PART_BYTES])
                parts = parts + 1
                del buffer[: snapshots.PART_BYTES]
                await write_part(parts, data, is_last=False)
        if not size:
            raise self._rejection_error(snapshot.lsn, "it is empty; check the program that made it")
        await write_part(parts + 1, bytes(buffer), is_last=True)
        return msgspec.structs.replace(snapshot, parts=parts + 1, size_bytes=size)

    @contextlib.asynccontextmanager
    async def replica(self, *, load: Load, apply: Apply, name: str = "") -> AsyncIterator[VolumeReplica]:
        """Runs a read replica of the volume that starts from the newest snapshot.

        `load` is called with the snapshot's bytes, and then `apply` with the records after the snapshot. Without a
        snapshot, `load` is not called and `apply` gets all records.
        """
        process = self._process
        start_lsn = 0
        for newest in (await self.all())[-1:]:
            await load(newest, self.read(newest))
            start_lsn = newest.lsn
        async with VolumeReplica(
            process.require_bus(),
            registry=process.registry,
            apply=apply,
            volume=self.volume,
            start_lsn=start_lsn,
            name=name,
            clock=process.clock,
            key_settings=self._key_settings,
        ) as replica:
            yield replica


class Window(NamedTuple):
    """The times to which a backup can be restored, in Unix milliseconds; 0 if there are none."""

    url: str
    earliest_ms: int
    latest_ms: int
    first_lsn: int
    """First LSN of the log. A snapshot replaces the earlier records."""
    last_lsn: int


class Backup(Snapshots):
    """Client for the backup of a volume.

    It stores and reads snapshots, reads the backed-up log, and restores or clones the volume.
    """

    async def window(self) -> Window:
        """Returns the times and LSNs that the backup covers now."""
        backup = await self._open_archive(self.volume)
        first_ms = await asyncio.to_thread(find_earliest_ms, backup)
        return Window(backup.url, first_ms, backup.latest_ms, backup.start_lsn + 1, backup.chain.last_lsn)

    async def measure_log_bytes(self, after_lsn: int) -> int:
        """Estimates the size of the backed-up records after `after_lsn`, from the list of objects."""
        size_bytes = 0
        for stored in (await self._open_archive(self.volume)).chain.objects:
            count = stored.last_lsn - stored.first_lsn + 1
            later_count = min(max(stored.last_lsn - after_lsn, 0), count)
            size_bytes += stored.size * later_count // count
        return size_bytes

    async def records(self, first_lsn: int, last_lsn: int) -> AsyncIterator[tuple[int, bytes]]:
        """Yields (LSN, record) from `first_lsn` to `last_lsn`, verified and decrypted.

        Raises BackupError, ObjectDamagedError, and the errors of `Keyring.decrypt`.
        """
        backup = await self._open_archive(self.volume)
        batches = backup.read_batches(first_lsn, last_lsn)
        keyring = self._create_keyring(backup)
        while batch := await asyncio.to_thread(next, batches, None):
            records = await keyring.decrypt_records(batch.payloads, batch.first_lsn)
            for lsn, record in enumerate(records, batch.first_lsn):
                if first_lsn <= lsn <= last_lsn:
                    yield lsn, record

    async def update(self) -> None:
        """Backs up the records that are known to be durable now. A stopped volume adds none."""
        process = self._process
        backup = await self._open_archive(self.volume)
        await process.require_bus().create_topics(topics.build_specs(self.volume))
        try:
            await create_service(process, backup, settings.BackupSettings()).run_once()
        except RecordsDeletedError:  # also raised if the service has just stored the first records of a restored volume
            await create_service(process, backup, settings.BackupSettings()).run_once()

    async def complete(self, timeout_s: float) -> None:
        """Waits until the backup has every append that was acknowledged before this call.

        Raises RestoreError if that takes longer than `timeout_s` and the bus's `failover_s`.
        """
        process = self._process
        bus = process.require_bus()
        clock = process.clock
        timeout_s += bus.failover_s
        deadline = clock.monotonic() + timeout_s
        needed_lsn = None
        async with node_client.open_client(process, self.volume) as client:
            while True:
                # Any three nodes together have every acknowledged record. A new writer may truncate other records.
                ends = [status.complete_lsn for status in await client.fetch_statuses() if not status.joining]
                reason = f"expected {quorum.FOUR_OF_SIX.read} nodes to respond, found {len(ends)}"
                if len(ends) >= quorum.FOUR_OF_SIX.read:
                    needed_lsn = max(ends) if needed_lsn is None else min(needed_lsn, max(ends))
                    await self.update()
                    if (await self._open_archive(self.volume)).chain.last_lsn >= needed_lsn:
                        return
                    reason = f"it is not known whether LSN {needed_lsn} is durable"
                if clock.monotonic() >= deadline:
                    raise RestoreError(f"volume {self.volume}: cannot back up its last records: {reason}")
                await clock.sleep(topics.BUS_RETRY_S)

    async def restore(
        self,
        new: str,
        at_ms: int | None,
        *,
        shared: bool,
        lsn: int | None = None,
        progress: Callable[[int, int], None] = lambda lsn, last_lsn: None,
    ) -> RestoreResult:
        """Creates the volume `new` from this backup, as of the time `at_ms` or of `lsn`; by default with all records.

        With `shared`, the new volume is a clone: it reads these records from the backup instead of copying them. Raises
        RestoreError, StoreError and ObjectDamagedError.
        """
        process = self._process
        backup = await self._open_archive(self.volume)
        return await create_volume(
            process.require_bus(),
            backup,
            at_ms,
            volume=new,
            shared=shared,
            lsn=lsn,
            data_dir=process.data_dir if process.bus_url.startswith("embedded") else None,
            registry=process.registry,
            clock=process.clock,
            progress=progress,
        )

    async def list_clones(self) -> list[str]:
        """Returns the names of the volumes that were cloned from this backup and read their first records from it."""
        return await asyncio.to_thread(archive.list_clones, await self._open_archive(self.volume))

    async def release(self, clone: str) -> None:
        """Unregisters the deleted volume `clone`, so that the backup no longer keeps a snapshot or records for it."""
        await asyncio.to_thread((await self._open_archive(self.volume)).store.delete, archive.CLONES + clone)
