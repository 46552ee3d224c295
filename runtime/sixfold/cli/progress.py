"""Shows on standard error what a command waits for, when the command has printed nothing for two seconds.

A terminal gets a spinner. A pipe or a file gets a line every five seconds. The text comes from `sixfold.concurrency.waits`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Iterator
from typing import IO, Any, cast

from rich.cells import cell_len, set_cell_size

from sixfold.cli import output
from sixfold.concurrency import waits
from sixfold.machine import clock as clocks

SILENCE_S = 2.0
REPEAT_S = 5.0
"""Interval between two lines on a pipe."""
BRIEF_S = 0.5
"""Shorter waits are not shown."""
_TICK_S = 0.1
_FRAMES = "|/-\\"
_ERASE_LINE = "\r\x1b[2K"
_UNDECLARED = "the command is still running"


class ProgressReporter:
    """Decides when to show the current waits, and writes them to `stream`. Any thread may call its methods."""

    def __init__(self, stream: IO[str], clock: clocks.Clock) -> None:
        self._stream = stream
        self._clock = clock
        self._has_spinner = stream.isatty() and os.environ.get("TERM") != "dumb"
        self._lock = threading.RLock()
        self._started_s = clock.monotonic()
        self._due_s = self._started_s + SILENCE_S
        self._first_seen_s: dict[waits.Wait, float] = {}
        self._announced: waits.Wait | None = None
        self._is_spinning = False
        self._is_line_open = False

    def write(self, stream: IO[Any], data: str | bytes, *, is_terminal: bool) -> int:
        """Writes the command's own output to `stream`, in place of the spinner."""
        with self._lock:  # nothing is shown while a reader such as a pager blocks the write
            self.erase()
            count = stream.write(data)
            self._due_s = self._clock.monotonic() + SILENCE_S
            if is_terminal and data:
                self._is_line_open = data[-1:] not in ("\n", b"\n")
            return count

    def erase(self) -> None:
        """Removes the spinner."""
        with self._lock:
            if self._is_spinning:
                self._is_spinning = False
                self._print(_ERASE_LINE)

    def tick(self) -> None:
        """Shows the current waits if that is due."""
        now_s = self._clock.monotonic()
        self._first_seen_s = {wait: self._first_seen_s.get(wait, now_s) for wait in waits.list_current()}
        if now_s < self._due_s:
            return
        text, endless = self._describe(now_s)  # without the lock, because a reason may be slow
        with self._lock:
            if now_s < self._due_s or self._is_line_open:
                return
            if not text:
                self.erase()
            elif endless is not None:
                self._announced = endless
                self.erase()
                self._print(f"{text}\n")
            elif self._has_spinner:
                self._spin(text, now_s - self._started_s)
            else:
                self._due_s = now_s + REPEAT_S
                self._print(f"[{now_s - self._started_s:.0f} s] {text}\n")

    def _describe(self, now_s: float) -> tuple[str, waits.Wait | None]:
        """Returns the text to show, which may be empty, and the wait if it is an endless one."""
        if any(not wait.activity for wait in self._first_seen_s):
            return "", None
        long_waits = [wait for wait, seen_s in self._first_seen_s.items() if now_s - seen_s >= BRIEF_S]
        finite = [wait for wait in long_waits if not wait.is_endless]
        if finite:
            oldest_and_newest = dict.fromkeys((finite[0], finite[-1]))
            return output.escape_control("; ".join(wait.describe() for wait in oldest_and_newest)), None
        endless = next((wait for wait in self._first_seen_s if wait.is_endless), None)
        if endless is None:
            return _UNDECLARED, None
        return ("" if endless is self._announced else output.escape_control(endless.describe())), endless

    def _spin(self, text: str, elapsed_s: float) -> None:
        frame = _FRAMES[int(elapsed_s / _TICK_S) % len(_FRAMES)]
        line = f"{frame} [{elapsed_s:.0f} s] {text}"
        width = output.errors.width - 1  # a line that wraps could not be erased
        if cell_len(line) > width:
            line = _shorten(line, width)
        self._is_spinning = True
        # The cursor returns, so that the output of a child process overwrites the spinner.
        self._print(f"{_ERASE_LINE}{line}\r")

    def _print(self, text: str) -> None:
        with contextlib.suppress(OSError, ValueError):  # a full disk or a closed stream must not fail the command
            self._stream.write(text)
            self._stream.flush()


def _shorten(line: str, width: int) -> str:
    """Removes the middle of `line`. Its start has the activity, and its end has the reason."""
    start = set_cell_size(line, width // 3)
    end = set_cell_size(line[::-1], max(width - width // 3 - 3, 0))[::-1]
    return f"{start}...{end}"


class _ReportedStream:
    """Standard output or error, with each write passed through a `ProgressReporter`."""

    def __init__(self, stream: IO[Any], reporter: ProgressReporter) -> None:
        self._stream = stream
        self._reporter = reporter
        self._is_terminal = stream.isatty()

    def write(self, data: str | bytes) -> int:
        return self._reporter.write(self._stream, data, is_terminal=self._is_terminal)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._stream, name)
        return _ReportedStream(value, self._reporter) if name == "buffer" else value


@contextlib.contextmanager
def report_waits() -> Iterator[None]:
    """Shows the waits of this process during the `with` block. It may be nested.

    A thread does this, so it also works during blocking calls. Do not fork inside the block.
    """
    if sys.stdout is None or sys.stderr is None or isinstance(sys.stderr, _ReportedStream):
        yield
        return
    reporter = ProgressReporter(sys.stderr, clocks.SystemClock())
    stop_event = threading.Event()

    def report() -> None:
        while not stop_event.wait(_TICK_S):
            reporter.tick()

    thread = threading.Thread(target=report, name="progress", daemon=True)
    with (
        contextlib.redirect_stdout(cast("IO[str]", _ReportedStream(sys.stdout, reporter))),
        contextlib.redirect_stderr(cast("IO[str]", _ReportedStream(sys.stderr, reporter))),
    ):
        thread.start()
        try:
            yield
        finally:
            stop_event.set()
            thread.join()
            reporter.erase()
