"""Stops a function whose input was deleted before it was handled, unless that is known not to matter."""

from __future__ import annotations

import math
import shlex
from collections.abc import Callable, Container, Mapping

import structlog

from sixfold import topics
from sixfold.bus.base import Bus, Cleanup, Offsets, PositionError, TopicPartition, TopicSpec
from sixfold.declaration.functions import AnyFunction


def is_service(function: AnyFunction) -> bool:
    """Whether `function` belongs to a service of Sixfold. It runs unattended, so it continues after a loss."""
    return function.module.startswith("sixfold_functions.") and not function.raw_topics  # those run a user's handler


def format_rewind(function: AnyFunction) -> str:
    """Returns the command that accepts a loss of records or offsets."""
    return f"`sixfold rewind {shlex.quote(function.name)} --to remaining`"


class DeletionCheck:
    """Judges the deleted records that the consumers of one worker report."""

    def __init__(self, function: AnyFunction, bus: Bus, get_specs: Callable[[], Mapping[str, TopicSpec]]) -> None:
        self._function = function
        self._bus = bus
        self._get_specs = get_specs
        self._first_offsets: dict[TopicPartition, int] = {}
        """Where the function begins in partitions that it has not read before, and that have records."""

    async def note_assigned(
        self, bases: Mapping[TopicPartition, int], committed: Container[TopicPartition]
    ) -> set[TopicPartition]:
        """Returns the partitions that need an offset now: without one, a later deletion would leave no trace."""
        unread = [partition for partition in bases if partition not in committed]
        ranges = await self._bus.written_offsets(unread) if unread else {}
        empty = {partition for partition in unread if bases[partition] >= ranges[partition].end}
        self._first_offsets = {tp: offset for tp, offset in self._first_offsets.items() if tp not in bases}
        self._first_offsets |= {partition: bases[partition] for partition in unread if partition not in empty}
        return empty

    def check(self, deleted_ranges: Mapping[TopicPartition, Offsets]) -> None:
        """Raises PositionError for a loss. Call it before the records behind a range are used."""
        function = self._function
        for partition, (first, end) in deleted_ranges.items():
            spec = self._get_specs().get(partition.topic)
            is_compaction = spec is not None and spec.cleanup is Cleanup.COMPACT
            if is_compaction or partition.topic == topics.TICKS.name or self._first_offsets.get(partition) == first:
                continue
            problem = (
                f"expected offset {first} in {partition.topic}:{partition.partition}, found that it starts at {end}: up "
                f"to {end - first:,} records were deleted before they were handled"
            )
            if not (is_service(function) or self._are_expired(spec)):
                raise PositionError(
                    f"{function.name}: {problem}. Raise the topic's retention, and publish them again if you can. To "
                    f"continue without them: {format_rewind(function)}"
                )
            structlog.get_logger().warning(problem, action="input.deleted", function=function.name)

    def _are_expired(self, spec: TopicSpec | None) -> bool:
        """Whether `age_max_s` says that the handler must not get records as old as those that the topic deletes."""
        age_max_s = self._function.retry.age_max_s
        retention_ms = math.inf if spec is None or spec.retention_ms is None else spec.retention_ms
        return age_max_s is not None and age_max_s * 1000 <= retention_ms
