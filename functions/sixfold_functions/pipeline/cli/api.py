"""Calls CodePipeline's API for the commands that change something. The API checks the change and audits it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sixfold.process import Process


async def call_api(process: Process, operation: str, **parameters: object) -> Mapping[str, Any]:
    """Calls an operation in this process as the operator. Raises UsageError if the API rejects the call."""
    from sixfold_functions.pipeline.api.service import CODEPIPELINE
    from sixfold_functions.shared.aws import frame  # slow, and the commands that only read do not need it

    return await frame.call(process, CODEPIPELINE, operation, **parameters)
