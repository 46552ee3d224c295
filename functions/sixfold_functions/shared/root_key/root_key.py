"""Reads and writes the root key file, `kms/root` in the data directory (mode 0600).

The file contains the key set (`file_format.py`), encrypted by a seal (`seals/seal.py`) of the kind that the operator
has chosen. The first start creates a key file without protection, and logs a warning. If anything is wrong (mode,
owner, content, passphrase), nothing is decrypted.

The file is replaced atomically and under a lock, so a crash leaves either the old or the new version.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import structlog

from sixfold.files import private_files, text_files
from sixfold.files.lock import FileLock
from sixfold.network import zones
from sixfold_functions.shared.root_key import file_format, unseal_secrets
from sixfold_functions.shared.root_key.file_format import KeySet as KeySet
from sixfold_functions.shared.root_key.file_format import PlaintextHeader, RootKeyFile
from sixfold_functions.shared.root_key.seals.key_file import KeyFileSeal
from sixfold_functions.shared.root_key.seals.passphrase import Cost as Cost
from sixfold_functions.shared.root_key.seals.passphrase import PassphraseSeal
from sixfold_functions.shared.root_key.seals.seal import RootKeyError as RootKeyError
from sixfold_functions.shared.root_key.seals.seal import Seal, UnsealSecret, translate_file_errors
from sixfold_functions.shared.root_key.seals.seal import SealedError as SealedError

PASSPHRASE_FILE = "SIXFOLD_KMS_PASSPHRASE_FILE"  # noqa: S105 (the name of a variable that holds a path)
"""File (mode 0600) that holds the passphrase of the root key."""
PIN_FILE = "SIXFOLD_KMS_PIN_FILE"
"""File (mode 0600) that holds the PIN of the PKCS#11 token."""
CREDENTIALS = "CREDENTIALS_DIRECTORY"
"""Environment variable that systemd sets to the directory with the unit's credentials."""

Edit = Callable[[KeySet, PlaintextHeader], tuple[KeySet, PlaintextHeader]]


class RootKeyExistsError(RootKeyError):
    """A root key exists already. Replacing it would make all keys unreadable."""


class RootKeyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """State of the root key file for `sixfold kms status`: how it is protected, and whether it can be used."""

    path: str
    exists: bool
    seal: str = ""
    sealed: bool = False
    """Whether it must be unsealed with `sixfold kms unseal`. Always false in a result of `read_status`, which does not
    check it."""
    epoch: int = 0
    epoch_since_ms: int = 0
    shredded_ms: int = 0
    rotated_ms: int = 0
    problem: str = ""


def get_file_path(data_dir: Path) -> Path:
    """Returns the path of the root key file."""
    return data_dir / "kms" / "root"


def read_status(data_dir: Path) -> RootKeyStatus:
    """Returns the state of the root key, without decrypting the key."""
    path = get_file_path(data_dir)
    try:
        if not _exists(path):
            return RootKeyStatus(path=str(path), exists=False)
        document = load(data_dir)
    except RootKeyError as error:
        return RootKeyStatus(path=str(path), exists=True, problem=str(error))
    return RootKeyStatus(path=str(path), exists=True, seal=document.seal.kind, **msgspec.structs.asdict(document.clear))


def get_status(data_dir: Path) -> RootKeyStatus:
    """Returns the state of the root key after trying to open it with the secrets that this process has."""
    status = read_status(data_dir)
    if status.problem or not status.exists:
        return status
    try:
        open_root(data_dir)
    except SealedError:
        return msgspec.structs.replace(status, sealed=True)
    except RootKeyError as error:
        return msgspec.structs.replace(status, problem=str(error))
    return status


def create(
    data_dir: Path, *, passphrase: str | None = None, cost: Cost | None = None, seal: Seal | None = None
) -> Path:
    """Creates the root key file. Returns its path.

    The file is protected by `seal`, which must be open. Without `seal`, it is protected by `passphrase`. Without both,
    it is unprotected. Raises RootKeyExistsError, or RootKeyError if the file cannot be written.
    """
    path = get_file_path(data_dir)
    if seal is None and passphrase is not None:
        seal = PassphraseSeal.new(passphrase, cost)
    elif seal is None:
        seal = KeyFileSeal.new()
    with translate_file_errors():
        private_files.make_directory(path.parent)
        if not private_files.write_new(path, file_format.encode_initial(seal)):
            raise RootKeyExistsError(f"{path} already exists; nothing was changed")
    return path


def reject_existing(data_dir: Path) -> None:
    """Raises RootKeyExistsError if there is a root key."""
    if _exists(get_file_path(data_dir)):
        raise RootKeyExistsError(f"{get_file_path(data_dir)} already exists; nothing was changed")


def ensure(data_dir: Path) -> None:
    """Creates an unprotected root key file if there is none, and logs a warning. Raises RootKeyError."""
    path = get_file_path(data_dir)
    if _exists(path):
        return
    if zones.get_home_url(data_dir):
        raise SealedError("this zone has not received the root key from the home zone yet; see the log of kms.sync")
    try:
        create(data_dir)
    except RootKeyExistsError:
        return  # another process has created it at the same time
    structlog.get_logger().warning(
        "created a new root key; back up this file and keep it secret, because it gives access to all keys",
        action="kms.root.created",
        path=str(path),
    )


