"""A writer's cores in a simulated world."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from tests.models.volume import decoding
from tests.models.volume.gossip import LARGE_GAP_RECORDS, sync_all
from tests.models.volume.links import WriterLinks
from tests.models.volume.lossy import StillClock
from tests.models.volume.world import World

from sixfold_events.types.volume import VolumeEpochStarted
from sixfold_functions.volume.protocol import reconfiguration, recovery, repair, sequencer
from sixfold_functions.volume.protocol.membership import Membership, MembershipError, from_event, to_event
from sixfold_functions.volume.protocol.reconfiguration import MembershipNotifier
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.writer.redo_sender import RedoSender


class _OwnClock(StillClock):
    """A writer's clock, as wrong as it is."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer

    def now(self) -> float:
        return self._writer.now


class _KeepAll:
    """The retention of a volume whose nodes may delete nothing."""

    def compute_low_water(self, durable_lsn: int) -> int:
        return 0

    def compute_retention_limits(self, low_water_lsn: int) -> tuple[int, int]:
        return 0, 0


class Writer:
    """A writer's cores in a world: what `VolumeWriter` and its `Appender` do with them, without a loop."""

    def __init__(
        self, world: World, name: str, *, skew_s: float = 0.0, clock_rate: float = 1.0, hint: Membership | None = None
    ) -> None:
        self.world = world
        self.name = name
        self._skew_s = skew_s
        self._clock_rate = clock_rate
        hint = hint or max(world.announced, key=lambda membership: membership.key)
        self.recovery = recovery.Recovery(world.rng.getrandbits(32), grace_s=1.0, membership=hint, quorum=world.quorum)
        self.tracker = QuorumTracker(world.quorum, membership=hint)
        self.notifier = MembershipNotifier(retry_s=0.5, silence_s_max=1.0)
        self.planned: Callable[[Membership], Membership] = lambda membership: membership
        """Called with each membership before it is carried out: a test may plan another one."""
        self.sequencer = sequencer.Sequencer[None](sequencer.WriterLimits(batch_records_max=4, ahead_records_max=40))
        self.plan = repair.RepairPlan(
            delay_s=0.1,
            retry_s=0.5,
            behind_s=0.5,
            silence_s_max=1.0,
            large_gap_records=LARGE_GAP_RECORDS,
            large_gap_delay_s=0.6,
        )
        sender_class = decoding.RememberingSender if world.registry is decoding.REMEMBERING else RedoSender
        self.redo = sender_class(
            world, self.recovery, self.sequencer, _KeepAll(), volume="default", source=f"/{name}", clock=_OwnClock(self)
        )
        self.links = WriterLinks(world, self.tracker, self.redo)
        self.read = len(world.acks)
        self.count = 0
        self.acknowledged = 0
        """Records of which its clients were told."""
        world.newest_writer = name
        world.on_writer_created(self)
        self.start_epoch(0)

    @property
    def established(self) -> bool:
        return self.recovery.state is recovery.RecoveryState.ESTABLISHED

    @property
    def superseded(self) -> bool:
        return self.recovery.state is recovery.RecoveryState.SUPERSEDED

    @property
    def now(self) -> float:
        """By the writer's own clock."""
        return self.world.clock.seconds * self._clock_rate + self._skew_s

    def start_epoch(self, newest: int) -> None:
        epoch = self.recovery.start(newest)
        self.tracker.start_epoch(epoch)
        self.started_at = self.bumped_at = self.now
        self.bump()

    def bump(self) -> None:
        self.bumped_at = self.now
        self.redo.send(VolumeEpochStarted(volume="default", epoch=self.recovery.epoch, writer=self.name))

    def listen(self, count: int = 1 << 30) -> None:
        """Take up to `count` acknowledgements, and do what follows from them."""
        for ack in self.world.acks[self.read : self.read + count]:
            self.read += 1
            self.tracker.on_ack(ack)
            self.recovery.on_ack(ack, self.now)
            if ack.node not in self.tracker.acks:
                self.notifier.on_non_member_ack(ack)
            elif self.recovery.state in (recovery.RecoveryState.CATCHING_UP, recovery.RecoveryState.ESTABLISHED):
                self.plan.on_ack(self.tracker.acks[ack.node], self.recovery.epoch, self.now)
            if self.established:
                self.links.connect(ack.node)
        self.act()

    def read_responses(self, *, whole: bool) -> None:
        """Reads from its links, and not from the bus."""
        self.links.receive(whole=whole)
        if self.established:
            self.advance()

    # -- members ---------------------------------------------------------------------------------------------------

    @property
    def membership(self) -> Membership:
        return self.recovery.membership

    def _use(self, membership: Membership) -> None:
        self.recovery.membership = membership
        self.tracker.set_membership(membership)
        self.links.router.on_membership()
        self.plan.retain_nodes(membership.members)

    def _notify(self, nodes: Iterable[str]) -> None:
        if names := [node for node in nodes if node in self.world.placements]:
            self.redo.send(to_event(self.membership, "default"), *names)

    def _fetch_newer_membership(self) -> None:
        for node in self.recovery.list_nodes_with_newer_membership():
            storage_node = self.world.nodes.get(node)
            event = storage_node.acceptor.membership_event if storage_node is not None else None
            if event is None:
                self.recovery.reports.pop(node)
            elif self.recovery.update_membership(from_event(event), self.now):
                self.world.hits["membership learnt"] += 1
                self._use(from_event(event))
                self.bump()
                return

    def _activate(self, membership: Membership) -> None:
        recipients = dict.fromkeys((*self.membership.members, *reconfiguration.list_nodes_to_notify(membership)))
        for node, ack in self.tracker.acks.items():
            if node not in membership.members:
                self.notifier.on_non_member_ack(ack)
        self.world.announce(membership)
        self._use(membership)
        self.tracker.advance()
        self._notify(recipients)

    def replace(self, node: str) -> bool:
        """The first step. False where it cannot start."""
        reserved = [node_placement for membership in self.world.announced for node_placement in membership.placements]
        return self._change(lambda: self.membership.start_replacement(node, reserved))

    def undo(self) -> bool:
        """Back from a replacement that is not complete. False where there is none."""
        return self._change(lambda: self.membership.undo_replacement())

    def _change(self, make: Callable[[], Membership]) -> bool:
        if not self.established:
            return False
        try:
            membership = make()
        except MembershipError:
            return False
        self._activate(self.planned(membership))
        return True

    def _advance_change(self) -> None:
        while (following := reconfiguration.plan_next_membership(self.tracker)) is not None:
            self.world.hits["node replaced"] += (
                following.is_committed and following.version > 0 and not following.change
            )
            self._activate(self.planned(following))

    # -- writing ---------------------------------------------------------------------------------------------------

    def act(self) -> None:
        self.recovery.on_time(self.now)
        self._fetch_newer_membership()
        state = self.recovery.state
        if (
            state in (recovery.RecoveryState.BUMPING, recovery.RecoveryState.CATCHING_UP)
            and self.now - self.bumped_at > 1.0
        ):
            self.bump()
        if self.world.newest_writer != self.name and state is not recovery.RecoveryState.ESTABLISHED:
            return  # two that outbid each other forever are another test's
        if state is recovery.RecoveryState.IDLE or (
            state is recovery.RecoveryState.CATCHING_UP and self.now - self.started_at > 8.0
        ):
            self.start_epoch(0)
        elif state is recovery.RecoveryState.TRUNCATING:
            self.truncate()
        elif state is recovery.RecoveryState.CATCHING_UP and self.tracker.is_established():
            self.establish()
        if self.recovery.state in (recovery.RecoveryState.CATCHING_UP, recovery.RecoveryState.ESTABLISHED):
            self.fill()
            self._notify(self.notifier.poll_due_nodes(self.tracker, self.now))
        if self.established:
            self._advance_change()
            self.advance()

    def truncate(self) -> None:
        """All is gathered that is to be."""
        self.redo.send(self.redo.build_truncation(40))
        self.recovery.on_truncation_sent()
        self._use(self.membership.with_epoch(self.recovery.epoch))
        if self.membership.version:
            self._notify(reconfiguration.list_nodes_to_notify(self.membership))

    def establish(self) -> None:
        """A write quorum has what the epoch starts with."""
        epoch_start = self.recovery.epoch_start
        assert epoch_start is not None
        self.sequencer.start(
            self.recovery.epoch, epoch_start.durable_lsn, epoch_start.last_epoch, self.recovery.get_clock_ms()
        )
        self.recovery.on_write_quorum()
        for node in self.tracker.acks:
            self.links.connect(node)

    def advance(self) -> None:
        """What is durable is told to those who wait for it."""
        for append in self.sequencer.on_durable(self.tracker.durable_lsn):
            for index, data in enumerate(append.records):
                self.acknowledged += 1
                self.world.on_acknowledged(self, append.first_lsn + index, data)
                self.world.acknowledged[append.first_lsn + index] = data

    def fill(self) -> None:
        world = self.world
        for fill in self.plan.poll_actions(self.tracker.acks, self.now):
            if fill.truncation:
                self.redo.send(self.redo.build_truncation(40), fill.node)
            if fill.admission and not reconfiguration.needs_membership(self.tracker.acks[fill.node], self.membership):
                self.redo.send(self.redo.build_admission(self.tracker.acks[fill.node]), fill.node)
            if not fill.last_lsn:
                continue
            batches = self.redo.from_memory(fill.first_lsn, fill.last_lsn) if self.established else []
            for ack in [] if batches else sorted(self.tracker.acks.values(), key=lambda ack: -ack.complete_lsn):
                current = ack.epoch == ack.log_epoch == self.tracker.epoch
                if current and ack.node != fill.node and self._has_not_moved_on(ack.node):
                    batches = world.batches(ack.node, fill.first_lsn, fill.last_lsn)
                    if batches:
                        break
            for batch in batches:
                self.redo.resend(batch, fill.node)
                self.plan.on_sent(fill.node, batch.first_lsn + len(batch.payloads) - 1, self.now)

    def _has_not_moved_on(self, node: str) -> bool:
        """A node may obey another writer by now, so that its records need not be of this epoch's volume."""
        storage_node = self.world.nodes.get(node)
        return (
            storage_node is not None
            and storage_node.acceptor.epoch == storage_node.acceptor.log_epoch == self.recovery.epoch
        )

    def append(self, records: int = 1) -> None:
        data = self.world.payloads(self, records)
        self.count += records
        self.sequencer.offer(sequencer.Append(data, None))
        self.pump()

    def pump(self) -> None:
        while self.established and self.links.has_capacity():
            if (batch := self.sequencer.next_batch(int(self.now * 1000))) is None:
                break
            for point in batch.consistency_points:
                self.world.ends.add((point, batch.payloads[point - batch.first_lsn]))
            self.links.send(self.redo.build_batch(batch))

    def send_heartbeat(self) -> None:
        if self.established:
            self.redo.send(self.redo.build_heartbeat())

    def durable(self) -> dict[int, bytes]:
        """The volume as this writer would read it: durable records, from a copy of its epoch."""
        records: dict[int, bytes] = {}
        last_lsn = self.tracker.durable_lsn
        for node in sorted(self.tracker.get_voting_acks()):
            if node in self.world.nodes and self.tracker.acks[node].complete_lsn >= last_lsn:
                lsn = self.world.nodes[node].compacted_lsn + 1
                while lsn <= last_lsn and (batches := self.world.batches(node, lsn, last_lsn)):
                    for batch in batches:
                        for index, data in enumerate(batch.payloads):
                            records[batch.first_lsn + index] = data
                        lsn = batch.first_lsn + len(batch.payloads)
                if node in self.world.nodes:  # else it was found to be damaged
                    return {lsn: data for lsn, data in records.items() if lsn <= last_lsn}
        return {}


