"""The session timeout of a group member: its setting, and heartbeats that must arrive within it."""

from __future__ import annotations

from typing import Any

import pytest
from aiokafka.client import ConnectionGroup
from tests.support import buses, naming, waiting
from tests.support.records import create_topic

from sixfold.bus import open_bus
from sixfold.bus.base import Bus, BusRejectedError
from sixfold.bus.kafka import connection, settings
from sixfold.bus.kafka.bus import KafkaBus

pytestmark = pytest.mark.kafka


def test_the_shortest_session_has_three_heartbeats() -> None:
    assert settings.SESSION_TIMEOUT_S_MIN >= 3 * connection.HEARTBEAT_MAX_S


async def test_a_session_timeout_that_the_brokers_reject_names_the_setting(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await create_topic(kafka, names("t"))
    monkeypatch.setenv("SIXFOLD_KAFKA_SESSION_TIMEOUT_S", "3600")  # brokers allow half of it
    async with open_bus(cluster.url, data_dir=cluster.data_dir) as bus:
        with pytest.raises(BusRejectedError, match=r"INVALID_SESSION_TIMEOUT.*Set SIXFOLD_KAFKA_SESSION_TIMEOUT_S"):
            async with bus.subscribe(names("g"), [topic]):
                pass


async def test_a_silent_connection_to_the_coordinator_is_replaced_before_its_request_times_out(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names
) -> None:
    topic = await create_topic(kafka, names("t"))
    patient = settings.KafkaSettings(session_timeout_s=buses.SESSION_S, request_timeout_s=3600)
    bus = KafkaBus(
        cluster.url.removeprefix("kafka://"), data_dir=cluster.data_dir, clock=waiting.CLOCK, settings=patient
    )
    async with bus, waiting.member(bus, names("g"), [topic], 1) as consumer:
        member: Any = consumer
        client = member._client
        silent = client._client._conns[client._coordinator.coordinator_id, ConnectionGroup.COORDINATION]
        silent._writer.transport.pause_reading()
        await waiting.eventually(lambda: not silent.connected(), "the silent connection is closed")
        closed_s = waiting.CLOCK.monotonic()
        await waiting.eventually(lambda: member._last_heartbeat_s > closed_s, "a heartbeat succeeds")
