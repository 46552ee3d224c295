"""Changes of a declaration that the model (`tests/models/changes`) does not draw."""

from __future__ import annotations

import dataclasses
import datetime
import enum
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest
from tests.runtime.sample_events import Bill

from sixfold import Context, Event, Tumbling, function
from sixfold.bus.base import GroupConflictError, TopicPartition, TopicSpec
from sixfold.errors import DeclarationError
from sixfold.functions import AnyFunction, FunctionDefinitionError
from sixfold.state import row_types
from sixfold.testing import Harness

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


@pytest.mark.parametrize("define", [define_struct, define_dataclass, define_model])
@pytest.mark.parametrize("tables", [{}, {"tables": "rows"}], ids=["declared", "opened"])
async def test_a_renamed_field_stops_the_function(
    define: Callable[..., Any], tables: dict[str, Any], tmp_path: Path
) -> None:
    old, renamed, both = define(balance=0), define(amount=0), define(balance=0, amount=0)
    await run(declare(list[old], [old(balance=100)], **tables), tmp_path)  # type: ignore[valid-type]
    with pytest.raises(DeclarationError, match="row 'a': the stored value has the field balance, which Account lacks"):
        await run(declare(list[renamed], [renamed(amount=1)], **tables), tmp_path)  # type: ignore[valid-type]
    await run(declare(list[both], [both(amount=1)], **tables), tmp_path)  # type: ignore[valid-type]


async def test_the_aggregates_of_windows_are_checked(tmp_path: Path) -> None:
    def declare_windows(initial: Any) -> AnyFunction:
        sums = Tumbling(name="sums", size_s=10**9, initial=initial, add=lambda aggregate, _: aggregate)

        async def keep(sale: Any, ctx: Context) -> None:
            await ctx.window(sums).add(sale.shop, ctx.record.timestamp_ms, 1)

        return function(on=Sale, windows=sums)(keep)

    await run(declare_windows(define_struct(balance=1)()), tmp_path)
    with pytest.raises(DeclarationError, match="a renamed field would lose its value"):
        await run(declare_windows(define_struct(amount=1)()), tmp_path)


def test_a_type_changes_with_each_nested_part() -> None:
    def describe(members: str = "OPEN CLOSED", cents: type = int) -> row_types.RowType:
        line: Any = TypedDict("line", {"cents": cents})  # type: ignore[valid-type]
        state = enum.Enum("state", members)  # type: ignore[misc]
        return row_types.describe(msgspec.defstruct("Order", [("state", state), ("lines", dict[str, line | None])]))

    assert describe() == describe() != describe(cents=str)
    assert not row_types.find_moved_part(describe(), describe("OPEN CLOSED PAID"))
    assert "OPEN is stored as number 1" in row_types.find_moved_part(describe(), describe("NEW OPEN CLOSED"))


@pytest.mark.parametrize("has_table", [True, False], ids=["rows", "named timers"])
async def test_a_key_may_change_its_name_but_not_its_values(has_table: bool, tmp_path: Path) -> None:
    async def remind(sale: Any, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(days=1), Bill(number=1), name=sale.shop)

    def declare_with(key: str) -> AnyFunction:
        return declare(on=define_sale(key)) if has_table else function(on=define_sale(key), emits=Bill)(remind)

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
