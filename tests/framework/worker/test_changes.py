"""Changes of a declaration that the model (`tests/models/changes`) does not draw."""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest
import structlog
from tests.framework.sample_events import Bill

from sixfold import Context, Event, Tumbling, function
from sixfold.bus.base import GroupConflictError, NewRecord, TopicPartition, TopicSpec
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.errors import DeclarationError
from sixfold.row_codec import RowTypeError
from sixfold.state import row_types
from sixfold.testing import Faults, Harness
from sixfold_events.classes import models

pytestmark = pytest.mark.integrity


def define_sale(key: str | None = "shop", topic: str = "sales", event_type: str = "sale") -> Any:
    class Sale(Event, type=event_type, topic=topic, key=key, format="json"):
        shop: str = "a"
        store: str = "a"
        region: str = "north"

    return Sale


Sale = define_sale()


def declare(row_type: Any = int, value: Any = 1, on: Any = Sale, **options: Any) -> AnyFunction:
    async def keep(sale: Any, ctx: Context) -> None:
        table = ctx.table("rows", row_type)
        await table.get(sale.shop)
        table.put(sale.shop, value)

    return function(on=on, **{"tables": {"rows": row_type}, **options})(keep)


async def run(declared: AnyFunction, directory: Path) -> None:
    """Lets the function handle one event of each type."""
    topics = [TopicSpec(name=cls.__event__.topic, partitions=1) for cls in declared.on]
    async with Harness(declared, topics=topics, data_dir=directory) as harness:
        await harness.publish(*(cls() for cls in declared.on))
        await harness.until_idle()


def define_struct(**fields: Any) -> Any:
    return msgspec.defstruct("Account", [(name, int, default) for name, default in fields.items()])


def define_dataclass(**fields: Any) -> Any:
    return dataclasses.make_dataclass("Account", [(name, int, default) for name, default in fields.items()])


def define_model(**fields: Any) -> Any:
    definitions: dict[str, Any] = {name: (int, default) for name, default in fields.items()}
    return pydantic.create_model("Account", **definitions)


@pytest.mark.parametrize("define_type", [define_struct, define_dataclass, define_model])
@pytest.mark.parametrize("tables", [{}, {"tables": "rows"}], ids=["declared", "opened"])
async def test_a_renamed_field_stops_the_function(
    define_type: Callable[..., Any], tables: dict[str, Any], tmp_path: Path
) -> None:
    old = define_type(balance=0)
    renamed = define_type(amount=0)
    both = define_type(balance=0, amount=0)
    await run(declare(list[old], [old(balance=100)], **tables), tmp_path)  # type: ignore[valid-type]
    with pytest.raises(DeclarationError, match=r"row 'a': the stored value has the field balance, .* lose its value"):
        await run(declare(list[renamed], [renamed(amount=1)], **tables), tmp_path)  # type: ignore[valid-type]
    await run(declare(list[both], [both(amount=1)], **tables), tmp_path)  # type: ignore[valid-type]


async def test_the_aggregates_of_windows_are_checked(tmp_path: Path) -> None:
    def declare_windows(initial: Any) -> AnyFunction:
        sums = Tumbling(name="sums", size_s=10**9, grace_s=0, initial=initial, add=lambda aggregate, _: aggregate)

        async def keep(sale: Any, ctx: Context) -> None:
            await ctx.window(sums).add(sale.shop, ctx.record.timestamp_ms, 1)

        return function(on=Sale, windows=sums)(keep)

    await run(declare_windows(define_struct(balance=1)()), tmp_path)
    with pytest.raises(DeclarationError, match="a renamed field would lose its value"):
        await run(declare_windows(define_struct(amount=1)()), tmp_path)


class Pair(NamedTuple):
    cents: int


class LongerPair(NamedTuple):
    cents: int
    limit: int = 0


def define(name: str, options: dict[str, Any] | None = None, **fields: Any) -> Any:
    """Each field is a type, or a type and a default."""
    specs = [(field, *spec) if isinstance(spec, tuple) else (field, spec) for field, spec in fields.items()]
    return msgspec.defstruct(name, specs, **(options or {}))


def wrap(hint: Any) -> Any:
    return pydantic.create_model("Row", value=(hint, ...))


