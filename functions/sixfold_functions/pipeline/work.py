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
    "CodeDeploy": 5 * _DAY_S,
    "DeploymentWindow": 30 * _DAY_S,
    # A build's own limit is at most 36 hours, but it may wait for other builds.
    **dict.fromkeys((*model.BUILD_PROVIDERS, "CloudWatchAlarm"), 2 * _DAY_S),
    **dict.fromkeys((*model.LAMBDA_PROVIDERS, ""), _DAY_S),
}


class UnresolvedError(Exception):
    """An action uses a variable or an artifact that the execution does not have."""


def time_limit_s(action: Action) -> int:
    """Returns how long an execution waits for the result of an action or a rule."""
    return action.timeout_in_minutes * 60 or _LIMITS_S.get(action.provider, _HOUR_S)


def succeeded_runs(execution: Execution) -> list[Run]:
    """Returns the successful action runs whose artifacts and variables later actions can use, oldest first."""
    own = (each for each in execution.runs if each.kind == model.ACTION and each.status == model.SUCCEEDED)
    return [*execution.inherited, *(each for each in own if not each.replaced)]


def of(execution: Execution, run: Run) -> Work:
    """Returns what is needed to run a pipeline action once: its settings, its input artifacts and its role.

    Variables in the settings are replaced by their values. Raises UnresolvedError for an unknown variable or artifact.
    """
    action, earlier = execution.action_of(run), succeeded_runs(execution)
    artifacts = {name: artifact for each in earlier for name, artifact in each.artifacts.items()}
    for each in action.input_artifacts:
        if each.name not in artifacts:
            raise UnresolvedError(f"no earlier action has made the artifact {each.name}; was its stage skipped?")
    return Work(
        pipeline=execution.pipeline,
        execution=execution.id,
        number=execution.number,
        stage=run.stage,
        run=run.id,
        action=_Resolver(execution, earlier).action(action),
        inputs={each.name: artifacts[each.name] for each in action.input_artifacts},
        origin=execution.origin,
        lane=execution.lane,
        revision=execution.revisions.get(action.name, "") if execution.position == 0 else "",
        role_arn=action.role_arn or execution.declaration.role_arn,
        in_file=execution.in_file,
        actor=execution.actor,
        started_at_ms=run.started_at_ms,
        job=run.job,
    )


class _Resolver:
    """Replaces each `#{namespace.variable}` in a pipeline action with the value of that variable."""

    def __init__(self, execution: Execution, earlier: list[Run]) -> None:
        self._own = execution.variables
        self._namespaces: dict[str, Mapping[str, str]] = {
            **{each.namespace: {} for each in execution.declaration.actions() if each.namespace},
            **{execution.action_of(each).namespace: each.variables for each in earlier},
            "variables": execution.variables,
            "codepipeline": {"PipelineExecutionId": execution.id},
        }
        self._chars_left = _VALUES_CHARS_MAX
        self._passed: list[EnvironmentVariable] = []

    def action(self, action: Action) -> Action:
        configuration = {key: self._setting(action, key, text) for key, text in action.configuration.items()}
        commands = [REFERENCE.sub(self._shell, each) for each in action.commands]
        environment = {
            **{name: value for name, value in self._own.items() if ENVIRONMENT_NAME.fullmatch(name)},
            **{each.name: REFERENCE.sub(self._value, each.value) for each in action.environment_variables},
        }
        listed = [*(EnvironmentVariable(name=name, value=value) for name, value in environment.items()), *self._passed]
        return msgspec.structs.replace(
            action, configuration=configuration, commands=commands, environment_variables=listed
        )

    def _setting(self, action: Action, key: str, text: str) -> str:
        if key == "EnvironmentVariables":  # it is JSON, and a quote in a value must not end its string
            return REFERENCE.sub(self._json, text)
        is_buildspec = (action.provider, key) == ("CodeBuild", "BuildspecOverride")
        if is_buildspec and model.is_inline_buildspec(text):
            return REFERENCE.sub(self._shell, text)
        resolved = REFERENCE.sub(self._value, text)
        if is_buildspec and model.is_inline_buildspec(resolved):
            raise UnresolvedError(f"expected a path from the variables in {key}, found the text of a buildspec")
        return resolved

    def _value(self, found: re.Match[str]) -> str:
        value = self._namespaces.get(found[1], {}).get(found[2])
        if value is None:
            known = ", ".join(self._namespaces.get(found[1], {}))[:300] or "none"
            raise UnresolvedError(f"{found[0][:200]} has no value; the variables in {found[1][:100]} are: {known}")
        self._chars_left -= len(value)
        if self._chars_left < 0:
            raise UnresolvedError(f"the values of the action's variables exceed {_VALUES_CHARS_MAX} characters")
        return value

    def _json(self, found: re.Match[str]) -> str:
        return json.dumps(self._value(found))[1:-1]

    def _shell(self, found: re.Match[str]) -> str:
        """Replaces a `#{…}` in a shell command by a new environment variable that has its value.

        So the shell cannot run a commit message or a branch name as a command.
        """
        if found[1] not in self._namespaces:
            return found[0]  # for example Ruby's own syntax
        name = f"{model.VALUE_PREFIX}{len(self._passed) + 1}"
        self._passed.append(EnvironmentVariable(name=name, value=self._value(found)))
        return f"${{{name}}}"


def subject(origin: Origin) -> str:
    """Returns the first line of the commit message."""
    return origin.message.strip().partition("\n")[0]


def outputs_of_source(action: Action, origin: Origin) -> tuple[dict[str, str], dict[str, Artifact]]:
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
    artifact = Artifact(format="git", repository=origin.repository, revision=origin.commit, summary=subject(origin))
    return variables, {each.name: artifact for each in action.output_artifacts}
