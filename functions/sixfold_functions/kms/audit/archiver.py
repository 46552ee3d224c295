"""Moves the audit trail from its topics into the archive, and removes old segments for the operator.

Each step is durable before the next one starts, and may be repeated: write a segment, read it back and compare it,
announce it in `kms.audit.archive`, delete its records. Only sizes and offsets decide, never a clock.

A record that this version cannot fully read is kept as it is, in a file beside its segment.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Sequence
from pathlib import Path

import msgspec
import structlog

from sixfold import publisher
from sixfold.bus.base import BusRejectedError, Record
from sixfold.files import private_files
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_events.types.kms import AuditArchiveChanged, AuditCheckpointed
from sixfold_functions.kms.audit import checkpoints, merkle, segments, trail
from sixfold_functions.kms.audit.checkpoints import Signer
from sixfold_functions.kms.audit.entries import unpack_entries
from sixfold_functions.kms.audit.segments import ArchiveError, Header, Position, Segment, State
from sixfold_functions.kms.audit.trail import CHECKPOINTS, ENTRIES, Archive

SEGMENT_BYTES = 8 * 1024 * 1024
"""A segment is written when the topic has this many bytes of signed records: about 10,000 calls."""
RECENT_RECORDS = 200
"""This many of the newest records stay in the topic even if they are archived. The dashboard shows them."""
UNREAD_SEGMENTS_MAX = 128
"""The records of this many segments, 1 GiB, stay for a consumer that is behind. A removed one never commits again."""
CHECKPOINT_GROUP = "kms.checkpoint"


async def archive_next(process: Process, signer: Signer, *, segment_bytes: int = SEGMENT_BYTES) -> Header | None:
    """Archives the next segment and returns its header; None if there are too few records.

    Raises ArchiveError if the records do not match their checkpoints; they then stay in the topic. Raises BusError,
    PrivateFileError and OSError.
    """
    archive = await trail.open_archive(process, [signer.verifier])
    records = await _read_next_records(process, archive.newest.end.entries_offset, segment_bytes)
    if not records:
        await _delete_archived_records(process, archive)
        return None
    checkpoint_records = [
        record async for record in trail.read_records(process, CHECKPOINTS, archive.newest.end.checkpoints_offset)
    ]
    segment, unread = await asyncio.to_thread(
        _build_segment, process, archive.newest, records, checkpoint_records, signer
    )
    if unread:
        await asyncio.to_thread(_write_unread, archive, segment.header.number, unread)
    archive.newest = await asyncio.to_thread(_write_segment, archive, segment, signer)
    await _announce(process, archive.newest, State.ARCHIVED, signer)
    await _delete_archived_records(process, archive)
    return archive.newest


async def _read_next_records(process: Process, start: int, segment_bytes: int) -> list[Record]:
    """Returns the records of the next segment; empty if `kms.checkpoint` has not handled enough of them."""
    committed = await process.require_bus().committed(CHECKPOINT_GROUP)
    records = []
    size_bytes = 0
    async with contextlib.aclosing(trail.read_records(process, ENTRIES, start, committed.get(ENTRIES, 0))) as stream:
        async for record in stream:
            records.append(record)
            size_bytes += len(record.value or b"")
            if size_bytes >= segment_bytes:
                return records
    return []


def _build_segment(
    process: Process, previous: Header, records: Sequence[Record], checkpoint_records: Sequence[Record], signer: Signer
) -> tuple[Segment, list[Record]]:
    """Builds the segment after `previous`. Also returns the records of its range that it does not fully contain.

    Raises ArchiveError if its entries do not match a signed checkpoint.
    """
    start = previous.end
    entries = []
    unread = []
    for record in records:
        record_entries = unpack_entries(trail.decode_event(process, record))
        entries += record_entries
        if not record_entries or not _has_known_schema(process, record):
            unread.append(record)
    events: list[AuditCheckpointed] = []
    sizes = {chain: tree.size for chain, tree in start.trees.items()}
    for entry in entries:
        sizes[entry.chain] = sizes.get(entry.chain, 0) + 1
    signed = []
    checkpoints_offset = start.checkpoints_offset
    for record in checkpoint_records:
        event = trail.decode_event(process, record)
        if isinstance(event, AuditCheckpointed):
            valid = [verified for _, verified in checkpoints.filter_verified([event], [signer.verifier])]
            if any(checkpoint.size > sizes.get(chain, 0) for chain, checkpoint in valid):
                break
            events.append(event)  # also an invalid one, which `sixfold audit verify` reports
            signed += valid
        if not isinstance(event, AuditCheckpointed) or not _has_known_schema(process, record):
            unread.append(record)
        checkpoints_offset = record.offset + 1
    trees = dict(start.trees)
    for chain, chain_entries in checkpoints.group_by_chain(entries).items():
        expected = [verified.checkpoint for verified in signed if verified.chain == chain]
        comparison = checkpoints.compare(chain, chain_entries, expected, trees.get(chain, merkle.EMPTY))
        if comparison.problem:
            raise ArchiveError(
                f"the audit trail is not archived any more: {chain}: {comparison.problem.message}; "
                "run `sixfold audit verify`, and restore the system from a backup"
            )
        trees[chain] = comparison.tree
    newest_ms = max(record.timestamp_ms for record in records)
    header = Header(
        number=previous.number + 1,
        start=start,
        end=Position(entries_offset=records[-1].offset + 1, checkpoints_offset=checkpoints_offset, trees=trees),
        newest_ms=newest_ms,
        checkpoints=[
            AuditCheckpointed(
                chain=chain, size=tree.size, note=checkpoints.sign(signer, chain, tree), signed_at_ms=newest_ms
            )
            for chain, tree in trees.items()
        ],
    )
    return Segment(header, entries, events), unread


def _has_known_schema(process: Process, record: Record) -> bool:
    """Whether this version knows all fields of a record that it has decoded."""
    return process.registry.get_record_schema(record.value or b"", record.headers) is not None


def _write_unread(archive: Archive, number: int, records: Sequence[Record]) -> None:
    path = archive.directories[0] / segments.format_unread_name(number)
    _write_file(path, msgspec.json.Encoder().encode_lines(records))
    structlog.get_logger().warning(
        "kept records of the audit trail that this version cannot fully read",
        action="kms.archive.unread",
        path=str(path),
        count=len(records),
    )


def _write_file(path: Path, content: bytes) -> None:
    """Stores a file of the archive durably. Another file with that name is renamed."""
    private_files.make_directory(path.parent)
    platform.sync_path(path.parent.parent)
    if path.exists() and (other_content := path.read_bytes()) != content:
        # After the bus was restored or replaced, the file may be the only copy of other entries.
        other_path = path.with_name(f"{path.name}.replaced-{hashlib.sha256(other_content).hexdigest()[:16]}")
        path.rename(other_path)
        structlog.get_logger().warning(
            "kept a segment that is not part of this audit trail", action="kms.archive.replaced", path=str(other_path)
        )
    private_files.replace(path, content)


def _write_segment(archive: Archive, segment: Segment, signer: Signer) -> Header:
    """Stores a segment durably, and checks that the file gives the same entries. Returns the stored header."""
    number = segment.header.number
    path = archive.directories[0] / segments.format_name(number)
    _write_file(path, segments.encode(segment, signer))
    stored = archive.read(number)
    if (stored.entries, stored.checkpoints) != (segment.entries, segment.checkpoints):
        raise ArchiveError(f"{path} does not have the entries that were written; check the disk")
    return stored.header


async def _announce(process: Process, header: Header, state: State, signer: Signer) -> None:
    event = AuditArchiveChanged(state=state.value, note=segments.sign_header(header, state, signer))
    await process.require_bus().publish([publisher.create_record(event, source="/kms/audit", clock=process.clock)])


async def _delete_archived_records(process: Process, archive: Archive) -> None:
    bus = process.require_bus()
    position = archive.newest.end
    start, end = await bus.offsets(ENTRIES)
    entries_offset = min(position.entries_offset, end - RECENT_RECORDS)
    if entries_offset > start:
        entries_offset = min(entries_offset, await _find_first_unread(process, archive))
    checkpoints_start, _ = await bus.offsets(CHECKPOINTS)
    if entries_offset <= start and position.checkpoints_offset <= checkpoints_start:
        return
    if archive.newest.number > archive.expired.number:
        await asyncio.to_thread(archive.read, archive.newest.number)  # it may have been written long ago
    await bus.delete_records(ENTRIES, max(start, entries_offset))
    await bus.delete_records(CHECKPOINTS, position.checkpoints_offset)


async def _find_first_unread(process: Process, archive: Archive) -> int:
    """Returns the first offset of `kms.audit` that must stay for a consumer group."""
    bus = process.require_bus()
    offsets = [archive.newest.end.entries_offset]
    for group in await bus.groups():
        with contextlib.suppress(BusRejectedError):  # Kafka also lists groups whose offsets this user may not read
            offsets.append((await bus.committed(group)).get(ENTRIES, offsets[0]))
    last_unprotected = archive.newest.number - UNREAD_SEGMENTS_MAX
    if last_unprotected > archive.expired.number and min(offsets) < offsets[0]:
        return max(min(offsets), archive.read_header(last_unprotected).end.entries_offset)
    return max(min(offsets), archive.expired.end.entries_offset)


def find_last_before(archive: Archive, time_ms: int) -> int:
    """Returns the last segment up to which all records are older than `time_ms`; 0 if none. Raises ArchiveError."""
    last = archive.expired.number
    for number in archive.list_numbers():
        if archive.read_header(number).newest_ms >= time_ms:
            break
        last = number
    return last


async def expire(process: Process, archive: Archive, signer: Signer, last: int, move_to: Path | None = None) -> None:
    """Removes the segments up to number `last` from the archive. With `move_to`, copies them there first.

    The signed header of segment `last` stays in the bus, and later entries are verified from its trees. Without
    `move_to`, the earlier segments may be missing or damaged. Raises ArchiveError, BusError and OSError.
    """
    if last > archive.newest.number:
        raise ArchiveError(
            f"expected a segment up to {archive.newest.number}, found {last}; see `sixfold audit list-segments`"
        )
    if last > archive.expired.number:
        header = archive.newest if last == archive.newest.number else archive.read_header(last)
        if move_to is not None:
            for number in range(archive.expired.number + 1, last + 1):
                await asyncio.to_thread(_copy_segment, archive, number, move_to)
        await _announce(process, header, State.EXPIRED, signer)
        archive.expired = header
    await asyncio.to_thread(_delete_expired_files, archive)


def _copy_segment(archive: Archive, number: int, directory: Path) -> None:
    if directory.resolve() == archive.directories[0].resolve():
        raise ArchiveError(f"expected a directory other than the archive's own, found {directory}")
    archive.read(number)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    platform.sync_path(directory.parent)
    segment_path = archive.find_path(number)
    for source in filter(Path.exists, (segment_path, segment_path.with_name(segments.format_unread_name(number)))):
        content = source.read_bytes()
        path = directory / source.name
        if not path.exists():
            private_files.replace(path, content)
        if path.read_bytes() != content:
            raise ArchiveError(f"{path} differs from segment {number} of this system; choose another directory")


def _delete_expired_files(archive: Archive) -> None:
    for path in archive.directories[0].glob("*"):
        number = segments.parse_name(path.name)
        if number is not None and number <= archive.expired.number:
            path.with_name(segments.format_unread_name(number)).unlink(missing_ok=True)
            path.unlink(missing_ok=True)
