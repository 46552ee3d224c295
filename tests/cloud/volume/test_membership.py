"""Membership: its two steps, that quorums of one version and of the next always meet, and nodes that are replaced."""

from __future__ import annotations

import asyncio
import functools
import itertools
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.cloud.volume import in_process_cluster, test_client
from tests.cloud.volume.backup.sample_backups import backing_up, open_archive
from tests.cloud.volume.in_process_cluster import LONG_TIMEOUTS, InProcessVolume
from tests.cloud.volume.sample_events import E1, E2, E3, ack, bump, membership
from tests.support.examples import examples
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.backup import verify
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.cli.restore import _wait_for_first_exit
from sixfold_functions.volume.client import QuorumLostError, RequestRejectedError, WriterSettings
from sixfold_functions.volume.nodes import discovery, locations
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.acceptor import Acceptor
from sixfold_functions.volume.protocol.membership import INITIAL, Membership, MembershipError, from_event, to_event
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, Availability, NodeSets, Quorum
from sixfold_functions.volume.protocol.reconfiguration import (
    REMOVAL_NOTIFICATIONS_MAX,
    MembershipNotifier,
    plan_next_membership,
)
from sixfold_functions.volume.protocol.recovery import Recovery, RecoveryState
from sixfold_functions.volume.protocol.tracker import QuorumTracker

pytestmark = pytest.mark.timeout(400)
NODES = placement.NODES
CLOCK = clocks.SystemClock()
AFTER = ["a1", "b1", "b2", "c1", "c2", "a3"]
"""The members once a3 is instead of a2."""


def test_a_replacement_is_undone_and_neither_name_nor_number_is_used_again() -> None:
    undone = INITIAL.start_replacement("a2").commit().undo_replacement().commit()
    assert (undone.sets, undone.version) == ((NODES,), 2)
    assert undone.is_removed("a3")
    again = undone.start_replacement("a2")
    assert again.get_placement("a4") == placement.NodePlacement("a4", "a", 7)
    assert INITIAL.start_replacement("c1").change == ("c1", "c3")


@pytest.mark.parametrize(
    ("before", "step", "message"),
    [
        (
            INITIAL,
            lambda members: members.start_replacement("d1"),
            "d1 is not a node of this volume; expected one of a1, a2",
        ),
        (INITIAL, lambda members: members.undo_replacement(), "no node is being replaced"),
        (
            INITIAL.start_replacement("a2"),
            lambda members: members.finish_replacement(),
            "has not stored the last membership change yet",
        ),
        (
            INITIAL.start_replacement("a2"),
            lambda members: members.start_replacement("b1"),
            "has not stored the last membership change yet",
        ),
        (
            INITIAL.start_replacement("a2").commit(),
            lambda members: members.start_replacement("b1"),
            "a2 is already being replaced by a3",
        ),
    ],
)
def test_a_change_that_cannot_begin_says_why(before: Membership, step: object, message: str) -> None:
    with pytest.raises(MembershipError, match=message):
        step(before)  # type: ignore[operator]


def test_a_membership_is_the_same_after_its_event() -> None:
    joint = INITIAL.start_replacement("b2").with_epoch(E2)
    for members in (INITIAL, joint, joint.commit(), joint.commit().finish_replacement()):
        assert from_event(to_event(members, "default")) == members


@st.composite
def histories(draw: st.DrawFn) -> list[Membership]:
    """Every membership that a volume goes through, committed and not: some replacements, some of them undone."""
    current = INITIAL
    history = [INITIAL]
    for _ in range(draw(st.integers(1, 4))):
        joint = current.start_replacement(draw(st.sampled_from(current.members)))
        over = joint.commit().finish_replacement() if draw(st.booleans()) else joint.commit().undo_replacement()
        current = over.commit()
        history += [joint, joint.commit(), over, current]
    return history


@functools.cache
def quorums(sets: NodeSets, size: int) -> tuple[frozenset[str], ...]:
    """Every smallest choice of nodes that has `size` of each set, in an order."""
    nodes = sorted({node for members in sets for node in members})
    minimal: list[frozenset[str]] = []
    for count in range(size, 2 * size + 1):
        for candidate in map(frozenset, itertools.combinations(nodes, count)):
            enough = all(len(candidate & set(members)) >= size for members in sets)
            if enough and not any(smaller < candidate for smaller in minimal):
                minimal.append(candidate)
    return tuple(minimal)


