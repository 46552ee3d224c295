"""The tab of a function's page that shows its tables, open windows and timers. It is for the operator only."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from sixfold import errors, row_codec
from sixfold.bus.base import Record
from sixfold.dashboard import records
from sixfold.dashboard.blocks import Block, Field, Note, Search, Table, Time, link, shorten
from sixfold.dashboard.panel import View
from sixfold.declaration.functions import TIMERS_TABLE
from sixfold.operations.search import tree
from sixfold.operations.search.rows import search_rows
from sixfold.operations.search.scan import Budget
from sixfold.process import Process
from sixfold.state import queries, timers
from sixfold.state.queries import TableInfo

ROWS_MAX = 200
LOAD_TIMEOUT_S = 10.0
"""How long a page waits for the gateway's copy of the tables. The next update of the page continues to load it."""


async def render(view: View, function: str, tables: Mapping[str, TableInfo], *, is_searchable: bool) -> list[Block]:
    """Returns the blocks of the tab. Unless `is_searchable`, it shows only the first rows, whatever the query says."""
    query = view.query if is_searchable else {}
    prefix = query.get("prefix", "")
    text = query.get("text", "")
    page_link = link("Find", "functions", name=function, tab="state")
    page_blocks: list[Block] = []
    if is_searchable and tables:
        page_blocks.append(Search(page_link, [Field("Key or prefix", "prefix", prefix), Field("Text", "text", text)]))
    budget = Budget(view.process.clock, LOAD_TIMEOUT_S / 2)
    try:
        async with asyncio.timeout(LOAD_TIMEOUT_S):
            for info in tables.values():
                page_blocks += await _render_table(view.process, info, query, budget, is_searchable=is_searchable)
            page_blocks.append(await _build_timers_table(view.process, function))
    except TimeoutError:
        page_blocks.append(
            Note("The gateway is still loading its copy of the tables. Keep this page open, or refresh it.", "busy")
        )
    return page_blocks


async def _render_table(
    process: Process, info: TableInfo, query: Mapping[str, str], budget: Budget, *, is_searchable: bool
) -> list[Block]:
    prefix = query.get("prefix", "")
    text = query.get("text", "")
    try:
        if info.kind == "windows":
            notes = [Note(f"Not searched for the text: the windows of {info.name}.", "warning")] if text else []
            return [*notes, await _build_windows_table(process, info, prefix)]
        reader = queries.ReadOnlyTable[object](process.require_bus(), process.clock, info)
        after = query.get("after", "") if query.get("table") == info.name else None
        page = await search_rows(reader, budget, prefix=prefix, text=text, after=after, limit=ROWS_MAX)
    except (row_codec.RowTypeError, errors.UsageError) as error:
        return [Note(str(error), "warning")]
    cells = [(shorten(row.key), records.format_code(row.value), row.partition) for row in page.rows]
    if text:
        empty = "No row that was read matches."
    elif prefix:
        empty = "No key begins with this text."
    else:
        empty = "No rows."
    table = Table(f"{info.kind.capitalize()} {info.name}", ("Key", "Value", "Partition"), cells, empty)
    if page.next_after is None:
        return [table]
    continuation = {"prefix": prefix, "text": text, "table": info.name, "after": page.next_after}
    more = link("Continue", "functions", name=info.function, tab="state", **continuation) if is_searchable else None
    return [
        table,
        Note([f"Not shown: the rows of {info.name} after the key {shorten(page.next_after)}.", more], "warning"),
    ]


async def _build_windows_table(process: Process, info: TableInfo, prefix: str) -> Table:
    reader = queries.ReadOnlyWindows(process.require_bus(), process.clock, info)
    cells = []
    for window, partition in await reader.list_windows(prefix, limit=ROWS_MAX + 1):
        value = records.format_code(queries.to_json_value(window.value))
        cells.append((shorten(window.key), Time(window.start_ms), Time(window.end_ms), value, partition))
    title = _format_title(f"Open windows of {info.name}", len(cells))
    empty = "No key begins with this text." if prefix else "No window is open."
    return Table(title, ("Key", "Start", "End", "Value", "Partition"), cells[:ROWS_MAX], empty)


async def _build_timers_table(process: Process, function: str) -> Table:
    bus = process.require_bus()
    named_timers = []
    for partition in range(await bus.count_table_partitions(function, TIMERS_TABLE)):
        rows = await bus.read_rows(function, TIMERS_TABLE, partition, limit=ROWS_MAX + 1)
        for key, value in timers.list_by_name(rows):
            name = shorten(key.decode(errors="backslashreplace").removeprefix(timers.NAMED_PREFIX))
            named_timers.append((name, timers.decode(value)))
    cells = []
    for name, timer in sorted(named_timers, key=lambda named_timer: named_timer[1].due_ms)[:ROWS_MAX]:
        record = Record(timer.topic, 0, 0, 0, timer.key, timer.value, timer.headers)
        data = records.format_data(await records.record_to_json(process, record))
        node = tree.to_node(record)
        trace = link("Trace", "trace", subject=node.parent_id) if node.parent_id else None
        topic = link(timer.topic, "topics", name=timer.topic)
        cells.append((Time(timer.due_ms), name, topic, data, records.format_headers(timer.headers), trace))
    return Table(
        _format_title("Timers", len(named_timers)),
        ("Due", "Name", "Topic", "Data", "Headers", "Trace"),
        cells,
        "No timer is set.",
    )


def _format_title(title: str, count: int) -> str:
    return f"{title} (only {ROWS_MAX} are shown)" if count > ROWS_MAX else title
