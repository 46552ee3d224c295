"""Decides about registry requests: registration, deletion, compatibility and modes of subjects.

Each function gets the state and a request. It returns the events to write and the response for the client.

The id of a schema is its fingerprint (`avro.fingerprint`). Writers without a registry already use this id in records,
so a registry that is enabled later can resolve existing records. Schemas that differ only in `doc` have the same
fingerprint; the second one gets the next free id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from sixfold_events import Event
from sixfold_events.formats import avro, canonical, compatibility, references
from sixfold_events.formats.compatibility import Level
from sixfold_events.types.schema_registry import SchemaReference, SchemaRegistered, SubjectChanged, SubjectVersion
from sixfold_functions.schema_registry import errors

# State of the registry, built from the events in `registry.state`.
# Two gateways can write at the same time. Each record of a subject has a revision number. The first record with a
# revision is valid; a later one with the same revision is *rejected*, and its writer notices that and decides again.
# The topic is compacted, so it keeps only the latest record of each key. If that is a rejected record, it *shadows* the
# valid one. Every gateway that detects this writes the valid record again, long before compaction can remove it.
# One gateway can purge a schema's text while another adds a version with this schema. If the version comes first, the
# purge is ignored, and shadows the text. If the purge comes first, the text returns: each new version writes it.

GLOBAL = ""
"""Name of the subject with the global settings."""
LEVEL_DEFAULT = Level.BACKWARD
"""Compatibility level if none is set, the same as in Confluent's registry."""
MODE_DEFAULT = "READWRITE"


class RegistryState:
    """Schemas and subjects of the registry, from the events that were read so far."""

    def __init__(self) -> None:
        self.schemas: dict[int, SchemaRegistered] = {}
        """Schemas by id. Deleted schemas remain, with an empty text."""
        self.subjects: dict[str, SubjectChanged] = {}
        """Subjects by name, including the global one. A subject without versions was deleted or only has settings."""
        self.shadowed: dict[str, Event] = {}
        """Valid records that must be written again, by record key. A later, rejected record has the same key, so
        compaction would remove them."""
        self.rejected: list[Event] = []
        """Rejected records since the list was last cleared."""
        self._ids: dict[str, int] = {}

    def apply(self, event: Event) -> None:
        """Updates the schema registry's state with an event from the registry's topic.

        A change of a subject that already has the same or a newer revision is not applied, but noted as rejected.
        A repetition of the subject's current event is not rejected.
        """
        if isinstance(event, SchemaRegistered):
            existing = self.schemas.get(event.schema_id)
            if existing is not None and existing.guid != event.guid:
                self._reject(event, existing, event.entry)
                return
            if (
                existing is not None
                and existing.schema
                and not event.schema
                and self.uses(event.schema_id, deleted=True)
            ):
                self.shadowed[event.entry] = existing  # not rejected: its writer has nothing to decide again
                return
            self.schemas[event.schema_id] = event
            self._ids[event.guid] = event.schema_id
            self.shadowed.pop(event.entry, None)
        elif isinstance(event, SubjectChanged):
            current = self.subjects.get(event.subject)
            if current is not None and event.revision <= current.revision and event != current:
                self._reject(event, current, event.entry)
                return
            self.subjects[event.subject] = event
            self.shadowed.pop(event.entry, None)

    def _reject(self, event: Event, valid_event: Event, entry: str) -> None:
        self.rejected.append(event)
        self.shadowed[entry] = valid_event

    def find_id(self, guid: str) -> int | None:
        """Returns the id of the schema with this GUID, also if it is deleted."""
        return self._ids.get(guid)

    def find_schema(self, schema_id: int) -> SchemaRegistered | None:
        """Returns the schema with this id, or None if it does not exist or was permanently deleted."""
        schema = self.schemas.get(schema_id)
        return schema if schema is not None and schema.schema else None

    def versions(self, subject: str, *, deleted: bool = False) -> list[SubjectVersion]:
        """Returns the versions of a subject, oldest first. With `deleted`, includes soft-deleted ones."""
        subject_state = self.subjects.get(subject)
        return (
            [subject_version for subject_version in subject_state.versions if deleted or not subject_version.deleted]
            if subject_state is not None
            else []
        )

    def names(self, *, deleted: bool = False) -> list[str]:
        """Returns the names of all subjects with versions. With `deleted`, includes soft-deleted ones."""
        return sorted(name for name in self.subjects if self.versions(name, deleted=deleted))

    def resolve_level(self, subject: str) -> Level:
        """Returns the compatibility level that applies to a subject: its own, or else the global one."""
        for name in (subject, GLOBAL):
            subject_state = self.subjects.get(name)
            if subject_state is not None and subject_state.compatibility:
                return Level(subject_state.compatibility)
        return LEVEL_DEFAULT

    def mode(self, subject: str) -> str:
        """Returns the mode that applies to a subject: its own, or else the global one.

        The global mode READONLY_OVERRIDE also applies to subjects with their own mode.
        """
        subject_setting, common = (
            subject_state.mode if (subject_state := self.subjects.get(name)) else "" for name in (subject, GLOBAL)
        )
        return common if common == "READONLY_OVERRIDE" else subject_setting or common or MODE_DEFAULT

    def uses(self, schema_id: int, *, deleted: bool = False) -> list[tuple[str, int]]:
        """Returns the (subject, version number) pairs that use the schema. `deleted` includes deleted versions."""
        return [
            (name, subject_version.version)
            for name in self.names(deleted=deleted)
            for subject_version in self.versions(name, deleted=deleted)
            if subject_version.schema_id == schema_id
        ]

    def list_referrers(self, subject: str, version: int, *, deleted: bool = False) -> list[int]:
        """Returns the ids of the schemas that refer to a version. `deleted` includes those of deleted versions."""
        return [
            schema.schema_id
            for schema in self.schemas.values()
            if any((reference.subject, reference.version) == (subject, version) for reference in schema.references)
            and self.uses(schema.schema_id, deleted=deleted)
        ]


