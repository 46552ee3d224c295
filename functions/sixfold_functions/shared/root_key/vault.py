"""Holds the keys that this process derives from the root key, or the error if the root key is not available.

On access, the vault checks three files for changes: the root key file, the unseal secret, and the file that marks the
system as sealed (locked). While the keys are available, it checks at most every `POLL_INTERVAL_S` seconds. Sealing the
system or adding a domain key therefore takes effect within this time. Nothing is opened or derived again unless a file
has changed, so a wrong passphrase does not cost an Argon2id computation per request. Only a hardware token that has
failed is tried again, every `RETRY_S` seconds.
"""

from __future__ import annotations

import asyncio
import os
import resource
import threading
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import structlog

from sixfold import errors
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_functions.shared.root_key import root_key, unseal_secrets
from sixfold_functions.shared.root_key.file_format import DomainKeys, KeySet
from sixfold_functions.shared.root_key.seals.seal import TokenUnavailableError, UnsealSecret


def harden() -> None:
    """Disables core dumps, and prevents other processes of this user from reading the process's memory.

    Logs a warning if the system does not allow that.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    try:
        platform.forbid_tracing()
    except (OSError, platform.UnsupportedPlatformError) as error:
        structlog.get_logger().warning(
            "debuggers can read the memory of this process", action="kms.dumpable", error=str(error)
        )


POLL_INTERVAL_S = 0.005
"""Minimum interval between two checks for changed files. Without it, the checks would cost more than the encryption
itself.

