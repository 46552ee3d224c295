"""Compatibility of schemas, and the checks of frozen schema files."""

from __future__ import annotations

import contextlib
import enum
import io
import itertools
import json
from pathlib import Path
from types import GenericAlias
from typing import Annotated, Any, Literal, cast

import fastavro
import pydantic
import pytest
from msgspec import Meta

from sixfold_events import DecodeError, Event, Field
from sixfold_events.formats import avro, canonical, compatibility
from sixfold_events.formats.compatibility import Level
from sixfold_events.records.type_registry import TypeRegistry


def record(*fields: dict[str, Any], name: str = "R", **more: Any) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": list(fields), **more}


def field(name: str, kind: Any, **more: Any) -> dict[str, Any]:
    return {"name": name, "type": kind, **more}


A = field("a", "int")
COLOURS = {"type": "enum", "name": "Colour", "symbols": ["RED", "GREEN"]}
MORE_COLOURS = {**COLOURS, "symbols": ["RED", "GREEN", "BLUE"]}
DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
NANOS = {"type": "long", "logicalType": "local-timestamp-nanos"}
IN_A = record(A, namespace="a")
IN_B = record(field("a", "string"), namespace="b")
NODE = record(field("value", "long"), field("next", ["null", "Node"], default=None), name="Node", namespace="tree")


@pytest.mark.parametrize(
    ("reader", "writer", "message"),
    [
        ("int", "long", "is long, but the reader expects int"),
        (["null", "string"], "string", None),
        ("string", ["null", "string"], "is null"),
        (["null", "string"], "long", "is long, but the reader expects null or string"),
        ({"type": "array", "items": "long"}, {"type": "array", "items": "int"}, None),
        ({"type": "map", "values": "int"}, {"type": "map", "values": "string"}, "{} is string"),
        ({"type": "long", "logicalType": "timestamp-micros"}, "long", "reader expects timestamp-micros"),
        (record(A), record(A, field("b", "int")), None),
        (record(A, field("b", "int")), record(A), "b has no default"),
        (record(A, field("b", "int", default=1)), record(A), None),
        (record(), record(name="S"), "is S, but the reader expects R"),
        (MORE_COLOURS, COLOURS, None),
        (COLOURS, MORE_COLOURS, "may be BLUE"),
        ({**COLOURS, "default": "RED"}, MORE_COLOURS, None),
        (COLOURS, {**COLOURS, "name": "Tint"}, "is Tint, but the reader expects Colour"),
        (COLOURS, {**COLOURS, "name": "x.Colour"}, None),
        ({"type": "fixed", "name": "F", "size": 4}, {"type": "fixed", "name": "F", "size": 8}, "F of 8 bytes"),
        (record(field("b", "int", aliases=["a"])), record(field("a", "int")), None),
        (record(name="S", aliases=["R"]), record(name="R"), None),
        (record(name="S", namespace="n", aliases=["R"]), record(name="n.R"), None),
        (record(name="S", aliases=["other.R"]), record(name="R"), "is R"),
        (NODE, NODE, None),
        (
            record(field("left", NODE), field("right", "tree.Node")),
            record(field("left", {**NODE, "fields": [field("value", "string")]}), field("right", "tree.Node")),
            "left.value is string",
        ),
        (record(field("a", {"type": "string"})), record(field("a", "string")), None),
        ("long", {"type": "long", "logicalType": "timestamp-millis"}, "is timestamp-millis"),
        (DECIMAL, {**DECIMAL, "scale": 3}, "decimal(9,3)"),
        (NANOS, NANOS, None),
        (
            record(field("x", [IN_A, IN_B]), field("y", "a.R")),
            record(field("x", IN_B), field("y", "b.R")),
            "y.a is string",
        ),
        (["string", {"type": "string", "logicalType": "uuid"}], "string", "cannot be compared: string type already in"),
        ({"type": "array", "items": COLOURS}, "string", "array of Colour"),
    ],
)
def test_schemas_are_resolved_as_avro_specifies(reader: Any, writer: Any, message: str | None) -> None:
    problems = compatibility.explain_incompatibilities(reader, writer)
    assert (not problems) if message is None else any(message in problem for problem in problems), problems


