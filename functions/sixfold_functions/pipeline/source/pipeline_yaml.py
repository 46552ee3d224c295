"""Translates `pipeline.yaml` into a CodePipeline pipeline declaration. Errors name the file and line.

The grammar is in docs/services/pipelines.md. It uses the terms of CodePipeline and CodeBuild.
"""

from __future__ import annotations

import itertools
import math
import posixpath
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from sixfold import errors
from sixfold.gateway.aws import account
from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.advance.work import ENVIRONMENT_NAME, REFERENCE
from sixfold_functions.pipeline.build import buildspec
from sixfold_functions.pipeline.model import (
    Action,
    BuildOptions,
    Condition,
    Conditions,
    Declaration,
    EnvironmentVariable,
    Files,
    Filter,
    GitConfiguration,
    Patterns,
    Rule,
    Stage,
    Trigger,
    TypeId,
    Variable,
)
from sixfold_functions.shared.yaml_document import DocumentError, Value, read

__all__ = ["FILE", "SOURCE", "DocumentError", "parse"]

FILE = "pipeline.yaml"
SOURCE = "source"
"""Name of every pipeline's first stage (the commit), and of that stage's action, artifact and namespace."""
NAME = re.compile(r"[A-Za-z0-9.@_-]{1,100}")
"""CodePipeline's rule for names of pipelines, stages and actions."""
ITEMS_MAX = 50
"""Maximum length of a list; the same as CodePipeline's limits for stages, actions, commands and variables."""
RULES_MAX = 5
TEXT_CHARS_MAX = 8192
PATTERN_CHARS_MAX = 255
"""Maximum length of a filter pattern, of an image name, and of a value in a matrix."""
MODES = ("SUPERSEDED", "QUEUED", "PARALLEL")
RULES: Mapping[str, tuple[str, ...]] = {
    "VariableCheck": ("Variable", "Operator", "Value"),
    "DeploymentWindow": ("Cron",),
    "CloudWatchAlarm": ("AlarmName",),
    "LambdaInvoke": ("FunctionName",),
    "Commands": (),
    "CodeBuild": (),
}
"""The providers of rules, with the keys that their configuration needs."""
_RESULTS: Mapping[str, tuple[str, ...]] = {
    "before_entry": ("FAIL", "SKIP"),
    "on_success": ("FAIL", "ROLLBACK"),
    "on_failure": ("ROLLBACK", "RETRY"),
}
_COMMON = ("name", "category", "run_order")
_BUILD = (
    *("commands", "buildspec", "env", "matrix", "inputs", "artifact", "output_variables", "image", "network"),
    *("timeout_s", "memory_mb", "disk_mb", "cache", "reports", "submodules"),
)
Fields = dict[str, Value]
ReadFile = Callable[[str], bytes]
"""Returns the content of a file of the commit. Raises a SixfoldError if there is none."""


