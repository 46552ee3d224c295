"""The metrics that handlers keep with `prometheus_client`. Each process reports them, and the gateway sums them.

The library's own multiprocess mode needs a directory that all processes share. Pods and sandboxes have none.
"""

from __future__ import annotations

import asyncio
import functools
import re
import sys
from collections import Counter
from collections.abc import Iterable, Sequence

import msgspec
import structlog

from sixfold_events.types.system import SampleReport

SUMMED_KINDS = ("counter", "histogram", "summary")
REPORT_BYTES_MAX = 250_000
"""A quarter of Kafka's default limit for a record. It holds about 2,000 series."""
_KINDS = (*SUMMED_KINDS, "gauge", "info", "stateset", "unknown")
_NAME = re.compile(r"(?!sixfold_)[A-Za-z_:][A-Za-z0-9_:]*")

Series = tuple[str, str, str, frozenset[tuple[str, str]]]


class Sums:
    """Sums samples over processes. No counter falls, because Prometheus would take the rest for new counts."""

    def __init__(self) -> None:
        self.ended: list[SampleReport] = []
        """The counts of replaced processes, for the series that some process still reports."""
        self._newest: dict[str, tuple[int, dict[Series, SampleReport]]] = {}

    def add(self, process: str, start: int, samples: Iterable[SampleReport]) -> None:
        """Replaces the samples of a process. With another `start`, or a lower count, it has begun at zero again."""
        previous_start, previous = self._newest.pop(process, (start, {}))
        if current := sum_by_series(samples):
            self._newest[process] = start, current
        resets = {
            _identify_child(sample)
            for series, sample in previous.items()
            if series not in current
            or (current[series].value < sample.value and is_summed(sample) and sample.suffix != "_sum")
        }
        ended = [sample for sample in previous.values() if start != previous_start or _identify_child(sample) in resets]
        if ended:
            reported = {series for _, newest in self._newest.values() for series in newest}
            sums = sum_by_series([*self.ended, *ended])
            self.ended = [sample for series, sample in sums.items() if series in reported and is_summed(sample)]

    def list_samples(self) -> list[SampleReport]:
        current = (sample for _, newest in self._newest.values() for sample in newest.values())
        return list(sum_by_series([*current, *self.ended]).values())


OWN_SUMS = Sums()
"""Of this process, and of the child processes of its CPU-bound handlers."""


def _identify_child(sample: SampleReport) -> tuple[str, frozenset[tuple[str, str]]]:
    """The buckets, the count and the sum of a histogram are reset together."""
    return sample.metric, frozenset(label for label in sample.labels.items() if label[0] != "le")


def is_summed(sample: SampleReport) -> bool:
    return sample.kind in SUMMED_KINDS


def is_valid(sample: SampleReport) -> bool:
    return sample.kind in _KINDS and _NAME.fullmatch(sample.metric) is not None


def sum_by_series(samples: Iterable[SampleReport]) -> dict[Series, SampleReport]:
    sums: dict[Series, SampleReport] = {}
    for sample in samples:
        series = (sample.metric, sample.kind, sample.suffix, frozenset(sample.labels.items()))
        earlier = sums.get(series)
        sums[series] = msgspec.structs.replace(earlier, value=earlier.value + sample.value) if earlier else sample
    return sums


def read_registry() -> list[SampleReport] | None:
    """Returns the samples of the library's default registry; None if no code has imported it, or a collector fails."""
    if (library := sys.modules.get("prometheus_client")) is None:
        return None
    try:
        built_in = (library.GC_COLLECTOR, library.PLATFORM_COLLECTOR, library.PROCESS_COLLECTOR)
        built_in_names = {family.name for collector in built_in for family in collector.collect()}
        return [
            SampleReport(
                metric=family.name,
                kind=family.type,
                help=str(family.documentation),
                suffix=sample.name.removeprefix(family.name),
                labels={str(name): str(text).encode(errors="replace").decode() for name, text in sample.labels.items()},
                value=float(sample.value),
            )
            for family in library.REGISTRY.collect()
            for sample in family.samples
            if family.name not in built_in_names and sample.name != f"{family.name}_created"
        ]
    except Exception as error:
        _warn_once("all", f"a collector has raised {type(error).__name__}; correct it")
        return None


async def collect() -> list[SampleReport]:
    """Returns the samples for the report of this process."""
    if "prometheus_client" in sys.modules and (samples := await asyncio.to_thread(read_registry)) is not None:
        OWN_SUMS.add("", 0, samples)
    return select_reportable(OWN_SUMS.list_samples())


def select_reportable(samples: Sequence[SampleReport]) -> list[SampleReport]:
    """Leaves out invalid metrics, and the largest ones until the rest fits into a report."""
    sizes = Counter[str]()
    for sample in samples:
        if is_valid(sample):
            sizes[sample.metric] += len(msgspec.msgpack.encode(msgspec.structs.astuple(sample)))
        else:
            _warn_once(sample.metric, "expected no gauge histogram, and an ASCII name without the prefix sixfold_")
    while sizes.total() > REPORT_BYTES_MAX:
        largest = max(sizes, key=sizes.__getitem__)
        del sizes[largest]
        _warn_once(largest, f"the metrics of a process may have {REPORT_BYTES_MAX:,} bytes; use fewer label values")
    return [sample for sample in samples if sample.metric in sizes]


@functools.lru_cache(maxsize=1024)
def _warn_once(metric: str, reason: str) -> None:
    structlog.get_logger().warning(
        "a metric of a handler is not reported", action="metrics.left_out", metric=metric, reason=reason
    )
