"""Decides which pipelines a push or a pull request starts, and prepares manual starts.

Source of the filters: AWS CodePipeline User Guide, "Automate starting pipelines using triggers and filtering".
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from sixfold.errors import PermanentError, TemporaryError, UsageError
from sixfold.process import Process
from sixfold_events.types.git import NO_COMMIT, GitPushed, PullRequestChanged
from sixfold_events.types.pipeline import Origin, PipelineTriggered
from sixfold_events.unique_ids import PipelineId, to_pipeline_id
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.model import (
    GIT_PROVIDERS,
    Action,
    Declaration,
    Filter,
    GitConfiguration,
    Patterns,
    derive_id,
)
from sixfold_functions.pipeline.source import pipeline_yaml
from sixfold_functions.shared.policy.wildcards import matches_path

Change = GitPushed | PullRequestChanged
MESSAGE_CHARS_MAX = 1000
SKIP_OPTION = "ci.skip"
VARIABLE_OPTION = "ci.variable="
"""Push options, spelled as at GitLab."""


class Decision(NamedTuple):
    """Whether a change starts a pipeline. `PipelineTriggered` explains the fields."""

    ignored: str
    may_replace: bool


def resolve_origin(repositories: git.GitRepositories, repository: str, revision: str, ref: str) -> Origin:
    """Looks up the commit that `revision` (a branch, a tag or a commit id) names in a repository. Raises GitError."""
    commits = repositories.log(repository, revision, entries_max=1)
    if not commits:
        raise git.RevisionNotFoundError(f"repository '{repository}' has no commits yet; push one")
    return Origin(
        repository=repository,
        repository_id=repositories.get_id(repository),
        commit=commits[0].commit,
        ref=ref,
        message=commits[0].subject[:MESSAGE_CHARS_MAX],
    )


@functools.lru_cache(maxsize=16)
def _parse_cached(text: bytes, repository: str, default_branch: str) -> Declaration:
    """Parses a `pipeline.yaml` without buildspecs. The result is cached, because most pushes do not change the file."""
    return pipeline_yaml.parse(text, repository, default_branch)


def read_declaration(repositories: git.GitRepositories, origin: Origin) -> Declaration | str | None:
    """Reads the pipeline definition from `pipeline.yaml` in the commit that `origin` names.

    Returns an error message if the file is invalid, and None if the file is missing.
    """
    try:
        text = repositories.file(origin.repository, origin.commit, pipeline_yaml.FILE)
        default_branch = repositories.read_default_branch(origin.repository)
        if b"buildspec" not in text:
            return _parse_cached(text, origin.repository, default_branch)
        read_file = functools.partial(repositories.file, origin.repository, origin.commit)
        return pipeline_yaml.parse(text, origin.repository, default_branch, read_file=read_file)
    except git.FileNotInCommitError:
        return None
    except (git.TooLargeError, pipeline_yaml.DocumentError) as error:
        return str(error)


def _to_trigger_fields(declaration: Declaration | str) -> dict[str, str]:
    return (
        {"problem": declaration}
        if isinstance(declaration, str)
        else {"declaration": msgspec.json.encode(declaration).decode()}
    )


async def match_triggers(process: Process, change: Change, event_id: str) -> list[PipelineTriggered]:
    """Returns the requests to start pipelines for a push or a pull request.

    A repeated event gives the same execution ids. If a pushed `pipeline.yaml` is invalid, the request contains the
    error, so that the execution fails and the pusher sees why. In a pull request, an invalid file starts nothing.
    Raises SixfoldError if the commit or the repository is lost.
    """
    is_push = isinstance(change, GitPushed)
    if isinstance(change, GitPushed) and (
        change.new == NO_COMMIT or not change.ref.startswith(("refs/heads/", "refs/tags/"))
    ):
        return []
    repositories = await process.resources.get(git.open_repositories)
    current_name = repositories.find_name(change.repository_id, change.repository)
    if not current_name:
        if await git.is_deleted(process, change.repository_id):
            return []
        raise TemporaryError(f"repository '{change.repository}' is missing in {repositories.directory}; restore it")
    change = msgspec.structs.replace(change, repository=current_name)
    try:
        origin, in_file = await asyncio.to_thread(_inspect_change, repositories, change)
    except git.RevisionNotFoundError:
        commit = change.new if isinstance(change, GitPushed) else change.merged_commit or change.source_commit
        if b"missing" not in await repositories.run(current_name, "cat-file", "--batch-check", stdin=commit.encode()):
            return []  # a tag of a tree
        raise PermanentError(
            f"repository '{current_name}' has lost the commit {commit}, so no pipeline was started for it; push it "
            "again, which starts them, and delete this dead letter"
        ) from None
    options = change.options if isinstance(change, GitPushed) else []
    pairs = (
        option.removeprefix(VARIABLE_OPTION).partition("=") for option in options if option.startswith(VARIABLE_OPTION)
    )
    variables = {name: value for name, _, value in pairs}
    matcher = Matcher(repositories, change)

    def build_request(pipeline: PipelineId, trigger: str, **extra_fields: object) -> PipelineTriggered:
        fields = {"pipeline": pipeline, "execution": derive_id(pipeline, event_id), "trigger": trigger, **extra_fields}
        actor = change.pusher if isinstance(change, GitPushed) else change.actor
        detail = origin.ref if is_push else f"pull request {origin.pull_request}"
        return msgspec.convert(
            {"actor": actor, "detail": detail, "origin": origin, **fields}, PipelineTriggered, from_attributes=True
        )

    pipeline_catalog = await catalog.read(process)
    # A pipeline of the API with the repository's name gets the request, and shows why the file is not used.
    own_id = (
        PipelineId(current_name) if pipeline_catalog.is_from_api(current_name) else to_pipeline_id(origin.repository_id)
    )
    requests = []
    is_skipped = SKIP_OPTION in options
    if isinstance(in_file, Declaration):
        if is_skipped:
            decision = Decision(f"the push had the option {SKIP_OPTION}", may_replace=False)
        else:
            decision = await matcher.decide(in_file.triggers[0].git_configuration)
        fields = {**decision._asdict(), **_to_trigger_fields(in_file)}
        requests.append(build_request(own_id, "WebhookV2", variables=variables, **fields))
    elif in_file is not None and is_push and not _explain_bulk_push(change) and not is_skipped:
        requests.append(build_request(own_id, "WebhookV2", **_to_trigger_fields(in_file)))
    watcher_requests: dict[str, PipelineTriggered] = {}
    for name, action, filters, trigger in find_watchers(pipeline_catalog, repositories, change.repository):
        if is_skipped or (name in watcher_requests and not watcher_requests[name].ignored):
            continue
        decision = await matcher.decide(filters)
        if decision.may_replace or not decision.ignored:
            revisions = {action.name: origin.commit}
            watcher_requests[name] = build_request(PipelineId(name), trigger, revisions=revisions, **decision._asdict())
    return [*requests, *watcher_requests.values()]


def _explain_bulk_push(change: Change) -> str:
    """Returns why a ref starts nothing if its push had many refs; otherwise an empty string."""
    if not (isinstance(change, GitPushed) and change.is_bulk):
        return ""
    _, kind, name = change.ref.split("/", 2)
    refs = "tags" if kind == "tags" else "branches"
    return f"{name} was pushed with many other {refs}; start it with `sixfold pipeline run --ref {name}`"


def _inspect_change(repositories: git.GitRepositories, change: Change) -> tuple[Origin, Declaration | str | None]:
    if isinstance(change, GitPushed):
        origin = resolve_origin(repositories, change.repository, change.new, change.ref)
    else:
        origin = resolve_origin(
            repositories, change.repository, change.merged_commit or change.source_commit, change.source_ref
        )
        origin = msgspec.structs.replace(
            origin, pull_request=change.pull_request_id, destination_ref=change.destination_ref
        )
    return origin, read_declaration(repositories, origin)


def resolve_source(
    pipeline_catalog: catalog.Catalog, repositories: git.GitRepositories, action: Action
) -> tuple[str, str]:
    """Returns the local repository and the branch from which a pipeline's source action gets its commit.

    The repository's name is "" if the source is not git, or is a remote repository that has no mirror in Sixfold.
    """
    configuration = action.configuration
    if action.provider not in GIT_PROVIDERS:
        return "", ""
    branch = configuration.get("BranchName") or configuration.get("Branch", "")
    if action.provider == "CodeCommit":
        return configuration.get("RepositoryName", ""), branch
    remote = configuration.get("FullRepositoryId") or f"{configuration.get('Owner')}/{configuration.get('Repo')}"
    for name, connection in pipeline_catalog[catalog.CONNECTIONS].items():
        with contextlib.suppress(git.RepositoryNotFoundError):
            # A new repository may have the name of a deleted mirror.
            if connection.remote.lower() == remote.lower() and repositories.get_id(name) == connection.repository_id:
                return name, branch
    return "", branch


def find_watchers(
    pipeline_catalog: catalog.Catalog, repositories: git.GitRepositories, repository: str
) -> Iterator[tuple[str, Action, GitConfiguration, str]]:
    """Yields name, source action, filters and trigger type of each API-created pipeline that watches a repository."""
    for name, declaration in list(pipeline_catalog.declarations.items()):
        if not pipeline_catalog.is_from_api(name):
            continue
        declared = {
            trigger.git_configuration.source_action_name: trigger.git_configuration for trigger in declaration.triggers
        }
        for action in declaration.stages[0].actions:
            source, branch = resolve_source(pipeline_catalog, repositories, action)
            if source != repository:
                continue
            if action.name in declared:
                yield name, action, declared[action.name], "WebhookV2"
            elif action.configuration.get("DetectChanges", "true").lower() != "false":
                default_filters = GitConfiguration(
                    source_action_name=action.name, push=[Filter(branches=Patterns(includes=[branch]))]
                )
                yield name, action, default_filters, "CloudWatchEvent"


def matches(patterns: Patterns | None, name: str) -> bool:
    """Returns whether a branch, a tag or a path is included and not excluded."""
    if patterns is None:
        return True
    included = not patterns.includes or any(matches_path(name, pattern) for pattern in patterns.includes)
    return included and not any(matches_path(name, pattern) for pattern in patterns.excludes)


class Matcher:
    """Checks whether a push or a pull request change matches the filters of a pipeline's trigger.

    Asks git for the changed paths only if a filter needs them.
    """

    def __init__(self, repositories: git.GitRepositories, change: Change) -> None:
        self._repositories = repositories
        self._change = change
        self._paths: asyncio.Task[list[str] | None] | None = None

    async def decide(self, filters: GitConfiguration) -> Decision:
        """Returns whether the change starts a pipeline with `filters`, or at least replaces an execution that it stops.

        Only the pipeline knows whether the change stops one. Its work would be lost without a replacement.
        """
        change = self._change
        ignored = await self.explain_mismatch(filters) or _explain_bulk_push(change)
        if not ignored or (isinstance(change, PullRequestChanged) and change.change != "UPDATED"):
            return Decision(ignored, may_replace=False)
        replacement_filters = GitConfiguration(
            source_action_name=filters.source_action_name,
            push=[msgspec.structs.replace(push_filter, file_paths=None) for push_filter in filters.push],
            pull_request=[
                msgspec.structs.replace(pull_filter, events=[])
                for pull_filter in filters.pull_request
                if "OPEN" in pull_filter.events
            ],
        )
        return Decision(ignored, may_replace=not await self.explain_mismatch(replacement_filters))

    async def explain_mismatch(self, filters: GitConfiguration) -> str:
        """Returns why the push or pull request does not start the pipeline; empty if one of `filters` matches."""
        change = self._change
        if isinstance(change, PullRequestChanged):
            name = change.destination_ref.removeprefix("refs/heads/")
            subject = f"pull request {change.pull_request_id} into {name}"
            applicable = [
                trigger_filter
                for trigger_filter in filters.pull_request
                if change.change in (trigger_filter.events or [change.change])
            ]
            matching = [trigger_filter for trigger_filter in applicable if matches(trigger_filter.branches, name)]
        elif change.ref.startswith("refs/tags/"):
            name = change.ref.removeprefix("refs/tags/")
            subject = f"the push of the tag {name}"
            # Paths do not apply to tags, as at AWS.
            if any(
                trigger_filter.tags is not None and matches(trigger_filter.tags, name)
                for trigger_filter in filters.push
            ):
                return ""
            matching = []
        else:
            name = change.ref.removeprefix("refs/heads/")
            subject = f"the push to {name}"
            applicable = [
                trigger_filter
                for trigger_filter in filters.push
                if trigger_filter.branches is not None or trigger_filter.tags is None
            ]
            matching = [trigger_filter for trigger_filter in applicable if matches(trigger_filter.branches, name)]
        for trigger_filter in matching:
            if trigger_filter.file_paths is None or await self._touches(trigger_filter.file_paths):
                return ""
        if matching:
            return f"{subject} changed none of the paths that start the pipeline"
        return f"{subject} started nothing; the pipeline starts with {describe(filters)}"

    async def _touches(self, patterns: Patterns) -> bool:
        """Returns whether the push or pull request changes a path that matches `patterns`.

        Also returns True if the changed paths are unknown: for a new branch, or if there are very many.
        """
        self._paths = self._paths or asyncio.ensure_future(self._list_changed_paths())
        try:
            paths = await self._paths
        except git.GitError:
            return True
        return paths is None or await asyncio.to_thread(lambda: any(matches(patterns, path) for path in paths))

    async def _list_changed_paths(self) -> list[str] | None:
        """Returns None if they are unknown. Raises GitError, also if a forced push shares no commit with the old ones."""
        change = self._change
        repositories = self._repositories
        old, new = (
            (change.old, change.new) if isinstance(change, GitPushed) else (change.merge_base, change.source_commit)
        )
        if old in ("", NO_COMMIT):
            return None
        paths = await repositories.list_changed_paths(change.repository, old, new)
        if paths is None or isinstance(change, PullRequestChanged):
            return paths
        merge_base = (await repositories.run(change.repository, "merge-base", old, new)).decode().strip()
        if merge_base == old:
            return paths
        rewritten_paths = await repositories.list_changed_paths(change.repository, merge_base, new)
        return None if rewritten_paths is None else [*paths, *rewritten_paths]


def describe(filters: GitConfiguration) -> str:
    """Describes a pipeline's trigger filters as text for users, for example `pushes to main`."""

    def format_patterns(patterns: Patterns | None, everything: str) -> str:
        patterns = patterns or Patterns()
        excluded = f" except {', '.join(patterns.excludes)}" if patterns.excludes else ""
        return (", ".join(patterns.includes) or everything) + excluded

    parts = [
        *(
            f"pushes to {format_patterns(trigger_filter.branches, 'any branch')}"
            for trigger_filter in filters.push
            if trigger_filter.branches or not trigger_filter.tags
        ),
        *(
            f"tags {format_patterns(trigger_filter.tags, 'of any name')}"
            for trigger_filter in filters.push
            if trigger_filter.tags
        ),
        *(
            f"pull requests into {format_patterns(trigger_filter.branches, 'any branch')}"
            for trigger_filter in filters.pull_request
        ),
    ]
    return " and ".join(dict.fromkeys(parts))[:1000] or "`sixfold pipeline run` only"


