"""The areas of the test suite. `pytest --area=mysql` runs the tests of one."""

from __future__ import annotations

import fnmatch
from pathlib import Path

TESTS = Path(__file__).parents[2]
DEFAULT = "system"
"""The area of all tests that no pattern names."""
PATTERNS = {
    "kafka": "framework/kafka/* framework/bus/kafka/*",
    "kubernetes": "cloud/kubernetes/*",
    "serverless": "cloud/serverless/* framework/aws_lambda/* cloud/clients/test_lambda.py",
    "mysql": "cloud/mysql/* models/faults/test_database.py models/test_failover.py",
    "volume": "cloud/volume/* models/volume/* models/faults/*",
    "delivery": """cloud/git/* cloud/pipeline/* cloud/deploy/* models/delivery/* models/retries/*
        system/bench/test_git.py cloud/clients/test_delivery.py cloud/clients/test_push_to_service.py
        system/test_ci_tools.py""",
    "keys": "cloud/kms/* cloud/iam/* cloud/policy/* cloud/root_key/* cloud/clients/*",
    "runtime": """framework/* models/* system/bench/test_event_time.py system/bench/test_workflows.py
        system/bench/test_outbox.py""",
}
"""Paths below `tests/`. A file belongs to the first area that names it."""
NAMES = (*PATTERNS, DEFAULT)


def find_area(path: Path) -> str:
    """Returns the area of a file below `tests/`."""
    name = path.relative_to(TESTS).as_posix()
    for area, patterns in PATTERNS.items():
        if any(fnmatch.fnmatch(name, pattern) for pattern in patterns.split()):
            return area
    return DEFAULT
