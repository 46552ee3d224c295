"""Appends the records that other processes send to the topic `volume.append` (the service `volume.writer`).

Each request is appended at most once, even if the writer changes, and exactly once unless it expires. The offset of a
request is stored with its records in the nodes' logs. So a new writer knows which requests the volume contains
(`writer/takeover.py`) and continues after them.

Clients encrypt their records themselves. A client that does not know yet whether it must, sends a request without
records. The writer decides before it rejects that request.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

from sixfold.bus.base import Record, TopicPartition
from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeAppendRequested
from sixfold_functions.volume import topics
from sixfold_functions.volume.encryption.key_provider import wait_for_kms
from sixfold_functions.volume.errors import KeysLostError
from sixfold_functions.volume.protocol import sequencer
from sixfold_functions.volume.writer import announcer, encryption
from sixfold_functions.volume.writer.writer import VolumeWriter

REQUEST_ID_CHARACTERS_MAX = 200
"""Maximum length of a request's id. A batch and an announcement contain the ids of up to two thousand requests, and
must stay below a topic's record limit."""


class AppendRequests:
    """Reads append requests from the topic `volume.append`, and passes them to the volume's writer."""

    def __init__(self, writer: VolumeWriter) -> None:
        self._writer = writer
        self._partition = TopicPartition(writer.topics.append, 0)
        self._is_decided = False
        self._log = structlog.get_logger().bind(volume=writer.volume)

    async def run(self, ready: Callable[[], None] = lambda: None) -> None:
        """Waits until the writer has taken over the volume, then processes append requests until cancelled.

        Calls `ready` at once. But if the settings name a KMS key, the volume must be encrypted first.
        """
        writer = self._writer
        if writer.keyring.settings.kms_key:
            await wait_for_kms(writer.clock, writer.keyring.reload)
        if not writer.keyring.settings.kms_key or writer.keyring.is_encrypted:
            ready()
        await writer.recovered.wait()
        if writer.keyring.settings.kms_key:  # else the first request decides, so an unused volume can get a key later
            await self._decide_encryption()
            ready()
        end = (await writer.bus.offsets(self._partition)).end
        start = min(writer.announcer.replied_offset, end)  # the broker may have lost its last records
        async with writer.bus.assign([self._partition]) as consumer:
            await consumer.seek(self._partition, start)
            async for records in topics.follow(consumer, writer.clock):
                for record in records:
                    await self._handle_record(record)

    async def _handle_record(self, record: Record) -> None:
        writer = self._writer
        try:
            request = writer.registry.decode(record.value, record.headers)
        except ValueError as error:
            self._log.warning(
                "record is not an append request; skipped", action="volume.append.broken", error=str(error)
            )
            request = None
        if isinstance(request, VolumeAppendRequested) and len(request.request_id) > REQUEST_ID_CHARACTERS_MAX:
            self._log.warning(
                "append request skipped because its id is too long for a reply",
                action="volume.append.broken",
                characters=len(request.request_id),
                characters_max=REQUEST_ID_CHARACTERS_MAX,
            )
            request = None
        if isinstance(request, VolumeAppendRequested) and request.volume == writer.volume:
            rejection = await self._find_rejection_reason(request)
            if rejection:
                writer.announcer.add([announcer.RequestResult(request.request_id, 0, 0, rejection)])
            else:
                await writer.queue.wait_for_capacity()
                origin = sequencer.AppendRequestRef(request.request_id, record.offset)
                writer.appender.enqueue(sequencer.Append(request.records, None, origin))
        writer.announcer.replied_offset = record.offset + 1

    async def _decide_encryption(self) -> None:
        await self._writer.decide_encryption()
        self._is_decided = True

    async def _find_rejection_reason(self, request: VolumeAppendRequested) -> str:
        writer = self._writer
        if request.expires_at_ms and clocks.now_ms(writer.clock) > request.expires_at_ms:
            return "the request reached the writer after its deadline; nothing was written"
        if not request.records and self._is_decided:  # the client finds no keys
            await wait_for_kms(writer.clock, writer.keyring.reload)
            self._is_decided = writer.keyring.is_decided
        if not self._is_decided:
            try:
                await self._decide_encryption()
            except KeysLostError as error:
                return str(error).removeprefix(f"volume {writer.volume}: ")
        rejection = writer.settings.limits.find_rejection_reason(request.records, writer.queue.overhead_bytes)
        if rejection or not writer.queue.overhead_bytes:
            return rejection
        return await wait_for_kms(
            writer.clock, lambda: encryption.find_rejection_reason(writer.keyring, request.records)
        )
