"""Runs the pipeline actions and rules that are neither builds nor jobs.

The actions fetch sources, or start deployments and releases. The rules check a variable, a deployment window or an alarm.

Source of the configuration keys: AWS CodePipeline User Guide, "Action structure reference", "Rule structure reference".
"""

from __future__ import annotations

import asyncio
import datetime
import re
import zoneinfo
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import cronsim
import msgspec

from sixfold import errors
from sixfold.bus import BusError
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types.deploy import DeploymentRequested, derive_deployment_id
from sixfold_events.types.pipeline import ActionReported
from sixfold_functions.deploy import client as deploy
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog, client, model, permission
from sixfold_functions.pipeline.advance.execution import SUMMARY_CHARS_MAX
from sixfold_functions.pipeline.advance.work import build_source_outputs, get_subject
from sixfold_functions.pipeline.build import artifacts
from sixfold_functions.pipeline.model import FAILED, SUCCEEDED, Work
from sixfold_functions.pipeline.source import triggers
from sixfold_functions.shared.stores import content_store


class Poll(NamedTuple):
    """A task that runs again at `at`, with its progress if that has changed."""

    at: datetime.datetime
    report: ActionReported | None


Outcome = Event | datetime.datetime | Poll | None
"""An event to publish, the time at which to run again, both, or nothing."""

CREATOR = "pipeline:"
"""Prefix of the `creator` of a deployment that a pipeline requests. `<pipeline>/<execution>` follows."""
TIMEOUT_S = 1800.0
"""Time limit of one call. Packing a large commit for a deployment takes longest."""
ALARM_POLL_INTERVAL_S = 10.0
RELEASE_POLL_INTERVAL_S = 1.0
_MATCH_TIMEOUT_S = 1.0
_COUNT = re.compile(r"\{\d{0,2}(,\d{0,2})?")
_YEARS_AHEAD = 2


class ConfigurationError(errors.SixfoldError):
    """The configuration of an action or a rule cannot be used."""


async def run(process: Process, work: Work) -> Outcome:
    """Runs one task of a pipeline: a source action, a deployment, or a rule of a stage's condition.

    A configuration or permission error is returned as a failure report. Raises BusError, and OSError if a retry may help.
    """
    provider = work.action.provider
    if provider in model.LAMBDA_PROVIDERS:
        return None  # another function invokes them
    try:
        if provider not in _TASKS:
            raise ConfigurationError(f"Sixfold cannot run the provider {provider}; use a build or a custom action")
        async with asyncio.timeout(TIMEOUT_S):
            return await _TASKS[provider](process, work)
    except BusError:
        raise
    except errors.SixfoldError as error:
        errors.raise_if_transient(error)
        code = "PermissionError" if isinstance(error, permission.DeniedError) else "ConfigurationError"
        return work.build_report(FAILED, str(error), error_code=code)


def _require_setting(work: Work, key: str) -> str:
    if key not in work.action.configuration:
        raise ConfigurationError(f"the configuration has no {key}; add it")
    return work.action.configuration[key]


async def _has_ended(process: Process, work: Work) -> bool:
    """Returns whether the pipeline action or rule `work` is known to have ended.

    For example, it ends when its pipeline execution is stopped.
    """
    history = await client.read_history(process)
    execution = history.find_execution(work.pipeline_id, work.execution)
    if execution is None:  # its state may be published after this request
        return process.clock.now() - work.started_at_ms / 1000 > ALARM_POLL_INTERVAL_S
    action_run = execution.run(work.run)
    return action_run is not None and action_run.status != model.IN_PROGRESS


async def _fetch_source(process: Process, work: Work) -> Outcome:
    repositories = await process.resources.get(git.open_repositories)
    repository, branch = triggers.resolve_source(await catalog.read(process), repositories, work.action)
    if not repository:
        raise ConfigurationError("the repository is not connected; see `sixfold pipeline connections create --help`")
    revision = work.revision.removeprefix(triggers.format_head(repository, branch))
    is_pinned_head = revision != work.revision
    # A role can trust a branch. A commit that the caller chose may not be on it, so that commit gets no ref.
    ref = "" if revision and not is_pinned_head else f"refs/heads/{branch}"
    if work.origin is None:  # not started by a push; the role may trust only the branch
        work = msgspec.structs.replace(work, concurrency_group=ref)
    if work.action.provider == "CodeCommit":
        try:
            await permission.require_on_repository(process, work, "codecommit:GetCommit", repository)
        except permission.DeniedError:
            await permission.require_on_repository(process, work, "codecommit:GitPull", repository)
    else:
        await permission.require_on_repository(process, work, "codecommit:GitPull", repository)
    origin = work.origin
    if origin is None or (origin.repository, origin.commit) != (repository, work.revision):
        try:
            origin = await asyncio.to_thread(triggers.resolve_origin, repositories, repository, revision or ref, ref)
        except git.GitError as error:
            errors.raise_if_transient(error)
            return work.build_report(FAILED, str(error), error_code="RevisionUnavailable")
    variables, outputs = build_source_outputs(work.action, origin)
    return work.build_report(
        SUCCEEDED,
        get_subject(origin),
        external_id=origin.commit,
        variables=variables,
        artifacts=outputs,
        origin=origin,
    )


