"""A broker that only one side uses, so that its counters and topics show what that side costs."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.admin._config import ConfigResource
from confluent_kafka.cimpl import NewTopic
from tests.support import brokers

PARTITIONS = 6
TIMEOUT_S = 120.0
_KAFKA_DEFAULTS = """log.retention.check.interval.ms=300000
log.cleaner.backoff.ms=15000
broker.heartbeat.interval.ms=2000
broker.session.timeout.ms=18000"""
_IGNORED_REQUESTS = re.compile(
    r"^Fetch$|FetchFollower|Broker|Quorum|Vote|WriteTxn|Verification|Envelope|Allocate|AlterPartition$"
)
"""The broker's own requests. Those of consumers are counted as both `Fetch` and `FetchConsumer`."""


class RequestCount(NamedTuple):
    at_s: float
    total: int


class Cluster:
    def __init__(self, bootstrap: str, jmx_port: int) -> None:
        self.bootstrap = bootstrap
        self.port = int(bootstrap.rpartition(":")[2])
        self._jmx_port = jmx_port
        settings: dict[str, Any] = {"bootstrap.servers": bootstrap, "log_level": 0}
        self._admin = AdminClient(settings)
        self._producer = Producer({**settings, "partitioner": "murmur2", "linger.ms": 0})
        self._sent_count = 0

    def create_topics(self, function_count: int) -> None:
        """Creates the inputs and the output of the application."""
        names = ["done", *(f"in-{index}" for index in range(function_count))]
        for future in self._admin.create_topics([NewTopic(name, PARTITIONS) for name in names]).values():
            future.result()

    def send(self, index: int, key: str = "") -> int:
        """Publishes an event for the function `index`, by default with a new key. Returns the event's number."""
        self._sent_count += 1
        key = key or f"new-{self._sent_count}"
        event = {"key": key, "number": self._sent_count, "sent_s": time.time()}
        self._producer.produce(f"in-{index}", json.dumps(event), key)
        return self._sent_count

    def count_requests(self) -> RequestCount:
        """Returns the number of requests that all clients have sent."""
        command = [
            *(str(brokers.LOCAL), "tool", "org.apache.kafka.tools.JmxTool"),
            *("--jmx-url", f"service:jmx:rmi:///jndi/rmi://127.0.0.1:{self._jmx_port}/jmxrmi"),
            *("--object-name", "kafka.network:type=RequestMetrics,name=RequestsPerSec,*"),
            *("--attributes", "Count", "--one-time", "true", "--report-format", "properties"),
        ]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        counts = re.findall(r"request=(\w+).*:Count=(\d+)", result.stdout)
        time_ms = re.search(r"^time=(\d+)", result.stdout, re.MULTILINE)
        if not counts or time_ms is None:
            raise RuntimeError(f"expected the broker's counters, found:\n{result.stdout}{result.stderr}")
        total = sum(int(count) for request, count in counts if not _IGNORED_REQUESTS.search(request))
        return RequestCount(int(time_ms[1]) / 1000, total)

    def count_compacted_partitions(self) -> int:
        topics = self._admin.list_topics(timeout=TIMEOUT_S).topics
        resources = [ConfigResource("topic", name) for name in topics if not name.startswith("__")]
        return sum(
            len(topics[resource.name].partitions)
            for resource, future in self._admin.describe_configs(resources).items()
            if "compact" in future.result()["cleanup.policy"].value
        )


@contextlib.contextmanager
def start_cluster(directory: Path) -> Iterator[Cluster]:
    jmx_port = brokers.free_port()
    jmx_settings = (f"port={jmx_port}", "host=127.0.0.1", "authenticate=false", "ssl=false")
    java_options = [f"-Dcom.sun.management.jmxremote.{setting}" for setting in jmx_settings]
    environment = {
        **os.environ,
        "KAFKA_QUICK": "1",
        "KAFKA_SETTINGS": _KAFKA_DEFAULTS,
        "JAVA_TOOL_OPTIONS": " ".join([*java_options, "-Djava.rmi.server.hostname=127.0.0.1"]),
    }
    command = [str(brokers.LOCAL), "start", str(directory), "--parent", str(os.getpid())]
    try:
        output = subprocess.check_output(command, env=environment, text=True, start_new_session=True)
        yield Cluster(output.split()[-1], jmx_port)
    finally:
        brokers.kill_local(directory)
