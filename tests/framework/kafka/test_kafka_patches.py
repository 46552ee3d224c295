"""The patches of aiokafka work in Sixfold's clients, and do not reach those of an application."""

from __future__ import annotations

import asyncio
import copy
import itertools
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support import naming, waiting
from tests.support.records import create_topic, read_values
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.bus import Bus, NewRecord, TopicPartition
from sixfold.bus.base import BusRejectedError
from sixfold.bus.kafka.client.broker_connection import BrokerConnection

pytestmark = pytest.mark.kafka

PROGRAM = """
import asyncio, copy, importlib, logging, pathlib, pkgutil, sys

def import_all(name):
    package = importlib.import_module(name)
    submodules = pkgutil.walk_packages(package.__path__, f"{name}.")
    return [package, *(importlib.import_module(module.name) for module in submodules)]

def take_snapshot():
    members = {}
    for module in modules:
        classes = [cls for cls in vars(module).values() if isinstance(cls, type) and cls.__module__ == module.__name__]
        for owner in (module, *classes):
            for name, value in vars(owner).items():
                if name not in CACHES_AND_COUNTERS:
                    members[owner, name] = copy.copy(value) if type(value) in (dict, list, set) else value
        logger = logging.getLogger(module.__name__)
        members[logger] = (logger.level, logger.propagate, *logger.filters, *logger.handlers)
    return members

async def use(url, topic, directory):
    from sixfold.bus import NewRecord, TopicPartition, open_bus
    async with open_bus(url, data_dir=pathlib.Path(directory)) as bus, bus.subscribe(topic, [topic]) as consumer:
        await bus.publish([NewRecord(topic, b"1")])
        while not await consumer.fetch():
            pass
        await consumer.commit(offsets={TopicPartition(topic, 0): 1}, records=[NewRecord(topic, b"2")], atomic=True)

CACHES_AND_COUNTERS = ("__builtins__", "__slotnames__", "__warningregistry__", "_PRODUCER_CLIENT_ID_SEQUENCE")
modules = import_all("aiokafka")
before = take_snapshot()
import_all("sixfold.bus.kafka")
asyncio.run(use(*sys.argv[1:]))
after = take_snapshot()
sys.exit([key for key in before | after if before.get(key) != after.get(key)] or 0)
"""
INVALID_RECORD = 87
THROTTLING_QUOTA_EXCEEDED = 89


@pytest.mark.slow
async def test_importing_and_using_sixfold_leaves_aiokafka_unchanged(
    kafka: Bus, names: naming.Names, tmp_path: Path
) -> None:
    topic = await create_topic(kafka, names("t"))
    command = [sys.executable, "-c", PROGRAM, kafka.url, topic, str(tmp_path / "program")]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=HANG_TIMEOUT_S)
    assert result.returncode == 0, result.stderr


def replace_codes(monkeypatch: pytest.MonkeyPatch, api: str, codes: Iterator[int]) -> None:
    """Gives the successful responses to the request `api` the error codes `codes`."""
    send = BrokerConnection.send

    async def replace(pending: Any) -> Any:
        response = await pending
        if hasattr(response, "error_code"):
            response.error_code = response.error_code or next(codes, 0)
        elif api == "Produce":
            for partition, result in response.partitions.items():
                response.partitions[partition] = copy.replace(result, error_code=result.error_code or next(codes, 0))
        else:
            for _, entries in response.errors if hasattr(response, "errors") else response.topics:
                entries[:] = [(index, code or next(codes, 0), *rest) for index, code, *rest in entries]
        return response

    def send_and_replace(connection: Any, request: Any, *arguments: Any) -> Any:
        pending = send(connection, request, *arguments)
        return replace(pending) if type(request).__name__ == f"{api}Request" else pending

    monkeypatch.setattr(BrokerConnection, "send", send_and_replace)


@pytest.mark.parametrize(
    "api", ["Produce", "Offset", "SyncGroup", "OffsetCommit", "InitProducerId", "TxnOffsetCommit", "EndTxn"]
)
async def test_a_code_that_aiokafka_lacks_keeps_its_name(
    kafka: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    topic = await create_topic(kafka, names("t"))
    partition = TopicPartition(topic, 0)

    async def use() -> None:
        await kafka.publish([NewRecord(topic, b"1"), NewRecord(topic, b"2")])
        await kafka.offsets(partition)
        async with kafka.subscribe(names("g"), [topic]) as consumer:
            await waiting.collect(consumer, 2)
            await consumer.commit(offsets={partition: 1})
            await consumer.commit(offsets={partition: 2}, records=[NewRecord(topic, b"3")], atomic=True)

    replace_codes(monkeypatch, api, itertools.repeat(INVALID_RECORD))
    with pytest.raises(BusRejectedError, match="INVALID_RECORD"):
        await use()


async def test_a_batch_is_retried_after_a_retriable_code_that_aiokafka_lacks(
    kafka: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await create_topic(kafka, names("t"))
    codes = iter([THROTTLING_QUOTA_EXCEEDED])
    replace_codes(monkeypatch, "Produce", codes)
    await kafka.publish([NewRecord(topic, b"1")])
    assert (list(codes), await read_values(kafka, topic)) == ([], [b"1"])
