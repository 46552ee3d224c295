"""What a backup takes, and the check of its objects."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest
from tests.cloud.volume import sample_events as events
from tests.cloud.volume.backup.sample_backups import DAY_MS, HOUR_MS, START_MS, batches, build_archive
from tests.cloud.volume.sample_events import E1, E2
from tests.support.object_store import MemoryStore

from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.backup import archive, chain, object_format, verify
from sixfold_functions.volume.backup.chain import BackupBatch, BackupObject, IdleMarker, Tail
from sixfold_functions.volume.protocol.membership import INITIAL

MINUTE_MS = 60_000


def build_object(first: int, last: int, *, level: int = 0, ms: int = START_MS, size: int = 100) -> BackupObject:
    return BackupObject(level, first, last, ms, ms + 1, size)


def build_ack(
    node: str, lsn: int, last_batch_ms: int, *, commit_lsn: int | None = None, **more: int
) -> VolumeNodeAcknowledged:
    """Builds the acknowledgement of a node that has received that timestamp."""
    ack = events.ack(node, lsn, **more)  # type: ignore[arg-type]
    return msgspec.structs.replace(
        ack, last_batch_ms=last_batch_ms, commit_lsn=lsn if commit_lsn is None else commit_lsn
    )


def test_only_committed_batches_are_backed_up() -> None:
    stored = [events.batch(1, 2), events.batch(3, 5), events.batch(6, 6)]
    assert [batch.last_lsn for batch in Tail().select_next_batches(stored, 5)] == [2, 5]
    assert [batch.last_lsn for batch in Tail().select_next_batches(stored, 4)] == [2]
    assert [batch.last_lsn for batch in Tail(2, E1).select_next_batches([stored[0], stored[2]], 6)] == []


def test_another_history_under_the_same_name_is_noticed() -> None:
    with pytest.raises(chain.HistoryError, match="is of epoch 2"):
        list(Tail(2, E2).select_next_batches([events.batch(3, 5)], 5))


def test_idle_time_is_confirmed_by_a_quorum_and_a_complete_node() -> None:
    level = [build_ack(node, 9, 1_000) for node in ("a1", "a2", "b1", "b2")]
    assert chain.find_latest_idle_marker(level) == IdleMarker(999, 9)
    assert chain.find_latest_idle_marker(level[:3]) is None
    behind = [build_ack(node, 9, 400) for node in ("c1", "c2")]
    assert chain.find_latest_idle_marker([*level[:3], *behind]) == IdleMarker(399, 9)
    assert chain.find_latest_idle_marker([*level, build_ack("c2", 9, 10, epoch=E2)]) is None, "a newer epoch has begun"


def test_during_a_replacement_idle_time_needs_a_quorum_of_each_set() -> None:
    replacing = INITIAL.start_replacement("a2")
    both = [build_ack(node, 9, 1_000) for node in ("a2", "a3", "b1", "b2")]
    assert chain.find_latest_idle_marker(both, membership=replacing) is None
    assert chain.find_latest_idle_marker([*both, build_ack("c1", 9, 700)], membership=replacing) == IdleMarker(699, 9)
    newer = [msgspec.structs.replace(ack, membership_version=1) for ack in both]
    level = [*newer, build_ack("c1", 9, 1_000)]
    assert chain.find_latest_idle_marker(level, membership=replacing) == IdleMarker(999, 9)
    assert chain.find_latest_idle_marker(level) is None


@pytest.mark.parametrize(
    "ack",
    [
        build_ack("a1", 9, 1_000, commit_lsn=8),
        build_ack("a1", 9, 1_000, missing=(10, 12)),  # type: ignore[arg-type]
        build_ack("a1", 9, 1_000, log_epoch=0),
        build_ack("a1", 9, 1_000, joining=True),
    ],
    ids=["not durable", "a gap", "another history", "lost its log"],
)
def test_a_node_that_may_miss_a_record_confirms_no_idle_time(ack: VolumeNodeAcknowledged) -> None:
    others = [build_ack(node, 9, 1_000, log_epoch=0) for node in ("a2", "b1", "b2", "c1")]
    assert chain.find_latest_idle_marker([ack, *others]) is None


def test_the_latest_restorable_time_covers_only_backed_up_records() -> None:
    object_chain = chain.build_chain([build_object(1, 10, ms=5_000)])
    assert chain.find_latest_ms(object_chain, []) == 5_000
    assert chain.find_latest_ms(object_chain, [IdleMarker(9_000, 10)]) == 9_000
    assert chain.find_latest_ms(object_chain, [IdleMarker(9_000, 11)]) == 5_000
    assert chain.find_latest_ms(chain.build_chain([]), []) == 0


def test_adjacent_objects_are_merged_after_their_window_ends() -> None:
    start_ms = START_MS // DAY_MS * DAY_MS
    backup_objects = [build_object(n + 1, n + 1, ms=start_ms + n * MINUTE_MS) for n in range(70)]
    for later_ms, merged in (
        (4 * MINUTE_MS, []),
        (11 * MINUTE_MS, [(1, 5), (1, 5)]),
        (HOUR_MS + 1, [(2, 60)]),
        (9 * DAY_MS, [(3, 70)]),
    ):
        merges = chain.plan_merges(chain.build_chain(backup_objects), start_ms + later_ms, retention_ms=7 * DAY_MS)
        assert [(merge.level, len(merge.objects)) for merge in merges] == merged


def test_objects_are_merged_up_to_a_size() -> None:
    start_ms = START_MS // HOUR_MS * HOUR_MS
    backup_objects = [build_object(n + 1, n + 1, ms=start_ms + n, size=40) for n in range(5)]
    merges = chain.plan_merges(
        chain.build_chain(backup_objects), start_ms + HOUR_MS, retention_ms=DAY_MS, bytes_max=100
    )
    assert [len(merge.objects) for merge in merges] == [2, 2]


def test_a_redundant_object_is_covered_by_one_object_of_the_chain() -> None:
    backup_objects = [
        build_object(1, 30, level=1),
        build_object(31, 60, level=1),
        build_object(1, 10),
        build_object(25, 35),
        build_object(70, 80),
    ]
    object_chain = chain.build_chain(backup_objects)
    assert [
        (redundant.first_lsn, holder.last_lsn)
        for redundant, holder in chain.find_redundant(backup_objects, object_chain)
    ] == [(1, 30)]


PRELUDE = object_format.PRELUDE_BYTES
Damage = Callable[[MemoryStore, list[str]], None]


def build_backup() -> tuple[MemoryStore, list[str]]:
    store = MemoryStore()
    backup = build_archive(*(batches(5, first_lsn=10 * n + 1) for n in range(4)), store=store)
    return store, [f"default/{backup_object.name}" for backup_object in backup.chain.objects]


def verify_store(store: object_store.Store) -> verify.VerificationReport:
    return verify.verify(archive.Archive(store, "default"))


def flip_bit(data: bytes, position: int) -> bytes:
    return data[:position] + bytes([data[position] ^ 0x10]) + data[position + 1 :]


def rewrite_batch(index: int, **changes: object) -> Damage:
    """Whole and well summed, with one batch changed or left out: what a bug or a forger writes."""

    def damage(store: MemoryStore, names: list[str]) -> None:
        stored_batches = list(batches(5, first_lsn=11))
        stored_batches[index : index + 1] = (
            [msgspec.structs.replace(stored_batches[index], **changes)] if changes else []
        )
        builder = object_format.ObjectBuilder("default")
        for batch in stored_batches:
            builder.add(batch)
        store.objects[names[1]] = builder.finish()[1]

    return damage


def change_content(change: Callable[[bytes], bytes]) -> Damage:
    """The second object's bytes are others."""

    def damage(store: MemoryStore, names: list[str]) -> None:
        store.objects[names[1]] = change(store.objects[names[1]])

    return damage