def parse(
    text: bytes, repository: str, default_branch: str = "main", file: str = FILE, *, read_file: ReadFile | None = None
) -> Declaration:
    """Returns the declaration of a repository's pipeline. Raises DocumentError, whose message starts with `file:line:`.

    An action has the artifacts that its buildspec declares, so `read_file` is called for each buildspec.
    """
    document = read(text, file)
    top = document.fields(("version", "name", "mode", "on", "variables", "role", "stages"), ("version", "stages"))
    top["version"].number(1, 1)
    if "name" in top:
        _parse_name(top["name"])  # only a label: the pipeline has the name of its repository
    mode = top["mode"].one_of(MODES) if "mode" in top else MODES[0]
    variables = [
        Variable(name=name, default_value=None if value.is_empty else _parse_text(value))
        for name, value in _parse_mapping(top.get("variables"), ENVIRONMENT_NAME).items()
    ]
    source = Action(
        name=SOURCE,
        action_type_id=TypeId(category="Source", provider="CodeCommit"),
        configuration={"RepositoryName": repository, "BranchName": default_branch},
        output_artifacts=[Files(name=SOURCE)],
        namespace=SOURCE,
    )
    reader = _StageReader([variable.name for variable in variables], mode, read_file)
    stages = [Stage(name=SOURCE, actions=[source])]
    for value in _parse_list(top["stages"], "stages"):
        stage = reader.read_stage(value)
        if stage.name == SOURCE:
            raise value.error(f"the name {SOURCE!r} is reserved for the first stage of every pipeline; choose another")
        if stage.name in [other.name for other in stages]:
            raise value.error(f"two stages have the name {stage.name!r}")
        stages.append(stage)
    declaration = Declaration(
        name=repository,
        stages=stages,
        role_arn=f"arn:aws:iam::{account.ACCOUNT}:role/{_parse_name(top['role'])}" if "role" in top else "",
        execution_mode=mode,
        variables=variables,
        triggers=[Trigger(git_configuration=_parse_filters(top.get("on"), default_branch))],
    )
    if (size := len(msgspec.json.encode(declaration))) > model.DECLARATION_BYTES_MAX:
        raise document.error(
            f"the pipeline takes {size} bytes; expected at most {model.DECLARATION_BYTES_MAX}. Move commands to scripts"
        )
    return declaration


def _parse_filters(value: Value | None, default_branch: str) -> GitConfiguration:
    on = value.fields(("branches", "tags", "paths", "pull_requests")) if value else {}
    if paths := _parse_patterns(on.get("paths")):
        paths = Patterns(includes=_cover_directories(paths.includes), excludes=_cover_directories(paths.excludes))
    push = []
    pull_requests = []
    if "branches" in on or not (on.keys() - {"paths"}):
        branches = _parse_patterns(on.get("branches")) or Patterns(includes=[default_branch])
        push.append(Filter(branches=branches, file_paths=paths))
    if "tags" in on:
        push.append(Filter(tags=_parse_patterns(on["tags"])))
    if pull_request_section := on.get("pull_requests"):
        fields = {} if pull_request_section.is_empty else pull_request_section.fields(("branches", "events"))
        events = [
            element.one_of(("OPEN", "UPDATED", "CLOSED")) for element in _parse_list(fields.get("events"), "events")
        ]
        branches_into = _parse_patterns(fields.get("branches"))
        events = events or ["OPEN", "UPDATED"]
        pull_requests.append(Filter(branches=branches_into, file_paths=paths, events=events))
        if paths:  # otherwise a pull request could change the pipeline without a check
            pull_requests.append(Filter(branches=branches_into, file_paths=Patterns(includes=[FILE]), events=events))
    return GitConfiguration(source_action_name=SOURCE, push=push, pull_request=pull_requests)


def _parse_patterns(value: Value | None) -> Patterns | None:
    if value is None:
        return None
    texts = [_parse_text(element, PATTERN_CHARS_MAX) for element in _parse_list(value, "patterns")]
    return Patterns(
        includes=[text for text in texts if not text.startswith("!")],
        excludes=[text[1:] for text in texts if text.startswith("!")],
    )


def _cover_directories(patterns: Sequence[str]) -> list[str]:
    """Returns patterns for git's paths, which are only those of files, and start with neither `/` nor `./`."""
    covering = []
    for pattern in patterns:
        path = posixpath.normpath(pattern.lstrip("/"))
        if not pattern.endswith("/"):
            covering.append(path)
        if pattern.endswith("/") or "*" not in posixpath.basename(path):
            covering.append(f"{path}/**".removeprefix("./"))
    return covering


