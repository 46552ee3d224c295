"""Handles what all calls of AWS APIs share: identifies the caller, checks permissions, and records the call.

Each call is recorded in the topic `iam.calls` before its response is sent. Anyone who can reach the port can cause
rejected calls without a credential, and each record is written twice (to `iam.calls` and to the audit trail). Therefore
only a few such calls are recorded individually in each time window, and one more record contains the number of the
others. Rejected calls with a valid credential are always recorded.
"""

from __future__ import annotations

import asyncio
import functools
import json
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING

import structlog

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.machine import clock as clocks
from sixfold.network.credentials import Principal
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.iam import authorization, topics
from sixfold_functions.iam.authorization import Caller, format_session_arn
from sixfold_functions.iam.directory import FRESH_S, Directory, read_directory
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.iam.tokens.sessions import ROOT
from sixfold_functions.shared.policy import condition_keys
from sixfold_functions.shared.policy.arns import REGIONAL_SERVICES
from sixfold_functions.shared.policy.document import Verdict

if TYPE_CHECKING:
    from starlette.requests import Request

TEXT_CHARS_MAX = 256
"""Maximum length of a text in a record; the same as in the audit trail."""

Tags = Mapping[str, str] | Iterable[Mapping[str, str]]
"""Tags in one of AWS's forms: a map, or a list with `Key` and `Value` or with `key` and `value`."""
_RESOURCE_CHARS_MAX = 400
_EMPTY_DIRECTORY = Directory()


def get_caller(call: Call, now_s: int) -> Caller:
    """Returns who made an API call, and from where. Raises AwsError."""
    session = _get_session(call.principal, now_s)
    # A service without regions has the same resources in each, so the client's choice must not influence a policy.
    region = call.region if call.service in REGIONAL_SERVICES else ""
    return Caller(session=session, source_ip=call.source_ip, is_tls=call.is_tls, region=region)


def _get_session(principal: Principal | None, now_s: int) -> sessions.Session:
    """Returns the session of a principal. The operator's credential has none, so one is created for it."""
    if principal is not None and isinstance(principal.session, sessions.Session):
        return principal.session
    if principal is None or principal.kind != "operator":
        raise AwsError("AccessDenied", "This credential cannot be used for this API; sign with an access key")
    return sessions.create_operator_session(principal.name, now_s, temporary=False)


class CallRecorder:
    """Publishes records of API calls to the topic `iam.calls`, from which the audit trail is built."""

    def __init__(self, process: Process, source: str) -> None:
        self._bus = process.require_bus()
        self._publisher = Publisher(self._bus, source=source, clock=process.clock)
        self._clock = process.clock

    async def create_topic(self) -> None:
        """Creates the topic if it is missing, for a command that runs before the system's first start."""
        if topics.CALLS.name not in await self._bus.topics([topics.CALLS.name]):
            await self._bus.create_topics([topics.CALLS])

    async def record(self, record: IamCallRecorded) -> None:
        """Publishes the record of an API call.

        Raises AwsError (ServiceUnavailable) if that fails. The API call must then be rejected.
        """
        try:
            await self._publisher.publish(record)
        except BusError as error:
            raise AwsError(
                "ServiceUnavailable", "The call was rejected because it cannot be recorded; try again"
            ) from error

    async def record_call(
        self,
        call: Call,
        session: sessions.Session,
        *,
        resource: str = "",
        issued: sessions.Session | None = None,
        rejection: AwsError | None = None,
        parameters: Mapping[str, str] | None = None,
    ) -> None:
        """Records an API call that `session` made, with its result, for the audit trail.

        `issued` is the new session if the call created one. `rejection` is the error if the call was rejected. Raises
        AwsError if the record cannot be published.
        """
        await self.record(
            IamCallRecorded(
                call_id=call.request_id,
                action=call.operation,
                principal=authorization.format_session_arn(session),
                resource=_escape_surrogates(resource)[:TEXT_CHARS_MAX],
                access_key_id=issued.access_key_id if issued is not None else "",
                session_name=issued.name if issued is not None else "",
                error_code=rejection.code if rejection is not None else "",
                error_message=_escape_surrogates(rejection.message) if rejection is not None else "",
                called_at_ms=clocks.now_ms(self._clock),
                service=call.service,
                source_ip=call.source_ip,
                caller_key_id=session.access_key_id,
                parameters={
                    name: _escape_surrogates(text)[:TEXT_CHARS_MAX] for name, text in (parameters or {}).items()
                },
            )
        )


def _escape_surrogates(text: str) -> str:
    """Makes a caller's text valid UTF-8, so that its call can be recorded. The name of a ref can have any bytes."""
    return text.encode(errors="backslashreplace").decode()


