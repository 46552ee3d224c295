"""Operations of the CodeCommit API that merge branches, and report merge options and conflicts.

The operations for pull requests also use this module's function `merged_commit`.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.git import catalog, merge, object_database
from sixfold_functions.git.api import commits
from sixfold_functions.git.api.request import (
    HEADS,
    SHOWN_CHARS_MAX,
    Operation,
    Repository,
    Request,
    Result,
    branch_ref,
    commit_of,
    path_of,
)
from sixfold_functions.git.merge import Conflict, Merge, MergeHunk
from sixfold_functions.git.object_database import Entry, ObjectDatabase
from sixfold_functions.git.storage.object_reader import OID

FAST_FORWARD, SQUASH, THREE_WAY = "FAST_FORWARD_MERGE", "SQUASH_MERGE", "THREE_WAY_MERGE"
UNREFERENCED = "unreferenced_merges"
"""Kind of the catalog entries with the newest unreferenced merge commits. The key is the repository's id."""
UNREFERENCED_MAX = 20
HUNKS_MAX, CONFLICT_FILES_MAX = 10, 100
"""Maximum number in one answer."""
_ACCEPTED = {"ACCEPT_SOURCE": "source", "ACCEPT_DESTINATION": "destination"}
_OBJECT_TYPES = {
    object_database.FOLDER: "DIRECTORY",
    object_database.SUBMODULE: "GIT_LINK",
    object_database.SYMLINK: "SYMBOLIC_LINK",
}


class Merged(NamedTuple):
    """The result of a merge. Its commit is stored, but no ref points to it yet."""

    commit: str
    tree: str
    base: str
    destination: str
    source: str


# Making the commit.


async def merged_commit(
    request: Request, repository: Repository, option: str, destination: str, source: str, message: str
) -> Merged:
    """Merges the commit `source` into the commit `destination`, and returns the result. Raises AwsError.

    `source` and `destination` are commit specifiers, such as branch names. The API request gives the author, says how
    to resolve conflicts, and may replace the default commit message `message`. If the destination already contains the
    source, the result is the destination's commit.
    """
    authorship = commits.authorship(request, message)

    def work(objects: ObjectDatabase) -> Merged:
        if option == FAST_FORWARD:
            ours, theirs = commit_of(objects, destination), commit_of(objects, source)
            base = merge.base_of(objects, ours.oid, theirs.oid)
            if base not in (ours.oid, theirs.oid):
                raise _manual_merge()
            tip = theirs if base == ours.oid else ours
            return Merged(tip.oid, tip.tree, base, ours.oid, theirs.oid)
        result = _merge(request, objects, destination, source)
        _resolve(request, objects, result)
        ours, theirs = result.destination, result.source
        if result.base == theirs.oid:
            return Merged(ours.oid, ours.tree, result.base, ours.oid, theirs.oid)
        tree, parents = result.tree.write(), [ours.oid] if option == SQUASH else [ours.oid, theirs.oid]
        return Merged(authorship.store(objects, tree, parents), tree, result.base, ours.oid, theirs.oid)

    return await request.with_objects(repository, work)


def _manual_merge() -> AwsError:
    message = "Current branches cannot be merged, please try to merge using a Git client locally."
    return AwsError("ManualMergeRequiredException", message)


def _merge(request: Request, objects: ObjectDatabase, destination: str, source: str) -> Merge:
    """Merges the commit `source` into `destination`. Each is given as a commit id, a branch or a tag.

    As at AWS, a file that both sides changed is a conflict, unless the call asks for a merge line by line.
    """
    level, strategy = _settings(request)
    by_line = level == "LINE_LEVEL" or strategy == "AUTOMERGE"
    return Merge(objects, commit_of(objects, destination), commit_of(objects, source), by_line=by_line)


def _settings(request: Request) -> tuple[str, str]:
    given = request.given
    return given.get("conflictDetailLevel", "FILE_LEVEL"), given.get("conflictResolutionStrategy", "NONE")


