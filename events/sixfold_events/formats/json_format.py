"""Events as JSON. An error names the invalid field.

`decode` and `convert` check what a person or a program enters, so they reject unknown fields. `JsonCodec` reads and
writes the values of records. There, unknown fields are ignored, because a newer producer may have added them.
"""

from __future__ import annotations

import difflib
import functools
import math
import re
import typing
from collections.abc import Callable
from typing import Any

import msgspec

from sixfold_events.classes import models, round_trip
from sixfold_events.classes.event import Event, EventDefinitionError, get_encrypted_fields
from sixfold_events.errors import GLUE_PREFIXES, GLUE_REASON, EventDataError, parse_validation_error, to_data_error
from sixfold_events.formats import connect_json, json_dialects
from sixfold_events.formats.avro import build_schema

_TOO_DEEP = "nested too deeply; expected an event's fields, a few levels deep"
ENVELOPE_PREFIX = b'{"schema"'
_ERROR_POSITION = re.compile(r"\(byte (\d+)\)")
_NON_FINITE = re.compile(rb"NaN|-?Infinity")
_HUGE_NUMBER = b"0" * 4_000
_DIGITS_TO_ZERO = bytes.maketrans(b"123456789", b"0" * 9)
_encode = msgspec.json.Encoder(enc_hook=models.enc_hook).encode
_encode_proven = msgspec.json.Encoder(enc_hook=round_trip.get_fields).encode


class JsonError(EventDataError):
    """The text is not valid JSON, or is nested too deeply."""


def parse(data: bytes | str, *, is_exact: bool = False) -> Any:
    """Parses JSON text. With `is_exact`, numbers keep their digits for `convert`. Raises JsonError."""
    try:
        return json_dialects.parse_exactly(data) if is_exact else msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _syntax_error(error, data) from error
    except RecursionError as error:
        raise JsonError(_TOO_DEEP) from error


def to_decode_error(error: Exception, data: bytes) -> EventDataError:
    """Converts the error with which a decoder has rejected the JSON text `data`."""
    if isinstance(error, msgspec.ValidationError):
        return to_data_error(error)
    return JsonError(_TOO_DEEP) if isinstance(error, RecursionError) else _syntax_error(error, data)


def _syntax_error(error: Exception, data: bytes | str) -> JsonError:
    text = data.encode(errors="replace") if isinstance(data, str) else data
    if text.startswith(GLUE_PREFIXES):
        return JsonError(GLUE_REASON)
    position = _ERROR_POSITION.search(str(error))
    if position and (number := _NON_FINITE.match(text, int(position[1]))):
        sign = "-" if text.endswith(b"-", 0, number.start()) else ""
        return JsonError(
            f"not valid JSON: expected a finite number, found {sign}{number[0].decode()} {position[0]}; let the "
            "producer write null instead (json.dumps rejects such numbers with allow_nan=False)"
        )
    return JsonError(f"not valid JSON: {error}")


def decode(cls: type[Event], data: bytes | str) -> Event:
    """Decodes an event of type `cls`. Raises EventDataError for a missing, unknown or invalid field."""
    return convert(cls, parse(data, is_exact=True))


def convert(cls: type[Event], raw: Any) -> Event:
    """Converts parsed JSON to an event of type `cls`. Raises EventDataError for a missing, unknown or invalid field."""
    if not isinstance(raw, dict):
        raise EventDataError(
            f"expected a JSON object with the fields of {cls.__event__.type}, found {_describe_type(raw)}"
        )
    try:
        event = _from_json_data(raw, cls)
        unknown = _find_unknown_field(raw, models.to_json_data(event), "")
    except msgspec.ValidationError as error:
        raise parse_validation_error(str(error)) from error
    except RecursionError as error:
        raise JsonError(_TOO_DEEP) from error
    if unknown is not None:
        name, siblings = unknown
        similar = difflib.get_close_matches(name.rpartition(".")[2], siblings, n=1)
        guess = f"did you mean {similar[0]}? " if similar else ""
        raise EventDataError(
            f"unknown field of {cls.__event__.type}; {guess}its fields are: {', '.join(siblings)}", field=name
        )
    return event


def convert_older(cls: type[Event], raw: Any) -> Event:
    """As `convert`, for JSON of an older version of `cls`, whose fields may have been renamed or removed since."""
    try:
        return _from_json_data(raw, cls)
    except msgspec.ValidationError as error:
        raise to_data_error(error) from None


def _from_json_data(raw: Any, cls: type[Event]) -> Event:
    kind = json_dialects.get_reader(cls).kind
    try:
        return _convert_data(json_dialects.adapt(raw, kind), cls)
    except msgspec.ValidationError, EventDataError:
        return _convert_data(json_dialects.adapt(raw, kind, is_lenient=True), cls)


def _convert_data(data: Any, cls: type[Event]) -> Event:
    try:
        return models.from_json_data(data, cls)
    except TypeError:  # a union that Avro has, and msgspec does not
        return typing.cast("Event", connect_json.PLAIN.read(data, cls))