@given(histories())
@examples(20)
def test_quorums_of_memberships_that_may_be_in_use_together_meet(history: list[Membership]) -> None:
    for before, after in itertools.pairwise(history):
        for first, second in ((before, after), (after, before), (after, after)):
            writes = quorums(first.quorum_sets, FOUR_OF_SIX.write)
            for read in (
                *quorums(second.quorum_sets, FOUR_OF_SIX.read),
                *quorums(second.quorum_sets, FOUR_OF_SIX.write),
            ):
                assert all(read & write for write in writes)


@given(histories(), st.data())
@examples(40)
def test_a_writer_with_an_old_membership_finds_the_newest(history: list[Membership], data: st.DataObject) -> None:
    """A read quorum of it holds a later word, unless it is the newest that is committed."""
    newest = data.draw(st.sampled_from([members for members in history if members.is_committed]))
    current = data.draw(st.sampled_from(history[: history.index(newest) + 1]))
    stored = dict.fromkeys((place.node for place in newest.placements), 0)
    for members in history[: history.index(newest) + 1]:
        if not members.is_committed:  # it was settled when just a write quorum of each set had stored it
            for node in data.draw(st.sampled_from(quorums(members.quorum_sets, FOUR_OF_SIX.write))):
                stored[node] = members.version
    versions = {members.version: members for members in history if not members.is_committed} | {0: INITIAL}
    while current.version < newest.version:
        read_quorum = data.draw(st.sampled_from(quorums(current.quorum_sets, FOUR_OF_SIX.read)))
        later = max(stored[node] for node in read_quorum)
        assert later > current.version
        current = versions[later]


def ack_with_membership(members: Membership, node: str, lsn: int, **fields: object) -> VolumeNodeAcknowledged:
    node_ack = ack(node, lsn, epoch=E1, **fields)  # type: ignore[arg-type]
    return msgspec.structs.replace(
        node_ack,
        membership_version=members.version,
        membership_epoch=members.epoch,
        membership_committed=members.is_committed,
    )


def test_a_version_is_committed_by_a_write_quorum_of_each_set_that_holds_everything_durable() -> None:
    joint = INITIAL.start_replacement("a2").with_epoch(E1)
    tracker = QuorumTracker(epoch=E1)
    for node in ("a1", "a2", "b1", "b2"):
        tracker.on_ack(ack(node, 9))
    assert tracker.durable_lsn == 9
    tracker.set_membership(joint)
    for node, lsn in (("a1", 9), ("a2", 9), ("b1", 9), ("b2", 9), ("c1", 8)):
        assert plan_next_membership(tracker) is None
        tracker.on_ack(ack_with_membership(joint, node, lsn, sequence=2))
    tracker.on_ack(ack_with_membership(joint, "a3", 9, joining=True))
    assert plan_next_membership(tracker) is None, "of the new set a1, b1 and b2 hold it"
    tracker.on_ack(ack_with_membership(joint, "c1", 9, sequence=3))
    assert plan_next_membership(tracker) == joint.commit()


def test_the_second_step_comes_once_the_new_node_counts() -> None:
    joint = INITIAL.start_replacement("a2").with_epoch(E1).commit()
    tracker = QuorumTracker(epoch=E1, membership=joint)
    for node in ("a1", "b1", "b2", "c1"):
        tracker.on_ack(ack_with_membership(joint, node, 9))
    tracker.on_ack(ack_with_membership(joint, "a3", 0, joining=True))
    assert plan_next_membership(tracker) is None
    tracker.on_ack(ack_with_membership(joint, "a3", 9, sequence=2))
    final = plan_next_membership(tracker)
    assert final == joint.finish_replacement()
    tracker.set_membership(final)
    for node in ("a1", "b1", "b2", "c1"):
        tracker.on_ack(ack_with_membership(final, node, 9, sequence=2))
    assert plan_next_membership(tracker) == final.commit()
    tracker.set_membership(final.commit())
    for node in ("a1", "b1"):
        tracker.on_ack(ack_with_membership(final, node, 20, sequence=3))
    for node in ("a2", "d1"):
        tracker.on_ack(ack_with_membership(final, node, 20, sequence=9))
    assert tracker.durable_lsn == 9
    assert "a2" not in tracker.acks


