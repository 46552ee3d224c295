"""Registers the schemas that `sixfold schemas freeze` saved: first makes a plan, then executes it.

The plan contains all versions of each subject. So it shows in advance what the registry would reject, even for a
version that depends on versions that are not registered yet.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import msgspec

from sixfold import errors
from sixfold.schema_registry import NotRegisteredError
from sixfold.schema_registry.settings import SubjectStrategy, format_subject_name
from sixfold_events import Event
from sixfold_events.formats import canonical, compatibility

if TYPE_CHECKING:
    from sixfold.schema_registry.client import (  # it imports httpx, which few commands need
        RegistryClient,
        SubjectVersion,
    )

Action = Literal["register", "known", "incompatible"]


class FrozenSchema(NamedTuple):
    """One version of an event type's Avro schema, as `sixfold schemas freeze` saved it in a file."""

    event_type: str
    version: int
    topic: str
    schema: Any


class RemoteSubject(NamedTuple):
    """What the schema registry has for one subject: its compatibility level and its versions."""

    level: str
    versions: Sequence[SubjectVersion]


class RegistrationStep(msgspec.Struct, frozen=True, kw_only=True):
    """One step of `sixfold schemas register`: whether a schema is new, already registered, or incompatible."""

    type: str
    version: int
    """Version of the event type."""
    subject: str
    action: Action
    id: int | None = None
    """Id in the registry, once it is registered."""
    reasons: list[str] = []
    """Why the schema is incompatible."""


def read_frozen(directory: Path, classes: Iterable[type[Event]]) -> list[FrozenSchema]:
    """Reads all schema versions of `classes` that `sixfold schemas freeze` saved in `directory`, oldest first.

    Raises UsageError for an unreadable file.
    """
    schemas = []
    for cls in sorted(classes, key=lambda event_class: event_class.__event__.type):
        declared = cls.__event__
        paths = {int(path.stem[1:]): path for path in (directory / declared.type).glob("v*.avsc")}
        for version in sorted(paths):
            try:
                schema = json.loads(paths[version].read_text())
            except (OSError, ValueError) as error:
                raise errors.UsageError(f"cannot read {paths[version]}: {error}") from error
            schemas.append(FrozenSchema(declared.type, version, declared.topic, schema))
    return schemas


async def fetch_subjects(client: RegistryClient, subjects: Iterable[str]) -> dict[str, RemoteSubject]:
    """Fetches the compatibility level and all versions of each of `subjects` from the schema registry."""
    remote_subjects = {}
    for subject in dict.fromkeys(subjects):
        try:
            numbers = await client.versions(subject)
        except NotRegisteredError:
            numbers = []
        versions = [await client.version(subject, number) for number in numbers]
        remote_subjects[subject] = RemoteSubject(await client.get_compatibility(subject), versions)
    return remote_subjects


def plan(
    schemas: Iterable[FrozenSchema], strategy: SubjectStrategy, remote_subjects: Mapping[str, RemoteSubject]
) -> list[RegistrationStep]:
    """Decides for each schema whether it must be registered, is already registered, or is incompatible.

    The argument `remote_subjects` maps each subject to its current versions in the registry. Does no I/O.
    """
    histories: dict[str, list[tuple[int, Any]]] = {
        subject: [(version.version, version.schema) for version in remote_subject.versions]
        for subject, remote_subject in remote_subjects.items()
    }
    steps = []
    for frozen in schemas:
        subject = format_subject_name(strategy, frozen.topic, frozen.schema)
        remote_subject = remote_subjects[subject]
        text = canonical.to_text(frozen.schema)
        existing = next(
            (version for version in remote_subject.versions if canonical.to_text(version.schema) == text), None
        )
        action: Action = "known"
        reasons: list[str] = []
        if existing is None:
            older = histories[subject]
            level = compatibility.Level(remote_subject.level)
            reasons = [
                str(violation)
                for violation in compatibility.find_violations(level, frozen.schema, older, logical=False)
            ]
            action = "incompatible" if reasons else "register"
            if not reasons:
                older.append((max((number for number, _ in older), default=0) + 1, frozen.schema))
        steps.append(
            RegistrationStep(
                type=frozen.event_type,
                version=frozen.version,
                subject=subject,
                action=action,
                id=existing.id if existing else None,
                reasons=reasons,
            )
        )
    return steps


async def apply(
    client: RegistryClient, steps: Sequence[RegistrationStep], schemas: Sequence[FrozenSchema]
) -> list[RegistrationStep]:
    """Registers the new schemas in order. Returns `steps` with the ids that the registry assigned.

    `steps` has one entry for each of `schemas`, which says whether that schema must be registered.
    """
    applied_steps = []
    for step, frozen in zip(steps, schemas, strict=True):
        if step.action == "register":
            registered = await client.register(step.subject, frozen.schema)
            applied_steps.append(msgspec.structs.replace(step, id=registered.id))
        else:
            applied_steps.append(step)
    return applied_steps
