"""`.ci/run simulations`: runs the fixed seeds of each simulation. The exit code is 1 if one fails."""

from __future__ import annotations

import subprocess
import sys
from typing import NamedTuple


class Simulation(NamedTuple):
    name: str
    """A model of tests/models, or `volume`."""
    fixed_seeds: range
    """The simulation's tests run the seeds before these, and each that has found a fault."""
    new_seeds: int
    """How many `.ci/run explore` runs."""

    def build_command(self, seeds: range) -> list[str]:
        is_volume = self.name == "volume"
        program = ["tests.models.volume", "--processes=1"] if is_volume else ["tests.models", f"--model={self.name}"]
        return [sys.executable, "-m", *program, f"--first={seeds.start}", f"--seeds={len(seeds)}"]


SIMULATIONS = (
    Simulation("worker", range(15, 150), new_seeds=200),
    Simulation("event_time", range(8, 150), new_seeds=150),
    Simulation("failover", range(8, 150), new_seeds=150),
    Simulation("workflows", range(3, 30), new_seeds=40),
    Simulation("volume", range(12, 150), new_seeds=60),
    Simulation("careless", range(10, 80), new_seeds=60),
    Simulation("changes", range(0), new_seeds=80),
    Simulation("repair", range(0), new_seeds=40),
    Simulation("grow", range(0), new_seeds=30),
    Simulation("rate", range(0), new_seeds=20),
)


def main() -> int:
    codes = []
    for simulation in SIMULATIONS:
        if simulation.fixed_seeds:
            sys.stdout.write(f"--- {simulation.name}\n")
            sys.stdout.flush()
            codes.append(subprocess.call(simulation.build_command(simulation.fixed_seeds)))
    return int(any(codes))


if __name__ == "__main__":
    sys.exit(main())
