"""How `tables repair` replays: after imports, from a preview, and with code that needs more than its events."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import email.utils
import functools
import linecache
import os
import runpy
import sqlite3
import time
import zoneinfo
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import msgspec
import pytest
from tests.framework.operations.test_repair import Fee, Incident, Pay, open_incident
from tests.framework.operations.test_table_files import import_lines
from tests.support.waiting import deliver

from sixfold import Context, Event, errors, function
from sixfold.operations.repair import global_state, outputs, session, set_order, unstable_calls
from sixfold.operations.tables import imported_keys, kept_exports, writer
from sixfold.testing import Harness, ManualClock
from sixfold.worker.control import pause

pytestmark = pytest.mark.integrity


async def change_row(incident: Incident, directory: Path, key: str, **fields: Any) -> list[str]:
    """Returns the warnings of the import."""
    await incident.harness.stop()
    row = {"table": "totals", "key": key, **fields}
    plan = await import_lines(incident.harness.bus, incident.function, directory, [row], incident.clock)
    incident.clock.advance(1)
    incident.harness.start()
    return plan.warnings


async def test_imported_keys_keep_their_rows_timers_and_outputs_and_the_others_are_corrected(tmp_path: Path) -> None:
    async def copy_total(pay: Pay, ctx: Context, factor: int) -> None:
        fee = Fee(account=pay.account, cents=await ctx.table("totals").get(pay.account, 0))
        ctx.table("other").put(f"{pay.account}/copy", fee.cents)
        ctx.emit(fee)
        ctx.schedule(datetime.timedelta(days=1), fee, name=pay.account)
        ctx.schedule(datetime.timedelta(days=2), fee)

    async with open_incident(copy_total) as incident:
        await deliver(incident.harness, Pay(account="bob"), Pay(account="eve"), Pay(account="joe"))
        await change_row(incident, tmp_path, "bob", value=50)
        await change_row(incident, tmp_path, "eve", delete=True)
        await deliver(incident.harness, Pay(account="bob"))
        for _ in range(2):
            report = await incident.repair()
            assert await incident.read() == {"ada": 2, "bob": 52, "joe": 1}
        assert await incident.read("other") == {"ada/copy": 2, "bob/copy": 52, "eve/copy": 2, "joe/copy": 1}
        assert {output.sent["data"]["account"] for output in report.outputs if output.sent} == {"ada", "joe"}
        assert [warning for warning in report.warnings if "left alone: 9 differ" in warning] == report.warnings

        sent_count = len(await incident.harness.emitted(Fee))
        incident.harness.start()
        await incident.harness.advance(datetime.timedelta(days=3))
        fired = {(fee.account, fee.cents) for fee in (await incident.harness.emitted(Fee))[sent_count:]}
        assert fired == {("ada", 1), ("ada", 2), ("bob", 2), ("bob", 52), ("eve", 2), ("joe", 1)}


async def test_an_export_from_after_an_import_repairs_its_keys(tmp_path: Path) -> None:
    async with open_incident() as incident:
        await change_row(incident, tmp_path, "ada", value=50)
        await incident.export("later")
        await deliver(incident.harness, Pay())
        await change_row(incident, tmp_path, "bob", value=7)
        await incident.repair("later")
        assert await incident.read() == {"ada": 51, "bob": 7}


@pytest.mark.parametrize("case", ["shared", "many"])
async def test_an_import_that_a_repair_cannot_leave_alone_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    async with open_incident() as incident:
        assert not await change_row(incident, tmp_path, "bob", value=1)
        if case == "shared":
            incident.function = dataclasses.replace(incident.function, shared_tables=("totals",))
        else:
            monkeypatch.setattr(imported_keys, "KEYS_MAX", 1)
        (warning,) = await change_row(incident, tmp_path, "ada", value=50)
        assert "cannot use an export from before this import" in warning
        await change_row(incident, tmp_path, "eve", value=1)
        with pytest.raises(errors.UsageError, match="would undo `sixfold tables import"):
            await incident.repair()


async def test_an_event_without_a_key_may_have_read_an_imported_row(tmp_path: Path) -> None:
    class Counted(Event, partitions=1):
        pass

    @function(on=Counted, tables="totals", ordering="partition")
    async def total(event: Counted, ctx: Context) -> None:
        ctx.table("totals").put("copy", await ctx.table("totals").get("ada", 0))

    clock = ManualClock()
    async with Harness(total, clock=clock) as harness:
        incident = Incident(harness, total, clock)
        await deliver(harness, Counted())
        await incident.export("export")
        await change_row(incident, tmp_path, "ada", value=50)
        await deliver(harness, Counted())
        with pytest.raises(errors.UsageError, match="has no key"):
            await incident.repair()


async def test_apply_replays_only_the_events_since_the_preview() -> None:
    accounts = []

    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        accounts.append(pay.account)
        ctx.emit(Fee(account=pay.account, cents=factor))

    async with open_incident(charge) as incident:
        await incident.repair(apply=False)
        path = kept_exports.get_replay_path(incident.harness.data_dir, "total")
        assert path.stat().st_mode & 0o077 == 0
        incident.factor = 2
        incident.harness.start()
        await deliver(incident.harness, Pay(account="bob"))
        accounts.clear()
        report = await incident.repair()
        assert accounts == ["bob", "bob"]
        assert (report.events, len(report.outputs)) == (2, 2)
        assert await incident.read() == {"ada": 2, "bob": 1}
        assert not path.exists()


@pytest.mark.parametrize("case", ["export", "import", "damage"])
async def test_apply_does_not_continue_from_a_preview_of_something_else(tmp_path: Path, case: str) -> None:
    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.emit(Fee(cents=factor))

    async with open_incident(charge) as incident:
        await incident.export("later")
        await incident.repair("later" if case == "export" else "export", apply=False)
        if case == "import":
            await change_row(incident, tmp_path, "ada", value=2)
        if case == "damage":
            kept_exports.get_replay_path(incident.harness.data_dir, "total").write_text("no database" * 100)
        assert len((await incident.repair()).outputs) == (case != "import")
        assert await incident.read() == {"ada": 2}


async def test_right_outputs_are_not_decoded() -> None:
    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.emit(Fee(account=pay.account, cents=factor if pay.account == "ada" else 1))

    async with open_incident(charge) as incident:
        await deliver(incident.harness, *(Pay(account=str(number)) for number in range(200)))
        with mock.patch.object(outputs.Outputs, "describe", autospec=True, side_effect=outputs.Outputs.describe) as spy:
            assert len((await incident.repair()).outputs) == 1
        assert spy.call_count < 30


async def test_a_long_pause_needs_the_users_own_pause() -> None:
    event_ids: set[str] = set()

    async def add_traffic(pay: Pay, ctx: Context, factor: int) -> None:
        """The worker handles another event while each replay needs a minute for this one."""
        if isinstance(ctx.clock, ManualClock):
            return
        incident.clock.advance(session.PAUSE_S_MAX)
        if ctx.event_id not in event_ids and not await pause.read(bus, "total"):
            event_ids.add(ctx.event_id)
            await deliver(incident.harness, Pay())

    async with open_incident(add_traffic) as incident:
        bus = incident.harness.bus
        incident.factor = 1
        path = incident.harness.data_dir / "export"
        with pytest.raises(errors.UsageError, match="would be paused for about 120 s"):
            await session.repair(
                incident.harness.process, incident.function, path, apply=True, on_report=print, force=True
            )
        assert await pause.read(bus, "total") is None
        await incident.harness.stop()
        await pause.pause(bus, "total", incident.clock)
        assert (await incident.repair(force=True)).corrected_rows == 1


@pytest.mark.parametrize("is_paused_by_user", [False, True])
async def test_the_repetition_of_a_killed_repair_ends_only_its_own_pause(*, is_paused_by_user: bool) -> None:
    async with open_incident() as incident:
        bus = incident.harness.bus
        with (
            mock.patch.object(session._Session, "write", side_effect=OSError("killed")),
            mock.patch.object(writer.Interruption, "__aexit__", return_value=None),
            pytest.raises(OSError, match="killed"),
        ):
            await incident.repair()
        assert await pause.read(bus, "total") is not None
        if is_paused_by_user:
            await pause.pause(bus, "total", incident.clock)
        await incident.repair()
        assert (await pause.read(bus, "total") is not None) == is_paused_by_user


async def test_a_handler_that_reads_the_environment_needs_force() -> None:
    async def read_fee(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.table("other").put(pay.account, await asyncio.to_thread(lambda: os.getenv("FEE", "0")))

    async with open_incident(read_fee) as incident:
        with pytest.raises(errors.UsageError, match=f"reads FEE from this shell's environment at {__file__}"):
            await incident.repair()
        assert await incident.read() == {"ada": 3}
        assert (await incident.repair(force=True)).corrected_rows == 1


async def test_resources_are_opened_only_with_force() -> None:
    calls: list[str] = []

    def open_metrics() -> list[str]:
        return calls

    async with open_incident() as incident:
        handler = incident.function.handler

        async def count_and_handle(pay: Pay, ctx: Context) -> None:
            (await ctx.resource(open_metrics)).append(pay.account)
            await handler(pay, ctx)

        incident.function = dataclasses.replace(incident.function, handler=count_and_handle, resources=(open_metrics,))
        with pytest.raises(errors.UsageError, match=r"has resources.* add --force"):
            await incident.repair()
        assert not calls
        await incident.repair(force=True)
        assert await incident.read() == {"ada": 2}


async def test_a_handler_that_hangs_ends_the_repair() -> None:
    async def hang(pay: Pay, ctx: Context) -> None:
        await asyncio.Event().wait()

    async with open_incident() as incident:
        incident.function = dataclasses.replace(incident.function, handler=hang, timeout_s=0.01)
        with pytest.raises(errors.UsageError, match=r"fails for pay:0:1: .*timeout_s=0.01"):
            await incident.repair()


async def test_partitions_are_replayed_side_by_side() -> None:
    class Visited(Event, key="account", partitions=2):
        account: str

    partitions: set[int] = set()
    has_both = asyncio.Event()

    @function(on=Visited, tables="totals", ordering="partition", concurrency=2)
    async def total(event: Visited, ctx: Context) -> None:
        if incident.factor == 1:
            partitions.add(ctx.record.partition)
            if len(partitions) == 2:
                has_both.set()
            await has_both.wait()
        ctx.table("totals").put(event.account, incident.factor)

    clock = ManualClock()
    async with Harness(total, clock=clock) as harness:
        incident = Incident(harness, total, clock, factor=2)
        visits = [Visited(account=str(number)) for number in range(10)]
        await deliver(harness, *visits)
        await incident.export("export")
        await deliver(harness, *visits)
        assert (await incident.repair()).corrected_rows == 10


class Stamp(Event):
    def format(self) -> float:
        return time.time()  # noqa: TID251 (the mistake under test)


FORMATTERS = {"date": email.utils.formatdate}


async def use_nothing(pay: Pay, ctx: Context) -> None:
    ctx.emit(Fee(cents=len(pay.account), account=str(datetime.timedelta(days=1))))


async def use_library(pay: Pay, ctx: Context) -> None:
    email.utils.formatdate()


async def use_method(pay: Pay, ctx: Context) -> None:
    Stamp().format()


async def use_table_of_functions(pay: Pay, ctx: Context) -> None:
    FORMATTERS[pay.account]()


async def use_import(pay: Pay, ctx: Context) -> None:
    import calendar

    calendar.isleap(1)


@pytest.mark.parametrize("handler", [use_nothing, use_library, use_method, use_table_of_functions, use_import])
def test_each_call_is_profiled_if_the_code_cannot_be_read_completely(handler: Any) -> None:
    calls = unstable_calls.UnstableCalls(function(on=Pay, emits=Fee, tables="rows")(handler))
    is_sampled = not all(calls.is_due() for _ in range(2 * unstable_calls.WATCHED_CALLS))
    assert is_sampled == (handler is use_nothing)


@contextlib.contextmanager
def use_time_zone(name: str) -> Iterator[None]:
    try:
        with mock.patch.dict(os.environ, TZ=name):
            time.tzset()
            yield
    finally:
        time.tzset()


async def test_another_time_zone_than_that_of_the_workers_needs_force() -> None:
    with use_time_zone("EST5EDT"):
        async with open_incident() as incident:
            with use_time_zone("UTC"), pytest.raises(errors.UsageError, match=r"time zone UTC, .* EST/EDT .*set TZ"):
                await incident.repair()
            assert await incident.read() == {"ada": 3}
            assert (await incident.repair()).corrected_rows == 1


async def test_a_handler_that_calls_hash_needs_force() -> None:
    async def shard(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.table("other").put(pay.account, hash(pay.account) % 2)

    async with open_incident(shard) as incident:
        with pytest.raises(errors.UsageError, match=r"calls hash\(\)"):
            await incident.repair()


def read_in_thread(path: Path) -> Awaitable[object]:
    return asyncio.to_thread(path.read_text)


async def read_file(path: Path) -> None:
    path.read_text()  # noqa: ASYNC240 (the case under test)


async def find_file(path: Path) -> None:
    os.path.exists(path)  # noqa: ASYNC240 (the case under test)


async def list_directory(path: Path) -> None:
    os.listdir(path.parent)


async def query_database(path: Path) -> None:
    sqlite3.connect(path.with_suffix(".db")).close()


async def request_rate(path: Path) -> None:
    with contextlib.suppress(httpx.ConnectError):
        async with httpx.AsyncClient(verify=False, trust_env=False) as client:
            await asyncio.gather(client.get("http://127.0.0.1:1"))


async def write_log_and_read_code(path: Path) -> None:
    with open(path.with_suffix(".log"), "a") as log:  # noqa: ASYNC230 (the case under test)
        log.write(str(zoneinfo.ZoneInfo.no_cache("Europe/Oslo")) + linecache.updatecache(__file__)[0])


@pytest.mark.parametrize(
    ("read", "action"),
    [
        (read_file, f"reads a file at {__file__}"),
        (read_in_thread, "reads a file in a task or a thread"),
        (find_file, "looks for a file"),
        (list_directory, "reads a directory"),
        (query_database, "opens a database"),
        (request_rate, "connects to a server"),
        (write_log_and_read_code, None),
    ],
)
async def test_a_handler_that_reads_todays_files_or_servers_needs_force(
    tmp_path: Path, read: Callable[[Path], Awaitable[object]], action: str | None
) -> None:
    path = tmp_path / "rates"
    path.write_text("1")

    async def use_rate(pay: Pay, ctx: Context, factor: int) -> None:
        await read(path)

    async with open_incident(use_rate) as incident:
        warnings = (await incident.repair(apply=False)).warnings
        if action:
            assert any(f"The code {action}" in warning for warning in warnings), warnings
            with pytest.raises(errors.UsageError, match="add --force"):
                await incident.repair()
            assert await incident.read() == {"ada": 3}
        assert (await incident.repair(force=bool(action))).corrected_rows == 1


@pytest.mark.parametrize(
    ("statement", "has_order"),
    [
        ("return list(set(names))", True),
        ("return ','.join({name.lower() for name in names})", True),
        ("return max(set(names), key=names.count)", True),
        ("return sorted(set(names), key=len)", True),
        ("return [tag for tag in row.tags]", True),
        ("return next(iter(BLOCKED))", True),
        ("seen = {*names}; return seen.pop()", True),
        ("return sorted({*row.tags, 'new'} | set(names) - BLOCKED)", False),
        ("return names[0] in BLOCKED or names[0] in {'a', 'b'} or row.tags <= BLOCKED", False),
        ("row.tags.add(names[0]); return len(row.tags)", False),
        ("return sorted(name.upper() for name in set(names)), min(set(names), default='')", False),
        ("return any(name for name in row.tags) and row.model_dump(exclude={'a', 'b'})", False),
        ("return ','.join(name.upper() for name in set(names))", True),
        ("return sorted(list(row.tags)[0] for name in names)", True),
        ("return list(dict.fromkeys(row.names))", False),
    ],
)
def test_code_that_can_see_the_order_of_a_set_is_found(tmp_path: Path, statement: str, *, has_order: bool) -> None:
    path = tmp_path / "tagging.py"
    path.write_text(
        f"BLOCKED = {{'a', 'b'}}\ndef other(): return list(BLOCKED)\ndef handle(row, names):\n  {statement}\n"
    )
    names = runpy.run_path(str(path))
    lines = set_order.list_ordered_uses(names["handle"].__code__, names, {"tags"})
    assert set(lines) == ({4} if has_order else set())


class Limits:
    highest = 0

    def __init__(self) -> None:
        self.recent: collections.deque[str] = collections.deque(maxlen=3)


FIRST_FEES: dict[str, list[int]] = {}
LIMITS = Limits()
CACHE = collections.UserDict[str, int]()
FEES = {"ada": [1]}
RATE: int | None = None


@functools.cache
def read_cached(path: Path) -> str:
    return path.read_text()


@functools.cache
def compute_fee(account: str) -> int:
    return FEES[account][0]


class Memoized:
    """A wrapper as that of cachetools."""

    __module__ = "a_library"

    def __init__(self, function: Callable[[Path], object]) -> None:
        self.__wrapped__ = function
        self.cache: dict[Path, object] = {}


def create_recorder() -> Callable[[Path], None]:
    paths: list[Path] = []
    return lambda path: paths.append(path)


find_tier = Memoized(str)
record_path = create_recorder()


def load_rate(path: Path) -> None:
    global RATE
    RATE = RATE or 1


def raise_limit(path: Path) -> None:
    Limits.highest += 1


@pytest.mark.parametrize(
    ("use", "reason"),
    [
        (read_cached, "reads a file"),
        (load_rate, "keeps state in memory, in .*RATE"),
        (raise_limit, "keeps state in memory, in .*Limits"),
        (lambda path: FIRST_FEES.setdefault(str(path), [1]), "keeps state in memory, in .*FIRST_FEES"),
        (lambda path: LIMITS.recent.append(str(path)), "keeps state in memory, in .*LIMITS"),
        (lambda path: CACHE.setdefault(str(path), 1), "keeps state in memory, in .*CACHE"),
        (lambda path: find_tier.cache.setdefault(path, 1), "keeps state in memory, in .*find_tier"),
        (lambda path: record_path(path), "keeps state in memory, in .*record_path"),
        (lambda path: compute_fee("ada"), None),
    ],
)
async def test_a_cache_hides_no_read_and_state_in_memory_needs_force(
    tmp_path: Path, use: Callable[[Path], object], reason: str | None
) -> None:
    path = tmp_path / "rates"
    path.write_text("1")
    is_replay = False

    async def use_memory(pay: Pay, ctx: Context, factor: int) -> None:
        if is_replay:  # the command has a process of its own
            use(path)

    async with open_incident(use_memory) as incident:
        is_replay = True
        with pytest.raises(errors.UsageError, match=reason) if reason else contextlib.nullcontext():
            await incident.repair()
        assert await incident.read() == {"ada": 3 if reason else 2}


def test_globals_with_cycles_and_lazy_objects_are_read_once_and_not_loaded() -> None:
    class Lazy:
        """As Django's settings."""

        @property  # type: ignore[misc]
        def __class__(self) -> type:
            raise RuntimeError("not configured")

    nodes: list[object] = []
    nodes += [[nodes, nodes] for _ in range(10_000)]
    state = global_state.GlobalState(lambda module: False)
    state.add(compile("nodes, settings", "", "eval"), {"__name__": "app", "nodes": nodes, "settings": Lazy()})
    assert list(state.list_changed()) == []
    nodes.pop()
    assert list(state.list_changed()) == ["app.nodes"]


