"""Writes the Python source of an event class for an existing topic, from its Avro schema or from samples of its JSON."""

from __future__ import annotations

import datetime
import json
import keyword
import re
import sys
import types
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from sixfold.bus import Record
from sixfold_events.event import derive_type_name, is_event_class
from sixfold_events.type_registry import TypeRegistry

_NO_NAME = re.compile(r"\W+")
_NO_KEY = re.compile(r'["\\\x00-\x1f]')
"""msgspec rejects a field whose name has one of these characters. The class omits such a key."""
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
_LOGICAL = {
    "date": "datetime.date",
    "time-millis": "datetime.time",
    "time-micros": "datetime.time",
    "timestamp-millis": "datetime.datetime",
    "timestamp-micros": "datetime.datetime",
    "timestamp-nanos": "datetime.datetime",
    "uuid": "uuid.UUID",
}
_USED_NAMES = frozenset(
    {
        *("Annotated", "Any", "Context", "Decimal", "Event", "Field", "Literal"),
        *("annotations", "datetime", "dict", "function", "list", "msgspec", "uuid"),
        *_PRIMITIVES.values(),
        *keyword.kwlist,
    }
)
"""Names that a class of the module must not hide."""
_NAME_IN_HINT = re.compile(r'(?<![."])\b\w+\b(?![="])')
_TRIAL_MODULE = "sixfold_generated"
_FUNCTION = """

@function(on={name})
async def {function}(event: {name}, ctx: Context) -> None:
    ctx.log.info("received", data=event)
"""


def from_avro(schema: Mapping[str, Any], topic: str, key: str = "") -> str:
    """Generates a Python module with an event class for the Avro `schema`, and a handler for these events on `topic`.

    Returns the source code. `key` is the name of the field with the record's key, if there is one.
    """
    return _ModuleGenerator(topic, "avro", key).generate(schema)


def find_key_field(samples: Sequence[tuple[bytes | None, Mapping[str, Any]]]) -> str:
    """Returns the name of the field that equals the record's key in all samples, or an empty string."""
    candidates = [{name for name, value in data.items() if str(value).encode() == key} for key, data in samples if key]
    common = set.intersection(*candidates) if candidates else set()
    return next((name for name in samples[0][1] if name in common), "") if common else ""


def from_json(samples: Sequence[Mapping[str, Any]], topic: str, key: str = "") -> str:
    """Returns the source of a module with an event class for the JSON `samples`, and a function that reads `topic`.

    `key` names the field with the record's key, if there is one. A field that is missing in a sample gets the default
    None. Raises ValueError if there are no samples.
    """
    if not samples:
        raise ValueError("expected at least one sample")
    name = "".join(word.capitalize() for word in _WORD_PATTERN.findall(topic)) or "Record"
    return _ModuleGenerator(topic, "json", key).generate(_infer_record(samples, name))


def find_problem(source: str, records: Sequence[Record], registry: TypeRegistry) -> str:
    """Runs a generated module, and decodes `records` with its class. Returns why that fails; empty if it works.

    `registry` must have the schemas of the records.
    """
    module = sys.modules[_TRIAL_MODULE] = types.ModuleType(_TRIAL_MODULE)
    try:
        code = compile(source, _TRIAL_MODULE, "exec", dont_inherit=True)
        exec(code, vars(module))  # noqa: S102 (untrusted text is in it only as names and literals)
        (cls,) = filter(is_event_class, vars(module).values())
        TypeRegistry([cls])
        for record in records:
            registry.decode_as(cls, record.value, record.headers)
    except Exception as error:
        return str(error) or type(error).__name__
    finally:
        del sys.modules[_TRIAL_MODULE]
    return ""


# JSON samples are described by an Avro schema, so that one part writes the source of both.


def _infer_record(samples: Sequence[Mapping[str, Any]], name: str) -> dict[str, Any]:
    fields = []
    for field in dict.fromkeys(key for sample in samples for key in sample if not _NO_KEY.search(key)):
        values = [sample.get(field) for sample in samples]
        inner = "".join(word.capitalize() for word in _WORD_PATTERN.findall(field)) or "Item"
        field_type = _infer_type([value for value in values if value is not None], f"{name}{inner}")
        fields.append({"name": field, "type": ["null", field_type] if None in values else field_type})
    return {"type": "record", "name": name, "fields": fields}


def _infer_type(values: Sequence[Any], name: str) -> Any:
    """Infers an Avro type that can hold all JSON `values`. A record type gets `name`."""
    kinds = {type(value) for value in values}
    if kinds == {dict}:
        return _infer_record(values, name)
    if kinds == {list}:
        return {"type": "array", "items": _infer_type([element for value in values for element in value], name)}
    if kinds == {str}:
        return {"type": "long", "logicalType": "timestamp-micros"} if all(map(_is_time, values)) else "string"
    if kinds and kinds <= {int, float}:
        return "double" if float in kinds else "long"
    return "boolean" if kinds == {bool} else {"type": "any"}


