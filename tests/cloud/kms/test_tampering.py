"""Whatever is done to the trail, `sixfold audit verify` names it with the first entry that it may be about, and exits with 1."""

from __future__ import annotations

import dataclasses
import json
import subprocess
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from tests.conftest import missing
from tests.support.timeouts import HANG_TIMEOUT_S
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
        entries.build_entry(name, {"eventName": "Decrypt", "eventID": f"{name}/{number + 1}{mark}"})
        for number in range(len(first), count)
    ]


def note(links: list[AuditRecordAppended], size: int, signer: checkpoints.Signer = SIGNER) -> AuditCheckpointed:
    """The checkpoint of the first `size` entries of one chain."""
    tree = merkle.Frontier()
    for link in links[:size]:
        tree = tree.add(checkpoints.hash_leaf(link))
    return AuditCheckpointed(
        chain=links[0].chain, size=size, note=checkpoints.sign(signer, links[0].chain, tree), signed_at_ms=0
    )


@dataclasses.dataclass
class Files:
    """A directory with `key`, `links` and `notes`, and the commands on them."""

    directory: Path

    def write(
        self, links: list[AuditRecordAppended], logged: list[AuditCheckpointed], saved: list[AuditCheckpointed]
    ) -> None:
        (self.directory / "key").write_text(f"{SIGNER.verifier}\n")
        (self.directory / "links").write_bytes(b"".join(msgspec.json.encode(link) + b"\n" for link in links))
        (self.directory / "notes").write_text("\n".join(event.note for event in logged))
        (self.directory / "saved").write_text("\n".join(event.note for event in saved))

    def path(self, name: str) -> str:
        return str(self.directory / name)

    def run(self, *args: str) -> Result:
        return CliRunner().invoke(cli.app, [*args, "--key", self.path("key")])

    def on_files(self, *args: str, saved: bool = True) -> Result:
        saved_args = ("--from-checkpoint", self.path("saved")) if saved else ()
        return self.run(*args, "--file", self.path("links"), "--checkpoints", self.path("notes"), *saved_args)


LINKS = chain(12)
NOTES = [note(LINKS, 5), note(LINKS, 9), note(LINKS, 12)]
FORGER = checkpoints.Signer("sixfold.audit/2", b"2" * 32)
IMPOSTOR = checkpoints.Signer(SIGNER.verifier.name, b"3" * 32)
SIGNED_BY = "checkpoint of 12 entries: signed by"
VERIFIER = Path(__file__).with_name("verify_audit.mjs")


class Case(NamedTuple):
    """A way of tampering, and the expected report."""

    links: list[AuditRecordAppended]
    notes: list[AuditCheckpointed]
    seq: int
    """The first entry that it may be about; of what is wrong with a checkpoint, its size."""
    message: str


def corrupt(link: AuditRecordAppended) -> AuditRecordAppended:
    """One letter of its record is another, its fields are as they were."""
    return msgspec.structs.replace(link, record=link.record.replace("Decrypt", "Decrypu"))


def forge(link: AuditRecordAppended) -> AuditRecordAppended:
    """Another record, whose fields fit."""
    return msgspec.structs.replace(link, record=link.record.replace("eventID", "eventId"))


def rewrite_from(links: list[AuditRecordAppended], place: int) -> list[AuditRecordAppended]:
    """From `place` on all entries are others: what an administrator could write."""
    return chain(len(links), after=links[:place], mark="forged")


