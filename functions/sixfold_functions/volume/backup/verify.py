"""Verification of a backup: checksums, records, gaps and duplicates, and a comparison with the nodes."""

from __future__ import annotations

import contextlib
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import msgspec

from sixfold.bus.base import Bus
from sixfold.files import object_store
from sixfold_events.type_registry import TypeRegistry
from sixfold_functions.volume import node_client
from sixfold_functions.volume.backup import archive, chain, object_format, snapshots
from sixfold_functions.volume.backup.chain import Batch, Piece
from sixfold_functions.volume.node_client import CompactedError, NodeClient
from sixfold_functions.volume.protocol import epoch


class Finding(msgspec.Struct, frozen=True):
    """A problem that the verification of a backup has found."""

    object: str
    """Name of the object below the volume's folder; empty if the problem is not in a single object."""
    problem: str


Progress = Callable[[str, int, int], None]
"""Called with a node's name, the last compared LSN and the last LSN to compare."""


class Verified(msgspec.Struct, frozen=True, kw_only=True):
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
    keys: dict[str, int]
    """Number of objects per data key. The empty key stands for unencrypted objects."""
    first_lsn: int = 1
    """First LSN of the log. A snapshot replaces the earlier records."""
    snapshots: int = 0
    copies: list[str] = []
    """Storage nodes that were compared with the backup (`--deep`)."""


def _sum(batch: Batch) -> int:
    """Returns the CRC-32 of `batch` with all its fields, encoded as MessagePack."""
    return zlib.crc32(msgspec.msgpack.encode(batch))


class _Sums:
    """Finds backup objects that contradict each other, by comparing checksums of the record batches that they share."""

    def __init__(self, pieces: Iterable[Piece]) -> None:
        self._shared = _overlaps(pieces)
        self._known: dict[int, int] = {}

    def differs(self, batch: Batch) -> bool:
        if not any(first <= batch.first_lsn <= last for first, last in self._shared):
            return False
        return self._known.setdefault(batch.first_lsn, _sum(batch)) != _sum(batch)


def _overlaps(pieces: Iterable[Piece]) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    end = 0
    for piece in sorted(pieces, key=lambda each: (each.first_lsn, each.last_lsn)):
        if piece.first_lsn <= end:
            found.append((piece.first_lsn, min(piece.last_lsn, end)))
        end = max(end, piece.last_lsn)
    return found


def verify(kept: archive.Archive, *, decrypt: bool = True) -> Verified:
    """Reads and checks all objects of the backup `kept`. Raises StoreError if the store is unavailable.

    If `decrypt` is false, no keys are needed, and only the checksums and headers of encrypted objects are checked.
    """
    kept.refresh()
    findings: list[Finding] = []
    sound: set[Piece] = set()
    sums = _Sums(kept.pieces)
    heads: dict[Piece, object_format.Head] = {}
    for piece, data in _objects(kept):
        where = f"{kept.url}: object {kept.volume}/{piece.name}"
        try:
            heads[piece] = object_format.head_of(data, where, piece=piece, volume=kept.volume)
            if not decrypt and heads[piece].envelope is not None:
                object_format.check(data, where, piece=piece, volume=kept.volume)
            elif any(piece in kept.pieces and sums.differs(batch) for batch in kept.decode(piece, data)):
                findings.append(Finding(piece.name, "has other records than another object with the same LSNs"))
                continue
            sound.add(piece)
        except object_format.ObjectDamagedError as error:
            findings.append(Finding(piece.name, str(error)))
    envelopes = (head.envelope for piece, head in heads.items() if piece in kept.pieces)
    found_keys = Counter(each.data_key_id if each is not None else "" for each in envelopes)
    whole = chain.chain(sound & kept.pieces, kept.start_lsn)
    findings.extend(_broken_chain(kept, whole, heads))
    found = snapshots.catalog(kept)
    findings.extend(_broken_snapshots(kept, found, whole, decrypt))
    findings.extend(_strangers(kept))
    return Verified(
        volume=kept.volume,
        url=kept.url,
        objects=len(kept.pieces),
        records=max(whole.last_lsn - kept.start_lsn, 0),
        bytes=sum(piece.size for piece in kept.pieces),
        last_lsn=whole.last_lsn,
        latest_ms=chain.latest_ms(whole, kept.quiets),
        findings=findings,
        keys=dict(found_keys),
        first_lsn=kept.start_lsn + 1,
        snapshots=len(found.snapshots),
    )


def _objects(kept: archive.Archive) -> Iterator[tuple[Piece, bytes]]:
    """Yields each object of the backup `kept` once with its content, also those of abandoned timelines.

    If an object was merged since the last listing, lists the backup again and goes on with the new objects.
    """
    done: set[Piece] = set()
    for attempt in range(archive.TRIES):
        if attempt:
            kept.refresh()
        listed = kept.pieces | (kept.stored - {piece.stored for piece in kept.pieces})
        for piece in sorted(listed - done):
            with contextlib.suppress(object_store.ObjectMissingError):
                yield piece, kept.store.read(piece.name)
                done.add(piece)
        if listed <= done:
            return


