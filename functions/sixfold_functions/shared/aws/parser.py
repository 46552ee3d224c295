"""Parses parameters of the JSON and the query protocol to the types that botocore's clients use.

Values are converted as the shape requires: bytes, numbers, times in UTC. Members missing in the model are ignored, as
at AWS, and a JSON `null` counts as not given. Invalid input raises AwsError.

Sources: Smithy's awsJson1_1 and awsQuery protocols.
"""

from __future__ import annotations

import base64
import binascii
import datetime
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl

import msgspec

from sixfold.gateway.aws.errors import AwsError

if TYPE_CHECKING:
    from botocore.model import Shape, StructureShape

FIELDS_MAX = 4_096
"""Maximum number of fields in a form. IAM's largest calls have a few hundred."""
DEPTH_MAX = 32
"""Maximum nesting depth. AWS's models have fewer than ten levels."""
NUMBER_DIGITS_MAX = 6
_INTEGERS = {"integer": 2**31, "long": 2**63}


def parse_json(shape: StructureShape | None, body: bytes) -> dict[str, Any]:
    """Parses a JSON request body to the parameters that botocore's `shape` describes.

    An empty body gives no parameters. Raises AwsError (SerializationException).
    """
    try:
        data = msgspec.json.decode(body) if body.strip() else {}
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise _serialization_error("the body is not JSON") from None
    return parse_document(shape, data)


def parse_document(shape: StructureShape | None, data: Any) -> dict[str, Any]:
    """Converts a decoded JSON or CBOR body to parameters. Raises AwsError (SerializationException)."""
    if not isinstance(data, dict):
        raise _serialization_error("expected an object as the body")
    parameters: dict[str, Any] = {} if shape is None else _read_value(data, shape, 0)
    return parameters


def _read_value(data: Any, shape: Shape, depth: int) -> Any:
    """Converts a JSON value at a nesting depth to the Python type of botocore's `shape`. Raises AwsError."""
    if shape.type_name == "structure":
        if depth > DEPTH_MAX:
            raise _serialization_error(f"members are nested deeper than {DEPTH_MAX}")
        return {
            name: _read_value(value, shape.members[name], depth + 1)
            for name, value in _require_type(dict, data, shape).items()
            if value is not None and name in shape.members
        }
    if shape.type_name == "list":
        return [_read_value(element, shape.member, depth + 1) for element in _require_type(list, data, shape)]
    if shape.type_name == "map":
        return {
            _read_string(key, shape): _read_value(value, shape.value, depth + 1)
            for key, value in _require_type(dict, data, shape).items()
            if value is not None
        }
    return _SCALARS[shape.type_name](data, shape)


def _require_type[T](kind: type[T], data: Any, shape: Shape) -> T:
    if not isinstance(data, kind):
        raise _serialization_error(f"{shape.name}: expected {_KINDS[kind]}, found {_describe_type(data)}")
    return data


def _read_string(data: Any, shape: Shape) -> str:
    return _require_type(str, data, shape)


def _read_blob(data: Any, shape: Shape) -> bytes:
    if isinstance(data, bytes):  # from CBOR
        return data
    try:
        return base64.b64decode(_require_type(str, data, shape), validate=True)
    except binascii.Error, ValueError:
        raise _serialization_error(f"{shape.name}: expected base64") from None


def _read_boolean(data: Any, shape: Shape) -> bool:
    return _require_type(bool, data, shape)


def _read_integer(data: Any, shape: Shape) -> int:
    limit = _INTEGERS[shape.type_name]
    if isinstance(data, float) and data.is_integer():
        data = int(data)
    if isinstance(data, bool) or not isinstance(data, int) or not -limit <= data < limit:
        raise _serialization_error(
            f"{shape.name}: expected a whole number of {limit.bit_length()} bits, found {_describe_type(data)}"
        )
    return data


def _read_float(data: Any, shape: Shape) -> float:
    if isinstance(data, bool) or not isinstance(data, int | float) or not math.isfinite(data):
        raise _serialization_error(f"{shape.name}: expected a number, found {_describe_type(data)}")
    return float(data)