class _StageReader:
    """Reads the stages in order, and tracks which artifacts and variables exist so far."""

    def __init__(self, variables: list[str], mode: str, read_file: ReadFile | None) -> None:
        self._variables = variables
        self._mode = mode
        self._read_file = read_file
        self._artifacts = [SOURCE]
        self._deployable: list[str] = []
        """The artifacts that a deployment without `inputs` could mean."""
        self._last_build = ""
        """The name of the last action with the category `Build`."""
        self._buildspec_problem = ""
        """Why the artifacts of an earlier buildspec are not known."""
        self._namespaces = [SOURCE, "variables", "codepipeline"]

    def read_stage(self, value: Value) -> Stage:
        fields = value.fields(("name", "actions", *_RESULTS), ("name", "actions"))
        before_entry = self._read_conditions("before_entry", fields)
        items = _parse_list(fields["actions"], "actions")
        orders = [0]
        for item in items:
            run_order = item.entries().get("run_order")
            orders.append(run_order.number(1, 999) if run_order else orders[-1] + 1)
        actions: list[Action] = []
        for order in sorted(set(orders[1:])):
            parallel_items = [item for item, item_order in zip(items, orders[1:], strict=True) if item_order == order]
            for item, action in [
                (element, action) for element in parallel_items for action in self._read_actions(element)
            ]:
                if action.name in [other.name for other in actions]:
                    raise item.error(f"two actions of the stage have the name {action.name!r}")
                for output in action.output_artifacts:
                    if output.name in self._artifacts:
                        raise item.error(f"two artifacts have the name {output.name!r}; rename one, or its action")
                    self._artifacts.append(output.name)
                self._update_deployable(action, has_artifact_key="artifact" in item.entries())
                if item.entries()["category"].text() == "Build":
                    self._last_build = action.name
                self._namespaces.append(action.namespace)
                actions.append(msgspec.structs.replace(action, run_order=order))
        if len(actions) > ITEMS_MAX:
            raise value.error(f"with its matrix, the stage has {len(actions)} actions; expected at most {ITEMS_MAX}")
        return Stage(
            name=_parse_name(fields["name"]),
            actions=actions,
            before_entry=before_entry,
            on_success=self._read_conditions("on_success", fields),
            on_failure=self._read_conditions("on_failure", fields),
        )

    def _update_deployable(self, action: Action, *, has_artifact_key: bool) -> None:
        """An `artifact` replaces all earlier ones. Those of a buildspec replace only the action's inputs.

        The reason: a buildspec may declare artifacts that are not meant to be deployed, such as a coverage report.
        """
        primary = [output.name for output in action.output_artifacts if not output.artifact_identifier]
        if has_artifact_key:
            self._deployable = primary
        elif action.output_artifacts:
            inputs = {artifact.name for artifact in action.input_artifacts}
            others = [name for name in self._deployable if name not in inputs]
            self._deployable = others + (primary or [output.name for output in action.output_artifacts])

    def _read_conditions(self, key: str, stage: Fields) -> Conditions | None:
        if key not in stage:
            return None
        is_failure = key == "on_failure"
        fields = stage[key].fields(("result", "rules"), ("result",) if is_failure else ("rules",))
        result = fields["result"].one_of(_RESULTS[key]) if "result" in fields else "FAIL"
        if result == "ROLLBACK" and self._mode == "PARALLEL":
            raise fields["result"].error("a pipeline in the mode PARALLEL cannot roll back; use QUEUED or SUPERSEDED")
        if "rules" not in fields:
            return Conditions(result=result)
        rules: list[Rule] = []
        for item in _parse_list(fields["rules"], "rules", RULES_MAX):
            rule = self._read_rule(item)
            if rule.name in [other.name for other in rules]:
                raise item.error(f"two rules have the name {rule.name!r}; give each a `name`")
            rules.append(rule)
        return Conditions(conditions=[Condition(result=result, rules=rules)])

    def _read_rule(self, value: Value) -> Rule:
        fields = value.fields(("name", "provider", "configuration", "commands"), ("provider",))
        provider = fields["provider"].one_of(tuple(RULES))
        configuration = self._read_settings(fields.get("configuration"), NAME)
        if missing := [key for key in RULES[provider] if key not in configuration]:
            raise value.error(f"the configuration of a {provider} rule needs {', '.join(missing)}")
        if (provider == "Commands") != ("commands" in fields):
            raise value.error("a rule has `commands` if, and only if, its provider is Commands")
        return Rule(
            name=_parse_name(fields["name"]) if "name" in fields else provider,
            rule_type_id=TypeId(category="Rule", provider=provider),
            configuration=configuration,
            commands=[_parse_text(element) for element in _parse_list(fields.get("commands"), "commands")],
            input_artifacts=[Files(name=SOURCE)] if provider in model.BUILD_PROVIDERS else [],
        )

    def _read_actions(self, value: Value) -> list[Action]:
        entries = value.entries()
        readers: Mapping[str, Callable[[Value], list[Action]]] = {
            "Build": self._read_build,
            "Test": self._read_build,
            "Deploy": self._read_deploy,
            "Approval": self._read_approval,
            "Invoke": self._read_invoke,
        }
        if "category" not in entries:
            raise value.error(f"category is missing; expected one of {', '.join(readers)}")
        category = entries["category"].one_of(tuple(readers))
        return self._read_custom(value) if "provider" in entries else readers[category](value)

    def _create_action(
        self,
        fields: Fields,
        provider: str,
        *,
        suffix: str = "",
        owner: str = "AWS",
        spec: buildspec.Buildspec | None = None,
        **extra_fields: Any,
    ) -> Action:
        name = _parse_name(fields["name"]) + suffix
        if not NAME.fullmatch(name):
            raise fields["name"].error(
                f"with the values of the matrix, the name has {len(name)} characters; shorten it"
            )
        if name in ("variables", "codepipeline", SOURCE):
            raise fields["name"].error(f"the name {name!r} is reserved for a namespace of variables; choose another")
        category = "Compute" if (provider, owner) == ("Commands", "AWS") else fields["category"].text()
        if "buildspec" in fields:
            outputs = _list_buildspec_outputs(fields, spec, name, suffix)
        else:
            outputs = [_parse_artifact(name, fields["artifact"])] if "artifact" in fields else []
        type_id = TypeId(category=category, provider=provider, owner=owner)
        return Action(name=name, action_type_id=type_id, namespace=name, output_artifacts=outputs, **extra_fields)

    def _read_build(self, value: Value) -> list[Action]:
        fields = value.fields((*_COMMON, *_BUILD), ("name",))
        if ("commands" in fields) == ("buildspec" in fields):
            raise value.error("expected either `commands` or `buildspec`")
        inputs = self._read_inputs(fields, SOURCE)
        source = _parse_buildspec_source(fields["buildspec"]) if "buildspec" in fields else ""
        settings: dict[str, Any] = {
            "spec": self._load_buildspec(source, inputs[0].name) if source else None,
            "configuration": {"BuildspecOverride": source} if source else {},
            "commands": [_parse_text(element) for element in _parse_list(fields.get("commands"), "commands")],
            "input_artifacts": inputs,
            "output_variables": [
                _parse_text(element) for element in _parse_list(fields.get("output_variables"), "variables")
            ],
            "build": _parse_build_options(fields),
        }
        environment = self._read_settings(fields.get("env"), ENVIRONMENT_NAME)
        return [
            self._create_action(
                fields,
                "Commands" if "commands" in fields else "CodeBuild",
                suffix="".join(
                    "-" + re.sub(r"[^A-Za-z0-9.@_-]", "_", matrix_value) for matrix_value in combination.values()
                ),
                environment_variables=[
                    EnvironmentVariable(name=name, value=text) for name, text in {**environment, **combination}.items()
                ],
                **settings,
            )
            for combination in _expand_matrix(fields.get("matrix"))
        ]

    def _load_buildspec(self, source: str, working_copy: str) -> buildspec.Buildspec | None:
        """Returns None if only the build can read the buildspec. The build then reports errors and unused artifacts."""

        def read_file(path: str) -> bytes:
            if self._read_file is None or working_copy != SOURCE:
                raise buildspec.ConfigurationError(f"{path} is not a file of the commit")
            return self._read_file(path)

        try:
            return buildspec.load(source, read_file)
        except errors.SixfoldError as error:
            errors.raise_if_transient(error)
            self._buildspec_problem = f". A buildspec cannot be read: {error}"
            return None

    def _read_deploy(self, value: Value) -> list[Action]:
        if "function" in value.entries():
            return self._read_release(value)
        keys = {
            "application": "ApplicationName",
            "group": "DeploymentGroupName",
            "appspec": "AppSpecPath",
            "config": "DeploymentConfigName",
            "ignore_application_stop_failures": "IgnoreApplicationStopFailures",
        }
        fields = value.fields((*_COMMON, "inputs", *keys), ("name", "application", "group"))
        configuration = {member: self._read_template(fields[key]) for key, member in keys.items() if key in fields}
        for key in ("application", "group"):
            if not REFERENCE.search(fields[key].text()):
                _parse_name(fields[key])
        if "appspec" in fields:
            configuration["AppSpecPath"] = _parse_path(fields["appspec"])
        _parse_flag(fields, "ignore_application_stop_failures")
        inputs = self._read_deployed_input(fields)
        return [self._create_action(fields, "CodeDeploy", configuration=configuration, input_artifacts=inputs)]

    def _read_release(self, value: Value) -> list[Action]:
        texts = {
            "application": ("ApplicationName", re.compile(r"[A-Za-z0-9_-]{1,64}"), "1 to 64 letters, digits, - or _"),
            "canary": ("Canary", re.compile(r"[1-9][0-9]{0,5}[smh]|false"), "a duration such as 30s or 10m, or false"),
            "role": ("Role", re.compile(r"[\w+=,.@:/-]*", re.ASCII), "the name or ARN of a role"),
        }
        numbers = {"canary_partitions": ("CanaryPartitions", 1, 10_000), "memory_mb": ("MemorySize", 128, 10_240)}
        fields = value.fields(
            (*_COMMON, "function", "inputs", "env", "allow_untested", *texts, *numbers), ("name", "function")
        )
        configuration = {"EntryPoint": _parse_path(fields["function"])}
        if not configuration["EntryPoint"].endswith(".py"):
            raise fields["function"].error("expected the Python file with the functions, such as app.py")
        for key, (member, pattern, expected) in texts.items():
            if key in fields:
                text = configuration[member] = self._read_template(fields[key])
                if not REFERENCE.search(text) and not pattern.fullmatch(text):
                    raise fields[key].error(f"expected {expected}, found {text[:100]!r}")
        for key, (member, minimum, maximum) in numbers.items():
            if key in fields:
                configuration[member] = str(fields[key].number(minimum, maximum))
        if _parse_flag(fields, "allow_untested"):
            configuration["AllowUntested"] = "true"
        if "env" in fields:
            variables = self._read_settings(fields["env"], ENVIRONMENT_NAME)
            configuration["EnvironmentVariables"] = msgspec.json.encode(variables).decode()
        settings: dict[str, Any] = {
            "configuration": configuration,
            "input_artifacts": self._read_deployed_input(fields),
        }
        return [self._create_action(fields, model.RELEASE_PROVIDER, owner="ThirdParty", **settings)]

    def _read_deployed_input(self, fields: Fields) -> list[Files]:
        if "inputs" not in fields and len(self._deployable) > 1:
            names = ", ".join(self._deployable)
            raise fields["name"].error(f"several artifacts could be deployed; name one of {names} in `inputs`")
        if "inputs" not in fields and self._last_build and not self._deployable:
            raise fields["name"].error(
                f"expected something built to deploy, but the action {self._last_build} has no artifact; give it an "
                f"`artifact` or its buildspec `artifacts`, or deploy the commit with `inputs: [source]`"
                + self._buildspec_problem
            )
        inputs = self._read_inputs(fields, *(self._deployable or [SOURCE]))
        if len(inputs) > 1:
            raise fields["inputs"].error(f"a deployment takes one artifact, found {len(inputs)}")
        return inputs

    def _read_approval(self, value: Value) -> list[Action]:
        fields = value.fields((*_COMMON, "message", "timeout_minutes"), ("name",))
        configuration = {"CustomData": self._read_template(fields["message"])} if "message" in fields else {}
        minutes = fields["timeout_minutes"].number(5, 86_400) if "timeout_minutes" in fields else 0
        return [self._create_action(fields, "Manual", configuration=configuration, timeout_in_minutes=minutes)]

    def _read_invoke(self, value: Value) -> list[Action]:
        fields = value.fields((*_COMMON, "function", "parameters", "inputs", "artifact"), ("name", "function"))
        keys = {"function": "FunctionName", "parameters": "UserParameters"}
        configuration = {member: self._read_template(fields[key]) for key, member in keys.items() if key in fields}
        return [
            self._create_action(
                fields, "Lambda", configuration=configuration, input_artifacts=self._read_inputs(fields)
            )
        ]

    def _read_custom(self, value: Value) -> list[Action]:
        fields = value.fields((*_COMMON, "provider", "configuration", "inputs", "artifact"), ("name",))
        settings: dict[str, Any] = {
            "configuration": self._read_settings(fields.get("configuration"), NAME),
            "input_artifacts": self._read_inputs(fields, SOURCE),
        }
        return [self._create_action(fields, _parse_name(fields["provider"]), owner="Custom", **settings)]

    def _read_inputs(self, fields: Fields, *default: str) -> list[Files]:
        items = _parse_list(fields.get("inputs"), "artifacts", 5)
        for item in items:
            if item.text() not in self._artifacts:
                artifact_names = ", ".join(self._artifacts)
                raise item.error(
                    f"no earlier action makes the artifact {item.text()[:100]!r}; expected one of {artifact_names}"
                    + self._buildspec_problem
                )
        return [Files(name=name) for name in dict.fromkeys([element.text() for element in items] or default)]

    def _read_settings(self, value: Value | None, key: re.Pattern[str]) -> dict[str, str]:
        return {name: self._read_template(child) for name, child in _parse_mapping(value, key).items()}

    def _read_template(self, value: Value) -> str:
        """Returns `value` as text, after checking its variable references (`#{namespace.name}`).

        Raises DocumentError if one names an unknown namespace or pipeline variable.
        """
        text = _parse_text(value)
        for namespace, name in REFERENCE.findall(text):
            if namespace not in self._namespaces:
                raise value.error(f"#{{{namespace}.…}} names no earlier action; expected {', '.join(self._namespaces)}")
            if namespace == "variables" and name not in self._variables:
                raise value.error(f"the pipeline has no variable {name[:100]}; add it to `variables`")
        return text


