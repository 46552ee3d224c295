"""Clients of a system with IAM and KMS, and its local issuer."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
from tests.support import buses, naming
from tests.support.http_clients import NO_CERTIFICATES
from tests.support.records import read_all
from tests.support.shifted_clock import ShiftedClock
from tests.support.system import run_system
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.bus.base import Bus, Record
from sixfold.capability import Capability
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.network import credentials
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.topics import TICKS
from sixfold_events import Event
from sixfold_events.types.iam import RoleDefined
from sixfold_events.types.kms import AuditRecordAppended
from sixfold_functions.aws_lambda.capability import capability as lambda_capability
from sixfold_functions.iam.admin import register_issuer
from sixfold_functions.iam.api import operation
from sixfold_functions.iam.capability import capability as identity_capability
from sixfold_functions.iam.client import (
    Credentials,
    assume_role,
    fetch_operator_credentials,
    read_directory,
)
from sixfold_functions.iam.tokens import development_issuer
from sixfold_functions.kms.audit import entries
from sixfold_functions.kms.capability import capability as kms_capability
from sixfold_functions.kms.client import KmsClient

ISSUER = "local"
AUDIENCE = "sixfold"
CAPABILITIES = (identity_capability, kms_capability)


def document(*statements: Mapping[str, Any]) -> str:
    """A policy."""
    return json.dumps({"Version": "2012-10-17", "Statement": list(statements)})


@dataclasses.dataclass
class System:
    """A running system, as its clients see it."""

    process: Process
    clock: ShiftedClock
    url: str
    data_dir: Path
    secrets: list[bytes] = dataclasses.field(default_factory=list)
    """Everything that must be found nowhere."""

    @property
    def bus(self) -> Bus:
        return self.process.require_bus()

    def http(self, *, operator: bool = False) -> httpx.AsyncClient:
        headers = {}
        if operator:
            token = credentials.read_token(self.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
            headers["Authorization"] = f"Bearer {token}"
        return httpx.AsyncClient(
            base_url=self.url, headers=headers, trust_env=False, timeout=HANG_TIMEOUT_S, verify=NO_CERTIFICATES
        )

    async def create_issuer(self) -> None:
        jwks = development_issuer.create(self.data_dir, ISSUER)
        await register_issuer(
            self.process, development_issuer.format_issuer_url(ISSUER), audiences=[AUDIENCE], jwks=jwks
        )

    async def put_role(self, name: str, permission: Sequence[Mapping[str, Any]]) -> None:
        """Make or replace a role for everybody at example.com; one that is replaced keeps its id."""
        issuer = development_issuer.format_issuer_url(ISSUER)
        trusted = {
            "Effect": "Allow",
            "Principal": {"Federated": issuer},
            "Action": "sts:AssumeRoleWithWebIdentity",
            "Condition": {"StringLike": {f"{issuer.removeprefix('https://')}:sub": "*@example.com"}},
        }
        older = (await read_directory(self.process)).roles.get(name)
        event = RoleDefined(
            entry=f"role/{name}",
            name=name,
            trust_policy=document(trusted),
            policies={"permission": document(*permission)},
            defined_at_ms=(now_ms := clocks.now_ms(self.clock)),
            created_at_ms=now_ms,
            role_id=older.unique_id if older is not None else operation.generate_unique_id("AROA", os.urandom),
        )
        await Publisher(self.bus, source="/tests", clock=self.clock).publish(event)

    def token(self, subject: str = "alice@example.com", *, lifetime_s: int = 600, **claims: Any) -> str:
        text = development_issuer.create_token(
            self.data_dir,
            ISSUER,
            subject=subject,
            audience=AUDIENCE,
            claims=claims,
            now_s=int(self.clock.now()),
            lifetime_s=lifetime_s,
        )
        self.secrets += [text.encode(), *(part.encode() for part in text.split(".")[1:])]
        return text

    async def assume(self, role: str, *, duration_s: int = 3600, **claims: Any) -> Credentials:
        async with self.http() as http:
            session_credentials = await assume_role(http, role=role, token=self.token(**claims), duration_s=duration_s)
        self.secrets.append(session_credentials.secret_access_key.encode())
        return session_credentials

    async def operator(self) -> Credentials:
        async with self.http(operator=True) as http:
            session_credentials = await fetch_operator_credentials(http)
        self.secrets.append(session_credentials.secret_access_key.encode())
        return session_credentials

    def client(self, session_credentials: Credentials) -> KmsClient:
        return KmsClient(self.bus, session_credentials, clock=self.clock, timeout_s=20)

    async def create_key(self, alias: str = "alias/payments") -> str:
        async with self.client(await self.operator()) as client:
            return await client.create_key(alias=alias)

    async def records(self, topic: str) -> list[Record]:
        return await read_all(self.bus, topic)

    async def events[E: Event](self, cls: type[E]) -> list[E]:
        events = []
        for record in await self.records(cls.__event__.topic):
            if record.value is not None:
                event = self.process.registry.decode(record.value, record.headers)
                unpacked = entries.unpack_entries(event) if cls is AuditRecordAppended else [event]
                events += [candidate for candidate in unpacked if isinstance(candidate, cls)]
        return events

    async def wait_for_audit_record(self, event_name: str, error_code: str = "") -> dict[str, Any]:
        async def poll() -> dict[str, Any] | None:
            links = await self.events(AuditRecordAppended)
            assert all(entries.is_consistent(link) for link in links)
            matching = [link for link in links if (link.event_name, link.error_code) == (event_name, error_code)]
            return dict(json.loads(matching[-1].record)) if matching else None

        return await eventually(poll, f"an audit record of {event_name} {error_code}") or {}


@contextlib.asynccontextmanager
async def run_kms(
    place: buses.BusLocation, user_functions: Sequence[AnyFunction] = (), extra_capabilities: Sequence[Capability] = ()
) -> AsyncIterator[System]:
    """Runs IAM, KMS and Lambda's API, with `user_functions` and `extra_capabilities`."""
    capabilities = (lambda_capability, *CAPABILITIES, *extra_capabilities)
    clock = ShiftedClock()
    bus = buses.open_bus(place, None if place.is_kafka else clock)
    async with run_system(capabilities, place.data_dir, functions=user_functions, clock=clock, bus=bus) as running:
        running.process.clock_guard.observe()
        yield System(running.process, clock, running.gateway.url, place.data_dir)
    if place.is_kafka:
        await delete_topics(place)


async def delete_topics(place: buses.BusLocation) -> None:
    """What this system left on a cluster: the next one must find nothing.

    That includes all inputs of its functions. Otherwise their offsets would stay, and refer to deleted changelogs.
    """
    prefixes = ("kms.", "iam.", "identity.", "lambda.", "test.checkpoint.", TICKS.name)
    await naming.delete_topics(place, lambda name: name.startswith(prefixes))
