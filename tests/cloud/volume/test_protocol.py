"""The decisions of a writer (batches, durable LSN, recovery, repairs) and of a node, where the simulation finds no error."""

from __future__ import annotations

import msgspec
import pytest
from tests.cloud.volume.sample_events import E1, E2, E3, ack, admission, batch, bump, truncation
from tests.support.waiting import deliver

from sixfold.testing import Harness
from sixfold_events.types.volume import VolumeRedoBatch, VolumeStatusChanged
from sixfold_functions.volume.handlers import track
from sixfold_functions.volume.protocol.acceptor import Acceptor, Redo
from sixfold_functions.volume.protocol.epoch import compute_next_epoch, format_epoch, make_epoch
from sixfold_functions.volume.protocol.gossip import summarize
from sixfold_functions.volume.protocol.log import ISLANDS_MAX
from sixfold_functions.volume.protocol.recovery import Recovery, RecoveryState
from sixfold_functions.volume.protocol.repair import RepairAction, RepairPlan
from sixfold_functions.volume.protocol.sequencer import Append, AppendRequestRef, RedoBatch, Sequencer, WriterLimits
from sixfold_functions.volume.protocol.tracker import QuorumTracker


def sequencer(**limits: int) -> Sequencer[str]:
    """One that starts at LSN 1."""
    writer_sequencer: Sequencer[str] = Sequencer(WriterLimits(**limits))
    writer_sequencer.start(E1, 0, 0)
    return writer_sequencer


def offer(writer_sequencer: Sequencer[str], name: str, *records: bytes) -> None:
    writer_sequencer.offer(Append(records, name))


def batches(writer_sequencer: Sequencer[str]) -> list[RedoBatch]:
    """All that can be sent now."""
    ready = []
    while (batch := writer_sequencer.next_batch()) is not None:
        ready.append(batch)
    return ready


@pytest.mark.parametrize(
    ("limits", "appends", "sent", "durable_lsn", "durable", "then"),
    [
        # whatever waits goes into one batch
        ({}, [2, 2, 2], [(1, 6, [2, 4, 6])], 4, ["0", "1"], []),
        # a batch ends at the end of an append
        ({"batch_records_max": 5}, [3, 3], [(1, 3, [3]), (4, 6, [6])], 3, ["0"], []),
        # a large append is cut, and durable only as a whole
        ({"batch_bytes_max": 4}, [5], [(1, 2, []), (3, 4, []), (5, 5, [5])], 4, [], []),
        # no LSN is given beyond the limit ahead of the durable one
        ({"ahead_records_max": 4}, [2, 2, 2], [(1, 4, [2, 4])], 2, ["0"], [(5, 6, [6])]),
        # payloads in memory are bounded
        ({"window_bytes_max": 3, "batch_bytes_max": 2}, [1, 1, 1], [(1, 1, [1]), (2, 2, [2])], 1, ["0"], [(3, 3, [3])]),
    ],
)
def test_appends_are_sent_in_batches_within_the_limits(
    limits: dict[str, int], appends: list[int], sent: object, durable_lsn: int, durable: object, then: object
) -> None:
    """Each append has so many records of two bytes."""

    def sends() -> list[tuple[int, int, list[int]]]:
        return [
            (redo_batch.first_lsn, redo_batch.last_lsn, redo_batch.consistency_points)
            for redo_batch in batches(writer_sequencer)
        ]

    writer_sequencer = sequencer(**limits)
    for number, count in enumerate(appends):
        offer(writer_sequencer, f"{number}", *[b"xx"] * count)
    assert sends() == sent
    assert [append.waiter for append in writer_sequencer.on_durable(durable_lsn)] == durable
    assert sends() == then


