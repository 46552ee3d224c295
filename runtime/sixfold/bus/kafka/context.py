"""`ClientContext`: the parts of a `KafkaBus` that its consumers, channels and exporters use."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from sixfold.bus.base import Bus
from sixfold.bus.kafka import offsets, producer, rebalance
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.client import client_lifecycle
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.long_polling import SharedFetcher
from sixfold.machine import clock as clocks


class ClientContext(NamedTuple):
    """Objects that the bus shares with its consumers."""

    bus: Bus
    bootstrap: str
    clock: clocks.Clock
    settings: KafkaSettings
    admin: TopicAdmin
    publisher: producer.KafkaProducer
    reader: offsets.OffsetReader
    data_dir: Path
    fetch_tuner: client_lifecycle.FetchTuner
    watcher: rebalance.TopicWatcher
    shared_fetcher: SharedFetcher
    session_timeouts_s: dict[str, float]
    """By group: replaces the timeout of `settings`; see `session_timeout.py`."""
