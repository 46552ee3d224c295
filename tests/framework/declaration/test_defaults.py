"""A program that leaves out an option is right, or is refused. These are the cases that `models/careless.py` does not draw."""

import asyncio
import collections
import datetime
import enum
import operator
import urllib.parse
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest
import structlog.testing
from tests.support.letters import expect_dead_letter

from sixfold import (
    ALL,
    PER_PARTITION,
    Batch,
    BatchContext,
    Breaker,
    ClosedWindow,
    Context,
    EffectivelyOnce,
    Event,
    PermanentError,
    Retry,
    TableSpec,
    Tombstone,
    Tumbling,
    function,
)
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.errors import DeclarationError
from sixfold.state import row_types
from sixfold.testing import Harness, simulation
from sixfold.worker.takeover import declaration_check


class Visit(Event, type="defaults.visit", key="page", format="json"):
    page: str | None
    user: str = ""


class Left(Event, type="defaults.left", topic="defaults.visit", key="page", format="json"):
    page: str


class Counted(Event, type="defaults.counted", key="page"):
    page: str
    count: int = 0


ONE_PARTITION = [TopicSpec(name="defaults.visit", partitions=1)]


async def count(event: Any, ctx: Context) -> None:
    counts = ctx.table("counts")
    key = event.page or event.user or "(no key)"
    counts.put(key, await counts.get(key, 0) + 1)


async def test_events_whose_key_field_is_none_are_one_key() -> None:
    @function(emits=Visit)
    async def forward(event: Counted, ctx: Context) -> None:
        ctx.emit(Visit(page=None))

    counter = function(on=Visit, tables="counts", ordering="partition")(count)
    async with Harness(forward, counter) as harness:
        await harness.publish(*[Visit(page=None), Counted(page="a"), Visit(page="a")] * 6)
        await harness.until_idle()
        assert await harness.table(counter, "counts") == {"(no key)": 12, "a": 6}


@pytest.mark.parametrize("page", [None, ""])
async def test_a_timer_whose_name_is_an_empty_key_is_replaced_or_rejected(page: str | None) -> None:
    @function(on=Visit, emits=Counted, timers=True, ordering="partition", delivery="at-least-once")
    async def remind(visit: Any, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(seconds=60), Counted(page="a"), name=visit.page)

    async with Harness(remind) as harness:
        await harness.publish(Visit(page=page), Visit(page=page))
        await harness.until_idle()
        await harness.advance(61)
        counts = len(await harness.emitted(Counted)), len(await harness.dead_letters(remind))
        assert counts == ((0, 2) if page is None else (1, 0))


async def test_the_key_none_does_not_split_the_row_of_a_real_key() -> None:
    counter = function(on=Visit, tables="counts")(count)
    async with Harness(counter) as harness:
        await harness.publish(Visit(page="(no key)"))
        await harness.until_idle()
        assert len(await harness.dead_letters(counter)) == 1
        await harness.publish(Visit(page="a"), Visit(page=None, user="a"))
        await expect_dead_letter(harness, counter, r"expected the name '\(no key\)' .* found 'a'")


@pytest.mark.parametrize("partition", [0, 1])
async def test_a_record_of_another_program_without_a_key_uses_no_rows_in_a_batch(partition: int) -> None:
    @function(tables="counts", batch=Batch())
    async def count_all(visits: list[Visit], ctx: BatchContext) -> None:
        await count(visits[0], ctx[0])

    async with Harness(count_all) as harness:
        await harness.publish_records(NewRecord("defaults.visit", b'{"page": null}', partition=partition))
        await expect_dead_letter(harness, count_all, r'key_by=\{Visit: "page"\}')


@pytest.mark.parametrize("pages", [("a", "a/b"), ("a/b", "a")])
@pytest.mark.parametrize("state", ["row", "window", "timer"])
async def test_two_keys_share_no_state_after_a_restart(state: str, pages: tuple[str, str]) -> None:
    days = Tumbling(name="days", size_s=86400, grace_s=86400, initial=0, add=max)

    @function(tables="rows", windows=days, emits=Counted, timers=True)
    async def store(visit: Visit, ctx: Context) -> None:
        if state == "row":
            ctx.table("rows").put("a/b", 1)
        elif state == "window":
            await ctx.window(days).add("a/b", ctx.record.timestamp_ms, 1)
        else:
            ctx.schedule(datetime.timedelta(days=1), Counted(page="a"), name="a/b")

    async with Harness(store, topics=ONE_PARTITION) as harness:
        await harness.publish(Visit(page=pages[0]))
        await harness.until_idle()
        await harness.stop()
        harness.start()
        await harness.publish(Visit(page=pages[1]))
        await expect_dead_letter(harness, store, "could share rows with another key")


