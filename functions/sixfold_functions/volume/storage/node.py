"""Storage node: the node protocol and its segment log. Synchronous, and independent of the bus.

`consume` handles a batch of records from the partition. The protocol decides what to store, one frame with all of it is
written and fsynced, and only then an acknowledgement is returned. Memory use and start time do not grow with the
volume: durable batches are found through `index.py`, and a start reads the log only from the newest checkpoint on.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.bus import own_events
from sixfold.bus.base import Record
from sixfold_events.errors import DecodeError
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeLogTruncated,
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeReadRequested,
    VolumeRedoBatch,
    VolumeRestored,
)
from sixfold_functions.volume import settings
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.nodes.disk import LOCK_FILE, Disk, File
from sixfold_functions.volume.protocol import link, redo_codec, retention
from sixfold_functions.volume.protocol.acceptor import Acceptor, Redo
from sixfold_functions.volume.protocol.log import LogEnd
from sixfold_functions.volume.storage import (
    ancestor,
    control_files,
    frames,
    garbage_collector,
    index,
    replay,
    segment_log,
)
from sixfold_functions.volume.storage.segment_repair import SegmentRepair

# Replies to reads: records for readers, or stored batches for recovery and repair.
# A reply is one record of a topic. It contains as many records as fit, and the client requests the rest.


def count_encoded_bytes(data: bytes) -> int:
    """Returns the size of `data` as an Avro `bytes` value: the data and its length prefix, a zigzag varint."""
    return len(data) + max((2 * len(data)).bit_length() + 6, 7) // 7


def build_read_reply(
    request: VolumeReadRequested,
    status: VolumeNodeAcknowledged,
    values: Iterator[bytes],
    batches: Iterator[VolumeRedoBatch],
    last_lsn: int,
) -> VolumeReadReplied:
    """Creates the reply to a read request, with as many records up to `last_lsn` as fit into one bus record.

    `values` yields the encoded batches, and `batches` yields the same ones decoded. Only `values` is used if the
    request asks for whole batches. The first batch is always included. If a batch is damaged, the reply has an error
    instead of records.
    """
    reply = VolumeReadReplied(
        volume=request.volume,
        node=status.node,
        request_id=request.request_id,
        status=status,
        first_lsn=max(request.from_lsn, 1),
    )
    parts = ([value] for value in values) if request.raw_batches else _iter_records(batches, reply.first_lsn, last_lsn)
    fitting: list[bytes] = []
    size = 0
    try:
        for part in parts:
            step = sum(map(count_encoded_bytes, part))
            if size and size + step > settings.REPLY_BYTES_MAX:
                break
            size += step
            fitting += part
    except disk.LogDamagedError as damage:
        return build_error_reply(reply, str(damage))
    if request.raw_batches:
        return msgspec.structs.replace(reply, batches=fitting)
    return msgspec.structs.replace(reply, payloads=fitting)


def _iter_records(batches: Iterator[VolumeRedoBatch], first_lsn: int, last_lsn: int) -> Iterator[list[bytes]]:
    for batch in batches:
        yield batch.payloads[max(first_lsn - batch.first_lsn, 0) : last_lsn - batch.first_lsn + 1]


def with_epoch_start(reply: VolumeReadReplied, epoch_start: VolumeLogTruncated | None) -> VolumeReadReplied:
    """Adds to the read reply `reply` the LSN at which the storage node's current epoch started.

    The LSN comes from the event `epoch_start`. If that is None, the reply is returned unchanged.
    """
    if epoch_start is None:
        return reply
    return msgspec.structs.replace(
        reply,
        epoch_start_lsn=epoch_start.durable_lsn,
        epoch_start_source=epoch_start.source_epoch,
        epoch_start_upper_lsn=epoch_start.upper_lsn,
    )


def build_error_reply(reply: VolumeReadReplied, error: str) -> VolumeReadReplied:
    """Returns `reply` with the message `error` and no records."""
    return msgspec.structs.replace(reply, payloads=[], batches=[], error=error)


class NodeLockedError(errors.SixfoldError):
    """Another process uses this node's directory."""