def _resolve(request: Request, objects: ObjectDatabase, result: Merge) -> None:
    """Resolves the conflicts in the merge `result`, as the API request asks. Raises AwsError if a conflict remains.

    The request's field `conflictResolution` is applied first. Its resolution strategy decides the other conflicts.
    """
    resolution, keep_folder = request.given.get("conflictResolution", {}), request.given.get("keepEmptyFolders", False)
    replaced, deleted, modes = (
        [(path_of(each["filePath"]), each) for each in resolution.get(member, ())]
        for member in ("replaceContents", "deleteFiles", "setFileModes")
    )
    paths = [path for path, _ in (*replaced, *deleted, *modes)]
    if len(paths) > commits.FILES_MAX:
        raise AwsError("MaximumConflictResolutionEntriesExceededException", f"The limit is {commits.FILES_MAX} entries")
    if len(set(paths)) < len(paths):
        raise AwsError("MultipleConflictResolutionEntriesException", "A file has several entries; give one for each")
    for path, _ in deleted:
        if not any(result.sides_at(path).sides.values()):
            raise AwsError("InvalidConflictResolutionException", f"No side of the merge has {path} to delete")
        result.settle(path, None, keep_folder=keep_folder)
    for path, each in replaced:
        result.settle(path, _replacement(objects, result, path, each), keep_folder=keep_folder)
    for path, _ in modes:  # a mode resolves a conflict only if the contents do not conflict
        conflict = result.conflicts.get(path)
        if conflict and conflict.source and conflict.destination and conflict.source.oid == conflict.destination.oid:
            result.settle(path, conflict.source)
    if side := _ACCEPTED.get(_settings(request)[1]):
        result.accept(side)
    if not result.is_clean:
        raise _manual_merge()
    for path, each in modes:
        file = commits.existing_file(result.tree, path, "InvalidConflictResolutionException")
        result.tree.put(path, Entry(commits.MODES[each["fileMode"]], file.oid))


def _replacement(objects: ObjectDatabase, result: Merge, path: str, given: Mapping[str, Any]) -> Entry | None:
    kind, mode = given["replacementType"], commits.MODES.get(given.get("fileMode", ""))
    if kind == "USE_NEW_CONTENT":
        if "content" not in given:
            raise AwsError("ReplacementContentRequiredException", f"USE_NEW_CONTENT for {path} needs content")
        present = result.tree.file(path)
        kept = present.mode if present and present.mode in commits.MODE_NAMES else object_database.FILE
        return Entry(mode or kept, commits.new_blob(objects, given["content"]))
    if "content" in given:
        raise AwsError("InvalidReplacementContentException", f"{kind} for {path} takes no content; use USE_NEW_CONTENT")
    entry = (result.conflicts.get(path) or result.sides_at(path)).sides[kind.removeprefix("KEEP_").lower()]
    return Entry(mode, entry.oid) if entry and mode and entry.mode in commits.MODE_NAMES else entry


def _specifiers(request: Request) -> tuple[str, str]:
    return request.given["destinationCommitSpecifier"], request.given["sourceCommitSpecifier"]


def _message(request: Request) -> str:
    destination, source = _specifiers(request)
    return f"Merge {source} into {request.given.get('targetBranch', destination)}"


def _merge_branches(option: str) -> Operation:
    async def operation(request: Request) -> Result:
        destination, source = _specifiers(request)
        target = request.given.get("targetBranch", destination)
        ref = HEADS + target.removeprefix(HEADS)
        repository = await request.repository(ref=ref)
        tip = _target_tip(repository, target, is_named="targetBranch" in request.given)
        await request.check_move(repository, ref, "update")
        merged = await merged_commit(request, repository, option, destination, source, _message(request))
        if tip not in (merged.destination, merged.commit):
            await _check_target(request, repository, ref, tip, merged.commit)
        await request.move(repository, ref, tip, merged.commit)
        return {"commitId": merged.commit, "treeId": merged.tree}

    return operation


def _target_tip(repository: Repository, target: str, *, is_named: bool) -> str:
    """Returns the newest commit of `target`, the branch to merge into. Raises AwsError if `target` is not a branch.

    `is_named` says whether the request has the parameter `targetBranch`.
    """
    if not is_named and OID.fullmatch(target):
        raise AwsError("BranchNameRequiredException", "The destination is a commit id; name a targetBranch")
    is_tag = target.startswith("refs/tags/")
    if tip := "" if is_tag else repository.tip(branch_ref(target)):
        return tip
    if is_tag or (not is_named and repository.tip(f"refs/tags/{target}")):
        raise AwsError(
            "BranchNameIsTagNameException",
            "The specified branch name is not valid. Branch names cannot be tag names. Provide a valid branch name, "
            "and then try again.",
        )
    raise AwsError("BranchDoesNotExistException", f"The target branch reference {branch_ref(target)} does not exist")


