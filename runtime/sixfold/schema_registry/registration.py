"""Registers the schemas that `sixfold schema freeze` saved: first makes a plan, then executes it.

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
from sixfold.schema_registry.settings import Strategy, subject_of
from sixfold_events import Event, canonical, compatibility

if TYPE_CHECKING:
    from sixfold.schema_registry.client import RegistryClient, Version  # it imports httpx, which few commands need

Action = Literal["register", "known", "incompatible"]


class Frozen(NamedTuple):
    """One version of an event type's Avro schema, as `sixfold schema freeze` saved it in a file."""

    event_type: str
    version: int
    topic: str
    schema: Any


class Remote(NamedTuple):
    """What the schema registry has for one subject: its compatibility level and its versions."""

    level: str
    versions: Sequence[Version]


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """One step of `sixfold schema register`: whether a schema is new, already registered, or incompatible."""

    type: str
    version: int
    """Version of the event type."""
    subject: str
    action: Action
    id: int | None = None
    """Id in the registry, once it is registered."""
    reasons: list[str] = []
    """Why the schema is incompatible."""


def frozen(folder: Path, classes: Iterable[type[Event]]) -> list[Frozen]:
    """Reads all schema versions of `classes` that `sixfold schema freeze` saved in `folder`, oldest first.

    Raises UsageError for an unreadable file.
    """
    found = []
    for cls in sorted(classes, key=lambda each: each.__event__.type):
        declared = cls.__event__
        paths = {int(path.stem[1:]): path for path in (folder / declared.type).glob("v*.avsc")}
        for version in sorted(paths):
            try:
                schema = json.loads(paths[version].read_text())
            except (OSError, ValueError) as error:
                raise errors.UsageError(f"cannot read {paths[version]}: {error}") from error
            found.append(Frozen(declared.type, version, declared.topic, schema))
    return found


async def remote(client: RegistryClient, subjects: Iterable[str]) -> dict[str, Remote]:
    """Fetches the compatibility level and all versions of each of `subjects` from the schema registry."""
    found = {}
    for subject in dict.fromkeys(subjects):
        try:
            numbers = await client.versions(subject)
        except NotRegisteredError:
            numbers = []
        versions = [await client.version(subject, number) for number in numbers]
        found[subject] = Remote(await client.compatibility(subject), versions)
    return found


def plan(schemas: Iterable[Frozen], strategy: Strategy, there: Mapping[str, Remote]) -> list[Step]:
    """Decides for each schema whether it must be registered, is already registered, or is incompatible.

    The argument `there` maps each subject to its current versions in the registry. Does no I/O.
    """
    lines: dict[str, list[tuple[int, Any]]] = {
        subject: [(each.version, each.schema) for each in found.versions] for subject, found in there.items()
    }
    steps = []
    for each in schemas:
        subject = subject_of(strategy, each.topic, each.schema)
        found = there[subject]
        text = canonical.text(each.schema)
        same = next((one for one in found.versions if canonical.text(one.schema) == text), None)
        action: Action = "known"
        reasons: list[str] = []
        if same is None:
            older = lines[subject]
            level = compatibility.Level(found.level)
            reasons = [str(one) for one in compatibility.violations(level, each.schema, older, logical=False)]
            action = "incompatible" if reasons else "register"
            if not reasons:
                older.append((max((number for number, _ in older), default=0) + 1, each.schema))
        steps.append(
            Step(
                type=each.event_type,
                version=each.version,
                subject=subject,
                action=action,
                id=same.id if same else None,
                reasons=reasons,
            )
        )
    return steps


async def apply(client: RegistryClient, steps: Sequence[Step], schemas: Sequence[Frozen]) -> list[Step]:
    """Registers the new schemas in order. Returns `steps` with the ids that the registry assigned.

    `steps` has one entry for each of `schemas`, which says whether that schema must be registered.
    """
    done = []
    for step, each in zip(steps, schemas, strict=True):
        if step.action == "register":
            registered = await client.register(step.subject, each.schema)
            done.append(msgspec.structs.replace(step, id=registered.id))
        else:
            done.append(step)
    return done
