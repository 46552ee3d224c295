"""Clients that repeat a failed request, for a system on virtual time."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import functools
import urllib.parse
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import botocore.parsers
import botocore.serialize
import httpx
from tests.cloud.git.git_client import Git, GitFailedError
from tests.models.retries.injector import Injector
from tests.support.records import read_all
from tests.support.system import run_system
from tests.support.waiting import eventually

from sixfold.capability import Capability
from sixfold.declaration import key_by
from sixfold.gateway.aws import account
from sixfold.network import credentials, sigv4
from sixfold.process import Process
from sixfold.testing import simulation
from sixfold.worker.failures.dead_letters import parse_dead_letter
from sixfold_events import Event
from sixfold_events.records import cloudevents
from sixfold_functions.shared.aws import models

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
        method = "GET" if body is None else "POST"
        headers = {"Authorization": f"Bearer {token}"}
        response = await self.send(name, lambda: self.http.build_request(method, path, json=body, headers=headers))
        return response.raise_for_status()

    async def call(self, service_name: str, operation: str, /, **parameters: Any) -> Any:
        """Calls an AWS API as the operator, with the headers and retries of AWS's SDKs. Raises RejectedError."""
        with self.injector.exempt():
            model = models.load_model(service_name).operation_model(operation)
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
            access_key = credentials.BOOTSTRAP.removesuffix(".token")
            now_s = self.process.clock.now()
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

    async def wait_until[T](self, check: Callable[[], Awaitable[T]], description: str) -> T:
        """Returns the first true result of `check`, whose calls do not fail."""
        with self.injector.exempt():
            return await eventually(check, description, WAIT_S_MAX, every_s=POLL_S)

    async def read_events[E: Event](self, cls: type[E]) -> list[E]:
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
async def run_with_faults(
    directory: Path, injector: Injector, capabilities: tuple[Capability, ...]
) -> AsyncIterator[System]:
    """Runs a system on `directory/data`. The first run is the preparation, and later runs start at `RUN_AT_S`."""
    data_dir = directory / "data"
    clock = simulation.VirtualClock(RUN_AT_S if (data_dir / "bus").exists() else PREPARED_AT_S)
    async with run_system(capabilities, data_dir, clock=clock, injector=injector) as running:
        url = running.gateway.url
        dead_letter_topics = [function.dead_letter_topic for function in key_by.expand(running.functions)]
        transport = httpx.ASGITransport(running.gateway.app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url=url, trust_env=False) as http:
            yield System(running.process, injector, http, url, dead_letter_topics)
