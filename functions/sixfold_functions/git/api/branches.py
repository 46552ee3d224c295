"""The operations of the CodeCommit API on branches, including the choice of the default branch."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.git.api.pull_requests import require_writable
from sixfold_functions.git.api.request import (
    HEADS,
    CodeCommitRequest,
    Repository,
    parse_branch_ref,
    parse_object_id,
    resolve_commit,
)
from sixfold_functions.shared.aws.operation import Access, Operation, Result


def require_tip(repository: Repository, ref: str) -> str:
    """Returns the commit of a branch. Raises AwsError if there is no such branch."""
    tip = repository.read_tip(ref)
    if not tip:
        raise AwsError("BranchDoesNotExistException", "The specified branch does not exist")
    return tip


async def _create(request: CodeCommitRequest) -> Result:
    ref = parse_branch_ref(request.parameters["branchName"])
    commit_id = parse_object_id(request.parameters["commitId"], "InvalidCommitIdException")
    repository = await request.require_repository(ref=ref)
    commit = await request.with_objects(repository, lambda objects: resolve_commit(objects, commit_id))
    exists_error = AwsError(
        "BranchNameExistsException",
        f"{ref} exists, or its name is the directory of a branch or lies in one; use another",
    )
    await request.move(repository, ref, "", commit.oid, conflict_error=exists_error)
    return {}


async def _get(request: CodeCommitRequest) -> Result:
    ref = parse_branch_ref(request.parameters["branchName"])
    return {
        "branch": {
            "branchName": ref.removeprefix(HEADS),
            "commitId": require_tip(await request.require_repository(), ref),
        }
    }


async def _list(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()

    def iter_after(key: str) -> Iterator[tuple[str, str]]:
        return ((name, name) for name in request.repositories.iter_short_names(repository.name, HEADS, key))

    return await asyncio.to_thread(request.build_page, "branches", iter_after)


async def _delete(request: CodeCommitRequest) -> Result:
    ref = parse_branch_ref(request.parameters["branchName"])
    repository = await request.require_repository(ref=ref)
    tip = repository.read_tip(ref)
    if not tip:  # as at AWS, so that the call can be repeated
        return {"deletedBranch": {}}
    if ref == HEADS + request.repositories.read_default_branch(repository.name):
        raise AwsError("DefaultBranchCannotBeDeletedException", f"The current default branch {ref} cannot be deleted")
    conflict_error = AwsError(
        "ConcurrentReferenceUpdateException", f"{ref} has just changed; look at it, then try again"
    )
    await request.move(repository, ref, tip, "", conflict_error=conflict_error)
    return {"deletedBranch": {"branchName": ref.removeprefix(HEADS), "commitId": tip}}


async def _set_default(request: CodeCommitRequest) -> Result:
    ref = parse_branch_ref(request.parameters["defaultBranchName"])
    repository = await request.require_repository(ref=ref)
    require_tip(repository, ref)
    require_writable(repository)
    if (old := HEADS + request.repositories.read_default_branch(repository.name)) != ref:
        await request.authorize_unprotecting(
            repository, old
        )  # clones and `sixfold pipeline run` take the default branch
    await request.record()
    await request.repositories.set_default_branch(repository.name, ref)
    return {}


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "CreateBranch": Operation(_create, Access.WRITE),
    "DeleteBranch": Operation(_delete, Access.WRITE),
    "GetBranch": Operation(_get, Access.READ),
    "ListBranches": Operation(_list, Access.READ),
    "UpdateDefaultBranch": Operation(_set_default, Access.WRITE),
}
