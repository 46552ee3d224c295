"""The check `pipelines`: approvals that wait, and stages whose last execution has failed. It changes nothing."""

from __future__ import annotations

import functools
import shlex
from collections.abc import AsyncIterator, Iterator, Sequence

from sixfold.capability import Problem
from sixfold.gateway.function_problems import shorten
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.pipeline import PipelineStatusChanged
from sixfold_functions.pipeline import client, model
from sixfold_functions.pipeline.advance import work
from sixfold_functions.pipeline.model import Execution, Phase


async def check_pipelines(process: Process) -> AsyncIterator[Problem]:
    """Yields what holds up each pipeline. All are warnings, because the system itself works."""
    if not await process.require_bus().count_partitions([PipelineStatusChanged.__event__.topic]):
        return
    history = await client.read_history(process)
    for pipeline in history.list_pipelines():
        execution_ids = dict.fromkeys((*pipeline.active, *pipeline.latest.values()))
        executions = list(filter(None, (history.find_execution(pipeline.id, key) for key in execution_ids)))
        for execution in executions:
            if execution.status == model.IN_PROGRESS:
                for problem in _find_approvals(execution, executions):
                    yield problem
            elif execution.phase is Phase.FAILED and _is_last_in_stage(execution, pipeline):
                yield _describe_failure(execution)


def _is_last_in_stage(execution: Execution, pipeline: model.Pipeline) -> bool:
    return bool(execution.stages) and pipeline.latest.get(execution.stage.name) == execution.id


def _format_name(execution: Execution) -> str:
    return f"{execution.pipeline}/{execution.number}"


def _format_with_commits(execution: Execution) -> str:
    subjects = {commit: message.partition("\n")[0] for commit, message in work.list_commits(execution).items()}
    commits = ", ".join(f"{commit[:12]} {subject[:100]}".rstrip() for commit, subject in subjects.items())
    return f"{_format_name(execution)} ({commits})" if commits else _format_name(execution)


def _create_problem(execution: Execution, **query: str) -> functools.partial[Problem]:
    query |= {"name": execution.pipeline, "execution": execution.id}
    subject = f"Pipeline {execution.pipeline}"
    return functools.partial(Problem, is_warning=True, subject=subject, panel="pipelines", query=query)


def _find_approvals(execution: Execution, others: Sequence[Execution]) -> Iterator[Problem]:
    for run in execution.runs:
        if run.status != model.IN_PROGRESS or (action := execution.get_action(run)).provider != "Manual":
            continue
        description = f"{_format_with_commits(execution)} waits for approval in {run.stage} / {run.name}"
        lock_id = execution.stage_lock_id
        if count := sum(other.phase is Phase.WAITING and other.stage_lock_id == lock_id for other in others):
            description += f"; {count} more waiting behind it"
        command = f"sixfold pipeline approve {_format_name(execution)} --action {shlex.quote(run.name)}"
        yield _create_problem(execution, run=run.id)(
            description,
            f"`{command}`, or add --reject",
            status="waiting",
            consequence=f"the execution fails after {times.format_duration(work.get_time_limit_s(action))}",
            since_ms=run.started_at_ms,
        )


def _describe_failure(execution: Execution) -> Problem:
    name = _format_name(execution)
    return _create_problem(execution)(
        f"{_format_with_commits(execution)} has failed in {execution.stage.name}: {shorten(execution.reason)}",
        f"see `sixfold pipeline show {name}`; push a fix, or run `sixfold pipeline retry {name}`",
        status="failed",
        consequence="its changes do not reach the later stages",
        since_ms=execution.changed_at_ms,
    )
