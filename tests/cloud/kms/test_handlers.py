"""The whole way of a data key, on a real bus with real HTTP: who gets it back, who does not, and what is left behind."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import pytest_asyncio
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from tests.cloud.kms.local_system import System
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.bus import partitioner
from sixfold.bus.base import BusUnavailableError
from sixfold.publisher import Publisher, create_record
from sixfold_events.types.kms import AliasChanged, KeyReplied, KeyRequested
from sixfold_functions.iam.client import Credentials
from sixfold_functions.kms import topics
from sixfold_functions.kms.client import KmsClient, KmsError, ReplyTimeoutError
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.serve import signed_requests
from sixfold_functions.kms.serve.engine import open_engine
from sixfold_functions.shared.root_key.vault import open_vault

pytestmark = pytest.mark.asyncio(loop_scope="module")
CONTEXT = {"topic": "payments"}
CLAIMS = {"aws:PrincipalTag/team": "risk", "kms:EncryptionContext:topic": "payments"}
RISK = {
    "Effect": "Allow",
    "Action": ["kms:GenerateDataKey", "kms:Decrypt"],
    "Resource": "*",
    "Condition": {"StringEquals": CLAIMS},
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(system: System) -> System:
    await system.put_role("payments", [RISK])
    await system.create_key()
    return system


async def test_the_same_claims_get_a_data_key_and_open_it_again_and_others_do_not(system: System) -> None:
    async with system.client(await system.assume("payments", team="risk")) as client:
        key = await client.generate_data_key("alias/payments", CONTEXT)
    async with system.client(await system.assume("payments", team="risk")) as client:
        assert await client.decrypt(key.ciphertext_blob, CONTEXT) == key.plaintext
        assert await client.decrypt(key.ciphertext_blob, CONTEXT, key_id=key.key_id) == key.plaintext
    assert len(key.plaintext) == 32
    for name in ("GenerateDataKey", "Decrypt"):
        record: dict[str, Any] = await system.wait_for_audit_record(name)
        assert record["resources"][0]["ARN"] == key.key_id
        assert record["requestParameters"]["encryptionContext"] == CONTEXT
        federation = record["userIdentity"]["sessionContext"]["webIdFederationData"]
        assert federation["attributes"]["sub"] == "alice@example.com"
    async with system.client(await system.assume("payments", team="sales")) as client:
        with pytest.raises(KmsError, match=r"AccessDeniedException: User: .*payments.* is not authorized"):
            await client.decrypt(key.ciphertext_blob, CONTEXT)
    record = await system.wait_for_audit_record("Decrypt", "AccessDeniedException")
    assert record["userIdentity"]["type"] == "AssumedRole"


async def test_an_expired_or_made_up_session_is_rejected_and_audited(system: System) -> None:
    credentials = await system.assume("payments", team="risk", duration_s=900)
    async with system.client(credentials) as client:
        await client.generate_data_key("alias/payments", CONTEXT)
        system.clock.ahead_s = 901
        with pytest.raises(KmsError, match="ExpiredTokenException"):
            await client.generate_data_key("alias/payments", CONTEXT)
        system.clock.ahead_s = 0
    await system.wait_for_audit_record("GenerateDataKey", "ExpiredTokenException")
    async with system.client(msgspec.structs.replace(credentials, session_token="A" * 100)) as client:
        with pytest.raises(KmsError, match="UnrecognizedClientException"):
            await client.generate_data_key("alias/payments", CONTEXT)
    record = await system.wait_for_audit_record("GenerateDataKey", "UnrecognizedClientException")
    assert record["userIdentity"]["type"] == "Unknown"


async def read_requests(system: System, credentials: Credentials) -> list[KeyRequested]:
    """Requests for a data key in the topic, as any reader sees them."""
    requests = await system.events(KeyRequested)
    return [
        request
        for request in requests
        if (request.operation, request.access_key_id) == ("GenerateDataKey", credentials.access_key_id)
    ]


async def read_replies(system: System, request: KeyRequested) -> list[KeyReplied]:
    return [reply for reply in await system.events(KeyReplied) if reply.request_id == request.request_id]


async def test_a_replayed_request_returns_nothing_new(system: System) -> None:
    """Whether as it was, sealed to another recipient, or in a partition whose memory does not know it."""
    credentials = await system.assume("payments", team="risk")
    async with system.client(credentials) as client:
        await client.generate_data_key("alias/payments", CONTEXT)
    [request] = await read_requests(system, credentials)
    before = await read_replies(system, request)
    thief = Publisher(system.bus, source="/thief")
    system.clock.ahead_s = 240  # its signature is still valid, so its id must still be stored
    await thief.publish(request)
    await system.wait_for_audit_record("GenerateDataKey", "ReplayedRequestException")
    system.clock.ahead_s = 0
    assert await read_replies(system, request) == before
    assert len(before) == 1

    thief_key = X25519PrivateKey.generate().public_key().public_bytes_raw()
    await thief.publish(msgspec.structs.replace(request, recipient=thief_key))
    record = await system.wait_for_audit_record("GenerateDataKey", "InvalidSignatureException")
    assert record["userIdentity"] == {"type": "Unknown", "accessKeyId": request.access_key_id}
    elsewhere = (partitioner.select_partition(request.partition_key.encode(), 3) + 1) % 3
    await system.bus.publish([create_record(request, source="/thief", clock=system.clock, partition=elsewhere)])
    await system.wait_for_audit_record("GenerateDataKey", "ValidationException")

    async def poll_rejections() -> list[KeyReplied]:
        later = await read_replies(system, request)
        return later[1:] if len(later) == 3 else []

    rejections = await eventually(poll_rejections, "both rejections are answered") or []
    assert {reply.error_code for reply in rejections} == {"InvalidSignatureException", "ValidationException"}
    assert {reply.sealed_plaintext for reply in rejections} == {b""}


async def test_a_request_is_good_for_five_minutes(system: System) -> None:
    """Even one that was never answered is rejected when it comes too late, or from the future."""
    async with system.client(await system.assume("payments", team="risk")) as client:
        for ahead_s in (-301.0, 301.0):
            request = client._build_signed_request(
                "GenerateDataKey", {"KeyId": "alias/payments"}, X25519PrivateKey.generate()
            )
            system.clock.ahead_s += ahead_s
            await Publisher(system.bus, source="/late").publish(request)
            [reply] = await eventually(lambda: read_replies(system, request), "an answer") or []  # noqa: B023
            assert reply.error_code == "RequestExpiredException"
            system.clock.ahead_s -= ahead_s


async def test_forged_replies_are_ignored(system: System) -> None:
    """A forged reply with a data key that the forger knows, sealed to the right recipient, is passed over."""
    credentials = await system.assume("payments", team="risk")
    async with KmsClient(system.bus, credentials, timeout_s=5) as client:
        waiting = asyncio.create_task(client.generate_data_key("alias/payments", CONTEXT))
        [request] = await eventually(lambda: read_requests(system, credentials), "a request") or []
        reply = KeyReplied(
            request_id=request.request_id,
            operation=request.operation,
            replied_at_ms=0,
            ciphertext_blob=b"of the forger",
            sealed_plaintext=signed_requests.seal(b"known" * 6 + b"ab", request),
        )
        rejection = msgspec.structs.replace(reply, error_code="NotFoundException", sealed_plaintext=b"")
        await Publisher(system.bus, source="/forger").publish(reply, rejection)
        key = await waiting
    assert key.ciphertext_blob != b"of the forger"
    assert not key.plaintext.startswith(b"known")


async def test_concurrent_keys_cannot_get_the_same_alias(system: System) -> None:
    async with system.client(await system.operator()) as client:
        outcomes = await asyncio.gather(
            *(client.create_key(alias="alias/one") for _ in range(10)), return_exceptions=True
        )
        assert sorted(type(outcome).__name__ for outcome in outcomes) == ["KmsError"] * 9 + ["str"]
        [arn] = [outcome for outcome in outcomes if isinstance(outcome, str)]
        with pytest.raises(KmsError, match=r"AlreadyExistsException.*the new key arn:aws:kms:\S+ has no alias"):
            await client.create_key(alias="alias/one")
        assert await client.create_alias("alias/third", arn) == arn
        with pytest.raises(KmsError, match="Aliases must refer to keys"):
            await client.create_alias("alias/fourth", "alias/one")
        assert (await client.generate_data_key("alias/third")).key_id == arn
    record = await system.wait_for_audit_record("CreateKey")
    assert record["userIdentity"]["type"] == "Root"


async def test_a_new_key_is_named_if_its_alias_gets_no_reply(system: System) -> None:
    async with system.client(await system.operator()) as client:
        with (
            mock.patch.object(client, "create_alias", side_effect=ReplyTimeoutError("no reply")),
            pytest.raises(ReplyTimeoutError, match="the new key arn:aws:kms:"),
        ):
            await client.create_key(alias="alias/late")


async def test_a_reply_from_the_time_of_a_bus_error_arrives(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    credentials = await system.assume("payments", team="risk")
    bus = mock.Mock(wraps=system.bus, failover_s=0.0)
    broken = mock.AsyncMock()

    async def fail(**_: Any) -> None:
        [request] = await eventually(lambda: read_requests(system, credentials), "a request") or []
        await eventually(lambda: read_replies(system, request), "its reply")
        raise BusUnavailableError("the connection is lost")

    broken.__aenter__.return_value.fetch = fail
    bus.assign.side_effect = [broken, mock.DEFAULT]
    monkeypatch.setattr("sixfold_functions.kms.client.RETRY_S", 0, raising=False)
    async with KmsClient(bus, credentials, clock=system.clock) as client:
        assert await client.generate_data_key("alias/payments", CONTEXT)


async def test_a_change_that_is_not_committed_is_seen_only_by_later_requests_of_its_partition(system: System) -> None:
    engine = await system.process.resources.get(open_engine)
    key_id = (await system.create_key("alias/committed")).rpartition("/")[2]
    alias = AliasChanged(entry="alias/dropped", alias="alias/dropped", key_id=key_id, changed_at_ms=0, created_at_ms=0)
    request = signed_requests.build_request("1", "DeleteAlias")
    caller = engine.build_caller(engine.create_operator_session("test"))
    assert (await engine.perform(request, {"AliasName": alias.alias}, caller, [alias])).changes
    assert alias.alias not in engine.key_store.get_region("local").aliases


async def test_a_request_that_is_handled_again_after_a_crash_creates_no_second_grant(system: System) -> None:
    engine = await system.process.resources.get(open_engine)
    key = await system.create_key("alias/granted")
    caller = engine.build_caller(engine.create_operator_session("test"))
    parameters = {"KeyId": key, "GranteePrincipal": caller.arn, "Operations": ["Decrypt"]}
    requests = [signed_requests.build_request(request_id, "CreateGrant") for request_id in "112"]
    first, repeated, other = [(await engine.perform(request, parameters, caller)).result for request in requests]
    assert first == repeated != other


async def test_loaded_private_keys_are_forgotten_with_the_domain_keys(system: System) -> None:
    engine = await system.process.resources.get(open_engine)
    private = asymmetric.generate("ECC_NIST_P256")
    loaded = engine._build_context(id).loader.load(private)
    assert engine._build_context(id).loader.load(private) is loaded
    (await system.process.resources.get(open_vault)).refresh()
    assert engine._build_context(id).loader.load(private) is not loaded


async def test_a_call_without_a_key_service_ends_with_an_error_that_says_what_to_do(tmp_path: Path) -> None:
    credentials = Credentials(access_key_id="ASIA", secret_access_key="x", session_token="x", expires_at_s=2**40)
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        with pytest.raises(errors.UsageError, match="sixfold up"):
            async with KmsClient(bus, credentials):
                pass
        await bus.create_topics(topics.TOPICS)
        async with KmsClient(bus, credentials, timeout_s=0.1) as client:
            with pytest.raises(ReplyTimeoutError, match=r"`kms\.serve` is running"):
                await client.generate_data_key("alias/payments")
