"""A gateway with functions for tests, and boto3."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from tests.framework.aws_lambda.invoked_app import blocking, counting, echo, greet, hasty, unruly, worked
from tests.framework.cli.conftest import sixfold as sixfold
from tests.framework.gateway.conftest import running
from tests.support.handler_messages import FILE
from tests.support.records import read_all

from sixfold.bus import Bus, Record
from sixfold.process import Process

FUNCTIONS = (greet, unruly, counting, echo, hasty, worked, blocking)


class LambdaGateway(NamedTuple):
    url: str
    token: str
    bus: Bus
    process: Process

    async def call(self, operation: str, **arguments: Any) -> dict[str, Any]:
        config = Config(retries={"max_attempts": 0})
        client = boto3.client(
            "lambda", endpoint_url=self.url, region_name="local", aws_access_key_id="bootstrap",
            aws_secret_access_key=self.token, config=config,
        )  # fmt: skip
        try:
            response: dict[str, Any] = await asyncio.to_thread(getattr(client, operation), **arguments)
            if "Payload" in response:
                response["Payload"] = response["Payload"].read()
        finally:
            client.close()
        return response

    async def invoke(self, name: str, payload: Any = None, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        response = await self.call("invoke", FunctionName=name, Payload=json.dumps(payload), **arguments)
        return json.loads(response["Payload"] or "null"), response

    async def get_rejection(self, code: str, operation: str = "invoke", **arguments: Any) -> str:
        """Reason of a rejected call, which must have the error `code`."""
        with pytest.raises(ClientError) as caught:
            await self.call(operation, **arguments)
        assert caught.value.response["Error"]["Code"] == code
        return str(caught.value.response["Error"]["Message"])

    async def records(self, topic: str) -> list[Record]:
        return await read_all(self.bus, topic) if topic in await self.bus.topics() else []


@pytest.fixture
async def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LambdaGateway]:
    """The framework's own form of the API. `tests/cloud/serverless` tests the form with the catalog."""
    monkeypatch.setattr("sixfold_functions.serverless.api.service.serve", lambda gateway: [])
    monkeypatch.setenv(FILE, str(tmp_path / "told"))
    async with running(tmp_path, functions=FUNCTIONS) as gateway:
        yield LambdaGateway(gateway.url, gateway.token, gateway.bus, gateway.process)