`sixfold kms seal` waits this long before it reports that the system is sealed.
"""
WATCH_S = 2.0
"""An idle process deletes its keys this long after the system was sealed."""
RETRY_S = 15.0
FileStamps = tuple[tuple[int, int, int] | None, ...]


class UnsealedKeys(NamedTuple):
    """The decrypted secrets of the root key file, and the keys that are derived from them."""

    root: KeySet
    session_keys: tuple[bytes, bytes]
    domain: DomainKeys

    def __repr__(self) -> str:
        return f"UnsealedKeys({self.root.id})"


class Vault:
    """Holds this process's keys for credentials and for KMS key material, which come from the root key file.

    While the system is sealed, every access raises SealedError.
    """

    def __init__(self, data_dir: Path, clock: clocks.Clock) -> None:
        self._data_dir = data_dir
        self._clock = clock
        self._paths = [
            os.fspath(path(data_dir))
            for path in (root_key.get_file_path, unseal_secrets.get_marker_path, unseal_secrets.get_secret_path)
        ]
        self._checked_at_s = self._refreshed_s = float("-inf")
        self._keys: UnsealedKeys | root_key.RootKeyError = root_key.RootKeyError("the root key is not open yet")
        self._shared_secret: bytes = b""
        self._seal_parameters: Mapping[str, str] = {}
        self._stamps: FileStamps = ()
        self._refresh_lock = threading.Lock()
        """Both the watching thread and the users of the keys refresh them."""
        self._watch_task: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"Vault({self._data_dir})"

    @property
    def root(self) -> KeySet:
        """The decrypted secrets of the root key file. Raises SealedError or RootKeyError if they are not available."""
        return self._get_keys().root

    def get_session_keys(self) -> tuple[bytes, bytes]:
        """Returns (key that derives secret access keys, key that encrypts session tokens).

        Raises SealedError or RootKeyError if the root key is not available.
        """
        return self._get_keys().session_keys

    def get_domain_keys(self) -> DomainKeys:
        """Returns the domain keys, which encrypt KMS key material.

        Raises SealedError or RootKeyError if they are not available.
        """
        return self._get_keys().domain

    def invalidate(self) -> None:
        """Makes the next access to the keys check whether the root key file has changed or the system was sealed."""
        self._checked_at_s = float("-inf")

    def _get_keys(self) -> UnsealedKeys:
        now_s = self._clock.monotonic()
        if not isinstance(self._keys, UnsealedKeys) or now_s - self._checked_at_s >= POLL_INTERVAL_S:
            if self._read_stamps() != self._stamps:
                with self._refresh_lock:
                    if self._read_stamps() != self._stamps:
                        self._load()
            self._checked_at_s = now_s
        keys = self._keys
        if isinstance(keys, (root_key.SealedError, TokenUnavailableError)):
            raise type(keys)(str(keys))
        if isinstance(keys, root_key.RootKeyError):
            raise root_key.RootKeyError(f"{keys} (then start this process again)")
        return keys

    def refresh(self) -> None:
        """Loads and decrypts the root key file. If that fails, stores the error, and later uses raise it."""
        with self._refresh_lock:
            self._load()

    def _load(self) -> None:
        is_first = not self._stamps
        stamps = self._read_stamps()
        try:
            self._keys = _derive_keys(self._open(is_first))
            stamps = self._read_stamps() if is_first else stamps
        except root_key.RootKeyError as error:
            structlog.get_logger().error(
                "cannot open the root key; all key requests are rejected", action="kms.sealed", reason=str(error)
            )
            self._keys = error
            self._shared_secret = b""
            self._seal_parameters = {}
            if errors.find_transient_cause(error):
                stamps = () if is_first else (None,)  # they match no files, so the next use tries again
        except BaseException:
            self._keys = root_key.RootKeyError("opening the root key has failed; see the log")
            raise
        self._stamps = stamps
        self._refreshed_s = self._clock.monotonic()

    def _open(self, is_first: bool) -> KeySet:
        """Reads and decrypts the root key file. With `is_first`, creates the file if it is missing.

        Reuses the last unlocked key if possible, because deriving it from a passphrase takes about a second.
        """
        if is_first:
            root_key.ensure(self._data_dir)
        document = root_key.load(self._data_dir)
        is_same_seal = self._shared_secret and document.seal.parameters() == self._seal_parameters
        secret = (
            UnsealSecret(shared_secret=self._shared_secret) if is_same_seal else root_key.unseal_secret(self._data_dir)
        )
        root = root_key.decrypt_file(self._data_dir, document, secret)
        self._shared_secret = document.seal.get_shared_secret()
        self._seal_parameters = document.seal.parameters()
        return root

    def watch(self) -> None:
        """Starts a task that deletes the keys soon after the system is sealed, even if there are no requests."""
        self._watch_task = asyncio.create_task(self._watch())

    async def close(self) -> None:
        """Stops the background task that watches whether the root key was locked ("sealed")."""
        if self._watch_task is not None:
            await cancel_and_wait(self._watch_task, reraise=True)

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(clocks.compute_tick_delay_s(asyncio.get_running_loop().time(), WATCH_S))
            failed = isinstance(self._keys, TokenUnavailableError)
            if self._read_stamps() != self._stamps or (
                failed and self._clock.monotonic() - self._refreshed_s >= RETRY_S
            ):
                await asyncio.to_thread(self.refresh)

    def _read_stamps(self) -> FileStamps:
        return tuple([_read_stamp(path) for path in self._paths])


def _derive_keys(root: KeySet) -> UnsealedKeys:
    older = {epoch: key for epoch, key in root.domain_keys.items() if epoch != root.epoch}
    ids = root.derive("material ids")
    domain = DomainKeys(root.epochs[root.epoch], root.id, root.epoch, older, ids, {}, OrderedDict())
    return UnsealedKeys(root, (root.derive("sts"), root.derive("session")), domain)


def _read_stamp(path: str) -> tuple[int, int, int] | None:
    try:
        file_stat = os.stat(path)
    except OSError:
        return None
    return file_stat.st_ino, file_stat.st_mtime_ns, file_stat.st_mode


async def open_vault(process: Process) -> Vault:
    """Creates the Vault that holds this process's keys from the root key file.

    If the root key cannot be opened now, the vault tries again when the file changes or the system is unsealed.
    """
    harden()
    vault = Vault(process.data_dir, process.clock)
    await asyncio.to_thread(vault.refresh)
    vault.watch()
    return vault
