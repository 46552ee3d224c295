"""The public names of the package `sixfold`, which are imported at first use."""

from __future__ import annotations

import subprocess
import sys
import types

import sixfold


def test_every_public_name_can_be_imported() -> None:
    for name in sixfold.__all__:
        assert name in dir(sixfold)
        assert not isinstance(getattr(sixfold, name), types.ModuleType), name


def test_the_module_function_does_not_hide_the_decorator() -> None:
    program = "import sixfold.function; from sixfold import function; assert callable(function)"
    subprocess.run([sys.executable, "-c", program], check=True)