def test_nodes_are_notified_until_they_have_the_membership() -> None:
    notifier = MembershipNotifier(retry_s=1.0)
    joint = INITIAL.start_replacement("a2").with_epoch(E1)
    tracker = QuorumTracker(epoch=E1)
    for node in ("a1", "b1"):
        tracker.on_ack(ack(node, 9))
    assert notifier.poll_due_nodes(tracker, 0.0) == []
    tracker.set_membership(joint)
    assert notifier.poll_due_nodes(tracker, 0.0) == ["a1", "b1"]
    assert notifier.poll_due_nodes(tracker, 0.5) == []
    tracker.on_ack(ack_with_membership(joint, "a1", 9, sequence=2))
    assert notifier.poll_due_nodes(tracker, 1.5) == []
    assert notifier.poll_due_nodes(tracker, 2.5) == ["b1"]
    assert notifier.poll_due_nodes(tracker, 4.5) == [], "it says nothing any more"
    tracker.on_ack(ack("b1", 10, sequence=2))
    assert notifier.poll_due_nodes(tracker, 4.6) == ["b1"]
    tracker.set_membership(joint.commit())
    assert notifier.poll_due_nodes(tracker, 4.7) == ["a1", "b1"]
    assert all(notifier.poll_due_nodes(tracker, 60.0 * minute) for minute in range(1, 24 * 60)), (
        "they are silent for a day"
    )


def test_a_removed_node_is_notified_a_few_times_and_again_after_its_next_ack() -> None:
    notifier = MembershipNotifier()
    final = INITIAL.start_replacement("a2").commit().finish_replacement().commit().with_epoch(E1)
    tracker = QuorumTracker(epoch=E1, membership=final)
    for node in ("a2", "a4"):
        notifier.on_non_member_ack(ack(node, 9))
    notified = [notifier.poll_due_nodes(tracker, 100.0 * hour) for hour in range(20)]
    assert notified == [["a2"]] * REMOVAL_NOTIFICATIONS_MAX + [[]] * (20 - REMOVAL_NOTIFICATIONS_MAX)
    notifier.on_non_member_ack(ack("a2", 9, incarnation=2))
    assert notifier.poll_due_nodes(tracker, 3000.0) == ["a2"]


def report(recovery: Recovery, node: str, members: Membership = INITIAL) -> None:
    node_ack = ack_with_membership(members, node, 9)
    recovery.on_ack(msgspec.structs.replace(node_ack, epoch=recovery.epoch), 0.0)


def test_a_recovery_adopts_a_newer_membership_and_waits_for_its_members() -> None:
    joint = INITIAL.start_replacement("a2").with_epoch(E1)
    recovery = Recovery(7, grace_s=1.0)
    recovery.start(E1)
    report(recovery, "a1", joint)
    report(recovery, "a2")
    report(recovery, "b1")
    assert (recovery.state, recovery.list_nodes_with_newer_membership()) == (RecoveryState.BUMPING, ["a1"])
    assert recovery.update_membership(joint, 0.0), "of the new set only a1 and b1 have reported"
    assert not recovery.update_membership(joint, 0.0)
    report(recovery, "a3", joint)
    states = [recovery.state]
    report(recovery, "c1", joint.commit())
    recovery.on_time(5.0)
    states.append(recovery.state)  # what is committed is a later word
    assert recovery.update_membership(joint.commit(), 5.0)
    recovery.on_time(7.0)
    assert [*states, recovery.state] == [
        RecoveryState.COLLECTING_STATUS,
        RecoveryState.COLLECTING_STATUS,
        RecoveryState.TRUNCATING,
    ]


