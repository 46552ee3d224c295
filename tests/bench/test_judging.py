"""What makes `make bench-runtime` fair, and its judge on a real broker with our own side; peers need installing."""

from __future__ import annotations

import asyncio
import functools
import json
import sys
from pathlib import Path
from typing import Any

import pytest
from bench.__main__ import ROOT
from bench.runtime import __main__ as program
from bench.runtime import environments, load, memory, rounds, scale, sides, tally
from bench.runtime.job import Job
from bench.runtime.lab import Lab
from bench.volume import __main__ as volume
from bench.volume import debian_peers, pins

from sixfold.bus import open_bus

PAGE = (Path(ROOT) / "docs" / "benchmarks.md").read_text()


@pytest.mark.kafka
async def test_a_run_is_measured_to_the_last_record_committed(kafka_bootstrap: str, tmp_path: Path) -> None:
    """Our side handles every record of a topic once, keeps the order of keys, and commits all."""
    async with open_bus(f"kafka://{kafka_bootstrap}", data_dir=tmp_path) as bus:
        lab = Lab(bus, kafka_bootstrap, tmp_path, scale.Scale(share=0.001))
        topic, count = await lab.readings(1_200_000)
        for mode, concurrency in (("noop", 1), ("batch", 1), ("keyed", 100)):
            work = sides.job(lab, topic, count, mode=mode, concurrency=concurrency)
            assert await sides.rate(lab, "ours", work) > 0
            assert sum((await bus.committed(work.group)).values()) == count
        await bus.delete_topic(topic)


@pytest.mark.kafka
async def test_hidden_records_appear_at_once(kafka_bootstrap: str, tmp_path: Path) -> None:
    """A consumer that waits on the topic sees none of them before the block ends, and all of them after it."""
    async with open_bus(f"kafka://{kafka_bootstrap}", data_dir=tmp_path) as bus:
        lab = Lab(bus, kafka_bootstrap, tmp_path, scale.Scale())
        topic = lab.name("hidden")
        await load.fill(bus, topic, range(0))
        async with bus.subscribe(lab.name("group"), [topic]) as consumer:
            async with load.hidden(kafka_bootstrap, load.records(topic, range(240))):
                assert not await consumer.fetch(wait_s=0.5)
            found = 0
            async with asyncio.timeout(20):
                while found < 240:
                    found += sum(map(len, (await consumer.fetch()).values()))
        await bus.delete_topic(topic)


def test_a_side_that_skips_a_record_has_no_rate() -> None:
    """The judge refuses a count or a sum that is not what was published, and records out of order."""
    work = Job(bootstrap="", topic="t", group="g", count=3, warm=0, mode="noop")
    sides.check(work, {"handled": 3, "numbers": 3, "violations": 0}, numbers=3)
    for said in (
        {"handled": 2, "numbers": 3},
        {"handled": 3, "numbers": 4},
        {"handled": 3, "numbers": 3, "violations": 1},
    ):
        with pytest.raises(sides.SideError):
            sides.check(work, said, numbers=3)


async def test_a_side_that_fails_says_why() -> None:
    """Its error output is in the message."""
    async with sides.started([sys.executable, "-c", "raise SystemExit('no such peer')"]) as running:
        with pytest.raises(sides.SideError, match="no such peer"):
            await running.said()


def test_an_event_weighs_200_bytes_and_carries_every_header() -> None:
    """What the page on benchmarks says of the records holds for the first and for the millionth."""
    for number in (0, 999_999):
        (record,) = load.records("t", range(number, number + 1))
        assert 195 <= len(record.value or b"") <= 205
        assert len(record.headers) == 9


@pytest.mark.parametrize(
    ("results", "pinned", "shared"),
    [
        ([*program.PARTS, (program.SOAK,)], environments.PINNED, environments.SHARED),
        (volume.PARTS, pins.PINNED, [pins.UVLOOP]),
    ],
    ids=["runtime", "volume"],
)
def test_the_page_explains_every_result_and_names_every_version(results: Any, pinned: Any, shared: Any) -> None:
    """A result that nobody can read, or a version that is not the one measured, would be worthless."""
    assert [name for names, *_ in results for name in names if f"`{name}`" not in PAGE] == []
    versions = {pin.partition("==")[2] for pins_ in pinned.values() for pin in pins_ if pin not in shared}
    assert [version for version in sorted(versions) if f" {version} |" not in PAGE] == []