SCHEMA_TYPES = ("AVRO", "JSON", "PROTOBUF")
MODES = ("READWRITE", "READONLY", "READONLY_OVERRIDE", "IMPORT")
LATEST = ("latest", "-1")
VERSION_MAX = 2**31 - 1
SUBJECT_CHARS_MAX = 1_000
"""Enough for a topic name (at most 249 characters in Kafka) and the full name of a record."""
_UNSUPPORTED = {
    "metadata": "metadata is not supported",
    "ruleSet": "rule sets are not supported",
}


class RegisterRequest(NamedTuple):
    """A schema that a client has sent, to register it or to compare it."""

    schema: Any
    """An Avro schema with its references inlined; the text of another one."""
    text: str
    """The schema in canonical form."""
    schema_type: str
    references: list[SchemaReference]
    guid: str
    wire_id: int
    """The id that publishers write into records if there is no registry."""
    schema_id: int | None = None
    """The id that the client requests; only allowed in IMPORT mode."""
    version: int | None = None


class Decision(NamedTuple):
    """The outcome of a request to the registry: the events to store, and the response to send afterwards."""

    events: tuple[Event, ...]
    response: Any


def parse_schema(state: RegistryState, body: Mapping[str, Any]) -> RegisterRequest:
    """Parses the schema in a request body. Raises RejectedError if it is invalid or not supported."""
    kind = body.get("schemaType") or "AVRO"
    if kind not in SCHEMA_TYPES:
        raise errors.invalid_schema_error(f"schema type {kind} is not supported; expected {', '.join(SCHEMA_TYPES)}")
    for name, reason in _UNSUPPORTED.items():
        if body.get(name):
            raise errors.invalid_schema_error(reason)
    text = body.get("schema")
    if not isinstance(text, str) or not text:
        raise errors.invalid_schema_error("expected `schema` with a schema as a string")
    schema: Any = text
    try:
        listed = msgspec.convert(body.get("references") or [], list[SchemaReference])
        pinned = [_pin_reference(state, reference) for reference in listed]
        referenced = _collect_referenced(state, pinned)
        if kind == "AVRO":
            schema = references.inline(text, [other.schema for other in referenced])
            canonical.check(schema)
            text = canonical.to_text(canonical.load(text))
        elif kind == "JSON":
            text = msgspec.json.encode(msgspec.json.decode(text, type=dict | bool)).decode()
    except (canonical.InvalidSchemaError, errors.RejectedError, msgspec.DecodeError, RecursionError) as error:
        raise errors.invalid_schema_error(str(error)) from error
    identity = text
    if pinned or kind != "AVRO":  # with the GUIDs, because a subject that was deleted permanently reuses its numbers
        identity = msgspec.json.encode([kind, text, pinned, [other.guid for other in referenced]]).decode()
    requested = [body.get(name) for name in ("id", "version")]
    for number in requested:
        if number is not None and (not isinstance(number, int) or isinstance(number, bool) or number > VERSION_MAX):
            raise errors.invalid_schema_error(
                f"expected numbers up to {VERSION_MAX} as id and version, found {number!r}"
            )
    # Confluent's clients send -1 and 0 for "none".
    schema_id, version = (number if number is not None and number > 0 else None for number in requested)
    guid = str(canonical.compute_guid(identity))
    return RegisterRequest(schema, text, kind, pinned, guid, avro.fingerprint(schema), schema_id, version)


