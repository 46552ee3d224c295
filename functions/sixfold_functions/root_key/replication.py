"""Copies the key set (the secrets in the root key file) and the operator's credential to the other zones.

They come from the home zone, which holds the data that is not replicated. Another zone sends a request with a new
X25519 key, and the home zone encrypts its reply for that key (HPKE, RFC 9180). Both messages are authenticated with the
secret that the zones share. So a recorded exchange stays unreadable even for somebody who gets that secret later, and
no log keeps a domain key (a key that encrypts key material) after it was destroyed. Each zone protects its copy with
its own seal, such as a key file.

A request says which key set the zone has. The home zone notes this in the file `kms/zones/ZONE`. It starts to use a
new domain key, or destroys an old one, only when all zones have the current key set (`kms/epochs.py`).
"""

from __future__ import annotations

import contextlib
import hmac
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from sixfold.files import credentials, private_files, zones
from sixfold_functions.root_key import root_key
from sixfold_functions.root_key.file_format import Clear, Root
from sixfold_functions.root_key.seals.key_file import KeyFileSeal
from sixfold_functions.root_key.seals.seal import RootKeyError, UnsealSecret

FRESH_MS = 5 * 60 * 1000
"""Maximum difference between the time of a request and the clock of the home zone."""
_SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
_REQUEST, _REPLY = b"sixfold zone request v1\0", b"sixfold zone reply v1\0"
_MAC_BYTES = 32


class RefusedError(RootKeyError):
    """A message from another zone is rejected, for example because its signature or its time is wrong."""


class Request(NamedTuple):
    """A request for the root key secrets of the home zone, together with the private key that decrypts the reply."""

    body: bytes
    key: X25519PrivateKey


class _Request(msgspec.Struct, frozen=True):
    zone: str
    fingerprint: str
    recipient: bytes
    at_ms: int


class _Reply(msgspec.Struct, frozen=True):
    root: Root
    clear: Clear
    seal: str
    operator_token: str


class _Held(msgspec.Struct, frozen=True):
    """The home zone's record of which keys another zone has (as a fingerprint), and since when."""

    fingerprint: str
    since_ms: int


# In the home zone.


def other_zones(data_dir: Path) -> list[str]:
    """Returns the names of the zones that copy their root key secrets from this zone."""
    return sorted(path.name for path in _notes(data_dir).glob("[!.]*"))


def zones_behind(data_dir: Path, root: Root, by_ms: int) -> list[str]:
    """Returns the names of the zones that had not yet received the keys in `root` at the time `by_ms`."""
    notes = {zone: _note(data_dir, zone) for zone in other_zones(data_dir)}
    return [zone for zone, held in notes.items() if held.fingerprint != _fingerprint(root) or held.since_ms > by_ms]


def reply(data_dir: Path, secret: bytes, body: bytes, now_ms: int) -> bytes:
    """Answers the request `body` of another zone with this zone's root key secrets, in encrypted form.

    Also records which keys that zone has. `secret` is shared by all zones and authenticates both messages. Raises
    RefusedError, or another RootKeyError if the root key of this zone cannot be opened.
    """
    try:
        asked = msgspec.json.decode(_verified(secret, _REQUEST, body), type=_Request)
        recipient = X25519PublicKey.from_public_bytes(asked.recipient)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RefusedError(f"cannot read the request: {error}") from error
    if not zones.NAME.fullmatch(asked.zone):
        raise RefusedError("expected the name of a zone, such as b")
    if abs(now_ms - asked.at_ms) > FRESH_MS:
        raise RefusedError(f"the clocks of the zones differ by {abs(now_ms - asked.at_ms) // 1000} s; set them")
    root_key.ensure(data_dir)
    with root_key.locked(data_dir):  # the key set must not change between the note and the reply
        document = root_key.load(data_dir)
        root = root_key.opened(data_dir, document, root_key.given(data_dir))
        path = _notes(data_dir) / asked.zone
        if not path.exists() or _note(data_dir, asked.zone).fingerprint != asked.fingerprint:
            private_files.make_folder(path.parent)
            private_files.replace(path, msgspec.json.encode(_Held(asked.fingerprint, now_ms)))
    token = credentials.token(credentials.bootstrap(data_dir))
    plaintext = msgspec.json.encode(_Reply(root, document.clear, document.seal.kind, token))
    return _signed(secret, _REPLY + body, _SUITE.encrypt(plaintext, recipient, info=_REPLY))


def _notes(data_dir: Path) -> Path:
    return root_key.path_of(data_dir).with_name("zones")


def _note(data_dir: Path, zone: str) -> _Held:
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode((_notes(data_dir) / zone).read_bytes(), type=_Held)
    return _Held("", 0)


# In the other zones.


