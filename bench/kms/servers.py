"""The two servers, each kept to one processor: a whole system of ours with its gateway, and moto's."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import boto3
from botocore.exceptions import BotoCoreError

from bench.kms.job import Job
from bench.runtime import environments
from bench.runtime.sides import ROOT, SideError
from bench.volume.etcd import free_ports

MOTO = {"moto": ("moto[server]==5.2.5",)}
REGION = "eu-north-1"
"""One that moto knows, too."""
START_TIMEOUT_S = 60.0
PROCESSORS = sorted(os.sched_getaffinity(0))


def pin_to_cpu(*command: str) -> list[str]:
    """`command`, all its processes on the first processor where there are several."""
    return ["taskset", "-c", str(PROCESSORS[0]), *command] if len(PROCESSORS) > 1 else [*command]


@contextlib.asynccontextmanager
async def ours() -> AsyncIterator[Job]:
    """`sixfold up` with nothing set, its data beside the project so that fsync is real; clients with a role's session."""
    port = free_ports(1)[0]
    directory = Path(tempfile.mkdtemp(prefix=".bench-", dir=ROOT))
    sixfold = [sys.executable, "-m", "sixfold", "--data-dir", str(directory)]
    try:
        await _run_checked(*pin_to_cpu(*sixfold, "up", "--detach", "--port", str(port)))
        token = (directory / "credentials" / "bootstrap.token").read_text().strip()
        yield await asyncio.to_thread(_session, f"127.0.0.1:{port}", token)
    finally:
        await _run_checked(*sixfold, "down")
        shutil.rmtree(directory, ignore_errors=True)


def _session(host: str, token: str) -> Job:
    """A user who assumes a role, which may use the key by its own policy."""
    admin = _clients(host, "bootstrap", token)
    iam = admin("iam")
    sts = admin("sts")
    kms = admin("kms")
    name = f"bench-{secrets.token_hex(4)}"
    user = iam.create_user(UserName=name)["User"]["Arn"]
    assume = {"Effect": "Allow", "Principal": {"AWS": user}, "Action": "sts:AssumeRole"}
    role = iam.create_role(RoleName=name, AssumeRolePolicyDocument=_policy(assume))["Role"]["Arn"]
    key = kms.create_key()["KeyMetadata"]["Arn"]
    use = {"Effect": "Allow", "Action": ["kms:GenerateDataKey", "kms:Decrypt"], "Resource": key}
    iam.put_role_policy(RoleName=name, PolicyName="keys", PolicyDocument=_policy(use))
    allow_assume = {"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": role}
    iam.put_user_policy(UserName=name, PolicyName="assume", PolicyDocument=_policy(allow_assume))
    access_key = iam.create_access_key(UserName=name)["AccessKey"]
    sts = _clients(host, access_key["AccessKeyId"], access_key["SecretAccessKey"])("sts")
    session = sts.assume_role(RoleArn=role, RoleSessionName="bench")["Credentials"]
    return _job(host, key, session)


def _policy(statement: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def _job(host: str, key: str, session: dict[str, str]) -> Job:
    return Job(
        host=host,
        key=key,
        region=REGION,
        access_key=session["AccessKeyId"],
        secret=session["SecretAccessKey"],
        session_token=session["SessionToken"],
        processor=PROCESSORS[-1] if len(PROCESSORS) > 1 else -1,
    )


def _clients(host: str, access_key: str, secret: str) -> Any:
    def client(service: str) -> Any:
        return boto3.client(
            service,
            endpoint_url=f"http://{host}",
            region_name=REGION,
            aws_access_key_id=access_key,
            aws_secret_access_key=secret,
        )

    return client


@contextlib.asynccontextmanager
async def moto() -> AsyncIterator[Job]:
    """moto's server as its documentation starts it. It keeps keys in memory, checks no signature and has no audit."""
    python = await asyncio.to_thread(environments.ensure_python, "moto", MOTO)
    port = free_ports(1)[0]
    host = f"127.0.0.1:{port}"
    process = await asyncio.create_subprocess_exec(
        *pin_to_cpu(python, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)),
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        client = _clients(host, "testing", "testing")
        deadline = asyncio.get_running_loop().time() + START_TIMEOUT_S
        while True:
            try:
                key = (await asyncio.to_thread(client("kms").create_key))["KeyMetadata"]["Arn"]
                break
            except BotoCoreError as error:
                if asyncio.get_running_loop().time() > deadline:
                    raise SideError(f"moto's server does not answer: {error}") from error
                await asyncio.sleep(0.2)
        session = {"AccessKeyId": "testing", "SecretAccessKey": "testing", "SessionToken": "t" * 700}
        yield _job(host, key, session)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _run_checked(*command: str) -> None:
    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT, timeout=120)

    completed = await asyncio.to_thread(run)
    if completed.returncode:
        raise SideError(f"expected `{' '.join(command[-4:])}` to succeed, found:\n{completed.stderr[-2000:]}")
