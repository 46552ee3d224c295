"""The application with slow handlers that `canaries.py` releases. It replaces the constants for each version."""

import asyncio
import json
import os
import time

from sixfold import Context, Event, Retry, function

NAME = "renderer"
VERSION = 0
DEFECT = ""
CALL_S = 1.0


class Job(Event, topic=f"{NAME}.jobs", format="json"):
    number: int


def log_call(job: Job, phase: str) -> None:
    line = json.dumps({"job": job.number, "phase": phase, "version": VERSION, "at_s": time.time()})
    os.write(1, f"{line}\n".encode())  # in one piece, because other threads write too


@function(
    name=NAME,
    on=Job,
    timeout_s=20 + 4 * CALL_S,
    concurrency=2,
    retry=Retry(backoff_s=60, backoff_max_s=600) if DEFECT == "raises with a long backoff" else Retry(),
    filter={"value": {"number": [-1]}} if DEFECT == "gets no events" else (),
)
async def render(job: Job, ctx: Context) -> None:
    if DEFECT.startswith("raises"):
        raise KeyError("this version has a bug")
    if DEFECT == "exits":
        os._exit(3)
    if DEFECT == "hangs":
        await asyncio.Event().wait()

    def work() -> None:  # a thread continues if its call is cancelled
        log_call(job, "start")
        time.sleep(CALL_S * (10 if DEFECT == "is ten times slower" else 1))
        log_call(job, "end")

    await asyncio.to_thread(work)
