"""The KMS API at the gateway. It handles read operations itself, and sends changes to the function `kms.serve`.

Every call is recorded in the topic `kms.calls` or `kms.requests` before its response is sent. If recording fails, the
call is rejected. This process's copy of the keys is at most `engine.FRESH_S` seconds old, and always includes the
changes that this process has requested.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec

from sixfold.bus.base import BusError
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.gateway import Gateway, Route, permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address, Call, Service
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.kms import KmsCallsRecorded
from sixfold_functions.iam import client as identity
from sixfold_functions.iam.client import Session
from sixfold_functions.kms.access.call import Caller
from sixfold_functions.kms.audit import cloudtrail
from sixfold_functions.kms.client import KeyRequestClient, KmsError
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.operations.table import OPERATIONS
from sixfold_functions.kms.serve import aws_json, signed_requests
from sixfold_functions.kms.serve.engine import AuthenticatedSession, KeyEngine, open_engine

# Batching of call records: records that arrive during a publish are sent in the next batch.

BATCH_RECORDS_MAX = 200
"""Maximum number of call records in a batch."""
BATCH_CHARS_MAX = 200_000
"""Maximum number of characters in a batch, unless a single record is longer. Even with four bytes per character, the
batch fits into one Kafka record."""
BATCH_RECORDS_ENOUGH = 32
"""With this many waiting records, a batch is sent immediately. Waiting for more would hardly reduce the cost per
record."""


class BatchPublisher:
    """Collects audit records from concurrent tasks, and publishes them in order and in batches."""

    def __init__(self, store: Callable[[list[str]], Awaitable[object]]) -> None:
        self._store = store
        self._waiting: list[tuple[str, asyncio.Future[None]]] = []
        self._sending: asyncio.Task[None] | None = None

    async def publish(self, text: str) -> None:
        """Adds `text` to the next batch, and waits until that batch is stored durably.

        Raises BusError if publishing fails. The text may have been stored anyway.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((text, future))
        if self._sending is None:
            self._sending = asyncio.create_task(self._send(), name="gathered-publish")
        await future

    async def _send(self) -> None:
        try:
            while self._waiting:
                await self._gather()
                batch = self._take_batch()
                await self._publish([text for text, _ in batch], [future for _, future in batch])
        finally:
            self._sending = None

    async def _gather(self) -> None:
        """Waits while each iteration of the event loop adds more records, so that they form one batch."""
        count = 0
        while count < len(self._waiting) < BATCH_RECORDS_ENOUGH:
            count = len(self._waiting)
            await asyncio.sleep(0)  # reads new requests
            await asyncio.sleep(0)  # handles them

    def _take_batch(self) -> list[tuple[str, asyncio.Future[None]]]:
        chars = count = 0
        for text, _ in self._waiting[:BATCH_RECORDS_MAX]:
            chars += len(text)
            if count and chars > BATCH_CHARS_MAX:
                break
            count += 1
        batch, self._waiting = self._waiting[:count], self._waiting[count:]
        return batch

    async def _publish(self, texts: list[str], waiters: list[asyncio.Future[None]]) -> None:
        try:
            await self._store(texts)
        except Exception as error:
            for future in waiters:
                if not future.done():
                    future.set_exception(error)
            return
        except asyncio.CancelledError:
            for future in waiters:
                future.cancel()
            raise
        for future in waiters:
            if not future.done():  # its caller was cancelled
                future.set_result(None)


