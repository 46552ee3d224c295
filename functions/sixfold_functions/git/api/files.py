"""Commits without a git client: PutFile, DeleteFile and CreateCommit.

`parentCommitId` is an optimistic lock: if several calls give the same parent, only one of them moves the branch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.git.api import branches, commits
from sixfold_functions.git.api.commits import FILES_MAX, MODE_NAMES, MODES
from sixfold_functions.git.api.request import Operation, Request, Result, branch_ref, object_id, path_of
from sixfold_functions.git.object_database import (
    FILE,
    FOLDER,
    SUBMODULE,
    Entry,
    ObjectDatabase,
    PathConflictError,
    TreeEditor,
)

Edit = Callable[[Mapping[str, Any], ObjectDatabase, TreeEditor], Result]
"""Changes the tree as the parameters say, and returns members of the answer. Raises AwsError."""

_IN_THE_WAY = {FOLDER: "FileNameConflictsWithDirectoryName", SUBMODULE: "FilePathConflictsWithSubmodulePath"}


def _committing(edit: Edit, default_message: str) -> Operation:
    async def operation(request: Request) -> Result:
        ref = branch_ref(request.given["branchName"])
        repository = await request.repository(ref=ref)
        authorship, parent = commits.authorship(request, default_message), request.given.get("parentCommitId", "")
        parent = parent and object_id(parent, "InvalidParentCommitIdException")
        is_first = not repository.tip(ref) and not await branches.names(request, repository)
        tip = "" if is_first else branches.tip_of(repository, ref)
        if tip and not parent:
            raise AwsError(
                "ParentCommitIdRequiredException",
                "A parent commit ID is required. Either use GetBranch to retrieve the latest commit ID for the branch, "
                "or use a Git command such as git pull or git log, and then try again.",
            )
        await request.check_move(repository, ref, "create" if is_first else "update")  # before anything is stored

        def work(objects: ObjectDatabase) -> Result:
            commit = objects.commit(parent)
            if parent and commit is None:
                message = "The parent commit ID is not valid. The specified parent commit ID does not exist."
                raise AwsError("ParentCommitDoesNotExistException", message)
            if parent != tip:
                raise _outdated()
            editor = TreeEditor(objects, commit.tree if commit else "")
            try:
                answer = edit(request.given, objects, editor)
            except PathConflictError as error:
                code = _IN_THE_WAY.get(error.mode, "DirectoryNameConflictsWithFileName")
                raise AwsError(f"{code}Exception", str(error)) from None
            tree = editor.write()
            return {**answer, "treeId": tree, "commitId": authorship.store(objects, tree, [parent] if parent else [])}

        answer = await request.with_objects(repository, work)
        await request.move(repository, ref, tip, answer["commitId"], moved=_outdated())
        return answer

    return operation


def _outdated() -> AwsError:
    return AwsError(
        "ParentCommitIdOutdatedException",
        "The parent commit ID is not valid because it is not the current tip of the branch. You must provide the commit "
        "ID for the tip of the branch. The most common reason for this error is that your local repository is not "
        "synchronized to the latest changes in the AWS CodeCommit repository. Either synchronize your local repo by "
        "using the git pull command, or use GetBranch to retrieve the latest commit ID for the branch, and then try "
        "again.",
    )


def _entry(given: Mapping[str, Any], oid: str, previous: Entry | None) -> Entry:
    """Returns the git tree entry of a file. If `given` has no field `fileMode`, the file keeps its previous mode."""
    kept = previous.mode if previous and previous.mode in MODE_NAMES else FILE
    return Entry(MODES.get(given.get("fileMode", ""), kept), oid)


def _file_to_replace(tree: TreeEditor, path: str) -> Entry | None:
    found = tree.file(path)
    if found and found.mode == SUBMODULE:
        raise PathConflictError(path, SUBMODULE)
    return found


def _put_file(given: Mapping[str, Any], objects: ObjectDatabase, tree: TreeEditor) -> Result:
    path = path_of(given["filePath"])
    previous = _file_to_replace(tree, path)
    entry = _entry(given, commits.new_blob(objects, given["fileContent"]), previous)
    if entry == previous:
        raise AwsError(
            "SameFileContentException",
            "The content of the file is exactly the same as the content of the file in the AWS CodeCommit repository "
            "and branch you specified. The file has not been added.",
        )
    tree.put(path, entry)
    return {"blobId": entry.oid}


def _delete_file(given: Mapping[str, Any], _objects: ObjectDatabase, tree: TreeEditor) -> Result:
    path = path_of(given["filePath"])
    entry = commits.existing_file(tree, path)
    tree.delete(path, keep_folder=given.get("keepEmptyFolders", False))
    return {"blobId": entry.oid, "filePath": path}


def _create_commit(given: Mapping[str, Any], objects: ObjectDatabase, tree: TreeEditor) -> Result:
    planned = _planned(given, objects, tree)
    lists: dict[str, list[Result]] = {"filesAdded": [], "filesUpdated": [], "filesDeleted": []}
    for path, entry in planned.items():
        previous = _file_to_replace(tree, path)
        if entry != previous and (shown := entry or previous):
            member = "filesDeleted" if entry is None else "filesAdded" if previous is None else "filesUpdated"
            lists[member].append({"absolutePath": path, "blobId": shown.oid, "fileMode": MODE_NAMES[shown.mode]})
    if not any(lists.values()):
        raise AwsError(
            "NoChangeException",
            "Cannot create the commit. At least one change is required to create a commit, but the files in the commit "
            "are exactly the same as the files in the parent commit. If you want to create an empty commit, use a Git "
            "client.",
        )
    # Deletions first, so that a folder can take the place of a file. A folder that gets a file needs no `.gitkeep`.
    written = {path: entry for path, entry in planned.items() if entry}
    for path in planned.keys() - written.keys():
        is_refilled = any(each.startswith(path[: path.rfind("/") + 1]) for each in written)
        tree.delete(path, keep_folder=given.get("keepEmptyFolders", False) and not is_refilled)
    for path, entry in written.items():
        tree.put(path, entry)
    return lists


def _planned(given: Mapping[str, Any], objects: ObjectDatabase, tree: TreeEditor) -> dict[str, Entry | None]:
    """Returns the changes that a CreateCommit request asks for: the new tree entry by path, or None for a deletion.

    If the request names a `sourceFile` to copy, that file is read from the parent commit.
    """
    puts, deletions, modes = (given.get(member, ()) for member in ("putFiles", "deleteFiles", "setFileModes"))
    if not (puts or deletions or modes):
        raise AwsError("FileEntryRequiredException", "Expected at least one of putFiles, deleteFiles and setFileModes")
    if len(puts) + len(deletions) + len(modes) > FILES_MAX:
        raise AwsError(
            "MaximumFileEntriesExceededException",
            "The commit cannot be created because it exceeds the maximum number of changed files allowed in a commit. "
            f"The maximum limit for the number of files is {FILES_MAX} in the AWS CodeCommit console and in the "
            "CreateCommit API. Either create multiple commits to push these file changes, or use a Git client.",
        )
    planned: dict[str, Entry | None] = {}

    def plan(path: str, entry: Entry | None, code: str = "SamePathRequestException") -> None:
        if path in planned:
            raise AwsError(code, f"The commit has several changes for {path}; give one for each path")
        planned[path] = entry

    for each in puts:
        path, source = path_of(each["filePath"]), each.get("sourceFile")
        if source is None and "fileContent" not in each:
            raise AwsError("SourceFileOrContentRequiredException", f"{path} needs a fileContent or a sourceFile")
        if source is None:
            entry = _entry(each, commits.new_blob(objects, each["fileContent"]), tree.file(path))
        elif "fileContent" in each:
            raise AwsError("FileContentAndSourceFileSpecifiedException", f"{path} has both; give one of them")
        else:
            original = commits.existing_file(tree, path_of(source["filePath"]))
            entry = _entry(each, original.oid, original)
        plan(path, entry, "PutFileEntryConflictException")
    moved = [each["sourceFile"] for each in puts if each.get("sourceFile", {}).get("isMove")]
    for path in (path_of(each["filePath"]) for each in (*moved, *deletions)):
        commits.existing_file(tree, path)
        plan(path, None)
    for each in modes:
        path = path_of(each["filePath"])
        plan(path, Entry(MODES[each["fileMode"]], commits.existing_file(tree, path).oid))
    return planned


OPERATIONS: Mapping[str, Operation] = {
    "CreateCommit": _committing(_create_commit, "Changed files"),
    "DeleteFile": _committing(_delete_file, "Deleted a file"),
    "PutFile": _committing(_put_file, "Added or changed a file"),
}
