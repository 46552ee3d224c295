"""Fixtures for every test: a real Kafka where one can be had, and both back ends of the bus."""

from __future__ import annotations

import collections
import fcntl
import functools
import gc
import logging
import os
import pwd
import shutil
import signal
import textwrap
from collections.abc import AsyncIterator, Generator, Iterator
from pathlib import Path
from typing import NoReturn

import botocore.session
import pytest
import structlog
from tests.support import brokers, buses, examples, naming, programs, timeouts, users

from sixfold import process
from sixfold.bus.base import Bus
from sixfold.telemetry import logs

TIMEOUT_S = 120
"""Of a test that names none, as pyproject.toml says."""

if "PYTEST_XDIST_WORKER" in os.environ:
    os.environ.pop("COLUMNS", None)  # of xdist's own making: what commands write to a pipe has no width to keep to

for variable in ("SIXFOLD_BUS", "SIXFOLD_DATA_DIR"):
    os.environ.pop(variable, None)  # no test may use the developer's own system

for variable in ("MAKEFLAGS", "MAKEOVERRIDES", "PYTHON"):
    os.environ.pop(variable, None)  # a `make` that a test starts must not get the VENV of this one

os.environ.pop("KUBERNETES_SERVICE_HOST", None)  # in a pod, the embedded log would not be the default

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # As in a shell's background job; what tests start would inherit it, and could not be interrupted.
    signal.signal(signal.SIGINT, signal.default_int_handler)

# By default, a logged exception shows the local variables of each frame, which takes up to seconds.
# The public attribute needs structlog 25.5, and the tests also run with our lower bound.
structlog.get_config()["processors"][-1]._exception_formatter = structlog.dev.plain_traceback

examples.configure_hypothesis()

# Each session would read AWS's models again.
botocore.session.create_loader = functools.cache(botocore.session.create_loader)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if timeouts.TIMEOUT_FACTOR == 1:
        return
    for item in items:
        timeout = item.get_closest_marker("timeout")
        timeout_s = (timeout.kwargs.get("timeout") or timeout.args[0]) if timeout else TIMEOUT_S
        item.add_marker(pytest.mark.timeout(timeout_s * timeouts.TIMEOUT_FACTOR), append=False)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """All modules and tests stay until the end, so the garbage collector need not look at them, now or later.

    Afterwards it runs as rarely as in Sixfold's own processes.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        process.tune_gc()
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def frozen_heap() -> Iterator[None]:
    """What a test file has imported or cached stays too. Each later `gc.collect()` would take most of a second for it."""
    yield
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, pytest.CollectReport, object]:
    """Lets one process compile a test file, while the others wait for its cached bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def missing(reason: str) -> NoReturn:
    """A service is not here: a skip locally, a failure where CI=true."""
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


def require(program: str) -> None:
    """Puts a program of `programs.PACKAGES` on the PATH, or skips the test if that is not possible."""
    if problem := programs.provide(program):
        missing(problem)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Provides the programs of the marker `needs`, before any fixture starts."""
    programs.provide("bwrap")  # for every test, so that it does not depend on their order whether there is a sandbox
    for marker in item.iter_markers("needs"):
        for program in marker.args:
            require(program)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Says what was skipped and what to install, in one line for each reason."""
    reports = terminalreporter.stats.get("skipped", [])
    reasons = collections.Counter(report.longrepr[2].removeprefix("Skipped: ") for report in reports)
    if reasons:
        terminalreporter.section("skipped, because this machine lacks something", yellow=True)
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count:5} {'test ' if count == 1 else 'tests'}  {textwrap.shorten(reason, 300)}")


@pytest.fixture(params=["root", "ordinary"])
def user(request: pytest.FixtureRequest) -> str:
    """The names of root and of an ordinary user in turn, for `tests.support.users`."""
    if os.geteuid() != 0:
        if request.param == "root":
            missing("this needs root; run the tests as root, for example in a virtual machine")
        return pwd.getpwuid(os.geteuid()).pw_name
    if request.param == "root":
        return "root"
    if problem := users.switch_problem():
        missing(problem)
    return "nobody"


@pytest.fixture
def bubblewrap_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a machine without user namespaces."""
    broken = tmp_path / "bin" / "bwrap"
    broken.parent.mkdir()
    broken.write_text("#!/bin/sh\necho no user namespaces >&2; exit 1\n")
    broken.chmod(0o755)
    monkeypatch.setenv("PATH", f"{broken.parent}{os.pathsep}{os.environ['PATH']}")


@pytest.fixture(autouse=True)
def default_logging() -> Iterator[None]:
    """A command that a test ran in this process sets up logging for itself, not for the tests after it."""
    yield
    structlog.reset_defaults()
    logging.root.handlers[:] = [handler for handler in logging.root.handlers if handler.__module__ != logs.__name__]
    structlog.contextvars.clear_contextvars()
    for name in logs._RETRY_LOGGERS:
        logging.getLogger(name).removeFilter(logs._RETRY_FILTER)
    logs._RETRY_FILTER._window_end_s = 0.0


@pytest.fixture(scope="session")
def kafka_or_error() -> Iterator[str | brokers.NoBrokerError]:
    """A broker for the session, or why there is none."""
    try:
        with brokers.find_or_start() as bootstrap:
            yield bootstrap
    except brokers.NoBrokerError as error:
        yield error


@pytest.fixture
def kafka_bootstrap(kafka_or_error: str | brokers.NoBrokerError) -> str:
    """Bootstrap servers of a real Kafka."""
    if isinstance(kafka_or_error, brokers.NoBrokerError):
        missing(f"no Kafka: {kafka_or_error}")
    return str(kafka_or_error)


@pytest.fixture(scope="session")
def java() -> None:
    """What starts Kafka from its jars, for tests that kill brokers."""
    absent = [tool for tool in ("java", "mvn") if shutil.which(tool) is None]
    if absent:
        missing(f"{' and '.join(absent)} is missing; install Java 25 and Maven 3.10")


@pytest.fixture(scope="session")
def container_engine() -> None:
    """A container engine that has the Kafka image."""
    try:
        brokers.check_engine()
    except brokers.NoEngineError as error:
        missing(str(error))


@pytest.fixture(params=["embedded", pytest.param("kafka", marks=pytest.mark.kafka)])
def bus_location(request: pytest.FixtureRequest, tmp_path: Path) -> buses.BusLocation:
    """Each back end in turn."""
    if request.param == "kafka":
        return buses.BusLocation(f"kafka://{request.getfixturevalue('kafka_bootstrap')}", tmp_path)
    return buses.BusLocation("embedded:", tmp_path)


@pytest.fixture
async def bus(bus_location: buses.BusLocation, names: naming.Names) -> AsyncIterator[Bus]:
    """An open bus; what the test made on a cluster is deleted after it."""
    async with buses.open_bus(bus_location) as event_bus:
        yield event_bus
        if bus_location.is_kafka:
            await names.delete_all(bus_location)


@pytest.fixture
def names() -> naming.Names:
    """Names that no other test uses: a cluster is shared."""
    return naming.Names()