def test_an_append_waits_until_it_is_wholly_in_batches_and_can_be_withdrawn_only_without_an_lsn() -> None:
    writer_sequencer = sequencer(batch_bytes_max=4, window_bytes_max=4)
    cut = Append([b"xx"] * 3, "cut")
    second = Append([b"yyy"], "second")
    writer_sequencer.offer(cut)
    writer_sequencer.offer(second)
    batches(writer_sequencer)
    assert (cut.batched_count, writer_sequencer.count_waiting()) == (2, (2, 9))
    assert (writer_sequencer.withdraw(second), writer_sequencer.withdraw(cut)) == (True, False)
    assert (writer_sequencer.list_unfinished(), writer_sequencer.count_waiting()) == ([cut], (1, 6))
    writer_sequencer.on_durable(2)
    batches(writer_sequencer)
    assert writer_sequencer.count_waiting() == (0, 0)


def test_a_request_travels_with_its_last_record() -> None:
    writer_sequencer = sequencer(batch_bytes_max=2)
    writer_sequencer.offer(Append([b"xx", b"yy"], "w", AppendRequestRef("r1", 5)))
    first, second = batches(writer_sequencer)
    assert first.requests == []
    assert second.requests == [(AppendRequestRef("r1", 5), 2, 2)]


def test_timestamps_never_decrease_and_stay_above_the_last_heartbeat() -> None:
    writer_sequencer: Sequencer[str] = Sequencer(WriterLimits())
    writer_sequencer.start(E1, 0, 0, clock_ms=1_000)
    stamps = []
    for now_ms in (900, 1_200, 1_100):
        offer(writer_sequencer, "a", b"x")
        batch = writer_sequencer.next_batch(now_ms)
        assert batch is not None
        stamps.append(batch.committed_at_ms)
    assert stamps == [1_001, 1_200, 1_200]
    assert writer_sequencer.issue_heartbeat_timestamp(1_150) == 1_200
    assert writer_sequencer.issue_timestamp(1_150) == 1_201


NODES = ("a1", "a2", "b1", "b2", "c1", "c2")


def test_the_durable_lsn_is_rounded_down_to_a_consistency_point() -> None:
    tracker = QuorumTracker(epoch=E1)
    for node in NODES:
        tracker.on_ack(ack(node, 1007, cpl=1000))
    assert tracker.durable_lsn == 1000


def test_an_outdated_ack_is_ignored_and_a_new_incarnation_accepted() -> None:
    tracker = QuorumTracker(epoch=E1)
    tracker.on_ack(ack("a1", 9, sequence=5))
    tracker.on_ack(ack("a1", 3, sequence=4))
    assert tracker.acks["a1"].complete_lsn == 9
    tracker.on_ack(ack("a1", 3, sequence=1, incarnation=2))
    assert tracker.acks["a1"].complete_lsn == 3


def test_the_source_is_chosen_by_epoch_first_and_by_lsn_second() -> None:
    """A node that is ahead in number and behind in epoch holds what an earlier recovery annulled."""
    recovery = Recovery(7, grace_s=1.0)
    epoch = recovery.start(E2)
    for node, log_epoch, lsn in (("a1", E1, 12), ("b1", E2, 8), ("c1", E2, 7)):
        recovery.on_ack(ack(node, lsn, epoch=epoch, log_epoch=log_epoch), 0.0)
    recovery.on_time(2.0)
    assert recovery.epoch_start is not None
    assert (recovery.epoch_start.source.node, recovery.epoch_start.durable_lsn) == ("b1", 8)


def test_two_writers_that_start_together_have_different_epochs() -> None:
    assert compute_next_epoch(E1, 1) != compute_next_epoch(E1, 2)
    assert compute_next_epoch(E1, 0) > make_epoch(1, (1 << 32) - 1)
    assert format_epoch(make_epoch(7, 0xC0FFEE)) == "7.00c0ffee"


def test_a_gap_is_filled_when_it_persists_and_again_without_progress() -> None:
    plan = RepairPlan(delay_s=0.2, retry_s=2.0)
    acks = {"a1": ack("a1", 2, missing=(3, 4))}
    plan.on_ack(acks["a1"], E1, 0.0)
    assert plan.poll_actions(acks, 0.1) == []
    assert plan.poll_actions(acks, 0.3) == [RepairAction("a1", 3, 4)]
    plan.on_ack(acks["a1"], E1, 0.9)
    assert plan.poll_actions(acks, 1.0) == []
    assert plan.poll_actions(acks, 2.5, busy=["a1"]) == []
    assert plan.poll_actions(acks, 2.5) == [RepairAction("a1", 3, 4)]
    plan.on_ack(ack("a1", 4), E1, 3.0)
    assert plan.poll_actions({"a1": ack("a1", 4)}, 9.0) == []


