"""The host runs the workers that the catalog asks for, with real processes on both buses."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from tests.cloud.serverless.hosts import Host
from tests.framework.cli.commands import Sixfold
from tests.support import leftovers, naming
from tests.support.waiting import collect, eventually, wait_until_equal

from sixfold.bus.base import Consumer, NewRecord, TopicPartition, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.cli.functions import read_latest_reports
from sixfold.gateway.function_status import summarize_reports
from sixfold_functions.serverless import changes, checks, launch
from sixfold_functions.serverless.catalog import STORE
from sixfold_functions.serverless.host import fork_server, local
from sixfold_functions.serverless.model import Canary, Declaration, Version
from sixfold_functions.shared.stores import content_store

pytestmark = pytest.mark.slow

PARTITIONS = 3
KEYS = {select_partition(b"%d" % number, PARTITIONS): b"%d" % number for number in range(20)}
"""A customer for each partition."""
SOURCE = """
import os
from sixfold import Context, Event, function

class Placed(Event, topic="{orders}", key="customer", format="json"):
    customer: str

class Counted(Event, topic="{counts}", key="customer", format="json"):
    customer: str
    total: int
    label: str

label = lambda: "{label}"
{prelude}

@function(name="{function}", on=Placed, emits=Counted, tables="totals", delivery="exactly-once", {options})
async def count(order: Placed, ctx: Context) -> None:
    print("counting", order.customer)
    totals = ctx.table("totals")
    total = await totals.get(order.customer, 0) + 1
    totals.put(order.customer, total)
    ctx.emit(Counted(customer=order.customer, total=total, label=label()))
"""
LATE_IMPORTS = """
import sys
preloaded = set()
os.register_at_fork(after_in_child=lambda: preloaded.update(sys.modules))
label = lambda: " ".join(["one", *(name for name in sys.modules.keys() - preloaded if "sixfold" in name or "kafka" in name)])
"""
"""Adds to the label what the worker has imported after its fork, because that would slow down each cold start."""
embedded_only = pytest.mark.parametrize("bus_location", ["embedded"], indirect=True)


class Count(msgspec.Struct):
    customer: str
    total: int
    label: str


@dataclass
class Shop:
    """An application that counts the orders of one customer in each partition."""

    host: Host
    function: str
    orders: str
    counts: str
    consumer: Consumer
    rounds: int = 0

    async def publish_version(self, label: str, prelude: str = "", *, options: str = "", workers: int = 1) -> Version:
        names = {"orders": self.orders, "counts": self.counts, "function": self.function}
        declaration = Declaration(
            name=self.function, topics=(self.orders,), workers_min=workers, workers_max=workers or 1
        )
        source = SOURCE.format(label=label, prelude=prelude, options=options, **names)
        return await self.host.publish_version(source, [declaration])

    async def order(self) -> list[str]:
        """Publishes an order to each partition, and checks the totals. Returns the labels of the results."""
        self.rounds += 1
        orders = [NewRecord(self.orders, b'{"customer":"%s"}' % key, key) for key in KEYS.values()]
        await self.host.process.require_bus().publish(orders)
        records = await collect(self.consumer, PARTITIONS)
        counts = [msgspec.json.decode(record.value or b"", type=Count) for record in records]
        assert [count.total for count in counts] == [self.rounds] * PARTITIONS
        return [
            count.label
            for count in sorted(counts, key=lambda count: select_partition(count.customer.encode(), PARTITIONS))
        ]

    async def summarize(self) -> tuple[str, str]:
        """Returns the status and its reason, as `sixfold status` shows them."""
        return summarize_reports((await read_latest_reports(self.host.process)).get(self.function, []))

    async def wait_for_pid(self, *, other_than: int = 0) -> int:
        """Returns the pid of the first worker, once it runs."""
        status = await self.host.wait_for(
            self.function,
            lambda status: any(worker.state == "running" and worker.pid != other_than for worker in status.workers),
        )
        assert status.workers[0].pid is not None
        return status.workers[0].pid


@pytest.fixture
async def shop(host: Host, names: naming.Names) -> AsyncIterator[Shop]:
    bus = host.process.require_bus()
    orders = names("orders")
    counts = names("counts")
    await bus.create_topics([TopicSpec(name=orders, partitions=PARTITIONS), TopicSpec(name=counts, partitions=1)])
    async with bus.assign([TopicPartition(counts, 0)]) as consumer:
        yield Shop(host, names("count"), orders, counts, consumer)


def read_parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@pytest.mark.integrity
async def test_a_canary_and_then_a_new_version_take_over_partitions_with_their_state(shop: Shop) -> None:
    host = shop.host
    first = await shop.publish_version("one", LATE_IMPORTS)
    second = await shop.publish_version("two")
    await host.release(first)
    assert await shop.order() == ["one", "one", "one"]
    first_server = read_parent(await shop.wait_for_pid())

    await host.release(first, Canary(number=second.number, weight=0.3, partitions=(1,)))
    assert await shop.order() == ["one", "two", "one"]

    await host.release(second)
    assert await shop.order() == ["two", "two", "two"]
    await eventually(lambda: not leftovers.is_alive(first_server), "the fork server of the old version ends")
    await eventually(lambda: "counting " in host.read_logs(f"released.{shop.function}.*"), "the log has the output")

    assert await host.stop() == 0
    assert not leftovers.find_processes(host.process.data_dir)
    assert await host.process.require_bus().list_members(shop.function) == []


@pytest.mark.parametrize(
    "bus_location",
    [pytest.param("embedded", marks=pytest.mark.long), pytest.param("kafka", marks=pytest.mark.kafka)],
    indirect=True,
)
@pytest.mark.integrity
async def test_work_continues_after_a_kill_of_a_worker_of_its_fork_server_and_of_the_host(shop: Shop) -> None:
    """On Kafka, each wait is shorter than the session of a killed member, even of one whose name is not used again."""
    await kill_each_process(shop)


@pytest.mark.long
@embedded_only
@pytest.mark.usefixtures("bubblewrap_fails")
async def test_a_kill_leaves_no_orphan_without_a_sandbox(shop: Shop) -> None:
    await shop.host.stop()
    await shop.host.start()  # with the PATH of the fixture
    await kill_each_process(shop)
    assert read_parent(read_parent(await shop.wait_for_pid())) == shop.host.pid


async def kill_each_process(shop: Shop) -> None:
    host = shop.host

    async def has_one_report() -> bool:
        return len((await read_latest_reports(host.process))[shop.function]) == 1

    await host.release(await shop.publish_version("one"))
    await host.release(await shop.publish_version("two"))  # its worker has the second name
    for find_victim in (lambda pid: pid, read_parent):
        pid = await shop.wait_for_pid()
        os.kill(find_victim(pid), signal.SIGKILL)
        await shop.wait_for_pid(other_than=pid)
        assert not leftovers.is_alive(pid)
        assert await shop.order() == ["two"] * PARTITIONS

    pid = await shop.wait_for_pid()
    server = read_parent(pid)
    await host.stop(kill=True)
    await eventually(lambda: not leftovers.is_alive(pid) and not leftovers.is_alive(server), "no orphan is left")
    await host.start()
    assert await shop.order() == ["two"] * PARTITIONS
    assert await shop.wait_for_pid(other_than=pid)
    await eventually(has_one_report, "the reports of the killed workers have ended", 20)


BROKEN_RESOURCE = """
async def connect():
    raise OSError("no database")
    yield
