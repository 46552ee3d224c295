"""A local issuer that signs web identity tokens for development and demonstrations.

Its key is in `identity/issuer-<name>.json` (mode 0600). Anyone with this file can get every role that trusts the
issuer, so do not trust it in production.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from joserfc import jwt
from joserfc.jwk import ECKey

from sixfold import errors
from sixfold.files import private_files
from sixfold.files.state_file import StateFile

ALGORITHM = "ES256"
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,62}\Z")
_RESERVED = {"iss", "sub", "aud", "iat", "exp", "nbf"}
KEY_FILE = StateFile(
    "identity/issuer-*.json",
    dict[str, Any],
    on_damage="refuse",
    fix="delete it and the issuer, and run `sixfold iam issuers create-local`",
)


class LocalIssuerError(errors.UsageError):
    """The development issuer does not exist or cannot be created."""


def format_issuer_url(name: str) -> str:
    """Returns the `iss` of the issuer's tokens. The domain `.internal` is reserved for private use."""
    if not _NAME.match(name):
        raise LocalIssuerError(f"issuer name is {name!r}; expected at most 63 lower-case letters, digits and -")
    return f"https://{name}.sixfold.internal"


def get_key_path(data_dir: Path, name: str) -> Path:
    """Returns the path of the issuer's key file."""
    format_issuer_url(name)
    return data_dir / "identity" / f"issuer-{name}.json"


def create(data_dir: Path, name: str) -> str:
    """Creates the signing key of the issuer `name` if it does not exist. Returns the public key as JWKS.

    Raises LocalIssuerError or PrivateFileError.
    """
    path = get_key_path(data_dir, name)
    if not path.exists():
        key = ECKey.generate_key("P-256", {"kid": secrets.token_hex(8), "use": "sig", "alg": ALGORITHM}, private=True)
        private_files.make_directory(path.parent)
        KEY_FILE.create(path, key.as_dict(private=True))
    return json.dumps({"keys": [_load(path).as_dict(private=False)]})


def create_token(
    data_dir: Path, name: str, *, subject: str, audience: str, claims: Mapping[str, Any], now_s: int, lifetime_s: int
) -> str:
    """Creates a signed web identity token. Raises LocalIssuerError."""
    key = _load(get_key_path(data_dir, name))
    reserved = sorted(_RESERVED & set(claims))
    if reserved:
        raise LocalIssuerError(f"claim {reserved[0]!r} cannot be set with --claim; use its own option")
    body = {
        "iss": format_issuer_url(name),
        "sub": subject,
        "aud": audience,
        "iat": now_s,
        "exp": now_s + lifetime_s,
        "jti": secrets.token_hex(16),
        **claims,
    }
    return jwt.encode({"alg": ALGORITHM, "kid": key.kid}, body, key, algorithms=[ALGORITHM])


def _load(path: Path) -> ECKey:
    try:
        return ECKey.import_key(KEY_FILE.verify(path))
    except FileNotFoundError as error:
        raise LocalIssuerError(
            f"there is no development issuer at {path}; create it with `sixfold iam issuers create-local`"
        ) from error
    except (OSError, ValueError) as error:
        raise LocalIssuerError(f"{path} is not a valid key file of an issuer: {error}") from error
