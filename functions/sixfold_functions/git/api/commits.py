"""API operations that read commits, files, directories, differences and history. Also validates input for new commits."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.git.api.request import CodeCommitRequest, Handler, parse_object_id, parse_path, resolve_commit
from sixfold_functions.git.commits import lfs_check
from sixfold_functions.git.storage import object_database
from sixfold_functions.git.storage.object_database import (
    DIRECTORY,
    EXECUTABLE,
    FILE,
    SUBMODULE,
    SYMLINK,
    Commit,
    ObjectDatabase,
    Person,
    TreeEditor,
    TreeEntry,
)
from sixfold_functions.git.storage.repositories import EMPTY_TREE
from sixfold_functions.shared.aws.operation import Access, Operation, Result

COMMITS_MAX = 100
"""Maximum number of commits in one response."""
HISTORY_MAX = 100_000
"""Maximum number of versions of a file that a caller can list, over all pages."""
DIFFERENCES_MAX = 1000
HUNKS_MAX = 1000
"""Maximum size of a page."""
CONTEXT_LINES_MAX = 20
_DIRECTORY_LISTS = {DIRECTORY: "subFolders", SYMLINK: "symbolicLinks", SUBMODULE: "subModules"}


def _make_read_operation(read: Callable[[CodeCommitRequest, ObjectDatabase], Result]) -> Handler:
    """Turns `read` into an API operation that checks the caller's permission, then runs `read` in a thread."""

    async def run_operation(request: CodeCommitRequest) -> Result:
        return await request.with_objects(await request.require_repository(), lambda objects: read(request, objects))

    return run_operation


# Commits.


def _format_commit(commit: Commit) -> Result:
    return {
        "commitId": commit.oid,
        "treeId": commit.tree,
        "parents": commit.parents,
        "message": commit.message,
        "author": commit.author._asdict(),
        "committer": commit.committer._asdict(),
        "additionalData": commit.extra_headers,
    }


def _require_commit(objects: ObjectDatabase, text: str) -> Commit:
    commit = objects.commit(parse_object_id(text, "InvalidCommitIdException"))
    if commit is None:
        raise AwsError("CommitIdDoesNotExistException", f"Could not retrieve {text}")
    return commit


