"""`python -m bench.deploy`: each result beside its bar; the last line is one JSON object. The exit code is 1 if a
request failed or a promise broke."""

from __future__ import annotations

import json
import resource
import sys

import uvloop

from bench.deploy import fleets, releases
from bench.runtime import scale
from bench.volume.bars import Bar, print_beside_bars

FAULTS = (
    *("failed_requests", "failed_by_haproxy", "not_handled_once", "failed_beside_dead_instance", "handled_twice"),
    *("fleet_not_succeeded", "kills_without_reason", "half_installed_in_traffic"),
)
"""Results that must be 0 on every machine."""
BARS = {
    **dict.fromkeys(FAULTS, Bar("<=", 0)),
    "requests": Bar(">=", 200_000),
    "deployments_per_min": Bar(">=", 950),
    "gateway_mb": Bar("<", 250),
    "agent_mb": Bar("<=", 18),
    "agent_cpu_percent": Bar("<=", 0.1),
}


async def main() -> int:
    """Measures and prints. Returns the exit code."""
    size = scale.from_environment()
    report = dict[str, float]()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    def scaled(default: int) -> int:
        return size.records(default, multiple=1)

    def add_results(results: dict[str, float]) -> None:
        report.update(results)
        print_beside_bars(results, BARS)

    if size.wants("failed_requests"):
        add_results(await releases.under_load(scaled(20), scaled(200_000)))
    if size.wants("deployments_per_min"):
        add_results(await fleets.rate(scaled(200), scaled(60)))
    if size.wants("gateway_mb"):
        add_results(await fleets.large_fleet(scaled(1000)))
    if size.wants("agent_mb", "agent_cpu_percent"):
        add_results(await fleets.idle_agent(scaled(75)))
    if size.wants("kills"):
        add_results(await releases.crashes(scaled(50), seed=1))
    print(json.dumps({name: round(value, 3) for name, value in report.items()}))
    return int(any(report.get(name) for name in FAULTS))


if __name__ == "__main__":
    sys.exit(uvloop.run(main()))
