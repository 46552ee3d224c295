"""Decodes base64url (RFC 4648, section 5) in the same way on each Python."""

from __future__ import annotations

import base64


def decode(text: str) -> bytes:
    """Decodes `text`, with or without its padding. Raises ValueError for a character outside the alphabet."""
    if "+" in text or "/" in text:  # Python accepts these with a warning
        raise ValueError("expected base64url, found + or /")
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
