"""`python -m … DIRECTORY JOB` is the client of `app.count`. It uses only public names, so any checkout can run it."""

from __future__ import annotations

import sys
from pathlib import Path

import uvloop

from bench.workflows import app, load
from sixfold import App


async def main(directory: Path, job: load.Job) -> None:
    async with App("bench", functions=(app.count,)).client(job.address, data_dir=directory) as client:

        async def execute(number: int) -> int:
            handle = await client.start(app.count, app.Started(run_id=str(number)))
            return await handle.result()

        await load.measure(job, execute)


if __name__ == "__main__":
    uvloop.run(main(Path(sys.argv[1]), load.Job.parse(sys.argv[2])))
