"""The check `revisions` of `sixfold doctor`. It changes nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator

from sixfold.capability import Problem
from sixfold.process import Process
from sixfold_functions.deploy import catalog, client, model, owners
from sixfold_functions.shared import content_store
from sixfold_functions.shared.content_store import Owner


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
