"""Exponential backoff, and the restart loop of services."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from sixfold.concurrency.backoff import EQUAL_JITTER, FULL_JITTER, Backoff
from sixfold.machine.clock import BootTime
from sixfold.process import Process, run_with_restarts
from sixfold_events.records.type_registry import TypeRegistry


class RecordingClock:
    """Advances immediately, and records each sleep."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.sleeps_s: list[float] = []

    def now(self) -> float:
        return self.now_s

    def monotonic(self) -> float:
        return self.now_s

    def boot_time(self) -> BootTime:
        return BootTime("test", self.monotonic())

    async def sleep(self, seconds: float) -> None:
        self.sleeps_s.append(seconds)
        self.now_s += seconds


def create_process(clock: RecordingClock) -> Process:
    return Process(name="test", data_dir=Path(), registry=TypeRegistry([]), clock=clock)


def test_delays_double_up_to_the_maximum_and_start_again_after_a_reset() -> None:
    backoff = Backoff(1.0, 5.0)
    assert [backoff.next_delay_s() for _ in range(5)] == [1.0, 2.0, 4.0, 5.0, 5.0]
    backoff.reset()
    assert backoff.next_delay_s() == 1.0


def test_any_number_of_failures_has_a_delay() -> None:
    assert Backoff(0.1, 30.0).compute_delay_s(1_000_000) == 30.0


@pytest.mark.parametrize("jitter", [FULL_JITTER, EQUAL_JITTER, (1.0, 2.0)])
def test_jitter_covers_its_range_and_does_not_slow_the_growth(jitter: tuple[float, float]) -> None:
    backoff = Backoff(1.0, 64.0, rng=random.Random(1), jitter=jitter)
    factors = [backoff.next_delay_s() / min(2**doublings, 64) for doublings in range(500)]
    assert (min(factors), max(factors)) == pytest.approx(jitter, abs=0.02)


async def test_restarts_slow_down_until_a_run_has_lasted() -> None:
    clock = RecordingClock()
    process = create_process(clock)
    durations_s = [0.0, 0.0, 0.0, 60.0, 0.0]
    errors: list[Exception] = []

    async def run() -> None:
        if not durations_s:
            process.stopping.set()
            return
        clock.now_s += durations_s.pop(0)
        raise OSError("no disk")

    await run_with_restarts(process, run, on_error=errors.append)
    assert clock.sleeps_s[:5] == [0.1, 0.2, 0.4, 0.1, 0.2]
    assert len(errors) == 5


async def test_a_bug_ends_the_restarts() -> None:
    async def run() -> None:
        raise KeyError("bug")

    with pytest.raises(KeyError):
        await run_with_restarts(create_process(RecordingClock()), run, on_error=lambda _: None)


async def test_work_is_cancelled_when_the_process_stops() -> None:
    process = create_process(RecordingClock())
    assert await process.unless_stopped(asyncio.sleep(0, "result")) == "result"
    process.stopping.set()
    assert await process.unless_stopped(asyncio.Event().wait()) is None


@pytest.mark.parametrize(("first_s", "max_s"), [(-1, 5), (1, -5), (float("nan"), 5), (1, float("nan"))])
def test_negative_and_nan_delays_are_rejected(first_s: float, max_s: float) -> None:
    with pytest.raises(ValueError, match="expected 0 or more seconds"):
        Backoff(first_s, max_s)


def test_delays_may_be_zero() -> None:
    assert Backoff(0, 0).next_delay_s() == 0
