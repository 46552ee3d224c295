"""Damaged logs of running nodes: repaired from others, or set aside where a log does not open."""

from __future__ import annotations

import asyncio
import itertools
import random
from pathlib import Path

import pytest
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.in_process_cluster import LONG_TIMEOUTS, BadSectors, InProcessVolume
from tests.cloud.volume.simulated_nodes import boundaries
from tests.support.waiting import eventually

from sixfold import errors, publisher
from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeTrimRequested
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.errors import VolumeError
from sixfold_functions.volume.nodes import disk, node_client
from sixfold_functions.volume.nodes.disk import OsDisk
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.services.quarantine import QuarantineError
from sixfold_functions.volume.storage import scrub, segment_log

RECORDS = [f"record {number} ".encode() * 90 for number in range(50)]
FEW = RECORDS[:13]
"""Their log has two segments, and some of them are in the second one."""


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    in_process_cluster.collect_soon(monkeypatch, 8_000)


def rot(path: Path, seed: int = 1) -> bytes:
    """Flip a bit of a batch in a segment; what the file was.

    Which other frames lie between the batches depends on the machine's speed. A node repairs those without a peer.
    """
    before = path.read_bytes()
    inner_frames = itertools.pairwise(boundaries(before)[1:-1])
    batch_frames = [range(start, end) for start, end in inner_frames if b"record " in before[start:end]]
    rng = random.Random(seed)
    position = rng.choice(rng.choice(batch_frames))
    with path.open("r+b") as file:
        file.seek(position)
        file.write(bytes([before[position] ^ 0x40]))
    return before


async def run_scrub(volume: InProcessVolume, *names: str) -> dict[str, nodes.ScrubResult]:
    progress: list[int] = []
    reports = await nodes.request_scrub(
        volume.process("test"), list(names), lambda report: progress.append(report.read_bytes)
    )
    assert progress
    return {name: nodes.build_scrub_result(name, reports.get(name)) for name in names}