async def _deploy(process: Process, work: Work) -> Outcome:
    application = _require_setting(work, "ApplicationName")
    group = _require_setting(work, "DeploymentGroupName")
    if work.role_arn or not work.by_operator:
        arn = f"arn:aws:codedeploy:{account.REGION}:{account.ACCOUNT}:deploymentgroup:{application}/{group}"
        tags = await deploy.read_group_tags(process, application, group)
        context = {f"aws:ResourceTag/{key}": (value,) for key, value in tags.items()}
        await permission.require(process, work, "codedeploy:CreateDeployment", arn, context)
    if not work.inputs:
        raise ConfigurationError("the action has no input artifact to deploy; add one")
    input_artifact = next(iter(work.inputs.values()))
    archive = await artifacts.as_archive(process, input_artifact, "tar.gz", work.execution)
    if await _has_ended(process, work):
        return None
    deployment_id = derive_deployment_id(work.run)
    recipient = deploy.build_deployment_owner(deployment_id)
    objects = content_store.get_store(process.data_dir)
    await objects.share(artifacts.build_owner(archive.execution), archive.digest, recipient)
    configuration = work.action.configuration
    return DeploymentRequested(
        deployment_id=deployment_id,
        application=application,
        group=group,
        revision=input_artifact.revision or (work.origin.commit if work.origin else archive.digest),
        artifact=archive.digest,
        appspec=configuration.get("AppSpecPath", "appspec.yml"),
        config=configuration.get("DeploymentConfigName", ""),
        ignore_application_stop_failures=configuration.get("IgnoreApplicationStopFailures") == "true",
        creator=f"{CREATOR}{work.pipeline}/{work.execution}",
    )


async def _release(process: Process, work: Work) -> Outcome:
    """Starts a release unless an earlier call has, and reports its state. Aborts it if the action has ended."""
    from sixfold_functions.pipeline.task import releases  # most pipelines release no functions
    from sixfold_functions.serverless import client as serverless

    serverless.require_system(process.data_dir)
    release = await serverless.read_release(process, work.run)
    execution = (await client.read_history(process)).find_execution(work.pipeline_id, work.execution)
    action_run = execution.run(work.run) if execution else None
    if await _has_ended(process, work):
        if release is not None:
            reason = (
                f"the pipeline {work.pipeline} has stopped: {action_run.summary if action_run else 'it was deleted'}"
            )
            await serverless.abort(process, release.id, reason)
        return None
    if release is None and action_run is not None and action_run.external_id:
        return work.build_report(FAILED, "its application was deleted", error_code="JobFailed")
    try:
        release = release or await releases.start(process, work)
        summary = serverless.summarize(release)
    except serverless.ConflictError as conflict:
        summary = f"waits, because {conflict}"
    external_id = work.run if release else ""
    if release is not None and release.has_failed:
        problems = "\n".join(f"{check.name}: {problem}" for check in release.checks for problem in check.problems)
        return work.build_report(FAILED, summary, error_code="JobFailed", external_id=external_id, log_tail=problems)
    if release is not None and release.finished_at_ms is not None:
        variables = {"Application": release.application, "Version": str(release.number)}
        return work.build_report(SUCCEEDED, summary, external_id=external_id, variables=variables)
    is_news = action_run is None or action_run.summary != summary[:SUMMARY_CHARS_MAX]
    delay_s = RELEASE_POLL_INTERVAL_S if release else ALARM_POLL_INTERVAL_S
    return Poll(
        datetime.datetime.fromtimestamp(process.clock.now() + delay_s, datetime.UTC),
        work.build_report(model.IN_PROGRESS, summary, external_id=external_id) if is_news else None,
    )


async def _check_variable(process: Process, work: Work) -> Outcome:
    import regex  # large, and few pipelines need it

    del process
    actual, operator, expected = (_require_setting(work, key) for key in ("Variable", "Operator", "Value"))
    checks: Mapping[str, Callable[[], object]] = {
        "EQ": lambda: actual == expected,
        "NE": lambda: actual != expected,
        "CONTAINS": lambda: expected in actual,
        "MATCHES": lambda: regex.fullmatch(expected, actual, timeout=_MATCH_TIMEOUT_S),
    }
    if operator not in checks:
        raise ConfigurationError(f"Operator is {operator[:50]!r}; expected one of {', '.join(checks)}")
    counts = re.findall(r"\{[^{}]*", expected)  # compiling `{n}` needs memory that grows with n, and has no timeout
    if operator == "MATCHES" and not (
        len(expected) <= 1000 and len(counts) <= 2 and all(map(_COUNT.fullmatch, counts))
    ):
        raise ConfigurationError("Value is too long or repeats too much; use at most two counts {m,n} below 100")
    try:
        is_true = await asyncio.to_thread(checks[operator])
    except (regex.error, TimeoutError, RecursionError) as error:
        raise ConfigurationError(f"Value is not a usable regular expression: {error}") from None
    text = f"{actual[:200]!r} {operator} {expected[:200]!r} is {'true' if is_true else 'false'}"
    return work.build_report(SUCCEEDED if is_true else FAILED, text)