def test_an_unresponsive_node_gets_periodic_probes_and_no_data() -> None:
    plan = RepairPlan(retry_s=2.0, silence_s_max=60.0)
    acks = {"a1": ack("a1", 0, missing=(1, 1000))}
    plan.on_ack(acks["a1"], E1, 0.0)
    sent = [(now, fill) for now in range(1, 500) for fill in plan.poll_actions(acks, float(now))]
    assert sent[0] == (1, RepairAction("a1", 1, 1000))
    assert {fill for _, fill in sent[1:]} == {RepairAction("a1", truncation=True)}
    assert 8 <= len(sent) <= 16
    plan.on_ack(acks["a1"], E1, 500.0)
    assert plan.poll_actions(acks, 600.0) == [RepairAction("a1", 1, 1000)]
    assert all(plan.poll_actions(acks, 60.0 * minute) for minute in range(11, 24 * 60)), "it is silent for a day"


def test_a_node_that_lost_its_log_is_admitted_when_it_lacks_nothing() -> None:
    plan = RepairPlan(delay_s=0.2)
    acks = {"a1": ack("a1", 0, epoch=E2, log_epoch=0, missing=(1, 9), joining=True)}
    plan.on_ack(acks["a1"], E2, 0.0)
    assert plan.poll_actions(acks, 0.0) == [RepairAction("a1", 1, 9)]
    acks = {"a1": ack("a1", 9, epoch=E2, joining=True)}
    plan.on_ack(acks["a1"], E2, 1.0)
    assert plan.poll_actions(acks, 1.5) == [RepairAction("a1", admission=True)]
    plan.on_ack(ack("a1", 9, epoch=E2), E2, 2.0)
    assert plan.list_nodes() == []


def test_a_node_that_lost_its_log_counts_neither_for_a_write_nor_for_a_recovery() -> None:
    """It may have acknowledged what it has not got any more."""
    tracker = QuorumTracker(epoch=E1)
    for node in NODES[:3]:
        tracker.on_ack(ack(node, 5))
    tracker.on_ack(ack("b2", 5, joining=True))
    assert tracker.durable_lsn == 0
    assert not tracker.is_established()
    tracker.on_ack(ack("b2", 5, sequence=2))
    assert tracker.durable_lsn == 5

    recovery = Recovery(7, grace_s=1.0)
    epoch = recovery.start()
    for node, joining in (("a1", False), ("b1", False), ("c1", True)):
        recovery.on_ack(ack(node, 1, epoch=epoch, log_epoch=0, joining=joining), 0.0)
    recovery.on_time(2.0)
    assert recovery.state is RecoveryState.BUMPING
    recovery.on_ack(ack("a1", 1, epoch=epoch, log_epoch=0, joining=True, incarnation=2), 3.0)
    recovery.on_ack(ack("c2", 1, epoch=epoch, log_epoch=0), 3.0)
    assert recovery.state is RecoveryState.BUMPING, "what a1 had promised went with its log"
    recovery.on_ack(ack("b2", 1, epoch=epoch, log_epoch=0), 3.0)
    assert recovery.state.value == "gathering"


def test_a_node_that_loses_its_log_while_others_are_waited_for_is_not_one_of_the_three() -> None:
    recovery = Recovery(7, grace_s=1.0)
    epoch = recovery.start()
    for node in ("a1", "a2", "b1"):
        recovery.on_ack(ack(node, 9 if node == "a1" else 5, epoch=epoch, log_epoch=E1), 0.0)
    recovery.on_ack(ack("a1", 0, epoch=epoch, log_epoch=0, joining=True, incarnation=2), 0.5)
    recovery.on_time(2.0)
    assert recovery.state is RecoveryState.BUMPING
    recovery.on_ack(ack("c1", 9, epoch=epoch, log_epoch=E1), 3.0)
    recovery.on_ack(ack("a1", 0, epoch=epoch, log_epoch=0, joining=True, incarnation=2, sequence=2), 3.5)
    recovery.on_time(5.0)
    assert recovery.state.value == "truncating", "without it there are three still"
    assert recovery.epoch_start is not None
    assert recovery.epoch_start.durable_lsn == 9


