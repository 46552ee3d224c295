"""Keeps a restore from bringing back access that was withdrawn after its time.

Any change can withdraw access: a deletion, but also an added policy that denies. So each identity and credential of the
restored time gets the newest state that the backup has. Those that were created later are left out.
"""

from __future__ import annotations

import asyncio
import os
import re
import uuid
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from sixfold import publisher
from sixfold.bus import Record, TopicSpec, export_batches, own_events, reader
from sixfold.files import private_files
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types import iam
from sixfold_events.types.mysql import DatabaseAccountsSaved, DatabaseDefined
from sixfold_events.types.pipeline import PipelineCatalogChanged
from sixfold_functions.backup.archive import BusPage, Change, Chunk, Removal
from sixfold_functions.shared import secret_changes

_KEYS = {
    iam.UserChanged.__event__.topic: re.compile(rb"(?![a-z-]+-used/).*"),
    iam.TokenUsed.__event__.topic: re.compile(rb".*"),
    PipelineCatalogChanged.__event__.topic: re.compile(rb"webhook/.*"),
    DatabaseDefined.__event__.topic: re.compile(rb".*"),
    DatabaseAccountsSaved.__event__.topic: re.compile(rb".*"),
}
"""The topics that decide about access, with the keys that do."""
_SECRET_PATH = re.compile(rb"(credentials|identity|deploy/github-tokens|git/\.ssh)/.*|deploy/signing\.(key|pub)")
_PIPELINE_SECRETS = re.compile(rb"credentials/pipelines/[0-9a-f]+")
"""A newer secret may be meant for another server than the one that the restored pipeline names."""

Entry = tuple[str, bytes]
"""A topic and a record key."""


class Withdrawal(msgspec.Struct, frozen=True, order=True):
    """An identity, credential or secret that does not come back as it was at the restored time."""

    name: str
    state: str
    """`deleted`, `inactive`, or `newest` if it has its newest content."""


class AccessState:
    """The records and files that decide about access, at the end of one generation of a backup."""

    def __init__(self) -> None:
        self.records: dict[Entry, Record] = {}
        self.files: dict[bytes, bytes] = {}
        self.topics: dict[str, TopicSpec] = {}
        """By id."""

    def add(self, change: Change) -> None:
        """Applies the generation's next change."""
        if isinstance(change, Chunk) and _SECRET_PATH.fullmatch(change.path):
            self.files[change.path] = self.files.get(change.path, b"")[: change.offset] + change.data
        elif isinstance(change, Removal):
            for path in [path for path in self.files if (path + b"/").startswith(change.path + b"/")]:
                del self.files[path]
        elif isinstance(change, BusPage):
            self.topics.update({topic.id: topic.spec for topic in change.page.topics if topic.spec.name in _KEYS})
            for batch in change.page.batches:
                if batch.topic_id in self.topics:
                    self.records.update(_select(export_batches.decode_records(batch, self.topics[batch.topic_id].name)))


def _select(records: Iterable[Record]) -> dict[Entry, Record]:
    return {
        (record.topic, record.key): record
        for record in records
        if record.key and _KEYS[record.topic].fullmatch(record.key)
    }


async def withdraw(process: Process, states: Iterator[AccessState], cut_ms: int) -> list[Withdrawal]:
    """Applies the later changes of access to the system that was restored to `cut_ms`. Raises SixfoldError and OSError.

    `states` has the later generations, the newest first. It may block.
    """
    newest = await asyncio.to_thread(next, states, None)
    if newest is None:
        return []
    bus = process.require_bus()
    topics = {spec.name: spec for spec in newest.topics.values()}
    if later_topics := topics.keys() - (await bus.topics()).keys():
        await bus.create_topics([topics[name] for name in later_topics])
    records: dict[Entry, Record] = {}
    for topic in topics:
        async for page in reader.read_topic(bus, topic):
            records.update(_select(page))
    restored = {entry: event for entry, event in _decode(process, records).items() if _exists(event)}

    # After an earlier restore, the newest generation lacks what that restore has left out.
    later_records = newest.records
    while restored.keys() - later_records.keys() and (older := await asyncio.to_thread(next, states, None)):
        later_records = older.records | later_records
    later = {entry: event for entry, event in _decode(process, later_records).items() if entry[0] in topics}

    events = _plan(restored, later, cut_ms)
    if events:
        await bus.publish([publisher.create_record(event, source="/backup", clock=process.clock) for event in events])
    withdrawals = await asyncio.to_thread(_update_files, process.data_dir, newest.files)
    return sorted([*withdrawals, *filter(None, map(_describe, events))])


def _decode(process: Process, records: Mapping[Entry, Record]) -> dict[Entry, Event]:
    events = {
        entry: own_events.try_decode(process.registry, record) for entry, record in records.items() if record.value
    }
    return {entry: event for entry, event in events.items() if event is not None}


def _exists(event: Event) -> bool:
    if isinstance(event, PipelineCatalogChanged):
        return bool(event.document)
    if isinstance(event, iam.AgentCredentialChanged):
        return bool(event.encrypted_secret)
    return not getattr(event, "deleted", False)


