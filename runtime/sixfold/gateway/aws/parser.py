"""Parses parameters of the JSON and the query protocol to the types that botocore's clients use.

Values are converted as the shape requires: bytes, numbers, times in UTC. Members missing in the model are ignored, as
at AWS, and a JSON `null` counts as not given. Invalid input raises AwsError.

Sources: Smithy's awsJson1_1 and awsQuery protocols.
"""

from __future__ import annotations

import base64
import binascii
import datetime
import functools
import math
from collections.abc import Callable, Mapping
from typing import Any, TypeVar
from urllib.parse import parse_qsl

import msgspec
from botocore.model import ListShape, MapShape, Shape, StructureShape

from sixfold.gateway.aws.service import AwsError

FIELDS_MAX = 4_096
"""Maximum number of fields in a form. IAM's largest calls have a few hundred."""
DEPTH_MAX = 32
"""Maximum nesting depth. AWS's models have fewer than ten levels."""
NUMBER_DIGITS_MAX = 6
_T = TypeVar("_T")
_INTEGERS = {"integer": 2**31, "long": 2**63}


def json(shape: StructureShape | None, body: bytes) -> dict[str, Any]:
    """Parses a JSON request body to the parameters that botocore's `shape` describes.

    An empty body gives no parameters. Raises AwsError (SerializationException).
    """
    try:
        data = msgspec.json.decode(body) if body.strip() else {}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise _unreadable("the body is not JSON") from None
    if not isinstance(data, dict):
        raise _unreadable("expected a JSON object as the body")
    found: dict[str, Any] = {} if shape is None else _reader(shape)(data, 0)
    return found


Reader = Callable[[Any, int], Any]
"""Converts a JSON value at a nesting depth to the type of its shape. Raises AwsError."""


@functools.cache
def _reader(shape: Shape) -> Reader:
    """Returns a function that converts a JSON value to the Python type of botocore's `shape`. Cached."""
    if isinstance(shape, StructureShape):
        return _structure_reader(shape)
    if isinstance(shape, ListShape):
        return lambda data, depth: [_reader(shape.member)(each, depth + 1) for each in _of(list, data, shape)]
    if isinstance(shape, MapShape):
        return _map_reader(shape)
    read = _SCALARS[shape.type_name]
    if read is _string:
        return lambda data, depth: data if isinstance(data, str) else _string(data, shape)
    return lambda data, depth: read(data, shape)


def _map_reader(shape: MapShape) -> Reader:
    def read(data: Any, depth: int) -> dict[str, Any]:
        value = _reader(shape.value)
        return {key: value(each, depth + 1) for key, each in _of(dict, data, shape).items() if each is not None}

    return read


def _structure_reader(shape: StructureShape) -> Reader:
    members = shape.members
    readers: dict[str, Reader] = {}
    """Readers by member, created at first use, because a structure may contain itself."""

    def read(data: Any, depth: int) -> dict[str, Any]:
        if depth > DEPTH_MAX:
            raise _unreadable(f"members are nested deeper than {DEPTH_MAX}")
        found = {}
        for name, each in _of(dict, data, shape).items():
            if each is not None and name in members:
                if name not in readers:
                    readers[name] = _reader(members[name])
                found[name] = readers[name](each, depth + 1)
        return found

    return read


def _of(kind: type[_T], data: Any, shape: Shape) -> _T:
    if not isinstance(data, kind):
        raise _unreadable(f"{shape.name}: expected {_KINDS[kind]}, found {_kind(data)}")
    return data


def _string(data: Any, shape: Shape) -> str:
    return _of(str, data, shape)


def _blob(data: Any, shape: Shape) -> bytes:
    try:
        return base64.b64decode(_of(str, data, shape), validate=True)
    except (binascii.Error, ValueError):
        raise _unreadable(f"{shape.name}: expected base64") from None


def _boolean(data: Any, shape: Shape) -> bool:
    return _of(bool, data, shape)


def _integer(data: Any, shape: Shape) -> int:
    limit = _INTEGERS[shape.type_name]
    if isinstance(data, float) and data.is_integer():
        data = int(data)
    if isinstance(data, bool) or not isinstance(data, int) or not -limit <= data < limit:
        raise _unreadable(f"{shape.name}: expected a whole number of {limit.bit_length()} bits, found {_kind(data)}")
    return data


def _float(data: Any, shape: Shape) -> float:
    if isinstance(data, bool) or not isinstance(data, int | float) or not math.isfinite(data):
        raise _unreadable(f"{shape.name}: expected a number, found {_kind(data)}")
    return float(data)


def _timestamp(data: Any, shape: Shape) -> datetime.datetime:
    try:
        if isinstance(data, str):
            moment = datetime.datetime.fromisoformat(data)
            return moment.replace(tzinfo=moment.tzinfo or datetime.UTC).astimezone(datetime.UTC)
        return datetime.datetime.fromtimestamp(_float(data, shape), datetime.UTC)
    except (ValueError, OverflowError, OSError):
        raise _unreadable(f"{shape.name}: expected a time, found {str(data)[:64]!r}") from None


