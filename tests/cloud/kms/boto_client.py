"""boto3 for tests: unchanged, in the name of a session, its calls in a thread."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from botocore.exceptions import ClientError
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System

from sixfold_functions.iam.client import Credentials


class Aws:
    def __init__(self, system: System, credentials: Credentials, region: str) -> None:
        self._client = principals.client(system, "kms", credentials, region)

    async def __call__(self, operation: str, **parameters: Any) -> dict[str, Any]:
        response: dict[str, Any] = await asyncio.to_thread(getattr(self._client, operation), **parameters)
        response.pop("ResponseMetadata")
        return response

    async def rejected(self, operation: str, **parameters: Any) -> tuple[str, str]:
        """Code and message of the error that it ends with."""
        with pytest.raises(ClientError) as caught:
            await self(operation, **parameters)
        error = caught.value.response["Error"]
        return error["Code"], error.get("Message", "")


async def operator(system: System, region: str = "eu-north-1") -> Aws:
    return Aws(system, await system.operator(), region)