def _parse_build_options(fields: Fields) -> BuildOptions:
    numbers: dict[str, Any] = {
        key: fields[key].number(*span) for key, span in buildspec.RANGES.items() if key in fields
    }
    return BuildOptions(
        image=_parse_text(fields["image"], PATTERN_CHARS_MAX) if "image" in fields else "",
        network=_parse_flag(fields, "network"),
        submodules=_parse_flag(fields, "submodules"),
        cache=[_parse_path(element) for element in _parse_list(fields.get("cache"), "directories")],
        reports=[_parse_path(element) for element in _parse_list(fields.get("reports"), "patterns")],
        **numbers,
    )


def _expand_matrix(matrix: Value | None) -> list[dict[str, str]]:
    values = {
        name: [_parse_text(element, PATTERN_CHARS_MAX) for element in _parse_list(value, "values")]
        for name, value in _parse_mapping(matrix, ENVIRONMENT_NAME).items()
    }
    if matrix is not None and (count := math.prod(map(len, values.values()))) > ITEMS_MAX:
        raise matrix.error(f"the matrix has {count} combinations; expected at most {ITEMS_MAX}")
    return [dict(zip(values, combination, strict=True)) for combination in itertools.product(*values.values())]


def _parse_artifact(name: str, value: Value) -> Files:
    fields = {} if value.is_empty else value.fields(("base_directory", "files"))
    base = _parse_path(fields["base_directory"]) if "base_directory" in fields else "."
    files = []
    exclusions = {}
    for item in _parse_list(fields.get("files"), "files"):
        if item.text().startswith("!"):
            exclusions[_parse_path(item, prefix="!")] = item.location
        else:
            files.append(_parse_path(item))
    return Files(name=name, base_directory=base, files=files or ["**/*"], exclusions=exclusions)


