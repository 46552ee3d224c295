"""The broker of the embedded bus: executes requests, commits writes in groups, answers fetches.

Every request gets a reply, even after an error. Otherwise the client would send it again to each next owner. If the log
is damaged, this process keeps the ownership and answers all requests with the error (`storage.py`), so that no other
process continues to write.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import NamedTuple

import apsw
import structlog

from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.acls import Resource
from sixfold.bus.base import BusError, DiskFullError, FencedError, UnknownTopicError
from sixfold.bus.embedded import Settings, export, group_coordinator, log_cleaner, metadata, protocol, storage
from sixfold.bus.embedded.authorizer import Authorizer
from sixfold.bus.embedded.metadata import GroupOffsets
from sixfold.bus.embedded.protocol import Session
from sixfold.bus.embedded.storage import PartitionLog, Store
from sixfold.machine import clock as clocks

# Group commit: writes that arrive during a commit are stored in the next one, with a single fsync.
# The broker thread reads all ready sockets, commits the writes, then sends the replies. The disk determines the pace,
# and no second thread is needed.


class _PendingWrite(NamedTuple):
    session: Session
    write: protocol.Write
    group: int


@dataclass(eq=False)
class Committer:
    """Collects the writes of all clients and stores them in one SQLite transaction (group commit).

    Only the broker thread uses it.
    """

    store: Store
    group_offsets: GroupOffsets
    loop: asyncio.AbstractEventLoop
    _: KW_ONLY
    on_commit: Callable[[Mapping[int, protocol.StoredBatch]], None]
    """Called after each commit, with the last new batch of each partition that got records."""
    on_disk_error: Callable[[Exception], None]
    """Called after a disk error, when no further commit is safe."""
    _pending_writes: list[_PendingWrite] = field(default_factory=list, init=False)

    def add(self, session: Session, write: protocol.Write) -> None:
        """Adds `write` to the writes that are committed next.

        The caller has checked it. Raises an error if its group is new and cannot be stored.
        """
        group = self.group_offsets.group_id(write.group) if write.group else 0
        if not self._pending_writes:
            self.loop.call_soon(self.flush)
        self._pending_writes.append(_PendingWrite(session, write, group))

    def flush(self) -> None:
        """Commits all waiting writes, sends the replies, and reports the partitions that got records."""
        if not self._pending_writes:
            return
        pending_writes, self._pending_writes = self._pending_writes, []
        last_batches: dict[int, protocol.StoredBatch] = {}
        if not self._try_commit(pending_writes, last_batches):
            # Retry each write alone, so that each fails by itself: a full disk may still have room for the small ones.
            for pending in pending_writes:
                self._try_commit([pending], last_batches, is_last_attempt=True)
        if last_batches:
            self.on_commit(last_batches)
        if self.store.is_checkpoint_due:
            self.loop.call_later(0.001, self._checkpoint)

    def _checkpoint(self) -> None:
        if self.store.is_checkpoint_due:
            try:
                self.store.checkpoint()
            except apsw.Error as error:
                self.on_disk_error(error)

    def _try_commit(
        self,
        pending_writes: list[_PendingWrite],
        last_batches: dict[int, protocol.StoredBatch],
        *,
        is_last_attempt: bool = False,
    ) -> bool:
        base_offsets: list[list[int]] = []
        try:
            with self.store.transaction(durable=any(pending.write.durable for pending in pending_writes)):
                for pending in pending_writes:
                    base_offsets.append(self._apply(pending))
        except Exception as error:  # any error must be reported to the waiting clients
            if storage.is_corruption(error) or (
                isinstance(error, apsw.IOError) and not _is_disk_full(self.store, error)
            ):
                # After a failed fsync, the kernel may have dropped the unwritten data (fsyncgate), so later writes
                # cannot be trusted. The owner steps down, and the next one starts from the readable data.
                bus_error = to_bus_error(self.store, error)
                for pending in pending_writes:
                    pending.session.fail(pending.write.id, bus_error)
                self.on_disk_error(error)
                return True
            if is_last_attempt or len(pending_writes) == 1:
                pending_writes[0].session.fail(pending_writes[0].write.id, to_bus_error(self.store, error))
                return True
            return False
        for pending, bases in zip(pending_writes, base_offsets, strict=True):
            for batch, base in zip(pending.write.batches, bases, strict=True):
                last_batches[batch.partition] = protocol.StoredBatch(
                    batch.partition, base, base + batch.count - 1, batch.payload
                )
            pending.session.push(protocol.Written(id=pending.write.id, bases=bases))
        return True

    def _apply(self, pending: _PendingWrite) -> list[int]:
        store = self.store
        write = pending.write
        bases = [store.append(batch, write.producer, write.sequence) for batch in write.batches]
        self.group_offsets.put_state(pending.group, write.state)
        for partition, offset in write.offsets:
            self.group_offsets.commit_offset(pending.group, partition, offset, write.producer, write.sequence)
        return bases


def _is_disk_full(store: Store, error: apsw.Error) -> bool:
    # With delayed allocation, a full disk may be reported only at fsync, as an error of the operating system.
    return isinstance(error, apsw.FullError) or store.connection.system_errno in (errno.ENOSPC, errno.EDQUOT)


def to_bus_error(store: Store, error: Exception) -> errors.SixfoldError:
    """Converts an error of the store to a bus error."""
    if isinstance(error, errors.SixfoldError):
        return error
    if storage.is_corruption(error):
        return storage.corruption_error(store.path, error)
    if isinstance(error, apsw.Error) and _is_disk_full(store, error):
        return DiskFullError(
            f"the disk of {store.path} is full; nothing of this call was stored; free space and try again"
        )
    if isinstance(error, apsw.IOError):
        return BusError(f"disk error at {store.path}: {error}")
    return BusError(f"error in the log {store.path}: {type(error).__name__}: {error}")


# Fetches that wait for records. They get a reply immediately if there are any, otherwise after the next commit.

_Key = tuple[int, int]


class PendingFetches:
    """Fetches that wait for records, at most one per consumer. Only the broker thread uses it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: dict[_Key, tuple[Session, protocol.Fetch]] = {}
        self._by_partition: dict[int, set[_Key]] = {}

    def add(self, session: Session, fetch: protocol.Fetch) -> None:
        """Answers a fetch request now, or later when records arrive. Replaces an earlier fetch of the same consumer."""
        key = (session.number, fetch.consumer)
        self._remove(key)
        deleted_partitions = [partition for partition, _ in fetch.positions if partition not in self._store.logs]
        if deleted_partitions:
            session.push(protocol.Lost(consumer=fetch.consumer, partitions=deleted_partitions))
            # A later topic could get such an id, and the client may not be authorized for it.
            fetch.positions = [position for position in fetch.positions if position[0] in self._store.logs]
        if batches := self._read(fetch):
            session.push(protocol.Fetched(consumer=fetch.consumer, token=fetch.token, batches=batches))
        else:
            self._waiting[key] = (session, fetch)
            for partition, _ in fetch.positions:
                self._by_partition.setdefault(partition, set()).add(key)

    def wake(self, last_batches: Mapping[int, protocol.StoredBatch]) -> None:
        """Answers the waiting fetch requests for partitions that have new records.

        `last_batches` has the newest batch of each such partition. Most fetches need only this batch, so they are
        answered without reading the file.
        """
        for partition, last_batch in last_batches.items():
            for key in sorted(self._by_partition.get(partition, ())):  # a fixed order, so that simulations repeat
                session, fetch = self._waiting[key]
                needs_only_last = fetch.positions == [(partition, last_batch.base_offset)]
                if batches := [last_batch] if needs_only_last else self._read(fetch):
                    session.push(protocol.Fetched(consumer=fetch.consumer, token=fetch.token, batches=batches))
                    self._remove(key)

    def fail_deleted(self, partitions: Iterable[int]) -> None:
        """Sends an error to the fetches that wait for partitions of a deleted topic."""
        deleted_by_fetch: dict[_Key, list[int]] = {}
        for partition in partitions:
            for key in self._by_partition.get(partition, ()):
                deleted_by_fetch.setdefault(key, []).append(partition)
        for key, deleted_partitions in deleted_by_fetch.items():
            session, fetch = self._waiting[key]
            session.push(protocol.Lost(consumer=fetch.consumer, partitions=deleted_partitions))

    def fail_all(self, error: errors.SixfoldError) -> None:
        """Sends an error to all waiting fetches."""
        for key, (session, fetch) in list(self._waiting.items()):
            self._remove(key)
            session.push(protocol.FetchFailed(consumer=fetch.consumer, kind=type(error).__name__, message=str(error)))

    def drop(self, session: Session, consumer: int | None = None) -> None:
        """Removes the waiting fetch of one consumer, or those of all consumers of a connection."""
        for key in [key for key in self._waiting if key[0] == session.number and consumer in (None, key[1])]:
            self._remove(key)

    def _remove(self, key: _Key) -> None:
        pending = self._waiting.pop(key, None)
        if pending is not None:
            for partition, _ in pending[1].positions:
                keys = self._by_partition[partition]
                keys.discard(key)
                if not keys:
                    del self._by_partition[partition]

    def _read(self, fetch: protocol.Fetch) -> list[protocol.StoredBatch]:
        budget = fetch.bytes_max
        batches: list[protocol.StoredBatch] = []
        for partition, offset in fetch.positions:
            log = self._store.logs.get(partition)
            if log is None or offset >= log.end:
                continue
            partition_batches = self._store.read(partition, max(offset, log.start), budget)
            if offset < log.start:  # retention deleted these offsets: the reader must learn it in order to continue
                partition_batches.insert(0, protocol.StoredBatch(partition, offset, log.start - 1, b""))
            budget -= sum(len(batch.payload) for batch in partition_batches)
            batches += partition_batches
            if budget <= 0:
                break
        return batches


