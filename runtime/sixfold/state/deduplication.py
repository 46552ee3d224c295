"""Deduplicates redelivered events, for the deliveries "effectively-once" and "exactly-once".

An event may arrive twice with the same source and id, because of a producer's retry, a crash between outputs and
commit, or a redelivery to an upstream function (`cloudevents.derive_event_id`). A function with
one of these deliveries skips events that it has handled. It stores two eight-byte digests per event: of its
identity, and of its content, so that a duplicate with other content can be reported. Among a million events, one is
taken for a duplicate with a probability of 1 in 18 million. The digests of a commit are stored in a single row, together
with its outputs and offsets. A new owner of the partition reads these rows.

A digest expires when both the clock and the times of the records have passed its period. So a duplicate is also
recognized if it has waited in a backlog. If the inputs can lag differently, each row also has the hashes of its topics'
names, so that traffic on one topic does not expire the ids of another.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable

from sixfold import errors, origin
from sixfold.bus.base import BusError, Record, Rows
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.declaration.functions import BY_KEY_SUFFIX, SEEN_TABLE
from sixfold.state.table import TableReader
from sixfold_events import cloudevents

GENERATIONS = 4
"""Digests are grouped into generations, which expire as a whole. `keep_s` is divided into this number of generations,
plus the current one."""
GENERATIONS_MAX = 2 * GENERATIONS
"""Limits how many wait for the times of the records, which can be unknown or far in the past. A silence adds only one."""
IDS_MAX = 4_000_000
"""Maximum number of digests per partition number, about 32 MB. Beyond it, the oldest digests are dropped early."""
RECENT_MAX = 32_768
"""Size of the set for new digests. It is fast to fill, but takes ten times the memory of an array."""
ROW_IDS_MAX = 10_000
"""Maximum number of digests per row, 80 KB."""
DROPPED_PER_ROW = 4
"""Number of old rows deleted with each new row, so that no commit has to delete many."""
LEAD_AGE_MS_MAX = 1000
"""The clock guard is asked at this interval, because it is too slow for each record."""
_KEY = struct.Struct(">QQ")
_EMPTY = array("Q")
_EMPTY_HASH = hashlib.blake2b(digest_size=8)

Digests = tuple[int, int] | tuple[()]
"""The digest of an event's identity, and that of its content. They always differ. An event without an id has none."""


def compute_digest(record: Record) -> int | None:
    """Returns a 64-bit BLAKE2b hash of the source and id of a record's event; None for an event without an id."""
    identity = cloudevents.get_identity(record.headers, record.value)
    return None if identity is None else _hash(identity)


def compute_digests(record: Record, identity: bytes | None, *, has_ciphertext: bool) -> Digests:
    """Returns the result of `compute_digest`, and a hash of that with the record's topic, key and value.

    `identity` is the result of `cloudevents.get_identity`. The second hash omits what differs each time that an event
    is encoded: a value with ciphertext, and a structured event's time.
    """
    if identity is None:
        return ()
    digest = _hash(identity)
    value = b"" if has_ciphertext else record.value or b""
    if value.startswith(b'{"specversion"'):
        value = value.partition(b'"data":')[2] or value
    checksum = zlib.crc32(record.topic.encode())
    checksum = zlib.crc32(record.key or b"", checksum)
    checksum = zlib.crc32(value, checksum)
    return digest, digest ^ (1 << 32 | checksum)


def find_published_ms(record: Record) -> int:
    """Returns when the outside event behind `record` was published; negative if that is unknown.

    The timestamp of a function's output does not tell: after an outage, the function writes a duplicate much later.
    """
    if record.origin:
        return origin.get_time_us(record.origin) // 1000
    source = dict(record.headers).get("ce_source") or b""
    is_output = source.startswith(b"/functions/") or record.topic.endswith(BY_KEY_SUFFIX)
    return -1 if is_output else record.timestamp_ms


def _hash(identity: bytes) -> int:
    state = _EMPTY_HASH.copy()  # cheaper than a new one
    state.update(identity)
    return int.from_bytes(state.digest())


