"""`PatchList`: applies the patches of one method in a declared order, whatever the order of the calls that add them."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

Patch = Callable[..., Any]
"""Gets the method that it wraps, and then the arguments of the call."""


class _PatchedMethod(NamedTuple):
    original: Callable[..., Any]
    patches: dict[str, Patch]


class PatchList(NamedTuple):
    """The patches that a method can have. An object may have any subset of them."""

    method: str
    names: tuple[str, ...]
    """A call passes the patches from the first to the last, and then reaches the original method."""

    def add(self, owner: object, name: str, patch: Patch) -> None:
        """Makes `patch` the patch `name` of this method of `owner`. Raises ValueError if it is unlisted, or present."""
        if name not in self.names:
            raise ValueError(f"expected one of {self.names} as a patch of {self.method}, found {name!r}; list it")
        methods: dict[str, _PatchedMethod] = vars(owner).setdefault("patched_methods", {})
        patched = methods.setdefault(self.method, _PatchedMethod(getattr(owner, self.method), {}))
        if name in patched.patches:
            raise ValueError(f"expected one patch {name!r} of {self.method}, found a second one; use a new client")
        patched.patches[name] = patch

        # The chain is built here, so a call looks nothing up, and pays only for the patches that its object has.
        chain = patched.original
        for listed_name in reversed(self.names):
            if listed_name in patched.patches:
                chain = functools.partial(patched.patches[listed_name], chain)
        setattr(owner, self.method, chain)
