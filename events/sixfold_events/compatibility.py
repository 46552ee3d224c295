"""Checks whether the versions of a schema are compatible, and stores ("freezes") the schemas of event types in files.

A folder of frozen schemas contains `<event type>/v<version>.avsc`. `freeze` writes missing versions, `check` reports
problems. Compatibility is transitive: the newest version is compared with all older ones.

Source: Apache Avro 1.12 specification, Schema Resolution.
"""

from __future__ import annotations

import enum
import json
import warnings
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from sixfold_events import avro
from sixfold_events.avro import Schema
from sixfold_events.canonical import ENCRYPTED, NAMED, PRIMITIVES, SYMBOLS, UNKNOWN, qualified
from sixfold_events.event import Event

# Checks whether data of one Avro schema can be read with another; if not, names the position and reason.
#
# The library `avro` by Apache implements the rules. But it reports no position inside optional fields, and does not
# support Enums encoded as strings, encrypted fields, and the meaning of logical types. These are checked here.
#
# Source: Apache Avro 1.12 specification, Schema Resolution.

_LOGICAL = ("logicalType", "precision", "scale")


class Reason(NamedTuple):
    """Why data of one Avro schema cannot be read with another: the affected field and a description."""

    place: str
    """For example `items[].price`; empty for the whole record."""
    text: str
    """The rest of a sentence that begins with `place`."""

    def __str__(self) -> str:
        return f"{self.place or 'the record'} {self.text}"


def unreadable(reader: Any, writer: Any, *, logical: bool = True, as_json: bool = False) -> list[str]:
    """Returns the reasons why data of the schema `writer` cannot be read with the schema `reader`; empty if it can.

    With `logical`, logical types must be equal, because they are part of a value's meaning, and the reader must know
    the symbols of the writer's Enum. Without it, only the encoding counts, as in Avro itself. With `as_json`, the data
    is JSON: names of types do not count, and text and bytes differ.
    """
    return [str(reason) for reason in incompatibilities(reader, writer, logical=logical, as_json=as_json)]


def incompatibilities(reader: Any, writer: Any, *, logical: bool = True, as_json: bool = False) -> list[Reason]:
    """Returns the fields for which data of the schema `writer` cannot be read with `reader`, each with a reason.

    With `logical`, logical types and Enum symbols must match too. With `as_json`, the data is JSON, not Avro.
    """
    # Imported here, because it takes a tenth of a second, and only schema checks need it.
    from avro.errors import AvroException, IgnoredLogicalType
    from avro.schema import make_avsc_object

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", IgnoredLogicalType)
            parsed = [make_avsc_object(expanded(each), validate_names=False) for each in (reader, writer)]
        return _Comparison(logical=logical, as_json=as_json).compare(*parsed)
    except AvroException as error:
        return [Reason("", f"cannot be compared: {error}")]


def expanded(schema: Any, enclosing: str = "") -> Any:
    """Returns a copy of an Avro schema in which every type name includes its namespace."""
    if isinstance(schema, str):
        return schema if schema in PRIMITIVES else qualified(schema, None, enclosing)
    if isinstance(schema, list):
        return [expanded(branch, enclosing) for branch in schema]
    kind = schema["type"]
    if not isinstance(kind, str):
        inner = expanded(kind, enclosing)
        logical = {name: schema[name] for name in _LOGICAL if name in schema}
        return {**(inner if isinstance(inner, dict) else {"type": inner}), **logical} if logical else inner
    found = dict(schema)
    inside = enclosing
    if kind in NAMED:
        name = qualified(schema["name"], schema.get("namespace"), enclosing)
        inside = name.rpartition(".")[0]
        found |= {"name": name, "aliases": [qualified(each, None, inside) for each in schema.get("aliases", ())]}
        found.pop("namespace", None)
    if "fields" in schema:
        found["fields"] = [{**field, "type": expanded(field["type"], inside)} for field in schema["fields"]]
    for part in ("items", "values"):
        if part in schema:
            found[part] = expanded(schema[part], inside)
    return found


