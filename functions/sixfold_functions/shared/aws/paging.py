"""Splits the result of a list operation into pages.

A token contains the last sort key of the previous page. So changes between two requests neither repeat nor hide other
items.
"""

from __future__ import annotations

import base64
import operator
from collections.abc import Iterable
from dataclasses import dataclass

from sixfold import base64url
from sixfold.gateway.aws.errors import AwsError


@dataclass(frozen=True)
class Page[T]:
    """One page of a list."""

    items: list[T]
    next_token: str | None
    """None on the last page."""


def select_page[T](
    items: Iterable[tuple[str, T]], *, token: str | None, size: int, scope: str, invalid_token: AwsError
) -> Page[T]:
    """Returns the `size` items that follow `token`, or the first ones without a token.

    Each item is (unique sort key, value). `scope` names the list, so that a token of another list is rejected. Raises
    `invalid_token`.
    """
    prefix = f"{scope}/"
    remaining = sorted(items, key=operator.itemgetter(0))
    if token:
        position = _decode(token)
        if not position.startswith(prefix):
            raise invalid_token
        previous_key = position.removeprefix(prefix)
        remaining = [(key, value) for key, value in remaining if key > previous_key]
    values = [value for _, value in remaining[:size]]
    if len(remaining) <= size:
        return Page(values, None)
    last_key, _ = remaining[size - 1]
    return Page(values, _encode(prefix + last_key))


def _encode(position: str) -> str:
    return base64.urlsafe_b64encode(position.encode()).decode()


def _decode(token: str) -> str:
    """Returns the position in a token; empty if the token is malformed."""
    try:
        return base64url.decode(token).decode()
    except ValueError:
        return ""
