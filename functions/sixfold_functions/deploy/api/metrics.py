"""Metrics of deployments on the gateway's `/metrics`. They are computed from the history at each scrape."""

from __future__ import annotations

import functools
from collections import Counter

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.telemetry.metrics import Metric, MetricSource, Sample
from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy import catalog, client, model

DEPLOYMENTS = Metric("sixfold_deployments", "gauge", "Deployments by status, among the most recent 20,000.")
INSTANCES = Metric("sixfold_deployment_instances", "gauge", "Instances of the running deployments, by their status.")
DURATION = Metric(
    "sixfold_deployment_duration_seconds",
    "gauge",
    "How long the newest requested deployment of a group took, or has taken so far; with its status.",
)
METRICS = (DEPLOYMENTS, INSTANCES, DURATION)


def create_source(process: Process) -> MetricSource:
    """Returns the `MetricSource` from which the gateway's `/metrics` gets the metrics of deployments."""
    return MetricSource(METRICS, functools.partial(_collect_samples, process))


async def _collect_samples(process: Process) -> list[Sample]:
    deploy_catalog = await catalog.read(process)
    groups = deploy_catalog.groups
    deployments = Counter(dict.fromkeys((*model.NEXT, *model.ENDED), 0))
    instances = Counter(dict.fromkeys((model.PENDING, model.IN_PROGRESS, model.READY, *model.TARGET_ENDED), 0))
    newest: dict[str, DeploymentChanged] = {}
    for deployment in (await client.read_history(process)).list_newest_first():
        deployments[deployment.status] += 1
        if deployment.status not in model.ENDED:
            instances.update(deployment.targets)
        # A rollback that succeeds must not hide the failure before it.
        if deployment.group_id in groups and deployment.status != model.QUEUED and not model.is_repair(deployment):
            newest.setdefault(deployment.group_id, deployment)
    samples = [Sample(DEPLOYMENTS.name, {"status": status}, count) for status, count in deployments.items()]
    samples += [Sample(INSTANCES.name, {"status": status}, count) for status, count in instances.items()]
    for group_id, deployment in newest.items():
        application, _ = deploy_catalog.get_current_names(deployment)
        until_ms = deployment.changed_at_ms if deployment.status in model.ENDED else clocks.now_ms(process.clock)
        labels = {"application": application, "group": groups[group_id].name, "status": deployment.status}
        samples.append(Sample(DURATION.name, labels, max(0, until_ms - deployment.created_at_ms) / 1000))
    return samples
