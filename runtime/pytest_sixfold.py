"""Sixfold's pytest plugin: runs `async def` tests and their fixtures on asyncio, without configuration.

Each test gets a new event loop, which it shares with its async fixtures. A test that belongs to another plugin, such
as pytest-asyncio or AnyIO, is left to that plugin. `pytest -p no:sixfold` disables this one.

pytest imports this module in every run. It is therefore outside the package `sixfold`, and imports nothing from it.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any, TypeGuard

import pytest

if TYPE_CHECKING:
    import asyncio

_OTHER_PLUGINS_MARKERS = ("asyncio", "anyio", "trio", "asyncio_cooperative")
"""In their automatic modes, pytest-asyncio and pytest-trio add the marker themselves."""
_RUNNER: pytest.StashKey[asyncio.Runner] = pytest.StashKey()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fails a test whose async fixture would run in another event loop, where its tasks would make no progress."""
    if not _is_unclaimed_async_test(item):
        return
    for name, definitions in item._fixtureinfo.name2fixturedefs.items():
        fixture = definitions[-1]
        if not _is_async(fixture.func):
            continue
        if getattr(fixture.func, "_force_asyncio_fixture", False):
            pytest.fail(
                f"the fixture {name!r} belongs to pytest-asyncio, but the test does not; mark the test with "
                "@pytest.mark.asyncio, or declare the fixture with @pytest.fixture",
                pytrace=False,
            )
        if fixture.scope != "function":
            pytest.fail(
                f"the async fixture {name!r} has the scope {fixture.scope!r}, expected 'function', because each test "
                "has its own event loop; remove scope=, or run the test with pytest-asyncio or AnyIO",
                pytrace=False,
            )


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Runs an async fixture in the event loop of its test."""
    if not (_is_async(fixturedef.func) and _is_unclaimed_async_test(request.node)):
        return (yield)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fixturedef, "func", _wrap_fixture(fixturedef.func, _get_runner(request.node)))
        return (yield)


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs an async test. Returns None for a test that pytest or another plugin runs."""
    if not _is_unclaimed_async_test(pyfuncitem):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    _get_runner(pyfuncitem).run(pyfuncitem.obj(**arguments))
    return True


def _is_unclaimed_async_test(node: object) -> TypeGuard[pytest.Function]:
    if not isinstance(node, pytest.Function) or not inspect.iscoroutinefunction(node.obj):
        return False
    if "anyio_backend" in node.fixturenames:  # AnyIO runs such a test also without its marker
        return False
    return not any(node.get_closest_marker(name) for name in _OTHER_PLUGINS_MARKERS)


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _get_runner(item: pytest.Item) -> asyncio.Runner:
    """Returns the runner of the test's event loop. It is closed after the teardown of the test's async fixtures."""
    import asyncio

    def close() -> None:
        runner = item.stash[_RUNNER]
        del item.stash[_RUNNER]
        runner.close()

    if _RUNNER not in item.stash:
        # With a factory, the runner does not replace the thread's current loop, which another plugin may have set.
        item.stash[_RUNNER] = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        item.addfinalizer(close)
    return item.stash[_RUNNER]


def _wrap_fixture(function: Callable[..., Any], runner: asyncio.Runner) -> Callable[..., Any]:
    """Returns a synchronous fixture function that runs the async fixture `function` with `runner`."""
    if inspect.ismethod(function):  # pytest binds a method again, to the instance of the test
        return types.MethodType(_wrap_fixture(function.__func__, runner), function.__self__)

    def run_coroutine(*args: Any, **kwargs: Any) -> Any:
        return runner.run(function(*args, **kwargs))

    def run_generator(*args: Any, **kwargs: Any) -> Iterator[Any]:
        generator = function(*args, **kwargs)
        finished = object()

        async def advance() -> Any:
            return await anext(generator, finished)

        while (value := runner.run(advance())) is not finished:
            yield value

    return run_generator if inspect.isasyncgenfunction(function) else run_coroutine
