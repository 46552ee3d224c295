"""What the benchmark and its function agree on."""

from __future__ import annotations

FAILING_KEY = "failing"
SLOW_KEY = "slow"
"""The calls of each key that begins with this are slow."""
HOT_KEYS = (FAILING_KEY, SLOW_KEY)
SLOW_CALL_S = 0.5
CONCURRENCY = 50
FIXED_FILE = "fixed"
"""Once this file is in the worker's data directory, no call fails or is slow."""
SILENT = "silent"
"""The bidder of events that get no result."""