def _find_unknown_field(raw: Any, decoded: Any, path: str) -> tuple[str, list[str]] | None:
    """Finds an unknown field: one that is in the JSON input `raw`, but not in the decoded event `decoded`.

    Returns the field's path and the valid field names at that level; None if all fields are known.
    """
    if isinstance(raw, dict) and isinstance(decoded, dict):
        for name, value in raw.items():
            field_path = f"{path}.{name}" if path else str(name)
            if name not in decoded:
                return field_path, sorted(decoded)
            unknown = _find_unknown_field(value, decoded[name], field_path)
            if unknown:
                return unknown
    elif isinstance(raw, list) and isinstance(decoded, list):
        for index, (value, decoded_value) in enumerate(zip(raw, decoded, strict=False)):
            unknown = _find_unknown_field(value, decoded_value, f"{path}[{index}]")
            if unknown:
                return unknown
    return None


def _describe_type(raw: Any) -> str:
    names = {list: "an array", str: "a string", bool: "a boolean", type(None): "null"}
    return names.get(type(raw), "a number")


class ValueCodec:
    """Converts between the values of one type and JSON."""

    def __init__(self, hint: Any) -> None:
        """Raises TypeError if msgspec cannot decode the type `hint`."""
        self._has_models = models.contains_model(hint)
        self.decode = models.build_json_decoder(hint)
        self._is_proven = round_trip.build_predicate(hint) if models.is_pydantic(hint) else lambda value: False

    def encode(self, value: Any) -> bytes:
        """Raises msgspec.ValidationError if a part of `value` has the wrong type, or would be lost."""
        try:
            if self._has_models:
                if self._is_proven(value) and not _has_huge_number(data := _encode_proven(value)):
                    return data
                data = _encode(models.dump(value))
                models.check_unchanged(value, self.decode(data))
                return data
            data = _encode(value)
            if self.decode(data) == value:
                return data
        except msgspec.ValidationError:
            check_parts(value)  # for a more exact reason
            raise
        # Some differences are harmless: behind `Any`, a tuple is read as a list, and an object as a dict.
        check_parts(value)
        return _encode(models.dump(value))


def _has_huge_number(data: bytes) -> bool:
    """pydantic rejects an integer of more than 4,300 characters, whatever limit Python has for writing it."""
    return len(data) > len(_HUGE_NUMBER) and _HUGE_NUMBER in data.translate(_DIGITS_TO_ZERO)


def check_parts(value: Any) -> None:
    """Raises msgspec.ValidationError for an encrypted field, and for a number that msgspec would write as null."""
    models.check_no_plaintext(value)
    for location, part in models.walk_value(value):
        if isinstance(part, float) and not math.isfinite(part):
            raise msgspec.ValidationError(
                f"expected a finite number, found {part}, which JSON does not have; replace it, or use Avro"
                f" - at `${models.format_path(location)}`"
            )


class JsonCodec:
    """Encodes and decodes the JSON of one event class. Get it with `codec`, which creates it once per class."""

    prefix = b"{"
    """First byte of every encoded event, for the same use as `avro.Codec.prefix`."""

    def __init__(self, cls: type[Event]) -> None:
        self.cls = cls
        models.check(cls)
        try:
            values = ValueCodec(cls)
        except TypeError as error:
            raise EventDefinitionError(f"{cls.__name__} cannot be read from JSON: {error}") from None
        self._decode: Callable[[Any], Event] = values.decode
        self.encode: Callable[[Event], bytes] = values.encode
        self._is_connect = cls.__event__.format == "connect-json"
        if self._is_connect:
            self.encode = connect_json.Encoder(build_schema(cls)).encode
        self._reader = json_dialects.get_reader(cls)
        self._has_payload_field = any(field.encode_name == "payload" for field in models.list_fields(cls))
        self._encrypted = next(iter(get_encrypted_fields(cls)), None)
        if self._encrypted is None and (name := models.find_encrypted_field(cls)):
            raise EventDefinitionError(f"{cls.__name__}: {models.describe_plaintext(name)}")

    def decode_current(self, data: bytes) -> Event:
        """Decodes an event. Raises EventDataError for a missing or invalid field, and JsonError for invalid JSON."""
        if self._encrypted is not None:
            raise EventDataError("an encrypted field, which exists only in Avro, found JSON", field=self._encrypted)
        has_schema = data.startswith(ENVELOPE_PREFIX) and not self._has_payload_field
        if has_schema or self._is_connect:
            datum, converter = connect_json.parse(data)
            if converter is not connect_json.PLAIN or self._is_connect:
                return typing.cast("Event", converter.read(datum, self.cls))
        try:
            return self._reader.decode(self._decode, data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise to_decode_error(error, data) from None


@functools.cache
def codec(cls: type[Event]) -> JsonCodec:
    """The JSON codec of an event class, created at first use."""
    return JsonCodec(cls)
