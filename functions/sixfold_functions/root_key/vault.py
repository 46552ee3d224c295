"""Holds the keys that this process derives from the root key, or the error if the root key is not available.

On access, the vault checks three files for changes: the root key file, the unseal secret, and the file that marks the
system as sealed (locked). While the keys are available, it checks at most every `LOOK_S` seconds. Sealing the system or
adding a domain key therefore takes effect within this time. Nothing is opened or derived again unless a file has
changed, so a wrong passphrase does not cost an Argon2id computation per request. Only a hardware token that has failed
is tried again, every `RETRY_S` seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import structlog

from sixfold import clock as clocks
from sixfold import platform
from sixfold.process import Process
from sixfold_functions.root_key import root_key, unseal_secrets
from sixfold_functions.root_key.file_format import DomainKeys, Root
from sixfold_functions.root_key.seals.seal import TokenUnavailableError, UnsealSecret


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


LOOK_S = 0.005
"""Minimum interval between two checks for changed files. Without it, the checks would cost more than the encryption
itself.

`sixfold kms seal` waits this long before it reports that the system is sealed.
"""
WATCH_S = 2.0
"""An idle process deletes its keys this long after the system was sealed."""
RETRY_S = 15.0
Seen = tuple[tuple[int, int, int] | None, ...]


class Opened(NamedTuple):
    """The decrypted secrets of the root key file, and the keys that are derived from them."""

    root: Root
    session_keys: tuple[bytes, bytes]
    domain: DomainKeys

    def __repr__(self) -> str:
        return f"Opened({self.root.id})"


class Vault:
    """Holds this process's keys for credentials and for KMS key material, which come from the root key file.

    While the system is sealed, every access raises SealedError.
    """

    def __init__(self, data_dir: Path, clock: clocks.Clock) -> None:
        self._data_dir = data_dir
        self._clock = clock
        self._paths = [
            os.fspath(path(data_dir)) for path in (root_key.path_of, unseal_secrets.marker_of, unseal_secrets.path_of)
        ]
        self._looked_s = self._refreshed_s = float("-inf")
        self._opened: Opened | root_key.RootKeyError = root_key.RootKeyError("the root key is not open yet")
        self._held: bytes = b""
        self._facts: Mapping[str, str] = {}
        self._seen: Seen = ()
        self._watching: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"Vault({self._data_dir})"

    @property
    def root(self) -> Root:
        """The decrypted secrets of the root key file. Raises SealedError or RootKeyError if they are not available."""
        return self._now().root

    def session_keys(self) -> tuple[bytes, bytes]:
        """Returns (key that derives secret access keys, key that encrypts session tokens).

        Raises SealedError or RootKeyError if the root key is not available.
        """
        return self._now().session_keys

    def domain(self) -> DomainKeys:
        """Returns the domain keys, which encrypt KMS key material.

        Raises SealedError or RootKeyError if they are not available.
        """
        return self._now().domain

    def look(self) -> None:
        """Makes the next access to the keys check whether the root key file has changed or the system was sealed."""
        self._looked_s = float("-inf")

    def _now(self) -> Opened:
        now_s = self._clock.monotonic()
        if not isinstance(self._opened, Opened) or now_s - self._looked_s >= LOOK_S:
            self._looked_s = now_s
            if self._look() != self._seen:
                self.refresh()
        if isinstance(self._opened, (root_key.SealedError, TokenUnavailableError)):
            raise type(self._opened)(str(self._opened))
        if isinstance(self._opened, root_key.RootKeyError):
            raise root_key.RootKeyError(f"{self._opened} (then start this process again)")
        return self._opened

    def refresh(self) -> None:
        """Loads and decrypts the root key file. If that fails, stores the error, and later uses raise it."""
        first = not self._seen
        self._opened = root_key.SealedError("the root key is being opened")
        seen = self._look()
        try:
            self._opened = _derived(self._open(first))
            seen = self._look() if first else seen
        except root_key.RootKeyError as error:
            structlog.get_logger().error(
                "cannot open the root key; all key requests are rejected", action="kms.sealed", reason=str(error)
            )
            self._opened, self._held, self._facts = error, b"", {}
        self._seen, self._refreshed_s = seen, self._clock.monotonic()

    def _open(self, first: bool) -> Root:
        """Reads and decrypts the root key file. With `first`, creates the file if it is missing.

        Reuses the last unlocked key if possible, because deriving it from a passphrase takes about a second.
        """
        if first:
            root_key.ensure(self._data_dir)
        document = root_key.load(self._data_dir)
        known = self._held and document.seal.facts() == self._facts
        opening = UnsealSecret(held=self._held) if known else root_key.given(self._data_dir)
        opened = root_key.opened(self._data_dir, document, opening)
        self._held, self._facts = document.seal.held(), document.seal.facts()
        return opened

    def watch(self) -> None:
        """Starts a task that deletes the keys soon after the system is sealed, even if there are no requests."""
        self._watching = asyncio.create_task(self._watch())

    async def close(self) -> None:
        """Stops the background task that watches whether the root key was locked ("sealed")."""
        if self._watching is not None:
            self._watching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._watching

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(clocks.until_tick_s(asyncio.get_running_loop().time(), WATCH_S))
            failed = isinstance(self._opened, TokenUnavailableError)
            if self._look() != self._seen or (failed and self._clock.monotonic() - self._refreshed_s >= RETRY_S):
                await asyncio.to_thread(self.refresh)

    def _look(self) -> Seen:
        return tuple([_stamp(path) for path in self._paths])


def _derived(opened: Root) -> Opened:
    older = {epoch: key for epoch, key in opened.domain_keys.items() if epoch != opened.epoch}
    ids = opened.derive("material ids")
    domain = DomainKeys(opened.epochs[opened.epoch], opened.id, opened.epoch, older, ids, {}, OrderedDict())
    return Opened(opened, (opened.derive("sts"), opened.derive("session")), domain)


def _stamp(path: str) -> tuple[int, int, int] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns, found.st_mode


async def open_vault(process: Process) -> Vault:
    """Creates the Vault that holds this process's keys from the root key file.

    If the root key cannot be opened now, the vault tries again when the file changes or the system is unsealed.
    """
    harden()
    vault = Vault(process.data_dir, process.clock)
    await asyncio.to_thread(vault.refresh)
    vault.watch()
    return vault
