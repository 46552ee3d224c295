"""The test cluster has the properties on which the other tests of this area rely."""

from __future__ import annotations

import json

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import NewTopic
from tests.cloud.kubernetes.clusters import NODES, Cluster
from tests.support import brokers
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]
"""The first run builds the images."""

HEARTBEATS = """
import asyncio, os, sys
from aiokafka import AIOKafkaProducer

async def main():
    async with AIOKafkaProducer(bootstrap_servers=os.environ["BOOTSTRAP"]) as producer:
        while True:
            await producer.send_and_wait(sys.argv[1], b"alive")
            await asyncio.sleep(0.1)

asyncio.run(main())
"""


def create_pod(cluster: Cluster, namespace: str, node: str, image: str, *command: str) -> None:
    """The pod has the name of its node."""
    spec = {"nodeName": node, "containers": [{"name": "main", "image": image, "command": command}]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node}, "spec": spec}
    cluster.kubectl("create", f"--namespace={namespace}", "--filename=-", input=json.dumps(pod))


async def test_pods_of_both_nodes_reach_kafka_until_their_node_is_lost(cluster: Cluster, namespace: str) -> None:
    bootstrap = cluster.bus_url.removeprefix("kafka://")
    base = cluster.images.sixfold_image()
    image = cluster.images.derive(base, f"{namespace}:1", {"app.py": HEARTBEATS}, {"BOOTSTRAP": bootstrap})
    async with brokers.administrator(cluster.bus_url) as admin:
        await brokers.create_topics(admin, [NewTopic(f"{namespace}.{node}", 1, 1) for node in NODES])
    for node in NODES:
        create_pod(cluster, namespace, node, image, "python", "app.py", f"{namespace}.{node}")

    async with AIOKafkaConsumer(bootstrap_servers=bootstrap) as consumer:

        async def count_heartbeats(node: str) -> int:
            partition = TopicPartition(f"{namespace}.{node}", 0)
            offsets = await consumer.end_offsets([partition])
            return int(offsets[partition])

        async def wait_for_heartbeat(node: str) -> None:
            before = await count_heartbeats(node)

            async def has_more() -> bool:
                return await count_heartbeats(node) > before

            await eventually(has_more, f"a heartbeat from {node}", 300, every_s=0.2)

        for node in NODES:
            await wait_for_heartbeat(node)

        cluster.lose_node("node-2")
        try:
            cluster.kubectl("wait", "node/node-2", "--for=condition=Ready=Unknown", "--timeout=120s")
            count_after_loss = await count_heartbeats("node-2")
            for _ in range(5):
                await wait_for_heartbeat("node-1")
            assert await count_heartbeats("node-2") == count_after_loss
        finally:
            cluster.restore_node("node-2")
        await wait_for_heartbeat("node-2")