_log = structlog.get_logger(__name__)
_ROWS_BYTES_MAX = 1024 * 1024


class Broker:
    """Executes the requests of all clients on the SQLite log, in one thread. Implements `protocol.Handler`."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        clock: clocks.Clock,
        *,
        loop: asyncio.AbstractEventLoop,
        stop: Callable[[], None],
    ) -> None:
        """The broker calls `stop` after a disk error, so that another process takes over the log in `store`."""
        self._store = store
        self._clock = clock
        self._stop = stop
        self._closed = False
        self._damage: BusError | None = None
        self.sessions: set[Session] = set()
        self._authorizers: dict[Session, Authorizer] = {}
        self._catalog = metadata.TopicCatalog(store)
        self._fetches = PendingFetches(store)
        self._group_offsets = metadata.GroupOffsets(store)
        self._exports = export.Exports(store, self._catalog, self._group_offsets)
        self._log_id = metadata.ensure_log_id(store)
        self._markers = metadata.ShutdownMarkers(store)
        self._committer = Committer(
            store, self._group_offsets, loop, on_commit=self._wake, on_disk_error=self._on_disk_error
        )
        self._coordinator = group_coordinator.Coordinator(
            store,
            self._group_offsets,
            self._catalog,
            loop,
            grace_s=settings.takeover_grace_s if self._markers.members_left else 0.0,
            flush_writes=self._committer.flush,
            on_disk_error=self._on_disk_error,
        )
        self._log_cleaner = log_cleaner.LogCleaner(
            store,
            self._catalog,
            settings,
            clock,
            loop,
            # Clients may resend writes that the last owner stored. They are found by their batch, which must not be
            # compacted before.
            initial_delay_s=settings.connect_timeout_s if self._markers.owner_left else settings.housekeeping_s,
            flush_writes=self._committer.flush,
            on_disk_error=self._on_disk_error,
        )

    def on_open(self, session: Session) -> None:
        if not self._closed:
            self.sessions.add(session)
        elif session.transport is not None:  # accepted just before the server stopped, which has closed the others
            session.transport.abort()

    def on_close(self, session: Session) -> None:
        self.sessions.discard(session)
        self._authorizers.pop(session, None)
        if self._closed or self._damage:
            return
        try:
            self._committer.flush()
            self._fetches.drop(session)
            self._exports.drop(session.number)
            self._coordinator.drop(session)
        except Exception as error:
            self._handle_error(error)

    def on_request(self, session: Session, request: protocol.Request) -> None:
        if self._closed:
            return  # the client sends it again to the next owner
        if self._damage:
            _reject(session, request, self._damage)
            return
        try:
            if session.requires_token:
                self._get_authorizer(session).check(request)
            self._dispatch(session, request)
        except Exception as error:
            _reject(session, request, self._handle_error(error))

    def _get_authorizer(self, session: Session) -> Authorizer:
        if session not in self._authorizers:
            self._authorizers[session] = Authorizer(self._store.path.parent, session.token, self._catalog, self._clock)
        return self._authorizers[session]

    def _dispatch(self, session: Session, request: protocol.Request) -> None:
        if not isinstance(request, protocol.Write | protocol.Fetch):
            self._committer.flush()  # the other requests must see all earlier writes
        match request:
            case protocol.Write():
                self._write(session, request)
            case protocol.Fetch():
                self._fetches.add(session, request)
            case protocol.Join():
                self._markers.mark_member_joined(session.process)
                self._coordinator.join(session, request)
            case protocol.Revoked():
                self._coordinator.on_revoked(session, request)
            case protocol.Leave():
                self._fetches.drop(session, request.consumer)
                self._coordinator.leave(session, request.consumer)
                session.push(protocol.Done(id=request.id))
            case protocol.CreateTopics() | protocol.AlterTopic() | protocol.DeleteTopic() | protocol.DeleteRecords():
                self._change_topics(request)
                session.push(protocol.Done(id=request.id))
            case _:
                session.push(self._answer_query(session, request))

    def _change_topics(self, request: protocol.Call) -> None:
        match request:
            case protocol.CreateTopics():
                if self._catalog.create(request.specs):
                    self._coordinator.rebalance()
            case protocol.AlterTopic():
                if self._catalog.alter(request.spec):
                    self._coordinator.rebalance()
            case protocol.DeleteTopic():
                partitions = self._catalog.delete(request.name)
                self._log_cleaner.on_topic_deleted()
                self._coordinator.rebalance()
                self._fetches.fail_deleted(partitions)
            case protocol.DeleteRecords():
                self._delete_records(request)

    def _answer_query(self, session: Session, request: protocol.Request) -> protocol.Reply:
        match request:
            case protocol.ListTopics():
                topics = [
                    topic for name, topic in self._catalog.topics.items() if self._is_visible(session, "topic", name)
                ]
                return protocol.Topics(id=request.id, topics=topics, log_id=self._log_id)
            case protocol.ListGroups():
                names = [name for name in self._group_offsets.list_names() if self._is_visible(session, "group", name)]
                return protocol.Groups(id=request.id, names=names)
            case protocol.ListMembers():
                return protocol.Members(id=request.id, members=self._coordinator.list_members(request.group))
            case protocol.GetOffsets():
                logs = [self._get_log(partition) for partition in request.partitions]
                return protocol.Ranges(id=request.id, ranges=[(log.start, log.end) for log in logs])
            case protocol.OffsetAt():
                log = self._get_log(request.partition)
                return protocol.OffsetReply(id=request.id, offset=self._store.offset_at(log.id, request.timestamp_ms))
            case protocol.GetCommitted():
                return protocol.Committed(id=request.id, offsets=self._group_offsets.committed(request.group))
            case protocol.GetState():
                value = self._group_offsets.get_state(request.group, request.table, request.partition, request.key)
                return protocol.Rows(
                    id=request.id, rows=[] if value is None else [(request.key, value)], has_more=False
                )
            case protocol.ScanState():
                return self._scan_state(request)
            case protocol.Export():
                return protocol.Exported(id=request.id, page=self._exports.build_page(session.number, request))
        raise AssertionError(f"expected a query, found {type(request).__name__}")

    def close(self) -> None:
        """Commits the waiting writes and stops serving requests.

        Notes in the log whether clients remain, so that the next owner of the log expects them to reconnect.
        """
        if self._closed or self._damage:
            self._closed = True
            return
        self._committer.flush()
        self._closed = True
        self._log_cleaner.close()
        has_other_clients = any(session.process != os.getpid() for session in self.sessions)
        try:
            self._markers.leave(has_members=self._coordinator.has_members, has_clients=has_other_clients)
        except apsw.Error as error:
            _log.warning(
                "the bus owner could not store its shutdown marker", action="bus.owner.unmarked", error=str(error)
            )

    def _handle_error(self, error: Exception) -> errors.SixfoldError:
        """Handles an error of a request, and returns the error to send to the client.

        After a disk error, or if the log is damaged, no further requests are served.
        """
        bus_error = to_bus_error(self._store, error)
        if isinstance(error, errors.SixfoldError) or isinstance(bus_error, DiskFullError):
            return bus_error
        if isinstance(error, apsw.Error) or storage.is_corruption(error):
            self._on_disk_error(error)
        else:
            _log.error("a request to the bus failed", action="bus.request.failed", exc_info=error)
        return bus_error

    def _on_disk_error(self, error: Exception) -> None:
        if self._closed or self._damage:
            return
        self._log_cleaner.close()
        if storage.is_corruption(error):
            self._damage = storage.corruption_error(self._store.path, error)
            _log.error("the log of the bus is damaged", action="bus.log.damaged", error=str(self._damage))
            for session in self.sessions:
                session.push(
                    protocol.FetchFailed(consumer=0, kind=type(self._damage).__name__, message=str(self._damage))
                )
            return
        _log.error("disk error; another process must take over the bus", action="bus.owner.failed", error=str(error))
        self._closed = True
        self._stop()

    def _wake(self, last_batches: Mapping[int, protocol.StoredBatch]) -> None:
        """Answers the fetch requests that wait for new records. `last_batches` has the last new batch of each partition."""
        try:
            self._fetches.wake(last_batches)
        except Exception as error:  # any error must be reported to the waiting clients
            self._fetches.fail_all(self._handle_error(error))

    def _write(self, session: Session, write: protocol.Write) -> None:
        if write.retry and (bases := self._find_stored_write(write)) is not None:
            session.push(protocol.Written(id=write.id, bases=bases))
            return
        for batch in write.batches:
            self._check_batch(batch.partition, batch)
        for partition in [*dict(write.offsets), *write.sources]:
            if partition not in self._store.logs:
                raise UnknownTopicError("the topic was deleted; nothing can be committed")
            if write.consumer and not self._coordinator.owns(session, write.consumer, partition):
                log = self._store.logs[partition]
                raise FencedError(
                    f"{log.topic}:{log.number} was reassigned to another member of group {write.group!r}; "
                    "nothing was committed, the new owner repeats the work"
                )
        self._committer.add(session, write)

    def _check_batch(self, partition: int, batch: protocol.Batch) -> None:
        spec = self._catalog.get_spec(partition)
        if spec is None:
            raise UnknownTopicError("the topic was deleted; create it again")
        if batch.partition_count not in (0, spec.partitions):  # the client then reads the topics and writes again
            raise UnknownTopicError(
                f"expected {batch.partition_count} partitions of topic {spec.name!r}, found {spec.partitions}; try again"
            )
        if batch.record_bytes > spec.record_bytes_max:
            raise validation.record_too_large_error(spec, batch.record_bytes)

    def _find_stored_write(self, write: protocol.Write) -> list[int] | None:
        """Checks whether a repeated write was already stored by an earlier broker process, which then died.

        Returns the first offset of each of its batches; None if the write was not stored.
        """
        self._committer.flush()
        bases: list[int] = []
        batch_counts: dict[int, int] = {}
        for batch in write.batches:
            count = batch_counts.get(batch.partition, 0)
            base = self._store.find_batch(batch.partition, write.producer, write.sequence, count, write.sent_ms)
            if base is None:
                return None
            bases.append(base)
            batch_counts[batch.partition] = count + 1
        if bases:
            return bases
        for partition, _ in write.offsets:
            last_commit = self._group_offsets.get_last_commit(write.group, partition)
            if last_commit is not None and last_commit[1] == write.producer and last_commit[2] >= write.sequence:
                return []
        return None

    def _is_visible(self, session: Session, resource: Resource, name: str) -> bool:
        return not session.requires_token or self._get_authorizer(session).is_allowed("Describe", resource, name)

    def _delete_records(self, request: protocol.DeleteRecords) -> None:
        log = self._get_log(request.partition)
        start = log.start
        for head in self._store.iter_heads(log.id, log.start):
            if head.last_offset >= request.before:
                break
            start = head.last_offset + 1
        if start > log.start:
            with self._store.transaction():
                self._store.truncate(log.id, start)

    def _get_log(self, partition: int) -> PartitionLog:
        log = self._store.logs.get(partition)
        if log is None:
            raise UnknownTopicError("the topic was deleted; create it again")
        return log

    def _scan_state(self, request: protocol.ScanState) -> protocol.Rows:
        rows, has_more = self._group_offsets.scan_state(
            request.group, request.table, request.partition, request.start, request.end, request.limit, _ROWS_BYTES_MAX
        )
        return protocol.Rows(id=request.id, rows=rows, has_more=has_more)


def _reject(session: Session, request: protocol.Request, error: errors.SixfoldError) -> None:
    kind = type(error).__name__
    message = str(error)
    if isinstance(request, protocol.Join):
        session.push(protocol.Joined(consumer=request.consumer, assigned=[], kind=kind, message=message))
    elif isinstance(request, protocol.Fetch):
        session.push(protocol.FetchFailed(consumer=request.consumer, kind=kind, message=message))
    elif isinstance(request, protocol.Call):
        session.fail(request.id, error)
