"""What the system sends to the process of the checks, and what it gets back. Both are JSON."""

from __future__ import annotations

from typing import Any

import msgspec

from sixfold.bus.acls import Acl
from sixfold.released import StoredType
from sixfold.state.stored_declarations import Input
from sixfold_events.formats.field_rules import Rules
from sixfold_functions.serverless.model import Declaration
from sixfold_functions.serverless.sandboxed.stored_functions import StoredFunction

NAMES = ("code", "resources", "schemas", "topics", "functions", "workflows")
"""The checks, in their order."""
PROBLEMS_MAX = 20
"""How many problems of one check are named."""


class EventSchema(msgspec.Struct, frozen=True, kw_only=True):
    """An event type of an application, with its Avro schema."""

    type: str
    schema: Any
    is_read: bool
    is_written: bool
    rules: Rules | None = None
    """None if they are unknown."""


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    """What gives the offsets and rows of a function their meaning."""

    inputs: tuple[Input, ...]
    tables: dict[str, str]
    """The kind of each table, such as `Tumbling(size_s=60)`."""


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The formats of a version's data. It is stored with the version, and later versions are compared with it."""

    events: tuple[EventSchema, ...] = ()
    tables: dict[str, Any] = {}
    """The Avro schema of each table whose type has one, by `FUNCTION/TABLE`."""
    workflows: tuple[str, ...] = ()
    functions: dict[str, Layout] = {}
    """By name. `NAME.key-by` is part of NAME."""
    stored_types: tuple[StoredType, ...] = ()
    """For commands and the gateway, as is `stored_functions`."""
    stored_functions: tuple[StoredFunction, ...] = ()


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """The code to check, and the versions that it must work with."""

    entry_point: str
    live: Manifest
    others: list[tuple[str, Manifest]]
    """The live versions and canaries of the other applications, each with the application's name."""
    import_timeout_s: float
    timeout_s: float
    """The time limit of each check after the import."""
    is_import_only: bool = False
    """Whether to end after the check `code`, which needs no bus."""


class FunctionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A function that consumes topics."""

    declaration: Declaration
    position: str
    """`FILE:LINE`, or empty."""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check. The process writes one line for each, until it ends."""

    problems: tuple[str, ...] = ()
    detail: str = ""
    functions: tuple[FunctionInfo, ...] = ()
    """Set by the check `code`, as are `acls` and `manifest`."""
    acls: tuple[Acl, ...] = ()
    manifest: Manifest = Manifest()
    needs_services: bool = False
    """Whether the checks must be repeated with the extra `services`."""
