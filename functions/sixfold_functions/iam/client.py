"""The public interface of IAM for other capabilities: credentials, sessions and permission checks.

credentials = await open_session(data_dir, role="payments", token_file=Path("token.jwt"))
"""

from __future__ import annotations

import datetime
import html
import os
import re
import uuid
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sixfold import errors
from sixfold.files import system_file, text_files
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine.clock import Clock
from sixfold.process import Process
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.iam.actors import format_actor, to_actor_arn
from sixfold_functions.iam.admin import associate as associate_profile
from sixfold_functions.iam.admin import disassociate as disassociate_profile
from sixfold_functions.iam.admin import has_profile, load_directory, require_profile
from sixfold_functions.iam.admin import list_instance_profiles as instance_profiles
from sixfold_functions.iam.agent_credentials import replicate_agent_credentials
from sixfold_functions.iam.api.ssh_keys import find_active_ssh_key_id, find_ssh_key_session, has_ssh_keys
from sixfold_functions.iam.api_call import ApiCall, CallRecorder, get_caller, to_recorded_error
from sixfold_functions.iam.authentication import get_session_keys
from sixfold_functions.iam.authorization import (
    Caller,
    authorize,
    build_principal_context,
    format_session_arn,
    list_arns,
    list_condition_values,
    simulate,
)
from sixfold_functions.iam.credential_files import (
    CREDENTIALS_VARIABLE,
    NoCredentialsError,
    format_profiles,
    read_credentials,
    serve_credentials,
)
from sixfold_functions.iam.directory import (
    FRESH_S,
    Directory,
    DirectoryView,
    InvalidEntryError,
    Role,
    format_role_arn,
    open_directory,
    read_directory,
)
from sixfold_functions.iam.explain import Explanation, add_resource_policy, build_session, explain, resolve_call
from sixfold_functions.iam.policy_check import check_policy, iter_policies
from sixfold_functions.iam.renames import Rename, bind_pipeline_name, check_rename, list_trusted_names, read_kms_keys
from sixfold_functions.iam.sts import assume_role as assuming
from sixfold_functions.iam.tokens.sessions import (
    FEDERATED,
    ROOT,
    USER,
    Credentials,
    Session,
    SessionKeys,
    check_time,
    create_operator_session,
    derive_secret,
    generate_access_key_id,
    mint,
    open_token,
)
from sixfold_functions.iam.unique_ids import get_principal_id, get_session_id
from sixfold_functions.shared.policy import trust_policy

if TYPE_CHECKING:
    import httpx

__all__ = [
    "CREDENTIALS_VARIABLE",
    "FEDERATED",
    "FRESH_S",
    "ROOT",
    "USER",
    "ApiCall",
    "CallRecorder",
    "Caller",
    "Credentials",
    "Directory",
    "DirectoryView",
    "Explanation",
    "InvalidEntryError",
    "NoCredentialsError",
    "Rename",
    "Role",
    "Session",
    "SessionKeys",
    "StsError",
    "TokenFileError",
    "add_resource_policy",
    "associate_profile",
    "assume_role",
    "authorize",
    "bind_pipeline_name",
    "build_principal_context",
    "build_session",
    "check_policy",
    "check_rename",
    "check_time",
    "create_operator_session",
    "create_pipeline_session",
    "create_service_session",
    "derive_secret",
    "disassociate_profile",
    "explain",
    "fetch_operator_credentials",
    "find_active_ssh_key_id",
    "find_ssh_key_session",
    "format_actor",
    "format_pipeline_arn",
    "format_profiles",
    "format_role_arn",
    "format_session_arn",
    "forward_credentials",
    "generate_access_key_id",
    "get_caller",
    "get_principal_id",
    "get_session_id",
    "has_profile",
    "has_ssh_keys",
    "instance_profiles",
    "issue_for_service",
    "iter_policies",
    "list_arns",
    "list_condition_values",
    "list_trusted_names",
    "load_directory",
    "mint",
    "open_directory",
    "open_session",
    "open_token",
    "read_credentials",
    "read_directory",
    "read_kms_keys",
    "record_service_session",
    "replicate_agent_credentials",
    "require_profile",
    "resolve_call",
    "serve_credentials",
    "simulate",
    "to_actor_arn",
    "to_recorded_error",
    "trusts_service",
]

RESPONSE_CHARS_MAX = 65_536


