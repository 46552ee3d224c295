"""Copies the key set (the secrets in the root key file) and the operator's credential to the other zones.

They come from the home zone, which holds the data that is not replicated. Another zone sends a request with a new
X25519 key, and the home zone encrypts its reply for that key (HPKE, RFC 9180). Both messages are authenticated with the
secret that the zones share. So a recorded exchange stays unreadable even for an attacker who gets that secret later,
and no log keeps a domain key (a key that encrypts key material) after it was destroyed. Each zone protects its copy
with its own seal, such as a key file.

A request says which key set the zone has. The home zone notes this in the file `kms/zones/ZONE`. It starts to use a
new domain key, or destroys an old one, only when all zones have the current key set
(`kms/keys/domain_key_rotation.py`).
"""

from __future__ import annotations

import contextlib
import hmac
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.network import credentials, zones
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.root_key.file_format import KeySet, PlaintextHeader
from sixfold_functions.shared.root_key.seals.key_file import KeyFileSeal
from sixfold_functions.shared.root_key.seals.seal import RootKeyError

FRESH_MS = 5 * 60 * 1000
"""Maximum difference between the time of a request and the clock of the home zone."""
_SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
_REQUEST = b"sixfold zone request v1\0"
_REPLY = b"sixfold zone reply v1\0"
_MAC_BYTES = 32


class RejectedError(RootKeyError):
    """A message from another zone is rejected, for example because its signature or its time is wrong."""


class SyncRequest(NamedTuple):
    """A request for the root key secrets of the home zone, together with the private key that decrypts the reply."""

    body: bytes
    key: X25519PrivateKey


class _RequestBody(msgspec.Struct, frozen=True):
    zone: str
    fingerprint: str
    recipient: bytes
    at_ms: int


class _Reply(msgspec.Struct, frozen=True):
    root: KeySet
    clear: PlaintextHeader
    seal: str
    operator_token: str


class _ZoneState(msgspec.Struct, frozen=True):
    """The home zone's record of which keys another zone has (as a fingerprint), and since when."""

    fingerprint: str
    since_ms: int


ZONE_STATE = StateFile("kms/zones/*", _ZoneState, on_damage="recreate")
"""A zone whose file is damaged counts as having old keys, until its next request."""


# In the home zone.


def list_other_zones(data_dir: Path) -> list[str]:
    """Returns the names of the zones that copy their root key secrets from this zone."""
    return sorted(path.name for path in _get_zones_dir(data_dir).glob("[!.]*"))


def list_zones_behind(data_dir: Path, root: KeySet, by_ms: int) -> list[str]:
    """Returns the names of the zones that had not yet received the keys in `root` at the time `by_ms`."""
    states = {zone: _read_zone_state(data_dir, zone) for zone in list_other_zones(data_dir)}
    return [zone for zone, state in states.items() if state.fingerprint != _fingerprint(root) or state.since_ms > by_ms]


def build_reply(data_dir: Path, secret: bytes, body: bytes, now_ms: int) -> bytes:
    """Replies to the request `body` of another zone with this zone's root key secrets, in encrypted form.

    Also records which keys that zone has. `secret` is shared by all zones and authenticates both messages. Raises
    RejectedError, or another RootKeyError if the root key of this zone cannot be opened.
    """
    try:
        request_body = msgspec.json.decode(_verify(secret, _REQUEST, body), type=_RequestBody)
        recipient = X25519PublicKey.from_public_bytes(request_body.recipient)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RejectedError(f"cannot read the request: {error}") from error
    if not zones.NAME.fullmatch(request_body.zone):
        raise RejectedError("expected the name of a zone, such as b")
    if abs(now_ms - request_body.at_ms) > FRESH_MS:
        raise RejectedError(f"the clocks of the zones differ by {abs(now_ms - request_body.at_ms) // 1000} s; set them")
    root_key.ensure(data_dir)
    with root_key.lock_file(data_dir):  # the key set must not change between the note and the reply
        document, root = root_key.open_file(data_dir)
        path = _get_zones_dir(data_dir) / request_body.zone
        if not path.exists() or _read_zone_state(data_dir, request_body.zone).fingerprint != request_body.fingerprint:
            private_files.make_directory(path.parent)
            ZONE_STATE.write(path, _ZoneState(request_body.fingerprint, now_ms))
    token = credentials.read_token(credentials.bootstrap(data_dir))
    plaintext = msgspec.json.encode(_Reply(root, document.clear, document.seal.kind, token))
    return _sign(secret, _REPLY + body, _SUITE.encrypt(plaintext, recipient, info=_REPLY))


def _get_zones_dir(data_dir: Path) -> Path:
    return root_key.get_file_path(data_dir).with_name("zones")


def _read_zone_state(data_dir: Path, zone: str) -> _ZoneState:
    with contextlib.suppress(OSError):
        return ZONE_STATE.read(_get_zones_dir(data_dir) / zone) or _ZoneState("", 0)
    return _ZoneState("", 0)


# In the other zones.


def is_copy(data_dir: Path) -> bool:
    """Returns whether the root key secrets in `data_dir` are a copy from the home zone.

    Only the home zone may change them.
    """
    return _copy_marker_path(data_dir).exists()


def mark_as_copy(data_dir: Path) -> bool:
    """Notes that another zone changes the root key secrets in `data_dir`. Returns False if that was noted before."""
    return not is_copy(data_dir) and private_files.write_new(_copy_marker_path(data_dir), b"")


def require_same_system(data_dir: Path, root: KeySet) -> None:
    """Raises RootKeyError unless `root` is a version of this zone's root key secrets."""
    if root_key.open_root(data_dir).id != root.id:
        raise RootKeyError(f"the backup has another root key than {root_key.get_file_path(data_dir)}")


