"""`python -m bench.dashboard`: the dashboard with 500 functions and 5,000 events a second. The last line is JSON.

One process runs all functions, as `sixfold run` does for installed ones. Shares are percent of one core.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

import httpx
from tests.support import browser as browsers
from tests.support.tree import ProcessTree
from tests.support.waiting import eventually

from bench import load, processes
from sixfold import Context, bus, publisher
from sixfold import clock as clocks
from sixfold.declaration.functions import AnyFunction, Function
from sixfold.files import system_file
from sixfold.gateway_client import OperatorSignature
from sixfold.process import Process
from sixfold.worker import runner
from sixfold_events.type_registry import TypeRegistry

FUNCTIONS = 500
EVENTS_PER_S = 5_000
BURSTS_PER_S = 50
"""Each burst goes to the topic of the next function."""
WATCH_S = 25.0
"""Of each page: two readings of all lags."""
IDLE_S = 15.0
VIEWS = 5
TOPICS = [f"bench.readings.{index:03}" for index in range(FUNCTIONS)]


async def _ignore(record: object, ctx: Context) -> None:
    """Takes a record."""


async def work(data_dir: Path) -> None:
    """Runs the functions and publishes their events, until it is killed."""
    functions: list[AnyFunction] = [
        Function(name=f"reader-{topic[-3:]}", handler=_ignore, on=(), raw_topics=(topic,)) for topic in TOPICS
    ]
    record = publisher.create_record(load.reading(0), source="/bench", clock=clocks.SystemClock())
    async with bus.open_bus("embedded:", data_dir=data_dir) as opened, asyncio.TaskGroup() as tasks:
        await opened.create_topics([bus.TopicSpec(name=topic, partitions=1) for topic in TOPICS])
        process = Process(name="readers", data_dir=data_dir, registry=TypeRegistry([load.Reading]), bus=opened)
        ready = asyncio.Event()
        tasks.create_task(runner.run_functions(process, functions, stopping=process.stopping, ready=ready.set))
        await ready.wait()
        start_s = time.monotonic()
        for index, topic in enumerate(itertools.cycle(TOPICS)):
            await asyncio.sleep(max(0.0, start_s + index / BURSTS_PER_S - time.monotonic()))
            await opened.publish(
                [bus.NewRecord(topic, record.value, record.key, record.headers)] * (EVENTS_PER_S // BURSTS_PER_S)
            )


def cpu_s(*, pid: int = 0, session: int = 0) -> float:
    """CPU time of one process, or of all processes of a session."""
    ticks = 0
    for path in Path("/proc").glob(f"{pid or '[0-9]*'}/stat"):
        with contextlib.suppress(OSError):
            fields = path.read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12]) if pid or int(fields[3]) == session else 0
    return ticks / os.sysconf("SC_CLK_TCK")


async def shares(gateway: int, browser: browsers.Browser, seconds: float) -> tuple[float, float]:
    """What the gateway and all processes of the browser use."""
    before = cpu_s(pid=gateway), cpu_s(session=browser.pid)
    await asyncio.sleep(seconds)
    return 100 * (cpu_s(pid=gateway) - before[0]) / seconds, 100 * (cpu_s(session=browser.pid) - before[1]) / seconds


async def first_view(browser: browsers.Browser, data_dir: Path) -> tuple[float, int, float]:
    """From the link to the drawn overview, with an empty cache: milliseconds, bytes, and the page's CPU time."""
    command = await processes.start("sixfold", "--data-dir", str(data_dir), "dashboard", "--operator", "--json")
    link = str((await processes.finish(command))["url"])
    await browser.send("Page.navigate", url="about:blank")
    await browser.send("Network.clearBrowserCache")
    browser.events.clear()
    await browser.send("Page.navigate", url=link)
    drawn_ms = await browser.wait_until("performance.getEntriesByName('drawn')[0]?.startTime")
    used = {metric["name"]: metric["value"] for metric in (await browser.send("Performance.getMetrics"))["metrics"]}
    await browser.wait_for_text("Functions and topics")
    return drawn_ms, browser.received_bytes(), 1000 * (used["TaskDuration"] - used["DevToolsCommandDuration"])


async def measure(directory: Path, tree: ProcessTree) -> dict[str, float]:
    """All figures."""
    system = system_file.read(tree.data_dir)
    assert system is not None
    gateway = system.processes["gateway"]
    signature = OperatorSignature(tree.data_dir)
    async with httpx.AsyncClient(base_url=system.gateway_url, auth=signature, trust_env=False, timeout=30) as http:

        async def rate() -> float:
            await asyncio.sleep(1)
            readers = [
                function
                for function in (await http.get("/functions")).json()["functions"]
                if function["name"].startswith("reader-")
            ]
            return float(sum(function["records_per_s"] for function in readers)) if len(readers) == FUNCTIONS else 0.0

        await eventually(rate, "all functions handle events", 90)
        async with browsers.open_browser(directory / "browser") as browser:
            idle, _ = await shares(gateway, browser, IDLE_S)
            await browser.send("Network.enable")
            await browser.send("Performance.enable", timeDomain="threadTicks")
            views = [await first_view(browser, tree.data_dir) for _ in range(VIEWS)]
            await browser.send("Network.disable")
            figures = {
                "first_view_ms": statistics.median(view[0] for view in views[1:]),
                "first_view_of_a_new_gateway_ms": views[0][0],
                "first_view_bytes": max(view[1] for view in views),
                "first_view_page_cpu_ms": statistics.median(view[2] for view in views),
                "gateway_without_page_percent": idle,
            }
            for page in ("Overview", "Functions"):
                await browser.click(page)
                await browser.wait_for_text("Live")
                used = await shares(gateway, browser, WATCH_S)
                figures |= {f"{page.lower()}_gateway_percent": used[0], f"{page.lower()}_browser_percent": used[1]}
        return {"functions": FUNCTIONS, "events_per_s": await rate(), **figures}


async def main() -> None:
    """Starts a system, measures, and prints."""
    if browsers.program() is None:
        sys.exit("expected Chromium, found none; install it, for example with: apt-get install chromium")
    with tempfile.TemporaryDirectory(prefix="sixfold-dashboard-", ignore_cleanup_errors=True) as name:
        tree = ProcessTree(Path(name) / "data")
        print("Measuring for about two minutes.", flush=True)
        await tree.start()
        try:
            async with processes.background(("bench.dashboard", str(tree.data_dir))):
                figures = await measure(Path(name), tree)
        finally:
            await tree.stop()
    print(json.dumps({key: round(value, 1) for key, value in figures.items()}))


if __name__ == "__main__":
    asyncio.run(work(Path(sys.argv[1])) if sys.argv[1:] else main())
