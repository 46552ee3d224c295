"""Counts the requests of clients in the request log of a broker, which does not depend on Sixfold's code."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import datetime
import json
import re
import subprocess
from collections.abc import AsyncIterator

from tests.support import brokers

from bench.broker import Broker

REJECTED = "CONCURRENT_TRANSACTIONS"
UNCOUNTED = ("HEARTBEAT", "METADATA", REJECTED)
_LINE = re.compile(r"^(\S+) DEBUG Completed request:(\{.*\}) \(\S+\)$", re.MULTILINE)
_REJECTION = re.compile(r'[eE]rrorCode":51\b')
_BROKER_CLIENT_ID = re.compile(r"\d+|broker-\d+-.*|raft-client-\d+|AddPartitionsManager.*")


@contextlib.asynccontextmanager
async def enable(broker: Broker) -> AsyncIterator[None]:
    """Makes a running broker log each request during the block, which slows it down."""

    async def set_level(level: str) -> None:
        command = [str(brokers.LOCAL), "tool", "kafka.admin.ConfigCommand", "--alter"]
        command += ["--bootstrap-server", broker.url.removeprefix("kafka://"), "--broker-logger", "1"]
        command += ["--add-config", f"kafka.request.logger={level}"]
        await asyncio.to_thread(subprocess.run, command, stdout=subprocess.DEVNULL, check=True)

    await set_level("DEBUG")
    try:
        yield
    finally:
        await set_level("INFO")


def count_requests(log: str, start_s: float, end_s: float) -> collections.Counter[str]:
    """Counts by type the requests that ended between two Unix times. Those that must be repeated count as `REJECTED`."""
    counts: collections.Counter[str] = collections.Counter()
    for timestamp, entry in _LINE.findall(log):
        if start_s <= datetime.datetime.fromisoformat(timestamp).timestamp() < end_s:
            header = json.loads(entry)["requestHeader"]
            if not _BROKER_CLIENT_ID.fullmatch(header["clientId"]):
                counts[REJECTED if _REJECTION.search(entry) else header["requestApiKeyName"]] += 1
    return counts
