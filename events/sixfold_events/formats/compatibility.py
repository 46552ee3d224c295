"""Checks whether the versions of a schema are compatible, and stores ("freezes") the schemas of event types in files.

A directory of frozen schemas contains `<event type>/v<version>.avsc`, and `v<version>.rules.json` (`field_rules.py`).
`freeze` writes missing versions, `check` reports problems. Compatibility is transitive: the newest version is compared
with all older ones.

Source: Apache Avro 1.12 specification, Schema Resolution.
"""

from __future__ import annotations

import enum
import json
import warnings
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from sixfold_events.classes.event import Event
from sixfold_events.formats import avro, field_rules
from sixfold_events.formats.avro import Schema
from sixfold_events.formats.canonical import ENCRYPTED, LOGICAL_ATTRIBUTES, NAMED_TYPES, SYMBOLS, UNKNOWN, expand_names

# Checks whether data of one Avro schema can be read with another; if not, names the position and reason.
# The library `avro` by Apache implements the rules. But it reports no position inside optional fields, and does not
# support Enums encoded as strings, encrypted fields, and the meaning of logical types. These are checked here.
# Source: Apache Avro 1.12 specification, Schema Resolution.


class Incompatibility(NamedTuple):
    """Why data of one Avro schema cannot be read with another: the affected field and a description."""

    path: str
    """For example `items[].price`; empty for the whole record."""
    text: str
    """The rest of a sentence that starts with `path`."""

    def __str__(self) -> str:
        return f"{self.path or 'the record'} {self.text}"


def explain_incompatibilities(reader: Any, writer: Any, *, logical: bool = True, as_json: bool = False) -> list[str]:
    """Returns the reasons why data of the schema `writer` cannot be read with the schema `reader`; empty if it can.

    With `logical`, logical types must be equal, because they are part of a value's meaning, and the reader must know
    the symbols of the writer's Enum. Without it, only the encoding counts, as in Avro itself. With `as_json`, the data
    is JSON: names of types do not count, and text and bytes differ.
    """
    return [str(reason) for reason in find_incompatibilities(reader, writer, logical=logical, as_json=as_json)]


def find_incompatibilities(
    reader: Any, writer: Any, *, logical: bool = True, as_json: bool = False
) -> list[Incompatibility]:
    """Returns the fields for which data of the schema `writer` cannot be read with `reader`, each with a reason.

    With `logical`, logical types and Enum symbols must match too. With `as_json`, the data is JSON, not Avro.
    """
    # Imported here, because it takes a tenth of a second, and only schema checks need it.
    from avro.errors import AvroException, IgnoredLogicalType
    from avro.schema import make_avsc_object

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", IgnoredLogicalType)
            parsed = [make_avsc_object(expand_names(schema), validate_names=False) for schema in (reader, writer)]
        return _Comparison(logical=logical, as_json=as_json).compare(*parsed)
    except AvroException as error:
        return [Incompatibility("", f"cannot be compared: {error}")]


