"""The types of actions and rules: those that Sixfold runs, and custom ones.

Source of the properties: AWS CodePipeline User Guide, "Action structure reference" and "Rule structure reference".
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.pipeline.api import tags
from sixfold_functions.pipeline.api.request import CodePipelineRequest, check_limit
from sixfold_functions.pipeline.build import buildspec
from sixfold_functions.pipeline.catalog import (
    ACTION_TYPES,
    TAGS,
    ActionType,
    ArtifactCounts,
    Catalog,
    ConfigurationProperty,
)
from sixfold_functions.shared.aws.operation import Access, Operation, Result

CUSTOM_TYPES_MAX = 1000
_ID = ("owner", "category", "provider", "version")
_BUILD = " ".join(buildspec.CONFIGURATION)
_CODEBUILD = f"ProjectName PrimarySource BuildspecOverride EnvironmentVariables {_BUILD}"
_BUILT_IN_TABLE = (
    # Columns: owner/category/provider, (min, max) inputs, (min, max) outputs, properties (`!` means required).
    ("AWS/Source/CodeCommit", (0, 0), (1, 1), "RepositoryName! BranchName! PollForSourceChanges OutputArtifactFormat"),
    (
        "AWS/Source/CodeStarSourceConnection",
        (0, 0),
        (1, 1),
        "ConnectionArn FullRepositoryId! BranchName! DetectChanges OutputArtifactFormat",
    ),
    ("ThirdParty/Source/GitHub", (0, 0), (1, 1), "Owner! Repo! Branch! OAuthToken PollForSourceChanges"),
    ("AWS/Build/CodeBuild", (1, 5), (0, 5), _CODEBUILD),
    ("AWS/Test/CodeBuild", (1, 5), (0, 5), _CODEBUILD),
    ("AWS/Compute/Commands", (1, 10), (0, 1), _BUILD),
    (
        "AWS/Deploy/CodeDeploy",
        (1, 1),
        (0, 0),
        "ApplicationName! DeploymentGroupName! AppSpecPath DeploymentConfigName IgnoreApplicationStopFailures",
    ),
    (
        "ThirdParty/Deploy/SixfoldRelease",
        (1, 1),
        (0, 0),
        "EntryPoint! ApplicationName Canary CanaryPartitions AllowUntested MemorySize Role EnvironmentVariables",
    ),
    ("AWS/Approval/Manual", (0, 0), (0, 0), "CustomData ExternalEntityLink"),
    ("AWS/Invoke/Lambda", (0, 5), (0, 5), "FunctionName! UserParameters"),
    ("AWS/Rule/CloudWatchAlarm", (0, 0), (0, 0), "AlarmName! WaitTime AlarmStates"),
    ("AWS/Rule/CodeBuild", (0, 5), (0, 0), _CODEBUILD),
    ("AWS/Rule/Commands", (0, 10), (0, 0), _BUILD),
    ("AWS/Rule/DeploymentWindow", (0, 0), (0, 0), "Cron! TimeZone"),
    ("AWS/Rule/LambdaInvoke", (0, 5), (0, 0), "FunctionName! UserParameters"),
    ("AWS/Rule/VariableCheck", (0, 0), (0, 0), "Variable! Value! Operator!"),
)
_UNSUPPORTED_PROVIDERS = (
    "AlexaSkillsKit AppConfig CloudFormation CloudFormationStackInstances CloudFormationStackSet CodeDeployToECS "
    "CodePipeline DeviceFarm EC2 ECR ECRBuildAndPublish ECS EKS ElasticBeanstalk InspectorScan OpsWorks S3 "
    "ServiceCatalog Snyk StepFunctions"
)
"""Providers that AWS has and Sixfold does not."""


def _parse_property(text: str) -> ConfigurationProperty:
    is_required = text.endswith("!")
    return ConfigurationProperty(
        name=text.rstrip("!"), required=is_required, key=is_required, secret=text == "OAuthToken"
    )


BUILT_IN_TYPES: Mapping[str, ActionType] = {
    f"{key}/1": ActionType(
        id=dict(zip(_ID, f"{key}/1".split("/"), strict=True)),
        inputs=ArtifactCounts(*inputs),
        outputs=ArtifactCounts(*outputs),
        properties=tuple(map(_parse_property, properties.split())),
    )
    for key, inputs, outputs, properties in _BUILT_IN_TABLE
}
"""The built-in types of actions and rules. The key is from `to_key`."""


def to_key(type_id: Mapping[str, str]) -> str:
    """Returns `<owner>/<category>/<provider>/<version>`, as in the ARN of an action type."""
    return "/".join(type_id[member] for member in _ID)


def find(catalog: Catalog, type_id: Mapping[str, str]) -> ActionType | None:
    """Returns the definition of the action type or rule type `type_id`, built-in or custom; None if it is unknown."""
    return BUILT_IN_TYPES.get(to_key(type_id)) or catalog[ACTION_TYPES].get(to_key(type_id))


def format_type_id(type_id: Mapping[str, str]) -> str:
    """Formats the id of an action type or a rule type as it appears in AWS's error messages."""
    kind = "RuleType" if type_id["category"] == "Rule" else "ActionType"
    parts = (f"{member.title()}: '{type_id[member]}'" for member in ("category", "provider", "owner", "version"))
    return f"{kind} ({', '.join(parts)})"


