"""The writer of a volume, which any process can run:

`async with VolumeWriter(bus, …) as writer: await writer.append(…)`.

The writer takes over the volume, assigns LSNs and sends each batch to the nodes, through the bus or over links
(`links.py`). It counts the nodes' acknowledgements itself, so an append needs only two hops: to the nodes and back. The
package `protocol` makes the decisions. `takeover.py` runs the recovery, and `append_requests.py` handles appends of
other processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
from collections.abc import Coroutine, Sequence
from types import TracebackType
from typing import Any, Self

from sixfold import clock as clocks
from sixfold.bus.base import Bus, TopicPartition
from sixfold.clock_guard import ClockGuard
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume import errors, node_client, topics
from sixfold_functions.volume.encryption import cipher
from sixfold_functions.volume.encryption.key_provider import wait_for_kms
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import KeySettings
from sixfold_functions.volume.protocol import link, placement, recovery, redo_codec
from sixfold_functions.volume.protocol.epoch import TAG_BITS
from sixfold_functions.volume.protocol.membership import Membership
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.settings import IDLE_TICK_S, TICK_S, AppendResult, WriterSettings, read_writer_settings
from sixfold_functions.volume.writer import (
    announcer,
    append_queue,
    encryption,
    links,
    membership,
    redo_sender,
    repair,
    retention,
    takeover,
)

GATHER_S = 0.01
"""Maximum time for which the writer waits to receive several acknowledgements in one read."""
_new_tuple = tuple.__new__
"""Creates a NamedTuple in half the time of its own constructor."""


class VolumeWriter:
    """The writer of a volume. Only one is active at a time.

    Use it as an async context manager. Entering takes over the volume. An empty volume becomes encrypted if
    `key_settings`, by default those of the environment, name a KMS key.
    """

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        name: str,
        volume: str = placement.DEFAULT_VOLUME,
        clock: clocks.Clock | None = None,
        clock_guard: ClockGuard | None = None,
        rng: random.Random | None = None,
        settings: WriterSettings | None = None,
        key_settings: KeySettings | None = None,
    ) -> None:
        self.volume = volume
        self.name = name
        self.clock = clock or clocks.SystemClock()
        self._clock_guard = clock_guard or ClockGuard(None, self.clock)
        self.settings = settings or read_writer_settings()
        self.topics = placement.topics(volume)
        self.queue = append_queue.AppendQueue(
            self.settings, clock=self.clock, send=self._send_gathered, quorum_lost_error=self._quorum_lost_error
        )
        self.sequencer = self.queue.sequencer
        self.keyring = Keyring(bus, registry=registry, volume=volume, clock=self.clock, settings=key_settings)
        self._is_ready = False
        self.changed = append_queue.ChangeSignal()
        """Set at each acknowledgement of a storage node, and at each tick of the writer."""
        self.recovered = asyncio.Event()
        """Set once this writer has taken over the volume and knows which append requests earlier writers processed."""
        self.replied_offset = 0
        """Next offset of `volume.append` to read. All requests before it have been processed."""
        self._tasks: list[asyncio.Task[None]] = []
        self.bus = bus
        self.registry = registry
        self.rng = rng or random.SystemRandom()
        self.tracker = QuorumTracker()
        self.recovery = recovery.Recovery(self.rng.getrandbits(TAG_BITS), grace_s=self.settings.grace_s)
        self.source = f"/volumes/{volume}/writer"
        self._acked_at: dict[str, float] = {}
        self.channel = bus.channel(TopicPartition(self.topics.acks, 0))
        self.sender = redo_sender.PartitionSender(self.channel, self.topics.redo, volume.encode(), clock=self.clock)
        self.sender.on_capacity = self._send_gathered
        self.sender.on_fatal = self.fail
        self.redo = redo_sender.RedoSender(
            self.sender, self.recovery, self.sequencer, volume=volume, source=self.source, clock=self.clock
        )
        self.read_points = retention.ReadPointRegistry(
            bus, registry=registry, clock=self.clock, volume=volume, backup_wait_s=self.settings.backup_wait_s
        )
        self.redo.low_water = self.read_points.compute_low_water
        self.redo.retention_limits = self.read_points.compute_retention_limits
        self.client = node_client.NodeClient(bus, registry=registry, clock=self.clock, volume=volume)
        self.announcer = announcer.Announcer(
            bus,
            volume=volume,
            topic=self.topics.durable,
            source=self.source,
            clock=self.clock,
            state=self._get_announcement_state,
            is_lsn_sent=lambda: self.links.is_ticking or self.redo.announced_lsn >= self.sequencer.durable_lsn,
        )
        self.links = links.WriterLinks(
            bus, self.channel, self.tracker, self.redo, volume=volume, source=self.source, clock=self.clock
        )
        self.links.on_response = self._on_response
        self.links.on_capacity = self._send_gathered
        self.links.on_idle = self.announcer.on_durable
        self.repairer = repair.GapRepair(
            self.client,
            self.tracker,
            registry=registry,
            clock=self.clock,
            redo=self.redo,
            limits=self.settings.limits,
        )
        self.members = membership.MembershipManager(
            bus,
            registry=registry,
            volume=volume,
            source=self.source,
            clock=self.clock,
            recovery=self.recovery,
            tracker=self.tracker,
            redo=self.redo,
            client=self.client,
            changed=self.changed,
            replacement_wait_s=self.settings.replacement_wait_s,
            on_membership=self._on_membership,
            on_advance=self.advance,
        )

    @property
    def durable_lsn(self) -> int:
        """LSN up to which all records are durable."""
        return self.sequencer.durable_lsn

    @property
    def failure(self) -> Exception | None:
        """The error that has stopped this writer; None while it runs."""
        return self.queue.failure

    @property
    def epoch(self) -> int:
        """The number that orders this writer among all writers of the volume. A newer writer has a higher one."""
        return self.recovery.epoch

    def append(self, records: Sequence[bytes], *, timeout_s: float | None = None) -> Coroutine[Any, Any, AppendResult]:
        """Appends `records` as one unit. Await the result: it arrives once they are durable, fsynced by four nodes.

        Raises VolumeLimitError (nothing was written), or QuorumLostError or StaleWriterError (not acknowledged; the
        message says whether the records may still become durable).
        """
        if not self._is_ready:
            raise errors.VolumeError(f"volume {self.volume}: the writer is not ready; call wait_until_ready() first")
        if encryptor := self.keyring.encryptor:
            records = list(map(encryptor.encrypt, records))
        return self.queue.append(records, timeout_s=timeout_s)

    async def __aenter__(self) -> Self:
        await self.start()
        try:
            async with asyncio.timeout(self.settings.takeover_timeout_s):
                await self.wait_until_ready()
        except TimeoutError:
            is_waiting_for_key = self._is_established() and (self.keyring.is_encrypted or self.keyring.settings.kms_key)
            await self.close()
            if is_waiting_for_key:
                raise errors.KmsTimeoutError(self.volume, self.settings.takeover_timeout_s) from None
            problem = f"the writer could not take over the volume within {self.settings.takeover_timeout_s:g} s"
            raise self._quorum_lost_error(problem, since=0.0, outcome="Nothing was changed.") from None
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def wait_until_ready(self) -> None:
        """Waits until this writer has taken over the volume and has its data key. Waits while KMS is unavailable.

        Raises the writer's error if it failed, KeyAccessDeniedError, KeysLostError, or UsageError if a KMS key is named
        for an unencrypted volume.
        """
        await self._wait_until_established()
        if not self._is_ready:
            await self.decide_encryption()
            await wait_for_kms(self.clock, self.keyring.unlock)
            if self.keyring.encryptor is not None:
                self.start_task(asyncio.create_task(self.keyring.follow_rotations(), name="volume-keys"))
            self._is_ready = True

    async def decide_encryption(self) -> None:
        """Finds out or decides whether the volume is encrypted, after the takeover. See `encryption.decide`."""
        decide = functools.partial(
            encryption.decide, self.keyring, self.client, self.clock, epoch=self.epoch, durable_lsn=self.durable_lsn
        )
        await wait_for_kms(self.clock, decide)
        self.queue.overhead_bytes = cipher.OVERHEAD_BYTES if self.keyring.is_encrypted else 0

    async def _wait_until_established(self) -> None:
        while not self._is_established():
            self.queue.check_failure()
            await self.wait_change()
        self.queue.check_failure()

    async def wait_change(self) -> None:
        """Waits until a storage node sends an acknowledgement, or until the writer's periodic timer fires."""
        await self.changed.next()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error if isinstance(error, Exception) else errors.VolumeError(repr(error)))

    def start_task(self, task: asyncio.Task[None]) -> None:
        """Adds a task of this writer. The task ends with the writer, and the writer fails if the task fails."""
        self._tasks.append(task)
        task.add_done_callback(self._on_task_done)

    def fail(self, error: Exception) -> None:
        """Stops the writer with `error`, which all waiting callers receive."""
        self.queue.fail(error)
        self.changed.set()

    async def start(self) -> None:
        """Starts to take over the volume from earlier writers. To wait until that is done, call `wait_until_ready()`."""
        await self.bus.create_topics(topics.build_specs(self.volume))
        await self.client.__aenter__()
        await self.members.load()
        await self.channel.__aenter__()
        apply_rule = functools.partial(
            retention.apply_rule,
            self.bus,
            self.client,
            registry=self.registry,
            clock=self.clock,
            guard=self._clock_guard,
        )
        retain = retention.run(apply_rule, lambda: self.read_points.rule, volume=self.volume, clock=self.clock)
        self._tasks = [
            asyncio.create_task(self._listen(), name="volume-acks"),
            asyncio.create_task(self._tick(), name="volume-tick"),
            asyncio.create_task(self.links.run(), name="volume-log"),
            asyncio.create_task(self._take_over(), name="volume-takeover"),
            asyncio.create_task(self._change_members(), name="volume-members"),
            asyncio.create_task(self.read_points.run(), name="volume-read-points"),
            asyncio.create_task(retain, name="volume-retention"),
        ]
        for task in self._tasks:
            task.add_done_callback(self._on_task_done)

    async def _take_over(self) -> None:
        """Takes over the volume, then publishes the durable LSN and the results of append requests until cancelled.

        The results that an earlier writer did not publish are published first.
        """
        await takeover.Takeover(
            volume=self.volume,
            writer_name=self.name,
            clock=self.clock,
            rng=self.rng,
            recovery=self.recovery,
            tracker=self.tracker,
            sequencer=self.sequencer,
            redo=self.redo,
            members=self.members,
            changed=self.changed,
            ahead_records_max=self.settings.limits.ahead_records_max,
        ).run()
        self.advance()
        for node in self.tracker.acks:
            self.links.connect(node)
        assert self.recovery.epoch_start is not None
        results, self.replied_offset = await takeover.recover_results(
            self.bus,
            self.recovery.epoch_start,
            registry=self.registry,
            volume=self.volume,
            repairer=self.repairer,
            changed=self.changed,
        )
        if results:
            self.announcer.add(results)
        self.recovered.set()
        await self.announcer.run()

    async def _tick(self) -> None:
        """Runs the periodic work until cancelled: stall detection, repair of gaps, and heartbeats."""
        dropped_seen = 0
        idle = False
        while True:
            if idle:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(IDLE_TICK_S):
                        await self.changed.next()  # a node acknowledges the next batch
            else:
                await self.clock.sleep(TICK_S)
            idle = False
            now = self.clock.monotonic()
            dropped = self.sender.dropped
            self.recovery.on_time(now)
            self.sender.check()
            self.announcer.check()
            if self.recovery.state in (recovery.RecoveryState.CATCHING_UP, recovery.RecoveryState.ESTABLISHED):
                self.repairer.check()
                self.members.check(now)
            if self.recovery.state is recovery.RecoveryState.ESTABLISHED:
                if now - self.redo.sent_at >= TICK_S:
                    self.flush()  # the previous batch takes long or was lost
                # After a pause, nodes must learn that the last records are durable, and where they may have gaps. Readers
                # must learn that there are no new records.
                quiet_s = now - self.redo.sent_at
                has_update = self.redo.announced_lsn < self.sequencer.durable_lsn or dropped != dropped_seen
                pause_s = self.settings.heartbeat_s if self.sequencer.last_lsn else self.settings.empty_heartbeat_s
                if quiet_s >= (self.settings.idle_s if has_update else pause_s):
                    dropped_seen = dropped
                    self.redo.send(self.redo.build_heartbeat())
                idle = not has_update and quiet_s >= self.settings.idle_s and not self.sequencer.list_unfinished()
            self.changed.set()

    def _on_membership(self, current: Membership) -> None:
        self.recovery.membership = current
        self.tracker.set_membership(current)
        self.sender.set_membership(current)
        self.links.router.on_membership()
        self.client.set_membership(current)
        self.repairer.plan.retain_nodes(current.members)

    async def _change_members(self) -> None:
        await self._wait_until_established()
        self.start_task(asyncio.create_task(self.members.follow(), name="volume-members-requests"))
        await self.members.run()

    async def close(self) -> None:
        """Announces which appends are durable, then stops. Waiting appends fail with an unknown outcome."""
        if self.recovered.is_set() and self.recovery.state is recovery.RecoveryState.ESTABLISHED:
            with contextlib.suppress(TimeoutError):  # the bus is unavailable; the next writer announces the rest
                async with asyncio.timeout(2.0):
                    await self.links.flush()
                    await self.announcer.flush()
                    if self.redo.announced_lsn < self.durable_lsn:  # else the nodes would keep these from the backup
                        self.redo.send(self.redo.build_heartbeat())
                        await self.sender.flush()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.queue.close()
        await self.links.close()
        await self.repairer.close()
        await self.sender.close()
        await self.channel.__aexit__(None, None, None)
        await self.client.__aexit__(None, None, None)
        self.fail(errors.VolumeError("the writer was closed; its last appends may or may not be durable"))

    def _is_established(self) -> bool:
        return self.recovery.state is recovery.RecoveryState.ESTABLISHED

    def _quorum_lost_error(self, problem: str, *, since: float, outcome: str) -> errors.QuorumLostError:
        return errors.QuorumLostError(
            problem,
            [node for node, acked_at in self._acked_at.items() if acked_at >= since and node in self.tracker.acks],
            volume=self.volume,
            membership=self.recovery.membership,
            joining=self.tracker.list_joining_nodes(),
            outcome=outcome,
            cause=self.sender.last_error,
        )

    def _send_gathered(self) -> None:
        self.flush(gather=True)

    def flush(self, *, gather: bool = False) -> None:
        """Sends the waiting appends to the storage nodes, in batches.

        If `gather` is true, a batch that is not full waits until the previous batch is durable.
        """
        if self.recovery.state is not recovery.RecoveryState.ESTABLISHED or self.queue.failure is not None:
            return
        while self._has_capacity() and not (gather and self.sequencer.should_linger()):
            batch = self.sequencer.next_batch(clocks.now_ms(self.clock))
            if batch is None:
                break
            self.links.send(self.redo.build_batch(batch))
        self.queue.signal_capacity()

    def _has_capacity(self) -> bool:
        router = self.links.router
        return router.has_capacity() if router.is_active else self.sender.has_capacity()

    # -- acknowledgements -----------------------------------------------------------------------------------------

    async def _listen(self) -> None:
        decode = redo_codec.AckDecoder().decode
        while True:
            # Callers whose appends are durable append again, and the next batch is sent. Only then is it known how many
            # acknowledgements to expect.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            lsn = self.sequencer.get_awaited_lsn()
            is_awaited = lsn and self._is_established() and not self.links.router.is_active
            count = max(1, self.tracker.estimate_remaining_acks(lsn)) if is_awaited else 1
            wait_s = GATHER_S if count > 1 else clocks.compute_tick_delay_s(self.clock.monotonic(), topics.RECEIVE_S)
            for record in await topics.receive(self.channel, self.clock, wait_s=wait_s, count=count):
                event = decode(record.value or b"") or topics.try_decode(self.registry, record)
                if isinstance(event, VolumeNodeAcknowledged) and event.volume == self.volume:
                    self.on_ack(event)

    def on_ack(self, ack: VolumeNodeAcknowledged) -> None:
        """Handles a storage node's acknowledgement: completes the appends that are durable now, and notes gaps.

        The writer fails with StaleWriterError if the node follows a newer writer.
        """
        self._acked_at[ack.node] = now = self.clock.monotonic()
        if self.tracker.is_outdated(ack):
            return  # the channel repeats acknowledgements, also after newer ones
        advanced = self.tracker.on_ack(ack)
        self.recovery.on_ack(ack, now)
        state = self.recovery.state
        if state is recovery.RecoveryState.SUPERSEDED:
            self.fail(errors.StaleWriterError(self.volume, self.name, self.epoch, ack))
            return
        if ack.node not in self.tracker.acks:
            self.members.on_non_member_ack(ack)
        elif state in (recovery.RecoveryState.CATCHING_UP, recovery.RecoveryState.ESTABLISHED):
            self.repairer.on_ack(self.tracker.acks[ack.node])
        if state is recovery.RecoveryState.ESTABLISHED:
            self.links.connect(ack.node)
            if advanced:
                self.advance()
        self.changed.set()

    def _on_response(self, node: str, response: link.Response) -> None:
        self._acked_at[node] = self.clock.monotonic()
        if self.links.router.on_response(node, response) and self._is_established():
            self.advance()

    def advance(self) -> None:
        """Completes the appends that are durable now. Call this method whenever the durable LSN has increased."""
        self.on_durable(self.tracker.durable_lsn)

    def on_durable(self, lsn: int) -> None:
        """Reports success for the appends up to `lsn`, which are durable now. Then sends the queued appends."""
        self.redo.durable_at_ms = clocks.now_ms(self.clock)
        for append in self.sequencer.on_durable(lsn):
            waiter = append.waiter
            if waiter is not None and not waiter.done():
                waiter.set_result(_new_tuple(AppendResult, (append.first_lsn, append.last_lsn)))
            if append.request is not None:
                self.announcer.add(
                    [announcer.RequestResult(append.request.request_id, append.first_lsn, append.last_lsn)]
                )
        self.queue.send_soon()
        # After the next batch was sent. It usually carries the durable LSN, and then the announcer needs no timer.
        self.queue.loop.call_soon(self.announcer.on_durable)

    def _get_announcement_state(self) -> tuple[int, int, int, int]:
        offsets = (append.request.offset for append in self.sequencer.list_unfinished() if append.request is not None)
        offset = next(offsets, self.replied_offset)
        return self.recovery.epoch, self.sequencer.durable_lsn, offset, self.redo.durable_at_ms