def _pin_reference(state: RegistryState, reference: SchemaReference) -> SchemaReference:
    """Checks a new reference, and replaces the version -1 with the number of the latest one."""
    target = get_version(state, reference.subject, str(reference.version))
    return msgspec.structs.replace(reference, version=target.version)


def _collect_referenced(state: RegistryState, direct: Sequence[SchemaReference]) -> list[SchemaRegistered]:
    """Returns the schemas of these references, and those to which they refer."""
    schemas: dict[tuple[str, int], SchemaRegistered] = {}
    pending = list(direct)
    while pending:
        reference = pending.pop()
        if (reference.subject, reference.version) not in schemas:
            target = get_version(state, reference.subject, str(reference.version), deleted=True)
            schemas[reference.subject, reference.version] = state.schemas[target.schema_id]
            pending += state.schemas[target.schema_id].references
    references.check_limits([schema.schema for schema in schemas.values()])
    return list(schemas.values())


def register(state: RegistryState, subject: str, candidate: RegisterRequest, now_ms: int) -> Decision:
    """Registers a schema as the next version of a subject, unless a version already has this schema."""
    _check_name(subject)
    mode = state.mode(subject)
    if mode == "IMPORT":
        return _import(state, subject, candidate, now_ms)
    existing = find(state, subject, candidate)
    if existing is not None and candidate.schema_id in (None, existing.schema_id):
        return Decision((), format_existing_response(state, existing))
    if candidate.schema_id is not None or candidate.version not in (None, _compute_next_version(state, subject)):
        raise errors.not_permitted_error(
            f"Subject {subject} is not in import mode: the registry chooses ids and versions"
        )
    if mode != "READWRITE":
        raise errors.not_permitted_error(f"Subject {subject} is in read-only mode")
    reasons = find_violations(state, subject, candidate)
    if reasons:
        raise errors.incompatible_error(subject, reasons)
    return _add(state, subject, candidate, _assign_id(state, candidate), _compute_next_version(state, subject), now_ms)


