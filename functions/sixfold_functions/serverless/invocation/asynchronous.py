"""Runs an invocation of type `Event`. One that must wait does so in a timer, and so delays no other function."""

from __future__ import annotations

import datetime
import zlib

from msgspec.structs import replace

from sixfold import Context, PermanentError
from sixfold.bus.base import ROW_BYTES_MAX
from sixfold.gateway.aws.errors import AwsError
from sixfold.worker.failures.retry import AbandonedError
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_functions.aws_lambda.asynchronous import InvocationError, check_outcome
from sixfold_functions.serverless.invocation import connection

AGE_S_MAX = 6 * 3600.0
DELAY_S_MIN = 1.0
DELAY_S_MAX = 300.0
"""Lambda's range for the wait of a throttled event."""
TIMER_PAYLOAD_BYTES_MAX = ROW_BYTES_MAX - 64 * 1024
"""A larger event does not fit into a timer, and waits in its call."""


async def call(invocation: FunctionInvocationRequested, ctx: Context) -> None:
    """Calls the function, or schedules a later call. Raises InvocationError for a retry, or PermanentError."""
    try:
        while (delay_s := await _attempt(invocation, ctx)) is not None:
            if len(invocation.payload.encode()) <= TIMER_PAYLOAD_BYTES_MAX:
                later = replace(invocation, failed_attempts=invocation.failed_attempts + ctx.attempt - 1)
                ctx.schedule(datetime.timedelta(seconds=delay_s), later)
                return
            await ctx.process.unless_stopped(ctx.clock.sleep(delay_s))
            if ctx.process.stopping.is_set():
                raise AbandonedError("the process stops")
    except InvocationError as error:
        if invocation.failed_attempts and invocation.failed_attempts + ctx.attempt >= ctx.function.retry.attempts_max:
            raise PermanentError(str(error)) from error
        raise


async def _attempt(invocation: FunctionInvocationRequested, ctx: Context) -> float | None:
    """Calls the function. If that is not possible now, returns the seconds to wait."""
    try:
        check_outcome(invocation.function, await connection.call(ctx.process, connection.Request(invocation)))
    except AwsError as error:
        reason = f"{invocation.function}: {error.message}"
        if error.code == "ResourceNotFoundException" or error.message.endswith(connection.DISABLED):
            raise PermanentError(reason) from error
        if error.code not in (connection.THROTTLED, connection.UNAVAILABLE):
            raise InvocationError(reason) from error
        age_s = ctx.clock.now() - invocation.invoked_at_ms / 1000
        if age_s > AGE_S_MAX:
            raise PermanentError(f"it is older than six hours and cannot run: {reason}") from error
        # The wait grows with the age. The jitter keeps events that came together from returning together.
        jitter = zlib.crc32(f"{invocation.request_id}{ctx.record.offset}".encode()) / 2**32
        return DELAY_S_MIN + jitter * min(max(age_s, 0.0) / 2, DELAY_S_MAX - DELAY_S_MIN)
    return None