class _Comparison:
    """Finds the reasons why data of a writer's Avro schema cannot be read with a reader's schema."""

    def __init__(self, *, logical: bool, as_json: bool) -> None:
        from avro import compatibility

        self._rules = compatibility
        self._checker = compatibility.ReaderWriterCompatibilityChecker()
        self._logical = logical
        self._json = as_json
        self._compared: dict[tuple[str, str], list[Incompatibility]] = {}
        """Results of earlier comparisons, by the names of the reader's and the writer's record."""

    def compare(self, reader: Any, writer: Any) -> list[Incompatibility]:
        if self._logical and (ENCRYPTED in reader.props or ENCRYPTED in writer.props):
            return _compare_encrypted(reader.props.get(ENCRYPTED), writer.props.get(ENCRYPTED))
        if writer.type == "union":
            return [reason for branch in writer.schemas for reason in self.compare(reader, branch)]
        if reader.type == "union":
            for branch in reader.schemas:
                reasons = self.compare(branch, writer)
                # Only one branch can be a string, so its problem is more useful than a message that no branch matches.
                if not reasons or branch.type == writer.type == "string":
                    return reasons
            return [_describe_mismatch(reader, writer)]
        if reader.type == writer.type == "array":
            return _prefix_paths("[]", self.compare(reader.items, writer.items))
        if reader.type == writer.type == "map":
            return _prefix_paths("{}", self.compare(reader.values, writer.values))
        if self._json and reader.type != writer.type and "bytes" in (reader.type, writer.type):
            return [_describe_mismatch(reader, writer)]  # Avro reads one as the other, but in JSON bytes are Base64
        is_named = reader.type == writer.type and reader.type in NAMED_TYPES
        if is_named and not self._json and not self._rules.schema_name_equals(reader, writer):
            return [_describe_mismatch(reader, writer)]
        if reader.type == writer.type and reader.type in ("record", "error"):
            return self._compare_records(reader, writer)
        result = self._checker.get_compatibility(reader, writer)
        if result.compatibility is not self._rules.SchemaCompatibilityType.compatible:
            if reader.type == writer.type == "enum":
                unknown = ", ".join(symbol for symbol in writer.symbols if symbol not in reader.symbols)
                return [
                    Incompatibility(
                        "", f"may be {unknown}, which the reader does not know and for which it has no default"
                    )
                ]
            return [_describe_mismatch(reader, writer)]
        if self._logical and any(reader.props.get(name) != writer.props.get(name) for name in LOGICAL_ATTRIBUTES):
            return [_describe_mismatch(reader, writer)]
        return _compare_symbols(reader.props, writer.props) if self._logical else []

    def _compare_records(self, reader: Any, writer: Any) -> list[Incompatibility]:
        pair = reader.fullname, writer.fullname
        if pair not in self._compared:
            self._compared[pair] = []  # assume success for a record inside itself
            reasons: list[Incompatibility] = []
            for field in reader.fields:
                source = self._rules.lookup_writer_field(writer, field)
                if source is not None:
                    reasons += _prefix_paths(field.name, self.compare(field.type, source.type))
                elif not field.has_default:
                    reasons.append(Incompatibility(field.name, "has no default, but is missing in the data"))
            self._compared[pair] = reasons
        return self._compared[pair]


def _describe_mismatch(reader: Any, writer: Any) -> Incompatibility:
    names = [describe(expand_names(schema.to_json())) for schema in (writer, reader)]
    return Incompatibility("", f"is {names[0]}, but the reader expects {names[1]}")


def _compare_encrypted(reader: Any, writer: Any) -> list[Incompatibility]:
    """Compares an encrypted field in two schema versions. Returns the reasons why they are incompatible.

    `reader` and `writer` are the schemas of its plaintext; None for a version that does not encrypt the field.
    """
    if reader is None or writer is None:
        text = "is encrypted in only one of the versions; use a new field name for this change"
        return [Incompatibility("", text)]
    return find_incompatibilities(reader, writer)


def _compare_symbols(reader: Any, writer: Any) -> list[Incompatibility]:
    """Returns a reason if the writer may use symbols that the reader's Enum or Literal cannot represent."""
    reader_symbols = get_symbols(reader)
    if reader_symbols is None or UNKNOWN in reader:
        return []
    writer_symbols = get_symbols(writer)
    unknown_symbols = (
        ["any text"]
        if writer_symbols is None
        else [repr(symbol) for symbol in writer_symbols if symbol not in reader_symbols]
    )
    if not unknown_symbols:
        return []
    return [
        Incompatibility(
            "",
            f"may be {' or '.join(unknown_symbols)}, but the reader only knows {', '.join(map(repr, reader_symbols))}; keep "
            "all symbols, or add a `_missing_` to the reader's Enum that returns a member for unknown ones",
        )
    ]


def get_symbols(schema: Any) -> list[str] | None:
    """The allowed values of a string type; None if any text is allowed."""
    return schema.get(SYMBOLS) if isinstance(schema, dict) else None


def _prefix_paths(prefix: str, reasons: list[Incompatibility]) -> list[Incompatibility]:
    joined = []
    for reason in reasons:
        dot = "." if reason.path and reason.path[0] not in "[{" else ""
        joined.append(Incompatibility(f"{prefix}{dot}{reason.path}", reason.text))
    return joined


def get_kind(schema: Any) -> str:
    """Returns the kind of an Avro type, such as `record` or `long`."""
    return str(schema["type"]) if isinstance(schema, dict) else str(schema)


