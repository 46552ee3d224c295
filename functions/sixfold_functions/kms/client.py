"""Client for KMS, for other capabilities and applications. Requests and replies are events.

async with KmsClient(bus, credentials) as kms:
    key = await kms.generate_data_key("alias/payments", {"topic": "payments"})
    again = await kms.decrypt(key.ciphertext_blob, {"topic": "payments"})
    cache = DataKeyCache(limits=Limits(uses_max=1000, age_max_s=60))
    key = await cache.get_encryption_key(kms, "alias/payments", {"topic": "payments"}, size_bytes=100)
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import uuid
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Self

import msgspec
import structlog
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from sixfold import errors
from sixfold.bus.base import LATEST, Bus, BusError, Consumer, TopicPartition
from sixfold.concurrency.pending_replies import PendingReplies
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.publisher import Publisher
from sixfold_events import DecodeError
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.kms import KeyReplied, KeyRequested
from sixfold_functions.iam.client import Credentials
from sixfold_functions.kms.crypto import encryption_context
from sixfold_functions.kms.keys.data_key_cache import DataKey, DataKeyCache, Limits
from sixfold_functions.kms.keys.key_checks import find_key_problem
from sixfold_functions.kms.serve import signed_requests

# Requests to `kms.serve`, and its signed replies.

REPLIES_TOPIC = "kms.replies"
SIGNED_REPLY_WAIT_S = 1.0
"""How long to wait for a signed reply after an unsigned error, which any producer could have written."""
RETRY_S = 0.5
"""How long to wait after an error of the bus, before the replies are read again."""


class KmsError(errors.SixfoldError):
    """KMS rejected the request. `code` is AWS's error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}" if message else code)
        self.code = code
        self.message = message


class ReplyTimeoutError(errors.SixfoldError):
    """KMS did not reply to a request in time."""