def _parse_buildspec_source(value: Value) -> str:
    """Returns the path of a buildspec, or its text."""
    return _parse_text(value) if model.is_inline_buildspec(value.text()) else _parse_path(value)


def _list_buildspec_outputs(fields: Fields, spec: buildspec.Buildspec | None, name: str, suffix: str) -> list[Files]:
    """Returns the outputs of the action `name`: the primary artifact with that name, and the secondary ones with theirs."""
    artifact = fields.get("artifact")
    outputs = []
    if artifact and not artifact.is_empty and artifact.entries():
        outputs.append(msgspec.structs.replace(_parse_artifact(name, artifact), artifact_identifier=""))
        try:
            buildspec.check_output(spec or buildspec.Buildspec(phases=()), outputs[0])
        except buildspec.ConfigurationError as error:
            raise artifact.error(str(error)) from None
    elif artifact or (spec and spec.has_primary_artifact):
        outputs.append(Files(name=name, artifact_identifier=""))
    for identifier in filter(None, spec.artifacts if spec else ()):
        if not NAME.fullmatch(identifier + suffix):
            raise fields["buildspec"].error(
                f"expected secondary artifacts with names of 1 to 100 letters, digits or . @ _ -, found {identifier[:120]!r}"
            )
        outputs.append(Files(name=identifier + suffix, artifact_identifier=identifier))
    return outputs


