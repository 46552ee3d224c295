"""Decides when a consumer sends its next fetch to a broker, and which partitions get the room in the response."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from sixfold.bus.base import FETCH_SHARE_BYTES_MIN, TopicPartition
from sixfold.bus.kafka.client.raw_protocol import FetchRequest, FetchResponse

SMALL_FETCH_BYTES = FETCH_SHARE_BYTES_MIN // 2
"""A response with fewer bytes of records shows that the consumer has no backlog at that broker."""
QUICK_FETCHES_MAX = 8
"""This many small responses may follow each other without a delay."""
BACKOFF_FETCHES = 400
"""Replaces it after `USELESS_DELAYS_MAX` delays in a row have collected only one batch each."""
USELESS_DELAYS_MAX = 2
_BATCH_LENGTH = slice(8, 12)
"""Where a record batch has the size of its rest."""

SendFetch = Callable[[int, FetchRequest], Awaitable[FetchResponse]]
"""Sends a fetch to the broker with the given id."""


@dataclass
class _Pace:
    """How the last responses of one broker have followed each other."""

    quick_fetches_left: int = QUICK_FETCHES_MAX
    useless_delays: int = 0
    next_fetch_s: float = -math.inf


class FetchScheduler:
    """Paces the fetches of one consumer under a light load, and lets its partitions take turns in a backlog.

    Small fetches from a broker are `interval_s` apart while records arrive more often than that. Delays that collect
    only one batch end this, because the producer may be waiting for each result.

    A broker fills a response in the order of the request, and only the first batch may exceed the limits. So the
    partitions that got records move to the end (KIP-74).
    """

    def __init__(self) -> None:
        self.interval_s = 0.0
        self._paces: dict[int, _Pace] = {}
        self._turns = itertools.count(1)
        self._last_turns: dict[TopicPartition, int] = {}
        """By partition: the number of the last response with its records."""

    async def fetch(self, send: SendFetch, broker: int, request: FetchRequest) -> FetchResponse:
        """Sends a fetch when it is due, and returns the response."""
        loop = asyncio.get_running_loop()
        pace = self._paces.pop(broker, None) or _Pace()
        delay_s = pace.next_fetch_s - loop.time()
        if delay_s > 0:
            await asyncio.sleep(delay_s)
        partitions = sorted(request.positions, key=lambda partition: self._last_turns.get(partition, 0))
        request.positions = {partition: request.positions[partition] for partition in partitions}
        next_fetch_s = loop.time() + self.interval_s
        response = await send(broker, request)

        fetched = {partition: result.records for partition, result in response.partitions.items() if result.records}
        self._last_turns.update(dict.fromkeys(fetched, next(self._turns)))
        if not 0 < sum(map(len, fetched.values())) < SMALL_FETCH_BYTES:
            return response
        if _has_several_batches(*fetched.values()):
            pace.useless_delays = 0
        elif loop.time() >= next_fetch_s:  # after a pause
            return response
        elif delay_s > 0:
            pace.useless_delays += 1

        if pace.useless_delays >= USELESS_DELAYS_MAX:
            pace = _Pace(BACKOFF_FETCHES)
        pace.quick_fetches_left -= 1
        if pace.quick_fetches_left <= 0:
            pace.next_fetch_s = next_fetch_s
        self._paces[broker] = pace
        return response


def _has_several_batches(first: bytes, *others: bytes) -> bool:
    """Each argument has the records of one partition."""
    return bool(others) or len(first) > _BATCH_LENGTH.stop + int.from_bytes(first[_BATCH_LENGTH])
