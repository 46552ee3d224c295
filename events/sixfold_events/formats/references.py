"""Makes an Avro schema complete whose named types are defined in other schemas of a registry.

Source: Confluent Schema Registry, Schema references. The functions raise InvalidSchemaError.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from sixfold_events.formats import avro, canonical

COUNT_MAX = 1_000
"""Maximum number of schemas to which one refers, directly or through others."""
CHARS_MAX = 10_000_000
"""Maximum length of their texts together."""


def check_limits(texts: Collection[str]) -> None:
    """Rejects too many or too large referenced schemas."""
    if len(texts) > COUNT_MAX or sum(map(len, texts)) > CHARS_MAX:
        raise canonical.InvalidSchemaError(
            f"expected at most {COUNT_MAX:,} referenced schemas with {CHARS_MAX:,} characters together, found more"
        )


def inline(text: str, referenced_texts: Collection[str]) -> Any:
    """Parses a schema, and puts the definition of each referenced type in place of the first use of its name."""
    schema = canonical.load(text)
    if not referenced_texts:
        return schema
    definitions: dict[str, Any] = {}
    for referenced in referenced_texts:
        _extract_definitions(canonical.expand_names(canonical.load(referenced)), definitions)
    outline = _extract_definitions(canonical.expand_names(schema), definitions)
    return _insert_definitions(outline, definitions, set(), 0)


def _extract_definitions(schema: Any, definitions: dict[str, Any]) -> Any:
    """Moves the named types of `schema` to `definitions`, and returns it with only their names."""
    outline = _map_parts(schema, lambda part: _extract_definitions(part, definitions))
    if not isinstance(outline, dict) or outline["type"] not in canonical.NAMED_TYPES:
        return outline
    name = outline["name"]
    if avro.to_declared_form(definitions.setdefault(name, outline)) != avro.to_declared_form(outline):
        raise canonical.InvalidSchemaError(f"{name} has two different definitions; refer to one version of it")
    return name


def _insert_definitions(schema: Any, definitions: dict[str, Any], inserted: set[str], depth: int) -> Any:
    if depth > canonical.DEPTH_MAX:
        raise canonical.InvalidSchemaError(f"referenced types are nested deeper than {canonical.DEPTH_MAX} levels")
    if isinstance(schema, str) and schema not in inserted:
        inserted.add(schema)
        namespace, _, name = schema.rpartition(".")
        if schema in definitions:
            schema = definitions[schema]
        elif name in definitions:  # Avro's Java library also looks among the types without a namespace
            schema = canonical.expand_names(definitions[name], namespace)
    return _map_parts(schema, lambda part: _insert_definitions(part, definitions, inserted, depth + 1))


def _map_parts(schema: Any, convert: Callable[[Any], Any]) -> Any:
    """Applies `convert` to the types directly within `schema`, in their order."""
    if isinstance(schema, list):
        return [convert(branch) for branch in schema]
    if isinstance(schema, str):
        return schema
    if "fields" in schema:
        return schema | {"fields": [field | {"type": convert(field["type"])} for field in schema["fields"]]}
    return schema | {part: convert(schema[part]) for part in ("items", "values") if part in schema}
