"""What the benchmark and its workers agree on."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

BATCH_SIZE = 2_000
PARTITIONS = 4
OUTPUT_VARIABLE = "BENCH_SINKS_OUTPUT"
"""The directory that all workers share. It has a directory for each job."""
DATABASE_VARIABLE = "BENCH_SINKS_DATABASE"
HOLD_FILE = "hold"
"""While it exists, a first attempt does not return after its write. So a kill comes between the write and the commit."""
SINKS = ("parquet", "inbox")


class Write(NamedTuple):
    """A line in the file `SINK.writes`: a call has written its batch."""

    events: int
    cpu_ns: int
    """The CPU time of the function's process so far."""
    is_held: int


def read_writes(directory: Path, sink: str) -> list[Write]:
    path = directory / f"{sink}.writes"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [Write(*map(int, line.split())) for line in lines]
