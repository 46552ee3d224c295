"""Names and patterns of topics, as in `on=` and `emits=`. Free of I/O.

A pattern is text, so that it can be stored and reported. It has the wildcards of `fnmatch`, or it is a regular
expression between slashes, which no topic's name has. Both must match the whole name, as in Kafka's Java client.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable

from sixfold.bus import validation

_WILDCARD = re.compile(r"[*?\[/]")
_GLOB = re.compile(r"([A-Za-z0-9._*?-]|\[!?[A-Za-z0-9._-]+\])+")
_LITERAL_PREFIX = re.compile(r"\^?((?:(?:[A-Za-z0-9_-]|\\[.-])(?![?*{]))*)")
_INLINE_FLAGS = {re.IGNORECASE: "i", re.VERBOSE: "x"}


def parse(pattern: str | re.Pattern[str]) -> str:
    """Returns `pattern` as text. Raises ValueError if no topic can match it."""
    if isinstance(pattern, re.Pattern):
        if not isinstance(pattern.pattern, str):
            raise ValueError(f"expected a regular expression of text, found {pattern!r}")
        flags = "".join(letter for flag, letter in _INLINE_FLAGS.items() if pattern.flags & flag)
        return f"/(?{flags}){pattern.pattern}/" if flags else f"/{pattern.pattern}/"
    is_valid = _GLOB.fullmatch(pattern) if has_wildcard(pattern) else validation.is_topic_name(pattern)
    if not is_valid:
        raise ValueError(
            f"no topic can have the name {pattern!r}; expected letters, digits, dots, underscores and dashes, with * "
            "for any text. Pass several names as a list, and a regular expression as re.compile(…)"
        )
    return pattern


def has_wildcard(pattern: str) -> bool:
    """Whether `pattern` can match more than one name."""
    return _WILDCARD.search(pattern) is not None


def is_regex(pattern: str) -> bool:
    return pattern.startswith("/")


def is_match(topic: str, *patterns: str) -> bool:
    """Whether one of `patterns` names `topic`."""
    return any(
        re.fullmatch(pattern[1:-1], topic) if is_regex(pattern) else fnmatch.fnmatchcase(topic, pattern)
        for pattern in patterns
    )


def select(topics: Iterable[str], *patterns: str) -> list[str]:
    """Returns those of `topics` that one of `patterns` names, sorted."""
    return sorted(topic for topic in topics if is_match(topic, *patterns))


def to_glob(pattern: str) -> str:
    """Returns a pattern of `fnmatch` that matches at least the same names. Other processes run no user's expression."""
    if not is_regex(pattern):
        return pattern
    match = None if "|" in re.sub(r"\([^()]*\)", "", pattern) else _LITERAL_PREFIX.match(pattern, 1)
    return (match[1].replace("\\", "") if match else "") + "*"


def may_overlap(first: str, second: str) -> bool:
    """Whether a topic could match both. For two patterns with wildcards, only their beginnings and ends decide."""
    if not has_wildcard(first) or not has_wildcard(second):
        return is_match(second, first) if has_wildcard(first) else is_match(first, second)
    parts = [re.split(r"[*?]|\[.*?\]", to_glob(pattern)) for pattern in (first, second)]
    short_prefix, long_prefix = sorted((literals[0] for literals in parts), key=len)
    short_suffix, long_suffix = sorted((literals[-1] for literals in parts), key=len)
    return long_prefix.startswith(short_prefix) and long_suffix.endswith(short_suffix)


def describe_unmatched(pattern: str, topics: Iterable[str]) -> str:
    """Says that `pattern` matches none of `topics`, with the cure if it was meant as a regular expression."""
    description = f"no topic matches {pattern}"
    if ".*" in pattern and not is_regex(pattern) and select(topics, pattern.replace(".*", "*")):
        return f"{description}; the dot is no wildcard, so write {pattern.replace('.*', '*')}"
    return description
