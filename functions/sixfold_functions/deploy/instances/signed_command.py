"""Commands to agents, signed with Ed25519, and the system's key pair for them.

The signature covers the payload's bytes, so no canonical form is needed. An agent checks signature, instance and
expiry, and remembers the ids of accepted commands. It therefore rejects forged, misdirected and repeated commands.

The private key is in `<data_dir>/deploy` with mode 0600. Agents have only the public key.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from sixfold.capability import Problem
from sixfold.errors import SixfoldError
from sixfold.files import private_files

if TYPE_CHECKING:
    from sixfold.process import Process  # only for type checking: agents import this module but have no Process

_PURPOSE = b"sixfold.deploy.command.v1\0"
"""Signed together with the payload, so that signatures for other purposes are not valid for commands."""


class CommandRejectedError(SixfoldError):
    """The agent must not run this command. The message says why."""


class Command(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A command for the deployment agent of one instance: run lifecycle events, or end the work for a deployment."""

    command_id: str
    instance: str
    group_id: str
    group: str
    application: str
    deployment_id: str
    revision: str
    artifact: str
    appspec: str
    events: tuple[str, ...]
    """The lifecycle events to run, in order. Empty: end the work for the deployment."""
    ignore_failures: tuple[str, ...] = ()
    """The lifecycle events after whose failure the agent continues."""
    file_exists_behavior: str = "DISALLOW"
    """Applies if the AppSpec has no `file_exists_behavior`."""
    environment: dict[str, str] = {}
    """Further variables for scripts."""
    heartbeat_ms: int = 15_000
    """Longest time between two reports. The agent sends a heartbeat if it has nothing else to report."""
    expires_at_ms: int
    """The agent must accept the command before this time; the rollout does not wait longer."""


def sign(command: Command, key: Ed25519PrivateKey) -> tuple[bytes, bytes]:
    """Returns the encoded command and its signature."""
    payload = msgspec.json.encode(command)
    return payload, key.sign(_PURPOSE + payload)


def verify(payload: bytes, signature: bytes, key: Ed25519PublicKey) -> Command:
    """Decodes a command. Raises CommandRejectedError if the signature does not match `key`."""
    try:
        key.verify(signature, _PURPOSE + payload)
    except InvalidSignature:
        raise CommandRejectedError(
            "the signature does not match this system's public key; copy signing.pub from the system again if it has changed"
        ) from None
    try:
        return msgspec.json.decode(payload, type=Command)
    except msgspec.DecodeError as error:
        raise CommandRejectedError(
            f"the signature is valid, but the payload is not; update the agent if it is older than the system: {error}"
        ) from error


def check_target_and_expiry(command: Command, instance: str, now_ms: int) -> None:
    """Raises CommandRejectedError if the command is for another instance or has expired."""
    if command.instance != instance:
        raise CommandRejectedError(f"the command is for instance {command.instance!r}; this is {instance!r}")
    if now_ms > command.expires_at_ms:
        raise CommandRejectedError(f"the command expired {(now_ms - command.expires_at_ms) // 1000} s ago")


PRIVATE_NAME = "signing.key"
PUBLIC_NAME = "signing.pub"


class SigningKeyError(SixfoldError):
    """A key file is invalid or readable by other users."""


def ensure_key_pair(data_dir: Path) -> Path:
    """Creates the key pair if it does not exist. Returns the path of the public key.

    Several processes can call this at the same time.
    """
    directory = data_dir / "deploy"
    private_files.make_directory(directory)
    private_path = directory / PRIVATE_NAME
    public_path = directory / PUBLIC_NAME
    if not private_path.exists():
        pem = Ed25519PrivateKey.generate().private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        private_files.write_new(private_path, pem)
    if not public_path.exists():
        pem = (
            read_private_key(private_path)
            .public_key()
            .public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
        )
        private_files.write_new(public_path, pem)
    return public_path


def read_private_key(path: Path) -> Ed25519PrivateKey:
    """Reads a private key. Raises SigningKeyError if others can read the file or it holds no Ed25519 key."""
    try:
        private_files.check(path)
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except private_files.PrivateFileError as error:
        raise SigningKeyError(str(error)) from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise SigningKeyError(
            f"{path} is not a valid private key: {error}; delete it and {PUBLIC_NAME}, restart to create a new pair, "
            f"and copy the new {PUBLIC_NAME} to agents on other machines"
        ) from error
    if not isinstance(key, Ed25519PrivateKey):
        raise SigningKeyError(f"{path} holds a {type(key).__name__}, expected an Ed25519 private key")
    return key


def read_public_key(path: Path) -> Ed25519PublicKey:
    """Reads a public key. Raises SigningKeyError if the file holds no Ed25519 key."""
    try:
        key = serialization.load_pem_public_key(path.read_bytes())
    except (ValueError, UnsupportedAlgorithm) as error:
        raise SigningKeyError(
            f"{path} is not a valid public key: {error}; copy signing.pub from the system again"
        ) from error
    if not isinstance(key, Ed25519PublicKey):
        raise SigningKeyError(f"{path} holds a {type(key).__name__}, expected an Ed25519 public key")
    return key


def problems(data_dir: Path) -> Iterator[Problem]:
    """Yields a problem for `sixfold doctor --deep` if the key files do not belong together. Raises SigningKeyError."""
    private_path = data_dir / "deploy" / PRIVATE_NAME
    public_path = data_dir / "deploy" / PUBLIC_NAME
    if not (private_path.exists() and public_path.exists()):
        return
    if read_private_key(private_path).public_key() != read_public_key(public_path):
        yield Problem(
            f"{private_path} or {public_path} is damaged: they are not a pair",
            f"delete both, restart to create a new pair, and copy the new {PUBLIC_NAME} to agents on other machines",
        )


def open_signer(process: Process) -> Ed25519PrivateKey:
    """Opens the signing key as a resource of a handler: `await ctx.process.resources.get(signed_command.open_signer)`."""
    ensure_key_pair(process.data_dir)
    return read_private_key(process.data_dir / "deploy" / PRIVATE_NAME)
