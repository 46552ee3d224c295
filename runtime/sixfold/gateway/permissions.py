"""What a route or an AWS operation declares about permissions, and the check that it asked for them.

A handler finds its resource itself, for example the repository of a pull request, and then asks IAM. The gateway does
not rely on that: it sends a successful response only if the declared permission was allowed during the call.
"""

from __future__ import annotations

import contextvars
import fnmatch
from collections.abc import Iterable
from typing import NamedTuple

NO_RESOURCE = "[*]"
"""The pattern for an action that has no resource. It matches only the text `*`, which policies use for such actions."""


class Permission(NamedTuple):
    """A call succeeds only if the caller was allowed one of `actions` on one of `resources`."""

    actions: tuple[str, ...]
    resources: tuple[str, ...]
    """Patterns of ARNs, in the syntax of `fnmatch`."""


class NoPermission(NamedTuple):
    """Every authenticated caller may make the call."""

    reason: str


class Filtered(NamedTuple):
    """The call checks each item of its result, and omits those that are denied. So it may check nothing."""

    items: str
    """What the items are."""


class Delegated(NamedTuple):
    """The call is performed behind another `DecisionCheck`, which may be in another process."""

    function: str
    """The function that has this check and the declaration."""


Declaration = Permission | NoPermission | Filtered | Delegated


def declare(service: str, operations: Iterable[str], *resources: str) -> dict[str, Declaration]:
    """Declares that each of `operations` needs the action of its own name, on one of `resources`."""
    return {operation: Permission((f"{service}:{operation}",), resources) for operation in operations}


class MissingDecisionError(RuntimeError):
    """A handler succeeded although its declared permission was not allowed. This is a defect of the handler."""


class DecisionCheck:
    """A context manager around one call. It notes whether the call's declared permission gets allowed."""

    __slots__ = ("_call_name", "_pending", "_token")

    def __init__(self, call_name: str, declaration: Declaration) -> None:
        self._call_name = call_name
        self._pending = declaration if isinstance(declaration, Permission) else None

    def __enter__(self) -> DecisionCheck:
        self._token = _current_check.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _current_check.reset(self._token)

    def add_allowed(self, action: str, resource: str) -> None:
        """Notes that the caller is allowed `action` on `resource`."""
        if self._pending is None or action not in self._pending.actions:
            return
        for pattern in self._pending.resources:
            if fnmatch.fnmatchcase(resource, pattern):
                self._pending = None
                return

    def verify(self) -> None:
        """Raises MissingDecisionError unless the declared permission was allowed. Call it before a result is sent."""
        if self._pending is not None:
            actions = " or ".join(self._pending.actions)
            resources = " or ".join(self._pending.resources)
            raise MissingDecisionError(
                f"{self._call_name} ended without a decision: expected that {actions} is allowed on {resources}, found "
                "no such check. Call `authorize` in its handler, or correct its declaration"
            )


_current_check = contextvars.ContextVar[DecisionCheck | None]("decision_check", default=None)


def report_allowed(action: str, resource: str) -> None:
    """Tells the check of the current call, if there is one, that the caller is allowed `action` on `resource`."""
    if (check := _current_check.get()) is not None:
        check.add_allowed(action, resource)
