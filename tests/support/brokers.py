"""Kafka for tests: from the environment, started from its jars, or in a container."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import tempfile
import urllib.parse
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.protocol.admin import DeleteGroupsRequest
from aiokafka.protocol.metadata import MetadataRequest
from tests.support.timeouts import HANG_TIMEOUT_S, TIMEOUT_FACTOR
from tests.support.waiting import eventually

from sixfold.bus.kafka.client import aiokafka_internals
from sixfold.testing.containers import KAFKA_IMAGE, KafkaContainer

LOCAL = Path(__file__).parent / "kafka" / "local"
START_TIMEOUT_S = 300
"""The first start may have to download the jars or the image."""


class NoBrokerError(Exception):
    """No Kafka is available. The message lists what was tried."""


class NoEngineError(Exception):
    """No container engine is available. The message lists what was tried."""


def image() -> str:
    return os.environ.get("SIXFOLD_KAFKA_IMAGE") or KAFKA_IMAGE


@contextlib.contextmanager
def find_or_start() -> Iterator[str]:
    """Bootstrap servers of the first broker that can be had. Raises NoBrokerError.

    Tests that run in several processes share the one in SIXFOLD_TEST_KAFKA. Without it, each process starts its own.
    """
    if configured := os.environ.get("SIXFOLD_TEST_KAFKA"):
        yield configured
        return
    has_java = shutil.which("java") and shutil.which("mvn")
    if not has_java:
        try:
            check_engine()
        except NoEngineError as error:
            advice = "install Java 25 and Maven 3.10, or set SIXFOLD_TEST_KAFKA"
            raise NoBrokerError(f"{advice} ({error})") from None
    with local() if has_java else start_in_container() as bootstrap:
        yield bootstrap


def check_engine() -> None:
    """Check that a container engine responds and has the image or can pull it. Raises NoEngineError."""
    if not os.environ.get("DOCKER_HOST"):
        sockets = [
            Path("/var/run/docker.sock"),
            Path(os.environ.get("XDG_RUNTIME_DIR") or "/nowhere") / "podman" / "podman.sock",
            Path("/run/podman/podman.sock"),
        ]
        present = next((path for path in sockets if path.is_socket()), None)
        if present is None:
            raise NoEngineError("no container engine: DOCKER_HOST is not set and no docker or podman socket is there")
        os.environ["DOCKER_HOST"] = f"unix://{present}"
    _reach(os.environ["DOCKER_HOST"])
    import docker  # type: ignore[import-untyped]
    import docker.errors  # type: ignore[import-untyped]

    client: Any = None
    try:
        client = docker.from_env(timeout=HANG_TIMEOUT_S)
        client.ping()
        try:
            client.images.get(image())
        except docker.errors.ImageNotFound:
            client.images.pull(image())
    except (docker.errors.DockerException, OSError) as error:
        raise NoEngineError(f"no container engine with {image()}: {error}") from error
    finally:
        if client is not None:
            client.close()


def _reach(address: str) -> None:
    """Check that something listens there, because the docker package leaks a socket otherwise."""
    url = urllib.parse.urlsplit(address)
    try:
        if url.scheme == "unix":
            with socket.socket(socket.AF_UNIX) as probe:
                probe.connect(url.path)
        elif url.scheme == "tcp":
            socket.create_connection((url.hostname or "", url.port or 2375), timeout=5 * TIMEOUT_FACTOR).close()
    except OSError as error:
        raise NoEngineError(f"no container engine responds at {address}: {error}") from error


@contextlib.contextmanager
def start_in_container() -> Iterator[str]:
    """One broker in a container, which looks for old records often."""
    settings = {
        "LOG_INITIAL_TASK_DELAY_MS": "100",
        "LOG_RETENTION_CHECK_INTERVAL_MS": "200",
        "LOG_CLEANER_BACKOFF_MS": "200",
        "LOG_CLEANER_DEDUPE_BUFFER_SIZE": "33554432",
    }
    with KafkaContainer(image=image(), settings=settings) as broker:
        yield broker.bootstrap


@contextlib.contextmanager
def local(brokers: int = 1) -> Iterator[str]:
    """Brokers started from the jars of Kafka in a directory of their own. Raises NoBrokerError."""
    with local_directory(brokers) as (bootstrap, _):
        yield bootstrap


@contextlib.contextmanager
def local_directory(brokers: int = 1) -> Iterator[tuple[str, Path]]:
    """Like `local`, with the directory, so that a test can kill and start brokers."""
    directory = Path(tempfile.mkdtemp(prefix="sixfold-kafka-"))
    try:
        yield start_local(directory, brokers), directory
    finally:
        destroy(directory)


def destroy(directory: Path) -> None:
    """Kill the brokers of `directory`, whose data is deleted anyway."""
    subprocess.run([LOCAL, "kill", directory], capture_output=True, timeout=HANG_TIMEOUT_S)
    shutil.rmtree(directory, ignore_errors=True)


def start_local(
    directory: Path, brokers: int = 1, *, settings: str = "", host: str = "", plugins: str = "", is_quick: bool = True
) -> str:
    """Start all stopped brokers of `directory`. They end with this process. Returns the bootstrap servers.

    `settings` are further lines for the server.properties of new brokers, and `host` is their address.
    `plugins` is a directory with further classes.
    A quick broker starts sooner and stays slower, because Java's optimizing compiler is off.
    """
    command = [str(LOCAL), "start", str(directory), "--brokers", str(brokers), "--parent", str(os.getpid())]
    environment = {
        "KAFKA_SETTINGS": settings,
        "KAFKA_PLUGINS": plugins,
        **os.environ,
        "KAFKA_QUICK": "1" if is_quick else "",
    }
    if host:
        environment["KAFKA_HOST"] = host
    # Linux may share the CPU equally between sessions, and each worker process has its own.
    result = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=START_TIMEOUT_S, start_new_session=True
    )
    if result.returncode != 0:
        raise NoBrokerError(f"{LOCAL.name} start failed: {result.stderr.strip()[-2000:]}")
    return result.stdout.split()[-1]


def kill_local(directory: Path, node: int = 1) -> None:
    subprocess.run([LOCAL, "kill", directory, str(node)], check=True, capture_output=True, timeout=HANG_TIMEOUT_S)


def stop_local(directory: Path, node: int) -> None:
    """Stop one broker gracefully, so that other brokers take over its partitions first."""
    subprocess.run([LOCAL, "stop", directory, str(node)], check=True, capture_output=True, timeout=HANG_TIMEOUT_S)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


@contextlib.asynccontextmanager
async def administrator(url: str = "", **options: Any) -> AsyncIterator[AIOKafkaAdminClient]:
    """A client for what the bus does not offer."""
    admin = AIOKafkaAdminClient(**{"bootstrap_servers": url.removeprefix("kafka://"), **options})
    await admin.start()
    try:
        yield admin
    finally:
        await admin.close()


async def create_topics(admin: AIOKafkaAdminClient, topics: Sequence[NewTopic]) -> None:
    """Returns when each broker lists the topics. The controller responds earlier, by seconds on a busy machine."""
    await admin.create_topics(list(topics))
    names = {topic.name for topic in topics}

    async def is_listed() -> bool:
        return all(names <= listed for listed in await _list_topics_by_broker(admin))

    await eventually(is_listed, f"each broker lists {sorted(names)}", every_s=0.1)


async def delete_topics(admin: AIOKafkaAdminClient, names: Sequence[str]) -> None:
    """Returns when no broker lists the topics."""
    await admin.delete_topics(list(names))

    async def is_gone() -> bool:
        return all(listed.isdisjoint(names) for listed in await _list_topics_by_broker(admin))

    await eventually(is_gone, f"no broker lists {sorted(names)}", every_s=0.1)


async def _list_topics_by_broker(admin: AIOKafkaAdminClient) -> list[set[str]]:
    listings = []
    for broker in (await admin.describe_cluster())["brokers"]:
        response = await aiokafka_internals.send_request(admin, MetadataRequest(None), broker["node_id"])
        listings.append({topic["topic"] for topic in response.to_object()["topics"]})
    return listings


async def configure(url: str, topic: str, entries: Mapping[str, str]) -> None:
    """Set the settings of a topic and reset all others to the defaults of the cluster."""
    async with administrator(url) as admin:
        await admin.alter_configs([ConfigResource(ConfigResourceType.TOPIC, topic, configs=dict(entries))])


async def delete_group(url: str, group: str) -> None:
    """Deletes a group with its offsets, as Kafka does after `offsets.retention.minutes`."""
    async with administrator(url) as client:
        request = DeleteGroupsRequest([group])
        response = await aiokafka_internals.send_request(client, request, await client.find_coordinator(group))
    assert response.results == [(group, 0)]
