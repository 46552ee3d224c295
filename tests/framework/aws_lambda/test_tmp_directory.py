"""Concurrent calls of a Lambda handler do not share a fixed path in /tmp."""

from __future__ import annotations

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.framework.sample_events import ONE, Order, orders
from tests.support import lambda_handlers
from tests.support.waiting import deliver, eventually

from sixfold import Context, Retry, function
from sixfold.aws_lambda import invoke, lambda_function, tmp_directory
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.process import Process
from sixfold.testing import Harness, simulation
from sixfold.worker.calls.executor import suspend_time_limit
from sixfold_events.records.type_registry import TypeRegistry


class Calls:
    """Calls of `write_report`, each from a worker of its own. They wait for a server whose socket is in /tmp."""

    def __init__(self, data_dir: Path) -> None:
        self.report = tmp_directory.TMP / f"{uuid.uuid4()}.csv"
        self.socket = self.report.with_suffix(".sock")
        self.waiting: list[asyncio.StreamWriter] = []
        self._data_dir = data_dir

    async def call(self, text: str, concurrency: int = 1) -> object:
        handler = lambda_function(lambda_handlers.write_report, concurrency=concurrency)
        process = Process(name=text, data_dir=self._data_dir, registry=TypeRegistry([]))
        payload = json.dumps({"report": str(self.report), "socket": str(self.socket)})
        try:
            outcome = await invoke.call(handler, payload.encode(), process=process, request_id=text)
        finally:
            await process.resources.close()
        return json.loads(outcome.body)

    async def respond(self, count: int) -> None:
        await eventually(lambda: len(self.waiting) >= count, "the calls have written their file")
        while self.waiting:
            self.waiting.pop().close()


@pytest.fixture
async def calls(tmp_path: Path) -> AsyncIterator[Calls]:
    calls = Calls(tmp_path)
    async with await asyncio.start_unix_server(lambda _, writer: calls.waiting.append(writer), calls.socket):
        yield calls
    calls.socket.unlink(missing_ok=True)
    calls.report.unlink(missing_ok=True)


@pytest.mark.needs("bwrap")
async def test_concurrent_calls_have_their_own_tmp(calls: Calls) -> None:
    calls.report.write_text("of the machine")
    results = asyncio.gather(calls.call("a"), calls.call("b"))
    await calls.respond(2)
    assert list(await results) == ["a", "b"]
    assert calls.report.read_text() == "of the machine"


@pytest.mark.parametrize("obstacle", ["namespaces", "working directory"])
async def test_calls_that_share_tmp_take_turns(
    calls: Calls, obstacle: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if obstacle == "namespaces":
        request.getfixturevalue("bubblewrap_fails")
    else:
        monkeypatch.chdir(tmp_directory.TMP)
    turns = tmp_directory.Turns(f"{lambda_handlers.__file__}:write_report")
    results = asyncio.gather(calls.call("a"), calls.call("b"))
    await eventually(lambda: calls.waiting and is_held(turns._next), "one call runs, and one waits for it")
    await calls.respond(1)
    await calls.respond(1)
    assert list(await results) == ["a", "b"]


def is_held(lock: FileLock) -> bool:
    try:
        lock.acquire()
    except LockHeldError:
        return True
    lock.release()
    return False


@pytest.mark.usefixtures("bubblewrap_fails")
async def test_the_user_can_request_concurrent_calls_that_share_tmp(calls: Calls) -> None:
    results = asyncio.gather(calls.call("a", concurrency=2), calls.call("b", concurrency=2))
    await calls.respond(2)
    assert len(set(await results)) == 1


def test_the_time_limit_starts_after_the_wait_for_a_turn() -> None:
    @function(on=Order, timeout_s=2, retry=Retry(attempts_max=1))
    async def wait(order: Order, ctx: Context) -> None:
        with suspend_time_limit(ctx.process.clock):
            await asyncio.sleep(3)
        await asyncio.sleep(1 + 2 * order.number)

    async def scenario() -> None:
        async with Harness(wait, clock=simulation.VirtualClock(), topics=ONE) as harness:
            await deliver(harness, *orders(2))
            assert [letter.offset for letter in await harness.dead_letters(wait)] == [1]

    simulation.run(scenario())
