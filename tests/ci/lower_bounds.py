"""`python -m tests.ci.lower_bounds [TEST…]`: tests the core with the lower bound of each of its dependencies.

The other packages have their locked versions. Use Python 3.11, because old versions have no wheels for later ones.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
VENV = ROOT / "build" / "lower-bounds"
TESTS = (
    "tests/events",
    "tests/runtime/bus/embedded",
    "tests/runtime/bus/kafka",
    "tests/runtime/cli",
    "tests/runtime/hosting",
    "tests/runtime/schema_registry",
    "tests/runtime/supervisor",
    "tests/runtime/test_changes.py",
    "tests/runtime/test_harness.py",
    "tests/runtime/test_log_limit.py",
    "tests/runtime/test_platform.py",
    "tests/runtime/test_record_formats.py",
    "tests/runtime/test_rows.py",
    "tests/runtime/worker/test_time.py",
    "tests/runtime/workflows/test_execution.py",
    "tests/runtime/workflows/test_stored_values.py",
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
