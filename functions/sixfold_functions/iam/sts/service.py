"""Serves AWS's Security Token Service (STS), version 2011-06-15.

Every call is recorded in the topic `iam.calls` before its response is sent; if recording fails, the call is rejected.
Rejected calls that have no credential are not all recorded (see `api_call.py`). Source: AWS STS API reference.
"""

from __future__ import annotations

import datetime
import hashlib
import os
import uuid
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from sixfold.bus.base import BusError
from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address, Call, Service, UnknownOperation
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_events.types.iam import IamCallRecorded, TokenUsed
from sixfold_functions.iam import authorization
from sixfold_functions.iam.api_call import CallRecorder, RejectedCallLog, get_caller, to_recorded_error
from sixfold_functions.iam.authentication import get_session_keys
from sixfold_functions.iam.directory import ACCOUNT, FRESH_S, Directory, read_directory
from sixfold_functions.iam.sts import assume_role
from sixfold_functions.iam.sts.assume_role import AssumedRole, assume_with_web_identity, parse_web_identity_call
from sixfold_functions.iam.sts.jwks_fetcher import open_fetcher
from sixfold_functions.iam.tokens import oidc, sessions
from sixfold_functions.iam.topics import TOKEN_RETENTION_MS
from sixfold_functions.shared.root_key.vault import open_vault

# Single-use web identity tokens, for issuers that are registered with this option (`jti`, RFC 7519).
# The gateways use the topic `identity.tokens` to agree which call may use a token. Each call writes the token's id,
# then reads the topic up to its end. The first record of an id wins. If a call fails after that, its token can no
# longer be used.


class TokenReplayCache:
    """Remembers which single-use web identity tokens were used, so that a second use is rejected."""

    def __init__(self, process: Process) -> None:
        self._clock = process.clock
        self._clock_guard = process.clock_guard
        self._publisher = Publisher(process.require_bus(), source="/identity/once", clock=process.clock)
        self._follower = process.create_topic_view(TokenUsed.__event__.topic, self._apply)
        self._first_uses: dict[str, TokenUsed] = {}

    async def use(self, issuer: str, token_id: str, call_id: str) -> None:
        """Marks a token as used by the call `call_id`.

        Raises AwsError if another call has used it, or if the bus is unavailable.
        """
        if not token_id:
            raise AwsError("InvalidIdentityToken", "The token has no jti, which is required for this issuer")
        token = hashlib.sha256(f"{issuer}\n{token_id}".encode()).hexdigest()
        used = TokenUsed(token=token, call_id=call_id, used_at_ms=clocks.now_ms(self._clock))
        try:
            await self._publisher.publish(used)
            await self._follower.catch_up()
        except BusError as error:
            raise AwsError(
                "ServiceUnavailable", "Cannot check whether the token was already used; try again"
            ) from error
        if self._first_uses[token].call_id != call_id:
            raise AwsError("InvalidIdentityToken", "The token was already used; request a new one from its issuer")

    def _apply(self, event: Event) -> None:
        assert isinstance(event, TokenUsed)
        old_ms = min(event.used_at_ms - TOKEN_RETENTION_MS, self._clock_guard.compute_cutoff_ms(TOKEN_RETENTION_MS))
        while (oldest := next(iter(self._first_uses.values()), None)) and oldest.used_at_ms < old_ms:
            del self._first_uses[oldest.token]
        self._first_uses.setdefault(event.token, event)

    async def close(self) -> None:
        """Stops reading the topic that lists the used tokens."""
        await self._follower.close()


ACTION = "AssumeRoleWithWebIdentity"


