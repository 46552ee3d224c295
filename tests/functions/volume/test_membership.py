"""Membership: its two steps, that quorums of one version and of the next always meet, and copies that are replaced."""

from __future__ import annotations

import asyncio
import functools
import itertools
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.functions.volume import in_process_cluster, test_client
from tests.functions.volume.backup.sample_backups import backing_up, opened
from tests.functions.volume.in_process_cluster import PATIENT, InsideVolume
from tests.functions.volume.sample_events import E1, E2, E3, ack, bump, membership
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold import errors
from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume import discovery
from sixfold_functions.volume.backup import verify
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.cli.restore import _first_end
from sixfold_functions.volume.client import QuorumLostError, RequestRefusedError, WriterSettings
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.acceptor import Acceptor
from sixfold_functions.volume.protocol.membership import FIRST, Membership, MembershipError, event_of, of_event
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, Power, Quorum, Sets
from sixfold_functions.volume.protocol.recovery import Recovery, State
from sixfold_functions.volume.protocol.tracker import OTHERS_TOLD_MAX, MembershipNotifier, QuorumTracker, following

pytestmark = pytest.mark.timeout(400)
COPIES = placement.COPIES
CLOCK = clocks.SystemClock()
AFTER = ["a1", "b1", "b2", "c1", "c2", "a3"]
"""The members once a3 is in the place of a2."""


def test_a_replacement_is_undone_and_neither_name_nor_number_is_used_again() -> None:
    undone = FIRST.replacing("a2").settle().undone().settle()
    assert (undone.sets, undone.version) == ((COPIES,), 2)
    assert undone.is_removed("a3")
    again = undone.replacing("a2")
    assert again.place("a4") == placement.Place("a4", "a", 7)
    assert FIRST.replacing("c1").change == ("c1", "c3")


@pytest.mark.parametrize(
    ("before", "step", "says"),
    [
        (FIRST, lambda each: each.replacing("d1"), "d1 is not a copy of this volume; expected one of a1, a2"),
        (FIRST, lambda each: each.undone(), "no copy is being replaced"),
        (FIRST.replacing("a2"), lambda each: each.replaced(), "has not stored the last membership change yet"),
        (FIRST.replacing("a2"), lambda each: each.replacing("b1"), "has not stored the last membership change yet"),
        (FIRST.replacing("a2").settle(), lambda each: each.replacing("b1"), "a2 is already being replaced by a3"),
    ],
)
def test_a_change_that_cannot_begin_says_why(before: Membership, step: object, says: str) -> None:
    with pytest.raises(MembershipError, match=says):
        step(before)  # type: ignore[operator]


def test_a_membership_is_the_same_after_its_event() -> None:
    joint = FIRST.replacing("b2").of_epoch(E2)
    for each in (FIRST, joint, joint.settle(), joint.settle().replaced()):
        assert of_event(event_of(each, "default")) == each


@st.composite
def histories(draw: st.DrawFn) -> list[Membership]:
    """Every membership that a volume goes through, settled and not: some replacements, some of them undone."""
    now, found = FIRST, [FIRST]
    for _ in range(draw(st.integers(1, 4))):
        joint = now.replacing(draw(st.sampled_from(now.members)))
        over = joint.settle().replaced() if draw(st.booleans()) else joint.settle().undone()
        now = over.settle()
        found += [joint, joint.settle(), over, now]
    return found


@functools.cache
def quorums(sets: Sets, size: int) -> tuple[frozenset[str], ...]:
    """Every smallest choice of copies that has `size` of each set, in an order."""
    copies = sorted({copy for members in sets for copy in members})
    found: list[frozenset[str]] = []
    for count in range(size, 2 * size + 1):
        for each in map(frozenset, itertools.combinations(copies, count)):
            enough = all(len(each & set(members)) >= size for members in sets)
            if enough and not any(smaller < each for smaller in found):
                found.append(each)
    return tuple(found)


@given(histories())
@settings(max_examples=20)
def test_quorums_of_memberships_that_may_be_in_use_together_meet(history: list[Membership]) -> None:
    for before, after in itertools.pairwise(history):
        for one, other in ((before, after), (after, before), (after, after)):
            writes = quorums(one.counting, FOUR_OF_SIX.write)
            for read in (*quorums(other.counting, FOUR_OF_SIX.read), *quorums(other.counting, FOUR_OF_SIX.write)):
                assert all(read & write for write in writes)


