"""The end of a transactional producer on virtual time, with a broker that responds slowly."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from aiokafka import errors as kafka
from aiokafka.structs import OffsetAndMetadata

from sixfold.bus.base import NewRecord, TopicPartition
from sixfold.bus.kafka.client import sender as senders
from sixfold.bus.kafka.client.raw_protocol import ProduceResult
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.testing import simulation

ORDERS = TopicPartition("orders", 0)
RESPONSE_S = 0.1
STEPS = ["AddPartitionsToTxn", "Produce", "AddOffsetsToTxn", "TxnOffsetCommit"]


class Broker:
    def __init__(self) -> None:
        self.handled: list[str] = []
        self.is_busy = False

    async def send(self, node_id: int, request: Any, **_: Any) -> Any:
        assert not self.is_busy, "this request could overtake the last one"
        self.is_busy = True
        await asyncio.sleep(RESPONSE_S)
        self.is_busy = False
        name = type(request).__name__.removesuffix("Request")
        if name == "EndTxn":
            name = "commit" if request.prepare({request.API_KEY: (0, 0)}).transaction_result else "abort"
        self.handled.append(name)
        return SimpleNamespace(error_code=0, producer_id=1, producer_epoch=0, partitions={ORDERS: ProduceResult(0, 0)})

    async def start_sender(self) -> senders.Sender:
        network = mock.AsyncMock(send=self.send, cluster=mock.Mock(), add_topic=mock.Mock())
        network._client._conns = network._conns = {}
        with mock.patch.object(senders, "AIOKafkaClient", return_value=network):
            sender = senders.Sender(KafkaSettings(), "ship")
        await sender.start(mock.AsyncMock(check_apis=mock.Mock()), 1)
        self.handled.clear()
        return sender


async def run_transaction(sender: senders.Sender) -> None:
    await sender.append([senders.Append(ORDERS, [NewRecord(ORDERS.topic, b"")], 2**20, 1)])
    await sender.transactions.add_offsets("group", {ORDERS: OffsetAndMetadata(1, "")})
    await sender.transactions.end(commits=True)


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("step", STEPS)
def test_closing_aborts_after_the_running_request_and_commits_nothing(step: str, *, is_cancelled: bool) -> None:
    """A record or an offset that arrives after the abort would leave a transaction that never ends."""

    async def scenario() -> None:
        broker = Broker()
        sender = await broker.start_sender()
        transaction = asyncio.create_task(run_transaction(sender))
        await asyncio.sleep((STEPS.index(step) + 0.5) * RESPONSE_S)
        if is_cancelled:
            transaction.cancel()
        await sender.close()
        with pytest.raises(asyncio.CancelledError if is_cancelled else kafka.ProducerClosed):
            await transaction
        assert broker.handled == [*STEPS[: STEPS.index(step) + 1], "abort"]

    simulation.run(scenario())
