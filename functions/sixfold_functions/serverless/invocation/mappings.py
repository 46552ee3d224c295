"""The function that an event source mapping calls if its target is in the catalog.

As on Lambda, the consumer runs outside the sandbox, and each batch is one invocation. So the weights of an alias and the
reserved concurrency apply, and the handler needs no access to the bus.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import uuid
from collections.abc import Sequence

from sixfold.aws_lambda import handler, invoke
from sixfold.aws_lambda.execution_environment import HandlerReference
from sixfold.bus.base import Record
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.gateway.aws.errors import AwsError
from sixfold.invocation.context import BatchContext
from sixfold.machine import clock as clocks
from sixfold.worker.failures.retry import AbandonedError
from sixfold.worker.lifecycle import RunningFunctions
from sixfold_events.types.aws_lambda import EventSourceMappingChanged, FunctionInvocationRequested
from sixfold_functions.aws_lambda.asynchronous import check_outcome
from sixfold_functions.serverless.invocation.connection import DISABLED, THROTTLED
from sixfold_functions.serverless.invocation.invoker import Invoker

WAIT_S_MAX = 365 * 86400.0
"""How long a batch waits for its function. The invoker enforces the time limit of the call itself."""
POLL_INTERVAL_S = 1.0


def build_target(
    invoker: Invoker, mapping: EventSourceMappingChanged, stopping: asyncio.Event
) -> handler.LambdaFunction:
    """Returns the target of `mapping`. A batch waits while the function cannot be called, and uses up no attempt."""

    async def call(records: Sequence[Record], ctx: BatchContext) -> None:
        invocation = FunctionInvocationRequested(
            request_id=str(uuid.uuid4()),
            function=mapping.function,
            qualifier=mapping.qualifier,
            payload=handler.encode_batch(records, ctx).decode(),
            invoked_at_ms=clocks.now_ms(ctx.process.clock),
        )
        outcome = await _call_when_possible(invoker, invocation, ctx, stopping)
        check_outcome(mapping.function, outcome)
        handler.apply_response(outcome.body, records, ctx)

    reference = HandlerReference(__name__, mapping.function, summary=f"Passes batches to {mapping.function}")
    target = handler.lambda_function(reference, name="target", timeout_s=WAIT_S_MAX)
    return dataclasses.replace(target, function_name=mapping.function, handler=call, prepare=None)


async def _call_when_possible(
    invoker: Invoker, invocation: FunctionInvocationRequested, ctx: BatchContext, stopping: asyncio.Event
) -> invoke.Outcome:
    run = (await ctx.process.resources.get(RunningFunctions)).find(ctx.function.name)
    assert run is not None, "a mapping's worker is registered before it starts"
    repeats = RepeatFilter()
    while not stopping.is_set():
        try:
            return await invoker.call(invocation)
        except AwsError as error:
            is_throttled = error.code == THROTTLED and not error.message.endswith(DISABLED)
            if not is_throttled:
                run.counters.problem = f"{invocation.function} cannot be called: {error.message}"
            if not is_throttled and repeats.is_new(error.message):
                ctx.log.error("a batch waits for its function", action="lambda.mapping.waiting", reason=error.message)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for((invoker.call_ended if is_throttled else stopping).wait(), POLL_INTERVAL_S)
    raise AbandonedError("the mapping stops")
