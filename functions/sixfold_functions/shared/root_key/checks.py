"""What `sixfold doctor` finds out about the root key. Nothing is changed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import msgspec

from sixfold.capability import FormatError, Problem
from sixfold.network import credentials
from sixfold_functions.shared.root_key import root_key, seals, unseal_secrets
from sixfold_functions.shared.root_key.seals.pkcs11 import TokenSeal

_FORMAT = re.compile(r"sixfold-root-v(\d{1,9})")


class _Head(msgspec.Struct):
    """The fields that the root key file of every version has."""

    format: str
    seal: str = ""


def versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields (path, format version) of the root key file.

    Raises FormatError if the file is protected in an unknown way, and RootKeyError if it is damaged.
    """
    path = root_key.get_file_path(data_dir)
    try:
        head = msgspec.json.decode(path.read_bytes(), type=_Head)
    except msgspec.DecodeError, UnicodeDecodeError:
        head = _Head("")
    if (match := _FORMAT.fullmatch(head.format)) is None:
        raise root_key.RootKeyError(f"{path} is not a valid root key file; restore it from its backup")
    yield str(path), int(match[1])
    if head.seal not in seals.SEAL_LOADERS:
        raise FormatError(
            f"{path} has the seal {head.seal[:40]!r}, expected one of {', '.join(seals.SEAL_LOADERS)}; "
            "use a newer version of Sixfold"
        )


def problems(data_dir: Path) -> Iterator[Problem]:
    """Yields a problem for `sixfold doctor` if the root key is missing, unreadable or sealed."""
    root_status = root_key.read_status(data_dir)
    has_run = (data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP).exists()
    if not root_status.exists and has_run and Path(root_status.path).parent.exists():
        yield Problem(
            f"the root key {root_status.path} is missing, so nothing that it has encrypted can be read",
            "restore it from its backup before the next start, which would create a new one",
        )
    elif unseal_secrets.get_marker_path(data_dir).exists():
        yield Problem("an operator has sealed the system, so no key and no role works", "sixfold kms unseal")
    else:
        if root_status.seal != TokenSeal.kind:  # a token counts wrong PINs
            root_status = root_key.get_status(data_dir)
        if root_status.problem:
            yield Problem.from_error(root_status.problem)
        elif root_status.sealed:  # only a warning, because the system may have a variable that this shell lacks
            yield Problem(
                f"the root key has the seal {root_status.seal!r}, and this shell has no secret that opens it",
                "run `sixfold kms unseal`, unless the system gets the secret from its own environment",
                is_warning=True,
            )
