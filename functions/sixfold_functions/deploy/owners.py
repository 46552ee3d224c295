"""The owners of revisions in the object store.

An application owns what was deployed to it. A requester hands a new artifact over by storing it for the deployment's
id. The application becomes an owner when that deployment is prepared.
"""

from __future__ import annotations

import contextlib

from sixfold.process import Process
from sixfold_events.types.deploy import DeploymentSpec
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import ObjectNotFoundError, Owner

APPLICATION = "application"
DEPLOYMENT = "deployment"
BUCKET = "sixfold"
"""The name of the system's object store in an S3 location. The key is an artifact's digest."""


def build_deployment_owner(deployment_id: str) -> Owner:
    """Returns the owner for which a requester stores an artifact, before it publishes `DeploymentRequested`."""
    return Owner(DEPLOYMENT, deployment_id)


async def take_over(process: Process, spec: DeploymentSpec, application: Owner) -> None:
    """Makes the application an owner of the artifact that was stored for this deployment, if there is one."""
    with contextlib.suppress(ObjectNotFoundError):
        objects = content_store.get_store(process.data_dir)
        await objects.share(build_deployment_owner(spec.deployment_id), spec.artifact, application)
