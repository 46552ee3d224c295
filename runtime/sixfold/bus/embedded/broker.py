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
from typing import NamedTuple

import apsw
import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import BusError, DiskFullError, FencedError, UnknownTopicError
from sixfold.bus.embedded import Settings, export, group_coordinator, log_cleaner, metadata, protocol, storage
from sixfold.bus.embedded.metadata import GroupOffsets
from sixfold.bus.embedded.protocol import Session
from sixfold.bus.embedded.storage import Log, Store

# Group commit: writes that arrive during a commit are stored in the next one, with a single fsync.
#
# The broker thread reads all ready sockets, commits the writes, then sends the replies. The disk determines the pace,
# and no second thread is needed.


class _Waiting(NamedTuple):
    session: Session
    write: protocol.Write | protocol.Forward
    group: int


class _Delivered(protocol.Stored, frozen=True):
    """A stored batch that its producer has also sent directly to the partition's reader, bypassing the broker."""


class Committer:
    """Collects the writes of all clients and stores them in one SQLite transaction (group commit).

    Only the broker thread uses it.
    """

    def __init__(
        self,
        store: Store,
        progress: GroupOffsets,
        loop: asyncio.AbstractEventLoop,
        *,
        committed: Callable[[Mapping[int, protocol.Stored]], None],
        broken: Callable[[Exception], None],
    ) -> None:
        """Creates the committer. It calls `broken` after a disk error, when no further commit is safe.

        After each commit, it calls `committed` with the last new batch of each partition that got records.
        """
        self._store = store
        self._progress = progress
        self._loop = loop
        self._committed = committed
        self._broken = broken
        self._waiting: list[_Waiting] = []

    def add(self, session: Session, write: protocol.Write | protocol.Forward) -> None:
        """Adds `write` to the writes that are committed next.

        The caller has checked it. Raises an error if its group is new and cannot be stored.
        """
        group = self._progress.group_id(write.group) if isinstance(write, protocol.Write) and write.group else 0
        if not self._waiting:
            self._loop.call_soon(self.flush)
        self._waiting.append(_Waiting(session, write, group))

    def flush(self) -> None:
        """Commits all waiting writes, sends the replies, and reports the partitions that got records."""
        if not self._waiting:
            return
        waiting, self._waiting = self._waiting, []
        touched: dict[int, protocol.Stored] = {}
        if not self._try(waiting, touched):
            # Retry each write alone, so that each fails by itself: a full disk may still have room for the small ones.
            for one in waiting:
                self._try([one], touched, last=True)
        if touched:
            self._committed(touched)
        if self._store.checkpoint_due:
            self._loop.call_later(0.001, self._checkpoint)

    def _checkpoint(self) -> None:
        if self._store.checkpoint_due:
            try:
                self._store.checkpoint()
            except apsw.Error as error:
                self._broken(error)

    def _try(self, group: list[_Waiting], touched: dict[int, protocol.Stored], *, last: bool = False) -> bool:
        answers: list[list[int]] = []
        try:
            with self._store.transaction(durable=any(isinstance(one.write, protocol.Write) for one in group)):
                for one in group:
                    answers.append(self._apply(one))
        except Exception as error:  # any error must be reported to the waiting clients
            if storage.found(error) or (isinstance(error, apsw.IOError) and not _is_full(self._store, error)):
                # After a failed fsync, the kernel may have dropped the unwritten data (fsyncgate), so later writes
                # cannot be trusted. The owner steps down, and the next one starts from the readable data.
                problem = translate(self._store, error)
                for one in group:
                    one.session.fail(one.write.id, problem)
                self._broken(error)
                return True
            if last or len(group) == 1:
                group[0].session.fail(group[0].write.id, translate(self._store, error))
                return True
            return False
        for one, bases in zip(group, answers, strict=True):
            if isinstance(one.write, protocol.Forward):
                for number, base in zip(one.write.partitions, bases, strict=True):
                    kind = _Delivered if one.write.direct.get(number) == base else protocol.Stored
                    touched[number] = _stored(number, base, one.write.batch, kind)
            else:
                for batch, base in zip(one.write.batches, bases, strict=True):
                    touched[batch.partition] = _stored(batch.partition, base, batch)
            if one.write.id:
                one.session.push(protocol.Written(id=one.write.id, bases=bases))
        return True

    def _apply(self, one: _Waiting) -> list[int]:
        store, write = self._store, one.write
        if isinstance(write, protocol.Forward):
            return store.append_to_each(write.partitions, write.batch)
        bases = [store.append(batch, write.producer, write.sequence) for batch in write.batches]
        self._progress.put_state(one.group, write.state)
        for partition, offset in write.offsets:
            self._progress.commit_offset(one.group, partition, offset, write.producer, write.sequence)
        return bases


