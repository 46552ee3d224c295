"""The values of columns: how they are read from a row in the binlog, and from the text of a result.

Both ways give the same value, in the form that Avro writes: days for a date, microseconds for a time.
Source: MariaDB Knowledge Base, "ROWS_EVENT_V1".
"""

from __future__ import annotations

import codecs
import datetime
import decimal
import enum
import functools
import re
import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from sixfold_functions.mysql.errors import DatabaseError

Reader = Callable[[bytes, int], tuple[Any, int]]
"""Takes data and a position. Returns the value there, and the position after it."""


class ColumnKind(enum.Enum):
    """The data type that a MySQL column has in the events that report row changes."""

    INTEGER = enum.auto()
    FLOAT = enum.auto()
    DECIMAL = enum.auto()
    TEXT = enum.auto()
    BYTES = enum.auto()
    SET = enum.auto()
    DATE = enum.auto()
    DATETIME = enum.auto()
    TIMESTAMP = enum.auto()
    TIME = enum.auto()


CORRECTION_ADVICE = "correct the row, and then subscribe the table again with --snapshot"
"""The correction itself is rejected too, because its event has the old row."""


class RowError(DatabaseError):
    """A change of a table row cannot be converted to an event. A retry does not help."""


class UnreadableValue(NamedTuple):
    """Stands for a value that cannot be decoded. Only its row is rejected, so the other rows are still read."""

    data: bytes
    reason: str


# -- character sets ---------------------------------------------------------------------------------------------------

BINARY = 63
"""The id of the collation `binary`."""
CHARSETS: dict[str, tuple[str, Sequence[int]]] = {
    "ascii": ("ascii", (11, 65)),
    "big5": ("big5", (1, 84)),
    "cp1250": ("cp1250", (26, 34, 44, 66, 99)),
    "cp1251": ("cp1251", (14, 23, 50, 51, 52)),
    "cp1256": ("cp1256", (57, 67)),
    "cp1257": ("cp1257", (29, 58, 59)),
    "cp850": ("cp850", (4, 80)),
    "cp852": ("cp852", (40, 81)),
    "cp866": ("cp866", (36, 68)),
    "cp932": ("cp932", (95, 96)),
    "euckr": ("cp949", (19, 85)),
    "gb2312": ("gb2312", (24, 86)),
    "gbk": ("gbk", (28, 87)),
    "greek": ("iso8859_7", (25, 70)),
    "hebrew": ("iso8859_8", (16, 71)),
    "koi8r": ("koi8_r", (7, 74)),
    "koi8u": ("koi8_u", (22, 75)),
    "latin1": ("cp1252", (5, 8, 15, 31, 47, 48, 49, 94)),
    "latin2": ("iso8859_2", (2, 9, 21, 27, 77)),
    "latin5": ("iso8859_9", (30, 78)),
    "latin7": ("iso8859_13", (20, 41, 42, 79)),
    "macce": ("mac_latin2", (38, 43)),
    "macroman": ("mac_roman", (39, 53)),
    "sjis": ("shift_jis", (13, 88)),
    "tis620": ("tis_620", (18, 89)),
    "ucs2": ("utf_16_be", (35, 90, *range(128, 152), 159, 640, 641, 642, *range(2560, 2816))),
    "ujis": ("euc_jp", (12, 91)),
    "utf16": ("utf_16_be", (54, 55, *range(101, 125), 672, 673, 674, *range(2816, 3072))),
    "utf16le": ("utf_16_le", (56, 62)),
    "utf32": ("utf_32_be", (60, 61, *range(160, 184), 736, 737, 738, *range(3072, 3328))),
    "utf8mb3": ("utf_8", (33, 83, *range(192, 216), 223, 576, 577, 578, *range(2048, 2304))),
    "utf8mb4": ("utf_8", (45, 46, *range(224, 248), *range(255, 324), 608, 609, 610, *range(2304, 2560))),
}
"""Python's codec and the ids of the collations, for each of MariaDB's character sets that Python has."""
_CHARSET_BY_COLLATION = {collation: name for name, (_, collations) in CHARSETS.items() for collation in collations}
_NO_PAD = 1024
"""Added to the id of a collation for its NO PAD variant."""
_LATIN1 = "".join(bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(256))
"""MariaDB's latin1 is cp1252, with control characters in its five gaps."""


def get_charset(collation: int) -> str:
    """Returns the character set of a collation id; empty if Python lacks it."""
    return _CHARSET_BY_COLLATION.get(collation - _NO_PAD if _NO_PAD <= collation < 2 * _NO_PAD else collation, "")


