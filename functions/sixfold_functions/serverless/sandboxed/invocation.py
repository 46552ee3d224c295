"""The Lambda handler by which Invoke calls a function of a released module. It runs in the version's sandbox."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Any

import msgspec

from sixfold import bus
from sixfold.aws_lambda import invoke
from sixfold.catalog import Catalog
from sixfold.process import Process
from sixfold_events.types.aws_lambda import FunctionInvocationRequested


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """The event of `handle`."""

    module_file: str
    data_dir: str
    bus_url: str
    invocation: FunctionInvocationRequested
    is_dry_run: bool


class Rejection(msgspec.Struct, frozen=True):
    """Why the function was not called."""

    reason: str
    is_invalid_payload: bool = False


Reply = invoke.Outcome | Rejection
_resources = contextlib.AsyncExitStack()
_processes: list[Process] = []


async def handle(event: dict[str, Any], _context: object) -> bytes:
    """Returns the `Reply` to a `Call`, as MessagePack. The first call imports the module and opens the bus."""
    return msgspec.msgpack.encode(await _call(msgspec.convert(event, Call)))


async def _call(call: Call) -> Reply:
    from sixfold_functions.serverless.sandboxed.worker import load_application  # the host imports this module too

    catalog = load_application(call.module_file).catalog
    invocation = call.invocation
    functions = {function.name: function for function in catalog.user_functions}
    if invocation.function not in functions:
        return Rejection(
            f"expected one of this version's functions, {', '.join(functions)}; found {invocation.function}"
        )
    function = functions[invocation.function]
    payload = invocation.payload.encode()
    process = await _get_process(call, catalog)
    try:
        if call.is_dry_run:
            invoke.check(function, payload, process, invocation.request_id)
            return invoke.Outcome(b"")
        return await invoke.call(
            function,
            payload,
            process=process,
            request_id=invocation.request_id,
            client_context=json.loads(invocation.client_context or "null"),
            version=os.environ["AWS_LAMBDA_FUNCTION_VERSION"],
        )
    except (invoke.PayloadError, invoke.NotInvocableError) as error:
        return Rejection(str(error), isinstance(error, invoke.PayloadError))


async def _get_process(call: Call, catalog: Catalog) -> Process:
    if not _processes:
        data_dir = Path(call.data_dir)
        opened = await _resources.enter_async_context(bus.open_bus(call.bus_url, data_dir=data_dir, threaded=True))
        _processes.append(Process(name="invoke", data_dir=data_dir, registry=catalog.registry, bus=opened))
    return _processes[0]