def swap(store: MemoryStore, names: list[str]) -> None:
    store.objects[names[1]], store.objects[names[2]] = store.objects[names[2]], store.objects[names[1]]


def substitute_other_volume(store: MemoryStore, names: list[str]) -> None:
    other = MemoryStore()
    backup = archive.Archive(other, "other")
    backup.refresh()
    backup.add(batches(20))
    store.objects[names[1]] = next(iter(other.objects.values()))


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (change_content(lambda data: flip_bit(data, len(data) - 5)), "the CRC-32 does not match"),
        (change_content(lambda data: flip_bit(data, PRELUDE + 12)), "its head was changed: the SHA-256 does not match"),
        (change_content(lambda data: flip_bit(data, 2)), "expected S6BACKUP at the start"),
        (change_content(lambda data: data[:-20]), "the block of LSN 11 to 20 is incomplete"),
        (change_content(lambda data: data[:60]), "its head is incomplete"),
        (change_content(lambda data: b""), "found 0; the object is incomplete"),
        (change_content(lambda data: data + b"x"), "bytes, found"),
        (lambda store, names: store.delete(names[1]), "no valid object before it has LSN 11 to 20"),
        (lambda store, names: store.delete(names[0]), "no valid object before it has LSN 1 to 10"),
        (swap, "it has the content of another object"),
        (substitute_other_volume, "expected records of volume default, found records of other"),
        (rewrite_batch(2), "expected LSN 15 after LSN 14, found LSN 17"),
        (rewrite_batch(2, committed_at_ms=START_MS, consistency_points=[]), "LSN 15 was committed at"),
        (rewrite_batch(2, backlink_epoch=E2, consistency_points=[]), "must follow one of epoch 2"),
        (rewrite_batch(0, backlink_epoch=E2, consistency_points=[]), "follows a record of epoch 2"),
    ],
)
def test_damage_is_named(damage: Damage, message: str) -> None:
    store, names = build_backup()
    damage(store, names)
    findings = verify_store(store).findings
    assert any(message in finding.problem for finding in findings), findings
    assert message == "follows a record of epoch 2" or verify_store(store).last_lsn < 40


