"""Events of the schema registry: schemas, and subjects, each of which has versions that refer to schemas."""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event


class SchemaReference(msgspec.Struct, frozen=True):
    """The version of a subject that defines a name which another schema uses."""

    name: str
    subject: str
    version: int


class SchemaRegistered(Event, topic="registry.state", key="entry"):
    """The current state of a schema. An id is never reused for another schema."""

    entry: str
    """`schema/<id>`, the key of the compacted topic."""
    schema_id: int
    guid: str
    """Digest of the schema's text, which is the same in every registry."""
    schema: str
    """The schema's text, for Avro as canonical JSON; empty after it was deleted permanently."""
    stored_at_ms: int
    schema_type: str = "AVRO"
    references: list[SchemaReference] = msgspec.field(default_factory=list)


class SubjectVersion(msgspec.Struct, frozen=True):
    """One version of a subject, which refers to a schema."""

    version: int
    schema_id: int
    deleted: bool = False
    """Soft deletion: the version is returned only on request, and not compared with new versions."""


class SubjectChanged(Event, topic="registry.state", key="entry"):
    """The current state of a subject: its versions and settings.

    The global settings are stored as a subject, too.
    """

    entry: str
    """`subject/<name>`; `subject/` for the global settings."""
    subject: str
    revision: int
    """Ascends by one. If two events have the same revision, the first one counts."""
    changed_at_ms: int
    versions: list[SubjectVersion] = msgspec.field(default_factory=list)
    compatibility: str = ""
    """For example `FULL_TRANSITIVE`; empty uses the global setting."""
    mode: str = ""
    """For example `READONLY`; empty uses the global setting."""
