"""The checks `revisions` and `deployments`. They change nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator

from sixfold.capability import Problem
from sixfold.process import Process
from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy import catalog, client, model, owners
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import Owner


async def check_revisions(process: Process) -> AsyncIterator[Problem]:
    """Finds groups that have lost their last good revision, which new instances and automatic rollbacks get."""
    if not await process.require_bus().topics([catalog.STORE.topic.name]):
        return
    objects = content_store.get_store(process.data_dir)
    for group in list((await catalog.read(process)).groups.values()):
        deployments = (await client.read_history(process)).list_newest_first(group.id)
        succeeded = (deployment for deployment in deployments if deployment.status == model.SUCCEEDED)
        good = next((deployment for deployment in succeeded if not model.is_repair(deployment)), None)
        if good and not objects.has(Owner(owners.APPLICATION, group.application_id), good.artifact):
            yield Problem(
                f"the revision of deployment {good.deployment_id}, which {good.application}/{good.group} runs, is not "
                f"in {objects.directory}; new instances and rollbacks to it fail",
                "run its pipeline again, or upload and deploy it again",
            )


def is_waiting(deployment: DeploymentChanged) -> bool:
    """Whether an active deployment waits for a person."""
    return deployment.paused or deployment.status == model.READY


async def check_deployments(process: Process) -> AsyncIterator[Problem]:
    """Finds deployments that wait for a person."""
    if not await process.require_bus().count_partitions([DeploymentChanged.__event__.topic]):
        return
    for deployment in list(filter(is_waiting, (await client.read_history(process)).active.values())):
        deployment_id = deployment.deployment_id
        cause = "waits for the traffic to be switched"
        consequence = "it stops at the end of its waiting time, and the old instances keep the traffic"
        if deployment.paused:
            cause = "is paused"
            consequence = "it stays half done, and the later deployments of its group wait"
        yield Problem(
            f"{deployment_id} of the revision {deployment.revision[:12]} {cause}",
            f"`sixfold deploy resume {deployment_id}`, or `sixfold deploy stop {deployment_id}`",
            is_warning=True,
            status="paused" if deployment.paused else "waiting",
            subject=f"Deployment to {deployment.application}/{deployment.group}",
            consequence=consequence,
            since_ms=deployment.changed_at_ms,
            panel="deployments",
            query={"id": deployment_id},
        )
