"""The partition numbers that a canary gets. Free of I/O."""

from __future__ import annotations

from sixfold_functions.serverless.model import Canary


def count_partitions(weight: float, partition_count: int) -> int:
    """Returns how many of `partition_count` partitions are the share `weight`.

    A weight above 0 gets at least one. A weight below 1 leaves one to the old version, unless there is only one.
    """
    if weight <= 0:
        return 0
    limit = partition_count if weight >= 1 else partition_count - 1
    return max(1, min(limit, round(weight * partition_count)))


def select_partitions(canary: Canary, partition_count: int) -> frozenset[int]:
    """Returns the partition numbers of `canary`: those that it names, or else the lowest ones, by its weight."""
    return frozenset(canary.partitions or range(count_partitions(canary.weight, partition_count)))
