#!/usr/bin/env bash
# The admin client of aiokafka 0.14.0 creates a topic when it is asked to describe it.
#
# Expected: describing changes nothing. Seen, with Apache Kafka 4.3.1 and its default `auto.create.topics.enable=true`:
# `describe_topics(["orders"])` answers with error 3 (unknown topic), and the topic exists a moment later, with the broker's
# default settings. The method has no option to prevent that. A program that looks for a compacted topic before it creates
# it therefore gets one that deletes its records after seven days.
#
# Way out: describe all topics, or send a Metadata request with `allow_auto_topic_creation` set to false.
set -euo pipefail
kafka=$(dirname "${BASH_SOURCE[0]}")/../tests/support/kafka/local # starts the pinned release from its jars
work=$(mktemp -d)
trap '"$kafka" stop "$work/kafka"; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check aiokafka==0.14.0
servers=$(KAFKA_QUICK=1 KAFKA_SETTINGS=auto.create.topics.enable=true "$kafka" start "$work/kafka")
"$work/venv/bin/python" - "$servers" <<'PY'
import asyncio
import sys

from aiokafka.admin import AIOKafkaAdminClient


async def main() -> None:
    admin = AIOKafkaAdminClient(bootstrap_servers=sys.argv[1])
    await admin.start()
    try:
        before = await admin.list_topics()
        [answer] = await admin.describe_topics(["orders"])
        for _ in range(100):
            if after := await admin.list_topics():
                break
            await asyncio.sleep(0.1)
    finally:
        await admin.close()
    print(f"topics before: {before}; error code: {answer['error_code']}; topics after: {after}")
    if (before, answer["error_code"], after) != ([], 3, ["orders"]):
        sys.exit("it behaves differently now")


asyncio.run(main())
PY
