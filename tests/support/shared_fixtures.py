"""A pytest plugin that re-creates the fixtures of a module after one of its tests has failed.

A failed test may leave a shared database, cluster or system with stopped processes or wrong data. All later tests of the
module would fail too, and hide the cause.

A test that passes may still leave a recovery running. So tests that kill processes use a fixture with function scope,
which waits until the shared one is healthy. `shop` in `tests/cloud/mysql/conftest.py` is an example.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest

_HAS_FAILED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        item.stash[_HAS_FAILED] = True
    return report


@pytest.hookimpl(wrapper=True, trylast=True)  # inside the capture of the output
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    try:
        yield
    except BaseException:
        item.stash[_HAS_FAILED] = True
        raise
    finally:
        if item.stash.get(_HAS_FAILED, False):
            _tear_down_module(item)


def _tear_down_module(item: pytest.Item) -> None:
    """pytest has no public way to end a scope early. This keeps only the scopes of the module's directory and above."""
    module = item.getparent(pytest.Module)
    if module is not None:
        item.session._setupstate.teardown_exact(module.parent)  # type: ignore[arg-type]
