"""The limit on failed logins."""

from __future__ import annotations

import asyncio
import base64
import collections
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
from starlette.responses import Response
from starlette.types import Receive, Scope, Send
from tests.framework.gateway.conftest import running

from sixfold.gateway import login_limit
from sixfold.gateway.login_limit import FAILURES_MAX
from sixfold.machine import clock as clocks
from sixfold.network.gateway_client import Signature


class StoppedClock(clocks.SystemClock):
    """Its time moves only when a test sets it. A sleep ends when `may_wake` is set."""

    now_s = 0.0

    def __init__(self) -> None:
        super().__init__()
        self.may_wake = asyncio.Event()

    def monotonic(self) -> float:
        return self.now_s

    async def sleep(self, seconds: float) -> None:
        await self.may_wake.wait()


def encode_basic(user: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"


def encode_signature(access_key: str, number: int) -> str:
    scope = f"Credential={access_key}/20260101/local/kms/aws4_request"
    return f"AWS4-HMAC-SHA256 {scope}, SignedHeaders=host;x-amz-date, Signature={number:064x}"


GUESSES: dict[str, Callable[[int], str]] = {
    "bearer": lambda number: f"Bearer {number}",
    "basic, with many user names": lambda number: encode_basic(f"user-{number}", str(number)),
    "git": lambda number: encode_basic("AKIAVICTIM", f"20260101T000000Z{number:064x}"),
    "signature": lambda number: encode_signature("AKIAVICTIM", number),
}


@pytest.mark.parametrize("kind", GUESSES)
@pytest.mark.parametrize("address", ["192.0.2.7", "2001:db8::{:x}"])
async def test_guesses_are_limited_and_valid_callers_at_the_same_address_are_not(kind: str, address: str) -> None:
    valid = ["Bearer known", encode_signature("AKIAOTHER", 0), encode_basic("AKIANEW", f"20260101T000000Z{0:064x}")]
    clock = StoppedClock()
    checked = list[str]()

    async def authenticate(scope: Scope, receive: Receive, send: Send) -> None:
        header = dict(scope["headers"]).get(b"authorization", b"").decode()
        checked.append(header)
        scope["principal"] = "ada" if header in valid else None
        await Response(status_code=200 if header in valid else 401)(scope, receive, send)

    app = login_limit.LoginLimit(authenticate, clock)

    async def get_status(header: str, client: str) -> int:
        transport = httpx.ASGITransport(app, client=(client, 1))
        request = httpx.Request("GET", "http://gateway/x", headers={"Authorization": header} if header else {})
        return (await transport.handle_async_request(request)).status_code

    assert {await get_status("", address.format(1)) for _ in range(2 * FAILURES_MAX)} == {401}  # as git begins
    assert await get_status(valid[0], address.format(1)) == 200
    checked.clear()
    flood = [asyncio.create_task(get_status(GUESSES[kind](number), address.format(number))) for number in range(1, 101)]
    await asyncio.wait(flood[FAILURES_MAX + login_limit.WAITING_PER_IDENTITY_MAX :])
    assert len(checked) == FAILURES_MAX
    assert [await get_status(header, address.format(1)) for header in ("", *valid)] == [401, 200, 200, 200]
    assert await get_status(GUESSES[kind](0), "198.51.100.1") == 401
    clock.may_wake.set()
    assert collections.Counter(await asyncio.gather(*flood)) == {401: FAILURES_MAX, 429: 100 - FAILURES_MAX}
    clock.now_s += login_limit.FAILURE_INTERVAL_S
    assert [await get_status(GUESSES[kind](0), address.format(1)) for _ in range(2)] == [401, 429]


def test_failures_of_many_addresses_take_bounded_memory() -> None:
    counter = login_limit.FailureCounter(StoppedClock())
    for number in range(2 * login_limit.ENTRIES_MAX):
        counter.add(number)
    assert len(counter) == login_limit.ENTRIES_MAX


async def test_each_kind_of_failed_login_counts_at_the_gateway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_limit, "FAILURES_MAX", 4)
    monkeypatch.setattr(login_limit, "FAILURE_INTERVAL_S", 3600.0)
    monkeypatch.setattr(login_limit, "DELAY_S", 0.0)
    async with running(tmp_path) as gateway:
        http = gateway.anonymous
        bearer = {"Authorization": "Bearer wrong"}
        for expected in ([401, 401, 403, 401], [429] * 4):
            responses = [
                await http.get("/functions", headers=bearer),
                await http.get("/git/web/info/refs", auth=("ada", "wrong")),
                await http.post("/", auth=Signature("bootstrap", "wrong")),
                await http.post("/dashboard/api/session", headers=bearer),
            ]
            assert [response.status_code for response in responses] == expected
        assert (await gateway.operator.get("/functions")).status_code == 200
        assert (await http.get("/functions", auth=Signature("bootstrap", gateway.token))).status_code == 200