def is_copy(data_dir: Path) -> bool:
    """Returns whether the root key secrets in `data_dir` are a copy from the home zone.

    Only the home zone may change them.
    """
    return _mark(data_dir).exists()


def request(data_dir: Path, secret: bytes, zone: str, now_ms: int) -> Request:
    """Creates the request with which `zone` asks for a copy of the secrets in the root key file.

    The request goes to the home zone, which has the original. Raises RootKeyError if the root key in `data_dir` cannot
    be opened.
    """
    fingerprint = _fingerprint(root_key.open_root(data_dir)) if is_copy(data_dir) else ""
    key = X25519PrivateKey.generate()
    asked = _Request(zone, fingerprint, key.public_key().public_bytes_raw(), now_ms)
    return Request(_signed(secret, _REQUEST, msgspec.json.encode(asked)), key)


def store(data_dir: Path, secret: bytes, asked: Request, body: bytes) -> bool:
    """Stores the root key secrets and the operator's credential from the home zone's reply `body`.

    Returns whether the secrets have changed. Raises RootKeyError, and changes nothing, if a key that is still needed
    would be lost.
    """
    try:
        plaintext = _SUITE.decrypt(_verified(secret, _REPLY + asked.body, body), asked.key, info=_REPLY)
        offered = msgspec.json.decode(plaintext, type=_Reply)
    except (InvalidTag, msgspec.MsgspecError) as error:
        raise RefusedError(f"cannot read the reply of the home zone: {error}") from error
    with root_key.locked(data_dir):
        changed = _update(data_dir, offered) if root_key.path_of(data_dir).exists() else _create(data_dir, offered)
        if not is_copy(data_dir):
            private_files.write_new(_mark(data_dir), b"")
            changed = True
    token = credentials.bootstrap(data_dir)
    if credentials.token(token) != offered.operator_token:
        private_files.replace(token, f"{offered.operator_token}\n".encode())
        credentials.bootstrap(data_dir)
    return changed


def _create(data_dir: Path, offered: _Reply) -> bool:
    _refuse_sealed(offered, "init")
    seal = KeyFileSeal.new()
    seal.open(UnsealSecret())
    root_key.reseal(data_dir, offered.root, offered.clear, seal)
    return True


def _refuse_sealed(offered: _Reply, command: str) -> None:
    """Raises RootKeyError if the home zone has a seal. `command` gives this zone one."""
    if offered.seal != KeyFileSeal.kind:
        raise RootKeyError(
            f"the home zone protects the root key with a seal ({offered.seal}), but this zone has none; "
            f"choose one here with `sixfold kms {command}`"
        )


def _update(data_dir: Path, offered: _Reply) -> bool:
    path, document = root_key.path_of(data_dir), root_key.load(data_dir)
    own = root_key.opened(data_dir, document, root_key.given(data_dir))
    if own == offered.root:
        return False
    if document.seal.kind == KeyFileSeal.kind:
        _refuse_sealed(offered, "rotate-root --seal KIND")
    if own.id != offered.root.id and not is_copy(data_dir) and not other_zones(data_dir):
        # It is from `sixfold kms init`, or from a system that used this folder before and may need it again.
        private_files.write_new(path.with_name(f"root.{own.id}"), path.read_bytes())
    elif not _follows(offered.root, own):
        raise RootKeyError(
            f"the home zone has another or an older root key than {path}, which is kept; if the home zone has lost "
            "its disk, stop it and copy this file to it"
        )
    clear = msgspec.structs.replace(offered.clear, rotated_ms=document.clear.rotated_ms)
    root_key.reseal(data_dir, offered.root, clear, document.seal)
    return True


def _follows(later: Root, earlier: Root) -> bool:
    """Returns whether the key set `later` is the same as the key set `earlier`, or a newer version of it.

    Both must have the same id. In addition, `later` must contain the newest domain key of `earlier`, or must have
    destroyed that key. Domain keys encrypt stored key material.
    """
    newest, key = max(earlier.domain_keys.items())
    return later.id == earlier.id and (later.domain_keys.get(newest) == key or min(later.epochs) > newest)


def _mark(data_dir: Path) -> Path:
    return root_key.path_of(data_dir).with_name("copy")


def _fingerprint(root: Root) -> str:
    state = msgspec.json.encode([root.epoch, sorted(root.domain_keys.items())])
    return hmac.digest(root.derive("zones"), state, "sha256").hex()


def _signed(secret: bytes, context: bytes, message: bytes) -> bytes:
    return hmac.digest(hmac.digest(secret, context, "sha256"), message, "sha256") + message


def _verified(secret: bytes, context: bytes, signed: bytes) -> bytes:
    if not hmac.compare_digest(_signed(secret, context, signed[_MAC_BYTES:]), signed):
        raise RefusedError(f"the zones have different secrets; {zones.SECRET_FILE} must have the same content in all")
    return signed[_MAC_BYTES:]
