"""The schema files of a release never change, because stored events need them."""

from __future__ import annotations

import hashlib
from pathlib import Path

from sixfold.catalog import SCHEMAS

DIGESTS = Path(__file__).with_name("schemas-0.1.0.sha256")


def test_no_released_schema_changes_or_disappears() -> None:
    changed = []
    for line in DIGESTS.read_text().splitlines():
        digest, name = line.split()
        path = SCHEMAS / name
        if not path.exists() or hashlib.sha256(path.read_bytes()).hexdigest() != digest:
            changed.append(name)
    assert not changed, "restore these files, raise version= of their event classes, and run `sixfold schemas freeze`"