class StorageNode:
    """One storage node of a volume: it stores the writer's batches in a directory and replies to read requests.

    It does not use the bus itself. After a LogError the process must stop, unless a read has only found damage.
    """

    def __init__(
        self,
        disk: Disk,
        directory: Path,
        *,
        volume: str,
        name: str,
        registry: TypeRegistry,
        segment_bytes_max: int = segment_log.SEGMENT_BYTES_MAX,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._registry = registry
        self._label = f"node {name} of volume {volume}"
        self._log = segment_log.SegmentLog(
            disk,
            directory,
            label=self._label,
            checkpoint=self._encode_checkpoint,
            segment_bytes_max=segment_bytes_max,
        )
        self._index = index.Index(disk, directory, label=self._label)
        self._frame: tuple[segment_log.FrameLocation, frames.Frame] | None = None
        self._lock: File | None = None
        self._log_start = control_files.LogStartFile(disk, directory, label=self._label)
        self._is_reset = False
        """Whether the segment that is being started makes all earlier ones invalid."""
        self.acceptor: Acceptor[index.BatchLocation] = Acceptor(volume, name)
        self.position = 0
        """Next offset to read from the node's partition."""
        self.is_synced = True
        """Whether the disk has all that `acceptor` has. It stays false after an error."""
        self.event_filter: Callable[[Redo], bool] = lambda _: True
        """Filter for events. An event that it rejects is treated as lost by the bus."""
        self.decode_header: Callable[[bytes], VolumeRedoBatch | None] = redo_codec.decode_header
        """Decodes a stored batch without its records."""
        self.shared = ancestor.AncestorLog(lambda: self.acceptor, directory, self._label)
        self.collector = garbage_collector.GarbageCollector(
            self._log,
            self._index,
            self._log_start,
            volume=volume,
            node=name,
            retention_limits=self._get_retention_limits,
            batch=self.read_batch,
        )

    # -- start -----------------------------------------------------------------------------------------------------

    def open(self, now_ms: int) -> None:
        """Locks the directory, reads the log, and records this start in the log.

        After that the node may send acknowledgements. Each one has an id for this run of the node. The id is based on
        the time `now_ms`, so it is higher than the ids of earlier runs even if the node has lost its directory.
        """
        self._disk.make_directory(self._directory)
        try:
            self._lock = self._disk.lock(self._directory / LOCK_FILE)
        except BlockingIOError:
            raise NodeLockedError(
                f"{self._label}: another process uses {self._directory}; stop it first (sixfold stop volume.storage)"
            ) from None
        self._log_start.open()
        self._log.first = self._log_start.segment
        self._index.open()
        if not self._replay(from_start=False):
            self.acceptor = Acceptor(self.acceptor.volume, self.acceptor.node)
            self._replay(from_start=True)
        self._log.rewrite_tail()
        self.collector.open()
        self.acceptor.start(max(self.acceptor.incarnation + 1, now_ms))
        self._append_marker(frames.EntryKind.STARTED)

    def _append_marker(self, kind: frames.EntryKind) -> None:
        self._log.prepare_next_location()
        self._log.append([frames.FrameEntry(kind, self.position, self.acceptor.incarnation.to_bytes(8, "big"))])

    def _replay(self, *, from_start: bool) -> bool:
        return replay.Replay(
            self._log,
            self._index,
            self.acceptor,
            self.shared,
            decode=self._decode,
            on_frame=self._on_frame_replayed,
            remedy=lambda: disk.repair_advice(self._directory, self._label),
        ).run(from_start=from_start)

    def _on_frame_replayed(self, replay: replay.Replay) -> None:
        # After each frame, because the log may next rewrite the torn start of a segment, with a checkpoint of this
        # state.
        self.position = replay.position
        self._index_final_batches()

    def _encode_checkpoint(self) -> bytes:
        """Encodes the node's state as JSON. Each new segment file starts with it, so a restart can skip older files."""
        if not self.acceptor.incarnation:
            return b""  # the first segment has none
        self._index_final_batches()
        self._index.sync()
        checkpoint = replay.Checkpoint(self.acceptor.state(), self.position, len(self._index), is_reset=self._is_reset)
        return msgspec.json.encode(checkpoint)

    def _index_final_batches(self) -> None:
        """Moves final batches from memory to the index. A batch is final if no recovery can change it."""
        for entry in self.acceptor.prefix.pop_final():
            self._index.add(index.IndexRow(entry.first_lsn, entry.last_lsn, entry.location))

    def _decode(self, entry: frames.FrameEntry) -> Redo:
        event = self._registry.decode_as(frames.REPLAYED_TYPES[entry.kind], entry.data)
        assert isinstance(event, Redo)
        return event

    def join(self) -> None:
        """Records that this node is new or has lost its log.

        The node counts for the quorum only after it has fetched all records.
        """
        self.acceptor.join()
        self._append_marker(frames.EntryKind.JOINING)

    # -- running---------------------------------------------------------------------------------------------------

    def consume(self, records: Sequence[Record]) -> VolumeNodeAcknowledged:
        """Applies the writer's events in `records`, stores them, and fsyncs once.

        Returns the acknowledgement to send. Raises UnknownFormatError before it has applied any record.
        """
        decoded_records = [self._decode_record(record) for record in records]
        location = self._log.prepare_next_location()
        entries: list[frames.FrameEntry] = []
        for record, decoded in zip(records, decoded_records, strict=True):
            if decoded is not None:
                entry, event = decoded
                if isinstance(event, VolumeRestored):
                    self.shared.check(event)
                batch_location = index.BatchLocation(location, len(entries))
                if self._apply(event, batch_location):
                    entries.append(entry)
                control_files.check_durable(self.acceptor, self._directory, self._label)
            self.position = record.offset + 1
        if not entries or entries[-1].offset + 1 != self.position:
            entries.append(frames.FrameEntry(frames.EntryKind.POSITION, self.position, b""))
        return self._store(entries)

    def _decode_record(self, record: Record) -> tuple[frames.FrameEntry, Redo] | None:
        """Returns None for a record that nodes do not store. If a batch is missing then, the gap is filled."""
        kind = frames.parse_kind(record.headers)
        if kind is None or record.value is None:
            own_events.check_skippable(self._registry, record)
            return None
        entry = frames.FrameEntry(kind, record.offset, record.value)
        try:
            return entry, self.decode_header(record.value) or self._decode(entry)
        except DecodeError as error:  # an embedded schema does not help, because the log has no headers
            own_events.check_skippable(self._registry, record, error)
            return None

    def consume_frames(self, link_frames: Sequence[link.Frame]) -> bytes | None:
        """Applies the batches that came over a link, stores them, and fsyncs once. Returns the response for the link.

        Returns None if the writer must get a full acknowledgement immediately: the node follows another writer, does
        not count, or lacks records.
        """
        if not self.is_synced:
            return None
        acceptor = self.acceptor
        location = self._log.prepare_next_location()
        entries: list[frames.FrameEntry] = []
        for frame in link_frames:
            if self._apply(frame.header, index.BatchLocation(location, len(entries))):
                entries.append(frames.FrameEntry(frames.EntryKind.BATCH, self.position - 1, frame.value))
        if entries:
            self._append(entries)
        last = link_frames[-1].header
        end = acceptor.prefix.end
        is_voting = last.epoch == acceptor.epoch == acceptor.log_epoch and not acceptor.joining
        if not is_voting or end.last_lsn < last.backlink_lsn + len(last.payloads):
            return None
        return link.encode_response(acceptor.incarnation, acceptor.epoch, end.last_lsn, end.consistent_lsn)

    def _apply(self, event: Redo, location: index.BatchLocation) -> bool:
        """Applies `event` in memory. Returns True if it must be stored at `location`."""
        if not (self.event_filter(event) and self.acceptor.apply(event, location)):
            return False
        self.is_synced = False
        return True

    def _store(self, entries: Sequence[frames.FrameEntry]) -> VolumeNodeAcknowledged:
        self._append(entries)
        return self.acceptor.build_acknowledgement()

    def _append(self, entries: Sequence[frames.FrameEntry]) -> None:
        self._log.append(entries)
        self.is_synced = True
        self._index_final_batches()

    def apply_from_peer(self, events: Sequence[Redo], values: Sequence[bytes] = ()) -> VolumeNodeAcknowledged | None:
        """Stores events from another node or a backup, like events that the writer sent. Syncs the log once.

        `values` are the encoded events, if the caller has them. Returns the acknowledgement to send, or None if nothing
        changed.
        """
        location = self._log.prepare_next_location()
        entries: list[frames.FrameEntry] = []
        for event_index, event in enumerate(events):
            if self._apply(event, index.BatchLocation(location, len(entries))):
                value = values[event_index] if values else avro.codec(type(event)).encode(event)
                entries.append(frames.FrameEntry(frames.KIND_BY_CLASS[type(event)], self.position - 1, value))
            control_files.check_durable(self.acceptor, self._directory, self._label)
        return self._store(entries) if entries else None

    def reset_log(self, events: Sequence[Redo], end: LogEnd, *, clock_ms: int) -> VolumeNodeAcknowledged | None:
        """Replaces this node's log by an empty one that starts after the position `end`, as another node's log does.

        First, this node applies `events` to enter the other node's epoch. Then it starts a new first segment, with the
        state at `end`. The old log stays valid until that segment is synced. `clock_ms` is the highest timestamp that
        the other node has stored. Returns the acknowledgement to send, or None if the old log already reaches `end`.
        """
        self.apply_from_peer(events)
        self._index_final_batches()
        if not self.acceptor.reset_to(end, clock_ms):
            return None
        self.is_synced = False
        self._index.restart(len(self._index), end.last_lsn)
        self._is_reset = True
        try:
            self._log.roll()
        finally:
            self._is_reset = False
        self.is_synced = True
        self.collector.retain_newest()
        return self.acceptor.build_acknowledgement()

    def decode_batches(self, reply: VolumeReadReplied) -> list[VolumeRedoBatch]:
        """Decodes the batches in another node's reply. Raises DecodeError."""
        decoded = [self._registry.decode_as(VolumeRedoBatch, value) for value in reply.batches]
        return [batch for batch in decoded if isinstance(batch, VolumeRedoBatch)]

    def handle_read(self, request: VolumeReadRequested) -> VolumeReadReplied:
        """Creates the reply to a request for records or for the node's status."""
        status = self.acceptor.build_acknowledgement()
        first_lsn = max(request.from_lsn, 1)
        last_lsn = (
            status.complete_lsn
            if request.raw_batches
            else self.acceptor.compute_readable_lsn(request.epoch, request.durable_lsn)
        )
        last_lsn = min(last_lsn, first_lsn + request.count - 1)
        # The reply contains the node's status even if the records are damaged.
        deleted_error = self._format_deleted_message(first_lsn)
        locations = self.iter_locations(first_lsn, last_lsn) if request.count > 0 and not deleted_error else iter(())
        error = deleted_error if request.count > 0 else ""
        try:
            first = next(locations, None) if request.raw_batches else None
        except disk.LogDamagedError as damage:
            first = None
            locations = iter(())
            error = str(damage)
        locations = locations if first is None else itertools.chain([first], locations)
        values = map(self.read_encoded, locations)
        batches = map(self.read_batch, locations)  # only one of the two is used
        reply = build_read_reply(request, status, values, batches, last_lsn)
        reply = build_error_reply(reply, error) if error else reply
        reply = msgspec.structs.replace(
            reply,
            membership=self.acceptor.membership_event,
            compacted_lsn=self.compacted_lsn,
            log_bytes=self._log.size,
            behind_bytes=0 if first is None or deleted_error else self._count_bytes_from(first),
        )
        if request.raw_batches:
            reply = with_epoch_start(reply, self.acceptor.epoch_start)
            reply = self._with_floor(reply) if request.count > 0 and deleted_error else reply
        return reply

    def _format_deleted_message(self, requested_lsn: int) -> str:
        """Returns an error message if the record at `requested_lsn` was deleted; otherwise an empty string."""
        if requested_lsn > self.compacted_lsn:
            return ""
        return (
            f"{self._label} has records from LSN {self.compacted_lsn + 1} on, but LSN {requested_lsn} was "
            "requested: older ones were deleted (sixfold volume retain). Read from LSN "
            f"{self.compacted_lsn + 1} on, or restore the older ones from a backup: sixfold volume restore"
        )

    def _with_floor(self, reply: VolumeReadReplied) -> VolumeReadReplied:
        """Returns the read reply `reply` with added fields that say where this node's log starts.

        If the log is damaged at its beginning, returns the reply unchanged.
        """
        try:
            end = max(self.collector.end(), self.shared.start)
        except disk.LogDamagedError:
            return reply
        return msgspec.structs.replace(
            reply,
            floor_epoch=end.origin_epoch,
            floor_consistent_lsn=end.consistent_lsn,
            floor_consistent_epoch=end.consistent_epoch,
            floor_append_offset=end.append_offset,
        )

    def _get_retention_limits(self) -> retention.RetentionLimits:
        """Returns the LSNs that decide which old records this node may delete.

        There is one each for recovery, for readers, for backups, and for the user's requests to trim the log.
        """
        acceptor = self.acceptor
        return retention.RetentionLimits(
            commit_lsn=acceptor.commit_lsn,
            low_water_lsn=acceptor.low_water_lsn,
            backup_lsn=acceptor.backup_lsn,
            trimmed_lsn=acceptor.trimmed_lsn,
        )

    def _count_bytes_from(self, location: index.BatchLocation) -> int:
        return self._log.size if ancestor.is_shared(location) else self._log.count_bytes_from(location.frame)

    def create_segment_repair(self) -> SegmentRepair:
        """Creates the object that repairs the node's damaged segments."""
        return SegmentRepair(
            self._disk, self._directory, self._log, self._index, self.acceptor, decode=self._decode, label=self._label
        )

    def iter_locations(self, first_lsn: int, last_lsn: int) -> Iterator[index.BatchLocation]:
        """Yields where the batches with records from `first_lsn` to `last_lsn` are stored, up to the first gap.

        Raises LogDamagedError.
        """
        released = (row.location for row in self._index.between(first_lsn, last_lsn))
        waiting = (entry.location for entry in self.acceptor.prefix.between(first_lsn, last_lsn))
        return itertools.chain(self.shared.iter_locations(first_lsn, last_lsn), released, waiting)

    @property
    def compacted_lsn(self) -> int:
        """Last LSN that the node has deleted; 0 if it has deleted none."""
        return max(self._log_start.lsn, self.shared.start.last_lsn)

    def read_encoded(self, location: index.BatchLocation) -> bytes:
        """Reads the batch that is stored at `location`, as Avro bytes. Raises LogDamagedError."""
        if ancestor.is_shared(location):
            return self.shared.encode(self.shared.read_batch(location))
        return self._read_entry(location).data

    def read_batch(self, location: index.BatchLocation) -> VolumeRedoBatch:
        """Reads and decodes the batch that is stored at `location`. Raises LogDamagedError."""
        if ancestor.is_shared(location):
            return self.shared.read_batch(location)
        event = self._decode(self._read_entry(location))
        assert isinstance(event, VolumeRedoBatch)
        return event

    def _read_entry(self, location: index.BatchLocation) -> frames.FrameEntry:
        if self._frame is None or self._frame[0] != location.frame:
            self._frame = location.frame, self._log.read(location.frame)
        stored = self._frame[1].entries[location.entry]
        if stored.kind is frames.EntryKind.LOST:
            self._log.suspects.add(location.frame.segment)
            raise disk.LogDamagedError(f"{self._log.path(location.frame.segment)}: a batch was damaged and is lost")
        return stored

    def close(self) -> None:
        """Closes the log and unlocks the directory."""
        self._log.close()
        self._index.close()
        if self._lock is not None:
            self._lock.close()
