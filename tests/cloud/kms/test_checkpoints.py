"""The Merkle tree and the signed checkpoints of the audit trail."""

from __future__ import annotations

import asyncio
import functools
import json
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.cloud.kms.local_system import System, run_kms
from tests.framework.cli.commands import Sixfold
from tests.support import buses
from tests.support.waiting import DEADLINE_S, eventually

from sixfold_events.types.kms import AuditCheckpointed, AuditRecordAppended
from sixfold_functions.kms.audit import checkpoints, entries, merkle
from sixfold_functions.shared.root_key.vault import open_vault


def test_roots_are_those_of_certificate_transparency() -> None:
    """The leaves and roots of its own tests."""
    texts = "", "00", "10", "2021", "3031", "40414243", "5051525354555657", "606162636465666768696a6b6c6d6e6f"
    leaves = [merkle.hash_leaf(bytes.fromhex(text)) for text in texts]
    assert [functools.reduce(merkle.Frontier.add, leaves[:size], merkle.EMPTY).root.hex() for size in (3, 7, 8)] == [
        "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
        "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
        "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
    ]


# The note of Go's golang.org/x/mod/sumdb/note, whose format C2SP's is.
KEY = "PeterNeumann+c74f20a3+ARpc2QcUPDhMQegwxbzhKqiBfsVkmqq/LDE4izWy10TW"
TEXT = "If you think cryptography is the answer to your problem,\nthen you don't know what your problem is.\n"
SIGNATURE = (
    "\u2014 PeterNeumann x08go/ZJkuBS9UG/SffcvIAQxVBtiFupLLr8pAcElZInNIuGUgYN1FFYC2pZSNXgKvqfqdngotpRZb6KE6RyyBwJnAM=\n"
)
SIGNER = checkpoints.Signer("log.example/1", bytes(range(32)))
NOTE = SIGNER.sign(str(checkpoints.Checkpoint("log.example/1/chain", 3, merkle.hash_leaf(b"x"))))


def test_note_of_another_implementation_verifies() -> None:
    verifier = checkpoints.parse_verifier(KEY)
    assert str(verifier) == KEY
    assert checkpoints.open_note(f"{TEXT}\n{SIGNATURE}", [verifier]) == (TEXT, verifier)
    with pytest.raises(checkpoints.NoteError, match="has the hash c74f20a4, expected c74f20a3"):
        checkpoints.parse_verifier(KEY.replace("c74f20a3", "c74f20a4"))


def test_unknown_signatures_and_keys_are_ignored() -> None:
    head, lines = NOTE.split("\n\n")
    verifiers = [checkpoints.Signer("other/1", bytes(32)).verifier, SIGNER.verifier]
    assert checkpoints.open_note(f"{head}\n\n{SIGNATURE}{lines}", verifiers) == (f"{head}\n", SIGNER.verifier)


