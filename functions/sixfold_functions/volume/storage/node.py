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
from sixfold.bus.base import Record
from sixfold_events import avro
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeLogTruncated,
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeReadRequested,
    VolumeRedoBatch,
    VolumeRestored,
)
from sixfold_functions.volume import disk, settings
from sixfold_functions.volume.disk import Disk, File
from sixfold_functions.volume.encryption.file_cipher import DataKey
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.protocol import redo_codec, retention
from sixfold_functions.volume.protocol.acceptor import Acceptor, Redo
from sixfold_functions.volume.protocol.log import End
from sixfold_functions.volume.storage import (
    ancestor,
    control_files,
    frames,
    garbage_collector,
    index,
    reencryption,
    replay,
    segment_log,
)
from sixfold_functions.volume.storage.reencryption import Rewriter
from sixfold_functions.volume.storage.segment_repair import SegmentRepair

# Replies to reads: records for readers, or stored batches for recovery and repair.
#
# A reply is one record of a topic. It contains as many records as fit, and the client requests the rest.


def encoded_bytes(data: bytes) -> int:
    """Returns the size of `data` as an Avro `bytes` value: the data and its length prefix, a zigzag varint."""
    return len(data) + max((2 * len(data)).bit_length() + 6, 7) // 7


def answer(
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
    found = VolumeReadReplied(
        volume=request.volume,
        copy=status.copy,
        request_id=request.request_id,
        status=status,
        first_lsn=max(request.from_lsn, 1),
    )
    parts = ([value] for value in values) if request.whole_batches else _records(batches, found.first_lsn, last_lsn)
    fitting: list[bytes] = []
    size = 0
    try:
        for part in parts:
            step = sum(map(encoded_bytes, part))
            if size and size + step > settings.ANSWER_BYTES_MAX:
                break
            size += step
            fitting += part
    except disk.LogDamagedError as damage:
        return refused(found, str(damage))
    if request.whole_batches:
        return msgspec.structs.replace(found, batches=fitting)
    return msgspec.structs.replace(found, payloads=fitting)


def _records(batches: Iterator[VolumeRedoBatch], first_lsn: int, last_lsn: int) -> Iterator[list[bytes]]:
    for batch in batches:
        yield batch.payloads[max(first_lsn - batch.first_lsn, 0) : last_lsn - batch.first_lsn + 1]


def with_beginning(found: VolumeReadReplied, beginning: VolumeLogTruncated | None) -> VolumeReadReplied:
    """Adds to the read reply `found` the LSN at which the storage node's current epoch began.

    The LSN comes from the event `beginning`. If that is None, the reply is returned unchanged.
    """
    if beginning is None:
        return found
    return msgspec.structs.replace(
        found,
        began_lsn=beginning.durable_lsn,
        began_source_epoch=beginning.source_epoch,
        began_upper_lsn=beginning.upper_lsn,
    )


def refused(found: VolumeReadReplied, error: str) -> VolumeReadReplied:
    """Returns a copy of the reply `found` that contains the message `error` and no records."""
    return msgspec.structs.replace(found, payloads=[], batches=[], error=error)


AcknowledgedRecordsLostError = control_files.AcknowledgedRecordsLostError
CommittedRecordsLostError = control_files.CommittedRecordsLostError


class NodeLockedError(errors.SixfoldError):
    """Another process uses this node's folder."""


class StorageNode:
    """One storage node of a volume: it stores the writer's batches in a folder and answers read requests.

    It does not use the bus itself. After a LogError the process must stop, unless a read has only found damage.
    """

    def __init__(
        self,
        disk: Disk,
        folder: Path,
        *,
        volume: str,
        name: str,
        registry: TypeRegistry,
        segment_bytes_max: int = segment_log.SEGMENT_BYTES_MAX,
        keyring: Keyring | None = None,
    ) -> None:
        self._disk, self._folder, self._registry = disk, folder, registry
        self._label = f"copy {name} of volume {volume}"
        self.keyring = keyring or Keyring()
        """Data keys, in memory only."""
        self._log = segment_log.SegmentLog(
            disk,
            folder,
            label=self._label,
            checkpoint=self._checkpoint,
            segment_bytes_max=segment_bytes_max,
            keyring=self.keyring,
        )
        self._index = index.Index(disk, folder, label=self._label)
        self._frame: tuple[segment_log.Location, frames.Frame] | None = None
        self._lock: File | None = None
        self._promise = control_files.AcknowledgedFile(disk, folder, label=self._label)
        self._floor = control_files.LogStartFile(disk, folder, label=self._label)
        self._afresh = False
        """Whether the segment that is being started makes all earlier ones invalid."""
        self.node: Acceptor[index.Place] = Acceptor(volume, name)
        self.position = 0
        """Next offset to read from the node's partition."""
        self.takes: Callable[[Redo], bool] = lambda _: True
        """Filter for events. An event that it rejects is treated as lost by the bus."""
        self.skimmed: Callable[[bytes], VolumeRedoBatch | None] = redo_codec.decode_header
        """Decodes a stored batch without its records."""
        self.shared = ancestor.AncestorLog(lambda: self.node, folder, self._label)
        self.collector = garbage_collector.GarbageCollector(
            self._log, self._index, self._floor, volume=volume, copy=name, needs=self._needs, batch=self.batch
        )

    # -- start -----------------------------------------------------------------------------------------------------

    def open(self, now_ms: int) -> None:
        """Locks the folder, reads the log, and records this start in the log.

        After that the node may send acknowledgements. Each one has an id for this run of the node. The id is based on
        the time `now_ms`, so it is higher than the ids of earlier runs even if the node has lost its folder.
        """
        self._disk.make_folder(self._folder)
        try:
            self._lock = self._disk.lock(self._folder / "lock")
        except BlockingIOError:
            raise NodeLockedError(
                f"{self._label}: another process uses {self._folder}; stop it first (sixfold volume stop)"
            ) from None
        self._floor.open()
        self._log.first = self._floor.segment
        self._index.open()
        if not self._replay(whole=False):
            self.node = Acceptor(self.node.volume, self.node.copy)
            self._replay(whole=True)
        self._promise.check(self.node)
        self._log.write_tail_again()
        self.collector.open()
        self.node.start(max(self.node.incarnation + 1, now_ms))
        self._note(frames.Kind.STARTED)

    def _note(self, kind: frames.Kind) -> None:
        self._log.next_location()
        self._log.append([frames.Entry(kind, self.position, self.node.incarnation.to_bytes(8, "big"))])

    def _replay(self, *, whole: bool) -> bool:
        return replay.Replay(
            self._log,
            self._index,
            self.node,
            self.shared,
            decode=self._decode,
            released=self._replayed,
            remedy=lambda: disk.remedy(self._folder, self._label),
        ).run(whole=whole)

    def _replayed(self, replay: replay.Replay) -> None:
        # After each frame, because the log may next rewrite the torn start of a segment, with a checkpoint of this
        # state.
        self.position = replay.position
        self._index_released()

    def _checkpoint(self) -> bytes:
        """Encodes the node's state as JSON. Each new segment file begins with it, so a restart can skip older files."""
        if not self.node.incarnation:
            return b""  # the first segment has none
        self._index_released()
        self._index.sync()
        known = replay.Checkpoint(self.node.state(), self.position, len(self._index), afresh=self._afresh)
        return msgspec.json.encode(known)

    def _index_released(self) -> None:
        """Moves final batches from memory to the index. A batch is final if no recovery can change it."""
        for entry in self.node.prefix.take_released():
            self._index.add(index.Row(entry.first_lsn, entry.last_lsn, entry.place))

    def _decode(self, entry: frames.Entry) -> Redo:
        event = self._registry.decode_as(frames.READ[entry.kind], entry.data)
        assert isinstance(event, Redo)
        return event

    def join(self) -> None:
        """Records that this node is new or has lost its log.

        The node counts for the quorum only after it has fetched all records.
        """
        self.node.join()
        self._note(frames.Kind.JOINING)

    # -- running---------------------------------------------------------------------------------------------------

    def consume(self, records: Sequence[Record]) -> VolumeNodeAcknowledged:
        """Applies the writer's events in `records`, stores them, and fsyncs once.

        Returns the acknowledgement to send.
        """
        location = self._log.next_location()
        entries: list[frames.Entry] = []
        for record in records:
            kind = frames.of(record.headers)
            if kind is not None and record.value is not None:
                entry = frames.Entry(kind, record.offset, record.value)
                try:
                    event: Redo | None = self.skimmed(record.value) or self._decode(entry)
                except avro.DecodeError:
                    event = None  # not a known event; if a batch is missing, the gap is filled
                if isinstance(event, VolumeRestored):
                    self.shared.check(event)
                place = index.Place(location, len(entries))
                if event is not None and self.takes(event) and self.node.take(event, place):
                    entries.append(entry)
                control_files.check_durable(self.node, self._folder, self._label)
            self.position = record.offset + 1
        if not entries or entries[-1].offset + 1 != self.position:
            entries.append(frames.Entry(frames.Kind.POSITION, self.position, b""))
        return self._keep(entries)

    def _keep(self, entries: Sequence[frames.Entry]) -> VolumeNodeAcknowledged:
        self._log.append(entries)
        self._promise.note(self.node.log_epoch, self.node.prefix.complete_lsn)
        self._index_released()
        return self.node.acknowledgement()

    def apply_from_peer(self, events: Sequence[Redo], values: Sequence[bytes] = ()) -> VolumeNodeAcknowledged | None:
        """Stores events from another node or a backup, like events that the writer sent. Syncs the log once.

        `values` are the encoded events, if the caller has them. Returns the acknowledgement to send, or None if nothing
        changed.
        """
        location = self._log.next_location()
        entries: list[frames.Entry] = []
        for number, event in enumerate(events):
            if self.takes(event) and self.node.take(event, index.Place(location, len(entries))):
                value = values[number] if values else avro.codec(type(event)).encode(event)
                entries.append(frames.Entry(frames.KIND_OF[type(event)], self.position - 1, value))
            control_files.check_durable(self.node, self._folder, self._label)
        return self._keep(entries) if entries else None

    def begin_afresh(self, events: Sequence[Redo], end: End, *, clock_ms: int) -> VolumeNodeAcknowledged | None:
        """Replaces this node's log by an empty one that starts after the position `end`, as another node's log does.

        First, this node applies `events` to enter the other node's epoch. Then it starts a new first segment, with the
        state at `end`. The old log stays valid until that segment is synced. `clock_ms` is the highest timestamp that
        the other node has stored. Returns the acknowledgement to send, or None if the old log already reaches `end`.
        """
        self.apply_from_peer(events)
        self._index_released()
        if not self.node.begin_at(end, clock_ms):
            return None
        self._index.restart(len(self._index), end.last_lsn)
        self._afresh = True
        try:
            self._log.roll()
        finally:
            self._afresh = False
        self.collector.begin_with_newest()
        return self.node.acknowledgement()

    def batches(self, answer: VolumeReadReplied) -> list[VolumeRedoBatch]:
        """Decodes the batches in another node's reply. Raises avro.DecodeError."""
        decoded = [self._registry.decode_as(VolumeRedoBatch, value) for value in answer.batches]
        return [batch for batch in decoded if isinstance(batch, VolumeRedoBatch)]

    def answer(self, request: VolumeReadRequested) -> VolumeReadReplied:
        """Creates the reply to a request for records or for the node's status."""
        status = self.node.acknowledgement()
        first_lsn = max(request.from_lsn, 1)
        last_lsn = (
            status.complete_lsn if request.whole_batches else self.node.readable_lsn(request.epoch, request.durable_lsn)
        )
        last_lsn = min(last_lsn, first_lsn + request.count - 1)
        # The reply contains the node's status even if the records are damaged.
        gone = self._gone(first_lsn)
        places = self.places(first_lsn, last_lsn) if request.count > 0 and not gone else iter(())
        error = gone if request.count > 0 else ""
        try:
            first = next(places, None) if request.whole_batches else None
        except disk.LogDamagedError as damage:
            first, places, error = None, iter(()), str(damage)
        places = places if first is None else itertools.chain([first], places)
        values, batches = map(self.value, places), map(self.batch, places)  # only one of the two is used
        found = answer(request, status, values, batches, last_lsn)
        found = refused(found, error) if error else found
        found = msgspec.structs.replace(
            found,
            membership=self.node.membership_event,
            compacted_lsn=self.compacted_lsn,
            log_bytes=self._log.size,
            behind_bytes=0 if first is None or gone else self._bytes_from(first),
        )
        if request.whole_batches:
            found = with_beginning(found, self.node.beginning)
            found = self._with_floor(found) if request.count > 0 and gone else found
        return found

    def _gone(self, wanted_lsn: int) -> str:
        """Returns an error message if the record at `wanted_lsn` was deleted; otherwise an empty string."""
        if wanted_lsn > self.compacted_lsn:
            return ""
        return (
            f"{self._label} has records from LSN {self.compacted_lsn + 1} on, but LSN {wanted_lsn} was "
            "requested: older ones were deleted (sixfold volume trim). Read from LSN "
            f"{self.compacted_lsn + 1} on, or restore the older ones from a backup: sixfold volume restore"
        )

    def _with_floor(self, found: VolumeReadReplied) -> VolumeReadReplied:
        """Returns the read reply `found` with added fields that say where this node's log begins.

        If the log is damaged at its beginning, returns the reply unchanged.
        """
        try:
            end = max(self.collector.end(), self.shared.start)
        except disk.LogDamagedError:
            return found
        return msgspec.structs.replace(
            found,
            floor_epoch=end.origin_epoch,
            floor_consistent_lsn=end.consistent_lsn,
            floor_consistent_epoch=end.consistent_epoch,
            floor_append_offset=end.append_offset,
        )

    def _needs(self) -> retention.Needs:
        """Returns the LSNs that decide which old records this node may delete.

        There is one each for recovery, for readers, for backups, and for the user's requests to trim the log.
        """
        node = self.node
        return retention.Needs(
            commit_lsn=node.commit_lsn,
            low_water_lsn=node.low_water_lsn,
            backup_lsn=node.backup_lsn,
            trimmed_lsn=node.trimmed_lsn,
        )

    def _bytes_from(self, place: index.Place) -> int:
        return self._log.size if ancestor.is_shared(place) else self._log.size_from(place.frame)

    def rotate(self, key: DataKey, *, reencrypt: bool) -> None:
        """Starts a new segment file, encrypted with `key`. With `reencrypt`, older files will be re-encrypted too."""
        self.keyring.use(key, reencrypt=reencrypt)
        self._log.roll()

    def segments(self) -> list[reencryption.Held]:
        """The segment files of the node's log, and their data keys."""
        return reencryption.segments(self._disk, self._folder)

    def rewriter(self) -> Rewriter:
        """Creates the object that re-encrypts the node's segments."""
        return Rewriter(self._disk, self._folder, self._log, label=self._label, keyring=self.keyring)

    def mender(self) -> SegmentRepair:
        """Creates the object that repairs the node's damaged segments."""
        return SegmentRepair(
            self._disk, self._folder, self._log, self._index, self.node, decode=self._decode, label=self._label
        )

    def places(self, first_lsn: int, last_lsn: int) -> Iterator[index.Place]:
        """Yields where the batches with records from `first_lsn` to `last_lsn` are stored, up to the first gap.

        Raises LogDamagedError.
        """
        released = (row.place for row in self._index.between(first_lsn, last_lsn))
        waiting = (entry.place for entry in self.node.prefix.between(first_lsn, last_lsn))
        return itertools.chain(self.shared.places(first_lsn, last_lsn), released, waiting)

    @property
    def compacted_lsn(self) -> int:
        """Last LSN that the node has deleted; 0 if it has deleted none."""
        return max(self._floor.lsn, self.shared.start.last_lsn)

    def value(self, place: index.Place) -> bytes:
        """Reads the batch that is stored at `place`, as Avro bytes. Raises LogDamagedError."""
        if ancestor.is_shared(place):
            return self.shared.value(self.shared.batch(place))
        return self._stored(place).data

    def batch(self, place: index.Place) -> VolumeRedoBatch:
        """Reads and decodes the batch that is stored at `place`. Raises LogDamagedError."""
        if ancestor.is_shared(place):
            return self.shared.batch(place)
        event = self._decode(self._stored(place))
        assert isinstance(event, VolumeRedoBatch)
        return event

    def _stored(self, place: index.Place) -> frames.Entry:
        if self._frame is None or self._frame[0] != place.frame:
            self._frame = place.frame, self._log.read(place.frame)
        stored = self._frame[1].entries[place.entry]
        if stored.kind is frames.Kind.LOST:
            self._log.suspects.add(place.frame.segment)
            raise disk.LogDamagedError(f"{self._log.path(place.frame.segment)}: a batch was damaged and is lost")
        return stored

    def close(self) -> None:
        """Closes the log and unlocks the folder."""
        self._log.close()
        self._index.close()
        self._promise.close()
        if self._lock is not None:
            self._lock.close()
