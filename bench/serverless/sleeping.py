"""What sleeping functions cost: the time until one handles an event, and the memory of a hundred.

Both run in a whole system, with the real sandbox. Only the two idle timeouts are shortened.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import statistics
import sys
import time
import uuid
from collections.abc import AsyncIterator, Collection
from importlib import metadata
from pathlib import Path

from tests.support.waiting import collect, eventually

from bench.broker import Broker, create_directory
from bench.deploy.system import System, memory_mb, running
from bench.runtime import rounds
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale
from bench.workflows.load import list_descendants
from sixfold.bus import open_bus
from sixfold.bus.base import LATEST, NewRecord, TopicPartition, TopicSpec
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_functions.serverless.catalog import FUNCTIONS, STATUS
from sixfold_functions.serverless.host import autoscaler, fork_server

APPLICATIONS = 10
FUNCTIONS_PER_APPLICATION = 10
TIMEOUT_S = 120.0
QUIET_S = 1.0
"""Time without work before each start, so that the end of the last process is not measured."""
COLD_APP = """
import time

import boto3

from sixfold import Context, Event, function

s3 = boto3.client("s3", region_name="eu-west-1", aws_access_key_id="none", aws_secret_access_key="none")


class Asked(Event, topic="NAME.asked", format="json"):
    pass


class Started(Event, topic="NAME.started", format="json"):
    at_s: float


@function(name="NAME", workers=(0, 6))
async def start(asked: Asked, ctx: Context) -> Started:
    at_s = time.time()
    return Started(at_s=at_s)
"""
SLEEPING_FUNCTION = """
from sixfold import Context, Event, function


class AskedNUMBER(Event, topic="NAME-NUMBER.asked"):
    pass


@function(name="NAME-NUMBER", workers=(0, 6))
async def handle_NUMBER(asked: AskedNUMBER, ctx: Context) -> None:
    pass
"""


@contextlib.asynccontextmanager
async def connect(system: System) -> AsyncIterator[Process]:
    registry = load_catalog(only=["serverless"]).events_only.registry
    async with open_bus(system.bus_url, data_dir=system.data_dir) as bus:
        process = Process(name="bench", data_dir=system.data_dir, registry=registry, bus=bus)
        try:
            yield process
        finally:
            await process.resources.close()


def write_app(directory: Path, name: str, source: str, requirements: str = "") -> str:
    (directory / name).mkdir()
    if requirements:
        (directory / name / "requirements.txt").write_text(requirements)
    (directory / name / "app.py").write_text(source.replace("NAME", name))
    return str(directory / name / "app.py")


async def wait_for_sleep(process: Process, names: Collection[str]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            statuses = (await STATUS.read(process))[FUNCTIONS]
            if all(name in statuses and statuses[name].sleep for name in names):
                return
            await asyncio.sleep(0.2)


async def time_start_s(process: Process, name: str, command: Collection[str] = ()) -> float:
    """Returns the time from publishing an event to the handler's first line. With `command`, from starting that."""
    bus = process.require_bus()
    async with bus.assign([TopicPartition(f"{name}.started", 0)], start=LATEST) as consumer:
        await asyncio.sleep(QUIET_S)
        started_s = time.time()
        await bus.publish([NewRecord(f"{name}.asked", b"{}")])
        async with contextlib.AsyncExitStack() as stack:
            if command:
                started_s = time.time()
                hidden = asyncio.subprocess.DEVNULL
                child = await asyncio.create_subprocess_exec(*command, stdout=hidden, stderr=hidden)
                stack.push_async_callback(child.wait)
                stack.callback(child.terminate)
            [record] = await collect(consumer, 1)
    return float(json.loads(record.value or b"")["at_s"]) - started_s


