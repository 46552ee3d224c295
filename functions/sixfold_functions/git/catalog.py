"""The catalog of the git capability: settings of repositories, and the entries of code review.

Entries refer to a repository by its id, which a rename does not change.
"""

from __future__ import annotations

from typing import Any

import msgspec

from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_events.types.git import GitCatalogChanged
from sixfold_events.unique_ids import RepositoryId
from sixfold_functions.git.model.entries import (
    COMMENTS,
    COUNTERS,
    PROTECTIONS,
    PULL_REQUEST_EVENTS,
    PULL_REQUESTS,
    TEMPLATE_ASSOCIATIONS,
    TEMPLATES,
    Comment,
    PullRequest,
    PullRequestEvent,
    RuleTemplate,
)
from sixfold_functions.git.storage.errors import GitError
from sixfold_functions.git.storage.repositories import GitRepositories
from sixfold_functions.shared.catalog import Change, Entries, Kind, Store
from sixfold_functions.shared.policy import condition_keys


class Trigger(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Sends changes of refs to a topic or a function. CodeCommit's `RepositoryTrigger`."""

    name: str
    destination_arn: str
    events: tuple[str, ...]
    branches: tuple[str, ...] = ()
    """Empty for all branches and tags."""
    custom_data: str | None = None


class RepositorySettings(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The settings of a repository that git itself does not store."""

    name: str = ""
    """The repository's name when these settings were stored. The directory's name is the one that counts."""
    description: str = ""
    tags: dict[str, str] = {}
    triggers: tuple[Trigger, ...] = ()
    hosted_destinations: tuple[str, ...] = ()
    """The ARNs in `triggers` whose functions the host of released functions ran when the triggers were set."""
    configuration_id: str = ""
    """Changes with `triggers`."""
    archived: bool = False
    """If true, no ref may change."""
    modified_s: float = 0.0
    """Unix seconds of the last change of these settings."""


class UnreferencedMerges(msgspec.Struct, frozen=True):
    """The newest merge commits of a repository that no ref points to."""

    commits: tuple[tuple[str, str], ...]
    """Pairs of a key for the merge's parameters and the id of its commit, newest first."""


REPOSITORIES = Kind("repository", RepositorySettings)
"""By the repository's id. A repository without an entry has the default settings."""
UNREFERENCED_MERGES = Kind("unreferenced_merges", UnreferencedMerges)
"""By the repository's id."""

_KEYED_BY_REPOSITORY: tuple[Kind[Any], ...] = (REPOSITORIES, UNREFERENCED_MERGES, PROTECTIONS, TEMPLATE_ASSOCIATIONS)


class Catalog(Entries):
    """The current entries of the git catalog."""

    kinds = (*_KEYED_BY_REPOSITORY, TEMPLATES, PULL_REQUESTS, PULL_REQUEST_EVENTS, COUNTERS, COMMENTS)

    def __init__(self) -> None:
        super().__init__()
        self.deleted_ids: set[str] = set()
        """The ids of the deleted repositories."""

    def index(self, kind: str, key: str, before: Any, after: Any) -> None:
        if kind == REPOSITORIES.name:
            self.deleted_ids.discard(key)
            if after is None:
                self.deleted_ids.add(key)

    def get_repository(self, repository_id: str) -> RepositorySettings:
        """Returns the settings of a repository."""
        return self[REPOSITORIES].get(repository_id) or RepositorySettings()

    def list_templates(self, repository_id: str) -> list[RuleTemplate]:
        """Returns the approval rule templates that are associated with a repository."""
        association = self[TEMPLATE_ASSOCIATIONS].get(repository_id)
        templates = self[TEMPLATES]
        template_ids = association.template_ids if association else ()
        return [templates[template_id] for template_id in template_ids if template_id in templates]

    def build_deletions(self, repository_id: str) -> list[Change]:
        """Returns the changes that remove all entries of a deleted repository."""

        def delete_owned[Owned: (PullRequest, PullRequestEvent, Comment)](kind: Kind[Owned]) -> list[Change]:
            return [kind.delete(key) for key, entry in self[kind].items() if entry.repository_id == repository_id]

        return [
            *(kind.delete(repository_id) for kind in _KEYED_BY_REPOSITORY),
            *delete_owned(PULL_REQUESTS),
            *delete_owned(PULL_REQUEST_EVENTS),
            *delete_owned(COMMENTS),
        ]


STORE = Store(GitCatalogChanged, Catalog)


def get_changed_repository(event: GitCatalogChanged) -> RepositoryId | None:
    """Returns the repository whose settings or name `event` changes, or that it deletes; otherwise None."""
    kind, _, key = event.entry.partition("/")
    return RepositoryId(key) if kind == REPOSITORIES.name else None


def arn(repository: str) -> str:
    """Returns the ARN of a repository for use in policies."""
    return f"arn:aws:codecommit:{account.REGION}:{account.ACCOUNT}:{repository}"


async def read_tags(process: Process, repository: str, *, age_s_max: float = 0.0) -> dict[str, str]:
    """Returns a repository's AWS resource tags; empty if the repository does not exist."""
    catalog = await STORE.read(process, age_s_max=age_s_max)
    try:
        return catalog.get_repository(GitRepositories(process.data_dir).get_id(repository)).tags
    except GitError:
        return {}


async def read_tag_keys(process: Process, repository: str, *, age_s_max: float = 0.0) -> dict[str, tuple[str, ...]]:
    """Returns the result of `read_tags` as IAM condition keys."""
    return condition_keys.from_resource_tags(await read_tags(process, repository, age_s_max=age_s_max))


async def is_deleted(process: Process, repository_id: RepositoryId) -> bool:
    """Returns whether a repository was deleted. One that is only missing from the data directory was not."""
    return repository_id in (await STORE.read(process)).deleted_ids
