"""The operations of the CodeCommit API on branches, including the choice of the default branch."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.git.api.pull_requests import require_writable
from sixfold_functions.git.api.request import (
    HEADS,
    Operation,
    Repository,
    Request,
    Result,
    branch_ref,
    commit_of,
    object_id,
)


def tip_of(repository: Repository, ref: str) -> str:
    """Returns the commit of a branch. Raises AwsError if there is no such branch."""
    tip = repository.tip(ref)
    if not tip:
        raise AwsError("BranchDoesNotExistException", "The specified branch does not exist")
    return tip


async def names(request: Request, repository: Repository) -> list[str]:
    """Returns the short names of all branches."""
    refs = await asyncio.to_thread(request.repositories.refs, repository.name)
    return [ref.removeprefix(HEADS) for ref in refs if ref.startswith(HEADS)]


async def _create(request: Request) -> Result:
    ref = branch_ref(request.given["branchName"])
    wanted, repository = (
        object_id(request.given["commitId"], "InvalidCommitIdException"),
        await request.repository(ref=ref),
    )
    commit = await request.with_objects(repository, lambda objects: commit_of(objects, wanted))
    exists = AwsError(
        "BranchNameExistsException", f"{ref} exists, or its name is the folder of a branch or lies in one; use another"
    )
    await request.move(repository, ref, "", commit.oid, moved=exists)
    return {}


async def _get(request: Request) -> Result:
    ref = branch_ref(request.given["branchName"])
    return {"branch": {"branchName": ref.removeprefix(HEADS), "commitId": tip_of(await request.repository(), ref)}}


async def _list(request: Request) -> Result:
    return request.page("branches", ((name, name) for name in await names(request, await request.repository())))


async def _delete(request: Request) -> Result:
    ref = branch_ref(request.given["branchName"])
    repository = await request.repository(ref=ref)
    tip = repository.tip(ref)
    if not tip:  # as at AWS, so that the call can be repeated
        return {"deletedBranch": {}}
    if ref == HEADS + request.repositories.default_branch(repository.name):
        raise AwsError("DefaultBranchCannotBeDeletedException", f"The current default branch {ref} cannot be deleted")
    moved = AwsError("ConcurrentReferenceUpdateException", f"{ref} has just changed; look at it, then try again")
    await request.move(repository, ref, tip, "", moved=moved)
    return {"deletedBranch": {"branchName": ref.removeprefix(HEADS), "commitId": tip}}


async def _set_default(request: Request) -> Result:
    ref = branch_ref(request.given["defaultBranchName"])
    repository = await request.repository(ref=ref)
    tip_of(repository, ref)
    require_writable(repository)
    if (old := HEADS + request.repositories.default_branch(repository.name)) != ref:
        await request.allow_unprotecting(repository, old)  # clones and `sixfold pipeline run` take the default branch
    await request.record()
    await request.repositories.set_default_branch(repository.name, ref)
    return {}


OPERATIONS: Mapping[str, Operation] = {
    "CreateBranch": _create,
    "DeleteBranch": _delete,
    "GetBranch": _get,
    "ListBranches": _list,
    "UpdateDefaultBranch": _set_default,
}