def format_advice(type_id: Mapping[str, str]) -> str:
    """Returns what follows AWS's message about an unknown type; empty if AWS does not have the provider either."""
    provider = type_id["provider"]
    category = type_id["category"]
    if provider not in _UNSUPPORTED_PROVIDERS.split():
        return ""
    providers = ", ".join(kind.id["provider"] for kind in BUILT_IN_TYPES.values() if kind.id["category"] == category)
    return f". Sixfold has no provider {provider} in any region; for {category} it has {providers or 'none'}"


def _check(action_type: ActionType) -> None:
    for name, counts in (("inputArtifactDetails", action_type.inputs), ("outputArtifactDetails", action_type.outputs)):
        if counts.minimum_count > counts.maximum_count:
            raise AwsError("ValidationException", f"In {name}, minimumCount is more than maximumCount")
    properties = action_type.properties
    if len({setting.name for setting in properties}) < len(properties):
        raise AwsError("ValidationException", "A configuration property is declared more than once")
    queryable = [setting for setting in properties if setting.queryable]
    if len(queryable) > 1 or any(setting.secret or not setting.required for setting in queryable):
        raise AwsError("ValidationException", "At most one property can be queryable; it must be required, not secret")


async def _create(request: CodePipelineRequest) -> Result:
    parameters = request.parameters
    type_id = {member: parameters.get(member, "Custom") for member in _ID}
    key = to_key(type_id)
    await request.authorize_resource(f"actiontype:{key}")
    label = "custom action type with category=[{category}], provider=[{provider}] and version=[{version}]"
    tags_change = await tags.plan_for_creation(request, f"actiontype:{key}", label.format(**type_id))
    action_type = ActionType(
        id=type_id,
        inputs=msgspec.convert(parameters["inputArtifactDetails"], ArtifactCounts),
        outputs=msgspec.convert(parameters["outputArtifactDetails"], ArtifactCounts),
        properties=msgspec.convert(parameters.get("configurationProperties", ()), tuple[ConfigurationProperty, ...]),
        settings=parameters.get("settings"),
    )
    _check(action_type)
    if key in request.catalog[ACTION_TYPES]:
        raise AwsError("ValidationException", f"{format_type_id(type_id)} already exists; choose another version")
    check_limit(request.catalog[ACTION_TYPES], CUSTOM_TYPES_MAX, "custom action types")
    await request.commit(tags_change, ACTION_TYPES.put(key, action_type))
    return {"actionType": msgspec.to_builtins(action_type), "tags": parameters.get("tags")}


async def _delete(request: CodePipelineRequest) -> Result:
    key = to_key({**request.parameters, "owner": "Custom"})
    await request.authorize_resource(f"actiontype:{key}")
    await request.commit(ACTION_TYPES.delete(key), TAGS.delete(f"actiontype:{key}"))
    return {}


async def _list(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    owner = request.parameters.get("actionOwnerFilter")
    action_types = (
        (key, msgspec.to_builtins(action_type))
        for key, action_type in {**BUILT_IN_TYPES, **request.catalog[ACTION_TYPES]}.items()
        if action_type.id["category"] != "Rule" and owner in (None, action_type.id["owner"])
    )
    return request.build_page("actionTypes", action_types)


async def _list_rule_types(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    rules = [
        msgspec.to_builtins(action_type)
        for action_type in BUILT_IN_TYPES.values()
        if action_type.id["category"] == "Rule"
    ]
    return {
        "ruleTypes": [{**rule, "ruleConfigurationProperties": rule["actionConfigurationProperties"]} for rule in rules]
    }


async def _get_third_party_type(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    text = (
        "Action type with owner={owner}, category={category}, provider={provider} and version={version} does not exist."
    )
    raise AwsError("ActionTypeNotFoundException", text.format(**request.parameters))


async def _update_third_party_type(request: CodePipelineRequest) -> Result:
    type_id = request.parameters["actionType"]["id"]
    await request.authorize_resource(f"actiontype:{to_key(type_id)}")
    text = (
        "An action type with owner=[{owner}], category=[{category}], provider=[{provider}] and version=[{version}] "
        "doesn't exist. To create an action type, contact the CodePipeline service team."
    )
    raise AwsError("ActionTypeNotFoundException", text.format(**type_id))


OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "CreateCustomActionType": Operation(_create, Access.LOCKED_WRITE),
    "DeleteCustomActionType": Operation(_delete, Access.LOCKED_WRITE),
    "GetActionType": Operation(_get_third_party_type, Access.READ),
    "ListActionTypes": Operation(_list, Access.READ),
    "ListRuleTypes": Operation(_list_rule_types, Access.READ),
    "UpdateActionType": Operation(_update_third_party_type, Access.LOCKED_WRITE),
}
