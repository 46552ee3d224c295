"""Registers IAM and STS at the gateway, and HTTP routes for credentials of operators and instances.

An agent gets credentials for the role in its instance's profile. The agent's own credential identifies the instance. As
in AWS, the role must trust `ec2.amazonaws.com`. Every such request is recorded in `iam.calls` before the response.
"""

from __future__ import annotations

import datetime
import functools
import os
import uuid
from collections.abc import Sequence

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import is_tls
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.iam import admin, agent_credentials
from sixfold_functions.iam.api.instance_profiles import PASSED_TO
from sixfold_functions.iam.api.service import IamService
from sixfold_functions.iam.api_call import ApiCall, CallRecorder, to_recorded_error
from sixfold_functions.iam.authentication import AccessKeyResolver, AccessKeyUsage, get_session_keys
from sixfold_functions.iam.directory import read_directory
from sixfold_functions.iam.sts import assume_role
from sixfold_functions.iam.sts.service import StsService
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.aws.models import get_status, load_model
from sixfold_functions.shared.root_key.vault import open_vault

SESSION_S_MAX = 3600
"""Maximum lifetime of the credentials; shorter if the role's own maximum is shorter."""


async def _check_root_key(process: Process) -> None:
    """Raises RootKeyError if the root key is damaged or sealed. No key, role or access key works then."""
    vault = await process.resources.get(open_vault)
    vault.get_session_keys()


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the HTTP routes that issue credentials to the operator and to instances.

    Also registers the IAM and STS APIs and the verification of access keys at the gateway.
    """
    sts = StsService(gateway.process)
    # The first start creates the root key and logs where it is. If a sealed root key cannot be opened, that is found
    # now.
    gateway.on_start.append(sts.open)
    gateway.on_stop.append(sts.close)
    gateway.health_checks.append(functools.partial(_check_root_key, gateway.process))
    gateway.aws.append(sts.service())
    gateway.aws.append(IamService(gateway.process).service())
    gateway.signers.append(AccessKeyResolver(gateway.process).sign)
    gateway.signers.append(functools.partial(agent_credentials.find_signer, gateway.process))
    gateway.on_signed.append(AccessKeyUsage(gateway.process).record_use)
    gateway.on_rejected.append(sts.record_unknown_operation)
    recorder = CallRecorder(gateway.process, "/gateway/dashboard")
    gateway.authorizers.append(lambda call: ApiCall(gateway.process, call, recorder))

    async def create_operator_session(request: Request) -> Response:
        try:
            credentials = await sts.create_operator_session(request.scope["principal"].name)
        except AwsError as rejection:
            return JSONResponse({"error": str(rejection)}, status_code=get_status(rejection, load_model("iam")))
        return JSONResponse(
            {
                "Version": 1,
                "AccessKeyId": credentials.access_key_id,
                "SecretAccessKey": credentials.secret_access_key,
                "SessionToken": credentials.session_token,
                "Expiration": credentials.expires_at_s,
            },
            headers={"Cache-Control": "no-store"},
        )

    return [
        Route(path="/identity/operator-session", endpoint=create_operator_session, methods=("POST",)),
        Route(
            path="/identity/instance-credentials",
            endpoint=InstanceCredentialsService(gateway.process).handle,
            methods=("POST",),
            allow=("agent",),
        ),
    ]


class InstanceCredentialsService:
    """Handles requests for the credentials of instances (machines). Each gateway process has one such object."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._recorder = CallRecorder(process, "/identity/lending")

    async def handle(self, request: Request) -> Response:
        """Returns new credentials in the format of AWS's container credentials endpoint."""
        source_ip = request.client.host if request.client else ""
        try:
            role_arn, credentials = await self._issue(
                request.scope["principal"].name, source_ip, by_tls=is_tls(request.scope)
            )
        except AwsError as rejection:
            raise Problem(
                get_status(rejection, load_model("iam")), rejection.message, code=rejection.code
            ) from rejection
        expiration = datetime.datetime.fromtimestamp(credentials.expires_at_s, datetime.UTC)
        return JSONResponse(
            {
                "AccessKeyId": credentials.access_key_id,
                "SecretAccessKey": credentials.secret_access_key,
                "Token": credentials.session_token,
                "Expiration": f"{expiration:%Y-%m-%dT%H:%M:%SZ}",
                "RoleArn": role_arn,
            },
            headers={"Cache-Control": "no-store"},
        )

    async def _issue(self, instance: str, source_ip: str, *, by_tls: bool) -> tuple[str, sessions.Credentials]:
        """Returns (ARN of the instance's role, credentials). Raises AwsError."""
        record = IamCallRecorded(
            call_id=str(uuid.uuid4()),
            action="AssumeRole",
            principal=PASSED_TO,
            resource="",
            session_name=instance,
            source_ip=source_ip,
            called_at_ms=clocks.now_ms(self._process.clock),
        )
        try:
            keys = await get_session_keys(self._process)
            now_s = self._process.clock.now()
            directory = await read_directory(self._process)
            role = admin.get_instance_role(directory, instance)
            record = replace(record, resource=role.arn)
            request = assume_role.AssumeRoleRequest(role.arn, instance, min(role.session_s_max, SESSION_S_MAX))
            caller = assume_role.build_service_caller(PASSED_TO, now_s, by_tls=by_tls)
            new_id = sessions.generate_access_key_id(os.urandom)
            credentials = sessions.mint(keys, assume_role.assume(directory, caller, request, new_id, now_s), os.urandom)
        except Exception as error:
            rejection = to_recorded_error(error)
            await self._recorder.record(replace(record, error_code=rejection.code, error_message=rejection.message))
            raise
        await self._recorder.record(replace(record, access_key_id=new_id))
        return role.arn, credentials
