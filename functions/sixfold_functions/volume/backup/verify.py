"""Verification of a backup: checksums, records, gaps and duplicates, and a comparison with the nodes."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Iterable, Iterator

import msgspec

from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.backup import chain, keys, object_format, snapshots
from sixfold_functions.volume.backup.archive import CLONES, KEYS, PRUNING, READ_ATTEMPTS_MAX, START, Archive
from sixfold_functions.volume.backup.chain import BackupBatch, BackupObject
from sixfold_functions.volume.encryption import cipher
from sixfold_functions.volume.nodes import node_client
from sixfold_functions.volume.nodes.node_client import CompactedError, NodeClient
from sixfold_functions.volume.protocol import epoch


class Finding(msgspec.Struct, frozen=True):
    """A problem that the verification of a backup has found."""

    object: str
    """Name of the object below the volume's directory; empty if the problem is not in a single object."""
    problem: str


Progress = Callable[[str, int, int], None]
"""Called with a node's name, the last compared LSN and the last LSN to compare."""


class VerificationReport(msgspec.Struct, frozen=True, kw_only=True):
    """Result of the verification of a backup."""

    volume: str
    url: str
    objects: int
    records: int
    """Number of records, without duplicates."""
    bytes: int
    last_lsn: int
    latest_ms: int
    findings: list[Finding]
    encrypted: bool
    first_lsn: int = 1
    """First LSN of the log. A snapshot replaces the earlier records."""
    snapshots: int = 0
    nodes: list[str] = []
    """Storage nodes that were compared with the backup (`--deep`)."""


def _checksum(batch: BackupBatch) -> int:
    """Returns the CRC-32 of `batch` with all its fields, encoded as MessagePack."""
    return zlib.crc32(msgspec.msgpack.encode(batch))


class _OverlapChecksums:
    """Finds backup objects that contradict each other, by comparing checksums of the record batches that they share."""

    def __init__(self, backup_objects: Iterable[BackupObject]) -> None:
        self._shared = _find_overlaps(backup_objects)
        self._checksums: dict[int, int] = {}

    def differs(self, batch: BackupBatch) -> bool:
        if not any(first <= batch.first_lsn <= last for first, last in self._shared):
            return False
        return self._checksums.setdefault(batch.first_lsn, _checksum(batch)) != _checksum(batch)


def _find_overlaps(backup_objects: Iterable[BackupObject]) -> list[tuple[int, int]]:
    overlaps: list[tuple[int, int]] = []
    end = 0
    for backup_object in sorted(
        backup_objects, key=lambda backup_object: (backup_object.first_lsn, backup_object.last_lsn)
    ):
        if backup_object.first_lsn <= end:
            overlaps.append((backup_object.first_lsn, min(backup_object.last_lsn, end)))
        end = max(end, backup_object.last_lsn)
    return overlaps


def verify(archive: Archive) -> VerificationReport:
    """Reads and checks all objects of the backup `archive`. Raises StoreError if the store is unavailable."""
    archive.refresh()
    findings: list[Finding] = []
    intact: set[BackupObject] = set()
    key_ids: set[str] = set()
    checksums = _OverlapChecksums(archive.backup_objects)
    heads: dict[BackupObject, object_format.ObjectHead] = {}
    for backup_object, data in _read_objects(archive):
        location = f"{archive.url}: object {archive.volume}/{backup_object.name}"
        try:
            heads[backup_object] = object_format.parse_head(
                data, location, backup_object=backup_object, volume=archive.volume
            )
            batches = list(archive.decode(backup_object, data))
            key_ids.update(key_id for batch in batches for key_id in map(cipher.parse_key_id, batch.payloads) if key_id)
            if backup_object in archive.backup_objects and any(map(checksums.differs, batches)):
                findings.append(Finding(backup_object.name, "has other records than another object with the same LSNs"))
                continue
            intact.add(backup_object)
        except object_format.ObjectDamagedError as error:
            findings.append(Finding(backup_object.name, str(error)))
    object_chain = chain.build_chain(intact & archive.backup_objects, archive.start_lsn)
    findings.extend(_check_chain(archive, object_chain, heads))
    catalog = snapshots.read_catalog(archive)
    findings.extend(_check_snapshots(archive, catalog, object_chain))
    findings.extend(_check_keys(archive, key_ids))
    findings.extend(_find_foreign_objects(archive))
    return VerificationReport(
        volume=archive.volume,
        url=archive.url,
        objects=len(archive.backup_objects),
        records=max(object_chain.last_lsn - archive.start_lsn, 0),
        bytes=sum(backup_object.size for backup_object in archive.backup_objects),
        last_lsn=object_chain.last_lsn,
        latest_ms=chain.find_latest_ms(object_chain, archive.idle_markers),
        findings=findings,
        encrypted=bool(keys.is_encrypted(archive)),
        first_lsn=archive.start_lsn + 1,
        snapshots=len(catalog.snapshots),
    )


