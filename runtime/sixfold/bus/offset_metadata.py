"""Encodes a worker's progress beyond a committed offset as text, which is stored as that offset's metadata.

The text tells which later records are already finished, and how often unfinished ones have failed. After a restart, a
worker uses it to skip finished records and to continue counting attempts.

Kafka stores this text with each committed offset (up to 4,096 bytes by default, `offset.metadata.max.bytes`). It
consists of ``gaps:`` and ``tries:``, separated by a semicolon. Each part is a base64url text of LEB128 numbers.
``gaps`` alternates between the number of unfinished and of finished offsets, starting at the committed offset.
``tries`` has triples: offsets to skip, offsets with the same number of failed attempts, and that number. If the text
gets too long, the highest offsets are omitted. These records are then handled again, or start again with their first
attempt; nothing is lost. A function with tables never gets so far ahead (`worker/ordering/row_locks.py`).
"""

from __future__ import annotations

import base64
import hashlib
import itertools
import operator
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus.base import Bus, Record, TopicPartition
from sixfold.network import base64url
from sixfold_events.formats.avro import encode_varint

PREFIX = "gaps:"
ATTEMPTS_PREFIX = "tries:"
EXCUSED_PREFIX = "excused-tries:"
"""Part like ``tries:``, with the failed attempts that do not count (`worker/failures/outage.py`)."""
FLOOR_PREFIX = "floor:"
"""Part with the latest time of an outside record below the offset (`worker/ordering/origins.py`)."""
FRONTIER_PREFIX = "time:"
"""Part with the time before which a time-ordered function has committed all its outputs."""
READ_PREFIX = "read:"
"""Part with the offset below which the checkpoint of a time-ordered function describes records."""
TRUNCATED_PREFIX = "first-offset:"
"""The first offset of a topic that had lost events before a function with tables first read it."""
RECREATED_PREFIX = "re-created:"
"""Part that is 1 if a function had rows but no committed offset when it began to read."""
LATE_INPUT_PREFIX = "late-input:"
"""Part that is 1 if a function had rows from other inputs when it began to read this one."""
COPIED_TO_PREFIX = "copied-to:"
"""Part with the hash of the id of the topic `NAME.by-key` that has got the copies of a `NAME.key-by`."""
FILTER_PREFIX = "filter-hash:"
"""Part with the hash of what decides which records a `NAME.key-by` copies (`state/stored_declarations.py`)."""
FILTER_TIME_PREFIX = "filter-since:"
"""Part with the time at which that has last changed."""
KEYS_PREFIX = "keys:"
"""Part with the types that a `NAME.key-by` copies, and their keys (`state/stored_declarations.py`)."""
KEY_CODE_PREFIX = "key-code:"
"""Part with the hash of the functions that compute those keys."""
PARTITIONS_PREFIX = "partitions:"
"""Part with the topic's number of partitions when a function with `start="latest"` first read it."""
PARKED_PREFIX = "parked:"
"""Part with the exceptions from ``gaps:``: the hash, the distance and the length of each `ParkedSpan`.

Several spans of a key are followed by one that covers them all, because a worker of 0.1.0 reads only a key's last one."""
KEY_ORDER_PREFIX = "key-order:"
"""Part that is 1 if no record in ``gaps:`` has overtaken another one of its key. Only then can a span describe a key."""
BATCH_PREFIX = "batch:"
"""Part with the `PendingBatch`."""
REPEATABLE_PREFIX = "batch-ids:"
"""Part that is 1 if the function has repeatable batches. A rewind may not know its declaration."""
_BATCH = re.compile(r"([0-9]{1,19})\.([0-9a-f]{16})\.([0-9a-f-]{1,60})")
_PREFIXES = (
    BATCH_PREFIX,
    PARKED_PREFIX,
    PREFIX,
    ATTEMPTS_PREFIX,
    FLOOR_PREFIX,
    FRONTIER_PREFIX,
    READ_PREFIX,
    KEYS_PREFIX,
    PARTITIONS_PREFIX,
)
_ANY_PREFIX = re.compile(r"[a-z]+:")
"""Matches the parts that a worker must know. It may ignore a part with a hyphen in its name."""
TEXT_CHARS_MAX = 3_500
"""Maximum length of the part ``gaps:``. The rest is for attempts and for additions of the back end."""
_BYTES_MAX = (TEXT_CHARS_MAX - len(PREFIX)) // 4 * 3
_FULL_CHARS = TEXT_CHARS_MAX - 40
"""A longer list may lack the room for two more numbers."""
_ATTEMPTS_BYTES_MAX = 300
_TIME_DIGITS_MAX = 17
_RUN_MAX = 10_000
"""Number of records in the largest batch."""