def describe(schema: Any) -> str:
    """Returns a short description of the Avro type `schema`, for use in an error message."""
    if isinstance(schema, list):
        return " or ".join(describe(branch) for branch in schema)
    if not isinstance(schema, dict):
        return str(schema)
    size = f" of {schema['size']} bytes" if "size" in schema else ""
    if schema.get("logicalType") == "decimal":
        size = f"({schema.get('precision')},{schema.get('scale', 0)})"
    if schema["type"] in ("array", "map") and "logicalType" not in schema:
        return f"{schema['type']} of {describe(schema.get('items', schema.get('values')))}"
    return f"{schema.get('logicalType') or schema.get('name') or schema['type']}{size}"


class Problem(NamedTuple):
    """A conflict between an event class and its stored ("frozen") schema files, such as an incompatible change."""

    event_type: str
    path: Path
    """The affected file."""
    message: str
    """What was expected, what was found, what to do next."""


def get_frozen_path(directory: Path, cls: type[Event]) -> Path:
    """Returns the path of the file in `directory` that stores the current schema version of the event class `cls`."""
    return directory / cls.__event__.type / f"v{cls.__event__.version}.avsc"


def _get_rules_path(schema_path: Path) -> Path:
    return schema_path.with_suffix(".rules.json")


def read_rules(schema_path: Path) -> field_rules.Rules | None:
    """Returns the rules that were frozen with a schema file; None if it has none. Raises ValueError."""
    path = _get_rules_path(schema_path)
    try:
        return msgspec.json.decode(path.read_bytes(), type=field_rules.Rules)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise ValueError(f"{path.name}: {error}") from error


def freeze(directory: Path, classes: Iterable[type[Event]]) -> list[Path]:
    """Writes the Avro schema and the rules of each event class to `directory`, unless its version has them there.

    Returns the paths of the new schemas, and of the rules that were added to existing ones.
    """
    paths = []
    for cls in classes:
        path = get_frozen_path(directory, cls)
        rules_path = _get_rules_path(path)
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(avro.build_schema(cls), indent=2) + "\n")
            paths.append(path)
        elif rules_path.exists() or field_rules.describe(cls).is_empty:
            continue
        else:
            paths.append(rules_path)
        rules_path.write_bytes(msgspec.json.format(msgspec.json.encode(field_rules.describe(cls))) + b"\n")
    return paths


def check(directory: Path, classes: Iterable[type[Event]]) -> list[Problem]:
    """Compares the schemas of event classes with the versions that are stored in `directory`. Returns all problems."""
    problems: list[Problem] = []
    event_types: set[str] = set()
    for cls in sorted(classes, key=lambda cls: cls.__event__.type):
        event_types.add(cls.__event__.type)
        problems += _check_class(directory, cls)
    for stray in sorted(path.name for path in directory.glob("*") if path.is_dir() and path.name not in event_types):
        problems.append(
            Problem(
                stray,
                directory / stray,
                "no event class has this type any more, but existing records still need it; restore the class",
            )
        )
    return problems


