"""A factor for deadlines on slow machines."""

from __future__ import annotations

import os

TIMEOUT_FACTOR = float(os.environ.get("SIXFOLD_TEST_TIMEOUT_FACTOR", "1"))
"""Factor for the deadlines in `waiting` and the timeouts of tests. It only delays failures."""
