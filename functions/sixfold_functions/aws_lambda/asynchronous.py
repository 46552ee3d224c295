"""Asynchronous invocations: the process that runs all functions reads them from their topic.

An invocation is accepted once it is stored in `lambda.invocations`. As on Lambda, it has three attempts. Then it goes
to `lambda.invoke.dlq`, from which `sixfold dlq` can redrive it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any

from sixfold import errors
from sixfold.aws_lambda.invoke import Outcome, call
from sixfold.declaration.functions import AnyFunction, Function, Retry, function
from sixfold.invocation.context import Context
from sixfold_events.types.aws_lambda import FunctionInvocationRequested

NAME = "lambda.invoke"
RETRY = Retry(attempts_max=3, backoff_s=60.0, backoff_max_s=120.0)
"""Lambda retries after one minute, and again after two."""
CONCURRENCY = 16


class InvocationError(errors.TemporaryError):
    """The invoked function failed. The invocation will be retried."""


class FinalInvocationError(errors.PermanentError):
    """The invoked function failed with a permanent error, or cannot be called. The invocation will not be retried."""


def check_outcome(function_name: str, outcome: Outcome) -> None:
    """Raises InvocationError or FinalInvocationError if a call has failed."""
    if outcome.error:
        is_final = outcome.verdict == "dead_letter"
        raise (FinalInvocationError if is_final else InvocationError)(f"{function_name}: {outcome.reason}")


def build_invoker(functions: Iterable[AnyFunction]) -> Function[Any, Any]:
    """Creates the internal Sixfold function that calls one of `functions` for each asynchronous Lambda invocation."""
    functions_by_name = {candidate.name: candidate for candidate in functions}
    declare: Callable[[Any], Function[Any, Any]] = function(
        on=FunctionInvocationRequested,
        name=NAME,
        ordering="none",
        concurrency=CONCURRENCY,
        retry=RETRY,
        timeout_s=max((candidate.timeout_s for candidate in functions_by_name.values()), default=0.0) + 10.0,
    )

    @declare
    async def invoke(invoked: FunctionInvocationRequested, ctx: Context) -> None:
        """Call a function that a client invoked asynchronously"""
        if invoked.is_hosted:
            return
        target = functions_by_name.get(invoked.function)
        if target is None:
            raise FinalInvocationError(f"function {invoked.function!r} does not exist in this process")
        try:
            outcome = await call(
                target,
                invoked.payload.encode(),
                process=ctx.process,
                request_id=invoked.request_id,
                client_context=json.loads(invoked.client_context) if invoked.client_context else None,
            )
        except errors.UsageError as error:
            raise FinalInvocationError(str(error)) from error
        check_outcome(invoked.function, outcome)

    return invoke