@given(histories(), st.data())
@settings(max_examples=40)
def test_a_writer_with_an_old_membership_learns_the_newest(history: list[Membership], data: st.DataObject) -> None:
    """A read quorum of it holds a later word, unless it is the newest that is settled."""
    newest = data.draw(st.sampled_from([each for each in history if each.settled]))
    known = data.draw(st.sampled_from(history[: history.index(newest) + 1]))
    stored = dict.fromkeys((place.copy for place in newest.places), 0)
    for each in history[: history.index(newest) + 1]:
        if not each.settled:  # it was settled when just a write quorum of each set had stored it
            for copy in data.draw(st.sampled_from(quorums(each.counting, FOUR_OF_SIX.write))):
                stored[copy] = each.version
    versions = {each.version: each for each in history if not each.settled} | {0: FIRST}
    while known.version < newest.version:
        heard = data.draw(st.sampled_from(quorums(known.counting, FOUR_OF_SIX.read)))
        later = max(stored[copy] for copy in heard)
        assert later > known.version
        known = versions[later]


def having(told: Membership, copy: str, lsn: int, **said: object) -> VolumeNodeAcknowledged:
    word = ack(copy, lsn, epoch=E1, **said)  # type: ignore[arg-type]
    return msgspec.structs.replace(
        word, membership_version=told.version, membership_epoch=told.epoch, membership_settled=told.settled
    )


def test_a_version_is_settled_by_a_write_quorum_of_each_set_that_holds_everything_durable() -> None:
    joint = FIRST.replacing("a2").of_epoch(E1)
    tracker = QuorumTracker(epoch=E1)
    for copy in ("a1", "a2", "b1", "b2"):
        tracker.on_ack(ack(copy, 9))
    assert tracker.durable_lsn == 9
    tracker.use(joint)
    for copy, lsn in (("a1", 9), ("a2", 9), ("b1", 9), ("b2", 9), ("c1", 8)):
        assert following(tracker) is None
        tracker.on_ack(having(joint, copy, lsn, sequence=2))
    tracker.on_ack(having(joint, "a3", 9, joining=True))
    assert following(tracker) is None, "of the new set a1, b1 and b2 hold it"
    tracker.on_ack(having(joint, "c1", 9, sequence=3))
    assert following(tracker) == joint.settle()


def test_the_second_step_comes_once_the_new_copy_counts() -> None:
    joint = FIRST.replacing("a2").of_epoch(E1).settle()
    tracker = QuorumTracker(epoch=E1, membership=joint)
    for copy in ("a1", "b1", "b2", "c1"):
        tracker.on_ack(having(joint, copy, 9))
    tracker.on_ack(having(joint, "a3", 0, joining=True))
    assert following(tracker) is None
    tracker.on_ack(having(joint, "a3", 9, sequence=2))
    done = following(tracker)
    assert done == joint.replaced()
    tracker.use(done)
    for copy in ("a1", "b1", "b2", "c1"):
        tracker.on_ack(having(done, copy, 9, sequence=2))
    assert following(tracker) == done.settle()
    tracker.use(done.settle())
    for copy in ("a1", "b1"):
        tracker.on_ack(having(done, copy, 20, sequence=3))
    for copy in ("a2", "d1"):
        tracker.on_ack(having(done, copy, 20, sequence=9))
    assert tracker.durable_lsn == 9
    assert "a2" not in tracker.copies


def test_copies_are_told_until_they_have_the_word() -> None:
    telling, joint = MembershipNotifier(retry_s=1.0), FIRST.replacing("a2").of_epoch(E1)
    tracker = QuorumTracker(epoch=E1)
    for copy in ("a1", "b1"):
        tracker.on_ack(ack(copy, 9))
    assert telling.due(tracker, 0.0) == []
    tracker.use(joint)
    assert telling.due(tracker, 0.0) == ["a1", "b1"]
    assert telling.due(tracker, 0.5) == []
    tracker.on_ack(having(joint, "a1", 9, sequence=2))
    assert telling.due(tracker, 1.5) == []
    assert telling.due(tracker, 2.5) == ["b1"]
    assert telling.due(tracker, 4.5) == [], "it says nothing any more"
    tracker.on_ack(ack("b1", 10, sequence=2))
    assert telling.due(tracker, 4.6) == ["b1"]
    tracker.use(joint.settle())
    assert telling.due(tracker, 4.7) == ["a1", "b1"]
    assert all(telling.due(tracker, 60.0 * minute) for minute in range(1, 24 * 60)), "they are silent for a day"


