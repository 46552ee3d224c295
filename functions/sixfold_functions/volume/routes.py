"""Adds the metrics of volumes to the gateway's path `/metrics`."""

from __future__ import annotations

import functools

from sixfold.gateway.routes import Gateway, Route
from sixfold.telemetry.metrics import MetricSource
from sixfold_functions.volume import metrics


def routes(gateway: Gateway) -> list[Route]:
    """Registers the metrics. Returns an empty list, because the capability has no path of its own."""
    collect_samples = functools.partial(metrics.collect_samples, gateway.process)
    gateway.sources.append(MetricSource(metrics.METRICS, collect_samples))
    return []