class KeyRequestClient:
    """Sends signed requests to KMS as events, and receives the replies. Use it as an async context manager."""

    def __init__(self, bus: Bus, *, clock: clocks.Clock, timeout_s: float = 30.0) -> None:
        self._bus = bus
        self._clock = clock
        self._timeout_s = timeout_s
        self._publisher = Publisher(bus, source="/kms/client", clock=clock)
        self._registry = TypeRegistry([KeyReplied])
        self._pending = PendingReplies[KeyReplied]()
        self._positions: dict[TopicPartition, int] = {}
        self._consumer_exits = contextlib.AsyncExitStack()
        self._exits = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        spec = (await self._bus.topics([REPLIES_TOPIC])).get(REPLIES_TOPIC)
        if spec is None:
            raise errors.UsageError(f"there is no topic {REPLIES_TOPIC}; start the system with `sixfold up` first")
        partitions = [TopicPartition(REPLIES_TOPIC, index) for index in range(spec.partitions)]
        self._exits.push_async_callback(self._consumer_exits.aclose)
        reader_task = asyncio.create_task(self._read(await self._open(partitions), partitions), name="kms.client")
        self._exits.push_async_callback(cancel_and_wait, reader_task, reraise=True)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exits.aclose()

    async def request(self, request: KeyRequested, secret: str) -> KeyReplied:
        """Sends a request and returns its signed reply. Raises KmsError or ReplyTimeoutError.

        `secret` is the secret key of the session that signed the request. An unsigned error is only used if no signed
        reply arrives.
        """
        unsigned_error: asyncio.Future[KeyReplied] = asyncio.get_running_loop().create_future()
        timeout_s = self._timeout_s + self._bus.failover_s
        deadline_s = self._clock.monotonic() + timeout_s

        def accept(reply: KeyReplied) -> bool:
            try:
                signed_requests.check_reply(secret, request, reply)
            except signed_requests.InvalidReplyError:
                if reply.error_code and not unsigned_error.done():
                    unsigned_error.set_result(reply)
                return False
            return True

        def compute_remaining_s() -> float:
            return max(0.0, deadline_s - self._clock.monotonic())

        with self._pending.expect(request.request_id, accept=accept) as signed_reply:
            await self._publisher.publish(request)
            replies = (signed_reply, unsigned_error)
            with Wait(f"waiting for the reply of KMS to {request.operation}", needs="functions"):
                await asyncio.wait(replies, timeout=compute_remaining_s(), return_when=asyncio.FIRST_COMPLETED)
                if unsigned_error.done() and not signed_reply.done():
                    await asyncio.wait([signed_reply], timeout=min(compute_remaining_s(), SIGNED_REPLY_WAIT_S))
        for future in replies:
            if future.done():
                return _raise_for_error(future.result())
        raise ReplyTimeoutError(
            f"{request.operation}: no reply within {timeout_s:g} s; check with `sixfold status` that `kms.serve` is running"
        )

    async def _open(self, partitions: list[TopicPartition]) -> Consumer:
        """Replaces the consumer of the replies. It continues after the last reply that was read, or else at the end."""
        await self._consumer_exits.aclose()
        consumer = await self._consumer_exits.enter_async_context(self._bus.assign(partitions, start=LATEST))
        for partition in partitions:
            offsets = await self._bus.offsets(partition)
            position = self._positions.setdefault(partition, offsets.end)
            await consumer.seek(partition, min(max(position, offsets.start), offsets.end))
        return consumer

    async def _read(self, consumer: Consumer | None, partitions: list[TopicPartition]) -> None:
        while True:
            try:
                if consumer is None:
                    consumer = await self._open(partitions)
                fetched = await consumer.fetch(wait_s=5.0)
            except BusError as error:
                structlog.get_logger().warning(
                    "bus unavailable; reading replies of KMS will be retried", action="kms.replies", reason=str(error)
                )
                consumer = None
                await self._clock.sleep(RETRY_S)
                continue
            for partition, records in fetched.items():
                for record in records:
                    self._positions[partition] = record.offset + 1
                    request_id = (record.key or b"").decode(errors="replace")
                    if request_id in self._pending:
                        with contextlib.suppress(DecodeError):
                            reply = self._registry.decode(record.value, record.headers)
                            assert isinstance(reply, KeyReplied)
                            self._pending.resolve(request_id, reply)


def _raise_for_error(reply: KeyReplied) -> KeyReplied:
    if reply.error_code:
        raise KmsError(reply.error_code, reply.error_message)
    return reply


__all__ = [
    "DataKey",
    "DataKeyCache",
    "KmsClient",
    "KmsError",
    "Limits",
    "ReplyTimeoutError",
    "find_key_problem",
]


