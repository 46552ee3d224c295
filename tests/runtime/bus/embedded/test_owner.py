"""Work of the owner of the log: assignment, retention, compaction and storage."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold.bus import embedded
from sixfold.bus.base import BusError, Cleanup, NewRecord, TopicPartition, TopicSpec
from sixfold.bus.embedded import log_cleaner, metadata, protocol, record_batch, storage
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.bus.embedded.group_coordinator import Action, Group, Verb, assign
from sixfold.bus.embedded.metadata import Catalogue

TOPIC = frozenset({"t"})
PARTITIONS = {"t": [1, 2, 3, 4]}


def test_an_old_deadline_does_not_end_a_later_revocation() -> None:
    group = Group()
    group.join(1, TOPIC)
    group.rebalance(PARTITIONS)
    group.join(2, TOPIC)
    (first,) = group.rebalance(PARTITIONS)
    group.release(1, first.partitions)
    group.rebalance(PARTITIONS)
    group.leave(2)
    group.rebalance(PARTITIONS)
    group.join(3, TOPIC)
    (second,) = group.rebalance(PARTITIONS)
    assert second.partitions == first.partitions
    assert group.expire(first) == []
    assert len(group.expire(second)) == 1


def test_a_member_that_returns_keeps_free_partitions() -> None:
    group = Group()
    assert group.join(1, TOPIC, claims=[1, 2]) == [1, 2]
    assert group.join(2, TOPIC, claims=[2, 3]) == [3]
    assert group.rebalance(PARTITIONS, give=False) == []
    assert group.rebalance(PARTITIONS) == [Action(Verb.GRANT, 2, (4,))]


class GroupMachine(RuleBasedStateMachine):
    """Members join, leave and release in any order."""

    def __init__(self) -> None:
        super().__init__()
        self.group = Group()
        self.next_member = 1
        self.believes: dict[int, set[int]] = {}
        self.revoking: dict[int, set[int]] = {}

    def _rebalance(self) -> None:
        for verb, member, partitions, _ in self.group.rebalance(PARTITIONS):
            if verb is Verb.GRANT:
                for other, held in self.believes.items():
                    assert not held & set(partitions), f"granted to {member} while {other} has it"
                self.believes[member] |= set(partitions)
            elif verb is Verb.REVOKE:
                self.revoking[member] |= set(partitions)

    @rule()
    def join(self) -> None:
        member, self.next_member = self.next_member, self.next_member + 1
        self.believes[member], self.revoking[member] = set(), set()
        self.group.join(member, TOPIC)
        self._rebalance()

    @rule(data=st.data())
    def leave(self, data: st.DataObject) -> None:
        if self.believes:
            member = data.draw(st.sampled_from(sorted(self.believes)))
            del self.believes[member], self.revoking[member]
            self.group.leave(member)
            self._rebalance()

    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        if busy := [member for member, partitions in self.revoking.items() if partitions]:
            self._release(data.draw(st.sampled_from(busy)))
            self._rebalance()

    def _release(self, member: int) -> None:
        released, self.revoking[member] = self.revoking[member], set()
        self.believes[member] -= released
        self.group.release(member, released)

    @invariant()
    def members_own_what_they_believe(self) -> None:
        for member, held in self.believes.items():
            assert held == set(self.group.owned(member))

    def teardown(self) -> None:
        """Once all listeners have returned, all partitions are assigned evenly."""
        while any(self.revoking.values()):
            for member in self.believes:
                self._release(member)
            self._rebalance()
        if self.believes:
            counts = [len(held) for held in self.believes.values()]
            assert sum(counts) == 4
            assert max(counts) - min(counts) <= 1


TestGroupMachine = GroupMachine.TestCase
TestGroupMachine.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


TOPICS = ("a", "b", "c")


@st.composite
def topics(draw: st.DrawFn) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    next_id = 1
    for name in TOPICS[: draw(st.integers(1, 3))]:
        count = draw(st.integers(1, 8))
        found[name] = list(range(next_id, next_id + count))
        next_id += count
    return found


@st.composite
def groups(draw: st.DrawFn, *, alike: bool) -> tuple[dict[int, frozenset[str]], dict[str, list[int]], dict[int, int]]:
    """Members, partitions and the current assignment. With `alike`, all members subscribe to all topics."""
    partitions = draw(topics())
    every = frozenset(partitions)
    subscription = st.just(every) if alike else st.frozensets(st.sampled_from(sorted(every)), min_size=1)
    members = {number: draw(subscription) for number in range(1, draw(st.integers(1, 6)) + 1)}
    ids = [identity for found in partitions.values() for identity in found]
    current = draw(st.dictionaries(st.sampled_from(ids), st.integers(1, 9)))
    return members, partitions, current


Case = tuple[dict[int, frozenset[str]], dict[str, list[int]], dict[int, int]]


def shares_of(
    members: dict[int, frozenset[str]], partitions: dict[str, list[int]]
) -> dict[tuple[frozenset[int], int], list[int]]:
    """Partition ids with the same number and the same subscribers."""
    found: dict[tuple[frozenset[int], int], list[int]] = {}
    for topic, ids in partitions.items():
        takers = frozenset(member for member, wanted in members.items() if topic in wanted)
        for number, identity in enumerate(ids if takers else []):
            found.setdefault((takers, number), []).append(identity)
    return found


@given(groups(alike=False))
def test_partitions_with_the_same_number_go_to_one_subscriber_and_stay_there(case: Case) -> None:
    members, partitions, current = case
    found = assign(members, partitions, current)
    for topic, ids in partitions.items():
        subscribers = {member for member, wanted in members.items() if topic in wanted}
        assert all(found.get(identity) in subscribers if subscribers else identity not in found for identity in ids)
    for ids in shares_of(members, partitions).values():
        assert len({found[identity] for identity in ids}) == 1
    assert assign(members, partitions, found) == found


@given(groups(alike=True))
def test_shares_differ_by_at_most_one(case: Case) -> None:
    members, partitions, current = case
    given_ = assign(members, partitions, current)
    load = Counter(given_[ids[0]] for ids in shares_of(members, partitions).values())
    counts = [load[member] for member in members]
    assert max(counts) - min(counts) <= 1


@given(groups(alike=True))
def test_no_more_partitions_move_than_necessary(case: Case) -> None:
    members, partitions, current = case
    shares = list(shares_of(members, partitions).values())
    before = {tuple(ids): assigned for ids in shares if (assigned := keeper(ids, members, current)) is not None}
    whole = {identity: member for ids, member in before.items() for identity in ids}
    after = assign(members, partitions, whole)
    moved = sum(1 for ids, member in before.items() if after[ids[0]] != member)
    held = sorted(Counter(dict.fromkeys(members, 0) | Counter(before.values())).values(), reverse=True)
    share, extra = divmod(len(shares), len(members))
    fair = [share + 1] * extra + [share] * (len(members) - extra)
    assert moved == sum(max(0, have - may) for have, may in zip(held, fair, strict=True))


def keeper(ids: list[int], members: dict[int, frozenset[str]], current: dict[int, int]) -> int | None:
    return next((current[identity] for identity in ids if current.get(identity) in members), None)


CLOCK = clocks.SystemClock()
QUICK = embedded.Settings(housekeeping_s=0.02, tombstone_ms=0, dirty_age_max_ms=50)
PARTITION = TopicPartition("t", 0)


async def test_offsets_continue_after_all_records_were_deleted(folder: Path) -> None:
    async with EmbeddedBus(folder, clock=CLOCK, settings=QUICK) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1, retention_ms=1000)])
        await bus.publish([NewRecord("t", b"old", timestamp_ms=1) for _ in range(5)])

        async def all_deleted() -> bool:
            return await bus.offsets(PARTITION) == (5, 5)

        await eventually(all_deleted, "all records are deleted")
    async with EmbeddedBus(folder, clock=CLOCK, settings=QUICK) as bus:
        assert await bus.offsets(PARTITION) == (5, 5)
        assert (await bus.publish([NewRecord("t", b"new")]))[0].offset == 5
        assert await bus.lag("g", ["t"]) == {PARTITION: 1}


@pytest.mark.parametrize("seed", range(5))
def test_compaction_keeps_the_newest_record_of_each_key_and_all_offsets(folder: Path, seed: int) -> None:
    chance = random.Random(seed)
    folder.mkdir()
    opened = storage.Store(folder, embedded.Settings(batch_bytes_max=2000), CLOCK)
    try:
        Catalogue(opened).create([TopicSpec(name="t", partitions=1, cleanup=Cleanup.COMPACT)])
        (partition,) = opened.logs
        written: dict[int, tuple[bytes, bytes | None]] = {}
        for _ in range(6):
            for _ in range(chance.randrange(1, 40)):
                records = [
                    (b"k%d" % chance.randrange(15), chance.choice([None, b"v%d" % chance.randrange(10**6)]))
                    for _ in range(chance.randrange(1, 12))
                ]
                base = _append(opened, partition, records)
                written.update(enumerate(records, base))
            fold = {key: (offset, value) for offset, (key, value) in written.items()}
            one = log_cleaner.Compaction(opened, partition, now_ms=10**15, tombstone_ms=0, batch_bytes_max=2000)
            while one.step():  # after every step a reader finds each key's newest value
                newest = dict(_left(opened, partition).values())
                assert {key: value for key, value in newest.items() if value is not None} == {
                    key: value for key, (_, value) in fold.items() if value is not None
                }
            last = max(written)
            stays = {
                offset: (key, value) for key, (offset, value) in fold.items() if value is not None or offset == last
            }
            assert _left(opened, partition) == stays
            assert opened.logs[partition].end == last + 1
    finally:
        opened.close()


def _append(opened: storage.Store, partition: int, records: list[tuple[bytes, bytes | None]]) -> int:
    encoded = [record_batch.encode_record(NewRecord("t", value, key=key), 1) for key, value in records]
    with opened.transaction():
        batch = protocol.Batch(partition, len(encoded), 1, 100, record_batch.payload(encoded))
        return opened.append(batch, producer=1, sequence=1)


def _left(opened: storage.Store, partition: int) -> dict[int, tuple[bytes | None, bytes | None]]:
    """Keys and values by offset."""
    return {
        offset: (entry[0], entry[1])
        for batch in opened.read(partition, 0, 10**9)
        for offset, entry in record_batch.entries(batch.payload, batch.base_offset)
    }


SETTINGS = embedded.Settings(synchronous="OFF")


def batch(payload: bytes) -> protocol.Batch:
    return protocol.Batch(partition=0, count=3, timestamp_max_ms=5, record_bytes=len(payload), payload=payload)


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[storage.Store]:
    found = storage.Store(tmp_path, SETTINGS, CLOCK)
    metadata.Catalogue(found).create([TopicSpec(name="t", partitions=3)])
    yield found
    found.close()


def payloads(opened: storage.Store) -> int:
    return int(opened.execute("SELECT count(*) FROM payloads").get)


def contents(opened: storage.Store, partition: int) -> list[bytes]:
    return [each.payload for each in opened.read(partition, opened.logs[partition].start, 1 << 30)]


def test_partitions_share_one_copy_of_a_payload(opened: storage.Store) -> None:
    full = batch(bytes(storage.SHARED_BYTES_MIN))
    last = opened.logs[3]
    last.end = storage.OFFSET_MAX
    with pytest.raises(BusError, match="no offsets left"), opened.transaction():
        opened.append_to_each([*opened.logs], full)
    assert (payloads(opened), contents(opened, 1)) == (0, [])
    with opened.transaction():
        opened.append_to_each([1, 2], full)
    assert (payloads(opened), contents(opened, 1)) == (1, [full.payload])


@pytest.mark.parametrize("seed", range(5))
def test_partitions_with_shared_payloads_are_independent(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    opened = storage.Store(tmp_path, SETTINGS, CLOCK)
    topics = metadata.Catalogue(opened)
    topics.create([TopicSpec(name=name, partitions=3) for name in "ab"])
    model: dict[int, list[tuple[int, bytes]]] = {partition: [] for partition in opened.logs}
    for _ in range(150):
        chosen = rng.sample(sorted(model), rng.randint(1, len(model)))
        if rng.random() < 0.7:
            payload = rng.randbytes(rng.choice([10, storage.SHARED_BYTES_MIN, 9000]))
            with opened.transaction():
                bases = opened.append_to_each(chosen, batch(payload))
            for partition, base in zip(chosen, bases, strict=True):
                model[partition].append((base, payload))
        elif model[chosen[0]]:
            start = rng.choice(model[chosen[0]])[0]
            with opened.transaction():
                opened.truncate(chosen[0], start)
            model[chosen[0]] = [each for each in model[chosen[0]] if each[0] >= start]
        if rng.random() < 0.03:
            opened.close()
            opened = storage.Store(tmp_path, SETTINGS, CLOCK)
            topics = metadata.Catalogue(opened)
        assert all(contents(opened, each) == [payload for _, payload in model[each]] for each in chosen)
    for name in "ab":
        topics.delete(name)
    while opened.execute("SELECT count(*) FROM trash").get:
        with opened.transaction():
            log_cleaner.sweep(opened)
    assert payloads(opened) == opened.execute("SELECT count(*) FROM batches").get == 0
    opened.close()
