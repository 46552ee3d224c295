"""`iam.calls`: every call is there before its response is sent, and what cannot be written is rejected."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.cloud.kms.local_system import CAPABILITIES
from tests.support import buses
from tests.support.records import read_all

from sixfold import errors
from sixfold.bus.base import TopicSpec
from sixfold.catalog import Catalog
from sixfold.gateway.app import create_app
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.machine import clock as clocks
from sixfold.network import credentials
from sixfold.process import Process
from sixfold.testing import ManualClock
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.iam import admin, api_call, directory
from sixfold_functions.iam.capability import capability as identity_capability
from sixfold_functions.iam.sts.service import StsService
from sixfold_functions.iam.tokens import development_issuer
from sixfold_functions.iam.topics import TOPICS
from sixfold_functions.shared.aws import endpoint
from sixfold_functions.shared.root_key import root_key

ASSUME = {
    "Action": "AssumeRoleWithWebIdentity",
    "Version": "2011-06-15",
    "RoleArn": "arn:aws:iam::000000000000:role/payments",
    "RoleSessionName": "batch",
}
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


@contextlib.asynccontextmanager
async def open_process(directory: Path, specs: Sequence[TopicSpec] = TOPICS) -> AsyncIterator[Process]:
    """A process with a bus that has these topics."""
    async with buses.open_bus(buses.BusLocation("embedded:", directory)) as bus:
        await bus.create_topics(specs)
        process = Process(name="test", data_dir=directory, registry=Catalog(CAPABILITIES).registry, bus=bus)
        yield process
        await process.resources.close()


@contextlib.asynccontextmanager
async def open_http(process: Process, *, operator: bool = False) -> AsyncIterator[httpx.AsyncClient]:
    """A client of a gateway with identity's routes."""
    headers = {}
    if operator:
        headers["Authorization"] = f"Bearer {credentials.read_token(credentials.bootstrap(process.data_dir))}"
    app = create_app(process, [identity_capability], "http://gateway")
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://gateway", headers=headers) as http:
        yield http


async def read_calls(process: Process) -> list[IamCallRecorded]:
    records = await read_all(process.require_bus(), "iam.calls")
    events = [process.registry.decode(record.value, record.headers) for record in records]
    return [event for event in events if isinstance(event, IamCallRecorded)]


async def test_a_call_that_no_operation_takes_is_recorded_without_its_content(tmp_path: Path) -> None:
    secret = "hunter2" * 10
    async with open_process(tmp_path) as process:
        async with open_http(process) as http:
            await http.post("/", data={"Action": "GetCallerIdentity", "Version": "2011-06-15", "Password": secret})
            await http.post("/", data={"Action": "x" * 5000})
            await http.post("/", json={"Password": secret}, headers={"X-Amz-Target": "TrentService.ListKeys"})
            await http.post("/", content=b"a=1&a=" + secret.encode(), headers=FORM)
        async with open_http(process, operator=True) as http:
            await http.post("/", data={"Action": "DecodeAuthorizationMessage", "Version": "2011-06-15"})
        records = await read_calls(process)
        raw = b"".join(record.value or b"" for record in await read_all(process.require_bus(), "iam.calls"))
    assert [(record.action, record.principal, record.error_code) for record in records] == [
        ("GetCallerIdentity", "", "MissingAuthenticationToken"),
        ("x" * endpoint.NAME_CHARS_MAX, "", "MissingAuthenticationToken"),
        ("ListKeys", "", "MissingAuthenticationTokenException"),
        ("Unknown", "", "MalformedQueryString"),
        ("DecodeAuthorizationMessage", "operator", "InvalidAction"),
    ]
    assert secret.encode() not in raw
    assert len(raw) < 3000


@pytest.mark.parametrize("form", [{"Action": "GetCallerIdentity"}, {**ASSUME, "WebIdentityToken": "a.b.c"}])
async def test_rejection_that_cannot_be_recorded_returns_503(tmp_path: Path, form: dict[str, str]) -> None:
    async with open_process(tmp_path, ()) as process, open_http(process) as http:
        response = await http.post("/", data=form)
    assert response.status_code == 503
    assert "cannot be recorded" in response.text


async def test_a_session_that_cannot_be_written_is_rejected(tmp_path: Path) -> None:
    async with open_process(tmp_path, ()) as process, open_http(process, operator=True) as http:
        response = await http.post("/identity/operator-session")
    assert (response.status_code, "SecretAccessKey" in response.text) == (503, False)
    assert "cannot be recorded" in response.text


