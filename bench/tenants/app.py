"""The function of the benchmark. It sends each hook as a line of JSON, because an HTTP client would need most of the CPU."""

from __future__ import annotations

import asyncio
import os
import sys
from typing import Any

import msgspec

from bench.stateful.work import read_job
from bench.tenants import work
from sixfold import PerKey, Retry, TemporaryError, function

JOB = read_job()
PORT = int(os.environ[work.PORT_VARIABLE])
LIMITS: dict[str, Any] = {
    "key_by": "tenant",
    "per_key": PerKey(concurrency=work.KEY_CONCURRENCY, rate=f"{work.KEY_RATE_PER_S}/s"),
}
idle_connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []


@function(
    name=JOB.group,
    on=JOB.input_prefix,
    ordering="key",
    concurrency=work.CONCURRENCY,
    retry=Retry(attempts_max=sys.maxsize, backoff_max_s=1.0),
    **(LIMITS if JOB.workload == work.LIMITED else {}),
)
async def deliver(hook: work.Hook) -> None:
    reader, writer = idle_connections.pop() if idle_connections else await asyncio.open_connection("127.0.0.1", PORT)
    writer.write(msgspec.json.encode(hook) + b"\n")
    response = await reader.readuntil()
    idle_connections.append((reader, writer))
    if response != work.ACCEPTED:
        raise TemporaryError("the endpoint is down", delay_s=1)
