"""Finds the released functions that `sixfold pause` has stopped. Their workers run, but handle no events."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from sixfold.process import Process
from sixfold.worker.control.pause import PauseReader


async def list_paused(process: Process, functions: Sequence[str]) -> tuple[str, ...]:
    """Returns those of `functions` that are paused now. Raises BusError."""
    pauses = await process.resources.get(PauseReader)
    results = await asyncio.gather(*map(pauses.is_paused, functions))
    return tuple(name for name, is_paused in zip(functions, results, strict=True) if is_paused)
