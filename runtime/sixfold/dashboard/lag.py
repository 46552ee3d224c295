"""The tab of a function's page that shows its lag by partition."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from sixfold.bus.base import TopicPartition
from sixfold.dashboard.blocks import Table, link
from sixfold.dashboard.panel import View

ROWS_MAX = 200


async def build_table(view: View, function: str, topics: Sequence[str]) -> Table:
    """Returns the partitions of `topics`, those with the largest lag first. The topics must exist."""
    bus = view.process.require_bus()
    lags: dict[TopicPartition, int] = await bus.lag(function, topics) if topics else {}
    largest_first = sorted(lags, key=lambda partition: (-lags[partition], partition))
    partitions = view.limit(largest_first, ROWS_MAX, "partitions, those with the largest lag,")
    committed = await bus.committed(function)
    offsets = await asyncio.gather(*map(bus.offsets, partitions))
    rows = [
        (
            link(partition.topic, "topics", name=partition.topic),
            partition.partition,
            lags[partition],
            committed.get(partition, "none"),
            offset_range.end,
        )
        for partition, offset_range in zip(partitions, offsets, strict=True)
    ]
    columns = ("Topic", "Partition", "Lag", "Committed offset", "End offset")
    return Table("Lag by partition", columns, rows, "Its topics do not exist yet.")
