"""Recognizes the rate limits of GitHub's API. Source: GitHub's REST API, "Rate limits"."""

from __future__ import annotations

import re
from collections.abc import Mapping

RATE_LIMIT_WAIT_S = 60.0
"""How long to wait if a response names no time."""
EXCERPT_BYTES = 300
"""The start of a body that has this length contains the reason of an error."""
_RATE_LIMIT = re.compile(rb"rate.limit|abuse detection", re.IGNORECASE)


def is_rate_limited(status: int, headers: Mapping[str, str], excerpt: bytes) -> bool:
    """Returns whether a response reports a rate limit. A secondary one can be a 403 that says so only in its body."""
    has_header = "retry-after" in headers or headers.get("x-ratelimit-remaining") == "0"
    return status == 429 or (status == 403 and (has_header or bool(_RATE_LIMIT.search(excerpt))))
