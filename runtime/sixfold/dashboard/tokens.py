"""Signs and parses the dashboard's two kinds of tokens: tickets and session tokens. Free of I/O.

A ticket is part of a sign-in link. It is valid for a short time, and is exchanged once for a session token.

Each token names an access key and is signed with that key's secret. So the secret is never sent, and a gateway stores
no sessions. A token stops working when its access key does.
"""

from __future__ import annotations

import base64
import hmac
from typing import Annotated, Literal

import msgspec

from sixfold.network import base64url

Purpose = Literal["ticket", "session"]
LIFETIME_S: dict[Purpose, int] = {"ticket": 120, "session": 12 * 3600}
AHEAD_S = 300
"""How far the signer's clock may be ahead. AWS signatures have the same limit."""
_LABEL = b"sixfold dashboard v1\n"


class Claims(msgspec.Struct, frozen=True, kw_only=True):
    """The signed content of a dashboard token. `static/app.js` writes the same format."""

    purpose: Purpose
    id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    """A random id. The gateway remembers used tickets and closed sessions by it."""
    signed_s: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]
    access_key: str
    session_token: str = ""

    def is_current(self, now_s: float) -> bool:
        """Returns whether the token is within its lifetime."""
        return -AHEAD_S <= now_s - self.signed_s <= LIFETIME_S[self.purpose]


def sign(claims: Claims, secret: str) -> str:
    """Returns a token that contains `claims` and is signed with `secret`."""
    content = base64.urlsafe_b64encode(msgspec.json.encode(claims)).decode()
    return f"{content}.{_sign(content, secret)}"


def parse(token: str) -> Claims | None:
    """Returns what a token claims, without verifying it; None if it is malformed."""
    try:
        return msgspec.json.decode(base64url.decode(token.partition(".")[0]), type=Claims)
    except ValueError, msgspec.DecodeError, RecursionError:
        return None


def is_signed(token: str, secret: str) -> bool:
    """Returns whether a token was signed with `secret`."""
    content, _, signature = token.partition(".")
    return hmac.compare_digest(signature.encode(), _sign(content, secret).encode())


def _sign(content: str, secret: str) -> str:
    return hmac.digest(secret.encode(), _LABEL + content.encode(), "sha256").hex()
