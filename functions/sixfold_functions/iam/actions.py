"""The actions that calls are checked for, and the types of resources that each action is checked on."""

from __future__ import annotations

import functools
import re

from sixfold_functions.shared.policy.wildcards import matches

SERVICES = ("cloudwatch", "codecommit", "codedeploy", "codepipeline", "iam", "kms", "lambda", "sts")
NO_RESOURCE = "*"
_ACTIONS_WITHOUT_OPERATION = (
    "codecommit:GitPull",
    "codecommit:GitPush",
    "iam:PassRole",
    "kafka-cluster:AlterGroup",
    "kafka-cluster:DescribeGroup",
    "kafka-cluster:ReadData",
    "kafka-cluster:WriteData",
    "kms:ReEncryptFrom",
    "kms:ReEncryptTo",
    "lambda:InvokeFunction",
    "s3:GetObject",
    "s3:PutObject",
    "sixfold:BuildImage",
    "sixfold:BuildNetwork",
    "sixfold:GetBuildLog",
    "sixfold:GitBypassProtection",
    "sixfold:GitForcePush",
    "sixfold:GitPostStatus",
    "sixfold:GitProtect",
    "sixfold:ReleaseModule",
    "sixfold:UseActionType",
    "sns:Publish",
    "sts:SetSourceIdentity",
    "sts:TagSession",
)
_OPERATIONS_WITHOUT_ACTION = frozenset({"kms:ReEncrypt", "lambda:Invoke"})
_RESOURCE_TYPES = {
    "cloudwatch:.*": "cloudwatch:alarm:",
    "codecommit:(ListRepositories|(Create|Delete|Get|List|Update)ApprovalRuleTemplate).*": NO_RESOURCE,
    "(codecommit:|sixfold:Git).*": "codecommit:",
    "codedeploy:.*(GitHub|ExternalId).*": NO_RESOURCE,
    "codedeploy:(.*Application.*|ListDeploymentGroups)": "codedeploy:application:",
    "codedeploy:.*DeploymentConfig.*": "codedeploy:deploymentconfig:",
    "codedeploy:.*OnPremisesInstance.*": "codedeploy:instance: codedeploy:instance/",
    "codedeploy:.*Resource": "codedeploy:application: codedeploy:deploymentgroup:",
    "codedeploy:.*": "codedeploy:deploymentgroup:",
    "codepipeline:(List(ActionTypes|Pipelines|RuleTypes|Webhooks)|.*Job(Details|.*Result)?)": NO_RESOURCE,
    "codepipeline:PollForThirdPartyJobs": NO_RESOURCE,
    "codepipeline:(Get|Update)ActionType": "codepipeline:actiontype: *",
    "(codepipeline:|sixfold:(Get)?Build|sixfold:UseActionType).*": "codepipeline:",
    "iam:SimulatePrincipalPolicy": "iam:user/ iam:role/",
    "iam:.*OpenIDConnectProvider.*": "iam:oidc-provider/",
    "iam:.*InstanceProfile(s|Tags)?": "iam:instance-profile/",
    "iam:.*Group(?!sForUser).*": "iam:group/",
    "iam:.*Role.*": "iam:role/",
    "iam:(?!.*User).*Polic.*": "iam:policy/",
    "iam:.*": "iam:user/",
    "kafka-cluster:.*Data": "kafka:topic/",
    "kafka-cluster:.*Group": "kafka:group/",
    "kms:(GenerateRandom|ListKeys|ListRetirableGrants|.*CustomKeyStores?)": NO_RESOURCE,
    "kms:ListAliases": "kms:key/ *",
    "kms:.*Alias": "kms:alias/ kms:key/",
    "kms:.*": "kms:key/",
    "lambda:(ListFunctions|CreateEventSourceMapping|ListEventSourceMappings)": NO_RESOURCE,
    "lambda:.*EventSourceMapping": "lambda:event-source-mapping:",
    "lambda:.*(Resource|Tags)": "lambda:function: lambda:event-source-mapping:",
    "lambda:.*|sixfold:ReleaseModule": "lambda:function:",
    "s3:.*": "s3:",
    "sns:.*": "sns:",
    "sts:GetFederationToken": "sts:federated-user/",
    "sts:AssumeRole.*": "iam:role/",
    "sts:(TagSession|SetSourceIdentity)": "iam:role/ sts:federated-user/",
}
"""The first expression that matches an action gives its types. A type is `SERVICE:PREFIX`, with the start of the ARN's
last part. A test compares this with the permissions that the services declare."""
TYPES = frozenset(" ".join(_RESOURCE_TYPES.values()).split()) - {NO_RESOURCE}


@functools.lru_cache(maxsize=4096)
def expand(pattern: str) -> list[str]:
    """Returns the actions that `pattern` matches, in their usual spelling."""
    return [action for action in list_all() if matches(action, pattern, ignore_case=True)]


@functools.cache
def list_resource_types(action: str) -> list[str]:
    """Returns the types of resources that `action` is checked on."""
    matching = (types for expression, types in _RESOURCE_TYPES.items() if re.fullmatch(expression, action))
    return next(matching, NO_RESOURCE).split()


@functools.cache
def list_all() -> tuple[str, ...]:
    """Returns all actions."""
    import botocore.session  # slow to import

    session = botocore.session.Session()
    operations = {
        f"{service}:{name}" for service in SERVICES for name in session.get_service_model(service).operation_names
    }
    return (*sorted(operations - _OPERATIONS_WITHOUT_ACTION), *_ACTIONS_WITHOUT_OPERATION)
