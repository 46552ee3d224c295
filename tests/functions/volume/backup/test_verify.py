"""What a backup takes, and the check of its objects."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest
from tests.functions.volume import sample_events as events
from tests.functions.volume.backup.sample_backups import BEGAN_MS, DAY_MS, HOUR_MS, archive_of, batches
from tests.functions.volume.sample_events import E1, E2
from tests.support.object_store import MemoryStore

from sixfold.files import object_store
from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.backup import archive, chain, object_format, verify
from sixfold_functions.volume.backup.chain import Batch, Piece, Quiet, Tail
from sixfold_functions.volume.protocol.membership import FIRST

MINUTE_MS = 60_000


def piece(first: int, last: int, *, level: int = 0, ms: int = BEGAN_MS, size: int = 100) -> Piece:
    return Piece(level, first, last, ms, ms + 1, size)


def said(copy: str, lsn: int, heard_ms: int, *, settled: int | None = None, **more: int) -> VolumeNodeAcknowledged:
    """A copy's word that it heard of that stamp."""
    ack = events.ack(copy, lsn, **more)  # type: ignore[arg-type]
    return msgspec.structs.replace(ack, heard_ms=heard_ms, commit_lsn=lsn if settled is None else settled)


def test_only_what_no_recovery_can_change_is_taken() -> None:
    stored = [events.batch(1, 2), events.batch(3, 5), events.batch(6, 6)]
    assert [each.last_lsn for each in Tail().taken(stored, 5)] == [2, 5]
    assert [each.last_lsn for each in Tail().taken(stored, 4)] == [2]
    assert [each.last_lsn for each in Tail(2, E1).taken([stored[0], stored[2]], 6)] == []


def test_another_history_under_the_same_name_is_noticed() -> None:
    with pytest.raises(chain.HistoryError, match="is of epoch 2"):
        list(Tail(2, E2).taken([events.batch(3, 5)], 5))


def test_a_quiet_time_is_promised_by_a_quorum_and_by_a_copy_that_lacks_nothing() -> None:
    level = [said(copy, 9, 1_000) for copy in ("a1", "a2", "b1", "b2")]
    assert chain.promise(level) == Quiet(999, 9)
    assert chain.promise(level[:3]) is None
    behind = [said(copy, 9, 400) for copy in ("c1", "c2")]
    assert chain.promise([*level[:3], *behind]) == Quiet(399, 9)
    assert chain.promise([*level, said("c2", 9, 10, epoch=E2)]) is None, "a newer epoch has begun"


def test_while_a_copy_is_replaced_a_quiet_time_needs_a_quorum_of_each_set() -> None:
    replacing = FIRST.replacing("a2")
    both = [said(copy, 9, 1_000) for copy in ("a2", "a3", "b1", "b2")]
    assert chain.promise(both, membership=replacing) is None
    assert chain.promise([*both, said("c1", 9, 700)], membership=replacing) == Quiet(699, 9)
    newer = [msgspec.structs.replace(each, membership_version=1) for each in both]
    level = [*newer, said("c1", 9, 1_000)]
    assert chain.promise(level, membership=replacing) == Quiet(999, 9)
    assert chain.promise(level) is None


@pytest.mark.parametrize(
    "word",
    [
        said("a1", 9, 1_000, settled=8),
        said("a1", 9, 1_000, missing=(10, 12)),  # type: ignore[arg-type]
        said("a1", 9, 1_000, log_epoch=0),
        said("a1", 9, 1_000, joining=True),
    ],
    ids=["not durable", "a gap", "another history", "lost its log"],
)
def test_a_copy_that_may_lack_a_record_promises_nothing(word: VolumeNodeAcknowledged) -> None:
    others = [said(copy, 9, 1_000, log_epoch=0) for copy in ("a2", "b1", "b2", "c1")]
    assert chain.promise([word, *others]) is None


def test_the_latest_restorable_time_counts_only_for_what_was_taken() -> None:
    whole = chain.chain([piece(1, 10, ms=5_000)])
    assert chain.latest_ms(whole, []) == 5_000
    assert chain.latest_ms(whole, [Quiet(9_000, 10)]) == 9_000
    assert chain.latest_ms(whole, [Quiet(9_000, 11)]) == 5_000
    assert chain.latest_ms(chain.chain([]), []) == 0


def test_neighbours_are_merged_once_their_time_is_over() -> None:
    begin = BEGAN_MS // DAY_MS * DAY_MS
    pieces = [piece(n + 1, n + 1, ms=begin + n * MINUTE_MS) for n in range(70)]
    for later_ms, merged in (
        (4 * MINUTE_MS, []),
        (11 * MINUTE_MS, [(1, 5), (1, 5)]),
        (HOUR_MS + 1, [(2, 60)]),
        (9 * DAY_MS, [(3, 70)]),
    ):
        found = chain.merges(chain.chain(pieces), begin + later_ms, retention_ms=7 * DAY_MS)
        assert [(each.level, len(each.pieces)) for each in found] == merged


def test_objects_are_merged_up_to_a_size() -> None:
    begin = BEGAN_MS // HOUR_MS * HOUR_MS
    pieces = [piece(n + 1, n + 1, ms=begin + n, size=40) for n in range(5)]
    found = chain.merges(chain.chain(pieces), begin + HOUR_MS, retention_ms=DAY_MS, bytes_max=100)
    assert [len(each.pieces) for each in found] == [2, 2]


def test_what_may_go_is_held_by_one_object_of_the_whole() -> None:
    pieces = [piece(1, 30, level=1), piece(31, 60, level=1), piece(1, 10), piece(25, 35), piece(70, 80)]
    whole = chain.chain(pieces)
    assert [(each.first_lsn, holder.last_lsn) for each, holder in chain.superseded(pieces, whole)] == [(1, 30)]


