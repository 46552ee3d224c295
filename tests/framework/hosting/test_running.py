"""`App.running`: functions inside another program's event loop."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import structlog
from tests.framework.hosting.shop import create_shop
from tests.support import buses, naming
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import App, Context, Event, FunctionStoppedError, Publisher, SyncContext, function
from sixfold.bus import Bus, TopicSpec, open_bus
from sixfold.capability import FormatError
from sixfold.client import hosting
from sixfold.declaration.functions import DuplicateFunctionError
from sixfold.errors import DeclarationError, UsageError
from sixfold.invocation.resources import ResourceError
from sixfold.supervisor import formats
from sixfold.telemetry import logs
from sixfold.worker.calls import handler_call


class Ping(Event, key="name"):
    name: str


class Pong(Event, key="name"):
    name: str


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


async def test_the_app_runs_on_the_bus_of_the_environment(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SIXFOLD_BUS", bus_location.url)
    monkeypatch.setenv("SIXFOLD_DATA_DIR", str(bus_location.data_dir))
    shop = create_shop(names(""))
    async with shop.app.running() as client:
        client.check()
        await client.publish(shop.view(page="home"))
        await asyncio.to_thread(shop.app.sync_client().publish, shop.order(customer="ada"))
        shop.app.sync_client().close()
        assert await client.request(shop.order(customer="ada"), timeout_s=100) == shop.count.replies[0](orders=2)
    async with shop.app.client() as client:
        assert await client.table(shop.count, "orders").scan() == [("ada", 2)]
    assert open_bus().url == bus_location.url
    assert await bus.count_partitions([names("views")]) == {names("views"): 3}
    assert not (tmp_path / ".sixfold").exists()


async def test_the_host_keeps_its_signals_logging_and_garbage_collector(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    def read_host_settings() -> object:
        signals = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]
        return signals, [*logging.root.handlers], logging.root.level, gc.get_threshold()

    caplog.set_level(logging.INFO, "sixfold")
    threshold = gc.get_threshold()
    gc.set_threshold(701)  # another test may have set Sixfold's value
    before = read_host_settings()
    try:
        async with create_shop().app.running():
            assert read_host_settings() == before
            structlog.get_logger().info("a line of the host")
    finally:
        gc.set_threshold(*threshold)
    (line,) = capsys.readouterr().out.splitlines()
    assert "a line of the host" in line
    assert "created a topic action='topic.created' topic='orders' partitions=2" in caplog.messages


async def test_the_end_waits_for_a_running_handler_and_commits_its_result() -> None:
    started = asyncio.Event()
    released = asyncio.Event()

    @function(on=Ping, tables="seen")
    async def wait(ping: Ping, ctx: Context) -> None:
        started.set()
        await ctx.process.stopping.wait()
        await released.wait()
        ctx.table("seen").put(ping.name, True)

    app = App("waiting", (wait,))
    with pytest.raises(KeyError):  # noqa: PT012
        async with app.running() as client:
            await client.publish(Ping(name="ada"))
            await started.wait()
            asyncio.get_running_loop().call_later(0.05, released.set)
            raise KeyError("the host fails")
    async with app.client() as client:
        assert await client.table(wait, "seen").get("ada") is True


async def test_a_function_that_starts_at_the_end_gets_the_first_event(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosting, "_START_POLL_INTERVAL_S", 0.0)  # a delay would hide a start that returns too early
    shop = create_shop(names(""))
    customers = []

    @function(name=names("note"), on=shop.order, start="latest")
    async def note(order: Any, ctx: Context) -> None:
        customers.append(order.customer)

    await bus.create_topics([TopicSpec(name=names("orders"), partitions=2)])
    publisher = Publisher(bus, source="/test")
    await publisher.publish(shop.order(customer="too early"))
    async with App("notes", (note,)).running(bus_location.url, data_dir=bus_location.data_dir):
        await publisher.publish(shop.order(customer="ada"))
        await eventually(lambda: customers == ["ada"], "the event is handled")


async def test_a_start_that_fails_raises_and_leaves_nothing_running() -> None:
    @function(on=[Ping, Pong], tables="seen")
    async def join(event: Ping | Pong, ctx: Context) -> None: ...

    async with open_bus() as bus:
        await bus.create_topics([TopicSpec(name="ping", partitions=2), TopicSpec(name="pong", partitions=3)])
    tasks = asyncio.all_tasks()
    with pytest.raises(DeclarationError, match="partitions"):
        async with App("joining", (join, create_shop().count)).running():
            pytest.fail("it has started")
    assert asyncio.all_tasks() == tasks


async def test_resources_are_open_during_the_block_and_can_fail_the_start() -> None:
    steps: list[str] = []

    async def open_pool() -> AsyncIterator[None]:
        if steps:
            raise ConnectionError("no database")
        steps.append("opened")
        yield
        steps.append("closed")

    @function(on=Ping, resources=[open_pool])
    async def save(ping: Ping, ctx: Context) -> None: ...

    app = App("saving", (save,))
    async with app.running():
        assert steps == ["opened"]
    assert steps == ["opened", "closed"]
    with pytest.raises(ResourceError, match="no database"):
        async with app.running():
            pytest.fail("it has started")


async def test_a_data_directory_of_a_newer_version_is_rejected(tmp_path: Path) -> None:
    stamp = formats.Stamp(release="99", formats={formats.LOG.name: 999}, schemas=[])
    formats.STAMP.write(tmp_path / formats.FILE, stamp)
    with pytest.raises(FormatError, match="Sixfold 99"):
        async with create_shop().app.running(data_dir=tmp_path):
            pytest.fail("it has started")


async def test_a_function_without_a_matching_topic_does_not_delay_the_start() -> None:
    @function(on="absent.*")
    async def archive(record: Any, ctx: Context) -> None: ...

    async with App("archive", (archive,)).running() as client:
        client.check()


async def test_two_apps_cannot_run_functions_of_one_name_on_one_bus(tmp_path: Path) -> None:
    app = create_shop().app
    other = App("other", (create_shop().count,))
    async with app.running(), app.running(), other.running(data_dir=tmp_path / "other"):
        with pytest.raises(DuplicateFunctionError, match=r"app other.*'count'.*app shop"):
            async with other.running():
                pytest.fail("it has started")
    async with other.running():
        pass


def test_a_line_does_not_circle_between_structlog_and_logging(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.root, "handlers", [])
    logs.to_terminal()
    structlog.reset_defaults()  # the handler of the root logger stays
    logs.forward_to_stdlib()
    handler_call._log_dropped_value(create_shop().count, "int")
    assert capsys.readouterr().out.count("result.dropped") == 1


def find_error(check: Callable[[], None]) -> str:
    try:
        check()
    except FunctionStoppedError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("is_alone", [True, False])
async def test_a_function_that_stops_fails_the_check_and_the_end(is_alone: bool) -> None:
    @function(on=Ping)
    async def wrong(ping: Ping, ctx: Context) -> None:
        ctx.emit(Pong(name=ping.name))

    app = App("wrong", (wrong,) if is_alone else (wrong, create_shop().count))
    with pytest.raises(DeclarationError, match="emits"):  # noqa: PT012
        async with app.running() as client:
            await client.publish(Ping(name="ada"))
            assert "emits" in await eventually(lambda: find_error(client.check), "the check fails")
            if is_alone:
                await eventually(lambda: "the functions have" in find_error(client.check), "all have ended")


async def test_a_thread_that_exceeds_its_timeout_fails_the_check_until_it_ends() -> None:
    may_return = threading.Event()

    @function(on=Ping, timeout_s=0.05)
    def hang(ping: Ping, ctx: SyncContext) -> None:
        may_return.wait()

    async with App("hanging", (hang,)).running() as client:
        try:
            await client.publish(Ping(name="ada"))
            assert "hang did not return" in await eventually(lambda: find_error(client.check), "the check fails")
        finally:
            may_return.set()
        await eventually(lambda: not find_error(client.check), "the check passes again")


FATAL_APP = """
import asyncio, os, sys
from sixfold import App, Context, Event, Retry, function
from sixfold.bus import open_bus

