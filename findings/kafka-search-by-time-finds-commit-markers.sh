#!/usr/bin/env bash
# Kafka's search by time (ListOffsets) returns commit markers and aborted records, also with `read_committed`.
#
# Expected: the first readable record with that timestamp or a later one.
# Seen, with Apache Kafka 4.3.1 and confluent-kafka 2.16.2: 100 records of the last 100 minutes, in ten transactions,
# give "committed: offset 10, then 90 records, of which 10 are recent" for a search ten minutes back. The first marker has
# the time of its commit. After an aborted record of now: "aborted: offset 0, then 100 records, of which 10 are recent".
#
# Way out: read on from the returned offset to the first record whose timestamp is late enough.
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

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

MINUTE_MS = 60_000
common = {"bootstrap.servers": sys.argv[1]}
admin = AdminClient(common)
for future in admin.create_topics([NewTopic(topic, 1) for topic in ("committed", "aborted")]).values():
    future.result()
now_ms = int(time.time() * 1000)
since_ms = now_ms - 10 * MINUTE_MS
producer = Producer(common | {"transactional.id": "writer"})
producer.init_transactions()


def write(topic: str, ages_min: range, *, commits: bool = True) -> None:
    producer.begin_transaction()
    for age_min in ages_min:
        producer.produce(topic, b"%d" % age_min, timestamp=now_ms - age_min * MINUTE_MS)
    producer.flush()
    (producer.commit_transaction if commits else producer.abort_transaction)()


def search(topic: str) -> tuple[int, int, int]:
    """Returns the offset for `since_ms`, the number of records from there on, and how many of them are recent."""
    consumer = Consumer(common | {"group.id": "reader", "isolation.level": "read_committed"})
    (found,) = consumer.offsets_for_times([TopicPartition(topic, 0, since_ms)], timeout=30)
    consumer.assign([found])
    messages = []
    while not messages or messages[-1].value() != b"1":
        if (message := consumer.poll(30)) is None or message.error():
            sys.exit("it behaves differently now: the last record does not arrive")
        messages.append(message)
    consumer.close()
    recent = sum(message.timestamp()[1] >= since_ms for message in messages)
    print(f"{topic}: offset {found.offset}, then {len(messages)} records, of which {recent} are recent")
    return found.offset, len(messages), recent


write("aborted", range(1), commits=False)
write("aborted", range(100, 0, -1))
for first in range(100, 0, -10):
    write("committed", range(first, first - 10, -1))
if [search("committed"), search("aborted")] != [(10, 90, 10), (0, 100, 10)]:
    sys.exit("it behaves differently now")
PY
