"""What a pipeline deploys, and where, is decided by the policies of its role."""

from __future__ import annotations

import msgspec
import pytest
from tests.cloud.pipeline.local_system import World, role

from sixfold.testing import Harness
from sixfold_events.types.deploy import DeploymentRequested
from sixfold_events.types.iam import IamCallRecorded, RoleDefined
from sixfold_functions.deploy import catalog as deploy_catalog

pytestmark = pytest.mark.slow

OPERATOR = "operator:bootstrap"
ANN = "user:ann"
BUILD = """\
version: 1
on: {branches: ["**"]}
stages: [{name: deploy, actions: [{name: deploy, category: Deploy, application: web, group: production}]}]
"""
DEPLOY = {"Action": "codedeploy:CreateDeployment", "Resource": "*"}
NO_ROLE = "there is no role deployer that trusts the pipeline web"
GROUP = "arn:aws:codedeploy:*:*:deploymentgroup:web/production"


def deployer(pipeline: str = "web", resource: str = GROUP, ref: str = "*") -> RoleDefined:
    return role("deployer", {**DEPLOY, "Resource": resource}, pipeline=pipeline, ref=ref)


@pytest.mark.parametrize(
    ("pusher", "names_role", "defined", "rejection"),
    [
        (OPERATOR, False, None, None),
        ("user:,", False, None, "user is not an operator"),  # git removes punctuation at the end of a name
        (ANN, False, None, "user:ann is not an operator, and pipeline.yaml has no `role`"),
        (ANN, True, None, NO_ROLE),
        (ANN, True, deployer(), None),
        (ANN, True, deployer("web", GROUP.replace("production", "pay")), "the policies of role deployer do not allow"),
        (ANN, True, deployer("payroll"), NO_ROLE),
        (ANN, True, deployer("*"), "the role deployer trusts all pipelines"),
        (ANN, True, deployer(ref="refs/heads/main"), None),
        (ANN, True, deployer(ref="refs/heads/release"), f"{NO_ROLE} for"),
        (OPERATOR, True, deployer("web", GROUP.replace("web", "pay")), "the policies of role deployer do not allow"),
    ],
)
async def test_a_pipeline_deploys_what_its_role_may(
    harness: Harness, world: World, pusher: str, *, names_role: bool, defined: RoleDefined | None, rejection: str | None
) -> None:
    if defined is not None:
        await harness.publish(defined)
    await world.run(f"role: deployer\n{BUILD}" if names_role else BUILD, pusher=pusher)
    [execution] = await world.executions()
    assert len(await harness.emitted(DeploymentRequested)) == (rejection is None)
    if names_role and rejection is None:  # otherwise the role would look unused
        assumed = [call.resource for call in await harness.emitted(IamCallRecorded) if call.action == "AssumeRole"]
        assert set(assumed) == {"arn:aws:iam::000000000000:role/deployer"}
    assert execution.reason.startswith(f"deploy/deploy: {rejection}") if rejection else execution.status == "InProgress"


@pytest.mark.parametrize(("env", "allowed"), [("test", True), ("prod", False)])
async def test_a_policy_can_name_the_tags_of_the_group(harness: Harness, world: World, env: str, allowed: bool) -> None:
    condition = {"StringNotEquals": {"aws:ResourceTag/env": "prod"}}
    application = deploy_catalog.new_application("web", "1", 0)
    group = msgspec.structs.replace(deploy_catalog.new_group("1", "production", "2"), tags={"env": env})
    await harness.publish(
        role("deployer", {**DEPLOY, "Condition": condition}),
        deploy_catalog.STORE.to_event(deploy_catalog.APPLICATIONS.put("1", application)),
        deploy_catalog.STORE.to_event(deploy_catalog.GROUPS.put("2", group)),
    )
    await world.run(f"role: deployer\n{BUILD}", pusher=ANN)
    assert len(await harness.emitted(DeploymentRequested)) == allowed
