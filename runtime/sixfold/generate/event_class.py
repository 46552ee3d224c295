"""Writes the Python source of an event class for an existing topic, from an Avro schema."""

from __future__ import annotations

import json
import keyword
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from sixfold_events.classes.event import derive_type_name
from sixfold_events.formats import canonical, connect

_NO_NAME = re.compile(r"\W+")
_WORD_PATTERN = re.compile(r"[A-Z]+(?=[A-Z][a-z])|[A-Z]?[a-z0-9]+|[A-Z]+|\d+")
_PRIMITIVES = {
    "string": "str",
    "int": "int",
    "long": "int",
    "float": "float",
    "double": "float",
    "boolean": "bool",
    "bytes": "bytes",
    "null": "None",
}
_LOGICAL_HINTS = {
    "Decimal": "Decimal",
    "UUID": "uuid.UUID",
    "date": "datetime.date",
    "datetime": "datetime.datetime",
    "time": "datetime.time",
}
"""Annotations by the name of a Python type. A column of JSON is `Any`, because it can also hold an array or a number."""
_USED_NAMES = frozenset(
    {
        *("Annotated", "Any", "Context", "Decimal", "Event", "Field", "Literal", "Tombstone"),
        *("annotations", "datetime", "dict", "enum", "function", "list", "msgspec", "uuid"),
        *_PRIMITIVES.values(),
        *keyword.kwlist,
    }
)
"""Names that a class of the module must not hide."""
_NAME_IN_HINT = re.compile(r'(?<![."])\b\w+\b(?![="])')
_ROW_FUNCTION = """

@function(on={name})
async def {function}(row: {name} | Tombstone, ctx: Context) -> None:
    if isinstance(row, Tombstone):
        ctx.log.info("row deleted", row_key=ctx.row_key)
    else:
        ctx.log.info("row changed", row=row)
"""
_ENUM = """
class {name}(enum.StrEnum):
{members}
    @classmethod
    def _missing_(cls, value: object) -> "{name}":
        return cls.{default}
"""
_FUNCTION = """

@function(on={on})
async def {function}(event: {name}, ctx: Context) -> None:
    ctx.log.info("received", data=event)
"""


class Options(NamedTuple):
    """The options of a generated class."""

    topic: str
    format: str = "avro"
    key: tuple[str, ...] = ()
    """The fields of the key, as the schema names them."""
    rows: bool = False
    type: str = ""
    """The type that the records name; empty if they name none."""
    is_plain: bool = False
    """Whether the class only describes the value, and the function names the topic."""


def write_module(schema: Mapping[str, Any], options: Options) -> str:
    """Returns the source of a module with an event class for the Avro `schema`, and a function that reads it."""
    return _ModuleGenerator(options).generate(canonical.expand_names({"type": "record", **schema}))


def write_function(topic: str, annotation: str) -> str:
    """Returns the source of a module with a function that reads the values of `topic` as a built-in type."""
    code = _FUNCTION.format(on=_quote(topic), name=annotation, function=f"handle_{_to_field_name(topic)}")
    return f"from sixfold import Context, function\n{code}"


def to_pascal_case(name: str) -> str:
    """Converts `order_lines` to `OrderLines`. The result is empty if `name` has no ASCII letter or digit."""
    return "".join(word.capitalize() for word in _WORD_PATTERN.findall(name))