async def get_node_health(volume: InProcessVolume, node: str) -> tuple[str, int]:
    return next(
        (node_state.state, node_state.damaged)
        for node_state in (await volume.status()).nodes
        if node_state.node == node
    )


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_scrub_repairs_bits_and_sectors(volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    sectors = BadSectors(monkeypatch)
    await volume.append_each(RECORDS)
    path = volume.directory("b1") / "00000004.seg"
    before = rot(path)
    sectors.lose(volume.directory("c1") / "00000004.seg", 5000)
    sectors.lose(volume.directory("c2") / "index", 600)
    results = await run_scrub(volume, *placement.NODES)
    assert (results["b1"].damaged, results["b1"].repaired) == (1, 1)
    assert {node: result.state for node, result in results.items()} == {
        **dict.fromkeys(("a1", "a2", "b2"), "ok"),
        **dict.fromkeys(("b1", "c1", "c2"), "repaired"),
    }
    assert len(path.read_bytes()) == len(before)
    log = segment_log.SegmentLog(OsDisk(), volume.directory("b1"), label="node b1 of volume default")
    assert sum(1 for _ in log.replay(from_start=True)) > len(RECORDS), "the whole log is readable from its beginning"
    log.close()
    await volume.stop("b1")
    await volume.start("b1")
    for node in ("b1", "c1", "c2"):
        assert await volume.read(node) == RECORDS
        assert await get_node_health(volume, node) == ("up", 0)


@pytest.mark.slow
@pytest.mark.integrity
async def test_damage_is_shown_until_it_can_be_repaired(volume: InProcessVolume, tmp_path: Path) -> None:
    """A file that was removed under a running node, and a flipped bit while no other node responds."""
    await volume.append_each(RECORDS)
    path = volume.directory("a2") / "00000004.seg"
    path.rename(tmp_path / "away")
    results = await run_scrub(volume, "a2")
    assert (results["a2"].state, results["a2"].damaged, results["a2"].repaired) == ("damaged", 1, 0)
    assert f"{path} is missing; put the deleted files back, or restart this node" in results["a2"].error
    (tmp_path / "away").rename(path)
    assert (await run_scrub(volume, "a2"))["a2"].state == "ok"
    others = [node for node in placement.NODES if node != "a2"]
    await volume.stop(*others)
    rot(volume.directory("a2") / "00000003.seg")
    results = await run_scrub(volume, "a2")
    assert (results["a2"].state, results["a2"].damaged, results["a2"].repaired) == ("damaged", 1, 0)
    assert "start the other nodes: sixfold start volume.storage" in results["a2"].error
    assert await get_node_health(volume, "a2") == ("damaged", 1)
    assert "damaged" in in_process_cluster.render_status(await volume.status())
    await volume.start(*others)
    assert (await run_scrub(volume, "a2"))["a2"].state == "repaired"
    assert await get_node_health(volume, "a2") == ("up", 0)


@pytest.mark.slow
@pytest.mark.integrity
async def test_damage_that_a_reader_finds_is_repaired_without_a_request(volume: InProcessVolume) -> None:
    await volume.append_each(RECORDS)
    rot(volume.directory("c1") / "00000002.seg", seed=3)
    rot(volume.directory("c1") / "00000005.seg", seed=4)

    async def read() -> bool:
        try:
            return await volume.read("c1") == RECORDS
        except node_client.CorruptLogError:
            return False

    await eventually(read, "readers get everything again", 60.0)
    await volume.stop("c1")  # so that all rows are in the file
    with (volume.directory("c1") / "index").open("r+b") as file:
        file.seek(45)
        file.write(b"rot")
    await volume.start("c1")
    await eventually(read, "readers get everything again, and the row is right", 60.0)


async def test_a_scrub_in_the_background_finds_damage(volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    await volume.append_each(RECORDS)
    await volume.stop("b2")
    path = volume.directory("b2") / "00000006.seg"
    rot(path)
    damaged = path.read_bytes()
    pace = scrub.ScrubRate(bytes_per_s_max=1e9, bytes_per_s_min=1e9, period_s=0.2)
    monkeypatch.setattr(scrub, "parse_rate", lambda mb_per_s: pace)
    await volume.start("b2")
    await eventually(lambda: path.read_bytes() != damaged, "it is repaired", 60.0)


def test_a_node_that_is_down_does_not_respond() -> None:
    assert nodes.build_scrub_result("a1", None).state == "no response"
    assert "sixfold start volume.storage.a1" in nodes.build_scrub_result("a1", None).error


def test_the_pace_is_given_in_megabytes_per_second() -> None:
    assert [scrub.parse_rate(option).bytes_per_s_max for option in (None, "0", "2.5")] == [
        4 * 1024 * 1024,
        0,
        2_500_000,
    ]
    for wrong in ("fast", "-1", "nan", "1e9"):
        with pytest.raises(errors.UsageError, match="expected the maximum number of megabytes per second"):
            scrub.parse_rate(wrong)


def newest(volume: InProcessVolume, node: str) -> Path:
    return max(volume.directory(node).glob("*.seg"))


def aside(volume: InProcessVolume, node: str) -> list[Path]:
    directory = volume.directory(node)
    return sorted(directory.parent.glob(f"{directory.name}.damaged-*"))


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("how", ["rot", "tail", "sector"])
async def test_a_damaged_node_catches_up_again(
    volume: InProcessVolume, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sectors = BadSectors(monkeypatch)
    await volume.append_each(FEW)
    await volume.stop("b2")
    path = newest(volume, "b2")
    if how == "rot":
        rot(path)
    elif how == "sector":
        sectors.lose(path, path.stat().st_size - 1)
    else:  # the disk did not keep the last frames: what is left looks like a torn write
        path.write_bytes(path.read_bytes()[:-2000])
    before = path.read_bytes()
    await volume.start("b2")
    (quarantined,) = aside(volume, "b2")
    assert before.startswith(max(quarantined.glob("*.seg")).read_bytes()), "at most its torn end was cut off"
    assert await volume.get_node_state("b2") == "joining", (
        "it does not count, though its partition has the first record"
    )
    async with volume.writer(settings=LONG_TIMEOUTS):
        await eventually(lambda: volume.is_caught_up(len(FEW)), "it is level and counts", 60.0)
    assert await volume.read("b2") == FEW


async def test_a_damaged_directory_stays_if_too_few_others_count_or_it_was_damaged_before(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    await volume.append_each(FEW)
    await volume.stop("b2", "c1", "c2")
    path = newest(volume, "b2")
    rot(path)
    before = path.read_bytes()
    monkeypatch.setattr("sixfold_functions.volume.services.quarantine.ROUNDS", 1)
    with pytest.raises(
        QuarantineError, match=r"3 of the other nodes respond and count .* sixfold start volume.storage"
    ):
        await volume.start("b2")
    await volume.start("c1", "c2")
    earlier = volume.directory("b2").with_name("b2.damaged-1")
    earlier.mkdir()
    with pytest.raises(QuarantineError, match=r"b2\.damaged-1 still exists: check the disk"):
        await volume.start("b2")
    assert (aside(volume, "b2"), path.read_bytes()) == ([earlier], before)


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.integrity
async def test_full_nodes_serve_and_free_space_after_a_trim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    segment_bytes = 20_000
    in_process_cluster.collect_soon(monkeypatch, segment_bytes)
    allowed: dict[str, int] = {}

    def fake_disk_usage(directory: Path) -> tuple[int, int]:
        """Disks on which logs may take so many bytes."""
        used_bytes = sum(path.stat().st_size for path in directory.glob("*.seg"))
        return (1000 if used_bytes > allowed.get(directory.name, used_bytes) else 1 << 40), 1 << 40

    monkeypatch.setattr(disk, "disk_usage", fake_disk_usage)
    monkeypatch.setattr(disk, "PLENTY_S", 0.0)  # these disks fill up from one append to the next
    full = dict.fromkeys(placement.NODES, 3 * segment_bytes)
    async with in_process_cluster.running(tmp_path) as volume:
        async with volume.writer("first", settings=LONG_TIMEOUTS) as writer:
            for _ in range(100):
                last_lsn = await in_process_cluster.append_everywhere(writer, [b"x" * 1000])
            await eventually(lambda: volume.is_caught_up(last_lsn), "all have all", 30.0)
            allowed.update((node, size) for node, size in full.items() if node != "b1")
            pending_append = asyncio.create_task(writer.append([b"in one node"]))

            async def has_it() -> bool:
                return any(node.complete_lsn > last_lsn for node in (await volume.status()).nodes)

            await eventually(has_it, "the node that has room has it", 30.0)
            assert not pending_append.done()
        with pytest.raises(VolumeError, match="closed"):
            await pending_append
        allowed.update(full)
        # What the new writer's recovery keeps the nodes take all the same: without it no writer could start.
        async with volume.writer("second", settings=LONG_TIMEOUTS) as writer, volume.client() as client:
            waiting = asyncio.create_task(writer.append([b"new"]))
            await asyncio.wait([waiting], timeout=1.0)
            assert not waiting.done(), "no node takes it"
            state = await client.status()
            assert (state.writable, {node.state for node in state.nodes}) == (False, {"full"})
            assert len((await client.read(1, 1000)).payloads) >= last_lsn, "reads go on"
            event = VolumeTrimRequested(volume=volume.name, lsn=last_lsn - 10)
            await volume.bus.publish([publisher.create_record(event, source="/test", clock=clocks.SystemClock())])
            new = await waiting
            await eventually(lambda: volume.is_caught_up(new.last_lsn), "all have it", 60.0)
            payloads = (await client.read(last_lsn + 1, 10)).payloads
            assert payloads in ([b"new"], [b"in one node", b"new"])
