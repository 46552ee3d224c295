"""Event filters: EventBridge patterns over a record's metadata and decoded value.

A record passes if it matches at least one of the function's patterns. Patterns can use these fields:

============= ==========================================================================================
field         content
============= ==========================================================================================
`value`       the event's fields, by their names in records
`key`         the record's key as text
`headers`     an object of the record's headers as text; repeated headers are arrays of values
`attributes`  an object of the CloudEvents attributes: `id`, `type`, `source`, `time` and the extensions
`topic`       the record's topic; also `partition`, `offset`, and `timestamp` in Unix milliseconds
============= ==========================================================================================

A record that does not pass counts as handled. Its value is decoded only if a pattern uses it and all other fields
outside `$or` match. If decoding fails, the record goes to the dead-letter topic, as without a filter.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import math
import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any

import msgspec

from sixfold import errors
from sixfold.bus.base import Record
from sixfold_events import DecodeError, Event
from sixfold_events.classes import models
from sixfold_events.formats import json_format
from sixfold_events.records import cloudevents

# The pattern language. Patterns are compiled once into closures.
# A pattern is a JSON object. All its fields must match. The array of a field lists alternatives, of which at least one
# must match. An alternative is a plain value or an operator::
#     {"value": {"status": ["paid", {"prefix": "re"}], "amount": [{"numeric": [">", 0, "<=", 100]}]}}
# ==========================================================  =====================================================
# operator                                                    matches a field that
# ==========================================================  =====================================================
# ``"text"``, ``5``, ``true``, ``null``                       equals it; numbers by value, so 300 is 3.0e2
# ``{"prefix": t}``, ``{"suffix": t}``                        is text that starts or ends with `t`
# ``{"prefix": {"equals-ignore-case": t}}``                   the same, whatever the case (`suffix` too)
# ``{"equals-ignore-case": t}``                               is `t`, whatever the case
# ``{"wildcard": t}``                                         is text like `t`; ``*`` stands for any, ``\*`` for itself
# ``{"numeric": [op, n, …]}``                                 is a number, ``=``, ``<``, ``<=``, ``>``, ``>=`` to each `n`
# ``{"cidr": "10.0.0.0/24"}``                                 is an IP address of that network
# ``{"exists": true}`` (``false``)                            is there and no object (is not)
# ``{"anything-but": v}``                                     is there and is not `v`: a value, an array of values, or one
#                                                             of ``prefix``, ``suffix``, ``wildcard``,
#                                                             ``equals-ignore-case`` with a text or an array of texts
# ``{"$or": [{…}, {…}]}`` in place of a field                 the object matches one of the patterns
# ==========================================================  =====================================================
# An array in the event matches if at least one of its elements matches. An array of objects matches if one object
# matches the whole sub-pattern. `{"exists": false}` looks at all of them.
# Differences from EventBridge: a field name with a dot is one name, not a path. Numbers are compared exactly, also those
# that a double cannot hold. If a field stands beside `$or` and in it, both must match; EventBridge takes either. Sources: Amazon EventBridge user guide, "Comparison operators for use in event
# patterns", and Lambda's developer guide, "Control which events Lambda sends to your function".

DEPTH_MAX = 32
"""Maximum nesting depth of objects in a pattern."""
ALTERNATIVES_MAX = 10_000
"""Maximum number of alternatives in a pattern. EventBridge's limit is lower; here the cost is linear."""
VARIANTS_MAX = 1_000
"""Maximum number of combinations of the choices of `$or`."""
WILDCARDS_MAX = 16
"""Maximum number of stars in a wildcard text."""

Matcher = Callable[[Any], bool]
"""Returns whether a field's value matches. A missing field is passed as `MISSING`."""


MISSING: Any = object()
_SCALARS = (str, int, float, bool, type(None))


class PatternError(errors.SixfoldError, ValueError):
    """A pattern is invalid.

    The message names the position in the pattern, what was expected and what was found.
    """


