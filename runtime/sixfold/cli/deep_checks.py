"""The checks of `sixfold doctor --deep` for the data that the runtime stores. They change nothing."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sixfold import bus, capability
from sixfold.capability import Problem
from sixfold.catalog import Catalog
from sixfold.concurrency.waits import Wait
from sixfold.files import state_file
from sixfold.network import credentials


def check_log(data_dir: Path) -> Iterator[Problem]:
    """Finds damage in the embedded log."""
    with Wait("reading the log") as wait:
        try:
            bus.verify_log(data_dir, lambda read_bytes, total_bytes: wait.count(read_bytes, total_bytes, "bytes"))
        except bus.BusError as error:
            yield Problem.from_error(error)


def check_state_files(data_dir: Path, catalog: Catalog) -> Iterator[Problem]:
    """Finds damaged state files. One that Sixfold can re-create is only a warning."""
    references = [reference for provider in catalog.capabilities for reference in provider.state_files]
    with Wait("reading state files") as wait:
        for reference in (*state_file.RUNTIME, *references):
            kind: state_file.StateFile[Any] = capability.resolve(reference)
            wait.update(kind.pattern)
            for path in sorted(data_dir.glob(kind.pattern)):
                yield from _check_state_file(kind, path)


def _check_state_file(kind: state_file.StateFile[Any], path: Path) -> Iterator[Problem]:
    if path.name.startswith(".") or path.suffix == ".lock":  # a temporary file, or a lock beside the file
        return
    try:
        kind.verify(path)
    except FileNotFoundError, IsADirectoryError:
        return
    except OSError as error:
        yield Problem(f"cannot read {path}: {error.strerror}", "check the disk and the file's permissions")
    except state_file.DamagedFileError as error:
        is_recreated = kind.on_damage == "recreate"
        fix = "check the disk; Sixfold re-creates the file when it needs it" if is_recreated else kind.fix
        yield Problem(f"{path} is damaged: {error.reason}", fix, is_warning=is_recreated)


def check_tokens(data_dir: Path) -> Iterator[Problem]:
    """Finds tokens that differ from the digests that were stored with them."""
    for path in sorted((data_dir / credentials.DIRECTORY).glob("*.token")):
        try:
            credentials.verify_token(path)
        except credentials.CredentialError as error:
            yield Problem.from_error(error)
