"""Validates request parameters against a service's model. Error messages have AWS's wording.

All violations are reported at once, as at AWS: `2 validation errors detected: Value …; Value …`. The values of blobs
and of sensitive members are omitted.

Source: the shapes' `min`, `max`, `pattern`, `enum` and `required`; the wording is that of real responses.
"""

from __future__ import annotations

import datetime
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from sixfold.gateway.aws.errors import AwsError

if TYPE_CHECKING:
    import regex
    from botocore.model import Shape, StructureShape

REPORTED_VIOLATIONS_MAX = 10
"""Maximum number of violations per response, so that a long list of invalid members gives a short response."""
VALUE_CHARS_MAX = 2_048
"""Maximum length of a value in a message; longer ones are truncated."""
PATTERN_S_MAX = 1.0
"""Timeout of one pattern match. AWS's own patterns take microseconds, but a model may contain a slow one."""


class Violation(NamedTuple):
    """A request parameter that violates a constraint of the API model. `str()` returns AWS's error message for it."""

    path: str
    constraint: str
    value: Any = None
    value_text: str = ""
    """The value as the message has it; empty if it is omitted."""

    def __str__(self) -> str:
        return f"Value {self.value_text}at '{self.path}' failed to satisfy constraint: {self.constraint}"


def check(shape: StructureShape | None, parameters: Mapping[str, Any], *, code: str = "ValidationException") -> None:
    """Raises AwsError with `code` if `parameters` violate `shape`."""
    if shape is not None:
        reject(find_violations(shape, parameters), code)


def reject(violations: Iterable[Violation], code: str = "ValidationException") -> None:
    """Raises AwsError with `code` if there are violations."""
    if messages := [str(violation) for violation in itertools.islice(violations, REPORTED_VIOLATIONS_MAX)]:
        noun = "error" if len(messages) == 1 else "errors"
        raise AwsError(code, f"{len(messages)} validation {noun} detected: {'; '.join(messages)}")


def describe_violation(shape: Shape, value: Any, name: str) -> str:
    """Returns the error message for the first constraint of `shape` that `value` violates; empty if it is valid.

    `name` is the name of the parameter in the message.
    """
    return str(next(_find_value_violations(shape, value, name), ""))


Test = Callable[[Any], bool]


@functools.cache
def _get_constraints(shape: Shape) -> tuple[tuple[Test, str], ...]:
    """Returns the length, range, pattern and enum constraints of `shape`, each as (test, error message).

    Constraints of its members are not included.
    """
    return tuple(_build_constraints(shape))


def find_violations(shape: StructureShape, value: Mapping[str, Any], path: str = "") -> Iterator[Violation]:
    """Yields each constraint of `shape` that `value` or a nested member violates. `path` prefixes member names."""
    for name in shape.required_members:
        if value.get(name) is None:
            yield Violation(f"{path}{_to_camel_case(name)}", "Member must not be null", value_text="null ")
    for name, member in shape.members.items():
        member_value = value.get(name)
        if member_value is not None:
            yield from _find_value_violations(member, member_value, f"{path}{_to_camel_case(name)}")


def _find_value_violations(shape: Shape, value: Any, path: str) -> Iterator[Violation]:
    if shape.type_name == "structure":
        yield from find_violations(shape, value, f"{path}.")
        return
    for test, message in _get_constraints(shape):
        if not test(value):
            yield Violation(path, message, value, _format_value(shape, value))
    if shape.type_name == "list":
        for index, member in enumerate(value, start=1):
            yield from _find_value_violations(shape.member, member, f"{path}.{index}.member")
    elif shape.type_name == "map":
        for key, member in value.items():
            yield from _find_value_violations(shape.key, key, f"{path}.key")
            yield from _find_value_violations(shape.value, member, f"{path}.{key[:VALUE_CHARS_MAX]}.member")


def _build_constraints(shape: Shape) -> Iterator[tuple[Test, str]]:
    minimum = shape.metadata.get("min")
    maximum = shape.metadata.get("max")
    if shape.type_name in ("string", "blob", "list", "map"):
        if minimum is not None:
            yield lambda value: len(value) >= minimum, f"Member must have length greater than or equal to {minimum}"
        if maximum is not None:
            yield lambda value: len(value) <= maximum, f"Member must have length less than or equal to {maximum}"
    elif shape.type_name not in ("boolean", "timestamp", "structure"):
        if minimum is not None:
            yield lambda value: value >= minimum, f"Member must have value greater than or equal to {minimum}"
        if maximum is not None:
            yield lambda value: value <= maximum, f"Member must have value less than or equal to {maximum}"
    if shape.type_name == "string":
        pattern = shape.metadata.get("pattern")
        enum = frozenset(shape.enum)
        if pattern:
            message = f"Member must satisfy regular expression pattern: {pattern}"
            yield lambda value: _matches(pattern, value), message
        if enum:
            yield lambda value: value in enum, f"Member must satisfy enum value set: [{', '.join(shape.enum)}]"


def _matches(pattern: str, value: str) -> bool:
    try:
        return _compile_pattern(pattern).fullmatch(value, timeout=PATTERN_S_MAX) is not None
    except TimeoutError:
        return False


@functools.cache
def _compile_pattern(pattern: str) -> regex.Pattern[str]:
    import regex  # large, and an idle gateway does not need it

    return regex.compile(pattern, regex.ASCII if r"\p" not in pattern else 0)


def _format_value(shape: Shape, value: Any) -> str:
    if shape.type_name == "blob" or shape.metadata.get("sensitive"):
        return ""
    text = str(value) if shape.type_name != "boolean" else str(value).lower()
    return f"'{text[:VALUE_CHARS_MAX]}' "


def _to_camel_case(name: str) -> str:
    """Spells a parameter's name as AWS's error messages do: `NumberOfBytes` becomes `numberOfBytes`."""
    return name[:1].lower() + name[1:]


def filter_output(shape: Shape | None, members: Mapping[str, Any]) -> Mapping[str, Any]:
    """Converts `members` to a result that fits an operation's output `shape`.

    Drops members that are None or not in the shape. Converts timestamps from Unix seconds to datetimes.
    """
    output: Mapping[str, Any] = {} if shape is None else _conform_to_shape(shape, members)
    return output


def _conform_to_shape(shape: Shape, value: Any) -> Any:
    if shape.type_name == "structure":
        members = shape.members
        return {
            name: _conform_to_shape(members[name], member_value)
            for name, member_value in value.items()
            if name in members and member_value is not None
        }
    if shape.type_name == "list":
        return [_conform_to_shape(shape.member, element) for element in value]
    return datetime.datetime.fromtimestamp(value, datetime.UTC) if shape.type_name == "timestamp" else value
