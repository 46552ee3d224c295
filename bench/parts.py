"""Selects and scales the parts of `make bench`."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Coroutine
from typing import Any

Part = Callable[..., Coroutine[Any, Any, dict[str, float]]]
GROUP = 500
"""Events that `make bench` publishes in one batch."""


def measures(*results: str) -> Callable[[Part], Part]:
    """Apply SIXFOLD_BENCH_ONLY and SIXFOLD_BENCH_SHARE to a part of `make bench` that measures `results`."""

    def decorate(part: Part) -> Part:
        @functools.wraps(part)
        async def scaled(bus: Any, directory: Any, *counts: Any) -> dict[str, float]:
            only = set(filter(None, os.environ.get("SIXFOLD_BENCH_ONLY", "").split(",")))
            prefix = "kafka_" if bus.url.startswith("kafka:") else ""
            if only and only.isdisjoint(prefix + name for name in results):
                return {}
            if counts and isinstance(counts[0], dict):
                share = float(os.environ.get("SIXFOLD_BENCH_SHARE") or 1)
                counts = ({name: max(1, round(count * share / GROUP)) * GROUP for name, count in counts[0].items()},)
            return await part(bus, directory, *counts)

        return scaled

    return decorate
