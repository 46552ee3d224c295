"""Finds the user's code in a traceback or in the stack of a running thread."""

from __future__ import annotations

import sys
import sysconfig
import threading
import traceback
import types
from collections.abc import Iterable
from pathlib import Path

import sixfold_events

_framework_paths = (*(f"{Path(file).parent}/" for file in (__file__, sixfold_events.__file__)), "<frozen ")
_SITE_PACKAGES = f"{sysconfig.get_path('purelib')}/"
_STDLIB = f"{sysconfig.get_path('stdlib')}/"


def add_framework_directory(directory: Path) -> None:
    """Declares that the files in `directory` call the user's code, and are not part of it."""
    global _framework_paths
    _framework_paths = (*_framework_paths, f"{directory}/")


def locate_user_code(error: BaseException) -> str:
    """`FILE:LINE` of the innermost user code in the traceback of `error`.

    Prefers the user's own code to installed packages. Empty if there is neither.
    """
    return _find_user_code(traceback.walk_tb(error.__traceback__))


def locate_running_user_code(thread: int) -> str:
    """Returns `FILE:LINE` of the innermost user code that the thread with the id `thread` is running.

    Prefers the user's own code to installed packages. Empty if there is neither.
    """
    frame = sys._current_frames().get(thread)
    return _find_user_code(reversed(list(traceback.walk_stack(frame)))) if frame else ""


def locate_calling_user_code() -> str:
    """As `locate_running_user_code`, for the thread of the caller."""
    return locate_running_user_code(threading.get_ident())


def is_user_file(path: str) -> bool:
    """Whether the source file `path` is outside Sixfold, the standard library and installed packages.

    Generated code (`<string>`) and compiled extensions (`fastavro/_write.pyx`) have no absolute path.
    """
    return path.startswith("/") and not path.startswith((*_framework_paths, _STDLIB)) and not _is_installed(path)


def _is_installed(path: str) -> bool:
    # A released function has two such directories, and Debian's Python uses another name.
    return path.startswith(_SITE_PACKAGES) or "/site-packages/" in path or "/dist-packages/" in path


def _find_user_code(stack: Iterable[tuple[types.FrameType, int]]) -> str:
    """`FILE:LINE` of the innermost user code in `stack`, whose newest frame comes last."""
    frames = [f"{frame.f_code.co_filename}:{line}" for frame, line in stack]
    foreign_frames = [location for location in frames if not location.startswith(_framework_paths)]
    user_frames = list(filter(is_user_file, frames))
    library_frames = list(filter(_is_installed, foreign_frames))
    return (user_frames or library_frames or [""])[-1].encode(errors="backslashreplace").decode()