def to_recorded_error(error: Exception) -> AwsError:
    """Returns the error for the record of a failed call. The record of an internal error has no details."""
    if isinstance(error, AwsError):
        return error
    return AwsError("InternalFailure", "Internal error; see the gateway's log")


async def publish_change(
    process: Process,
    source: str,
    action: str,
    resource: str,
    event: Event,
    *,
    service: str = "iam",
    parameters: Mapping[str, str] | None = None,
) -> None:
    """Publishes `event`, which changes an IAM entity, and an audit record with the operator as the caller.

    For commands that do not go through the gateway. The audit record is published first, so that every change has one.
    """
    call = IamCallRecorded(
        call_id=str(uuid.uuid4()),
        action=action,
        principal="operator",
        resource=resource,
        called_at_ms=clocks.now_ms(process.clock),
        service=service,
        parameters=dict(parameters or {}),
    )
    publisher = Publisher(process.require_bus(), source=source, clock=process.clock)
    await publisher.publish(call)
    await publisher.publish(event)


WINDOW_S = 600.0
WINDOW_RECORDS_MAX = 10
"""Maximum number of rejected calls without a credential that are recorded individually in a window. With the summary,
these are at most 11 records in ten minutes: about 10 MB a day, whatever the number of calls."""
SUMMARY_ACTION = "RejectedCalls"
"""Action name of the summary record."""


class RejectedCallLog:
    """Records rejected API calls for the audit trail. Each gateway process has one such object.

    Calls without a credential are recorded up to a limit per time window. Beyond that limit, they are only counted.
    """

    def __init__(self, publish: Callable[[IamCallRecorded], Awaitable[None]], clock: clocks.Clock) -> None:
        self._publish = publish
        self._clock = clock
        self._window_ends_s = float("-inf")
        self._recorded = 0
        self._omitted_count = 0
        self._summary_task: asyncio.Task[None] | None = None

    async def record(self, record: IamCallRecorded) -> None:
        """Records a rejected API call before the response is sent. Raises AwsError if recording fails.

        Above a rate limit, calls of unknown callers are only counted.
        """
        if record.principal:
            await self._publish(record)
            return
        now_s = self._clock.monotonic()
        if now_s >= self._window_ends_s:
            self._window_ends_s = now_s + WINDOW_S
            self._recorded = 0
        if self._recorded < WINDOW_RECORDS_MAX:
            self._recorded += 1
            await self._publish(record)
            return
        self._omitted_count += 1
        if self._summary_task is None or self._summary_task.done():
            self._summary_task = asyncio.create_task(
                self._summarize_after(self._window_ends_s - now_s), name="identity.rejections"
            )

    async def close(self) -> None:
        """Writes one audit record with the number of rejected calls that were not recorded individually."""
        if self._summary_task is not None:
            await cancel_and_wait(self._summary_task, reraise=True)
        await self._record_summary()

    async def _summarize_after(self, wait_s: float) -> None:
        await self._clock.sleep(wait_s)
        await self._record_summary()

    async def _record_summary(self) -> None:
        count, self._omitted_count = self._omitted_count, 0
        if not count:
            return
        try:
            await self._publish(
                IamCallRecorded(
                    call_id=str(uuid.uuid4()),
                    action=SUMMARY_ACTION,
                    principal="",
                    resource="",
                    error_code=SUMMARY_ACTION,
                    error_message=f"{count} more calls without a credential were rejected; they are not recorded individually",
                    called_at_ms=clocks.now_ms(self._clock),
                )
            )
        except (AwsError, errors.SixfoldError) as error:
            self._omitted_count += count  # include them in the next summary
            structlog.get_logger().error(
                "rejected calls could not be recorded; they are added to the next summary",
                action="iam.audit.failed",
                count=count,
                reason=str(error),
            )


