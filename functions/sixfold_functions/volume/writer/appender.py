"""The path of a write, from the caller's append to its result. The methods of `Appender` are in the order of its steps.

1. `append` queues the records, and waits for a future.
2. `run_sender` packs the waiting appends into batches, and sends each batch to the six storage nodes.
3. `run_receiver` reads the nodes' acknowledgements. The tracker counts them.
4. When four of six nodes have a batch, `complete_appends` sets the futures.

On the embedded bus, a batch and its acknowledgements take a shorter way: the sockets of `links.py`.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Sequence
from dataclasses import dataclass, field

from sixfold.bus import own_events
from sixfold.bus.base import Channel
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume import errors, topics
from sixfold_functions.volume.protocol import link, redo_codec
from sixfold_functions.volume.protocol.membership import Membership
from sixfold_functions.volume.protocol.reconfiguration import MembershipNotifier
from sixfold_functions.volume.protocol.recovery import Recovery, RecoveryState
from sixfold_functions.volume.protocol.sequencer import Append, Sequencer
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.settings import AppendResult, WriterSettings
from sixfold_functions.volume.writer.announcer import Announcer, RequestResult
from sixfold_functions.volume.writer.append_queue import AppendQueue, Waiter
from sixfold_functions.volume.writer.change_signal import ChangeSignal
from sixfold_functions.volume.writer.links import WriterLinks
from sixfold_functions.volume.writer.redo_sender import PartitionSender, RedoSender
from sixfold_functions.volume.writer.repair import GapRepair

GATHER_S = 0.01
"""Maximum time for which the writer waits to receive several acknowledgements in one read."""
_new_tuple = tuple.__new__
"""Creates a NamedTuple in half the time of its own constructor."""


@dataclass(kw_only=True, eq=False)
class Appender:
    """Makes appends durable on a write quorum. The writer starts `run_sender` and `run_receiver` as tasks."""

    volume: str
    writer_name: str
    settings: WriterSettings
    clock: clocks.Clock
    registry: TypeRegistry
    queue: AppendQueue
    sequencer: Sequencer[Waiter]
    redo: RedoSender
    sender: PartitionSender
    links: WriterLinks
    channel: Channel
    """Receives the acknowledgements."""
    tracker: QuorumTracker
    recovery: Recovery
    repairer: GapRepair
    notifier: MembershipNotifier
    announcer: Announcer
    send_due: asyncio.Event
    """Wakes `run_sender`. It is set for a new append, a durable batch, and new capacity of `sender` or `links`."""
    changed: ChangeSignal
    """Set after each acknowledgement on the bus."""
    _acked_at: dict[str, float] = field(default_factory=dict, init=False)

    async def append(self, records: Sequence[bytes], *, timeout_s: float | None = None) -> AppendResult:
        """Step 1: queues `records` as one unit, and waits until they are durable. See `VolumeWriter.append`."""
        if rejection := self.settings.limits.find_rejection_reason(records, self.queue.overhead_bytes):
            raise errors.VolumeLimitError(rejection)
        if timeout_s is None:
            timeout_s = self.settings.append_timeout_s

        future: asyncio.Future[AppendResult] = self._loop.create_future()
        # Not `Append[Waiter](…)`: the subscript would take twice as long as everything else in this call.
        append: Append[Waiter] = Append(records, future)
        remaining_s = timeout_s
        try:
            if self.queue.is_full():
                started_at = self.clock.monotonic()
                async with asyncio.timeout(timeout_s):
                    await self.queue.wait_for_capacity()
                remaining_s -= self.clock.monotonic() - started_at
            self.enqueue(append)
            self.queue.deadlines.add(future, remaining_s)
            return await future
        except TimeoutError:
            self.sequencer.withdraw(append)
            raise self._timeout_error(append, timeout_s) from None

    def enqueue(self, append: Append[Waiter]) -> None:
        """Queues an append for the next batch. Raises the writer's error if it has failed."""
        if self.queue.failure is not None:
            raise self.queue.failure
        self.sequencer.offer(append)
        self.send_due.set()

    async def run_sender(self) -> None:
        """Step 2: sends the waiting appends, until cancelled.

        It wakes in the next turn of the event loop, so all appends of this turn join one batch.
        """
        while True:
            await self.send_due.wait()
            self.send_due.clear()
            self.send_batches(linger=True)

    def send_batches(self, *, linger: bool) -> None:
        """Gives the waiting appends their LSNs, and sends them to the storage nodes in batches.

        If `linger` is true, a batch that is not full waits until the previous batch is durable.
        """
        if not self.recovery.is_established or self.queue.failure is not None:
            return
        while self._has_capacity():
            if linger and self.sequencer.should_linger():
                break
            batch = self.sequencer.next_batch(clocks.now_ms(self.clock))
            if batch is None:
                break
            event = self.redo.build_batch(batch)
            if not self.links.try_send(event):
                self.redo.send(event)  # to the six partitions of `volume.redo`
        self.queue.signal_capacity()

    def _has_capacity(self) -> bool:
        if self.links.router.is_active:
            return self.links.router.has_capacity()
        return self.sender.has_capacity()

    async def run_receiver(self) -> None:
        """Step 3: reads the acknowledgements in `volume.acks`, until cancelled."""
        decode = redo_codec.AckDecoder().decode
        while True:
            # Callers whose appends are durable append again, and the next batch is sent. Only then is it known how many
            # acknowledgements to expect.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            count = self._estimate_remaining_acks()
            wait_s = GATHER_S if count > 1 else clocks.compute_tick_delay_s(self.clock.monotonic(), topics.RECEIVE_S)

            for record in await topics.receive(self.channel, self.clock, wait_s=wait_s, count=count):
                event = decode(record.value or b"") or own_events.try_decode(self.registry, record)
                if isinstance(event, VolumeNodeAcknowledged) and event.volume == self.volume:
                    self.on_ack(event)

    def _estimate_remaining_acks(self) -> int:
        """Returns how many acknowledgements the oldest batch in flight still needs from the bus; at least 1."""
        awaited_lsn = self.sequencer.get_awaited_lsn()
        if not awaited_lsn or not self.recovery.is_established or self.links.router.is_active:
            return 1
        return max(1, self.tracker.estimate_remaining_acks(awaited_lsn))

    def on_ack(self, ack: VolumeNodeAcknowledged) -> None:
        """Counts a storage node's acknowledgement, notes its gaps, and completes the appends that are durable now.

        The writer fails with StaleWriterError if the node follows a newer writer.
        """
        now = self.clock.monotonic()
        self._acked_at[ack.node] = now
        if self.tracker.is_outdated(ack):
            return  # the channel repeats acknowledgements, also after newer ones

        has_advanced = self.tracker.on_ack(ack)  # four of six nodes have more records than before
        self.recovery.on_ack(ack, now)
        state = self.recovery.state
        if state is RecoveryState.SUPERSEDED:
            self.fail(errors.StaleWriterError(self.volume, self.writer_name, self.recovery.epoch, ack))
            return

        if ack.node not in self.tracker.acks:
            self.notifier.on_non_member_ack(ack)
        elif state in (RecoveryState.CATCHING_UP, RecoveryState.ESTABLISHED):
            self.repairer.on_ack(self.tracker.acks[ack.node])

        if state is RecoveryState.ESTABLISHED:
            self.links.connect(ack.node, self.on_link_response)
            if has_advanced:
                self.complete_appends()
        self.changed.set()

    def on_link_response(self, node: str, response: link.Response) -> None:
        """Counts the short acknowledgement that a node sends on its link. The link's socket calls this method."""
        self._acked_at[node] = self.clock.monotonic()
        has_advanced = self.links.router.on_response(node, response)
        if has_advanced and self.recovery.is_established:
            self.complete_appends()

    def complete_appends(self) -> None:
        """Step 4: gives the appends that are durable their results. Call it whenever the durable LSN has increased."""
        self.redo.durable_at_ms = clocks.now_ms(self.clock)
        for append in self.sequencer.on_durable(self.tracker.durable_lsn):
            future = append.waiter
            if future is not None and not future.done():
                future.set_result(_new_tuple(AppendResult, (append.first_lsn, append.last_lsn)))
            if append.request is not None:  # from another process, which reads its result in `volume.durable`
                self.announcer.add([RequestResult(append.request.request_id, append.first_lsn, append.last_lsn)])

        self.send_due.set()
        # After the next batch was sent. It usually carries the durable LSN, and then the announcer needs no timer.
        self._loop.call_soon(self.announcer.on_durable)

    def set_membership(self, membership: Membership) -> None:
        """Sets the nodes that get the batches, and whose acknowledgements count."""
        self.recovery.membership = membership
        self.tracker.set_membership(membership)
        self.sender.set_membership(membership)
        self.links.router.on_membership()
        self.repairer.plan.retain_nodes(membership.members)

    def fail(self, error: Exception) -> None:
        """Stops the writer with `error`, which all waiting and later appends raise."""
        self.queue.fail(error)
        self.changed.set()

    def _timeout_error(self, append: Append[Waiter], timeout_s: float) -> errors.QuorumLostError:
        if append.batched_count:
            lsns = f"LSNs {append.first_lsn} to {append.last_lsn}"
            outcome = f"It was not acknowledged, but {lsns} may still become durable."
        else:
            outcome = "None of its records was written."
        problem = f"an append is not durable after {timeout_s:g} s"
        return self.quorum_lost_error(problem, since=self.clock.monotonic() - timeout_s, outcome=outcome)

    def quorum_lost_error(self, problem: str, *, since: float, outcome: str) -> errors.QuorumLostError:
        """Creates the error for a timeout. It names the nodes that have sent an acknowledgement after `since`."""
        return errors.QuorumLostError(
            problem,
            [node for node, acked_at in self._acked_at.items() if acked_at >= since and node in self.tracker.acks],
            volume=self.volume,
            membership=self.recovery.membership,
            joining=self.tracker.list_joining_nodes(),
            outcome=outcome,
            cause=self.sender.last_error,
        )

    @functools.cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()
