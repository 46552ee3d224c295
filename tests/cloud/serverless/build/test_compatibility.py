"""New code is compared with the live version and with what is on the bus. The checks run in this process."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from types import ModuleType

import pytest
from tests.cloud.schema_registry import local_server
from tests.support import buses, naming
from tests.support.projects import write_files

from sixfold.bus.base import Bus, TopicSpec
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.schema_registry import announcements
from sixfold.schema_registry.resolver import open_schemas
from sixfold.testing import Harness
from sixfold_events.formats import compatibility
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.sandboxed.checks.application import Checks
from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest, Request

APP = """\
import asyncio, msgspec, typing
from sixfold import ALL, Context, Event, Run, TableSpec, Tumbling, function, workflow

class Placed(Event, type="shop{token}.placed", key="{key}", {options}):
    id: str
    {placed}

class Counted(Event, type="shop{token}.counted", key="id"):
    id: str
    {counted}

class Total(msgspec.Struct):
    {row}

@function(on=Placed, name="count-{token}", emits=Counted, tables={{"totals": Total}})
async def count(order: Placed, ctx: Context) -> None:
    ctx.table("totals").put(order.id, Total(1))

{workflow}
"""
WORKFLOW = """\
async def charge() -> None: ...
async def ship() -> None: ...

@workflow(name="fulfil-TOKEN", steps=[charge, ship])
async def fulfil(order: Placed, run: Run) -> None:
    await run.step(STEP)
    await asyncio.sleep(3600)
"""
DEFAULTS = {"options": "", "placed": "", "counted": "cents: int = 0", "row": "cents: int", "workflow": "", "key": "id"}
MAIL = """\
@function(on=Placed, name="{name}-TOKEN", {options})
async def mail(order: Placed, ctx: Context) -> None:
    {body}