def list_row_changes() -> dict[str, tuple[Any, Any, Any, str]]:
    """Returns the old type, a value, the new type, and the error; that is empty if the change is harmless."""
    create_enum: Any = enum.Enum
    create_dict: Any = TypedDict
    state = create_enum("State", "NEW PAID")
    sparse = {"omit_defaults": True}
    tagged = {"tag": True}
    account = define("A", sparse, cents=(int, 0))
    noted = define("A", sparse, cents=(int, 0), note=(str, ""))
    opened = define("Open", tagged)
    closed = define("Closed", tagged)
    card = define_model(cents=0)
    refund = pydantic.create_model("Refund", cents=(int, ...), why=(str, ""))
    outer = define("Outer", cents=int, inner=define("Inner"))
    nested = define("Outer", inner=define("Inner", cents=(int, 0)))
    partial = [create_dict("Line", {name: int}, total=False) for name in ("cents", "amount")]
    moment = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
    hours = datetime.timedelta(hours=2)
    return {
        "enum extended": (state, state.PAID, create_enum("Status", "NEW PAID SENT"), ""),
        "enum renumbered": (state, state.PAID, create_enum("Status", "PAID NEW"), "PAID in row is stored as number 2"),
        "tuple extended": (Pair, Pair(1), LongerPair, ""),
        "key renamed": (partial[0], {"cents": 5}, partial[1], "would lose its value"),
        "dict to struct": (dict[str, int], {"amount": 5}, account, "would lose its value"),
        "field moved": (outer, msgspec.convert({"cents": 5, "inner": {}}, outer), nested, "would lose its value"),
        "field removed": (noted, noted(note="a"), account, ""),
        "omitted default": (account, account(), define("A", sparse, cents=(int, 100)), "a missing row.cents"),
        "default now stored": (account, account(), define("A", cents=(int, 100)), "a missing row.cents"),
        "keys merged": (wrap(dict[str, int]), {"value": {"07": 1, "7": 2}}, wrap(dict[int, int]), "'07' would be lost"),
        "duration": (define("Row", value=type(hours)), {"value": hours}, wrap(type(hours)), ""),
        "tag removed": (opened | closed, closed(), define("Open", cents=(int, 0)), "is stored as a tag"),
        "model shadowed": (wrap(card), {"value": card()}, wrap(refund | card), "is stored as choice 0"),
        "text to number": (wrap(str), {"value": "007"}, wrap(int), "'007' would be read as 7"),
        "number to time": (wrap(int), {"value": 86_400_000}, wrap(datetime.datetime), "would be read as"),
        "list to set": (list[int], [5, 5, 7], set[int], "would be read as"),
        "number to Decimal": (int, 5, decimal.Decimal, ""),
        "struct to model": (define("Row", value=datetime.datetime), {"value": moment}, wrap(datetime.datetime), ""),
    }


@pytest.mark.parametrize("change", list_row_changes())
def test_a_row_is_read_as_it_was_written_or_the_type_is_rejected(change: str) -> None:
    old, value, new, expected = list_row_changes()[change]
    stored = row_types.describe(old)
    data = models.encode_row(value)
    assert stored == row_types.describe(list_row_changes()[change][0]) != row_types.describe(new)
    problem = row_types.find_changed_convention(stored, row_types.describe(new))
    try:
        row_types.RowCheck(stored, new).check(data)
    except RowTypeError as error:
        problem = problem or str(error)
    assert expected in problem
    assert bool(problem) == bool(expected)


async def test_a_field_may_be_removed_and_another_added_by_a_later_version(tmp_path: Path) -> None:
    old = define_struct(balance=0, limit=0)
    await run(declare(old, old()), tmp_path)
    for row_type in (define_struct(balance=0), define_struct(balance=0, fee=0)):
        await run(function(on=Sale, name="keep", tables={"rows": row_type})(ignore), tmp_path)


async def ignore(sale: Any, ctx: Context) -> None: ...


@pytest.mark.parametrize("has_table", [True, False], ids=["rows", "named timers"])
async def test_a_key_may_change_its_name_but_not_its_values(has_table: bool, tmp_path: Path) -> None:
    async def remind(sale: Any, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(days=1), Bill(number=1), name=sale.shop)

    def declare_with(key: str) -> AnyFunction:
        if has_table:
            return declare(on=define_sale(key))
        return function(on=define_sale(key), emits=Bill, timers=True, ordering="partition", delivery="at-least-once")(
            remind
        )

    await run(declare_with("shop"), tmp_path)
    await run(declare_with("store"), tmp_path)
    with pytest.raises(DeclarationError, match="is now 'region', but the state is stored by 'store'"):
        await run(declare_with("region"), tmp_path)


