"""Client API of volumes, for other capabilities and for programs.

`VolumeClient` appends through the volume's writer and reads from the storage nodes. A process that is the writer itself
(the SQL engine) uses `VolumeWriter`, which saves two hops over the bus. `Snapshots` stores the state of a volume's
owner.

For the backup of a whole system there are `back_up_volumes`, `list_volume_backups`, `verify_volumes` and
`restore_volumes`; `backup/system.py` says what each of them needs.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import uuid
from collections.abc import Sequence
from typing import NamedTuple, Self

import msgspec

from sixfold import publisher
from sixfold.bus.base import Bus, Record, TopicPartition
from sixfold.concurrency.pending_replies import PendingReplies
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.concurrency.waits import Wait
from sixfold.errors import UsageError
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeAppendRequested,
    VolumeDurableAdvanced,
    VolumeMembersAnnounced,
    VolumeReadReplied,
    VolumeReplaceRequested,
)
from sixfold_functions.volume import errors, topics
from sixfold_functions.volume.backup.archive import BackupError
from sixfold_functions.volume.backup.object_format import ObjectDamagedError
from sixfold_functions.volume.backup.snapshot_client import Backup, Snapshots
from sixfold_functions.volume.backup.snapshots import Snapshot, SnapshotError
from sixfold_functions.volume.backup.stores import VolumeStore, derive_store_key
from sixfold_functions.volume.backup.system import (
    RestoredVolume,
    VolumeBackup,
    back_up_volumes,
    list_volume_backups,
    restore_volumes,
    verify_volumes,
)
from sixfold_functions.volume.backup.uploader import FencedError
from sixfold_functions.volume.encryption import cipher, key_topic
from sixfold_functions.volume.encryption.key_provider import KeyProvider, wait_for_kms
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import KeySettings, read_settings
from sixfold_functions.volume.errors import (
    DecryptionError,
    KeyAccessDeniedError,
    KeyServiceUnavailableError,
    KeysLostError,
    QuorumLostError,
    RequestRejectedError,
    StaleWriterError,
    VolumeLimitError,
)
from sixfold_functions.volume.nodes import discovery
from sixfold_functions.volume.nodes.deletion import NodeRunningError, delete_local_nodes, delete_volume
from sixfold_functions.volume.nodes.disk import get_node_directory
from sixfold_functions.volume.nodes.locations import assign_zones, is_spread, list_supervised_nodes
from sixfold_functions.volume.nodes.node_client import (
    SLOW_NODE_TIMEOUT_S,
    CorruptLogError,
    NodeClient,
    NodeUnavailableError,
    poll,
)
from sixfold_functions.volume.protocol import placement, quorum, sequencer
from sixfold_functions.volume.protocol.membership import Membership, from_event
from sixfold_functions.volume.protocol.placement import ZONES, belongs_to_database
from sixfold_functions.volume.protocol.replica import ConsistencyPoint
from sixfold_functions.volume.replica.replica import (
    RecordsDeletedError,
    ReplicaBehindError,
    ReplicaDivergedError,
    ReplicaLag,
    VolumeReplica,
)
from sixfold_functions.volume.services.backup import run_backup
from sixfold_functions.volume.services.storage import run_storage
from sixfold_functions.volume.settings import AppendResult, WriterSettings, list_backup_urls
from sixfold_functions.volume.topics import TOPIC_PATTERN
from sixfold_functions.volume.tracker import status
from sixfold_functions.volume.tracker.placement_checks import find_placement_problems
from sixfold_functions.volume.tracker.status import VolumeState, build_state, compute_readable_lsn, read_point
from sixfold_functions.volume.writer.writer import VolumeWriter

__all__ = [
    "SLOW_NODE_TIMEOUT_S",
    "TOPIC_PATTERN",
    "ZONES",
    "AppendResult",
    "Backup",
    "BackupError",
    "ConsistencyPoint",
    "DecryptionError",
    "FencedError",
    "KeyAccessDeniedError",
    "KeyProvider",
    "KeyServiceUnavailableError",
    "KeySettings",
    "KeysLostError",
    "NodeClient",
    "NodeRunningError",
    "NodeUnavailableError",
    "ObjectDamagedError",
    "QuorumLostError",
    "ReadResult",
    "RecordsDeletedError",
    "ReplicaBehindError",
    "ReplicaDivergedError",
    "ReplicaLag",
    "RequestRejectedError",
    "RestoredVolume",
    "Snapshot",
    "SnapshotError",
    "Snapshots",
    "StaleWriterError",
    "VolumeBackup",
    "VolumeClient",
    "VolumeLimitError",
    "VolumeReplica",
    "VolumeState",
    "VolumeStore",
    "VolumeWriter",
    "WriterSettings",
    "assign_zones",
    "back_up_volumes",
    "belongs_to_database",
    "delete_local_nodes",
    "delete_volume",
    "derive_store_key",
    "find_placement_problems",
    "get_node_directory",
    "is_spread",
    "list_backup_urls",
    "list_supervised_nodes",
    "list_volume_backups",
    "read_settings",
    "restore_volumes",
    "run_backup",
    "run_storage",
    "verify_volumes",
    "wait_for_kms",
]

REQUEST_BYTES_MAX = 800_000
"""Maximum payload of an append request. It keeps the event below a topic's record limit."""
KEYS_VALID_S = 2.0
"""After this time without an acknowledged append, a client reads the volume's keys again before it appends. The volume
may have been deleted, and created again with encryption."""