async def test_a_client_finds_the_rows_of_a_percent_encoded_key() -> None:
    @function(tables="counts")
    async def store(event: Counted, ctx: Context) -> None:
        ctx.table("counts").put(urllib.parse.quote(event.page, safe="") + "/count", event.count)

    async with Harness(store) as harness:
        await harness.publish(*(Counted(page=f"/docs/{number}", count=number) for number in range(6)))
        await harness.until_idle()
        table = harness.client.table(store, "counts")
        assert [await table.get(f"%2Fdocs%2F{number}/count") for number in range(6)] == list(range(6))


@pytest.mark.parametrize("key", [ALL, PER_PARTITION])
async def test_each_partition_emits_its_rows_only_if_the_declaration_says_so(key: Any) -> None:
    @function(key_by={Left: key}, tables=TableSpec("counts", shared=True), emits=Counted)
    async def report(event: Visit | Left, ctx: Context) -> None:
        if isinstance(event, Visit):
            await count(event, ctx)
        else:
            ctx.emit(*[Counted(page=page) for page, _ in await ctx.table("counts").scan()])

    async with Harness(report) as harness:
        await harness.publish(*(Visit(page=page) for page in "abcdef"), Left(page=""))
        if key is ALL:
            with pytest.raises(DeclarationError, match="PER_PARTITION"):
                await harness.until_idle()
        else:
            await harness.until_idle()
        assert sorted(event.page for event in await harness.emitted(Counted)) == list("" if key is ALL else "abcdef")


async def test_two_deliveries_that_run_at_the_same_time_count_once() -> None:
    barrier = asyncio.Barrier(2)

    @function(delivery="exactly-once", ordering="none", concurrency=2)
    async def forward(visit: Visit, ctx: Context) -> Counted:
        await barrier.wait()
        return Counted(page="a")

    async with Harness(forward) as harness:
        for _ in range(2):
            await harness.publish(Visit(page="a"), event_id="1")
        await harness.until_idle()
        assert len(await harness.emitted(Counted)) == 1


@pytest.mark.parametrize(
    "steps", ["get 1, put 1, get 0, put 0", "get 0, get 1, put 0, put 1", "scan 0, scan 1, put 0, put 1"]
)
async def test_a_batch_loses_no_change_of_a_row(steps: str) -> None:
    @function(tables="counts", batch=Batch(size=2, window_s=60))
    async def count_all(visits: list[Visit], ctx: BatchContext) -> None:
        counts = {}
        for action, index in map(str.split, steps.split(",")):
            table = ctx[int(index)].table("counts")
            if action == "get":
                counts[index] = await table.get("a", 0)
            elif action == "scan":
                counts[index] = len(await table.scan("a"))
            else:
                table.put("a", counts[index] + 1)

    async with Harness(count_all) as harness:
        await harness.publish(Visit(page="a"), Visit(page="a"))
        with pytest.raises(DeclarationError, match="in one loop over the batch"):
            await harness.until_idle()
        assert await harness.table(count_all, "counts") == {}


async def test_a_record_of_a_join_whose_key_is_not_its_key_field_is_a_dead_letter() -> None:
    join = function(on=[Visit, Counted], tables="counts")(count)
    async with Harness(join) as harness:
        await harness.publish_records(NewRecord("defaults.visit", b'{"page": "a"}', b'"a"'))
        await expect_dead_letter(harness, join, r"key_by=\{Visit")


@pytest.mark.parametrize("options", [{"ordering": "none"}, {"retry": Retry(mode="topic")}])
def test_state_behind_a_function_without_order_needs_an_ordering(options: dict[str, Any]) -> None:
    @function(**options)
    async def forward(visit: Visit, ctx: Context) -> Counted:
        return Counted(page=visit.page or "")

    with pytest.raises(FunctionDefinitionError, match="no ordering=, but forward"):
        Harness(forward, function(on=Counted, tables="counts")(count))


async def test_one_bad_event_of_a_batch_fails_alone() -> None:
    @function(batch=Batch())
    async def store(events: list[Counted], ctx: BatchContext) -> None:
        if any(event.count == 7 for event in events):
            raise PermanentError("seven")

    async with Harness(store) as harness:
        await harness.publish(*(Counted(page="a", count=number) for number in range(20)))
        await harness.until_idle()
        assert len(await harness.dead_letters(store)) == 1


