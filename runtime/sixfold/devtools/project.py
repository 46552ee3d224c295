"""Creates a new project: an application, its tests, and the files that install and deploy it.

Sixfold is not on PyPI, so a package of that name there could be anyone's. A project therefore contains a wheel of
Sixfold, and refers to it only by its path.
"""

from __future__ import annotations

import importlib.util
import keyword
import os
import re
import string
import sys
from pathlib import Path
from typing import NamedTuple

from sixfold.devtools import installed_wheel, project_manifests
from sixfold.errors import UsageError

NAME_CHARS_MAX = 64
_NAME = re.compile(r"[a-z][a-z0-9]*([-_][a-z0-9]+)*")
_RESERVED_PACKAGES = ("kubernetes", "pytest", "tests", "vendor")

_APP = '''\
"""The events and functions of $name."""

from sixfold import Context, Event, PermanentError, function

LIMIT_CENTS = 100_000


class OrderPlaced(Event, key="customer"):
    customer: str
    amount_cents: int


class LimitReached(Event, key="customer"):
    customer: str


@function(on=OrderPlaced, emits=LimitReached, tables="totals")
async def check_limit(order: OrderPlaced, ctx: Context) -> None:
    """Adds up each customer's orders, and reports a total above the limit."""
    if order.amount_cents <= 0:
        raise PermanentError(f"expected a positive amount, found {order.amount_cents}")
    totals = ctx.table("totals")
    total = await totals.get(order.customer, 0) + order.amount_cents
    totals.put(order.customer, total)
    if total > LIMIT_CENTS:
        ctx.emit(LimitReached(customer=order.customer))
'''

_TESTS = """\
from sixfold.testing import Harness

from $package.app import LimitReached, OrderPlaced, check_limit


async def test_the_third_order_exceeds_the_limit() -> None:
    async with Harness(check_limit) as harness:
        await harness.publish(*[OrderPlaced(customer="ada", amount_cents=40_000)] * 3)
        await harness.until_idle()
        assert await harness.emitted(LimitReached) == [LimitReached(customer="ada")]


async def test_a_negative_amount_becomes_a_dead_letter() -> None:
    async with Harness(check_limit) as harness:
        await harness.publish(OrderPlaced(customer="ada", amount_cents=-1))
        await harness.until_idle()
        [letter] = await harness.dead_letters(check_limit)
        assert "expected a positive amount" in letter.error_message
"""

_PYPROJECT = """\
[build-system]
requires = ["hatchling>=1.26"]
build-backend = "hatchling.build"

[project]
name = "$name"
version = "0.1.0"
requires-python = ">=3.14"
dependencies = [
    # Sixfold is not on PyPI, so do not install it by its name alone. Commit this wheel with the project.
    "sixfold @ {root:uri}/vendor/$wheel",
]

[project.optional-dependencies]
test = ["pytest>=8"]

[tool.hatch.metadata]
allow-direct-references = true

[tool.hatch.build.targets.wheel]
packages = ["$package"]

[tool.pytest.ini_options]
testpaths = ["tests"]
pythonpath = ["."]
"""

_CONTAINERFILE = """\
# Build:           docker build --file Containerfile --tag $name .
# Run:             docker run --rm --volume $name-data:/data $name
# Run on Kafka:    add --env SIXFOLD_BUS=kafka://HOST:9092
# On Kubernetes:   push the image, and run sh kubernetes/deploy.sh IMAGE
FROM python:$python-slim

# tini reaps the processes that a killed worker leaves behind.
RUN apt-get update && apt-get install --yes --no-install-recommends tini && rm -rf /var/lib/apt/lists/*
# A read-only root file system cannot cache bytecode. The base image has none, and pip compiles only what it installs.
RUN python3 -m compileall -q -x '/(tests?|site-packages)/' "$$(python3 -c 'import os; print(os.path.dirname(os.__file__))')"
RUN useradd --uid 1000 --create-home app && install -d -m 700 -o app /data

# Sixfold has its own layer, so that a change of the application does not download its dependencies again.
# The extra `kubernetes` has the probes, the metrics, the dashboard, and the controller of `sixfold release --image`.
COPY vendor /src/vendor
RUN pip install --no-cache-dir "$$(echo /src/vendor/*.whl)[kubernetes]"

COPY pyproject.toml /src/
COPY $package /src/$package
RUN pip install --no-cache-dir /src

USER 1000
WORKDIR /data
ENV SIXFOLD_APP=$package.app SIXFOLD_DATA_DIR=/data
ENTRYPOINT ["tini", "--", "sixfold"]
CMD ["run"]
"""