def _stored(
    partition: int, base: int, batch: protocol.Batch, kind: type[protocol.Stored] = protocol.Stored
) -> protocol.Stored:
    return kind(partition, base, base + batch.count - 1, batch.payload)


def _is_full(store: Store, error: apsw.Error) -> bool:
    # With delayed allocation, a full disk may be reported only at fsync, as an error of the operating system.
    return isinstance(error, apsw.FullError) or store.connection.system_errno in (errno.ENOSPC, errno.EDQUOT)


def translate(store: Store, error: Exception) -> errors.SixfoldError:
    """Converts an error of the store to a bus error."""
    if isinstance(error, errors.SixfoldError):
        return error
    if storage.found(error):
        return storage.described(store.path, error)
    if isinstance(error, apsw.Error) and _is_full(store, error):
        return DiskFullError(
            f"the disk of {store.path} is full; nothing of this call was stored; free space and try again"
        )
    if isinstance(error, apsw.IOError):
        return BusError(f"disk error at {store.path}: {error}")
    return BusError(f"error in the log {store.path}: {type(error).__name__}: {error}")


# Fetches that wait for records. They are answered at once if there are any, otherwise after the next commit.

_Key = tuple[int, int]
CONFIRM_RECORDS = 16
"""A channel that gets batches directly is told after this many records that the log has them."""


