"""The IAM role of a version: who may choose it, and its session credentials."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from sixfold.process import Process
from sixfold_functions.serverless.model import Version


@contextlib.asynccontextmanager
async def serve_credentials(process: Process, version: Version, directory: Path) -> AsyncIterator[dict[str, str]]:
    """Yields the environment variables with which AWS's SDKs find the credentials of the version's role."""
    yield {}
