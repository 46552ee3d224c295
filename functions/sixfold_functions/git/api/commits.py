"""API operations that read commits, files, folders, differences and history. Also validates input for new commits."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.git import object_database
from sixfold_functions.git.api.request import Operation, Request, Result, commit_of, object_id, path_of
from sixfold_functions.git.object_database import (
    EXECUTABLE,
    FILE,
    FOLDER,
    SUBMODULE,
    SYMLINK,
    Commit,
    Entry,
    ObjectDatabase,
    Person,
    TreeEditor,
)

COMMITS_MAX = 100
"""Maximum number of commits in one answer."""
HISTORY_MAX = 100_000
"""Maximum number of versions of a file that a caller can list, over all pages."""
DIFFERENCES_MAX, HUNKS_MAX = 1000, 1000
"""Maximum size of a page."""
CONTEXT_LINES_MAX = 20
_FOLDER_LISTS = {FOLDER: "subFolders", SYMLINK: "symbolicLinks", SUBMODULE: "subModules"}


def _reading(answer: Callable[[Request, ObjectDatabase], Result]) -> Operation:
    """Turns `answer` into an API operation that checks the caller's permission, then runs `answer` in a thread."""

    async def operation(request: Request) -> Result:
        return await request.with_objects(await request.repository(), lambda objects: answer(request, objects))

    return operation


# Commits.


def _shown(commit: Commit) -> Result:
    return {
        "commitId": commit.oid,
        "treeId": commit.tree,
        "parents": commit.parents,
        "message": commit.message,
        "author": commit.author._asdict(),
        "committer": commit.committer._asdict(),
        "additionalData": commit.more,
    }


def _with_id(objects: ObjectDatabase, text: str) -> Commit:
    found = objects.commit(object_id(text, "InvalidCommitIdException"))
    if found is None:
        raise AwsError("CommitIdDoesNotExistException", f"Could not retrieve {text}")
    return found


def _commit(request: Request, objects: ObjectDatabase) -> Result:
    return {"commit": _shown(_with_id(objects, request.given["commitId"]))}


def _commits(request: Request, objects: ObjectDatabase) -> Result:
    wanted, found, errors = request.given["commitIds"], [], []
    if not wanted:
        raise AwsError("CommitIdsListRequiredException", "commitIds is empty; expected at least one id")
    if len(wanted) > COMMITS_MAX:
        raise AwsError(
            "CommitIdsLimitExceededException",
            "The operation cannot be completed because the number of requested commits exceeds the maximum allowed. "
            f"The maximum number of commit IDs for BatchGetCommits is {COMMITS_MAX}. Modify your request, and then try "
            "again.",
        )
    for each in dict.fromkeys(wanted):
        try:
            found.append(_shown(_with_id(objects, each)))
        except AwsError as error:
            errors.append({"commitId": each, "errorCode": error.code, "errorMessage": error.message})
    return {"commits": found, "errors": errors}


def _specified(request: Request, objects: ObjectDatabase) -> Commit:
    return commit_of(objects, request.given.get("commitSpecifier") or "HEAD")


def _history(request: Request, objects: ObjectDatabase) -> Result:
    """Lists the commits that changed a file.

    The page token contains the start commit, so new commits on a branch do not shift later pages.
    """
    size, path = request.page_size("maxResults", COMMITS_MAX), path_of(request.given["filePath"])
    start, _, skipped = request.given.get("nextToken", "").partition("+")
    first = objects.commit(start) if request.given.get("nextToken") else _specified(request, objects)
    skipped = skipped if start else "0"
    if first is None or not (skipped.isascii() and skipped.isdigit() and len(skipped) < len(str(HISTORY_MAX))):
        raise AwsError(
            "InvalidContinuationTokenException",
            f"The nextToken is not valid; pass that of the previous page, or use a clone for over {HISTORY_MAX} versions",
        )
    end = int(skipped) + size
    found, versions = list(object_database.file_history(objects, first.oid, path, end + 1).items()), []
    for oid, children in found[int(skipped) : end]:
        commit = _with_id(objects, oid)
        entry = objects.entry(commit.tree, path)
        versions.append(
            {"commit": _shown(commit), "blobId": entry and entry.oid, "path": path, "revisionChildren": children}
        )
    return {"revisionDag": versions, "nextToken": f"{first.oid}+{end}" if len(found) > end else None}


# Files and folders.


def _content(objects: ObjectDatabase, text: str) -> bytes:
    found = objects.blob(object_id(text, "InvalidBlobIdException"), FILE_BYTES_MAX)
    if found is None:
        raise AwsError(
            "BlobIdDoesNotExistException", f"AWS CodeCommit could not find the blob {text} in the repository."
        )
    return found


