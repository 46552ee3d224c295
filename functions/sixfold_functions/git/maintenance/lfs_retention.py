"""Finds the LFS objects that are no longer needed: those of deleted repositories."""

from __future__ import annotations

import asyncio

from sixfold_functions.git.storage import lfs
from sixfold_functions.git.storage.repositories import GitRepositories
from sixfold_functions.shared.stores.content_store import Owner
from sixfold_functions.shared.stores.garbage_collection import Collection, Garbage


async def find_garbage(collection: Collection) -> Garbage:
    """Returns the claims of deleted repositories.

    A repository must be marked as deleted, and be gone. One that is only missing may be on a disk that is not mounted.
    """
    claims = [claim for claim in collection.get_claims(lfs.OWNER_KIND) if claim.is_owner_deleted]
    if not claims:
        return Garbage()
    owners = await asyncio.to_thread(_list_owners, GitRepositories(collection.process.data_dir))
    return Garbage(claims=[claim for claim in claims if claim.owner not in owners])


def _list_owners(repositories: GitRepositories) -> set[Owner]:
    return {repositories.lfs.get_owner(repositories.path(name)) for name in repositories.names()}