@given(st.integers(0, len(NOTE.encode()) * 8 - 1))
def test_a_flipped_bit_anywhere_in_a_note_is_rejected(bit: int) -> None:
    data = bytearray(NOTE.encode())
    data[bit // 8] ^= 1 << bit % 8
    with pytest.raises(checkpoints.NoteError):
        checkpoints.open_note(data.decode("utf-8", "replace"), [SIGNER.verifier])


@given(st.text() | st.text("a\n\u2014 0=").map(lambda text: f"{text}\n\n\u2014 a AAAA\n"))
def test_arbitrary_text_raises_note_error(text: str) -> None:
    for parse in (lambda: checkpoints.open_note(text, [SIGNER.verifier]), lambda: checkpoints.parse_checkpoint(text)):
        with pytest.raises(checkpoints.NoteError):
            parse()
    with pytest.raises(checkpoints.NoteError):
        checkpoints.parse_verifier(text)


@pytest.mark.parametrize(
    ("old", "new"), [("1", "01"), ("1", "-1"), ("o", ""), ("8=", "9="), ("d8=", "Q=="), ("=\n", "=")]
)
def test_a_checkpoint_has_one_form_only(old: str, new: str) -> None:
    text = "o\n1\nPVylO6rIl1sOvvngMLXLK3DKK6Rl+8E3Iitqgrpv7d8=\n"
    assert checkpoints.parse_checkpoint(text).size == 1
    with pytest.raises(checkpoints.NoteError, match="not a checkpoint"):
        checkpoints.parse_checkpoint(text.replace(old, new, 1))


def test_file_with_several_notes_is_split() -> None:
    assert checkpoints.split_checkpoints(f"{NOTE}\n{NOTE}{NOTE}\n\n") == [NOTE] * 3
    assert checkpoints.split_checkpoints("") == []
    with pytest.raises(checkpoints.NoteError, match="found other text"):
        checkpoints.split_checkpoints(f"{NOTE}\nnot signed\n")


ENTRY = entries.build_entry(
    "kms.requests-0", {"eventName": "Decrypt", "eventID": "1", "errorCode": "AccessDeniedException"}
)


@pytest.mark.parametrize("field", ["event_name", "error_code", "record"])
def test_entry_whose_fields_differ_from_its_record_is_inconsistent(field: str) -> None:
    assert entries.is_consistent(ENTRY)
    changed = {"event_name": "Encrypt", "error_code": "", "record": ENTRY.record.replace("Decrypt", "Decryqt")}
    assert not entries.is_consistent(msgspec.structs.replace(ENTRY, **{field: changed[field]}))


def test_canonical_json_sorts_names_by_utf_16() -> None:
    names = {"\u20ac": 1, "\r": 2, "\ufb33": 3, "1": 4, "\U0001f600": 5, "\u0080": 6, "\u00f6": 7}
    [decoded] = json.loads(entries.to_canonical_json([names]))
    assert list(decoded.values()) == [2, 4, 6, 7, 1, 5, 3]


@pytest.mark.parametrize("record", ["", "[]", "{}", "null", '{"eventName": 1}', "[" * 5000])
def test_malformed_record_is_inconsistent_and_does_not_crash(record: str) -> None:
    assert not entries.is_consistent(AuditRecordAppended(chain="c", event_name="Decrypt", record=record))


async def wait_for_checkpoints(
    system: System, name: str, deadline_s: float = DEADLINE_S
) -> Sequence[AuditCheckpointed]:
    """The checkpoints once they are over all links, with at least one call of `name`; all of them fit."""

    async def poll() -> Sequence[AuditCheckpointed]:
        events = await system.events(AuditCheckpointed)
        links = await system.events(AuditRecordAppended)
        report = checkpoints.check(links, events, [await get_verifier(system)])
        assert report.problems == ()
        is_complete = sum(report.covered.values()) == len(links) and any(entry.event_name == name for entry in links)
        return events if is_complete else []

    return await eventually(poll, f"checkpoints are over every link, {name} too", deadline_s) or []


async def get_verifier(system: System) -> checkpoints.Verifier:
    """Whose checkpoints count."""
    return checkpoints.derive_signer((await system.process.resources.get(open_vault)).root).verifier


async def test_every_call_is_covered_by_a_checkpoint_also_after_a_restart(tmp_path: Path) -> None:
    """Key and checkpoints are saved; later the log is held to them."""
    place = buses.BusLocation("embedded:", tmp_path / "data")
    command = Sixfold(place.data_dir)

    async def sixfold(*args: str) -> str:
        return await asyncio.to_thread(command.run_ok, "audit", *args)

    key, saved, exported = (tmp_path / name for name in ("key", "saved", "exported"))
    async with run_kms(place) as system:
        await system.create_key()
        session = await system.operator()
        async with system.client(session) as client:
            data_key = await client.generate_data_key("alias/payments", {})
        first = await wait_for_checkpoints(system, "GenerateDataKey")
        verifier = await get_verifier(system)
        key.write_text(await sixfold("show-key"))
        saved.write_text(await sixfold("list-checkpoints"))
        assert checkpoints.parse_verifier(key.read_text()) == verifier
    args = ("--key", str(key), "--from-checkpoint", str(saved))
    async with run_kms(place) as system:
        async with system.client(session) as client:
            assert await client.decrypt(data_key.ciphertext_blob, {}) == data_key.plaintext
        second = await wait_for_checkpoints(system, "Decrypt")
        assert await get_verifier(system) == verifier
        assert second[: len(first)] == first
        report = json.loads(await sixfold("verify", *args, "--json"))
        assert report["problems"] == []
        assert sum(report["covered"].values()) == report["entries"] > 0
        exported.write_text(await sixfold("tail", "-n", "1000", "--json"))
    await sixfold("verify", "--file", str(exported), *args)  # with nothing but files: the system is stopped