def test_a_non_member_neither_reports_nor_supersedes() -> None:
    recovery = Recovery(7, grace_s=1.0)
    recovery.start(E1)
    for node in ("a1", "b1", "x1", "a9"):
        report(recovery, node)
    assert (sorted(recovery.reports), recovery.state) == (["a1", "b1"], RecoveryState.BUMPING)
    recovery.on_ack(msgspec.structs.replace(ack("a3", 9), epoch=recovery.epoch + 9), 0.0)
    assert recovery.state is RecoveryState.BUMPING


def test_a_node_keeps_the_newest_membership_and_ignores_a_superseded_writer() -> None:
    acceptor = Acceptor[int]("default", "a2")
    acceptor.apply(bump(E1), 0)
    joint = INITIAL.start_replacement("a2")
    assert acceptor.apply(membership(joint.with_epoch(E1)), 0)
    assert not acceptor.apply(membership(joint.with_epoch(E1)), 0), "nothing new"
    assert acceptor.apply(membership(joint.with_epoch(E1).commit()), 0)
    assert acceptor.build_acknowledgement().membership_version == 1
    assert acceptor.apply(membership(INITIAL.with_epoch(E2)), 0), "a later writer had not heard of it"
    assert acceptor.epoch == E2
    assert acceptor.membership.sets == (NODES,)
    assert not acceptor.apply(membership(joint.commit().finish_replacement().with_epoch(E1)), 0)
    assert not acceptor.is_removed
    final = joint.commit().finish_replacement().with_epoch(E3)
    assert acceptor.apply(membership(final), 0)
    assert not acceptor.is_removed, "not committed"
    assert acceptor.apply(membership(final.commit()), 0)
    assert acceptor.is_removed


DRAWING = [
    # zone a  zone b  zone c   what can be done with six copies
    ("##      ##      ##", Availability.WRITE),  # no fault
    ("..      ##      ##", Availability.WRITE),  # a zone
    (".#      .#      ##", Availability.WRITE),  # two nodes in different zones
    ("..      .#      ##", Availability.READ),  # a zone and one more: AZ+1
    (".#      .#      .#", Availability.READ),  # one node in every zone
    ("..      ..      ##", Availability.PARTIAL),  # two zones
    ("..      ..      ..", Availability.NONE),
    # zone a                      zone b  zone c   while a3 replaces a2
    # a1   a2, replaced   a3, new
    (
        "#    .              .       ##      ##",
        Availability.WRITE,
    ),  # the old node is gone, the new one does not count yet
    (".    .              .       ##      ##", Availability.WRITE),  # the whole zone
    ("#    .              .       .#      ##", Availability.WRITE),
    (".    #              .       .#      ##", Availability.READ),  # four of the old set, three of the new one
    (".    .              #       .#      ##", Availability.READ),
    (".    .              .       .#      ##", Availability.READ),  # AZ+1
    ("#    #              #       ..      .#", Availability.READ),  # all of zone a, three of each set with c2
    ("#    .              #       ..      .#", Availability.PARTIAL),  # three of the new set, two of the old one
    ("#    #              .       ..      .#", Availability.PARTIAL),
]


@pytest.mark.parametrize(("drawing", "power"), DRAWING)
def test_availability_follows_from_the_nodes_that_respond(drawing: str, power: Availability) -> None:
    marks = drawing.replace(" ", "")
    membership = INITIAL if len(marks) == len(NODES) else INITIAL.start_replacement("a2")
    responding = [node for node, mark in zip(sorted(membership.members), marks, strict=True) if mark == "#"]
    assert FOUR_OF_SIX.compute_availability(responding, membership.quorum_sets) is power


@pytest.mark.parametrize(
    ("members", "lsns", "durable"),
    [
        (INITIAL, [9, 9, 9, 9, 0, 0], 9),
        (INITIAL, [4, 9, 5, 8, 6, 7], 6),
        (INITIAL, [9, 9, 9], 0),
        # a1, a2, b1, b2, c1, c2, and a3 that replaces a2
        (
            INITIAL.start_replacement("a2"),
            [9, 9, 9, 9, 5, 5, 0],
            5,
        ),  # four of the old set hold 9, of the new one only three
        (INITIAL.start_replacement("a2"), [9, 0, 9, 9, 5, 5, 9], 5),
        (INITIAL.start_replacement("a2"), [9, 9, 9, 9, 5, 5, 9], 9),
    ],
)
def test_the_durable_lsn_is_the_fourth_highest_in_each_set(members: Membership, lsns: list[int], durable: int) -> None:
    assert (
        FOUR_OF_SIX.compute_joint_durable_lsn(dict(zip(members.members, lsns, strict=False)), members.quorum_sets)
        == durable
    )