"""


class Shop:
    """Imports variants of one application."""

    def __init__(self, process: Process, directory: Path, token: str) -> None:
        self.process = process
        self.bus = process.require_bus()
        self.token = token
        self.stack = contextlib.AsyncExitStack()
        self._directory = directory
        self._numbers = itertools.count()
        self.module = ModuleType("none")
        """Of the last variant."""

    def load(self, live: Checks | None = None, other: Checks | None = None, **parts: str) -> Checks:
        name = f"shop_{self.token}_{next(self._numbers)}"
        source = APP.format(token=self.token, **{**DEFAULTS, **parts}).replace("TOKEN", self.token)
        request = Request(
            entry_point=str(write_files(self._directory, {f"{name}.py": source}) / f"{name}.py"),
            live=live.check_code().manifest if live else Manifest(),
            others=[("other", other.check_code().manifest)] if other else [],
            import_timeout_s=1,
            timeout_s=1,
        )
        checks = Checks(request)
        self.module = sys.modules[name]
        return checks

    async def check_schemas(self, live: Checks | None = None, other: Checks | None = None, **parts: str) -> str:
        return "\n".join((await self.load(live, other, **parts).check_schemas(self.process)).problems)

    def load_mail(
        self, options: str = "", live: Checks | None = None, *, name: str = "mail", body: str = "pass", key: str = "id"
    ) -> Checks:
        source = MAIL.format(name=name, options=options, body=body)
        return self.load(live, workflow=source, placed="shop: str = 's'", key=key)

    async def check_functions(self, checks: Checks) -> str:
        """Returns the problems, or else the notes after `ok: `."""
        process = Process(name="checks", data_dir=self.process.data_dir, registry=checks.registry, bus=self.bus)
        report = await checks.check_functions(process)
        return ("\n".join(report.problems) or f"ok: {report.detail}").replace(f"-{self.token}", "")

    async def handle(self, name: str, order_id: str) -> None:
        """Runs a function or a workflow of the last variant on the same bus, until it has handled one order."""
        function = getattr(self.module, name)
        clock = clocks.SystemClock()
        harness = Harness(function, bus=self.bus.url, data_dir=self.process.data_dir, clock=clock)
        await self.stack.enter_async_context(harness)
        await harness.publish(self.module.Placed(id=order_id))
        await harness.until_idle()
        await harness.stop()  # closing it would delete its offsets and rows from Kafka


@pytest.fixture
async def shop(bus: Bus, tmp_path: Path, names: naming.Names, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([]), bus=bus)
    shop = Shop(process, tmp_path / "code", names("").strip("-"))
    async with shop.stack:
        yield shop
    await process.resources.close()


embedded_only = pytest.mark.parametrize("bus_location", ["embedded"], indirect=True)


@embedded_only
async def test_each_reader_must_read_each_writer(shop: Shop) -> None:
    live = shop.load()
    assert await shop.check_schemas(live, placed="note: str = ''", counted="", row="cents: int\n    n: int = 0") == ""
    assert "new code cannot read the rows of the live version: row.cents is long" in await shop.check_schemas(
        live, row="cents: str"
    )
    assert "a rollback would fail: row.cents is double" in await shop.check_schemas(live, row="cents: float")

    # It reads what the live version and the other application write.
    follower = "@function(on=Counted)\nasync def follow(event: Counted, ctx: Context) -> None: ..."
    reader = shop.load(workflow=follower)
    assert await shop.check_schemas(live, counted="cents: str") == ""
    problems = await shop.check_schemas(reader, counted="cents: str")
    assert "the live version cannot read the new events: cents is string, but the reader expects long" in problems
    assert problems.endswith(".py:8)")
    problems = await shop.check_schemas(
        other=live, workflow=follower, counted="cents: typing.Annotated[int, msgspec.Meta(gt=0)] = 1"
    )
    assert "cents must satisfy gt=0" in problems
    problems = await shop.check_schemas(other=live, workflow=follower, counted="tax: int")
    assert "the new code cannot read the events of the application other: tax has no default" in problems


@embedded_only
async def test_frozen_schemas_are_checked(shop: Shop, tmp_path: Path) -> None:
    shop.load()
    compatibility.freeze(tmp_path / "code/schemas", [shop.module.Placed])
    assert await shop.check_schemas() == ""
    assert "differs from its frozen version 1" in await shop.check_schemas(placed="note: str = ''")


async def test_events_and_rows_on_the_bus_must_be_readable(shop: Shop) -> None:
    shop.load()
    old = shop.module
    await shop.handle("count", "handled")
    assert await shop.check_schemas() == ""
    assert "cannot read the events of a program with the latest" in await shop.check_schemas(placed="tax: int")
    assert "latest schema on the bus cannot read the new events" in await shop.check_schemas(counted="cents: str")
    assert "the stored value does not have the type Total" in await shop.check_functions(shop.load(row="euros: int"))
    assert "a renamed field would lose its value" in await shop.check_functions(shop.load(row="euros: int = 0"))

    async def check_after_upgrade() -> str:
        shop.load(placed="tax: int")
        await announcements.announce(shop.bus, [shop.module.Placed], shop.process.clock)
        return await shop.check_schemas(placed="tax: int")

    assert await check_after_upgrade() == ""
    await Publisher(shop.bus, source="/test", clock=shop.process.clock).publish(old.Placed(id="waiting"))
    [problem] = (await check_after_upgrade()).splitlines()
    assert "is still to be handled, and the new code cannot read the events of an earlier schema" in problem


@embedded_only
async def test_the_registry_is_read_and_not_changed(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with local_server.serve_registry(buses.BusLocation("embedded:", tmp_path / "registry")) as registry:
        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", registry.url)
        monkeypatch.setenv("SIXFOLD_REGISTRY_TOKEN", registry.token)
        assert await shop.check_schemas(counted="cents: bytes") == ""
        shop.load()
        await (await shop.process.resources.get(open_schemas)).register([shop.module.Placed, shop.module.Counted])
        assert await shop.check_schemas() == ""
        assert "the schema registry would reject it" in await shop.check_schemas(counted="cents: str")
        assert "cannot read the events of version 1 of shop" in await shop.check_schemas(placed="tax: int")
        monkeypatch.setenv("SIXFOLD_REGISTRY_AUTO_REGISTER", "false")
        assert "schemas register --apply" in await shop.check_schemas(counted="")


async def test_partition_counts_must_fit(shop: Shop) -> None:
    topic = f"shop{shop.token}.placed"
    await shop.bus.create_topics([TopicSpec(name=topic, partitions=2)])
    assert (await shop.load().check_topics(shop.process)).problems == ()
    assert await shop.bus.count_table_partitions(f"count-{shop.token}", "totals") == 0
    [problem] = (await shop.load(options="partitions=3").check_topics(shop.process)).problems
    assert f"{topic} has 2 partitions, but its event class declares 3" in problem
    await shop.bus.create_tables(f"count-{shop.token}", ["totals"], 1)
    [problem] = (await shop.load().check_topics(shop.process)).problems
    assert f"{topic} has 2 partitions, but had 1 when the state was created" in problem


@embedded_only
async def test_open_runs_must_replay_and_keep_their_workflow(shop: Shop) -> None:
    live = shop.load(workflow=WORKFLOW.replace("STEP", "charge"))
    assert (await shop.load(live).check_workflows(shop.process)).problems == ()
    shop.load(workflow=WORKFLOW.replace("STEP", "charge"))
    await shop.handle("fulfil", "o-1")
    report = await live.check_workflows(shop.process)
    assert (report.problems, report.detail) == ((), "1 open run")
    [problem] = (
        await shop.load(live, workflow=WORKFLOW.replace("STEP", "ship")).check_workflows(shop.process)
    ).problems
    assert f"the run 'o-1' of fulfil-{shop.token} would be stuck" in problem
    [problem] = (await shop.load(live).check_workflows(shop.process)).problems
    assert f"lacks the workflow fulfil-{shop.token}, which has 1 open run" in problem


SENT = "tables=TableSpec('sent', shared=True)"
BY_ID, BY_SHOP, BY_ALL = (f"{SENT}, key_by={{Placed: {field}}}" for field in ("'id'", "'shop'", "ALL"))
PUT = "ctx.table('sent').put(order.id, 1)"


@pytest.mark.parametrize("before", [SENT, BY_SHOP], ids=["direct", "copied"])
async def test_key_by_cannot_change_after_a_function_has_run(shop: Shop, before: str) -> None:
    live = shop.load_mail(before)
    others = [options for options in (SENT, BY_ID, BY_SHOP, BY_ALL) if options != before]
    assert await shop.check_functions(shop.load_mail(others[0], live)) == "ok: as before"
    shop.load_mail(before, body=PUT)
    await shop.handle("mail", "o-1")
    for version in (live, None):  # without a live version, it has run with `sixfold run`
        assert (await shop.check_functions(shop.load_mail(before, version))).startswith("ok")
        for options in others:
            assert "give the function a new name=" in await shop.check_functions(shop.load_mail(options, version))
    result = await shop.check_functions(shop.load_mail(before, live, key="shop"))
    assert ("as before" if before == BY_SHOP else "is now 'shop', but the state is stored by 'id'") in result
    result = await shop.check_functions(shop.load_mail(before.replace("sent", "other"), live))
    assert "'sent' has state and is no longer declared, and 'other' is new" in result


@embedded_only
async def test_a_rename_is_rejected_and_other_changes_are_counted(shop: Shop) -> None:
    live = shop.load_mail()
    topic = f"shop{shop.token}.placed"
    await shop.handle("mail", "o-1")
    for order_id in ("o-2", "o-3"):
        await Publisher(shop.bus, source="/test", clock=shop.process.clock).publish(shop.module.Placed(id=order_id))
    result = await shop.check_functions(shop.load_mail("", live, name="send"))
    assert f"send: it would repeat 1 event of {topic} that mail has handled" in result
    assert 'keep name="mail"' in result
    result = await shop.check_functions(shop.load_mail("start='latest'", live, name="send"))
    assert result == "ok: removes mail, which leaves 2 events unhandled; adds send, with no events to handle"
    result = await shop.check_functions(shop.load_mail("", shop.load(), name="send"))
    assert result == "ok: adds send, with 3 events to handle"

    source = MAIL.format(name="mail", options="", body="pass")
    result = await shop.check_functions(shop.load(live, workflow=source, options="topic='moved'"))
    assert f"mail: it now reads {topic} from moved, and would skip 2 events" in result
    result = await shop.check_functions(shop.load(live, workflow=source.replace("Placed", "Counted")))
    assert f"counted, with no events to handle; mail no longer reads {topic}, and leaves 2 events unhandled" in result


@embedded_only
async def test_open_windows_keep_their_definition(shop: Shop) -> None:
    spec = "Tumbling(name='sums', size_s=1e9, grace_s=0, initial=0, add=max)"
    body = "await ctx.window(mail.windows[0]).add(order.id, ctx.record.timestamp_ms, 1)"
    live = shop.load_mail(f"windows={spec}", body=body)
    await shop.handle("mail", "o-1")
    result = await shop.check_functions(shop.load_mail(f"windows={spec.replace('1e9', '60')}", live))
    assert "'sums' is now Tumbling(size_s=60), but has rows of Tumbling(size_s=1000000000)" in result
    assert "whose open windows will not close" in await shop.check_functions(shop.load_mail("", live))


@embedded_only
async def test_the_manifest_has_the_types_that_only_clients_publish(shop: Shop) -> None:
    rated = "class Rated(Event, type='shopTOKEN.rated'):\n    stars: int"
    source = f"from sixfold import App\n{rated}\napp = App('shop', events=[Rated])"
    manifest = shop.load(workflow=source).check_code().manifest
    assert {stored.type.rpartition(".")[2] for stored in manifest.stored_types} == {"placed", "counted", "rated"}
