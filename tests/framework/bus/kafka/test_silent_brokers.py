"""Which brokers count as silent, on virtual time. `test_kafka_lost_zone.py` drops real packets."""

from __future__ import annotations

import asyncio
import contextlib
import math
from unittest import mock

import pytest

from sixfold.bus.kafka.client import client_lifecycle
from sixfold.bus.kafka.client.silent_brokers import SilentBrokerDetector
from sixfold.testing import simulation

NEVER_S = 3600.0


@pytest.fixture
def round_trips_s(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    by_address = {"one:9092": NEVER_S, "two:9092": 0.0}

    async def probe(address: str, timeout_s: float, dns_timeout_s: float) -> None:
        await asyncio.wait_for(asyncio.sleep(by_address[address]), timeout_s)

    monkeypatch.setattr(client_lifecycle, "probe_broker", probe)
    return by_address


@pytest.mark.parametrize(
    ("one_s", "two_s", "received_s", "is_silent"),
    [
        pytest.param(NEVER_S, 0, -math.inf, True, id="lost machine"),
        pytest.param(0, 0, -math.inf, False, id="busy broker"),
        pytest.param(2, 1, -math.inf, False, id="congested link"),
        pytest.param(NEVER_S, NEVER_S, -math.inf, False, id="client cut off"),
        pytest.param(NEVER_S, 0, math.inf, False, id="only new connections dropped"),
    ],
)
def test_only_the_connections_to_a_lost_machine_are_closed(
    round_trips_s: dict[str, float], one_s: float, two_s: float, received_s: float, is_silent: bool
) -> None:
    round_trips_s.update({"one:9092": one_s, "two:9092": two_s})
    stalled = mock.Mock(host="one", port=9092, pacer=mock.Mock(received_s=received_s))

    async def simulate() -> None:
        detector = SilentBrokerDetector("one:9092,two:9092")
        detector.watch(stalled)
        stalled.pacer.on_stall()
        await asyncio.sleep(5)
        await detector.close()

    simulation.run(simulate())
    assert stalled.close.called == is_silent


def test_only_the_first_connection_waits_for_a_silent_broker(round_trips_s: dict[str, float]) -> None:
    async def simulate() -> None:
        clock = simulation.VirtualClock()
        detector = SilentBrokerDetector("one:9092,two:9092")

        async def measure_attempt_s() -> int:
            started_s = clock.monotonic()
            with contextlib.suppress(TimeoutError):
                async with detector.watch_attempt("one", 9092):
                    await asyncio.sleep(15)
            return round(clock.monotonic() - started_s)

        assert await measure_attempt_s() == 4
        assert await measure_attempt_s() == 0
        round_trips_s["one:9092"] = 0
        await asyncio.sleep(2)
        assert await measure_attempt_s() == 15, "a broker that has returned may take its time"
        await detector.close()

    simulation.run(simulate())
