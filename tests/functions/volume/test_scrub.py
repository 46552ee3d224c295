"""Damaged logs of running copies: mended from others, or set aside where a log does not open."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from tests.functions.volume import in_process_cluster
from tests.functions.volume.in_process_cluster import PATIENT, BadSectors, InsideVolume
from tests.functions.volume.simulated_nodes import boundaries
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold import errors, publisher
from sixfold_events.types.volume import VolumeTrimRequested
from sixfold_functions.volume import disk, node_client, services
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.disk import OsDisk
from sixfold_functions.volume.errors import VolumeError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.services import NotSetAsideError
from sixfold_functions.volume.storage import scrub, segment_log

RECORDS = [f"record {number} ".encode() * 90 for number in range(50)]
FEW = RECORDS[:13]
"""Their log has two segments, and some of them are in the second one."""


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    in_process_cluster.collect_soon(monkeypatch, 8_000)


def rot(path: Path, seed: int = 1) -> bytes:
    """Flip a bit of a batch in a segment; what the file was."""
    before = path.read_bytes()
    starts = boundaries(before)
    position = random.Random(seed).randrange(starts[1], starts[-2])
    with path.open("r+b") as file:
        file.seek(position)
        file.write(bytes([before[position] ^ 0x40]))
    return before


async def scrubbed(volume: InsideVolume, *names: str) -> dict[str, nodes.Result]:
    words: list[int] = []
    said = await nodes.ask(volume.process("test"), list(names), lambda report: words.append(report.read_bytes))
    assert words
    return {name: nodes.result_of(name, said.get(name)) for name in names}


async def state_of(volume: InsideVolume, copy: str) -> tuple[str, int]:
    return next((each.state, each.damaged) for each in (await volume.status()).copies if each.copy == copy)


async def test_a_scrub_repairs_bits_and_sectors(volume: InsideVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    sectors = BadSectors(monkeypatch)
    await volume.append_each(RECORDS)
    path = volume.folder("b1") / "00000004.seg"
    before = rot(path)
    sectors.lose(volume.folder("c1") / "00000004.seg", 5000)
    sectors.lose(volume.folder("c2") / "index", 600)
    found = await scrubbed(volume, *placement.COPIES)
    assert (found["b1"].damaged, found["b1"].mended) == (1, 1)
    assert {copy: each.state for copy, each in found.items()} == {
        **dict.fromkeys(("a1", "a2", "b2"), "whole"),
        **dict.fromkeys(("b1", "c1", "c2"), "mended"),
    }
    assert len(path.read_bytes()) == len(before)
    log = segment_log.SegmentLog(OsDisk(), volume.folder("b1"), label="copy b1 of volume default")
    assert sum(1 for _ in log.replay(whole=True)) > len(RECORDS), "the whole log is readable from its beginning"
    log.close()
    await volume.stop("b1")
    await volume.start("b1")
    for copy in ("b1", "c1", "c2"):
        assert await volume.read(copy) == RECORDS
        assert await state_of(volume, copy) == ("up", 0)


@pytest.mark.slow
async def test_damage_is_shown_until_it_can_be_repaired(volume: InsideVolume, tmp_path: Path) -> None:
    """A file that was removed under a running copy, and a flipped bit while no other copy answers."""
    await volume.append_each(RECORDS)
    path = volume.folder("a2") / "00000004.seg"
    path.rename(tmp_path / "away")
    found = await scrubbed(volume, "a2")
    assert (found["a2"].state, found["a2"].damaged, found["a2"].mended) == ("damaged", 1, 0)
    assert f"{path} is missing; put the deleted files back, or restart this copy" in found["a2"].error
    (tmp_path / "away").rename(path)
    assert (await scrubbed(volume, "a2"))["a2"].state == "whole"
    rot(volume.folder("a2") / "00000003.seg")
    others = [copy for copy in placement.COPIES if copy != "a2"]
    await volume.stop(*others)
    found = await scrubbed(volume, "a2")
    assert (found["a2"].state, found["a2"].damaged, found["a2"].mended) == ("damaged", 1, 0)
    assert "start the other copies: sixfold volume start all" in found["a2"].error
    assert await state_of(volume, "a2") == ("damaged", 1)
    assert "damaged" in in_process_cluster.drawn(await volume.status())
    await volume.start(*others)
    assert (await scrubbed(volume, "a2"))["a2"].state == "mended"
    assert await state_of(volume, "a2") == ("up", 0)


@pytest.mark.slow
async def test_damage_that_a_reader_finds_is_mended_without_being_asked_for(volume: InsideVolume) -> None:
    await volume.append_each(RECORDS)
    rot(volume.folder("c1") / "00000002.seg", seed=3)
    rot(volume.folder("c1") / "00000005.seg", seed=4)

    async def read() -> bool:
        try:
            return await volume.read("c1") == RECORDS
        except node_client.CorruptLogError:
            return False

    await eventually(read, "readers get everything again", 60.0)
    await volume.stop("c1")  # so that all rows are in the file
    with (volume.folder("c1") / "index").open("r+b") as file:
        file.seek(45)
        file.write(b"rot")
    await volume.start("c1")
    await eventually(read, "readers get everything again, and the row is right", 60.0)


async def test_a_scrub_in_the_background_finds_damage(volume: InsideVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    await volume.append_each(RECORDS)
    await volume.stop("b2")
    path = volume.folder("b2") / "00000006.seg"
    rot(path)
    damaged = path.read_bytes()
    pace = scrub.ScrubRate(bytes_per_s_max=1e9, bytes_per_s_min=1e9, period_s=0.2)
    monkeypatch.setattr(scrub, "pace_of", lambda mb_per_s: pace)
    await volume.start("b2")
    await eventually(lambda: path.read_bytes() != damaged, "it is mended", 60.0)


def test_a_copy_that_is_down_does_not_answer() -> None:
    assert nodes.result_of("a1", None).state == "no answer"
    assert "sixfold volume start a1" in nodes.result_of("a1", None).error


def test_the_pace_is_given_in_megabytes_per_second() -> None:
    assert [scrub.pace_of(given).bytes_per_s_max for given in (None, "0", "2.5")] == [4 * 1024 * 1024, 0, 2_500_000]
    for wrong in ("fast", "-1", "nan", "1e9"):
        with pytest.raises(errors.UsageError, match="expected the maximum number of megabytes per second"):
            scrub.pace_of(wrong)


def newest(volume: InsideVolume, copy: str) -> Path:
    return max(volume.folder(copy).glob("*.seg"))


def aside(volume: InsideVolume, copy: str) -> list[Path]:
    folder = volume.folder(copy)
    return sorted(folder.parent.glob(f"{folder.name}.damaged-*"))


@pytest.mark.parametrize("how", ["rot", "tail", "sector"])
async def test_a_damaged_copy_catches_up_again(volume: InsideVolume, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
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
    (kept,) = aside(volume, "b2")
    assert before.startswith(max(kept.glob("*.seg")).read_bytes()), "at most its torn end was cut off"
    assert await volume.state_of("b2") == "joining", "it does not count, though its partition has the first record"
    async with volume.writer(settings=PATIENT):
        await eventually(lambda: volume.is_level(len(FEW)), "it is level and counts", 60.0)
    assert await volume.read("b2") == FEW


async def test_a_damaged_folder_stays_if_too_few_others_count_or_it_was_damaged_before(
    volume: InsideVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    await volume.append_each(FEW)
    await volume.stop("b2", "c1", "c2")
    path = newest(volume, "b2")
    rot(path)
    before = path.read_bytes()
    monkeypatch.setattr(services, "ROUNDS", 1)
    with pytest.raises(NotSetAsideError, match=r"3 of the other copies respond and count .* sixfold volume start all"):
        await volume.start("b2")
    await volume.start("c1", "c2")
    earlier = volume.folder("b2").with_name("b2.damaged-1")
    earlier.mkdir()
    with pytest.raises(NotSetAsideError, match=r"b2\.damaged-1 still exists: check the disk"):
        await volume.start("b2")
    assert (aside(volume, "b2"), path.read_bytes()) == ([earlier], before)


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_full_copies_serve_and_free_space_after_a_trim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    segment_bytes = 20_000
    in_process_cluster.collect_soon(monkeypatch, segment_bytes)
    allowed: dict[str, int] = {}

    def room(folder: Path) -> tuple[int, int]:
        """Disks on which logs may take so many bytes."""
        taken = sum(path.stat().st_size for path in folder.glob("*.seg"))
        return (1000 if taken > allowed.get(folder.name, taken) else 1 << 40), 1 << 40

    monkeypatch.setattr(disk, "room", room)
    monkeypatch.setattr(disk, "PLENTY_S", 0.0)  # these disks fill up from one append to the next
    full = dict.fromkeys(placement.COPIES, 3 * segment_bytes)
    async with in_process_cluster.running(tmp_path) as volume:
        async with volume.writer("first", settings=PATIENT) as writer:
            for _ in range(100):
                last = await writer.append([b"x" * 1000])
            await eventually(lambda: volume.is_level(last.last_lsn), "all have all", 30.0)
            allowed.update((copy, size) for copy, size in full.items() if copy != "b1")
            kept = asyncio.create_task(writer.append([b"in one copy"]))

            async def has_it() -> bool:
                return any(copy.complete_lsn > last.last_lsn for copy in (await volume.status()).copies)

            await eventually(has_it, "the copy that has room has it", 30.0)
            assert not kept.done()
        with pytest.raises(VolumeError, match="closed"):
            await kept
        allowed.update(full)
        # What the new writer's recovery keeps the copies take all the same: without it no writer could begin.
        async with volume.writer("second", settings=PATIENT) as writer, volume.client() as client:
            waiting = asyncio.create_task(writer.append([b"new"]))
            await asyncio.wait([waiting], timeout=1.0)
            assert not waiting.done(), "no copy takes it"
            state = await client.status()
            assert (state.writable, {copy.state for copy in state.copies}) == (False, {"full"})
            assert len((await client.read(1, 1000)).payloads) >= last.last_lsn, "reads go on"
            event = VolumeTrimRequested(volume=volume.name, lsn=last.last_lsn - 10)
            await volume.bus.publish([publisher.record_of(event, source="/test", clock=clocks.SystemClock())])
            new = await waiting
            await eventually(lambda: volume.is_level(new.last_lsn), "all have it", 60.0)
            found = (await client.read(last.last_lsn + 1, 10)).payloads
            assert found in ([b"new"], [b"in one copy", b"new"])