class KmsClient:
    """Client for KMS that signs its requests with session credentials. Use it as an async context manager."""

    def __init__(
        self,
        bus: Bus,
        credentials: Credentials,
        *,
        region: str = "local",
        clock: clocks.Clock | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        """Creates a client. Key ids and aliases that are not full ARNs are looked up in `region`.

        A request waits for `timeout_s`, plus the time that the bus needs to replace a lost broker.
        """
        self._credentials = credentials
        self._region = region
        self._clock = clock or clocks.SystemClock()
        self._request_client = KeyRequestClient(bus, clock=self._clock, timeout_s=timeout_s)

    async def __aenter__(self) -> Self:
        await self._request_client.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._request_client.__aexit__(kind, error, trace)

    @property
    def caller(self) -> str:
        """The access key id of the credentials that this client uses."""
        return self._credentials.access_key_id

    def set_credentials(self, credentials: Credentials) -> None:
        """Uses other credentials from now on."""
        self._credentials = credentials

    async def generate_data_key(
        self, key_id: str, context: Mapping[str, str] | None = None, *, number_of_bytes: int = 32
    ) -> DataKey:
        """Generates a data key. Returns it as plaintext, and also encrypted under the KMS key `key_id`.

        `context` is the encryption context. Raises KmsError or ReplyTimeoutError.
        """
        recipient = X25519PrivateKey.generate()
        parameters = {
            "KeyId": key_id,
            "NumberOfBytes": number_of_bytes,
            "EncryptionContext": _validate_context(context),
        }
        request = self._build_signed_request("GenerateDataKey", parameters, recipient)
        reply = await self._send(request)
        plaintext = signed_requests.unseal(reply.sealed_plaintext, recipient, request)
        return DataKey(reply.key_id, plaintext, reply.ciphertext_blob)

    async def decrypt(self, blob: bytes, context: Mapping[str, str] | None = None, *, key_id: str = "") -> bytes:
        """Decrypts a blob that was encrypted with `context`. Raises KmsError or ReplyTimeoutError."""
        recipient = X25519PrivateKey.generate()
        parameters = {"CiphertextBlob": blob, "EncryptionContext": _validate_context(context)}
        request = self._build_signed_request("Decrypt", parameters | ({"KeyId": key_id} if key_id else {}), recipient)
        return signed_requests.unseal((await self._send(request)).sealed_plaintext, recipient, request)

    async def create_key(self, *, alias: str = "", description: str = "", policy: str = "") -> str:
        """Creates a key, with an alias if `alias` is given. Returns the key's ARN. Raises KmsError or ReplyTimeoutError.

        As in AWS KMS, the key and the alias are created by two operations. If the second fails, the new key
        exists anyway, and the error's message contains the key's ARN.
        """
        parameters = {"Description": description} | ({"Policy": policy} if policy else {})
        arn = (await self._send(self._build_signed_request("CreateKey", parameters))).key_id
        if not alias:
            return arn
        try:
            return await self.create_alias(alias, arn)
        except KmsError as error:
            raise KmsError(error.code, f"{error.message}; the new key {arn} has no alias") from error
        except ReplyTimeoutError as error:
            raise ReplyTimeoutError(f"{error}; the new key {arn} may have no alias") from error

    async def create_alias(self, alias: str, key_id: str) -> str:
        """Creates an alias for a key. Returns the key's ARN. Raises KmsError or ReplyTimeoutError."""
        return (
            await self._send(self._build_signed_request("CreateAlias", {"AliasName": alias, "TargetKeyId": key_id}))
        ).key_id

    async def grant_decrypt(self, key_id: str, grantee: str, context: Mapping[str, str], *, name: str) -> None:
        """Lets the principal with the ARN `grantee` decrypt with exactly this context. A repeated call has no effect.

        Raises KmsError or ReplyTimeoutError.
        """
        parameters = {
            "KeyId": key_id,
            "Name": name,
            "GranteePrincipal": grantee,
            "Operations": ["Decrypt"],
            "Constraints": {"EncryptionContextEquals": _validate_context(context)},
        }
        await self._send(self._build_signed_request("CreateGrant", parameters))

    def _build_signed_request(
        self, operation: str, parameters: Mapping[str, Any], recipient: X25519PrivateKey | None = None
    ) -> KeyRequested:
        request = KeyRequested(
            request_id=str(uuid.UUID(bytes=os.urandom(16), version=4)),
            partition_key=signed_requests.build_partition_key(operation, self._credentials.access_key_id),
            operation=operation,
            access_key_id=self._credentials.access_key_id,
            session_token=self._credentials.session_token,
            signed_at_ms=clocks.now_ms(self._clock),
            signature=b"",
            recipient=recipient.public_key().public_bytes_raw() if recipient else b"",
            region=self._region,
            parameters=msgspec.json.encode(parameters),
        )
        return msgspec.structs.replace(
            request, signature=signed_requests.sign(self._credentials.secret_access_key, request)
        )

    async def _send(self, request: KeyRequested) -> KeyReplied:
        return await self._request_client.request(request, self._credentials.secret_access_key)


def _validate_context(context: Mapping[str, str] | None) -> dict[str, str]:
    """Validates an encryption context. Raises UsageError."""
    pairs = dict(context or {})
    try:
        encryption_context.encode(pairs)
    except encryption_context.InvalidContextError as error:
        raise errors.UsageError(str(error)) from error
    return pairs