def format_head(repository: str, branch: str, commit: str = "") -> str:
    """Returns a revision for a commit that Sixfold has read from a branch. It keeps the trust that the branch has.

    No caller of the API can write one: a revision must be hexadecimal there.
    """
    return f"{repository}:{branch}:{commit}"


async def start(
    process: Process,
    name: str,
    *,
    execution: str,
    actor: str,
    trigger: str = "StartPipelineExecution",
    detail: str = "",
    variables: Mapping[str, str] | None = None,
    revisions: Mapping[str, str] | None = None,
    ref: str = "",
    heads: Mapping[str, str] | None = None,
) -> PipelineTriggered:
    """Returns the request that starts a pipeline manually. Raises UsageError.

    A pipeline from `pipeline.yaml` runs for `ref` (a branch, a tag or a commit), whatever its trigger filters say.
    Without `ref`, it runs for `revisions["source"]`, or else for the default branch.
    `heads` pins the branches of source actions to the results of `format_head`, so that a push changes nothing.
    """
    request = PipelineTriggered(
        pipeline=PipelineId(name),
        execution=execution,
        trigger=trigger,
        actor=actor,
        detail=detail,
        variables=dict(variables or {}),
        revisions=dict(revisions or {}),
    )
    pipeline_catalog = await catalog.read(process)
    if pipeline_catalog.is_from_api(name):
        sources = [action.name for action in pipeline_catalog.declarations[name].stages[0].actions]
        defaults = {sources[0]: ref} if ref else dict(heads or {})
        return msgspec.structs.replace(request, revisions=defaults | request.revisions)
    repositories = await process.resources.get(git.open_repositories)

    def load_origin() -> Origin:
        if head := (heads or {}).get(pipeline_yaml.SOURCE):
            _, branch, commit = head.split(":")
            return resolve_origin(repositories, name, commit, f"refs/heads/{branch}")
        revision = (
            ref or request.revisions.get(pipeline_yaml.SOURCE) or f"refs/heads/{repositories.read_default_branch(name)}"
        )
        full_ref = _to_full_ref(revision, functools.partial(repositories.read_ref, name))
        repositories.resolve(name, revision)  # rejects a ref that could stand in for a commit
        return resolve_origin(repositories, name, full_ref or revision, full_ref)

    origin = await asyncio.to_thread(load_origin)
    declaration = await asyncio.to_thread(read_declaration, repositories, origin)
    if declaration is None:
        raise UsageError(f"commit {origin.commit[:12]} of repository '{name}' has no {pipeline_yaml.FILE}; push one")
    if isinstance(declaration, str):
        raise UsageError(declaration)
    return msgspec.structs.replace(
        request, pipeline=to_pipeline_id(origin.repository_id), origin=origin, **_to_trigger_fields(declaration)
    )


def _to_full_ref(name: str, read_ref: Callable[[str], str | None]) -> str:
    """Returns the full ref, such as `refs/heads/main`, of the branch or tag `name`.

    The result is empty if `name` is a commit id, or if there is no such ref.
    """
    if re.fullmatch("[0-9a-f]{40}", name):
        return ""
    candidates = (name,) if name.startswith("refs/") else (f"refs/heads/{name}", f"refs/tags/{name}")
    return next(filter(read_ref, candidates), "")