def _is_time(text: str) -> bool:
    try:
        return "T" in text and datetime.datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False


class _ModuleGenerator:
    """Generates a Python module from an Avro schema: the event class, its nested classes, and a sample function."""

    def __init__(self, topic: str, event_format: str, key: str) -> None:
        self._topic = topic
        self._key = key
        self._format = event_format
        self._classes: dict[str, str] = {}
        """Source by class name, inner classes first."""
        self._named_types: dict[str, str] = {}
        """Annotations of named Avro types, which a schema defines once and then refers to."""
        self._function = f"handle_{_to_field_name(topic)}"
        self._used_names = {*_USED_NAMES, self._function}
        self._open_classes: list[str] = []
        self._is_recursive = False

    def generate(self, schema: Mapping[str, Any]) -> str:
        self._used_names.update(_iter_field_names(schema))
        name = self._record(schema, outermost=True)
        code = "\n".join(self._classes.values()) + _FUNCTION.format(name=name, function=self._function)
        typing = [symbol for symbol in ("Annotated", "Any", "Literal") if re.search(rf"\b{symbol}\b", code)]
        modules = [module for module in ("datetime", "uuid") if f"{module}." in code]
        imports = [f"import {module}" for module in modules]
        imports += ["from decimal import Decimal"] if "Decimal" in code else []
        imports += [f"from typing import {', '.join(typing)}"] if typing else []
        imports += ["", "import msgspec"] if "msgspec." in code else []
        sixfold_names = ["Context", "Event", *(["Field"] if "Field(" in code else []), "function"]
        lines = [*imports, *([""] if imports else []), f"from sixfold import {', '.join(sixfold_names)}"]
        if self._is_recursive:
            lines.insert(0, "from __future__ import annotations\n")
        return "\n".join(lines) + "\n\n" + code

    def _record(self, schema: Mapping[str, Any], *, outermost: bool = False) -> str:
        record_name = _to_class_name(schema["name"])
        name = self._choose_class_name(record_name)
        self._named_types[_strip_namespace(schema["name"])] = name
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
        if outermost:
            base = "Event"
            event_type = derive_type_name(record_name)
            options = [f"type={_quote(event_type)}"] * (event_type != derive_type_name(name)) + options
            options = [f"topic={json.dumps(self._topic)}"] * (event_type != self._topic) + options
            options = [f'format="{self._format}"'] * (self._format != "avro") + options
            options += [f'key="{python[self._key]}"'] if self._key in python else []
        else:
            base = "msgspec.Struct"
            options.append("kw_only=True")
        head = ", ".join([base, *options])
        body = "\n".join(f"    {line}" for line in lines) or "    pass"
        self._classes[name] = f"\nclass {name}({head}):\n{body}\n"
        if name != record_name and self._format == "avro":
            self._classes[name] += f"\n\n{name}.__name__ = {_quote(record_name)}  # the name of its Avro record\n"
        return name

    def _choose_class_name(self, record_name: str) -> str:
        """Returns a name that no import, field or other class has."""
        name = record_name
        if name in self._used_names or name.startswith("__"):  # within a class, Python changes a name like __x
            name = _to_class_name("".join(word.capitalize() for word in _WORD_PATTERN.findall(name)))
        while name in self._used_names:
            name += "Record"
        self._used_names.add(name)
        return name

    def _format_field(self, field: Mapping[str, Any], name: str, hint: str, renamed: str) -> str:
        default = "None" if hint == "Any" or hint.rpartition(" ")[2] == "None" else None
        if (
            "default" in field
            and isinstance(field["default"], (str, int, float, bool))
            and hint in _PRIMITIVES.values()
        ):
            default = json.dumps(field["default"]) if hint == "str" else repr(field["default"])
            default = None if hint == "bytes" else default
        if renamed:
            value = f" = msgspec.field({', '.join(filter(None, (f'default={default}' if default else '', renamed)))})"
        else:
            value = f" = {default}" if default else ""
        return f"{name}: {hint}{value}"

    def _format_hint(self, schema: Any) -> str:
        """Returns the Python type annotation for the Avro type `schema`, as source text."""
        if isinstance(schema, list):
            others = [self._format_hint(branch) for branch in schema if branch != "null"]
            return " | ".join([*others, "None"] if "null" in schema and others != ["Any"] else others) or "None"
        if isinstance(schema, str):
            hint = _PRIMITIVES.get(schema) or self._named_types.get(_strip_namespace(schema), "Any")
            self._is_recursive |= hint in self._open_classes
            return hint
        kind = schema["type"]
        logical = schema.get("logicalType")
        if kind in ("record", "error"):
            return self._record(schema)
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
            self._named_types[_strip_namespace(schema["name"])] = hint = f"Annotated[{base_type}, Field({options})]"
            return hint
        return _LOGICAL.get(logical or "") or self._format_hint(kind)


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
