"""`python -m bench.kms`: each measurement as it comes, then all beside their bars; the last line is one JSON object."""

from __future__ import annotations

import asyncio
import importlib.metadata
import json
import os
import platform
import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import uvloop

from bench.kms import servers
from bench.kms.job import Job
from bench.runtime import rounds, scale
from bench.runtime.environments import InstallError
from bench.runtime.outcome import Outcome
from bench.runtime.sides import ROOT, SideError
from bench.volume.bars import Bar

BARS = {
    "gdk_per_s": Bar(">=", 1_875),
    "gdk_p99_ms": Bar("<", 33),
    "gdk_vs_moto": Bar(">=", 7.5),
    "wrap_per_s": Bar(">=", 50_000),
}
CLIENT_TIMEOUT_S = 60.0
Server = Callable[[], AbstractAsyncContextManager[Job]]


async def run_program(*command: str, line: str = "") -> dict[str, Any]:
    """The JSON line of a Python program, which gets `line` by standard input. Raises SideError."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *command,
        cwd=ROOT,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    output, errors = await asyncio.wait_for(process.communicate(f"{line}\n".encode()), CLIENT_TIMEOUT_S)
    if process.returncode:
        raise SideError(f"{' '.join(command)}: {errors.decode(errors='replace')[-2000:]}")
    report: dict[str, Any] = json.loads(output.splitlines()[-1])
    return report


async def measure_server(server: Server) -> dict[str, float]:
    """One turn: the server is started, and 16 clients ask it for data keys."""
    async with server() as job:
        return await run_program("-m", "bench.kms.client", line=job.text())


async def main() -> int:
    """Measure, print, and return the exit code: 1 where a result is missing."""
    size = scale.from_environment(rounds=3)
    outcome = Outcome()
    turns: dict[str, list[dict[str, float]]] = {"ours": [], "moto": []}
    wraps: list[float] = []
    sides: dict[str, Server] = {"ours": servers.ours, "moto": servers.moto}
    for index in range(size.rounds):
        for name, server in sides.items():
            try:
                turns[name].append(await measure_server(server))
            except InstallError as error:
                outcome.missing["gdk_vs_moto"] = str(error)
                continue
            print(f"  round {index + 1} {name:5} {json.dumps(turns[name][-1])}", flush=True)
        wraps.append((await run_program("-m", "bench.kms.wrapping"))["per_s"])
        print(f"  round {index + 1} wraps {wraps[-1]:,.0f} a second", flush=True)
    outcome.add("gdk_per_s", rounds.figure([turn["per_s"] for turn in turns["ours"]]))
    outcome.add("gdk_p50_ms", rounds.figure([turn["p50_ms"] for turn in turns["ours"]]))
    outcome.add("gdk_p99_ms", rounds.figure([turn["p99_ms"] for turn in turns["ours"]]))
    outcome.add("wrap_per_s", rounds.figure(wraps))
    if "gdk_vs_moto" in outcome.missing:
        outcome.add_missing("gdk_vs_moto", outcome.missing["gdk_vs_moto"])
    else:
        outcome.add_ratio("gdk_vs_moto", *([turn["per_s"] for turn in turns[name]] for name in ("ours", "moto")))
    outcome.details |= {
        "turns": turns,
        "processors": os.cpu_count(),
        "python": platform.python_version(),
        "cryptography": importlib.metadata.version("cryptography"),
        "moto": servers.MOTO["moto"][0],
    }
    for name, value in outcome.values.items():
        bar = BARS.get(name)
        verdict = "" if bar is None or value is None else bar.format_verdict(value)
        print(f"{name:14} {'null' if value is None else f'{value:,.4g}':>10}   {bar or ''!s:10} {verdict}".rstrip())
    print(json.dumps(outcome.report()))
    return 1 if outcome.missing else 0


if __name__ == "__main__":
    sys.exit(uvloop.run(main()))