class _ModuleGenerator:
    """Generates a Python module from an Avro schema: the event class, its nested classes, and a sample function."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._classes: dict[str, str] = {}
        """Source by class name, inner classes first."""
        self._named_types: dict[str, str] = {}
        """Annotations of named Avro types, which a schema defines once and then refers to."""
        self._defined_records: dict[str, str] = {}
        """Class names by the JSON of their records. Connect's JSON defines a record again wherever it is used."""
        self._function = f"handle_{_to_field_name(options.topic)}"
        self._used_names = {*_USED_NAMES, self._function}
        self._open_classes: list[str] = []
        self._is_recursive = False

    def generate(self, schema: Mapping[str, Any]) -> str:
        self._used_names.update(_iter_field_names(schema))
        name = self._record(schema, outermost=True)
        template = _ROW_FUNCTION if self._options.rows else _FUNCTION
        code = "\n".join(self._classes.values()) + template.format(
            name=name, on=_quote(self._options.topic) if self._options.is_plain else name, function=self._function
        )
        typing = [symbol for symbol in ("Annotated", "Any", "Literal") if re.search(rf"\b{symbol}\b", code)]
        modules = [module for module in ("datetime", "enum", "uuid") if f"{module}." in code]
        imports = [f"import {module}" for module in modules]
        imports += ["from decimal import Decimal"] if "Decimal" in code else []
        imports += [f"from typing import {', '.join(typing)}"] if typing else []
        imports += ["", "import msgspec"] if "msgspec." in code else []
        sixfold_names = [
            "Context",
            *["Event"] * (not self._options.is_plain),
            *["Field"] * ("Field(" in code),
            *["Tombstone"] * self._options.rows,
            "function",
        ]
        lines = [*imports, *([""] if imports else []), f"from sixfold import {', '.join(sixfold_names)}"]
        if self._is_recursive:
            lines.insert(0, "from __future__ import annotations\n")
        return "\n".join(lines) + "\n\n" + code

    def _record(self, schema: Mapping[str, Any], *, outermost: bool = False) -> str:
        record_name = _to_class_name(schema["name"])
        name = self._choose_class_name(record_name)
        self._named_types[schema["name"]] = name
        fields = schema["fields"]
        self._open_classes.append(name)
        hints = {field["name"]: self._format_hint(field["type"]) for field in fields}
        self._open_classes.pop()
        python = _choose_field_names(hints)
        rename = "camel" if all(_to_camel_case(python[avro_name]) == avro_name for avro_name in python) else ""
        rename = "" if all(python[avro_name] == avro_name for avro_name in python) else rename
        lines = []
        for field in fields:
            changed = python[field["name"]] != field["name"] and not rename
            renamed = f"name={_quote(field['name'])}" if changed else ""
            lines.append(self._format_field(field, python[field["name"]], hints[field["name"]], renamed))
        options = [f'rename="{rename}"'] if rename else []
        if outermost and not self._options.is_plain:
            base = "Event"
            options = self._format_options(name, record_name, python) + options
        else:
            base = "msgspec.Struct"
            options.append("kw_only=True")
        head = ", ".join([base, *options])
        body = "\n".join(f"    {line}" for line in lines) or "    pass"
        self._classes[name] = f"\nclass {name}({head}):\n{body}\n"
        return name

    def _enum(self, schema: Mapping[str, Any]) -> str:
        """Defines a class for an Avro enum with a default, which a `Literal` cannot have."""
        name = self._choose_class_name(_to_class_name(schema["name"]))
        members = _choose_field_names(dict.fromkeys(schema["symbols"], ""))
        body = "".join(f"    {member.upper()} = {_quote(symbol)}\n" for symbol, member in members.items())
        self._classes[name] = _ENUM.format(name=name, members=body, default=members[schema["default"]].upper())
        return name

    def _format_options(self, name: str, record_name: str, field_names: Mapping[str, str]) -> list[str]:
        """Returns the options of the event class `name` that differ from their defaults."""
        options = self._options
        default_type = options.topic if options.rows else derive_type_name(name)
        event_type = options.type or (options.topic if options.rows else derive_type_name(record_name))
        key = ", ".join(_quote(field_names[field]) for field in options.key)
        is_needed = {
            f"format={_quote(options.format)}": options.format != "avro",
            f"topic={_quote(options.topic)}": options.rows or event_type != options.topic,
            f"type={_quote(event_type)}": event_type != default_type,
            f"key={key}": len(options.key) == 1,
            f"key=({key})": len(options.key) > 1,
            "rows=True": options.rows,
        }
        return [option for option in is_needed if is_needed[option]]

    def _choose_class_name(self, record_name: str) -> str:
        """Returns a name that no import, field or other class has."""
        name = record_name
        if name in self._used_names or name.startswith("__"):  # within a class, Python changes a name like __x
            name = _to_class_name(to_pascal_case(name))
        while name in self._used_names:
            name += "_"  # a union finds the class of a record by its letters
        self._used_names.add(name)
        return name

    def _format_field(self, field: Mapping[str, Any], name: str, hint: str, renamed: str) -> str:
        default = "None" if hint == "Any" or hint.rpartition(" ")[2] == "None" else None
        value_hint = hint.removesuffix(" | None") if self._options.rows else hint
        if isinstance(field.get("default"), str | int | float) and value_hint in ("str", "int", "float", "bool"):
            default = _quote(field["default"]) if value_hint == "str" else repr(field["default"])
        if renamed:
            value = f" = msgspec.field({', '.join(filter(None, (f'default={default}' if default else '', renamed)))})"
        else:
            value = f" = {default}" if default else ""
        unconverted = self._find_unconverted_name(field["type"])
        comment = f"  # in the encoding of {unconverted!a}" if unconverted else ""
        return f"{name}: {hint}{value}{comment}"

    def _format_hint(self, schema: Any) -> str:
        """Returns the Python type annotation for the Avro type `schema`, as source text."""
        if isinstance(schema, list):
            others = list(dict.fromkeys(self._format_hint(branch) for branch in schema if branch != "null"))
            return " | ".join([*others, "None"] if "null" in schema and others != ["Any"] else others) or "None"
        if isinstance(schema, str):
            hint = _PRIMITIVES.get(schema) or self._named_types.get(schema, "Any")
            self._is_recursive |= hint in self._open_classes
            return hint
        python_type = self._find_python_type(schema)
        if python_type is None or schema["type"] == "fixed" or schema.get("logicalType") == "decimal":
            return self._format_avro_hint(schema)
        hint = _LOGICAL_HINTS.get(python_type.__name__, "Any")
        if "name" in schema:
            self._named_types[schema["name"]] = hint
        return hint

    def _format_avro_hint(self, schema: Mapping[str, Any]) -> str:
        kind = schema["type"]
        logical = schema.get("logicalType")
        if kind in ("record", "error"):
            definition = json.dumps(schema)
            if definition not in self._defined_records:
                self._defined_records[definition] = self._record(schema)
            return self._defined_records[definition]
        if kind == "array":
            return f"list[{self._format_hint(schema['items'])}]"
        if kind == "map":
            return f"dict[str, {self._format_hint(schema['values'])}]"
        if logical == "decimal" and kind == "bytes":
            precision = int(schema["precision"])
            scale = int(schema.get("scale", 0))
            return f"Annotated[Decimal, Field(precision={precision}, scale={scale})]"
        if kind in ("enum", "fixed"):
            symbols = ", ".join(map(json.dumps, schema.get("symbols", ())))
            options = f"name={_quote(_strip_namespace(schema['name']))}" + (
                f", size={int(schema['size'])}" if kind == "fixed" else ""
            )
            base_type = "bytes" if kind == "fixed" else f"Literal[{symbols}]"
            if schema.get("default") in schema.get("symbols", ()):
                base_type = self._enum(schema)
            self._named_types[schema["name"]] = hint = f"Annotated[{base_type}, Field({options})]"
            return hint
        return self._format_hint(kind)

    def _find_python_type(self, schema: Mapping[str, Any]) -> type | None:
        """Returns the class for a logical type, if the generated class can have a field of it."""
        has_only_avro_types = self._options.format == "avro" and not self._options.rows
        if has_only_avro_types and schema.get(connect.NAME) in (connect.VARIABLE_DECIMAL, connect.JSON):
            return None
        return connect.get_python_type(schema)

    def _find_unconverted_name(self, schema: Any) -> str:
        """Returns Connect's name for a type that arrives as a plain number, text or bytes; else an empty string."""
        if isinstance(schema, list):
            return "".join(map(self._find_unconverted_name, schema))
        if isinstance(schema, str) or "fields" in schema or self._find_python_type(schema):
            return ""
        return str(schema.get(connect.NAME, "")) or self._find_unconverted_name(schema.get("items", ""))


