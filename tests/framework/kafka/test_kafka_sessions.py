"""The session timeout of a group member: its setting, and heartbeats that must arrive within it."""

from __future__ import annotations

import ctypes
from typing import Any

import pytest
from aiokafka.client import ConnectionGroup
from structlog.testing import capture_logs
from tests.support import buses, naming, waiting
from tests.support.records import create_topic

from sixfold.bus import open_bus
from sixfold.bus.base import Bus, BusRejectedError, FatalBusError, TopicPartition
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import client_lifecycle, pool, session_timeout, settings

pytestmark = pytest.mark.kafka


def test_the_shortest_session_has_three_heartbeats() -> None:
    assert settings.SESSION_TIMEOUT_S_MIN >= 3 * client_lifecycle.HEARTBEAT_MAX_S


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
        virtual = client._client._conns[client._coordinator.coordinator_id, ConnectionGroup.COORDINATION]
        virtual._lease = await virtual._pool.acquire(pool.RequestKind.FOREGROUND)  # for the next heartbeat
        silent = virtual._lease.connection
        silent.transport.pause_reading()
        await waiting.eventually(lambda: not silent.connected(), "the silent connection is closed")
        closed_s = waiting.CLOCK.monotonic()
        await waiting.eventually(lambda: member._last_heartbeat_s > closed_s, "a heartbeat succeeds")


def test_only_a_blocked_process_gets_a_longer_session_and_not_without_end() -> None:
    assert session_timeout.select_next_s("parse", 12, blocked_s=1) == 12
    assert session_timeout.select_next_s("parse", 1500, blocked_s=1600) == 1800
    with pytest.raises(FatalBusError, match=r"^parse: .*cpu_bound=True"):
        session_timeout.select_next_s("parse", 1800, blocked_s=1900)


@pytest.mark.slow
async def test_a_call_that_holds_the_interpreter_lock_for_a_session_is_committed_the_second_time(
    kafka: Bus, names: naming.Names
) -> None:
    topic = await create_topic(kafka, names("t"))
    group = names("g")
    offsets = {TopicPartition(topic, 0): 0}

    def hold_lock() -> None:
        ctypes.PyDLL(None).sleep(round(buses.SESSION_S) + 2)

    with capture_logs() as logs:
        async with waiting.member(kafka, group, [topic], 1) as consumer:
            member: Any = consumer
            first_assignment = member.owned
            hold_lock()
            await waiting.eventually(
                lambda: member.owned is not first_assignment and member.is_ready, "the member has joined again"
            )
            hold_lock()
            await consumer.commit(offsets=offsets)
    assert await kafka.committed(group) == offsets
    assert [log["function"] for log in logs if log.get("action") == "session.extended"] == [group]