def _check_keys(archive: Archive, needed_ids: set[str]) -> list[Finding]:
    """Returns the data keys that are damaged, or that are in `needed_ids` but missing."""
    try:
        missing = needed_ids - {key.key_id for key in keys.read(archive)}
    except object_format.ObjectDamagedError as error:
        return [Finding(KEYS, str(error))]
    if keys.is_encrypted(archive) is False:
        return []  # its records only look encrypted
    return [Finding(KEYS + key_id, "is missing, but records need this data key") for key_id in sorted(missing)]


def _read_objects(archive: Archive) -> Iterator[tuple[BackupObject, bytes]]:
    """Yields each object of the backup `archive` once with its content, also those of abandoned timelines.

    If an object was merged since the last listing, lists the backup again and continues with the new objects.
    """
    visited: set[BackupObject] = set()
    for attempt in range(READ_ATTEMPTS_MAX):
        if attempt:
            archive.refresh()
        listed = archive.backup_objects | (
            archive.stored - {backup_object.stored for backup_object in archive.backup_objects}
        )
        for backup_object in sorted(listed - visited):
            with contextlib.suppress(object_store.ObjectMissingError):
                yield backup_object, archive.store.read(backup_object.name)
                visited.add(backup_object)
        if listed <= visited:
            return


def _check_snapshots(
    archive: Archive, catalog: snapshots.SnapshotCatalog, object_chain: chain.Chain
) -> Iterator[Finding]:
    """Yields a problem for each snapshot that is damaged or does not match the backup's records.

    Also yields a problem if old records were deleted and no snapshot replaces them.
    """
    yield from (Finding(name, problem) for name, problem in catalog.damaged.items())
    usable = snapshots.filter_usable(archive, catalog.snapshots)
    for snapshot in catalog.snapshots:
        is_comparable = snapshot in usable and snapshot.lsn <= object_chain.last_lsn
        try:
            for _ in snapshots.check(archive, snapshot):
                pass
            if is_comparable and not snapshots.is_in_log(archive, snapshot):
                yield Finding(
                    snapshot.name, f"was taken at another record than the one at LSN {snapshot.lsn} of the backup"
                )
        except object_format.ObjectDamagedError as error:
            if any(
                item.name == snapshot.name for item in archive.store.names(snapshots.MANIFESTS)
            ):  # else just deleted
                yield Finding(snapshot.name, str(error))
    if archive.start_lsn and not usable:
        yield Finding("", f"the log up to LSN {archive.start_lsn} is deleted, but no snapshot stands for it")