DECLARATIONS: Mapping[str, permissions.Declaration] = {
    **permissions.declare("sts", ["AssumeRole"], "arn:aws:iam::*:role/*"),
    **permissions.declare("sts", ["GetFederationToken"], "arn:aws:sts::*:federated-user/*"),
    ACTION: permissions.NoPermission("the caller has no policies; the role's trust policy decides"),
    "GetAccessKeyInfo": permissions.NoPermission("it returns only the account id"),
    "GetCallerIdentity": permissions.NoPermission("as at AWS, no policy can deny it"),
    "GetSessionToken": permissions.NoPermission("as at AWS; the session has the caller's own permissions"),
}


class StsService:
    """Serves the API of AWS's Security Token Service (STS) at the gateway. One instance per gateway process."""

    def __init__(self, process: Process, entropy: sessions.Entropy = os.urandom) -> None:
        self._process = process
        self._entropy = entropy
        self._recorder = CallRecorder(process, "/identity/sts")
        self._rejections = RejectedCallLog(self._recorder.record, process.clock)
        self._replay_cache = TokenReplayCache(process)

    async def open(self) -> None:
        """Opens the root key. If that fails, the error is logged, and requests to STS are rejected."""
        await self._process.resources.get(open_vault)

    def service(self) -> Service:
        """Returns the API's operations, for registration at the gateway."""
        handlers = {
            ACTION: self.assume_role_with_web_identity,
            "AssumeRole": self.assume_role,
            "GetAccessKeyInfo": self.get_access_key_info,
            "GetCallerIdentity": self.get_caller_identity,
            "GetFederationToken": self.get_federation_token,
            "GetSessionToken": self.get_session_token,
        }
        return Service(
            "sts",
            handlers,
            DECLARATIONS,
            unsigned_operations=frozenset({ACTION}),
            presigned=frozenset({"GetCallerIdentity"}),
            addresses=(Address("query", "2011-06-15"),),
        )

    async def get_caller_identity(self, call: Call) -> Mapping[str, Any]:
        """Handles GetCallerIdentity, which every caller may use. Raises AwsError."""
        session = self._get_caller(call).session
        await self._recorder.record_call(call, session)
        return {
            "UserId": authorization.format_user_id(session),
            "Account": ACCOUNT,
            "Arn": authorization.format_session_arn(session),
        }

    async def get_access_key_info(self, call: Call) -> Mapping[str, Any]:
        """Handles GetAccessKeyInfo, which every caller may use. Raises AwsError."""
        await self._recorder.record_call(
            call, self._get_caller(call).session, parameters={"AccessKeyId": call.parameters["AccessKeyId"]}
        )
        return {"Account": ACCOUNT}

    async def assume_role(self, call: Call) -> Mapping[str, Any]:
        """Handles AssumeRole. Raises AwsError."""
        caller = self._get_caller(call)
        now_s = self._process.clock.now()

        def decide(directory: Directory, new_id: str) -> sessions.Session:
            request = assume_role.parse_request(call.parameters)
            assuming = assume_role.build_session_caller(directory, caller, now_s)
            return assume_role.assume(directory, assuming, request, new_id, now_s)

        new_session, credentials = await self._issue(call, caller.session, decide)
        response: dict[str, Any] = {
            "AssumedRoleUser": _format_role_user(new_session),
            "Credentials": _format_credentials(credentials),
        }
        if new_session.tags or new_session.policies or new_session.policy_arns:
            response["PackedPolicySize"] = _compute_packed_size(credentials)
        return response | ({"SourceIdentity": new_session.source_identity} if new_session.source_identity else {})

    async def get_session_token(self, call: Call) -> Mapping[str, Any]:
        """Handles GetSessionToken. Raises AwsError."""
        session = self._get_caller(call).session
        now_s = self._process.clock.now()
        duration_s = call.parameters.get("DurationSeconds")
        if call.parameters.get("SerialNumber") or call.parameters.get("TokenCode"):
            rejection = AwsError("AccessDenied", "MFA devices are not supported; remove SerialNumber and TokenCode")
            await self._recorder.record_call(call, session, rejection=rejection)
            raise rejection
        _, credentials = await self._issue(
            call, session, lambda _, new_id: assume_role.open_token_session(session, duration_s, new_id, now_s)
        )
        return {"Credentials": _format_credentials(credentials)}

    async def get_federation_token(self, call: Call) -> Mapping[str, Any]:
        """Handles GetFederationToken. Raises AwsError."""
        caller = self._get_caller(call)
        now_s = self._process.clock.now()
        new_session, credentials = await self._issue(
            call,
            caller.session,
            lambda directory, new_id: assume_role.federate(directory, caller, call.parameters, new_id, now_s),
        )
        user = {
            "FederatedUserId": authorization.format_user_id(new_session),
            "Arn": authorization.format_session_arn(new_session),
        }
        return {
            "Credentials": _format_credentials(credentials),
            "FederatedUser": user,
            "PackedPolicySize": _compute_packed_size(credentials),
        }

    async def _issue(
        self, call: Call, session: sessions.Session, decide: Callable[[Directory, str], sessions.Session]
    ) -> tuple[sessions.Session, sessions.Credentials]:
        """Creates a new session and its credentials, and writes the call to the audit trail. Raises AwsError.

        `session` is the caller's session. The callback `decide` returns the new session.
        """
        resource = str(call.parameters.get("RoleArn", authorization.format_session_arn(session)))
        try:
            keys = await get_session_keys(self._process)
            new_id = sessions.generate_access_key_id(self._entropy)
            try:
                new_session = decide(await read_directory(self._process, age_s_max=FRESH_S), new_id)
            except AwsError:
                new_session = decide(await read_directory(self._process), new_id)
            credentials = sessions.mint(keys, new_session, self._entropy)
        except Exception as error:
            await self._recorder.record_call(call, session, rejection=to_recorded_error(error), resource=resource)
            raise
        await self._recorder.record_call(call, session, resource=resource, issued=new_session)
        return new_session, credentials

    def _get_caller(self, call: Call) -> authorization.Caller:
        return get_caller(call, int(self._process.clock.now()))

    async def close(self) -> None:
        """Writes the pending audit records of rejected calls, and stops reading topics."""
        await self._rejections.close()
        await self._replay_cache.close()

    async def assume_role_with_web_identity(self, call: Call) -> Mapping[str, Any]:
        """Handles AssumeRoleWithWebIdentity. Raises AwsError."""
        try:
            assumed = await self._assume(call)
            if assumed.identity.once is not None:
                await self._replay_cache.use(assumed.identity.issuer, assumed.identity.once, call.request_id)
            credentials = sessions.mint(await get_session_keys(self._process), assumed.session, self._entropy)
        except Exception as error:
            await self._record_call(call, to_recorded_error(error))
            raise
        await self._record_call(call, assumed)
        return _build_response(assumed, credentials)

    async def create_operator_session(self, name: str) -> sessions.Credentials:
        """Creates credentials for the operator, whom the gateway has authenticated. Raises AwsError."""
        now_s = int(self._process.clock.now())
        session = sessions.create_operator_session(name, now_s, sessions.generate_access_key_id(self._entropy))
        record = IamCallRecorded(
            call_id=str(uuid.uuid4()),
            action="GetSessionToken",
            principal="operator",
            resource=authorization.format_session_arn(session),
            session_name=name,
            called_at_ms=clocks.now_ms(self._process.clock),
        )
        try:
            credentials = sessions.mint(await get_session_keys(self._process), session, self._entropy)
        except AwsError as rejection:
            await self._recorder.record(replace(record, error_code=rejection.code, error_message=rejection.message))
            raise
        await self._recorder.record(replace(record, access_key_id=session.access_key_id))
        return credentials

    async def record_unknown_operation(self, call: UnknownOperation, error: AwsError) -> None:
        """Writes a call of an unknown STS operation to the audit trail. Raises AwsError if the write fails."""
        principal = call.principal
        if principal is None:
            principal_name = ""
        elif principal.kind == "operator":
            principal_name = principal.kind
        else:
            principal_name = f"{principal.kind}:{principal.name}"
        record = IamCallRecorded(
            call_id=call.request_id,
            action=call.operation or "Unknown",
            principal=principal_name,
            resource="",
            error_code=error.code,
            error_message=error.message,
            called_at_ms=clocks.now_ms(self._process.clock),
        )
        await self._rejections.record(record)

    async def _record_call(self, call: Call, result: AssumedRole | AwsError) -> None:
        # Anyone with an account at a public issuer can get a valid token, so a rejected caller does not count as
        # authenticated.
        record = self._recorder.record if isinstance(result, AssumedRole) else self._rejections.record
        await record(_build_call_record(call, result, clocks.now_ms(self._process.clock)))

    async def _assume(self, call: Call) -> AssumedRole:
        request = parse_web_identity_call(call.parameters, call.source_ip, by_tls=call.is_tls)
        fetcher = await self._process.resources.get(open_fetcher)
        await get_session_keys(self._process)
        new_id = sessions.generate_access_key_id(self._entropy)

        async def decide(directory: Directory) -> AssumedRole:
            issuers = await fetcher.with_keys(directory.issuers, oidc.parse_token(request.web_identity_token))
            return assume_with_web_identity(directory, issuers, request, new_id, self._process.clock.now())

        try:
            return await decide(await read_directory(self._process, age_s_max=FRESH_S))
        except AwsError:
            # Retry with the latest data: the issuer or the role may be new.
            return await decide(await read_directory(self._process))


