"""The backup of a system, step by step: a real bus, real repositories and a directory as the store."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
import random
import re
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from examples.demo.system import Shell, StepError
from tests.support.projects import LOCAL_INDEX, build_wheel, store_version
from tests.support.shifted_clock import ShiftedClock
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.bus import Bus, Cleanup, NewRecord, TopicPartition, TopicSpec, export_format, open_bus, reader
from sixfold.bus.embedded import Settings as BusSettings
from sixfold.bus.embedded.bus import EmbeddedBus, EmbeddedExporter
from sixfold.files import system_file
from sixfold.machine import times
from sixfold.network import zones
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.git import GitPushed
from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_events.types.volume import VolumeDurableAdvanced
from sixfold_functions.backup import (
    archive,
    cli,
    inventory,
    journal,
    keys,
    metrics,
    restore,
    scanner,
    service,
    settings,
    volumes,
)
from sixfold_functions.backup.errors import BackupError, DamagedError
from sixfold_functions.git.client import GitRepositories, git
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.kms import handlers
from sixfold_functions.mysql import topics as mysql_topics
from sixfold_functions.serverless.build import installation
from sixfold_functions.shared.root_key import file_format, root_key
from sixfold_functions.shared.root_key.seals.seal import UnsealSecret
from sixfold_functions.shared.root_key.vault import Vault
from sixfold_functions.shared.stores import object_store
from sixfold_functions.shared.zones import home_files
from sixfold_functions.volume.protocol import placement

PASSPHRASE = "a passphrase for the backup"
REGISTRY = TypeRegistry([GitPushed, VolumeDurableAdvanced])
ORDERS = TopicPartition("orders", 0)
KEYS = TopicSpec(name="kms.keys", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
DAY_S = 24 * 3600
AUTHOR = ("-c", "user.name=Test", "-c", "user.email=test@example.com")


@dataclasses.dataclass
class System:
    """A data directory with its bus and its backup service, which a test drives by hand."""

    process: Process
    clock: ShiftedClock
    store: Path
    url: str = ""
    """Of the store; by default that directory."""
    backup: service.BackupService = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.backup = service.BackupService(self.process, Vault(self.data_dir, self.clock))

    @property
    def data_dir(self) -> Path:
        return self.process.data_dir

    @property
    def bus(self) -> Bus:
        return self.process.require_bus()

    async def step(self) -> int:
        """Backs up a later second, and returns it."""
        self.clock.ahead_s += 5
        assert await self.backup.step(), self.backup.status.problem
        return self.backup.status.latest_ms

    async def restart(self) -> None:
        await self.backup.close()
        self.__post_init__()

    def write(self, path: str, content: bytes) -> None:
        (self.data_dir / path).parent.mkdir(parents=True, exist_ok=True)
        (self.data_dir / path).write_bytes(content)

    def open_backup(self, passphrase: str = PASSPHRASE) -> restore.Backup:
        return restore.open_backup(self.url or self.store.as_uri(), lambda _: UnsealSecret(passphrase=passphrase))

    async def run_restore(self, at_ms: int | None = None, **options: Any) -> Path:
        target = self.store.with_name(f"restored-{os.urandom(4).hex()}")
        await restore.restore(
            self.open_backup(), at_ms, target, registry=self.process.registry, clock=self.clock, **options
        )
        return target

    def objects(self, directory: str = "") -> list[Path]:
        return sorted(path for path in (self.store / "system" / directory).rglob("*") if path.is_file())


@contextlib.asynccontextmanager
async def running(data_dir: Path, store: Path, clock: ShiftedClock) -> AsyncIterator[System]:
    quick = BusSettings(housekeeping_s=0.02, dirty_age_max_ms=0)
    async with EmbeddedBus(data_dir / "bus", clock=clock, settings=quick) as bus:
        system = System(Process(name="test", data_dir=data_dir, registry=REGISTRY, bus=bus, clock=clock), clock, store)
        try:
            yield system
        finally:
            await system.backup.close()


def set_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Makes a data directory with a sealed root key, whose backup goes to `store` beside it."""
    data_dir = tmp_path / "data"
    store = tmp_path / "store"
    secret = tmp_path / "passphrase"
    secret.touch(0o600)
    secret.write_text(PASSPHRASE)
    monkeypatch.setenv(root_key.PASSPHRASE_FILE, str(secret))
    root_key.create(data_dir, passphrase=PASSPHRASE, cost=root_key.Cost(memory_kib=64, iterations=1, lanes=1))
    settings.write(data_dir, settings.SystemBackupSettings(url=store.as_uri(), started_ms=0, retention_days=2))
    return data_dir


