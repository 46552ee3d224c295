"""Runs the seeds of a model: a generated test that compares real code with a simple computation.

A model is a module of this package with `async def check(seed: int, bus: str) -> object`. `bus` is the URL for a
`Harness`. The function raises if the results are wrong, and otherwise returns the history of the run. On the embedded
log it runs on virtual time, and the history must depend only on the seed. On Kafka, many seeds run concurrently, so
each call needs its own topics and groups.

A model may have `MUTATIONS`: by name, functions that return a context in which the code is broken on purpose.
It may have `summarize(histories) -> str`, whose result follows a run of many seeds.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from sixfold.testing import simulation

EMBEDDED = "embedded:"
CONCURRENCY = 8
"""Seeds that run at the same time on Kafka. More are slower, because each client reads the metadata of all topics."""

Check = Callable[[int, str], Coroutine[Any, Any, object]]


def load(model: str) -> Check:
    check: Check = importlib.import_module(f"tests.models.{model}").check
    return check


def load_mutations(model: str) -> dict[str, Callable[[], contextlib.AbstractContextManager[object]]]:
    return getattr(importlib.import_module(f"tests.models.{model}"), "MUTATIONS", {})


def load_summarizer(model: str) -> Callable[[list[Any]], str] | None:
    return getattr(importlib.import_module(f"tests.models.{model}"), "summarize", None)


def simulate(model: str, seed: int, mutation: str = "") -> object:
    """Runs one seed on the embedded log, and returns its history."""
    try:
        with load_mutations(model)[mutation]() if mutation else contextlib.nullcontext():
            return simulation.run(load(model)(seed, EMBEDDED), seed=seed)
    except Exception as error:
        options = f"FIRST={seed} SEEDS=1" + (f" MUTATION={mutation}" if mutation else "")
        error.add_note(f"Repeat it with: make simulate MODEL={model} {options}")
        raise


async def run_on_kafka(model: str, seeds: Iterable[int], bootstrap: str) -> dict[int, Exception]:
    """Runs `seeds` in real time. Returns the error of each seed that failed."""
    check = load(model)
    remaining = iter(seeds)
    failures: dict[int, Exception] = {}

    async def run_remaining() -> None:
        for seed in remaining:
            try:
                await check(seed, f"kafka://{bootstrap}")
            except Exception as error:
                error.add_note(f"Repeat it with: make simulate MODEL={model} FIRST={seed} SEEDS=1 BUS=kafka")
                failures[seed] = error

    await asyncio.gather(*(run_remaining() for _ in range(CONCURRENCY)))
    return failures
