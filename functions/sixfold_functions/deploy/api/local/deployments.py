"""Operations that request, pause, resume and roll back deployments."""

from __future__ import annotations

import secrets

from msgspec.structs import replace

from sixfold.errors import UsageError
from sixfold_events.types.deploy import DeploymentChanged, DeploymentRequested, derive_deployment_id
from sixfold_functions.deploy import client, model
from sixfold_functions.deploy.api import configs, deployments
from sixfold_functions.deploy.api.request import Request
from sixfold_functions.shared.aws.operation import Access, local_operation

_SOURCE = "/cli"


@local_operation("RequestDeployment", Access.WRITE)
async def create(request: Request, *, deployment: DeploymentRequested) -> DeploymentChanged:
    """Requests a deployment as a pipeline does, and returns its first state.

    Unlike CreateDeployment, this can deploy an artifact, creates a missing group, and queues behind a running
    deployment.
    """
    if deployment.config:
        configs.resolve_name(request, deployment.config)
    return await _submit(request, deployment)


async def _submit(request: Request, deployment: DeploymentRequested) -> DeploymentChanged:
    await request.commit(
        deploymentId=deployment.deployment_id,
        applicationName=deployment.application,
        deploymentGroupName=deployment.group,
    )
    return await client.create(request.process, deployment, source=_SOURCE)


@local_operation("PauseDeployment", Access.WRITE)
async def pause(request: Request, *, deployment_id: str) -> None:
    """Pauses a running deployment."""
    deployment = (await client.read_history(request.process)).get(deployment_id)
    deployments.check_interruptible(deployment)
    if deployment.status in model.ENDED:
        raise UsageError(f"deployment {deployment_id} has already ended: {deployment.status}")
    if deployment.status == model.QUEUED:
        raise UsageError(
            f"deployment {deployment_id} has not started: it {deployment.reason}. Pause that one, or stop this"
        )
    await request.commit()
    await client.signal(request.process, deployment, "pause", source=_SOURCE)


@local_operation("ResumeDeployment", Access.WRITE)
async def resume(request: Request, *, deployment_id: str) -> None:
    """Resumes a paused deployment."""
    deployment = (await client.read_history(request.process)).get(deployment_id)
    if not deployment.paused or deployment.status in model.ENDED:
        raise UsageError(
            f"deployment {deployment_id} is {deployment.status}; expected one that is paused, Ready or Baking"
        )
    await request.commit()
    await client.signal(request.process, deployment, "resume", source=_SOURCE)


@local_operation("RollBackDeployment", Access.WRITE)
async def roll_back(request: Request, *, deployment_id: str, force: bool = False) -> DeploymentChanged:
    """Deploys the last good revision before that of an ended deployment. Returns the new deployment's first state.

    Without `force`, it raises UsageError if that would also replace a newer deployment of the group.
    """
    history = await client.read_history(request.process)
    bad = history.get(deployment_id)
    group = request.catalog.groups.get(bad.group_id)
    good = history.find_rollback_target(bad)
    if group is None or good is None:
        raise UsageError(f"no other revision has succeeded in group {bad.group!r} before {deployment_id}")
    newest = next(history.iter_changes(bad.group_id), bad)
    if newest.number > bad.number and newest.artifact != good.artifact and not force:
        raise UsageError(
            f"expected the newest deployment of group {group.name!r}, but {newest.deployment_id} (revision "
            f"{newest.revision[:12]}, {newest.status}) is newer than {deployment_id}. Roll that one back, or add --force "
            f"to replace it by revision {good.revision[:12]}"
        )
    fields = {name: getattr(good, name) for name in DeploymentRequested.__struct_fields__}
    rollback = replace(
        DeploymentRequested(**fields),
        deployment_id=derive_deployment_id(secrets.token_hex()),
        application=request.catalog.applications[group.application_id].name,
        group=group.name,
        creator="user",
        config="",
        ignore_application_stop_failures=True,
    )
    return await _submit(request, rollback)
