"""Decisions of a worker without a bus: retries, breakers, queues, offsets and progress."""

from __future__ import annotations

import asyncio
import operator
import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.framework.sample_events import StoredRows

from sixfold import PermanentError, Retry, TemporaryError
from sixfold.bus import offset_metadata
from sixfold.bus.base import NewRecord, Record, TopicPartition
from sixfold.declaration.functions import Breaker, Ordering
from sixfold.errors import UsageError
from sixfold.invocation.context import UndeclaredTableError
from sixfold.invocation.plain_outputs import UndeclaredEmitError
from sixfold.worker.failures import retry
from sixfold.worker.ordering.queues import QueuedRecord, QueueSet, RecordQueue, Run
from sixfold.worker.partition import OffsetTracker, Partition, PartitionState, to_ranges
from sixfold.worker.worker import JOINING_CHECKS, STUCK_CHECKS, ProgressSnapshot, Watchdog
from sixfold_events import DecodeError

EVEN = Retry(attempts_max=3, backoff_s=1, backoff_max_s=100, jitter=0)
RETRIED = (TemporaryError("later"), retry.AttemptTimeoutError("slow"), ValueError("bug?"), asyncio.CancelledError())


@pytest.mark.parametrize(
    ("error", "attempt", "expected"),
    [
        (PermanentError("no"), 1, "no"),
        (DecodeError("rubbish"), 1, "rubbish"),
        *((error, 1, retry.RetryAt(1001.0, 2)) for error in RETRIED),
        *((error, 2, retry.RetryAt(1002.0, 3)) for error in RETRIED),
        *((error, 3, "attempt 3 of 3") for error in RETRIED),
        (TemporaryError(delay_s=7.5), 1, retry.RetryAt(1007.5, 2)),
        (TemporaryError(delay_s="30"), 1, retry.RetryAt(1030.0, 2)),  # type: ignore[arg-type]
        (TemporaryError(delay_s=0.1), 1, retry.RetryAt(1001.0, 2)),
        (retry.AbandonedError("revoked"), 3, retry.ABANDON),
        (UndeclaredEmitError("emits"), 3, retry.StopFunction),
        (UndeclaredTableError("tables"), 3, retry.StopFunction),
    ],
    ids=repr,
)
def test_the_outcome_of_an_attempt_decides_what_follows(error: BaseException, attempt: int, expected: Any) -> None:
    decision = retry.decide_after_attempt(EVEN, attempt, error, 1000.0, random.Random(0))
    if isinstance(expected, str):
        assert isinstance(decision, retry.SendToDeadLetters)
        assert expected in decision.reason
    else:
        assert decision == expected or (expected is retry.StopFunction and isinstance(decision, retry.StopFunction))


def test_delay_s_applies_to_the_halves_of_a_batch_and_has_a_limit() -> None:
    decision = retry.decide_after_attempt(EVEN, 3, TemporaryError(delay_s=60), 1000.0, random.Random(0), bisect=True)
    assert decision == retry.SplitBatch(1060.0)
    with pytest.raises(UsageError, match="at most a year"):
        TemporaryError(delay_s=1.8e12)


@pytest.mark.parametrize(("attempt", "even_s"), [(1, 1), (4, 8), (8, 100), (100_000, 100)])
def test_backoff_doubles_up_to_its_limit_and_varies_by_its_jitter(attempt: int, even_s: float) -> None:
    policy = Retry(backoff_s=1, backoff_max_s=100, jitter=0.5)
    rng = random.Random(0)
    shares = [retry.compute_backoff_s(policy, attempt, rng) / even_s for _ in range(100)]
    assert 0.5 <= min(shares) < 0.6 < 1.4 < max(shares) <= 1.5


DOWN = TemporaryError("the bank does not answer")
BREAKER = Breaker(failure_threshold=3, reset_timeout_s=10, pause_max_s=35)


CALL = "may_call"
BAD = ValueError("bad record")
OPENED: list[Any] = [(0, DOWN, False), (0, DOWN, False), (0, DOWN, True)]
BREAKERS: dict[str, list[Any]] = {  # the time in seconds, CALL or how a call ended, and the result
    "opens after failures in a row": [*OPENED, (0, CALL, False), (9.9, CALL, False), (10, CALL, True)],
    "a success resets the count": [(0, DOWN, False), (0, DOWN, False), (0, None, False)] * 5 + [(0, CALL, True)],
    "one test call closes it": [
        *OPENED,
        (10, CALL, True),
        (10, CALL, False),
        (11, None, True),
        *[(11, CALL, True)] * 3,
    ],
    "each failed test call doubles the pause up to pause_max_s, and a success resets it": [
        *OPENED,
        *(step for at in (10, 30, 65) for step in ((at - 0.1, CALL, False), (at, CALL, True), (at, DOWN, True))),
        *((99.9, CALL, False), (100, CALL, True), (100, None, True)),
        *((100, error, changed) for _, error, changed in OPENED),
        *((109.9, CALL, False), (110, CALL, True)),
    ],
    "other errors do not count": [*[(0, BAD, False)] * 10, *OPENED, (10, CALL, True), (10, BAD, ...), (10, CALL, True)],
    "earlier calls do not extend the pause": [*OPENED, (9, DOWN, False), (10, CALL, True)],
    "the success of an earlier call closes it": [*OPENED, (9, None, True), (9, CALL, True), (9, CALL, True)],
}


