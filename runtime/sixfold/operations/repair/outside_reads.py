"""Finds what the user's code takes from today's machine and process: files, servers, programs, memory and the order of sets.

Both replays get the same values, so only their source shows that the workers may have had others.
"""

from __future__ import annotations

import contextvars
import functools
import inspect
import os
import sys
import traceback
import types
from collections.abc import Collection
from typing import Any

from sixfold import app_imports, tracebacks
from sixfold.operations.repair import set_order
from sixfold.operations.repair.global_state import GlobalState

OBSERVER: contextvars.ContextVar[OutsideReads | None] = contextvars.ContextVar("observer", default=None)
"""It is set during an import and a replay, which also calls validators and the functions of windows."""
IS_IN_HANDLER = contextvars.ContextVar("is_in_handler", default=False)
"""The tasks and threads that a handler starts with asyncio inherit it."""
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
_LIBRARY_ACTIONS = {
    **dict.fromkeys(("connect", "connect_tcp", "open_connection"), "connects to a server"),
    **dict.fromkeys(("exists", "isfile", "isdir", "is_file", "is_dir", "getmtime", "getsize"), "looks for a file"),
}
"""By the name of a library's function. These have no audit event, at least with uvloop or a compiled driver."""
_EXEMPT_READERS = (*app_imports.EXEMPT_READERS, "zoneinfo", "linecache")


class OutsideReads:
    """Collects reads while it is the `OBSERVER`. A profile must call `on_frame`."""

    def __init__(self, module: str, set_fields: Collection[str] = ()) -> None:
        """`module` is the application's. `set_fields` names the fields of its events and rows that hold sets."""
        self.descriptions: set[str] = set()
        """Such as `reads a file at FILE:LINE`."""
        self._module = module
        self._set_fields = set_fields
        self._visited: set[types.CodeType] = set()
        self._state = GlobalState(self._is_own)
        _add_audit_hook()

    def on_frame(self, frame: types.FrameType, event: str) -> None:
        """Takes the events `call` and `return` of a profile."""
        code = frame.f_code
        is_function = bool(code.co_flags & inspect.CO_OPTIMIZED)
        if event == ("call" if is_function else "return"):  # a module has its globals only at its end
            self.inspect_code(code, frame.f_globals)
        if event == "call" and code.co_name in _LIBRARY_ACTIONS and OBSERVER.get() is self:
            module = str(frame.f_globals.get("__name__"))
            if frame.f_back and not module.startswith("sixfold") and not self._is_own(module):
                self.note(_LIBRARY_ACTIONS[code.co_name], frame.f_back)

    def inspect_code(self, code: types.CodeType, names: dict[str, Any]) -> None:
        """Reads `code`, whose globals are `names`. Call it before a function first runs."""
        if code in self._visited:
            return
        self._visited.add(code)
        if app_imports.is_own(self._module, str(names.get("__name__")), code.co_filename):
            self._state.add(code, names)
            for line in set_order.list_ordered_uses(code, names, self._set_fields):
                self.descriptions.add(f"may use the order of a set at {code.co_filename}:{line}")

    def note_changed_globals(self) -> None:
        """Call it after a replay."""
        self.descriptions.update(f"keeps state in memory, in {name}" for name in self._state.list_changed())

    def note(self, action: str, innermost: types.FrameType) -> None:
        """Notes `action` unless Sixfold, an import or a log has caused it."""
        for frame, line in traceback.walk_stack(innermost):
            module = str(frame.f_globals.get("__name__"))
            if app_imports.is_own(self._module, module, frame.f_code.co_filename):
                self.descriptions.add(f"{action} at {frame.f_code.co_filename}:{line}")
                return
            if module.partition(".")[0] == "asyncio":
                break
            if module.partition(".")[0] in _EXEMPT_READERS:
                return
        if IS_IN_HANDLER.get():
            self.descriptions.add(f"{action} in a task or a thread")

    def _is_own(self, module: str) -> bool:
        path = getattr(sys.modules.get(module), "__file__", None)
        return bool(path) and app_imports.is_own(self._module, module, str(path))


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
