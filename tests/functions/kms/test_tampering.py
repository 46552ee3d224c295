"""Whatever is done to the trail, `sixfold audit verify` names it with the first entry that it may be about, and exits with 1."""

from __future__ import annotations

import dataclasses
import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from tests.conftest import missing
from typer.testing import CliRunner, Result

from sixfold_events.types.kms import AuditCheckpointed, AuditRecordAppended
from sixfold_functions.kms.audit import checkpoints, cli, entries, merkle

CHAIN = "kms.requests-0"
SIGNER = checkpoints.Signer("sixfold.audit/1", b"1" * 32)


def chain(
    count: int, name: str = CHAIN, *, after: list[AuditRecordAppended] | None = None, mark: str = ""
) -> list[AuditRecordAppended]:
    """`count` entries, after some that there are already; other records for another `mark`."""
    first = list(after or ())
    return first + [
        entries.entry(name, {"eventName": "Decrypt", "eventID": f"{name}/{number + 1}{mark}"})
        for number in range(len(first), count)
    ]


def note(links: list[AuditRecordAppended], size: int, by: checkpoints.Signer = SIGNER) -> AuditCheckpointed:
    """The checkpoint of the first `size` entries of one chain."""
    tree = merkle.Frontier()
    for link in links[:size]:
        tree = tree.add(checkpoints.leaf(link))
    return AuditCheckpointed(
        chain=links[0].chain, size=size, note=checkpoints.signed(by, links[0].chain, tree), signed_at_ms=0
    )


@dataclasses.dataclass
class Files:
    """A folder with `key`, `links` and `notes`, and the commands on them."""

    folder: Path

    def write(
        self, links: list[AuditRecordAppended], found: list[AuditCheckpointed], saved: list[AuditCheckpointed]
    ) -> None:
        (self.folder / "key").write_text(f"{SIGNER.verifier}\n")
        (self.folder / "links").write_bytes(b"".join(msgspec.json.encode(each) + b"\n" for each in links))
        (self.folder / "notes").write_text("\n".join(each.note for each in found))
        (self.folder / "saved").write_text("\n".join(each.note for each in saved))

    def path(self, name: str) -> str:
        return str(self.folder / name)

    def run(self, *words: str) -> Result:
        return CliRunner().invoke(cli.app, [*words, "--key", self.path("key")])

    def on_files(self, *words: str, saved: bool = True) -> Result:
        held = ("--from-checkpoint", self.path("saved")) if saved else ()
        return self.run(*words, "--file", self.path("links"), "--checkpoints", self.path("notes"), *held)


LINKS = chain(12)
NOTES = [note(LINKS, 5), note(LINKS, 9), note(LINKS, 12)]
FORGER = checkpoints.Signer("sixfold.audit/2", b"2" * 32)
IMPOSTOR = checkpoints.Signer(SIGNER.verifier.name, b"3" * 32)
SIGNED_BY = "checkpoint of 12 entries: signed by"
VERIFIER = Path(__file__).with_name("verify_audit.mjs")


class Case(NamedTuple):
    """What somebody did, and what must be said of it."""

    links: list[AuditRecordAppended]
    notes: list[AuditCheckpointed]
    seq: int
    """The first entry that it may be about; of what is wrong with a checkpoint, its size."""
    message: str


def changed(link: AuditRecordAppended) -> AuditRecordAppended:
    """One letter of its record is another, its fields are as they were."""
    return msgspec.structs.replace(link, record=link.record.replace("Decrypt", "Decrypu"))


def forged(link: AuditRecordAppended) -> AuditRecordAppended:
    """Another record, whose fields fit."""
    return msgspec.structs.replace(link, record=link.record.replace("eventID", "eventId"))


def fitted(links: list[AuditRecordAppended], place: int) -> list[AuditRecordAppended]:
    """From `place` on all entries are others: what an administrator could write."""
    return chain(len(links), after=links[:place], mark="forged")


