"""What a pipeline deploys, and where, is decided by the policies of its role."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest
from tests.functions.pipeline.world import World, yaml

from sixfold.testing import Harness
from sixfold_events.types.deploy import DeployCatalogChanged, DeploymentRequested
from sixfold_events.types.iam import RoleDefined
from sixfold_events.types.pipeline import PipelineFailed
from sixfold_functions.policy import trust_policy
from sixfold_functions.policy.document import MalformedPolicyError

OPERATOR, ANN = "operator:bootstrap", "user:ann"
BUILD = yaml("mkdir dist; echo 1 > dist/a")
GROUP = "arn:aws:codedeploy:*:*:deploymentgroup:web/production"


def document(**statement: Any) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", **statement}})


def trust(pipeline: str) -> str:
    return document(
        Principal={"Service": "codepipeline.amazonaws.com"},
        Action="sts:AssumeRole",
        Condition={"ArnLike": {"aws:SourceArn": f"arn:aws:codepipeline:*:*:{pipeline}"}},
    )


def role(pipeline: str, resource: str) -> RoleDefined:
    return RoleDefined(
        entry="role/deployer",
        name="deployer",
        trust_policy=trust(pipeline),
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
        (OPERATOR, True, role("web", GROUP.replace("web", "payroll")), "the policies of role deployer do not allow"),
    ],
)
async def test_a_pipeline_deploys_what_its_role_may(
    harness: Harness, world: World, pusher: str, *, named: bool, defined: RoleDefined | None, refusal: str | None
) -> None:
    if defined is not None:
        await harness.publish(defined)
    await world.run(f"role: deployer\n{BUILD}" if named else BUILD, pusher=pusher)
    asked, failed = await harness.emitted(DeploymentRequested), await harness.emitted(PipelineFailed)
    assert (len(asked), len(failed)) == ((1, 0) if refusal is None else (0, 1))
    if refusal is not None:
        assert (failed[0].stage, failed[0].action) == ("deploy", "deploy")
        assert failed[0].reason.startswith(refusal)


@pytest.mark.parametrize(("env", "allowed"), [("test", True), ("prod", False)])
async def test_a_policy_can_name_the_tags_of_the_group(harness: Harness, world: World, env: str, allowed: bool) -> None:
    condition = {"StringNotEquals": {"aws:ResourceTag/env": "prod"}}
    policy = document(Action="codedeploy:CreateDeployment", Resource="*", Condition=condition)
    group = {"applicationId": "1", "deploymentGroupName": "production", "tags": [{"Key": "env", "Value": env}]}
    await harness.publish(
        msgspec.structs.replace(role("web", GROUP), policies={"own": policy}),
        DeployCatalogChanged(entry="application/1", document='{"applicationName": "web"}'),
        DeployCatalogChanged(entry="group/2", document=json.dumps(group)),
    )
    await world.run(f"role: deployer\n{BUILD}", pusher=ANN)
    assert len(await harness.emitted(DeploymentRequested)) == allowed


def test_a_role_that_every_pipeline_could_use_is_refused() -> None:
    """Whoever pushes to any repository could name it."""
    assert trust_policy.parse(trust("web"))
    for everybody in (trust("*"), document(Principal={"Service": trust_policy.PIPELINES}, Action="sts:AssumeRole")):
        with pytest.raises(MalformedPolicyError, match="trusts the pipelines of all repositories"):
            trust_policy.parse(everybody)