async def _check_deployment_window(process: Process, work: Work) -> Outcome:
    now = datetime.datetime.fromtimestamp(process.clock.now(), datetime.UTC)
    opens_at = find_window_start(_require_setting(work, "Cron"), work.action.configuration.get("TimeZone", "UTC"), now)
    if opens_at <= now:
        return work.build_report(SUCCEEDED, "the window is open")
    return None if await _has_ended(process, work) else opens_at


def find_window_start(expression: str, timezone: str, now: datetime.datetime) -> datetime.datetime:
    """Returns the start of the next minute that a cron expression matches. That can be the current minute.

    The expression has Quartz's fields, as at AWS: second, minute, hour, day, month, weekday (1 is Sunday) and, if
    wanted, year. The second is not used. Raises ConfigurationError.
    """
    fields = expression.replace("?", "*").split()
    example = "expected for example '* * 9-16 ? * MON-FRI *'"
    if len(fields) not in (6, 7):
        raise ConfigurationError(f"Cron has {len(fields)} fields; {example}")
    minute, hour, day, month, weekday = fields[1:6]
    weekday = re.sub(r"(?<![#/\d])\d", lambda match: str(int(match[0]) - 1), weekday)  # for cronsim, 0 is Sunday
    try:
        after = now.astimezone(zoneinfo.ZoneInfo(timezone)).replace(second=0, microsecond=0)
        after -= datetime.timedelta(seconds=1)
        for year in range(after.year, after.year + _YEARS_AHEAD):
            if _has_year(fields[6] if len(fields) == 7 else "*", year):
                before = datetime.datetime(year - 1, 12, 31, 23, 59, 59, tzinfo=after.tzinfo)
                next_time = next(cronsim.CronSim(f"{minute} {hour} {day} {month} {weekday}", max(after, before)), None)
                if next_time is not None and next_time.year == year:
                    return next_time.astimezone(datetime.UTC)
    except zoneinfo.ZoneInfoNotFoundError, OSError:
        raise ConfigurationError(f"TimeZone is {timezone[:100]!r}; expected for example Europe/Berlin") from None
    except (cronsim.CronSimError, ValueError) as error:
        raise ConfigurationError(f"Cron or TimeZone is not valid ({error}); {example}") from None
    raise ConfigurationError(f"the window {expression[:100]!r} does not open this year or next year")


def _has_year(field: str, year: int) -> bool:
    ranges = (part.partition("-") for part in field.split(","))
    return field == "*" or any(int(first) <= year <= int(last or first) for first, _, last in ranges)


async def _check_alarm(process: Process, work: Work) -> Outcome:
    name = _require_setting(work, "AlarmName")
    configuration = work.action.configuration
    minutes = configuration.get("WaitTime", "0")
    if not (minutes.isdecimal() and len(minutes) <= 4 and int(minutes) <= 24 * 60):
        raise ConfigurationError(f"WaitTime is {minutes[:50]!r}; expected 0 to 1440 minutes")
    states_text = configuration.get("AlarmStates", "ALARM")
    failing_states = set(re.findall(r"\w+", states_text))
    if not failing_states or not failing_states <= {"ALARM", "OK", "INSUFFICIENT_DATA"}:
        raise ConfigurationError(f"AlarmStates is {states_text[:50]!r}; expected ALARM, OK or INSUFFICIENT_DATA")
    arn = f"arn:aws:cloudwatch:{account.REGION}:{account.ACCOUNT}:alarm:{name}"
    await permission.require(process, work, "cloudwatch:DescribeAlarms", arn)
    state = await deploy.read_alarm_state(process, name)
    if state is None:
        raise ConfigurationError(f"there is no alarm {name[:255]}; list them with `sixfold deploy alarms list`")
    if state.failed or state.value in failing_states:
        return work.build_report(FAILED, f"alarm {name} is {state.value}: {state.reason}")
    now_s = process.clock.now()
    ends_s = work.started_at_ms / 1000 + 60 * int(minutes)
    if now_s >= ends_s:
        warning = f"; warning: {state.reason}" if state.is_unmonitored else ""
        return work.build_report(SUCCEEDED, f"alarm {name} is {state.value}{warning}")
    if await _has_ended(process, work):
        return None
    return datetime.datetime.fromtimestamp(min(now_s + ALARM_POLL_INTERVAL_S, ends_s + 0.001), datetime.UTC)


_TASKS: Mapping[str, Callable[[Process, Work], Awaitable[Outcome]]] = {
    **dict.fromkeys(model.GIT_PROVIDERS, _fetch_source),
    model.DEPLOY_PROVIDER: _deploy,
    model.RELEASE_PROVIDER: _release,
    "VariableCheck": _check_variable,
    "DeploymentWindow": _check_deployment_window,
    "CloudWatchAlarm": _check_alarm,
}
