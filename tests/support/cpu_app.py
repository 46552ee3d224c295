"""CPU-bound functions, which must be importable."""

from __future__ import annotations

import os
import sys
import time
from datetime import timedelta

from sixfold import Batch, BatchContext, Context, Event, PermanentError, Retry, TemporaryError, function


class Job(Event, topic="cpu.jobs", key="number"):
    number: int
    kind: str = ""


class Done(Event, topic="cpu.done", key="number"):
    number: int
    pid: int


class OddError(Exception):
    """Cannot be pickled, because it needs two arguments."""

    def __init__(self, prefix: str, reason: str) -> None:
        super().__init__(prefix + reason)


@function(
    on=Job,
    emits=[Done],
    timers=True,
    cpu_bound=True,
    ordering="key",
    concurrency=2,
    timeout_s=3,
    retry=Retry(attempts_max=2),
)
def work(job: Job, ctx: Context) -> None:
    if job.kind == "stuck":
        time.sleep(60)
    if job.kind == "bad":
        raise PermanentError("bad job")
    if job.kind == "odd":
        raise OddError("odd", "ly")
    if job.kind == "crash" and ctx.attempt == 1:
        os._exit(9)
    if job.kind == "later":
        ctx.schedule(timedelta(hours=-1), Done(number=job.number, pid=0))
    sys.stdout.write("what a handler prints must not disturb anybody\n")
    ctx.emit(Done(number=job.number, pid=os.getpid()))


@function(
    on=Job,
    emits=[Done],
    cpu_bound=True,
    batch=Batch(size=4, window_s=0),
    delivery="at-least-once",
    retry=Retry(attempts_max=2),
)
def many(jobs: list[Job], ctx: BatchContext) -> None:
    for index, job in enumerate(jobs):
        if job.kind == "bad":
            ctx.fail(index, PermanentError("bad job"))
        if job.kind == "once" and ctx.attempt == 1:
            ctx.fail(index, TemporaryError("once"))
        ctx[index].emit(Done(number=job.number, pid=os.getpid()))


@function(on=Job, cpu_bound=True)
def undeclared(job: Job, ctx: Context) -> None:
    ctx.emit(Done(number=1, pid=1))
