"""Which application a function belongs to. A worker stores that with its offsets, because names are global on a bus.

An application is an `App`, or else a module. The file and the code of the handler reveal a module that was moved.
"""

from __future__ import annotations

import os
import re
import sys
import urllib.parse
import weakref
import zlib
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

from sixfold.bus import offset_metadata
from sixfold.declaration import code_digest
from sixfold.declaration.functions import AnyFunction, Function, FunctionGroup

PREFIX = "app-id:"
"""Part of an offset's metadata with an `Identity`."""
NAME_CHARS_MAX = 60


class Membership(NamedTuple):
    """The `App` that has a function."""

    name: str
    function_names: Collection[str]


memberships: weakref.WeakKeyDictionary[AnyFunction, Membership] = weakref.WeakKeyDictionary()
"""Each `App` adds its functions."""


class Identity(NamedTuple):
    """The fields are ASCII without commas."""

    app: str = ""
    """Empty without an `App`."""
    module: str = ""
    file_hash: str = ""
    code_digest: str = ""
    start: str = ""
    """Stands for the option `start=`; empty without it."""

    def encode(self) -> str:
        return PREFIX + ",".join(self)

    def format_application(self) -> str:
        return f"the app {urllib.parse.unquote(self.app)}" if self.app else f"the module {self.module}"


def decode(metadata: str) -> Identity | None:
    """Returns the identity in the metadata of an offset, if it has one. A later version may add fields."""
    fields = offset_metadata.get_part(PREFIX, metadata).split(",")
    count = len(Identity._fields)
    return Identity(*fields[:count]) if len(fields) >= count else None


def get_handler(function: AnyFunction) -> Any:
    """Returns the user's code of a function or of a workflow."""
    return function.workflow.body if hasattr(function, "workflow") else function.handler


def get_module_name(function: AnyFunction) -> str:
    handler = get_handler(function)
    return getattr(getattr(handler, "func", handler), "__module__", None) or ""  # `func` is that of a `partial`


def get_file(function: AnyFunction) -> Path:
    return _get_path(get_module_name(function))


def _get_path(module: str) -> Path:
    return Path(getattr(sys.modules.get(module), "__file__", None) or module).resolve()


def _hash_path(path: Path) -> str:
    return f"{zlib.crc32(bytes(path)):08x}"


def is_own(function: AnyFunction) -> bool:
    """Whether the function's code is Sixfold's own."""
    return get_module_name(function).partition(".")[0] in ("sixfold", "sixfold_functions")


def describe(function: AnyFunction) -> Identity | None:
    """Returns None for Sixfold's own functions."""
    if is_own(function):
        return None
    module = get_module_name(function)
    file = get_file(function)
    membership = memberships.get(function)
    has_start = function.workflow.start if hasattr(function, "workflow") else not function.has_default_start
    return Identity(
        app=_quote(membership.name) if membership else "",
        module=_quote(file.stem if module == "__main__" else module),
        file_hash=_hash_path(file),
        code_digest=code_digest.compute_digest(get_handler(function)),
        start=f"{function.start.at[0]}{function.start.timestamp_ms or ''}" if has_start else "",
    )


def _quote(name: str) -> str:
    return urllib.parse.quote(name, safe="")[-NAME_CHARS_MAX:]


def is_same_function(function: AnyFunction, own: Identity, stored: Identity) -> bool:
    """Whether `stored`, which is of the same name as `function`, can be that of another version of it."""
    has_same_code = own.code_digest == stored.code_digest
    is_global = "<locals>" not in getattr(get_handler(function), "__qualname__", "")
    if own.app and stored.app:
        return own.app == stored.app or (is_global and has_same_code and own.file_hash == stored.file_hash)
    if own.module == stored.module or own.file_hash == stored.file_hash:
        return True
    if (module := sys.modules.get(stored.module)) and _hash_path(_get_path(stored.module)) == stored.file_hash:
        # That module is a part of this application, so it shows whether the function has left it. A local handler
        # is a variant of its function, as in a test of an upgrade.
        members = (member for member in vars(module).values() if isinstance(member, Function | FunctionGroup))
        others = (other for member in members for other in _list_functions(member) if other.name == function.name)
        return not is_global or all(get_handler(other) is get_handler(function) for other in others)
    return has_same_code and not _is_defined(stored.module, function.name)


def _list_functions(member: AnyFunction | FunctionGroup) -> Collection[AnyFunction]:
    return [member] if isinstance(member, Function) else member.list_functions()


def is_same_application(own: Identity, stored: Identity, stored_name: str) -> bool:
    """Whether the function `stored_name` was a part of the application of `own`.

    The name of a module is no proof, because many are called `app` or `main`.
    """
    if own.app and stored.app:
        return own.app == stored.app
    if own.file_hash == stored.file_hash:
        return True
    has_same_code = bool(own.code_digest) and own.code_digest == stored.code_digest
    return has_same_code and not _is_defined(stored.module, stored_name)


def _is_defined(module: str, name: str) -> bool:
    """Whether `module` can be imported, and has the function `name`. It is not imported, because that runs it."""
    pattern = rf"""def {re.escape(name.replace("-", "_"))}\(|name=["']{re.escape(name)}["']"""
    paths = (Path(directory, module.replace(".", "/") + ".py") for directory in sys.path)
    return any(re.search(pattern.encode(), path.read_bytes()) for path in paths if os.access(path, os.R_OK))
