"""Commands of a whole system on three brokers, while one broker is lost."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from pathlib import Path

import pytest
from tests.cloud.mysql import databases
from tests.framework.cli.commands import Sixfold
from tests.support import brokers, tree
from tests.support.waiting import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1200)]
BROKERS = (1, 2, 3)
SETTINGS = "broker.session.timeout.ms=18000\n"
"""How long the partitions of a killed broker have no leader: the default with ZooKeeper, and twice that of KRaft."""


def list_commands(name: str) -> list[str]:
    """Returns a command for each way in which commands wait for Kafka, or for a reply that comes through it."""
    return [
        f"topics create {name}",
        "tail kms.keys",
        f"kms create-key --alias alias/{name}",
        "kms data-key --key alias/mysql",
        f"iam users create {name}",
        f"git create {name}",
        "volume append --count 10",
        "volume read --from 1 --count 1",
        "mysql snapshot shop",
        f"mysql users create {name} --role read",
    ]


async def has_all_replicas_in_sync(bootstrap: str) -> bool:
    async with brokers.administrator(bootstrap) as admin:
        topics = await admin.describe_topics()
    return all(
        len(partition["isr"]) == len(partition["replicas"]) for topic in topics for partition in topic["partitions"]
    )


@pytest.mark.usefixtures("java")
def test_commands_succeed_if_they_start_just_after_the_loss_of_any_broker(tmp_path: Path) -> None:
    directory = tmp_path / "kafka"
    sixfold = Sixfold(tmp_path / "data")
    failures = []
    with contextlib.ExitStack() as stack:
        stack.callback(brokers.destroy, directory)
        bootstrap = brokers.start_local(directory, len(BROKERS), settings=SETTINGS)
        stack.enter_context(tree.run_detached(sixfold, "--bus", f"kafka://{bootstrap}"))
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(len(list_commands(""))))
        for command in (f"mysql create shop --port {databases.free_port()} --replicas 0", "volume append --count 1"):
            result = sixfold.spawn(*command.split(), timeout_s=tree.COMMAND_TIMEOUT_S)
            assert result.returncode == 0, result.stderr

        for node in BROKERS:
            brokers.kill_local(directory, node)
            commands = list_commands(f"after{node}")
            results = pool.map(lambda command: sixfold.spawn(*command.split()), commands)
            for command, result in zip(commands, results, strict=True):
                if result.returncode:
                    failures.append(f"without broker {node}, {command}: {result.stderr.splitlines()[-1]}")
            brokers.start_local(directory, len(BROKERS))
            asyncio.run(eventually(lambda: has_all_replicas_in_sync(bootstrap), "the broker has caught up", every_s=1))
    assert not failures, "\n".join(failures)