"""


@embedded_only
@pytest.mark.parametrize(
    ("prelude", "options", "reason"),
    [
        (BROKEN_RESOURCE, "resources=[connect]", "no database"),
        pytest.param("raise KeyError('URL')", "", "KeyError: 'URL'", marks=pytest.mark.long),
        pytest.param("print('goodbye'); os._exit(3)", "", "exit code 3: goodbye", marks=pytest.mark.long),
    ],
    ids=["resource", "import", "exit"],
)
async def test_the_old_workers_continue_while_the_new_ones_do_not_start(
    shop: Shop, prelude: str, options: str, reason: str
) -> None:
    host = shop.host
    first = await shop.publish_version("one")
    await host.release(first)
    pid = await shop.wait_for_pid()

    await host.move_alias(await shop.publish_version("two", prelude, options=options))
    status = await host.wait_for(shop.function, lambda status: status.problem)
    assert reason in status.problem
    assert (status.applied_revision, status.wanted_revision, status.workers[0].pid) == (1, 2, pid)
    assert await shop.order() == ["one"] * PARTITIONS
    await wait_until_equal(shop.summarize, ("halted", status.problem))
    assert (await read_latest_reports(host.process))[shop.function][-1].tables == ["totals"]
    [problem] = [problem async for problem in checks.check_applications(host.process)]
    assert reason in problem.description
    printed = await asyncio.to_thread(Sixfold(host.process.data_dir).run_ok, "logs", shop.function)
    assert reason in printed

    await host.release(first)
    assert not (await host.wait_for(shop.function, lambda status: len(status.workers) == 1)).problem
    await wait_until_equal(shop.summarize, ("ok", ""))
    assert not [problem async for problem in checks.check_applications(host.process)]

    code = content_store.get_store(host.process.data_dir).directory / first.code.digest
    moved = code.rename(code.with_suffix(".lost"))
    [problem] = [problem async for problem in checks.check_functions(host.process)]
    moved.rename(code)
    assert f"the code of version {first.number} of {first.application} is not in" in problem.description


@embedded_only
@pytest.mark.parametrize(
    ("prelude", "cause"),
    [
        ("import random; own = random.Random(); label = lambda: str(own.getrandbits(64))", "a random number generator"),
        pytest.param("import random; label = lambda: str(random.getrandbits(64))", "", marks=pytest.mark.long),
        pytest.param(
            "import socket; own = socket.socket(); label = lambda: str(os.fstat(own.fileno()).st_ino)",
            "an open socket or file",
            marks=pytest.mark.long,
        ),
        pytest.param(
            "import threading; own = threading.Thread(target=threading.Event().wait, daemon=True); own.start()\n"
            "label = lambda: str(os.getpid() if own.is_alive() else 0)",
            "a thread",
            marks=pytest.mark.long,
        ),
    ],
    ids=["generator", "global-generator", "socket", "thread"],
)
async def test_workers_do_not_share_what_the_import_has_created(shop: Shop, prelude: str, cause: str) -> None:
    with_fixed_label = f"{prelude}\nimport functools; label = functools.cache(label)"
    await shop.host.release(await shop.publish_version("", with_fixed_label, workers=PARTITIONS))

    async def count_labels() -> int:
        return len(set(await shop.order()))

    await wait_until_equal(count_labels, PARTITIONS)  # the last rebalance may still run
    assert re.findall("the import has left (.*), so", shop.host.read_logs("forkserver.*")) == [cause] * bool(cause)


@pytest.mark.long
@embedded_only
async def test_an_unused_fork_server_ends_and_is_started_again(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    version = await host.publish_version(
        "from sixfold import App, Event\nclass A(Event): a: int\napp = App('shop', events=[A])", []
    )
    monkeypatch.setenv(fork_server.IDLE_VARIABLE, "0.01")
    pool = await host.process.resources.get(local.open_fork_servers)
    async with pool.acquire(version) as first, pool.acquire(version) as same:
        assert same is first
    await eventually(lambda: first.server.returncode is not None, "the fork server ends")
    async with pool.acquire(version) as second:
        assert second.server.returncode is None


@pytest.mark.long
@pytest.mark.parametrize("bus_location", [pytest.param("kafka", marks=pytest.mark.kafka)], indirect=True)
async def test_doctor_warns_of_a_group_delay_only_if_a_function_can_sleep(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = shop.host
    assert await host.process.require_bus().read_broker_setting(checks.GROUP_DELAY) is not None
    monkeypatch.setattr(checks, "GROUP_DELAY", "group.min.session.timeout.ms")  # which no broker sets to 0
    for workers_min, warnings in ((1, 0), (0, 1)):
        version = await shop.publish_version("one", workers=workers_min)
        await host.release(version)
        problems = [problem async for problem in checks.check_functions(host.process)]
        assert [problem.is_warning and shop.function in problem.description for problem in problems] == [
            True
        ] * warnings


@pytest.mark.long
@embedded_only
async def test_a_deleted_application_leaves_no_process_status_or_data(shop: Shop) -> None:
    host = shop.host
    version = await shop.publish_version("one")
    await host.release(version)
    server = read_parent(await shop.wait_for_pid())
    data_dir = host.process.data_dir / launch.DATA / version.application_id
    assert data_dir.is_dir()

    await STORE.write(host.process, *changes.delete_application(await STORE.read(host.process), "shop"))

    await eventually(lambda: not data_dir.exists() and not leftovers.is_alive(server), "everything is removed")
    await wait_until_equal(lambda: host.read_status(shop.function), None)


@embedded_only
async def test_a_worker_that_finds_no_bus_at_its_start_has_not_crashed(shop: Shop) -> None:
    prelude = """
from unittest import mock
from sixfold.bus.base import BusUnavailableError
mock.patch("sixfold.worker.lifecycle.create_client_topics", side_effect=BusUnavailableError("no leader")).start()
"""
    await shop.host.move_alias(await shop.publish_version("one", prelude))
    status = await shop.host.wait_for(shop.function, lambda status: any(worker.reason for worker in status.workers))
    assert [(worker.reason, worker.crashes) for worker in status.workers] == [("no leader", 0)]
    assert status.applied_revision != status.wanted_revision
