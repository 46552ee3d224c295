"""The search for the cause of an error."""

from __future__ import annotations

import errno

from sixfold import errors


def test_a_transient_cause_is_found_and_a_cycle_of_causes_ends_the_search() -> None:
    outer = errors.SixfoldError("outer")
    inner = ValueError("inner")
    full = OSError(errno.ENOSPC, "full")
    outer.__cause__ = inner
    inner.__cause__ = full
    assert errors.find_transient_cause(outer) is full
    inner.__cause__ = outer
    assert errors.find_transient_cause(outer) is None
