"""`ExecutionCache`: the coroutines of recently active runs. Another run is rebuilt by a replay of its history."""

from __future__ import annotations

from typing import NamedTuple

from sixfold.workflows.execution import Execution
from sixfold.workflows.store import Head

HISTORY_BYTES_MAX = 32_000_000
"""Size of the histories of all cached runs. It stands for the values that their coroutines hold."""


class _Cached(NamedTuple):
    execution: Execution
    partition: int
    entries: int
    history_bytes: int


class ExecutionCache:
    """Keeps up to `runs_max` executions, and closes the least recently used."""

    def __init__(self, runs_max: int) -> None:
        self._runs_max = runs_max
        self._cached: dict[str, _Cached] = {}
        self._history_bytes = 0

    def take(self, head: Head) -> Execution | None:
        """Removes and returns the execution that has applied exactly the history of `head`, if there is one."""
        if head.history_id not in self._cached:
            return None
        cached = self._pop(head.history_id)
        if cached.entries == head.info.entries:
            return cached.execution
        cached.execution.close()
        return None

    def put(self, head: Head, partition: int, execution: Execution) -> None:
        """Adds an execution that was taken or created."""
        self._cached[head.history_id] = _Cached(execution, partition, head.info.entries, head.history_bytes)
        self._history_bytes += head.history_bytes
        while len(self._cached) > self._runs_max or (self._history_bytes > HISTORY_BYTES_MAX and len(self._cached) > 1):
            self._pop(next(iter(self._cached))).execution.close()

    def clear(self, partition: int | None = None) -> None:
        """Closes the executions of one partition, or all."""
        for history_id, cached in list(self._cached.items()):
            if partition in (None, cached.partition):
                self._pop(history_id).execution.close()

    def _pop(self, history_id: str) -> _Cached:
        cached = self._cached.pop(history_id)
        self._history_bytes -= cached.history_bytes
        return cached
