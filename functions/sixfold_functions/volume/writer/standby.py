"""Lets a standby writer wait until the volume has no active writer.

In a system of several zones, each zone runs a writer, but only one is active. The active writer sends a batch at least
every ten seconds, also while it is idle, and the storage nodes acknowledge each one. If no acknowledgement comes for
longer, a standby writer takes over. A needless takeover loses nothing: the new epoch stops the old writer. The standby
watches acknowledgements instead of batches, because the batches' partitions in a lost zone have no leader.
"""

from __future__ import annotations

import contextlib
import random

from sixfold.bus.base import Bus, BusError, TopicPartition
from sixfold.machine import clock as clocks
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker.status import WRITER_SILENT_S

POLL_INTERVAL_S = 2.0
JITTER_S = 6.0
"""Each writer waits up to this much longer, so that two seldom take over at the same time."""


async def wait_until_no_writer(bus: Bus, volume: str, *, clock: clocks.Clock, rng: random.Random) -> None:
    """Waits until the volume seems to have no writer: no storage node has acknowledged for `WRITER_SILENT_S`.

    Returns at once if no node has ever acknowledged anything. Time in which the bus does not respond is not counted,
    because the fault may be in this process's own zone.
    """
    acks = TopicPartition(placement.topics(volume).acks, 0)
    silent_s = WRITER_SILENT_S + rng.uniform(0.0, JITTER_S)
    last_end: int | None = None
    since_s = clock.monotonic()
    while True:
        polled_at_s = clock.monotonic()
        end = None
        with contextlib.suppress(BusError):
            end = (await bus.offsets(acks)).end
        if end == 0:
            return
        if end is None or end != last_end:
            last_end = end
            since_s = clock.monotonic()
        elif polled_at_s - since_s >= silent_s:
            return
        await clock.sleep(POLL_INTERVAL_S)
