"""Checks a pipeline's declaration and fills in its defaults. Does no I/O.

The checks use AWS's order and error codes. They also use AWS's message where we have recorded one.
Source: AWS CodePipeline User Guide, "CodePipeline pipeline structure reference".
"""

from __future__ import annotations

import copy
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.advance.work import REFERENCE
from sixfold_functions.pipeline.api import action_types
from sixfold_functions.pipeline.api.secret_files import MASK
from sixfold_functions.pipeline.catalog import ActionType, Catalog, Document
from sixfold_functions.shared.aws.members import check_exclusive

STAGES_MIN = 2
STAGES_MAX = 50
ACTIONS_MAX = 100
_STRUCTURE, _STAGE, _ACTION = (
    f"Invalid{subject}Exception" for subject in ("Structure", "StageDeclaration", "ActionDeclaration")
)
_RESULTS: Mapping[str, tuple[str, ...]] = {
    "beforeEntry": ("FAIL", "SKIP"),
    "onSuccess": ("FAIL", "ROLLBACK"),
    "onFailure": ("FAIL", "ROLLBACK", "RETRY"),
}


def with_defaults(declaration: Document) -> Document:
    """Returns a copy of a `PipelineDeclaration` in which missing fields have AWS's default values."""
    pipeline = {"pipelineType": "V2", "executionMode": "SUPERSEDED", **copy.deepcopy(declaration), "version": 1}
    for stage in pipeline["stages"]:
        for action in stage["actions"]:
            action.update({"runOrder": 1, "configuration": {}, "inputArtifacts": [], "outputArtifacts": [], **action})
        for rule in _iter_rules(stage, *_RESULTS):
            rule.update({"configuration": {}, "inputArtifacts": [], **rule})
            rule["ruleTypeId"] = {"owner": "AWS", "version": "1", **rule["ruleTypeId"]}
    return pipeline


def list_role_arns(pipeline: Document) -> list[str]:
    """Returns the ARNs of the roles of the pipeline, of its actions and of its rules."""
    steps = [step for stage in pipeline["stages"] for step in (*stage["actions"], *_iter_rules(stage, *_RESULTS))]
    return list(dict.fromkeys(step["roleArn"] for step in (pipeline, *steps) if "roleArn" in step))


def extract_secrets(pipeline: Document, catalog: Catalog, stored: Mapping[str, str]) -> dict[str, str]:
    """Replaces the secret values in the actions of a validated `pipeline` with `****`.

    Returns the real secrets of the custom actions, by the names that the function `format_secret_name` gives them.
    """
    secrets = {}
    for stage in pipeline["stages"]:
        for action in stage["actions"]:
            configuration = action["configuration"]
            kind = action_types.find(catalog, action["actionTypeId"])
            assert kind is not None, "`check` rejects an unknown type"
            hidden = {setting.name for setting in kind.properties if setting.secret}
            for key in hidden & configuration.keys():
                name = format_secret_name(stage["name"], action["name"], action["actionTypeId"], key)
                value = configuration[key]
                configuration[key] = MASK
                if action["actionTypeId"]["owner"] != "Custom":
                    continue
                if value == MASK and name not in stored:
                    raise AwsError(_ACTION, f"Action '{action['name']}' has no stored value for '{key}'; give one")
                secrets[name] = stored[name] if value == MASK else value
    return secrets


def format_secret_name(stage: str, action: str, type_id: Mapping[str, str], key: str) -> str:
    """Returns the name under which the secret setting `key` of a pipeline action is stored.

    The name includes the action type. So a pipeline update cannot send the secret to a job worker of another type.
    """
    return f"{stage}/{action}/{action_types.to_key(type_id)}/{key}"


def check(pipeline: Document, catalog: Catalog, region: str) -> None:
    """Raises AwsError for the first error in a pipeline's declaration.

    The function `with_defaults` must have filled in the declaration's defaults.
    """
    check_exclusive(pipeline, "artifactStore", "artifactStores", _STRUCTURE)
    _check_stages(pipeline["stages"])
    _check_type(pipeline)
    _require_unique(_STRUCTURE, "Variable name '{}' is used more than once", _get_names(pipeline.get("variables", ())))
    scope = _Scope(pipeline, catalog, region)
    for stage in pipeline["stages"]:
        _check_conditions(pipeline, stage)
        scope.add_stage(stage)
    _check_triggers(pipeline)
    if (size := len(json.dumps(pipeline))) > model.DECLARATION_BYTES_MAX:
        limit = model.DECLARATION_BYTES_MAX
        raise AwsError("LimitExceededException", f"The declaration takes {size} bytes; the limit is {limit}")


