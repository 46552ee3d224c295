"""The writer's state: assigns LSNs, forms batches and limits the records that are not durable yet.

Waiting appends are combined into one batch. The end of each append is a consistency point. An append is split only if
it does not fit into an empty batch. It then starts a batch, and later appends may share its last one.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

HALF_MIN = 400
"""Minimum number of appends for which a second batch is sent while another one is in flight. For so many appends, the
cost of one more batch on all nodes matters little."""


@dataclass(frozen=True, kw_only=True)
class WriterLimits:
    """Size limits for a writer's records and batches, and for the data that is sent but not durable yet."""

    batch_records_max: int = 2048
    batch_bytes_max: int = 524_288
    """Half of Kafka's default record limit. The records of more than a thousand clients share the cost of a batch."""
    batch_appends_max: int = 2048
    """1 puts each append into its own batch."""
    record_bytes_max: int = 524_288
    ahead_records_max: int = 100_000
    """LAL: highest number of LSNs above the durable LSN (Aurora: 10 million)."""
    window_bytes_max: int = 67_108_864
    """Payload bytes sent but not durable yet. They stay in memory so that they can be sent again."""

    def find_rejection_reason(self, records: Sequence[bytes], overhead_bytes: int = 0) -> str:
        """Why `records` cannot be appended; empty if they can.

        Encryption has added `overhead_bytes` to each record. They count for the append, but not for the record.
        """
        if not records:
            return "an append needs at least one record"
        largest = size = len(records[0])
        if len(records) > 1:
            largest = max(map(len, records))
            size = sum(map(len, records))
        if largest - overhead_bytes > self.record_bytes_max:
            return f"a record has {largest - overhead_bytes} bytes; the maximum is {self.record_bytes_max}"
        if size > self.window_bytes_max or len(records) > self.ahead_records_max:
            return (
                f"an append has {len(records)} records with {size} bytes; the maximum is "
                f"{self.ahead_records_max} records and {self.window_bytes_max} bytes; split it into several "
                "appends"
            )
        return ""


class AppendRequestRef(NamedTuple):
    """Identifies the append request of another process: its id, and its offset in the topic `volume.append`."""

    request_id: str
    offset: int


class Append[T](msgspec.Struct, eq=False):
    """Records that become durable together. `waiter` is the caller's object that receives the result."""

    records: Sequence[bytes]
    waiter: T
    request: AppendRequestRef | None = None
    first_lsn: int = 0
    batched_count: int = 0
    """Number of its records that are in batches."""
    payload_bytes: int = 0

    def __post_init__(self) -> None:
        self.payload_bytes = sum(map(len, self.records))

    @property
    def last_lsn(self) -> int:
        return self.first_lsn + len(self.records) - 1


class RedoBatch(NamedTuple):
    """Records with their LSNs, ready to be sent to every node."""

    first_lsn: int
    backlink_epoch: int
    payloads: list[bytes]
    consistency_points: list[int]
    requests: list[tuple[AppendRequestRef, int, int]]
    """Requests whose last record is in this batch, each with its last LSN and its number of records."""
    payload_bytes: int
    committed_at_ms: int = 0

    @property
    def last_lsn(self) -> int:
        return self.first_lsn + len(self.payloads) - 1


