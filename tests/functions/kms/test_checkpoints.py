"""The Merkle tree, signed checkpoints and proofs of the audit trail."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.functions.kms.local_system import System, running_system
from tests.runtime.cli.commands import Sixfold
from tests.support import buses
from tests.support.waiting import DEADLINE_S, eventually

from sixfold_events.types.kms import AuditCheckpointed, AuditRecordAppended
from sixfold_functions.kms.audit import checkpoints, entries, merkle
from sixfold_functions.root_key.vault import open_vault

SIZE_MAX = 17
LEAVES = [merkle.leaf_hash(b"leaf %d" % number) for number in range(SIZE_MAX)]


def test_roots_are_those_of_certificate_transparency() -> None:
    """The leaves and roots of its own tests."""
    texts = "", "00", "10", "2021", "3031", "40414243", "5051525354555657", "606162636465666768696a6b6c6d6e6f"
    leaves = [merkle.leaf_hash(bytes.fromhex(text)) for text in texts]
    assert [merkle.root(leaves[:size]).hex() for size in (3, 7, 8)] == [
        "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
        "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
        "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
    ]


def test_an_inclusion_proof_is_of_one_leaf_at_one_place_only() -> None:
    for size in range(1, SIZE_MAX + 1):
        leaves = LEAVES[:size]
        root = merkle.root(leaves)
        for index, leaf in enumerate(leaves):
            proof = merkle.inclusion(leaves, index)
            places = [at for at in range(-1, size + 2) if merkle.included(leaf, at, size, proof, root)]
            assert places == [index]
            assert not merkle.included(merkle.leaf_hash(b"other"), index, size, proof, root)
            assert not merkle.included(leaf, index, size, proof, merkle.EMPTY_ROOT)
            assert not merkle.included(leaf, index, size, [*proof, root], root)
            for place in range(len(proof)):
                assert not merkle.included(leaf, index, size, proof[:place] + proof[place + 1 :], root)
                changed = [*proof[:place], merkle.leaf_hash(proof[place]), *proof[place + 1 :]]
                assert not merkle.included(leaf, index, size, changed, root)


def test_a_consistency_proof_is_of_two_trees_only() -> None:
    for size in range(1, SIZE_MAX + 1):
        leaves = LEAVES[:size]
        root = merkle.root(leaves)
        for first in range(1, size):
            old, proof = merkle.root(leaves[:first]), merkle.consistency(leaves, first)
            assert merkle.consistent(first, old, size, root, proof)
            for place in range(first):
                forged = [*leaves[:place], merkle.leaf_hash(b"forged"), *leaves[place + 1 :]]
                assert not merkle.consistent(first, old, size, merkle.root(forged), merkle.consistency(forged, first))
            assert not merkle.consistent(first, root, size, old, proof)
            assert not merkle.consistent(first, old, size, root, [*proof, root])
            for place in range(len(proof)):
                assert not merkle.consistent(first, old, size, root, proof[:place] + proof[place + 1 :])
        assert merkle.consistent(size, root, size, root, merkle.consistency(leaves, size))
        assert not merkle.consistent(size, root, size, merkle.EMPTY_ROOT, [])
        assert not merkle.consistent(size + 1, root, size, root, [])
        assert not merkle.consistent(0, merkle.EMPTY_ROOT, size, root, [])


# The note of Go's golang.org/x/mod/sumdb/note, whose format C2SP's is.
KEY = "PeterNeumann+c74f20a3+ARpc2QcUPDhMQegwxbzhKqiBfsVkmqq/LDE4izWy10TW"
TEXT = "If you think cryptography is the answer to your problem,\nthen you don't know what your problem is.\n"
SIGNATURE = (
    "\u2014 PeterNeumann x08go/ZJkuBS9UG/SffcvIAQxVBtiFupLLr8pAcElZInNIuGUgYN1FFYC2pZSNXgKvqfqdngotpRZb6KE6RyyBwJnAM=\n"
)
SIGNER = checkpoints.Signer("log.example/1", bytes(range(32)))
NOTE = SIGNER.sign(str(checkpoints.Checkpoint("log.example/1/chain", 3, merkle.leaf_hash(b"x"))))


def test_a_note_of_another_implementation_opens() -> None:
    verifier = checkpoints.verifier_of(KEY)
    assert str(verifier) == KEY
    assert checkpoints.open_note(f"{TEXT}\n{SIGNATURE}", [verifier]) == (TEXT, verifier)
    with pytest.raises(checkpoints.NoteError, match="has the hash c74f20a4, expected c74f20a3"):
        checkpoints.verifier_of(KEY.replace("c74f20a3", "c74f20a4"))


def test_signatures_and_keys_of_others_are_passed_over() -> None:
    head, lines = NOTE.split("\n\n")
    verifiers = [checkpoints.Signer("other/1", bytes(32)).verifier, SIGNER.verifier]
    assert checkpoints.open_note(f"{head}\n\n{SIGNATURE}{lines}", verifiers) == (f"{head}\n", SIGNER.verifier)


@given(st.integers(0, len(NOTE.encode()) * 8 - 1))
def test_a_flipped_bit_anywhere_in_a_note_is_refused(bit: int) -> None:
    data = bytearray(NOTE.encode())
    data[bit // 8] ^= 1 << bit % 8
    with pytest.raises(checkpoints.NoteError):
        checkpoints.open_note(data.decode("utf-8", "replace"), [SIGNER.verifier])


@given(st.text() | st.text("a\n\u2014 0=").map(lambda text: f"{text}\n\n\u2014 a AAAA\n"))
def test_any_text_is_a_note_or_an_error_that_says_so(text: str) -> None:
    for parse in (lambda: checkpoints.open_note(text, [SIGNER.verifier]), lambda: checkpoints.checkpoint_of(text)):
        with pytest.raises(checkpoints.NoteError):
            parse()
    with pytest.raises(checkpoints.NoteError):
        checkpoints.verifier_of(text)


@pytest.mark.parametrize(
    ("old", "new"), [("1", "01"), ("1", "-1"), ("o", ""), ("8=", "9="), ("d8=", "Q=="), ("=\n", "=")]
)
def test_a_checkpoint_has_one_form_only(old: str, new: str) -> None:
    text = "o\n1\nPVylO6rIl1sOvvngMLXLK3DKK6Rl+8E3Iitqgrpv7d8=\n"
    assert checkpoints.checkpoint_of(text).size == 1
    with pytest.raises(checkpoints.NoteError, match="not a checkpoint"):
        checkpoints.checkpoint_of(text.replace(old, new, 1))


def test_several_notes_stand_in_one_file() -> None:
    assert checkpoints.several(f"{NOTE}\n{NOTE}{NOTE}\n\n") == [NOTE] * 3
    assert checkpoints.several("") == []
    with pytest.raises(checkpoints.NoteError, match="found other text"):
        checkpoints.several(f"{NOTE}\nnot signed\n")


ENTRY = entries.entry("kms.requests-0", {"eventName": "Decrypt", "eventID": "1", "errorCode": "AccessDeniedException"})


@pytest.mark.parametrize("field", ["event_name", "error_code", "record"])
def test_an_entry_whose_fields_say_something_else_than_its_record_is_not_consistent(field: str) -> None:
    assert entries.is_consistent(ENTRY)
    changed = {"event_name": "Encrypt", "error_code": "", "record": ENTRY.record.replace("Decrypt", "Decryqt")}
    assert not entries.is_consistent(msgspec.structs.replace(ENTRY, **{field: changed[field]}))


def test_canonical_json_sorts_names_by_utf_16() -> None:
    names = {"\u20ac": 1, "\r": 2, "\ufb33": 3, "1": 4, "\U0001f600": 5, "\u0080": 6, "\u00f6": 7}
    [found] = json.loads(entries.canonical([names]))
    assert list(found.values()) == [2, 4, 6, 7, 1, 5, 3]


@pytest.mark.parametrize("record", ["", "[]", "{}", "null", '{"eventName": 1}', "[" * 5000])
def test_a_record_that_is_no_record_is_a_problem_not_a_crash(record: str) -> None:
    assert not entries.is_consistent(AuditRecordAppended(chain="c", event_name="Decrypt", record=record))


async def signed(system: System, name: str, deadline_s: float = DEADLINE_S) -> Sequence[AuditCheckpointed]:
    """The checkpoints once they are over all links, with at least one call of `name`; all of them fit."""

    async def look() -> Sequence[AuditCheckpointed]:
        found = await system.events(AuditCheckpointed)
        links = await system.events(AuditRecordAppended)
        checked = checkpoints.check(links, found, [await verifier(system)])
        assert checked.problems == ()
        whole = sum(checked.covered.values()) == len(links) and any(each.event_name == name for each in links)
        return found if whole else []

    return await eventually(look, f"checkpoints are over every link, {name} too", deadline_s) or []


async def verifier(system: System) -> checkpoints.Verifier:
    """Whose checkpoints count."""
    return checkpoints.signer((await system.process.resources.get(open_vault)).root).verifier


async def test_every_call_comes_under_a_signed_root_also_after_a_restart(tmp_path: Path) -> None:
    """Key and checkpoints are saved; later the log is held to them, and an old call is proved from it."""
    place = buses.Place("embedded:", tmp_path / "data")
    command = Sixfold(place.data_dir)

    async def sixfold(*words: str) -> str:
        return await asyncio.to_thread(command.good, "audit", *words)

    key, saved, proof, exported = (tmp_path / name for name in ("key", "saved", "proof", "exported"))
    async with running_system(place) as system:
        await system.key()
        session = await system.operator()
        async with system.client(session) as client:
            data_key = await client.generate_data_key("alias/payments", {})
        first, known = await signed(system, "GenerateDataKey"), await verifier(system)
        key.write_text(await sixfold("key"))
        saved.write_text(await sixfold("checkpoints"))
        assert checkpoints.verifier_of(key.read_text()) == known
    words = ("--key", str(key), "--from-checkpoint", str(saved))
    async with running_system(place) as system:
        async with system.client(session) as client:
            assert await client.decrypt(data_key.ciphertext_blob, {}) == data_key.plaintext
        second = await signed(system, "Decrypt")
        assert await verifier(system) == known
        assert second[: len(first)] == first
        found = json.loads(await sixfold("verify", *words, "--json"))
        assert found["problems"] == []
        assert sum(found["covered"].values()) == found["entries"] > 0
        chains = {checkpoints.open_checkpoint(each, [known]).chain for each in checkpoints.several(saved.read_text())}
        event = next(each for each in await system.events(AuditRecordAppended) if each.chain in chains)
        proof.write_text(await sixfold("prove", json.loads(event.record)["eventID"], *words))
        exported.write_text(await sixfold("tail", "-n", "1000", "--json"))
    await sixfold("verify", "--file", str(exported), *words)
    shown = await sixfold("verify", "--proof", str(proof), *words)
    assert shown.startswith(f"Proved: {event.event_name}"), "with nothing but files: the system is stopped"