async def test_the_tracker_publishes_a_status_once_a_second_and_resets_for_a_new_epoch() -> None:
    lsns = dict(zip(NODES, range(9, 3, -1), strict=True))
    async with Harness(track) as harness:
        await deliver(harness, *(ack(node, 1) for node in NODES))
        assert len(await harness.emitted(VolumeStatusChanged)) == 1
        for node, lsn in lsns.items():
            await harness.advance(1.0)
            await deliver(harness, ack(node, lsn, sequence=2))
        status = (await harness.emitted(VolumeStatusChanged))[-1]
        assert (status.epoch, status.durable_lsn) == (E1, 6)
        assert {node.node: node.complete_lsn for node in status.nodes} == lsns
        await deliver(harness, ack("a1", 9, epoch=E2, log_epoch=E1, sequence=3), ack("a1", 4, sequence=1))
        row = (await harness.table(track, "volumes"))["default"]
        assert (row.epoch, row.durable_lsn, row.nodes["a1"].ack.epoch) == (E2, 0, E2)


def build_acceptor(*events: Redo) -> Acceptor[int]:
    """A node that read these."""
    acceptor: Acceptor[int] = Acceptor("default", "a1")
    acceptor.start(1)
    for location, event in enumerate(events):
        acceptor.apply(event, location)
    return acceptor


FRESH = (bump(E1), truncation(E1, 0, source=0))


def test_a_batch_of_an_unknown_newer_epoch_fences_but_does_not_count() -> None:
    """The broker may have lost a bump and a truncation."""
    acceptor = build_acceptor(*FRESH, batch(1, 2), batch(3, 3, epoch=E2, back=E1))
    node_ack = acceptor.build_acknowledgement()
    assert (node_ack.epoch, node_ack.log_epoch, node_ack.complete_lsn) == (E2, E1, 2)
    acceptor.apply(truncation(E2, 2, source=E1), 9)
    node_ack = acceptor.build_acknowledgement()
    assert (node_ack.log_epoch, node_ack.complete_lsn) == (E2, 3)


def test_a_node_reports_no_gap_before_it_knows_where_the_new_epoch_starts() -> None:
    summary = summarize(build_acceptor(*FRESH, batch(1, 5), batch(9, 9), bump(E2)), 5)
    assert (summary.epoch, summary.knows_epoch_start, summary.missing_last_lsn) == (E2, False, 0)


def test_durable_records_of_another_history_replace_a_copys_own_as_soon_as_all_of_them_are_there() -> None:
    acceptor = build_acceptor(*FRESH, batch(1, 2), batch(3, 5), bump(E3), truncation(E3, 99, source=E2))
    for location, (event, complete) in enumerate(
        [
            (batch(1, 2, epoch=E3, origin=E1), 5),
            (batch(3, 6, epoch=E3, origin=E2, back=E1, vdl=2), 5),  # its own 3 to 5 may be durable
            (batch(7, 8, epoch=E3, origin=E2, vdl=6), 6),
            (batch(9, 9, epoch=E3, origin=E2, vdl=6), 6),  # 7 to 9 are not certain yet
            (batch(10, 10, epoch=E3, origin=E2, vdl=9), 9),
        ]
    ):
        assert acceptor.apply(event, location)
        assert acceptor.build_acknowledgement().complete_lsn == complete
    node_ack = acceptor.build_acknowledgement()
    assert (node_ack.log_epoch, node_ack.missing_first_lsn) == (E1, 11)
    acceptor.apply(bump(E3 + 1), 51)
    acceptor.apply(truncation(E3 + 1, 99, source=E2), 52)
    assert acceptor.build_acknowledgement().missing_first_lsn == 10, "the next writer continues there"