class Deduplicator:
    """Remembers hashes of the events that were handled in one partition, so that duplicates can be skipped.

    Call `load` first.
    """

    def __init__(
        self,
        number: int,
        reader: TableReader,
        keep_s: float,
        *,
        ids_max: int = IDS_MAX,
        read_certain_ms: Callable[[], int] | None = None,
        lagging_topics: Collection[str] = (),
    ) -> None:
        """Creates a deduplicator that remembers events for `keep_s` seconds, but only about `ids_max` of them.

        `read_certain_ms` is `ClockGuard.compute_certain_now_ms`, so that a step of the clock does not drop any.
        With `lagging_topics`, the time of one record says nothing about the next. Each of these topics then keeps the
        last `GENERATIONS_MAX` generations in which it had events.
        """
        self._number = number
        self._reader = reader
        self._keep_ms = round(keep_s * 1000)
        self._ids_max = ids_max
        self._topic_digests = {topic: _hash(topic.encode()) for topic in lagging_topics}
        self._unwritten_topics: set[int] = set()
        self._read_certain_ms = read_certain_ms
        self._lead_ms = self._lead_read_ms = 0
        """How far the clock is ahead of the certain time, and when that was read."""
        self._loading = SingleFlightLock()
        self.loaded = False
        self._recent: set[int] = set()
        """New digests of the current generation; its older ones are sorted in `_sorted`."""
        self._sorted = _EMPTY
        self._generation_start_ms = self._last_ms = self._expired_ms = 0
        self._needed_from_ms = 0
        """By their own time, the handled records need no digest from before this one."""
        self._generations: deque[tuple[int, array[int]]] = deque()
        """Earlier generations, oldest first: end time and sorted digests."""
        self._unwritten = array("Q")
        """Digests that are not in a row yet."""
        self._rows: deque[tuple[int, bytes, int]] = deque()
        """Stored rows and rows being committed, oldest first: creation time, key, number of digests."""
        self._stored = 0
        self._dropped_keys: deque[bytes] = deque()
        """The rows of dropped generations, until they are deleted."""

    async def load(self) -> None:
        """Loads the stored hashes of events that were handled earlier.

        Raises TemporaryError if the bus is unavailable.
        """
        async with self._loading:
            if self.loaded:
                return
            try:
                rows = await self._reader.scan_rows(SEEN_TABLE, self._number)
            except BusError as error:
                raise errors.TemporaryError(f"cannot read the ids of handled events yet: {error}") from error
            for key, value in rows:
                created_at_ms = _KEY.unpack(key)[0]
                digests = array("Q")
                digests.frombytes(value)
                self._remember(digests, created_at_ms)
                self._rows.append((created_at_ms, key, len(digests)))
                self._stored += len(digests)
            self.loaded = True

    def has(self, digest: int, now_ms: int, published_ms: int) -> bool:
        """Whether the event with the hash `digest` was handled recently, or shortly before `find_published_ms`."""
        if now_ms != self._expired_ms:
            self._needed_from_ms = -1 if self._topic_digests else published_ms - self._keep_ms
            self._expire(now_ms)
        if digest in self._recent or (self._sorted and _contains(self._sorted, digest)):
            return True
        return bool(self._generations) and any(_contains(digests, digest) for _, digests in self._generations)

    def add(self, digests: Collection[int], now_ms: int, topic: str = "") -> None:
        """Remembers that the events of `topic` with these `digests` were handled.

        The caller must first pass their outputs and table rows to the method `PartitionState.add_outputs`. Otherwise a
        digest could be committed before those results.
        """
        self._unwritten.extend(digests)
        self._remember(digests, now_ms)
        if topic_digest := self._topic_digests.get(topic):
            self._recent.add(topic_digest)
            self._unwritten_topics.add(topic_digest)

    def pop_writes(self) -> Rows:
        """Returns the table writes for the next commit.

        They store the hashes of the events that were handled since the last call, and delete old hashes.
        """
        rows = dict[bytes, bytes | None]()
        now_ms = self._last_ms
        for start in range(0, len(self._unwritten), ROW_IDS_MAX):
            digests = self._unwritten[start : start + ROW_IDS_MAX]
            key = _KEY.pack(now_ms, digests[-1])
            digests.extend(sorted(self._unwritten_topics))
            rows[key] = digests.tobytes()
            self._rows.append((now_ms, key, len(digests)))
            self._stored += len(digests)
        self._unwritten = array("Q")
        self._unwritten_topics.clear()
        oldest_ms = min(now_ms - self._lead_ms - self._keep_ms, self._needed_from_ms)
        for _ in range(DROPPED_PER_ROW * len(rows)):
            if self._dropped_keys:
                rows.setdefault(self._dropped_keys.popleft(), None)
                continue
            created_at_ms, key, count = self._rows[0]
            if created_at_ms >= oldest_ms and self._stored - count < self._ids_max:
                break
            self._rows.popleft()
            self._stored -= count
            rows[key] = None
        return rows

    def _remember(self, digests: Iterable[int], now_ms: int) -> None:
        filled = len(self._recent) + len(self._sorted)
        if filled and (
            now_ms - self._generation_start_ms >= self._keep_ms // GENERATIONS or filled >= self._ids_max // GENERATIONS
        ):
            self._sort()
            self._generations.append((self._last_ms, self._sorted))
            self._sorted = _EMPTY
            self._drop_generations()
            while (
                len(self._generations) > 1
                and sum(len(generation) for _, generation in self._generations) > self._ids_max
            ):
                self._generations.popleft()
            filled = 0
        if not filled:
            self._generation_start_ms = now_ms
        self._last_ms = now_ms
        self._recent.update(digests)
        if len(self._recent) >= RECENT_MAX:
            self._sort()

    def _drop_generations(self) -> None:
        """Drops the generations that are neither among the last `GENERATIONS_MAX` of all, nor among those of a topic."""
        generations = list(self._generations)
        indexes = range(len(generations))
        needed = set(indexes[-GENERATIONS_MAX:])
        for topic_digest in self._topic_digests.values():
            with_topic = [index for index, (_, digests) in enumerate(generations) if _contains(digests, topic_digest)]
            needed.update(with_topic[-GENERATIONS_MAX:])
        if len(needed) == len(generations):
            return
        self._generations = deque(generations[index] for index in sorted(needed))

        # A row has the digests since the row before it, so it can belong to several generations.
        ends_ms = [end_ms for end_ms, _ in generations]
        needed.add(len(generations))
        rows, self._rows = self._rows, deque()
        previous_ms = 0
        for created_at_ms, key, count in rows:
            first = bisect_right(ends_ms, previous_ms)
            last = bisect_left(ends_ms, created_at_ms)
            previous_ms = created_at_ms
            if needed.isdisjoint(range(min(first, last), last + 1)):
                self._dropped_keys.append(key)
                self._stored -= count
            else:
                self._rows.append((created_at_ms, key, count))

    def _sort(self) -> None:
        self._sorted = array("Q", sorted([*self._sorted, *self._recent]))
        self._recent.clear()

    def _expire(self, now_ms: int) -> None:
        """Forgets the hashes of events that are too old.

        Hashes are grouped by time, and each group expires as a whole.
        """
        self._expired_ms = now_ms
        if self._read_certain_ms is not None and not 0 <= now_ms - self._lead_read_ms < LEAD_AGE_MS_MAX:
            self._lead_ms = max(0, now_ms - self._read_certain_ms())
            self._lead_read_ms = now_ms
        oldest_ms = min(now_ms - self._lead_ms - self._keep_ms, self._needed_from_ms)
        while self._generations and self._generations[0][0] < oldest_ms:
            self._generations.popleft()
        if self._last_ms < oldest_ms:
            self._recent.clear()
            self._sorted = _EMPTY


def _contains(digests: array[int], digest: int) -> bool:
    index = bisect_left(digests, digest)
    return index < len(digests) and digests[index] == digest