_SCALARS: Mapping[str, Callable[[Any, Shape], Any]] = {
    "string": _string,
    "character": _string,
    "blob": _blob,
    "boolean": _boolean,
    "integer": _integer,
    "long": _integer,
    "float": _float,
    "double": _float,
    "timestamp": _timestamp,
}
_KINDS: Mapping[type, str] = {dict: "an object", list: "a list", str: "a string", bool: "true or false"}


def _kind(data: Any) -> str:
    return "null" if data is None else _KINDS.get(type(data), "a number")


def _unreadable(why: str) -> AwsError:
    return AwsError("SerializationException", why)


# The query protocol.


def form(body: bytes) -> dict[str, str]:
    """Parses the fields of a form. Raises AwsError (MalformedQueryString), also for duplicate fields."""
    try:
        pairs = parse_qsl(
            body.decode("ascii"),
            keep_blank_values=True,
            strict_parsing=bool(body),
            max_num_fields=FIELDS_MAX,
            errors="strict",
        )
    except ValueError as error:
        raise AwsError("MalformedQueryString", "Cannot parse the form") from error
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise AwsError("MalformedQueryString", "The form has a duplicate field")
    return fields


def query(shape: StructureShape | None, fields: Mapping[str, str]) -> dict[str, Any]:
    """Converts a form's fields to parameters. Raises AwsError (MalformedInput, MalformedQueryString)."""
    if shape is None:
        return {}
    root = _Branch()
    for name, value in fields.items():
        parts = name.split(".")
        if len(parts) > DEPTH_MAX:
            raise AwsError("MalformedQueryString", f"A field's name has more than {DEPTH_MAX} parts")
        root.add(parts, value)
    return _query_structure(shape, root)


class _Branch:
    """A tree of form fields. Each level is one part of their names: `Tags.member.1.Key` has four."""

    __slots__ = ("branches", "value")

    def __init__(self) -> None:
        self.value: str | None = None
        self.branches: dict[str, _Branch] = {}

    def add(self, parts: list[str], value: str) -> None:
        """Stores `value` in the tree. `parts` is the name of its form field, split at the dots."""
        at = self
        for part in parts:
            at = at.branches.setdefault(part, _Branch())
        at.value = value

    def numbered(self) -> list[_Branch]:
        """Returns the items of a list parameter, such as `Tags.member.1` and `Tags.member.2`, sorted by their numbers.

        Raises AwsError for a name that is not a number. The numbers may have gaps, because an empty structure has no
        form field.
        """
        if not all(name.isascii() and name.isdecimal() and len(name) <= NUMBER_DIGITS_MAX for name in self.branches):
            raise AwsError("MalformedInput", "The members of a list must be numbered 1, 2, 3 and so on")
        return [branch for _, branch in sorted(self.branches.items(), key=lambda item: int(item[0]))]


def _query_structure(shape: StructureShape, branch: _Branch) -> dict[str, Any]:
    found = {}
    for name, member in shape.members.items():
        flat = isinstance(member, ListShape) and member.serialization.get("flattened")
        told = str(member.serialization.get("name", name))
        if flat and isinstance(member, ListShape):
            told = str(member.member.serialization.get("name", told))
        given = branch.branches.get(told)
        if given is not None:
            found[name] = _query_value(member, given)
    return found


def _query_value(shape: Shape, branch: _Branch) -> Any:
    if isinstance(shape, StructureShape):
        return _query_structure(shape, branch)
    if isinstance(shape, ListShape):
        if not shape.serialization.get("flattened"):
            branch = branch.branches.get(str(shape.member.serialization.get("name", "member")), _Branch())
        return [_query_value(shape.member, each) for each in branch.numbered()]
    if isinstance(shape, MapShape):
        if not shape.serialization.get("flattened"):
            branch = branch.branches.get("entry", _Branch())
        key, value = (
            str(each.serialization.get("name", name)) for each, name in ((shape.key, "key"), (shape.value, "value"))
        )
        entries = [each.branches for each in branch.numbered()]
        if not all(key in entry for entry in entries):
            raise AwsError("MalformedInput", f"Each entry of a map has a {key}")
        return {
            _query_value(shape.key, entry[key]): _query_value(shape.value, entry.get(value, _Branch()))
            for entry in entries
        }
    if branch.value is None:
        raise AwsError("MalformedInput", f"{shape.name}: expected a value, found members")
    return text(shape, branch.value)


def text(shape: Shape, given: str, *, code: str = "MalformedInput") -> Any:
    """Converts the text of a request parameter, `given`, to the type that `shape` declares in the API model.

    If the text is invalid, raises AwsError with the error code `code`.
    """
    try:
        if shape.type_name == "boolean":
            return {"true": True, "false": False}[given]
        if shape.type_name in _INTEGERS:
            return _integer(int(given), shape)
        if shape.type_name in ("float", "double"):
            return _float(float(given), shape)
        return _SCALARS[shape.type_name](given, shape)
    except (ValueError, KeyError):
        raise AwsError(code, f"{shape.name}: {given[:64]!r} is not a valid {shape.type_name}") from None
    except AwsError as fault:
        raise AwsError(code, fault.message) from None
