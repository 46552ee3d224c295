"""Opens both back ends with short intervals."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import cast

from sixfold.bus.base import Bus
from sixfold.clock_guard import ClockGuard
from sixfold.machine import clock as clocks
from sixfold.testing import simulation

SESSION_S = 6.0
"""The minimum that a broker allows by default."""


@dataclasses.dataclass(frozen=True)
class BusLocation:
    """What a process needs to open a bus."""

    url: str
    data_dir: Path

    @property
    def is_kafka(self) -> bool:
        return self.url.startswith("kafka://")


def open_bus(place: BusLocation, clock: clocks.Clock | None = None) -> Bus:
    clock = clock or clocks.SystemClock()
    if place.is_kafka:
        from sixfold.bus.kafka import bus as kafka
        from sixfold.bus.kafka.client import settings as kafka_settings
        from sixfold.bus.kafka.client_thread import ThreadedBus

        short = kafka_settings.KafkaSettings(
            session_timeout_s=SESSION_S,
            compaction_ms=1000,
            compaction_dirty_ratio=0.01,
            delete_retention_ms=500,
            topic_age_s_max=0.0,
        )
        bootstrap = place.url.removeprefix("kafka://")
        bus = kafka.KafkaBus(bootstrap, data_dir=place.data_dir, clock=clock, settings=short)
        return cast("Bus", ThreadedBus(bus, clock))  # as functions have it; what it calls is the plain one
    from sixfold.bus import embedded as embedded_settings
    from sixfold.bus.embedded import bus as embedded

    quick = embedded_settings.Settings(
        housekeeping_s=0.1, catch_up_s=0, tombstone_ms=500, dirty_age_max_ms=200, synchronous="OFF"
    )
    if simulation.get_loop() is not None:
        quick = dataclasses.replace(quick, has_server_thread=False)
    place.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    ClockGuard(place.data_dir, clock).confirm()  # so that records with old timestamps expire
    return embedded.EmbeddedBus(place.data_dir / "bus", clock=clock, settings=quick)
