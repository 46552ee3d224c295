#!/usr/bin/env bash
# A static member of a classic consumer group that restarts with one more topic gets no partition of that topic.
#
# Expected: another subscription causes a rebalance, as it does for a member without `group.instance.id`.
# Seen, with Apache Kafka 4.3.1 and confluent-kafka 2.16.2: "without an instance id: ['orders', 'refunds']", but
# "static: ['orders']" after 15 s, without an error. The broker returns the assignment of the member's predecessor.
#
# Way out: compare the assignment with the subscription, and join again with other metadata if they differ.
set -euo pipefail
kafka=$(dirname "${BASH_SOURCE[0]}")/../tests/support/kafka/local # starts the pinned release from its jars
work=$(mktemp -d)
trap '"$kafka" stop "$work/kafka"; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check confluent-kafka==2.16.2
servers=$(KAFKA_QUICK=1 "$kafka" start "$work/kafka")
"$work/venv/bin/python" - "$servers" <<'PY'
import sys
import time

from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient, NewTopic

TOPICS = ["orders", "refunds"]
common = {"bootstrap.servers": sys.argv[1]}
admin = AdminClient(common)
for future in admin.create_topics([NewTopic(topic, 2) for topic in TOPICS]).values():
    future.result()


def list_assigned(settings: dict[str, str], topics: list[str]) -> list[str]:
    """Runs a consumer until it has all its topics, or for 15 s after its first assignment."""
    consumer = Consumer(common | settings | {"group.protocol": "classic", "heartbeat.interval.ms": 300})
    consumer.subscribe(topics)
    assigned, deadline = [], time.monotonic() + 60
    while assigned != topics and time.monotonic() < deadline:
        if (message := consumer.poll(0.1)) is not None:
            sys.exit(f"it behaves differently now: {message.error()}")
        assigned = sorted({partition.topic for partition in consumer.assignment()})
        deadline = min(deadline, time.monotonic() + 15) if assigned else deadline
    consumer.close()
    return assigned


results = []
for label, settings in {
    "without an instance id": {"group.id": "dynamic"},
    "static": {"group.id": "static", "group.instance.id": "shop"},
}.items():
    list_assigned(settings, TOPICS[:1])
    results.append(list_assigned(settings, TOPICS))
    print(f"{label}: {results[-1]}")
if results != [TOPICS, TOPICS[:1]]:
    sys.exit("it behaves differently now")
PY
