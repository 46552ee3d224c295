"""Notices steps of the wall clock, and tells how much time has certainly passed. Ask it before deleting by age:

    if created_ms <= process.clock_guard.compute_cutoff_ms(retention_ms):
        delete()

The guard compares the wall clock with the boot-time clock, which cannot be set and includes suspend. It stores the
spans of wall-clock time that both clocks agree on. A step or a restart of the machine starts a new span. Only time
inside spans counts, so a step and downtime delay a deletion, and never bring it forward.

Each data directory has one history. Its processes share the file without a lock: if an update is lost, the next
reading finds the same step again. docs/operations/clock.md describes the effects.
"""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from sixfold.files import private_files, state_file
from sixfold.machine import clock as clocks
from sixfold.machine import times

DAY_MS = 24 * 3_600_000
TOLERANCE_MS = 1000
"""The two clocks agree if they differ by at most this."""
LARGE_STEP_MS = 60_000
"""Smaller steps are not reported."""
DOWNTIME_MS_MAX = 4 * DAY_MS
"""Longer downtime is reported, because it cannot be told from a step. This allows for a long weekend."""
REPORT_MS = DAY_MS
"""How long a step is reported."""
PROBATION_MS = 7 * DAY_MS
"""`compute_certain_now_ms` ignores a step forward for this long."""
SAVE_INTERVAL_MS = 60_000
"""After a power failure, up to this much time before it does not count."""
CACHE_MS = 1000
SPANS_MAX = 100


class Span(msgspec.Struct, frozen=True, array_like=True):
    """Wall-clock times, in Unix milliseconds, between which the clock was not set and the machine was not restarted."""

    first_ms: int
    last_ms: int

    @property
    def length_ms(self) -> int:
        return self.last_ms - self.first_ms


class Step(msgspec.Struct, frozen=True):
    """A large change of the wall clock, in Unix milliseconds."""

    from_ms: int
    to_ms: int
    is_across_reboot: bool

    def describe(self) -> str:
        """Returns a sentence for operators."""
        direction = "forward" if self.to_ms > self.from_ms else "back"
        occasion = " while the machine was off" if self.is_across_reboot else ""
        before, after = (times.format_time(time_ms, "seconds") for time_ms in (self.from_ms, self.to_ms))
        return f"the clock moved {direction} from {before} to {after}{occasion}"