def test_a_lost_last_object_is_detected_by_the_idle_marker() -> None:
    store, names = build_backup()
    build_archive(store=store).store_idle_marker(IdleMarker(START_MS + DAY_MS, 40))
    del store.objects[names[3]]
    (finding,) = verify_store(store).findings
    assert finding.problem == "states that records up to LSN 40 were backed up, but the newest ones are missing"


@pytest.mark.parametrize("number", [1, 3], ids=["before it is read", "after it is read"])
def test_an_object_that_is_merged_during_the_check_is_no_finding(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    store, names = build_backup()
    service = build_archive(batches(1, first_lsn=41, every_ms=20_000), store=store)

    def read(name: str, start: int = 0, size: int | None = None) -> bytes:
        data = MemoryStore.read(store, name, start, size)
        if name == names[number]:
            monkeypatch.undo()
            assert service.compact(retention_ms=DAY_MS) == 4
        return data

    monkeypatch.setattr(store, "read", read)
    report = verify_store(store)
    assert (report.findings, report.last_lsn) == ([], 42)


def test_a_foreign_object_is_detected() -> None:
    store, _ = build_backup()
    assert (verify_store(store).findings, verify_store(store).last_lsn, verify_store(store).objects) == ([], 40, 4)
    store.create("default/redo/notes.txt", b"hello")
    assert [finding.object for finding in verify_store(store).findings] == ["redo/notes.txt"]


def test_two_objects_that_contradict_each_other_are_noticed() -> None:
    store, _ = build_backup()
    stored_batches = list(batches(10))
    other = BackupBatch(
        5, E1, E1, stored_batches[2].committed_at_ms, stored_batches[2].consistency_points, [b"other", b"records"]
    )
    builder = object_format.ObjectBuilder("default")
    for batch in [*stored_batches[:2], other, *stored_batches[3:]]:
        builder.add(batch)
    head, data = builder.finish()
    store.objects[f"default/{head.to_backup_object(1).name}"] = data
    assert any("has other records than another object" in finding.problem for finding in verify_store(store).findings)