def compile_pattern(pattern: Mapping[str, Any]) -> Matcher:
    """Compiles an EventBridge pattern to a function that tests a JSON-like value. Raises PatternError."""
    if not isinstance(pattern, Mapping):
        raise _pattern_error("the pattern", "an object", pattern)
    if not pattern:
        raise PatternError("the pattern is empty; name at least one field, or omit the filter")
    tests = [_compile_object(fields) for fields in _expand_variants(pattern, "", DEPTH_MAX)]
    return tests[0] if len(tests) == 1 else lambda event: any(test(event) for test in tests)


# `$or` is resolved when the pattern is compiled: each combination of its choices is a variant without `$or`. One element
# of an array must match all that a variant asks of it, also where the parts come from different choices.

Fields = dict[str, list["Matcher | Fields"]]
"""The tests of an object by field, all of which must hold. An inner `Fields` tests the object in that field."""


def _expand_variants(pattern: Mapping[str, Any], path: str, depth: int) -> list[Fields]:
    if depth == 0:
        raise PatternError(f"{path}: the pattern is nested deeper than {DEPTH_MAX} objects")
    variants: list[Fields] = [{}]
    for name, inner in pattern.items():
        inner_path = f"{path}.{name}" if path else str(name)
        if name == "$or":
            added = _expand_or(inner, inner_path, depth)
        elif isinstance(inner, Mapping):
            if not inner:
                raise PatternError(f"{inner_path}: an empty object; name a field of it, or write [{{'exists': true}}]")
            added = [{name: [fields]} for fields in _expand_variants(inner, inner_path, depth - 1)]
        elif isinstance(inner, (list, tuple)):
            added = [{name: [test]} for test in _compile_alternatives(inner, inner_path)]
        else:
            raise _pattern_error(inner_path, "an array of alternatives or an object of fields", inner)
        if len(variants) * len(added) > VARIANTS_MAX:
            raise PatternError(
                f"{inner_path}: the choices of $or have more than {VARIANTS_MAX:,} combinations; use two filters"
            )
        variants = [_merge(first, other) for first in variants for other in added]
    return variants


def _merge(first: Fields, other: Fields) -> Fields:
    """Merges two filter patterns into one, which matches only if all tests of both patterns pass.

    Tests of the same nested object are merged too. So if that field is an array, a single element must pass all of
    them.
    """
    merged = {name: list(tests) for name, tests in first.items()}
    for name, tests in other.items():
        field_tests = merged.setdefault(name, [])
        for test in tests:
            inner = next((index for index, existing in enumerate(field_tests) if isinstance(existing, dict)), None)
            if isinstance(test, dict) and inner is not None:
                field_tests[inner] = _merge(field_tests[inner], test)  # type: ignore[arg-type]
            else:
                field_tests.append(test)
    return merged


def _expand_or(inner: Any, path: str, depth: int) -> list[Fields]:
    if not isinstance(inner, (list, tuple)) or len(inner) < 2:
        raise _pattern_error(path, "an array of two or more patterns", inner)
    variants = []
    for index, choice in enumerate(inner):
        inner_path = f"{path}[{index}]"
        if not isinstance(choice, Mapping) or not choice:
            raise _pattern_error(inner_path, "an object", choice)
        for name in _OPERATORS.keys() & choice.keys():
            raise PatternError(f"{inner_path}: {name!r} is an operator, which belongs into the array of a field")
        variants += _expand_variants(choice, inner_path, depth - 1)
    return variants


def _compile_object(fields: Fields) -> Matcher:
    tests = [
        (name, _compile_nested(test) if isinstance(test, dict) else test)
        for name, field_tests in fields.items()
        for test in field_tests
    ]

    def matches(value: Any) -> bool:
        if not isinstance(value, Mapping):  # it has no fields
            value = {}
        return all(test(value.get(name, MISSING)) for name, test in tests)

    return matches


def _compile_nested(fields: Fields) -> Matcher:
    """Returns a test that applies the tests in `fields` to a nested object.

    In an array of objects, one object must match. If `fields` only has `{"exists": false}`, all objects must match.
    """
    test = _compile_object(fields)
    quantifier = all if _is_absence(fields) else any

    def matches(value: Any) -> bool:
        if isinstance(value, (list, tuple)):
            return quantifier(matches(element) for element in value)
        return test(value)

    return matches


