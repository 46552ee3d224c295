"""The processor of a function `NAME.key-by`: it copies each record instead of calling a handler. See `key_by.py`."""

from __future__ import annotations

import contextlib
import hashlib
from typing import Any

from sixfold import errors
from sixfold.bus import origin, record_format
from sixfold.bus.base import BusError, BusUnavailableError, EncodedRecord, Record
from sixfold.bus.partitioner import NULL_KEY_PARTITION
from sixfold.declaration import key_by
from sixfold.declaration.event_options import Broadcast
from sixfold.declaration.functions import GROUPS_TABLE
from sixfold.machine import clock as clocks
from sixfold.outcomes import Skip
from sixfold.state.queries import CommittedRows
from sixfold.state.table import Table
from sixfold.worker.calls.executor import WorkerSlot
from sixfold.worker.control.topic_monitor import fetch_used_topics
from sixfold.worker.processing.handled_run import Attempt, Results
from sixfold.worker.processing.record_processor import Preparation, RecordProcessor
from sixfold_events import Event, Tombstone
from sixfold_events.classes.event import get_key
from sixfold_events.formats import avro

_JAVA_LONG_BYTES = 8


class KeyByProcessor(RecordProcessor):
    """Copies records to the topic `NAME.by-key`. It decodes them to find the new key, but decrypts nothing."""

    _function: key_by.KeyByFunction

    def _select_preparations(self) -> list[Preparation]:
        return []

    async def _handle(self, slot: WorkerSlot, attempt: Attempt) -> Results:
        target = self._function.target
        record = attempt.record
        event = attempt.event
        if type(event) is Skip:
            return await self._skip_or_forward(slot, attempt)
        attempt.ownership = None
        slot.started_s = None  # a wait for the topic or its partitioner costs no attempt
        topic = target.by_key_topic
        partitions = self._outputs.get_partition_count(topic) or await self._fetch_partition_count(topic)
        now_ms = clocks.now_ms(self._process.clock)
        if (only_copy := self._build_only_copy(record, event, partitions, now_ms)) is not None:
            slot.started_s = self._monotonic()
            return Results([only_copy], {}, self._outputs.measure(self._function, [only_copy], {}))
        place = self._outputs.copartitioning.place_copy
        copies = key_by.copy_record(target, record, event, partitions=partitions, now_ms=now_ms)
        attempt.copies = [await place(copy, partitions) for copy in copies]
        slot.started_s = self._monotonic()
        if event.__event__.rows:
            table = attempt.open_table(GROUPS_TABLE)
            await self._check_partitioning(table, record, event)
            cls = event.type if isinstance(event, Tombstone) else type(event)
            if target.is_regrouped(cls):
                tombstone = _to_tombstone(event)
                left_groups = await _replace_groups(table, tombstone, [copy.key for copy in attempt.copies])
                deletions = [
                    await place(key_by.copy_to_key(target, record, tombstone, group, now_ms=now_ms), partitions)
                    for group in left_groups
                ]
                attempt.copies = [*deletions, *attempt.copies]
        return self._encode_nowait(attempt)

    def _build_only_copy(self, record: Record, event: Event, partitions: int, now_ms: int) -> EncodedRecord | None:
        """Returns the finished copy; None for a tombstone, a row or a broadcast, and until a partitioner is chosen."""
        function = self._function
        field = function.target.key_by.get(type(event))
        if field is None or isinstance(field, Broadcast) or event.__event__.rows:
            return None
        key = key_by.compute_key(event, field, record)
        partitioners = self._outputs.copartitioning.partitioners
        number = NULL_KEY_PARTITION if key is None else partitioners.select(key, partitions)
        if number is None:
            return None
        headers = key_by.copy_headers(record, event, key)
        if record.origin and self._process.topology.forwards_origin(function.name):
            headers.append((origin.HEADER, origin.add_hop(record.origin, function.name, 0)))
        data = record_format.encode(key, record.value, headers)
        return EncodedRecord(function.target.by_key_topic, key, data, number, now_ms)

    async def _check_partitioning(self, table: Table[Any], record: Record, event: Event | Tombstone) -> None:
        """Raises DeclarationError if rows may have moved to other partitions, which know neither their order nor group."""
        count = self._outputs.get_partition_count(record.topic) or await self._fetch_partition_count(record.topic)
        schema = _hash_key_schema(record, event) if count > 1 else ""
        stored = await table.get(record.topic)
        previous_count, previous_schema = stored or await self._read_partitioning(record)
        if previous_count not in (0, count) or (schema and previous_schema not in ("", schema)):
            change = "the schema of its keys" if previous_count == count else "its number of partitions"
            raise errors.DeclarationError(
                f"{self._function.name}: {record.topic} has changed {change} before offset {record.offset} of partition "
                f"{record.partition}, so the changes of a row are in several partitions, without an order. Publish a new "
                "snapshot to another topic, and read that under a new name="
            )
        if not stored or (schema and not previous_schema):
            table.put(record.topic, [count, schema])

    async def _read_partitioning(self, record: Record) -> tuple[int, str]:
        """Returns what a lower partition has stored about the topic. An added partition has stored nothing itself."""
        table_reader = CommittedRows(self._process.require_bus(), self._function.name)
        for partition in range(record.partition):
            table: Table[Any] = Table(GROUPS_TABLE, partition, table_reader, tuple[int, str])
            try:
                stored: tuple[int, str] | None = await table.get(record.topic)
            except BusUnavailableError as error:
                raise errors.TemporaryError(str(error)) from error
            if stored is not None:
                return stored
        return 0, ""

    async def _fetch_partition_count(self, topic: str) -> int:
        """Returns the number of partitions of `topic`. Raises TemporaryError while the topic is missing."""
        with contextlib.suppress(BusError):
            self._outputs.update_topics(await fetch_used_topics(self._process.require_bus(), self._function))
        partitions = self._outputs.get_partition_count(topic)
        if not partitions:
            raise errors.TemporaryError(f"the topic {topic} does not exist; create it, or restart the process")
        return partitions


def _to_tombstone(event: Event | Tombstone) -> Tombstone:
    if isinstance(event, Tombstone):
        return event
    return Tombstone(type(event), (get_key(event) or b"").decode(errors="surrogateescape"))


async def _replace_groups(table: Table[Any], row: Tombstone, groups: list[bytes | None]) -> list[bytes | None]:
    """Stores the group of a row, which has none after its deletion. Returns the group that it has left, if any."""
    name = f"{row.__event__.topic}/{_hash(get_key(row) or b'')}"
    previous: list[bytes | None] = await table.get(name, [])
    if previous == groups:
        return []
    if groups:
        table.put(name, groups)
    else:
        table.delete(name)
    return previous


def _hash_key_schema(record: Record, event: Event | Tombstone) -> str:
    """Returns a hash of the schema or the schema id that is part of a key's bytes, and so selects its partition."""
    key = record.key or b""
    if key.startswith(b'{"schema"'):
        return _hash(key.partition(b'"payload":')[0])
    is_long = len(key) == _JAVA_LONG_BYTES and b"%d" % int.from_bytes(key, signed=True) == get_key(event)
    is_avro = key.startswith(b"\0") and len(key) > avro.PREFIX_BYTES and not is_long
    return _hash(key[: avro.PREFIX_BYTES]) if is_avro else ""


def _hash(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()
