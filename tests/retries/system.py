"""The gateway and the functions of some capabilities on virtual time, and clients that repeat a failed request."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import functools
import random
import socket
import urllib.parse
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

import botocore.parsers
import botocore.serialize
import httpx
import uvicorn
from tests.functions.git.git_client import Git, GitFailedError
from tests.functions.kms.local_system import read_all, with_short_window
from tests.retries.injector import Injector
from tests.support.waiting import eventually

from sixfold import credentials, key_by, sigv4
from sixfold.capability import Capability
from sixfold.catalog import Catalog, load_functions
from sixfold.gateway.app import create_app
from sixfold.gateway.aws import account, service
from sixfold.process import Process
from sixfold.schema_registry.resolver import open_schemas
from sixfold.testing import simulation
from sixfold.topology import Topology
from sixfold.worker import runner
from sixfold.worker.dead_letters import parse_dead_letter
from sixfold_events import Event, cloudevents

T = TypeVar("T")
E = TypeVar("E", bound=Event)

PREPARED_AT_S = simulation.START_S + 600
RUN_AT_S = PREPARED_AT_S + 300
"""No hourly schedule is due between the preparation and the end of a run."""
ATTEMPTS_MAX = 3
"""As in the standard retry mode of AWS's SDKs."""
RETRY_DELAY_S = 0.5
POLL_S = 0.5
WAIT_S_MAX = 120.0


class RejectedError(AssertionError):
    """An AWS API responded with an error."""


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def main_loop(self) -> None:
        """Waits for the end without uvicorn's ten ticks a second."""
        await self.stopping.wait()

    stopping: asyncio.Event


