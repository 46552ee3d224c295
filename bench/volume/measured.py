"""What a writer's process found out about a volume: rates, latencies, CPU time and fsyncs, by clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bench.volume.volumes import Volume
from sixfold_functions.volume.protocol import placement

SECONDS = 4.0
"""Of each load, once its rate is level."""
FILL_TIMEOUT_S = 900.0
"""Two processors of a quiet machine fill 2 GB in two to three minutes."""


def to_figures(report: Mapping[str, Any]) -> dict[str, float]:
    """Of one load. Fsyncs are those of the node that needs most; CPU time is that of all."""
    clients = report["clients"]
    count = report["appends"]
    figures = {
        f"{clients}": report["per_s"],
        f"p50_ms_{clients}": report["p50_ms"],
        f"p99_ms_{clients}": report["p99_ms"],
        f"cpu_us_{clients}": sum(report["cpu_s"].values()) / count * 1e6,
    }
    syncs = [report["syncs"][node] for node in placement.NODES if node in report["syncs"]]
    return {**figures, f"fsyncs_{clients}": max(syncs) / count} if syncs else figures


async def measure_loads(
    test_volume: Volume, clients: tuple[int, ...], *, fill_bytes: int = 0, seconds: float = SECONDS
) -> dict[str, float]:
    """Start the six copies and a writer, have it append `fill_bytes`, then measure a load of each number of clients."""
    figures: dict[str, float] = {}
    async with (
        test_volume.nodes(),
        test_volume.writing(fill_bytes=fill_bytes, clients=clients, seconds=seconds) as (running, _),
    ):
        if fill_bytes:
            report = await running.read_report(FILL_TIMEOUT_S)
            print(f"  filled {fill_bytes:,} bytes in {report['seconds']:.1f} s", flush=True)
        for _ in clients:
            figures |= to_figures(await running.read_report())
    return figures