def is_safe(quorum: Quorum) -> bool:
    """Whether every recovery sees all durable writes, and two writers can never both write."""
    return quorum.write + quorum.read > quorum.nodes and 2 * quorum.write > quorum.nodes


def test_a_write_quorum_of_three_is_known_to_be_unsafe() -> None:
    assert is_safe(FOUR_OF_SIX)
    assert not is_safe(Quorum(write=3))
    assert not is_safe(Quorum(read=2))


async def test_serve_goes_on_when_a_replaced_node_exits() -> None:
    async def crash_later() -> int:
        for _ in range(10):
            await asyncio.sleep(0)
        return 1

    processes = {"a2": mock.Mock(wait=mock.AsyncMock(return_value=0)), "b1": mock.Mock(wait=crash_later)}
    assert await _wait_for_first_exit(mock.Mock(processes=processes), asyncio.Event()) == "b1"


async def test_a_replacement_whose_new_node_never_starts_is_cancelled(volume: InProcessVolume) -> None:
    async with volume.writer(settings=WriterSettings(replacement_wait_s=0.5)), volume.client() as client:
        replacement = await nodes.start_replacement(client, "a2", undo=False, timeout_s=HANG_TIMEOUT_S)
        with pytest.raises(nodes.NotReplacedError, match="was cancelled"):
            await nodes.watch(client, replacement, clock=CLOCK)
        assert client.membership.members == NODES
        assert (await nodes.start_replacement(client, "b1", undo=False, timeout_s=HANG_TIMEOUT_S)).replacement == "b3"


async def test_a_replacement_is_undone_and_a_lost_quorum_rejects_one(volume: InProcessVolume) -> None:
    async with volume.writer(settings=LONG_TIMEOUTS) as writer, volume.client() as client:
        await writer.append([b"one"])
        with pytest.raises(RequestRejectedError, match="c2 is not being replaced"):
            await client.replace("c2", undo=True)
        replacement = await nodes.start_replacement(client, "c2", undo=False, timeout_s=HANG_TIMEOUT_S)
        assert replacement.replacement == "c3"

        async def undone() -> bool:
            try:
                await client.replace("c2", undo=True)
            except RequestRejectedError:
                return False  # a quorum has not stored the first step yet
            return True

        await eventually(undone, "the undoing is taken")
        back = msgspec.structs.replace(replacement, undone=True, version=2)
        finished = await nodes.watch(client, back, clock=CLOCK)
        assert (finished.complete, finished.members) == (True, list(placement.NODES))
        await volume.start("c3")
        await eventually(lambda: volume.has_finished("c3"), "the node that was not needed ends")
        await volume.stop("a1", "a2", "b1")
        with (
            mock.patch("sixfold_functions.volume.nodes.node_client.COMMAND_TIMEOUT_S", 1.0),
            pytest.raises(QuorumLostError, match=r"c1 cannot be replaced: 3 of 6 .* Nothing was changed"),
        ):
            await nodes.start_replacement(client, "c1", undo=False, timeout_s=30.0)