async def _check_target(request: Request, repository: Repository, ref: str, tip: str, commit: str) -> None:
    """Raises AwsError if moving a branch from `tip` to `commit` would drop commits, as a force push does."""
    base = await request.with_objects(repository, lambda objects: merge.base_of(objects, tip, commit))
    if base != tip:
        raise AwsError(
            "InvalidTargetBranchException",
            f"{ref} has commits that the merge lacks; use the branch as destinationCommitSpecifier",
        )


def _memo(request: Request, destination: str, source: str) -> str:
    return " ".join((destination, source, *_settings(request)))


async def _create_unreferenced(request: Request) -> Result:
    repository, option = await request.repository(), request.given["mergeOption"]
    if option == FAST_FORWARD:
        raise AwsError("InvalidMergeOptionException", f"{option} makes no commit; expected {SQUASH} or {THREE_WAY}")
    if repository.settings.get("archived"):
        raise AwsError("AccessDeniedException", f"Repository {repository.name} is archived, so it takes no commits")
    merged = await merged_commit(request, repository, option, *_specifiers(request), _message(request))
    async with catalog.STORE.changing(request.process) as known:
        older = known.all(UNREFERENCED).get(repository.id, {}).get("merges", [])
        newest = [[_memo(request, merged.destination, merged.source), merged.commit], *older][:UNREFERENCED_MAX]
        await request.commit((UNREFERENCED, repository.id, {"repositoryId": repository.id, "merges": newest}))
    return {"commitId": merged.commit, "treeId": merged.tree}


async def _get_commit(request: Request) -> Result:
    repository = await request.repository()
    made = dict(reversed(request.known.all(UNREFERENCED).get(repository.id, {}).get("merges", [])))

    def work(objects: ObjectDatabase) -> Result:
        destination, source = (commit_of(objects, each).oid for each in _specifiers(request))
        found = objects.commit(made.get(_memo(request, destination, source), ""))
        base = merge.base_of(objects, destination, source) or None
        ids = {"destinationCommitId": destination, "sourceCommitId": source, "baseCommitId": base}
        return {**ids, "mergedCommitId": found and found.oid}

    return await request.with_objects(repository, work)


# Options and conflicts.


def _analysis(describe: Callable[[Request, ObjectDatabase, Merge], Result]) -> Operation:
    """Builds the handler of an API operation that tries a merge and stores nothing.

    The handler's response has the fields that `describe` returns, and the commit ids of the merge base, the destination
    and the source.
    """

    async def operation(request: Request) -> Result:
        def work(objects: ObjectDatabase) -> Result:
            result = _merge(request, objects, *_specifiers(request))
            if side := _ACCEPTED.get(_settings(request)[1]):
                result.accept(side)
            ids = {"destinationCommitId": result.destination.oid, "sourceCommitId": result.source.oid}
            return {**describe(request, objects, result), **ids, "baseCommitId": result.base}

        return await request.with_objects(await request.repository(), work)

    return operation


def _possible(result: Merge) -> list[str]:
    is_ahead = result.base in (result.destination.oid, result.source.oid)
    return [FAST_FORWARD] * is_ahead + [SQUASH, THREE_WAY] * result.is_clean


def _options(_request: Request, _objects: ObjectDatabase, result: Merge) -> Result:
    return {"mergeOptions": _possible(result)}


def _page_of_conflicts(request: Request, conflicts: Mapping[str, Conflict]) -> Result:
    size = request.page_size("maxConflictFiles", CONFLICT_FILES_MAX, "InvalidMaxConflictFilesException")
    return request.page("conflicts", conflicts.items(), size=size)


def _conflicts(request: Request, objects: ObjectDatabase, result: Merge) -> Result:
    page = _page_of_conflicts(request, result.conflicts)
    listed = [_metadata(objects, result, each, result.hunks(each)) for each in page["conflicts"]]
    return {**page, "mergeable": request.given["mergeOption"] in _possible(result), "conflictMetadataList": listed}


def _file(result: Merge, path: str) -> Conflict:
    found = result.conflicts.get(path) or result.sides_at(path)
    if not any(found.sides.values()):
        raise AwsError("FileDoesNotExistException", f"Could not find path {path[:SHOWN_CHARS_MAX]}")
    return found


