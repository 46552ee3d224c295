"""Measures a function under a produce quota against confluent-kafka's producer: `make bench NAME=quota`.

The function emits 4,000 events of 2 KB of random bytes. Its time runs from the start of `sixfold run` to its last
commit. The peer only publishes the records that the function has emitted, with their keys and headers. All run in turn
on one new broker. The last line of the output is one JSON object; the exit code is 1 if a bar is missed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import confluent_kafka

from bench.__main__ import ROOT, local_kafka, print_results
from bench.runtime.sides import SideError
from sixfold.bus import Bus, NewRecord, TopicSpec, open_bus

BYTES_PER_S = 80 * 1024
EVENTS = 4_000
PARTITIONS = 6
RATIO_MAX = 1.5
TWICE_PERCENT_MAX = 1.0
WINDOW_S = 12.0
"""A broker forgets a user's earlier traffic after this time. Each side then starts with the same burst."""
RUN_TIMEOUT_S = 600.0
DELIVERIES = ("at-least-once", "exactly-once")
APP = """\
import os
from sixfold import Context, Event, function

class Pay(Event, topic="{name}.in", key="key", format="json"):
    key: str

class Paid(Event, topic="{name}.out", key="key"):
    key: str
    content: bytes

@function(on=Pay, emits=Paid, name="{name}", delivery="{name}")
async def pay(event: Pay, ctx: Context) -> None:
    ctx.emit(Paid(key=event.key, content=os.urandom(2000)))
"""


def _set_quota(bootstrap: str) -> None:
    tool = [str(ROOT / "tests" / "kafka" / "local"), "tool", "kafka.admin.ConfigCommand"]
    change = ["--alter", "--add-config", f"producer_byte_rate={BYTES_PER_S}"]
    user = ["--entity-type", "users", "--entity-name", "ANONYMOUS"]
    subprocess.run([*tool, "--bootstrap-server", bootstrap, *change, *user], check=True, capture_output=True)


def _read(bootstrap: str, topic: str, isolation: str) -> list[Any]:
    """Returns all messages of `topic`."""
    settings = {"isolation.level": isolation, "enable.partition.eof": True, "enable.auto.commit": False}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": bootstrap, "group.id": "reader", **settings})
    messages = []
    ended = set[int | None]()
    with contextlib.closing(consumer):
        start = confluent_kafka.OFFSET_BEGINNING
        consumer.assign([confluent_kafka.TopicPartition(topic, index, start) for index in range(PARTITIONS)])
        while len(ended) < PARTITIONS:
            message = consumer.poll(RUN_TIMEOUT_S)
            if message is None:
                raise SideError(f"{topic}: no record and no end within {RUN_TIMEOUT_S:g} s")
            if message.error() is None:
                messages.append(message)
            else:
                ended.add(message.partition())
    return messages


async def _run_function(bus: Bus, directory: Path, name: str) -> float:
    """Returns the seconds that the function with the delivery `name` takes."""
    app = directory / f"{name.replace('-', '_')}.py"
    app.write_text(APP.format(name=name))
    command = [sys.executable, "-m", "sixfold", "--data-dir", str(directory / name), "--bus", bus.url, "run", str(app)]
    started_s = time.monotonic()
    process = await asyncio.create_subprocess_exec(*command, stdout=sys.stderr)
    try:
        while any((await bus.lag(name, [f"{name}.in"])).values()):
            if process.returncode is not None or time.monotonic() - started_s > RUN_TIMEOUT_S:
                raise SideError(f"{name}: the function has ended, or has not finished in {RUN_TIMEOUT_S:g} s")
            await asyncio.sleep(0.25)
        return time.monotonic() - started_s
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


def _run_peer(bootstrap: str, messages: list[Any]) -> float:
    """Returns the seconds that confluent-kafka takes to store `messages`."""
    failures: list[object] = []
    started_s = time.monotonic()
    producer = confluent_kafka.Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    for message in messages:
        producer.produce(
            "peer.out",
            message.value(),
            message.key(),
            headers=message.headers(),
            on_delivery=lambda error, _: failures.extend([error] if error else []),
        )
    if producer.flush(RUN_TIMEOUT_S) or failures:
        raise SideError(f"confluent-kafka has not stored all records: {failures[:1]}")
    return time.monotonic() - started_s


async def measure(bus: Bus, bootstrap: str, directory: Path) -> dict[str, Any]:
    """Returns times, ratios, and the share of events that were written twice, including aborted records."""
    topics = ["peer.out", *(f"{name}.{side}" for name in DELIVERIES for side in ("in", "out"))]
    await bus.create_topics([TopicSpec(name=topic, partitions=PARTITIONS) for topic in topics])
    keys = [b"%d" % number for number in range(EVENTS)]
    await bus.publish([NewRecord(f"{name}.in", b'{"key":"%s"}' % key, key) for name in DELIVERIES for key in keys])
    await asyncio.to_thread(_set_quota, bootstrap)
    results: dict[str, Any] = {}
    committed: list[Any] = []
    for name in DELIVERIES:
        await asyncio.sleep(WINDOW_S)
        seconds = await _run_function(bus, directory, name)
        written = await asyncio.to_thread(_read, bootstrap, f"{name}.out", "read_uncommitted")
        committed = await asyncio.to_thread(_read, bootstrap, f"{name}.out", "read_committed")
        counts = Counter(message.key() for message in committed)
        if len(counts) != EVENTS or (name == "exactly-once" and counts.total() != EVENTS):
            raise SideError(f"{name}: expected {EVENTS} events, found {len(counts)} in {counts.total()} records")
        prefix = name.replace("-", "_")
        twice_percent = 100 * (len(written) - EVENTS) / EVENTS
        results |= print_results({f"{prefix}_s": seconds, f"{prefix}_twice_percent": twice_percent})
    await asyncio.sleep(WINDOW_S)
    peer_s = await asyncio.to_thread(_run_peer, bootstrap, committed)
    prefixes = [name.replace("-", "_") for name in DELIVERIES]
    ratios = {f"{prefix}_time_vs_confluent": results[f"{prefix}_s"] / peer_s for prefix in prefixes}
    results |= print_results({"confluent_s": peer_s, **ratios})
    is_once = all(results[f"{prefix}_twice_percent"] <= TWICE_PERCENT_MAX for prefix in prefixes)
    return results | {"passed": is_once and max(ratios.values()) <= RATIO_MAX}


async def main() -> int:
    os.environ.pop("SIXFOLD_TEST_KAFKA", None)  # the quota would apply to all users of that broker
    directory = Path(tempfile.mkdtemp(prefix="sixfold-quota-"))
    try:
        bootstrap = await local_kafka(directory / "kafka")
        async with open_bus(f"kafka://{bootstrap}", data_dir=directory / "bench") as bus:
            results = await measure(bus, bootstrap, directory)
    finally:
        stop = [str(ROOT / "tests" / "kafka" / "local"), "kill", str(directory / "kafka")]
        await asyncio.to_thread(subprocess.run, stop, check=False)
        shutil.rmtree(directory, ignore_errors=True)
    print(json.dumps({name: round(value, 2) if isinstance(value, float) else value for name, value in results.items()}))
    return 0 if results["passed"] else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
