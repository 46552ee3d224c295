"""Events of Git repositories: changes of refs, pull requests, commit statuses and the catalog."""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event
from sixfold_events.unique_ids import NO_PRINCIPAL, PrincipalId, RepositoryId

NO_COMMIT = "0" * 40
"""The commit id for "none", as in git's protocol: in `old` for a new ref, in `new` for a deleted one."""


class GitPushed(Event, key="repository"):
    """A ref of a repository changed.

    Stored before the push is acknowledged, with one event per ref and change.
    """

    repository: str
    """Name of the repository, for example `web`."""
    ref: str
    """Full name of the ref, for example `refs/heads/main`."""
    old: str
    """Previous commit, 40 hex digits; zeros if the ref is new."""
    new: str
    """New commit, 40 hex digits; zeros if the ref was deleted."""
    pusher: str
    """Principal that pushed, for example `operator:bootstrap`; empty if unknown."""
    pushed_at_ms: int
    """Time of the change in Unix milliseconds (git's own log has whole seconds)."""
    options: list[str] = msgspec.field(default_factory=list)
    """Push options (`git push -o`), for example `ci.skip`."""
    repository_id: RepositoryId
    """Unique id of the repository, whose name can change."""
    is_bulk: bool = False
    """Whether the ref is one of many tags or branches of its push. It then starts no pipeline and no trigger."""
    number: int = 0
    """Number of this change among all changes of the ref, starting at 1; 0 if unknown."""
    pusher_id: PrincipalId = NO_PRINCIPAL
    """Unique id of the pusher, whose name can be used again; empty for a deletion."""


class PullRequestChanged(Event, topic="git.pull_requests", key="repository", type="git.pull_request.changed"):
    """A pull request was opened, got new commits, or was closed."""

    repository: str
    pull_request_id: str
    change: str
    """`OPEN`, `UPDATED` or `CLOSED`, as in CodePipeline's triggers."""
    source_ref: str
    """Full name, for example `refs/heads/feature`."""
    destination_ref: str
    source_commit: str
    merge_base: str
    """The newest commit that source and destination share."""
    merged_commit: str
    """With `CLOSED`: the commit that the merge left on the destination; empty if it was not merged."""
    actor: str
    """Principal that caused the change, as in `GitPushed.pusher`."""
    at_ms: int
    repository_id: RepositoryId
    """Unique id of the repository, whose name can change."""


class CommitStatusPosted(Event, topic="git.statuses", key="repository", type="git.status.posted"):
    """The result of a check for a commit. The newest one of a context counts."""

    repository: str
    commit: str
    context: str
    """Name of the check. That of a pipeline is `pipeline/<name>`."""
    state: str
    """`pending`, `success`, `failure` or `error`, as at GitHub."""
    description: str
    url: str
    creator: str
    """Principal that posted it, or `pipeline:<name>`."""
    at_ms: int
    repository_id: RepositoryId
    """Unique id of the repository, whose name can change."""
    ref: str = ""
    """Empty for the status of the commit itself. Otherwise the branch, or the pull request as `refs/pull/<id>/head`,
    for which alone the status counts. Only pipelines set it."""
    destination_ref: str = ""
    """If `ref` is a pull request: the branch that it is to be merged into."""
    is_fallback: bool = False
    """With `ref`: nothing was started. The status counts only if neither `ref` nor, for a pull request, its source
    branch has the result of an execution."""


class GitCatalogChanged(Event, topic="git.catalog", key="entry"):
    """An entry of the catalog was stored or deleted: for example a repository's settings or a pull request."""

    entry: str
    """`<kind>/<key>`."""
    document: str
    """The entry as JSON; empty if it was deleted."""
    previous: str = ""
    """The entry before this change; empty if it is new."""
