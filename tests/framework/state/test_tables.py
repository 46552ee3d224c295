"""Tables: types, scans, expiry, and which rows an event may use."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import enum
import random
import re
import uuid
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.framework.sample_events import StoredRows
from tests.support.examples import examples, seeds
from tests.support.letters import expect_dead_letter

from sixfold import Batch, BatchContext, Context, Event, TableSpec, TimeOrder, function, publisher
from sixfold.bus.base import Record
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.errors import DeclarationError
from sixfold.row_codec import RowTypeError, RowValueError, get_codec
from sixfold.state import expiry, rows
from sixfold.state.ownership import Owner, Ownership, RowKeyError
from sixfold.state.row_cache import Tables
from sixfold.state.table import OutsideCaller, Table
from sixfold.testing import Harness, ManualClock
from sixfold_events.records import cloudevents


class Sale(Event, topic="tables.sales", key="shop"):
    shop: str
    cents: int = 1


class Color(enum.StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: float


@dataclasses.dataclass
class Account:
    balance: Decimal
    tags: list[str]


class Note(msgspec.Struct):
    text: str


class LongNote(Note):
    pass


class Typed(NamedTuple):
    """A type, and a strategy for its values."""

    value_type: Any
    values: st.SearchStrategy[Any]


INTEGERS = st.integers(-(2**63), 2**64 - 1)
WHOLE_FLOAT = re.compile(r"\d(\.0|e\+)")
"""Part of the `repr` of a float without a fraction. From 1e16 on, it has an exponent."""
DATETIMES = st.datetimes(timezones=st.sampled_from([None, datetime.UTC]))
LEAVES = [
    Typed(int, INTEGERS),
    Typed(float, st.floats()),
    Typed(bool, st.booleans()),
    Typed(str, st.text()),
    Typed(bytes, st.binary()),
    Typed(Decimal, st.decimals()),
    Typed(datetime.date, st.dates()),
    Typed(datetime.datetime, DATETIMES.map(lambda moment: moment.replace(fold=0))),
    Typed(uuid.UUID, st.builds(uuid.UUID, int=st.integers(0, 2**128 - 1))),
    Typed(Color, st.just(Color.RED)),
    Typed(int | str, INTEGERS | st.text()),
    Typed(set[int], st.sets(INTEGERS)),
    Typed(frozenset[tuple[str, float]], st.frozensets(st.tuples(st.text(), st.floats()))),
    Typed(Point, st.builds(Point, INTEGERS, st.floats())),
    Typed(Account, st.builds(Account, st.decimals(), st.lists(st.text()))),
    Typed(Note, st.builds(Note, st.text())),
    Typed(Sale, st.builds(Sale, shop=st.text(), cents=INTEGERS)),
]


def list_containers(inner: Typed) -> list[Typed]:
    kind, values = inner
    box = msgspec.defstruct("Box", [("content", kind)])
    return [
        Typed(list[kind], st.lists(values, max_size=3)),  # type: ignore[valid-type]
        Typed(tuple[kind, ...], st.lists(values, max_size=3).map(tuple)),  # type: ignore[valid-type]
        Typed(dict[str, kind], st.dictionaries(st.text(), values, max_size=3)),  # type: ignore[valid-type]
        Typed(kind | None, st.none() | values),
        Typed(box, values.map(box)),
    ]


TYPES = st.recursive(
    st.sampled_from(LEAVES), lambda types: types.map(list_containers).flatmap(st.sampled_from), max_leaves=3
)


def describe(value: Any) -> object:
    """A form of `value` that is equal only for the same types and contents, also with NaN."""
    if isinstance(value, (set, frozenset)):
        return type(value), sorted(map(repr, value))
    if isinstance(value, msgspec.Struct):
        return type(value), describe(msgspec.structs.astuple(value))
    if isinstance(value, dict):
        return type(value), describe(list(value.items()))
    if isinstance(value, (list, tuple)):
        return type(value), [describe(part) for part in value]
    return repr(value)


@examples(200)
@given(TYPES, TYPES, st.data())
def test_a_value_comes_back_unchanged_or_is_rejected(own: Typed, other: Typed, data: st.DataObject) -> None:
    value = data.draw(own.values)
    codec = get_codec(own.value_type)
    assert describe(codec.decode(codec.encode(value))) == describe(value)
    for codec in (get_codec(Any), get_codec(other.value_type)):
        try:
            read = codec.decode(codec.encode(value))
        except RowValueError:
            continue
        is_widened = codec.value_type is not Any and WHOLE_FLOAT.search(repr(read))  # an int as a float
        assert describe(read) == describe(value) or (is_widened and read == value)  # `==` raises for a signaling NaN


@pytest.mark.parametrize(
    ("value_type", "value", "message"),
    [
        (Any, {"sum": [Decimal(1)]}, r"the Decimal Decimal\('1'\) would be read back as the str '1'; .* tables="),
        (Any, object(), "cannot store the object"),
        (Any, 2**64, "cannot store the int"),
        (Any, collections.Counter("a"), "the Counter .* as the dict"),
        (int, True, "cannot store the bool True"),
        (float, 2**53 + 1, "the int .* as the float"),
        (str, Color.RED, "the Color .* as the str"),
        (Note, LongNote("a"), "the LongNote .* as the Note .* the declared type is Note"),
        (Account, Account(Decimal(1), ("a",)), "the tuple .* as the list"),  # type: ignore[arg-type]
        (Note, Note(Color.RED), "the Color .* as the str"),
        (Decimal | None, "1", "the str '1' .* as the Decimal"),
        (Any, datetime.datetime.fromisoformat("2026-01-01T00:30+01:00"), "2025-12-31 23:30.* tables="),
    ],
)
def test_put_says_why_it_rejects_a_value(value_type: Any, value: object, message: str) -> None:
    table: Table[Any] = Table("t", 0, StoredRows(), value_type)
    with pytest.raises(
        RowTypeError if "tables=" in message else RowValueError, match=f"table 't', row 'k': .*{message}"
    ):
        table.put("k", value)
    assert not table.writes()


async def test_a_stored_row_of_another_type_is_an_error() -> None:
    table: Table[Any] = Table("t", 0, StoredRows())
    table.put("k", "text")
    with pytest.raises(RowTypeError, match="table 't', row 'k': the stored value does not have the type Note"):
        await table.reopen(Note).get("k")


async def test_handlers_and_the_harness_get_the_declared_type() -> None:
    @function(on=Sale, tables={"totals": Decimal})
    async def total(sale: Sale, ctx: Context) -> None:
        totals = ctx.table("totals", Decimal if sale.cents else int)
        totals.put(sale.shop, await ctx.table("totals").get(sale.shop, 0) + Decimal(sale.cents) / 100)

    async with Harness(total) as harness:
        await harness.publish(Sale(shop="a", cents=10), Sale(shop="a", cents=20))
        await harness.until_idle()
        assert await harness.table(total, "totals") == {"a": Decimal("0.3")}
        await harness.publish(Sale(shop="a", cents=0))
        with pytest.raises(DeclarationError, match="with the type int, but declares Decimal"):
            await harness.until_idle()
    with pytest.raises(FunctionDefinitionError, match="table 't': expected a type that msgspec can decode"):
        function(on=Sale, tables={"t": Note | Sale})(total.handler)


KEYS = ["", "a", "a/", "a/1", "a/2", "a/é", "a0", "ab", "b", "b/1", "\U0010ffff"]


class Model:
    """A partition's table, its commits and its expiry, beside a dict that has the same rows."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.stored = StoredRows()
        self.tables = Tables(self.stored, rows_max=4)
        self.expiry = expiry.Expiry(0, self.tables, ["t"])
        self.commits: collections.deque[dict[bytes, bytes | None]] = collections.deque()
        self.rows: dict[str, tuple[int, float]] = {}
        self.time_ms = 1_000

    def list_rows(self) -> list[tuple[str, int]]:
        return [(key, value) for key, (value, expires_ms) in sorted(self.rows.items()) if self.time_ms < expires_ms]

    def open(self) -> Table[int]:
        return Table("t", 0, self.tables, int, OutsideCaller(self.time_ms))

    def write(self, table: Table[int]) -> None:
        key = self.rng.choice(KEYS)
        value = self.rng.randrange(1000)
        ttl_s = self.rng.choice([None, 1, 1, 4, 0])
        if ttl_s == 0:
            table.delete(key)
            self.rows.pop(key, None)
        else:
            table.put(key, value, ttl_s=ttl_s)
            self.rows[key] = value, float("inf") if ttl_s is None else self.time_ms + 1000 * ttl_s

    def repeat_write(self) -> None:
        """Writes an expired row again, as a handler would that started long ago."""
        for key, (value, expires_ms) in self.rows.items():
            if expires_ms <= self.time_ms and self.rng.random() < 0.3:
                table: Table[int] = Table("t", 0, self.tables, int, OutsideCaller(int(expires_ms) - 1000))
                table.put(key, value, ttl_s=1)
                self.stage(table)

    def stage(self, table: Table[int]) -> None:
        self.tables.stage_writes({("t", 0): table.writes()})
        self.expiry.note_writes({("t", 0): table.writes()})

    def move_commits(self) -> None:
        if self.rng.random() < 0.2:
            self.commits.append(dict(self.tables.pop_writes().get(("t", 0), {})))
        if self.commits and self.rng.random() < 0.2:
            self.stored.rows.update(self.commits.popleft())
            self.tables.mark_committed()

    async def handle_event(self) -> None:
        table = self.open()
        rng = self.rng
        for _ in range(rng.randrange(5)):
            self.write(table)
            key = rng.choice(KEYS)
            after = rng.choice([None, None, *KEYS])
            limit = rng.choice([None, 0, 1, 1, 2, 3])
            assert await table.get(key) == dict(self.list_rows()).get(key)
            prefix = key[: rng.randrange(3)]
            expected = [row for row in self.list_rows() if row[0].startswith(prefix)]
            expected = [row for row in expected if after is None or row[0] > after]
            assert await table.scan(prefix, after=after, limit=limit) == expected[:limit]
        self.stage(table)

    async def delete_expired_rows(self, *, with_handlers: bool) -> None:
        def interleave() -> None:
            if with_handlers and self.rng.random() < 0.5:
                table = self.open()
                self.write(table)
                self.stage(table)
                self.repeat_write()
            self.move_commits()

        self.stored.on_read = interleave
        while (next_ms := self.expiry.next_ms) is not None and next_ms <= self.time_ms:
            deletions = await self.expiry.collect_deletions(self.time_ms)
            assert len(deletions.get(("t", 0), {})) <= 2 * expiry.ENTRIES_MAX
            self.tables.stage_writes(deletions)
        self.stored.on_read = self.move_commits
        stored = dict(await self.tables.scan_rows("t", 0))
        indexed = {rows.parse_index_entry(key).key for key in stored if key >= rows.INDEX_START}
        for key, (_, expires_ms) in self.rows.items():
            assert key.encode() not in stored or expires_ms == float("inf") or key.encode() in indexed


