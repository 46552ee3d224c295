"""Notes what an application's code depends on besides its events: its source files, and the environment.

A worker stores the digest of the files with its rows. So a repair can tell whether it has the code of the workers.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator, MutableMapping
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from sixfold import tracebacks

EXEMPT_PACKAGES = ("sixfold", "asyncio", "logging", "structlog", "importlib", "_frozen_importlib", "opentelemetry")
"""What these read does not reach a row."""
EXEMPT_READERS = (*EXEMPT_PACKAGES, "sixfold_events", "pydantic")


class Import(NamedTuple):
    """One import of an application, with all of its own modules that it has loaded."""

    code_digest: str
    environment_reads: dict[str, str]
    """See `watch_environment`."""


_imports: dict[str, Import] = {}


def get_import(module: str) -> Import:
    """Returns the import that has loaded `module`. It is empty unless Sixfold has done that, as for `--app`."""
    return _imports.get(module, Import("", {}))


@contextlib.contextmanager
def record(module: str) -> Iterator[None]:
    """Records the import of the application `module` in the block."""
    earlier = sys.modules.copy()
    reads: dict[str, str] = {}
    with watch_environment(module, reads):
        yield
    loaded = {name: value for name, value in sys.modules.copy().items() if value is not earlier.get(name)}
    paths = {name: inspect.getattr_static(value, "__file__", None) for name, value in loaded.items()}  # it may be lazy
    own_paths = {name: Path(path) for name, path in paths.items() if path and is_own(module, name, path)}
    digests = sorted(hashlib.sha256(path.read_bytes()).digest() for path in own_paths.values() if path.is_file())
    _imports.update(dict.fromkeys(own_paths, Import(hashlib.sha256(b"".join(digests)).hexdigest()[:16], reads)))


@contextlib.contextmanager
def watch_environment(module: str, reads: MutableMapping[str, str]) -> Iterator[None]:
    """Adds `FILE:LINE` and the variable to `reads` if the application `module`, or a library for it, reads `os.environ`."""

    def note(variable: str) -> None:
        for frame, line in traceback.walk_stack(sys._getframe(2)):  # noqa: SLF001 (documented)
            name = str(frame.f_globals.get("__name__"))
            if name.partition(".")[0] in EXEMPT_READERS:
                return
            if is_own(module, name, frame.f_code.co_filename):
                reads.setdefault(f"{frame.f_code.co_filename}:{line}", variable)
                return

    _WatchedEnvironment.observers.append(note)
    os.environ.__class__ = _WatchedEnvironment  # a module may have imported the object
    try:
        yield
    finally:
        _WatchedEnvironment.observers.remove(note)
        if not _WatchedEnvironment.observers:
            os.environ.__class__ = _Environment


_Environment: Any = type(os.environ)


class _WatchedEnvironment(_Environment):  # type: ignore[misc]
    observers: ClassVar[list[Callable[[str], None]]] = []

    def __getitem__(self, name: str) -> Any:
        for observer in self.observers:
            observer(name)
        return super().__getitem__(name)

    def __iter__(self) -> Any:
        for observer in self.observers:
            observer("all variables")
        return super().__iter__()


def is_own(application: str, module: str, path: str) -> bool:
    """Whether `module`, whose file is `path`, is the user's code. The module `application` may be installed."""
    package = module.partition(".")[0]
    is_installed_application = package == application.partition(".")[0]
    return package != "sixfold_functions" and (is_installed_application or tracebacks.is_user_file(path))