class Sequencer[T]:
    """Assigns LSNs to appended records, and groups the records into batches.

    Call the method `start` first. The method `next_batch` returns the next batch to send, unless a limit is reached.
    The method `on_durable` returns the appends that have become durable.
    """

    def __init__(self, limits: WriterLimits) -> None:
        self._limits = limits
        self._waiting: collections.deque[Append[T]] = collections.deque()
        self._waiting_bytes = 0
        self._sent: collections.deque[Append[T]] = collections.deque()
        self._window: collections.deque[RedoBatch] = collections.deque()
        self._window_bytes = 0
        self._epoch = 0
        self._last_origin = 0
        self.last_lsn = 0
        """Highest assigned LSN."""
        self.durable_lsn = 0
        self._clock_ms = 0

    def start(self, epoch: int, durable_lsn: int, last_origin_epoch: int, clock_ms: int = 0) -> None:
        """Starts to assign LSNs for the writer of `epoch`. The first new record follows `durable_lsn`.

        `last_origin_epoch` is the epoch in which the record at `durable_lsn` was first written. `clock_ms` is the
        highest timestamp that the nodes have stored. All new timestamps are higher.
        """
        self._epoch = epoch
        self._last_origin = last_origin_epoch
        self._clock_ms = clock_ms + 1
        self.last_lsn = self.durable_lsn = durable_lsn

    @property
    def backlink_epoch(self) -> int:
        """Returns the epoch in which the record with the highest assigned LSN was first written."""
        return self._last_origin

    def issue_timestamp(self, now_ms: int) -> int:
        """Timestamp for records sent at `now_ms`. It never decreases, even if the clock is set back."""
        self._clock_ms = max(self._clock_ms, now_ms)
        return self._clock_ms

    def issue_heartbeat_timestamp(self, now_ms: int) -> int:
        """Returns the timestamp for a heartbeat, and guarantees that all later records get a higher timestamp."""
        stamp = self.issue_timestamp(now_ms)
        self._clock_ms = stamp + 1
        return stamp

    def offer(self, append: Append[T]) -> None:
        """Adds an append request to the queue of those that wait to be sent."""
        self._waiting.append(append)
        self._waiting_bytes += append.payload_bytes

    def count_waiting(self) -> tuple[int, int]:
        """Number of appends that do not have all of their LSNs yet, and the bytes of their records."""
        return len(self._waiting), self._waiting_bytes

    def _compute_half_backlog(self) -> int:
        """Returns half the number of appends that are not durable yet; 0 if that half is below the constant `HALF_MIN`.

        Under high load, the result is the size limit of a batch, so that two batches are being sent at the same time.
        """
        half = (len(self._waiting) + len(self._sent)) // 2
        return half if half >= HALF_MIN else 0

    def should_linger(self) -> bool:
        """Whether the writer should delay the next batch to collect more appends.

        It should if a batch is in flight and the waiting appends do not fill another one. Clients append again as soon
        as their last append is durable. So after a short wait, one batch has the records of all clients, which is much
        cheaper than many small batches. With very many clients, two batches are in flight: the writer prepares one
        while the nodes write the other.
        """
        limits = self._limits
        appends_max = min(limits.batch_appends_max, limits.batch_records_max)
        full = self._waiting_bytes >= limits.batch_bytes_max or len(self._waiting) >= appends_max
        half = self._compute_half_backlog()
        return bool(self._window) and not full and not (half and len(self._waiting) >= half // 2)

    def next_batch(self, now_ms: int = 0) -> RedoBatch | None:
        """Builds the next batch from the waiting appends. `now_ms` is the current time, used for the batch's timestamp.

        Returns None if no append waits, or if too many records or bytes are not yet durable.
        """
        limits = self._limits
        free_records = limits.ahead_records_max - (self.last_lsn - self.durable_lsn)
        if not self._waiting or free_records <= 0 or self._window_bytes >= limits.window_bytes_max:
            return None
        payloads: list[bytes] = []
        points: list[int] = []
        requests: list[tuple[AppendRequestRef, int, int]] = []
        first_lsn = self.last_lsn + 1
        records_max = min(limits.batch_records_max, free_records)
        count_max = min(records_max, limits.batch_appends_max, self._compute_half_backlog() or records_max)
        size = self._take_single(payloads, requests, count_max)
        points.extend(range(first_lsn, first_lsn + len(payloads)))
        while self._waiting and len(points) < count_max:
            append = self._waiting[0]
            rest = append.records[append.batched_count :] if append.batched_count else append.records
            rest_bytes = sum(map(len, rest)) if append.batched_count else append.payload_bytes
            if len(payloads) + len(rest) <= records_max and size + rest_bytes <= limits.batch_bytes_max:
                payloads.extend(rest)
                size += rest_bytes
            elif payloads:
                break  # this append gets its own batch
            else:
                size = self._take_part(append, rest, payloads, records_max)
            if not append.batched_count:
                append.first_lsn = first_lsn + len(payloads) - min(len(rest), len(payloads))
            append.batched_count = first_lsn + len(payloads) - append.first_lsn
            if append.batched_count < len(append.records):
                break
            self._waiting.popleft()
            self._waiting_bytes -= append.payload_bytes
            self._sent.append(append)
            points.append(append.last_lsn)
            if append.request:
                requests.append((append.request, append.last_lsn, len(append.records)))
        batch = RedoBatch(first_lsn, self._last_origin, payloads, points, requests, size, self.issue_timestamp(now_ms))
        self.last_lsn = batch.last_lsn
        self._last_origin = self._epoch
        self._window.append(batch)
        self._window_bytes += size
        return batch

    def _take_single(
        self, payloads: list[bytes], requests: list[tuple[AppendRequestRef, int, int]], count_max: int
    ) -> int:
        """Moves the payloads of waiting appends to `payloads`, as long as each append has only one record.

        Returns the bytes moved. This fast path handles most appends; a batch has about a thousand of them.
        """
        waiting = self._waiting
        sent = self._sent
        lsn = self.last_lsn
        size = 0
        size_max = self._limits.batch_bytes_max
        while waiting and len(payloads) < count_max:
            append = waiting[0]
            if len(append.records) > 1 or size + append.payload_bytes > size_max:
                break
            lsn += 1
            append.first_lsn = lsn
            append.batched_count = 1
            size += append.payload_bytes
            payloads.append(append.records[0])
            if append.request is not None:
                requests.append((append.request, lsn, 1))
            sent.append(waiting.popleft())
        self._waiting_bytes -= size
        return size

    def _take_part(self, append: Append[T], rest: Sequence[bytes], payloads: list[bytes], records_max: int) -> int:
        size = 0
        for record in rest[:records_max]:
            if payloads and size + len(record) > self._limits.batch_bytes_max:
                break
            payloads.append(record)
            size += len(record)
        return size

    def on_durable(self, durable_lsn: int) -> list[Append[T]]:
        """Handles a new durable LSN. Returns the appends that are now durable, in order."""
        self.durable_lsn = max(self.durable_lsn, durable_lsn)
        while self._window and self._window[0].last_lsn <= self.durable_lsn:
            self._window_bytes -= self._window.popleft().payload_bytes
        durable_appends = []
        sent = self._sent
        durable_lsn = self.durable_lsn
        while sent and sent[0].first_lsn + len(sent[0].records) <= durable_lsn + 1:
            durable_appends.append(sent.popleft())
        return durable_appends

    def window(self, first_lsn: int, last_lsn: int) -> list[RedoBatch]:
        """Batches in memory that have records in `first_lsn` … `last_lsn`."""
        return [batch for batch in self._window if batch.last_lsn >= first_lsn and batch.first_lsn <= last_lsn]

    def get_window_first_lsn(self) -> int:
        """First LSN of the batches that are sent but not durable yet; the next free LSN if there are none."""
        return self._window[0].first_lsn if self._window else self.last_lsn + 1

    def get_awaited_lsn(self) -> int:
        """Last LSN of the oldest batch in flight; 0 if there is none."""
        return self._window[0].last_lsn if self._window else 0

    def list_unfinished(self) -> list[Append[T]]:
        """All appends that are not durable yet, whether sent or still waiting, in order."""
        return [*self._sent, *self._waiting]

    def withdraw(self, append: Append[T]) -> bool:
        """Cancels an append that is not sent yet. Returns False if it already has an LSN and may become durable."""
        if append.batched_count or append not in self._waiting:
            return False
        self._waiting.remove(append)
        self._waiting_bytes -= append.payload_bytes
        return True