def _import(state: RegistryState, subject: str, candidate: RegisterRequest, now_ms: int) -> Decision:
    if candidate.schema_id is None:
        raise errors.not_permitted_error(f"Subject {subject} is in import mode, so the request needs the schema's id")
    holder = state.schemas.get(candidate.schema_id)
    if holder is not None and holder.guid != candidate.guid:
        raise errors.not_permitted_error(f"Overwrite new schema with id {candidate.schema_id} is not permitted.")
    version = candidate.version or _compute_next_version(state, subject)
    for subject_version in state.versions(subject, deleted=True):
        if subject_version.version == version:
            if subject_version.schema_id == candidate.schema_id:
                return Decision((), format_existing_response(state, subject_version))
            raise errors.not_permitted_error(f"Subject {subject} already has a version {version} with another schema")
    return _add(state, subject, candidate, candidate.schema_id, version, now_ms)


def _add(
    state: RegistryState, subject: str, candidate: RegisterRequest, schema_id: int, version: int, now_ms: int
) -> Decision:
    new_version = SubjectVersion(version=version, schema_id=schema_id)
    versions = sorted(
        [*state.versions(subject, deleted=True), new_version], key=lambda subject_version: subject_version.version
    )
    change = build_change(state, subject, now_ms, versions=versions)
    existing = state.find_schema(schema_id)
    text = existing or SchemaRegistered(
        entry=f"schema/{schema_id}",
        schema_id=schema_id,
        guid=candidate.guid,
        schema=candidate.text,
        stored_at_ms=now_ms,
        schema_type=candidate.schema_type,
        references=candidate.references,
    )
    events = (text, change) if existing is None else (change, text)
    return Decision(events, {"id": schema_id, "version": version, "guid": candidate.guid})


def _assign_id(state: RegistryState, candidate: RegisterRequest) -> int:
    existing_id = state.find_id(candidate.guid)
    if existing_id is not None:
        return existing_id
    schema_id = candidate.wire_id
    while schema_id in state.schemas:
        schema_id = schema_id + 1 if schema_id < VERSION_MAX else 1
    return schema_id


def _compute_next_version(state: RegistryState, subject: str) -> int:
    return max((subject_version.version for subject_version in state.versions(subject, deleted=True)), default=0) + 1


def find(
    state: RegistryState, subject: str, candidate: RegisterRequest, *, deleted: bool = False
) -> SubjectVersion | None:
    """Returns the latest version of a subject that has exactly this schema, or None."""
    schema_id = state.find_id(candidate.guid)
    matches = [
        subject_version
        for subject_version in state.versions(subject, deleted=deleted)
        if subject_version.schema_id == schema_id
    ]
    return matches[-1] if matches else None


def format_existing_response(state: RegistryState, version: SubjectVersion) -> dict[str, Any]:
    """Returns the API response for a request to register a schema that is already registered as `version`."""
    return {"id": version.schema_id, "version": version.version, "guid": state.schemas[version.schema_id].guid}


def find_violations(
    state: RegistryState, subject: str, candidate: RegisterRequest, against: Sequence[SubjectVersion] | None = None
) -> list[str]:
    """Returns why a schema is not compatible as the next version of a subject; empty if it is.

    `against` are the versions to compare with; by default, the compatibility level determines them.
    """
    level = state.resolve_level(subject)
    versions = state.versions(subject) if against is None else against
    older = []
    for subject_version in versions if level.transitive else versions[-1:]:
        stored = state.schemas[subject_version.schema_id]
        if stored.schema_type == candidate.schema_type == "AVRO":
            referenced = [other.schema for other in _collect_referenced(state, stored.references)]
            older.append((subject_version.version, references.inline(stored.schema, referenced)))
        elif level is not Level.NONE and stored.guid != candidate.guid:
            reason = (
                f"the level {level.value} cannot be checked against version {subject_version.version}, because this "
                "registry compares only Avro schemas. Check the change yourself, and set the subject's level to NONE"
            )
            return [reason]
    # Logical types are ignored, as in all registries with this API. `sixfold schemas check` is stricter.
    return list(map(str, compatibility.find_violations(level, candidate.schema, older, logical=False)))


