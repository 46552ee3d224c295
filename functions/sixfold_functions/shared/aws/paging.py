"""Splits the result of a list operation into pages.

A token contains the last sort key of the previous page. So changes between two requests neither repeat nor hide other
items.
"""

from __future__ import annotations

import base64
import itertools
import operator
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from sixfold.gateway.aws.errors import AwsError
from sixfold.network import base64url

type Items[T] = Iterable[tuple[str, T]] | Callable[[str], Iterable[tuple[str, T]]]
"""Pairs of (unique sort key, value), in any order.

A long list is a function instead, which yields the pairs after a key in order. Then only one page is read. The key for
the first page is empty.
"""


@dataclass(frozen=True)
class Page[T]:
    """One page of a list."""

    items: list[T]
    next_token: str | None
    """None on the last page."""


def select_page[T](items: Items[T], *, token: str | None, size: int, scope: str, invalid_token: AwsError) -> Page[T]:
    """Returns the `size` items that follow `token`, or the first ones without a token.

    `scope` names the list, so that a token of another list is rejected. Raises `invalid_token`.
    """
    prefix = f"{scope}/"
    position = _decode(token) if token else prefix
    if not position.startswith(prefix):
        raise invalid_token
    previous_key = position.removeprefix(prefix)
    if callable(items):
        remaining = list(itertools.islice(items(previous_key), size + 1))
    else:
        remaining = sorted((item for item in items if not token or item[0] > previous_key), key=operator.itemgetter(0))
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
