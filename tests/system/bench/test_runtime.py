"""`make bench NAME=runtime` can measure Sixfold's side more than once on one topic."""

from __future__ import annotations

from pathlib import Path

import pytest
from bench.runtime import sides
from bench.runtime.lab import Lab
from bench.runtime.scale import Scale

from sixfold.bus import open_bus


@pytest.mark.slow
@pytest.mark.kafka
async def test_each_round_handles_the_whole_topic_under_a_new_name(kafka_bootstrap: str, tmp_path: Path) -> None:
    """A worker refuses to start if it seems to be a renamed function of the same application."""
    async with open_bus(f"kafka://{kafka_bootstrap}", data_dir=tmp_path) as bus:
        lab = Lab(bus, kafka_bootstrap, tmp_path, Scale())
        topic, count = await lab.readings(1_200)
        for _ in range(2):
            assert await sides.consuming_rate(lab, "ours", topic, count, mode="noop") > 0
