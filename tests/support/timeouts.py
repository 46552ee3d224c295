"""Timeouts of tests, and their factor for slow machines."""

from __future__ import annotations

import os

TIMEOUT_FACTOR = float(os.environ.get("SIXFOLD_TEST_TIMEOUT_FACTOR", "1"))
"""Factor for the deadlines in `waiting` and the timeouts of tests. It only delays failures."""
HANG_TIMEOUT_S = 60 * TIMEOUT_FACTOR
"""For a timeout that only guards against a hang. Not for `eventually`, which applies the factor itself."""