@dataclasses.dataclass
class System:
    """A running system, as its clients see it."""

    process: Process
    """For the test's own reads and writes. Its bus never fails."""
    injector: Injector
    http: httpx.AsyncClient
    url: str
    dead_letter_topics: Sequence[str]

    async def send(self, name: str, build_request: Callable[[], httpx.Request]) -> httpx.Response:
        """Sends a request, and repeats it after a server error. `name` identifies the call."""
        for _ in range(ATTEMPTS_MAX):
            request = build_request()
            request.headers["x-test-request"] = name
            response = await self.http.send(request)
            if not response.is_server_error:
                break
            await asyncio.sleep(RETRY_DELAY_S)
        return response

    async def send_as_agent(self, name: str, instance: str, path: str, body: object = None) -> httpx.Response:
        """Sends a request with the credential of a deployment agent. Raises HTTPStatusError."""
        with self.injector.exempt():
            token = credentials.read_token(self.process.data_dir / credentials.DIRECTORY / f"agent-{instance}.token")
        method, headers = "GET" if body is None else "POST", {"Authorization": f"Bearer {token}"}
        response = await self.send(name, lambda: self.http.build_request(method, path, json=body, headers=headers))
        return response.raise_for_status()

    async def call(self, service_name: str, operation: str, /, **parameters: Any) -> Any:
        """Calls an AWS API as the operator, with the headers and retries of AWS's SDKs. Raises RejectedError."""
        with self.injector.exempt():
            model = service.load_model(service_name).operation_model(operation)
            secret = credentials.read_token(self.process.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
        protocol = "query" if service_name == "iam" else "json"
        for name, member in model.input_shape.members.items():
            if member.metadata.get("idempotencyToken"):
                parameters.setdefault(name, str(uuid.uuid4()))
        serialized = botocore.serialize.create_serializer(protocol).serialize_to_request(parameters, model)
        body = serialized["body"]
        content = body if isinstance(body, bytes) else urllib.parse.urlencode(body).encode()
        headers = {**serialized["headers"], "host": self.url.removeprefix("http://")}
        headers["amz-sdk-invocation-id"] = str(uuid.uuid4())

        def build_request() -> httpx.Request:
            signable = sigv4.Request("POST", "/", "", [(name.lower(), value) for name, value in headers.items()])
            access_key, now_s = credentials.BOOTSTRAP.removesuffix(".token"), self.process.clock.now()
            signature = sigv4.build_auth_headers(
                access_key, secret, signable, content, service_name, account.REGION, now_s
            )
            return self.http.build_request("POST", "/", content=content, headers={**headers, **signature})

        response = await self.send(operation, build_request)
        if response.is_error:
            raise RejectedError(f"{operation}: {response.status_code} {response.text}")
        raw = {"status_code": response.status_code, "headers": response.headers, "body": response.content}
        result = botocore.parsers.create_parser(protocol).parse(raw, model.output_shape)
        del result["ResponseMetadata"]
        return result

    @property
    def git(self) -> Git:
        return Git(self.process.data_dir.parent, self.process.data_dir)

    async def push(self, directory: Path, repository: str, *refspecs: str) -> None:
        """Runs `git push`, and runs it again if it fails."""
        push = functools.partial(self.git, "push", f"{self.url}/git/{repository}", *refspecs, cwd=directory)
        try:
            await push()
        except GitFailedError:
            await asyncio.sleep(RETRY_DELAY_S)
            await push()

    async def wait_until(self, check: Callable[[], Awaitable[T]], description: str) -> T:
        """Returns the first true result of `check`, whose calls do not fail."""
        with self.injector.exempt():
            return await eventually(check, description, WAIT_S_MAX, every_s=POLL_S)

    async def read_events(self, cls: type[E]) -> list[E]:
        """Returns the events of a type as functions get them: a repeated id counts once."""
        events: dict[str, E] = {}
        for record in await read_all(self.process.require_bus(), cls.__event__.topic):
            event = self.process.registry.decode(record.value, record.headers) if record.value else None
            if isinstance(event, cls):
                events.setdefault(cloudevents.parse_attributes(record.headers).id, event)
        return list(events.values())

    async def count_dead_letters(self) -> collections.Counter[str]:
        bus = self.process.require_bus()
        topics = set(self.dead_letter_topics) & set(await bus.topics())
        letters = [parse_dead_letter(record) for topic in topics for record in await read_all(bus, topic)]
        return collections.Counter(letter.function for letter in letters)


@contextlib.asynccontextmanager
async def run_system(
    directory: Path, injector: Injector, capabilities: tuple[Capability, ...]
) -> AsyncIterator[System]:
    """Runs a system on `directory/data`.

    The gateway and each function have their own `Process`. Otherwise timing would decide which of them opens a view.
    """
    data_dir, catalog = directory / "data", Catalog(capabilities)
    is_new = not (data_dir / "bus").exists()
    clock = simulation.VirtualClock(PREPARED_AT_S if is_new else RUN_AT_S)
    credentials.bootstrap(data_dir)
    functions = key_by.expand([with_short_window(spec) for served in capabilities for spec in load_functions(served)])
    async with simulation.open_bus(data_dir, clock) as bus, contextlib.AsyncExitStack() as stack:
        create_process = functools.partial(Process, data_dir=data_dir, registry=catalog.registry, clock=clock)
        test = create_process(name="test", bus=bus)
        gateway = create_process(name="gateway", bus=injector.wrap_bus(bus))
        topology = Topology(functions)
        workers = [
            create_process(name=function.name, bus=injector.wrap_bus(bus), topology=topology, stopping=gateway.stopping)
            for function in functions
        ]
        for process in (test, gateway, *workers):
            stack.push_async_callback(process.resources.close)
        if is_new:
            await bus.create_topics(catalog.topics)
            await runner.create_topics(bus, functions, catalog.topics)
        schemas = await test.resources.get(open_schemas)
        await schemas.register(cls for function in functions for cls in (*function.emits, *function.replies))

        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        app = injector.wrap_app(create_app(gateway, capabilities, url))
        server = _Server(uvicorn.Config(app, lifespan="on", log_config=None, access_log=False, ws="none"))
        server.stopping = gateway.stopping
        tasks = [asyncio.create_task(server.serve([listener]))]
        for function, process in zip(functions, workers, strict=True):
            function_runner = runner.FunctionRunner(function, process, rng=random.Random(0), bus_clock=clock)
            tasks.append(asyncio.create_task(function_runner.run(process.stopping)))
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        try:
            await asyncio.sleep(1.0)
            async with httpx.AsyncClient(transport=transport, base_url=url, trust_env=False) as http:
                yield System(test, injector, http, url, [function.dead_letter_topic for function in functions])
        finally:
            gateway.stopping.set()
            await asyncio.gather(*tasks)
