"""Limits repeated warnings and errors in the log, and reports how many were left out."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Hashable, MutableMapping
from dataclasses import dataclass
from typing import Any

import structlog

from sixfold import errors
from sixfold.concurrency.repeat_filter import remove_values

WINDOW_S = 60.0
REPEATS_MAX = 3
"""Lines of one kind that are written in a window."""
KINDS_MAX = 1_000
"""Kinds of lines that are counted in a window. Further kinds are not limited."""
TEMPLATE = "_template"
"""Field that names the kind of a line, if its text varies. It is not written."""
SUPPRESSED = "suppressed"
"""Field with the number of lines that were left out."""
_LEVELS = frozenset({"warning", "error"})
_VARYING_FIELDS = frozenset({"exc_info", "attempts"})

Line = MutableMapping[str, Any]


@dataclass
class _Repeats:
    count: int
    last_line: Line


def _start_timer(delay_s: float, callback: Callable[[], None]) -> None:
    timer = threading.Timer(delay_s, callback)
    timer.daemon = True
    timer.start()


class LogLimit:
    """A structlog processor that drops a warning or error after `REPEATS_MAX` lines of its kind in a window.

    Lines are of one kind if they differ only in durations (floats), and in the values that their exceptions quote. Lines
    about different records or errors are therefore all written. At the end of the window, the last dropped line is written with the field `suppressed`.
    """

    def __init__(
        self,
        monotonic: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], None] = _start_timer,
    ) -> None:
        self._monotonic = monotonic
        self._call_later = call_later
        self._lock = threading.RLock()  # a signal handler or a finalizer may log at any moment
        self._repeats: dict[Hashable, _Repeats] = {}
        self._window_end_s = float("-inf")
        self._is_flush_due = False

    def __call__(self, _logger: Any, _method: str, line: Line) -> Line:
        template = line.pop(TEMPLATE, None)
        if line.get("level") not in _LEVELS or SUPPRESSED in line:
            return line
        kind = (template or _describe_kind(line), _describe_exception(line.get("exc_info")))
        with self._lock:
            now_s = self._monotonic()
            if now_s >= self._window_end_s and not self._is_flush_due:
                self._repeats = {}
                self._window_end_s = now_s + WINDOW_S
            if kind not in self._repeats and len(self._repeats) >= KINDS_MAX:
                return line
            repeats = self._repeats.setdefault(kind, _Repeats(0, {}))
            repeats.count += 1
            if repeats.count <= REPEATS_MAX:
                return line
            repeats.last_line = {name: value for name, value in line.items() if name not in _VARYING_FIELDS}
            if not self._is_flush_due:
                self._is_flush_due = True
                self._call_later(self._window_end_s - now_s, self.flush)
        raise structlog.DropEvent

    def flush(self) -> None:
        """Ends the window, and writes the counts of dropped lines."""
        with self._lock:
            ended, self._repeats = self._repeats, {}
            self._window_end_s = float("-inf")
            self._is_flush_due = False
        for repeats in ended.values():
            if repeats.count > REPEATS_MAX:
                fields = {**repeats.last_line, SUPPRESSED: repeats.count - REPEATS_MAX}
                getattr(structlog.get_logger(), fields.pop("level"))(**fields)


def _describe_exception(exc_info: Any) -> str:
    error = sys.exception() if exc_info is True else exc_info
    if isinstance(error, tuple):
        _, error, _ = error
    if not isinstance(error, BaseException):
        return ""
    return f"{type(error).__name__}: {remove_values(errors.get_message(error))}"


def _describe_kind(line: Line) -> Hashable:
    fields = [(name, value) for name, value in line.items() if name not in _VARYING_FIELDS]
    return hash(repr([(name, value) for name, value in fields if not isinstance(value, float)]))
