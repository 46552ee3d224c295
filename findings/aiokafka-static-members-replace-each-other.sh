#!/usr/bin/env bash
# Two consumers of aiokafka 0.15.0 with the same `group_instance_id` replace each other forever, without an error.
#
# Expected: the older one raises FencedInstanceIdError, which this version handles in heartbeats, joins and syncs.
# Seen, with Apache Kafka 4.3.1: "assignments: 6 or more; errors: []". aiokafka sends Heartbeat in version 1, which has
# no instance id. So the broker responds with UNKNOWN_MEMBER_ID, and the consumer joins again as a new process.
#
# Way out: join again with the previous member id. The broker then responds with FENCED_INSTANCE_ID.
set -euo pipefail
kafka=$(dirname "${BASH_SOURCE[0]}")/../tests/support/kafka/local # starts the pinned release from its jars
work=$(mktemp -d)
trap '"$kafka" stop "$work/kafka"; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check aiokafka==0.15.0
servers=$(KAFKA_QUICK=1 KAFKA_SETTINGS=auto.create.topics.enable=true "$kafka" start "$work/kafka")
"$work/venv/bin/python" - "$servers" <<'PY'
import asyncio
import logging
import sys

from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener

logging.disable()
assignments, errors = [], []


class Listener(ConsumerRebalanceListener):
    def on_partitions_revoked(self, revoked):
        pass

    def on_partitions_assigned(self, assigned):
        assignments.append(assigned)


async def consume() -> None:
    consumer = AIOKafkaConsumer(
        bootstrap_servers=sys.argv[1],
        group_id="ship",
        group_instance_id="shop",
        heartbeat_interval_ms=500,
        enable_auto_commit=False,
    )
    consumer.subscribe(["orders"], listener=Listener())
    async with consumer:
        try:
            while len(assignments) < 6 and not errors:
                await consumer.getmany(timeout_ms=200)
        except Exception as error:
            errors.append(error)


async def main() -> None:
    older = asyncio.create_task(consume())
    while not assignments:
        await asyncio.sleep(0.1)
    await asyncio.sleep(3)  # the first rebalances, for the new topic, are over
    assignments.clear()
    await asyncio.gather(older, consume())
    print(f"assignments: {'6 or more' if len(assignments) >= 6 else len(assignments)}; errors: {errors}")
    if errors:
        sys.exit("it behaves differently now")


asyncio.run(asyncio.wait_for(main(), 120))
PY
