"""The public interface of IAM for other capabilities: credentials, sessions and permission checks.

async with httpx.AsyncClient(base_url=gateway_url) as http:
    credentials = await assume_role(http, role="payments", token=jwt, session_name="batch")
"""

from __future__ import annotations

import datetime
import html
import os
import re
import uuid
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sixfold import errors
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.iam.admin import associate as associate_profile
from sixfold_functions.iam.admin import disassociate as disassociate_profile
from sixfold_functions.iam.admin import has_profile, register_issuer
from sixfold_functions.iam.admin import profiles as instance_profiles
from sixfold_functions.iam.api.ssh_keys import active_ssh_key_id, has_ssh_keys, session_of_ssh_key
from sixfold_functions.iam.api_call import ApiCall, Recorder, caller_of
from sixfold_functions.iam.authentication import session_keys
from sixfold_functions.iam.authorization import arns, condition_values, permits, principal_context, session_arn
from sixfold_functions.iam.directory import (
    FRESH_S,
    Directory,
    InvalidEntryError,
    OpenDirectory,
    Role,
    open_directory,
    role_arn,
)
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.explain import Explained, explain, session_of
from sixfold_functions.iam.sts import assume_role as assuming
from sixfold_functions.iam.sts.sessions import (
    FEDERATED,
    ROOT,
    USER,
    Credentials,
    Session,
    SessionKeys,
    access_key_id,
    check_time,
    mint,
    open_token,
    secret,
)
from sixfold_functions.policy import trust_policy

if TYPE_CHECKING:
    import httpx

__all__ = [
    "FEDERATED",
    "FRESH_S",
    "ROOT",
    "USER",
    "ApiCall",
    "Credentials",
    "Directory",
    "Explained",
    "IamApiError",
    "InvalidEntryError",
    "OpenDirectory",
    "Recorder",
    "Role",
    "Session",
    "SessionKeys",
    "StsError",
    "access_key_id",
    "active_ssh_key_id",
    "arns",
    "associate_profile",
    "assume_role",
    "caller_of",
    "check_time",
    "condition_values",
    "disassociate_profile",
    "explain",
    "has_profile",
    "has_ssh_keys",
    "instance_profiles",
    "issue_for_pipeline",
    "mint",
    "open_directory",
    "open_token",
    "operator_credentials",
    "permits",
    "principal_context",
    "register_issuer",
    "role_arn",
    "secret",
    "session_arn",
    "session_for_pipeline",
    "session_of",
    "session_of_ssh_key",
    "trusts_service",
]

ANSWER_CHARS_MAX = 65_536


class StsError(errors.SixfoldError):
    """STS rejected a request for credentials. `code` is AWS's error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code


async def assume_role(
    http: httpx.AsyncClient, *, role: str, token: str, session_name: str = "sixfold", duration_s: int = 3600
) -> Credentials:
    """Exchanges a web identity token for credentials of `role` (name or ARN). Raises StsError."""
    answer = await http.post(
        "/",
        data={
            "Action": "AssumeRoleWithWebIdentity",
            "Version": "2011-06-15",
            "RoleArn": role if role.startswith("arn:") else role_arn(role),
            "RoleSessionName": session_name,
            "WebIdentityToken": token,
            "DurationSeconds": str(duration_s),
        },
    )
    text = answer.text[:ANSWER_CHARS_MAX]
    if answer.status_code != 200:
        raise StsError(_element(text, "Code") or f"HTTP {answer.status_code}", _element(text, "Message"))
    expires = datetime.datetime.fromisoformat(_element(text, "Expiration"))
    return Credentials(
        access_key_id=_element(text, "AccessKeyId"),
        secret_access_key=_element(text, "SecretAccessKey"),
        session_token=_element(text, "SessionToken"),
        expires_at_s=int(expires.timestamp()),
    )


def session_for_pipeline(directory: Directory, role: str, pipeline: str, now_s: float, *, ref: str = "") -> Session:
    """Creates a session of `role` for a pipeline, without credentials.

    `ref` is the value of the condition key `codecommit:References`. Raises IamApiError if the role does not trust the
    pipeline.
    """
    source = f"arn:aws:codepipeline:{account.REGION}:{account.ACCOUNT}:{pipeline}"
    asker = assuming.service(trust_policy.PIPELINES, now_s, by_tls=False, source_arn=source, ref=ref)
    known = directory.roles.get(role)
    wanted = assuming.Wanted(known.arn if known else role_arn(role), "pipeline")
    return assuming.assume(directory, asker, wanted, "", now_s)


async def issue_for_pipeline(process: Process, session: Session, name: str) -> Credentials:
    """Creates credentials for a pipeline's role session, and records that in the audit trail.

    `name` becomes the session's name. Raises IamApiError.
    """
    named = replace(session, access_key_id=access_key_id(os.urandom), name=name)
    made = mint(await session_keys(process), named, os.urandom)
    called = IamCallRecorded(
        call_id=str(uuid.uuid4()),
        action="AssumeRole",
        principal=trust_policy.PIPELINES,
        resource=role_arn(session.role),
        session_name=name,
        access_key_id=named.access_key_id,
        called_at_ms=round(process.clock.now() * 1000),
    )
    await Recorder(process, "/identity/lending").record(called)
    return made


def trusts_service(directory: Directory, arn: str, service: str, source_arn: str, now_s: float) -> bool:
    """Returns whether the role `arn` exists, and `service` may assume it for the resource `source_arn`."""
    asker = assuming.service(service, now_s, by_tls=False, source_arn=source_arn)
    try:
        assuming.assume(directory, asker, assuming.Wanted(arn, "service"), "", now_s)
    except IamApiError:
        return False
    return True


async def operator_credentials(http: httpx.AsyncClient) -> Credentials:
    """Requests credentials of the operator. `http` must send the bootstrap credential. Raises StsError."""
    answer = await http.post("/identity/operator-session")
    if answer.status_code != 200:
        raise StsError(f"HTTP {answer.status_code}", answer.text[:200])
    body = answer.json()
    return Credentials(
        access_key_id=body["AccessKeyId"],
        secret_access_key=body["SecretAccessKey"],
        session_token=body["SessionToken"],
        expires_at_s=body["Expiration"],
    )


def _element(xml: str, name: str) -> str:
    found = re.search(rf"<{name}>([^<]*)</{name}>", xml)
    return html.unescape(found.group(1)) if found else ""
