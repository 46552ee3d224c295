"""The catalog of the git capability: settings of repositories, and the entries of code review.

The entry of a repository has the kind `repository` and is keyed by the repository's id, which a rename does not change.
Other kinds that belong to a repository refer to it by this id, as their key or in `repositoryId`. A repository without
an entry has default settings.

==================  =========================================================================
`description`       text
`tags`              values by key
`triggers`          as in CodeCommit's API; `configurationId` changes with them
`archived`          if true, no ref may change
`lastModifiedDate`  Unix seconds of the last change of these settings
==================  =========================================================================
"""

from __future__ import annotations

from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_events.types.git import GitCatalogChanged
from sixfold_functions.catalog import Change, Document, Documents, Store
from sixfold_functions.git.storage.errors import GitError
from sixfold_functions.git.storage.repositories import GitRepositories

__all__ = ["REPOSITORY", "STORE", "Catalog", "Change", "Document"]

REPOSITORY = "repository"


class Catalog(Documents):
    """The current entries of the git catalog: settings of repositories, and the data of code review."""

    def repository(self, repository_id: str) -> Document:
        """Returns the settings of a repository; empty if it has the defaults."""
        return self.all(REPOSITORY).get(repository_id, {})

    def deletions(self, repository_id: str) -> list[Change]:
        """Returns the changes that remove all entries of a deleted repository."""
        return [
            (kind, key, None)
            for kind, entries in self._entries.items()
            for key, document in entries.items()
            if repository_id in (key, document.get("repositoryId"))
        ]


STORE = Store(GitCatalogChanged, Catalog)


def arn(repository: str) -> str:
    """Returns the ARN of a repository for use in policies."""
    return f"arn:aws:codecommit:{account.REGION}:{account.ACCOUNT}:{repository}"


async def read_tag_keys(process: Process, repository: str, *, age_s_max: float = 0.0) -> dict[str, tuple[str, ...]]:
    """Returns a repository's AWS resource tags as IAM condition keys; empty if the repository does not exist."""
    catalog = await STORE.read(process, age_s_max=age_s_max)
    try:
        tags = catalog.repository(GitRepositories(process.data_dir).get_id(repository)).get("tags", {})
    except GitError:
        return {}
    return {f"aws:ResourceTag/{key}": (value,) for key, value in tags.items()}