def _get_names(items: Iterable[Document]) -> list[str]:
    return [document["name"] for document in items]


def _iter_rules(stage: Document, *kinds: str) -> Iterator[Document]:
    conditions = (condition for kind in kinds for condition in stage.get(kind, {}).get("conditions", ()))
    return (rule for condition in conditions for rule in condition.get("rules", ()))


def _require_unique(code: str, message: str, names: Iterable[str]) -> None:
    for name, count in Counter(names).items():
        if count > 1:
            raise AwsError(code, message.format(name))


def _check_stages(stages: list[Document]) -> None:
    if len(stages) < STAGES_MIN:
        problem = f"Pipeline has only {len(stages)} stage(s). There should be a minimum of 2 stages in a pipeline"
        raise AwsError(_STRUCTURE, problem)
    if len(stages) > STAGES_MAX:
        raise AwsError("LimitExceededException", f"Pipeline has {len(stages)} stages; the limit is {STAGES_MAX}")
    _require_unique(_STAGE, "Stage name '{}' is used more than once", _get_names(stages))
    for stage in stages:
        name = stage["name"]
        actions = stage["actions"]
        if not 1 <= len(actions) <= ACTIONS_MAX:
            raise AwsError(_STAGE, f"Stage '{name}' has {len(actions)} actions; expected 1 to {ACTIONS_MAX}")
        _require_unique(
            _ACTION, f"Action name '{{}}' is used more than once in pipeline stage '{name}'", _get_names(actions)
        )
        sources = [action["actionTypeId"]["category"] == "Source" for action in actions]
        if stage is stages[0] and not all(sources):
            raise AwsError(_STRUCTURE, "Pipeline should start with a stage that only contains source actions")
        if stage is not stages[0] and any(sources):
            raise AwsError(_STRUCTURE, f"Stage '{name}' has a source action; move it to the first stage")
        if stage.get("blockers"):
            raise AwsError(
                "InvalidBlockerDeclarationException", "Sixfold does not support blockers; use a DeploymentWindow rule"
            )


def _check_type(pipeline: Document) -> None:
    stages = pipeline["stages"]
    features = {
        "Pipeline variable": pipeline.get("variables"),
        "QUEUED or PARALLEL mode": pipeline["executionMode"] != "SUPERSEDED",
        "Triggers": pipeline.get("triggers"),
        "Stage conditions": any(kind in stage for stage in stages for kind in _RESULTS),
        "The Commands action": any("commands" in action for stage in stages for action in stage["actions"]),
    }
    for feature, is_used in features.items():
        if is_used and pipeline["pipelineType"] == "V1":
            raise AwsError(_STRUCTURE, f"{feature} can only be used with V2 pipelines")


def _check_conditions(pipeline: Document, stage: Document) -> None:
    name = stage["name"]
    for kind in _RESULTS.keys() & stage.keys():
        conditions = stage[kind].get("conditions", ())
        if any(not condition.get("rules") for condition in conditions):
            raise AwsError(_STAGE, f"The condition {kind} of stage '{name}' has no rules; add one")
        if conditions and "result" in stage[kind]:
            raise AwsError(_STAGE, f"{kind} of stage '{name}' has a result and conditions; give only one of them")
        for result in (condition["result"] for condition in (stage[kind], *conditions) if "result" in condition):
            if result not in _RESULTS[kind]:
                expected = " or ".join(_RESULTS[kind])
                raise AwsError(_STAGE, f"{kind} of stage '{name}' has the result {result}; expected {expected}")
            if result == "ROLLBACK" and (pipeline["executionMode"] == "PARALLEL" or stage is pipeline["stages"][0]):
                raise AwsError(
                    _STAGE, "Neither the source stage nor a pipeline in the mode PARALLEL can be rolled back"
                )
    _require_unique(
        _STAGE, f"Rule name '{{}}' is used more than once in stage '{name}'", _get_names(_iter_rules(stage, *_RESULTS))
    )


def _check_triggers(pipeline: Document) -> None:
    types = {action["name"]: action["actionTypeId"] for action in pipeline["stages"][0]["actions"]}
    names = [trigger["gitConfiguration"]["sourceActionName"] for trigger in pipeline.get("triggers", ())]
    _require_unique(_STRUCTURE, "Source action '{}' has more than one trigger", names)
    for name in names:
        if name not in types or types[name]["owner"] == "Custom":
            providers = ", ".join(model.GIT_PROVIDERS)
            raise AwsError(_STRUCTURE, f"A trigger names '{name}'; expected a source action of {providers}")