class _Comparison:
    """Finds the reasons why data of a writer's Avro schema cannot be read with a reader's schema."""

    def __init__(self, *, logical: bool, as_json: bool) -> None:
        from avro import compatibility

        self._rules = compatibility
        self._checker = compatibility.ReaderWriterCompatibilityChecker()
        self._logical = logical
        self._json = as_json
        self._compared: dict[tuple[str, str], list[Reason]] = {}
        """Results of earlier comparisons, by the names of the reader's and the writer's record."""

    def compare(self, reader: Any, writer: Any) -> list[Reason]:
        if self._logical and (ENCRYPTED in reader.props or ENCRYPTED in writer.props):
            return _encrypted(reader.props.get(ENCRYPTED), writer.props.get(ENCRYPTED))
        if writer.type == "union":
            return [reason for branch in writer.schemas for reason in self.compare(reader, branch)]
        if reader.type == "union":
            for branch in reader.schemas:
                found = self.compare(branch, writer)
                # Only one branch can be a string, so its problem is more useful than a message that no branch matches.
                if not found or branch.type == writer.type == "string":
                    return found
            return [_mismatch(reader, writer)]
        if reader.type == writer.type == "array":
            return _within("[]", self.compare(reader.items, writer.items))
        if reader.type == writer.type == "map":
            return _within("{}", self.compare(reader.values, writer.values))
        if self._json and reader.type != writer.type and "bytes" in (reader.type, writer.type):
            return [_mismatch(reader, writer)]  # Avro reads one as the other, but in JSON bytes are Base64
        named = reader.type == writer.type and reader.type in NAMED
        if named and not self._json and not self._rules.schema_name_equals(reader, writer):
            return [_mismatch(reader, writer)]
        if reader.type == writer.type and reader.type in ("record", "error"):
            return self._records(reader, writer)
        result = self._checker.get_compatibility(reader, writer)
        if result.compatibility is not self._rules.SchemaCompatibilityType.compatible:
            if reader.type == writer.type == "enum":
                unknown = ", ".join(symbol for symbol in writer.symbols if symbol not in reader.symbols)
                return [Reason("", f"may be {unknown}, which the reader does not know and for which it has no default")]
            return [_mismatch(reader, writer)]
        if self._logical and any(reader.props.get(name) != writer.props.get(name) for name in _LOGICAL):
            return [_mismatch(reader, writer)]
        return _symbols(reader.props, writer.props) if self._logical else []

    def _records(self, reader: Any, writer: Any) -> list[Reason]:
        pair = reader.fullname, writer.fullname
        if pair not in self._compared:
            self._compared[pair] = []  # assume success for a record inside itself
            found: list[Reason] = []
            for field in reader.fields:
                source = self._rules.lookup_writer_field(writer, field)
                if source is not None:
                    found += _within(field.name, self.compare(field.type, source.type))
                elif not field.has_default:
                    found.append(Reason(field.name, "has no default, but is missing in the data"))
            self._compared[pair] = found
        return self._compared[pair]


def _mismatch(reader: Any, writer: Any) -> Reason:
    names = [describe(expanded(each.to_json())) for each in (writer, reader)]
    return Reason("", f"is {names[0]}, but the reader expects {names[1]}")


def _encrypted(reader: Any, writer: Any) -> list[Reason]:
    """Compares an encrypted field in two schema versions. Returns the reasons why they are incompatible.

    `reader` and `writer` are the schemas of its plaintext; None for a version that does not encrypt the field.
    """
    if reader is None or writer is None:
        text = "is encrypted in only one of the versions; use a new field name for this change"
        return [Reason("", text)]
    return incompatibilities(reader, writer)


def _symbols(reader: Any, writer: Any) -> list[Reason]:
    """Returns a reason if the writer may use symbols that the reader's Enum or Literal cannot represent."""
    known = symbols_of(reader)
    if known is None or UNKNOWN in reader:
        return []
    written = symbols_of(writer)
    strange = ["any text"] if written is None else [repr(symbol) for symbol in written if symbol not in known]
    if not strange:
        return []
    return [
        Reason(
            "",
            f"may be {' or '.join(strange)}, but the reader only knows {', '.join(map(repr, known))}; keep "
            "all symbols, or add a `_missing_` to the reader's Enum that returns a member for unknown ones",
        )
    ]