def delete_subject(state: RegistryState, subject: str, now_ms: int, *, permanent: bool) -> Decision:
    """Soft-deletes all versions of a subject. With `permanent`, removes a subject that is already soft-deleted."""
    _check_writable(state, subject)
    all_versions = state.versions(subject, deleted=True)
    if not all_versions:
        raise errors.subject_not_found_error(subject)
    for subject_version in all_versions:
        _check_unreferenced(state, subject, subject_version.version, permanent=permanent)
    active = [subject_version for subject_version in all_versions if not subject_version.deleted]
    if permanent:
        if active:
            raise errors.subject_not_deleted_error(subject)
        change = build_change(state, subject, now_ms, versions=[], compatibility="", mode="")
        return Decision(
            (change, *_build_purge_events(state, change, all_versions, now_ms)),
            [subject_version.version for subject_version in all_versions],
        )
    if not active:
        raise errors.subject_deleted_error(subject)
    deleted = [msgspec.structs.replace(subject_version, deleted=True) for subject_version in all_versions]
    # The settings of the subject are deleted as well, as in Confluent's registry.
    return Decision(
        (build_change(state, subject, now_ms, versions=deleted, compatibility="", mode=""),),
        [subject_version.version for subject_version in active],
    )


def delete_version(state: RegistryState, subject: str, version: str, now_ms: int, *, permanent: bool) -> Decision:
    """Soft-deletes a version of a subject. With `permanent`, removes a version that is already soft-deleted."""
    _check_writable(state, subject)
    target = get_version(state, subject, version, deleted=True)
    _check_unreferenced(state, subject, target.version, permanent=permanent)
    if permanent and not target.deleted:
        raise errors.version_not_deleted_error(subject, target.version)
    if not permanent and target.deleted:
        raise errors.version_deleted_error(subject, target.version)
    all_versions = state.versions(subject, deleted=True)
    if permanent:
        change = build_change(
            state,
            subject,
            now_ms,
            versions=[subject_version for subject_version in all_versions if subject_version != target],
        )
        return Decision((change, *_build_purge_events(state, change, [target], now_ms)), target.version)
    versions = [
        msgspec.structs.replace(subject_version, deleted=True) if subject_version == target else subject_version
        for subject_version in all_versions
    ]
    return Decision((build_change(state, subject, now_ms, versions=versions),), target.version)


def _build_purge_events(
    state: RegistryState, after: SubjectChanged, dropped: Sequence[SubjectVersion], now_ms: int
) -> list[SchemaRegistered]:
    """Returns the events that delete the texts of schemas that no version uses any more. Their ids are not reused."""
    retained_ids = {subject_version.schema_id for subject_version in after.versions}
    purged = []
    for schema_id in dict.fromkeys(subject_version.schema_id for subject_version in dropped):
        is_used_elsewhere = any(name != after.subject for name, _ in state.uses(schema_id, deleted=True))
        if schema_id not in retained_ids and not is_used_elsewhere:
            purged.append(msgspec.structs.replace(state.schemas[schema_id], schema="", stored_at_ms=now_ms))
    return purged


def get_version(state: RegistryState, subject: str, version: str, *, deleted: bool = False) -> SubjectVersion:
    """Returns one schema version of a subject. `version` is a version number, or "latest" or "-1" for the newest.

    Raises RejectedError if there is no such version.
    """
    versions = state.versions(subject, deleted=deleted)
    if version in LATEST:
        newest = state.versions(subject) or versions
        if not newest:
            raise errors.subject_not_found_error(subject)
        return newest[-1]
    if not version.isdecimal() or len(version) > 10 or not 1 <= int(version) <= VERSION_MAX:
        raise errors.invalid_version_error(version)
    if not versions:
        raise errors.subject_not_found_error(subject)
    target = next((subject_version for subject_version in versions if subject_version.version == int(version)), None)
    if target is None:
        raise errors.version_not_found_error(version)
    return target


