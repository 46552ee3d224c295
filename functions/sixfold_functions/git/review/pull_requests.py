"""Pull requests: how they follow their branches, and what a merge still needs.

Pull requests are stored in the catalog (see `entries.py`), which may lag behind the branches. The branches are the
source of truth, so every reader calls `follow` before it uses a pull request.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Mapping
from typing import Literal

import msgspec

from sixfold import errors
from sixfold.process import Process
from sixfold_events.types.git import CommitStatusPosted
from sixfold_functions.git import client
from sixfold_functions.git.catalog import Catalog
from sixfold_functions.git.commits import merge
from sixfold_functions.git.model import entries, statuses
from sixfold_functions.git.model.entries import (
    PULL_REQUEST_EVENTS,
    PULL_REQUESTS,
    Actor,
    Comment,
    Protection,
    PullRequest,
    PullRequestEvent,
    PullRequestMerge,
    TemplateAssociation,
)
from sixfold_functions.git.review import protection
from sixfold_functions.git.storage import packing, reflog
from sixfold_functions.git.storage.repositories import require_deleted
from sixfold_functions.iam import client as iam

_REFLOG_TAIL_BYTES = 4096


def get_current_name(repositories: client.GitRepositories, entry: PullRequest | Comment | TemplateAssociation) -> str:
    """Returns the current name of the repository that the catalog `entry` refers to.

    Returns an empty string if the repository was deleted.
    """
    return repositories.find_name(entry.repository_id, entry.repository)


def iter_for_repository(catalog: Catalog, repository_id: str) -> Iterator[PullRequest]:
    """Yields the stored pull requests of a repository."""
    return (pull for pull in catalog[PULL_REQUESTS].values() if pull.repository_id == repository_id)


def list_events(catalog: Catalog, pull: PullRequest) -> list[PullRequestEvent]:
    """Returns the events of a pull request, oldest first."""
    stored_count = pull.events_count - len(pull.new_events)
    numbers = range(max(1, stored_count - entries.EVENTS_MAX + 1), stored_count + 1)
    events = (catalog[PULL_REQUEST_EVENTS].get(pull.build_event_key(number)) for number in numbers)
    return [*filter(None, events), *pull.new_events]


# Following the branches.


async def follow(repositories: client.GitRepositories, pull: PullRequest, now_s: float) -> None:
    """Updates an open pull request with the current commits of its two branches. Does not store it.

    If the source has moved, the pull request gets a new revision without approvals. It is closed if one of its branches
    was deleted, or if the destination now contains the source's commits. Raises DamagedFileError.
    """
    if not pull.is_open:
        return
    source, destination = (
        repositories.read_ref(pull.repository, ref) for ref in (pull.source_ref, pull.destination_ref)
    )
    if (source, destination) == (pull.source_commit, pull.destination_commit):
        return
    for ref, commit in ((pull.source_ref, source), (pull.destination_ref, destination)):
        if commit is None:
            require_deleted(repositories.path(pull.repository), ref)
    if destination is None:
        pull.close(Actor(""), now_s)
        return
    base, merged = await asyncio.to_thread(_compare, repositories, pull, source or pull.source_commit, destination)
    if merged:
        pull.close_as_merged(merged, now_s)
        return
    if source is None:
        pull.close(Actor(""), now_s)
        return
    before = pull.source_commit
    pull.source_commit = source
    pull.destination_commit = destination
    pull.merge_base = base
    if source != before:
        pull.pusher = find_last_pusher(repositories, pull.repository, pull.source_ref, source)
        pull.approvers = []
        pull.overrider = None
        pull.merging = None
        pull.add_event(
            *("SOURCE_REFERENCE_UPDATED", "pullRequestSourceReferenceUpdated", pull.pusher, now_s),
            repositoryName=pull.repository,
            beforeCommitId=before,
            afterCommitId=source,
            mergeBase=base or None,
        )


def _compare(
    repositories: client.GitRepositories, pull: PullRequest, source: str, destination: str
) -> tuple[str, PullRequestMerge | None]:
    """Compares the commits `source` and `destination` to find out whether the pull request is already merged.

    Returns their merge base and the details of the merge. The details are None if the pull request is not merged.
    """
    if pull.merging and pull.merging.commit == destination:  # the usual case during a merge
        return pull.merge_base, pull.merging
    with repositories.open_objects(pull.repository) as objects:

        def is_merged(commit: str) -> bool:
            # Pruning removes the commit of a merge that never moved the destination.
            return objects.commit(commit) is not None and merge.find_base(objects, destination, commit) == commit

        if objects.commit(source) is None:  # a restore has lost the source branch
            return "", None
        base = merge.find_base(objects, destination, source)
        if pull.merging and is_merged(pull.merging.commit):
            return base, pull.merging
        had_own_commits = pull.merge_base != pull.source_commit
        if base == source and had_own_commits and is_merged(pull.source_commit):
            pusher = find_last_pusher(repositories, pull.repository, pull.destination_ref, destination)
            return base, PullRequestMerge(destination, None, pusher)
        return base, None


def find_last_pusher(repositories: client.GitRepositories, repository: str, ref: str, commit: str) -> Actor:
    """Returns who last moved an existing ref to `commit`, according to the reflog.

    The reflog is up to date, because git writes it before it moves the ref.
    """
    try:
        with (repositories.path(repository) / "logs" / ref).open("rb") as file:
            end = start = file.seek(0, os.SEEK_END)
            while start:  # a line contains the push options, so it can be longer than the part that was read
                start = file.seek(max(0, end - max(_REFLOG_TAIL_BYTES, 4 * (end - start))))
                tail = file.read().partition(b"\n")[2] if start else file.read()
                for line in reversed(reflog.parse_log(tail)):
                    if line.new == commit:
                        return Actor(line.pusher, iam.to_actor_arn(line.pusher), line.pusher_id)
    except OSError as error:
        errors.raise_if_transient(error)  # an unknown pusher could approve the pull request
    return Actor("")


async def pin_commits(repositories: client.GitRepositories, repository: str, *commits: str | None) -> None:
    """Creates a hidden ref for each commit, so that the commit stays even if its branch is changed or deleted."""
    refs = {f"{protection.HIDDEN_REFS}keep/{commit}": commit for commit in commits if commit}
    commands = "".join(
        f"update {ref} {oid}\n" for ref, oid in refs.items() if not repositories.read_ref(repository, ref)
    )
    if commands:
        packing.remove_stale_ref_locks(repositories.path(repository), refs, repositories.clock_guard)
        options = ("-c", "core.logAllRefUpdates=false")
        async with repositories.lock_for_writing(repository):
            await repositories.run(repository, *options, "update-ref", "--stdin", stdin=commands.encode())


# What a merge needs.


class Requirement(msgspec.Struct, frozen=True):
    """A condition for merging a pull request, with its state. Optional checks have `required` set to false."""

    kind: Literal["rule", "approvals", "check", "up_to_date"]
    name: str
    state: str
    """`success` if it is met. Otherwise `missing`, or the state of a check."""
    detail: str = ""
    required: bool = True

    @property
    def is_blocking(self) -> bool:
        """Whether this condition prevents the merge: it is required and not met."""
        return self.required and self.state != "success"


async def evaluate_requirements(process: Process, catalog: Catalog, pull: PullRequest) -> list[Requirement]:
    """Returns the conditions for the merge of a pull request, with the current statuses of its source commit."""
    branch_protection = protection.find_for_ref(catalog, pull.repository_id, pull.destination_ref)
    view = await process.view(statuses.TOPIC.name, statuses.Statuses)
    checks = view.get_for_pull_request(pull.repository_id, pull.source_commit, pull.id, pull.source_ref)
    return _build_requirements(pull, branch_protection, checks)


def _build_requirements(
    pull: PullRequest,
    branch_protection: Protection | None,
    commit_statuses: Mapping[str, CommitStatusPosted],
) -> list[Requirement]:
    requirements = [
        Requirement("rule", f"approval rule {name}", _to_state(is_met), required=pull.overrider is None)
        for name, is_met in pull.evaluate_rules().items()
    ]
    if branch_protection and branch_protection.approvals:
        count = len({approver.id for approver in pull.approvers} - {pull.author.id, pull.pusher.id})
        detail = f"{count} of {branch_protection.approvals}, without the author and the last pusher"
        requirements.append(
            Requirement("approvals", "approvals", _to_state(count >= branch_protection.approvals), detail)
        )
    checks = branch_protection.checks if branch_protection else ()
    for context in sorted({*checks, *commit_statuses}):
        status = commit_statuses.get(context)
        state, detail = (status.state, f"{status.description} {status.url}".strip()) if status else ("missing", "")
        if status is None and context.startswith(statuses.PIPELINE_CONTEXT):
            name = context.removeprefix(statuses.PIPELINE_CONTEXT)
            detail = f"no pipeline {name} has reported yet. If this stays, check that it exists, and push a new commit"
        requirements.append(Requirement("check", f"check {context}", state, detail, context in checks))
    if branch_protection and branch_protection.up_to_date:
        branch = pull.destination_ref.removeprefix("refs/heads/")
        is_met = pull.merge_base == pull.destination_commit
        detail = "" if is_met else f"merge {branch} into the source, or rebase it, and push"
        requirements.append(Requirement("up_to_date", f"newest commit of {branch}", _to_state(is_met), detail))
    return requirements


def _to_state(is_met: bool) -> str:
    return "success" if is_met else "missing"
