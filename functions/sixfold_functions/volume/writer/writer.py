"""The writer of a volume, which any process can run:

`async with VolumeWriter(bus, …) as writer: await writer.append(…)`.

**`appender.py` has the path of a write.** This module creates the writer's parts, and starts and stops their tasks. The
writer counts the nodes' acknowledgements itself, so an append needs only two hops: to the nodes and back. The package
`protocol` makes the decisions. `takeover.py` runs the recovery, and `append_requests.py` handles appends of other
processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
from collections.abc import Coroutine, Sequence
from typing import Any, Self

from sixfold.bus.base import Bus, TopicPartition
from sixfold.clock_guard import ClockGuard
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.volume import errors, topics
from sixfold_functions.volume.encryption import cipher
from sixfold_functions.volume.encryption.key_provider import wait_for_kms
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import KeySettings
from sixfold_functions.volume.nodes import node_client
from sixfold_functions.volume.protocol import placement, recovery
from sixfold_functions.volume.protocol.epoch import TAG_BITS
from sixfold_functions.volume.protocol.reconfiguration import MembershipNotifier
from sixfold_functions.volume.protocol.sequencer import Sequencer
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.settings import IDLE_TICK_S, TICK_S, AppendResult, WriterSettings, read_writer_settings
from sixfold_functions.volume.writer import (
    announcer,
    append_queue,
    appender,
    encryption,
    links,
    membership,
    redo_sender,
    repair,
    retention,
    takeover,
)
from sixfold_functions.volume.writer.change_signal import ChangeSignal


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
        self.bus = bus
        self.registry = registry
        self.name = name
        self.volume = volume
        self.clock = clock = clock or clocks.SystemClock()
        self.rng = rng or random.SystemRandom()
        self.settings = settings = settings or read_writer_settings()
        self.topics = placement.topics(volume)
        self.source = source = f"/volumes/{volume}/writer"
        self.changed = ChangeSignal()
        """Set at each acknowledgement of a storage node, and at each tick of the writer."""
        self.recovered = asyncio.Event()
        """Set once this writer has taken over the volume and knows which append requests earlier writers processed."""
        self._clock_guard = clock_guard or ClockGuard(None, clock)
        self._is_ready = False
        self._tasks: list[asyncio.Task[None]] = []

        # Each part below uses only those before it. First, the state machines.
        self.sequencer: Sequencer[append_queue.Waiter] = Sequencer(settings.limits)
        self.tracker = QuorumTracker()
        self.recovery = recovery.Recovery(self.rng.getrandbits(TAG_BITS), grace_s=settings.grace_s)
        notifier = MembershipNotifier()

        self.keyring = Keyring(bus, registry=registry, volume=volume, clock=clock, settings=key_settings)
        self.client = node_client.NodeClient(bus, registry=registry, clock=clock, volume=volume)
        self.read_points = retention.ReadPointRegistry(
            bus, registry=registry, clock=clock, volume=volume, backup_wait_s=settings.backup_wait_s
        )

        # The ways to the storage nodes.
        send_due = asyncio.Event()
        self.channel = bus.channel(TopicPartition(self.topics.acks, 0))
        self.sender = redo_sender.PartitionSender(
            self.channel, self.topics.redo, volume.encode(), clock=clock, send_due=send_due
        )
        self.redo = redo_sender.RedoSender(
            self.sender, self.recovery, self.sequencer, self.read_points, volume=volume, source=source, clock=clock
        )
        self.links = links.WriterLinks(
            bus, self.channel, self.tracker, self.redo, volume=volume, source=source, clock=clock, send_due=send_due
        )
        self.repairer = repair.GapRepair(
            self.client, self.tracker, registry=registry, clock=clock, redo=self.redo, limits=settings.limits
        )

        # The path of a write.
        self.queue = append_queue.AppendQueue(self.sequencer, settings)
        self.announcer = announcer.Announcer(
            bus,
            volume=volume,
            topic=self.topics.durable,
            source=source,
            clock=clock,
            recovery=self.recovery,
            sequencer=self.sequencer,
            redo=self.redo,
            links=self.links,
        )
        self.appender = appender.Appender(
            volume=volume,
            writer_name=name,
            settings=settings,
            clock=clock,
            registry=registry,
            queue=self.queue,
            sequencer=self.sequencer,
            redo=self.redo,
            sender=self.sender,
            links=self.links,
            channel=self.channel,
            tracker=self.tracker,
            recovery=self.recovery,
            repairer=self.repairer,
            notifier=notifier,
            announcer=self.announcer,
            send_due=send_due,
            changed=self.changed,
        )

        self.members = membership.MembershipManager(
            bus,
            registry=registry,
            volume=volume,
            source=source,
            clock=clock,
            recovery=self.recovery,
            tracker=self.tracker,
            redo=self.redo,
            client=self.client,
            appender=self.appender,
            notifier=notifier,
            changed=self.changed,
            replacement_wait_s=settings.replacement_wait_s,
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
        return self.appender.append(records, timeout_s=timeout_s)

    async def __aenter__(self) -> Self:
        await self.start()
        try:
            async with asyncio.timeout(self.settings.takeover_timeout_s):
                await self.wait_until_ready()
        except TimeoutError:
            needs_key = self.keyring.is_encrypted or self.keyring.settings.kms_key
            is_waiting_for_key = self.recovery.is_established and needs_key
            await self.close()
            if is_waiting_for_key:
                raise errors.KmsTimeoutError(self.volume, self.settings.takeover_timeout_s) from None
            problem = f"the writer could not take over the volume within {self.settings.takeover_timeout_s:g} s"
            raise self.appender.quorum_lost_error(problem, since=0.0, outcome="Nothing was changed.") from None
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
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
        while not self.recovery.is_established:
            self.queue.check_failure()
            await self.wait_change()
        self.queue.check_failure()

    async def wait_change(self) -> None:
        """Waits until a storage node sends an acknowledgement, or until the writer's periodic timer fires."""
        await self.changed.next()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.appender.fail(error if isinstance(error, Exception) else errors.VolumeError(repr(error)))

    def start_task(self, task: asyncio.Task[None]) -> None:
        """Adds a task of this writer. The task ends with the writer, and the writer fails if the task fails."""
        self._tasks.append(task)
        task.add_done_callback(self._on_task_done)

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
            asyncio.create_task(self.appender.run_sender(), name="volume-send"),
            asyncio.create_task(self.appender.run_receiver(), name="volume-acks"),
            asyncio.create_task(self.sender.raise_on_failure(), name="volume-redo-failure"),
            asyncio.create_task(self.announcer.follow_links(), name="volume-announce-links"),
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
        self.appender.complete_appends()
        for node in self.tracker.acks:
            self.links.connect(node, self.appender.on_link_response)
        assert self.recovery.epoch_start is not None
        results, self.announcer.replied_offset = await takeover.recover_results(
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
            if self.recovery.is_established:
                if now - self.redo.sent_at >= TICK_S:
                    self.appender.send_batches(linger=False)  # the previous batch takes long or was lost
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

    async def _change_members(self) -> None:
        await self._wait_until_established()
        self.start_task(asyncio.create_task(self.members.follow(), name="volume-members-requests"))
        await self.members.run()

    async def close(self) -> None:
        """Announces which appends are durable, then stops. Waiting appends fail with an unknown outcome."""
        if self.recovered.is_set() and self.recovery.is_established:
            with contextlib.suppress(TimeoutError):  # the bus is unavailable; the next writer announces the rest
                async with asyncio.timeout(2.0):
                    await self.links.flush()
                    await self.announcer.flush()
                    if self.redo.announced_lsn < self.durable_lsn:  # else the nodes would keep these from the backup
                        self.redo.send(self.redo.build_heartbeat())
                        await self.sender.flush()
        await cancel_and_wait(*self._tasks)
        self.queue.close()
        await self.links.close()
        await self.repairer.close()
        await self.sender.close()
        await self.channel.__aexit__(None, None, None)
        await self.client.__aexit__(None, None, None)
        self.appender.fail(errors.VolumeError("the writer was closed; its last appends may or may not be durable"))
