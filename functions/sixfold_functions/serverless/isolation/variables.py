"""The environment variables of a version, encrypted by KMS."""

from __future__ import annotations

from sixfold.process import Process
from sixfold_functions.serverless.model import Version


async def decrypt_variables(process: Process, version: Version) -> dict[str, str]:
    """Returns the environment variables of a version."""
    assert not version.configuration.encrypted_variables
    return {}