class History(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about the wall clock of one data directory."""

    id: str
    boot_id: str
    boot_ms: int
    """Reading of the boot-time clock at the end of the last span."""
    spans: tuple[Span, ...]
    """Oldest first; never empty."""
    step: Step | None = None
    """The last large step."""


class Reading(NamedTuple):
    """Both clocks at one moment."""

    wall_ms: int
    boot_id: str
    boot_ms: int


FILE = state_file.StateFile("clock.json", History, on_damage="recreate")


def start_history(reading: Reading) -> History:
    """Returns a history in which no time has passed yet."""
    history_id = hashlib.sha256(repr(reading).encode()).hexdigest()[:16]
    span = Span(reading.wall_ms, reading.wall_ms)
    return History(id=history_id, boot_id=reading.boot_id, boot_ms=reading.boot_ms, spans=(span,))


def extend_history(history: History, reading: Reading) -> History:
    """Returns `history` continued up to `reading`."""
    *spans, last = history.spans
    now_ms = reading.wall_ms
    is_rebooted = reading.boot_id != history.boot_id or reading.boot_ms < history.boot_ms
    # The uptime of a new boot does not count: the directory may have moved to a machine that started long ago.
    elapsed_ms = 0 if is_rebooted else reading.boot_ms - history.boot_ms
    expected_ms = last.last_ms + elapsed_ms
    step_ms = now_ms - expected_ms
    # The moment of a step is unknown. Assume that the clock showed the earlier time since the last reading.
    if step_ms > TOLERANCE_MS:
        spans += [Span(last.first_ms, expected_ms), Span(now_ms, now_ms)]
    elif step_ms < -TOLERANCE_MS:
        spans += [last, Span(now_ms - elapsed_ms, now_ms)]
    else:
        spans.append(Span(last.first_ms, expected_ms))
    if len(spans) > SPANS_MAX:
        spans[:2] = [_merge(spans[0], spans[1])]
    step = history.step
    if not -LARGE_STEP_MS < step_ms < (DOWNTIME_MS_MAX if is_rebooted else LARGE_STEP_MS):
        step = Step(expected_ms, now_ms, is_rebooted)
    return replace(history, boot_id=reading.boot_id, boot_ms=reading.boot_ms, spans=tuple(spans), step=step)


def _merge(older: Span, newer: Span) -> Span:
    """Returns a span that is as long as both, and at no moment later than they are."""
    first_ms = min(older.first_ms, newer.first_ms - older.length_ms)
    return Span(first_ms, first_ms + older.length_ms + newer.length_ms)


class ClockGuard:
    """The history of the wall clock of one data directory. Its methods are cheap, and only `confirm` can fail.

    Each method reads the clocks, and stores the history if necessary. If the file is lost, the history starts again.
    """

    def __init__(self, data_dir: Path | None, clock: clocks.Clock, *, is_read_only: bool = False) -> None:
        """Without `data_dir`, the history is only in memory."""
        self._path = None if data_dir is None else data_dir / FILE.pattern
        self._clock = clock
        self._is_read_only = is_read_only
        self._cached: History | None = None

    @property
    def id(self) -> str:
        """Tells this history from those of other machines. Store it with a time that several machines evaluate."""
        return self.observe().id

    def compute_cutoff_ms(self, age_ms: int) -> int:
        """Returns a time such that anything that this machine's clock dated at or before it is at least `age_ms` old.

        With a steady clock, this is now minus `age_ms`. It is -1 while the history is shorter than `age_ms`.
        """
        limits_ms: list[int] = []
        for span in reversed(self.observe().spans):
            if span.length_ms >= age_ms:
                return min([span.last_ms - age_ms, *limits_ms])
            age_ms -= span.length_ms
            limits_ms.append(span.first_ms - TOLERANCE_MS - 1)
        return -1

    def compute_certain_now_ms(self) -> int:
        """Returns the wall-clock time without the forward steps and downtime of the last `PROBATION_MS`.

        Compare it with a date of expiry. If the age is known, use `compute_cutoff_ms`, which also allows for a clock
        that was behind.
        """
        certain_ms = clocks.now_ms(self._clock)
        since_ms = 0
        for span in reversed(self.observe().spans):
            certain_ms = min(certain_ms, span.last_ms + since_ms)
            since_ms += span.length_ms
            if since_ms >= PROBATION_MS:
                break
        return certain_ms

    def find_recent_step(self) -> Step | None:
        """Returns the last large step, unless it is older than `REPORT_MS` or was confirmed."""
        history = self.observe()
        if history.step is None or history.spans[-1].last_ms - history.step.to_ms >= REPORT_MS:
            return None
        return history.step

    def confirm(self) -> None:
        """Counts all time up to the clock's current reading as passed. Raises PrivateFileError."""
        history = self.observe()
        span = Span(0, history.spans[-1].last_ms)
        self._cached = replace(history, spans=(span,), step=None)
        if self._path is not None:
            FILE.write(self._path, self._cached)

    def observe(self) -> History:
        """Returns the history up to now."""
        cached = self._cached
        if cached is not None:
            history = extend_history(cached, self._read_clocks())
            if _is_continuation(history, cached, CACHE_MS):
                return history
        return self._load()

    async def run(self) -> None:
        """Reads the clocks every few seconds, until cancelled."""
        while True:
            self.observe()
            await self._clock.sleep(clocks.compute_tick_delay_s(self._clock.monotonic(), clocks.STEP_CHECK_S))

    def save(self) -> None:
        """Stores the history up to now, so that the time since the last write counts after a restart of the machine."""
        self._write(self._load())

    def _load(self) -> History:
        stored = None
        if self._path is not None:
            with contextlib.suppress(OSError):
                stored = FILE.read(self._path)
        earlier = stored or self._cached
        reading = self._read_clocks()  # after the file, which must not be newer than the reading
        history = start_history(reading) if earlier is None else extend_history(earlier, reading)
        if stored is None or not _is_continuation(history, stored, SAVE_INTERVAL_MS):
            self._write(history)
        self._cached = history
        return history

    def _write(self, history: History) -> None:
        if self._path is not None and not self._is_read_only:
            with contextlib.suppress(private_files.PrivateFileError):  # the old file can only delay deletions
                FILE.write(self._path, history)

    def _read_clocks(self) -> Reading:
        boot_time = self._clock.boot_time()
        return Reading(clocks.now_ms(self._clock), boot_time.boot_id, int(boot_time.seconds * 1000))


def _is_continuation(history: History, earlier: History, within_ms: int) -> bool:
    """Whether `history` only adds less than `within_ms` to the last span of `earlier`."""
    return (
        history.boot_id == earlier.boot_id
        and history.spans[:-1] == earlier.spans[:-1]
        and 0 <= history.boot_ms - earlier.boot_ms < within_ms
    )
