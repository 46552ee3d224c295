"""Collects the changes for a backup's next restore point: first those of the bus, then those of the files.

An event is published after the commit or artifact that it names is durable. So if the bus is read first, no event of a
restore point refers to something that the point lacks. In the same way, the root key is read after the keys that it
encrypts.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import NamedTuple

import msgspec

from sixfold import bus as buses
from sixfold import errors
from sixfold.bus import export_format
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.backup import archive, journal, volumes
from sixfold_functions.backup.archive import Archive, BusPage, Change, Chunk
from sixfold_functions.backup.errors import BackupError
from sixfold_functions.backup.scanner import Scanner, Stamp
from sixfold_functions.shared.root_key import file_format, root_key
from sixfold_functions.shared.root_key.seals.key_file import KeyFileSeal
from sixfold_functions.shared.root_key.vault import Vault
from sixfold_functions.shared.stores import content_store

PACK_BYTES = 4 * 1024 * 1024
_CHANGE_BYTES = 100
"""The overhead that is counted for each change, in addition to its data."""


class DivergedError(BackupError):
    """The bus has lost records that are already in the backup, so the backup needs a new full copy."""


class Cut(NamedTuple):
    """Metadata of one restore point: its times, keys and volume LSNs. The class `archive.RestorePoint` explains the fields."""

    at_ms: int
    cut_ms: int
    root_file: bytes
    domain_keys: list[bytes]
    volume_lsns: dict[str, int]
    scanned_s: float
    """Monotonic time. The point has all changes of files from before it."""


class CollectedChanges(NamedTuple):
    """The changes that were collected for one restore point, with the data for its entry in the local journal."""

    packs: list[str]
    changes: list[Change]
    positions: dict[str, int]
    stamps: dict[bytes, Stamp | None]


def check_seal(document: file_format.RootKeyFile) -> None:
    """Raises BackupError if the root key file is unprotected: anyone who can read the backup would get its keys."""
    if document.seal.kind == KeyFileSeal.kind:
        raise BackupError(
            "a backup needs a root key with a seal, found an unprotected key file; protect it with: sixfold kms "
            "rotate-root --seal passphrase"
        )


class Recorder:
    """Collects the changes of the bus and of files for the next restore point. The method `pop_changes` returns them.

    After an error or a cancelled call, use a new Recorder.
    """

    def __init__(
        self, process: Process, vault: Vault, backup_archive: Archive, generation: str, cursor: journal.Cursor
    ) -> None:
        self.generation = generation
        self.abandoned = False
        """Set this to stop the thread of a cancelled `collect`."""
        self.unused_packs: list[str] = []
        """Uploaded packs that no restore point names. Clear it before a point is stored."""
        self._process = process
        self._vault = vault
        self._archive = backup_archive
        self._exporter = buses.open_exporter(process.require_bus(), without=volumes.EXCLUDED_PATTERNS)
        self._scanner = Scanner(process.data_dir, cursor.stamps, self._add)
        self._lsns = volumes.DurableLsns(process)
        self._topic_finder = volumes.ForeignTopics(process)
        self.foreign_topics: list[str] = []
        """The topics of other programs that the last read of the bus has skipped."""
        self._positions = cursor.positions
        self._new_positions: dict[str, int] = {}
        self._last = export_format.Page()
        self._packs: list[str] = []
        self._changes: list[Change] = []
        self._size_bytes = 0

    @property
    def has_changes(self) -> bool:
        return bool(self._packs or self._changes)

    def pop_changes(self) -> CollectedChanges:
        """Returns the changes that were collected for the backup since the last call of this method."""
        collected = CollectedChanges(self._packs, self._changes, self._new_positions, self._scanner.pop_changed_stats())
        self._packs = []
        self._changes = []
        self._new_positions = {}
        self._size_bytes = 0
        return collected

    async def discard(self) -> bool:
        """Deletes the unused packs after an error, as far as the store allows. Returns whether there were any."""
        with contextlib.suppress(errors.SixfoldError, OSError):
            for name in list(self.unused_packs):
                await asyncio.to_thread(self._archive.store.delete, name)
        return bool(self.unused_packs)

    async def collect(self) -> Cut:
        """Collects all changes of the bus and the files for the next restore point. Raises SixfoldError and OSError."""
        objects = content_store.get_store(self._process.data_dir)
        async with objects.pause_deletion():  # what the bus names must still be there for the scan
            return await self._collect()

    async def _collect(self) -> Cut:
        clock = self._process.clock
        at_ms = clocks.now_ms(clock) // 1000 * 1000
        await asyncio.to_thread(self._scanner.read_published)
        while not await self._read_page():
            pass
        cut_ms = clocks.now_ms(clock)
        root_file, domain_keys = await asyncio.to_thread(self._read_root)
        lsns = await self._lsns.read(self._last.left_out)
        scanned_s = clock.monotonic()
        await asyncio.to_thread(self._scanner.scan)
        self.foreign_topics = await self._topic_finder.find(self._last.left_out)
        return Cut(at_ms, cut_ms, root_file, domain_keys, lsns, scanned_s)

    async def _read_page(self) -> bool:
        """Reads the next page of changes from the bus into the backup. Returns whether no more changes are left."""
        page = await self._exporter.read(self._positions)
        if page.diverged:
            raise DivergedError("the bus has lost records that the backup has; starting a full backup")
        for batch in page.batches:
            key = export_format.format_position_key(batch.topic_id, batch.partition)
            self._positions[key] = self._new_positions[key] = batch.last_offset + 1
        new_page, self._last = _without_repeats(page, self._last), msgspec.structs.replace(page, batches=[], rows=[])
        if new_page != export_format.Page():
            await asyncio.to_thread(self._add, BusPage(new_page))
        return page.complete

    def _read_root(self) -> tuple[bytes, list[bytes]]:
        path = root_key.get_file_path(self._process.data_dir)
        while True:
            content = path.read_bytes()
            self._vault.invalidate()
            root = self._vault.root
            if content == path.read_bytes():  # otherwise it was replaced meanwhile, which wipes the old file
                check_seal(file_format.decode(content))
                return content, archive.fingerprint_domain_keys(root)

    def _add(self, change: Change) -> None:
        if self.abandoned:
            raise BackupError("the backup was stopped")
        self._changes.append(change)
        self._size_bytes += _CHANGE_BYTES
        if isinstance(change, Chunk):
            self._size_bytes += len(change.data)
        elif isinstance(change, BusPage):
            self._size_bytes += sum(len(batch.payload) for batch in change.page.batches)
            self._size_bytes += sum(len(row.key) + len(row.value or b"") + _CHANGE_BYTES for row in change.page.rows)
        if self._size_bytes >= PACK_BYTES:
            self._packs.append(self._archive.add_pack(self.generation, self._changes))
            self.unused_packs.append(self._packs[-1])
            self._changes = []
            self._size_bytes = 0


def _without_repeats(page: export_format.Page, last: export_format.Page) -> export_format.Page:
    """Returns `page` without the topics and committed offsets that the previous page, `last`, already had."""
    topics = set(last.topics)
    commits = set(last.commits)
    return msgspec.structs.replace(
        page,
        topic_ids=None if page.topic_ids == last.topic_ids else page.topic_ids,
        topics=[topic for topic in page.topics if topic not in topics],
        commits=[commit for commit in page.commits if commit not in commits],
        complete=True,
        left_out=[],
    )