@pytest.mark.parametrize("steps", BREAKERS.values(), ids=BREAKERS)
def test_a_breaker_opens_and_closes(steps: list[Any]) -> None:
    circuit = retry.CircuitBreaker(BREAKER)
    for now_s, step, expected in steps:
        result = circuit.may_call(now_s) if step == CALL else circuit.record_result(step, now_s)
        assert expected in (result, ...), (now_s, step)


def partition(number: int) -> Partition:
    return Partition(TopicPartition("t", number), StoredRows())


def record(number: int, offset: int, key: bytes | None = None) -> Record:
    return Record("t", number, offset, 0, key, b"v", ())


@given(
    keys=st.lists(st.tuples(st.integers(0, 2), st.sampled_from([b"a", b"b", b"c", b"d", None])), max_size=80),
    ordering=st.sampled_from(["partition", "key", "none"]),
    concurrency=st.integers(1, 4),
    seed=st.integers(),
)
def test_every_record_runs_once_and_in_order(
    keys: list[tuple[int, bytes | None]], ordering: Ordering, concurrency: int, seed: int
) -> None:
    rng = random.Random(seed)
    partitions = [partition(n) for n in range(3)]
    # Records of one key are of one partition, as a bus has them.
    records = [(number if key is None else key[0] % 3, offset, key) for offset, (number, key) in enumerate(keys)]
    queues = QueueSet(ordering, concurrency)
    arriving = [(partitions[n], record(n, offset, key)) for n, offset, key in records]
    running: list[tuple[RecordQueue, QueuedRecord]] = []
    failed: set[int] = set()
    waiting: list[RecordQueue] = []
    completed: list[Record] = []
    while arriving or running or waiting or queues.ready:
        choice = rng.randrange(4)
        if choice == 0 and arriving:
            owner, queued_record = arriving.pop(0)
            queues.add([Run(owner, [queued_record])])
        elif choice == 1 and queues.ready and len(running) < concurrency:
            queue = queues.next()
            if queue.count:
                running.append((queue, queue.pop_record()))
            else:
                queues.resume(queue)
        elif choice == 2 and waiting:
            queues.resume(waiting.pop(rng.randrange(len(waiting))))
        elif choice == 3 and running:
            queue, item = running.pop(rng.randrange(len(running)))
            if item.record.offset not in failed and rng.random() < 0.3:
                failed.add(item.record.offset)
                postponed = queues.delay(queue, [item])
                waiting.append(postponed)
                if postponed is not queue:
                    queues.resume(queue)
            else:
                completed.append(item.record)
                queues.resume(queue)
    assert sorted(queued_record.offset for queued_record in completed) == list(range(len(keys)))
    group_of = operator.attrgetter({"partition": "partition", "key": "key", "none": "offset"}[ordering])
    for group in set(map(group_of, completed)) - {None}:
        offsets = [queued_record.offset for queued_record in completed if group_of(queued_record) == group]
        assert offsets == sorted(offsets)


def test_a_waiting_key_delays_no_other() -> None:
    queues = QueueSet("key", 1)
    owner = partition(0)
    queues.add([Run(owner, [record(0, n, b"key-%d" % (n % 50)) for n in range(100)])])
    queue = queues.next()
    first = queue.pop_record()
    key = first.record.key
    waiting = queues.delay(queue, [first])
    queues.add([Run(owner, [record(0, 100, key), record(0, 101, b"another")])])
    assert [item.record.key for item in waiting] == [key] * 3
    assert sum(ready_queue.count for ready_queue in queues.ready) == 99
    waiting.pop_all()
    queues.resume(waiting)
    queues.add([Run(owner, [record(0, 102, key)])])
    assert not waiting.count


