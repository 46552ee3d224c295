"""A controller in a namespace and on a broker of its own, installed and used with the commands of a user.

The namespace has Pod Security `restricted`, and a webhook that injects a first container. After the first release, a
quota leaves room for one more pod.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import msgspec
from tests.cloud.kubernetes import images, rules
from tests.cloud.kubernetes.clusters import Cluster
from tests.support.waiting import eventually

from bench.broker import create_directory
from bench.deploy.system import memory_mb
from bench.kubernetes import alarms, bank
from bench.runtime.sides import SideError
from bench.serverless import ledger
from sixfold.bus import open_bus, reader
from sixfold.bus.base import EARLIEST
from sixfold.generate import release_controller
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless import catalog, client
from sixfold_functions.serverless.kubernetes.objects import DEPLOYMENT_LABEL
from sixfold_functions.serverless.model import Release

CONTROLLER = f"app.kubernetes.io/name={release_controller.NAME}"
FUNCTIONS = DEPLOYMENT_LABEL
"""Both are label selectors."""
TIMEOUT_S = 300.0
_EVENTS = (ledger.Entry, ledger.Posted, bank.Transfer, alarms.Requested, alarms.Accepted, alarms.Fired)


class Received[E: Event](NamedTuple):
    """An event, and when a consumer of committed records got it."""

    event: E
    at_s: float


class Installation:
    """The cluster's blocking calls run in threads, so that the load stays steady."""

    def __init__(self, cluster: Cluster, namespace: str, process: Process, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self.process = process
        self.publisher = Publisher(process.require_bus(), source="/bench")
        self._cluster = cluster
        self._namespace = namespace

    async def install(self, variables: Mapping[str, str]) -> None:
        """Starts the controller with `variables`, and waits until it leads."""
        if variables:
            literals = [f"--from-literal={name}={value}" for name, value in variables.items()]
            await self.kubectl("create", "configmap", release_controller.NAME, *literals)
        manifests = await self._run_sixfold(
            "generate", "controller", self._cluster.images.sixfold_image(["kubernetes"])
        )
        await self.kubectl("apply", "--filename=-", stdin=manifests)
        await eventually(lambda: catalog.find_controller(self.process), "the controller leads", TIMEOUT_S, every_s=0.5)

    async def push(self, application: ModuleType, version: int = 1, *, broken: str = "", defect: str = "") -> str:
        """Returns an image of `application`. `version` and `broken` are the constants of `ledger.py`."""
        ledger_source = _read_source(ledger).replace("VERSION = 0", f"VERSION = {version}")
        files = {
            "app.py": _read_source(application),
            "bench/serverless/ledger.py": ledger_source.replace('BROKEN = ""', f'BROKEN = "{broken}"'),
        }
        registry = self._cluster.images
        tag = f"{self._namespace}/ledger:{version}"
        return await asyncio.to_thread(registry.derive, registry.sixfold_image(), tag, files, {"DEFECT": defect})

    async def start_release(self, image: str, *options: str) -> Release:
        printed = await self._run_sixfold("release", "--image", image, "--no-wait", "--json", *options)
        return msgspec.json.decode(printed, type=Release)

    async def release_first(self, application: ModuleType, *options: str) -> None:
        """Raises SideError if the release fails."""
        started = await self.start_release(await self.push(application), *options)
        release = await asyncio.wait_for(client.wait(self.process, started.id), TIMEOUT_S)
        print(client.summarize(release), flush=True)
        if release.has_failed:
            raise SideError(f"the first release has failed: {release.reason}")
        pods = await self.list_pods(FUNCTIONS) + await self.list_pods(CONTROLLER)
        self._stack.enter_context(rules.limit_pods(self._cluster, self._namespace, len(pods) + 1))

    async def list_pods(self, selector: str, *, is_running: bool = False) -> list[str]:
        """Without `is_running`, the result also has the pods that are starting or ending."""
        listed = await asyncio.to_thread(self._cluster.get, self._namespace, "pods", f"--selector={selector}")
        pods = listed["items"]
        if is_running:
            pods = [pod for pod in pods if pod["status"]["phase"] == "Running"]
            pods = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        return sorted(pod["metadata"]["name"] for pod in pods)

    async def kill_pod(self, pod: str) -> float:
        """Returns the time just before its deletion was requested. Raises CommandError if it has ended."""
        return await asyncio.to_thread(self._cluster.kill_pod, self._namespace, pod)

    @contextlib.asynccontextmanager
    async def receive[E: Event](self, event_type: type[E]) -> AsyncIterator[list[Received[E]]]:
        """Yields a list that grows during the block. Each partition's events are in the order of the log."""
        bus = self.process.require_bus()
        received: list[Received[E]] = []
        partitions = await reader.list_partitions(bus, event_type.__event__.topic)

        async def read() -> None:
            async with bus.assign(partitions, start=EARLIEST) as consumer:
                async for records in reader.follow(consumer):
                    at_s = time.time()
                    for record in records:
                        event = self.process.registry.decode(record.value or b"", record.headers)
                        assert isinstance(event, event_type)
                        received.append(Received(event, at_s))

        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(read())
            yield received
            reading.cancel()

    async def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return await asyncio.to_thread(self._cluster.kubectl, f"--namespace={self._namespace}", *arguments, input=stdin)

    async def _run_sixfold(self, *arguments: str) -> str:
        options = ("--data-dir", self.process.data_dir, "--bus", self.process.bus_url)
        return await asyncio.to_thread(images.run, sys.executable, "-m", "sixfold", *options, *arguments)


@contextlib.asynccontextmanager
async def install(cluster: Cluster, variables: Mapping[str, str] | None = None) -> AsyncIterator[Installation]:
    """Runs a new broker, and a controller with the environment `variables`, during the block."""
    registry = TypeRegistry([*_EVENTS, *catalog.EVENTS])
    with (
        create_directory() as directory,
        cluster.new_bus() as bus_url,
        cluster.namespace() as namespace,
        rules.enforce(cluster, namespace),
        contextlib.ExitStack() as stack,
    ):
        print(f"a controller in the namespace {namespace}, on {bus_url}", flush=True)
        async with open_bus(bus_url, data_dir=directory) as bus:
            process = Process(name="bench", data_dir=directory, registry=registry, bus=bus)
            try:
                installation = Installation(cluster, namespace, process, stack)
                await installation.install(variables or {})
                yield installation
            finally:
                await process.resources.close()


def read_pod_memory_mb(pod: str) -> float:
    """Returns the PSS of the processes in a pod's container. The nodes run on this machine."""
    total_mb = 0.0
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if f"HOSTNAME={pod}".encode() in path.read_bytes().split(b"\0"):
                total_mb += memory_mb(int(path.parent.name), "Pss")
    return total_mb


def _read_source(module: ModuleType) -> str:
    assert module.__file__ is not None
    return Path(module.__file__).read_text()