class PendingFetches:
    """Fetches that wait for records, at most one per consumer. Only the broker thread uses it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: dict[_Key, tuple[Session, protocol.Fetch]] = {}
        self._by_partition: dict[int, set[_Key]] = {}

    def add(self, session: Session, fetch: protocol.Fetch) -> None:
        """Answers a fetch request now, or later when records arrive. Replaces an earlier fetch of the same consumer."""
        key = (session.number, fetch.consumer)
        self._forget(key)
        gone = [partition for partition, _ in fetch.wants if partition not in self._store.logs]
        if gone:
            session.push(protocol.Lost(consumer=fetch.consumer, partitions=gone))
        if not _answer(session, fetch, self._read(fetch)):
            self._waiting[key] = (session, fetch)
            for partition, _ in fetch.wants:
                self._by_partition.setdefault(partition, set()).add(key)

    def wake(self, news: Mapping[int, protocol.Stored]) -> None:
        """Answers the waiting fetch requests for partitions that have new records.

        `news` has the newest batch of each such partition. Most fetches need only this batch, so they are answered
        without reading the file.
        """
        for partition, last in news.items():
            for key in list(self._by_partition.get(partition, ())):
                session, fetch = self._waiting[key]
                if fetch.wants != [(partition, last.base_offset)]:
                    found = self._read(fetch)
                elif fetch.direct and isinstance(last, _Delivered) and self._has_one_channel(partition):
                    found = _skip(fetch, last)
                else:
                    found = [last]
                if _answer(session, fetch, found):
                    self._forget(key)

    def _has_one_channel(self, partition: int) -> bool:
        """Whether only one channel (a low-level connection of a client) reads `partition`.

        A writer can send a batch directly to a channel. With several channels, the broker cannot tell which one got it.
        """
        keys = self._by_partition[partition]
        return len(keys) == 1 or sum(self._waiting[key][1].stream for key in keys) == 1

    def deleted(self, partitions: Iterable[int]) -> None:
        """Sends an error to the fetches that wait for partitions of a deleted topic."""
        lost: dict[_Key, list[int]] = {}
        for partition in partitions:
            for key in self._by_partition.get(partition, ()):
                lost.setdefault(key, []).append(partition)
        for key, gone in lost.items():
            session, fetch = self._waiting[key]
            session.push(protocol.Lost(consumer=fetch.consumer, partitions=gone))

    def refuse(self, error: errors.SixfoldError) -> None:
        """Sends an error to all waiting fetches."""
        for key, (session, fetch) in list(self._waiting.items()):
            self._forget(key)
            session.push(protocol.FetchFailed(consumer=fetch.consumer, kind=type(error).__name__, message=str(error)))

    def drop(self, session: Session, consumer: int | None = None) -> None:
        """Removes the waiting fetch of one consumer, or those of all consumers of a connection."""
        for key in [key for key in self._waiting if key[0] == session.number and consumer in (None, key[1])]:
            self._forget(key)

    def _forget(self, key: _Key) -> None:
        found = self._waiting.pop(key, None)
        if found is not None:
            for partition, _ in found[1].wants:
                keys = self._by_partition[partition]
                keys.discard(key)
                if not keys:
                    del self._by_partition[partition]

    def _read(self, fetch: protocol.Fetch) -> list[protocol.Stored]:
        budget = fetch.bytes_max
        found: list[protocol.Stored] = []
        for partition, offset in fetch.wants:
            log = self._store.logs.get(partition)
            if log is None or offset >= log.end:
                continue
            read = self._store.read(partition, max(offset, log.start), budget)
            if offset < log.start:  # retention deleted these offsets: the reader must learn it in order to continue
                read.insert(0, protocol.Stored(partition, offset, log.start - 1, b""))
            budget -= sum(len(batch.payload) for batch in read)
            found += read
            if budget <= 0:
                break
        return found


def _skip(fetch: protocol.Fetch, batch: protocol.Stored) -> list[protocol.Stored]:
    """Advances the read request `fetch` past a batch that the reading client already got directly from the writer.

    Returns the batches to send to that client, usually none. Once every `CONFIRM_RECORDS` offsets, it returns `batch`
    without its records, to confirm that the log has stored them.
    """
    end = batch.last_offset + 1
    fetch.wants = [(batch.partition, end)]
    if end // CONFIRM_RECORDS == batch.base_offset // CONFIRM_RECORDS:
        return []
    return [protocol.Stored(batch.partition, batch.base_offset, batch.last_offset, b"")]


def _answer(session: Session, fetch: protocol.Fetch, found: list[protocol.Stored]) -> bool:
    """Sends the batches in `found` to the client, if there are any. Returns whether the request `fetch` is finished.

    A normal fetch ends after one response. A streaming fetch stays open until it has got `fetch.bytes_max` bytes.
    """
    if not found:
        return False
    session.push(protocol.Fetched(consumer=fetch.consumer, token=fetch.token, batches=found))
    if not fetch.stream:
        return True
    for batch in found:
        fetch.bytes_max -= len(batch.payload)
    fetch.wants = [(found[-1].partition, found[-1].last_offset + 1)]
    return fetch.bytes_max <= 0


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
        self._stop = stop
        self._closed = False
        self._damage: BusError | None = None
        self.sessions: set[Session] = set()
        self._catalogue = metadata.Catalogue(store)
        self._polls = PendingFetches(store)
        self._progress = metadata.GroupOffsets(store)
        self._exports = export.Exports(store, self._catalogue, self._progress)
        self._marks = metadata.ShutdownMarkers(store)
        self._committer = Committer(store, self._progress, loop, committed=self._wake, broken=self._broken)
        self._coordinator = group_coordinator.Coordinator(
            store,
            self._progress,
            self._catalogue,
            loop,
            grace_s=settings.takeover_grace_s if self._marks.members_left else 0.0,
            before=self._committer.flush,
            broken=self._broken,
        )
        self._housekeeper = log_cleaner.LogCleaner(
            store,
            self._catalogue,
            settings,
            clock,
            loop,
            # Clients may resend writes that the last owner stored. They are found by their batch, which must not be
            # compacted before.
            first_in_s=settings.connect_timeout_s if self._marks.owner_left else settings.housekeeping_s,
            before=self._committer.flush,
            broken=self._broken,
        )
        self._answers: dict[type, Callable[[protocol.Call], protocol.Reply]] = {
            protocol.ListTopics: self._list_topics,
            protocol.CreateTopics: self._create_topics,
            protocol.DeleteTopic: self._delete_topic,
            protocol.AlterTopic: self._alter_topic,
            protocol.GetOffsets: self._get_offsets,
            protocol.OffsetAt: self._offset_at,
            protocol.GetCommitted: self._get_committed,
            protocol.GetState: self._get_state,
            protocol.ScanState: self._scan_state,
        }

    def opened(self, session: Session) -> None:
        self.sessions.add(session)

    def closed(self, session: Session) -> None:
        self.sessions.discard(session)
        if self._closed or self._damage:
            return
        try:
            self._committer.flush()
            self._polls.drop(session)
            self._exports.drop(session.number)
            self._coordinator.drop(session)
        except Exception as error:
            self._failed(error)

    def request(self, session: Session, request: protocol.Request) -> None:
        if self._closed:
            return  # the client sends it again to the next owner
        if self._damage:
            _refuse(session, request, self._damage)
            return
        try:
            self._take(session, request)
        except Exception as error:
            _refuse(session, request, self._failed(error))

    def _take(self, session: Session, request: protocol.Request) -> None:
        if isinstance(request, protocol.Write):
            self._write(session, request)
        elif isinstance(request, protocol.Fetch):
            self._polls.add(session, request)
        elif isinstance(request, protocol.Forward):
            for partition in request.partitions:
                self._check_room(partition, request.batch)
            self._committer.add(session, request)
        elif isinstance(request, protocol.Join):
            self._committer.flush()
            self._marks.members_come(session.process)
            self._coordinator.join(session, request)
        elif isinstance(request, protocol.Revoked):
            self._committer.flush()
            self._coordinator.released(session, request)
        elif isinstance(request, protocol.Leave):
            self._committer.flush()
            self._polls.drop(session, request.consumer)
            self._coordinator.leave(session, request.consumer)
            session.push(protocol.Done(id=request.id))
        elif isinstance(request, protocol.Export):
            self._committer.flush()
            session.push(protocol.Exported(id=request.id, page=self._exports.page(session.number, request)))
        else:
            assert not isinstance(request, protocol.Hello)
            self._committer.flush()
            session.push(self._answers[type(request)](request))

    def close(self) -> None:
        """Commits the waiting writes and stops serving requests.

        Notes in the log whether clients remain, so that the next owner of the log expects them to reconnect.
        """
        if self._closed or self._damage:
            return
        self._committer.flush()
        self._closed = True
        self._housekeeper.close()
        others = any(session.process != os.getpid() for session in self.sessions)
        try:
            self._marks.leave(members=self._coordinator.active, clients=others)
        except apsw.Error as error:
            _log.warning(
                "the bus owner could not store its shutdown marker", action="bus.owner.unmarked", error=str(error)
            )

    def _failed(self, error: Exception) -> errors.SixfoldError:
        """Handles an error of a request, and returns the error to send to the client.

        After a disk error, or if the log is damaged, no further requests are served.
        """
        problem = translate(self._store, error)
        if isinstance(error, errors.SixfoldError) or isinstance(problem, DiskFullError):
            return problem
        if isinstance(error, apsw.Error) or storage.found(error):
            self._broken(error)
        else:
            _log.error("a request to the bus failed", action="bus.request.failed", exc_info=error)
        return problem

    def _broken(self, error: Exception) -> None:
        if self._closed or self._damage:
            return
        self._housekeeper.close()
        if storage.found(error):
            self._damage = storage.described(self._store.path, error)
            _log.error("the log of the bus is damaged", action="bus.log.damaged", error=str(self._damage))
            for session in self.sessions:
                session.push(
                    protocol.FetchFailed(consumer=0, kind=type(self._damage).__name__, message=str(self._damage))
                )
            return
        _log.error("disk error; another process must take over the bus", action="bus.owner.failed", error=str(error))
        self._closed = True
        self._stop()

    def _wake(self, news: Mapping[int, protocol.Stored]) -> None:
        """Answers the fetch requests that wait for new records. `news` has the last new batch of each partition."""
        try:
            self._polls.wake(news)
        except Exception as error:  # any error must be reported to the waiting clients
            self._polls.refuse(self._failed(error))

    def _write(self, session: Session, write: protocol.Write) -> None:
        if write.retry and (bases := self._stored(write)) is not None:
            session.push(protocol.Written(id=write.id, bases=bases))
            return
        for batch in write.batches:
            self._check_room(batch.partition, batch)
        for partition, _ in write.offsets:
            if partition not in self._store.logs:
                raise UnknownTopicError("the topic was deleted; nothing can be committed")
            if write.consumer and not self._coordinator.owns(session, write.consumer, partition):
                log = self._store.logs[partition]
                raise FencedError(
                    f"{log.topic}:{log.number} was reassigned to another member of group {write.group!r}; "
                    "nothing was committed, the new owner repeats the work"
                )
        self._committer.add(session, write)

    def _check_room(self, partition: int, batch: protocol.Batch) -> None:
        spec = self._catalogue.spec_of(partition)
        if spec is None:
            raise UnknownTopicError("the topic was deleted; create it again")
        if batch.record_bytes > spec.record_bytes_max:
            raise validation.too_large(spec, batch.record_bytes)

    def _stored(self, write: protocol.Write) -> list[int] | None:
        """Checks whether a repeated write was already stored by an earlier broker process, which then died.

        Returns the first offset of each of its batches; None if the write was not stored.
        """
        self._committer.flush()
        bases: list[int] = []
        seen: dict[int, int] = {}
        for batch in write.batches:
            count = seen.get(batch.partition, 0)
            base = self._store.find(batch.partition, write.producer, write.sequence, count, write.sent_ms)
            if base is None:
                return None
            bases.append(base)
            seen[batch.partition] = count + 1
        if bases:
            return bases
        for partition, _ in write.offsets:
            found = self._progress.committed_by(write.group, partition)
            if found is not None and found[1] == write.producer and found[2] >= write.sequence:
                return []
        return None

    def _list_topics(self, request: protocol.Call) -> protocol.Reply:
        return protocol.Topics(id=request.id, topics=list(self._catalogue.topics.values()))

    def _create_topics(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.CreateTopics)
        if self._catalogue.create(request.specs):
            self._coordinator.rebalance()
        return protocol.Done(id=request.id)

    def _delete_topic(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.DeleteTopic)
        partitions = self._catalogue.delete(request.name)
        self._housekeeper.topic_deleted()
        self._coordinator.rebalance()
        self._polls.deleted(partitions)
        return protocol.Done(id=request.id)

    def _alter_topic(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.AlterTopic)
        if self._catalogue.alter(request.spec):
            self._coordinator.rebalance()
        return protocol.Done(id=request.id)

    def _get_offsets(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.GetOffsets)
        logs = [self._log_of(partition) for partition in request.partitions]
        return protocol.Ranges(id=request.id, ranges=[(log.start, log.end) for log in logs])

    def _log_of(self, partition: int) -> Log:
        log = self._store.logs.get(partition)
        if log is None:
            raise UnknownTopicError("the topic was deleted; create it again")
        return log

    def _offset_at(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.OffsetAt)
        self._log_of(request.partition)
        return protocol.Found(id=request.id, offset=self._store.offset_at(request.partition, request.timestamp_ms))

    def _get_committed(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.GetCommitted)
        return protocol.Committed(id=request.id, offsets=self._progress.committed(request.group))

    def _get_state(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.GetState)
        value = self._progress.get_state(request.group, request.table, request.partition, request.key)
        return protocol.Rows(id=request.id, rows=[] if value is None else [(request.key, value)], more=False)

    def _scan_state(self, request: protocol.Call) -> protocol.Reply:
        assert isinstance(request, protocol.ScanState)
        rows, more = self._progress.scan_state(
            request.group, request.table, request.partition, request.after, _ROWS_BYTES_MAX
        )
        return protocol.Rows(id=request.id, rows=rows, more=more)


def _refuse(session: Session, request: protocol.Request, error: errors.SixfoldError) -> None:
    kind, message = type(error).__name__, str(error)
    if isinstance(request, protocol.Join):
        session.push(protocol.Joined(consumer=request.consumer, held=[], kind=kind, message=message))
    elif isinstance(request, protocol.Fetch):
        session.push(protocol.FetchFailed(consumer=request.consumer, kind=kind, message=message))
    elif isinstance(request, protocol.Call):
        session.fail(request.id, error)