@pytest.mark.parametrize(
    "options",
    [
        {"filter": {"attributes": {"type": ["Visit"]}}},
        {"filter": {"topic": [{"anything-but": "defaults.visits"}]}},
        {"on_decrypt_error": "keep"},
        {"retry": Retry(breaker=Breaker(on=()))},
        {"filter": {"key": ["a"]}, "on": (), "every": "* * * * *"},
    ],
)
def test_an_option_without_effect_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(FunctionDefinitionError, match=next(iter(options))):
        function(**{"on": Visit, **options})(count)


async def count_or_delete(event: Visit | Tombstone, ctx: Context) -> None:
    await count(event, ctx)


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ({"on": [Visit, Left]}, "the new type defaults.left"),
        ({"tables": ["counts", "users"]}, "the new table 'users'"),
        ({"filter": ()}, "the change of filter="),
        ({"handler": count_or_delete}, "the handling of deletions"),
        ({"filter": {"key": ["a"]}}, None),
    ],
)
async def test_a_change_that_leaves_events_out_of_the_state_is_reported(
    change: dict[str, Any], warning: str | None, tmp_path: Path
) -> None:
    def declare(**change: Any) -> AnyFunction:
        options: dict[str, Any] = {"on": Visit, "tables": "counts", "filter": [{"key": ["a"]}, {"key": ["b"]}]}
        handler = change.pop("handler", count)
        return function(name="count", **options | change)(handler)

    async with Harness(declare(), events=[Left], topics=ONE_PARTITION, data_dir=tmp_path) as harness:
        await harness.publish(Visit(page="a"), Left(page="a"))
        await harness.until_idle()
        of_release = await declaration_check.check_tables(harness.process, declare(**change))
    with structlog.testing.capture_logs() as lines:
        for _ in range(2):
            async with Harness(declare(**change), topics=ONE_PARTITION, data_dir=tmp_path) as harness:
                await harness.until_idle()
    assert [line["event"] for line in lines if line.get("action") == "state.incomplete"] == of_release
    expected = [f"{warning} applies only from defaults.visit:0:2 on"] if warning else []
    assert [text.partition(",")[0] for text in of_release] == expected


class Status(enum.Enum):
    PAID = "paid"


class Address(msgspec.Struct):
    country: str


class Parcel(Event, type="defaults.parcel", format="json"):
    address: Address | None
    stops: list[Address]
    labels: dict[str, int]
    status: Status
    price: Decimal
    count: int
    extra: Any
    at: datetime.datetime = datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ({"address": {"country": ["NO"]}}, {"address": {"contry": ["NO"]}}),
        ({"stops": {"country": [{"prefix": "N"}]}}, {"stops": {"country": [{"numeric": [">", 1]}]}}),
        ({"address": {"country": [{"exists": True}]}}, {"address": [{"exists": True}]}),
        ({"labels": {"any": [1]}}, {"labels": {"any": [True]}}),
        ({"status": ["paid"]}, {"status": ["paid", "PAID"]}),
        ({"price": ["1.50", 2]}, {"price": [None]}),
        ({"at": ["2020-01-02T00:00:00Z"]}, {"at": ["2020-01-02T00:00:00+00:00"]}),
        ({"count": [1.0]}, {"count": ["1"]}),
        ({"count": [{"anything-but": 2}]}, {"count": [{"anything-but": "2"}]}),
        ({"extra": {"numeric": [1]}}, {"count": {"numeric": [">", 0]}}),
    ],
)
async def test_a_filter_must_fit_the_declared_types(right: dict[str, Any], wrong: dict[str, Any]) -> None:
    async def ship(parcel: Parcel, ctx: Context) -> Counted:
        return Counted(page="a")

    with pytest.raises(FunctionDefinitionError, match=rf"filter: value\.{next(iter(wrong))}"):
        function(filter={"value": wrong})(ship)
    address = Address("NO")
    fields = {"labels": {"any": 1}, "status": "paid", "price": "1.5", "count": 1, "extra": {"numeric": 1}}
    value = msgspec.json.encode({"address": address, "stops": [address], **fields})
    async with Harness(function(filter={"value": right})(ship)) as harness:
        await harness.publish_records(NewRecord("defaults.parcel", value))
        await harness.until_idle()
        assert len(await harness.emitted(Counted)) == 1


