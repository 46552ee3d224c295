"""Metrics of deployments on the gateway's `/metrics`. They are computed from the history at each scrape."""

from __future__ import annotations

import functools
from collections import Counter

from sixfold import clock as clocks
from sixfold.process import Process
from sixfold.telemetry.metrics import Metric, Sample, Source
from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.api import revisions

DEPLOYMENTS = Metric("sixfold_deployments", "gauge", "Deployments by status, among the most recent 20,000.")
INSTANCES = Metric("sixfold_deployment_instances", "gauge", "Instances of the running deployments, by their status.")
DURATION = Metric(
    "sixfold_deployment_duration_seconds",
    "gauge",
    "How long the newest requested deployment of a group took, or has taken so far; with its status.",
)
METRICS = (DEPLOYMENTS, INSTANCES, DURATION)


def source(process: Process) -> Source:
    """Returns the `Source` from which the gateway's `/metrics` gets the metrics of deployments."""
    return Source(METRICS, functools.partial(_samples, process))


async def _samples(process: Process) -> list[Sample]:
    known = await catalog.read(process)
    groups, applications = known.all("group"), known.all("application")
    deployments = Counter(dict.fromkeys((*model.NEXT, *model.ENDED), 0))
    instances = Counter(dict.fromkeys((model.PENDING, model.IN_PROGRESS, model.READY, *model.TARGET_ENDED), 0))
    newest: dict[str, DeploymentChanged] = {}
    for each in (await client.history(process)).newest_first():
        deployments[each.status] += 1
        if each.status not in model.ENDED:
            instances.update(each.targets)
        # A rollback that succeeds must not hide the failure before it.
        if each.group_id in groups and each.status != model.QUEUED and not revisions.is_repair(each):
            newest.setdefault(each.group_id, each)
    samples = [Sample(DEPLOYMENTS.name, {"status": status}, count) for status, count in deployments.items()]
    samples += [Sample(INSTANCES.name, {"status": status}, count) for status, count in instances.items()]
    for group_id, each in newest.items():
        group = groups[group_id]
        application = applications.get(group["applicationId"], {}).get("applicationName", each.application)
        until_ms = each.changed_at_ms if each.status in model.ENDED else clocks.now_ms(process.clock)
        labels = {"application": application, "group": group["deploymentGroupName"], "status": each.status}
        samples.append(Sample(DURATION.name, labels, max(0, until_ms - each.created_at_ms) / 1000))
    return samples
