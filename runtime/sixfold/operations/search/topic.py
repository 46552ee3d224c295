"""Searches one topic by key, time, offset, filter pattern and text. A value is decoded only if all else matches."""

from __future__ import annotations

import collections
import contextlib
import heapq
import itertools
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from sixfold import errors
from sixfold.bus import binding
from sixfold.bus.base import Record, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.declaration import filters
from sixfold.operations.search.scan import Budget, Gap, Scan
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold_events import DecodeError, is_event
from sixfold_events.classes import models
from sixfold_events.classes.event import get_encrypted_fields
from sixfold_events.records.type_registry import UnknownSchemaError


@dataclass(frozen=True, kw_only=True)
class Query:
    """The conditions of a search. A record must meet all of them."""

    key: bytes | None = None
    is_key_partitioned: bool = False
    """Whether the user knows that `key` is only in the partition that the default partitioner selects now. The log
    cannot tell: a producer may use another partitioner, and the number of partitions may have changed."""
    start_ms: int | None = None
    end_ms: int | None = None
    """Exclusive. Timestamps need not ascend, so later records are read too."""
    offsets: Mapping[int, int] | None = None
    """The partitions to read, each with its first offset. None reads all."""
    filter: filters.Filter | None = None
    text: str = ""
    """Occurs in the key, a header's value, or the decoded value as JSON, in any case."""

    def __post_init__(self) -> None:
        if self.is_key_partitioned and self.key is None:
            raise errors.UsageError("the partition of a key needs a key; add --key")
        if self.start_ms is not None and self.end_ms is not None and self.end_ms <= self.start_ms:
            raise errors.UsageError("expected the end of the time range after its start; correct one of them")


def parse_filter(text: str) -> filters.Filter:
    """Parses one pattern of `filter=` in JSON. Raises UsageError."""
    try:
        return filters.Filter([msgspec.json.decode(text)])
    except (msgspec.DecodeError, filters.PatternError, RecursionError, UnicodeError) as error:
        raise errors.UsageError(f'expected a filter such as {{"value": {{"status": ["paid"]}}}}: {error}') from None


class Matcher:
    """Tests records against a query, except for its offsets, and counts those that it cannot decide."""

    def __init__(self, process: Process, query: Query) -> None:
        self._process = process
        self._query = query
        self._text = query.text.casefold()
        self._requested_schemas: set[object] = set()
        self._undecodable_count = 0
        self._first_failure = ""
        self._decoded_classes: set[type] = set()

    async def select(self, records: list[Record]) -> list[Record]:
        """Returns those of `records` that match."""
        query = self._query
        if query.key is not None:
            records = [record for record in records if record.key == query.key]
        if query.start_ms is not None:
            records = [record for record in records if record.timestamp_ms >= query.start_ms]
        if query.end_ms is not None:
            records = [record for record in records if record.timestamp_ms < query.end_ms]
        if query.filter is None and not query.text:
            return records
        return [record for record in records if await self._is_match(binding.verify(record))]

    async def _is_match(self, record: Record) -> bool:
        try:
            try:
                return self._has_content(record)
            except UnknownSchemaError as error:
                if error.identifier in self._requested_schemas:
                    raise
                self._requested_schemas.add(error.identifier)
                return await resolver.decode_with_lookup(self._process, lambda: self._has_content(record))
        except (DecodeError, errors.TemporaryError) as error:
            self._undecodable_count += 1
            self._first_failure = self._first_failure or f"{record.topic}:{record.partition}:{record.offset}: {error}"
            return False

    def _has_content(self, record: Record) -> bool:
        pattern = self._query.filter
        if pattern is not None and not pattern.admits(record, lambda: self._decode(record)):
            return False
        if not self._text:
            return True
        metadata = b"\n".join([record.key or b"", *(value or b"" for _, value in record.headers)])
        if self._text in metadata.decode(errors="replace").casefold():
            return True
        value = self._decode(record)
        if not isinstance(value, str):
            data = models.to_json_data(value) if models.has_models(type(value)) else msgspec.to_builtins(value)
            value = "" if data is None else msgspec.json.encode(data).decode()
        return self._text in value.casefold()

    def _decode(self, record: Record) -> Any:
        if record.value is None:
            return None
        value = self._process.registry.decode_any(record.value, record.headers, record.topic)
        if is_event(value):
            self._decoded_classes.add(type(value))
        return value

    def list_gaps(self) -> list[Gap]:
        """Returns the values and fields that could not be tested."""
        gaps = []
        if self._undecodable_count:
            message = f"{self._undecodable_count:,} values that cannot be decoded, first {self._first_failure[:300]}"
            gaps.append(Gap("undecodable", message))
        names = sorted(cls.__name__ for cls in self._decoded_classes if get_encrypted_fields(cls))
        if names:
            gaps.append(Gap("undecodable", f"the encrypted fields of {', '.join(names)}"))
        return gaps