class ApiCall:
    """Checks the permissions of one call, and records the call in the audit trail.

    The call can be an AWS operation, another HTTP request, a fetch or push, or an action of a pipeline.

    A handler must call the method `authorize` before it returns any data, and the method `record` before it changes
    anything.
    """

    def __init__(self, process: Process, call: Call, recorder: CallRecorder) -> None:
        """Identifies the caller. Raises AwsError if its credential cannot be used for AWS APIs."""
        self.process = process
        self.call = call
        self.parameters = call.parameters
        self.now_s = round(process.clock.now(), 3)
        self.caller = get_caller(call, int(self.now_s))
        self.session = self.caller.session
        self._recorder = recorder
        self._can_record_success = True
        self._can_record_rejection = True
        self._has_read_newest_directory = False
        self._details: dict[str, str] = {}

    @staticmethod
    def from_route(request: Request, service: str, operation: str, **parameters: str) -> Call:
        """Converts an authenticated HTTP request that is not part of an AWS API to a Call.

        Policies and the audit trail then treat it like an AWS operation.
        """
        from sixfold.gateway.routes import is_tls  # only a gateway has loaded it

        scope = request.scope
        address = request.client.host if request.client else ""
        caller = (scope["principal"], address, "", scope.get("aws_region", ""), is_tls(scope))
        return Call(str(uuid.uuid4()), service, operation, parameters, *caller)

    async def authorize(
        self,
        resource: str,
        *,
        action: str = "",
        tags: Tags = (),
        context: Mapping[str, tuple[str, ...]] | None = None,
        shown_as: str = "",
        details: Mapping[str, str] | None = None,
    ) -> None:
        """Raises AwsError unless the caller may perform `action` on `resource`, which has `tags`. Audits a denial.

        The default action is the operation that was called. If the resource was found by an id, pass a description as
        `shown_as`. The error then shows neither the resource nor the reason, so it is the same for an unknown id.
        `details` has further values for the record of a denial.
        """
        action = action or f"{self.call.service}:{self.call.operation}"
        verdict = await self.decide(resource, action=action, tags=tags, context=context)
        if verdict.allowed:
            return
        subject = shown_as or f"{resource[:_RESOURCE_CHARS_MAX]} {verdict.format_rejection(action)}"
        rejection = AwsError(
            "AccessDeniedException",
            f"User: {format_session_arn(self.session)} is not authorized to perform: {action} on resource: {subject}",
        )
        await self.record(rejection, details, resource)
        raise rejection

    async def is_allowed(
        self, resource: str, *, action: str = "", tags: Tags = (), context: Mapping[str, tuple[str, ...]] | None = None
    ) -> bool:
        """Returns whether `authorize` would succeed. Use it where a denial does not reject the call."""
        verdict = await self.decide(resource, action=action, tags=tags, context=context)
        return verdict.allowed

    async def decide(
        self, resource: str, *, action: str = "", tags: Tags = (), context: Mapping[str, tuple[str, ...]] | None = None
    ) -> Verdict:
        """Returns the verdict of the caller's policies. Audits nothing."""
        action = action or f"{self.call.service}:{self.call.operation}"
        request_tags = _as_map(self.parameters.get("tags") or self.parameters.get("Tags") or ())
        removed = (*self.parameters.get("TagKeys", ()), *self.parameters.get("tagKeys", ()))
        request_context = {
            **condition_keys.from_tags(resource, _as_map(tags)),
            **condition_keys.from_request_tags(request_tags, removed),
            **(context or {}),
        }
        authorize = functools.partial(
            authorization.authorize, self.caller, action, resource, request_context, now_s=self.process.clock.now()
        )
        if self.session.kind == ROOT:  # it has no policies, so it does not depend on the bus
            return authorize(directory=_EMPTY_DIRECTORY)
        verdict = authorize(directory=await self.directory(FRESH_S))
        if verdict.allowed or self._has_read_newest_directory:
            return verdict
        self._has_read_newest_directory = True  # a permission that was just given counts at once
        return authorize(directory=await self.directory())

    async def directory(self, age_s_max: float = 0.0) -> Directory:
        """Returns IAM's users, roles and policies."""
        return await read_directory(self.process, age_s_max=age_s_max)

    def is_recorded(self, member: str) -> bool:
        """Returns whether the parameter `member` is written to the audit trail.

        Subclasses override this to omit parameters with user content or secrets.
        """
        return not member.lower().endswith("description")

    async def record(
        self, rejection: AwsError | None = None, details: Mapping[str, str] | None = None, resource: str = ""
    ) -> None:
        """Writes this API call to the audit trail. Raises AwsError if that fails.

        `rejection` is the error if the call was rejected. `details` has values to record in addition to the parameters.
        A call that is rejected after it was recorded gets a second record with the same request id. Any other
        repetition does nothing.
        """
        if not (self._can_record_success if rejection is None else self._can_record_rejection):
            return
        if rejection is None:
            self._can_record_success = False
        self._can_record_rejection = False  # stays so if the trail is unavailable, or the caller would wait twice
        self._details.update(details or {})
        parameters = {
            name: value if isinstance(value, str) else json.dumps(value, default=str)
            for name, value in {**self.parameters, **self._details}.items()
            if self.is_recorded(name)
        }
        await self._recorder.record_call(
            self.call, self.session, resource=resource, rejection=rejection, parameters=parameters
        )
        self._can_record_rejection = rejection is None


def _as_map(tags: Tags) -> Mapping[str, str]:
    if isinstance(tags, Mapping):
        return tags
    return {tag.get("Key", tag.get("key", "")): tag.get("Value", tag.get("value", "")) for tag in tags}