def _describe(request: Request, objects: ObjectDatabase, result: Merge) -> Result:
    size = request.page_size("maxMergeHunks", HUNKS_MAX, "InvalidMaxMergeHunksException")
    file = _file(result, path_of(request.given["filePath"]))
    hunks = result.hunks(file)
    page = request.page("hunks", ((f"{index:09}", each) for index, each in enumerate(hunks)), size=size)
    shown = [_hunk(each) for each in page["hunks"]]
    return {**page, "mergeHunks": shown, "conflictMetadata": _metadata(objects, result, file, hunks)}


def _batch_describe(request: Request, objects: ObjectDatabase, result: Merge) -> Result:
    size = request.page_size("maxMergeHunks", HUNKS_MAX, "InvalidMaxMergeHunksException")
    paths, files, errors = request.given.get("filePaths", ()), {}, []
    if len(paths) > CONFLICT_FILES_MAX:
        raise AwsError("MaximumItemsToCompareExceededException", f"The limit is {CONFLICT_FILES_MAX} filePaths")
    for path in paths:
        try:
            files[path] = _file(result, path_of(path))
        except AwsError as error:
            errors.append({"filePath": path, "exceptionName": error.code, "message": error.message})
    page = _page_of_conflicts(request, files if paths else result.conflicts)
    described, room_bytes = [], object_database.OUTPUT_BYTES_MAX
    for file in page["conflicts"]:
        hunks = result.hunks(file)
        room_bytes -= sum(len(content) for each in hunks[:size] for _, content in each.sides.values())
        if room_bytes < 0:
            raise AwsError("MaximumFileContentToLoadExceededException", "The hunks are too large; ask for fewer files")
        shown = [_hunk(each) for each in hunks[:size]]
        described.append({"conflictMetadata": _metadata(objects, result, file, hunks), "mergeHunks": shown})
    return {**page, "conflicts": described, "errors": errors}


def _hunk(hunk: MergeHunk) -> Result:
    sides = {
        side: {"startLine": span.start + 1, "endLine": span.stop, "hunkContent": base64.b64encode(content).decode()}
        for side, (span, content) in hunk.sides.items()
    }
    return {"isConflict": hunk.is_conflict, **sides}


def _metadata(objects: ObjectDatabase, result: Merge, file: Conflict, hunks: list[MergeHunk]) -> Result:
    present = {side: entry for side, entry in file.sides.items() if entry}
    blobs = {side: entry for side, entry in present.items() if entry.mode in commits.MODE_NAMES}
    contents = {side: objects.blob(entry.oid, merge.TEXT_BYTES_MAX) or b"" for side, entry in blobs.items()}
    types = {side: _OBJECT_TYPES.get(entry.mode, "FILE") for side, entry in present.items()}
    is_conflict, source, destination = file.path in result.conflicts, file.source, file.destination
    of_type = bool(source and destination) and types["source"] != types["destination"]
    of_content = is_conflict and not of_type and (source and source.oid) != (destination and destination.oid)
    changed = {side: entry for side, entry in file.sides.items() if entry != file.base}
    return {
        "filePath": file.path.encode(errors="surrogateescape").decode(errors="replace"),
        "fileSizes": {side: len(content) for side, content in contents.items()},
        "fileModes": {side: commits.MODE_NAMES[entry.mode] for side, entry in blobs.items()},
        "objectTypes": types,
        "isBinaryFile": {side: object_database.is_binary(content) for side, content in contents.items()},
        "numberOfConflicts": max(int(of_content), sum(each.is_conflict for each in hunks if of_content)),
        "contentConflict": of_content,
        "fileModeConflict": is_conflict and merge.has_mode_conflict(file),
        "objectTypeConflict": is_conflict and of_type,
        "mergeOperations": {side: "D" if not entry else "M" if file.base else "A" for side, entry in changed.items()},
    }


OPERATIONS: Mapping[str, Operation] = {
    "BatchDescribeMergeConflicts": _analysis(_batch_describe),
    "CreateUnreferencedMergeCommit": _create_unreferenced,
    "DescribeMergeConflicts": _analysis(_describe),
    "GetMergeCommit": _get_commit,
    "GetMergeConflicts": _analysis(_conflicts),
    "GetMergeOptions": _analysis(_options),
    "MergeBranchesByFastForward": _merge_branches(FAST_FORWARD),
    "MergeBranchesBySquash": _merge_branches(SQUASH),
    "MergeBranchesByThreeWay": _merge_branches(THREE_WAY),
}