def is_at_rest(world: World, writer: Writer) -> bool:
    """Whether all that runs is level, and knows it: nothing more would come of waiting."""
    members = writer.membership.members
    lsn = writer.tracker.durable_lsn
    idle = writer.read == len(world.acks) and not writer.plan.list_nodes() and not writer.sequencer.list_unfinished()
    return (
        writer.established
        and idle
        and writer.membership.is_committed
        and writer.membership.change is None
        and lsn == writer.sequencer.last_lsn
        and set(world.nodes) == set(members) == set(writer.tracker.get_voting_acks())
        and all(
            (ack.complete_lsn, ack.commit_lsn) == (lsn, lsn)
            and not reconfiguration.needs_membership(ack, writer.membership)
            for ack in writer.tracker.acks.values()
        )
    )


def stabilize(world: World, writer: Writer, *, rounds: int = 60, resting: bool = False) -> None:
    """Everything is up and delivers until the writer has the volume and all nodes are level.

    Once they rest nothing more is waited for if `resting`. Nodes reset their logs meanwhile: a write quorum may need
    one that lacks what nobody keeps.
    """
    for _ in range(rounds):
        world.deliver_all()
        sync_all(world)
        writer.read_responses(whole=True)
        writer.listen()
        writer.pump()
        writer.links.tick()
        if resting and is_at_rest(world, writer):
            break
        writer.send_heartbeat()
        world.clock.seconds += 0.3
    assert writer.established, (writer.recovery.state, writer.tracker.acks)