def symbols_of(schema: Any) -> list[str] | None:
    """The allowed values of a string type; None if any text is allowed."""
    return schema.get(SYMBOLS) if isinstance(schema, dict) else None


def _within(place: str, found: list[Reason]) -> list[Reason]:
    joined = []
    for reason in found:
        dot = "." if reason.place and reason.place[0] not in "[{" else ""
        joined.append(Reason(f"{place}{dot}{reason.place}", reason.text))
    return joined


def kind_of(schema: Any) -> str:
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


def path_of(folder: Path, cls: type[Event]) -> Path:
    """Returns the path of the file in `folder` that stores the current schema version of the event class `cls`."""
    return folder / cls.__event__.type / f"v{cls.__event__.version}.avsc"


def freeze(folder: Path, classes: Iterable[type[Event]]) -> list[Path]:
    """Writes the Avro schema of each event class to `folder`, unless its version already has a file there.

    Returns the paths of the new files.
    """
    written = []
    for cls in classes:
        path = path_of(folder, cls)
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(avro.schema_of(cls), indent=2) + "\n")
            written.append(path)
    return written


def check(folder: Path, classes: Iterable[type[Event]]) -> list[Problem]:
    """Compares the schemas of event classes with the versions that are stored in `folder`. Returns all problems."""
    problems: list[Problem] = []
    known: set[str] = set()
    for cls in sorted(classes, key=lambda each: each.__event__.type):
        known.add(cls.__event__.type)
        problems += _check_class(folder, cls)
    for stray in sorted(path.name for path in folder.glob("*") if path.is_dir() and path.name not in known):
        problems.append(
            Problem(
                stray,
                folder / stray,
                "no event class has this type any more, but existing records still need it; restore the class",
            )
        )
    return problems


def _check_class(folder: Path, cls: type[Event]) -> list[Problem]:
    declaration = cls.__event__
    own = path_of(folder, cls)
    if not own.exists():
        return [Problem(declaration.type, own, "not frozen yet; run `sixfold schema freeze` and commit the file")]
    frozen: dict[int, Schema] = {}
    for path in sorted(own.parent.glob("v*.avsc")):
        try:
            frozen[int(path.stem[1:])] = json.loads(path.read_text())
        except ValueError as error:
            return [Problem(declaration.type, path, f"not a readable schema: {error}; restore it from version control")]
    problems = []
    generated, as_json = avro.schema_of(cls), declaration.format != "avro"
    if avro.declared_form(generated) != avro.declared_form(frozen[declaration.version]):
        problems.append(
            Problem(
                declaration.type,
                own,
                f"the schema of {cls.__name__} differs from its frozen version {declaration.version}; declare "
                f"version={declaration.version + 1} and freeze it, or revert the change",
            )
        )
    if max(frozen) > declaration.version:
        problems.append(
            Problem(
                declaration.type,
                own,
                f"version {max(frozen)} is frozen, but {cls.__name__} declares {declaration.version}",
            )
        )
    for version, schema in sorted(frozen.items()):
        if version >= declaration.version:
            continue
        path = own.parent / f"v{version}.avsc"
        problems += [
            Problem(declaration.type, path, f"version {declaration.version} cannot read it: {reason}")
            for reason in unreadable(generated, schema, as_json=as_json)
        ]
        if declaration.compatibility == "FULL":
            problems += [
                Problem(
                    declaration.type, path, f"version {version} cannot read version {declaration.version}: {reason}"
                )
                for reason in unreadable(schema, generated, as_json=as_json)
            ]
    return problems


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


def violations(
    level: Level, new: Any, older: Sequence[tuple[int, Any]], *, logical: bool = True, as_json: bool = False
) -> tuple[Violation, ...]:
    """Compares the schema `new` with older versions, and returns the differences that `level` does not allow.

    `older` has the number and schema of each version, oldest first. With `logical`, logical types and Enum symbols must
    match too. With `as_json`, the data is JSON, not Avro.
    """
    found: list[Violation] = []
    for version, old in older if level.transitive else older[-1:]:
        if level.backward:
            reasons = incompatibilities(new, old, logical=logical, as_json=as_json)
            found += (Violation(version, "BACKWARD", reason.place, reason.text) for reason in reasons)
        if level.forward:
            reasons = incompatibilities(old, new, logical=logical, as_json=as_json)
            found += (Violation(version, "FORWARD", reason.place, reason.text) for reason in reasons)
    return tuple(found)


