"""A deployment uses the artifacts of other groups, whose revisions the agent can delete at any time."""

from __future__ import annotations

import hashlib
import io
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from sixfold_functions.deploy.agent.state_directory import StateDirectory

DIGEST = hashlib.sha256(b"artifact").hexdigest()


@pytest.mark.parametrize(("module", "name"), [(os, "scandir"), (io, "open"), (os, "link")])
def test_an_artifact_that_is_deleted_during_its_use_counts_as_not_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: Any, name: str
) -> None:
    directory = StateDirectory(tmp_path)
    revision = directory.revision("deleted", "d-1")
    revision.mkdir(parents=True)
    (revision / f"{DIGEST}.tar.gz").write_bytes(b"artifact")
    assert directory.link_cached_artifact(DIGEST, tmp_path / "before")
    call = getattr(module, name)

    def delete_and_call(path: Any, *args: Any, **options: Any) -> Any:
        if str(path).startswith(str(revision.parent)):
            monkeypatch.undo()
            shutil.rmtree(revision.parent)
        return call(path, *args, **options)

    monkeypatch.setattr(module, name, delete_and_call)
    assert not directory.link_cached_artifact(DIGEST, tmp_path / "during")
    assert (tmp_path / "before").read_bytes() == b"artifact"
