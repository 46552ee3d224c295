"""The functions and services of released applications."""

from __future__ import annotations

from sixfold import service
from sixfold.process import Process
from sixfold_functions.serverless.release.workflow import release

__all__ = ["host", "release"]


@service(
    name="serverless.host",
    reads=("serverless.catalog", "serverless.status"),
    writes="serverless.status",
    preload="sixfold_functions.serverless.host.service",
    starts_last=True,  # released functions use KMS and the gateway
)
async def host(process: Process) -> None:
    """Runs the workers of released functions, each version in its sandbox, and replaces them after a release.

    The implementation is `run_host` in `host/service.py`.
    """
    from sixfold_functions.serverless.host.service import run_host

    await run_host(process)