def test_a_node_holds_only_what_may_still_change() -> None:
    acceptor = build_acceptor(*FRESH)
    for lsn in range(1, 101):
        acceptor.apply(batch(lsn, lsn, vdl=max(lsn - 3, 0)), lsn)
    released = acceptor.prefix.pop_final()
    assert [entry.first_lsn for entry in released] == list(range(1, 98))
    assert len(acceptor.state().prefix.entries) == 3
    filling = build_acceptor(*FRESH, bump(E2), truncation(E2, 20_000, source=E1))
    for lsn in range(1, 101):
        filling.apply(batch(lsn, lsn, epoch=E2, origin=E1, vdl=max(lsn - 3, 0)), lsn)
    assert len(filling.prefix.pop_final()) == 97
    assert len(filling.state().prefix.staged) == 3


def test_a_dropped_batch_beyond_a_gap_is_reported_missing_later() -> None:
    acceptor = build_acceptor(*FRESH)
    for lsn in range(2, ISLANDS_MAX + 10):
        acceptor.apply(batch(lsn, lsn), lsn)
    assert len(acceptor.state().prefix.out_of_order) == ISLANDS_MAX
    acceptor.apply(batch(1, 1), 9)
    node_ack = acceptor.build_acknowledgement()
    assert node_ack.complete_lsn == ISLANDS_MAX + 1
    assert (node_ack.missing_first_lsn, node_ack.missing_last_lsn) == (ISLANDS_MAX + 2, ISLANDS_MAX + 9)


def test_an_admission_counts_only_for_the_start_and_the_epoch_that_it_was_meant_for() -> None:
    acceptor: Acceptor[int] = Acceptor("default", "a1")
    acceptor.start(3)
    acceptor.join()  # it lost its log
    acceptor.apply(truncation(E2, 0, source=0), 0)
    assert not acceptor.apply(admission(0, epoch=E2, incarnation=2), 1)
    assert not acceptor.apply(admission(0, epoch=E2, incarnation=3, node="a2"), 2)
    assert not acceptor.apply(admission(0, epoch=E1, incarnation=3), 3)
    assert acceptor.joining
    acceptor.apply(admission(5, epoch=E2, incarnation=4), 4)
    acceptor.apply(truncation(E3, 0, source=E2), 5)
    acceptor.apply(batch(1, 5, epoch=E3), 6)
    assert acceptor.joining, "the next writer has to say it again"


def test_a_recovery_that_annuls_durable_records_is_not_obeyed() -> None:
    acceptor = build_acceptor(*FRESH, batch(1, 2), batch(3, 4, vdl=2), batch(5, 5, vdl=4), bump(E2))
    assert acceptor.apply(truncation(E2, 3, source=E1), 9) is False
    assert acceptor.last_truncation is not None
    assert acceptor.build_acknowledgement().complete_lsn == 5
    late = build_acceptor(*FRESH, batch(1, 2), batch(3, 4, vdl=2))
    late.apply(truncation(E1, 0, source=0), 9)
    assert late.last_truncation is None, "the beginning of its own epoch is old news"


def test_a_node_keeps_the_highest_stamp_that_it_stored() -> None:
    acceptor = build_acceptor(*FRESH, with_timestamp(batch(1, 2), 50))
    assert acceptor.apply(with_timestamp(batch(1, 2), 60), 9) is False  # known
    assert acceptor.build_acknowledgement().clock_ms == 50
    assert acceptor.apply(with_timestamp(batch(3, 2, points=[]), 70), 9) is True
    assert acceptor.apply(with_timestamp(batch(3, 2, points=[]), 65), 9) is False
    assert acceptor.build_acknowledgement().clock_ms == 70
    acceptor.apply(bump(E2), 10)
    assert (acceptor.build_acknowledgement().clock_ms, acceptor.build_acknowledgement().last_batch_ms) == (70, 0)


def with_timestamp(event: VolumeRedoBatch, committed_at_ms: int) -> VolumeRedoBatch:
    return msgspec.structs.replace(event, committed_at_ms=committed_at_ms)
