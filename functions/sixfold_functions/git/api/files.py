"""Commits without a git client: PutFile, DeleteFile and CreateCommit.

`parentCommitId` is an optimistic lock: if several calls give the same parent, only one of them moves the branch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.git import refs
from sixfold_functions.git.api import branches, commits
from sixfold_functions.git.api.commits import FILES_MAX, MODE_NAMES, MODES
from sixfold_functions.git.api.request import (
    HEADS,
    CodeCommitRequest,
    Handler,
    parse_branch_ref,
    parse_object_id,
    parse_path,
)
from sixfold_functions.git.storage.object_database import (
    DIRECTORY,
    FILE,
    SUBMODULE,
    ObjectDatabase,
    PathConflictError,
    TreeEditor,
    TreeEntry,
)
from sixfold_functions.shared.aws.operation import Access, Operation, Result

Edit = Callable[[Mapping[str, Any], ObjectDatabase, TreeEditor], Result]
"""Changes the tree as the parameters say, and returns members of the response. Raises AwsError."""

_PATH_CONFLICT_CODES = {
    DIRECTORY: "FileNameConflictsWithDirectoryName",
    SUBMODULE: "FilePathConflictsWithSubmodulePath",
}


def _make_commit_operation(edit: Edit, default_message: str) -> Handler:
    async def run_operation(request: CodeCommitRequest) -> Result:
        ref = parse_branch_ref(request.parameters["branchName"])
        repository = await request.require_repository(ref=ref)
        authorship = commits.parse_authorship(request, default_message)
        parent = request.parameters.get("parentCommitId", "")
        parent = parent and parse_object_id(parent, "InvalidParentCommitIdException")
        is_first = not repository.read_tip(ref) and not any(
            request.repositories.iter_short_names(repository.name, HEADS)
        )
        tip = "" if is_first else branches.require_tip(repository, ref)
        if tip and not parent:
            raise AwsError(
                "ParentCommitIdRequiredException",
                "A parent commit ID is required. Either use GetBranch to retrieve the latest commit ID for the branch, "
                "or use a Git command such as git pull or git log, and then try again.",
            )
        await refs.check(request, repository.name, ref, "create" if is_first else "update")  # before anything is stored

        def write_commit(objects: ObjectDatabase) -> Result:
            commit = objects.commit(parent)
            if parent and commit is None:
                message = "The parent commit ID is not valid. The specified parent commit ID does not exist."
                raise AwsError("ParentCommitDoesNotExistException", message)
            if parent != tip:
                raise _outdated_parent_error()
            editor = TreeEditor(objects, commit.tree if commit else "")
            try:
                response = edit(request.parameters, objects, editor)
            except PathConflictError as error:
                code = _PATH_CONFLICT_CODES.get(error.mode, "DirectoryNameConflictsWithFileName")
                raise AwsError(f"{code}Exception", str(error)) from None
            tree = editor.write()
            return {**response, "treeId": tree, "commitId": authorship.store(objects, tree, [parent] if parent else [])}

        response = await request.with_objects(repository, write_commit)
        await request.move(repository, ref, tip, response["commitId"], conflict_error=_outdated_parent_error())
        return response

    return run_operation


def _outdated_parent_error() -> AwsError:
    return AwsError(
        "ParentCommitIdOutdatedException",
        "The parent commit ID is not valid because it is not the current tip of the branch. You must provide the commit "
        "ID for the tip of the branch. The most common reason for this error is that your local repository is not "
        "synchronized to the latest changes in the AWS CodeCommit repository. Either synchronize your local repo by "
        "using the git pull command, or use GetBranch to retrieve the latest commit ID for the branch, and then try "
        "again.",
    )


def _build_entry(parameters: Mapping[str, Any], oid: str, previous: TreeEntry | None) -> TreeEntry:
    """Returns the git tree entry of a file. If `parameters` has no field `fileMode`, the file keeps its previous mode."""
    default_mode = previous.mode if previous and previous.mode in MODE_NAMES else FILE
    return TreeEntry(MODES.get(parameters.get("fileMode", ""), default_mode), oid)


def _get_file_to_replace(tree: TreeEditor, path: str) -> TreeEntry | None:
    entry = tree.file(path)
    if entry and entry.mode == SUBMODULE:
        raise PathConflictError(path, SUBMODULE)
    return entry


def _put_file(parameters: Mapping[str, Any], objects: ObjectDatabase, tree: TreeEditor) -> Result:
    path = parse_path(parameters["filePath"])
    previous = _get_file_to_replace(tree, path)
    entry = _build_entry(parameters, commits.add_blob(objects, parameters["fileContent"]), previous)
    if entry == previous:
        raise AwsError(
            "SameFileContentException",
            "The content of the file is exactly the same as the content of the file in the AWS CodeCommit repository "
            "and branch you specified. The file has not been added.",
        )
    tree.put(path, entry)
    return {"blobId": entry.oid}


def _delete_file(parameters: Mapping[str, Any], _objects: ObjectDatabase, tree: TreeEditor) -> Result:
    path = parse_path(parameters["filePath"])
    entry = commits.require_file(tree, path)
    tree.delete(path, keep_directory=parameters.get("keepEmptyFolders", False))
    return {"blobId": entry.oid, "filePath": path}


def _create_commit(parameters: Mapping[str, Any], objects: ObjectDatabase, tree: TreeEditor) -> Result:
    planned = _plan_changes(parameters, objects, tree)
    lists: dict[str, list[Result]] = {"filesAdded": [], "filesUpdated": [], "filesDeleted": []}
    for path, entry in planned.items():
        previous = _get_file_to_replace(tree, path)
        if entry != previous and (listed_entry := entry or previous):
            if entry is None:
                member = "filesDeleted"
            elif previous is None:
                member = "filesAdded"
            else:
                member = "filesUpdated"
            lists[member].append(
                {"absolutePath": path, "blobId": listed_entry.oid, "fileMode": MODE_NAMES[listed_entry.mode]}
            )
    if not any(lists.values()):
        raise AwsError(
            "NoChangeException",
            "Cannot create the commit. At least one change is required to create a commit, but the files in the commit "
            "are exactly the same as the files in the parent commit. If you want to create an empty commit, use a Git "
            "client.",
        )
    # Deletions first, so that a directory can take the place of a file. A directory that gets a file needs no `.gitkeep`.
    written = {path: entry for path, entry in planned.items() if entry}
    for path in planned.keys() - written.keys():
        is_refilled = any(written_path.startswith(path[: path.rfind("/") + 1]) for written_path in written)
        tree.delete(path, keep_directory=parameters.get("keepEmptyFolders", False) and not is_refilled)
    for path, entry in written.items():
        tree.put(path, entry)
    return lists


def _plan_changes(
    parameters: Mapping[str, Any], objects: ObjectDatabase, tree: TreeEditor
) -> dict[str, TreeEntry | None]:
    """Returns the changes that a CreateCommit request asks for: the new tree entry by path, or None for a deletion.

    If the request names a `sourceFile` to copy, that file is read from the parent commit.
    """
    puts, deletions, modes = (parameters.get(member, ()) for member in ("putFiles", "deleteFiles", "setFileModes"))
    if not (puts or deletions or modes):
        raise AwsError("FileEntryRequiredException", "Expected at least one of putFiles, deleteFiles and setFileModes")
    if len(puts) + len(deletions) + len(modes) > FILES_MAX:
        raise AwsError(
            "MaximumFileEntriesExceededException",
            "The commit cannot be created because it exceeds the maximum number of changed files allowed in a commit. "
            f"The maximum limit for the number of files is {FILES_MAX} in the AWS CodeCommit console and in the "
            "CreateCommit API. Either create multiple commits to push these file changes, or use a Git client.",
        )
    planned: dict[str, TreeEntry | None] = {}

    def plan(path: str, entry: TreeEntry | None, code: str = "SamePathRequestException") -> None:
        if path in planned:
            raise AwsError(code, f"The commit has several changes for {path}; give one for each path")
        planned[path] = entry

    for put in puts:
        path = parse_path(put["filePath"])
        source = put.get("sourceFile")
        if source is None and "fileContent" not in put:
            raise AwsError("SourceFileOrContentRequiredException", f"{path} needs a fileContent or a sourceFile")
        if source is None:
            entry = _build_entry(put, commits.add_blob(objects, put["fileContent"]), tree.file(path))
        elif "fileContent" in put:
            raise AwsError("FileContentAndSourceFileSpecifiedException", f"{path} has both; give one of them")
        else:
            original = commits.require_file(tree, parse_path(source["filePath"]))
            entry = _build_entry(put, original.oid, original)
        plan(path, entry, "PutFileEntryConflictException")
    moved = [put["sourceFile"] for put in puts if put.get("sourceFile", {}).get("isMove")]
    for path in (parse_path(deletion["filePath"]) for deletion in (*moved, *deletions)):
        commits.require_file(tree, path)
        plan(path, None)
    for mode_change in modes:
        path = parse_path(mode_change["filePath"])
        plan(path, TreeEntry(MODES[mode_change["fileMode"]], commits.require_file(tree, path).oid))
    return planned


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "CreateCommit": Operation(_make_commit_operation(_create_commit, "Changed files"), Access.WRITE),
    "DeleteFile": Operation(_make_commit_operation(_delete_file, "Deleted a file"), Access.WRITE),
    "PutFile": Operation(_make_commit_operation(_put_file, "Added or changed a file"), Access.WRITE),
}
