"""`python -m bench.compare.commit_path OLD BUS TURNS`: MySQL commits and volume appends of two checkouts in turns.

Both run side by side and get the same load. The last line is one JSON object with the figures of each turn.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.mysql import databases, rates, sides
from bench.runtime import scale
from bench.runtime.sides import ROOT, start_process
from bench.volume.measured import to_figures

COMMITS = {f"commits_{clients}_per_s": clients for clients in rates.CLIENTS}
APPENDS = {f"appends_{clients}_per_s": clients for clients in (1, 128)}
KEYS = (*COMMITS, *APPENDS)
TURN_S = 2
WARM_UP_S = {"embedded": 1, "kafka": 10}
"""A new broker is slow until Java has compiled its code."""

Turns = Sequence[Mapping[str, dict[str, float]]]
"""The figures of each turn, by revision."""


def _find_python(checkout: Path) -> str:
    return str(checkout / ".venv" / "bin" / "python")


async def _take_turns(turns: Turns, measure: Callable[[str], Awaitable[dict[str, float]]]) -> None:
    for index, turn in enumerate(turns):
        for revision in sorted(turn, reverse=bool(index % 2)):
            figures = await measure(revision)
            turn[revision].update(figures)
            summary = ", ".join(f"{key} {value:,.0f}" for key, value in figures.items() if key in KEYS)
            print(f"turn {index + 1} of {len(turns)}, {revision}: {summary}", flush=True)


async def _measure_commits(
    checkouts: Mapping[str, Path], bus: str, clients: Sequence[int], seconds: int, turns: Turns
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        by_revision = {}
        for revision, checkout in checkouts.items():
            database = await stack.enter_async_context(databases.running(bus, "rates", python=_find_python(checkout)))
            by_revision[revision] = await sides.describe(database)
        for side in by_revision.values():
            await rates.prepare(side, WARM_UP_S[bus])
        for count in clients:
            load = rates.Load(clients=count)

            async def measure(revision: str, load: rates.Load = load) -> dict[str, float]:
                figures = await rates.take_turn(by_revision[revision], load, seconds)
                return {f"{load.name}_{name}": figures[name] for name in ("per_s", "cpu_us")}

            await _take_turns(turns, measure)
        for side in by_revision.values():
            await side.check()


@contextlib.asynccontextmanager
async def _run_nodes(checkout: Path, url: str, name: str) -> AsyncIterator[dict[str, Any]]:
    """Runs the nodes of a volume with the code of `checkout`. Yields the fields of a job for its writer."""
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=ROOT) as directory:
        command = [_find_python(checkout), "-P", str(Path(__file__).with_name("nodes.py")), url, directory, name]
        async with start_process(command, {"PYTHONPATH": str(checkout)}) as running:
            processes = await running.read_report()
            try:
                yield {"data_dir": directory, "url": url, "volume": name, "processes": processes}
            finally:
                running.process.terminate()
                await running.process.wait()


async def _measure_appends(
    checkouts: Mapping[str, Path], bus: str, clients: Sequence[int], seconds: int, turns: Turns
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        url, broker_pid = stack.enter_context(databases.start_bus(bus))
        jobs = {}
        for revision, checkout in checkouts.items():
            jobs[revision] = job = await stack.enter_async_context(_run_nodes(checkout, url, revision))
            if broker_pid:
                job["processes"]["broker"] = broker_pid

        async def measure(revision: str, seconds: float = seconds) -> dict[str, float]:
            job = json.dumps({**jobs[revision], "clients": clients, "seconds": seconds})
            command = [_find_python(checkouts[revision]), "-P", "-m", "bench.volume.appending", job]
            figures = {}
            async with start_process(command, {"PYTHONPATH": str(checkouts[revision])}) as running:
                await running.read_report()  # of the first append
                for count in clients:
                    measured = to_figures(await running.read_report())
                    figures[f"appends_{count}_per_s"] = measured[f"{count}"]
                    figures[f"appends_{count}_cpu_us"] = measured[f"cpu_us_{count}"]
                await running.process.wait()
            return figures

        if broker_pid:
            for revision in checkouts:
                await measure(revision, WARM_UP_S[bus] / len(checkouts))
        await _take_turns(turns, measure)


async def main(old: Path, bus: str, count: int) -> None:
    """Measures and prints."""
    size = scale.from_environment()
    checkouts = {"new": ROOT, "old": old}
    turns: Turns = [{revision: {} for revision in checkouts} for _ in range(count)]
    for clients_by_key, measure in ((COMMITS, _measure_commits), (APPENDS, _measure_appends)):
        if clients := [number for key, number in clients_by_key.items() if size.wants(key)]:
            await measure(checkouts, bus, clients, size.records(TURN_S, multiple=1), turns)
    print(json.dumps({"turns": turns}))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
