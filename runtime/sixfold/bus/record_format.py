"""The key, the value and the headers of a record as the bytes that Kafka stores.

Most headers of a function's outputs are the same each time. So they are encoded once, and the bytes of a record are
joined from a few parts. Nothing on the way to the broker looks at a single field again.

Source: https://kafka.apache.org/documentation/#record.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sixfold_events.formats import avro

CACHED_NUMBERS = 8_192
CACHED_LAYOUTS = 256
NULL = b"\1"
"""The length -1, which stands for a missing key or value."""

Header = tuple[str, bytes | None]
"""Name and value. None is a header without a value, which differs from an empty value."""


class _Varints(dict[int, bytes]):
    """A number has seven bits in each byte, and its sign in the lowest bit."""

    def __missing__(self, number: int) -> bytes:
        data = avro.encode_long(number)
        return self.setdefault(number, data) if 0 <= number < CACHED_NUMBERS else data


VARINTS = _Varints()
"""The encoding of each number. A look-up takes a fifth of the time of a call."""


class _Starts(dict[tuple[str, int], bytes]):
    """The bytes before the value of a header, by its name and the size of its value. -1 stands for no value."""

    def __missing__(self, header: tuple[str, int]) -> bytes:
        if len(self) >= CACHED_NUMBERS:
            self.clear()
        name, size = header
        return self.setdefault(header, VARINTS[len(name.encode())] + name.encode() + VARINTS[size])


STARTS = _Starts()


def encode_headers(headers: Iterable[Header]) -> bytes:
    """Encodes `headers` without their number. Raises TypeError or AttributeError if they have other types."""
    return b"".join(
        [STARTS[name, -1] if value is None else STARTS[name, len(value)] + value for name, value in headers]
    )


def encode(key: bytes | None, value: bytes | None, headers: Sequence[Header]) -> bytes:
    """Returns `EncodedRecord.data`. Raises the errors of `encode_headers`."""
    key_field = NULL if key is None else VARINTS[len(key)] + key
    value_field = NULL if value is None else VARINTS[len(value)] + value
    return b"".join((key_field, value_field, VARINTS[len(headers)], encode_headers(headers)))


def decode(data: bytes, key: bytes | None) -> tuple[bytes | None, list[Header]]:
    """Returns the value and the headers in a result of `encode` that has `key`."""
    value, position = _read_field(data, len(NULL) if key is None else len(VARINTS[len(key)]) + len(key))
    layout = _layouts.get(len(data) - position)
    if layout is not None:
        fields = layout.fields.unpack_from(data, position)
        if fields[::2] == layout.starts:
            return value, list(zip(layout.names, fields[1::2]))  # noqa: B905 (equal lengths; `strict` takes a fifth more time)
    headers = []
    while data[position] > 127:  # their number
        position += 1
    position += 1
    while position < len(data):
        name, position = _read_field(data, position)
        content, position = _read_field(data, position)
        headers.append(((name or b"").decode(), content))
    _remember_layout(headers)
    return value, headers


class _Layout(NamedTuple):
    """Splits all headers with the same names and sizes in one step, four times as fast as a loop."""

    fields: struct.Struct
    """For each header: its entry of `starts`, and its value."""
    starts: tuple[bytes, ...]
    names: list[str]


_layouts: dict[int, _Layout] = {}
"""By the size of the encoded headers: the last layout of that size."""


def _remember_layout(headers: Sequence[Header]) -> None:
    """Leaves out headers without a value. So no layout fits them, and the loop parses them each time."""
    sizes = [(name, len(value)) for name, value in headers if value is not None]
    if len(_layouts) >= CACHED_LAYOUTS:
        _layouts.clear()
    starts = [STARTS[size] for size in sizes]
    if starts:
        starts[0] = VARINTS[len(starts)] + starts[0]
    fields = struct.Struct("".join([f"{len(start)}s{size}s" for start, (_, size) in zip(starts, sizes, strict=True)]))
    _layouts[fields.size] = _Layout(fields, tuple(starts), [name for name, _ in sizes])


def _read_field(data: bytes, position: int) -> tuple[bytes | None, int]:
    """Returns the bytes that follow their length, and the position after them."""
    number = shift = 0
    while data[position] > 127:
        number |= (data[position] & 127) << shift
        shift += 7
        position += 1
    number |= data[position] << shift
    start = position + 1
    return (None, start) if number & 1 else (data[start : start + number // 2], start + number // 2)