_GITIGNORE = """\
# Events, state and credentials of local runs
.sixfold/
.env
.venv/
.pytest_cache/
__pycache__/
dist/
"""

_DOCKERIGNORE = """\
.git
**/.sixfold
**/.env
**/.env.*
**/.envrc
.venv
**/__pycache__
"""

_TEMPLATES = {
    "$package/__init__.py": "",
    "$package/app.py": _APP,
    "tests/test_app.py": _TESTS,
    "pyproject.toml": _PYPROJECT,
    "Containerfile": _CONTAINERFILE,
    **project_manifests.TEMPLATES,
    ".dockerignore": _DOCKERIGNORE,
    ".gitignore": _GITIGNORE,
}


class Project(NamedTuple):
    """A project that `create` has written."""

    name: str
    directory: Path
    """An absolute path."""
    app: str
    """The module with its functions, as `--app` takes it."""
    files: list[str]
    """Paths relative to `directory`."""


def create(directory: Path) -> Project:
    """Writes a project into `directory`, which may exist. The directory's name is the project's name.

    Raises UsageError, before it writes anything, if the name is invalid or one of the files exists.
    """
    directory = Path(os.path.abspath(directory))  # also removes `..`, without following links
    name = directory.name
    package = _format_package(name)
    _check_name(name, package)

    wheel = installed_wheel.build()
    files = {path: text.encode() for path, text in render(name, wheel.filename).items()}
    files[f"vendor/{wheel.filename}"] = wheel.content
    _check_paths(directory, list(files))

    for relative, content in files.items():
        path = directory / relative
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as file:
            file.write(content)
    return Project(name, directory, f"{package}.app", list(files))


def render(name: str, wheel_filename: str) -> dict[str, str]:
    """Returns the text files of the project `name`, by their relative paths."""
    values = {
        "name": name,
        "package": _format_package(name),
        "object_name": project_manifests.format_object_name(name),
        "wheel": wheel_filename,
        "python": f"{sys.version_info.major}.{sys.version_info.minor}",
    }
    return {
        string.Template(path).substitute(values): string.Template(text).substitute(values)
        for path, text in _TEMPLATES.items()
    }


def _format_package(name: str) -> str:
    return name.replace("-", "_")


def _check_name(name: str, package: str) -> None:
    if not _NAME.fullmatch(name) or len(name) > NAME_CHARS_MAX:
        raise UsageError(
            f"invalid project name {name!r}; expected a letter, then up to {NAME_CHARS_MAX - 1} letters, digits and "
            "single - or _ between them, all in lower case, for example order-service"
        )
    if keyword.iskeyword(package):
        raise UsageError(f"{package!r} is a keyword of Python and cannot name a package; choose another name")
    spec = importlib.util.find_spec(package)
    is_installed = spec is not None and spec.origin is not None  # any directory counts as a package without origin
    if is_installed or package in sys.stdlib_module_names or package in _RESERVED_PACKAGES:
        raise UsageError(f"a module or directory that the project needs is named {package!r}; choose another name")


def _check_paths(directory: Path, files: list[str]) -> None:
    paths = [directory / relative for relative in files]
    parents = dict.fromkeys([directory, *(path.parent for path in paths)])
    conflicts = [path for path in paths if os.path.lexists(path)]
    conflicts += [parent for parent in parents if os.path.lexists(parent) and not parent.is_dir()]
    if conflicts:
        raise UsageError(f"{conflicts[0]} already exists and is never overwritten; choose another directory")
