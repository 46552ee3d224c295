"""The SSH public keys of users: operations of the IAM API, and lookups for the SSH server. Does no I/O.

Unlike at AWS, a key belongs to one user only, so that the key alone says who signs in. It is deleted with its user.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator
from typing import Any

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.iam import SshPublicKey
from sixfold_functions.iam.api import operation, users
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.authentication import create_user_session
from sixfold_functions.iam.directory import Directory, User
from sixfold_functions.iam.tokens import sessions

KEYS_MAX = 5
"""AWS's quota for each user."""
RSA_BITS_MIN = 2048
COMMENT_CHARS_MAX = 200
_TYPES = (
    "ssh-ed25519",
    "ssh-rsa",
    *(f"ecdsa-sha2-nistp{bits}" for bits in (256, 384, 521)),
    "sk-ssh-ed25519@openssh.com",
    "sk-ecdsa-sha2-nistp256@openssh.com",
)


def _iter_keys(directory: Directory) -> Iterator[tuple[User, SshPublicKey]]:
    return ((user, key) for user in directory.users.values() for key in user.event.ssh_keys)


def has_ssh_keys(directory: Directory) -> bool:
    """Returns whether any user has an SSH key."""
    return any(_iter_keys(directory))


def find_active_ssh_key_id(directory: Directory, encoded: str) -> str | None:
    """Returns the id of an active key. `encoded` is the key in base64, the second word of a `.pub` file."""
    return next(
        (key.key_id for _, key in _iter_keys(directory) if key.active and _extract_base64_part(key.body) == encoded),
        None,
    )


def find_ssh_key_session(directory: Directory, key_id: str, now_s: int) -> sessions.Session | None:
    """Returns the session of the user who has an active key with this id."""
    user = next((user for user, key in _iter_keys(directory) if key.active and key.key_id == key_id), None)
    return None if user is None else create_user_session(user, key_id, now_s)


def upload(request: OperationRequest) -> OperationResult:
    """Handles UploadSSHPublicKey."""
    user = operation.get_user(request)
    body = _normalize(request.parameters["SSHPublicKeyBody"])
    if any(_extract_base64_part(key.body) == _extract_base64_part(body) for _, key in _iter_keys(request.directory)):
        raise AwsError("DuplicateSSHPublicKey", "A user has this SSH public key already; create another key")
    operation.check_quota(len(user.event.ssh_keys) + 1, KEYS_MAX, "SSHPublicKeysPerUser")
    key = SshPublicKey(
        key_id=operation.generate_unique_id("APKA", request.entropy)[:20], body=body, created_at_ms=request.now_ms
    )
    changed = replace(user.event, ssh_keys=[*user.event.ssh_keys, key])
    return OperationResult({"SSHPublicKey": _describe(user, key, body)}, [changed])


def get(request: OperationRequest) -> OperationResult:
    """Handles GetSSHPublicKey."""
    user, key = _find(request)
    body = key.body
    if request.parameters["Encoding"] == "PEM":
        public = serialization.load_ssh_public_key(body.encode())
        body = public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()
    return OperationResult({"SSHPublicKey": _describe(user, key, body)})


def list_(request: OperationRequest) -> OperationResult:
    """Handles ListSSHPublicKeys."""
    user = operation.get_user(request)
    keys = {key.key_id: key for key in user.event.ssh_keys}
    return OperationResult(operation.paginate(request, "SSHPublicKeys", keys, lambda key: _format_summary(user, key)))


def update(request: OperationRequest) -> OperationResult:
    """Handles UpdateSSHPublicKey, which activates or deactivates an SSH key."""
    user, key = _find(request)
    new = replace(key, active=request.parameters["Status"] == "Active")
    keys = [new if other is key else other for other in user.event.ssh_keys]
    return OperationResult(changes=[replace(user.event, ssh_keys=keys)])


def delete(request: OperationRequest) -> OperationResult:
    """Handles DeleteSSHPublicKey."""
    user, key = _find(request)
    keys = [other for other in user.event.ssh_keys if other is not key]
    return OperationResult(changes=[replace(user.event, ssh_keys=keys)])


def _find(request: OperationRequest) -> tuple[User, SshPublicKey]:
    user = operation.get_user(request)
    key_id = request.parameters["SSHPublicKeyId"]
    key = next((other for other in user.event.ssh_keys if other.key_id == key_id), None)
    if key is None:
        raise operation.not_found_error(f"The Public Key with id {key_id}")
    return user, key


def _normalize(text: str) -> str:
    """Converts a public key from OpenSSH or PEM format to one line in OpenSSH format.

    Raises AwsError for an invalid key. The message does not contain `text`, which might be a private key.
    """
    try:
        if text.lstrip().startswith("-----BEGIN"):
            from_pem = serialization.load_pem_public_key(text.encode())
            text = from_pem.public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()
        (line,) = text.strip().splitlines()
        kind, encoded, *comment = line.split()
        encoded = base64.b64encode(base64.b64decode(encoded, validate=True)).decode()
        public = serialization.load_ssh_public_key(f"{kind} {encoded}".encode()) if kind in _TYPES else None
    except ValueError, UnsupportedAlgorithm, NotImplementedError:
        public = None
    if public is None or (isinstance(public, rsa.RSAPublicKey) and public.key_size < RSA_BITS_MIN):
        is_recognized = text.lstrip().startswith(("-----BEGIN", "ssh-", *_TYPES))
        raise AwsError(
            "InvalidPublicKey" if is_recognized else "UnrecognizedPublicKeyEncoding",
            f"Expected one public key: Ed25519, ECDSA, or RSA with at least {RSA_BITS_MIN} bits; "
            "create one with `ssh-keygen -t ed25519`, and use its .pub file",
        )
    return f"{kind} {encoded} {' '.join(comment)[:COMMENT_CHARS_MAX]}".rstrip()


def _extract_base64_part(body: str) -> str:
    return body.split(" ", 2)[1]


def _format_summary(user: User, key: SshPublicKey) -> dict[str, Any]:
    return {
        "UserName": user.name,
        "SSHPublicKeyId": key.key_id,
        "Status": "Active" if key.active else "Inactive",
        "UploadDate": operation.to_datetime(key.created_at_ms),
    }


def _describe(user: User, key: SshPublicKey, body: str) -> dict[str, Any]:
    fingerprint = hashlib.md5(base64.b64decode(_extract_base64_part(key.body)), usedforsecurity=False).digest().hex(":")
    return {**_format_summary(user, key), "Fingerprint": fingerprint, "SSHPublicKeyBody": body}


OPERATIONS = {
    "UploadSSHPublicKey": Operation(upload, users.resource, changes=True, context=users.build_condition_keys),
    "GetSSHPublicKey": Operation(get, users.resource, context=users.build_condition_keys),
    "ListSSHPublicKeys": Operation(list_, users.resource, context=users.build_condition_keys),
    "UpdateSSHPublicKey": Operation(update, users.resource, changes=True, context=users.build_condition_keys),
    "DeleteSSHPublicKey": Operation(delete, users.resource, changes=True, context=users.build_condition_keys),
}