def make_original(data_dir: Path, root: KeySet, clear: PlaintextHeader, other_zones: Iterable[str]) -> None:
    """Makes this zone the one that changes the root key secrets, and that `other_zones` copy. Raises RootKeyError.

    `root` and `clear` are those of the former home zone. They replace this zone's copy, unless the copy is newer.
    """
    with root_key.lock_file(data_dir):
        document, local = root_key.open_file(data_dir)
        if local != root and _is_successor(root, local):
            root_key.reseal(
                data_dir, root, msgspec.structs.replace(clear, rotated_ms=document.clear.rotated_ms), document.seal
            )
        private_files.make_directory(_get_zones_dir(data_dir))
        for zone in other_zones:
            ZONE_STATE.write(_get_zones_dir(data_dir) / zone, _ZoneState("", 0))
        _copy_marker_path(data_dir).unlink(missing_ok=True)


def build_request(data_dir: Path, secret: bytes, zone: str, now_ms: int) -> SyncRequest:
    """Creates the request with which `zone` asks for a copy of the secrets in the root key file.

    The request goes to the home zone, which has the original. Raises RootKeyError if the root key in `data_dir` cannot
    be opened.
    """
    fingerprint = _fingerprint(root_key.open_root(data_dir)) if is_copy(data_dir) else ""
    key = X25519PrivateKey.generate()
    request_body = _RequestBody(zone, fingerprint, key.public_key().public_bytes_raw(), now_ms)
    return SyncRequest(_sign(secret, _REQUEST, msgspec.json.encode(request_body)), key)


def store(data_dir: Path, secret: bytes, request: SyncRequest, body: bytes) -> bool:
    """Stores the root key secrets and the operator's credential from the home zone's reply `body`.

    Returns whether the secrets have changed. Raises RootKeyError, and changes nothing, if a key that is still needed
    would be lost.
    """
    try:
        plaintext = _SUITE.decrypt(_verify(secret, _REPLY + request.body, body), request.key, info=_REPLY)
        reply = msgspec.json.decode(plaintext, type=_Reply)
    except (InvalidTag, msgspec.MsgspecError) as error:
        raise RejectedError(f"cannot read the reply of the home zone: {error}") from error
    with root_key.lock_file(data_dir):
        changed = _update(data_dir, reply) if root_key.get_file_path(data_dir).exists() else _create(data_dir, reply)
        changed |= mark_as_copy(data_dir)
    token = credentials.bootstrap(data_dir)
    if credentials.read_token(token) != reply.operator_token:
        private_files.replace(token, f"{reply.operator_token}\n".encode())
        credentials.bootstrap(data_dir)
    return changed


def _create(data_dir: Path, reply: _Reply) -> bool:
    _reject_sealed(reply, "init")
    root_key.reseal(data_dir, reply.root, reply.clear, KeyFileSeal.new())
    return True


def _reject_sealed(reply: _Reply, command: str) -> None:
    """Raises RootKeyError if the home zone has a seal. `command` gives this zone one."""
    if reply.seal != KeyFileSeal.kind:
        raise RootKeyError(
            f"the home zone protects the root key with a seal ({reply.seal}), but this zone has none; "
            f"choose one here with `sixfold kms {command}`"
        )


def _update(data_dir: Path, reply: _Reply) -> bool:
    path = root_key.get_file_path(data_dir)
    document, local = root_key.open_file(data_dir)
    if local == reply.root:
        return False
    if document.seal.kind == KeyFileSeal.kind:
        _reject_sealed(reply, "rotate-root --seal KIND")
    if local.id != reply.root.id and not is_copy(data_dir) and not list_other_zones(data_dir):
        # It is from `sixfold kms init`, or from a system that used this directory before and may need it again.
        private_files.write_new(path.with_name(f"root.{local.id}"), path.read_bytes())
    elif not _is_successor(reply.root, local):
        raise RootKeyError(
            f"the home zone has another or an older root key than {path}, which is kept; if the home zone has lost "
            "its disk, stop it and copy this file to it"
        )
    clear = msgspec.structs.replace(reply.clear, rotated_ms=document.clear.rotated_ms)
    root_key.reseal(data_dir, reply.root, clear, document.seal)
    return True


def _is_successor(later: KeySet, earlier: KeySet) -> bool:
    """Returns whether the key set `later` is the same as the key set `earlier`, or a newer version of it.

    Both must have the same id. In addition, `later` must contain the newest domain key of `earlier`, or must have
    destroyed that key. Domain keys encrypt stored key material.
    """
    newest, key = max(earlier.domain_keys.items())
    return later.id == earlier.id and (later.domain_keys.get(newest) == key or min(later.epochs) > newest)


def _copy_marker_path(data_dir: Path) -> Path:
    return root_key.get_file_path(data_dir).with_name("copy")


def _fingerprint(root: KeySet) -> str:
    state = msgspec.json.encode([root.epoch, sorted(root.domain_keys.items())])
    return hmac.digest(root.derive("zones"), state, "sha256").hex()


def _sign(secret: bytes, context: bytes, message: bytes) -> bytes:
    return hmac.digest(hmac.digest(secret, context, "sha256"), message, "sha256") + message


def _verify(secret: bytes, context: bytes, signed: bytes) -> bytes:
    if not hmac.compare_digest(_sign(secret, context, signed[_MAC_BYTES:]), signed):
        raise RejectedError(f"the zones have different secrets; {zones.SECRET_FILE} must have the same content in all")
    return signed[_MAC_BYTES:]
