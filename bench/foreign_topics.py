"""`python -m bench.foreign_topics`: the bytes that an idle function reads with 30 and with 1,000 topics of other teams.

Two brokers of its own run at the same time, one for each number. Each function has its own `sixfold run`, whose bytes
are `rchar` of /proc/PID/io. The last line is JSON. The exit code is 1 if a function exceeds the bar.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from tests.support import brokers
from tests.support.waiting import CLOCK, eventually

from bench import processes
from sixfold import Context, Event, function
from sixfold.bus import TopicSpec, open_bus, reader
from sixfold.publisher import create_record
from sixfold.topics import REPORTS
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.system import ProcessMetricsReported

FEW = 30
MANY = 1_000
RATIO_MAX = 1.2
IDLE_S = 330.0
"""Longer than the five minutes after which each of aiokafka's clients refreshes its metadata."""
TOPICS_PER_REQUEST = 100


class Pay(Event, topic="pay", key="account", format="json"):
    account: str


class Paid(Event, topic="paid", key="account", format="json"):
    account: str


@function(on=Pay, emits=Paid)
async def plain(event: Pay, ctx: Context) -> None:
    ctx.emit(Paid(account=event.account))


@function(on=Pay, emits=Paid, tables="totals", standby=True, delivery="exactly-once")
async def tables(event: Pay, ctx: Context) -> None:
    totals = ctx.table("totals")
    totals.put(event.account, await totals.get(event.account, 0) + 1)
    ctx.emit(Paid(account=event.account))


@function(on=Pay, emits=Paid, topics="pay*")
async def pattern(event: Pay, ctx: Context) -> None:
    ctx.emit(Paid(account=event.account))


NAMES = (plain.name, tables.name, pattern.name)


@contextlib.asynccontextmanager
async def run_idle(bootstrap: str, foreign_count: int, directory: Path) -> AsyncIterator[dict[str, int]]:
    """Yields the process id of each function, once it has handled an event."""
    url = f"kafka://{bootstrap}"
    commands = [
        ("sixfold", "--data-dir", str(directory / name), "--bus", url, "run", f"bench.foreign_topics:{name}")
        for name in NAMES
    ]
    async with open_bus(url, data_dir=directory) as bus:
        foreign = [TopicSpec(name=f"other-team.events.{number}", partitions=1) for number in range(foreign_count)]
        for first in range(0, foreign_count, TOPICS_PER_REQUEST):
            await bus.create_topics(foreign[first : first + TOPICS_PER_REQUEST])
        await bus.create_topics([TopicSpec(name="pay"), TopicSpec(name="paid")])
        await bus.publish([create_record(Pay(account="a"), source="/bench", clock=CLOCK)])

        async def is_handled() -> bool:
            return not any([sum((await bus.lag(name, ["pay"])).values()) for name in NAMES])

        async with processes.background(*commands):
            await eventually(is_handled, "each function has handled its event", 120, every_s=1)
            reports: list[Any] = []
            await reader.read_once(bus, TypeRegistry([ProcessMetricsReported]), REPORTS.name, reports.append)
            yield {report.functions[0].function: report.pid for report in reports}  # a child of `sixfold run`


def count_read_bytes(pid: int) -> int:
    """Raises OSError if the process has ended."""
    return int(Path(f"/proc/{pid}/io").read_text().split()[1])


async def measure(idle_s: float, directory: Path) -> dict[str, float]:
    pids: dict[tuple[str, int], int] = {}
    async with contextlib.AsyncExitStack() as stack:
        for count in (MANY, FEW):
            print(f"Starting a broker with {count:,} foreign topics.", flush=True)
            bootstrap = stack.enter_context(brokers.local())
            running = await stack.enter_async_context(run_idle(bootstrap, count, directory / str(count)))
            pids |= {(name, count): pid for name, pid in running.items()}
        print(f"Measuring for {idle_s:g} s.", flush=True)
        before = {key: count_read_bytes(pid) for key, pid in pids.items()}
        await asyncio.sleep(idle_s)
        read_bytes = {key: count_read_bytes(pid) - before[key] for key, pid in pids.items()}
    figures: dict[str, float] = {}
    for name in NAMES:
        for count in (FEW, MANY):
            figures[f"{name}_bytes_per_minute_{count}"] = round(read_bytes[name, count] * 60 / idle_s)
        figures[f"{name}_ratio"] = round(read_bytes[name, MANY] / read_bytes[name, FEW], 3)
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--idle-s", type=float, default=IDLE_S)
    with tempfile.TemporaryDirectory(prefix="sixfold-foreign-") as name:
        figures = asyncio.run(measure(parser.parse_args().idle_s, Path(name)))
    print(json.dumps(figures))
    return int(max(figures[f"{name}_ratio"] for name in NAMES) > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main())
