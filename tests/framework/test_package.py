"""The public names of the package `sixfold`, which are imported at first use."""

from __future__ import annotations

import pkgutil
import types

import sixfold


def test_every_public_name_can_be_imported() -> None:
    for name in sixfold.__all__:
        assert name in dir(sixfold)
        assert not isinstance(getattr(sixfold, name), types.ModuleType), name


def test_no_module_has_the_name_of_a_public_object() -> None:
    """Importing such a module would replace the object, because Python binds it in the package."""
    modules = {module.name for module in pkgutil.iter_modules(sixfold.__path__)}
    assert modules.isdisjoint(sixfold.__all__)
