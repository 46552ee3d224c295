"""The private socket by which the gateway and `serverless.invoke` ask the host to call a function.

A connection carries one `Request` and one `Reply` as MessagePack. Each side ends its message by closing its direction.
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import msgspec

from sixfold.aws_lambda.invoke import Outcome
from sixfold.errors import SixfoldError
from sixfold.files import system_file
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import platform
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.types.aws_lambda import FunctionInvocationRequested

THROTTLED = "TooManyRequestsException"
UNAVAILABLE = "ServiceException"
DISABLED = "ReservedConcurrentExecutions is 0"
"""The end of the message that throttles a function which may not run at all."""


class Request(msgspec.Struct, frozen=True):
    """A call of a function."""

    invocation: FunctionInvocationRequested
    is_dry_run: bool = False
    """Whether only the payload is checked."""


class Rejection(msgspec.Struct, frozen=True):
    """The fields of an AwsError."""

    code: str
    message: str
    members: dict[str, str]


Reply = Outcome | Rejection


def get_socket_path(data_dir: Path) -> Path:
    """Returns the host's socket. Only the system's user can enter its directory, and no sandbox has it."""
    return data_dir / control.DIRECTORY / "serverless.sock"


async def _wait_for_host(process: Process) -> None:
    """The host starts when the first function is created, so it may not be ready for the first call."""
    if system_file.read_if_running(process.data_dir) is not None:
        with contextlib.suppress(SixfoldError):  # the call reports that the host does not run
            await control.ensure_started(process.data_dir, ["serverless.host"])


async def call(process: Process, request: Request) -> Outcome:
    """Sends a call to the host, and returns its outcome. Raises AwsError if it is rejected or the host does not run."""
    await process.resources.get(_wait_for_host)  # once for each process
    try:
        with platform.open_socket_address(get_socket_path(process.data_dir)) as address:
            reader, writer = await asyncio.open_unix_connection(address)
        with contextlib.closing(writer):
            writer.write(msgspec.msgpack.encode(request))
            writer.write_eof()
            reply: Reply = msgspec.msgpack.decode(await reader.read(), type=Reply)
    except (OSError, msgspec.DecodeError) as error:
        message = "The process serverless.host does not run, or has ended during the call; check `sixfold status`"
        raise AwsError(UNAVAILABLE, message, status=503) from error
    if isinstance(reply, Rejection):
        rejection = AwsError(reply.code, reply.message)
        rejection.members.update(reply.members)
        raise rejection
    return reply
