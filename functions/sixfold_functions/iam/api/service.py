"""Serves the IAM API: authorizes each call, records it, publishes its changes and responds.

The response is sent after this process has read the changes back. A lock file serializes changes by the gateways of one
machine. If gateways on two machines change the same entity at the same time, the later event replaces the earlier one
completely.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from sixfold import clock as clocks
from sixfold.bus.base import BusError
from sixfold.files import zones
from sixfold.files.lock import FileLock
from sixfold.gateway.aws.service import AwsError, Call, Service
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.supervisor import control
from sixfold_functions.iam import authorization
from sixfold_functions.iam.api import groups, instance_profiles, oidc_providers, policies, roles, ssh_keys, users
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.api_call import Recorder, caller_of
from sixfold_functions.iam.authentication import session_keys
from sixfold_functions.iam.directory import FRESH_S, Directory, open_directory
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.sts import sessions
from sixfold_functions.iam.sts.service import FAILED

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


UNRECORDED = frozenset({"PolicyDocument", "AssumeRolePolicyDocument", "Description", "SSHPublicKeyBody"})
"""Parameters that are not included in the records of calls."""


class Iam:
    """Serves AWS's IAM API at the gateway. One instance per gateway process."""

    def __init__(self, process: Process, entropy: sessions.Entropy = os.urandom) -> None:
        self._process = process
        self._entropy = entropy
        self._recorder = Recorder(process, "/identity/iam")
        self._publisher = Publisher(process.require_bus(), source="/identity/iam", clock=process.clock)
        self._changing = FileLock(process.data_dir / control.FOLDER / "identity.iam.lock")

    def service(self) -> Service:
        """Returns the API's operations, for registration at the gateway."""
        return Service("iam", dict.fromkeys(OPERATIONS, self.answer))

    async def answer(self, call: Call) -> Mapping[str, Any]:
        """Authorizes, performs and records an IAM API call. Returns the response. Raises AwsError."""
        session = caller_of(call, int(self._process.clock.now()))
        operation = OPERATIONS[call.operation]
        try:
            if operation.changes:
                async with self._changing.held(self._process.clock):
                    return await self._answer(call, session, operation)
            return await self._answer(call, session, operation)
        except IamApiError as refusal:
            raise AwsError(refusal.code, refusal.message) from refusal

    async def _answer(self, call: Call, session: sessions.Session, operation: Operation) -> Mapping[str, Any]:
        about: dict[str, Any] = {"parameters": _told(call)}
        try:
            if operation.changes and zones.home_url():  # the lock that orders changes is a file in the home zone
                raise IamApiError(
                    "InvalidAction", f"Only the home zone changes users, roles and policies; call {zones.home_url()}"
                )
            keys = await session_keys(self._process)
            opened = await self._process.resources.get(open_directory)

            def decide(directory: Directory) -> OperationResult:
                ask = OperationRequest(
                    call.parameters,
                    directory,
                    session,
                    clocks.now_ms(self._process.clock),
                    self._entropy,
                    lambda key_id: sessions.secret(keys, key_id),
                )
                about["resource"] = operation.resource(ask)
                self._check(call, ask, operation)
                return operation.run(ask)

            try:
                done = decide(await opened.current(age_s_max=0.0 if operation.changes else FRESH_S))
            except IamApiError:
                done = decide(await opened.current())
        except IamApiError as refusal:
            await self._recorder.of_session(call, session, refusal=refusal, **about)
            raise
        except Exception:
            await self._recorder.of_session(call, session, refusal=FAILED, **about)
            raise
        # Record the call before the change, so that no change is missing in the audit trail.
        await self._recorder.of_session(call, session, **about)
        try:
            for change in done.changes:
                await self._publisher.publish(change)
        except BusError as error:
            raise IamApiError("ServiceUnavailable", "The change could not be stored; try again") from error
        if done.changes:
            await opened.current()
        return done.result

    def _check(self, call: Call, ask: OperationRequest, operation: Operation) -> None:
        """Raises IamApiError (AccessDenied) if the caller may not make this call."""
        session = ask.session
        if session.temporary and session.kind in (sessions.USER, sessions.FEDERATED):
            raise IamApiError(
                "InvalidClientTokenId",
                "Temporary credentials of a user cannot call IAM; sign with the user's access key",
            )
        context = dict(operation.context(ask))
        if tags := call.parameters.get("Tags"):
            context |= {f"aws:RequestTag/{each['Key']}": (each["Value"],) for each in tags}
        if names := [each["Key"] for each in tags or ()] or call.parameters.get("TagKeys"):
            context["aws:TagKeys"] = tuple(names)
        action, resource = f"iam:{call.operation}", operation.resource(ask)
        needed = [(action, each) for each in (resource, *operation.further(ask))]
        if tags and call.operation.startswith("Create"):
            # Tags can give access to resources, so permission to create a role is not enough to choose its tags.
            needed.append((f"iam:Tag{call.operation.removeprefix('Create')}", resource))
        for action, resource in needed:
            verdict = authorization.permits(
                ask.directory, session, action, resource, context, self._process.clock.now()
            )
            if not verdict.allowed:
                raise IamApiError(
                    "AccessDenied",
                    f"User: {authorization.session_arn(session)} is not authorized to perform: {action} "
                    f"on resource: {resource} {verdict.refusal(action)}",
                )


def _told(call: Call) -> dict[str, str]:
    return {
        name: str(value)
        for name, value in call.parameters.items()
        if isinstance(value, str | int) and name not in UNRECORDED
    }