CASES = {
    "flip": Case([*LINKS[:3], corrupt(LINKS[3]), *LINKS[4:]], NOTES, 4, "changed"),
    "flip the last": Case([*LINKS[:11], corrupt(LINKS[11])], NOTES, 12, "changed"),
    "forge": Case([*LINKS[:3], forge(LINKS[3]), *LINKS[4:]], NOTES, 1, "rewritten: entries 1 to 5"),
    "forge the last": Case([*LINKS[:11], forge(LINKS[11])], NOTES, 10, "rewritten: entries 10 to 12"),
    "drop": Case([*LINKS[:6], *LINKS[7:]], NOTES, 6, "rewritten: entries 6 to 9"),
    "drop the first": Case(LINKS[1:], NOTES, 1, "rewritten: entries 1 to 5"),
    "swap": Case([*LINKS[:6], LINKS[7], LINKS[6], *LINKS[8:]], NOTES, 6, "rewritten: entries 6 to 9"),
    "append one that was changed": Case([*LINKS, corrupt(LINKS[1])], NOTES, 13, "changed"),
    "truncate": Case(LINKS[:10], NOTES, 11, "missing: a checkpoint was signed for 12 entries, but the trail has 10"),
    "truncate all": Case([], NOTES, 1, "missing: a checkpoint was signed for 5 entries, but the trail has 0"),
    "add": Case([*LINKS[:8], *rewrite_from(LINKS, 7)[7:8], *LINKS[8:]], NOTES, 6, "rewritten: entries 6 to 9"),
    "rewrite the end": Case(rewrite_from(LINKS, 10), NOTES, 10, "rewritten: entries 10 to 12"),
    "rewrite and sign again": Case(
        rewrite_from(LINKS, 6), [NOTES[0], note(rewrite_from(LINKS, 6), 12)], 6, "rewritten: entries 6 to 9"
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
    """Written as `sixfold audit` writes them; a user saved the checkpoint of nine links."""
    return Files(tmp_path)


def test_an_untouched_trail_verifies(files: Files) -> None:
    files.write([*LINKS, *chain(2, "other")], NOTES, NOTES[1:2])
    outcome = files.on_files("verify", "--json")
    report = json.loads(outcome.output)
    assert (outcome.exit_code, report["problems"]) == (0, [])
    assert report["covered"] == {CHAIN: 12, "other": 0}
    assert "12 of 14 entries match signed checkpoints" in files.on_files("verify", saved=False).output


@pytest.mark.parametrize("name", CASES)
def test_tampering_is_named_with_its_first_position(name: str, files: Files) -> None:
    case = CASES[name]
    files.write(case.links, case.notes, NOTES[1:2])
    outcome = files.on_files("verify", "--json")
    assert outcome.exit_code == 1, outcome.output
    problems = json.loads(outcome.output)["problems"]
    assert (case.seq, True) in [
        (problem["seq"], problem["message"].startswith(case.message)) for problem in problems
    ], problems


def test_a_checkpoint_of_another_chain_is_named() -> None:
    """In the topic; a file knows no chain but the one in the note."""
    other = msgspec.structs.replace(note(chain(4, "other"), 4), chain=CHAIN)
    [problem] = checkpoints.check(LINKS, [*NOTES, other], [SIGNER.verifier]).problems
    assert (problem.seq, "it was signed for 4 entries of other" in problem.message) == (4, True)


def test_verifying_a_file_requires_checkpoints(files: Files) -> None:
    files.write(LINKS, NOTES, [])
    outcome = files.run("verify", "--file", files.path("links"))
    assert (outcome.exit_code, "--file needs --checkpoints or --from-checkpoint" in outcome.output) == (2, True), (
        outcome.output
    )


def test_saved_checkpoint_of_another_key_is_rejected(files: Files) -> None:
    files.write(LINKS, NOTES, [note(LINKS, 12, FORGER)])
    outcome = files.on_files("verify", "--json")
    assert outcome.exit_code == 2
    assert FORGER.verifier.key_hash.hex() in outcome.output
    assert SIGNER.verifier.key_hash.hex() in outcome.output


def node(*args: str) -> subprocess.CompletedProcess[str]:
    """The verifier in another language."""
    try:
        return subprocess.run(
            ["node", str(VERIFIER), *args], capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
        )
    except FileNotFoundError:
        missing("node is missing; install the package nodejs")


@pytest.mark.slow
@pytest.mark.integrity
def test_javascript_verifier_agrees_on_every_case(files: Files) -> None:
    files.write([*LINKS, *chain(2, "other")], NOTES, NOTES[1:2])
    outcome = node(files.path("key"), files.path("links"), files.path("notes"))
    assert json.loads(outcome.stdout) == {"ok": True, "chains": 2, "checkpoints": 3}, outcome
    for name, case in CASES.items():
        files.write(case.links, [*case.notes, NOTES[1]], NOTES[1:2])
        outcome = node(files.path("key"), files.path("links"), files.path("notes"))
        if name != "no checkpoints":  # it knows nothing of what should be there and is not
            assert (outcome.returncode, json.loads(outcome.stdout)["ok"]) == (1, False), (name, outcome)
