"""The values of columns: how they are read from a row in the binlog, and from the text of a result.

Both ways give the same value, in the form that Avro writes: days for a date, microseconds for a time.
Source: MariaDB Knowledge Base, "ROWS_EVENT_V1".
"""

from __future__ import annotations

import codecs
import datetime
import decimal
import enum
import re
import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Any

from sixfold_functions.mysql.errors import DatabaseError

Reader = Callable[[bytes, int], tuple[Any, int]]
"""Takes data and a position. Returns the value there, and the position after it."""


class Kind(enum.Enum):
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


class RowError(DatabaseError):
    """A change of a table row cannot be converted to an event. A retry does not help."""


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
    "utf8mb4": ("utf_8", (45, 46, *range(224, 248), 608, 609, 610, *range(2304, 2560))),
}
"""Python's codec and the ids of the collations, for each of MariaDB's character sets that Python has."""
_CHARSET_OF = {collation: name for name, (_, collations) in CHARSETS.items() for collation in collations}
_NO_PAD = 1024
"""Added to the id of a collation for its NO PAD variant."""
_LATIN1 = "".join(bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(256))
"""MariaDB's latin1 is cp1252, with control characters in its five gaps."""


def charset_of(collation: int) -> str:
    """Returns the character set of a collation id. Raises RowError."""
    found = _CHARSET_OF.get(collation - _NO_PAD if _NO_PAD <= collation < 2 * _NO_PAD else collation)
    if found is None:
        raise RowError(f"expected a character set that Python has, found collation {collation}; use utf8mb4")
    return found


def text_decoder(collation: int) -> Callable[[bytes], str]:
    """Returns a function that decodes text of this collation. Raises RowError."""
    charset = "utf8mb4" if collation == BINARY else charset_of(collation)  # an ENUM may be binary
    if charset == "latin1":
        return lambda data: codecs.charmap_decode(data, "strict", _LATIN1)[0]
    codec = CHARSETS[charset][0]
    return lambda data: data.decode(codec)


# -- values in the binlog ---------------------------------------------------------------------------------------------

_EPOCH_DAY = datetime.date(1970, 1, 1).toordinal()
_DIGIT_BYTES = (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)
"""Bytes for a group of up to nine decimal digits."""


def inflate(data: bytes) -> bytes:
    """Decompresses a column value or a part of a binlog event.

    `data` has a byte with flags, the original length, and a zlib stream. If that byte is 0, the rest is not compressed.
    """
    if not data or not data[0]:
        return data[1:]
    return zlib.decompress(data[1 + (data[0] & 7) :], -zlib.MAX_WBITS if data[0] & 8 else zlib.MAX_WBITS)


def integer(size: int, *, signed: bool) -> Reader:
    """Returns a function that reads an integer of `size` bytes from a row in the binlog."""
    return lambda data, at: (int.from_bytes(data[at : at + size], "little", signed=signed), at + size)


def bits(size: int) -> Reader:
    """Returns a function that reads a BIT value of `size` bytes from a row in the binlog."""
    return lambda data, at: (int.from_bytes(data[at : at + size]), at + size)


def floating(size: int) -> Reader:
    """Returns a function that reads a FLOAT or DOUBLE of `size` bytes from a row in the binlog."""
    unpack = struct.Struct("<f" if size == 4 else "<d").unpack_from
    return lambda data, at: (unpack(data, at)[0], at + size)


def year(data: bytes, at: int) -> tuple[int, int]:
    """Reads a value of the SQL type YEAR at the offset `at` of `data`. Returns the year and the next offset."""
    return data[at] and 1900 + data[at], at + 1


