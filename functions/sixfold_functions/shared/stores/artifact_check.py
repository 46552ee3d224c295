"""The check of `sixfold doctor --deep` for the content-addressed object store. It changes nothing."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from pathlib import Path

from sixfold.capability import Problem
from sixfold.concurrency.waits import Wait
from sixfold_functions.shared.stores import content_store

_DIGEST_PATTERN = "[0-9a-f]" * 64


def check_artifacts(data_dir: Path) -> Iterator[Problem]:
    """Finds artifacts and LFS objects that are missing, or whose content does not have the SHA-256 that is their name."""
    objects = content_store.get_store(data_dir)
    paths = sorted(objects.directory.glob(_DIGEST_PATTERN))
    fix = "restore it from a backup, run its build again, or upload it with `git lfs push --all origin`"
    with Wait("reading artifacts and LFS objects") as wait:
        for count, path in enumerate(paths):
            wait.count(count, len(paths), "files")
            try:
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                    if hashlib.file_digest(file, "sha256").hexdigest() != path.name:
                        yield Problem(f"{path} is damaged: its content has another SHA-256", fix)
            except OSError as error:
                yield Problem(f"cannot read {path}: {error.strerror}", f"check the disk, then {fix}")
    missing_claims = {claim for claim in objects.list_claims() if not (objects.directory / claim.digest).exists()}
    for claim in missing_claims.intersection(objects.list_claims()):  # a collection deletes the object first
        description = f"{objects.directory / claim.digest} is missing, an object of {claim.owner.kind} {claim.owner.id}"
        yield Problem(description, fix)