def decode_text(data: bytes, charset: str) -> str | UnreadableValue:
    """Decodes a value of a column with this character set."""
    if charset == "latin1":
        return codecs.charmap_decode(data, "strict", _LATIN1)[0]
    if charset not in CHARSETS:
        return UnreadableValue(data, "expected a character set that Python has; convert the column to utf8mb4")
    try:
        return data.decode(CHARSETS[charset][0])
    except UnicodeDecodeError:
        return UnreadableValue(data, f"expected valid {charset}, found other bytes; {CORRECTION_ADVICE}")


def build_text_decoder(collation: int) -> Callable[[bytes], str | UnreadableValue]:
    """Returns a function that decodes text of this collation."""
    charset = "utf8mb4" if collation == BINARY else get_charset(collation)  # an ENUM may be binary
    return functools.partial(decode_text, charset=charset)


# -- values in the binlog ---------------------------------------------------------------------------------------------

_EPOCH_DAY = datetime.date(1970, 1, 1).toordinal()
_MIDNIGHT = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_DAY_MICROS = 24 * 3600 * 10**6
_DIGIT_BYTES = (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)
"""Bytes for a group of up to nine decimal digits."""


def inflate(data: bytes) -> bytes:
    """Decompresses a column value or a part of a binlog event.

    `data` has a byte with flags, the original length, and a zlib stream. If that byte is 0, the rest is not compressed.
    """
    if not data or not data[0]:
        return data[1:]
    return zlib.decompress(data[1 + (data[0] & 7) :], -zlib.MAX_WBITS if data[0] & 8 else zlib.MAX_WBITS)


def build_integer_reader(size: int, *, signed: bool) -> Reader:
    """Returns a function that reads an integer of `size` bytes from a row in the binlog."""
    return lambda data, offset: (int.from_bytes(data[offset : offset + size], "little", signed=signed), offset + size)


def build_bit_reader(size: int) -> Reader:
    """Returns a function that reads a BIT value of `size` bytes from a row in the binlog."""
    return lambda data, offset: (int.from_bytes(data[offset : offset + size]), offset + size)


def build_float_reader(size: int) -> Reader:
    """Returns a function that reads a FLOAT or DOUBLE of `size` bytes from a row in the binlog."""
    unpack = struct.Struct("<f" if size == 4 else "<d").unpack_from
    return lambda data, offset: (unpack(data, offset)[0], offset + size)


def read_year(data: bytes, offset: int) -> tuple[int, int]:
    """Reads a value of the SQL type YEAR at `offset` of `data`. Returns the year and the next offset."""
    return data[offset] and 1900 + data[offset], offset + 1


