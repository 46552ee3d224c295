"""Matches wildcard patterns in policies and paths: `*` is any text, `?` any single character.

The cost of a match is at most the pattern's length times the text's length. With regular expressions, an attacker could
write a pattern that takes practically unlimited time.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

PARSED_MAX = 4096
"""Number of parsed patterns in the cache."""


class PatternPart(NamedTuple):
    """The text between two `*` of a pattern."""

    text: str
    any_at: frozenset[int] = frozenset()
    """Indexes of `?`, which match any character."""


class ResolvedPattern(str):
    """A wildcard pattern in which some `*` and `?` are literal characters, not wildcards.

    The function `matches` uses the attribute `parts`. Operators such as `StringEquals` use the string itself.
    """

    parts: tuple[PatternPart, ...]
    """The parts between wildcards; empty if the pattern matches nothing."""
    pieces: Sequence[tuple[str, bool]] = ()
    """The (text, is_literal) pairs from which the pattern was built."""


NOTHING = ResolvedPattern("(no such value)")
NOTHING.parts = ()


def resolve_pattern(pieces: Iterable[tuple[str, bool]]) -> ResolvedPattern:
    """Builds a wildcard pattern from (text, is_literal) pairs. In literal text, `*` and `?` are not wildcards."""
    piece_list = list(pieces)
    parts = []
    text = ""
    any_at = set[int]()
    for piece, is_literal in piece_list:
        for char in piece:
            if char == "*" and not is_literal:
                parts.append(PatternPart(text, frozenset(any_at)))
                text = ""
                any_at = set()
                continue
            if char == "?" and not is_literal:
                any_at.add(len(text))
            text += char
    pattern = ResolvedPattern("".join(piece for piece, _ in piece_list))
    pattern.parts = (*parts, PatternPart(text, frozenset(any_at)))
    pattern.pieces = piece_list
    return pattern


def split(pattern: str, separator: str, splits_max: int) -> Sequence[str]:
    """Splits a pattern like `str.split`. A literal `*` or `?` stays literal."""
    if not isinstance(pattern, ResolvedPattern):
        return pattern.split(separator, splits_max)
    fields: list[list[tuple[str, bool]]] = [[]]
    for piece, is_literal in pattern.pieces:
        first, *rest = piece.split(separator, splits_max + 1 - len(fields))
        fields[-1].append((first, is_literal))
        fields += [[(text, is_literal)] for text in rest]
    return [resolve_pattern(field) for field in fields]


@functools.lru_cache(maxsize=PARSED_MAX)
def _parse(pattern: str) -> tuple[PatternPart, ...]:
    return tuple(
        PatternPart(text, frozenset(index for index, char in enumerate(text) if char == "?"))
        for text in pattern.split("*")
    )


def matches(value: str, pattern: str, *, ignore_case: bool = False) -> bool:
    """Returns whether `pattern` matches the whole `value`.

    The parts between two `*` are searched from left to right, without backtracking.
    """
    if ignore_case:
        value = value.lower()
        pattern = pattern.lower()
    parts = pattern.parts if isinstance(pattern, ResolvedPattern) else _parse(pattern)
    if len(parts) < 2:
        return bool(parts) and len(value) == len(parts[0].text) and _matches_at(parts[0], value, 0)
    first = parts[0]
    last = parts[-1]
    at = len(first.text)
    end = len(value) - len(last.text)
    if end < at or not _matches_at(first, value, 0) or not _matches_at(last, value, end):
        return False
    for part in parts[1:-1]:
        start = _find(part, value, at, end)
        if start < 0:
            return False
        at = start + len(part.text)
    return True


def _matches_at(part: PatternPart, value: str, at: int) -> bool:
    """Returns whether `part`, a piece of a wildcard pattern, matches `value` at the index `at`.

    `value` must have room for the whole piece at that index.
    """
    text, any_at = part
    if not any_at:
        return value.startswith(text, at)
    return all(index in any_at or char == value[at + index] for index, char in enumerate(text))


def _find(part: PatternPart, value: str, start: int, end: int) -> int:
    """Returns the first index in `value[start:end]` at which `part` matches, or -1."""
    text, any_at = part
    if not any_at:
        return value.find(text, start, end)
    # Shift-And (Baeza-Yates and Gonnet, 1992): bit n of `ends` is set if the first n + 1 characters of `part` match up
    # to here. The cost does not depend on the value. If each index were tried, a malicious pattern could block the
    # process.
    anything = int("".join("1" if index in any_at else "0" for index in reversed(range(len(text)))), 2)
    masks: dict[str, int] = {}
    for index, char in enumerate(text):
        if index not in any_at:
            masks[char] = masks.get(char, anything) | 1 << index
    ends = 0
    full_match = 1 << len(text) - 1
    for at in range(start, end):
        ends = (ends << 1 | 1) & masks.get(value[at], anything)
        if ends & full_match:
            return at - len(text) + 1
    return -1


_PATH_PIECE = re.compile(r"\*\*/|\*\*|.", re.DOTALL)


def matches_path(path: str, pattern: str) -> bool:
    """Returns whether `pattern` matches the whole `path`. `*` and `?` do not match `/`; `**` does.

    The algorithm needs no backtracking. It keeps all partial matches in one integer, where bit n means that the pattern
    so far matches the first n characters. Source: MatchStar in Parabix (Cameron and others, 2014).
    """
    positions: dict[str, int] = {}
    for index, char in enumerate(path):
        positions[char] = positions.get(char, 0) | 1 << index
    slashes = positions.get("/", 0)
    names = (1 << len(path)) - 1 ^ slashes
    ends = 1
    for piece in _split_path_pattern(pattern):
        from_first = -(ends & -ends)
        if piece == "**/":
            ends |= (slashes & from_first) << 1
        elif piece == "**":
            ends = (1 << len(path) + 1) - 1 & from_first
        elif piece == "*":
            ends |= (ends & names) + names ^ names
        else:
            ends = (ends & (names if piece == "?" else positions.get(piece, 0))) << 1
        if not ends:
            return False
    return bool(ends >> len(path))


@functools.lru_cache(maxsize=PARSED_MAX)
def _split_path_pattern(pattern: str) -> list[str]:
    return _PATH_PIECE.findall(pattern)
