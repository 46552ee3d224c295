"""The schemas that another program has registered for a topic, as `TOPIC-value` and `TOPIC-key`.

Its consumers read with them, so Sixfold writes with them too, or refuses. All functions raise RegistryError.
"""

from __future__ import annotations

import http
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import structlog

from sixfold.schema_registry import IncompatibleError, NotRegisteredError, RegistryError, RegistryUnavailableError
from sixfold_events import Event
from sixfold_events.classes.event import get_encrypted_fields
from sixfold_events.formats import avro, canonical, conversion
from sixfold_events.records import keys

if TYPE_CHECKING:
    from sixfold.schema_registry.client import RegistryClient, SubjectVersion


async def _fetch_latest(client: RegistryClient, subject: str) -> SubjectVersion | None:
    try:
        latest = await client.version(subject)
    except NotRegisteredError:
        return None
    except RegistryError as error:
        if error.status != http.HTTPStatus.FORBIDDEN:  # a registry says that of a missing subject too
            raise
        _warn_unchecked(subject, error)
        return None
    await client.check_writable(latest.id, subject)
    return latest


def _warn_unchecked(subject: str, error: Exception) -> None:
    structlog.get_logger().warning(
        "cannot see whether the topic has another program's schema; writing in the format of the class",
        action="registry.unchecked",
        subject=subject,
        reason=str(error),
    )


async def fetch_value_schema(
    client: RegistryClient, cls: type[Event], topic_classes: Iterable[type[Event]]
) -> SubjectVersion | None:
    """Returns the schema with which `cls` must be written; None if the topic has none, or that of one of its classes."""
    latest = await _fetch_latest(client, f"{cls.__event__.topic}-value")
    if latest is None or any(_is_version_of(latest.schema, other) for other in (cls, *topic_classes)):
        return None
    problem = "it has no encrypted fields" if get_encrypted_fields(cls) else _find_problem(cls, latest.schema)
    if problem:
        raise _mismatch_error(cls, latest, problem)
    return latest


async def fetch_key_schema(client: RegistryClient, cls: type[Event]) -> SubjectVersion | None:
    """Returns the schema with which the keys of `cls` must be written. With another one, they would be other keys."""
    latest = await _fetch_latest(client, f"{cls.__event__.topic}-key")
    if latest is None:
        return None
    problem = _find_problem(keys.codec(cls).struct, latest.schema) if cls.__event__.key else "the class has no key="
    if problem:
        raise _mismatch_error(cls, latest, problem)
    return latest


async def check_has_none(client: RegistryClient, cls: type[Event]) -> None:
    """Refuses a class that writes JSON without a schema id to a topic whose consumers expect another program's schema."""
    subject = f"{cls.__event__.topic}-value"
    try:
        latest = await _fetch_latest(client, subject)
    except RegistryUnavailableError as error:  # JSON does not depend on a registry
        _warn_unchecked(subject, error)
        return
    if latest is not None and not _is_version_of(latest.schema, cls):
        raise _mismatch_error(
            cls, latest, f'it is Avro, but the class has format="{cls.__event__.format}"; remove that'
        )


def build_prefix(identifier: int, schema: Any) -> avro.SchemaIdPrefix:
    """Returns what an encoder needs to write with `schema`."""
    return avro.build_id_prefix(identifier)._replace(converter=conversion.Converter(schema))


def _is_version_of(schema: Any, cls: type[Event]) -> bool:
    """Whether Sixfold can have derived `schema` from `cls`: it has its full name, and no field of 32 bits."""
    if not isinstance(schema, dict) or "fields" not in schema:
        return False
    name = canonical.qualify(schema["name"], schema.get("namespace"), "")
    field_types = [field["type"] for field in schema["fields"]]
    branches = [branch for types in field_types for branch in (types if isinstance(types, list) else [types])]
    return name == f"{avro.get_namespace(cls)}.{cls.__name__}" and "int" not in branches and "float" not in branches


def _find_problem(cls: type, schema: Any) -> str:
    return conversion.find_missing_fields(cls, schema) if isinstance(schema, dict) and "fields" in schema else ""


def _mismatch_error(cls: type[Event], latest: SubjectVersion, problem: str) -> IncompatibleError:
    return IncompatibleError(
        f"cannot write {cls.__name__} with the topic's schema, version {latest.version} of {latest.subject}: {problem}"
    )