def _check_class(directory: Path, cls: type[Event]) -> list[Problem]:
    declaration = cls.__event__
    current_path = get_frozen_path(directory, cls)
    if not current_path.exists():
        return [
            Problem(declaration.type, current_path, "not frozen yet; run `sixfold schemas freeze` and commit the file")
        ]
    frozen: dict[int, Schema] = {}
    frozen_rules: dict[int, field_rules.Rules | None] = {}
    for path in sorted(current_path.parent.glob("v*.avsc")):
        try:
            frozen[int(path.stem[1:])] = json.loads(path.read_text())
            frozen_rules[int(path.stem[1:])] = read_rules(path)
        except ValueError as error:
            return [Problem(declaration.type, path, f"not a readable schema: {error}; restore it from version control")]
    problems = []
    generated = avro.build_schema(cls)
    rules = field_rules.describe(cls)
    as_json = declaration.format != "avro"
    if avro.to_declared_form(generated) != avro.to_declared_form(frozen[declaration.version]):
        problems.append(
            Problem(
                declaration.type,
                current_path,
                f"the schema of {cls.__name__} differs from its frozen version {declaration.version}; declare "
                f"version={declaration.version + 1} and freeze it, or revert the change",
            )
        )
    elif message := _describe_changed_rules(cls, rules, frozen_rules[declaration.version]):
        problems.append(Problem(declaration.type, _get_rules_path(current_path), message))
    if max(frozen) > declaration.version:
        problems.append(
            Problem(
                declaration.type,
                current_path,
                f"version {max(frozen)} is frozen, but {cls.__name__} declares {declaration.version}",
            )
        )
    for version, schema in sorted(frozen.items()):
        if version >= declaration.version:
            continue
        path = current_path.parent / f"v{version}.avsc"
        reasons = explain_incompatibilities(generated, schema, as_json=as_json)
        reasons += field_rules.explain_incompatibilities(rules, frozen_rules[version])
        problems += [
            Problem(declaration.type, path, f"version {declaration.version} cannot read it: {reason}")
            for reason in reasons
        ]
        if declaration.compatibility == "FULL":
            reasons = explain_incompatibilities(schema, generated, as_json=as_json)
            reasons += field_rules.explain_incompatibilities(frozen_rules[version], rules)
            problems += [
                Problem(
                    declaration.type, path, f"version {version} cannot read version {declaration.version}: {reason}"
                )
                for reason in reasons
            ]
    return problems


def _describe_changed_rules(cls: type[Event], rules: field_rules.Rules, frozen: field_rules.Rules | None) -> str:
    """Compares the rules of `cls` with those that were frozen for the same version. Returns a problem, or nothing."""
    if frozen is None and not rules.is_empty:
        return "its constraints and labels are not frozen yet; run `sixfold schemas freeze` and commit the file"
    version = cls.__event__.version
    if reasons := field_rules.explain_incompatibilities(rules, frozen):
        return f"{cls.__name__} cannot read its frozen version {version}: {', and '.join(reasons)}"
    if field_rules.explain_incompatibilities(frozen, rules):
        return (
            f"{cls.__name__} has weaker constraints than its frozen version {version}; declare version={version + 1} "
            "and freeze it, or revert the change"
        )
    return ""


# Compatibility levels with the names of schema registries: who must be able to read whose data, and how far back.


class Level(enum.Enum):
    """Which older versions of a schema a new version must be compatible with, and in which direction."""

    NONE = "NONE"
    BACKWARD = "BACKWARD"
    """The new schema can read data of the previous one."""
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    """The new schema can read data of all older ones."""
    FORWARD = "FORWARD"
    """The previous schema can read data of the new one."""
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    """BACKWARD and FORWARD."""
    FULL_TRANSITIVE = "FULL_TRANSITIVE"

    @property
    def transitive(self) -> bool:
        """Whether all older versions are compared, not only the previous one."""
        return self.value.endswith("_TRANSITIVE")

    @property
    def backward(self) -> bool:
        """Whether the new schema must be able to read older data."""
        return self.value.startswith(("BACKWARD", "FULL"))

    @property
    def forward(self) -> bool:
        """Whether older schemas must be able to read new data."""
        return self.value.startswith(("FORWARD", "FULL"))


class Violation(NamedTuple):
    """A field in which a new schema is incompatible with an older version, with the direction and the reason."""

    version: int
    """The older version."""
    direction: str
    """`BACKWARD` or `FORWARD`."""
    place: str
    text: str

    def __str__(self) -> str:
        reads = (
            f"the new schema cannot read version {self.version}"
            if self.direction == "BACKWARD"
            else f"version {self.version} cannot read the new schema"
        )
        return f"{reads}: {self.place or 'the record'} {self.text}"


def find_violations(
    level: Level, new: Any, older: Sequence[tuple[int, Any]], *, logical: bool = True
) -> tuple[Violation, ...]:
    """Compares the schema `new` with older versions, and returns the differences that `level` does not allow.

    `older` has the number and schema of each version, oldest first. With `logical`, logical types and Enum symbols must
    match too.
    """
    violations: list[Violation] = []
    for version, old in older if level.transitive else older[-1:]:
        if level.backward:
            reasons = find_incompatibilities(new, old, logical=logical)
            violations += (Violation(version, "BACKWARD", reason.path, reason.text) for reason in reasons)
        if level.forward:
            reasons = find_incompatibilities(old, new, logical=logical)
            violations += (Violation(version, "FORWARD", reason.path, reason.text) for reason in reasons)
    return tuple(violations)