PRELUDE = object_format.PRELUDE_BYTES
Damage = Callable[[MemoryStore, list[str]], None]


def backed_up() -> tuple[MemoryStore, list[str]]:
    kept = MemoryStore()
    made = archive_of(*(batches(5, first_lsn=10 * n + 1) for n in range(4)), kept=kept)
    return kept, [f"default/{piece.name}" for piece in made.chain.pieces]


def verified(kept: object_store.Store) -> verify.Verified:
    return verify.verify(archive.Archive(kept, "default"))


def flipped(data: bytes, position: int) -> bytes:
    return data[:position] + bytes([data[position] ^ 0x10]) + data[position + 1 :]


def rewritten(place: int, **changes: object) -> Damage:
    """Whole and well summed, with one batch changed or left out: what a bug or a forger writes."""

    def damage(kept: MemoryStore, names: list[str]) -> None:
        found = list(batches(5, first_lsn=11))
        found[place : place + 1] = [msgspec.structs.replace(found[place], **changes)] if changes else []
        writing = object_format.Writing("default")
        for batch in found:
            writing.add(batch)
        kept.objects[names[1]] = writing.done()[1]

    return damage


def content(change: Callable[[bytes], bytes]) -> Damage:
    """The second object's bytes are others."""

    def damage(kept: MemoryStore, names: list[str]) -> None:
        kept.objects[names[1]] = change(kept.objects[names[1]])

    return damage


def swap(kept: MemoryStore, names: list[str]) -> None:
    kept.objects[names[1]], kept.objects[names[2]] = kept.objects[names[2]], kept.objects[names[1]]


def of_another_volume(kept: MemoryStore, names: list[str]) -> None:
    other = MemoryStore()
    made = archive.Archive(other, "other")
    made.refresh()
    made.add(batches(20))
    kept.objects[names[1]] = next(iter(other.objects.values()))


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (content(lambda data: flipped(data, len(data) - 5)), "the CRC-32 does not match"),
        (content(lambda data: flipped(data, PRELUDE + 12)), "its head was changed: the SHA-256 does not match"),
        (content(lambda data: flipped(data, 2)), "expected S6BACKUP at the start"),
        (content(lambda data: data[:-20]), "the block of LSN 11 to 20 is incomplete"),
        (content(lambda data: data[:60]), "its head is incomplete"),
        (content(lambda data: b""), "found 0; the object is incomplete"),
        (content(lambda data: data + b"x"), "bytes, found"),
        (lambda kept, names: kept.delete(names[1]), "no valid object before it has LSN 11 to 20"),
        (lambda kept, names: kept.delete(names[0]), "no valid object before it has LSN 1 to 10"),
        (swap, "it has the content of another object"),
        (of_another_volume, "expected records of volume default, found records of other"),
        (rewritten(2), "expected LSN 15 after LSN 14, found LSN 17"),
        (rewritten(2, committed_at_ms=BEGAN_MS, consistency_points=[]), "LSN 15 was committed at"),
        (rewritten(2, backlink_epoch=E2, consistency_points=[]), "must follow one of epoch 2"),
        (rewritten(0, backlink_epoch=E2, consistency_points=[]), "follows a record of epoch 2"),
    ],
)
def test_damage_is_named(damage: Damage, said: str) -> None:
    kept, names = backed_up()
    damage(kept, names)
    found = verified(kept).findings
    assert any(said in each.problem for each in found), found
    assert said == "follows a record of epoch 2" or verified(kept).last_lsn < 40


def test_a_lost_end_is_noticed_by_the_word_that_speaks_of_it() -> None:
    kept, names = backed_up()
    archive_of(kept=kept).note(Quiet(BEGAN_MS + DAY_MS, 40))
    del kept.objects[names[3]]
    (found,) = verified(kept).findings
    assert found.problem == "states that records up to LSN 40 were backed up, but the newest ones are missing"


@pytest.mark.parametrize("number", [1, 3], ids=["before it is read", "after it is read"])
def test_an_object_that_is_merged_during_the_check_is_no_finding(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    kept, names = backed_up()
    service = archive_of(batches(1, first_lsn=41, every_ms=20_000), kept=kept)

    def read(name: str, start: int = 0, size: int | None = None) -> bytes:
        data = MemoryStore.read(kept, name, start, size)
        if name == names[number]:
            monkeypatch.undo()
            assert service.compact(retention_ms=DAY_MS) == 4
        return data

    monkeypatch.setattr(kept, "read", read)
    found = verified(kept)
    assert (found.findings, found.last_lsn) == ([], 42)


def test_a_stranger_among_the_objects_is_noticed() -> None:
    kept, _ = backed_up()
    assert (verified(kept).findings, verified(kept).last_lsn, verified(kept).objects) == ([], 40, 4)
    kept.create("default/redo/notes.txt", b"hello")
    assert [each.object for each in verified(kept).findings] == ["redo/notes.txt"]


def test_two_objects_that_contradict_each_other_are_noticed() -> None:
    kept, _ = backed_up()
    found = list(batches(10))
    other = Batch(5, E1, E1, found[2].committed_at_ms, found[2].consistency_points, [b"other", b"records"])
    writing = object_format.Writing("default")
    for batch in [*found[:2], other, *found[3:]]:
        writing.add(batch)
    head, data = writing.done()
    kept.objects[f"default/{head.piece(1).name}"] = data
    assert any("has other records than another object" in each.problem for each in verified(kept).findings)