def test_the_page_names_every_setting_and_package() -> None:
    settings = [f"SIXFOLD_BENCH_{name}" for name in ("ROUNDS", "SHARE", "ONLY", "IDLE_S", "WORK_S")]
    packages = [f"`{package}`" for names in debian_peers.PACKAGES.values() for package in names]
    assert [name for name in (*settings, *packages) if name not in PAGE] == []


async def test_sides_take_turns_in_every_round() -> None:
    """Ours, peer, ours, peer: a machine that slows down slows both."""
    turns: list[str] = []

    async def side(name: str) -> float:
        turns.append(name)
        return float(len(turns))

    sides = {name: functools.partial(side, name) for name in ("ours", "peer")}
    found = await rounds.interleaved(sides, 3, note=lambda line: None)
    assert turns == ["ours", "peer"] * 3
    assert found == {"ours": [1.0, 3.0, 5.0], "peer": [2.0, 4.0, 6.0]}


def test_a_ratio_is_the_median_of_the_rounds_with_its_spread() -> None:
    """One disturbed round moves the spread, not the result."""
    assert rounds.ratio([10, 20, 30], [10, 1, 10]) == rounds.Figure(3.0, 1.0, 20.0)


def test_a_curve_is_judged_by_its_dearest_and_its_cheapest_point() -> None:
    """Each point is the median of its rounds; noise of one round makes no curve."""
    assert rounds.worst_over_best([[1.0, 1.0, 5.0], [2.0, 2.0, 2.0]]) == rounds.Figure(2.0, 2.0, 2.5)


def test_a_record_handled_twice_does_not_stand_in_for_one_skipped(capsys: pytest.CaptureFixture[str]) -> None:
    """The count is right and the sum of the numbers is not."""
    counted = tally.Tally(count=3, warm=1)
    for number in (0, 2, 2):
        counted.add(number)
    said = json.loads(capsys.readouterr().out)
    assert (said["handled"], said["numbers"]) == (3, 4)
    assert said["last_s"] >= said["first_s"] > 0


def test_records_of_one_key_that_overlap_or_change_places_are_noticed() -> None:
    """Both break the order that a keyed function promises."""
    overlapping, swapped, orderly = (tally.OrderedTally(9, 1) for _ in range(3))
    overlapping.begin("a", 0)
    overlapping.begin("a", 1)
    swapped.begin("a", 1)
    swapped.end("a", 1)
    swapped.begin("a", 0)
    for key in ("a", "b"):
        orderly.begin(key, 0)
    orderly.end("a", 0)
    orderly.begin("a", 1)
    assert (overlapping.violations, swapped.violations, orderly.violations) == (1, 1, 0)


def test_the_environment_scales_a_run() -> None:
    """Numbers come from SIXFOLD_BENCH_*; what is no number is refused by name."""
    small = scale.from_environment({"SIXFOLD_BENCH_ROUNDS": "1", "SIXFOLD_BENCH_SHARE": "0.01"})
    assert (small.rounds, small.records(240_000), small.wants("noop_vs_bare")) == (1, 2_400, True)
    chosen = scale.from_environment({"SIXFOLD_BENCH_ONLY": "flat_keys"})
    assert (chosen.wants("flat_keys"), chosen.wants("noop_vs_bare")) == (True, False)
    with pytest.raises(ValueError, match="SIXFOLD_BENCH_SHARE: expected a number, found 'half'"):
        scale.from_environment({"SIXFOLD_BENCH_SHARE": "half"})


def test_memory_that_grows_is_seen_and_noise_is_not() -> None:
    """Medians of the first and the last tenth are compared."""
    assert memory.growth_mb([100.0, 101.0] * 50) == 0
    assert memory.growth_mb([100.0 + index for index in range(100)]) == 90
