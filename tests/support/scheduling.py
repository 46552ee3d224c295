"""Distributes the quick tests over pytest's processes."""

from __future__ import annotations

from xdist.scheduler import LoadFileScheduling  # type: ignore[import-untyped]


class OneBrokerScheduling(LoadFileScheduling):  # type: ignore[misc]  # xdist has no types
    """Gives all tests on Kafka to one process, and the other tests of each file to any one process.

    Each process that runs a test on Kafka starts its own broker, which uses CPU time also while it is idle. The
    scheduler sees no markers, so it goes by the word `kafka` in a test's id.
    """

    def _split_scope(self, nodeid: str) -> str:
        path, _, _ = nodeid.partition("::")
        return "kafka" if "kafka" in nodeid else path