async def test_a_replacement_waits_for_nodes_that_respond_slowly() -> None:
    async def read_status(timeout_s: float = 1.0) -> mock.Mock:
        return mock.Mock(writable=timeout_s > 5.0, nodes=[])

    replace = mock.AsyncMock(return_value=INITIAL.start_replacement("a2"))
    client = mock.Mock(volume="default", membership=INITIAL, status=read_status, replace=replace)
    assert (await nodes.start_replacement(client, "a2", undo=False, timeout_s=HANG_TIMEOUT_S)).replacement == "a3"


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_node_is_replaced_under_appends_and_everyone_learns_of_it(tmp_path: Path) -> None:
    """A backup and a replica that followed the old node, a replica that starts later, a scrub, a comparison."""
    directory = tmp_path / "backups"
    async with in_process_cluster.open_volume(tmp_path / "data") as volume:
        await volume.start(*(node for node in placement.NODES if node != "a1"))  # so that a2 is the near one
        async with (
            backing_up(volume, open_archive(directory)),
            volume.writer(settings=LONG_TIMEOUTS) as writer,
            volume.client() as client,
            test_client.following(volume, name="early", zone="a") as (early, applied),
        ):
            await writer.append([b"%d" % number for number in range(10)])
            assert early.node == "a2"
            await volume.start("a1")
            replacement = await nodes.start_replacement(client, "a2", undo=False, timeout_s=HANG_TIMEOUT_S)
            assert (replacement.replacement, replacement.version) == ("a3", 1)
            with pytest.raises(RequestRejectedError, match=r"(is already being replaced by a3|has not stored)"):
                await client.replace("b1")
            status = await client.status()
            assert (status.replaced, status.replacement, len(status.nodes)) == ("a2", "a3", 7)
            await volume.start("a3")
            assert (await nodes.watch(client, replacement, clock=CLOCK)).members == AFTER
            await eventually(lambda: volume.has_finished("a2"), "the old node ends", 60.0)
            with pytest.raises(RequestRejectedError, match="a2 is no longer a member"):
                await client.replace("a2")
            with pytest.raises(errors.UsageError, match="'a2' is not a node of volume default; expected one of a1, b1"):
                await client.read(1, 1, node="a2")

            await eventually(lambda: sorted(early.nodes) == sorted(AFTER), "the replica learns of it")
            appended = await writer.append([b"more"])
            assert await early.wait_for_lsn(appended.last_lsn, timeout_s=HANG_TIMEOUT_S) == appended.last_lsn
            assert early.node in AFTER
            async with test_client.following(volume, name="late", zone="a") as (late, all_of_it):
                assert (sorted(late.nodes), late.responding_nodes) == (sorted(AFTER), 6)
                await late.wait_for_lsn(appended.last_lsn, timeout_s=HANG_TIMEOUT_S)
                assert all_of_it.records == applied.records

            await eventually(lambda: volume.is_caught_up(appended.last_lsn), "all are level", 60.0)
            assert (await client.read(1, 100, node="a3", timeout_s=HANG_TIMEOUT_S)).payloads == applied.records
            await eventually(lambda: open_archive(directory).chain.last_lsn >= appended.last_lsn, "the backup goes on")
            started_ms = clocks.now_ms(CLOCK)
            await eventually(
                lambda: open_archive(directory).latest_ms > started_ms, "so does its latest restorable time"
            )
        await volume.start("a2")
        await eventually(lambda: volume.has_finished("a2"), "it ends again")
        assert await locations.list_processes(volume.bus, volume.registry) == [{"node": node} for node in AFTER]
        async with volume.writer("next", LONG_TIMEOUTS) as successor:
            assert successor.recovery.membership.version == 2
            assert (await successor.append([b"by the next writer"])).first_lsn == appended.last_lsn + 1
        await is_scrubbed_and_compared(volume, directory)


async def is_scrubbed_and_compared(volume: InProcessVolume, directory: Path) -> None:
    """By the six that are members now."""
    members = (await discovery.load(volume.bus, volume.registry, volume.name))[0].membership
    assert discovery.select_nodes(["all"], members.member_placements) == AFTER
    assert discovery.select_nodes(["c", "c2", "a3"], members.member_placements) == ["c1", "c2", "a3"]
    with pytest.raises(errors.UsageError, match="'a2' is neither a zone nor a node; expected some of: a, b, c, a1, b1"):
        discovery.select_nodes(["a2"], members.member_placements)
    reports = await nodes.request_scrub(volume.process("user"), AFTER, lambda report: None)
    assert {nodes.build_scrub_result(node, reports.get(node)).state for node in AFTER} == {"ok"}
    async with volume.client() as client:
        comparison = await verify.compare(open_archive(directory), members.members, client.node_client)
    assert comparison == (sorted(AFTER), [])
