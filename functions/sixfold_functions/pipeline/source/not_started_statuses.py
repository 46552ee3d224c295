"""Gives a check its status and a reason if a pull request or a push to a branch starts no execution.

The author of a pull request controls its `pipeline.yaml`. Only the file of the destination can therefore exempt it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sixfold.machine import clock
from sixfold.process import Process
from sixfold_events.types.git import NO_COMMIT, CommitStatusPosted, GitPushed, PullRequestChanged
from sixfold_events.types.pipeline import Origin, PipelineTriggered
from sixfold_events.unique_ids import to_pipeline_id
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.model import Declaration, Filter, GitConfiguration, Patterns
from sixfold_functions.pipeline.source import pipeline_yaml, triggers

_DESCRIPTION_CHARS_MAX = 1000


class _Result(NamedTuple):
    state: str
    description: str
    is_fallback: bool


async def build_statuses(
    process: Process, change: triggers.Change, requests: Sequence[PipelineTriggered]
) -> list[CommitStatusPosted]:
    """Returns a status for each pipeline that `change` does not start. `requests` are those of `match_triggers`."""
    if isinstance(change, GitPushed):
        if change.new == NO_COMMIT or not change.ref.startswith("refs/heads/"):
            return []
        commit = change.new
        ref = change.ref
        destination_ref = ""
    else:
        if change.change == "CLOSED":
            return []
        commit = change.source_commit
        destination_ref = change.destination_ref
        ref = f"refs/pull/{change.pull_request_id}/head"
    repositories = await process.resources.get(git.open_repositories)
    repository = repositories.find_name(change.repository_id, change.repository)
    if not repository:
        return []
    results = await _evaluate(process, repositories, replace(change, repository=repository), requests)
    return [
        CommitStatusPosted(
            repository=repository,
            repository_id=change.repository_id,
            commit=commit,
            context=f"pipeline/{name}",
            state=result.state,
            description=result.description[:_DESCRIPTION_CHARS_MAX],
            url="",
            creator=f"pipeline:{name}",
            at_ms=clock.now_ms(process.clock),
            ref=ref,
            destination_ref=destination_ref,
            is_fallback=result.is_fallback,
        )
        for name, result in results.items()
    ]


async def _evaluate(
    process: Process, repositories: git.GitRepositories, change: triggers.Change, requests: Sequence[PipelineTriggered]
) -> dict[str, _Result]:
    """Returns the results of the pipelines that do not start, by their names."""
    pipeline_catalog = await catalog.read(process)
    matcher = triggers.Matcher(repositories, change)
    started = {request.pipeline for request in requests if not (request.ignored or request.declaration)}
    watchers: dict[str, GitConfiguration] = {}
    for name, _, filters, _ in triggers.find_watchers(pipeline_catalog, repositories, change.repository):
        if name not in started:  # several of its sources may watch the repository
            other = watchers.get(name, GitConfiguration(source_action_name=""))
            watchers[name] = replace(
                other, push=[*other.push, *filters.push], pull_request=[*other.pull_request, *filters.pull_request]
            )
    own_id = to_pipeline_id(repositories.get_id(change.repository))
    own_request = next((request for request in requests if request.pipeline == own_id), None)
    ignored = own_request.ignored if own_request else ""
    results = {}
    for name, filters in watchers.items():
        reason = await matcher.explain_mismatch(filters)
        if isinstance(change, PullRequestChanged):
            results[name] = await _evaluate_pull_request(matcher, change, filters, reason)
        elif not reason and triggers.SKIP_OPTION in change.options:
            results[name] = _Result("pending", f"the push had the option {triggers.SKIP_OPTION}", is_fallback=True)
        else:
            reason = next((request.ignored for request in requests if request.pipeline == name), reason)
            results[name] = _Result("pending", reason, is_fallback=True)
    if isinstance(change, GitPushed):
        if ignored:
            results[change.repository] = _Result("pending", ignored, is_fallback=True)
    elif (ignored or not own_request) and not pipeline_catalog.is_from_api(change.repository):
        source, destination = await asyncio.to_thread(_read_files, repositories, change)
        if source is not None or destination is not None:
            reason = source if isinstance(source, str) else ignored or f"the commit has no {pipeline_yaml.FILE}"
            filters = GitConfiguration(source_action_name="")
            if isinstance(destination, Declaration):
                filters = destination.triggers[0].git_configuration
            results[change.repository] = await _evaluate_pull_request(matcher, change, filters, reason)
    return results


def _read_files(repositories: git.GitRepositories, change: PullRequestChanged) -> list[Declaration | str | None]:
    """Returns the `pipeline.yaml` of a pull request's source and of its destination, as `read_declaration` does."""
    commits = (change.source_commit, repositories.read_ref(change.repository, change.destination_ref))
    return [
        triggers.read_declaration(repositories, Origin(repository=change.repository, commit=commit)) if commit else None
        for commit in commits
    ]


async def _evaluate_pull_request(
    matcher: triggers.Matcher, change: PullRequestChanged, trusted: GitConfiguration, reason: str
) -> _Result:
    """Returns the result for a pull request that has started nothing for `reason`, by the `trusted` filters."""
    destination = change.destination_ref.removeprefix("refs/heads/")
    mismatch = await matcher.explain_mismatch(trusted)
    if not mismatch:
        description = f"{pipeline_yaml.FILE} of {destination} requires an execution, but: {reason}"
        return _Result("failure", f"{description}. Fix the file, or merge {destination}", is_fallback=False)
    for_any_path = [replace(trigger_filter, file_paths=None) for trigger_filter in trusted.pull_request]
    if not await matcher.explain_mismatch(replace(trusted, pull_request=for_any_path)):
        return _Result("success", mismatch, is_fallback=False)
    # The pipeline may test the source branch instead. Its paths then apply to the whole pull request, not to one push.
    source = change.source_ref.removeprefix("refs/heads/")
    for_source = [
        Filter(file_paths=trigger_filter.file_paths)
        for trigger_filter in trusted.push
        if (trigger_filter.branches or not trigger_filter.tags) and triggers.matches(trigger_filter.branches, source)
    ]
    for_file = Filter(file_paths=Patterns(includes=[pipeline_yaml.FILE]))
    mismatch = await matcher.explain_mismatch(replace(trusted, pull_request=[*for_source, for_file]))
    if for_source and mismatch:
        return _Result("success", mismatch, is_fallback=True)
    return _Result("pending", reason, is_fallback=True)