def _is_absence(fields: Fields) -> bool:
    return all(
        _is_absence(test) if isinstance(test, dict) else test is _is_missing
        for tests in fields.values()
        for test in tests
    )


def _compile_alternatives(inner: Sequence[Any], path: str) -> list[Matcher]:
    """Compiles the alternatives that a pattern lists for one field. The field must pass one of the returned tests.

    `inner` has the alternatives, and `path` is their position in the pattern, for error messages. `{"exists": false}`
    becomes a test of its own. All other alternatives share a single test.
    """
    if not inner:
        raise PatternError(f"{path}: an empty array matches nothing; name at least one alternative")
    if len(inner) > ALTERNATIVES_MAX:
        raise PatternError(f"{path}: {len(inner):,} alternatives, expected {ALTERNATIVES_MAX:,} or fewer")
    scalars = _ValueSet([alternative for alternative in inner if isinstance(alternative, _SCALARS)])
    tests: list[Matcher] = [scalars] if scalars else []
    may_be_missing = False
    for index, alternative in enumerate(inner):
        if isinstance(alternative, Mapping):
            name, operand, inner_path = _parse_operator(alternative, f"{path}[{index}]")
            if name == "exists" and operand is False:
                may_be_missing = True
            else:
                tests.append(_OPERATORS[name](operand, inner_path))
        elif not isinstance(alternative, _SCALARS):
            raise _pattern_error(f"{path}[{index}]", "a value or an operator such as {'prefix': …}", alternative)

    def matches(value: Any) -> bool:
        if isinstance(value, (list, tuple)):
            return any(matches(element) for element in value)
        return value is not MISSING and not isinstance(value, Mapping) and any(test(value) for test in tests)

    return [*([_is_missing] if may_be_missing else []), *([matches] if tests else [])]


def _is_missing(value: Any) -> bool:
    if isinstance(value, (list, tuple)):
        return all(_is_missing(element) for element in value)
    return value is MISSING or isinstance(value, Mapping)