class ReadResult(NamedTuple):
    """Records returned by `VolumeClient.read`."""

    node: str
    """Name of the storage node that sent the records; empty if there was nothing to read."""
    first_lsn: int
    payloads: list[bytes]


class VolumeClient:
    """Appends to and reads from one volume. Use it as an async context manager.

    It encrypts and decrypts the records of an encrypted volume. It asks KMS once for each data key, with `key_settings`
    or those of the environment. That may raise KeyServiceUnavailableError or KeyAccessDeniedError.
    """

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        volume: str = placement.DEFAULT_VOLUME,
        clock: clocks.Clock | None = None,
        key_settings: KeySettings | None = None,
    ) -> None:
        self.volume = volume
        self._bus = bus
        self._registry = registry
        self._clock = clock or clocks.SystemClock()
        self._topics = placement.topics(volume)
        self._durable = TopicPartition(self._topics.durable, 0)
        self.node_client = NodeClient(bus, registry=registry, clock=self._clock, volume=volume)
        """The client that sends read requests directly to individual storage nodes."""
        self._pending_appends = PendingReplies[AppendResult]()
        self._stack = contextlib.AsyncExitStack()
        self.announced: VolumeDurableAdvanced | None = None
        """The writer's last announcement of the durable LSN; None if there was none."""
        self._membership_view = discovery.MembershipView(registry, volume)
        self._pending_changes = PendingReplies[Membership]()
        self._keyring = Keyring(bus, registry=registry, volume=volume, clock=self._clock, settings=key_settings)
        self._keys_valid_until = -math.inf
        self._loading_keys = asyncio.Lock()
        self._rotations: asyncio.Task[None] | None = None

    @property
    def membership(self) -> Membership:
        """The volume's storage nodes, from the newest membership that was announced."""
        return self._membership_view.membership

    async def __aenter__(self) -> Self:
        await self._bus.create_topics(topics.build_specs(self.volume))
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(self.node_client)
            offsets = await self._load_announcements()
            await stack.enter_async_context(topics.listen(self._bus, offsets, self._clock, self._on_record))
            self._stack = stack.pop_all()
        return self

    async def _load_announcements(self) -> dict[TopicPartition, int]:
        """Reads the durable LSN and the membership. Returns the offsets of later announcements."""
        end = (await self._bus.offsets(self._durable)).end
        for record in await topics.read_last_records(self._bus, self._topics.durable, 1):
            self._on_record(record)
            end = record.offset + 1  # announcements from here on are received, even those before the listener starts
        self._membership_view, members_offset = await discovery.load(self._bus, self._registry, self.volume)
        self.node_client.set_membership(self.membership)
        return {self._durable: end, discovery.get_partition(self.volume): members_offset}

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def _on_membership_record(self, record: Record) -> None:
        event = self._membership_view.on_record(record)
        if not isinstance(event, VolumeMembersAnnounced):
            return
        self.node_client.set_membership(self.membership)
        if event.rejection:
            self._pending_changes.fail(event.request_id, self._rejected_error(event.rejection))
        elif event.request_id in self._pending_changes:
            self._pending_changes.resolve(event.request_id, from_event(event.membership))

    def _rejected_error(self, rejection: str) -> errors.RequestRejectedError:
        return errors.RequestRejectedError(f"volume {self.volume}: {rejection}")

    def _on_record(self, record: Record) -> None:
        if record.topic == self._topics.membership:
            self._on_membership_record(record)
            return
        try:
            event = self._registry.decode(record.value, record.headers)
        except ValueError:
            return  # not an announcement
        if not isinstance(event, VolumeDurableAdvanced) or event.volume != self.volume:
            return
        if self.announced is None or event.epoch >= self.announced.epoch:
            self.announced = event
        results = zip(event.request_ids, event.first_lsns, event.last_lsns, event.errors, strict=True)
        for request_id, first_lsn, last_lsn, rejection in results:
            if rejection:
                self._pending_appends.fail(request_id, self._rejected_error(rejection))
            else:
                self._pending_appends.resolve(request_id, AppendResult(first_lsn, last_lsn))

    async def append(self, records: Sequence[bytes], *, timeout_s: float = 10.0) -> AppendResult:
        """Appends `records` as one unit. Returns once they are durable: stored by four nodes.

        Raises VolumeLimitError or RequestRejectedError if nothing was written. Raises QuorumLostError after
        `timeout_s`; then the records may still become durable.
        """
        self._check_limits(records, 0)
        outcome = "None of its records was written."
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                expires_at_ms = clocks.now_ms(self._clock) + int(timeout_s * 1000)
                async with self._loading_keys:  # keeps concurrent appends in order
                    if self._clock.monotonic() >= self._keys_valid_until:
                        await self._load_keys(expires_at_ms)
                if encryptor := self._keyring.encryptor:
                    records = list(map(encryptor.encrypt, records))
                    self._check_limits(records, cipher.OVERHEAD_BYTES)
                outcome = "It was not acknowledged, but it may still become durable."
                result = await self._request_append(records, expires_at_ms)
                self._keys_valid_until = self._clock.monotonic() + KEYS_VALID_S
                return result
        if self._keyring.is_encrypted and self._keyring.encryptor is None:
            raise errors.KmsTimeoutError(self.volume, timeout_s)
        raise await self._append_timeout_error(timeout_s, outcome)

    def _check_limits(self, records: Sequence[bytes], overhead_bytes: int) -> None:
        rejection = sequencer.WriterLimits().find_rejection_reason(records, overhead_bytes)
        if not rejection and (size := sum(map(len, records))) > REQUEST_BYTES_MAX:
            note = f", with {overhead_bytes} for the encryption of each record" if overhead_bytes else ""
            rejection = (
                f"an append over the bus has {size} bytes{note}; the maximum is {REQUEST_BYTES_MAX}; split it into "
                "several appends"
            )
        if rejection:
            raise errors.VolumeLimitError(f"volume {self.volume}: {rejection}")

    async def _load_keys(self, expires_at_ms: int) -> None:
        """Finds out whether the volume is encrypted, and gets its data key. No record is sent before that is known."""
        keyring = self._keyring
        await keyring.reload()
        if not keyring.is_decided:
            try:
                await self._request_append([], expires_at_ms)  # the writer decides, and then rejects it
            except RequestRejectedError:
                await keyring.reload()
                if not keyring.is_decided:
                    raise
        await keyring.unlock()
        if keyring.encryptor is not None and self._rotations is None:
            self._rotations = asyncio.create_task(keyring.follow_rotations(), name="volume-keys")
            self._stack.push_async_callback(cancel_and_wait, self._rotations)
        self._keys_valid_until = self._clock.monotonic() + KEYS_VALID_S

    async def _request_append(self, records: Sequence[bytes], expires_at_ms: int) -> AppendResult:
        request = VolumeAppendRequested(
            volume=self.volume, request_id=uuid.uuid4().hex, records=list(records), expires_at_ms=expires_at_ms
        )
        record = publisher.create_record(
            request, source="/volumes/client", clock=self._clock, partition=0, topic=self._topics.append
        )
        with self._pending_appends.expect(request.request_id) as result:
            await self._bus.publish([record])
            return await result

    async def _append_timeout_error(self, timeout_s: float, outcome: str) -> errors.QuorumLostError:
        """Creates the error for an append that was not acknowledged in time."""
        replies = await self.node_client.request_all()
        hint = "" if len(replies) < 4 else " Check that its writer is running (volume.writer in `sixfold status`)."
        return errors.QuorumLostError(
            f"an append is not durable after {timeout_s:g} s",
            replies,
            volume=self.volume,
            membership=self.membership,
            joining=[node for node, reply in replies.items() if reply.status.joining],
            unknown=await self.node_client.list_unknown(set(self.membership.members) - replies.keys()),
            outcome=outcome + hint,
        )

    async def replace(self, node: str, *, undo: bool = False, timeout_s: float = 10.0) -> Membership:
        """Asks the volume's writer to replace the storage node named `node`. With `undo`, cancels the replacement.

        Returns the new membership when the replacement has started; the function `cli.nodes.watch` waits for its end.
        Raises RequestRejectedError if nothing was changed, or NoWriterError after `timeout_s`.
        """
        request = VolumeReplaceRequested(
            volume=self.volume,
            request_id=uuid.uuid4().hex,
            node=node,
            undo=undo,
            expires_at_ms=clocks.now_ms(self._clock) + int(timeout_s * 1000),
        )
        record = publisher.create_record(
            request, source="/volumes/client", clock=self._clock, partition=0, topic=self._topics.membership
        )
        try:
            with (
                Wait(f"waiting for the writer of volume {self.volume}"),
                self._pending_changes.expect(request.request_id) as future,
            ):
                async with asyncio.timeout(timeout_s):
                    await self._bus.publish([record])
                    return await future
        except TimeoutError:
            raise errors.NoWriterError(
                f"volume {self.volume}: no writer replied within {timeout_s:g} s; check that one is running "
                "(volume.writer in `sixfold status`), and see the current state with: sixfold volume status"
            ) from None

    async def status(self, *, timeout_s: float = 1.0) -> VolumeState:
        """Asks all storage nodes for their state.

        For a node that does not reply, the result has the state that the function `volume.tracker` published last.
        """
        requested_at_ms = clocks.now_ms(self._clock)
        replies, reports, keys = await asyncio.gather(
            self.node_client.request_all(timeout_s=timeout_s),
            status.read_status_events(self._bus, self._registry, self.volume, requested_at_ms),
            key_topic.read(self._bus, self._registry, self.volume),
        )
        state = build_state(self.volume, replies, reports, self.announced, self.membership, now_ms=requested_at_ms)
        return msgspec.structs.replace(state, encrypted=key_topic.is_encrypted(keys) if keys else None)

    async def poll_status(self, *, timeout_s: float = SLOW_NODE_TIMEOUT_S) -> VolumeState:
        """Repeats `status` until a write quorum responds, for up to `timeout_s`. Returns the last state."""

        def has_quorum(state: VolumeState) -> bool:
            responding = [node.node for node in state.nodes if node.is_responding]
            return quorum.FOUR_OF_SIX.is_write_quorum(responding, self.membership.quorum_sets)

        with Wait(f"waiting for the storage nodes of volume {self.volume}"):
            return await poll(self.status, has_quorum, timeout_s=timeout_s)

    async def fetch_durable_point(self) -> tuple[int, int]:
        """Returns an epoch, and the highest LSN that is known to be durable in it. Raises NodeUnavailableError."""
        replies = await poll(self.node_client.request_all, timeout_s=SLOW_NODE_TIMEOUT_S + self._bus.failover_s)
        if not replies:
            raise NodeUnavailableError(
                f"volume {self.volume}: no node responds; start them: {placement.start_command(self.volume)}"
            )
        return read_point(replies.values(), self.announced, self.membership)

    async def read(self, from_lsn: int, count: int, *, node: str | None = None, timeout_s: float = 2.0) -> ReadResult:
        """Reads up to `count` records from `from_lsn` on.

        Returns fewer only at the end of the durable records. All records come from one node, so no quorum is needed. By
        default, this is a node that has all requested records that are durable now. With `node`, it is that node, which
        returns only the records that it knows to be durable. Raises NodeUnavailableError if no available node has all
        records, and UsageError if `node` is not a member. Raises DecryptionError or KeysLostError instead of returning
        a record that cannot be decrypted.

        `timeout_s` limits the search for the node, and then each request to it. The search divides it among several
        attempts; see `node_client.poll`.
        """
        if node is not None and node not in (members := self.membership.members):
            raise UsageError(f"{node!r} is not a node of volume {self.volume}; expected one of {', '.join(members)}")
        replies = await self._poll_sources(node, from_lsn + count - 1, timeout_s)
        if not replies:
            raise NodeUnavailableError(
                f"volume {self.volume}: {f'node {node} does not respond' if node else 'no node responds'}; "
                f"start it: {placement.start_command(self.volume, node or 'all')}"
            )
        epoch, durable_lsn = read_point(replies.values(), self.announced, self.membership)
        ranked = sorted(replies.values(), key=lambda reply: -compute_readable_lsn(reply, epoch, durable_lsn))
        readable_lsn_max = compute_readable_lsn(ranked[0], epoch, durable_lsn)
        last_lsn = min(readable_lsn_max if node else durable_lsn, from_lsn + count - 1)
        failure: Exception = NodeUnavailableError(
            f"volume {self.volume}: LSN {durable_lsn} is durable, but no available node "
            f"({placement.describe(replies, self.membership.member_placements)}) has all records up to LSN "
            f"{last_lsn}; {ranked[0].node} has the most, up to LSN {readable_lsn_max}. Start the others: "
            f"{placement.start_command(self.volume)}; or read the available records: sixfold volume read --node "
            f"{ranked[0].node}"
        )
        for reply in ranked:
            if compute_readable_lsn(reply, epoch, durable_lsn) >= last_lsn:
                try:
                    return await self._read(reply, from_lsn, last_lsn, epoch, durable_lsn, timeout_s)
                except (NodeUnavailableError, CorruptLogError) as error:
                    failure = error
        raise failure

    async def _poll_sources(self, node: str | None, last_lsn: int, timeout_s: float) -> dict[str, VolumeReadReplied]:
        """Requests the status of `node`, or of all nodes until one has the durable records up to `last_lsn`."""
        if node:
            return await poll(functools.partial(self.node_client.request_all, [node]), timeout_s=timeout_s)

        def has_source(replies: dict[str, VolumeReadReplied]) -> bool:
            if not replies:
                return False
            epoch, durable_lsn = read_point(replies.values(), self.announced, self.membership)
            readable_lsn = max(compute_readable_lsn(reply, epoch, durable_lsn) for reply in replies.values())
            return readable_lsn >= min(durable_lsn, last_lsn)

        return await poll(self.node_client.request_all, has_source, timeout_s=timeout_s)

    async def _read(
        self, source: VolumeReadReplied, from_lsn: int, last_lsn: int, epoch: int, durable_lsn: int, timeout_s: float
    ) -> ReadResult:
        payloads: list[bytes] = []
        while (lsn := from_lsn + len(payloads)) <= last_lsn:
            reply = await self.node_client.request(
                source.node,
                from_lsn=lsn,
                count=last_lsn - lsn + 1,
                epoch=epoch,
                durable_lsn=durable_lsn,
                timeout_s=timeout_s,
            )
            if not reply.payloads:
                raise NodeUnavailableError(
                    f"node {source.node} of volume {self.volume} had all records up to LSN {last_lsn}, but "
                    f"now has none from LSN {lsn} on; try again"
                )
            payloads.extend(reply.payloads)
        return ReadResult(source.node, from_lsn, await self._keyring.decrypt_records(payloads, from_lsn))