def _get_commit(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    return {"commit": _format_commit(_require_commit(objects, request.parameters["commitId"]))}


def _batch_get_commits(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    commit_ids = request.parameters["commitIds"]
    commits = []
    errors = []
    if not commit_ids:
        raise AwsError("CommitIdsListRequiredException", "commitIds is empty; expected at least one id")
    if len(commit_ids) > COMMITS_MAX:
        raise AwsError(
            "CommitIdsLimitExceededException",
            "The operation cannot be completed because the number of requested commits exceeds the maximum allowed. "
            f"The maximum number of commit IDs for BatchGetCommits is {COMMITS_MAX}. Modify your request, and then try "
            "again.",
        )
    for commit_id in dict.fromkeys(commit_ids):
        try:
            commits.append(_format_commit(_require_commit(objects, commit_id)))
        except AwsError as error:
            errors.append({"commitId": commit_id, "errorCode": error.code, "errorMessage": error.message})
    return {"commits": commits, "errors": errors}


def _resolve_specifier(request: CodeCommitRequest, objects: ObjectDatabase) -> Commit:
    return resolve_commit(objects, request.parameters.get("commitSpecifier") or "HEAD")


def _list_file_history(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    """Lists the commits that changed a file.

    The page token contains the start commit, so new commits on a branch do not shift later pages.
    """
    size = request.parse_page_size("maxResults", COMMITS_MAX)
    path = parse_path(request.parameters["filePath"])
    start, _, skipped = request.parameters.get("nextToken", "").partition("+")
    first = objects.commit(start) if request.parameters.get("nextToken") else _resolve_specifier(request, objects)
    skipped = skipped if start else "0"
    if first is None or not (skipped.isascii() and skipped.isdigit() and len(skipped) < len(str(HISTORY_MAX))):
        raise AwsError(
            "InvalidContinuationTokenException",
            f"The nextToken is not valid; pass that of the previous page, or use a clone for over {HISTORY_MAX} versions",
        )
    end = int(skipped) + size
    history = list(object_database.list_file_history(objects, first.oid, path, end + 1).items())
    versions = []
    for oid, children in history[int(skipped) : end]:
        commit = _require_commit(objects, oid)
        entry = objects.entry(commit.tree, path)
        versions.append(
            {
                "commit": _format_commit(commit),
                "blobId": entry and entry.oid,
                "path": path,
                "revisionChildren": children,
            }
        )
    return {"revisionDag": versions, "nextToken": f"{first.oid}+{end}" if len(history) > end else None}


# Files and directories.


def _read_blob(objects: ObjectDatabase, text: str) -> bytes:
    content = objects.read_blob(parse_object_id(text, "InvalidBlobIdException"), FILE_BYTES_MAX)
    if content is None:
        raise AwsError(
            "BlobIdDoesNotExistException", f"AWS CodeCommit could not find the blob {text} in the repository."
        )
    return content


def _get_blob(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    return {"content": _read_blob(objects, request.parameters["blobId"])}


def _get_file(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    path = parse_path(request.parameters["filePath"])
    commit = _resolve_specifier(request, objects)
    entry = objects.entry(commit.tree, path)
    if entry is None or entry.mode not in MODE_NAMES:
        raise AwsError("FileDoesNotExistException", f"Could not find path {path}")
    content = _read_blob(objects, entry.oid)
    ids = {"commitId": commit.oid, "blobId": entry.oid}
    return {
        **ids,
        "filePath": path,
        "fileMode": MODE_NAMES[entry.mode],
        "fileSize": len(content),
        "fileContent": content,
    }


def _get_directory(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    path = parse_path(request.parameters["folderPath"], may_be_root=True)
    commit = _resolve_specifier(request, objects)
    directory = objects.entry(commit.tree, path)
    if directory is None or directory.mode != DIRECTORY:
        raise AwsError("FolderDoesNotExistException", f"Could not find path {path}")
    lists: dict[str, list[Result]] = {member: [] for member in ("files", *_DIRECTORY_LISTS.values())}
    for raw_name, entry in objects.read_tree(directory.oid).items():
        name = raw_name.encode(errors="surrogateescape").decode(errors="replace")
        ids = dict.fromkeys(("blobId", "treeId", "commitId"), entry.oid)  # the API model keeps only one
        paths = {"absolutePath": f"{path}/{name}".removeprefix("/"), "relativePath": name}
        lists[_DIRECTORY_LISTS.get(entry.mode, "files")].append(
            {**ids, **paths, "fileMode": MODE_NAMES.get(entry.mode)}
        )
    return {"commitId": commit.oid, "folderPath": path, "treeId": directory.oid, **lists}


# Differences.


def _get_differences(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    parameters = request.parameters
    size = request.parse_page_size("MaxResults", DIFFERENCES_MAX)
    after_path = parse_path(parameters.get("afterPath", parameters.get("beforePath", "")), may_be_root=True)
    before_path = parse_path(parameters.get("beforePath", after_path), may_be_root=True)
    after = objects.entry(resolve_commit(objects, parameters["afterCommitSpecifier"]).tree, after_path)
    before = None
    if parameters.get("beforeCommitSpecifier"):
        before = objects.entry(resolve_commit(objects, parameters["beforeCommitSpecifier"]).tree, before_path)
    if before is None and after is None:
        raise AwsError("PathDoesNotExistException", f"Could not find path {after_path}")
    changes = object_database.diff_trees(
        objects, *(entry.oid if entry and entry.mode == DIRECTORY else EMPTY_TREE for entry in (before, after))
    )
    old, new = (entry if entry and entry.mode != DIRECTORY else None for entry in (before, after))
    if old != new:
        changes.append(object_database.FileChange("", old, new))
    page = request.build_page("changes", ((change.path, change) for change in changes), size=size, cursor="NextToken")
    differences = [
        {
            "beforeBlob": _format_blob(change.before, before_path, change.path),
            "afterBlob": _format_blob(change.after, after_path, change.path),
            "changeType": format_change_type(change.before, change.after),
        }
        for change in page["changes"]
    ]
    return {**page, "differences": differences}


def format_change_type(before: TreeEntry | None, after: TreeEntry | None) -> str:
    """Returns CodeCommit's letter for an added, deleted or modified file."""
    if before is None:
        return "A"
    return "D" if after is None else "M"


def _format_blob(entry: TreeEntry | None, directory: str, path: str) -> Result | None:
    return entry and {"blobId": entry.oid, "path": f"{directory}/{path}".strip("/"), "mode": f"{entry.mode:o}"}


def _get_blob_differences(request: CodeCommitRequest, objects: ObjectDatabase) -> Result:
    parameters = request.parameters
    size = request.parse_page_size("MaxResults", HUNKS_MAX) if "MaxResults" in parameters else 100
    context = parameters.get("contextLines", 3)
    if not 0 <= context <= CONTEXT_LINES_MAX:
        raise AwsError("ValidationException", f"contextLines is {context}; expected 0 to {CONTEXT_LINES_MAX}")
    before = _read_blob(objects, parameters["beforeBlobId"]) if "beforeBlobId" in parameters else b""
    after = _read_blob(objects, parameters["afterBlobId"])
    is_binary = object_database.is_binary(before) or object_database.is_binary(after)
    options = [f"--unified={context}", *(["--ignore-all-space"] if parameters.get("ignoreWhitespace") else [])]
    hunks = [] if is_binary else object_database.diff_lines(objects, before, after, *options)
    numbered = ((f"{index:09}", hunk) for index, hunk in enumerate(hunks))
    page = request.build_page("hunks", numbered, size=size, cursor="NextToken")
    sizes = {"beforeBlobSize": len(before), "afterBlobSize": len(after)}
    return {**page, "hunks": [_format_hunk(hunk) for hunk in page["hunks"]], "isBinary": is_binary, **sizes}


def _format_hunk(hunk: object_database.Hunk) -> Result:
    before = iter(hunk.before)
    after = iter(hunk.after)
    changes = []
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


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "BatchGetCommits": Operation(_make_read_operation(_batch_get_commits), Access.READ),
    "GetBlob": Operation(_make_read_operation(_get_blob), Access.READ),
    "GetBlobDifferences": Operation(_make_read_operation(_get_blob_differences), Access.READ),
    "GetCommit": Operation(_make_read_operation(_get_commit), Access.READ),
    "GetDifferences": Operation(_make_read_operation(_get_differences), Access.READ),
    "GetFile": Operation(_make_read_operation(_get_file), Access.READ),
    "GetFolder": Operation(_make_read_operation(_get_directory), Access.READ),
    "ListFileCommitHistory": Operation(_make_read_operation(_list_file_history), Access.READ),
}


# Helpers of the operations that make a commit: author and message, file modes, and size limits.

MODES: Mapping[str, int] = {"NORMAL": FILE, "EXECUTABLE": EXECUTABLE, "SYMLINK": SYMLINK}
MODE_NAMES: Mapping[int, str] = {mode: name for name, mode in MODES.items()}
FILE_BYTES_MAX = 6 << 20
"""Maximum size of a file that the API reads or writes, as at AWS."""
FILES_MAX = 100
"""Maximum number of files that one call changes, as at AWS."""
NAME_CHARS_MAX = 100
EMAIL_CHARS_MAX = 256
MESSAGE_CHARS_MAX = 65_536
NO_REPLY_DOMAIN = "noreply.invalid"
"""The domain of derived addresses. It never exists (RFC 2606)."""
_NOT_IN_HEADERS = re.compile(r"[<>\x00-\x1f]")


class Authorship(NamedTuple):
    """The author, committer and message of a new commit."""

    author: Person
    committer: Person
    message: str

    def store(self, objects: ObjectDatabase, tree: str, parents: Iterable[str]) -> str:
        """Makes the commit, stores it durably with all other new objects, and returns its id."""
        commit = objects.add_commit(tree, parents, self.author, self.committer, self.message)
        objects.store(lambda quarantine: lfs_check.require_objects(objects, quarantine, {"": commit}))
        return commit


def parse_authorship(request: CodeCommitRequest, default_message: str) -> Authorship:
    """Returns the commit author and message from an API request. The default author is the caller. Raises AwsError."""
    parameters = request.parameters
    principal = request.call.principal
    name = parameters.get("authorName") or parameters.get("name", "")
    email = parameters.get("email", "")
    message = parameters.get("commitMessage", default_message)
    if len(name) > NAME_CHARS_MAX:
        raise AwsError("NameLengthExceededException", f"The name has {len(name)} characters; use {NAME_CHARS_MAX}")
    if len(email) > EMAIL_CHARS_MAX or _NOT_IN_HEADERS.search(email):
        raise AwsError("InvalidEmailException", f"Expected an email of up to {EMAIL_CHARS_MAX} characters without < >")
    if len(message) > MESSAGE_CHARS_MAX:
        raise AwsError("CommitMessageLengthExceededException", f"The limit is {MESSAGE_CHARS_MAX} characters")
    # Git drops these characters from names too.
    caller = principal.name if principal else "sixfold"
    name = _NOT_IN_HEADERS.sub("", name).strip() or caller
    author = Person(name, email or derive_email(caller), f"{int(request.now_s)} +0000")
    return Authorship(author, author, message.replace("\0", ""))


def derive_email(name: str) -> str:
    """Returns the address for a user's or a session's name. IAM has no addresses, but a name can be one."""
    mailbox = re.sub(r"[^\w+=.@-]", "-", name.rpartition("/")[2])
    return mailbox if "@" in mailbox else f"{mailbox}@{NO_REPLY_DOMAIN}"


def add_blob(objects: ObjectDatabase, content: bytes) -> str:
    """Stores a file's `content` as a git blob and returns the blob's id. Raises AwsError if the file is too large."""
    if len(content) > FILE_BYTES_MAX:
        raise AwsError(
            "FileContentSizeLimitExceededException",
            f"The file has {len(content)} bytes; the limit is {FILE_BYTES_MAX}; push it with git",
        )
    return objects.add_blob(content)


def require_file(tree: TreeEditor, path: str, code: str = "FileDoesNotExistException") -> TreeEntry:
    """Returns the file or link at a path. Raises AwsError with `code` if there is none."""
    entry = tree.file(path)
    if entry is None or entry.mode not in MODE_NAMES:
        raise AwsError(code, "Cannot find the specified file.")
    return entry
