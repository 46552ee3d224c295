"""The check of policies knows which actions and resources belong together."""

from __future__ import annotations

import json
import re
from unittest import mock

import pytest

from sixfold.gateway import permissions
from sixfold_functions.deploy.api.service import CLOUDWATCH, CODEDEPLOY
from sixfold_functions.git.api.service import CODECOMMIT
from sixfold_functions.iam import actions, policy_check
from sixfold_functions.iam.api import service as iam_service
from sixfold_functions.iam.api.operation import OperationRequest
from sixfold_functions.iam.directory import Directory
from sixfold_functions.iam.sts import service as sts_service
from sixfold_functions.kms.access import declarations
from sixfold_functions.kms.operations import table
from sixfold_functions.pipeline.api.service import CODEPIPELINE
from sixfold_functions.serverless.api.service import LAMBDA
from sixfold_functions.shared.policy import document

KEY = "arn:aws:kms:local:000000000000:key/0a1b2c3d-0000-4000-8000-000000000000"
ALIAS = "arn:aws:kms:local:000000000000:alias/stash"
WEB = "arn:aws:codecommit:local:000000000000:web"


def list_declared() -> list[tuple[str, str]]:
    """Returns the (action, resource) of each permission that an operation declares."""
    declared = [*map(declarations.get_declaration, table.OPERATIONS), *sts_service.DECLARATIONS.values()]
    for api in (CLOUDWATCH, CODECOMMIT, CODEDEPLOY, CODEPIPELINE, LAMBDA):
        declared += api.declarations.values()
    needed = [permission for permission in declared if isinstance(permission, permissions.Permission)]
    pairs = [(action, arn) for permission in needed for action in permission.actions for arn in permission.resources]
    names = ("UserName", "GroupName", "RoleName", "PolicyName", "InstanceProfileName", "AccessKeyId")
    parameters = dict.fromkeys(names, "a") | {
        "PolicyArn": "arn:aws:iam::000000000000:policy/a",
        "PolicySourceArn": "arn:aws:iam::000000000000:role/a",
        "OpenIDConnectProviderArn": "arn:aws:iam::000000000000:oidc-provider/a",
        "Url": "https://a",
    }
    request = OperationRequest(parameters, Directory(), mock.Mock(), 0, bytes, str, "")
    return pairs + [(f"iam:{name}", operation.resource(request)) for name, operation in iam_service.OPERATIONS.items()]


def test_each_action_has_the_resource_types_that_its_operation_declares() -> None:
    pairs = list_declared()
    assert len(pairs) > 300
    wrong = []
    for action, arn in pairs:
        types = actions.list_resource_types(action)
        if arn == permissions.NO_RESOURCE:
            if actions.NO_RESOURCE not in types:
                wrong.append((action, arn))
            continue
        service, name = re.fullmatch(r"arn:aws:(\w+):(?:[^:]*:(?:\d{12}|\*)|\*):(.*)", arn).groups()
        if not f"{service}:{name}".startswith(tuple(types)):
            wrong.append((action, arn))
    assert wrong == []


@pytest.mark.parametrize(
    ("action", "resource", "denies", "allows"),
    [
        ("kms:Decrypt", ALIAS, 1, 1),
        ("kms:Decrypt", "arn:aws:kms:*:*:alias/*", 1, 1),
        ("kms:Decrypt", "arn:aws:kms:*:*:key/stash", 1, 1),
        ("kms:Decrypt", [KEY, ALIAS], 1, 0),
        (["kms:Decrypt", "kms:DeleteAlias"], ALIAS, 1, 0),
        ("kms:Decrpt", "*", 1, 1),
        ("kms:ListKeys", KEY, 1, 1),
        ("kms:*", WEB, 1, 1),
        ("codecommit:ListRepositories", WEB, 1, 1),
        ("iam:DeleteUser", "arn:aws:iam::*:role/*", 1, 1),
        ("sts:AssumeRole", "arn:aws:sts::*:assumed-role/admin/*", 1, 1),
        ("codedeploy:CreateDeployment", "arn:aws:codedeploy:*:*:application:web", 1, 1),
        ("lambda:InvokeFunction", "arn:aws:lambda:local:000000000000:orders", 1, 1),
        ("logs:PutLogEvents", "*", 1, 0),
        ("lambda:InvokeFunction", "arn:aws:lambda:*:*:orders", 0, 0),
        ("kms:*", ALIAS, 0, 0),
        (["kms:Decrypt", "codecommit:GitPull"], [KEY, WEB], 0, 0),
        ("iam:*AccessKey*", "arn:aws:iam::*:user/${aws:username}", 0, 0),
        ("kafka-cluster:ReadData", "arn:aws:kafka:local:000000000000:topic/kms.*", 0, 0),
    ],
)
def test_parts_of_a_deny_and_a_whole_allow_are_reported(action, resource, denies, allows) -> None:
    for effect, count in (("Deny", denies), ("Allow", allows)):
        statement = {"Effect": effect, "Action": action, "Resource": resource}
        policy = document.parse_permission_policy(json.dumps({"Version": document.VERSION, "Statement": statement}))
        assert len(policy_check.check_policy(policy)) == count, effect


def test_a_key_policy_applies_only_to_its_own_key() -> None:
    for resource, count in (("*", 0), (KEY, 0), (KEY.replace("0a1b", "ffff"), 1), (ALIAS, 1)):
        statement = {"Effect": "Deny", "Principal": "*", "Action": "kms:*", "Resource": resource}
        policy = document.parse_key_policy(json.dumps({"Statement": statement}))
        assert len(policy_check.check_policy(policy, KEY)) == count, resource
