"""Tells a new error from a repeated one, so that a limit on log lines hides no new fact. Free of I/O."""

from __future__ import annotations

import math
import re

VARIANTS_MAX = 10
"""After this many different errors, other numbers or quoted values make no new one. They may be request ids."""
PATTERNS_MAX = 100
_CHARS_MAX = 2_000
_VALUE = re.compile(r"""(?<!\w)'[^']*'|"[^"]*"|(?<![\w.-])[\w.-]*\d[\w.-]*""")
"""A quoted text, or a word with a digit."""


def remove_values(message: str) -> str:
    """Replaces the numbers and quoted values in the beginning of an error's message by `…`."""
    return _VALUE.sub("…", message[:_CHARS_MAX])


class RepeatFilter:
    """Decides which failures of a retry loop are logged: each error once, and again after `interval_s`."""

    def __init__(self, interval_s: float = math.inf) -> None:
        self._interval_s = interval_s
        self._window_end_s = -math.inf
        self._texts: set[int] = set()
        self._patterns: set[int] = set()

    def is_new(self, error: BaseException | str, now_s: float = 0.0) -> bool:
        """Notes `error`, and returns whether to log it. `now_s` is needed only with an interval."""
        if now_s >= self._window_end_s or len(self._patterns) >= PATTERNS_MAX:
            self._window_end_s = now_s + self._interval_s
            self._texts = set()
            self._patterns = set()
        text = str(error)
        pattern_hash = hash(remove_values(text))
        is_variant = hash(text) not in self._texts and len(self._texts) < VARIANTS_MAX
        if pattern_hash in self._patterns and not is_variant:
            return False
        self._texts.add(hash(text))
        self._patterns.add(pattern_hash)
        return True

    def reset(self) -> None:
        """Makes each error new again. Call it after a success."""
        self._window_end_s = -math.inf