async def test_another_application_does_not_get_the_rows_or_the_partitions(tmp_path: Path) -> None:
    other = define_sale(topic="refunds", event_type="refund")
    async with Harness(declare(), topics=[TopicSpec(name="sales", partitions=1)], data_dir=tmp_path) as harness:
        await harness.publish(Sale())
        await harness.until_idle()
        with pytest.raises(GroupConflictError, match="to read refunds, found one that reads sales"):
            await run(declare(on=other), tmp_path)
    with pytest.raises(DeclarationError, match="its rows come from sales, but it reads refunds"):
        await run(declare(on=other), tmp_path)
    await run(declare(on=[Sale, other]), tmp_path)  # the cure for one function
    await run(declare(on=other), tmp_path)


async def test_a_type_moves_to_another_topic_only_after_its_last_event(tmp_path: Path) -> None:
    async with Harness(declare(), topics=[TopicSpec(name="sales", partitions=1)], data_dir=tmp_path) as harness:
        await harness.publish(Sale())
        await harness.until_idle()
        await harness.stop()
        await harness.publish(Sale())
    with pytest.raises(DeclarationError, match="would skip 1 event in sales"):
        await run(declare(on=define_sale(topic="moved")), tmp_path)
    await run(declare(), tmp_path)
    await run(declare(on=define_sale(topic="moved")), tmp_path)


async def test_a_type_leaves_key_by_only_after_its_last_copy(tmp_path: Path) -> None:
    refund = define_sale(topic="refunds", event_type="refund")
    both = declare(on=[Sale, refund], key_by={Sale: "store", refund: "store"})
    sales_only = declare(key_by={Sale: "store"})
    copy = NewRecord(both.by_key_topic, b"{}", b"a", [("ce_type", b"refund")])
    await run(both, tmp_path)
    async with Harness(data_dir=tmp_path) as harness:
        await harness.bus.publish([copy])
    with pytest.raises(DeclarationError, match=r"no longer consumes refund, .*sixfold pause keep\.key-by"):
        await run(sales_only, tmp_path)
    await run(both, tmp_path)
    async with Harness(sales_only, topics=[TopicSpec(name="sales", partitions=1)], data_dir=tmp_path) as harness:
        await harness.until_idle()
        await harness.bus.publish([copy])  # by a process of the previous version that still runs
        await harness.until_idle()
        [letter] = await harness.dead_letters(sales_only)
        assert "a copy of refund" in letter.error_message


async def test_a_crash_leaves_no_second_copy_that_a_later_table_would_count() -> None:
    @function(key_by={Sale: "store"})
    async def relay(sale: Sale, ctx: Context) -> None:  # type: ignore[valid-type]
        pass

    async with Harness(relay, faults=Faults(seed=1, crash_after_outputs=0.5)) as harness:
        await harness.publish(*(Sale(store=str(number)) for number in range(10)))
        await harness.until_idle()
        assert len(await harness.records(relay.by_key_topic)) == 10


async def test_removed_windows_are_reported(tmp_path: Path) -> None:
    def declare_windows(name: str) -> AnyFunction:
        sums = Tumbling(name=name, size_s=10**9, grace_s=0, initial=0, add=lambda total, value: total + value)

        async def keep(sale: Any, ctx: Context) -> None:
            await ctx.window(sums).add(sale.shop, ctx.record.timestamp_ms, 1)

        return function(on=Sale, windows=sums)(keep)

    with structlog.testing.capture_logs() as lines:
        await run(declare_windows("sums"), tmp_path)
        await run(function(on=Sale, name="keep", ordering="time")(lambda sale: None), tmp_path)
    assert [line["windows"] for line in lines if line.get("action") == "windows.removed"] == ["sums"]


async def test_progress_of_a_newer_version_stops_the_function(tmp_path: Path) -> None:
    partition = TopicPartition("sales", 0)
    async with Harness(declare(), topics=[TopicSpec(name="sales", partitions=1)], data_dir=tmp_path) as harness:
        await harness.stop()
        async with harness.bus.assign([partition], group="keep") as consumer:
            await consumer.commit(offsets={partition: 0}, metadata={partition: "shards:AQ"})
    with pytest.raises(DeclarationError, match=r"unknown part 'shards:'.*--to committed --tables keep"):
        await run(declare(), tmp_path)


def test_the_names_of_shards_are_reserved() -> None:
    with pytest.raises(FunctionDefinitionError, match="reserved"):
        declare(name="total.shard-0-of-2")
