"""Decodes the values of a history with the types of newer code, and notices a field that was renamed."""

from __future__ import annotations

from typing import TypeVar

from sixfold import row_codec

T = TypeVar("T")


def decode(codec: row_codec.Codec[T], data: bytes, description: str) -> T:
    """Returns the value of `data`. Raises RowTypeError, whose message starts with `description`."""
    try:
        value = codec.decode(data)
    except row_codec.RowTypeError as error:
        raise row_codec.RowTypeError(
            f"{description} does not have the type {row_codec.format_type(codec.value_type)}: {error.__cause__}; "
            "declare a type that also fits it, and give new fields a default"
        ) from error
    if problem := codec.find_renamed_field(value, data):
        raise row_codec.RowTypeError(f"{description} {problem}, so keep the old field while runs have it")
    return value
