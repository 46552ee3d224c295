"""Turns the text of a file into a block, in a child process that runs `renderer.py`.

Anyone who can push chooses the text, and the time of a lexer has no upper bound. A thread could not be stopped, and a
regular expression that runs in it would block the gateway.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys

import msgspec

from sixfold.concurrency import commands
from sixfold.dashboard.blocks import Document, Source
from sixfold.process import Process
from sixfold_functions.git.file_browser.job import Job

PROCESSES_MAX = 4
"""Maximum number of renderers of one gateway at a time."""
TIMEOUT_S = 20.0
"""Timeout for one text, including the wait for a free process. `Job.cpu_s_max` usually ends a renderer earlier."""
_COMMAND = (sys.executable, "-P", "-m", "sixfold_functions.git.file_browser.renderer")


def _create_process_limit(process: Process) -> asyncio.Semaphore:
    return asyncio.Semaphore(PROCESSES_MAX)


async def render(process: Process, job: Job) -> Document | Source | None:
    """Returns the block for a text, without a title; None if the renderer fails or exceeds a limit."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S), await process.resources.get(_create_process_limit):
            job_json = msgspec.json.encode(job)
            outcome = await commands.run(
                _COMMAND, timeout_s=TIMEOUT_S, stdin=job_json, stdout=subprocess.PIPE, stderr=None
            )
            if outcome.exit_code == 0:
                block: Document | Source = msgspec.json.decode(outcome.stdout, type=Document | Source)
                return block
    return None
