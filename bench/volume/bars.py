"""What each result must be: printed beside it, and part of the report."""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from typing import NamedTuple

_HOLDS: dict[str, Callable[[float, float], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


class Bar(NamedTuple):
    """A limit."""

    sign: str
    limit: float

    def __str__(self) -> str:
        return f"{self.sign} {self.limit:g}"

    def is_met(self, value: float) -> bool:
        """Whether `value` is within it."""
        return _HOLDS[self.sign](value, self.limit)

    def format_verdict(self, value: float) -> str:
        """Returns the word for `value` in a table of results."""
        return "holds" if self.is_met(value) else "MISSED"


BARS: dict[str, Bar] = {
    "append_p50_ms_1": Bar("<", 12),
    "append_128_vs_etcd": Bar(">=", 2.5),
    "append_1000_vs_etcd": Bar(">=", 5),
    "append_128_vs_mariadb": Bar(">", 1),
    "embedded_128_vs_bare": Bar(">=", 0.4),
    "fsyncs_per_append_1": Bar("<=", 1.05),
    "fsyncs_per_append_128": Bar("<=", 0.05),
    "replica_lag_p50_ms": Bar("<", 20),
    "replica_lag_p99_ms": Bar("<", 100),
    "recovery_s": Bar("<", 5),
    "replace_1gb_s": Bar("<", 60),
    "restore_1gb_s": Bar("<", 60),
    "restore_right_seconds": Bar(">=", 600),
    "flat_volume": Bar("<=", 1.15),
}


def table(values: Mapping[str, float | None]) -> list[str]:
    """A line a result, with its bar and whether it holds."""
    lines = []
    for name, value in values.items():
        bar = BARS.get(name)
        text = "null" if value is None else f"{value:.4g}"
        verdict = "" if bar is None or value is None else bar.format_verdict(value)
        lines.append(f"{name:28} {text:>10}   {bar or ''!s:10} {verdict}".rstrip())
    return lines


def print_beside_bars(results: Mapping[str, float], bars: Mapping[str, Bar]) -> None:
    """Prints a line for each result, with its bar and whether it holds."""
    for name, value in results.items():
        bar = bars.get(name)
        verdict = "" if bar is None else bar.format_verdict(value)
        print(f"{name:54} {value:>10,.6g}   {bar or ''!s:10} {verdict}".rstrip(), flush=True)