CASES = {
    "flip": Case([*LINKS[:3], changed(LINKS[3]), *LINKS[4:]], NOTES, 4, "changed"),
    "flip the last": Case([*LINKS[:11], changed(LINKS[11])], NOTES, 12, "changed"),
    "forge": Case([*LINKS[:3], forged(LINKS[3]), *LINKS[4:]], NOTES, 1, "rewritten: entries 1 to 5"),
    "forge the last": Case([*LINKS[:11], forged(LINKS[11])], NOTES, 10, "rewritten: entries 10 to 12"),
    "drop": Case([*LINKS[:6], *LINKS[7:]], NOTES, 6, "rewritten: entries 6 to 9"),
    "drop the first": Case(LINKS[1:], NOTES, 1, "rewritten: entries 1 to 5"),
    "swap": Case([*LINKS[:6], LINKS[7], LINKS[6], *LINKS[8:]], NOTES, 6, "rewritten: entries 6 to 9"),
    "append one that was changed": Case([*LINKS, changed(LINKS[1])], NOTES, 13, "changed"),
    "truncate": Case(LINKS[:10], NOTES, 11, "missing: a checkpoint was signed for 12 entries, but the trail has 10"),
    "truncate all": Case([], NOTES, 1, "missing: a checkpoint was signed for 5 entries, but the trail has 0"),
    "add": Case([*LINKS[:8], *fitted(LINKS, 7)[7:8], *LINKS[8:]], NOTES, 6, "rewritten: entries 6 to 9"),
    "rewrite the end": Case(fitted(LINKS, 10), NOTES, 10, "rewritten: entries 10 to 12"),
    "rewrite and sign again": Case(
        fitted(LINKS, 6), [NOTES[0], note(fitted(LINKS, 6), 12)], 6, "rewritten: entries 6 to 9"
    ),
    "another signer": Case(LINKS, [*NOTES[:2], note(LINKS, 12, FORGER)], 12, SIGNED_BY),
    "a wrong key under the right name": Case(LINKS, [*NOTES[:2], note(LINKS, 12, IMPOSTOR)], 12, SIGNED_BY),
    "no checkpoints": Case(
        LINKS, [], 9, "older: the newest checkpoint in the topic has 0 entries, but the saved one has 9"
    ),
    "a rolled-back log": Case(LINKS[:5], NOTES[:1], 9, "older: the newest checkpoint in the topic has 5 entries"),
}


@pytest.fixture
def files(tmp_path: Path) -> Files:
    """Written as `sixfold audit` writes them; somebody saved the checkpoint of nine links."""
    return Files(tmp_path)


def test_an_untouched_trail_verifies(files: Files) -> None:
    files.write([*LINKS, *chain(2, "other")], NOTES, NOTES[1:2])
    ran = files.on_files("verify", "--json")
    found = json.loads(ran.output)
    assert (ran.exit_code, found["problems"]) == (0, [])
    assert found["covered"] == {CHAIN: 12, "other": 0}
    assert "12 of 14 entries match signed checkpoints" in files.on_files("verify", saved=False).output


@pytest.mark.parametrize("name", CASES)
def test_tampering_is_named_with_its_first_position(name: str, files: Files) -> None:
    case = CASES[name]
    files.write(case.links, case.notes, NOTES[1:2])
    ran = files.on_files("verify", "--json")
    assert ran.exit_code == 1, ran.output
    problems = json.loads(ran.output)["problems"]
    assert (case.seq, True) in [(each["seq"], each["message"].startswith(case.message)) for each in problems], problems


def test_a_checkpoint_of_another_chain_is_named() -> None:
    """In the topic; a file knows no chain but the one in the note."""
    other = msgspec.structs.replace(note(chain(4, "other"), 4), chain=CHAIN)
    [found] = checkpoints.check(LINKS, [*NOTES, other], [SIGNER.verifier]).problems
    assert (found.seq, "it was signed for 4 entries of other" in found.message) == (4, True)


def test_a_trail_without_checkpoints_is_not_called_whole(files: Files) -> None:
    files.write(LINKS, NOTES, [])
    ran = files.run("verify", "--file", files.path("links"))
    assert (ran.exit_code, "--file needs --checkpoints or --from-checkpoint" in ran.output) == (2, True), ran.output