@pytest.mark.parametrize("ordering", [None, "time"])
@pytest.mark.parametrize("state", ["row", "timer", "check"])
async def test_an_outage_changes_no_result_of_an_expiring_row_or_a_timer(state: str, ordering: Any) -> None:
    class Due(Event, type="defaults.due", key="page"):
        page: str

    @function(tables="open", emits=[Counted, Due], timers=True, ordering=ordering)
    async def watch(event: Visit | Left | Due, ctx: Context) -> None:
        page = event.page or ""
        match state, event:
            case "row", Visit():
                ctx.table("open").put(page, 1, ttl_s=60)
            case "row", Left() if not await ctx.table("open").get(page):
                ctx.emit(Counted(page=page))
            case "timer", Visit():
                ctx.schedule(datetime.timedelta(seconds=60), Counted(page=page), name=page)
            case "timer", Left():
                ctx.unschedule(page)
            case "check", Visit():
                ctx.schedule(datetime.timedelta(seconds=60), Due(page=page))
            case "check", Left():
                ctx.table("open").put(page, False)
            case "check", Due() if await ctx.table("open").get(page, True):
                ctx.emit(Counted(page=page))

    async with Harness(watch) as harness:
        await harness.publish(Visit(page="punctual"), Visit(page="late"))
        if ordering is None:
            with pytest.raises(DeclarationError, match='Set ordering="time"'):
                await harness.until_idle()
            return
        await harness.until_idle()
        await harness.stop()
        for page in ("punctual", "late"):
            await harness.advance(40)
            await harness.publish(Left(page=page))
        harness.start()
        await harness.until_idle()
        assert await harness.emitted(Counted) == [Counted(page="late")]


async def test_shared_tables_do_not_miss_a_duplicate_without_a_key() -> None:
    class Pinged(Event, type="defaults.pinged"):
        page: str

    counter = function(on=Pinged, tables=TableSpec("counts", shared=True))(count)
    async with Harness(counter) as harness:
        await harness.publish(Pinged(page="a"))
        await expect_dead_letter(harness, counter, r'its duplicates.*delivery="at-least-once"')


@pytest.mark.parametrize("is_emitted", [False, True], ids=["stored", "emitted"])
@pytest.mark.parametrize("has_own_rows", [False, True], ids=["only the sum", "a row for each"])
@pytest.mark.parametrize("error", [OSError("once"), PermanentError("never")], ids=str)
@pytest.mark.parametrize(("writer", "failed"), [(0, 0), (0, 2), (-1, 2), (-1, 4)])
async def test_a_sum_over_a_batch_counts_each_event_once(
    writer: int, failed: int, error: Exception, has_own_rows: bool, is_emitted: bool
) -> None:
    @function(tables=["sums", "last"], emits=Visit, batch=Batch(size=5, window_s=60), delivery="effectively-once")
    async def add(events: list[Counted], ctx: BatchContext) -> None:
        sums = ctx[writer].table("sums")
        total = 0
        for index, event in enumerate(events):
            if event.count == 10**failed and ctx[index].attempt == 1:
                ctx.fail(index, error)
                continue
            total += event.count
            if has_own_rows:
                ctx[index].table("last").put("a", event.count)
        if is_emitted:
            ctx[writer].emit(Visit(page="a", user=str(total)))
        else:
            sums.put("a", await sums.get("a", 0) + total)

    async with Harness(add, allow_dead_letters=True) as harness:
        await harness.publish(*(Counted(page="a", count=10**exponent) for exponent in range(5)))
        await harness.until_idle()
        totals = [int(visit.user) for visit in await harness.emitted(Visit)]
        totals += (await harness.table(add, "sums")).values()
        assert sum(totals) == 11111 - (10**failed if isinstance(error, PermanentError) else 0)


@pytest.mark.parametrize("tables", [(), "sums"])
def test_a_batch_handler_that_emits_must_choose_its_delivery(tables: Any) -> None:
    async def add(events: list[Counted], ctx: BatchContext) -> None: ...

    with pytest.raises(FunctionDefinitionError, match=r'such as a sum, set delivery="exactly-once"'):
        function(emits=Visit, tables=tables, batch=Batch())(add)