Range = tuple[int, int]
"""Finished offsets: first, last + 1."""


class ParkedSpan(NamedTuple):
    """The records of a key from `first` to before `end` are unfinished (`worker/fetching/parking.py`)."""

    key_hash: int
    """CRC-32."""
    first: int
    end: int


class PendingBatch(NamedTuple):
    """A repeatable batch that a handler may have got (`worker/processing/repeatable_processor.py`)."""

    end: int
    """Its members are the unfinished records before this offset. In a header, it counts from the header's record."""
    digest: str
    """See `digest_records`."""
    id: str

    def encode(self) -> str:
        return ".".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> PendingBatch | None:
        """Returns None if `text` is empty or damaged."""
        match = _BATCH.fullmatch(text)
        return None if match is None else cls(int(match[1]), match[2], match[3])


def digest_records(records: Iterable[Record]) -> str:
    """Returns a hash of the members of a batch."""
    members = [(record.offset, record.key, record.value) for record in records]
    return hashlib.sha256(msgspec.msgpack.encode(members)).hexdigest()[:16]


def decode_batch(text: str) -> PendingBatch | None:
    """Reads the part ``batch:`` of `text`; None if it is missing or damaged."""
    return PendingBatch.parse(get_part(BATCH_PREFIX, text))


def format_batch_rewind(function: str, partition: TopicPartition) -> str:
    """Returns the command that gives up the pending batch of `partition`, so that its records enter new ones."""
    place = f"--topic {partition.topic} --partition {partition.partition}"
    return f"`sixfold rewind {function} --to committed {place} --new-batch-ids`"


class Finished(NamedTuple):
    """Which records of a partition are finished: those below `position`, and those in `ranges` that are not `parked`."""

    position: int
    ranges: Sequence[Range] = ()
    parked: Sequence[ParkedSpan] = ()

    @property
    def passed(self) -> int:
        """The offset below which each record is finished or parked."""
        return next((end for first, end in self.ranges if first == self.position), self.position)

    def is_parked(self, record: Record) -> bool:
        key_hash = None if record.key is None else zlib.crc32(record.key)
        return any(span.key_hash == key_hash and span.first <= record.offset < span.end for span in self.parked)

    def has(self, record: Record) -> bool:
        is_listed = any(first <= record.offset < end for first, end in self.ranges)
        return record.offset < self.position or (is_listed and not self.is_parked(record))


def encode(position: int, finished: Iterable[Range], parked: Iterable[ParkedSpan] = ()) -> str:
    """Encodes which offsets above the committed offset `position` are already finished, as commit metadata.

    The ranges in `finished` must ascend. The text is `gaps:`, followed by LEB128 numbers in base64url. The numbers are
    the lengths of unfinished and finished ranges in turn. The text is empty if there are no ranges.
    """
    spans = bytearray()
    for key_hash, first, end in _add_covering_spans(span for span in parked if max(span.first, position) < span.end):
        spans += b"".join(map(encode_varint, (key_hash, max(first - position, 0), end - max(first, position))))
    data = bytearray()
    last = position
    for start, end in finished:
        pair = encode_varint(start - last) + encode_varint(end - start)
        if len(spans) + len(data) + len(pair) > _BYTES_MAX:
            break
        data += pair
        last = end
    return ";".join(filter(None, (_encode_part(PREFIX, data), _encode_part(PARKED_PREFIX, spans))))


def _add_covering_spans(parked: Iterable[ParkedSpan]) -> Iterator[ParkedSpan]:
    for _, group in itertools.groupby(parked, operator.attrgetter("key_hash")):
        spans = list(group)
        yield from spans
        if len(spans) > 1:
            yield spans[0]._replace(end=spans[-1].end)