class _Scope:
    """Checks actions and rules in run order, and tracks which artifacts and namespaces exist so far."""

    def __init__(self, pipeline: Document, catalog: Catalog, region: str) -> None:
        self._catalog = catalog
        self._region = region.upper().replace("-", "_")
        self._variables = _get_names(pipeline.get("variables", ()))
        self._artifacts: list[str] = []
        self._namespaces = ["codepipeline", "variables"]

    def add_stage(self, stage: Document) -> None:
        """Checks a stage of a pipeline, and records the output artifacts and variable namespaces of its actions.

        Raises AwsError if the stage is invalid.
        """
        for rule in _iter_rules(stage, "beforeEntry"):
            self._check("Rule", rule, rule["ruleTypeId"])
        for order in sorted({action["runOrder"] for action in stage["actions"]}):
            parallel_actions = [action for action in stage["actions"] if action["runOrder"] == order]
            for action in parallel_actions:
                self._check("Action", action, action["actionTypeId"])
            self._artifacts += [name for action in parallel_actions for name in _get_names(action["outputArtifacts"])]
            self._namespaces += [action["namespace"] for action in parallel_actions if "namespace" in action]
        _require_unique(_ACTION, "Output artifact name '{}' is used more than once", self._artifacts)
        _require_unique(_ACTION, "Namespace '{}' is reserved or used more than once", self._namespaces)
        for rule in _iter_rules(stage, "onSuccess", "onFailure"):
            self._check("Rule", rule, rule["ruleTypeId"])

    def _check(self, noun: str, step: Document, type_id: Mapping[str, str]) -> None:
        kind = action_types.find(self._catalog, type_id)
        if kind is None:
            region_clause = f"in {noun.lower()} '{step['name']}' is not available in region '{self._region}'"
            advice = action_types.format_advice(type_id)
            raise AwsError(_ACTION, f"{action_types.format_type_id(type_id)} {region_clause}{advice}")
        provider = "" if type_id["owner"] == "Custom" else type_id["provider"]
        problems = (
            *_check_artifact_counts(step, kind),
            *_check_settings(step, kind, provider),
            *self._check_references(step),
        )
        if problems:
            raise AwsError(_ACTION, f"{noun} {step['name']} {problems[0]}")

    def _check_references(self, step: Document) -> Iterator[str]:
        inputs = _get_names(step["inputArtifacts"])
        for name in inputs:
            if name not in self._artifacts:
                yield f"has the input artifact '{name}', which no earlier action declares as an output"
            if inputs.count(name) > 1:
                yield f"has the input artifact '{name}' more than once"
        if inputs and step["configuration"].get("PrimarySource", inputs[0]) not in inputs:
            yield f"has a PrimarySource that is not among its inputs; expected {' or '.join(inputs)}"
        texts = (
            *step["configuration"].values(),
            *(variable["value"] for variable in step.get("environmentVariables", ())),
        )
        for namespace, name in (reference for text in texts for reference in REFERENCE.findall(text)):
            if namespace not in self._namespaces:
                yield f"uses the namespace '{namespace[:100]}', which no earlier action has"
            elif namespace == "variables" and name not in self._variables:
                yield f"uses the variable '{name[:128]}', which the pipeline does not declare"


def _check_artifact_counts(step: Document, kind: ActionType) -> Iterator[str]:
    for side, limits in (("input", kind.inputs), ("output", kind.outputs)):
        count = len(step.get(f"{side}Artifacts", ()))
        if count > limits.maximum_count:
            yield f"declares {count} {side} artifacts which is more than the maximum count ({limits.maximum_count})"
        if count < limits.minimum_count:
            yield f"declares {count} {side} artifacts which is less than the minimum count ({limits.minimum_count})"


def _check_settings(step: Document, kind: ActionType, provider: str) -> Iterator[str]:
    properties = {setting.name: setting.required for setting in kind.properties}
    for key in step["configuration"]:
        if key not in properties:
            yield f"contains unknown configuration '{key}'; expected {', '.join(properties) or 'none'}"
    for key, is_required in properties.items():
        if is_required and key not in step["configuration"]:
            yield f"is missing required configuration '{key}'"
    if (provider == "Commands") != ("commands" in step):
        yield "must have commands if, and only if, its provider is Commands"
    if "timeoutInMinutes" in step and provider != "Manual" and "actionTypeId" in step:
        yield "declares timeoutInMinutes, which only a manual approval may"
    if provider not in model.BUILD_PROVIDERS and {"outputVariables", "environmentVariables"} & step.keys():
        yield "declares outputVariables or environmentVariables, which only a build may"
    if any(variable.get("type") == "SECRETS_MANAGER" for variable in step.get("environmentVariables", ())):
        yield "takes a variable from Secrets Manager, which Sixfold does not have; decrypt it with KMS in the build"