@given(offsets=st.lists(st.integers(0, 100), min_size=1, max_size=60, unique=True).map(sorted), seed=st.integers())
def test_the_committed_offset_never_passes_an_unfinished_record(offsets: list[int], seed: int) -> None:
    rng = random.Random(seed)
    tracker = OffsetTracker()
    started: list[int] = []
    unfinished: list[int] = []
    last = None
    while len(started) < len(offsets) or unfinished:
        if len(started) < len(offsets) and (not unfinished or rng.random() < 0.3):
            batch = offsets[len(started) :][: rng.randint(1, 20)]
            for consecutive in to_ranges([record(0, offset) for offset in batch]):
                tracker.start(consecutive)
            started += batch
            unfinished += batch
            continue
        first = rng.randrange(len(unfinished))
        finished = rng.sample(part := unfinished[first : first + rng.choice([1, 1, 5])], len(part))
        finished = rng.choice([finished, sorted(finished)])
        unfinished = [offset for offset in unfinished if offset not in finished]
        moved = sum(map(tracker.finish, to_ranges([record(0, offset) for offset in finished]))) > 0
        listed = [offset for offset in started if any(start <= offset < stop for start, stop in tracker.list_ranges())]
        assert listed == [
            offset for offset in started if offset not in unfinished and offset > min(unfinished, default=offset)
        ]
        assert len(tracker.list_ranges()) <= len(unfinished), "only an unfinished record splits a range"
        passed = [
            started_offset for started_offset in started if started_offset < min(unfinished, default=started[-1] + 1)
        ]
        expected = passed[-1] + 1 if passed else None
        assert tracker.position == expected
        assert moved == (expected != last)
        assert tracker.span == len(started) - len(passed)
        last = expected
    assert tracker.position == offsets[-1] + 1
    assert not tracker.read_to(offsets[-1] + 1)
    assert tracker.read_to(offsets[-1] + 3), "what lies there holds no record"
    assert tracker.position == offsets[-1] + 3
    tracker.start(range(20_000, 20_001))
    assert not tracker.read_to(20_005), "an unfinished record comes first"
    assert (tracker.finish(range(20_000, 20_001)), tracker.position) == (True, 20_005)


def test_each_commit_notes_the_finished_records_of_earlier_owners_too() -> None:
    tp = TopicPartition("t", 0)
    state = PartitionState(0, StoredRows(), batch_bytes_max=1)
    owner = Partition(tp, StoredRows(), state=state, metadata=offset_metadata.encode(0, [(3, 5), (7, 9)]))
    for tracked_record in owner.track([record(0, offset) for offset in range(4)])[1:]:
        owner.add_output([NewRecord("out", b"v")], {}, 1)
        owner.complete_all([tracked_record])
    finished_ranges = [
        offset_metadata.decode(batch.offsets[tp], batch.metadata.get(tp, "")).ranges for batch in state.pop_batches()
    ]
    assert finished_ranges == [[(1, 2), (3, 4), (4, 5), (7, 9)], [(1, 4), (4, 5), (7, 9)]]


SNAPSHOT = ProgressSnapshot(
    joined=True, fetches=1, progress_counters=(1, 1), is_waiting=False, backlog=0, has_uncommitted=False
)


def build_snapshots(count: int, **fields: Any) -> list[ProgressSnapshot]:
    return [SNAPSHOT._replace(fetches=n, **fields) for n in range(count)]


JOINING = SNAPSHOT._replace(joined=False, fetches=0)


@pytest.mark.parametrize(
    ("snapshots", "lag", "is_bus_responding", "stuck"),
    [
        (build_snapshots(STUCK_CHECKS), 1, True, False),
        (build_snapshots(STUCK_CHECKS + 1), 1, True, True),
        (build_snapshots(STUCK_CHECKS + 1, backlog=1), 0, True, True),
        (build_snapshots(STUCK_CHECKS + 1, has_uncommitted=True), 0, True, True),
        (build_snapshots(100), 0, True, False),  # nothing to do
        (build_snapshots(100, is_waiting=True), 1, True, False),
        ([SNAPSHOT._replace(is_waiting=True)] * (STUCK_CHECKS + 1), 0, True, True),  # a fetch does not return
        ([SNAPSHOT._replace(fetches=n, progress_counters=(n // STUCK_CHECKS, 0)) for n in range(100)], 1, True, False),
        ([SNAPSHOT] * 100, 1, False, False),  # the bus does not respond
        (build_snapshots(100, has_uncommitted=True, is_transferring=True), 1, True, False),
        ([JOINING._replace(is_transferring=True)] * 100, 0, True, False),
        ([JOINING] * JOINING_CHECKS, 0, True, False),
        ([JOINING] * (JOINING_CHECKS + 1), 0, True, True),
    ],
)
def test_a_worker_without_progress_is_stuck(
    snapshots: list[ProgressSnapshot], lag: int, is_bus_responding: bool, stuck: bool
) -> None:
    watchdog = Watchdog()
    assert (
        any(
            watchdog.check(snapshot) and watchdog.confirm(lag=lag, is_bus_responding=is_bus_responding)
            for snapshot in snapshots
        )
        == stuck
    )