@pytest.mark.parametrize(
    ("reader", "writer", "option", "readable"),
    [
        (record(field("a", record(A, name="Old"))), record(field("a", record(A, name="New"))), {"as_json": True}, True),
        ("bytes", "string", {"as_json": True}, False),
        ("long", NANOS, {"logical": False}, True),  # as other registries do, because the bytes can be read
    ],
)
def test_json_and_other_registries_have_other_rules(reader: Any, writer: Any, option: Any, readable: bool) -> None:
    assert bool(compatibility.explain_incompatibilities(reader, writer)) == readable
    assert bool(compatibility.explain_incompatibilities(reader, writer, **option)) != readable


@pytest.mark.parametrize("wrap", [lambda kind: kind, lambda kind: ["null", {"type": "array", "items": kind}]])
def test_primitive_types_are_promoted_as_fastavro_does(wrap: Any) -> None:
    values = {"int": 1, "long": 1, "float": 1.5, "double": 1.5, "string": "", "bytes": b"", "boolean": True}
    for reader, writer in itertools.product(values, repeat=2):
        data = io.BytesIO()
        fastavro.schemaless_writer(data, writer, values[writer])
        problems = compatibility.explain_incompatibilities(wrap(reader), wrap(writer))
        with pytest.raises(fastavro.read.SchemaResolutionError) if problems else contextlib.nullcontext():
            fastavro.schemaless_reader(io.BytesIO(data.getvalue()), writer, reader)


def test_changes_are_listed_by_field() -> None:
    def lines(**more: Any) -> dict[str, Any]:
        line = record(field("sku", "string", **more), name="Line")
        return field("lines", {"type": "map", "values": {"type": "array", "items": line}})

    old = record(A, field("id", ["null", "string"]), lines(), field("gone", "int"))
    new = record(field("id", ["null", "long"]), A, lines(default=""), field("fresh", "double"), doc="Words.")
    assert [(change.place, change.what, change.before, change.after) for change in compatibility.diff(old, new)] == [
        ("", "doc", "", '"Words."'),
        ("id", "type", "string", "long"),
        ("lines{}[].sku", "default", "", '""'),
        ("fresh", "added", "", "double, no default"),
        ("gone", "removed", "int", ""),
        ("", "order", "a, id, lines", "id, a, lines"),
    ]
    assert compatibility.diff(NODE, NODE) == []


V1 = record(A)
V2 = record(A, field("b", "int", default=0))
V3 = record(field("b", "int", default=0))
NEEDS_C = record(A, field("c", "int"))


@pytest.mark.parametrize(
    ("level", "new", "older", "against"),
    [
        (Level.NONE, NEEDS_C, [V1], []),
        (Level.BACKWARD, NEEDS_C, [V1], [(1, "BACKWARD")]),
        (Level.BACKWARD, V3, [V1, V2], []),
        (Level.FORWARD, V3, [V1, V2], [(2, "FORWARD")]),
        (Level.FORWARD_TRANSITIVE, V3, [V1, V2], [(1, "FORWARD"), (2, "FORWARD")]),
        (Level.BACKWARD_TRANSITIVE, record(field("b", "int")), [V1, V2], [(1, "BACKWARD")]),
        (Level.BACKWARD, record(field("b", "int")), [V1, V2], []),
        (Level.FULL, V2, [V1], []),
        (Level.FULL, V3, [V2], [(1, "FORWARD")]),
        (Level.FULL_TRANSITIVE, NEEDS_C, [V1, V2], [(1, "BACKWARD"), (2, "BACKWARD")]),
        (Level.FULL, V1, [], []),
    ],
)
def test_a_level_selects_versions_and_direction(
    level: Level, new: Any, older: list[Any], against: list[tuple[int, str]]
) -> None:
    violations = compatibility.find_violations(level, new, list(enumerate(older, 1)))
    assert [(violation.version, violation.direction) for violation in violations] == against
    for violation in violations:
        assert f"version {violation.version}" in str(violation)


@pytest.mark.parametrize(
    "spelled",
    [
        '{"type":"record","name":"n.R","fields":[{"name":"a","type":{"type":"string"}}]}',
        '{"fields":[{"type":"string","name":"a","order":"ascending"}],"namespace":"n","name":"R","type":"record"}',
        '{ "name": "R", "namespace": "n", "type": "record",\n "fields": [ {"name": "a", "type": "string"} ] }',
    ],
)
def test_equal_schemas_have_one_canonical_text(spelled: str) -> None:
    expected = '{"type":"record","name":"R","namespace":"n","fields":[{"name":"a","type":"string"}]}'
    assert canonical.to_text(canonical.parse(spelled)) == expected
    assert canonical.get_full_name(canonical.parse(spelled)) == "n.R"