class Fatal(Event):
    pass

@function(on=Fatal, retry=Retry(attempts_max=2))
async def crash(event: Fatal, ctx: Context) -> None:
    os._exit(7)

async def main() -> None:
    async with App("fatal", (crash,)).running() as client, open_bus() as bus:
        if sys.argv[1] == "0":
            await client.publish(Fatal())
        while not any((await bus.committed("crash")).values()):
            await asyncio.sleep(0.02)

asyncio.run(main())
"""


@pytest.mark.slow
def test_an_event_that_kills_the_host_is_logged_and_has_limited_attempts() -> None:
    commands = [[sys.executable, "-c", FATAL_APP, str(start)] for start in range(3)]
    results = [
        subprocess.run(command, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
        for command in commands
    ]
    assert [result.returncode for result in results] == [7, 7, 0], results[-1].stderr
    assert "the previous process ended while it handled these records" in results[1].stderr


@pytest.mark.slow
def test_the_command_line_knows_the_events_that_only_clients_publish(tmp_path: Path) -> None:
    source = "from sixfold import App, Event\nclass PageSeen(Event): page: str\napp = App('front', events=[PageSeen])"
    (tmp_path / "only_front.py").write_text(source)
    for arguments in ("topics apply", 'publish page.seen --data {"page":"home"}'):
        command = [sys.executable, "-m", "sixfold", "--app", "only_front.py", *arguments.split()]
        subprocess.run(command, check=True)


@pytest.mark.slow
async def test_the_command_run_creates_the_topics_that_only_clients_use(tmp_path: Path) -> None:
    source = "from tests.framework.hosting.shop import create_shop\napp = create_shop('').app"
    (tmp_path / "whole_shop.py").write_text(source)
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])}
    command = [sys.executable, "-m", "sixfold", "run", "whole_shop.py"]
    async with open_bus() as bus:
        process = await asyncio.create_subprocess_exec(*command, env=environment)
        try:
            await eventually(lambda: bus.topics(["views"]), "the client's topic exists")
        finally:
            process.terminate()
            await process.wait()
        assert await bus.count_partitions(["views"]) == {"views": 3}


def test_events_must_be_event_classes() -> None:
    with pytest.raises(UsageError, match="expected a list of event classes"):
        App("front", events=[int])  # type: ignore[list-item]