@pytest.mark.integrity
@pytest.mark.parametrize("seed", seeds(20, quick_count=6))
async def test_scans_and_expiry_equal_a_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commits end during reads, and handlers write during the deletion of expired rows."""
    monkeypatch.setattr(expiry, "ENTRIES_MAX", 3)
    model = Model(seed)
    for _ in range(150):
        await model.handle_event()
        model.time_ms += model.rng.choice([0, 1, 250, 999, 1000])
        if model.rng.random() < 0.05:
            model.expiry = expiry.Expiry(0, model.tables, ["t"])  # as after a rebalance
        if model.rng.random() < 0.3:
            await model.delete_expired_rows(with_handlers=True)
        assert await model.open().scan() == model.list_rows()
    model.time_ms += 5_000
    await model.delete_expired_rows(with_handlers=False)
    remaining = await model.tables.scan_rows("t", 0)
    assert [key for key, _ in remaining] == [key.encode() for key, _ in model.list_rows()]


async def test_a_scan_does_not_read_deleted_rows_again() -> None:
    stored = StoredRows()
    stored.rows = {b"%04d" % number: b"\1" for number in range(300)}
    tables = Tables(stored)
    reads = list[None]()
    stored.on_read = lambda: reads.append(None)
    for number in range(300):
        table: Table[int] = Table("t", 0, tables, int)
        assert await table.scan(limit=1) == [(f"{number:04d}", 1)]
        table.delete(f"{number:04d}")
        tables.stage_writes({("t", 0): table.writes()})
    assert len(reads) <= 2 * 300


def test_a_row_that_is_written_often_has_few_index_entries() -> None:
    for ttl_ms in (1, 7, 1000, 1024, 86_400_000):
        times_ms = range(ttl_ms, 2 * ttl_ms, 1 + ttl_ms // 1000)
        entries = [rows.create_index_entry(b"k", expires_ms, ttl_ms) for expires_ms in times_ms]
        assert len(set(entries)) <= 9
        assert all(0 <= entry.due_ms - ms <= ttl_ms / 4 for entry, ms in zip(entries, times_ms, strict=True))


@function(on=Sale, tables={"recent": Sale}, ordering="partition")
async def remember(sale: Sale, ctx: Context) -> None:
    ctx.table("recent").put(sale.shop, sale, ttl_s=sale.cents or None)


async def test_expired_rows_are_deleted_without_an_event() -> None:
    async with Harness(remember) as harness:
        await harness.publish(*(Sale(shop=str(number), cents=100) for number in range(500)), Sale(shop="7", cents=0))
        await harness.until_idle()
        await harness.advance(99)
        assert len(await harness.table(remember, "recent")) == 500
        await harness.advance(1)
        assert await harness.table(remember, "recent") == {"7": Sale(shop="7", cents=0)}
        await harness.advance(25)
        assert list(await harness.table_rows(remember, "recent")) == [b"7"]


async def test_no_row_expires_between_two_reads_of_a_call() -> None:
    clock = ManualClock()
    reads = []

    @function(on=Sale, tables={"recent": int}, ordering="partition", timeout_s=1000)
    async def read_twice(sale: Sale, ctx: Context) -> None:
        ctx.table("recent").put(sale.shop, sale.cents, ttl_s=100)
        for _ in range(2):
            reads.append(await ctx.table("recent").get(sale.shop))
            clock.advance(101)

    async with Harness(read_twice, clock=clock) as harness:
        await harness.publish(Sale(shop="a", cents=5))
        await harness.until_idle()
    assert reads == [5, 5]


async def test_with_time_order_rows_expire_by_origin() -> None:
    """Each event waits longer than a row lives. Deleting by the clock would remove the row that the next one needs."""

    @function(on=Sale, tables={"recent": int, "counts": int}, ordering=TimeOrder(delay_s=500))
    async def count(sale: Sale, ctx: Context) -> None:
        recent = ctx.table("recent", int)
        in_a_row = await recent.get(sale.shop, 0) + 1
        recent.put(sale.shop, in_a_row, ttl_s=100)
        ctx.table("counts").put(f"{sale.shop}/{sale.cents}", in_a_row)

    async with Harness(count) as harness:
        assert isinstance(harness.clock, ManualClock)
        for number, pause_s in enumerate((0, 99, 99, 101)):
            harness.clock.advance(pause_s)
            await harness.publish(Sale(shop="a", cents=number))
        await harness.until_idle()
        assert await harness.table(count, "counts") == {"a/0": 1, "a/1": 2, "a/2": 3, "a/3": 1}
        assert b"a" in await harness.table_rows(count, "recent")
        await harness.advance(125)
        assert await harness.table_rows(count, "recent") == {}


async def test_an_event_gets_only_the_rows_of_its_key() -> None:
    caller = OutsideCaller()
    table: Table[int] = Table("t", 0, StoredRows(), int, caller)
    for key in KEYS:
        table.put(key, 1)
    caller.owner = Owner(Record("sales", 0, 0, 0, b"a", b"", []), None, Ownership())
    assert [key for key, _ in await table.scan("a")] == ["a", "a/", "a/1", "a/2", "a/é"]
    assert [key for key, _ in await table.scan("a", after="a", limit=2)] == ["a/", "a/1"]
    for key in ("", "ab", "b", "b/a"):
        for call in (table.get, table.scan, table.delete, lambda key: table.put(key, 1)):
            with pytest.raises(RowKeyError, match=r"key_by=.*shared=True"):
                await call(key)  # type: ignore[misc]


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_wrong_row_and_a_wrong_key_are_dead_letters(*, is_batch: bool) -> None:
    async def count(sale: Sale, ctx: Context) -> None:
        ctx.table("seen").put("any", 1)
        ctx.table("counts").put(sale.shop if sale.cents else "other", sale.cents)

    async def count_batch(sales: list[Sale], ctx: BatchContext) -> None:
        await count(sales[0], ctx[0])

    batch = Batch(size=1, window_s=0) if is_batch else None
    handler: Any = count_batch if is_batch else count
    counter = function(on=Sale, tables=["counts", TableSpec("seen", shared=True)], batch=batch)(handler)
    async with Harness(counter) as harness:
        await harness.publish(Sale(shop=""), Sale(shop="a/b"), Sale(shop="/"))
        for key in (b"\xff", b"", b"b", b"a"):
            attributes = cloudevents.Attributes(id=repr(key), type=Sale.__event__.type, source="/test", time_ms=0)
            record = publisher.to_record(Sale(shop="a"), attributes)
            await harness.bus.publish([msgspec.structs.replace(record, key=key)])
        await harness.until_idle()
        assert await harness.table(counter, "counts") == {"": 1, "a/b": 1, "/": 1, "a": 1}
        assert len(await harness.dead_letters(counter)) == 3
        await harness.publish(Sale(shop="a", cents=0))
        await expect_dead_letter(harness, counter, r"expected the event's key 'a' .* found 'other'")
