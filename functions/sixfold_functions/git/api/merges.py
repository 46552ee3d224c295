"""Operations of the CodeCommit API that merge branches, and report merge options and conflicts.

The operations for pull requests also use this module's function `create_merge_commit`.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.git import catalog, refs
from sixfold_functions.git.api import commits
from sixfold_functions.git.api.request import (
    ECHO_CHARS_MAX,
    HEADS,
    CodeCommitRequest,
    Handler,
    Repository,
    parse_branch_ref,
    parse_path,
    resolve_commit,
)
from sixfold_functions.git.commits import merge, squash
from sixfold_functions.git.commits.merge import Conflict, Merge, MergeHunk
from sixfold_functions.git.storage import object_database
from sixfold_functions.git.storage.object_database import OID, Commit, ObjectDatabase, Person, TreeEntry
from sixfold_functions.shared.aws.operation import Access, Operation, Result

FAST_FORWARD = "FAST_FORWARD_MERGE"
SQUASH = "SQUASH_MERGE"
THREE_WAY = "THREE_WAY_MERGE"
UNREFERENCED_MAX = 20
HUNKS_MAX = 10
CONFLICT_FILES_MAX = 100
"""Maximum number in one response."""
_ACCEPTED = {"ACCEPT_SOURCE": "source", "ACCEPT_DESTINATION": "destination"}
_OBJECT_TYPES = {
    object_database.DIRECTORY: "DIRECTORY",
    object_database.SUBMODULE: "GIT_LINK",
    object_database.SYMLINK: "SYMBOLIC_LINK",
}


class MergeResult(NamedTuple):
    """The result of a merge. Its commit is stored, but no ref points to it yet."""

    commit: str
    tree: str
    base: str
    destination: str
    source: str


# Making the commit.


async def create_merge_commit(
    request: CodeCommitRequest,
    repository: Repository,
    option: str,
    destination: str,
    source: str,
    message: str,
    *,
    proposer: str = "",
) -> MergeResult:
    """Merges the commit `source` into the commit `destination`, and returns the result. Raises AwsError.

    `source` and `destination` are commit specifiers, such as branch names. The API request gives the author, says how
    to resolve conflicts, and may replace the default commit message `message`. If the destination already contains the
    source, the result is the destination's commit. `proposer` is the name of who opened the pull request.
    """
    authorship = commits.parse_authorship(request, message)

    def write_merge(objects: ObjectDatabase) -> MergeResult:
        if option == FAST_FORWARD:
            ours = resolve_commit(objects, destination)
            theirs = resolve_commit(objects, source)
            base = merge.find_base(objects, ours.oid, theirs.oid)
            if base not in (ours.oid, theirs.oid):
                raise _manual_merge_error()
            tip = theirs if base == ours.oid else ours
            return MergeResult(tip.oid, tip.tree, base, ours.oid, theirs.oid)
        result = _merge(request, objects, destination, source)
        _resolve(request, objects, result)
        ours = result.destination
        theirs = result.source
        if result.base == theirs.oid:
            return MergeResult(ours.oid, ours.tree, result.base, ours.oid, theirs.oid)
        tree = result.tree.write()
        if option == SQUASH:
            squashed = squash.list_commits(objects, ours.oid, theirs.oid)
            commit = _credit_authors(request, authorship, squashed, proposer).store(objects, tree, [ours.oid])
        else:
            commit = authorship.store(objects, tree, [ours.oid, theirs.oid])
        return MergeResult(commit, tree, result.base, ours.oid, theirs.oid)

    return await request.with_objects(repository, write_merge)


def _credit_authors(
    request: CodeCommitRequest, authorship: commits.Authorship, squashed: list[Commit], proposer: str
) -> commits.Authorship:
    """Takes the author and the messages of a squash merge from its commits, unless the request has its own."""
    author = authorship.author
    message = authorship.message
    is_named = request.parameters.get("authorName") or request.parameters.get("email")
    if not is_named and (original := squash.choose_author(squashed, proposer)):
        author = Person(original.name, original.email or commits.derive_email(original.name), author.date)
    if "commitMessage" not in request.parameters:
        message = squash.build_message(message, squashed, author)
    return commits.Authorship(author, authorship.committer, message)


def _manual_merge_error() -> AwsError:
    message = "Current branches cannot be merged, please try to merge using a Git client locally."
    return AwsError("ManualMergeRequiredException", message)


def _merge(request: CodeCommitRequest, objects: ObjectDatabase, destination: str, source: str) -> Merge:
    """Merges the commit `source` into `destination`. Each is given as a commit id, a branch or a tag.

    As at AWS, a file that both sides changed is a conflict, unless the call asks for a merge line by line.
    """
    level, strategy = _parse_merge_settings(request)
    by_line = level == "LINE_LEVEL" or strategy == "AUTOMERGE"
    return Merge(objects, resolve_commit(objects, destination), resolve_commit(objects, source), by_line=by_line)


def _parse_merge_settings(request: CodeCommitRequest) -> tuple[str, str]:
    parameters = request.parameters
    return parameters.get("conflictDetailLevel", "FILE_LEVEL"), parameters.get("conflictResolutionStrategy", "NONE")


def _resolve(request: CodeCommitRequest, objects: ObjectDatabase, result: Merge) -> None:
    """Resolves the conflicts in the merge `result`, as the API request asks. Raises AwsError if a conflict remains.

    The request's field `conflictResolution` is applied first. Its resolution strategy decides the other conflicts.
    """
    resolution = request.parameters.get("conflictResolution", {})
    keep_directory = request.parameters.get("keepEmptyFolders", False)
    replaced, deleted, modes = (
        [(parse_path(file_resolution["filePath"]), file_resolution) for file_resolution in resolution.get(member, ())]
        for member in ("replaceContents", "deleteFiles", "setFileModes")
    )
    paths = [path for path, _ in (*replaced, *deleted, *modes)]
    if len(paths) > commits.FILES_MAX:
        raise AwsError("MaximumConflictResolutionEntriesExceededException", f"The limit is {commits.FILES_MAX} entries")
    if len(set(paths)) < len(paths):
        raise AwsError("MultipleConflictResolutionEntriesException", "A file has several entries; give one for each")
    for path, _ in deleted:
        if not any(result.get_sides_at(path).sides.values()):
            raise AwsError("InvalidConflictResolutionException", f"No side of the merge has {path} to delete")
        result.resolve(path, None, keep_directory=keep_directory)
    for path, replacement in replaced:
        result.resolve(path, _build_replacement(objects, result, path, replacement), keep_directory=keep_directory)
    for path, _ in modes:  # a mode resolves a conflict only if the contents do not conflict
        conflict = result.conflicts.get(path)
        if conflict and conflict.source and conflict.destination and conflict.source.oid == conflict.destination.oid:
            result.resolve(path, conflict.source)
    if side := _ACCEPTED.get(_parse_merge_settings(request)[1]):
        result.accept(side)
    if not result.is_clean:
        raise _manual_merge_error()
    for path, mode_change in modes:
        file = commits.require_file(result.tree, path, "InvalidConflictResolutionException")
        result.tree.put(path, TreeEntry(commits.MODES[mode_change["fileMode"]], file.oid))


def _build_replacement(
    objects: ObjectDatabase, result: Merge, path: str, replacement: Mapping[str, Any]
) -> TreeEntry | None:
    kind = replacement["replacementType"]
    mode = commits.MODES.get(replacement.get("fileMode", ""))
    if kind == "USE_NEW_CONTENT":
        if "content" not in replacement:
            raise AwsError("ReplacementContentRequiredException", f"USE_NEW_CONTENT for {path} needs content")
        current_entry = result.tree.file(path)
        default_mode = (
            current_entry.mode if current_entry and current_entry.mode in commits.MODE_NAMES else object_database.FILE
        )
        return TreeEntry(mode or default_mode, commits.add_blob(objects, replacement["content"]))
    if "content" in replacement:
        raise AwsError("InvalidReplacementContentException", f"{kind} for {path} takes no content; use USE_NEW_CONTENT")
    entry = (result.conflicts.get(path) or result.get_sides_at(path)).sides[kind.removeprefix("KEEP_").lower()]
    return TreeEntry(mode, entry.oid) if entry and mode and entry.mode in commits.MODE_NAMES else entry


def _get_specifiers(request: CodeCommitRequest) -> tuple[str, str]:
    return request.parameters["destinationCommitSpecifier"], request.parameters["sourceCommitSpecifier"]


def _format_message(request: CodeCommitRequest) -> str:
    destination, source = _get_specifiers(request)
    return f"Merge {source} into {request.parameters.get('targetBranch', destination)}"


def _make_merge_operation(option: str) -> Handler:
    async def run_operation(request: CodeCommitRequest) -> Result:
        destination, source = _get_specifiers(request)
        target = request.parameters.get("targetBranch", destination)
        ref = HEADS + target.removeprefix(HEADS)
        repository = await request.require_repository(ref=ref)
        tip = _require_target_tip(repository, target, is_named="targetBranch" in request.parameters)
        await refs.check(request, repository.name, ref, "update")
        merged = await create_merge_commit(request, repository, option, destination, source, _format_message(request))
        if tip not in (merged.destination, merged.commit):
            await _check_target(request, repository, ref, tip, merged.commit)
        await request.move(repository, ref, tip, merged.commit)
        return {"commitId": merged.commit, "treeId": merged.tree}

    return run_operation


def _require_target_tip(repository: Repository, target: str, *, is_named: bool) -> str:
    """Returns the newest commit of `target`, the branch to merge into. Raises AwsError if `target` is not a branch.

    `is_named` says whether the request has the parameter `targetBranch`.
    """
    if not is_named and OID.fullmatch(target):
        raise AwsError("BranchNameRequiredException", "The destination is a commit id; name a targetBranch")
    is_tag = target.startswith("refs/tags/")
    if tip := "" if is_tag else repository.read_tip(parse_branch_ref(target)):
        return tip
    if is_tag or (not is_named and repository.read_tip(f"refs/tags/{target}")):
        raise AwsError(
            "BranchNameIsTagNameException",
            "The specified branch name is not valid. Branch names cannot be tag names. Provide a valid branch name, "
            "and then try again.",
        )
    raise AwsError(
        "BranchDoesNotExistException", f"The target branch reference {parse_branch_ref(target)} does not exist"
    )


async def _check_target(request: CodeCommitRequest, repository: Repository, ref: str, tip: str, commit: str) -> None:
    """Raises AwsError if moving a branch from `tip` to `commit` would drop commits, as a force push does."""
    base = await request.with_objects(repository, lambda objects: merge.find_base(objects, tip, commit))
    if base != tip:
        raise AwsError(
            "InvalidTargetBranchException",
            f"{ref} has commits that the merge lacks; use the branch as destinationCommitSpecifier",
        )


def _build_cache_key(request: CodeCommitRequest, destination: str, source: str) -> str:
    return " ".join((destination, source, *_parse_merge_settings(request)))


def _list_unreferenced(git_catalog: catalog.Catalog, repository: Repository) -> tuple[tuple[str, str], ...]:
    entry = git_catalog[catalog.UNREFERENCED_MERGES].get(repository.id)
    return entry.commits if entry else ()


async def _create_unreferenced(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()
    option = request.parameters["mergeOption"]
    if option == FAST_FORWARD:
        raise AwsError("InvalidMergeOptionException", f"{option} makes no commit; expected {SQUASH} or {THREE_WAY}")
    if repository.settings.archived:
        raise AwsError("AccessDeniedException", f"Repository {repository.name} is archived, so it takes no commits")
    merged = await create_merge_commit(request, repository, option, *_get_specifiers(request), _format_message(request))
    async with catalog.STORE.lock(request.process) as current_catalog:
        new_commit = (_build_cache_key(request, merged.destination, merged.source), merged.commit)
        newest = (new_commit, *_list_unreferenced(current_catalog, repository))[:UNREFERENCED_MAX]
        await request.commit(catalog.UNREFERENCED_MERGES.put(repository.id, catalog.UnreferencedMerges(newest)))
    return {"commitId": merged.commit, "treeId": merged.tree}


async def _get_commit(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()
    merge_commits = dict(reversed(_list_unreferenced(request.catalog, repository)))

    def find_merge_commit(objects: ObjectDatabase) -> Result:
        destination, source = (resolve_commit(objects, specifier).oid for specifier in _get_specifiers(request))
        commit = objects.commit(merge_commits.get(_build_cache_key(request, destination, source), ""))
        base = merge.find_base(objects, destination, source) or None
        ids = {"destinationCommitId": destination, "sourceCommitId": source, "baseCommitId": base}
        return {**ids, "mergedCommitId": commit and commit.oid}

    return await request.with_objects(repository, find_merge_commit)


# Options and conflicts.


def _make_analysis_operation(describe: Callable[[CodeCommitRequest, ObjectDatabase, Merge], Result]) -> Handler:
    """Builds the handler of an API operation that tries a merge and stores nothing.

    The handler's response has the fields that `describe` returns, and the commit ids of the merge base, the destination
    and the source.
    """

    async def run_operation(request: CodeCommitRequest) -> Result:
        def analyze(objects: ObjectDatabase) -> Result:
            result = _merge(request, objects, *_get_specifiers(request))
            if side := _ACCEPTED.get(_parse_merge_settings(request)[1]):
                result.accept(side)
            ids = {"destinationCommitId": result.destination.oid, "sourceCommitId": result.source.oid}
            return {**describe(request, objects, result), **ids, "baseCommitId": result.base}

        return await request.with_objects(await request.require_repository(), analyze)

    return run_operation


def _list_possible_options(result: Merge) -> list[str]:
    is_ahead = result.base in (result.destination.oid, result.source.oid)
    return [FAST_FORWARD] * is_ahead + [SQUASH, THREE_WAY] * result.is_clean


def _get_options(_request: CodeCommitRequest, _objects: ObjectDatabase, result: Merge) -> Result:
    return {"mergeOptions": _list_possible_options(result)}


def _paginate_conflicts(request: CodeCommitRequest, conflicts: Mapping[str, Conflict]) -> Result:
    size = request.parse_page_size("maxConflictFiles", CONFLICT_FILES_MAX, "InvalidMaxConflictFilesException")
    return request.build_page("conflicts", conflicts.items(), size=size)


def _get_conflicts(request: CodeCommitRequest, objects: ObjectDatabase, result: Merge) -> Result:
    page = _paginate_conflicts(request, result.conflicts)
    metadata_list = [
        _build_conflict_metadata(objects, result, conflict, result.compute_hunks(conflict))
        for conflict in page["conflicts"]
    ]
    return {
        **page,
        "mergeable": request.parameters["mergeOption"] in _list_possible_options(result),
        "conflictMetadataList": metadata_list,
    }


def _require_file(result: Merge, path: str) -> Conflict:
    conflict = result.conflicts.get(path) or result.get_sides_at(path)
    if not any(conflict.sides.values()):
        raise AwsError("FileDoesNotExistException", f"Could not find path {path[:ECHO_CHARS_MAX]}")
    return conflict


def _describe(request: CodeCommitRequest, objects: ObjectDatabase, result: Merge) -> Result:
    size = request.parse_page_size("maxMergeHunks", HUNKS_MAX, "InvalidMaxMergeHunksException")
    file = _require_file(result, parse_path(request.parameters["filePath"]))
    hunks = result.compute_hunks(file)
    page = request.build_page("hunks", ((f"{index:09}", hunk) for index, hunk in enumerate(hunks)), size=size)
    merge_hunks = [_format_hunk(hunk) for hunk in page["hunks"]]
    return {
        **page,
        "mergeHunks": merge_hunks,
        "conflictMetadata": _build_conflict_metadata(objects, result, file, hunks),
    }


def _batch_describe(request: CodeCommitRequest, objects: ObjectDatabase, result: Merge) -> Result:
    size = request.parse_page_size("maxMergeHunks", HUNKS_MAX, "InvalidMaxMergeHunksException")
    paths = request.parameters.get("filePaths", ())
    files = {}
    errors = []
    if len(paths) > CONFLICT_FILES_MAX:
        raise AwsError("MaximumItemsToCompareExceededException", f"The limit is {CONFLICT_FILES_MAX} filePaths")
    for path in paths:
        try:
            files[path] = _require_file(result, parse_path(path))
        except AwsError as error:
            errors.append({"filePath": path, "exceptionName": error.code, "message": error.message})
    page = _paginate_conflicts(request, files if paths else result.conflicts)
    descriptions = []
    remaining_bytes = object_database.OUTPUT_BYTES_MAX
    for file in page["conflicts"]:
        hunks = result.compute_hunks(file)
        remaining_bytes -= sum(len(content) for hunk in hunks[:size] for _, content in hunk.sides.values())
        if remaining_bytes < 0:
            raise AwsError("MaximumFileContentToLoadExceededException", "The hunks are too large; ask for fewer files")
        merge_hunks = [_format_hunk(hunk) for hunk in hunks[:size]]
        descriptions.append(
            {"conflictMetadata": _build_conflict_metadata(objects, result, file, hunks), "mergeHunks": merge_hunks}
        )
    return {**page, "conflicts": descriptions, "errors": errors}


def _format_hunk(hunk: MergeHunk) -> Result:
    sides = {
        side: {"startLine": span.start + 1, "endLine": span.stop, "hunkContent": base64.b64encode(content).decode()}
        for side, (span, content) in hunk.sides.items()
    }
    return {"isConflict": hunk.is_conflict, **sides}


def _build_conflict_metadata(objects: ObjectDatabase, result: Merge, file: Conflict, hunks: list[MergeHunk]) -> Result:
    present = {side: entry for side, entry in file.sides.items() if entry}
    blobs = {side: entry for side, entry in present.items() if entry.mode in commits.MODE_NAMES}
    contents = {side: objects.read_blob(entry.oid, merge.TEXT_BYTES_MAX) or b"" for side, entry in blobs.items()}
    types = {side: _OBJECT_TYPES.get(entry.mode, "FILE") for side, entry in present.items()}
    is_conflict = file.path in result.conflicts
    source = file.source
    destination = file.destination
    is_type_conflict = bool(source and destination) and types["source"] != types["destination"]
    is_content_conflict = (
        is_conflict and not is_type_conflict and (source and source.oid) != (destination and destination.oid)
    )
    changed = {side: entry for side, entry in file.sides.items() if entry != file.base}
    return {
        "filePath": file.path.encode(errors="surrogateescape").decode(errors="replace"),
        "fileSizes": {side: len(content) for side, content in contents.items()},
        "fileModes": {side: commits.MODE_NAMES[entry.mode] for side, entry in blobs.items()},
        "objectTypes": types,
        "isBinaryFile": {side: object_database.is_binary(content) for side, content in contents.items()},
        "numberOfConflicts": max(
            int(is_content_conflict), sum(hunk.is_conflict for hunk in hunks if is_content_conflict)
        ),
        "contentConflict": is_content_conflict,
        "fileModeConflict": is_conflict and merge.has_mode_conflict(file),
        "objectTypeConflict": is_conflict and is_type_conflict,
        "mergeOperations": {side: commits.format_change_type(file.base, entry) for side, entry in changed.items()},
    }


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "BatchDescribeMergeConflicts": Operation(_make_analysis_operation(_batch_describe), Access.READ),
    "CreateUnreferencedMergeCommit": Operation(_create_unreferenced, Access.WRITE),
    "DescribeMergeConflicts": Operation(_make_analysis_operation(_describe), Access.READ),
    "GetMergeCommit": Operation(_get_commit, Access.READ),
    "GetMergeConflicts": Operation(_make_analysis_operation(_get_conflicts), Access.READ),
    "GetMergeOptions": Operation(_make_analysis_operation(_get_options), Access.READ),
    "MergeBranchesByFastForward": Operation(_make_merge_operation(FAST_FORWARD), Access.WRITE),
    "MergeBranchesBySquash": Operation(_make_merge_operation(SQUASH), Access.WRITE),
    "MergeBranchesByThreeWay": Operation(_make_merge_operation(THREE_WAY), Access.WRITE),
}