def fixed_point(precision: int, scale: int) -> Reader:
    """Returns a function that reads a DECIMAL from a row in the binlog, as text.

    The digits on each side of the decimal point are stored in groups of nine; the outermost group may be shorter. The
    first bit is set for a positive number. A negative one has all bits inverted.
    """
    whole = precision - scale
    groups = [count for count in (whole % 9, *[9] * (whole // 9 + scale // 9), scale % 9) if count]
    size = sum(_DIGIT_BYTES[count] for count in groups)
    sign = 1 << (8 * size - 1)

    def read(data: bytes, at: int) -> tuple[str, int]:
        packed, left, digits = int.from_bytes(data[at : at + size]), 8 * size, ""
        minus, packed = ("", packed ^ sign) if packed & sign else ("-", packed ^ (sign - 1))
        for count in groups:
            left -= 8 * _DIGIT_BYTES[count]
            group, packed = divmod(packed, 1 << left)
            digits += str(group).zfill(count)
        return f"{minus}{digits[:whole].lstrip('0') or '0'}{'.' if scale else ''}{digits[whole:]}", at + size

    return read


def _days(year: int, month: int, day: int) -> int | None:
    try:
        return datetime.date(year, month, day).toordinal() - _EPOCH_DAY
    except ValueError:
        return None  # MariaDB allows dates such as 2026-00-00


def _micros(hours: int, minutes: int, seconds: int, micros: int) -> int:
    return (hours * 3600 + minutes * 60 + seconds) * 10**6 + micros


def date(data: bytes, at: int) -> tuple[int | None, int]:
    """Decodes a DATE at the index `at`. Returns the days since 1970 (None if invalid) and the index after the value."""
    packed = int.from_bytes(data[at : at + 3], "little")
    return _days(packed >> 9, packed >> 5 & 15, packed & 31), at + 3


def temporal(kind: Kind, places: int) -> Reader:
    """Returns a function that reads a DATETIME, TIMESTAMP or TIME with `places` digits after the seconds."""
    fraction_bytes = (places + 1) // 2
    size = {Kind.DATETIME: 5, Kind.TIMESTAMP: 4, Kind.TIME: 3}[kind] + fraction_bytes
    zero = 0 if kind is Kind.TIMESTAMP else 1 << (8 * size - 1)
    second, unit = 1 << 8 * fraction_bytes, 100 ** (3 - fraction_bytes)

    def read(data: bytes, at: int) -> tuple[int | None, int]:
        packed = int.from_bytes(data[at : at + size]) - zero  # the sign of a TIME applies to its fraction too
        whole, fraction = divmod(abs(packed), second)
        if kind is Kind.TIMESTAMP:
            return whole * 10**6 + fraction * unit or None, at + size
        if kind is Kind.TIME:
            micros = _micros(whole >> 12, whole >> 6 & 63, whole & 63, fraction * unit)
            return -micros if packed < 0 else micros, at + size
        days = _days(*divmod(whole >> 22, 13), whole >> 17 & 31)
        if days is None:
            return None, at + size
        return _micros(24 * days + (whole >> 12 & 31), whole >> 6 & 63, whole & 63, fraction * unit), at + size

    return read


def string(length_bytes: int, collation: int, *, padded_to: int = 0, is_compressed: bool = False) -> Reader:
    """Returns a function that reads text or bytes with a length prefix from a row in the binlog.

    Bytes are padded with zeros to the length `padded_to`, because the binlog omits the trailing zeros of a BINARY.
    """
    decode = None if collation == BINARY else text_decoder(collation)

    def read(data: bytes, at: int) -> tuple[str | bytes, int]:
        start = at + length_bytes
        end = start + int.from_bytes(data[at:start], "little")
        value = inflate(data[start:end]) if is_compressed else data[start:end]
        return decode(value) if decode else value.ljust(padded_to, b"\0"), end

    return read


def one_of(size: int, members: Sequence[str]) -> Reader:
    """Returns a function that reads an ENUM. Number 0 is the empty text, which MariaDB stores for an invalid value."""
    values = ("", *members)
    return lambda data, at: (values[int.from_bytes(data[at : at + size], "little")], at + size)


def some_of(size: int, members: Sequence[str]) -> Reader:
    """Returns a function that reads a SET from a row in the binlog, as a list of its members."""

    def read(data: bytes, at: int) -> tuple[list[str], int]:
        mask = int.from_bytes(data[at : at + size], "little")
        return [member for index, member in enumerate(members) if mask >> index & 1], at + size

    return read


# -- values in a result -----------------------------------------------------------------------------------------------


def _numbers(text: bytes) -> list[int]:
    """Returns the numbers in the text of a date or time, in order. The last number is the microseconds."""
    whole, _, fraction = text.partition(b".")
    return [*map(int, re.findall(rb"\d+", whole)), int(fraction.ljust(6, b"0"))]


def _parse_datetime(text: bytes) -> int | None:
    year, month, day, hours, *rest = _numbers(text)
    days = _days(year, month, day)
    return None if days is None else _micros(24 * days + hours, *rest)


PARSERS: dict[Kind, Callable[[bytes], Any]] = {
    Kind.INTEGER: int,
    Kind.FLOAT: float,
    Kind.DECIMAL: lambda text: f"{decimal.Decimal(text.decode()):f}",  # without the zeros of ZEROFILL
    Kind.TEXT: bytes.decode,
    Kind.BYTES: bytes,
    Kind.SET: lambda text: text.decode().split(",") if text else [],
    Kind.DATE: lambda text: _days(*_numbers(text)[:3]),
    Kind.DATETIME: _parse_datetime,
    Kind.TIMESTAMP: _parse_datetime,
    Kind.TIME: lambda text: _micros(*_numbers(text)) * (-1 if text.startswith(b"-") else 1),
}
"""Parsers for the text values in a query's result. The session must use utf8mb4 and UTC."""