class KeyService:
    """Serves AWS's KMS API at the gateway. One instance per gateway process."""

    def __init__(self, process: Process) -> None:
        self._process = process
        publisher = Publisher(process.require_bus(), source="/kms/gateway", clock=process.clock)
        gateway = str(uuid.uuid4())
        self._uses = BatchPublisher(
            lambda records: publisher.publish(KmsCallsRecorded(gateway=gateway, records=records))
        )
        self._request_client: KeyRequestClient | None = None
        self._open_lock = SingleFlightLock()

    def service(self) -> Service:
        """Returns the API's operations, for registration at the gateway."""
        delegated = permissions.Delegated("sixfold_functions.kms.operations.table.run")
        return Service(
            aws_json.SERVICE,
            dict.fromkeys(OPERATIONS, self.handle),
            dict.fromkeys(OPERATIONS, delegated),
            addresses=(Address("json", "TrentService"),),
        )

    async def close(self) -> None:
        """Stops listening for replies to the KMS requests that this gateway has sent over the bus."""
        if self._request_client is not None:
            await self._request_client.__aexit__(None, None, None)

    async def handle(self, call: Call) -> Mapping[str, Any]:
        """Performs a KMS API call and records it in the audit trail. Returns the response. Raises AwsError."""
        engine = await self._process.resources.get(open_engine)
        if OPERATIONS[call.operation].changes:
            return await self._perform_change(call, engine)
        caller: Caller | None = None
        try:
            caller = _identify_caller(call, engine)
            outcome = await engine.perform_read(call.operation, call.parameters, _get_region(call), caller)
        except Exception as error:
            rejection = identity.to_recorded_error(error)
            await self._record(call, caller, error=(rejection.code, rejection.message))
            raise
        await self._record(call, caller, key_arn=outcome.arn, source_arn=outcome.source_arn)
        return outcome.result

    async def _perform_change(self, call: Call, engine: KeyEngine) -> Mapping[str, Any]:
        """Sends the call to the function `kms.serve`, and reads its changes back. Raises AwsError or ReplyTimeoutError."""
        parameters = aws_json.encode_parameters(call.operation, call.parameters)
        request = signed_requests.build_request(call.request_id, call.operation, _get_region(call), parameters)
        if call.invocation_id:
            request = msgspec.structs.replace(request, idempotency_key=call.derive_idempotency_key())
        authenticated = _authenticate(call, engine)
        client = await self._get_request_client()
        try:
            reply = await client.request(engine.sign_request(request, authenticated), authenticated.secret)
        except KmsError as rejection:
            raise AwsError(rejection.code, rejection.message) from rejection
        await engine.catch_up(0.0)
        return aws_json.parse_result(call.operation, reply.result)

    async def _get_request_client(self) -> KeyRequestClient:
        """Returns the client that sends requests to the function `kms.serve`.

        The client is opened at its first use, because its topics may not exist when the gateway starts.
        """
        async with self._open_lock:
            if self._request_client is None:
                self._request_client = await KeyRequestClient(
                    self._process.require_bus(), clock=self._process.clock
                ).__aenter__()
            return self._request_client

    async def _record(
        self,
        call: Call,
        caller: Caller | None,
        *,
        key_arn: str = "",
        source_arn: str = "",
        error: tuple[str, str] | None = None,
    ) -> None:
        origin = cloudtrail.Origin(
            event_id="",
            request_id=call.request_id,
            time_ms=clocks.now_ms(self._process.clock),
            region=_get_region(call),
            source_ip=call.source_ip,
            user_agent=call.user_agent,
        )
        record = cloudtrail.from_call(
            call.operation, call.parameters, caller, origin, key_arn=key_arn, source_arn=source_arn, error=error
        )
        try:
            await self._uses.publish(msgspec.json.encode(record).decode())
        except BusError as failure:
            raise AwsError(
                "KMSInternalException", "The call was rejected because it cannot be recorded; try again"
            ) from failure


def _get_region(call: Call) -> str:
    return call.region or key_store.REGION


def _identify_caller(call: Call, engine: KeyEngine) -> Caller:
    """Identifies who sent a read-only KMS API call. Raises AwsError."""
    session = None if call.principal is None else call.principal.session
    if isinstance(session, Session) and session.temporary:
        return engine.get_caller(session, call.source_ip, call.region, is_tls=call.is_tls)
    return engine.build_caller(
        _authenticate(call, engine)
    )  # a user's session is a new object for each call and cannot be cached


def _authenticate(call: Call, engine: KeyEngine) -> AuthenticatedSession:
    """Returns the caller's session with its secret key. Raises AwsError if the caller cannot use KMS.

    The operator's credential has no session, so one is created for it.
    """
    principal = call.principal
    if principal is not None and isinstance(principal.session, Session):
        session = principal.session
    elif principal is not None and principal.kind == "operator":
        session = engine.create_operator_session(principal.name).session
    else:
        raise AwsError("AccessDeniedException", "This credential cannot be used for KMS; sign with an access key")
    return engine.with_secret(
        identity.Caller(session=session, source_ip=call.source_ip, is_tls=call.is_tls, region=call.region)
    )


def routes(gateway: Gateway) -> Sequence[Route]:
    """Registers the KMS API at the gateway.

    In the home zone of a system with several zones, returns the HTTP route at which the other zones fetch the root
    key's secrets. Otherwise returns no route.
    """
    service = KeyService(gateway.process)
    gateway.on_stop.append(service.close)
    gateway.aws.append(service.service())
    if not zones.is_multi_zone() or zones.get_home_url(gateway.process.data_dir):
        return []
    from sixfold_functions.shared.root_key import sync  # it imports an HTTP client

    return [sync.route(gateway.process)]
