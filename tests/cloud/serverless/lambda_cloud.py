"""A gateway with IAM, KMS and the part of the host that calls functions, all in the test's process."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import io
import json
import zipfile
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from tests.cloud.kms.local_system import System, document, run_kms
from tests.support import buses
from tests.support.system import run_workers
from tests.support.waiting import eventually

from sixfold.capability import Capability
from sixfold.declaration.functions import AnyFunction
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold_functions.aws_lambda.api import RUNTIME
from sixfold_functions.serverless import handlers
from sixfold_functions.serverless.capability import capability
from sixfold_functions.serverless.invocation import connection, server

REGION = "eu-north-1"
PREFIX = f"arn:aws:lambda:{REGION}:000000000000:"
TRUST = document({"Effect": "Allow", "Principal": {"Service": "lambda.amazonaws.com"}, "Action": "sts:AssumeRole"})
HANDLER = """
import os, pathlib, time

def handler(event, context):
    print("label LABEL")
    gate = pathlib.Path(os.environ["SIXFOLD_DATA_DIR"])
    if "records" in event:
        offsets = [record["offset"] for records in event["records"].values() for record in records]
        print("batch LABEL", offsets, context.invoked_function_arn)
    match event.get("do"):
        case "hold":
            print("holding")
            while not (gate / "open").exists():
                time.sleep(0.02)
        case "allocate":
            data = b"x" * (300 << 20)
            time.sleep(60)
        case "fail":
            raise ValueError("a bad event")
        case "identify":
            import boto3
            return boto3.client("sts").get_caller_identity()["Arn"]
    return {
        "label": "LABEL",
        "version": context.function_version,
        "arn": context.invoked_function_arn,
        "color": os.environ.get("COLOR"),
        "regions": [os.environ["AWS_REGION"], os.environ["AWS_DEFAULT_REGION"]],
        "stream": context.log_stream_name,
    }
"""


def pack(label: str = "one", **other_files: str) -> bytes:
    """Returns an archive whose `orders.handler` answers with `label`."""
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        for name, text in {"orders": HANDLER.replace("LABEL", label), **other_files}.items():
            archive.writestr(zipfile.ZipInfo(f"{name}.py"), text)
    return data.getvalue()


class Client:
    """boto3's client of one service, whose calls can be awaited."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def __call__(self, operation: str, /, **parameters: Any) -> dict[str, Any]:
        response: dict[str, Any] = await asyncio.to_thread(getattr(self._client, operation), **parameters)
        if "Payload" in response:
            response["Payload"] = json.loads(await asyncio.to_thread(response["Payload"].read) or "null")
        return response

    async def get_rejection(self, code: str, operation: str, /, **parameters: Any) -> str:
        """Returns the message of a call that must be rejected with `code`."""
        with pytest.raises(ClientError) as caught:
            await self(operation, **parameters)
        assert caught.value.response["Error"]["Code"] == code, caught.value
        return str(caught.value.response["Error"]["Message"])


class Cloud:
    """`call` is the operator's client of Lambda."""

    def __init__(self, system: System, stack: contextlib.AsyncExitStack) -> None:
        self.system = system
        self._stack = stack
        self.call = self.connect("lambda")
        self.iam = self.connect("iam")
        self.role = ""

    def connect(self, service: str, key: Mapping[str, str] | None = None) -> Client:
        secret = credentials.read_token(credentials.bootstrap(self.system.data_dir))
        key = key or {"AccessKeyId": "bootstrap", "SecretAccessKey": secret}
        client = boto3.client(
            service,
            endpoint_url=self.system.url,
            region_name=REGION,
            aws_access_key_id=key["AccessKeyId"],
            aws_secret_access_key=key["SecretAccessKey"],
            config=Config(retries={"total_max_attempts": 1}),
        )
        self._stack.callback(client.close)
        return Client(client)

    async def create_role(self, name: str) -> str:
        return str((await self.iam("create_role", RoleName=name, AssumeRolePolicyDocument=TRUST))["Role"]["Arn"])

    async def create_user(self, name: str, *statements: Mapping[str, Any]) -> Client:
        """Returns the client of Lambda of a new user with this policy."""
        await self.iam("create_user", UserName=name)
        await self.iam("put_user_policy", UserName=name, PolicyName="policy", PolicyDocument=document(*statements))
        return self.connect("lambda", (await self.iam("create_access_key", UserName=name))["AccessKey"])

    def build_request(self, name: str = "orders") -> dict[str, Any]:
        """Returns the smallest request of CreateFunction."""
        code = {"ZipFile": pack()}
        return {"FunctionName": name, "Runtime": RUNTIME, "Role": self.role, "Handler": "orders.handler", "Code": code}

    async def create(self, name: str = "orders", **members: Any) -> dict[str, Any]:
        return await self.call("create_function", **self.build_request(name) | members)

    async def invoke(self, name: str = "orders", **event: Any) -> dict[str, Any]:
        return await self.call("invoke", FunctionName=name, Payload=json.dumps(event))

    def read_log(self, name: str = "orders") -> str:
        path = self.system.data_dir / "logs" / f"invoked.{name}.log"
        return path.read_text() if path.exists() else ""


@contextlib.asynccontextmanager
async def open_cloud(
    directory: Path, functions: Sequence[AnyFunction] = (), capabilities: Sequence[Capability] = ()
) -> AsyncIterator[Cloud]:
    """`functions` are the gateway's own."""
    async with contextlib.AsyncExitStack() as stack:
        events = (*capability.events, "sixfold_events.types.system")
        api_only = dataclasses.replace(capability, handlers=None, events=events)
        location = buses.BusLocation("embedded:", directory)
        system = await stack.enter_async_context(run_kms(location, functions, [api_only, *capabilities]))
        process = system.process
        system_file.write(directory, system_file.System(pid=1, bus_url="embedded:", gateway_url=system.url))
        host = dataclasses.replace(process, stopping=asyncio.Event())
        await stack.enter_async_context(run_workers(host, [handlers.invoke], ()))
        # Its own resources, so that it reports only its mappings.
        host = dataclasses.replace(host)
        stack.push_async_callback(host.resources.close)
        serving = asyncio.create_task(server.serve(host))
        try:
            await eventually(connection.get_socket_path(directory).exists, "the host listens")
            cloud = Cloud(system, stack)
            cloud.role = await cloud.create_role("runner")
            yield cloud
        finally:
            host.stopping.set()
            await serving
