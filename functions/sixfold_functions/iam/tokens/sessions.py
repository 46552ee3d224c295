"""Creates and verifies session credentials without storing them.

Two keys are used (`SessionKeys`). A secret access key is the HMAC of the access key id, computed with the key `sts`. A
session token contains the session's data, encrypted with the key `session`. A gateway with both keys can verify every
session, and there is no table of secrets that could be stolen.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sixfold.gateway.aws.errors import AwsError
from sixfold.network import base64url

Entropy = Callable[[int], bytes]
"""A source of random bytes: `os.urandom`, except in tests."""

TOKEN_CHARS_MAX = 8192
"""Maximum length of a session token. A token with the maximum of fifty short claims is shorter."""
OPERATOR_SESSION_S = 900
"""Duration of a session of the operator. It is short, because each session is created for a single command."""

ROLE = "role"
ROOT = "root"
USER = "user"
FEDERATED = "federated"
"""Kinds of sessions: of an assumed role; of the operator (with the bootstrap credential); of a user; and of a federated
user, for whom the operator or a user called GetFederationToken."""
SESSION_KEY_PREFIX = "ASIA"
USER_KEY_PREFIX = "AKIA"
"""Prefixes of the access key ids of sessions and of users."""

_VERSION = 1
_LABEL = b"sixfold session token v1"


class SessionKeys(NamedTuple):
    """The two keys for IAM sessions.

    Secret access keys are derived from the field `sts`. The field `session` is the key that encrypts session tokens.
    """

    sts: bytes
    session: bytes

    def __repr__(self) -> str:
        return "SessionKeys(…)"


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """Session credentials, as returned by AWS's STS."""

    access_key_id: str
    secret_access_key: str
    session_token: str
    expires_at_s: int

    def __repr__(self) -> str:
        return f"Credentials({self.access_key_id}, expires_at_s={self.expires_at_s})"


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """An authenticated caller: its role or user, its tags and session policies, and when its credentials expire."""

    access_key_id: str
    kind: str
    role: str
    """Name of the role; empty for other kinds of sessions."""
    name: str
    user: str = ""
    """The user who created a federated session; empty if the operator did, and for other kinds."""
    issuer: str = ""
    subject: str = ""
    audience: str = ""
    tags: Mapping[str, tuple[str, ...]] = {}
    """Claims of the web identity, and tags of the session. In policies: `aws:PrincipalTag/<name>`."""
    transitive: tuple[str, ...] = ()
    """Names of the transitive tags: sessions along a chain of roles inherit them."""
    principal_id: str = ""
    """Unique id of the role or user. Distinguishes it from a later one with the same name. Empty in old tokens."""
    path: str = "/"
    """Path of the role or user."""
    policies: tuple[str, ...] = ()
    """Session policies (JSON), which restrict what the session may do."""
    policy_arns: tuple[str, ...] = ()
    """Managed policies that are used as session policies."""
    source_identity: str = ""
    forwarded_source_ip: str = ""
    """The client's address. Only the token of a request that the gateway forwards to KMS has it."""
    is_forwarded_from_tls: bool = False
    """Whether the client of such a request used TLS."""
    temporary: bool = True
    """False if the call is signed with a user's own access key."""
    issued_at_s: int
    expires_at_s: int


def create_operator_session(name: str, now_s: int, access_key_id: str = "", *, temporary: bool = True) -> Session:
    """Creates a session of the operator, who is the account's root."""
    return Session(
        access_key_id=access_key_id,
        kind=ROOT,
        role="",
        name=name,
        issued_at_s=now_s,
        expires_at_s=now_s + OPERATOR_SESSION_S,
        temporary=temporary,
    )


def mint(keys: SessionKeys, session: Session, entropy: Entropy) -> Credentials:
    """Creates the credentials of `session`. The caller must give each session a new access key id."""
    plaintext = msgspec.json.encode(session)
    salt = entropy(16)
    iv = entropy(12)
    header = bytes([_VERSION]) + salt + iv
    sealed = header + AESGCM(_derive_token_key(keys, salt)).encrypt(iv, plaintext, _LABEL + header)
    token = base64.urlsafe_b64encode(sealed).rstrip(b"=").decode()
    if len(token) > TOKEN_CHARS_MAX:
        raise AwsError(
            "PackedPolicyTooLarge",
            f"Serialized token too large for session. Token size of {len(token)} bytes exceeds the maximum allowed limit of "
            f"{TOKEN_CHARS_MAX} bytes.",
        )
    return Credentials(
        access_key_id=session.access_key_id,
        secret_access_key=derive_secret(keys, session.access_key_id),
        session_token=token,
        expires_at_s=session.expires_at_s,
    )


def generate_access_key_id(entropy: Entropy, kind: str = SESSION_KEY_PREFIX) -> str:
    """Creates a random access key id as AWS does: the prefix `kind` (ASIA or AKIA) and sixteen base32 characters."""
    return kind + base64.b32encode(entropy(10)).decode()


def derive_secret(keys: SessionKeys, access_key: str) -> str:
    """Returns the secret key for an access key id."""
    return base64.b64encode(hmac.digest(keys.sts, b"sixfold secret v1\0" + access_key.encode(), "sha256"))[:40].decode()


def open_token(keys: SessionKeys, access_key: str, token: str) -> Session:
    """Decrypts a session token, whether or not it has expired.

    Raises AwsError (UnrecognizedClientException) if it is invalid.
    """
    session = _unseal(keys, token)
    if session is None or not hmac.compare_digest(session.access_key_id.encode(), access_key.encode()):
        raise AwsError("UnrecognizedClientException", "The security token included in the request is invalid.")
    return session


def check_time(session: Session, now_s: float) -> None:
    """Raises AwsError (ExpiredTokenException) if the session has expired."""
    if now_s >= session.expires_at_s:
        raise AwsError("ExpiredTokenException", "The security token included in the request is expired")


def _derive_token_key(keys: SessionKeys, salt: bytes) -> bytes:
    # Use a separate key per token: with one key, random 96-bit nonces would be limited to about 2^32 tokens (AES-GCM).
    return hmac.digest(keys.session, _LABEL + b"\0" + salt, hashlib.sha256)


def _unseal(keys: SessionKeys, token: str) -> Session | None:
    if len(token) > TOKEN_CHARS_MAX or not token.isascii() or "=" in token:
        return None
    try:
        sealed = base64url.decode(token)
        header = sealed[:29]
        salt = sealed[1:17]
        iv = sealed[17:29]
        body = sealed[29:]
        if (
            len(header) != 29
            or header[0] != _VERSION
            or base64.urlsafe_b64encode(sealed).rstrip(b"=") != token.encode()
        ):
            return None
        plaintext = AESGCM(_derive_token_key(keys, salt)).decrypt(iv, body, _LABEL + header)
        return msgspec.json.decode(plaintext, type=Session)
    except binascii.Error, InvalidTag, ValueError, msgspec.MsgspecError:
        return None