def _read_timestamp(data: Any, shape: Shape) -> datetime.datetime:
    try:
        if isinstance(data, str):
            moment = datetime.datetime.fromisoformat(data)
            return moment.replace(tzinfo=moment.tzinfo or datetime.UTC).astimezone(datetime.UTC)
        return datetime.datetime.fromtimestamp(_read_float(data, shape), datetime.UTC)
    except ValueError, OverflowError, OSError:
        raise _serialization_error(f"{shape.name}: expected a time, found {str(data)[:64]!r}") from None


_SCALARS: Mapping[str, Callable[[Any, Shape], Any]] = {
    "string": _read_string,
    "character": _read_string,
    "blob": _read_blob,
    "boolean": _read_boolean,
    "integer": _read_integer,
    "long": _read_integer,
    "float": _read_float,
    "double": _read_float,
    "timestamp": _read_timestamp,
}
_KINDS: Mapping[type, str] = {dict: "an object", list: "a list", str: "a string", bool: "true or false", bytes: "bytes"}


def _describe_type(data: Any) -> str:
    return "null" if data is None else _KINDS.get(type(data), "a number")


def _serialization_error(reason: str) -> AwsError:
    return AwsError("SerializationException", reason)


# The query protocol.


def parse_form(body: bytes) -> dict[str, str]:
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


def parse_query(shape: StructureShape | None, fields: Mapping[str, str]) -> dict[str, Any]:
    """Converts a form's fields to parameters. Raises AwsError (MalformedInput, MalformedQueryString).

    Flattened lists and maps are not supported, because no served API has them.
    """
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
        node = self
        for part in parts:
            node = node.branches.setdefault(part, _Branch())
        node.value = value

    def list_items(self) -> list[_Branch]:
        """Returns the items of a list parameter, such as `Tags.member.1` and `Tags.member.2`, sorted by their numbers.

        Raises AwsError for a name that is not a number. The numbers may have gaps, because an empty structure has no
        form field.
        """
        if not all(name.isascii() and name.isdecimal() and len(name) <= NUMBER_DIGITS_MAX for name in self.branches):
            raise AwsError("MalformedInput", "The members of a list must be numbered 1, 2, 3 and so on")
        return [branch for _, branch in sorted(self.branches.items(), key=lambda item: int(item[0]))]


def _query_structure(shape: StructureShape, branch: _Branch) -> dict[str, Any]:
    structure = {}
    for name, member in shape.members.items():
        child = branch.branches.get(str(member.serialization.get("name", name)))
        if child is not None:
            structure[name] = _query_value(member, child)
    return structure


def _query_value(shape: Shape, branch: _Branch) -> Any:
    if shape.type_name == "structure":
        return _query_structure(shape, branch)
    if shape.type_name == "list":
        branch = branch.branches.get(str(shape.member.serialization.get("name", "member")), _Branch())
        return [_query_value(shape.member, element) for element in branch.list_items()]
    if shape.type_name == "map":
        branch = branch.branches.get("entry", _Branch())
        key, value = (
            str(member_shape.serialization.get("name", name))
            for member_shape, name in ((shape.key, "key"), (shape.value, "value"))
        )
        entries = [entry_branch.branches for entry_branch in branch.list_items()]
        if not all(key in entry for entry in entries):
            raise AwsError("MalformedInput", f"Each entry of a map has a {key}")
        return {
            _query_value(shape.key, entry[key]): _query_value(shape.value, entry.get(value, _Branch()))
            for entry in entries
        }
    if branch.value is None:
        raise AwsError("MalformedInput", f"{shape.name}: expected a value, found members")
    return parse_text(shape, branch.value)


def parse_text(shape: Shape, text: str, *, code: str = "MalformedInput") -> Any:
    """Converts the text of a request parameter, `text`, to the type that `shape` declares in the API model.

    If the text is invalid, raises AwsError with the error code `code`.
    """
    try:
        if shape.type_name == "boolean":
            return {"true": True, "false": False}[text]
        if shape.type_name in _INTEGERS:
            return _read_integer(int(text), shape)
        if shape.type_name in ("float", "double"):
            return _read_float(float(text), shape)
        return _SCALARS[shape.type_name](text, shape)
    except ValueError, KeyError:
        raise AwsError(code, f"{shape.name}: {text[:64]!r} is not a valid {shape.type_name}") from None
    except AwsError as error:
        raise AwsError(code, error.message) from None