# Lists the differences between two schemas by field, whether they are compatible or not.


class Change(NamedTuple):
    """A difference between two schemas."""

    place: str
    """The field, for example `items[].price`; empty for the record itself."""
    what: str
    """`added`, `removed`, `type`, `default`, `doc`, `name`, `aliases`, `symbols`, `size` or `order`."""
    before: str
    after: str


def changes(old: Any, new: Any) -> list[Change]:
    """All differences from `old` to `new`, in the order of the fields."""
    return list(_Differences().schemas(expanded(old), expanded(new), ""))


class _Differences:
    """Lists the changes between an old and a new Avro schema, field by field."""

    def schemas(self, old: Any, new: Any, place: str) -> Iterator[Change]:
        kinds = kind_of(old), kind_of(new)
        optional = _optional(old), _optional(new)
        if optional[0] is not None and optional[1] is not None:
            yield from self.schemas(*optional, place)
        elif isinstance(old, list) or isinstance(new, list) or kinds[0] != kinds[1]:
            if old != new:
                yield Change(place, "type", describe(old), describe(new))
        elif kinds[0] in ("record", "error"):
            yield from self._named(old, new, place)
            yield from self._fields(old, new, place)
        elif kinds[0] == "array":
            yield from self.schemas(old["items"], new["items"], f"{place}[]")
        elif kinds[0] == "map":
            yield from self.schemas(old["values"], new["values"], f"{place}{{}}")
        elif kinds[0] == "enum":
            yield from self._named(old, new, place)
            yield from _attribute(old, new, "symbols", place)
            yield from _attribute(old, new, "default", place)
        elif kinds[0] == "string" and symbols_of(old) != symbols_of(new):
            yield Change(place, "symbols", *(json.dumps(symbols_of(side) or "any") for side in (old, new)))
        elif kinds[0] == "fixed":
            yield from self._named(old, new, place)
            yield from _attribute(old, new, "size", place)
        if not isinstance(old, list) and kinds[0] == kinds[1] and _logical(old) != _logical(new):
            yield Change(place, "type", describe(old), describe(new))

    def _named(self, old: Any, new: Any, place: str) -> Iterator[Change]:
        for name in ("name", "doc", "aliases"):
            yield from _attribute(old, new, name, place)

    def _fields(self, old: Any, new: Any, place: str) -> Iterator[Change]:
        before = {field["name"]: field for field in old["fields"]}
        after = {field["name"]: field for field in new["fields"]}
        for name, field in after.items():
            where = f"{place}.{name}" if place else name
            if name not in before:
                default = f", default {json.dumps(field['default'])}" if "default" in field else ", no default"
                yield Change(where, "added", "", describe(field["type"]) + default)
                continue
            yield from self.schemas(before[name]["type"], field["type"], where)
            for attribute in ("default", "doc", "aliases"):
                yield from _attribute(before[name], field, attribute, where)
        for name, field in before.items():
            if name not in after:
                yield Change(f"{place}.{name}" if place else name, "removed", describe(field["type"]), "")
        common = [name for name in before if name in after]
        moved = [name for name in after if name in before]
        if common != moved:
            yield Change(place, "order", ", ".join(common), ", ".join(moved))


def _attribute(old: Any, new: Any, name: str, place: str) -> Iterator[Change]:
    texts = [
        json.dumps(side[name]) if name in side and side[name] != [] else ""
        for side in (old, new)
        if isinstance(side, dict)
    ]
    if len(texts) == 2 and texts[0] != texts[1]:
        yield Change(place, name, *texts)


def _optional(schema: Any) -> Any:
    """Returns `T` if `schema` is the Avro union `["null", T]`, otherwise None."""
    if isinstance(schema, list) and len(schema) == 2 and schema[0] == "null":
        return schema[1]
    return None


def _logical(schema: Any) -> Any:
    return [schema.get(name) for name in _LOGICAL] if isinstance(schema, dict) else [None] * len(_LOGICAL)