@pytest.fixture
async def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[System]:
    async with running(set_up(tmp_path, monkeypatch), tmp_path / "store", ShiftedClock()) as system:
        await system.bus.create_topics([TopicSpec(name=ORDERS.topic, partitions=1), KEYS, TopicSpec(name="git.pushed")])
        yield system


async def records(bus: Bus, topic: str) -> list[Any]:
    partitions = [TopicPartition(topic, number) for number in range((await bus.topics())[topic].partitions)]
    async with bus.assign(partitions) as consumer:
        ends = await reader.end_offsets(bus, partitions)
        topic_records = [record async for batch in reader.read_to_end(consumer, ends) for record in batch]
    return sorted(topic_records, key=lambda record: (record.partition, record.offset))


async def content(data_dir: Path) -> dict[str, object]:
    """Everything that a restore must bring back."""
    files = (path for path in (data_dir / "app").rglob("*"))
    state: dict[str, object] = {str(path.relative_to(data_dir)): path.is_dir() or path.read_bytes() for path in files}
    async with open_bus(data_dir=data_dir) as bus, bus.assign([ORDERS], group="billing") as consumer:
        for name, spec in (await bus.topics()).items():
            state[name] = spec, await bus.offsets(TopicPartition(name, 0)), await records(bus, name)
        return state | {"commits": await bus.committed("billing"), "rows": await consumer.scan_rows("totals", 0)}


