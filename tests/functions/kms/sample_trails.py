"""Audit trails for tests: chains of entries, checkpoints over them, and both as the files that the commands read."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import msgspec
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
