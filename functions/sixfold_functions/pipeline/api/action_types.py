"""The types of actions and rules: those that Sixfold runs, and custom ones.

Source of the properties: AWS CodePipeline User Guide, "Action structure reference" and "Rule structure reference".
"""

from __future__ import annotations

from collections.abc import Mapping

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.catalog import Document
from sixfold_functions.pipeline.api import tags
from sixfold_functions.pipeline.api.request import Operation, Request, Result, check_room
from sixfold_functions.pipeline.build import buildspec
from sixfold_functions.pipeline.catalog import Catalog

CUSTOM_TYPES_MAX = 1000
_ID = ("owner", "category", "provider", "version")
_BUILD = " ".join(buildspec.CONFIGURATION)
_CODEBUILD = f"ProjectName PrimarySource BuildspecOverride EnvironmentVariables {_BUILD}"
_PROVIDED = (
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
    ("AWS/Approval/Manual", (0, 0), (0, 0), "CustomData ExternalEntityLink"),
    ("AWS/Invoke/Lambda", (0, 5), (0, 5), "FunctionName! UserParameters"),
    ("AWS/Rule/CloudWatchAlarm", (0, 0), (0, 0), "AlarmName! WaitTime AlarmStates"),
    ("AWS/Rule/CodeBuild", (0, 5), (0, 0), _CODEBUILD),
    ("AWS/Rule/Commands", (0, 10), (0, 0), _BUILD),
    ("AWS/Rule/DeploymentWindow", (0, 0), (0, 0), "Cron! TimeZone"),
    ("AWS/Rule/LambdaInvoke", (0, 5), (0, 0), "FunctionName! UserParameters"),
    ("AWS/Rule/VariableCheck", (0, 0), (0, 0), "Variable! Value! Operator!"),
)
PROVIDED: Mapping[str, Document] = {
    f"{key}/1": {
        "id": dict(zip(_ID, f"{key}/1".split("/"), strict=True)),
        "inputArtifactDetails": {"minimumCount": inputs[0], "maximumCount": inputs[1]},
        "outputArtifactDetails": {"minimumCount": outputs[0], "maximumCount": outputs[1]},
        "actionConfigurationProperties": [
            {"name": each.rstrip("!"), "required": "!" in each, "key": "!" in each, "secret": each == "OAuthToken"}
            for each in properties.split()
        ],
    }
    for key, inputs, outputs, properties in _PROVIDED
}
"""The built-in types of actions and rules, each as CodePipeline's `ActionType`. The key is from `key_of`."""


def key_of(type_id: Mapping[str, str]) -> str:
    """Returns `<owner>/<category>/<provider>/<version>`, as in the ARN of an action type."""
    return "/".join(type_id[each] for each in _ID)


def find(known: Catalog, type_id: Mapping[str, str]) -> Document | None:
    """Returns the definition of the action type or rule type `type_id`, built-in or custom; None if it is unknown."""
    return PROVIDED.get(key_of(type_id)) or known.all("actiontype").get(key_of(type_id))


def described(type_id: Mapping[str, str]) -> str:
    """Formats the id of an action type or a rule type as it appears in AWS's error messages."""
    kind = "RuleType" if type_id["category"] == "Rule" else "ActionType"
    parts = (f"{each.title()}: '{type_id[each]}'" for each in ("category", "provider", "owner", "version"))
    return f"{kind} ({', '.join(parts)})"


def _check(properties: list[Document], details: Mapping[str, Document]) -> None:
    for name, each in details.items():
        if each["minimumCount"] > each["maximumCount"]:
            raise AwsError("ValidationException", f"In {name}, minimumCount is more than maximumCount")
    if len({each["name"] for each in properties}) < len(properties):
        raise AwsError("ValidationException", "A configuration property is declared more than once")
    queryable = [each for each in properties if each.get("queryable")]
    if len(queryable) > 1 or any(each["secret"] or not each["required"] for each in queryable):
        raise AwsError("ValidationException", "At most one property can be queryable; it must be required, not secret")


async def _create(request: Request) -> Result:
    given = request.given
    type_id = {each: given.get(each, "Custom") for each in _ID}
    key, properties = key_of(type_id), given.get("configurationProperties", [])
    await request.allow_resource(f"actiontype:{key}")
    what = "custom action type with category=[{category}], provider=[{provider}] and version=[{version}]"
    tagged = await tags.of_creation(request, f"actiontype:{key}", what.format(**type_id))
    details = {each: given[each] for each in ("inputArtifactDetails", "outputArtifactDetails")}
    _check(properties, details)
    if key in request.known.all("actiontype"):
        raise AwsError("ValidationException", f"{described(type_id)} already exists; choose another version")
    check_room(request.known.all("actiontype"), CUSTOM_TYPES_MAX, "custom action types")
    created = {"id": type_id, "settings": given.get("settings"), "actionConfigurationProperties": properties, **details}
    await request.commit(tagged, ("actiontype", key, created))
    return {"actionType": created, "tags": given.get("tags")}


async def _delete(request: Request) -> Result:
    key = key_of({**request.given, "owner": "Custom"})
    await request.allow_resource(f"actiontype:{key}")
    await request.commit(("actiontype", key, None), ("tags", f"actiontype:{key}", None))
    return {}


async def _list(request: Request) -> Result:
    await request.allow("*")
    owner = request.given.get("actionOwnerFilter")
    wanted = (
        (key, each)
        for key, each in {**PROVIDED, **request.known.all("actiontype")}.items()
        if each["id"]["category"] != "Rule" and owner in (None, each["id"]["owner"])
    )
    return request.page("actionTypes", wanted)


async def _list_rule_types(request: Request) -> Result:
    await request.allow("*")
    rules = [each for each in PROVIDED.values() if each["id"]["category"] == "Rule"]
    return {
        "ruleTypes": [{**each, "ruleConfigurationProperties": each["actionConfigurationProperties"]} for each in rules]
    }


async def _get_of_partner(request: Request) -> Result:
    await request.allow("*")
    text = (
        "Action type with owner={owner}, category={category}, provider={provider} and version={version} does not exist."
    )
    raise AwsError("ActionTypeNotFoundException", text.format(**request.given))


async def _update_of_partner(request: Request) -> Result:
    type_id = request.given["actionType"]["id"]
    await request.allow_resource(f"actiontype:{key_of(type_id)}")
    text = (
        "An action type with owner=[{owner}], category=[{category}], provider=[{provider}] and version=[{version}] "
        "doesn't exist. To create an action type, contact the CodePipeline service team."
    )
    raise AwsError("ActionTypeNotFoundException", text.format(**type_id))


OPERATIONS: Mapping[str, Operation] = {
    "CreateCustomActionType": _create,
    "DeleteCustomActionType": _delete,
    "GetActionType": _get_of_partner,
    "ListActionTypes": _list,
    "ListRuleTypes": _list_rule_types,
    "UpdateActionType": _update_of_partner,
}