async def test_an_operators_session_that_a_sealed_root_key_rejects_is_recorded(tmp_path: Path) -> None:
    root_key.get_file_path(tmp_path).parent.mkdir()
    root_key.get_file_path(tmp_path).write_text("damaged")
    async with open_process(tmp_path) as process, open_http(process, operator=True) as http:
        assert (await http.post("/identity/operator-session")).status_code == 503
        [record] = await read_calls(process)
    assert (record.action, record.principal, record.error_code) == ("GetSessionToken", "operator", "ServiceUnavailable")
    assert not record.access_key_id


async def test_registering_an_issuer_is_recorded(tmp_path: Path) -> None:
    issuer = development_issuer.format_issuer_url("local")
    async with open_process(tmp_path) as process:
        jwks = development_issuer.create(tmp_path, "local")
        await admin.register_issuer(process, issuer, audiences=["sixfold"], jwks=jwks)
        records = [(record.service, record.action, record.principal) for record in await read_calls(process)]
    assert records == [("iam", "CreateOpenIDConnectProvider", "operator")]


async def test_registering_an_issuer_excludes_or_reports_a_concurrent_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer = development_issuer.format_issuer_url("local")
    jwks = development_issuer.create(tmp_path, "local")

    async def publish_second(*arguments: Any) -> None:
        monkeypatch.undo()
        assert not directory.create_change_lock(process).try_acquire(), "this machine's other commands wait"
        await api_call.publish_change(*arguments)  # another machine's change
        await api_call.publish_change(*arguments)

    monkeypatch.setattr(api_call, "publish_change", publish_second)
    async with open_process(tmp_path) as process:
        with pytest.raises(errors.UsageError, match="another machine changed the issuer"):
            await admin.register_issuer(process, issuer, audiences=["sixfold"], jwks=jwks)


async def test_a_call_that_ends_in_a_fault_is_recorded(tmp_path: Path) -> None:
    def broken(_: int) -> bytes:
        raise OSError("no entropy")

    async with open_process(tmp_path) as process:
        parameters = {**ASSUME, "WebIdentityToken": "a.b.c"}
        call = Call("call", "sts", "AssumeRoleWithWebIdentity", parameters, None, "127.0.0.1", "a test", "", False)
        with pytest.raises(OSError, match="no entropy"):
            await StsService(process, broken).assume_role_with_web_identity(call)
        assert [record.error_code for record in await read_calls(process)] == ["InternalFailure"]


async def test_worthless_tokens_do_not_fill_the_trail(tmp_path: Path) -> None:
    async with open_process(tmp_path) as process:
        async with open_http(process) as http:
            for _ in range(3 * api_call.WINDOW_RECORDS_MAX):
                response = await http.post("/", data={**ASSUME, "WebIdentityToken": "a.b.c"})
                assert response.status_code == 400
        assert len(await read_calls(process)) == api_call.WINDOW_RECORDS_MAX


def anonymous(number: int, principal: str = "") -> IamCallRecorded:
    return IamCallRecorded(
        call_id=str(number),
        action="Unknown",
        principal=principal,
        resource="",
        called_at_ms=0,
        error_code="MissingAuthenticationToken",
    )


async def test_a_flood_of_anonymous_calls_is_counted_not_copied() -> None:
    """A count that cannot be written is part of the next one."""
    clock = ManualClock()
    written = list[IamCallRecorded]()
    down = False

    async def publish(call: IamCallRecorded) -> None:
        if down:
            raise AwsError("ServiceUnavailable", "the log is down")
        written.append(call)

    log = api_call.RejectedCallLog(publish, clock)
    for number in range(1000):
        await log.record(anonymous(number))
    assert len(written) == api_call.WINDOW_RECORDS_MAX
    await log.record(anonymous(1, "operator"))
    assert written.pop().principal == "operator"
    await advance_clock(clock, api_call.WINDOW_S)
    assert written[-1].action == api_call.SUMMARY_ACTION
    assert written[-1].error_message.startswith(f"{1000 - api_call.WINDOW_RECORDS_MAX} more")
    for number in range(api_call.WINDOW_RECORDS_MAX + 1):
        await log.record(anonymous(number))
    down = True
    await advance_clock(clock, api_call.WINDOW_S)
    down = False
    await log.close()
    assert written[-1].error_message.startswith("1 more")
    assert len(written) == 2 * (api_call.WINDOW_RECORDS_MAX + 1)


async def advance_clock(clock: ManualClock, seconds: float) -> None:
    """Let `seconds` pass, and the woken tasks finish."""
    real = clocks.SystemClock()
    await real.sleep(0)
    clock.advance(seconds)
    for _ in range(5):
        await real.sleep(0)