# Lists the differences between two schemas by field, whether they are compatible or not.


_NAME_ATTRIBUTES = ("name", "doc", "aliases")


class Change(NamedTuple):
    """A difference between two schemas."""

    place: str
    """The field, for example `items[].price`; empty for the record itself."""
    what: str
    """`added`, `removed`, `type`, `default`, `doc`, `name`, `aliases`, `symbols`, `size` or `order`."""
    before: str
    after: str


def diff(old: Any, new: Any) -> list[Change]:
    """All differences from `old` to `new`, in the order of the fields."""
    return list(_diff_types(expand_names(old), expand_names(new), ""))


def _diff_types(old: Any, new: Any, path: str) -> Iterator[Change]:
    kinds = get_kind(old), get_kind(new)
    optional = _unwrap_optional(old), _unwrap_optional(new)
    if optional[0] is not None and optional[1] is not None:
        yield from _diff_types(*optional, path)
    elif isinstance(old, list) or isinstance(new, list) or kinds[0] != kinds[1]:
        if old != new:
            yield Change(path, "type", describe(old), describe(new))
    elif kinds[0] in ("record", "error"):
        yield from _diff_attributes(old, new, _NAME_ATTRIBUTES, path)
        yield from _diff_fields(old, new, path)
    elif kinds[0] == "array":
        yield from _diff_types(old["items"], new["items"], f"{path}[]")
    elif kinds[0] == "map":
        yield from _diff_types(old["values"], new["values"], f"{path}{{}}")
    elif kinds[0] == "enum":
        yield from _diff_attributes(old, new, (*_NAME_ATTRIBUTES, "symbols", "default"), path)
    elif kinds[0] == "string" and get_symbols(old) != get_symbols(new):
        yield Change(path, "symbols", *(json.dumps(get_symbols(side) or "any") for side in (old, new)))
    elif kinds[0] == "fixed":
        yield from _diff_attributes(old, new, (*_NAME_ATTRIBUTES, "size"), path)
    if (
        not isinstance(old, list)
        and kinds[0] == kinds[1]
        and _get_logical_attributes(old) != _get_logical_attributes(new)
    ):
        yield Change(path, "type", describe(old), describe(new))


def _diff_fields(old: Any, new: Any, path: str) -> Iterator[Change]:
    before = {field["name"]: field for field in old["fields"]}
    after = {field["name"]: field for field in new["fields"]}
    for name, field in after.items():
        field_path = f"{path}.{name}" if path else name
        if name not in before:
            default = f", default {json.dumps(field['default'])}" if "default" in field else ", no default"
            yield Change(field_path, "added", "", describe(field["type"]) + default)
            continue
        yield from _diff_types(before[name]["type"], field["type"], field_path)
        yield from _diff_attributes(before[name], field, ("default", "doc", "aliases"), field_path)
    for name, field in before.items():
        if name not in after:
            yield Change(f"{path}.{name}" if path else name, "removed", describe(field["type"]), "")
    common = [name for name in before if name in after]
    moved = [name for name in after if name in before]
    if common != moved:
        yield Change(path, "order", ", ".join(common), ", ".join(moved))


def _diff_attributes(old: Any, new: Any, names: Iterable[str], path: str) -> Iterator[Change]:
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return
    for name in names:
        before, after = (json.dumps(side[name]) if name in side and side[name] != [] else "" for side in (old, new))
        if before != after:
            yield Change(path, name, before, after)


def _unwrap_optional(schema: Any) -> Any:
    """Returns `T` if `schema` is the Avro union `["null", T]`, otherwise None."""
    if isinstance(schema, list) and len(schema) == 2 and schema[0] == "null":
        return schema[1]
    return None


def _get_logical_attributes(schema: Any) -> Any:
    return (
        [schema.get(name) for name in LOGICAL_ATTRIBUTES]
        if isinstance(schema, dict)
        else [None] * len(LOGICAL_ATTRIBUTES)
    )