def test_a_nested_type_has_a_namespace_only_if_it_differs() -> None:
    inner = {"type": "enum", "name": "n.E", "symbols": ["A"]}
    parsed = json.loads(
        canonical.to_text(record(field("a", inner), field("b", "n.E"), field("c", "m.F"), namespace="n"))
    )
    assert [schema_field["type"] for schema_field in parsed["fields"]] == [
        {"type": "enum", "name": "E", "symbols": ["A"]},
        "E",
        "m.F",
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "not JSON"),
        ("[[]]", "union"),
        ('{"type":"record","name":"R"}', "expected fields"),
        ('{"type":"record","fields":[]}', "needs a name"),
        (json.dumps(record(A, A)), "must exist and be unique"),
        ('{"type":"array"}', "needs items"),
        ('["string",{"type":"string"}]', "a type twice"),
        (json.dumps(record(field("a-b", "int"))), "expected letters"),
        (json.dumps(record(field("a", "int", default=True))), "is no number"),
        (json.dumps(record(field("a", "double", default=float("nan")))), "NaN is not a JSON number"),
        ('{"type":"fixed","name":"F","size":-1}', "a size of at least 0"),
        ('{"type":"nonsense"}', "not an Avro schema"),
        ('"other.Type"', "not an Avro schema"),
        ("12", "expected a type name"),
        ("[" * 100 + '"int"' + "]" * 100, "union"),
        ('{"type":"array","items":' * 100 + '"int"' + "}" * 100, "nested"),
    ],
)
def test_an_invalid_schema_is_rejected_with_a_reason(text: str, message: str) -> None:
    with pytest.raises(canonical.InvalidSchemaError, match=message):
        canonical.parse(text)


class Tolerant(enum.Enum):
    @classmethod
    def _missing_(cls, value: object) -> Any:
        return cls["OTHER"]


TWO = {"RED": "red", "BLUE": "dark blue"}
OTHER = {**TWO, "OTHER": "other"}
Two, Three = (cast("Any", enum.Enum)("Colour", symbols) for symbols in (TWO, {**TWO, "GREEN": "green"}))
TwoOrOther, ThreeOrOther = (
    cast("Any", Tolerant)("Colour", symbols) for symbols in (OTHER, {**OTHER, "GREEN": "green"})
)


def make_painted_class(colour: Any, version: int = 1, compatibility: str = "FULL") -> Any:
    body = {"__annotations__": {"colour": colour}, "__module__": __name__}
    return type("Painted", (Event,), body, version=version, compatibility=compatibility)


@pytest.mark.parametrize(
    ("old", "new", "level", "problem"),
    [
        (Two, Three, "BACKWARD", None),
        (Two, Three, "FULL", "version 1 cannot read version 2: colour may be 'green', but the reader only knows 'red'"),
        (Three, Two, "BACKWARD", "version 2 cannot read it: colour may be 'green'"),
        (TwoOrOther, ThreeOrOther, "FULL", None),
        (ThreeOrOther, TwoOrOther, "FULL", None),
        (Two, TwoOrOther, "BACKWARD", None),
        (Literal["a", "b"], Literal["a"], "BACKWARD", "colour may be 'b'"),
        (Literal["a"], Literal["a", "b"], "BACKWARD", None),
        (Three | None, Two | None, "BACKWARD", "colour may be 'green'"),
        (GenericAlias(list, (Three,)), GenericAlias(list, (Two,)), "BACKWARD", "colour[] may be 'green'"),
        (Two, str, "BACKWARD", None),
        (str, Two, "BACKWARD", "colour may be any text"),
        (str, TwoOrOther, "BACKWARD", None),
    ],
)
def test_check_reports_a_symbol_that_a_reader_would_reject(
    tmp_path: Path, old: Any, new: Any, level: str, problem: str | None
) -> None:
    compatibility.freeze(tmp_path, [make_painted_class(old)])
    cls = make_painted_class(new, version=2, compatibility=level)
    compatibility.freeze(tmp_path, [cls])
    problems = [finding.message for finding in compatibility.check(tmp_path, [cls])]
    assert (not problems) if problem is None else any(problem in message for message in problems), problems


def test_check_reports_a_class_that_is_gone_or_differs_from_its_frozen_version(tmp_path: Path) -> None:
    assert compatibility.freeze(tmp_path, [make_painted_class(Two)]) == [tmp_path / "painted" / "v1.avsc"]
    path = tmp_path / "painted" / "v1.avsc"
    path.write_text(json.dumps({**json.loads(path.read_text()), "doc": "Other words."}))
    assert compatibility.check(tmp_path, [make_painted_class(Two)]) == []
    assert "restore the class" in compatibility.check(tmp_path, [])[0].message
    for new in (int, Three, str, TwoOrOther):
        assert "declare version=2" in compatibility.check(tmp_path, [make_painted_class(new)])[0].message


