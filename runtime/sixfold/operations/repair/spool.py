"""Collects the sent and the replayed outputs, and passes only those to `Outputs` that may differ.

Most outputs are right, and decoding and indexing one costs several times as much as its handler. So they are only appended
to a table, many in each row. The hash of an output's cause selects a bucket. A sent output adds its checksum to the balance
of that bucket, and the first replay subtracts it. A bucket whose balance is zero has no difference.
"""

from __future__ import annotations

import enum
import hashlib
import itertools
import operator
import zlib
from array import array
from collections.abc import Sequence

import apsw
import msgspec

from sixfold.bus import binding, reader
from sixfold.bus.base import NewRecord, Record, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.operations.repair.outputs import Outputs
from sixfold.operations.repair.saved_replay import Progress
from sixfold.operations.replay import recording
from sixfold.process import Process
from sixfold.worker.processing import output_topics
from sixfold_events.records import cloudevents

BUCKETS_MAX = 2**23 - 1
_get_content = operator.attrgetter("topic", "key", "value")


class _Kind(enum.IntFlag):
    FIRST = enum.auto()
    SECOND = enum.auto()
    SENT = enum.auto()
    CAUSES = enum.auto()


class Spool:
    """It is sized for about `event_count` events, unless it continues from a saved replay."""

    def __init__(
        self, database: apsw.Connection, process: Process, function: AnyFunction, progress: Progress, event_count: int
    ) -> None:
        if not progress.balances:
            progress.balances = bytearray(8 * min(4 * event_count * bool(function.emits) + 1023, BUCKETS_MAX))
        self._balances = memoryview(progress.balances).cast("q")
        self._execute = database.execute
        self._bus = process.require_bus()
        self._function = function
        self._progress = progress
        self._loaded_buckets: set[int] = set()
        self._loaded_rows = {schema: 0 for schema in ("saved", "main") if schema in database.db_names()}
        self._execute("CREATE TABLE main.spool (kind, buckets, entries)")

    async def read_sent(self, since_ms: int) -> None:
        """Reads what the function has sent since `since_ms`, or since the last call."""
        bus = self._bus
        specs = await bus.topics(await output_topics.list_names(bus, self._function)) if self._function.emits else {}
        partitions = [TopicPartition(name, number) for name, spec in specs.items() for number in range(spec.partitions)]
        ranges = await bus.written_offsets(partitions) if partitions else {}
        starts = {partition: offset for partition, offset in self._progress.output_offsets if partition in ranges}
        for partition, offsets in sorted(ranges.items()):
            is_new = partition not in starts
            if is_new:
                starts[partition] = await bus.offset_at(partition, max(0, since_ms - recording.SKEW_MS))
            if 0 < starts[partition] < offsets.start + is_new or specs[partition.topic].cleanup.is_compacted:
                self._progress.incomplete_topics.add(partition.topic)
        ends = {partition: offsets.end for partition, offsets in ranges.items()}
        source = f"/functions/{self._function.name}".encode()
        with Wait("reading the outputs since the export"):
            async for records in reader.read_pages(bus, starts, ends):
                end = ends[TopicPartition(records[0].topic, records[0].partition)]
                verified = binding.verify_all(records)
                sent = [
                    record for record in verified if record.offset < end and ("ce_source", source) in record.headers
                ]
                self._append_outputs(_Kind.SENT, sent, self._identify(sent))
        self._progress.output_offsets = list(ends.items())

    def add_replayed(self, first: Sequence[NewRecord], second: Sequence[NewRecord]) -> None:
        """Adds what the two replays have emitted for the same events."""
        identities = self._identify(first)
        if list(map(_get_content, first)) == list(map(_get_content, second)):
            self._append_outputs(_Kind.FIRST | _Kind.SECOND, first, identities)
        else:
            self._append_outputs(_Kind.FIRST, first, identities)
            self._append(_Kind.SECOND, second, [bucket for bucket, _ in self._identify(second)])

    def add_causes(self, causes: Sequence[tuple[bytes, bytes]]) -> None:
        """Adds the id and the source key of replayed events and windows."""
        self._append(_Kind.CAUSES, causes, [zlib.crc32(cause) % len(self._balances) for cause, _ in causes])

    def _identify(self, records: Sequence[Record | NewRecord]) -> list[tuple[int, bytes]]:
        """Returns the bucket of each output, and what it is compared by."""
        identities = []
        for record in records:
            headers = dict(record.headers)
            cause = headers.get("ce_causationid")
            if cause is None:
                cause = cloudevents.parse_attributes(record.headers, 0, record.value).causation_id.encode()
            content = headers.get("ce_id"), headers.get("ce_type"), record.topic, record.key, record.value
            identities.append((zlib.crc32(cause) % len(self._balances), msgspec.msgpack.encode(content)))
        return identities

    def _append_outputs(
        self, kind: _Kind, records: Sequence[Record | NewRecord], identities: list[tuple[int, bytes]]
    ) -> None:
        sign = 1 if kind is _Kind.SENT else -1
        for bucket, content in identities:
            self._balances[bucket] += sign * int.from_bytes(hashlib.blake2s(content, digest_size=5).digest())
        self._append(kind, records, [bucket for bucket, _ in identities])

    def _append(self, kind: _Kind, entries: Sequence[object], buckets: list[int]) -> None:
        if entries:
            row = kind.value, array("I", buckets).tobytes(), msgspec.msgpack.encode(entries)
            self._execute("INSERT INTO main.spool VALUES (?, ?, ?)", row)

    async def load(self, outputs: Outputs) -> None:
        """Gives `outputs` all that it lacks of the buckets that have a balance, or had one at an earlier call."""
        new_buckets = set(itertools.compress(itertools.count(), self._balances)) - self._loaded_buckets
        self._loaded_buckets |= new_buckets
        queries = (f"SELECT '{schema}', rowid, kind, buckets FROM {schema}.spool" for schema in self._loaded_rows)  # noqa: S608
        for schema, row, kind, data in self._execute(";".join(queries)):
            selection = self._loaded_buckets if row > self._loaded_rows[schema] else new_buckets
            self._loaded_rows[schema] = max(row, self._loaded_rows[schema])
            buckets = array("I", data)
            if not selection.isdisjoint(buckets):
                encoded = self._execute(f"SELECT entries FROM {schema}.spool WHERE rowid = ?", (row,)).get  # noqa: S608
                entries = msgspec.msgpack.decode(encoded, type=list[msgspec.Raw])
                for entry in itertools.compress(entries, map(selection.__contains__, buckets)):
                    await _load_entry(outputs, _Kind(kind), entry)


async def _load_entry(outputs: Outputs, kind: _Kind, entry: msgspec.Raw) -> None:
    if kind is _Kind.CAUSES:
        cause, source_key = msgspec.msgpack.decode(entry)
        outputs.add_cause(cause.decode(), source_key)
    elif kind is _Kind.SENT:
        await outputs.add_sent(msgspec.msgpack.decode(entry, type=Record))
    for replay, flag in enumerate((_Kind.FIRST, _Kind.SECOND)):
        if flag in kind:
            await outputs.add_replayed(replay, msgspec.msgpack.decode(entry, type=NewRecord))