def _check_chain(
    archive: Archive, object_chain: chain.Chain, heads: dict[BackupObject, object_format.ObjectHead]
) -> Iterator[Finding]:
    """Finds missing records between the objects of a backup, and objects that do not fit the previous object."""
    first_missing = max(object_chain.last_lsn, archive.start_lsn) + 1
    if object_chain.after_gap:
        following = object_chain.after_gap[0]
        yield Finding(
            following.name,
            f"no valid object before it has LSN {first_missing} to {following.first_lsn - 1}; later "
            "records cannot be restored",
        )
    elif archive.chain.last_lsn > object_chain.last_lsn:
        yield Finding("", f"no valid object has LSN {first_missing} to {archive.chain.last_lsn}")
    for idle_marker in archive.idle_markers:
        if idle_marker.last_lsn > max((backup_object.last_lsn for backup_object in archive.backup_objects), default=0):
            yield Finding(
                idle_marker.name,
                f"states that records up to LSN {idle_marker.last_lsn} were backed up, but the newest ones are missing",
            )
    previous: BackupObject | None = None
    for backup_object in object_chain.objects:
        head = heads[backup_object]
        last = archive.get_object_tail(previous, heads[previous]).origin_epoch if previous else 0
        follows = (previous.last_lsn if previous is not None else 0) + 1 == backup_object.first_lsn
        if follows and head.first_backlink_epoch != last:
            backlink_epoch = epoch.format_epoch(head.first_backlink_epoch)
            yield Finding(
                backup_object.name,
                f"follows a record of epoch {backlink_epoch}, but the previous object ends with epoch {epoch.format_epoch(last)}",
            )
        if previous is not None and head.first_ms < previous.first_ms:
            yield Finding(backup_object.name, "was committed before the previous object")
        previous = backup_object


def _find_foreign_objects(archive: Archive) -> Iterator[Finding]:
    for name in archive.other_names:
        snapshot_id = snapshots.parse_manifest_lsn(name) or snapshots.parse_upload(name)
        if not (snapshot_id or name.startswith((CLONES, KEYS, START, PRUNING))):
            yield Finding(name, "does not belong to a backup; another program created it")


async def compare(
    archive: Archive,
    nodes: Iterable[str],
    client: NodeClient,
    progress: Progress = lambda node, lsn, last_lsn: None,
) -> tuple[list[str], list[Finding]]:
    """Compares the durable records of each node in `nodes` with the backup `archive`.

    Returns the nodes that replied, and the problems found.
    """
    compared: list[str] = []
    findings: list[Finding] = []
    for ack in await node_client.poll(client.fetch_statuses):
        if ack.node not in set(nodes):
            continue
        last_lsn = min(ack.commit_lsn, archive.chain.last_lsn)
        try:
            problem = await _find_difference(client, archive, ack.node, last_lsn, progress)
        except node_client.READ_ERRORS as error:
            problem = f"cannot read node {ack.node}: {error}"
        compared.append(ack.node)
        if problem:
            findings.append(Finding("", problem))
    return sorted(compared), findings


async def _find_difference(client: NodeClient, archive: Archive, node: str, last_lsn: int, progress: Progress) -> str:
    """Compares the records of the storage node named `node` with the backup `archive`, up to `last_lsn`.

    Returns a message about the first difference; empty if there is none.
    """
    lsn = archive.start_lsn
    while lsn < last_lsn:
        try:
            return await _find_difference_above(client, archive, node, lsn, last_lsn, progress)
        except CompactedError as error:
            lsn = error.compacted_lsn  # older records were deleted, perhaps only now
    return ""


async def _find_difference_above(
    client: NodeClient, archive: Archive, node: str, lsn: int, last_lsn: int, progress: Progress
) -> str:
    backup_batches = archive.read_batches(lsn + 1, last_lsn)
    async for node_batches in client.read_batches(node, lsn + 1, last_lsn):
        for batch in node_batches:
            backup_batch = next(backup_batches, None)
            if backup_batch is None or not backup_batch.matches(batch):
                return f"node {node} and the backup differ at LSN {batch.first_lsn}"
            lsn = backup_batch.last_lsn
        progress(node, lsn, last_lsn)
    if lsn < last_lsn:
        return f"node {node} has no record at LSN {lsn + 1}, but the backup has records up to LSN {last_lsn}"
    return ""