class _ValueSet:
    """Compares a value with several plain values in one set lookup."""

    def __init__(self, values: Iterable[Any]) -> None:
        # In Python, True == 1; in JSON, they differ.
        self._values = {(isinstance(value, bool), value) for value in values}
        texts = (value for _, value in self._values if isinstance(value, str))
        self._decimals = {Decimal(text) for text in texts if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", text)}
        """A Decimal gets zeros at its end in Avro."""

    def __bool__(self) -> bool:
        return bool(self._values)

    def __call__(self, value: Any) -> bool:
        if isinstance(value, _SCALARS):
            return (isinstance(value, bool), value) in self._values
        if not isinstance(value, Decimal):
            return False
        return self(str(value)) or self(_to_float(value)) or (value.is_finite() and value in self._decimals)


def _to_float(value: Decimal) -> float:
    """Converts a Decimal for a comparison with a pattern, whose 0.1 is a float and so is not exactly 0.1."""
    return math.nan if value.is_nan() else float(value)


def _parse_operator(alternative: Mapping[str, Any], path: str) -> tuple[str, Any, str]:
    if len(alternative) != 1:
        raise _pattern_error(path, "one operator", alternative)
    [(name, operand)] = alternative.items()
    if name not in _OPERATORS:
        raise PatternError(f"{path}: unknown operator {name!r}; expected one of {', '.join(sorted(_OPERATORS))}")
    return name, operand, f"{path}.{name}"


def _require_text_operand(operand: Any, path: str) -> str:
    if not isinstance(operand, str):
        raise _pattern_error(path, "a text", operand)
    return operand


def _fold_case(text: str) -> str:
    """Converts `text` to lower case, one character for one. Unlike `casefold`, it does not turn `ß` into `ss`."""
    return "".join(lower if len(lower := char.lower()) == 1 else char for char in text)


def _on_text(test: Callable[[str], bool]) -> Matcher:
    return lambda value: test(value) if isinstance(value, str) else isinstance(value, Decimal) and test(str(value))


def _make_affix_compiler(method: str) -> Callable[[Any, str], Matcher]:
    def build(operand: Any, path: str) -> Matcher:
        if isinstance(operand, Mapping):
            name, text, inner_path = _parse_operator(operand, path)
            if name != "equals-ignore-case":
                raise _pattern_error(path, "a text or {'equals-ignore-case': text}", operand)
            folded = _fold_case(_require_text_operand(text, inner_path))
            return _on_text(lambda value: bool(getattr(_fold_case(value), method)(folded)))
        affix = _require_text_operand(operand, path)
        return _on_text(lambda value: bool(getattr(value, method)(affix)))

    return build


def _compile_ignore_case(operand: Any, path: str) -> Matcher:
    folded = _fold_case(_require_text_operand(operand, path))
    return _on_text(lambda value: _fold_case(value) == folded)


def _compile_wildcard(operand: Any, path: str) -> Matcher:
    parts: list[str] = [""]
    text = _require_text_operand(operand, path)
    index = 0
    while index < len(text):
        if text[index] == "\\":
            if text[index + 1 : index + 2] not in ("*", "\\"):
                raise PatternError(f"{path}: a backslash must be followed by * or another backslash, found {text!r}")
            index += 1
            parts[-1] += text[index]
        elif text[index] == "*":
            if index and text[index - 1] == "*" and parts[-1] == "" and len(parts) > 1:
                raise PatternError(f"{path}: two stars in a row in {text!r}; one star already matches any text")
            parts.append("")
        else:
            parts[-1] += text[index]
        index += 1
    if len(parts) - 1 > WILDCARDS_MAX:
        raise PatternError(f"{path}: {len(parts) - 1} stars in {text!r}, expected {WILDCARDS_MAX} or fewer")
    return _on_text(_compile_glob(parts))


def _compile_glob(parts: Sequence[str]) -> Callable[[str], bool]:
    """Returns a test for a wildcard pattern. `parts` are the literal texts before, between and after its stars.

    The test takes linear time. A regular expression could backtrack.
    """
    if len(parts) == 1:
        return lambda value: value == parts[0]
    first, *middle, last = parts

    def matches(value: str) -> bool:
        if len(value) < len(first) + len(last) or not value.startswith(first) or not value.endswith(last):
            return False
        position = len(first)
        end = len(value) - len(last)
        for part in middle:
            position = value.find(part, position, end)
            if position < 0:
                return False
            position += len(part)
        return True

    return matches


_COMPARE = {"=": operator.eq, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def _is_number(value: Any) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _compile_numeric(operand: Any, path: str) -> Matcher:
    if not isinstance(operand, (list, tuple)) or len(operand) not in (2, 4):
        raise _pattern_error(path, "an array such as ['>', 0] or ['>', 0, '<=', 5]", operand)
    bounds = []
    for name, bound in zip(operand[::2], operand[1::2], strict=True):
        if not isinstance(name, str) or name not in _COMPARE:
            raise _pattern_error(path, f"one of {' '.join(_COMPARE)}", name)
        if not _is_number(bound):
            raise _pattern_error(path, "a number", bound)
        bounds.append((_COMPARE[name], bound))
    if len(operand) == 4 and not (operand[0] in (">", ">=") and operand[2] in ("<", "<=") and operand[1] < operand[3]):
        raise _pattern_error(path, "a lower bound, then a higher upper bound, such as ['>', 0, '<=', 5]", operand)

    def matches(value: Any) -> bool:
        if _is_number(value):
            return all(compare(value, bound) for compare, bound in bounds)
        return isinstance(value, Decimal) and matches(_to_float(value))

    return matches


def _compile_cidr(operand: Any, path: str) -> Matcher:
    if "/" not in _require_text_operand(operand, path):
        raise _pattern_error(path, "a network such as 10.0.0.0/24", operand)
    try:
        network = ipaddress.ip_network(operand, strict=False)
    except ValueError as error:
        raise PatternError(f"{path}: {error}; expected a network such as 10.0.0.0/24") from error

    def is_inside(value: str) -> bool:
        try:
            address = ipaddress.ip_address(value)
        except ValueError:
            return False
        return address.version == network.version and address in network

    return _on_text(is_inside)


def _exists(operand: Any, path: str) -> Matcher:
    if operand is not True:  # false is handled by `_compile_alternatives`
        raise _pattern_error(path, "true or false", operand)
    return lambda value: True


_EXCLUDABLE = ("prefix", "suffix", "wildcard", "equals-ignore-case")


def _compile_anything_but(operand: Any, path: str) -> Matcher:
    if isinstance(operand, Mapping):
        name, texts, inner_path = _parse_operator(operand, path)
        if name not in _EXCLUDABLE:
            raise _pattern_error(path, f"a value, an array of values, or one of {', '.join(_EXCLUDABLE)}", operand)
        operands = texts if isinstance(texts, (list, tuple)) and texts else [texts]
        if not all(isinstance(text, str) for text in operands):
            raise _pattern_error(inner_path, "a text or an array of texts", texts)
        excluded = [_OPERATORS[name](text, inner_path) for text in operands]
        return lambda value: not any(test(value) for test in excluded)
    values = operand if isinstance(operand, (list, tuple)) else [operand]
    if not values or not (all(isinstance(value, str) for value in values) or all(map(_is_number, values))):
        raise _pattern_error(path, "a text or a number, or an array of either", operand)
    equal = _ValueSet(values)
    return lambda value: not equal(value)


_OPERATORS: dict[str, Callable[[Any, str], Matcher]] = {
    "anything-but": _compile_anything_but,
    "cidr": _compile_cidr,
    "equals-ignore-case": _compile_ignore_case,
    "exists": _exists,
    "numeric": _compile_numeric,
    "prefix": _make_affix_compiler("startswith"),
    "suffix": _make_affix_compiler("endswith"),
    "wildcard": _compile_wildcard,
}


def _pattern_error(path: str, expected: str, actual: Any) -> PatternError:
    text = re.sub(r"\s+", " ", repr(actual))
    return PatternError(f"{path}: expected {expected}, found {text[:80]}")


FIELDS = ("topic", "partition", "offset", "timestamp", "key", "headers", "attributes", "value")
"""The fields of a record that patterns can use. Those that are cheap to compute come first, and are evaluated first."""
Pattern = Mapping[str, Any]


class Filter:
    """Decides which records a function handles, by matching them against patterns in AWS EventBridge's syntax.

    Creating a filter with an invalid pattern raises PatternError.
    """

    def __init__(self, patterns: Sequence[Pattern]) -> None:
        self._patterns = patterns
        self._tests = []
        for pattern in patterns:
            if isinstance(pattern, Mapping):
                unknown = sorted({name for name, _ in list_items(pattern)} - set(FIELDS))
                if unknown:
                    raise PatternError(
                        f"{unknown[0]}: not a field of a record; expected one of {', '.join(FIELDS)}. "
                        f'Fields of the event are below "value": {{"value": {{{unknown[0]!r}: …}}}}'
                    )
                pattern = dict(sorted(pattern.items(), key=lambda item: _estimate_cost(item[0])))
            self._tests.append(compile_pattern(pattern))

    def admits(self, record: Record, decode: Callable[[], Event | None]) -> bool:
        """Whether `record` passes the filter.

        `decode` returns the record's event. It is called only if a pattern needs the value, and its DecodeError is not
        caught.
        """
        view = _RecordView(record, decode)
        return any(test(view) for test in self._tests)

    def admits_model(self, record: Record, decode: Callable[[], Any]) -> bool:
        """As `admits`, for the model of a plain record. A field that is None counts as missing, as it usually was."""
        return self.admits(record, lambda: _omit_nulls(_to_data(decode())))

    def admits_deletion(self, record: Record) -> bool:
        """Whether a tombstone passes. The value that it deletes may have matched, so only the other fields are tested."""
        view = _RecordView(record, lambda: None)
        return any(test is None or test(view) for test in self._deletion_tests)

    @functools.cached_property
    def _deletion_tests(self) -> list[Callable[[Any], bool] | None]:
        return [compile_pattern(pattern) if pattern else None for pattern in map(_omit_value, self._patterns)]


def _omit_value(pattern: Pattern) -> dict[str, Any]:
    """Returns `pattern` as if each test of the record's value had matched."""
    others = {name: inner for name, inner in pattern.items() if name not in ("value", "$or")}
    choices = [_omit_value(choice) for choice in pattern.get("$or", ())]
    return others | {"$or": choices} if choices and all(choices) else others


def collect_event_fields(patterns: Sequence[Pattern]) -> set[str]:
    """Returns the names of the event's top-level fields that the valid patterns `patterns` test."""
    return {name for name, _ in _list_value_items(patterns)}


def _list_value_items(patterns: Sequence[Pattern]) -> list[tuple[str, Any]]:
    values = (inner for pattern in patterns for name, inner in list_items(pattern) if name == "value")
    return [item for inner in values if isinstance(inner, Mapping) for item in list_items(inner)]


def list_items(pattern: Pattern) -> Iterator[tuple[str, Any]]:
    """Yields the fields of `pattern` with their patterns, also those in the choices of `$or`."""
    for name, inner in pattern.items():
        if name != "$or":
            yield name, inner
        elif isinstance(inner, (list, tuple)):
            for choice in inner:
                if isinstance(choice, Mapping):
                    yield from list_items(choice)


def _estimate_cost(name: str) -> int:
    return FIELDS.index(name) if name in FIELDS else len(FIELDS)


class _RecordView(Mapping[str, Any]):
    """Presents a record as the mapping that filter patterns are matched against. Computes each field at first use."""

    __slots__ = ("_cache", "_decode", "_record")

    def __init__(self, record: Record, decode: Callable[[], Event | None]) -> None:
        self._record = record
        self._decode = decode
        self._cache: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._cache:
            self._cache[name] = self._compute(name)
        return self._cache[name]

    def __iter__(self) -> Iterator[str]:
        return iter(FIELDS)

    def __len__(self) -> int:
        return len(FIELDS)

    def _compute(self, name: str) -> Any:
        record = self._record
        if name == "value":
            return _to_data(self._decode())
        if name == "headers":
            return _group_headers((header, _decode_text(data)) for header, data in record.headers)
        if name == "attributes":
            attributes = {header[3:]: _decode_text(data) for header, data in record.headers if header.startswith("ce_")}
            attributes.update(
                {h: _decode_text(data) for h, data in record.headers if h in ("traceparent", "tracestate")}
            )
            return attributes if "id" in attributes else attributes | _parse_structured_attributes(record)
        if name == "key":
            return _decode_text(record.key)
        metadata = {
            "topic": record.topic,
            "partition": record.partition,
            "offset": record.offset,
            "timestamp": record.timestamp_ms,
        }
        return metadata[name]


def _to_data(value: Any) -> Any:
    if models.has_models(type(value)):
        return models.to_typed_data(value, (Decimal,))
    return msgspec.to_builtins(value, builtin_types=(Decimal,))


def _omit_nulls(data: Any) -> Any:
    if isinstance(data, dict):
        return {name: _omit_nulls(item) for name, item in data.items() if item is not None}
    return list(map(_omit_nulls, data)) if isinstance(data, list | tuple) else data


def _parse_structured_attributes(record: Record) -> dict[str, Any]:
    """Returns the attributes in the value of `record`, if that is a whole CloudEvent in JSON."""
    with contextlib.suppress(DecodeError):
        if record.value is not None and cloudevents.parse_structured(record.value, record.headers) is not None:
            event = json_format.parse(record.value)
            return {name: value for name, value in event.items() if value is not None and name != "data"}
    return {}


def _decode_text(data: bytes | None) -> str | None:
    return None if data is None else data.decode(errors="replace")


def _group_headers(pairs: Iterator[tuple[str, str | None]]) -> dict[str, Any]:
    headers: dict[str, Any] = {}
    for name, value in pairs:
        if name not in headers:
            headers[name] = value
        elif isinstance(headers[name], list):
            headers[name].append(value)
        else:
            headers[name] = [headers[name], value]
    return headers