def test_a_saved_checkpoint_that_another_key_signed_is_none(files: Files) -> None:
    files.write(LINKS, NOTES, [note(LINKS, 12, FORGER)])
    ran = files.on_files("verify", "--json")
    assert ran.exit_code == 2
    assert FORGER.verifier.key_hash.hex() in ran.output
    assert SIGNER.verifier.key_hash.hex() in ran.output


def check_proof(files: Files, proof: str) -> tuple[Result, subprocess.CompletedProcess[str]]:
    """What both verifiers say of a proof."""
    (files.folder / "proof").write_text(proof)
    ours = files.run("verify", "--proof", files.path("proof"), "--from-checkpoint", files.path("saved"))
    return ours, node("proof", files.path("key"), files.path("proof"), files.path("saved"))


def node(*words: str) -> subprocess.CompletedProcess[str]:
    """The verifier in another language."""
    try:
        return subprocess.run(["node", str(VERIFIER), *words], capture_output=True, text=True, timeout=30, check=False)
    except FileNotFoundError:
        missing("node is missing; install the package nodejs")


def test_a_second_opinion_agrees_on_every_case(files: Files) -> None:
    files.write([*LINKS, *chain(2, "other")], NOTES, NOTES[1:2])
    ran = node("trail", files.path("key"), files.path("links"), files.path("notes"))
    assert json.loads(ran.stdout) == {"ok": True, "chains": 2, "checkpoints": 3}, ran
    for name, case in CASES.items():
        files.write(case.links, [*case.notes, NOTES[1]], NOTES[1:2])
        ran = node("trail", files.path("key"), files.path("links"), files.path("notes"))
        if name != "no checkpoints":  # it knows nothing of what should be there and is not
            assert (ran.returncode, json.loads(ran.stdout)["ok"]) == (1, False), (name, ran)


@pytest.mark.parametrize(("event", "saved"), [(1, [1]), (12, [1]), (6, [0, 1]), (5, [2, 0, 1, 1])])
def test_a_proof_is_checked_with_nothing_but_the_key(event: int, saved: list[int], files: Files) -> None:
    files.write(LINKS, NOTES, [NOTES[each] for each in saved])
    checked, other = check_proof(files, files.on_files("prove", f"{CHAIN}/{event}").output)
    assert (checked.exit_code, f"{CHAIN}/{event}, is included" in checked.output) == (0, True), checked.output
    assert json.loads(other.stdout) == {"ok": True, "chain": CHAIN, "event": f"{CHAIN}/{event}"}, other


SPOILT: dict[str, Callable[[dict[str, object]], object]] = {
    "record": lambda proof: {**proof, "record": str(proof["record"]).replace("Decrypt", "Encrypt")},
    "index": lambda proof: {**proof, "index": 5},
    "path": lambda proof: {**proof, "path": list(proof["path"])[:-1]},  # type: ignore[call-overload]
    "checkpoint": lambda proof: {**proof, "checkpoint": note(LINKS, 9).note},
    "signer": lambda proof: {**proof, "checkpoint": note(LINKS, 12, FORGER).note},
    "since": lambda proof: {**proof, "since": {"size": 9, "path": list(proof["path"])}},  # type: ignore[call-overload]
}


@pytest.mark.parametrize("name", SPOILT)
def test_a_spoilt_proof_proves_nothing(name: str, files: Files) -> None:
    files.write(LINKS, NOTES, NOTES[1:2])
    proof = json.loads(files.on_files("prove", f"{CHAIN}/7").output)
    checked, other = check_proof(files, json.dumps(SPOILT[name](proof)))
    assert (checked.exit_code, other.returncode, "is not a valid proof" in checked.output) == (1, 1, True), (
        checked.output
    )


def test_a_proof_must_continue_every_saved_checkpoint(files: Files) -> None:
    files.write(LINKS, NOTES, [note([changed(LINKS[0]), *LINKS[1:]], 5), NOTES[1]])
    checked, _ = check_proof(files, files.on_files("prove", f"{CHAIN}/7").output)
    assert "not a continuation of the saved one with 5 entries" in " ".join(checked.output.split())