async def test_every_backed_up_second_is_restored_exactly(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    """Through restarts of the service, and with pages, chunks and packs so small that each change needs several."""
    monkeypatch.setattr(export_format, "PAGE_BYTES", 500)
    monkeypatch.setattr(scanner, "CHUNK_BYTES", 100)
    monkeypatch.setattr("sixfold_functions.backup.recorder.PACK_BYTES", 3000)
    rng = random.Random(25)
    expected = {}
    for round_ in range(8):
        async with system.bus.assign([ORDERS], group="billing") as consumer:
            for _ in range(4):
                rows = {b"%d" % rng.randrange(12): rng.choice([None, b"", rng.randbytes(90)]) for _ in range(4)}
                new = [NewRecord(ORDERS.topic, rng.randbytes(200), headers=[("h", None)]) for _ in range(2)]
                await consumer.commit(records=new, state={("totals", 0): rows}, offsets={ORDERS: round_})
        if round_ % 3 == 1:
            await system.bus.delete_topic("other")
        await system.bus.create_topics([TopicSpec(name="other", partitions=1, expandable=True)])
        await system.bus.alter_topic(TopicSpec(name="other", partitions=1 + round_))
        await system.bus.publish([NewRecord("other", b"last", partition=round_)])
        if round_ % 3 == 2:
            shutil.rmtree(system.data_dir / "app" / "directory")
        system.write(f"app/directory/{rng.randrange(3)}", rng.randbytes(rng.choice([0, 100, 250])))
        system.write("app/\udcff", b"%d" % round_)
        if round_ % 2:
            await system.restart()
        expected[await system.step()] = await content(system.data_dir)
    for at_ms, expected_state in expected.items():
        assert await content(await system.run_restore(at_ms + 999)) == expected_state
    assert {point.base for point in system.open_backup().archive.read_points(1, 8)} == {1}, (
        "a restart needs no full copy"
    )
    with pytest.raises(BackupError, match="expected a time from"):
        await system.run_restore(min(expected) - 1)


async def test_commits_between_the_pages_of_an_export_come_back_whole(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each commit changes a row that the export has read already, and one that it has not."""
    counts = iter(range(1, 12))

    async def commit(count: int, names: list[bytes]) -> None:
        async with system.bus.assign([ORDERS], group="billing") as consumer:
            state = {("totals", 0): dict.fromkeys(names, b"%d" % count)}
            await consumer.commit(records=[NewRecord(ORDERS.topic, b"")], state=state, offsets={ORDERS: count})

    async def read(exporter: EmbeddedExporter, positions: Any, real: Any = EmbeddedExporter.read) -> Any:
        if count := next(counts, 0):
            await commit(count, [b"a", b"z"])
        return await real(exporter, positions)

    await commit(0, [bytes([letter]) for letter in b"abcdefghijklmnopqrstuvwxyz"])
    monkeypatch.setattr(export_format, "PAGE_BYTES", 1000)
    monkeypatch.setattr(EmbeddedExporter, "read", read)
    await system.step()
    assert await content(await system.run_restore()) == await content(system.data_dir)


async def test_compaction_and_retention_between_two_points_keep_the_offsets(system: System) -> None:
    log = TopicPartition(KEYS.name, 0)
    await system.bus.publish([NewRecord(KEYS.name, b"1", key=b"a"), NewRecord(KEYS.name, b"1", key=b"b")])
    await system.step()
    await system.bus.publish([NewRecord(KEYS.name, b"2", key=b"b"), NewRecord(KEYS.name, b"1", key=b"c")])
    await system.bus.publish([NewRecord(ORDERS.topic, b"expired", timestamp_ms=1)])
    system.process.clock_guard.confirm()
    system.clock.ahead_s += BusSettings().catch_up_s

    async def is_cleaned() -> bool:
        return len(await records(system.bus, KEYS.name)) == 3 and await system.bus.offsets(ORDERS) == (1, 1)

    await eventually(is_cleaned, "the log is cleaned")
    await system.step()
    async with open_bus(data_dir=await system.run_restore()) as bus:
        newest = {record.key: record.offset for record in await records(bus, KEYS.name)}
        assert newest == {b"a": 0, b"b": 2, b"c": 3}
        assert (await bus.offsets(log), await bus.offsets(ORDERS)) == ((0, 4), (1, 1))


@pytest.mark.parametrize("moment", ["refs", "objects", "objects/pack"])
async def test_a_push_and_a_repack_during_the_backup_leave_a_whole_repository_with_all_events(
    system: System, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    repositories = GitRepositories(system.data_dir)
    path = await repositories.create("web")
    git_args = ("-C", str(path), *AUTHOR)
    loop = asyncio.get_running_loop()
    commits = list[str]()

    async def push() -> None:
        tree = (await git(*git_args, "hash-object", "-w", "-t", "tree", os.devnull)).strip()
        parent = ("-p", commits[-1]) if commits else ()
        commits.append((await git(*git_args, "commit-tree", *parent, "-m", "change", tree)).strip())
        await git(*git_args, "update-ref", "refs/heads/main", commits[-1])
        await PushEventPublisher(repositories, system.bus, system.clock).publish("web")

    async def push_and_repack() -> None:
        await push()
        await git(*git_args, "repack", "-q", "-a", "-d", "-n", "--keep-unreachable")
        await git(*git_args, "pack-refs", "--all")

    def sort_after_repack(
        directory: str, names: set[str], real: Callable[..., list[str]] = inventory.sort_for_reading
    ) -> list[str]:
        if directory == f"git/web.git/{moment}" and len(commits) == 2:
            asyncio.run_coroutine_threadsafe(push_and_repack(), loop).result()
        return real(directory, names)

    monkeypatch.setattr(inventory, "changes_by_renames_only", lambda _: False)  # so that each directory is listed
    await push()
    await git(*git_args, "repack", "-q", "-d", "-n")
    await system.step()
    await push()
    monkeypatch.setattr(inventory, "sort_for_reading", sort_after_repack)
    await system.step()
    assert len(commits) == 3
    restored = GitRepositories(target := await system.run_restore())
    await git("-C", str(restored.path("web")), "fsck", "--full")
    head = restored.list_refs("web")["refs/heads/main"]
    assert head in commits[1:]
    async with open_bus(data_dir=target) as bus:
        await PushEventPublisher(restored, bus, system.clock).sweep()  # as the gateway does at its start
        events: list[Any] = [
            REGISTRY.decode(record.value, record.headers) for record in await records(bus, "git.pushed")
        ]
    assert [event.new for event in events] == commits[: commits.index(head) + 1]


def flip(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[:-20] + bytes([data[-20] ^ 1]) + data[-19:])


async def test_the_store_shows_no_secret_and_every_damaged_object_is_noticed(system: System) -> None:
    secret = os.urandom(64)
    system.write("credentials/private-name", secret + bytes(5_000_000))
    await system.bus.publish([NewRecord(ORDERS.topic, secret)])
    seconds = [await system.step() for _ in range(3)]
    stored = b"".join(os.fsencode(path) + path.read_bytes() for path in system.objects())
    assert not [
        plaintext
        for plaintext in (secret, b"private-name", root_key.open_root(system.data_dir).master)
        if plaintext in stored
    ]
    verified = await restore.verify(system.open_backup())
    assert (verified.findings, verified.restorable) == (
        [],
        [(times.format_time(seconds[0]), times.format_time(seconds[2]))],
    )
    points = system.objects("points")
    other = system.objects("points")[0].read_bytes()
    damages: list[Callable[[Path], object]] = [flip, lambda path: os.truncate(path, 30), Path.unlink]
    damages.append(functools.partial(Path.write_bytes, data=other))
    for path in system.objects():
        original = path.read_bytes()
        for damage in damages:
            if (path, damage) in ((points[-1], Path.unlink), (points[0], damages[-1])):
                continue  # nothing can show that there was a newer point; the other is no change
            damage(path)
            with contextlib.suppress(DamagedError):
                assert (await restore.verify(system.open_backup())).findings, path
            with pytest.raises(DamagedError):
                await system.run_restore()
            path.write_bytes(original)
    flip(points[-1])
    assert (await system.run_restore(seconds[1]) / "credentials" / "private-name").read_bytes().startswith(secret)
    with pytest.raises(root_key.RootKeyError, match="wrong passphrase"):
        system.open_backup("not the right passphrase")


@pytest.mark.parametrize(("points", "damaged"), [(1, 1), (3, 1), (4, 2)])
async def test_the_backup_continues_after_damaged_newest_points(system: System, points: int, damaged: int) -> None:
    for number in range(points):
        system.write(f"app/{number}", b"before")
        await system.step()
    for path in system.objects("points")[-damaged:]:
        flip(path)
    for number in range(2):
        await system.restart()
        system.write(f"app/{number}", b"after")
        await system.step()
    backup = system.open_backup()
    assert backup.archive.find_oldest_needed_base(backup.newest, 0) == backup.newest.first
    assert await content(await system.run_restore()) == await content(system.data_dir)


async def test_a_damaged_point_of_another_system_is_not_taken_over(system: System) -> None:
    await system.step()
    newest = system.objects("points")[-1]
    newest.with_name(f"{int(newest.name) + 1:012d}").write_bytes(b"damaged")
    await system.restart()
    assert not await system.backup.step()


async def test_a_destroyed_domain_key_leaves_the_store_and_old_seconds_get_the_keys_that_remain(system: System) -> None:
    await system.bus.publish([NewRecord(KEYS.name, b"under epoch 1", key=b"kept")])
    then_ms = await system.step()
    root_key.edit(system.data_dir, lambda root, clear: (file_format.start_epoch(root, os.urandom), clear))
    await system.bus.publish([NewRecord(KEYS.name, b"under epoch 2", key=b"kept"), NewRecord(ORDERS.topic, b"later")])
    await system.step()

    async def state_then() -> tuple[list[int], bytes, list[Any]]:
        async with open_bus(data_dir=(target := await system.run_restore(then_ms))) as bus:
            topic_records = await records(bus, KEYS.name)
            return list(root_key.open_root(target).epochs), topic_records[-1].value, await records(bus, ORDERS.topic)

    assert await state_then() == ([1, 2], b"under epoch 2", [])
    root_key.edit(system.data_dir, lambda root, clear: (file_format.without_old_epochs(root), clear))
    await system.step()
    assert [path.read_bytes() for path in system.objects("roots")] == [
        root_key.get_file_path(system.data_dir).read_bytes()
    ]
    assert await state_then() == ([2], b"under epoch 2", [])


@pytest.mark.parametrize("pause_s", [0, DAY_S], ids=["same generation", "later generation"])
async def test_going_back_in_time_costs_no_later_restore_a_key(system: System, pause_s: int) -> None:
    """The restored system destroys the domain key, after it has encrypted the keys that it knows with a new one."""
    group = handlers.serve.name
    table = handlers.serve.tables[0]
    assert (group, table) == keys.RECENT
    async with system.bus.assign([ORDERS], group=group) as consumer:
        new = [NewRecord(KEYS.name, b"epoch 1", key=b"early")]
        await consumer.commit(records=new, state={(table, 0): {b"recent/early": b"outdated"}}, offsets={ORDERS: 0})
    early_ms = await system.step()
    system.clock.ahead_s += pause_s
    await system.bus.publish([NewRecord(KEYS.name, b"epoch 1", key=b"late")])
    late_ms = await system.step()
    async with running(await system.run_restore(early_ms), system.store, system.clock) as successor:
        async with successor.bus.assign([ORDERS], group=group) as consumer:
            assert await consumer.scan_rows(table, 0) == []
        root_key.edit(successor.data_dir, lambda root, clear: (file_format.start_epoch(root, os.urandom), clear))
        await successor.bus.publish(
            [NewRecord(KEYS.name, b"epoch 2", record.key) for record in await records(successor.bus, KEYS.name)]
        )
        root_key.edit(successor.data_dir, lambda root, clear: (file_format.without_old_epochs(root), clear))
        await successor.step()
    async with open_bus(data_dir=await system.run_restore(late_ms)) as bus:
        values = {record.key: record.value for record in await records(bus, KEYS.name)}
    assert values == {b"early": b"epoch 2", b"late": b"epoch 2"}


async def test_an_unprotected_root_key_never_reaches_the_store(system: System) -> None:
    root_key.get_file_path(system.data_dir).unlink()
    root_key.create(system.data_dir)
    assert not await system.backup.step()
    assert "kms rotate-root" in settings.read_status(system.data_dir).problem
    assert system.objects() == []


async def test_a_lasting_error_leaves_no_uploads_in_the_store(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    system.write("app/large", bytes(5_000_000))
    monkeypatch.setattr(journal, "append", mock.Mock(side_effect=OSError("no space")))
    assert not await system.backup.step()
    assert system.objects("packs") == []


async def test_a_second_start_keeps_the_retention(system: System) -> None:
    assert (await cli._start(system.data_dir, system.store.as_uri(), None)).retention_days == 2


async def test_the_retention_deletes_old_generations_and_keeps_its_days(system: System) -> None:
    system.write("app/old", bytes(5_000_000))
    seconds = [await system.step()]
    oldest = system.objects("packs") + system.objects("points")
    (system.data_dir / "app" / "old").unlink()

    async def has_expired() -> bool:
        system.clock.ahead_s += DAY_S / 4
        seconds.append(await system.step())
        return not any(path.exists() for path in oldest)

    await eventually(has_expired, "the first generation is deleted")
    await system.backup.close()
    assert not (await restore.verify(system.open_backup())).findings
    assert (await system.run_restore(seconds[-1] - 2 * DAY_S * 1000) / "app").exists()


async def test_a_second_writer_is_noticed_and_a_restored_system_takes_over(system: System, tmp_path: Path) -> None:
    await system.step()
    copy = shutil.copytree(system.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("bus"))
    await system.step()
    async with running(copy, system.store, system.clock) as other:
        assert not await other.backup.step()
        assert "another system" in other.backup.status.problem
    backup = system.open_backup()
    system.clock.ahead_s += 60
    last_own_ms = await system.step()
    system.clock.ahead_s += 60
    with pytest.raises(BackupError, match="a running system writes"):
        await restore.check_no_writer(backup, system.clock)
    async with running(await system.run_restore(), system.store, system.clock) as successor:
        await successor.step()
        for _ in ("while it runs", "after it has looked at the store again"):
            assert not await system.backup.step()
            assert "another system" in system.backup.status.problem
        latest_ms = await successor.step()
    assert not (await restore.verify(system.open_backup())).findings
    [age] = await metrics.collect_samples(system.process)
    assert age.value >= (latest_ms - last_own_ms) / 1000 >= 60, "the age of the backup that stopped grows"
    system.clock.ahead_s -= DAY_S
    assert (await metrics.collect_samples(system.process))[0].value > 60, "also if the clock is set back"


async def test_a_restored_directory_that_starts_late_leaves_the_newer_root_key_in_the_store(system: System) -> None:
    await system.step()
    late = await system.run_restore()
    root_key.edit(system.data_dir, lambda root, clear: (file_format.start_epoch(root, os.urandom), clear))
    await system.step()
    async with running(late, system.store, system.clock) as other:
        assert not await other.backup.step()
        assert "another system" in other.backup.status.problem
    assert [path.read_bytes() for path in system.objects("roots")] == [
        root_key.get_file_path(system.data_dir).read_bytes()
    ]


@pytest.mark.parametrize("is_stored", [False, True])
async def test_a_failed_upload_loses_nothing(system: System, monkeypatch: pytest.MonkeyPatch, is_stored: bool) -> None:
    def fail(
        backup_archive: archive.Archive, sequence: int, data: bytes, real: Any = archive.Archive.add_point
    ) -> bool:
        if is_stored:
            real(backup_archive, sequence, data)
        raise OSError("no reply")

    await system.step()
    system.write("app/file", b"content")
    await system.bus.publish([NewRecord(ORDERS.topic, b"once")])
    with monkeypatch.context() as patched:
        patched.setattr(archive.Archive, "add_point", fail)
        assert not await system.backup.step()
    with (system.data_dir / "backup" / "journal").open("ab") as journal:
        journal.write(b"\0\0\1\0cut off")
    await system.step()
    await system.restart()
    await system.step()
    assert await content(await system.run_restore()) == await content(system.data_dir)


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_restore_needs_an_empty_directory_or_its_own_remains(system: System) -> None:
    await system.step()
    target = await system.run_restore()
    with pytest.raises(errors.UsageError, match="needs an empty data directory"):
        await restore.restore(system.open_backup(), None, target, registry=REGISTRY, clock=system.clock)
    (target / system_file.RESTORING_FILE).touch()
    with pytest.raises(StepError, match="has not finished"):
        await Shell(target, "embedded:", target).call("up", "--port", "0")
    await restore.restore(system.open_backup(), None, target, registry=REGISTRY, clock=system.clock)
    assert await content(target) == await content(system.data_dir)


async def test_only_rebuildable_data_is_excluded(system: System) -> None:
    assert all(re.fullmatch("|".join(volumes.EXCLUDED_PATTERNS), topic) for topic in placement.topics("mysql-db"))
    users = {"volume.statuses", "volume.redone", "volume.node.added", "volume.trackers", "volume.changed"}
    await system.bus.create_topics([TopicSpec(name=name) for name in (*users, *placement.topics("default"))])
    system.write("mysql/shop/servers/a/data/ibdata1", b"content")
    await system.step()
    async with open_bus(data_dir=(target := await system.run_restore())) as bus:
        assert {name for name in await bus.topics() if name.startswith("volume.")} == users
    assert not (target / "mysql").exists()


async def test_a_warning_names_topics_that_only_look_like_those_of_a_volume(system: System) -> None:
    own = (*placement.topics("default"), *placement.topics("orders"), "volume.tracker.dlq", "system.zones")
    await system.bus.create_topics([TopicSpec(name=name) for name in (*own, "volume.status.eu", "volume.tracker.eu")])
    await system.step()
    [warning] = system.backup.status.warnings
    assert warning.startswith("the backup leaves out volume.status.eu, volume.tracker.eu, because")


async def test_a_warning_names_topics_that_only_look_like_those_of_database_servers(system: System) -> None:
    names = ("mysql.servers.shop", "mysql.servers.empty", "mysql.servers.racks")
    await system.bus.create_topics([TopicSpec(name=name, partitions=2) for name in names])
    await system.step()
    report = DatabaseServerReported(server="a", role="primary", at_ms=0, host="localhost", binlog_port=0)
    await mysql_topics.publish_to_servers(system.process, "shop", report)
    await system.bus.publish([NewRecord("mysql.servers.racks", b"{}", partition=1)])
    await system.step()
    [warning] = system.backup.status.warnings
    assert warning.startswith("the backup leaves out mysql.servers.racks, because")


async def test_a_released_version_is_installed_again_after_a_restore(system: System) -> None:
    files: dict[str, str | bytes] = {**build_wheel("greeting", "1.0"), "requirements.txt": f"{LOCAL_INDEX}greeting"}
    version, _ = await installation.lock_dependencies(system.process, await store_version(system.process, files), None)
    await installation.install(system.process, version)
    await system.step()
    restored = Process(name="test", data_dir=await system.run_restore(), registry=REGISTRY)
    assert not (restored.data_dir / installation.DIRECTORY).exists()
    installed = await installation.install(restored, version)
    child = await asyncio.create_subprocess_exec(*installed.python, "-B", "-c", "import app, greeting")
    assert await child.wait() == 0


async def test_only_one_of_two_concurrent_starts_chooses_the_location(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_dir = set_up(tmp_path, monkeypatch)
    settings.remove(data_dir)
    starts = [cli._start(data_dir, (tmp_path / store).as_uri(), None) for store in "ab"]

    first, second = await asyncio.gather(*starts, return_exceptions=True)

    assert not isinstance(first, BaseException)
    assert isinstance(second, errors.UsageError)
    assert f"the backup goes to {first.url}" in str(second)


async def test_a_home_zone_without_its_lease_stores_and_confirms_nothing(system: System) -> None:
    zones.set_home_url(system.data_dir, "")
    home_files.set_lease_end(system.data_dir, system.clock.monotonic() + 100)
    system.write("pipeline/secret", b"first")
    waiting = asyncio.create_task(home_files.wait_for_backup(system.data_dir, system.clock))
    await system.step()
    await waiting

    points = system.objects("points")
    system.clock.ahead_s += 100
    system.write("pipeline/secret", b"second")
    assert not await system.backup.step()
    assert "cannot confirm" in system.backup.status.problem
    assert system.objects("points") == points


async def test_a_successor_continues_the_backup_without_a_full_copy(system: System, tmp_path: Path) -> None:
    await system.bus.publish([NewRecord(topic=ORDERS.topic, value=b"first")])
    system.write("pipeline/deleted", b"old")
    system.write("pipeline/kept", b"kept")
    await system.step()
    await system.restart()
    backup = system.open_backup()
    (tmp_path / "download").mkdir()
    entry = restore.write_files(backup, tmp_path / "download", lambda _: None)
    shutil.rmtree(system.data_dir / "pipeline")
    (tmp_path / "download" / "pipeline").rename(system.data_dir / "pipeline")
    journal.replace(system.data_dir, entry)
    restore.continue_backup(backup, system.data_dir, system.clock)

    (system.data_dir / "pipeline" / "deleted").unlink()
    await system.bus.publish([NewRecord(topic=ORDERS.topic, value=b"second")])
    await system.step()
    assert system.open_backup().newest.base == backup.newest.base
    restored = await system.run_restore()
    assert [path.name for path in (restored / "pipeline").iterdir()] == ["kept"]
    async with EmbeddedBus(restored / "bus", clock=system.clock) as bus:
        assert (await bus.offsets(ORDERS)).end == 2


@pytest.mark.parametrize("is_mount_point", [False, True])
async def test_a_store_that_is_unmounted_for_a_while_gets_no_gap(system: System, is_mount_point: bool) -> None:
    await system.step()
    mounted = system.store.rename(system.store.with_name("unmounted"))
    if is_mount_point:
        system.store.mkdir()
    system.write("pipeline/secret", b"new")
    assert not await system.backup.step()
    await system.restart()
    assert not await system.backup.step()
    assert "mount it again" in system.backup.status.problem
    (system.data_dir / settings.STATUS.pattern).unlink()
    with pytest.raises(BackupError, match="mount it again"):
        await cli._start(system.data_dir, system.store.as_uri(), 3)
    assert list(system.store.rglob("*")) == []

    mounted.replace(system.store)
    await system.step()
    assert ((await system.run_restore()) / "pipeline" / "secret").read_bytes() == b"new"
    assert (await restore.verify(system.open_backup())).findings == []


async def test_a_lost_store_is_created_again_after_a_forced_stop(system: System) -> None:
    await system.step()
    await system.backup.close()
    shutil.rmtree(system.store)
    await cli._stop(system.data_dir, force=True)
    await cli._start(system.data_dir, system.store.as_uri(), None)
    await system.restart()
    await system.step()
    assert await content(await system.run_restore()) == await content(system.data_dir)


def test_a_directory_store_is_not_created_a_second_time(tmp_path: Path) -> None:
    """The backups of volumes would continue in it, and leave a gap in the real one."""
    store = object_store.open_store(str(tmp_path / "volumes"))
    store.create("a/1", b"")
    shutil.rmtree(tmp_path / "volumes")
    with pytest.raises(object_store.StoreError, match="mount it again"):
        store.create("a/2", b"")