async def measure_cold_start(result: str, bus_url: str, size: Scale) -> Outcome:
    """Wakes a released function, and starts a copy of it with `sixfold run`, in turns."""
    released, by_hand = (f"{kind}-{uuid.uuid4().hex[:8]}" for kind in ("released", "by-hand"))
    cold_s = []
    new_process_s = []
    with create_directory() as directory:
        async with running(bus_url, environment={autoscaler.IDLE_VARIABLE: "1"}) as system, connect(system) as process:
            for name in (released, by_hand):
                topics = [TopicSpec(name=f"{name}.asked"), TopicSpec(name=f"{name}.started", partitions=1)]
                await process.require_bus().create_topics(topics)
            requirements = "".join(f"{name}=={metadata.version(name)}\n" for name in ("boto3", "botocore"))
            await system.run("release", write_app(directory, released, COLD_APP, requirements))
            command = (sys.executable, "-m", "sixfold", "--data-dir", str(system.data_dir), "--bus", bus_url, "run")
            file = write_app(directory, by_hand, COLD_APP)
            for _ in range(1 + size.rounds):  # the first round warms the caches of both sides, and the broker
                await wait_for_sleep(process, [released])
                new_process_s.append(await time_start_s(process, by_hand, (*command, file)))
                cold_s.append(await time_start_s(process, released))
    outcome = Outcome()
    outcome.add(result, rounds.ratio(cold_s[1:], new_process_s[1:]))
    medians_ms = [round(statistics.median(times_s[1:]) * 1000) for times_s in (cold_s, new_process_s)]
    outcome.details[result] = dict(zip(("cold_start_ms", "new_process_ms"), medians_ms, strict=True))
    return outcome


async def read_memory_mb(system: System) -> float:
    """Returns the PSS of all processes of the system, once no fork server of a version is left."""
    supervisor_pid = (await control.send_request(system.data_dir, "status")).pid
    if host_pid := (await system.pids()).get("serverless.host"):  # it starts with the first release
        await eventually(lambda: list_descendants(host_pid) == [host_pid], "the fork servers end", TIMEOUT_S)
    await asyncio.sleep(QUIET_S)
    return sum(memory_mb(pid, "Pss") for pid in list_descendants(supervisor_pid))


async def measure_memory(size: Scale) -> Outcome:
    """Compares all processes of a system with one sleeping function, and with a hundred more.

    The first release loads the code of releases, whatever their number. The details have the memory before it.
    """
    environment = {autoscaler.IDLE_VARIABLE: "1", fork_server.IDLE_VARIABLE: "1"}
    applications = {"first": 1} | {f"app{number}": FUNCTIONS_PER_APPLICATION for number in range(APPLICATIONS)}
    totals_mb = []
    names = list[str]()
    with create_directory() as directory:
        async with running(environment=environment) as system, connect(system) as process:
            empty_mb = await read_memory_mb(system)
            for application, count in applications.items():
                source = "".join(SLEEPING_FUNCTION.replace("NUMBER", str(number)) for number in range(count))
                await system.run("release", write_app(directory, application, source))
                names += [f"{application}-{number}" for number in range(count)]
                if len(names) in (1, sum(applications.values())):
                    await wait_for_sleep(process, names)
                    totals_mb.append(await read_memory_mb(system))
    one_mb, all_mb = totals_mb
    details = {"empty_mb": round(empty_mb, 1), "one_mb": round(one_mb, 1), "all_mb": round(all_mb, 1)}
    outcome = Outcome(details={"sleeping_100_mb": details})
    outcome.add("sleeping_100_mb", rounds.figure([all_mb - one_mb]))
    return outcome


async def measure(broker: Broker, size: Scale) -> Outcome:
    outcome = Outcome()
    if size.wants(result := "cold_start_vs_new_process"):
        outcome.merge(await measure_cold_start(result, "embedded:", size))
    if size.wants(result := "kafka_cold_start_vs_new_process"):
        await broker.start()  # it has no delay for the first member of a group
        outcome.merge(await measure_cold_start(result, broker.url, size))
    if size.wants("sleeping_100_mb"):
        outcome.merge(await measure_memory(size))
    return outcome
