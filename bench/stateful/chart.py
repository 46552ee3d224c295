"""Draws the CPU time of Sixfold and Quix Streams as a bar chart in SVG. It is the first picture of docs/benchmarks.md."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from bench.stateful import work

_SIDES = {"sixfold": ("Sixfold", "#2563eb"), "quix": ("Quix Streams", "#9ca3af")}
_WIDTH_PX = 760
_MARGIN_PX = 16
_HEADER_PX = 72
_ROW_PX = 38
_BAR_PX = 14
_BAR_START_PX = 156
_BAR_LENGTH_MAX_PX = 480


class Row(NamedTuple):
    workload: str
    costs_us: dict[str, float]
    """The CPU time for an event, by side."""

    @property
    def ratio(self) -> float:
        return self.costs_us["quix"] / self.costs_us["sixfold"]


def list_rows(samples: Mapping[tuple[str, str, str], Sequence[float]]) -> list[Row]:
    """Returns the round with the median ratio, for each workload that both sides have run.

    `samples` has the value of each round, by workload, figure and side.
    """
    rows = []
    for workload in (*work.WORKLOADS, *work.FORMS, *work.ORDERS):
        ours, theirs = (samples.get((workload, "cpu_us", side), ()) for side in _SIDES)
        if ours and theirs:
            rounds = [Row(workload, {"sixfold": our, "quix": their}) for our, their in zip(ours, theirs, strict=True)]
            rounds.sort(key=lambda row: row.ratio)
            rows.append(rounds[(len(rounds) - 1) // 2])
    return rows


def draw(rows: list[Row]) -> str:
    """Returns an SVG document with a pair of bars for each row. Needs at least one row."""
    height_px = _HEADER_PX + len(rows) * _ROW_PX + _MARGIN_PX
    cost_max_us = max(cost_us for row in rows for cost_us in row.costs_us.values())
    size = f'width="{_WIDTH_PX}" height="{height_px}" viewBox="0 0 {_WIDTH_PX} {height_px}"'
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="#111827">',
        _draw_rectangle(0, 0, _WIDTH_PX, height_px, "white"),
        _draw_text(_MARGIN_PX, 26, "CPU time for one event, in microseconds. Shorter is better.", weight="bold"),
        _draw_text(_WIDTH_PX - _MARGIN_PX, 56, "Sixfold's rate ÷ Quix's", anchor="end"),
    ]
    for index, (label, color) in enumerate(_SIDES.values()):
        x_px = _BAR_START_PX + 100 * index
        elements.append(_draw_rectangle(x_px, 44, _BAR_PX, _BAR_PX, color))
        elements.append(_draw_text(x_px + _BAR_PX + 6, 56, label))
    for index, row in enumerate(rows):
        elements += _draw_row(row, _HEADER_PX + index * _ROW_PX, _BAR_LENGTH_MAX_PX / cost_max_us)
    return "\n".join([*elements, "</svg>", ""])


def _draw_row(row: Row, top_px: int, px_per_us: float) -> list[str]:
    baseline_px = top_px + _BAR_PX + 5
    elements = [
        _draw_text(_MARGIN_PX, baseline_px, row.workload),
        _draw_text(_WIDTH_PX - _MARGIN_PX, baseline_px, f"{row.ratio:.2f}", anchor="end", weight="bold"),
    ]
    for index, (side, (_, color)) in enumerate(_SIDES.items()):
        y_px = top_px + index * (_BAR_PX + 1)
        length_px = round(row.costs_us[side] * px_per_us)
        elements.append(_draw_rectangle(_BAR_START_PX, y_px, length_px, _BAR_PX, color))
        elements.append(_draw_text(_BAR_START_PX + length_px + 6, y_px + 12, f"{row.costs_us[side]:.0f}"))
    return elements


def _draw_rectangle(x_px: int, y_px: int, width_px: int, height_px: int, color: str) -> str:
    return f'<rect x="{x_px}" y="{y_px}" width="{width_px}" height="{height_px}" fill="{color}"/>'


def _draw_text(x_px: int, y_px: int, text: str, *, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x_px}" y="{y_px}" text-anchor="{anchor}" font-weight="{weight}">{text}</text>'