def _broken_snapshots(
    kept: archive.Archive, found: snapshots.Catalog, whole: chain.Chain, decrypt: bool
) -> Iterator[Finding]:
    """Yields a problem for each snapshot that is damaged or does not match the backup's records.

    Also yields a problem if old records were deleted and no snapshot replaces them.
    """
    yield from (Finding(name, problem) for name, problem in found.damaged.items())
    usable = snapshots.usable(kept, found.snapshots)
    for each in found.snapshots:
        is_comparable = decrypt and each in usable and each.lsn <= whole.last_lsn
        try:
            for _ in snapshots.check(kept, each, decrypt=decrypt):
                pass
            if is_comparable and not snapshots.is_in_log(kept, each):
                yield Finding(each.name, f"was taken at another record than the one at LSN {each.lsn} of the backup")
        except object_format.ObjectDamagedError as error:
            if any(item.name == each.name for item in kept.store.names(snapshots.MANIFESTS)):  # else just deleted
                yield Finding(each.name, str(error))
    if kept.start_lsn and not usable:
        yield Finding("", f"the log up to LSN {kept.start_lsn} is deleted, but no snapshot stands for it")


def _broken_chain(
    kept: archive.Archive, whole: chain.Chain, heads: dict[Piece, object_format.Head]
) -> Iterator[Finding]:
    """Finds missing records between the objects of a backup, and objects that do not fit the previous object."""
    first_missing = max(whole.last_lsn, kept.start_lsn) + 1
    if whole.beyond:
        following = whole.beyond[0]
        yield Finding(
            following.name,
            f"no valid object before it has LSN {first_missing} to {following.first_lsn - 1}; later "
            "records cannot be restored",
        )
    elif kept.chain.last_lsn > whole.last_lsn:
        yield Finding("", f"no valid object has LSN {first_missing} to {kept.chain.last_lsn}")
    for quiet in kept.quiets:
        if quiet.last_lsn > max((piece.last_lsn for piece in kept.pieces), default=0):
            yield Finding(
                quiet.name,
                f"states that records up to LSN {quiet.last_lsn} were backed up, but the newest ones are missing",
            )
    before: Piece | None = None
    for piece in whole.pieces:
        head = heads[piece]
        last = kept.end_of(before, heads[before]).origin_epoch if before else 0
        follows = (before.last_lsn if before is not None else 0) + 1 == piece.first_lsn
        if follows and head.first_backlink_epoch != last:
            found = epoch.text(head.first_backlink_epoch)
            yield Finding(
                piece.name,
                f"follows a record of epoch {found}, but the previous object ends with epoch {epoch.text(last)}",
            )
        if before is not None and head.first_ms < before.first_ms:
            yield Finding(piece.name, "was committed before the previous object")
        before = piece


def _strangers(kept: archive.Archive) -> Iterator[Finding]:
    for name in kept.others:
        known = snapshots.lsn_of(name) or snapshots.upload_of(name)
        if not (known or name.startswith((archive.CLONES, archive.KEYS, archive.START, archive.PRUNING))):
            yield Finding(name, "does not belong to a backup; another program created it")


async def compare(
    bus: Bus,
    kept: archive.Archive,
    copies: Iterable[str],
    reader: NodeClient,
    registry: TypeRegistry,
    progress: Progress = lambda copy, lsn, last_lsn: None,
) -> tuple[list[str], list[Finding]]:
    """Compares the durable records of each node in `copies` with the backup `kept`.

    Returns the nodes that replied, and the problems found.
    """
    compared: list[str] = []
    findings: list[Finding] = []
    asked = node_client.Source(reader, registry)
    for word in await asked.words():
        if word.copy not in set(copies):
            continue
        last_lsn = min(word.commit_lsn, kept.chain.last_lsn)
        try:
            problem = await _differs(asked, kept, word.copy, last_lsn, progress)
        except node_client.Unreadable as error:
            problem = f"cannot read copy {word.copy}: {error}"
        compared.append(word.copy)
        if problem:
            findings.append(Finding("", problem))
    return sorted(compared), findings


async def _differs(
    asked: node_client.Source, kept: archive.Archive, copy: str, last_lsn: int, progress: Progress
) -> str:
    """Compares the records of the storage node named `copy` with the backup `kept`, up to `last_lsn`.

    Returns a message about the first difference; empty if there is none.
    """
    lsn = kept.start_lsn
    while lsn < last_lsn:
        try:
            return await _differs_above(asked, kept, copy, lsn, last_lsn, progress)
        except CompactedError as gone:
            lsn = gone.compacted_lsn  # older records were deleted, perhaps only now
    return ""


async def _differs_above(
    asked: node_client.Source, kept: archive.Archive, copy: str, lsn: int, last_lsn: int, progress: Progress
) -> str:
    ours = kept.batches(lsn + 1, last_lsn)
    async for found in asked.batches(copy, lsn + 1, last_lsn):
        for batch in found:
            mine = next(ours, None)
            theirs = (batch.first_lsn, batch.origin_epoch, batch.committed_at_ms, batch.payloads)
            if mine is None or theirs != (mine.first_lsn, mine.origin_epoch, mine.committed_at_ms, mine.payloads):
                return f"copy {copy} and the backup differ at LSN {batch.first_lsn}"
            lsn = mine.last_lsn
        progress(copy, lsn, last_lsn)
    if lsn < last_lsn:
        return f"copy {copy} has no record at LSN {lsn + 1}, but the backup has records up to LSN {last_lsn}"
    return ""
