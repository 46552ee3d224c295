"""Users and roles of a running system, made and used with boto3 as people do."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import boto3
import botocore
import botocore.config
import botocore.exceptions
import pytest
from tests.cloud.kms.local_system import System
from tests.cloud.kms.local_system import document as document

from sixfold_functions.iam.client import Credentials

REGION = "eu-north-1"
ACCOUNT = "arn:aws:iam::000000000000"
ALLOW_ALL = {"Effect": "Allow", "Action": "*", "Resource": "*"}


def trust(arn: str | Sequence[str], condition: Mapping[str, Any] | None = None, *actions: str) -> str:
    """A trust policy that lets `arn` in."""
    statement = {"Effect": "Allow", "Principal": {"AWS": arn}, "Action": list(actions) or "sts:AssumeRole"}
    return document({**statement, "Condition": condition} if condition else statement)


def web_trust(provider: str, condition: Mapping[str, Any]) -> str:
    """A trust policy that lets tokens of `provider` in."""
    statement = {"Effect": "Allow", "Principal": {"Federated": provider}, "Action": "sts:AssumeRoleWithWebIdentity"}
    return document({**statement, "Condition": condition})


def client(system: System, service: str, credentials: Credentials | Mapping[str, Any], region: str = REGION) -> Any:
    """boto3 in the name of these credentials: ours, or as IAM and STS return them."""
    if isinstance(credentials, Credentials):
        credentials = {
            "AccessKeyId": credentials.access_key_id,
            "SecretAccessKey": credentials.secret_access_key,
            "SessionToken": credentials.session_token,
        }
    return boto3.client(
        service,
        endpoint_url=system.url,
        region_name=region,
        aws_access_key_id=credentials["AccessKeyId"],
        aws_secret_access_key=credentials["SecretAccessKey"],
        aws_session_token=credentials.get("SessionToken"),
        config=botocore.config.Config(retries={"total_max_attempts": 1}),
    )


def anonymous_sts(system: System) -> Any:
    """STS for who has nothing but a token."""
    config = botocore.config.Config(signature_version=botocore.UNSIGNED, retries={"total_max_attempts": 1})
    return boto3.client("sts", endpoint_url=system.url, region_name=REGION, config=config)


async def call(bound: Any, **parameters: Any) -> dict[str, Any]:
    response: dict[str, Any] = await asyncio.to_thread(bound, **parameters)
    return response


async def rejected(bound: Any, **parameters: Any) -> tuple[str, int]:
    with pytest.raises(botocore.exceptions.ClientError) as caught:
        await call(bound, **parameters)
    response = caught.value.response
    return response["Error"]["Code"], response["ResponseMetadata"]["HTTPStatusCode"]


async def operator(system: System, service: str = "iam") -> Any:
    return client(system, service, await system.operator())


async def create_user(system: System, name: str, *statements: Mapping[str, Any]) -> Mapping[str, Any]:
    iam = await operator(system)
    await call(iam.create_user, UserName=name)
    if statements:
        await call(iam.put_user_policy, UserName=name, PolicyName="own", PolicyDocument=document(*statements))
    access_key: Mapping[str, Any] = (await call(iam.create_access_key, UserName=name))["AccessKey"]
    system.secrets.append(access_key["SecretAccessKey"].encode())
    return access_key


async def create_role(system: System, name: str, trusted: str, *statements: Mapping[str, Any], **more: Any) -> str:
    iam = await operator(system)
    response = await call(iam.create_role, RoleName=name, AssumeRolePolicyDocument=trusted, **more)
    if statements:
        await call(iam.put_role_policy, RoleName=name, PolicyName="own", PolicyDocument=document(*statements))
    return str(response["Role"]["Arn"])


async def create_key(system: System, *statements: Mapping[str, Any]) -> str:
    """The id of a new key whose policy has AWS's default statement and these."""
    policy = document({**ALLOW_ALL, "Action": "kms:*", "Principal": {"AWS": f"{ACCOUNT}:root"}}, *statements)
    return str((await call((await operator(system, "kms")).create_key, Policy=policy))["KeyMetadata"]["KeyId"])
