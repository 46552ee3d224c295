"""`POST /moto-api/reset` for a system under test: deletes all keys, users, roles and policies at once.

moto's tests call it before each test. Path and meaning are those of moto's server (moto's documentation, "Server
Mode"). It is a capability of its own, which `test_moto.py` installs for one system by an entry point. Never import it
in a test: it adds an operation to KMS.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from sixfold import capability, publisher
from sixfold.gateway import Gateway, Route
from sixfold.process import Process
from sixfold_events import Event
from sixfold_functions.iam.directory import Directory, read_directory
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome
from sixfold_functions.kms.client import KeyRequestClient
from sixfold_functions.kms.operations import lifecycle, table
from sixfold_functions.kms.serve.engine import open_engine
from sixfold_functions.kms.serve.signed_requests import build_request

PATH = "/moto-api/reset"
DELETE_ALL_KEYS = "DeleteAllKeys"
"""An operation that AWS does not have. `kms.serve` runs it, since it alone may change keys."""

moto = capability.Capability(
    name="moto", summary="Resets a system under test", routes="tests.cloud.clients.moto_reset:routes"
)


def routes(gateway: Gateway) -> Sequence[Route]:
    """The path, for the operator."""

    async def reset(_request: Request) -> Response:
        await _delete_keys(gateway.process)
        await _delete_identities(gateway.process)
        return JSONResponse({"status": "ok"})

    return [Route(path=PATH, endpoint=reset, methods=("POST",))]


async def _delete_keys(process: Process) -> None:
    engine = await process.resources.get(open_engine)
    await engine.catch_up(0.0)
    if any(engine.key_store.iter_keys()):
        operator = engine.create_operator_session("reset")
        request = engine.sign_request(build_request(str(uuid.uuid4()), DELETE_ALL_KEYS), operator)
        async with KeyRequestClient(process.require_bus(), clock=process.clock) as key_client:
            await key_client.request(request, operator.secret)
        await engine.catch_up(0.0)


def _delete_all_keys(call: Call) -> Outcome:
    authorization.authorize_without_key(call, "arn:aws:kms:*:*:key/*")
    service = call.service
    keys = service.key_store.iter_keys()
    return Outcome(changes=[lifecycle.build_tombstone(key, service.now_ms, service.domain.epoch) for key in keys])


async def _delete_identities(process: Process) -> None:
    if deleted := _deletions(await read_directory(process)):
        publishing = publisher.Publisher(process.require_bus(), source="/moto", clock=process.clock)
        await publishing.publish(*deleted)
        await read_directory(process)


def _deletions(directory: Directory) -> list[Event]:
    named_tables = (directory.roles, directory.groups, directory.users, directory.managed)
    others = (directory.keys, directory.registrations, directory.profiles, directory.instances)
    events = [
        *(entity.event for entities in named_tables for entity in entities.values()),
        *(event for entities in others for event in entities.values()),
    ]
    return [replace(event, deleted=True) for event in events]


# Each process of the system imports this module when it looks for capabilities.
assert isinstance(table.OPERATIONS, dict)
table.OPERATIONS[DELETE_ALL_KEYS] = table.Operation(_delete_all_keys, changes=True)
