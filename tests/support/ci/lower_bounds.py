"""`python -m tests.support.ci.lower_bounds [TEST…]`: tests the core with the lower bound of each of its dependencies.

The other packages have their locked versions.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[3]
VENV = ROOT / "build" / "lower-bounds"
TESTS = (
    "tests/framework/events",
    "tests/framework/bus/embedded",
    "tests/framework/bus/kafka",
    "tests/framework/cli",
    "tests/framework/hosting",
    "tests/framework/schema_registry",
    "tests/framework/supervisor",
    "tests/framework/worker/test_changes.py",
    "tests/framework/testing/test_harness.py",
    "tests/framework/telemetry/test_log_limit.py",
    "tests/framework/machine/test_platform.py",
    "tests/framework/events/test_record_formats.py",
    "tests/framework/events/test_rows.py",
    "tests/framework/worker/test_time.py",
    "tests/framework/workflows/test_execution.py",
    "tests/framework/workflows/test_stored_values.py",
)
"""The tests of the code that calls the dependencies."""


def pin_lower_bound(text: str) -> str:
    """Returns `a==1` for `a>=1,<2`. Exits if the requirement has no lower bound."""
    requirement = Requirement(text)
    for specifier in requirement.specifier:
        if specifier.operator == ">=":
            return f"{requirement.name}=={specifier.version}"
    sys.exit(f"Expected a lower bound in pyproject.toml; found {text}. Add one with >=.")


def main() -> None:
    os.chdir(ROOT)
    dependencies = tomllib.loads(Path("pyproject.toml").read_text())["project"]["dependencies"]
    pins = [pin_lower_bound(text) for text in dependencies]
    python = VENV / "bin" / "python"
    subprocess.run([sys.executable, "packaging/install.py", VENV, "packaging/requirements-test.lock"], check=True)
    # Tools such as import-linter need newer versions, but do not run here.
    subprocess.run([python, "-m", "pip", "install", "--only-binary=:all:", "--no-warn-conflicts", *pins], check=True)
    sys.exit(subprocess.call([python, "-m", "pytest", "-m", "not slow", *(sys.argv[1:] or TESTS)]))


if __name__ == "__main__":
    main()
