"""The areas of the test suite. `pytest --area=mysql` runs the tests of one."""

from __future__ import annotations

import fnmatch
from pathlib import Path

TESTS = Path(__file__).parents[1]
DEFAULT = "system"
"""The area of all tests that no pattern names."""
PATTERNS = {
    "kafka": "integration/test_kafka_* runtime/bus/kafka/*",
    "kubernetes": "kubernetes/*",
    "serverless": "serverless/* runtime/aws_lambda/* clients/test_lambda.py",
    "mysql": "functions/mysql/* faults/test_database.py models/test_failover.py",
    "volume": "functions/volume/* simulation/* faults/*",
    "delivery": """functions/git/* functions/pipeline/* functions/deploy/* delivery/* retries/* bench/test_git.py
        clients/test_delivery.py clients/test_push_to_service.py integration/test_ci_tools.py""",
    "keys": "functions/kms/* functions/iam/* functions/policy/* functions/root_key/* clients/*",
    "runtime": "runtime/* events/* models/* bench/test_event_time.py bench/test_workflows.py bench/test_outbox.py",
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
