"""Decides whether a pipeline may deploy to a deployment group, based on the role in `pipeline.yaml`.

The role must trust `codepipeline.amazonaws.com` for this pipeline (`aws:SourceArn`) and allow
`codedeploy:CreateDeployment` on the deployment group. Without a role, pushes by operators can deploy to every group,
and other pushes to none.

Source: AWS CodePipeline User Guide, "Cross-service confused deputy prevention"; AWS CodeDeploy User Guide, "CodeDeploy
permissions reference".
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types.deploy import DeployCatalogChanged, DeploymentRequested
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline.model import Execution

ACTION = "codedeploy:CreateDeployment"


class GroupTags:
    """The tags of deployment groups, which policies can name in conditions. A resource of a handler."""

    def __init__(self, process: Process) -> None:
        self._entries: dict[str, dict[str, Any]] = {}
        self._view = process.follower("deploy.catalog", self._apply)

    def _apply(self, event: Event) -> None:
        if isinstance(event, DeployCatalogChanged) and event.entry.startswith(("application/", "group/")):
            self._entries[event.entry] = json.loads(event.document or "{}")

    async def context_of(self, request: DeploymentRequested) -> dict[str, tuple[str, ...]]:
        """Returns the condition keys `aws:ResourceTag/…` of the request's group."""
        await self._view.catch_up()
        return {
            f"aws:ResourceTag/{tag['Key']}": (tag.get("Value", ""),)
            for group in self._entries.values()
            if group.get("deploymentGroupName") == request.group
            and self._entries.get(f"application/{group['applicationId']}", {}).get("applicationName")
            == request.application
            for tag in group.get("tags", ())
        }

    async def close(self) -> None:
        """Stops reading the topic."""
        await self._view.close()


def is_free(execution: Execution) -> bool:
    """Returns whether `execution` may deploy without a policy check."""
    return execution.is_operators and not _role(execution)


def refusal(
    directory: iam.Directory,
    execution: Execution,
    request: DeploymentRequested,
    context: Mapping[str, tuple[str, ...]],
    now_s: float,
) -> str:
    """Returns why `execution` may not make this deployment and how to fix that; empty if it may."""
    name, pipeline = _role(execution), execution.pipeline
    target = (
        f"arn:aws:codedeploy:{account.REGION}:{account.ACCOUNT}:deploymentgroup:{request.application}/{request.group}"
    )
    if not name:
        return (
            f"{execution.pusher} is not an operator, and pipeline.yaml has no `role`. Create a role that allows {ACTION} "
            f"on {target} with `sixfold role create NAME --for-pipeline {pipeline} --policy FILE`, and add `role: NAME` "
            "to pipeline.yaml"
        )
    try:
        session = iam.session_for_pipeline(directory, name, pipeline, now_s)
    except iam.IamApiError:
        return (
            f"there is no role {name} that trusts the pipeline {pipeline}; create it with "
            f"`sixfold role create {name} --for-pipeline {pipeline} --policy FILE`"
        )
    if iam.permits(directory, session, ACTION, target, context, now_s).allowed:
        return ""
    return f"the policies of role {name} do not allow {ACTION} on {target}; an operator can change them"


def _role(execution: Execution) -> str:
    return execution.definition.role if execution.definition else ""
