"""`python -m bench.rate`: three workers with `rate="10/s"` call a server that allows that rate and a burst of one second.

One run has keys in all partitions, and one has all keys in one partition. The last line is JSON. The exit code is 1 if
a run reaches less than 90 % of the rate, or if the server rejects 1 % of its calls.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import http
import itertools
import json
import os
import sys
import tempfile
import uuid
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import httpx
from tests.support import brokers, buses, naming
from tests.support.waiting import CLOCK, eventually

from bench import processes
from sixfold import Context, Event, TemporaryError, function
from sixfold.bus import Bus, TopicSpec, open_bus
from sixfold.bus.partitioner import select_partition
from sixfold.publisher import create_record

CALLS_PER_S = 10
WORKERS = 3
PARTITIONS = 6
EVENTS = 150
RESPONSE_S = 0.05
SHARE_MIN = 0.9
REJECTED_MAX = 0.01
NAME = os.environ.get("BENCH_RATE_NAME") or f"bench-rate-{uuid.uuid4().hex[:8]}"


class Lookup(Event, topic=f"{NAME}.lookups", key="key", format="json"):
    key: str
    url: str


async def open_client() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(trust_env=False) as client:
        yield client


@function(on=Lookup, name=NAME, rate=f"{CALLS_PER_S}/s", ordering="key", concurrency=16, resources=[open_client])
async def call_api(lookup: Lookup, ctx: Context) -> None:
    client = await ctx.resource(open_client)
    response = await client.get(f"{lookup.url}/{os.getpid()}")
    if response.status_code == http.HTTPStatus.TOO_MANY_REQUESTS:
        raise TemporaryError("status 429", delay_s=1)


class Server:
    """An HTTP server with a token bucket. The path of a request names the caller."""

    def __init__(self) -> None:
        self.accepted_s: list[float] = []
        self.rejected = 0
        self.callers: set[bytes] = set()
        self._tokens = float(CALLS_PER_S)
        self._filled_s = CLOCK.monotonic()

    def _admit(self) -> http.HTTPStatus:
        now_s = CLOCK.monotonic()
        self._tokens = min(CALLS_PER_S, self._tokens + (now_s - self._filled_s) * CALLS_PER_S)
        self._filled_s = now_s
        if self._tokens < 1:
            self.rejected += 1
            return http.HTTPStatus.TOO_MANY_REQUESTS
        self._tokens -= 1
        self.accepted_s.append(now_s)
        return http.HTTPStatus.OK

    async def respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            request = await reader.readuntil(b"\r\n\r\n")
            self.callers.add(request.split()[1])
            status = self._admit()
            await asyncio.sleep(RESPONSE_S)
            writer.write(f"HTTP/1.1 {status.value} {status.phrase}\r\nConnection: close\r\n\r\n".encode())


async def measure(bus: Bus, keys: Sequence[str]) -> dict[str, float]:
    """Publishes one event for each key. The time runs from then until the server has accepted a call for each."""
    server = Server()
    async with await asyncio.start_server(server.respond, "127.0.0.1") as listener:
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        started_s = CLOCK.monotonic()
        await bus.publish([create_record(Lookup(key=key, url=url), source="/bench", clock=CLOCK) for key in keys])

        async def is_handled() -> bool:
            return not any((await bus.lag(NAME, [Lookup.__event__.topic])).values())

        await eventually(is_handled, "all events are handled", 120, every_s=0.5)
    accepted = len(server.accepted_s)
    return {
        "share_of_rate": round((accepted - 1) / (server.accepted_s[-1] - started_s) / CALLS_PER_S, 4),
        "rejected_share": round(server.rejected / (accepted + server.rejected), 4),
        "calling_workers": len(server.callers),
    }


async def run(url: str, directory: Path) -> dict[str, float]:
    os.environ["BENCH_RATE_NAME"] = NAME
    arguments = ("--data-dir", str(directory), "--bus", url, "run", "--workers", str(WORKERS), "bench.rate:call_api")
    skewed = (key for key in map(str, itertools.count()) if select_partition(key.encode(), PARTITIONS) == 0)
    loads = {"even": [str(number) for number in range(EVENTS)], "skewed": list(itertools.islice(skewed, EVENTS))}
    figures: dict[str, float] = {}
    async with open_bus(url, data_dir=directory) as bus:
        await bus.create_topics([TopicSpec(name=Lookup.__event__.topic, partitions=PARTITIONS)])

        async def have_all_called() -> bool:
            return (await measure(bus, loads["even"][:20]))["calling_workers"] == WORKERS

        async with processes.background(("sixfold", *arguments)) as (supervisor,):
            try:
                await eventually(have_all_called, "each worker has partitions", 60)
                for load, keys in loads.items():
                    print(f"Measuring {EVENTS} events with {load} keys.", flush=True)
                    figures |= {f"rate_{load}_{name}": value for name, value in (await measure(bus, keys)).items()}
            finally:
                supervisor.terminate()
                await supervisor.communicate()
    if url != "embedded:":
        await naming.delete_topics(buses.BusLocation(url, directory), lambda topic: topic.startswith(NAME))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bus", choices=["embedded", "kafka"], default="embedded")
    with contextlib.ExitStack() as stack:
        is_kafka = parser.parse_args().bus == "kafka"
        url = f"kafka://{stack.enter_context(brokers.find_or_start())}" if is_kafka else "embedded:"
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="sixfold-rate-"))
        figures = asyncio.run(run(url, Path(directory)))
    print(json.dumps(figures))
    return int(
        any(
            figures[f"rate_{load}_share_of_rate"] < SHARE_MIN or figures[f"rate_{load}_rejected_share"] >= REJECTED_MAX
            for load in ("even", "skewed")
        )
    )


if __name__ == "__main__":
    sys.exit(main())