def _build_call_record(call: Call, result: AssumedRole | AwsError, now_ms: int) -> IamCallRecorded:
    def get_text(name: str) -> str:
        return str(call.parameters.get(name, ""))[:256]

    if isinstance(result, AssumedRole):
        return IamCallRecorded(
            call_id=call.request_id,
            action=call.operation,
            principal=f"{result.identity.issuer}:{result.identity.subject}",
            resource=result.role.arn,
            access_key_id=result.session.access_key_id,
            session_name=result.session.name,
            issuer=result.identity.issuer,
            subject=result.identity.subject,
            audience=result.identity.audience,
            called_at_ms=now_ms,
        )
    return IamCallRecorded(
        call_id=call.request_id,
        action=call.operation,
        principal="",
        resource=get_text("RoleArn"),
        session_name=get_text("RoleSessionName"),
        issuer=_parse_claimed_issuer(call.parameters.get("WebIdentityToken", "")),
        error_code=result.code,
        error_message=result.message,
        called_at_ms=now_ms,
    )


def _parse_claimed_issuer(text: str) -> str:
    try:
        return oidc.parse_token(text).issuer[:256]
    except AwsError:
        return ""


def _build_response(assumed: AssumedRole, credentials: sessions.Credentials) -> Mapping[str, Any]:
    identity = assumed.identity
    return {
        "SubjectFromWebIdentityToken": identity.subject,
        "Audience": identity.audience,
        "Provider": identity.issuer,
        "AssumedRoleUser": _format_role_user(assumed.session),
        "Credentials": _format_credentials(credentials),
    }


def _format_role_user(session: sessions.Session) -> Mapping[str, str]:
    return {"Arn": authorization.format_session_arn(session), "AssumedRoleId": authorization.format_user_id(session)}


def _compute_packed_size(credentials: sessions.Credentials) -> int:
    """Returns AWS's PackedPolicySize: the length of the session token as a percentage of the maximum length."""
    return 100 * len(credentials.session_token) // sessions.TOKEN_CHARS_MAX


def _format_credentials(credentials: sessions.Credentials) -> Mapping[str, Any]:
    return {
        "AccessKeyId": credentials.access_key_id,
        "SecretAccessKey": credentials.secret_access_key,
        "SessionToken": credentials.session_token,
        "Expiration": datetime.datetime.fromtimestamp(credentials.expires_at_s, datetime.UTC),
    }