def open_root(data_dir: Path) -> KeySet:
    """Reads the root key file and returns its decrypted secrets. Raises the errors of `open_file`."""
    _, root = open_file(data_dir)
    return root


def open_file(data_dir: Path) -> tuple[RootKeyFile, KeySet]:
    """Returns the parsed root key file and its decrypted secrets.

    The unlocking secret comes from the environment or from `sixfold kms unseal`. Raises SealedError if that secret is
    missing, and RootKeyError for all other problems.
    """
    document = load(data_dir)
    return document, decrypt_file(data_dir, document, unseal_secret(data_dir))


def decrypt_file(data_dir: Path, document: RootKeyFile, secret: UnsealSecret) -> KeySet:
    """Decrypts the secrets in a parsed root key file.

    Raises RootKeyError if that fails, or if an operator has sealed the system.
    """
    if unseal_secrets.get_marker_path(data_dir).exists():
        raise SealedError("an operator sealed the system; unseal it with `sixfold kms unseal`")
    try:
        return document.decrypt(secret)
    except SealedError:
        raise
    except RootKeyError as error:
        raise type(error)(f"{get_file_path(data_dir)}: {error}") from error


def unseal_secret(data_dir: Path, *, include_stored: bool = True) -> UnsealSecret:
    """Returns the passphrase, PIN or other secrets with which this process can decrypt the root key file.

    The secrets are read from files whose paths are in environment variables. If `include_stored` is True, the secret
    from `sixfold kms unseal` is included. Raises RootKeyError if a file cannot be read, or if other users may read it.
    """
    passphrase, pin, credentials = (os.environ.get(name) for name in (PASSPHRASE_FILE, PIN_FILE, CREDENTIALS))
    return UnsealSecret(
        passphrase=read_passphrase(Path(passphrase)) if passphrase else "",
        pin=read_line(Path(pin), "PIN") if pin else "",
        credentials=Path(credentials) if credentials else None,
        shared_secret=unseal_secrets.read_secret(data_dir) if include_stored else b"",
    )


def read_passphrase(path: Path) -> str:
    """Reads a passphrase from a file with mode 0600. Raises RootKeyError."""
    return read_line(path, "passphrase")


def read_line(path: Path, description: str) -> str:
    """Reads a secret from a file with mode 0600. Raises RootKeyError. `description` names the secret in read errors."""
    try:
        with translate_file_errors():
            private_files.check(path)
        return text_files.read(path).rstrip("\n")
    except (OSError, text_files.EncodingError) as error:
        raise RootKeyError(f"{path}: cannot read the {description}: {error}") from error


def load(data_dir: Path) -> RootKeyFile:
    """Reads and parses the root key file without decrypting it. Raises RootKeyError."""
    path = get_file_path(data_dir)
    try:
        with translate_file_errors():
            private_files.check(path)
        return file_format.decode(path.read_bytes())
    except FileNotFoundError as error:
        raise RootKeyError(
            f"{path} is missing; restore it from its backup, or create a new one with `sixfold kms init`"
        ) from error
    except RootKeyError as error:
        if str(path) in str(error):
            raise
        raise RootKeyError(f"{path}: {error}") from error
    except (OSError, msgspec.MsgspecError) as error:
        raise RootKeyError(f"{path} is not a valid root key file: {error}; restore it from its backup") from error


def edit(data_dir: Path, change: Edit) -> PlaintextHeader:
    """Updates the root key file: calls the function `change` with the file's content, and stores the result.

    Returns the unencrypted part of the new content. The file's protection does not change. A lock prevents
    changes by other processes. Raises RootKeyError.
    """
    with lock_file(data_dir):
        document, root = open_file(data_dir)
        new_root, clear = change(root, document.clear)
        if (new_root, clear) != (root, document.clear):
            reseal(data_dir, new_root, clear, document.seal)
        return clear


def reseal(data_dir: Path, root: KeySet, clear: PlaintextHeader, seal: Seal) -> None:
    """Writes the root key file: `root` is the secret part, which `seal` encrypts, and `clear` is the unencrypted part.

    The seal must be unlocked. Call this inside `with locked(data_dir)`. Raises RootKeyError.
    """
    with translate_file_errors():
        private_files.replace(get_file_path(data_dir), file_format.encode(seal, clear, root), wipe=True)


@contextlib.contextmanager
def lock_file(data_dir: Path) -> Iterator[None]:
    """Locks the root key file during the `with` block. Raises RootKeyError.

    The lock is released if the process dies.
    """
    path = get_file_path(data_dir).with_name("root.lock")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        lock = FileLock(path)
        lock.acquire(wait=True)
    except OSError as error:
        raise RootKeyError(
            f"{path} cannot be written: {error.strerror}; make its directory writable for this user"
        ) from error
    try:
        yield
    finally:
        lock.release()


def _exists(path: Path) -> bool:
    """Returns whether the root key file `path` exists.

    Raises RootKeyError if the check fails. Returning False instead could make the caller create a second root key.
    """
    try:
        return path.exists()
    except OSError as error:
        raise RootKeyError(
            f"cannot check whether {path} exists: {error.strerror}; make its directory readable for this user"
        ) from error
