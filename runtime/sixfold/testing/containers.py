"""Containers for tests, with testcontainers: a Kafka broker, and a whole Sixfold.

They need `pip install testcontainers` and a container engine.
"""

from __future__ import annotations

import asyncio
import socket
import tempfile
from collections.abc import Sequence
from concurrent import futures
from pathlib import Path
from typing import Any, Self

from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import HttpWaitStrategy, LogMessageWaitStrategy

from sixfold import topics
from sixfold.app import App
from sixfold.bus import open_bus
from sixfold.bus.base import TopicSpec

__all__ = ["KafkaContainer", "SixfoldContainer"]

KAFKA_IMAGE = "apache/kafka:4.3.1@sha256:77e3df9054047a88b520d0cc46e16696d3b22022e1d580aeccd2632df6532837"
LOCAL_IMAGE = "sixfold:local"
"""`docker compose build functions-a` in a clone of Sixfold makes it."""
START_TIMEOUT_S = 300
"""Time for the start of a container, with the pull of its image."""
_GATEWAY_PORT = 6480
_KAFKA_SETTINGS = {
    "NODE_ID": "1",
    "PROCESS_ROLES": "broker,controller",
    "CONTROLLER_QUORUM_VOTERS": "1@localhost:9093",
    "CONTROLLER_LISTENER_NAMES": "CONTROLLER",
    "LISTENERS": "CLIENT://:9092,INSIDE://:9094,CONTROLLER://:9093",
    "INTER_BROKER_LISTENER_NAME": "INSIDE",
    "LISTENER_SECURITY_PROTOCOL_MAP": "CLIENT:PLAINTEXT,INSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT",
    "AUTO_CREATE_TOPICS_ENABLE": "false",
    "OFFSETS_TOPIC_REPLICATION_FACTOR": "1",
    "OFFSETS_TOPIC_NUM_PARTITIONS": "4",
    "TRANSACTION_STATE_LOG_REPLICATION_FACTOR": "1",
    "TRANSACTION_STATE_LOG_MIN_ISR": "1",
    "TRANSACTION_STATE_LOG_NUM_PARTITIONS": "4",
    "SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR": "1",
    "SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR": "1",
    "GROUP_INITIAL_REBALANCE_DELAY_MS": "0",
}


class KafkaContainer(DockerContainer):
    """Runs one Kafka broker in a container, for tests::

        with KafkaContainer(app) as kafka:
            async with Harness(accept, bus=kafka.url) as harness:
                ...

    After the start, the topics of `apps` exist. `settings` are broker settings, such as `{"LOG_RETENTION_MS": "1000"}`.
    """

    def __init__(
        self, *apps: App, image: str = KAFKA_IMAGE, settings: dict[str, str] | None = None, **options: Any
    ) -> None:
        super().__init__(image, **options)
        self._apps = apps
        # The broker tells clients this port, so it must be known before the start.
        self._port = _find_free_port()
        advertised = f"CLIENT://127.0.0.1:{self._port},INSIDE://localhost:9094"
        for name, value in {**_KAFKA_SETTINGS, "ADVERTISED_LISTENERS": advertised, **(settings or {})}.items():
            self.with_env(f"KAFKA_{name}", value)
        self.with_bind_ports(9092, self._port)
        self.waiting_for(LogMessageWaitStrategy("Kafka Server started").with_startup_timeout(START_TIMEOUT_S))

    @property
    def bootstrap(self) -> str:
        """`HOST:PORT` for any Kafka client."""
        return f"127.0.0.1:{self._port}"

    @property
    def url(self) -> str:
        """URL for `Harness(bus=…)`, `App.client` and `sixfold --bus`."""
        return f"kafka://{self.bootstrap}"

    def start(self) -> Self:
        """Starts the broker and creates the topics."""
        super().start()
        functions = [function for app in self._apps for function in app.functions]
        events = [cls for app in self._apps for cls in app.event_classes]
        if specs := list(topics.collect_required_topics(functions, {}, {}, events).values()):
            with futures.ThreadPoolExecutor(1) as thread:  # the caller may be a coroutine
                thread.submit(asyncio.run, self._create(specs)).result()
        return self

    async def _create(self, specs: Sequence[TopicSpec]) -> None:
        with tempfile.TemporaryDirectory() as directory:
            async with open_bus(self.url, data_dir=Path(directory)) as bus:
                await bus.create_topics(specs)


class SixfoldContainer(DockerContainer):
    """A whole Sixfold on its own embedded log, for tests with boto3, git or HTTP::

        with SixfoldContainer() as sixfold:
            boto3.client("kms", endpoint_url=sixfold.url, region_name="local", **sixfold.credentials)

    `image` must exist; see `LOCAL_IMAGE`.
    """

    def __init__(self, image: str = LOCAL_IMAGE, **options: Any) -> None:
        super().__init__(image, **options)
        self._port = _find_free_port()
        self.with_bind_ports(_GATEWAY_PORT, self._port)
        self.with_command("up --host 0.0.0.0")
        self.waiting_for(HttpWaitStrategy(_GATEWAY_PORT, "/health").with_startup_timeout(START_TIMEOUT_S))

    @property
    def url(self) -> str:
        """Address of the gateway."""
        return f"https://127.0.0.1:{self._port}"

    @property
    def ca_file(self) -> str:
        """A file with the gateway's certificate authority, for `verify=` of boto3 or GIT_SSL_CAINFO."""
        path = Path(self._directory.name) / "ca.pem"
        if not path.exists():
            code, output = self.exec("cat /data/tls/ca.pem")
            assert code == 0, output
            path.write_bytes(output)
        return str(path)

    def start(self) -> Self:
        """Starts the container, and waits until the gateway is healthy."""
        self._directory = tempfile.TemporaryDirectory()
        return super().start()

    def stop(self, force: bool = True, delete_volume: bool = True) -> None:
        """Removes the container, and `ca_file`."""
        with self._directory:
            super().stop(force, delete_volume)

    @property
    def token(self) -> str:
        """The operator's token: the password for git, with any user name, and the bearer token for HTTP."""
        code, output = self.exec("cat /data/credentials/bootstrap.token")
        assert code == 0, output
        return str(output.decode().strip())

    @property
    def credentials(self) -> dict[str, str]:
        """The operator's access key and the certificate authority, as arguments of `boto3.client`."""
        return {"aws_access_key_id": "bootstrap", "aws_secret_access_key": self.token, "verify": self.ca_file}


def _find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port
