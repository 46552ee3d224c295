"""The measured workflows. Their topics begin with `BENCH_PREFIX`, because a test's Kafka is shared."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import time
from pathlib import Path

from bench.workflows import checker, load
from sixfold import Event, Run, StepContext, workflow

PREFIX = os.environ.setdefault("BENCH_PREFIX", f"bench-{os.urandom(4).hex()}.")
CALLS_VARIABLE = "BENCH_CALLS"
"""Names the file to which each call of `perform` and `record_call` appends a line."""
STEP_S_MAX = 0.05
MONTH_S = 30 * 86_400


class Started(Event, key="run_id", topic=f"{PREFIX}started"):
    run_id: str


class Approved(Event, key="run_id", topic=f"{PREFIX}approved"):
    run_id: str


class Reported(Event, key="run_id", topic=f"{PREFIX}reported"):
    run_id: str
    receipts: list[str]


class Question(Event, key="run_id", topic=f"{PREFIX}question"):
    run_id: str
    number: int


class ChainStarted(Event, key="run_id", topic=f"{PREFIX}chain-started"):
    run_id: str
    steps: int
    timeout_s: float | None = None


async def increment(number: int) -> int:
    return number + 1


@workflow(on=Started, steps=[increment], name=f"{PREFIX}count", concurrency=load.CONCURRENCY)
async def count(event: Started, run: Run) -> int:
    """Has the steps of `load`."""
    number = int(event.run_id)
    for _ in range(load.STEPS):
        number = await run.step(increment, number)
    return number


@workflow(on=Started, signals=[Question], name=f"{PREFIX}echo")
async def echo(event: Started, run: Run) -> None:
    """Replies to each signal with its number."""
    while True:
        signal = await run.receive(Question)
        run.reply(signal, signal.number)


async def record_call(action: str, ctx: StepContext) -> None:
    """Records its call in a file, which `kill -9` does not undo."""
    call = checker.Call(ctx.run_id, action, ctx.event_id, time.time(), os.getpid())
    checker.append_call(Path(os.environ[CALLS_VARIABLE]), call)


@workflow(on=ChainStarted, steps=[record_call], name=f"{PREFIX}chain")
async def chain(event: ChainStarted, run: Run) -> float | None:
    """Calls one step after another. Returns the Unix time of its deadline, if it has a timeout."""
    started_s = run.now().timestamp()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(event.timeout_s):
            for _ in range(event.steps):
                await run.step(record_call, "link")
    return None if event.timeout_s is None else started_s + event.timeout_s


async def perform(action: str, ctx: StepContext) -> str:
    """Records its call, and takes a moment."""
    await record_call(action, ctx)
    await asyncio.sleep(random.uniform(0, STEP_S_MAX))
    return checker.format_receipt(ctx.run_id, action)


@workflow(on=Started, steps=[perform], signals=[Approved], emits=[Reported], name=f"{PREFIX}fulfil")
async def fulfil(event: Started, run: Run) -> None:
    """Has the steps of `checker.PREDECESSORS`: two branches, and then a signal against a timeout."""

    async def perform_all(*actions: str) -> list[str]:
        return [await run.step(perform, action) for action in actions]

    first = await perform_all("reserve")
    left, right = await asyncio.gather(perform_all("authorize", "charge"), perform_all("pick", "pack"))
    try:
        async with asyncio.timeout(checker.APPROVAL_S):
            await run.receive(Approved)
    except TimeoutError:
        last = await perform_all("release")
    else:
        last = await perform_all("ship")
    run.emit(Reported(run_id=run.id, receipts=[*first, *left, *right, *last]))


@workflow(on=Started, emits=[Reported], name=f"{PREFIX}remind")
async def remind(event: Started, run: Run) -> None:
    """Reports in the commit in which it falls asleep."""
    run.emit(Reported(run_id=run.id, receipts=[]))
    await asyncio.sleep(MONTH_S)
