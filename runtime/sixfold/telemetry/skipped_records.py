"""Counts the records that a function leaves out, by reason and type. `outcomes.py` decides which these are."""

from __future__ import annotations

from collections import Counter

import structlog

from sixfold.bus.base import Record
from sixfold.outcomes import Skip
from sixfold_events.types.system import CountReport

METRIC = "sixfold_function_skipped_total"
TYPES_MAX = 50
"""The names of types come from outside, and each is a series of the metric. Further ones are counted together."""
FURTHER_TYPES = "(further types)"


class SkippedRecords:
    """Counts the records that one function leaves out in this process."""

    def __init__(self, function: str) -> None:
        self.counts: Counter[Skip] = Counter()
        self._function = function

    @property
    def total(self) -> int:
        """Number of records that were left out for any reason."""
        return self.counts.total()

    def add(self, skip: Skip, record: Record) -> None:
        """Counts a record. Logs the position of the first one of each reason and type, as an example."""
        if skip not in self.counts and skip.type_name and len(self.counts) >= TYPES_MAX:
            skip = skip._replace(type_name=FURTHER_TYPES)
        if skip not in self.counts:
            log = structlog.get_logger().bind(topic=record.topic, partition=record.partition, offset=record.offset)
            log.info("a record was left out; `sixfold status` counts them", action="skip", **self._to_labels(skip))
        self.counts[skip] += 1

    def report(self) -> list[CountReport]:
        """Returns the counts, to be published in the process's metrics report."""
        return [
            CountReport(metric=METRIC, labels=self._to_labels(skip), count=count) for skip, count in self.counts.items()
        ]

    def _to_labels(self, skip: Skip) -> dict[str, str]:
        labels = {"function": self._function, "reason": skip.reason.value}
        return labels | {"type": skip.type_name} if skip.type_name else labels