def check_settings(body: Mapping[str, Any], unsupported: Sequence[str]) -> None:
    """Raises RejectedError if the request body has an unsupported setting. `unsupported` names these settings."""
    for name in unsupported:
        if body.get(name):
            raise errors.not_permitted_error(f"{name} is not supported")


def set_level(state: RegistryState, subject: str, level: object, now_ms: int) -> Decision:
    """Sets the compatibility level of a subject, or the global level."""
    valid_levels = [member.value for member in Level]
    if not isinstance(level, str) or level.upper() not in valid_levels:
        raise errors.invalid_level_error(level, valid_levels)
    if subject != GLOBAL:
        _check_name(subject)
    event = build_change(state, subject, now_ms, compatibility=level.upper())
    return Decision((event,), {"compatibility": level.upper()})


def unset_level(state: RegistryState, subject: str, now_ms: int) -> Decision:
    """Removes the compatibility level of a subject, or resets the global level. The API response has the old level."""
    subject_setting = get_own_setting(state, subject, "compatibility")
    if subject != GLOBAL and not subject_setting:
        raise errors.no_compatibility_error(subject)
    event = build_change(state, subject, now_ms, compatibility="")
    return Decision((event,), {"compatibility": subject_setting or LEVEL_DEFAULT.value})


def set_mode(state: RegistryState, subject: str, mode: object, now_ms: int, *, force: bool) -> Decision:
    """Sets the mode of a subject, or the global mode.

    IMPORT mode needs `force` if there already are versions.
    """
    if not isinstance(mode, str) or mode.upper() not in MODES:
        raise errors.invalid_mode_error(mode, MODES)
    if subject != GLOBAL:
        _check_name(subject)
    existing = state.names(deleted=True) if subject == GLOBAL else state.versions(subject, deleted=True)
    if mode.upper() == "IMPORT" and existing and not force and state.mode(subject) != "IMPORT":
        raise errors.not_permitted_error("Cannot import since found existing subjects; set force=true to import anyway")
    return Decision((build_change(state, subject, now_ms, mode=mode.upper()),), {"mode": mode.upper()})


def unset_mode(state: RegistryState, subject: str, now_ms: int) -> Decision:
    """Removes the mode of a subject, or resets the global mode. The response to the client contains the old mode."""
    subject_setting = get_own_setting(state, subject, "mode")
    if subject != GLOBAL and not subject_setting:
        raise errors.no_mode_error(subject)
    return Decision((build_change(state, subject, now_ms, mode=""),), {"mode": subject_setting or MODE_DEFAULT})


def get_own_setting(state: RegistryState, subject: str, name: str) -> str:
    """Returns the setting `name` of the subject itself; an empty string if it has none."""
    subject_state = state.subjects.get(subject)
    return str(getattr(subject_state, name)) if subject_state is not None else ""


def build_change(state: RegistryState, subject: str, now_ms: int, **changes: Any) -> SubjectChanged:
    """Returns the event that applies `changes` to a subject, with the next revision number."""
    current = state.subjects.get(subject)
    if current is None:
        return SubjectChanged(entry=f"subject/{subject}", subject=subject, revision=1, changed_at_ms=now_ms, **changes)
    return msgspec.structs.replace(current, revision=current.revision + 1, changed_at_ms=now_ms, **changes)


def _check_unreferenced(state: RegistryState, subject: str, version: int, *, permanent: bool) -> None:
    """A soft-deleted schema is still served by its id, so its references must not be deleted permanently."""
    if schema_ids := state.list_referrers(subject, version, deleted=permanent):
        raise errors.referenced_error(subject, version, schema_ids)


def _check_writable(state: RegistryState, subject: str) -> None:
    if state.mode(subject).startswith("READONLY"):
        raise errors.not_permitted_error(f"Subject {subject} is in read-only mode")


def _check_name(subject: str) -> None:
    if not subject or len(subject) > SUBJECT_CHARS_MAX or not subject.isprintable():
        raise errors.invalid_subject_error(subject)
