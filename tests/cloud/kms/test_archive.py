"""The archive of the audit trail loses no entry, verifies together with the topic, and names a damaged segment."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import itertools
import json
import random
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import cramjam
import msgspec
import pytest
from tests.cloud.kms.local_system import CAPABILITIES, delete_topics
from tests.framework.cli.commands import Sixfold
from tests.support import buses, releases
from tests.support.system import run_workers
from tests.support.waiting import eventually

from sixfold import Batch, publisher
from sixfold.bus.base import BusUnavailableError, NewRecord
from sixfold.catalog import Catalog
from sixfold.declaration.functions import AnyFunction
from sixfold.files import private_files
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types.kms import AuditRecordAppended
from sixfold_events.types.system import ScheduleFired
from sixfold_functions.backup import inventory
from sixfold_functions.kms import handlers
from sixfold_functions.kms.audit import archiver, checkpoints, checks, entries, segments, trail
from sixfold_functions.kms.audit.segments import ArchiveError
from sixfold_functions.kms.topics import TOPICS
from sixfold_functions.shared.root_key import root_key

CHAINS = ("kms.calls-0", "iam.calls-0", "kms.requests-1")
SEGMENT_BYTES = 3000


@dataclasses.dataclass
class Audited:
    """A bus with the function `kms.checkpoint`, and the entries that were published to it."""

    process: Process
    signer: checkpoints.Signer
    expected: list[AuditRecordAppended] = dataclasses.field(default_factory=list)

    @property
    def directory(self) -> Path:
        return self.process.data_dir / trail.DIRECTORY

    async def publish(self, event: Event) -> None:
        record = publisher.create_record(event, source="/tests", clock=self.process.clock)
        await self.process.require_bus().publish([record])

    async def add_calls(self, rng: random.Random, records: int, padding_chars: int = 100) -> None:
        """Publishes records of one or several calls, and waits for their checkpoints."""
        for _ in range(records):
            chain = rng.choice(CHAINS)
            first = len(self.expected)
            for number in range(first, first + rng.randint(1, 4)):
                call = {
                    "eventName": "ListKeys",
                    "eventID": f"call-{number}",
                    "eventTime": "2026-01-01T00:00:00Z",
                    "note": "é\n\u2028" + "x" * padding_chars,
                }
                self.expected.append(entries.build_entry(chain, call))
            added = self.expected[first:]
            await self.publish(added[0] if len(added) == 1 else entries.combine(added))
        bus = self.process.require_bus()

        async def is_signed() -> bool:
            return not any((await bus.lag(archiver.CHECKPOINT_GROUP, [trail.ENTRIES.topic])).values())

        await eventually(is_signed, "checkpoints of all calls")

    async def archive_all(self) -> None:
        while await archiver.archive_next(self.process, self.signer, segment_bytes=SEGMENT_BYTES):
            pass

    async def read(self, *moved_to: Path) -> trail.Trail:
        return await trail.read(self.process, [self.signer.verifier], moved_to)

    async def expire(self, last: int, move_to: Path | None = None) -> None:
        await archiver.expire(self.process, (await self.read()).archive, self.signer, last, move_to)

    async def check_complete(self, *moved_to: Path) -> None:
        part = await self.read(*moved_to)
        report = trail.verify(part, [])
        assert (report.problems, report.segment_problems) == ([], [])
        part.read_back(lambda _: False)
        assert part.entries == self.expected[report.expired_count :]
        assert sum(report.covered.values()) == report.entry_count == len(part.entries)


@contextlib.asynccontextmanager
async def open_audited(place: buses.BusLocation, *functions: AnyFunction) -> AsyncIterator[Audited]:
    place.data_dir.mkdir(exist_ok=True)
    root_key.ensure(place.data_dir)
    signer = checkpoints.derive_signer(root_key.open_root(place.data_dir))
    checkpoint = dataclasses.replace(handlers.checkpoint, batch=Batch(size=7, window_s=0.02))
    async with buses.open_bus(place) as bus:
        await bus.create_topics(TOPICS)
        process = Process(name="test", data_dir=place.data_dir, registry=Catalog(CAPABILITIES).registry, bus=bus)
        try:
            async with run_workers(process, [checkpoint, *functions], TOPICS):
                yield Audited(process, signer)
        finally:
            if place.is_kafka:
                await delete_topics(place)


@pytest.fixture
async def audited(tmp_path: Path) -> AsyncIterator[Audited]:
    async with open_audited(buses.BusLocation("embedded:", tmp_path)) as system:
        yield system


async def test_archived_records_stay_for_a_consumer_that_is_behind(audited: Audited, monkeypatch) -> None:
    monkeypatch.setattr(archiver, "RECENT_RECORDS", 2)
    bus = audited.process.require_bus()
    await audited.add_calls(random.Random(1), 30)
    await bus.reset_offsets("alerts", {trail.ENTRIES: 1})
    await audited.archive_all()
    assert (await bus.offsets(trail.ENTRIES)).start == 1
    await audited.check_complete()

    monkeypatch.setattr(archiver, "UNREAD_SEGMENTS_MAX", 2)
    await audited.archive_all()
    archive = (await audited.read()).archive
    assert (await bus.offsets(trail.ENTRIES)).start == archive.read_header(
        archive.newest.number - 1
    ).start.entries_offset


@contextlib.contextmanager
def fail_once(audited: Audited, step: int) -> Iterator[list[int]]:
    """Makes one write of the archiver fail: an even `step` before its effect, an odd one after it."""
    steps = itertools.count()
    failures = []

    def reach_step() -> None:
        if next(steps) == step:
            failures.append(step)
            raise BusUnavailableError("injected")

    def wrap_sync(call: Callable[..., None]) -> Callable[..., None]:
        def wrapped(*args: Any, **options: Any) -> None:
            reach_step()
            call(*args, **options)
            reach_step()

        return wrapped

    def wrap(call: Callable[..., Any]) -> Callable[..., Any]:
        async def wrapped(*args: Any) -> None:
            reach_step()
            await call(*args)
            reach_step()

        return wrapped

    bus = audited.process.require_bus()
    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(BusUnavailableError):
        patch.setattr(private_files, "replace", wrap_sync(private_files.replace))
        patch.setattr(archiver, "_announce", wrap(archiver._announce))
        patch.setattr(bus, "delete_records", wrap(bus.delete_records))
        yield failures


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_failure_at_any_step_loses_no_entry(
    bus_location: buses.BusLocation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "RECENT_RECORDS", 2)
    rng = random.Random(1)
    cold = bus_location.data_dir / "cold"
    cold.mkdir()
    async with open_audited(bus_location) as audited:
        for step in range(8):  # a file, an event and two deletions
            await audited.add_calls(rng, 14)
            with fail_once(audited, step) as failures:
                await audited.archive_all()
            assert failures
            await audited.check_complete()
        await audited.archive_all()
        bus = audited.process.require_bus()
        for partition in (trail.ENTRIES, trail.CHECKPOINTS):
            assert len([record async for record in trail.read_records(audited.process, partition)]) < 20
        assert (await bus.offsets(trail.ENTRIES)).start > 0
        for step in range(4):  # a copy and an event
            with fail_once(audited, step):
                await audited.expire(step + 1, cold)
            await audited.check_complete()
            await audited.expire(step + 1, cold)
        await audited.check_complete(cold)
        assert trail.verify(await audited.read(cold), []).expired_count == 0
        assert min(path.name for path in audited.directory.iterdir()) == segments.format_name(5)


@pytest.mark.slow
@pytest.mark.integrity
async def test_each_changed_missing_or_reordered_segment_is_named(audited: Audited) -> None:
    rng = random.Random(2)
    await audited.add_calls(rng, 40)
    await audited.archive_all()
    part = await audited.read()
    paths = sorted(audited.directory.iterdir())
    contents = [path.read_bytes() for path in paths]
    assert len(paths) >= 4
    assert not any(inventory.is_excluded(name) for name in (trail.DIRECTORY, f"{trail.DIRECTORY}/{paths[0].name}"))
    lines = b"".join(bytes(cramjam.zstd.decompress(content)) for content in contents).split(b"\n")[:-1]
    assert list(map(entries.parse, lines)) == audited.expected[: part.start.entry_count]

    def find_named() -> list[int]:
        return [problem.segment for problem in trail.verify(part, []).segment_problems]

    for number, (path, content) in enumerate(zip(paths, contents, strict=True), 1):
        segment = segments.decode(content, None)
        forged = segment._replace(entries=segment.entries[::-1])
        damaged = [b"", content[:-1], content + b"\0", contents[number - 2]]
        damaged.append(segments.encode(forged, checkpoints.Signer(audited.signer.verifier.name, bytes(32))))
        for index in (*range(8), *rng.sample(range(len(content)), 10)):
            damaged.append(content[:index] + bytes([content[index] ^ 1 << rng.randrange(8)]) + content[index + 1 :])
        for other in damaged:
            path.write_bytes(other)
            assert find_named() == [number]
            (problem,) = checks.problems(audited.process.data_dir)
            assert path.name in problem.description
        path.write_bytes(segments.encode(forged, audited.signer))  # by an administrator with the root key
        report = trail.verify(part, [])
        assert report.problems or report.segment_problems
        path.unlink()
        assert find_named() == [number]
        path.write_bytes(content)
    await audited.check_complete()
    assert not list(checks.problems(audited.process.data_dir))
    paths[0].unlink()
    await audited.expire(2)
    await audited.check_complete()


async def test_records_stay_in_the_topic_unless_they_match_their_checkpoints_and_their_file(
    audited: Audited, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "RECENT_RECORDS", 0)
    await audited.add_calls(random.Random(3), 20)
    with monkeypatch.context() as patch:
        patch.setattr(private_files, "replace", lambda path, content: path.write_bytes(content[:-1]))
        with pytest.raises(ArchiveError, match=r"0000000001\.jsonl\.zst was changed"):
            await audited.archive_all()
    with monkeypatch.context() as patch:
        patch.setattr(archiver, "unpack_entries", lambda event: entries.unpack_entries(event)[::-1])
        with pytest.raises(ArchiveError, match="rewritten"):
            await audited.archive_all()
    assert (await audited.process.require_bus().offsets(trail.ENTRIES)).start == 0
    await audited.archive_all()
    await audited.check_complete()
    assert len(list(audited.directory.glob("*.replaced-*"))) == 1


async def test_a_restored_bus_without_the_last_announcement_finds_the_segments(
    audited: Audited, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "RECENT_RECORDS", 0)
    await audited.add_calls(random.Random(4), 20)
    await audited.archive_all()
    bus = audited.process.require_bus()
    await bus.delete_topic("kms.audit.archive")
    await bus.create_topics(TOPICS)
    await audited.check_complete()
    shutil.rmtree(audited.directory)
    with pytest.raises(ArchiveError, match=r"0000000001\.jsonl\.zst is missing"):
        await audited.read()


async def test_an_entry_with_other_fields_does_not_keep_its_batch_out_of_the_tree(audited: Audited) -> None:
    for resources in (None, [{"ARN": "no ARN"}]):
        call = {"eventName": "Decrypt", "eventID": "1", "eventTime": "2026-01-01T00:00:00Z", "requestID": "1"}
        audited.expected.append(entries.build_entry(CHAINS[0], call | {"resources": resources}))
        await audited.publish(audited.expected[-1])
    await audited.add_calls(random.Random(6), 3)
    await audited.check_complete()


@pytest.fixture
async def archiving(tmp_path: Path) -> AsyncIterator[Audited]:
    async with open_audited(buses.BusLocation("embedded:", tmp_path / "data"), handlers.archive) as system:
        yield system


@pytest.mark.slow
@pytest.mark.integrity
async def test_the_system_archives_without_configuration_and_commands_read_the_archive(
    archiving: Audited, tmp_path: Path
) -> None:
    audited = archiving
    sixfold = Sixfold(tmp_path / "data")
    rng = random.Random(5)
    saved = tmp_path / "saved.txt"
    cold = tmp_path / "cold"

    async def run(*args: object, exit_code: int = 0) -> str:
        result = await asyncio.to_thread(sixfold.run, "audit", *map(str, args))
        assert result.returncode == exit_code, (result.stdout, result.stderr)
        return result.stdout

    await audited.add_calls(rng, 9)
    saved.write_text(await run("list-checkpoints"))
    await audited.add_calls(rng, 45, padding_chars=200_000)
    await audited.add_calls(rng, archiver.RECENT_RECORDS)
    await audited.publish(ScheduleFired(function="kms.archive", at_ms=0))  # the clock does not matter

    async def is_archived() -> bool:
        return (await audited.read()).archive.newest.number == 2

    await eventually(is_archived, "two segments")
    lines = (await run("tail", "-n", 1_000_000, "--json")).split("\n")[:-1]
    assert [msgspec.json.decode(line, type=AuditRecordAppended) for line in lines] == audited.expected
    assert [row["segment"] for row in json.loads(await run("list-segments", "--json"))] == [1, 2]
    await run("verify", "--from-checkpoint", saved)

    assert "Deleted 0 segments" in await run("expire", "--before", "2000-01-01", "--delete")
    assert "Moved 2 segments" in await run("expire", "--before", "3000-01-01", "--move-to", cold)
    assert "were removed with" in await run("verify")
    assert "expired: the saved checkpoint" in await run("verify", "--from-checkpoint", saved, exit_code=1)
    await run("verify", "--from-checkpoint", saved, "--archive", cold)
    (cold / segments.format_name(2)).unlink()
    assert "segment 2: " in await run("verify", "--archive", cold, exit_code=1)


async def test_records_that_this_version_cannot_fully_read_are_kept(audited: Audited, tmp_path: Path) -> None:
    bus = audited.process.require_bus()
    rng = random.Random(1)
    audited.expected.append(entries.build_entry(CHAINS[0], {"eventName": "ListKeys", "eventID": "newer"}))
    newer = releases.to_next_version(audited.expected[0])
    records = [
        publisher.create_record(newer, source="/tests", clock=audited.process.clock),
        NewRecord(trail.ENTRIES.topic, b"not an entry"),
        NewRecord(trail.CHECKPOINTS.topic, b"not a checkpoint"),
    ]
    await bus.publish(records)
    await audited.add_calls(rng, 20)
    await audited.archive_all()
    await audited.check_complete()
    await audited.expire(1, tmp_path / "cold")
    lines = (tmp_path / "cold" / segments.format_unread_name(1)).read_text().splitlines()
    assert [base64.b64decode(json.loads(line)["value"]) for line in lines] == [record.value for record in records]
    assert not list(audited.directory.glob("*.unread.*"))
