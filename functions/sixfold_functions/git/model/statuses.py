"""Commit statuses: the newest result of each check of a commit.

The topic `git.statuses` is the only storage. Each read first reads the topic to its end, so it includes every status
that was posted before. Old statuses are dropped. A required check without a status counts as missing and blocks the
merge.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from sixfold.bus import TopicSpec
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types.git import CommitStatusPosted
from sixfold_events.unique_ids import RepositoryId

# One partition, so that all readers see the statuses in the same order.
TOPIC = TopicSpec(name="git.statuses", partitions=1, retention_ms=90 * 24 * 3600 * 1000, retention_bytes=32 << 20)
PIPELINE_CONTEXT = "pipeline/"
"""Prefix of the contexts that only pipelines may post."""
STATUSES_MAX = 50_000
"""Maximum number of statuses in memory. The commits that have had no new status for the longest time are dropped."""
CONTEXTS_MAX = 100
"""Maximum number of contexts that clients may post for one commit."""


class Statuses:
    """The newest status of each check, by repository and commit. A check's name is called its context."""

    def __init__(self, statuses_max: int = STATUSES_MAX) -> None:
        self._commits: dict[tuple[RepositoryId, str], dict[tuple[str, str], CommitStatusPosted]] = {}
        """The inner keys are ref and context."""
        self._free_slots = statuses_max

    def apply(self, event: Event) -> None:
        """Stores the commit status in an event of the topic `git.statuses`."""
        if not isinstance(event, CommitStatusPosted):
            return
        if event.context.startswith(PIPELINE_CONTEXT) and not event.creator.startswith("pipeline:"):
            return
        key = (event.ref, event.context)
        statuses = self._commits.pop((event.repository_id, event.commit), {})
        previous = statuses.pop(key, None)
        self._free_slots -= previous is None
        statuses[key] = previous if previous and event.is_fallback and not previous.is_fallback else event
        self._commits[event.repository_id, event.commit] = statuses
        while self._free_slots < 0:
            self._free_slots += len(self._commits.pop(next(iter(self._commits))))

    def get_for_commit(self, repository_id: RepositoryId, commit: str) -> Mapping[str, CommitStatusPosted]:
        """Returns the statuses of a commit, by the name of their check. The newest is last."""
        statuses = self._commits.get((repository_id, commit), {})
        return {status.context: status for status in statuses.values() if not status.ref}

    def get_for_pull_request(
        self, repository_id: RepositoryId, commit: str, pull_request: str, source_ref: str
    ) -> Mapping[str, CommitStatusPosted]:
        """Returns the statuses of a commit that count for a pull request, by the name of their check.

        A pipeline's status counts only if it is for this pull request, because the same commit may run other stages
        elsewhere. If the pipeline does not start for the pull request, its status for the source branch counts.
        """
        statuses = self._commits.get((repository_id, commit), {})
        checks = {}
        for (ref, context), status in statuses.items():
            if ref != (f"refs/pull/{pull_request}/head" if context.startswith(PIPELINE_CONTEXT) else ""):
                continue
            of_branch = statuses.get((source_ref, context))
            if not status.is_fallback or of_branch is None:
                checks[context] = status
            elif not of_branch.is_fallback:
                checks[context] = of_branch
            elif status.state == "success":
                checks[context] = status
            else:
                description = f"{of_branch.description}; {status.description}"
                checks[context] = msgspec.structs.replace(status, description=description)
        return checks


async def read(process: Process, repository_id: RepositoryId, commit: str) -> Mapping[str, CommitStatusPosted]:
    """Returns the current statuses of a commit, by the name of their check. Raises BusError."""
    statuses = await process.view(TOPIC.name, Statuses)
    return statuses.get_for_commit(repository_id, commit)


def combine_states(statuses: Iterable[CommitStatusPosted]) -> str:
    """Returns one state for all statuses of a commit, by the rule of GitHub's "combined status"."""
    states = {status.state for status in statuses}
    if states & {"failure", "error"}:
        return "failure"
    return "success" if states == {"success"} else "pending"