def is_full(text: str) -> bool:
    """Whether `encode` may have omitted ranges from the part ``gaps:`` of `text`."""
    return len(text) > _FULL_CHARS and len(get_part(PREFIX, text)) + len(get_part(PARKED_PREFIX, text)) > _FULL_CHARS


def encode_attempts(position: int, attempts: Mapping[int, int], excused: Mapping[int, int] | None = None) -> str:
    """Encodes `attempts`, the number of failed attempts for each offset, as text to commit with an offset.

    Offsets before `position` are left out. The text is empty if no offset remains. `excused` gets the remaining space.
    """
    data = _encode_counts(position, attempts, _ATTEMPTS_BYTES_MAX)
    excused = {offset: count for offset, count in (excused or {}).items() if offset in attempts}
    excused_data = _encode_counts(position, excused, _ATTEMPTS_BYTES_MAX - len(data) - len(EXCUSED_PREFIX))
    return ";".join(filter(None, (_encode_part(ATTEMPTS_PREFIX, data), _encode_part(EXCUSED_PREFIX, excused_data))))


def _encode_counts(position: int, attempts: Mapping[int, int], bytes_max: int) -> bytearray:
    data = bytearray()
    last = position
    offsets = sorted(offset for offset in attempts if offset >= position)
    for (_, count), run in itertools.groupby(enumerate(offsets), lambda pair: (pair[1] - pair[0], attempts[pair[1]])):
        first, *rest = [offset for _, offset in run]
        triple = encode_varint(first - last) + encode_varint(len(rest) + 1) + encode_varint(count)
        if len(data) + len(triple) > bytes_max:
            break
        data += triple
        last = first + len(rest) + 1
    return data


def get_part(prefix: str, text: str) -> str:
    """Returns the part `prefix` of `text`, without the prefix; empty if it is missing."""
    return next((part.removeprefix(prefix) for part in text.split(";") if part.startswith(prefix)), "")


def replace_parts(text: str, prefixes: tuple[str, ...], replacement: str) -> str:
    """Returns `text` with `replacement` in place of the parts that have one of `prefixes`."""
    others = (part for part in text.split(";") if not part.startswith(prefixes))
    return ";".join(filter(None, (*others, replacement)))


def find_unknown_part(text: str) -> str:
    """Returns the prefix of a part of `text` that this version does not know; empty if there is none."""
    matches = (_ANY_PREFIX.match(part) for part in text.split(";"))
    return next((match[0] for match in matches if match and match[0] not in _PREFIXES), "")


def encode_time(prefix: str, time_us: int) -> str:
    """Encodes a time in Unix microseconds as the part `prefix`. The text is empty for 0."""
    return f"{prefix}{time_us}" if time_us else ""


def decode_time(prefix: str, text: str) -> int:
    """Reads the time in the part `prefix` of `text`; 0 if the part is missing or damaged."""
    digits = get_part(prefix, text)
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) <= _TIME_DIGITS_MAX else 0


def encode_read(position: int, read: int) -> str:
    """Encodes the offset `read` as the part ``read:``. The text is empty unless it is above `position`."""
    return f"{READ_PREFIX}{read - position}" if read > position else ""


def decode_read(position: int, text: str) -> int:
    """Reads the offset in the part ``read:`` of `text`; `position` if the part is missing or damaged."""
    return position + decode_time(READ_PREFIX, text)


def find_end(position: int, text: str) -> int:
    """Returns the offset after the last record that the committed offset `position` or its `text` says anything about."""
    finished = decode(position, text)
    range_ends = [span[-1] for span in (*finished.ranges, *finished.parked)]
    if batch := decode_batch(text):
        range_ends.append(batch.end)
    return max(decode_read(position, text), *range_ends, max(decode_attempts(position, text), default=-1) + 1)