def _blob(request: Request, objects: ObjectDatabase) -> Result:
    return {"content": _content(objects, request.given["blobId"])}


def _file(request: Request, objects: ObjectDatabase) -> Result:
    path, commit = path_of(request.given["filePath"]), _specified(request, objects)
    entry = objects.entry(commit.tree, path)
    if entry is None or entry.mode not in MODE_NAMES:
        raise AwsError("FileDoesNotExistException", f"Could not find path {path}")
    content = _content(objects, entry.oid)
    ids = {"commitId": commit.oid, "blobId": entry.oid}
    return {
        **ids,
        "filePath": path,
        "fileMode": MODE_NAMES[entry.mode],
        "fileSize": len(content),
        "fileContent": content,
    }


def _folder(request: Request, objects: ObjectDatabase) -> Result:
    path, commit = path_of(request.given["folderPath"], may_be_root=True), _specified(request, objects)
    folder = objects.entry(commit.tree, path)
    if folder is None or folder.mode != FOLDER:
        raise AwsError("FolderDoesNotExistException", f"Could not find path {path}")
    lists: dict[str, list[Result]] = {member: [] for member in ("files", *_FOLDER_LISTS.values())}
    for raw_name, entry in objects.tree(folder.oid).items():
        name = raw_name.encode(errors="surrogateescape").decode(errors="replace")
        ids = dict.fromkeys(("blobId", "treeId", "commitId"), entry.oid)  # the API model keeps only one
        paths = {"absolutePath": f"{path}/{name}".removeprefix("/"), "relativePath": name}
        lists[_FOLDER_LISTS.get(entry.mode, "files")].append({**ids, **paths, "fileMode": MODE_NAMES.get(entry.mode)})
    return {"commitId": commit.oid, "folderPath": path, "treeId": folder.oid, **lists}


# Differences.


def _differences(request: Request, objects: ObjectDatabase) -> Result:
    given, size = request.given, request.page_size("MaxResults", DIFFERENCES_MAX)
    after_path = path_of(given.get("afterPath", given.get("beforePath", "")), may_be_root=True)
    before_path = path_of(given.get("beforePath", after_path), may_be_root=True)
    after, before = objects.entry(commit_of(objects, given["afterCommitSpecifier"]).tree, after_path), None
    if given.get("beforeCommitSpecifier"):
        before = objects.entry(commit_of(objects, given["beforeCommitSpecifier"]).tree, before_path)
    if before is None and after is None:
        raise AwsError("PathDoesNotExistException", f"Could not find path {after_path}")
    changed = object_database.changed_files(
        objects, *(each.oid if each and each.mode == FOLDER else "" for each in (before, after))
    )
    old, new = (each if each and each.mode != FOLDER else None for each in (before, after))
    if old != new:
        changed.append(object_database.FileChange("", old, new))
    page = request.page("changes", ((each.path, each) for each in changed), size=size, cursor="NextToken")
    differences = [
        {
            "beforeBlob": _side(each.before, before_path, each.path),
            "afterBlob": _side(each.after, after_path, each.path),
            "changeType": "A" if each.before is None else "D" if each.after is None else "M",
        }
        for each in page["changes"]
    ]
    return {**page, "differences": differences}


def _side(entry: Entry | None, folder: str, path: str) -> Result | None:
    return entry and {"blobId": entry.oid, "path": f"{folder}/{path}".strip("/"), "mode": f"{entry.mode:o}"}


def _blob_differences(request: Request, objects: ObjectDatabase) -> Result:
    given = request.given
    size = request.page_size("MaxResults", HUNKS_MAX) if "MaxResults" in given else 100
    context = given.get("contextLines", 3)
    if not 0 <= context <= CONTEXT_LINES_MAX:
        raise AwsError("ValidationException", f"contextLines is {context}; expected 0 to {CONTEXT_LINES_MAX}")
    before = _content(objects, given["beforeBlobId"]) if "beforeBlobId" in given else b""
    after = _content(objects, given["afterBlobId"])
    is_binary = object_database.is_binary(before) or object_database.is_binary(after)
    options = [f"--unified={context}", *(["--ignore-all-space"] if given.get("ignoreWhitespace") else [])]
    hunks = [] if is_binary else object_database.changed_lines(objects, before, after, *options)
    numbered = ((f"{index:09}", each) for index, each in enumerate(hunks))
    page = request.page("hunks", numbered, size=size, cursor="NextToken")
    sizes = {"beforeBlobSize": len(before), "afterBlobSize": len(after)}
    return {**page, "hunks": [_hunk(each) for each in page["hunks"]], "isBinary": is_binary, **sizes}