def build_decimal_reader(precision: int, scale: int) -> Reader:
    """Returns a function that reads a DECIMAL from a row in the binlog, as text.

    The digits on each side of the decimal point are stored in groups of nine; the outermost group may be shorter. The
    first bit is set for a positive number. A negative one has all bits inverted.
    """
    integer_digits = precision - scale
    groups = [count for count in (integer_digits % 9, *[9] * (integer_digits // 9 + scale // 9), scale % 9) if count]
    size = sum(_DIGIT_BYTES[count] for count in groups)
    sign = 1 << (8 * size - 1)

    def read(data: bytes, offset: int) -> tuple[str, int]:
        packed = int.from_bytes(data[offset : offset + size])
        remaining_bits = 8 * size
        digits = ""
        minus, packed = ("", packed ^ sign) if packed & sign else ("-", packed ^ (sign - 1))
        for count in groups:
            remaining_bits -= 8 * _DIGIT_BYTES[count]
            group, packed = divmod(packed, 1 << remaining_bits)
            digits += str(group).zfill(count)
        return (
            f"{minus}{digits[:integer_digits].lstrip('0') or '0'}{'.' if scale else ''}{digits[integer_digits:]}",
            offset + size,
        )

    return read


def _to_epoch_days(year: int, month: int, day: int) -> int | UnreadableValue | None:
    """Returns None for 0000-00-00, which means no date. MariaDB also allows dates such as 2026-00-00."""
    try:
        return datetime.date(year, month, day).toordinal() - _EPOCH_DAY
    except ValueError:
        return _reject_date(f"{year:04}-{month:02}-{day:02}") if year or month or day else None


def _reject_date(text: str) -> UnreadableValue:
    reason = f"expected a date that exists, found one such as 2026-00-00; {CORRECTION_ADVICE}"
    return UnreadableValue(text.encode(), reason)


def _to_epoch_micros(year: int, month: int, day: int, micros_of_day: int) -> int | UnreadableValue | None:
    days = _to_epoch_days(year, month, day)
    if isinstance(days, int):
        return days * _DAY_MICROS + micros_of_day
    if days is None and not micros_of_day:
        return None
    time = (_MIDNIGHT + datetime.timedelta(microseconds=micros_of_day)).time()
    return _reject_date(f"{year:04}-{month:02}-{day:02} {time}")


def _to_micros(hours: int, minutes: int, seconds: int, micros: int) -> int:
    return (hours * 3600 + minutes * 60 + seconds) * 10**6 + micros


def read_date(data: bytes, offset: int) -> tuple[int | UnreadableValue | None, int]:
    """Decodes a DATE at the index `offset`. Returns the days since 1970, and the index after the value."""
    packed = int.from_bytes(data[offset : offset + 3], "little")
    return _to_epoch_days(packed >> 9, packed >> 5 & 15, packed & 31), offset + 3


def build_temporal_reader(kind: ColumnKind, places: int) -> Reader:
    """Returns a function that reads a DATETIME, TIMESTAMP or TIME with `places` digits after the seconds."""
    fraction_bytes = (places + 1) // 2
    size = {ColumnKind.DATETIME: 5, ColumnKind.TIMESTAMP: 4, ColumnKind.TIME: 3}[kind] + fraction_bytes
    zero = 0 if kind is ColumnKind.TIMESTAMP else 1 << (8 * size - 1)
    second = 1 << 8 * fraction_bytes
    unit = 100 ** (3 - fraction_bytes)

    def read(data: bytes, offset: int) -> tuple[int | UnreadableValue | None, int]:
        packed = int.from_bytes(data[offset : offset + size]) - zero  # the sign of a TIME applies to its fraction too
        integer_part, fraction = divmod(abs(packed), second)
        if kind is ColumnKind.TIMESTAMP:
            return integer_part * 10**6 + fraction * unit or None, offset + size
        if kind is ColumnKind.TIME:
            micros = _to_micros(integer_part >> 12, integer_part >> 6 & 63, integer_part & 63, fraction * unit)
            return -micros if packed < 0 else micros, offset + size
        year, month = divmod(integer_part >> 22, 13)
        micros = _to_micros(integer_part >> 12 & 31, integer_part >> 6 & 63, integer_part & 63, fraction * unit)
        return _to_epoch_micros(year, month, integer_part >> 17 & 31, micros), offset + size

    return read


def build_string_reader(
    length_bytes: int, collation: int, *, padded_to: int = 0, is_compressed: bool = False
) -> Reader:
    """Returns a function that reads text or bytes with a length prefix from a row in the binlog.

    Bytes are padded with zeros to the length `padded_to`, because the binlog omits the trailing zeros of a BINARY.
    """
    decode = None if collation == BINARY else build_text_decoder(collation)

    def read(data: bytes, offset: int) -> tuple[str | bytes | UnreadableValue, int]:
        start = offset + length_bytes
        end = start + int.from_bytes(data[offset:start], "little")
        value = inflate(data[start:end]) if is_compressed else data[start:end]
        return decode(value) if decode else value.ljust(padded_to, b"\0"), end

    return read


def build_enum_reader(size: int, members: Sequence[str]) -> Reader:
    """Returns a function that reads an ENUM. Number 0 is the empty text, which MariaDB stores for an invalid value."""
    values = ("", *members)
    return lambda data, offset: (values[int.from_bytes(data[offset : offset + size], "little")], offset + size)


def set_reader(size: int, members: Sequence[str]) -> Reader:
    """Returns a function that reads a SET from a row in the binlog, as a list of its members."""

    def read(data: bytes, offset: int) -> tuple[list[str], int]:
        mask = int.from_bytes(data[offset : offset + size], "little")
        return [member for index, member in enumerate(members) if mask >> index & 1], offset + size

    return read


# -- values in a result -----------------------------------------------------------------------------------------------


def _parse_numbers(text: bytes) -> list[int]:
    """Returns the numbers in the text of a date or time, in order. The last number is the microseconds."""
    integer_part, _, fraction = text.partition(b".")
    return [*map(int, re.findall(rb"\d+", integer_part)), int(fraction.ljust(6, b"0"))]


def _parse_datetime(text: bytes) -> int | UnreadableValue | None:
    year, month, day, *time = _parse_numbers(text)
    return _to_epoch_micros(year, month, day, _to_micros(*time))


PARSERS: dict[ColumnKind, Callable[[bytes], Any]] = {
    ColumnKind.INTEGER: int,
    ColumnKind.FLOAT: float,
    ColumnKind.DECIMAL: lambda text: f"{decimal.Decimal(text.decode()):f}",  # without the zeros of ZEROFILL
    ColumnKind.TEXT: functools.partial(decode_text, charset="utf8mb4"),
    ColumnKind.BYTES: bytes,
    ColumnKind.SET: lambda text: text.decode().split(",") if text else [],
    ColumnKind.DATE: lambda text: _to_epoch_days(*_parse_numbers(text)[:3]),
    ColumnKind.DATETIME: _parse_datetime,
    ColumnKind.TIMESTAMP: _parse_datetime,
    ColumnKind.TIME: lambda text: _to_micros(*_parse_numbers(text)) * (-1 if text.startswith(b"-") else 1),
}
"""Parsers for the text values in a query's result. The session must use utf8mb4 and UTC."""