def restrict(position: int, text: str, *, start: int, end: int | None = None) -> str:
    """Converts the `text` of the offset `position` to that of the offset `start`. Omits the records from `end` on."""
    end = find_end(position, text) if end is None else end
    finished = decode(position, text)
    ranges = [(max(first, start), min(last, end)) for first, last in finished.ranges]
    parked = [span._replace(end=min(span.end, end)) for span in finished.parked]
    attempts = {offset: count for offset, count in decode_attempts(position, text).items() if offset < end}
    if batch := decode_batch(text):  # if only some members remain, its digest stops the function
        batch = batch._replace(end=min(batch.end, end))
        text = replace_parts(text, (BATCH_PREFIX,), BATCH_PREFIX + batch.encode() if start < batch.end else "")
    parts = (
        *(
            part
            for part in text.split(";")
            if not part.startswith((PREFIX, PARKED_PREFIX, ATTEMPTS_PREFIX, EXCUSED_PREFIX, READ_PREFIX))
        ),
        encode(start, [(first, last) for first, last in ranges if first < last], parked),
        encode_attempts(start, attempts, decode_attempts(position, text, EXCUSED_PREFIX)),
        encode_read(start, min(decode_read(position, text), end)),
    )
    return ";".join(filter(None, parts))


def _encode_part(prefix: str, data: bytearray) -> str:
    return prefix + base64.urlsafe_b64encode(data).decode().rstrip("=") if data else ""


def decode(position: int, text: str) -> Finished:
    """Reads the finished records from `text`, the metadata of the committed offset `position`.

    Raises DeclarationError if the parked keys are damaged, because the ranges alone would lose their records.
    """
    numbers = _decode_part(PARKED_PREFIX, text, group=3)
    if not numbers and get_part(PARKED_PREFIX, text):
        raise errors.DeclarationError(f"the list of parked keys in the metadata of the offset {position} is damaged")
    parked: list[ParkedSpan] = []
    for key_hash, skipped, length in itertools.batched(numbers, 3, strict=True):
        span = ParkedSpan(key_hash, position + skipped, position + skipped + length)
        is_covering = bool(parked) and parked[-1].key_hash == key_hash and span.first < parked[-1].end
        if not is_covering:
            parked.append(span)
    return Finished(position, _decode_ranges(position, text), parked)


async def read_finished(bus: Bus, group: str) -> dict[TopicPartition, Finished]:
    """Reads which records `group` has finished. It may run meanwhile, so a text counts only if its offset has stayed."""
    before = await bus.committed(group)
    texts = await bus.committed_metadata(group)
    return {
        partition: decode(offset, texts.get(partition, "") if before.get(partition) == offset else "")
        for partition, offset in (await bus.committed(group)).items()
    }


def _decode_ranges(position: int, text: str) -> Sequence[Range]:
    """Returns no ranges if the text is damaged or has another format. This is safe: the records are handled again."""
    numbers = _decode_part(PREFIX, text, group=2)
    ranges = []
    last = position
    for skipped, finished_count in zip(numbers[::2], numbers[1::2], strict=True):
        if finished_count == 0:
            return []
        ranges.append((last + skipped, last + skipped + finished_count))
        last += skipped + finished_count
    return ranges


def decode_attempts(position: int, text: str, prefix: str = ATTEMPTS_PREFIX) -> dict[int, int]:
    """Reads the number of failed attempts by offset from `text`, the metadata of the committed offset `position`.

    Returns nothing if the text is damaged or of another format.
    """
    numbers = _decode_part(prefix, text, group=3)
    attempts_by_offset: dict[int, int] = {}
    last = position
    for skipped, length, attempts in zip(numbers[::3], numbers[1::3], numbers[2::3], strict=True):
        if length > _RUN_MAX:
            return {}
        attempts_by_offset.update(dict.fromkeys(range(last + skipped, last + skipped + length), attempts))
        last += skipped + length
    return attempts_by_offset


def _decode_part(prefix: str, text: str, *, group: int) -> Sequence[int]:
    """Returns the numbers in the part of `text` that starts with `prefix`. They are encoded as LEB128, then base64url.

    The numbers come in groups, and `group` is the size of one. Returns no numbers if the part is missing or damaged, or
    if the last group is incomplete.
    """
    body = get_part(prefix, text)
    if len(body) > TEXT_CHARS_MAX:
        return ()
    try:
        data = base64url.decode(body)
    except ValueError:  # also for text that is not ASCII
        return ()
    numbers = _decode_leb128(data)
    return () if numbers is None or len(numbers) % group else numbers


def _decode_leb128(data: bytes) -> list[int] | None:
    numbers = []
    value = 0
    shift = 0
    for byte in data:
        value |= (byte & 0x7F) << shift
        shift += 7
        if not byte & 0x80:
            numbers.append(value)
            value = shift = 0
        elif shift > 63:
            return None
    return None if shift else numbers