def _hunk(hunk: object_database.Hunk) -> Result:
    before, after, changes = iter(hunk.before), iter(hunk.after), []
    for line in hunk.lines:
        kind = {b"+": "ADD", b"-": "DELETE"}.get(line[:1], "CONTEXT")
        numbers = {
            "beforeLineNumber": None if kind == "ADD" else next(before) + 1,
            "afterLineNumber": None if kind == "DELETE" else next(after) + 1,
        }
        changes.append({"type": kind, **numbers, "content": line[1:].decode(errors="replace")})
    counts = {"beforeLineCount": len(hunk.before), "afterLineCount": len(hunk.after)}
    return {
        "beforeStartLine": hunk.before.start + 1,
        "afterStartLine": hunk.after.start + 1,
        **counts,
        "changes": changes,
    }


OPERATIONS: Mapping[str, Operation] = {
    "BatchGetCommits": _reading(_commits),
    "GetBlob": _reading(_blob),
    "GetBlobDifferences": _reading(_blob_differences),
    "GetCommit": _reading(_commit),
    "GetDifferences": _reading(_differences),
    "GetFile": _reading(_file),
    "GetFolder": _reading(_folder),
    "ListFileCommitHistory": _reading(_history),
}


# Helpers of the operations that make a commit: author and message, file modes, and size limits.

MODES: Mapping[str, int] = {"NORMAL": FILE, "EXECUTABLE": EXECUTABLE, "SYMLINK": SYMLINK}
MODE_NAMES: Mapping[int, str] = {mode: name for name, mode in MODES.items()}
FILE_BYTES_MAX = 6 << 20
"""Maximum size of a file that the API reads or writes, as at AWS."""
FILES_MAX = 100
"""Maximum number of files that one call changes, as at AWS."""
NAME_CHARS_MAX, EMAIL_CHARS_MAX, MESSAGE_CHARS_MAX = 100, 256, 65_536
_NOT_IN_HEADERS = re.compile(r"[<>\x00-\x1f]")


class Authorship(NamedTuple):
    """The author and message of a new commit."""

    author: Person
    message: str

    def store(self, objects: ObjectDatabase, tree: str, parents: Iterable[str]) -> str:
        """Makes the commit, stores it durably with all other new objects, and returns its id."""
        commit = objects.add_commit(tree, parents, self.author, self.message)
        objects.store()
        return commit


def authorship(request: Request, default_message: str) -> Authorship:
    """Returns the commit author and message from an API request. The default author is the caller. Raises AwsError."""
    given, principal = request.given, request.call.principal
    name, email = given.get("authorName") or given.get("name", ""), given.get("email", "")
    message = given.get("commitMessage", default_message)
    if len(name) > NAME_CHARS_MAX:
        raise AwsError("NameLengthExceededException", f"The name has {len(name)} characters; use {NAME_CHARS_MAX}")
    if len(email) > EMAIL_CHARS_MAX or _NOT_IN_HEADERS.search(email):
        raise AwsError("InvalidEmailException", f"Expected an email of up to {EMAIL_CHARS_MAX} characters without < >")
    if len(message) > MESSAGE_CHARS_MAX:
        raise AwsError("CommitMessageLengthExceededException", f"The limit is {MESSAGE_CHARS_MAX} characters")
    # Git drops these characters from names too.
    name = _NOT_IN_HEADERS.sub("", name).strip() or (principal.name if principal else "sixfold")
    return Authorship(Person(name, email, f"{int(request.now_s)} +0000"), message.replace("\0", ""))


def new_blob(objects: ObjectDatabase, content: bytes) -> str:
    """Stores a file's `content` as a git blob and returns the blob's id. Raises AwsError if the file is too large."""
    if len(content) > FILE_BYTES_MAX:
        raise AwsError(
            "FileContentSizeLimitExceededException",
            f"The file has {len(content)} bytes; the limit is {FILE_BYTES_MAX}; push it with git",
        )
    return objects.add_blob(content)


def existing_file(tree: TreeEditor, path: str, code: str = "FileDoesNotExistException") -> Entry:
    """Returns the file or link at a path. Raises AwsError with `code` if there is none."""
    found = tree.file(path)
    if found is None or found.mode not in MODE_NAMES:
        raise AwsError(code, "Cannot find the specified file.")
    return found
