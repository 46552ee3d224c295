"""The functions and services of released applications."""

from __future__ import annotations

from sixfold import Context, Retry, function, service
from sixfold.process import Process
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_functions.serverless.release.workflow import release

__all__ = ["host", "invoke", "release"]


@service(
    name="serverless.host",
    reads=("serverless.catalog", "serverless.status", "lambda.mappings"),
    writes="serverless.status",
    preload="sixfold_functions.serverless.host.service",
    waits_for="serverless.catalog",
    starts_last=True,  # released functions use KMS and the gateway
)
async def host(process: Process) -> None:
    """Runs the workers of released functions, each version in its sandbox, and replaces them after a release.

    The implementation is `run_host` in `host/service.py`.
    """
    from sixfold_functions.serverless.host.service import run_host

    await run_host(process)


@function(
    name="serverless.invoke",
    on=FunctionInvocationRequested,
    ordering="none",
    emits=[FunctionInvocationRequested],
    timers=True,
    concurrency=64,  # the host's own limit
    retry=Retry(attempts_max=3, backoff_s=60.0, backoff_max_s=120.0),
    timeout_s=7 * 3600.0,
)
async def invoke(invocation: FunctionInvocationRequested, ctx: Context) -> None:
    """Calls a function of the catalog that a client has invoked asynchronously.

    As on Lambda, a call has three attempts, and waits up to six hours while it is throttled.
    """
    if not invocation.is_hosted:
        return
    from sixfold_functions.serverless.invocation import asynchronous

    await asynchronous.call(invocation, ctx)
