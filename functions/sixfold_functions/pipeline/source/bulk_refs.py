"""Finds the refs of a bulk push whose commits need not be read, which would take several git processes for each."""

from __future__ import annotations

from sixfold import Context
from sixfold.process import Process
from sixfold_events.types.git import NO_COMMIT, GitPushed
from sixfold_events.unique_ids import RepositoryId, to_pipeline_id
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.source import pipeline_yaml, triggers


async def has_no_effect(change: triggers.Change, ctx: Context) -> bool:
    """Returns whether `change` is a ref of a bulk push, and its repository has no pipeline that it could concern."""
    if not (isinstance(change, GitPushed) and change.is_bulk):
        return False
    process = ctx.process
    repositories = await process.resources.get(git.open_repositories)
    name = repositories.find_name(change.repository_id, change.repository)
    pipeline_catalog = await catalog.read(process, age_s_max=git.get_catalog_age_s_max(change, ctx))
    if not name or to_pipeline_id(change.repository_id) in pipeline_catalog[catalog.PIPELINES]:
        return False
    if any(triggers.find_watchers(pipeline_catalog, repositories, name)):
        return False
    if change.old == NO_COMMIT:  # a new ref stops no execution
        return True
    # The catalog may still lack the pipeline of the push before, whose execution this one must stop.
    checked = await process.resources.get(_open_checked_pushes)
    pushed_at_ms, has_file = checked.get(change.repository_id, (None, False))
    if pushed_at_ms != change.pushed_at_ms:
        has_file = await _has_pipeline_file(repositories, name)
        checked[change.repository_id] = change.pushed_at_ms, has_file
    return not has_file


def _open_checked_pushes(_process: Process) -> dict[RepositoryId, tuple[int, bool]]:
    """For each repository: the time of its last bulk push, and whether a ref had a `pipeline.yaml` then."""
    return {}


async def _has_pipeline_file(repositories: git.GitRepositories, name: str) -> bool:
    paths = await repositories.run(name, "for-each-ref", f"--format=%(objectname):{pipeline_yaml.FILE}")
    types = await repositories.run(name, "cat-file", "--batch-check=%(objecttype)", stdin=paths)
    return b"blob" in types.splitlines()