class Tagged(msgspec.Struct):
    tags: set[str]

    def format(self) -> str:
        return ",".join(self.tags)


async def test_a_method_that_uses_the_order_of_a_rows_set_needs_force() -> None:
    async def describe(pay: Pay, ctx: Context, factor: int) -> None:
        msgspec.convert({"tags": ["a", "b"]}, Tagged).format()

    async with open_incident(describe) as incident:
        incident.function = dataclasses.replace(incident.function, table_types={"other": Tagged})
        (warning,) = (await incident.repair(apply=False)).warnings
        assert f"order of a set at {__file__}:{Tagged.format.__code__.co_firstlineno + 1}." in warning


async def test_a_list_in_another_order_needs_force_although_the_code_shows_no_set() -> None:
    async def store_names(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.table("other").put(pay.account, {"names": ["ada", "bob"] if factor == 1 else ["bob", "ada"]})

    async with open_incident(store_names) as incident:
        with pytest.raises(errors.UsageError, match="another order than the workers did"):
            await incident.repair()


async def test_outputs_alone_are_not_listed_for_code_that_reads_a_file(tmp_path: Path) -> None:
    path = tmp_path / "fee"
    path.write_text("1")

    async def charge(pay: Pay, ctx: Context, factor: int) -> None:
        ctx.emit(Fee(cents=int(path.read_text())))

    async with open_incident(charge) as incident:
        await incident.repair(force=True)
        path.write_text("2")
        with pytest.raises(errors.UsageError, match=r"reads a file .* 0 rows and 1 outputs"):
            await incident.repair()


@pytest.mark.parametrize(("right", "wrong"), [(None, "nobody"), ("ada", None), ("ada", "bob")])
async def test_a_change_of_the_filter_of_copied_events_is_not_repaired_silently(
    tmp_path: Path, right: str | None, wrong: str | None
) -> None:
    """The replay reads the copies, which the filter of their time has selected."""
    clock = ManualClock()

    @contextlib.asynccontextmanager
    async def deploy(account: str | None) -> AsyncIterator[Incident]:
        patterns = [{"value": {"account": [account]}}] if account else []

        @function(on="payments", tables="totals", key_by="account", filter=patterns)
        async def total(pay: dict[str, Any], ctx: Context) -> None:
            ctx.table("totals").put(ctx.key, await ctx.table("totals").get(ctx.key, 0) + 1)

        async with Harness(total, clock=clock, data_dir=tmp_path) as harness:
            await harness.publish({"account": "ada"}, {"account": "bob"}, topic="payments")
            await harness.advance(datetime.timedelta(minutes=1))
            yield Incident(harness, total, clock)

    async with deploy(right) as incident:
        await incident.export("before")
    async with deploy(wrong):
        pass
    async with deploy(right) as incident:
        await incident.export("after")
        with pytest.raises(errors.UsageError, match=r"filter=.* since the export"):
            await incident.repair("before")
        (warning,) = (await incident.repair("before", force=True)).warnings
        assert "filter=" in warning
    async with deploy(right) as incident:
        assert not (await incident.repair("after")).warnings
