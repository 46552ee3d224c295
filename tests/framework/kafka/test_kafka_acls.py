"""After `topics apply`, each format and option of `@function` works with exactly the ACLs that `generate acls` prints."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiokafka.protocol.admin import CreateAclsRequest
from structlog.testing import capture_logs
from tests.framework.cli.commands import Sixfold
from tests.support import acl_app, brokers, secured, waiting

from sixfold import function
from sixfold.bus import Bus, NewRecord, TopicPartition, TopicSpec, open_bus, reader
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry

APP = ("--app", "tests.support.acl_app:app")
# Kafka's codes: https://kafka.apache.org/protocol.html, CreateAcls.
RESOURCES = {"topic": 2, "group": 3, "transactional-id": 5}
PATTERNS = {"literal": 3, "prefixed": 4}
OPERATIONS = {"Read": 3, "Write": 4, "Create": 5, "Delete": 6, "Describe": 8, "DescribeConfigs": 10}
ALLOW = 3


class Cluster(NamedTuple):
    broker: secured.SecuredBroker
    url: str
    grants: list[dict[str, Any]]

    def log_in(self, user: str, directory: Path) -> Path:
        """Returns a new data directory with a client certificate of `user`."""
        certificate, key = self.broker.authority.sign(user)
        files = {"ca_file": self.broker.authority.certificate, "certificate_file": certificate, "key_file": key}
        directory.mkdir()
        (directory / "kafka.toml").write_text("".join(f'{name} = "{path}"\n' for name, path in files.items()))
        (directory / "kafka.toml").chmod(0o600)
        return directory


@pytest.fixture(scope="module")
def secured_cluster(java: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with secured.secured() as broker, pytest.MonkeyPatch.context() as patch:
        for name in [variable for variable in os.environ if variable.startswith("SIXFOLD_KAFKA_")]:
            patch.delenv(name)
        cluster = Cluster(broker, f"kafka://{broker.get_bootstrap('MUTUAL')}", [])
        sixfold = Sixfold(cluster.log_in(secured.ROOT, tmp_path_factory.mktemp("administrator") / "data"))
        inputs = [TopicSpec(name=case.request.__event__.topic, partitions=1) for case in acl_app.CASES.values()]

        async def prepare() -> None:
            async with open_bus(cluster.url, data_dir=sixfold.data_dir) as bus:
                await bus.create_topics([*inputs, TopicSpec(name="upstream.done", partitions=1)])
            await add_acls(broker, cluster.grants)

        cluster.grants.extend(sixfold.json(*APP, "generate", "acls"))
        asyncio.run(prepare())
        sixfold.run_ok(*APP, "--bus", cluster.url, "topics", "apply")
        yield cluster


async def add_acls(broker: secured.SecuredBroker, grants: list[dict[str, Any]]) -> None:
    """`kafka-acls.sh` would take two seconds for each; test_kafka_security.py runs the printed commands."""
    creations = [
        (
            RESOURCES[grant["resource"]],
            grant["name"],
            PATTERNS[grant["pattern"]],
            grant["principal"],
            "*",
            OPERATIONS[operation],
            ALLOW,
        )
        for grant in grants
        for operation in grant["operations"]
    ]
    request = CreateAclsRequest(*creations[0])
    request.build = lambda request_class: request_class(creations)  # aiokafka sends only one ACL
    async with brokers.administrator(**broker.admin) as admin:
        assert not any(code for code, _ in (await admin._send_request(request)).creation_responses)


@contextlib.asynccontextmanager
async def run_as_own_user(cluster: Cluster, declared: AnyFunction, directory: Path) -> AsyncIterator[None]:
    registry = TypeRegistry(declared.event_classes)
    async with open_bus(cluster.url, data_dir=cluster.log_in(declared.name, directory)) as bus:
        process = Process(name=declared.name, data_dir=directory, registry=registry, bus=bus)
        process.topology = Topology(acl_app.app.functions)
        ready = asyncio.Event()
        task = asyncio.create_task(
            lifecycle.run_functions(process, [declared], stopping=process.stopping, ready=ready.set)
        )
        try:
            await waiting.eventually(lambda: ready.is_set() or task.done(), "the function has started")
            if task.done():
                await task
            yield
        finally:
            process.stopping.set()
            try:
                await task
            finally:
                await process.resources.close()


async def read_keys(bus: Bus, topic: str) -> set[bytes | None]:
    partitions = [TopicPartition(topic, number) for number in range((await bus.count_partitions([topic]))[topic])]
    ends = await reader.end_offsets(bus, partitions)
    if not any(ends.values()):
        return set()
    async with bus.assign(partitions) as consumer:
        return {record.key async for records in reader.read_to_end(consumer, ends) for record in records}


def test_the_cases_cover_every_option() -> None:
    assert set(inspect.signature(function).parameters) == acl_app.OPTIONS


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", acl_app.CASES)
async def test_a_function_runs_with_its_printed_acls(secured_cluster: Cluster, tmp_path: Path, name: str) -> None:
    """K5. The second run has a new data directory, so it restores its tables."""
    case = acl_app.CASES[name]
    cluster = secured_cluster
    request: Any = case.request
    first = case.functions[0]
    dead_letters = f"{name}.key-by.dlq" if first.key_by else first.dead_letter_topic
    async with open_bus(cluster.url, data_dir=cluster.log_in(secured.ROOT, tmp_path / "administrator")) as bus:

        async def wait_for_key(topic: str, key: str) -> None:
            async def has_arrived() -> bool:
                assert not [log for log in logs if log.get("action") in ("restart", "halt", "standby.failed")]
                return key.encode() in await read_keys(bus, topic)

            await waiting.eventually(has_arrived, f"{key} is in {topic}", every_s=0.2)

        with capture_logs() as logs:
            for key in ("a", "b") if first.tables else ("a",):
                async with contextlib.AsyncExitStack() as stack:
                    for declared in case.functions:
                        directory = tmp_path / f"{declared.name}-{key}"
                        await stack.enter_async_context(run_as_own_user(cluster, declared, directory))
                    record = create_record(request(order_id=key), source="/test", clock=waiting.CLOCK)
                    await bus.publish([record, NewRecord(record.topic, b"\xff", b"invalid")])
                    await wait_for_key(case.done.__event__.topic, key)
                    if not first.filter:
                        await wait_for_key(dead_letters, "invalid")
        assert name.encode() in await read_keys(bus, "system.processes")
    assert not [grant for grant in cluster.grants if "Create" in grant["operations"]]
