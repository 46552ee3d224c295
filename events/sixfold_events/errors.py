"""Errors for data that is not a valid event."""

from __future__ import annotations

import re

import msgspec

_PATH = re.compile(r" - at `\$(.*?)`(?= - at `\$|$)")
_MISSING = re.compile(r"missing required field `(.*?)`")
_SYMBOL = re.compile(r"^(Invalid enum value) .*?(?= - at `\$|$)", re.DOTALL)
_FRACTION_CURE = "; if it can have a fraction, declare it as float or Decimal"
_CURES = {
    "expected array, got null": '; give the field a default, or add "| None" to its type',
    "expected object, got null": '; give a dict a default, or add "| None" to the type',
    "invalid enum value": "; add the symbol, or use an Enum whose _missing_ returns a member for unknown ones",
    "expected int, got float": _FRACTION_CURE,
    "input should be a valid integer, got a number with a fractional part": _FRACTION_CURE,
}
GLUE_PREFIXES = (b"\3\0", b"\3\5")
"""The version of AWS Glue's header, and no compression or zlib."""
GLUE_REASON = "found the format of AWS Glue Schema Registry, which is not supported; use Confluent's serializers"


class DecodeError(ValueError):
    """The record cannot be decoded with the known schemas.

    The message has the reason. Retries do not help.
    """


class EventDataError(DecodeError):
    """Data is not a valid event of its type. `field` is the path of the invalid field; empty for the whole event."""

    def __init__(self, message: str, *, field: str = "") -> None:
        super().__init__(f"field {field}: {message}" if field else message)
        self.reason = message
        self.field = field


class OtherTypeError(DecodeError):
    """A record of a topic with several types names one that the reader has no class for."""

    def __init__(self, name: str) -> None:
        super().__init__(f"expected a declared type, found {name!r}")
        self.name = name


def describe_read_error(error: Exception) -> str:
    """Says why fastavro could not read a value. Its own text for truncated data may contain a memory address."""
    if isinstance(error, EOFError):
        return "expected more bytes, found the end of the data"
    return str(error) or type(error).__name__


def to_data_error(error: msgspec.ValidationError) -> EventDataError:
    """Converts a msgspec validation error to an EventDataError that names the field.

    An invalid Enum value is removed from the message, because people without access to the record may read it.
    """
    return parse_validation_error(_SYMBOL.sub(r"\1", str(error)))


def parse_validation_error(message: str) -> EventDataError:
    """Converts the message of a msgspec validation error. It ends with two paths if a nested model has failed."""
    field = "".join(reversed(_PATH.findall(message))).removeprefix(".")
    text = _PATH.sub("", message).replace("`", "")
    missing = _MISSING.search(message)
    if missing:
        return EventDataError("is required but missing", field=f"{field}.{missing[1]}" if field else missing[1])
    text = text[:1].lower() + text[1:]
    return EventDataError(text + _CURES.get(text, ""), field=field)
