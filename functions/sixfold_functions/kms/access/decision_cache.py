"""Cache of authorization results.

Only results that do not depend on request conditions are stored. They are valid for one state of keys, roles, users
and policies, which the user of the cache passes in.
"""

from __future__ import annotations

from collections.abc import Hashable

DECISIONS_MAX = 10_000


class DecisionCache:
    """Caches authorization results, each for one Caller object and one question, for example (action, key ARN)."""

    def __init__(self) -> None:
        self._state: object = None
        self._decisions: dict[tuple[Hashable, Hashable], object] = {}

    def sync_to_version(self, state: object) -> DecisionCache:
        """Returns this cache, and clears it first if `state` has changed since the last call.

        `state` identifies the version of all keys and policies on which the results depend.
        """
        if state != self._state or len(self._decisions) > DECISIONS_MAX:
            self._decisions.clear()
            self._state = state
        return self

    def get(self, caller: Hashable, cache_key: Hashable) -> object:
        """Returns the cached result of the permission check `cache_key` for `caller`; None if it is not cached."""
        return self._decisions.get((caller, cache_key))

    def put(self, caller: Hashable, cache_key: Hashable, decision: object) -> None:
        """Stores an authorization result. The result must not depend on the policy conditions of one request."""
        self._decisions[caller, cache_key] = decision
