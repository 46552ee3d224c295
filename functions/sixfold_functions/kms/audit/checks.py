"""The check of the audit trail's archive that `sixfold doctor --deep` runs. It changes nothing, and needs no bus."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from sixfold.capability import Problem
from sixfold.concurrency.waits import Wait
from sixfold_functions.kms.audit import checkpoints, segments, trail
from sixfold_functions.shared.root_key import root_key


def problems(data_dir: Path) -> Iterator[Problem]:
    """Finds damaged segments, and gaps between them. Only `sixfold audit verify` notices a missing first or last one."""
    names = (path.name for path in (data_dir / trail.DIRECTORY).glob("*"))
    numbers = sorted(filter(None, map(segments.parse_name, names)))
    if not numbers:
        return
    try:
        verifiers = [checkpoints.derive_signer(root_key.open_root(data_dir)).verifier]
    except root_key.RootKeyError as error:
        verifiers = None
        yield Problem(
            f"the signatures of the archive were not checked: {error}", "see the check root-key", is_warning=True
        )
    archive = trail.Archive([data_dir / trail.DIRECTORY], verifiers)
    with Wait("reading the archive of the audit trail") as wait:
        for number in range(numbers[0], numbers[-1] + 1):
            wait.count(number - numbers[0], len(numbers), "segments")
            try:
                archive.read(number)
            except segments.ArchiveError as error:
                yield Problem.from_error(error)
