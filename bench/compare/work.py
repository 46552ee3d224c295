"""Decorators for functions that measure. `log_work` logs how many operations a function did, and when.

`make compare` divides the CPU time of that period by the number of operations.
"""

from __future__ import annotations

import functools
import json
import os
import time
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
LOG = "SIXFOLD_BENCH_OPERATIONS"
"""Environment variable with the path of the log."""
Part = Callable[..., Coroutine[Any, Any, dict[str, float]]]
WRAPPING_S = 3.0
"""`bench/kms/wrapping.py` counts for so long."""
GROUP = 500
"""Events that `make bench` publishes in one batch."""
WARM_UP_SHARE = 0.3
"""Part of the latency measurement that is left out: other processes still start."""


class Work(NamedTuple):
    """Operations between two times of the monotonic clock."""

    keys: str
    """Pattern of the results that these operations belong to."""
    operations: float
    begin_s: float
    end_s: float
    client_cpu_s: float = 0.0
    """CPU time of the clients, if only the server is measured."""


class Call(NamedTuple):
    """When a measuring function ran, and the CPU time of its process meanwhile."""

    begin_s: float
    end_s: float
    cpu_s: float

    def last(self, keys: str, operations: float, seconds: float) -> Work:
        """Return operations of the last `seconds` of the call."""
        return Work(keys, operations, self.end_s - seconds, self.end_s)


def _bus(bus: Any) -> str:
    return "kafka_" if bus.url.startswith("kafka:") else ""


def _handled(call: Call, per_s: float, lab: Any, side: str, work: Any, **_: Any) -> Work | None:
    keys = {
        "noop": "noop_vs_*",
        "two_topics": "two_topics_vs_one",
        "batch": "batch_vs_*",
        "keyed": "keyed_io_vs_*",
        "transform": "eos_per_s",
    }
    if side != "ours" or work.mode not in keys:
        return None
    count = work.count - work.warm
    return call.last(keys[work.mode], count, count / per_s)


def _published(call: Call, per_s: float, lab: Any, side: str, mode: str) -> Work | None:
    count = lab.scale.records(240_000) * 0.9
    return call.last("publish_vs_*", count, count / per_s) if side == "ours" else None


def _data_keys(call: Call, took_s: float, clients: Any) -> Work | None:
    is_ours = clients.job.access_key != "testing"  # moto's
    return Work("gdk_*", len(clients.blobs), call.begin_s, call.end_s, call.cpu_s) if is_ours else None


def _wrapped(call: Call, measured: Any, *command: str, **_: Any) -> Work | None:
    is_wrapping = command[-1].endswith("wrapping")
    return call.last("wrap_per_s", measured["per_s"] * WRAPPING_S, WRAPPING_S) if is_wrapping else None


MEASUREMENTS: dict[str, Callable[..., Work | None]] = {
    "publish_batch": lambda call, _, bus, count: Work(f"{_bus(bus)}publish_batch_per_s", count, *call[:2]),
    "publish_awaited": lambda call, _, bus, count: Work(f"{_bus(bus)}publish_awaited_per_s", count, *call[:2]),
    "consume": lambda call, measured, bus, directory, count: Work(
        f"{_bus(bus)}consume_per_s", count, call.begin_s, call.begin_s + count / measured["per_s"]
    ),
    "latency": lambda call, _, bus, count: call.last(
        f"{_bus(bus)}publish_to_handler_*",
        count * (1 - WARM_UP_SHARE),
        (call.end_s - call.begin_s) * (1 - WARM_UP_SHARE),
    ),
    "append": lambda call, latencies, writer, tasks, **_: Work(
        f"{_bus(writer.bus)}append_*_{tasks}", len(latencies), *call[:2]
    ),
    "replica_lag": lambda call, measured, ours, seconds, **_: call.last(
        "replica_lag_*", len(measured.lags_ms), seconds
    ),
    "recovery": lambda call, took_s, *_, **__: call.last("recovery_s", 1, took_s),
    "restore": lambda call, *_, **__: Work("restore_1gb_s", 1, *call[:2]),
    "restart": lambda call, took_s, url, *_: call.last(f"restart_s_{url.partition(':')[0]}", 1, took_s),
    "handled": _handled,
    "published": _published,
    "data_keys": _data_keys,
    "wrapped": _wrapped,
}
"""How to get the `Work` of each measuring function from its call, result and arguments."""


def _log(path: str, work: Work | None) -> None:
    if work:
        with open(path, "a") as log:
            log.write(json.dumps(work) + "\n")


def log_work(measurement: str) -> Callable[[Callable[P, Coroutine[Any, Any, T]]], Callable[P, Coroutine[Any, Any, T]]]:
    """Log the `Work` of the decorated function if `SIXFOLD_BENCH_OPERATIONS` is set."""

    def decorate(function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        @functools.wraps(function)
        async def wrapper(*arguments: P.args, **keywords: P.kwargs) -> T:
            begin_s = time.monotonic()
            cpu_s = time.process_time()
            result = await function(*arguments, **keywords)
            if path := os.environ.get(LOG):
                call = Call(begin_s, time.monotonic(), time.process_time() - cpu_s)
                _log(path, MEASUREMENTS[measurement](call, result, *arguments, **keywords))
            return result

        return wrapper

    return decorate


def measures(*results: str) -> Callable[[Part], Part]:
    """Apply SIXFOLD_BENCH_ONLY and SIXFOLD_BENCH_SHARE to a part of `make bench` that measures `results`."""

    def decorate(part: Part) -> Part:
        @functools.wraps(part)
        async def scaled(bus: Any, directory: Any, *counts: Any) -> dict[str, float]:
            only = set(filter(None, os.environ.get("SIXFOLD_BENCH_ONLY", "").split(",")))
            if only and only.isdisjoint(_bus(bus) + name for name in results):
                return {}
            if counts and isinstance(counts[0], dict):
                share = float(os.environ.get("SIXFOLD_BENCH_SHARE") or 1)
                counts = ({name: max(1, round(count * share / GROUP)) * GROUP for name, count in counts[0].items()},)
            return await part(bus, directory, *counts)

        return scaled

    return decorate