@pytest.mark.parametrize("failed", range(5))
async def test_a_sum_that_is_emitted_before_a_failure_counts_each_event_once(failed: int) -> None:
    @function(emits=Visit, batch=Batch(size=5, window_s=60), delivery="exactly-once")
    async def add(events: list[Counted], ctx: BatchContext) -> None:
        ctx[0].emit(Visit(page="a", user=str(sum(event.count for event in events))))
        for index, event in enumerate(events):
            if event.count == 10**failed and ctx[index].attempt == 1:
                ctx.fail(index, OSError("once"))

    async with Harness(add) as harness:
        for exponent in [*range(5), 3]:
            await harness.publish(Counted(page="a", count=10**exponent), event_id=str(exponent))
        await harness.until_idle()
        assert sum(int(visit.user) for visit in await harness.emitted(Visit)) == 11111


@pytest.mark.parametrize("error", [OSError("once"), PermanentError("never")], ids=str)
async def test_a_sum_that_is_stored_before_a_failure_counts_each_event_once(error: Exception) -> None:
    @function(tables="sums", batch=Batch(size=3, window_s=60))
    async def add(events: list[Counted], ctx: BatchContext) -> None:
        sums = ctx[0].table("sums")
        sums.put("a", await sums.get("a", 0) + len(events))
        if events[-1].count == 2 and ctx[-1].attempt == 1:
            ctx.fail(len(events) - 1, error)

    async with Harness(add, allow_dead_letters=True) as harness:
        await harness.publish(*(Counted(page="a", count=number) for number in range(3)))
        await harness.until_idle()
        assert await harness.table(add, "sums") == {"a": 2 if isinstance(error, PermanentError) else 3}


async def test_a_batch_handler_that_returns_at_a_failure_repeats_no_finished_event() -> None:
    finished = []

    @function(emits=Visit, batch=Batch(size=5, window_s=60), delivery="at-least-once")
    async def charge(events: list[Counted], ctx: BatchContext) -> None:
        for index, event in enumerate(events):
            if event.count == 2 and ctx[index].attempt == 1:
                ctx.fail(index, OSError("once"))
                ctx[index].log.info("declined")
                return
            finished.append(event.count)
            ctx[index].emit(*[Visit(page="a")] * (event.count % 2))

    async with Harness(charge) as harness:
        await harness.publish(*(Counted(page="a", count=number) for number in range(5)))
        await harness.until_idle()
    assert finished == list(range(5))


@pytest.mark.parametrize("ordering", ["partition", "time"])
@pytest.mark.parametrize("path", ["direct", "copied", "forwarded"])
async def test_a_duplicate_is_skipped_after_an_outage(path: str, ordering: Any) -> None:
    @function()
    async def forward(visit: Visit, ctx: Context) -> Counted:
        return Counted(page="a")

    on = Counted if path == "forwarded" else Visit
    counter = function(on=on, tables="counts", ordering=ordering, key_by={on: "page"} if path == "copied" else {})(
        count
    )
    async with Harness(forward, counter) as harness:
        await harness.publish(Visit(page="a"), event_id="1")
        await harness.until_idle()
        await harness.stop()
        await harness.publish(Visit(page="a"), event_id="1")
        await harness.advance(3600)
        harness.start()
        await harness.until_idle()
        assert await harness.table(counter, "counts") == {"a": 1}


def test_traffic_on_one_topic_does_not_expire_the_ids_of_another() -> None:
    counter = function(
        on=[Visit, Counted], tables="counts", ordering="partition", delivery=EffectivelyOnce(dedupe_s=4)
    )(count)

    async def scenario() -> None:
        async with Harness(counter) as harness:
            await harness.publish(Counted(page="a"), event_id="before the outage")
            for second in range(30):
                await harness.publish(Visit(page="a"), event_id=str(second))
                await harness.advance(1)
            await harness.stop()
            harness.start()
            await harness.publish(Counted(page="a"), event_id="before the outage")
            await harness.until_idle()
            assert await harness.table(counter, "counts") == {"a": 31}
            await harness.publish(Visit(page="a"), event_id="5")  # its id has expired
            await harness.until_idle()
            assert await harness.table(counter, "counts") == {"a": 32}

    simulation.run(scenario())


async def test_a_duplicate_sets_no_cancelled_timer_again() -> None:
    @function(emits=Counted, timers=True, ordering="time")
    async def remind(event: Visit | Left, ctx: Context) -> None:
        if isinstance(event, Visit):
            ctx.schedule(datetime.timedelta(seconds=60), Counted(page="a"), name="a")
        else:
            ctx.unschedule("a")

    async with Harness(remind) as harness:
        for event in (Visit(page="a"), Left(page="a"), Visit(page="a")):
            await harness.publish(event, event_id=type(event).__name__)
        await harness.advance(120)
        assert await harness.emitted(Counted) == []