class StsError(errors.SixfoldError):
    """STS rejected a request for credentials. `code` is AWS's error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code


class TokenFileError(errors.UsageError):
    """The file with a web identity token cannot be read."""


async def open_session(
    data_dir: Path,
    *,
    url: str = "",
    role: str = "",
    token_file: Path | None = None,
    duration_s: int = 900,
    timeout_s: float = 60.0,
    clock: Clock | None = None,
) -> Credentials:
    """Returns credentials of `role` for the token in `token_file`. Without a token, returns those of the operator.

    `url` is the gateway's, by default that of the system on `data_dir`. `duration_s` applies only to a role. Raises
    NoGatewayError, TokenFileError, another UsageError, StsError or httpx.TransportError.
    """
    from sixfold.network.gateway_client import (
        OperatorSignature,  # most callers of this module need no httpx
        open_client,
    )

    url = url or system_file.require_gateway_url(data_dir)
    if token_file is None:
        async with open_client(data_dir, url, OperatorSignature(data_dir, clock), timeout_s=timeout_s) as http:
            return await fetch_operator_credentials(http)
    token = _read_token(token_file)
    async with open_client(data_dir, url, None, timeout_s=timeout_s) as http:  # the token must be sufficient
        return await assume_role(http, role=role, token=token, duration_s=duration_s)


def _read_token(path: Path) -> str:
    try:
        return text_files.read(path).strip()
    except (OSError, text_files.EncodingError) as error:
        raise TokenFileError(f"cannot read the token {path}: {error}") from error


async def assume_role(
    http: httpx.AsyncClient, *, role: str, token: str, session_name: str = "sixfold", duration_s: int = 3600
) -> Credentials:
    """Exchanges a web identity token for credentials of `role` (name or ARN). Raises StsError."""
    response = await http.post(
        "/",
        data={
            "Action": "AssumeRoleWithWebIdentity",
            "Version": "2011-06-15",
            "RoleArn": role if role.startswith("arn:") else format_role_arn(role),
            "RoleSessionName": session_name,
            "WebIdentityToken": token,
            "DurationSeconds": str(duration_s),
        },
    )
    text = response.text[:RESPONSE_CHARS_MAX]
    if response.status_code != 200:
        raise StsError(
            _extract_element(text, "Code") or f"HTTP {response.status_code}", _extract_element(text, "Message")
        )
    expires = datetime.datetime.fromisoformat(_extract_element(text, "Expiration"))
    return Credentials(
        access_key_id=_extract_element(text, "AccessKeyId"),
        secret_access_key=_extract_element(text, "SecretAccessKey"),
        session_token=_extract_element(text, "SessionToken"),
        expires_at_s=int(expires.timestamp()),
    )


def format_pipeline_arn(name: str) -> str:
    """Returns the ARN by which policies refer to a pipeline."""
    return f"arn:aws:codepipeline:{account.REGION}:{account.ACCOUNT}:{name}"


def create_pipeline_session(directory: Directory, role: str, pipeline: str, now_s: float, *, ref: str = "") -> Session:
    """Creates a session of `role` for a pipeline, without credentials.

    `ref` is the value of the condition key `codecommit:References`. Raises AwsError if the role does not trust the
    pipeline.
    """
    source = format_pipeline_arn(pipeline)
    caller = assuming.build_service_caller(trust_policy.PIPELINES, now_s, by_tls=False, source_arn=source, ref=ref)
    existing = directory.roles.get(role)
    request = assuming.AssumeRoleRequest(existing.arn if existing else format_role_arn(role), "pipeline")
    return assuming.assume(directory, caller, request, "", now_s)


async def issue_for_service(process: Process, session: Session, service: str, name: str) -> Credentials:
    """Creates credentials for a role session that `service` has opened, and records that in the audit trail.

    `name` becomes the session's name. Raises AwsError.
    """
    named_session = replace(session, access_key_id=generate_access_key_id(os.urandom), name=name)
    credentials = mint(await get_session_keys(process), named_session, os.urandom)
    await record_service_session(process, named_session, service)
    return credentials


async def record_service_session(process: Process, session: Session, service: str) -> None:
    """Records in the audit trail that `service` has assumed the role of `session`. Raises AwsError."""
    record = IamCallRecorded(
        call_id=str(uuid.uuid4()),
        action="AssumeRole",
        principal=service,
        resource=format_role_arn(session.role),
        session_name=session.name,
        access_key_id=session.access_key_id,
        called_at_ms=round(process.clock.now() * 1000),
    )
    await CallRecorder(process, "/identity/lending").record(record)


async def forward_credentials(process: Process, caller: Caller | None) -> Credentials:
    """Creates credentials with which a service calls KMS for `caller`, or for the system itself. Raises AwsError."""
    if caller is None:
        session = create_operator_session("system", int(process.clock.now()))
    else:
        session = replace(caller.session, forwarded_source_ip=caller.source_ip, is_forwarded_from_tls=caller.is_tls)
    session = replace(session, access_key_id=session.access_key_id or generate_access_key_id(os.urandom))
    return mint(await get_session_keys(process), session, os.urandom)


def create_service_session(directory: Directory, arn: str, service: str, source_arn: str, now_s: float) -> Session:
    """Creates a session of the role `arn` for `service` and its resource, without credentials. Raises AwsError."""
    caller = assuming.build_service_caller(service, now_s, by_tls=False, source_arn=source_arn)
    return assuming.assume(directory, caller, assuming.AssumeRoleRequest(arn, "service"), "", now_s)


def trusts_service(directory: Directory, arn: str, service: str, source_arn: str, now_s: float) -> bool:
    """Returns whether the role `arn` exists, and `service` may assume it for the resource `source_arn`."""
    try:
        create_service_session(directory, arn, service, source_arn, now_s)
    except AwsError:
        return False
    return True


async def fetch_operator_credentials(http: httpx.AsyncClient) -> Credentials:
    """Requests credentials of the operator. `http` must send the bootstrap credential. Raises StsError."""
    response = await http.post("/identity/operator-session")
    if response.status_code != 200:
        raise StsError(f"HTTP {response.status_code}", response.text[:200])
    body = response.json()
    return Credentials(
        access_key_id=body["AccessKeyId"],
        secret_access_key=body["SecretAccessKey"],
        session_token=body["SessionToken"],
        expires_at_s=body["Expiration"],
    )


def _extract_element(xml: str, name: str) -> str:
    match = re.search(rf"<{name}>([^<]*)</{name}>", xml)
    return html.unescape(match.group(1)) if match else ""