def test_a_removed_copy_is_told_some_times_and_again_once_it_speaks() -> None:
    telling, done = MembershipNotifier(), FIRST.replacing("a2").settle().replaced().settle().of_epoch(E1)
    tracker = QuorumTracker(epoch=E1, membership=done)
    for copy in ("a2", "a4"):
        telling.on_other(ack(copy, 9))
    told = [telling.due(tracker, 100.0 * hour) for hour in range(20)]
    assert told == [["a2"]] * OTHERS_TOLD_MAX + [[]] * (20 - OTHERS_TOLD_MAX)
    telling.on_other(ack("a2", 9, incarnation=2))
    assert telling.due(tracker, 3000.0) == ["a2"]


def reported(recovery: Recovery, copy: str, told: Membership = FIRST) -> None:
    word = having(told, copy, 9)
    recovery.on_ack(msgspec.structs.replace(word, epoch=recovery.epoch), 0.0)


def test_a_recovery_that_hears_of_a_newer_membership_learns_it_and_waits_for_its_members() -> None:
    joint = FIRST.replacing("a2").of_epoch(E1)
    recovery = Recovery(7, grace_s=1.0)
    recovery.begin(E1)
    reported(recovery, "a1", joint)
    reported(recovery, "a2")
    reported(recovery, "b1")
    assert (recovery.state, recovery.newer()) == (State.BUMPING, ["a1"])
    assert recovery.learn(joint, 0.0), "of the new set only a1 and b1 have reported"
    assert not recovery.learn(joint, 0.0)
    reported(recovery, "a3", joint)
    states = [recovery.state]
    reported(recovery, "c1", joint.settle())
    recovery.on_time(5.0)
    states.append(recovery.state)  # what is settled is a later word
    assert recovery.learn(joint.settle(), 5.0)
    recovery.on_time(7.0)
    assert [*states, recovery.state] == [State.GATHERING, State.GATHERING, State.TRUNCATING]


def test_a_stranger_neither_reports_nor_supersedes() -> None:
    recovery = Recovery(7, grace_s=1.0)
    recovery.begin(E1)
    for copy in ("a1", "b1", "x1", "a9"):
        reported(recovery, copy)
    assert (sorted(recovery.reports), recovery.state) == (["a1", "b1"], State.BUMPING)
    recovery.on_ack(msgspec.structs.replace(ack("a3", 9), epoch=recovery.epoch + 9), 0.0)
    assert recovery.state is State.BUMPING


def test_a_copy_keeps_the_newest_word_and_none_of_a_writer_that_was_followed() -> None:
    node = Acceptor[int]("default", "a2")
    node.take(bump(E1), 0)
    joint = FIRST.replacing("a2")
    assert node.take(membership(joint.of_epoch(E1)), 0)
    assert not node.take(membership(joint.of_epoch(E1)), 0), "nothing new"
    assert node.take(membership(joint.of_epoch(E1).settle()), 0)
    assert node.acknowledgement().membership_version == 1
    assert node.take(membership(FIRST.of_epoch(E2)), 0), "a later writer had not heard of it"
    assert node.epoch == E2
    assert node.membership.sets == (COPIES,)
    assert not node.take(membership(joint.settle().replaced().of_epoch(E1)), 0)
    assert not node.removed
    done = joint.settle().replaced().of_epoch(E3)
    assert node.take(membership(done), 0)
    assert not node.removed, "not settled"
    assert node.take(membership(done.settle()), 0)
    assert node.removed