def _parse_flag(fields: Fields, key: str) -> bool:
    return key in fields and fields[key].one_of(("true", "false")) == "true"


def _parse_name(value: Value) -> str:
    text = value.text()
    if not NAME.fullmatch(text):
        raise value.error(f"expected a name of 1 to 100 letters, digits or . @ _ -, found {text[:120]!r}")
    return text


def _parse_text(value: Value, chars_max: int = TEXT_CHARS_MAX) -> str:
    text = value.text()
    if len(text) > chars_max:
        raise value.error(f"the text has {len(text)} characters; expected at most {chars_max}")
    if "\0" in text:
        raise value.error("the text contains a NUL character; remove it")
    return text


def _parse_path(value: Value, prefix: str = "") -> str:
    """Returns a normalized path or pattern, without `prefix`. Rejects paths that lead out of the working copy."""
    text = value.text().removeprefix(prefix)
    parts = text.split("/")
    if text.startswith("/") or ".." in parts or "\\" in text or "\0" in text:
        raise value.error(f"expected a path inside the working copy, with /, without '..', found {text[:200]!r}")
    return "/".join(part for part in parts if part not in ("", ".")) or "."


def _parse_list(value: Value | None, label: str, count_max: int = ITEMS_MAX) -> Sequence[Value]:
    """Returns the 1 to `count_max` elements of a list, or no elements if `value` is None. Raises DocumentError."""
    if value is None:
        return []
    items = value.items()
    if not 1 <= len(items) <= count_max:
        raise value.error(f"expected 1 to {count_max} {label}, found {len(items)}")
    return items


def _parse_mapping(value: Value | None, key: re.Pattern[str]) -> Fields:
    if value is None:
        return {}
    entries = value.entries()
    if len(entries) > ITEMS_MAX:
        raise value.error(f"expected at most {ITEMS_MAX} entries, found {len(entries)}")
    for name, child in entries.items():
        if not key.fullmatch(name) or len(name) > 128:
            raise child.error(f"expected a name of letters, digits and _, found {name[:128]!r}")
    return entries
