"""What a pipeline deploys, and where, is decided by the policies of its role."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest
from tests.functions.pipeline.local_system import World

from sixfold.testing import Harness
from sixfold_events.types.deploy import DeployCatalogChanged, DeploymentRequested
from sixfold_events.types.iam import RoleDefined

OPERATOR, ANN = "operator:bootstrap", "user:ann"
BUILD = """\
version: 1
on: {branches: ["**"]}
stages: [{name: deploy, actions: [{name: deploy, category: Deploy, application: web, group: production}]}]
"""
GROUP = "arn:aws:codedeploy:*:*:deploymentgroup:web/production"


def document(**statement: Any) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", **statement}})


def trust(pipeline: str, ref: str) -> str:
    return document(
        Principal={"Service": "codepipeline.amazonaws.com"},
        Action="sts:AssumeRole",
        Condition={
            "ArnLike": {"aws:SourceArn": f"arn:aws:codepipeline:*:*:{pipeline}"},
            "StringLike": {"codecommit:References": ref},
        },
    )


def role(pipeline: str, resource: str, ref: str = "*") -> RoleDefined:
    return RoleDefined(
        entry="role/deployer",
        name="deployer",
        trust_policy=trust(pipeline, ref),
        defined_at_ms=0,
        role_id="AROADEPLOYER",
        created_at_ms=0,
        policies={"own": document(Action="codedeploy:CreateDeployment", Resource=resource)},
    )


@pytest.mark.parametrize(
    ("pusher", "named", "defined", "refusal"),
    [
        (OPERATOR, False, None, None),
        ("user:,", False, None, "user is not an operator"),  # git removes punctuation at the end of a name
        (ANN, False, None, "user:ann is not an operator, and pipeline.yaml has no `role`"),
        (ANN, True, None, "there is no role deployer that trusts the pipeline web"),
        (ANN, True, role("web", GROUP), None),
        (ANN, True, role("web", GROUP.replace("production", "payroll")), "the policies of role deployer do not allow"),
        (ANN, True, role("payroll", GROUP), "there is no role deployer that trusts the pipeline web"),
        (ANN, True, role("*", GROUP), "the role deployer trusts all pipelines"),
        (ANN, True, role("web", GROUP, "refs/heads/main"), None),
        (
            ANN,
            True,
            role("web", GROUP, "refs/heads/release"),
            "there is no role deployer that trusts the pipeline web for",
        ),
        (OPERATOR, True, role("web", GROUP.replace("web", "payroll")), "the policies of role deployer do not allow"),
    ],
)
async def test_a_pipeline_deploys_what_its_role_may(
    harness: Harness, world: World, pusher: str, *, named: bool, defined: RoleDefined | None, refusal: str | None
) -> None:
    if defined is not None:
        await harness.publish(defined)
    await world.run(f"role: deployer\n{BUILD}" if named else BUILD, pusher=pusher)
    [execution] = await world.executions()
    assert len(await harness.emitted(DeploymentRequested)) == (refusal is None)
    assert execution.reason.startswith(f"deploy/deploy: {refusal}") if refusal else execution.status == "InProgress"


@pytest.mark.parametrize(("env", "allowed"), [("test", True), ("prod", False)])
async def test_a_policy_can_name_the_tags_of_the_group(harness: Harness, world: World, env: str, allowed: bool) -> None:
    condition = {"StringNotEquals": {"aws:ResourceTag/env": "prod"}}
    policy = document(Action="codedeploy:CreateDeployment", Resource="*", Condition=condition)
    group = {"applicationId": "1", "deploymentGroupName": "production", "tags": [{"Key": "env", "Value": env}]}
    await harness.publish(
        msgspec.structs.replace(role("web", GROUP), policies={"own": policy}),
        DeployCatalogChanged(entry="application/1", document='{"applicationName": "web", "applicationId": "1"}'),
        DeployCatalogChanged(entry="group/2", document=json.dumps(group)),
    )
    await world.run(f"role: deployer\n{BUILD}", pusher=ANN)
    assert len(await harness.emitted(DeploymentRequested)) == allowed