def _plan(restored: Mapping[Entry, Event], later: Mapping[Entry, Event], cut_ms: int) -> list[Event]:
    """Returns the events that bring the `restored` entries up to date."""
    events = {entry: _update(event, later.get(entry)) for entry, event in restored.items()}
    created = {entry: event for entry, event in later.items() if entry not in restored and _exists(event)}
    user_ids = {event.user_id for event in restored.values() if isinstance(event, iam.UserChanged)}
    volumes = {
        event.secrets_volume or event.volume for event in restored.values() if isinstance(event, DatabaseDefined)
    }
    for entry, event in created.items():
        if isinstance(event, DatabaseAccountsSaved) and event.volume in volumes:
            events[entry] = replace(event, restore_id=uuid.uuid4().hex)
        elif isinstance(event, iam.TokenUsed) or (isinstance(event, iam.UserChanged) and event.user_id in user_ids):
            events[entry] = event  # a used single-use token, or a renamed user

    # Later groups and policies are needed if they apply to a restored identity.
    users = {event.name for event in events.values() if isinstance(event, iam.UserChanged) and _exists(event)}
    roles = {event.name for event in events.values() if isinstance(event, iam.RoleDefined) and _exists(event)}
    for entry, event in created.items():
        if isinstance(event, iam.GroupChanged) and users.intersection(event.members):
            events[entry] = event
    policies = {name for event in events.values() for name in _list_policy_names(event)}
    for entry, event in created.items():
        if isinstance(event, iam.PolicyChanged) and event.name in policies:
            events[entry] = event

    changed = {entry: event for entry, event in events.items() if event != restored.get(entry)}
    trimmed = {entry: _drop_later_references(event, users, roles, cut_ms) for entry, event in changed.items()}
    return [event for entry, event in trimmed.items() if event != restored.get(entry)]


def _update(event: Event, newest: Event | None) -> Event:
    if isinstance(event, DatabaseDefined):
        is_same = isinstance(newest, DatabaseDefined) and newest.data_key == event.data_key
        return replace(event, secret_versions=getattr(newest if is_same else event, "secret_versions", {}))
    if isinstance(newest, DatabaseAccountsSaved) and newest != event:
        return replace(newest, restore_id=uuid.uuid4().hex)  # so that the database's next primary applies them
    if newest is not None:
        return newest
    if isinstance(event, PipelineCatalogChanged):
        return replace(event, document="", previous=event.document)
    return replace(event, deleted=True) if hasattr(event, "deleted") else event


def _list_policy_names(event: Event) -> list[str]:
    arns = [*getattr(event, "attached", ()), getattr(event, "boundary", "")]
    return [arn.rpartition("/")[2] for arn in arns]


def _drop_later_references(event: Event, users: set[str], roles: set[str], cut_ms: int) -> Event:
    if isinstance(event, iam.UserChanged):
        return replace(event, ssh_keys=[key for key in event.ssh_keys if key.created_at_ms <= cut_ms])
    if isinstance(event, iam.GroupChanged):
        return replace(event, members=[name for name in event.members if name in users])
    if isinstance(event, iam.InstanceProfileChanged) and event.role not in roles:
        return replace(event, role="")
    return event


def _describe(event: Event) -> Withdrawal | None:
    if isinstance(event, DatabaseDefined):
        return Withdrawal(f"secrets of database {event.name}", "newest")
    if isinstance(event, DatabaseAccountsSaved):
        return Withdrawal(f"users of database {event.volume.partition('-')[2]}", "newest")
    if not (name := getattr(event, "entry", "")):
        return None
    if not _exists(event):
        return Withdrawal(name, "deleted")
    return Withdrawal(name, "newest" if getattr(event, "active", True) else "inactive")


def _list_secrets(data_dir: Path) -> dict[bytes, Path]:
    paths = (
        path for name in ("credentials", "identity", "deploy", "git/.ssh") for path in (data_dir / name).rglob("*")
    )
    names = {bytes(path.relative_to(data_dir)): path for path in paths if path.is_file()}
    return {name: path for name, path in names.items() if _SECRET_PATH.fullmatch(name)}


def _update_files(data_dir: Path, newest: Mapping[bytes, bytes]) -> list[Withdrawal]:
    withdrawals = []
    for name, path in _list_secrets(data_dir).items():
        if newest.get(name) == path.read_bytes():
            continue
        if name in newest and not _PIPELINE_SECRETS.fullmatch(name):
            private_files.replace(path, newest[name])
            withdrawals.append(Withdrawal(os.fsdecode(name), "newest"))
        else:
            withdrawals.append(_delete(name, path))
    return withdrawals


def _delete(name: bytes, path: Path) -> Withdrawal:
    path.unlink()
    platform.sync_path(path.parent)
    return Withdrawal(os.fsdecode(name), "deleted")


async def delete_outdated_secrets(process: Process, cut_ms: int) -> list[Withdrawal]:
    """Deletes the restored secrets of which the surviving topics know a change after `cut_ms`. Raises BusError."""
    changed = await secret_changes.list_changed(process.require_bus(), cut_ms)
    return [_delete(name, path) for name, path in sorted(_list_secrets(process.data_dir).items()) if name in changed]
