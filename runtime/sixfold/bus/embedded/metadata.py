"""Metadata in the embedded log: topics, shutdown markers, committed offsets and state of groups."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterable, Sequence

import apsw
import msgspec

from sixfold.bus import validation
from sixfold.bus.base import TopicConflictError, TopicSpec
from sixfold.bus.embedded import protocol
from sixfold.bus.embedded.storage import PartitionLog, Store
from sixfold.machine import platform

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(TopicSpec)


class TopicCatalog:
    """Creates, changes and deletes the topics of the embedded log, and keeps them in memory.

    Only the broker thread uses it.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.topics: dict[str, protocol.Topic] = {}
        for topic_id, blob in store.execute("SELECT id, spec FROM topics").fetchall():
            assert isinstance(blob, bytes)
            spec = _decoder.decode(blob)
            rows = store.execute("SELECT id FROM partitions WHERE topic = ? ORDER BY number", (topic_id,))
            partitions = tuple(row[0] for row in rows)
            if not partitions:  # both are stored in one transaction, so the disk must have lost data
                raise apsw.CorruptError(f"topic {spec.name!r} has lost its partitions")
            self.topics[spec.name] = protocol.Topic(spec, partitions)

    def get_spec(self, partition: int) -> TopicSpec | None:
        """Returns the settings of the topic of the partition with this id; None if the topic was deleted."""
        log = self._store.logs.get(partition)
        return None if log is None else self.topics[log.topic].spec

    def create(self, specs: Sequence[TopicSpec]) -> bool:
        """Creates missing topics. Returns whether any was created.

        Raises TopicConflictError if a topic exists with a different number of partitions; then none is created.
        """
        new_specs: dict[str, TopicSpec] = {}
        for spec in specs:
            validation.check_topic(spec)
            existing = self.topics[spec.name].spec if spec.name in self.topics else new_specs.get(spec.name)
            if existing is None:
                new_specs[spec.name] = spec
            elif not validation.is_partition_count_valid(spec, existing.partitions):
                raise TopicConflictError(
                    f"topic {spec.name!r} exists with {existing.partitions} partitions, but {spec.partitions} "
                    "were declared; declare the existing number, or delete the topic first"
                )
        if not new_specs:
            return False
        logs = {}
        with self._store.transaction():
            for spec in new_specs.values():
                self._store.execute("INSERT INTO topics(name, spec) VALUES(?,?)", (spec.name, _encoder.encode(spec)))
                logs[spec.name] = self._insert_partitions(spec, 0)
        for name, new_logs in logs.items():
            self.topics[name] = protocol.Topic(new_specs[name], tuple(log.id for log in new_logs))
            self._store.logs.update((log.id, log) for log in new_logs)
        return True

    def alter(self, spec: TopicSpec) -> bool:
        """Changes a topic's settings.

        Returns whether partitions were added. Raises the errors of `Bus.alter_topic`.
        """
        validation.check_topic(spec)
        topic = self.topics.get(spec.name)
        if topic is None:
            raise validation.unknown_topic_error(spec.name)
        count = len(topic.partitions)
        validation.check_keeps_partitions(spec, count)
        replica_settings = {"replication": topic.spec.replication, "replica_zones": topic.spec.replica_zones}
        spec = msgspec.structs.replace(spec, **replica_settings)
        with self._store.transaction():
            self._store.execute("UPDATE topics SET spec = ? WHERE name = ?", (_encoder.encode(spec), spec.name))
            logs = self._insert_partitions(spec, count)
        self.topics[spec.name] = protocol.Topic(spec, (*topic.partitions, *(log.id for log in logs)))
        self._store.logs.update((log.id, log) for log in logs)
        return bool(logs)

    def _insert_partitions(self, spec: TopicSpec, first: int) -> list[PartitionLog]:
        logs = []
        for index in range(first, spec.partitions):
            self._store.execute(
                "INSERT INTO partitions(topic, number) SELECT id, ? FROM topics WHERE name = ?", (index, spec.name)
            )
            logs.append(PartitionLog(self._store.connection.last_insert_rowid(), spec.name, index, 0, 0, 0, 0, 0))
        return logs

    def delete(self, name: str) -> tuple[int, ...]:
        """Deletes a topic and returns its partition ids. Its records are deleted later. Raises UnknownTopicError."""
        topic = self.topics.get(name)
        if topic is None:
            raise validation.unknown_topic_error(name)
        with self._store.transaction():
            for partition in topic.partitions:
                self._store.execute("DELETE FROM offsets WHERE partition = ?", (partition,))
                self._store.execute("DELETE FROM partitions WHERE id = ?", (partition,))
                self._store.execute("INSERT INTO trash VALUES(?)", (partition,))
            self._store.execute("DELETE FROM topics WHERE name = ?", (name,))
        del self.topics[name]
        for partition in topic.partitions:
            del self._store.logs[partition]
        return topic.partitions