async def test_a_timer_before_a_time_ordered_function_needs_an_ordering() -> None:
    @function(emits=Counted, timers=True)
    async def arm(visit: Visit, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(seconds=60), Counted(page="a"))

    async with Harness(arm, function(on=[Left, Counted], tables="counts", ordering="time")(count)) as harness:
        await harness.publish(Visit(page="a"))
        with pytest.raises(DeclarationError, match=r'arm sets a timer .*Set ordering="time"'):
            await harness.until_idle()


async def test_a_sum_of_floats_can_begin_at_zero_and_its_last_window_closes() -> None:
    def to_result(window: ClosedWindow) -> Counted:
        return Counted(page=window.key, count=round(window.value * 10))

    minutes = Tumbling(name="minutes", size_s=60, grace_s=5, initial=0, add=operator.add, result=to_result)

    @function(windows=minutes, emits=Counted)
    async def add(left: Left, ctx: Context) -> None:
        await ctx.window(minutes).add(left.page, ctx.record.timestamp_ms, 0.5)

    async with Harness(add) as harness:
        await harness.publish(Left(page="a"))
        await harness.until_idle()
        await harness.advance(datetime.timedelta(hours=25))
        assert await harness.emitted(Counted) == [Counted(page="a", count=5)]


@pytest.mark.parametrize("row_type", [collections.Counter[str], list[collections.deque[int]], collections.OrderedDict])
def test_a_table_of_a_collection_that_cannot_be_stored_is_rejected(row_type: Any) -> None:
    with pytest.raises(FunctionDefinitionError, match="declare and store a dict or a list"):
        function(on=Visit, tables={"counts": row_type})(count)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_forgotten_await_of_a_window_stops_the_function() -> None:
    minutes = Tumbling(name="minutes", size_s=60, grace_s=0, initial=0, add=operator.add, result=lambda window: None)

    @function(windows=minutes, emits=Counted)
    async def total(visit: Visit, ctx: Context) -> None:
        _ = ctx.window(minutes).add("a", ctx.record.timestamp_ms, 1)
        ctx.emit(Counted(page="a"))

    async with Harness(total) as harness:
        await harness.publish(Visit(page="a"))
        with pytest.raises(DeclarationError, match=r"'minutes'.*await ctx\.window"):
            await harness.until_idle()


async def test_named_timers_in_the_order_of_arrival_need_a_delivery() -> None:
    async def remind(event: Visit | Left, ctx: Context) -> None:
        if isinstance(event, Visit):
            ctx.schedule(datetime.timedelta(seconds=60), Counted(page="a"), name="a")
        else:
            ctx.unschedule("a")

    async def list_reminders(**options: Any) -> list[Counted]:
        async with Harness(function(emits=Counted, timers=True, ordering="partition", **options)(remind)) as harness:
            for event in (Visit(page="a"), Left(page="a"), Visit(page="a")):
                await harness.publish(event, event_id=type(event).__name__)
            await harness.advance(120)
            return await harness.emitted(Counted)

    with pytest.raises(DeclarationError, match='Set delivery="effectively-once"'):
        await list_reminders()
    assert await list_reminders(delivery="effectively-once") == []


async def test_an_outside_event_expires_no_id_of_another_input() -> None:
    @function()
    async def forward(left: Left, ctx: Context) -> Counted:
        return Counted(page="a")

    counter = function(on=[Visit, Counted], tables="counts", ordering="partition")(count)
    async with Harness(forward, counter) as harness:
        await harness.publish(Left(page="a"), event_id="1")
        await harness.until_idle()
        await harness.advance(1000)
        await harness.publish(Visit(page="a"))
        await harness.until_idle()
        await harness.publish(Left(page="a"), event_id="1")
        await harness.until_idle()
        assert await harness.table(counter, "counts") == {"a": 2}


def test_a_changed_part_of_a_default_object_is_rejected_for_an_old_row() -> None:
    def create_type(*defaults: tuple[str, type, str]) -> Any:
        price = msgspec.defstruct("Price", defaults, frozen=True)
        return msgspec.defstruct("Row", [("count", int), ("price", price, price())])

    stored = row_types.describe(create_type(("currency", str, "EUR")))
    old_row = msgspec.msgpack.encode({"count": 1})
    row_types.RowCheck(stored, create_type(("currency", str, "EUR"), ("note", str, ""))).check(old_row)
    with pytest.raises(DeclarationError, match=r"Row\.price.*Keep the old default"):
        row_types.RowCheck(stored, create_type(("currency", str, "USD"))).check(old_row)
