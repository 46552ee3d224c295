"""Serves the IAM API: authorizes each call, records it, publishes its changes and responds.

The response is sent after this process has read the changes back. A lock file serializes changes by the gateways of one
machine. If gateways on two machines change the same entity at the same time, the later event replaces the earlier one
completely, and its call fails with ConcurrentModification.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

from sixfold.bus.base import BusError
from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address, Call, Service
from sixfold.gateway.problems import HomeOnlyError
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_functions.iam import authorization, renames
from sixfold_functions.iam.api import groups, instance_profiles, oidc_providers, policies, roles, ssh_keys, users
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult, check_arns
from sixfold_functions.iam.api_call import CallRecorder, get_caller, to_recorded_error
from sixfold_functions.iam.authentication import get_session_keys
from sixfold_functions.iam.directory import FRESH_S, Directory, create_change_lock, publish_changes, read_directory
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.policy import condition_keys
from sixfold_functions.shared.policy.document import Verdict

# All supported operations.

OPERATIONS: Mapping[str, Operation] = {
    **users.OPERATIONS,
    **ssh_keys.OPERATIONS,
    **groups.OPERATIONS,
    **users.UNSUPPORTED_OPERATIONS,
    **roles.OPERATIONS,
    **policies.INLINE_OPERATIONS,
    **policies.MANAGED_OPERATIONS,
    **instance_profiles.OPERATIONS,
    **oidc_providers.OPERATIONS,
    **policies.SIMULATION_OPERATIONS,
}


_ENTITY_PATH = re.compile(r"(:(?:user|role|group|instance-profile))/.*/")

UNRECORDED = frozenset({"PolicyDocument", "AssumeRolePolicyDocument", "Description", "SSHPublicKeyBody"})
"""Parameters that are not included in the records of calls."""


class IamService:
    """Serves AWS's IAM API at the gateway. One instance per gateway process."""

    def __init__(self, process: Process, entropy: sessions.Entropy = os.urandom) -> None:
        self._process = process
        self._entropy = entropy
        self._recorder = CallRecorder(process, "/identity/iam")
        self._publisher = Publisher(process.require_bus(), source="/identity/iam", clock=process.clock)
        self._change_lock = create_change_lock(process)

    def service(self) -> Service:
        """Returns the API's operations, for registration at the gateway."""
        declarations = permissions.declare("iam", OPERATIONS, "*")  # a caller can pass any text as an ARN
        return Service(
            "iam", dict.fromkeys(OPERATIONS, self.handle), declarations, addresses=(Address("query", "2010-05-08"),)
        )

    async def handle(self, call: Call) -> Mapping[str, Any]:
        """Authorizes, performs and records an IAM API call. Returns the response. Raises AwsError."""
        caller = get_caller(call, int(self._process.clock.now()))
        operation = OPERATIONS[call.operation]
        if operation.changes:
            if zones.get_home_url(self._process.data_dir):  # the lock that orders changes is a file there
                raise HomeOnlyError
            async with self._change_lock.hold(self._process.clock):
                return await self._perform(call, caller, operation)
        return await self._perform(call, caller, operation)

    async def _perform(self, call: Call, caller: authorization.Caller, operation: Operation) -> Mapping[str, Any]:
        session = caller.session
        audit_fields: dict[str, Any] = {"parameters": _select_recorded_parameters(call)}
        try:
            keys = await get_session_keys(self._process)
            kms_keys = await renames.read_kms_keys(self._process) if operation.needs_kms_keys else ()

            def decide(directory: Directory) -> OperationResult:
                request = OperationRequest(
                    call.parameters,
                    directory,
                    caller,
                    clocks.now_ms(self._process.clock),
                    self._entropy,
                    lambda key_id: sessions.derive_secret(keys, key_id),
                    call.derive_idempotency_key(),
                    kms_keys,
                )
                audit_fields["resource"] = operation.resource(request)
                self._authorize(call, request, operation)
                check_arns(request)
                return operation.run(request)

            directory = await read_directory(self._process, age_s_max=0.0 if operation.changes else FRESH_S)
            try:
                result = decide(directory)
            except AwsError:
                directory = await read_directory(self._process)
                result = decide(directory)
        except Exception as error:
            await self._recorder.record_call(call, session, rejection=to_recorded_error(error), **audit_fields)
            raise
        versions = dict(directory.versions) if result.changes else {}
        # Record the call before the change, so that no change is missing in the audit trail.
        await self._recorder.record_call(call, session, **audit_fields)
        if result.changes:
            await self._store(result.changes, versions)
        return result.result

    async def _store(self, changes: Sequence[Event], versions: Mapping[str, int]) -> None:
        try:
            conflicts = await publish_changes(self._process, self._publisher, changes, versions)
        except BusError as error:
            raise AwsError("ServiceUnavailable", "The change may not be stored; try again") from error
        if conflicts:
            raise AwsError(
                "ConcurrentModification",
                f"Another machine changed {', '.join(conflicts)} at the same time, so its change or this one may be "
                "lost; check the current state, and repeat the missing change",
                status=409,
            )

    def _authorize(self, call: Call, request: OperationRequest, operation: Operation) -> None:
        """Raises AwsError (AccessDenied) if the caller may not make this call."""
        session = request.session
        if session.temporary and session.kind in (sessions.USER, sessions.FEDERATED):
            raise AwsError(
                "InvalidClientTokenId",
                "Temporary credentials of a user cannot call IAM; sign with the user's access key",
            )
        tags = {tag["Key"]: tag["Value"] for tag in request.get("Tags", ())}
        context = {**operation.context(request), **condition_keys.from_request_tags(tags, request.get("TagKeys", ()))}
        action = f"iam:{call.operation}"
        resource = operation.resource(request)
        permissions = [(action, arn) for arn in (resource, *operation.extra_resources(request))]
        if tags and call.operation.startswith("Create"):
            # Tags can give access to resources, so permission to create a role is not enough to choose its tags.
            permissions.append((f"iam:Tag{call.operation.removeprefix('Create')}", resource))
        for action, resource in permissions:
            verdict = authorization.authorize(
                request.caller, action, resource, context, directory=request.directory, now_s=self._process.clock.now()
            )
            if not verdict.allowed:
                raise AwsError(
                    "AccessDenied",
                    f"User: {authorization.format_session_arn(session)} is not authorized to perform: {action} "
                    f"on resource: {_describe_denial(call, action, resource, verdict)}",
                )


def _describe_denial(call: Call, action: str, resource: str, verdict: Verdict) -> str:
    """Returns the resource and the reason for an error message. They do not show whether the entity exists."""
    if call.operation == "GetAccessKeyLastUsed":
        return f"the user of access key {call.parameters['AccessKeyId']}, if there is one"
    if not call.parameters.keys() & {"Path", "NewPath"}:
        resource = _ENTITY_PATH.sub(r"\1/", resource)
    return f"{resource} {verdict.format_rejection(action)}"


def _select_recorded_parameters(call: Call) -> dict[str, str]:
    return {
        name: str(value)
        for name, value in call.parameters.items()
        if isinstance(value, str | int) and name not in UNRECORDED
    }