class TopicSearch:
    """One search of a topic. Call `plan`, then `stream` or `read_page`, then `list_gaps`. They raise BusError."""

    def __init__(self, process: Process, spec: TopicSpec, query: Query, budget: Budget) -> None:
        self.scan = Scan(process.require_bus(), spec)
        self._query = query
        self._budget = budget
        self._matcher = Matcher(process, query)
        self._key_partition = None if query.key is None else select_partition(query.key, spec.partitions)

    async def plan(self) -> None:
        """Finds the offsets to read. Raises UsageError if the query has offsets that do not exist."""
        offsets = self._query.offsets
        if self._query.is_key_partitioned and self._key_partition is not None:
            offsets = {self._key_partition: (offsets or {}).get(self._key_partition, 0)}
        await self.scan.plan(start_ms=self._query.start_ms, offsets=offsets)

    async def _read_matches(self) -> AsyncGenerator[list[Record]]:
        # The key's usual partition comes first, so that a limit rarely hides a match.
        for numbers in [None] if self._key_partition is None else [[self._key_partition], None]:
            async with contextlib.aclosing(self.scan.read(self._budget, numbers)) as batches:
                async for records in batches:
                    if matches := await self._matcher.select(records):
                        yield matches

    async def stream(self, count: int | None = None) -> AsyncGenerator[Record]:
        """Yields up to `count` matches as they are found, in order within each partition."""
        yielded_count = 0
        async with contextlib.aclosing(self._read_matches()) as batches:
            async for matches in batches:
                for record in matches:
                    yield record
                    yielded_count += 1
                    if yielded_count == count:
                        self.scan.stop_at(record.partition, record.offset + 1)
                        return

    async def read_page(self, count: int) -> list[Record]:
        """Returns the first `count` matches, with the partitions merged by time."""
        by_partition = collections.defaultdict[int, collections.deque[Record]](collections.deque)
        async with contextlib.aclosing(self._read_matches()) as batches:
            async for matches in batches:
                candidates = by_partition[matches[0].partition]
                candidates.extend(matches[: count - len(candidates)])
                if len(candidates) == count:
                    self.scan.stop_at(candidates[-1].partition, candidates[-1].offset + 1)
        merged = heapq.merge(*by_partition.values(), key=lambda record: record.timestamp_ms)
        page = list(itertools.islice(merged, count))
        for record in page:
            by_partition[record.partition].popleft()
        for number, candidates in by_partition.items():
            if candidates:
                self.scan.stop_at(number, candidates[0].offset)
        return page

    def list_gaps(self) -> list[Gap]:
        """Returns what the search did not cover."""
        gaps = [*self.scan.list_gaps(), *self._matcher.list_gaps()]
        if self._query.is_key_partitioned and self.scan.spec.partitions > 1:
            gaps.append(Gap("partitions", f"partitions other than {self._key_partition}, which the key has now"))
        return gaps
