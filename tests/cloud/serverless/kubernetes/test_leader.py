"""Only the leading controller writes the catalog, and it applies each request at most once. On a real Kafka."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from msgspec.structs import replace
from tests.cloud.serverless import hosts
from tests.cloud.serverless.test_release_plan import DRAFT
from tests.support import naming
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.bus.base import BusError, NewRecord, TopicPartition
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.catalog import APPLICATIONS, EVENTS, RELEASES, STORE, VERSIONS, ForeignCatalogError
from sixfold_functions.serverless.kubernetes import leader as leaders
from sixfold_functions.serverless.model import Application, Release, ReleaseState
from sixfold_functions.serverless.requests import requests
from sixfold_functions.serverless.requests.plan import ConflictError
from sixfold_functions.shared.catalog import open_writer

pytestmark = [pytest.mark.slow, pytest.mark.kafka]

SHOP = Application(name="shop", id="a", kind="module", created_at_ms=0)
OPEN = Release(id="r", application="shop", state=ReleaseState.CANARY, started_at_ms=0)


class Controller(NamedTuple):
    process: Process
    task: asyncio.Task[None]
    is_elected: asyncio.Event


OpenProcess = Callable[[], contextlib.AbstractAsyncContextManager[Process]]


@pytest.fixture
def open_process(
    kafka_bootstrap: str, tmp_path: Path, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> OpenProcess:
    """Each process has a data directory of its own, as on another machine."""
    hosts.rename_topics(names(""), monkeypatch.setattr)
    partition = TopicPartition(names("requests"), 0)
    monkeypatch.setattr(requests, "TOPIC", replace(requests.TOPIC, name=partition.topic))
    monkeypatch.setattr(requests, "PARTITION", partition)
    monkeypatch.setattr(leaders, "PARTITION", partition)
    monkeypatch.setattr(leaders, "GROUP", names("controllers"))

    @contextlib.asynccontextmanager
    async def open_one() -> AsyncIterator[Process]:
        data_dir = Path(tempfile.mkdtemp(dir=tmp_path))
        async with open_bus(f"kafka://{kafka_bootstrap}", data_dir=data_dir) as bus:
            process = Process(name="test", data_dir=data_dir, registry=TypeRegistry(EVENTS), bus=bus)
            try:
                yield process
            finally:
                await process.resources.close()

    return open_one


@contextlib.asynccontextmanager
async def run_controller(open_process: OpenProcess, member: str, namespace: str = "shop") -> AsyncIterator[Controller]:
    async with open_process() as process:
        leader = leaders.Leader(process, namespace)
        process.resources.provide(open_writer, leader)
        is_elected = asyncio.Event()

        async def run() -> None:
            await leader.wait_for_election()
            is_elected.set()
            await leader.serve()

        async with leader.open(member):
            task = asyncio.create_task(run())
            try:
                yield Controller(process, task, is_elected)
            finally:
                await cancel_and_wait(task)


async def increment(process: Process) -> None:
    async with STORE.lock(process) as catalog:
        application = catalog[APPLICATIONS].get("shop", SHOP)
        await STORE.write(
            process, APPLICATIONS.put("shop", replace(application, last_number=application.last_number + 1))
        )


@pytest.mark.integrity
async def test_a_former_leader_cannot_write_what_it_has_decided_before(open_process: OpenProcess) -> None:
    async with run_controller(open_process, "pod") as first:
        await eventually(first.is_elected.is_set, "the first controller leads")
        await increment(first.process)
        async with STORE.lock(first.process), run_controller(open_process, "pod") as second:
            await eventually(second.is_elected.is_set, "the second controller takes over")
            await increment(second.process)

            with pytest.raises(BusError):
                await STORE.write(first.process, APPLICATIONS.put("shop", replace(SHOP, last_number=99)))

            await increment(second.process)
            assert (await STORE.read(second.process))[APPLICATIONS]["shop"].last_number == 3
            await eventually(first.task.done, "the first controller ends")


@pytest.mark.integrity
async def test_a_second_controller_stands_by_until_the_first_one_ends(open_process: OpenProcess) -> None:
    async with contextlib.AsyncExitStack() as first_stack:
        first = await first_stack.enter_async_context(run_controller(open_process, "old"))
        await eventually(first.is_elected.is_set, "the first controller leads")
        async with run_controller(open_process, "new") as second:

            async def has_written_beside_both() -> bool:
                members = await first.process.require_bus().list_members(leaders.GROUP)
                with contextlib.suppress(BusError):  # during the rebalance
                    await increment(first.process)
                    return len(members) == 2
                return False

            await eventually(has_written_beside_both, "the first controller still writes")
            with pytest.raises(BusError):
                await increment(second.process)
            assert not second.is_elected.is_set()

            await first_stack.aclose()
            await eventually(second.is_elected.is_set, "the second controller takes over")
            await increment(second.process)


async def test_users_change_the_catalog_only_by_requests(open_process: OpenProcess) -> None:
    async with run_controller(open_process, "pod") as controller, open_process() as user:
        await eventually(controller.is_elected.is_set, "the controller leads")
        image = replace(DRAFT, code=replace(DRAFT.code, image="shop:1"))
        stored = [APPLICATIONS.put("shop", SHOP), VERSIONS.put("shop/1", image), RELEASES.put(OPEN.id, OPEN)]
        await STORE.write(controller.process, *stored)
        late = msgspec.json.encode(requests.Call("late", requests.Decide(OPEN.id, "abort", "nobody waits")))
        topic = requests.TOPIC.name
        now_ms = round(user.clock.now() * 1000)
        await user.require_bus().publish([NewRecord(topic, b"{"), NewRecord(topic, late, timestamp_ms=now_ms - 60_000)])

        with pytest.raises(ForeignCatalogError, match="namespace shop"):
            await increment(user)
        with pytest.raises(ConflictError, match="another release of shop is running"):
            await requests.submit(user, requests.Delete("shop", SHOP.id))
        for _ in range(2):
            await requests.submit(user, requests.Decide(OPEN.id, "promote"))
            assert (await STORE.read(user))[RELEASES][OPEN.id] == replace(OPEN, decision="promote")
        with pytest.raises(UsageError, match="run in the namespace shop, not in other"):
            async with run_controller(open_process, "foreign", "other"):
                pass