def test_symbols_show_in_a_diff_but_change_neither_the_encoding_nor_the_schema_id() -> None:
    """To other Avro libraries the field is a plain string."""
    ids = {avro.codec(make_painted_class(kind)).id for kind in (str, Two, Three, TwoOrOther, Literal["red"])}
    assert ids == {avro.fingerprint({**avro.build_schema(make_painted_class(str)), "doc": "words"})}
    data = avro.codec(make_painted_class(Two)).encode(make_painted_class(Two)(colour=Two.BLUE))
    plain = fastavro.parse_schema(avro.build_schema(make_painted_class(str)))
    assert fastavro.schemaless_reader(io.BytesIO(data[5:]), plain, None) == {"colour": "dark blue"}
    two = avro.build_schema(make_painted_class(Two))
    three = avro.build_schema(make_painted_class(Three))
    assert not compatibility.explain_incompatibilities(two, three, logical=False)
    assert [(change.place, change.what) for change in compatibility.diff(two, three)] == [("colour", "symbols")]


def test_an_unknown_symbol_is_replaced_by_missing_or_rejected() -> None:
    newer = make_painted_class(ThreeOrOther)
    tolerant = make_painted_class(TwoOrOther)
    strict = make_painted_class(Two)
    data = avro.codec(newer).encode(newer(colour=ThreeOrOther.GREEN))
    read = TypeRegistry([tolerant]).decode_as(tolerant, data)
    assert read == tolerant(colour=TwoOrOther.OTHER)
    with pytest.raises(DecodeError, match=r"'green'.*\$\.colour"):
        TypeRegistry([strict]).decode_as(strict, data)


def make_model(hint: Any, **config: Any) -> Any:
    return pydantic.create_model("Inner", __config__=cast("Any", config), size=(hint, ...))


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (int, Annotated[int, Meta(gt=0)], "colour must satisfy gt=0"),
        (Annotated[int, Meta(ge=0)], Annotated[int, Meta(gt=0)], "gt=0"),
        (Annotated[int, Meta(gt=0, le=9)], Annotated[int, Meta(ge=0, lt=10)], None),
        (Annotated[str, Meta(max_length=10)], Annotated[str, Meta(max_length=9)], "max_length=9"),
        (list[str | None], list[Annotated[str, Meta(pattern="a")] | None], "colour[] must satisfy pattern=a"),
        (make_model(int), make_model(Annotated[int, pydantic.Field(gt=0)]), "colour.size must satisfy gt=0"),
        (make_model(str), make_model(pydantic.HttpUrl), "type=HttpUrl"),
        (make_model(str), make_model(str, str_max_length=3), "max_length=3"),
        (
            Annotated[str, Field(encrypted=True)],
            Annotated[str, Field(encrypted=True, labels={"a": "b"})],
            "context (a)",
        ),
    ],
)
def test_check_reports_a_rule_that_makes_old_events_unreadable(
    tmp_path: Path, old: Any, new: Any, problem: str | None
) -> None:
    compatibility.freeze(tmp_path, [make_painted_class(old)])
    assert compatibility.check(tmp_path, [make_painted_class(old)]) == []
    assert compatibility.freeze(tmp_path, [make_painted_class(new)]) == []
    (finding,) = compatibility.check(tmp_path, [make_painted_class(new)])
    assert (problem or "declare version=2") in finding.message

    cls = make_painted_class(new, version=2, compatibility="BACKWARD")
    compatibility.freeze(tmp_path, [cls])
    messages = " ".join(finding.message for finding in compatibility.check(tmp_path, [cls]))
    assert problem in messages if problem else not messages
    assert compatibility.check(tmp_path, [make_painted_class(new, version=2)])


def test_freeze_adds_the_rules_to_a_schema_that_has_none(tmp_path: Path) -> None:
    cls = make_painted_class(Annotated[int, Meta(gt=0)])
    compatibility.freeze(tmp_path, [cls])
    (tmp_path / "painted/v1.rules.json").unlink()
    assert "run `sixfold schemas freeze`" in compatibility.check(tmp_path, [cls])[0].message
    assert compatibility.freeze(tmp_path, [cls]) == [tmp_path / "painted/v1.rules.json"]
    assert compatibility.check(tmp_path, [cls]) == []
