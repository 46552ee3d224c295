"""Identifies the caller of an IAM, STS or CodeDeploy API call, and records the call for the audit trail.

Each call is recorded in the topic `iam.calls` before its response is sent. Anyone who can reach the port can cause
rejected calls without a credential, and each record is written twice (to `iam.calls` and to the audit trail). Therefore
only a few such calls are recorded individually in each time window, and one more record contains the number of the
others. Rejected calls with a valid credential are always recorded.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import Awaitable, Callable, Mapping

import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.gateway.aws.service import AwsError, Call
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.iam import authorization
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.sts import sessions

TEXT_CHARS_MAX = 256
"""Maximum length of a text in a record; the same as in the audit trail."""
OPERATOR_SESSION_S = 900
"""Duration of a session of the operator. It is short, because each session is created for a single command."""


def caller_of(call: Call, now_s: int) -> sessions.Session:
    """Returns the caller's session, with the address and region of this API call. Raises AwsError.

    The operator's credential has no session, so one is created for it.
    """
    principal = call.principal
    if principal is not None and isinstance(principal.session, sessions.Session):
        return principal.session.calling(call.source_ip, call.region, by_tls=call.by_tls)
    if principal is None or principal.kind != "operator":
        raise AwsError("AccessDenied", "This credential cannot be used for this API; sign with an access key")
    return sessions.Session(
        access_key_id="",
        kind=sessions.ROOT,
        role="",
        name=principal.name,
        issued_at_s=now_s,
        expires_at_s=now_s + OPERATOR_SESSION_S,
        temporary=False,
    ).calling(call.source_ip, call.region, by_tls=call.by_tls)


class Recorder:
    """Publishes records of API calls to the topic `iam.calls`, from which the audit trail is built."""

    def __init__(self, process: Process, source: str) -> None:
        self._publisher = Publisher(process.require_bus(), source=source, clock=process.clock)
        self._clock = process.clock

    async def record(self, called: IamCallRecorded) -> None:
        """Publishes the record of an API call.

        Raises IamApiError (ServiceUnavailable) if that fails. The API call must then be rejected.
        """
        try:
            await self._publisher.publish(called)
        except BusError as error:
            raise IamApiError(
                "ServiceUnavailable", "The call was rejected because it cannot be recorded; try again"
            ) from error

    async def of_session(
        self,
        call: Call,
        session: sessions.Session,
        *,
        resource: str = "",
        issued: sessions.Session | None = None,
        refusal: IamApiError | None = None,
        parameters: Mapping[str, str] | None = None,
    ) -> None:
        """Records a call by an authenticated session, with its result. Raises IamApiError.

        `issued` is the new session if the call created one.
        """
        await self.record(
            IamCallRecorded(
                call_id=call.request_id,
                action=call.operation,
                principal=authorization.session_arn(session),
                resource=resource[:TEXT_CHARS_MAX],
                access_key_id=issued.access_key_id if issued is not None else "",
                session_name=issued.name if issued is not None else "",
                error_code=refusal.code if refusal is not None else "",
                error_message=refusal.message if refusal is not None else "",
                called_at_ms=clocks.now_ms(self._clock),
                service=call.service,
                source_ip=call.source_ip,
                caller_key_id=session.access_key_id,
                parameters={name: text[:TEXT_CHARS_MAX] for name, text in (parameters or {}).items()},
            )
        )


async def change(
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
SUMMED = "RefusedCalls"
"""Action name of the summary record."""


class RejectedCallLog:
    """Records rejected API calls for the audit trail. One instance per gateway process.

    Calls without a credential are recorded up to a limit per time window. The others are only counted.
    """

    def __init__(self, publish: Callable[[IamCallRecorded], Awaitable[None]], clock: clocks.Clock) -> None:
        self._publish = publish
        self._clock = clock
        self._ends_s = float("-inf")
        self._recorded = 0
        self._left_out = 0
        self._summing: asyncio.Task[None] | None = None

    async def record(self, called: IamCallRecorded) -> None:
        """Records or counts a rejected call before its response is sent. Raises IamApiError if that fails."""
        if called.principal:
            await self._publish(called)
            return
        now_s = self._clock.monotonic()
        if now_s >= self._ends_s:
            self._ends_s, self._recorded = now_s + WINDOW_S, 0
        if self._recorded < WINDOW_RECORDS_MAX:
            self._recorded += 1
            await self._publish(called)
            return
        self._left_out += 1
        if self._summing is None or self._summing.done():
            self._summing = asyncio.create_task(self._sum(self._ends_s - now_s), name="identity.refusals")

    async def close(self) -> None:
        """Writes one audit record with the number of rejected calls that were not recorded individually."""
        if self._summing is not None:
            self._summing.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._summing
        await self._record_sum()

    async def _sum(self, wait_s: float) -> None:
        await self._clock.sleep(wait_s)
        await self._record_sum()

    async def _record_sum(self) -> None:
        count, self._left_out = self._left_out, 0
        if not count:
            return
        try:
            await self._publish(
                IamCallRecorded(
                    call_id=str(uuid.uuid4()),
                    action=SUMMED,
                    principal="",
                    resource="",
                    error_code=SUMMED,
                    error_message=f"{count} more calls without a credential were rejected; they are not recorded individually",
                    called_at_ms=clocks.now_ms(self._clock),
                )
            )
        except (IamApiError, errors.SixfoldError) as error:
            self._left_out += count  # include them in the next summary
            structlog.get_logger().error(
                "rejected calls could not be recorded; will retry",
                action="identity.uncounted",
                count=count,
                reason=str(error),
            )