DRAWING = [
    # zone a  zone b  zone c   what can be done with six copies
    ("##      ##      ##", Power.WRITE),  # no fault
    ("..      ##      ##", Power.WRITE),  # a zone
    (".#      .#      ##", Power.WRITE),  # two copies in different zones
    ("..      .#      ##", Power.READ),  # a zone and one more: AZ+1
    (".#      .#      .#", Power.READ),  # one copy in every zone
    ("..      ..      ##", Power.PARTIAL),  # two zones
    ("..      ..      ..", Power.NONE),
    # zone a                      zone b  zone c   while a3 replaces a2
    # a1   a2, replaced   a3, new
    ("#    .              .       ##      ##", Power.WRITE),  # the old copy is gone, the new one does not count yet
    (".    .              .       ##      ##", Power.WRITE),  # the whole zone
    ("#    .              .       .#      ##", Power.WRITE),
    (".    #              .       .#      ##", Power.READ),  # four of the old set, three of the new one
    (".    .              #       .#      ##", Power.READ),
    (".    .              .       .#      ##", Power.READ),  # AZ+1
    ("#    #              #       ..      .#", Power.READ),  # all of zone a, three of each set with c2
    ("#    .              #       ..      .#", Power.PARTIAL),  # three of the new set, two of the old one
    ("#    #              .       ..      .#", Power.PARTIAL),
]


@pytest.mark.parametrize(("drawing", "power"), DRAWING)
def test_what_a_volume_can_do_with_the_copies_that_answer(drawing: str, power: Power) -> None:
    marks = drawing.replace(" ", "")
    membership = FIRST if len(marks) == len(COPIES) else FIRST.replacing("a2")
    answering = [copy for copy, mark in zip(sorted(membership.members), marks, strict=True) if mark == "#"]
    assert FOUR_OF_SIX.power(answering, membership.counting) is power


@pytest.mark.parametrize(
    ("told", "lsns", "durable"),
    [
        (FIRST, [9, 9, 9, 9, 0, 0], 9),
        (FIRST, [4, 9, 5, 8, 6, 7], 6),
        (FIRST, [9, 9, 9], 0),
        # a1, a2, b1, b2, c1, c2, and a3 that replaces a2
        (FIRST.replacing("a2"), [9, 9, 9, 9, 5, 5, 0], 5),  # four of the old set hold 9, of the new one only three
        (FIRST.replacing("a2"), [9, 0, 9, 9, 5, 5, 9], 5),
        (FIRST.replacing("a2"), [9, 9, 9, 9, 5, 5, 9], 9),
    ],
)
def test_the_durable_lsn_is_the_fourth_highest_in_each_set(told: Membership, lsns: list[int], durable: int) -> None:
    assert FOUR_OF_SIX.joint_durable_lsn(dict(zip(told.members, lsns, strict=False)), told.counting) == durable


def test_a_write_quorum_of_three_is_known_to_be_unsafe() -> None:
    assert FOUR_OF_SIX.is_safe()
    assert not Quorum(write=3).is_safe()
    assert not Quorum(read=2).is_safe()


async def test_serve_goes_on_when_a_replaced_copy_exits() -> None:
    async def crash_later() -> int:
        for _ in range(10):
            await asyncio.sleep(0)
        return 1

    processes = {"a2": mock.Mock(wait=mock.AsyncMock(return_value=0)), "b1": mock.Mock(wait=crash_later)}
    assert await _first_end(mock.Mock(processes=processes), asyncio.Event()) == "b1"


async def test_a_replacement_whose_new_copy_never_starts_is_cancelled(volume: InsideVolume) -> None:
    async with volume.writer(settings=WriterSettings(replacement_wait_s=0.5)), volume.client() as client:
        begun = await nodes.begin(client, "a2", undo=False, timeout_s=30.0)
        with pytest.raises(nodes.NotReplacedError, match="was cancelled"):
            await nodes.watch(client, begun, clock=CLOCK)
        assert client.membership.members == COPIES
        assert (await nodes.begin(client, "b1", undo=False, timeout_s=30.0)).replacement == "b3"


async def test_a_replacement_is_undone_and_a_lost_quorum_refuses_one(volume: InsideVolume) -> None:
    async with volume.writer(settings=PATIENT) as writer, volume.client() as client:
        await writer.append([b"one"])
        with pytest.raises(RequestRefusedError, match="c2 is not being replaced"):
            await client.replace("c2", undo=True)
        begun = await nodes.begin(client, "c2", undo=False, timeout_s=30.0)
        assert begun.replacement == "c3"

        async def undone() -> bool:
            try:
                await client.replace("c2", undo=True)
            except RequestRefusedError:
                return False  # a quorum has not stored the first step yet
            return True

        await eventually(undone, "the undoing is taken")
        back = msgspec.structs.replace(begun, undone=True, version=2)
        done = await nodes.watch(client, back, clock=CLOCK)
        assert (done.complete, done.members) == (True, list(placement.COPIES))
        await volume.start("c3")
        await eventually(lambda: volume.ended("c3"), "the copy that was not needed ends")
        await volume.stop("a1", "a2", "b1")
        with pytest.raises(QuorumLostError, match=r"c1 cannot be replaced: 3 of 6 .* Nothing was changed"):
            await nodes.begin(client, "c1", undo=False, timeout_s=30.0)


