"""The CPU time that the whole system takes for a push of many refs to a repository without a pipeline."""

from __future__ import annotations

import asyncio

from bench.git.sides import WAIT_S, Sixfold, WorkingCopy, create_working_copy
from bench.size import cpu_s
from sixfold.bus import open_bus
from sixfold_events.types.git import GitPushed

_FUNCTIONS = ("pipeline.source", "git.triggers", "git.pull_requests")
"""Those that consume `git.pushed`."""


async def measure(side: Sixfold, refs: int, *, is_tenfold: bool) -> dict[str, float]:
    """Pushes `refs` new refs, and then moves them all. With `is_tenfold`, also pushes ten times as many."""
    await _push_cpu_s(side, await create_working_copy(side, "warm"), 10)  # starts the processes, and their imports
    copy = await create_working_copy(side, "refs")
    results = {"new_refs_cpu_s": await _push_cpu_s(side, copy, refs)}
    results["moved_refs_cpu_s"] = await _push_cpu_s(side, copy, refs, message="Second")
    if is_tenfold:
        tenfold_s = await _push_cpu_s(side, await create_working_copy(side, "tenfold"), 10 * refs)
        results["ref_cpu_10x_vs_1x"] = tenfold_s / 10 / results["new_refs_cpu_s"]
    return results


async def _push_cpu_s(side: Sixfold, copy: WorkingCopy, refs: int, message: str = "First") -> float:
    """Half of the refs are branches and half are tags. Each has its own commit."""
    names = ["heads/main", *(f"{('heads', 'tags')[index % 2]}/ref-{index}" for index in range(1, refs))]
    stream = ""
    for name in names:
        stream += f"commit refs/{name}\ncommitter Ada <ada@example.org> 1000000000 +0000\n"
        stream += f"data <<END\n{message}\nEND\nM 100644 inline file\ndata <<END\n{name}\nEND\n\n"
    await copy.git("fast-import", "--quiet", "--force", stdin=stream.encode())
    print(f"pushing {refs} refs", flush=True)
    data_dir = side.system.data_dir
    before_s = cpu_s(data_dir)
    await copy.git("push", "--quiet", "--mirror", "origin")
    async with open_bus(data_dir=data_dir) as bus, asyncio.timeout(WAIT_S):
        for function in _FUNCTIONS:
            while any((await bus.lag(function, [GitPushed.__event__.topic])).values()):  # noqa: ASYNC110 (another process)
                await asyncio.sleep(0.5)
    return cpu_s(data_dir) - before_s