def ensure_log_id(store: Store) -> str:
    """Returns a hash of the log's path and of a random number, so that a copy has another id.

    The first call stores the number. The result is empty if the disk is too full for that.
    """
    query = "SELECT value FROM marks WHERE name = 'id'"
    if not store.execute(query).fetchall():
        with contextlib.suppress(apsw.FullError), store.transaction():
            store.execute("INSERT INTO marks VALUES('id', random())")
    rows = store.execute(query).fetchall()
    if not rows:
        return ""
    return hashlib.blake2b(os.fsencode(f"{rows[0][0]} {store.path.resolve()}"), digest_size=8).hexdigest()


# Shutdown markers: tell the next owner whether the last one crashed, and whether clients will reconnect.

_OWNER = "owner"
_MEMBER = "member:"
"""Prefix of a marker with the number of a process that has group members."""


class ShutdownMarkers:
    """Markers in the embedded log that tell its next owner (a process) whether clients will reconnect.

    The current owner stores the markers, and removes them when it stops cleanly and no client remains.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        markers = {str(name) for (name,) in store.execute("SELECT name FROM marks")}
        self.owner_left = _OWNER in markers
        """Whether the last owner was killed or left other clients. Retried writes may arrive then."""
        members = {name for name in markers if name.startswith(_MEMBER)}
        # If an id was reused, a consumer group only waits a little longer for its members.
        stale_markers = {name for name in members if not platform.is_process_running(int(name.removeprefix(_MEMBER)))}
        self._members = members - stale_markers
        self.members_left = bool(self._members)
        """Whether a process with group members still runs. They will reconnect."""
        self._change(add=[_OWNER], remove=stale_markers)

    def mark_member_joined(self, process: int) -> None:
        """Stores a marker that `process` has joined a consumer group.

        After a restart of the broker, the marker makes the new broker wait for that process to reconnect.
        """
        name = f"{_MEMBER}{process}"
        if name not in self._members and self._change(add=[name]):
            self._members.add(name)

    def leave(self, *, has_members: bool, has_clients: bool) -> None:
        """Removes the stored markers that announce reconnecting clients, unless such clients remain.

        Called when the process that owns the log stops. `has_members` is True if members of consumer groups remain.
        `has_clients` is True if other processes are still connected.
        """
        self._change(remove=[*([] if has_members else self._members), *([] if has_clients else [_OWNER])])

    def _change(self, *, add: Iterable[str] = (), remove: Iterable[str] = ()) -> bool:
        """Adds and removes shutdown markers. Returns False if the disk is full.

        A full disk raises no error: markers only help the next broker process, and must not make reads fail.
        """
        with contextlib.suppress(apsw.FullError), self._store.transaction():
            for name in add:
                self._store.execute("INSERT OR REPLACE INTO marks VALUES(?, 1)", (name,))
            for name in remove:
                self._store.execute("DELETE FROM marks WHERE name = ?", (name,))
            return True
        return False


class GroupOffsets:
    """Committed offsets and state tables of all groups. Only the broker thread uses it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._execute = store.execute
        self._groups: dict[str, int] = {
            name: group_id for group_id, name in store.execute("SELECT id, name FROM groups")
        }
        self.on_rows: Callable[[int, Sequence[protocol.StateRow]], None] | None = None
        """Called with a group and the rows that it is about to change. Set while the log is exported."""

    def group_id(self, name: str) -> int:
        """Returns the numeric id of a consumer group. Stores the group first if it is new."""
        group_id = self._groups.get(name)
        if group_id is None:
            with self._store.transaction():
                self._execute("INSERT INTO groups(name) VALUES(?)", (name,))
            group_id = self._groups[name] = self._store.connection.last_insert_rowid()
        return group_id

    def list_names(self) -> list[str]:
        """Returns the sorted names of all consumer groups."""
        return sorted(self._groups)

    def commit_offset(self, group: int, partition: int, offset: int, producer: int, sequence: int) -> None:
        """Stores a group's committed offset of a partition. `producer` and `sequence` identify the write request."""
        self._execute(
            "INSERT OR REPLACE INTO offsets VALUES(?,?,?,?,?)", (group, partition, offset, producer, sequence)
        )

    def get_last_commit(self, group: str, partition: int) -> tuple[int, int, int] | None:
        """Returns a group's committed offset of a partition as (offset, producer, sequence); None if there is none.

        `producer` and `sequence` identify the write request that committed it.
        """
        group_id = self._groups.get(group)
        return self._execute(
            "SELECT offset, producer, sequence FROM offsets WHERE grp = ? AND partition = ?", (group_id, partition)
        ).fetchone()

    def committed(self, group: str) -> list[tuple[int, int]]:
        """All committed offsets of a group as (partition, offset)."""
        rows = self._execute("SELECT partition, offset FROM offsets WHERE grp = ?", (self._groups.get(group),))
        return [(partition, offset) for partition, offset in rows]

    def put_state(self, group: int, rows: Sequence[protocol.StateRow]) -> None:
        """Stores or deletes rows of a group's tables."""
        if self.on_rows is not None and rows:
            self.on_rows(group, rows)
        for row in rows:
            if row.value is None:
                self._execute(
                    "DELETE FROM state WHERE grp = ? AND name = ? AND partition = ? AND key = ?",
                    (group, row.table, row.partition, row.key),
                )
            else:
                self._execute(
                    "INSERT OR REPLACE INTO state(grp, name, partition, key, value) VALUES(?,?,?,?,?)",
                    (group, row.table, row.partition, row.key, row.value),
                )

    def get_state(self, group: str, table: str, partition: int, key: bytes) -> bytes | None:
        """Returns the value of `key` in a group's state table; None if the key does not exist."""
        row = self._execute(
            "SELECT value FROM state_rows WHERE grp = ? AND name = ? AND partition = ? AND key = ?",
            (self._groups.get(group), table, partition, key),
        ).fetchone()
        return None if row is None else row[0]

    def scan_state(
        self, group: str, table: str, partition: int, start: bytes, end: bytes | None, limit: int | None, bytes_max: int
    ) -> tuple[list[tuple[bytes, bytes]], bool]:
        """Returns the rows of a state table with keys from `start` to before `end`, sorted by key.

        Stops after `limit` rows or about `bytes_max`. Also returns whether more rows may follow.
        """
        rows: list[tuple[bytes, bytes]] = []
        for key, value in self._execute(
            "SELECT key, value FROM state_rows WHERE grp = ? AND name = ? AND partition = ? AND key >= ? ORDER BY key",
            (self._groups.get(group), table, partition, start),
        ):
            if len(rows) == limit or (end is not None and key >= end):
                break
            rows.append((key, value))
            bytes_max -= len(key) + len(value)
            if bytes_max <= 0:
                return rows, True
        return rows, False
