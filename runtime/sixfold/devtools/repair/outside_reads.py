"""Finds what the user's code takes from today's machine and process: files, servers, programs and the order of sets.

Both replays get the same values, so only their source shows that the workers may have had others.
"""

from __future__ import annotations

import contextvars
import functools
import os
import sys
import traceback
import types
from collections.abc import Collection
from typing import Any

from sixfold import app_imports, tracebacks
from sixfold.devtools.repair import set_order

OBSERVER: contextvars.ContextVar[OutsideReads | None] = contextvars.ContextVar("observer", default=None)
"""It is set while the user's code runs. The tasks and threads that the code starts with asyncio inherit it."""
_ACTIONS = {
    "open": "reads a file",
    "os.listdir": "reads a directory",
    "os.scandir": "reads a directory",
    "os.system": "runs a program",
    "subprocess.Popen": "runs a program",
    "socket.connect": "connects to a server",
    "socket.gethostname": "reads the host name",
    "sqlite3.connect": "opens a database",
}
"""By audit event. Source: https://docs.python.org/3/library/audit_events.html"""
_CONNECTING_FUNCTIONS = ("connect", "connect_tcp", "open_connection")
"""Of libraries. uvloop and compiled drivers connect without an audit event."""


class OutsideReads:
    """Collects reads while it is the `OBSERVER`. A profile must pass each frame that returns to `on_return`."""

    def __init__(self, module: str, set_fields: Collection[str] = ()) -> None:
        """`module` is the application's. `set_fields` names the fields of its events and rows that hold sets."""
        self.descriptions: set[str] = set()
        """Such as `reads a file at FILE:LINE`."""
        self._module = module
        self._set_fields = set_fields
        self._visited: set[types.CodeType] = set()
        _add_audit_hook()

    def on_return(self, frame: types.FrameType) -> None:
        code = frame.f_code
        if code.co_name in _CONNECTING_FUNCTIONS and frame.f_back is not None and OBSERVER.get() is self:
            is_library = not tracebacks.is_user_file(code.co_filename)
            if is_library and not frame.f_globals.get("__name__", "").startswith("sixfold"):
                self.note(_ACTIONS["socket.connect"], frame.f_back)
        self.find_sets(code, frame.f_globals)

    def find_sets(self, code: types.CodeType, names: dict[str, Any]) -> None:
        """`names` are the globals of `code`."""
        if code in self._visited:
            return
        self._visited.add(code)
        if app_imports.is_own(self._module, str(names.get("__name__")), code.co_filename):
            for line in set_order.list_ordered_uses(code, names, self._set_fields):
                self.descriptions.add(f"may use the order of a set at {code.co_filename}:{line}")

    def note(self, action: str, innermost: types.FrameType) -> None:
        """Notes `action` unless Sixfold, an import or a log has caused it."""
        for frame, line in traceback.walk_stack(innermost):
            module = str(frame.f_globals.get("__name__"))
            if app_imports.is_own(self._module, module, frame.f_code.co_filename):
                self.descriptions.add(f"{action} at {frame.f_code.co_filename}:{line}")
                return
            if module.partition(".")[0] == "asyncio":
                break
            if module.partition(".")[0] in app_imports.EXEMPT_READERS:
                return
        self.descriptions.add(f"{action} in a task or a thread")


@functools.cache
def _add_audit_hook() -> None:
    """A hook cannot be removed, so a process gets only one."""
    sys.addaudithook(_on_audit_event)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in _ACTIONS or (observer := OBSERVER.get()) is None:
        return
    if event != "open" or _is_data_read(*arguments):
        observer.note(_ACTIONS[event], sys._getframe(1))  # noqa: SLF001 (documented)


def _is_data_read(path: Any, mode: str | None, flags: int) -> bool:
    """Source files, time zones and the files of installed packages count as code."""
    if isinstance(path, int) or flags & os.O_ACCMODE == os.O_WRONLY:
        return False
    name = os.path.abspath(os.fsdecode(path))
    return tracebacks.is_user_file(name) and not name.endswith(".py") and "/zoneinfo/" not in name
