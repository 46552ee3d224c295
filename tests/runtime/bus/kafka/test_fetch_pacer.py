"""Only the fetch after a small response waits. On virtual time."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from sixfold.bus.kafka import pacing
from sixfold.testing import simulation

INTERVAL_S = 10.0


@pytest.mark.parametrize(
    ("size_bytes", "next_broker", "share"),
    [(20_000, 1, 1.0), (512, 1, 0.1), (20_000, 2, 0.0), (0, 1, 0.0), (pacing.SMALL_FETCH_BYTES, 1, 0.0)],
    ids=["small", "one record", "another broker", "empty", "backlog"],
)
def test_only_a_small_response_delays_the_next_fetch(size_bytes: int, next_broker: int, share: float) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        pacer = pacing.FetchPacer()
        pacer.interval_s = INTERVAL_S
        send = mock.AsyncMock(return_value=mock.Mock(topics=[("in", [(0, 0, bytes(size_bytes))])]))
        await pacer.fetch(1, None, send)
        assert pacer.has_backlog == (size_bytes == pacing.SMALL_FETCH_BYTES)
        started_s = loop.time()
        await pacer.fetch(next_broker, None, send)
        assert loop.time() - started_s == pytest.approx(INTERVAL_S * share, abs=0.1)

    simulation.run(scenario())
