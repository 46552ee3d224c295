"""Counts dead letters by their error."""

from __future__ import annotations

from dataclasses import dataclass

from sixfold.concurrency.repeat_filter import remove_values

GROUPS_MAX = 50
"""After this number of groups, a new message counts only by its error type."""
_MESSAGE_CHARS_MAX = 500


@dataclass
class ErrorGroup:
    """Dead letters with one error type, whose messages differ only in numbers and quoted values."""

    error: str
    """The type and the message. If the messages differ, `…` replaces their values."""
    first_number: int
    count: int = 0


class ErrorGroups:
    """The groups of one function's dead letters."""

    def __init__(self) -> None:
        self.count = 0
        self._groups: dict[tuple[str, str], ErrorGroup] = {}

    def add(self, number: int, error_type: str, message: str) -> None:
        """Counts a dead letter. Add the oldest first."""
        message = message[:_MESSAGE_CHARS_MAX]
        pattern = remove_values(message)
        if (error_type, pattern) not in self._groups and len(self._groups) >= GROUPS_MAX:
            pattern = message = "(other messages)"
        name = error_type.rpartition(".")[2]
        error = f"{name}: {message}"
        group = self._groups.setdefault((error_type, pattern), ErrorGroup(error, number))
        if group.error != error:
            group.error = f"{name}: {pattern}"
        group.count += 1
        self.count += 1

    def list_by_count(self) -> list[ErrorGroup]:
        """Returns the groups, the largest first."""
        return sorted(self._groups.values(), key=lambda group: -group.count)