def _iter_field_names(schema: Any) -> Iterator[str]:
    """Yields the Python names of the fields at any depth."""
    if isinstance(schema, list):
        for branch in schema:
            yield from _iter_field_names(branch)
    elif isinstance(schema, Mapping):
        for field in schema.get("fields", ()):
            yield _to_field_name(field["name"])
            yield from _iter_field_names(field["type"])
        yield from _iter_field_names([schema.get(part) for part in ("type", "items", "values")])


def _choose_field_names(hints: Mapping[str, str]) -> dict[str, str]:
    """Returns a Python name for each field in `hints`. None of them hides a name that the body of the class uses."""
    used_names = {"msgspec", *_NAME_IN_HINT.findall(" ".join(hints.values()))}
    names: dict[str, str] = {}
    for record_name in hints:
        name = _to_field_name(record_name)
        while name in used_names or name in names.values():
            name += "_" if name in used_names else f"_{len(names)}"
        names[record_name] = name
    return names


def _quote(text: str) -> str:
    """Returns `text` as a string literal. Names come from records and schemas that are untrusted."""
    return json.dumps(text, ensure_ascii=False)


def _strip_namespace(name: str) -> str:
    return name.rpartition(".")[2]


def _to_class_name(name: str) -> str:
    class_name = _NO_NAME.sub("", _strip_namespace(name))
    return class_name if class_name.isidentifier() else f"Record{class_name}"


def _to_field_name(name: str) -> str:
    """The Python name of a field: `orderId` becomes `order_id`."""
    field_name = "_".join(word.lower() for word in _WORD_PATTERN.findall(name)) or "field"
    if keyword.iskeyword(field_name):
        return f"{field_name}_"
    return f"n{field_name}" if field_name[0].isdigit() else field_name


def _to_camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(word.title() for word in others)
