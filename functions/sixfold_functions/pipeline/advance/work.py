"""Prepares an action to run: replaces `#{namespace.variable}`, and finds its input artifacts. Does no I/O.

Source: AWS CodePipeline User Guide, "Variables reference" and "Quotas".
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

import msgspec

from sixfold_events.types.pipeline import Artifact, Origin
from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.model import Action, EnvironmentVariable, Execution, Run, Work

REFERENCE = re.compile(r"#\{([A-Za-z0-9@_-]+)\.([^{}\s]+)\}")
ENVIRONMENT_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_VALUES_CHARS_MAX = 250_000
"""Maximum length of all values that are put into one action."""
_HOUR_S = 3600
_DAY_S = 24 * _HOUR_S
_LIMITS_S: Mapping[str, int] = {
    "Manual": 7 * _DAY_S,
    **dict.fromkeys(model.DEPLOY_PROVIDERS, 5 * _DAY_S),
    "DeploymentWindow": 30 * _DAY_S,
    # A build's own limit is at most 36 hours, but it may wait for other builds.
    **dict.fromkeys((*model.BUILD_PROVIDERS, "CloudWatchAlarm"), 2 * _DAY_S),
    **dict.fromkeys((*model.LAMBDA_PROVIDERS, ""), _DAY_S),
}


class UnresolvedError(Exception):
    """An action uses a variable or an artifact that the execution does not have."""


def get_time_limit_s(action: Action) -> int:
    """Returns how long an execution waits for the result of an action or a rule."""
    return action.timeout_in_minutes * 60 or _LIMITS_S.get(action.provider, _HOUR_S)


def list_succeeded_runs(execution: Execution) -> list[Run]:
    """Returns the successful action runs whose artifacts and variables later actions can use, oldest first."""
    action_runs = (run for run in execution.runs if run.kind == model.ACTION and run.status == model.SUCCEEDED)
    return [*execution.inherited, *(run for run in action_runs if not run.replaced)]


def list_commits(execution: Execution) -> dict[str, str]:
    """Returns the message of each commit that an execution works on, by its id."""
    first_stage = [stage.name for stage in execution.declaration.stages[:1]]
    runs = (run for run in list_succeeded_runs(execution) if run.stage in first_stage)
    commits = {artifact.revision: artifact.summary for run in runs for artifact in run.artifacts.values()}
    if not commits and execution.origin:
        commits = {execution.origin.commit: execution.origin.message}
    return {commit: message for commit, message in commits.items() if commit}


def build_work(execution: Execution, run: Run) -> Work:
    """Returns what is needed to run a pipeline action once: its settings, its input artifacts and its role.

    Variables in the settings are replaced by their values. Raises UnresolvedError for an unknown variable or artifact.
    """
    action = execution.get_action(run)
    earlier_runs = list_succeeded_runs(execution)
    artifacts = {name: artifact for earlier_run in earlier_runs for name, artifact in earlier_run.artifacts.items()}
    for declared_input in action.input_artifacts:
        if declared_input.name not in artifacts:
            raise UnresolvedError(
                f"no earlier action has made the artifact {declared_input.name}; was its stage skipped?"
            )
    return Work(
        pipeline=execution.pipeline,
        pipeline_id=execution.pipeline_id,
        incarnation=execution.incarnation,
        execution=execution.id,
        number=execution.number,
        stage=run.stage,
        run=run.id,
        action=_Resolver(execution, earlier_runs).resolve(action),
        inputs={declared_input.name: artifacts[declared_input.name] for declared_input in action.input_artifacts},
        origin=execution.origin,
        concurrency_group=execution.concurrency_group,
        revision=execution.revisions.get(action.name, "") if execution.position == 0 else "",
        role_arn=action.role_arn or execution.declaration.role_arn,
        in_file=execution.in_file,
        actor=execution.actor,
        started_at_ms=run.started_at_ms,
        job=run.job,
    )


def resolve_deployment_group(execution: Execution, action: Action) -> str | None:
    """Returns `<application>/<group>` of an action; None if it is no deployment, or a variable has no value yet."""
    if action.provider not in model.DEPLOY_PROVIDERS:
        return None
    try:
        resolved = _Resolver(execution, list_succeeded_runs(execution)).resolve(action)
    except UnresolvedError:
        return None
    return model.format_deployment_group(resolved.configuration)


class _Resolver:
    """Replaces each `#{namespace.variable}` in a pipeline action with the value of that variable."""

    def __init__(self, execution: Execution, earlier_runs: list[Run]) -> None:
        self._pipeline_variables = execution.variables
        self._namespaces: dict[str, Mapping[str, str]] = {
            **{action.namespace: {} for action in execution.declaration.iter_actions() if action.namespace},
            **{execution.get_action(run).namespace: run.variables for run in earlier_runs},
            "variables": execution.variables,
            "codepipeline": {"PipelineExecutionId": execution.id},
        }
        self._chars_left = _VALUES_CHARS_MAX
        self._shell_variables: list[EnvironmentVariable] = []

    def resolve(self, action: Action) -> Action:
        configuration = {key: self._resolve_setting(action, key, text) for key, text in action.configuration.items()}
        commands = [REFERENCE.sub(self._substitute_in_shell, command) for command in action.commands]
        environment = {
            **{name: value for name, value in self._pipeline_variables.items() if ENVIRONMENT_NAME.fullmatch(name)},
            **{
                variable.name: REFERENCE.sub(self._substitute, variable.value)
                for variable in action.environment_variables
            },
        }
        variables = [
            *(EnvironmentVariable(name=name, value=value) for name, value in environment.items()),
            *self._shell_variables,
        ]
        return msgspec.structs.replace(
            action, configuration=configuration, commands=commands, environment_variables=variables
        )

    def _resolve_setting(self, action: Action, key: str, text: str) -> str:
        if key == "EnvironmentVariables":  # it is JSON, and a quote in a value must not end its string
            return REFERENCE.sub(self._substitute_in_json, text)
        is_buildspec = (action.provider, key) == ("CodeBuild", "BuildspecOverride")
        if is_buildspec and model.is_inline_buildspec(text):
            return REFERENCE.sub(self._substitute_in_shell, text)
        resolved = REFERENCE.sub(self._substitute, text)
        if is_buildspec and model.is_inline_buildspec(resolved):
            raise UnresolvedError(f"expected a path from the variables in {key}, found the text of a buildspec")
        return resolved

    def _substitute(self, match: re.Match[str]) -> str:
        value = self._namespaces.get(match[1], {}).get(match[2])
        if value is None:
            variable_names = ", ".join(self._namespaces.get(match[1], {}))[:300] or "none"
            raise UnresolvedError(
                f"{match[0][:200]} has no value; the variables in {match[1][:100]} are: {variable_names}"
            )
        self._chars_left -= len(value)
        if self._chars_left < 0:
            raise UnresolvedError(f"the values of the action's variables exceed {_VALUES_CHARS_MAX} characters")
        return value

    def _substitute_in_json(self, match: re.Match[str]) -> str:
        return json.dumps(self._substitute(match))[1:-1]

    def _substitute_in_shell(self, match: re.Match[str]) -> str:
        """Replaces a `#{…}` in a shell command by a new environment variable that has its value.

        So the shell cannot run a commit message or a branch name as a command.
        """
        if match[1] not in self._namespaces:
            return match[0]  # for example Ruby's own syntax
        name = f"{model.VALUE_PREFIX}{len(self._shell_variables) + 1}"
        self._shell_variables.append(EnvironmentVariable(name=name, value=self._substitute(match)))
        return f"${{{name}}}"


def get_subject(origin: Origin) -> str:
    """Returns the first line of the commit message."""
    return origin.message.strip().partition("\n")[0]


def build_source_outputs(action: Action, origin: Origin) -> tuple[dict[str, str], dict[str, Artifact]]:
    """Returns the output variables and artifacts of a pipeline's source action for the git commit in `origin`."""
    branch, tag = (origin.ref.partition(prefix)[2] for prefix in ("refs/heads/", "refs/tags/"))
    variables = {
        "CommitId": origin.commit,
        "CommitMessage": origin.message,
        "RepositoryName": origin.repository,
        "FullRepositoryName": action.configuration.get("FullRepositoryId", origin.repository),
        "BranchName": branch if origin.ref.startswith("refs/heads/") else "",
        "TagName": tag if origin.ref.startswith("refs/tags/") else "",
        "PullRequestId": origin.pull_request,
        "SourceBranchName": branch if origin.pull_request else "",
        "DestinationBranchName": origin.destination_ref.removeprefix("refs/heads/"),
    }
    artifact = Artifact(
        format="git",
        repository=origin.repository,
        repository_id=origin.repository_id,
        revision=origin.commit,
        summary=get_subject(origin),
    )
    return variables, {output.name: artifact for output in action.output_artifacts}