@pytest.mark.slow
async def test_a_copy_is_replaced_under_appends_and_everyone_learns_of_it(tmp_path: Path) -> None:
    """A backup and a replica that followed the old copy, a replica that begins later, a scrub, a comparison."""
    folder = tmp_path / "backups"
    async with in_process_cluster.opened(tmp_path / "data") as volume:
        await volume.start(*(copy for copy in placement.COPIES if copy != "a1"))  # so that a2 is the near one
        async with (
            backing_up(volume, opened(folder)),
            volume.writer(settings=PATIENT) as writer,
            volume.client() as client,
            test_client.following(volume, name="early", zone="a") as (early, applied),
        ):
            await writer.append([b"%d" % number for number in range(10)])
            assert early.copy == "a2"
            await volume.start("a1")
            begun = await nodes.begin(client, "a2", undo=False, timeout_s=30.0)
            assert (begun.replacement, begun.version) == ("a3", 1)
            with pytest.raises(RequestRefusedError, match=r"(is already being replaced by a3|has not stored)"):
                await client.replace("b1")
            status = await client.status()
            assert (status.replaced, status.replacement, len(status.copies)) == ("a2", "a3", 7)
            await volume.start("a3")
            assert (await nodes.watch(client, begun, clock=CLOCK)).members == AFTER
            await eventually(lambda: volume.ended("a2"), "the old copy ends", 60.0)
            with pytest.raises(RequestRefusedError, match="a2 is no longer a member"):
                await client.replace("a2")
            with pytest.raises(errors.UsageError, match="'a2' is not a copy of volume default; expected one of a1, b1"):
                await client.read(1, 1, copy="a2")

            await eventually(lambda: sorted(early.copies) == sorted(AFTER), "the replica learns of it")
            done = await writer.append([b"more"])
            assert await early.reached(done.last_lsn, timeout_s=30.0) == done.last_lsn
            assert early.copy in AFTER
            async with test_client.following(volume, name="late", zone="a") as (late, all_of_it):
                assert (sorted(late.copies), late.answering) == (sorted(AFTER), 6)
                await late.reached(done.last_lsn, timeout_s=30.0)
                assert all_of_it.records == applied.records

            await eventually(lambda: volume.is_level(done.last_lsn), "all are level", 60.0)
            assert (await client.read(1, 100, copy="a3", timeout_s=30.0)).payloads == applied.records
            await eventually(lambda: opened(folder).chain.last_lsn >= done.last_lsn, "the backup goes on")
            began_ms = clocks.now_ms(CLOCK)
            await eventually(lambda: opened(folder).latest_ms > began_ms, "so does its latest restorable time")
        await volume.start("a2")
        await eventually(lambda: volume.ended("a2"), "it ends again")
        assert await discovery.current(volume.bus, volume.registry) == [{"copy": copy} for copy in AFTER]
        async with volume.writer("next", PATIENT) as successor:
            assert successor.recovery.membership.version == 2
            assert (await successor.append([b"by the next writer"])).first_lsn == done.last_lsn + 1
        await is_scrubbed_and_compared(volume, folder)


async def is_scrubbed_and_compared(volume: InsideVolume, folder: Path) -> None:
    """By the six that are members now."""
    members = (await discovery.load(volume.bus, volume.registry, volume.name))[0].membership
    assert discovery.named(["all"], members.member_places) == AFTER
    assert discovery.named(["c", "c2", "a3"], members.member_places) == ["c1", "c2", "a3"]
    with pytest.raises(errors.UsageError, match="'a2' is neither a zone nor a copy; expected some of: a, b, c, a1, b1"):
        discovery.named(["a2"], members.member_places)
    said = await nodes.ask(volume.process("user"), AFTER, lambda report: None)
    assert {nodes.result_of(copy, said.get(copy)).state for copy in AFTER} == {"whole"}
    async with volume.client() as client:
        found = await verify.compare(volume.bus, opened(folder), members.members, client.reader, volume.registry)
    assert found == (sorted(AFTER), [])
