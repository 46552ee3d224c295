"""Publishes the durable LSN and the results of append requests on `volume.durable`.

Results are published at once. Read replicas wait for the durable LSN, but each batch of records also carries it. So a
new durable LSN without results is published only if no batch follows soon.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

import structlog

from sixfold import publisher
from sixfold.bus.base import Bus, BusError
from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeDurableAdvanced
from sixfold_functions.volume import topics
from sixfold_functions.volume.protocol.recovery import Recovery
from sixfold_functions.volume.protocol.sequencer import Sequencer
from sixfold_functions.volume.writer.append_queue import Waiter
from sixfold_functions.volume.writer.links import WriterLinks
from sixfold_functions.volume.writer.redo_sender import RedoSender

QUIET_S = 0.1
"""Interval of announcements without results, while batches carry the durable LSN and no reader waits for them."""
SOON_S = 0.003
"""An increase is announced if no batch has carried it within this time. Clients that append again right after an
acknowledgement are faster. Then the next batch carries the new LSN and no announcement is needed."""
RESULTS_MAX = 2000
"""Maximum number of results in one announcement. This keeps it well below a record's size limit."""


class RequestResult(NamedTuple):
    """The reply to an append request of another process: the LSNs of its records, or why it was rejected."""

    request_id: str
    first_lsn: int
    last_lsn: int
    error: str = ""


class _State(NamedTuple):
    """What an announcement says besides its results."""

    epoch: int = 0
    durable_lsn: int = 0
    append_offset: int = 0
    """The offset in `volume.append` below which all requests have a result."""
    durable_at_ms: int = 0


class Announcer:
    """Publishes the durable LSN and the results of append requests on the topic `volume.durable`.

    The writer starts `run` and `follow_links` as tasks.
    """

    def __init__(
        self,
        bus: Bus,
        *,
        volume: str,
        topic: str,
        source: str,
        clock: clocks.Clock,
        recovery: Recovery,
        sequencer: Sequencer[Waiter],
        redo: RedoSender,
        links: WriterLinks,
    ) -> None:
        self._bus = bus
        self._volume = volume
        self._topic = topic
        self._source = source
        self._clock = clock
        self._recovery = recovery
        self._sequencer = sequencer
        self._redo = redo
        self._links = links
        self.replied_offset = 0
        """Next offset of `volume.append` to read. All requests before it have been processed."""
        self._results: list[RequestResult] = []
        self._announced = _State()
        self._due = asyncio.Event()
        self._flushing = asyncio.Lock()
        self._soon: asyncio.TimerHandle | None = None
        self._idle = False
        """Whether nothing changed in the last interval."""

    def add(self, results: list[RequestResult]) -> None:
        """Queues the results of append requests, so that the writer publishes them with its next announcement."""
        self._results.extend(results)
        self._due.set()

    def on_durable(self) -> None:
        """Notes that the volume's durable LSN has increased, and announces the new LSN soon.

        Batches of records also contain the durable LSN. If such a batch is sent first, no announcement is needed.
        """
        if self._idle:
            self._due.set()
        elif self._soon is None and not self._is_lsn_sent():
            self._soon = asyncio.get_running_loop().call_later(SOON_S, self._on_timer)

    def check(self) -> None:
        """Wakes the task that publishes the durable LSN, if that task is idle and the writer's state has changed.

        Call this method regularly.
        """
        if self._idle and self._get_state() != self._announced:
            self._due.set()

    def _on_timer(self) -> None:
        self._soon = None
        if not self._is_lsn_sent():
            self._due.set()

    def _is_lsn_sent(self) -> bool:
        """Whether a batch has carried the current durable LSN, or the next tick of the links will."""
        return self._links.is_ticking or self._redo.announced_lsn >= self._sequencer.durable_lsn

    def _get_state(self) -> _State:
        offsets = (append.request.offset for append in self._sequencer.list_unfinished() if append.request is not None)
        append_offset = next(offsets, self.replied_offset)
        return _State(self._recovery.epoch, self._sequencer.durable_lsn, append_offset, self._redo.durable_at_ms)

    async def follow_links(self) -> None:
        """Announces the durable LSN whenever the links stop carrying it to the readers, until cancelled."""
        while True:
            await self._links.ticks_ended.next()
            self.on_durable()

    async def run(self) -> None:
        """Publishes the volume's durable LSN and the results of appends, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(None if self._idle else QUIET_S):
                    await self._due.wait()
            except TimeoutError:
                pass
            self._due.clear()
            self._idle = not self._results and self._get_state() == self._announced
            await self.flush()

    async def flush(self) -> None:
        """Publishes the new results of append requests, and the durable LSN. Returns once the bus has stored them."""
        async with self._flushing:  # a writer that closes calls this method while `run` may be in it
            await self._flush()

    async def _flush(self) -> None:
        if not self._results and self._get_state() == self._announced:
            return
        while True:
            results = self._results[:RESULTS_MAX]
            state = self._get_state()
            if len(results) < len(self._results):
                # More results follow. Until they are published, a new writer must not take this offset and LSN as
                # announced.
                state = self._announced._replace(epoch=state.epoch)
            event = VolumeDurableAdvanced(
                volume=self._volume,
                epoch=state.epoch,
                durable_lsn=state.durable_lsn,
                append_offset=state.append_offset,
                request_ids=[result.request_id for result in results],
                first_lsns=[result.first_lsn for result in results],
                last_lsns=[result.last_lsn for result in results],
                errors=[result.error for result in results],
                durable_at_ms=state.durable_at_ms,
            )
            record = publisher.create_record(
                event, source=self._source, clock=self._clock, partition=0, topic=self._topic
            )
            try:
                await self._bus.publish([record])
            except BusError as error:
                structlog.get_logger().warning(
                    "cannot publish an announcement; retrying", action="volume.announce.failed", error=str(error)
                )
                await self._clock.sleep(topics.BUS_RETRY_S)
                continue
            del self._results[: len(results)]
            self._announced = state
            if not self._results:
                return
