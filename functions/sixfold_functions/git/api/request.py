"""The context of one API call: its caller, the repositories, permission checks, and the audit trail.

Source of actions and ARNs: AWS Service Authorization Reference, "AWS CodeCommit".
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.process import Process
from sixfold_events.types.git import NO_COMMIT
from sixfold_events.unique_ids import RepositoryId
from sixfold_functions.git import access, catalog, client, refs
from sixfold_functions.git.catalog import Catalog, RepositorySettings
from sixfold_functions.git.review import protection
from sixfold_functions.git.storage.object_database import OID, Commit, ObjectDatabase
from sixfold_functions.git.storage.repositories import follow_ref, is_ref_name
from sixfold_functions.shared.aws import paging
from sixfold_functions.shared.aws.operation import ApiContext, ApiRequest, Result

SOURCE = "/gateway/git"
HEADS = "refs/heads/"
ECHO_CHARS_MAX = 256
"""Maximum length of a caller's text in an error message."""
PATH_BYTES_MAX = 4096
BRANCH_CHARS_MAX = 256
"""Maximum length of a branch's name, as at AWS."""
THREADS_MAX = 4
"""Maximum number of calls that work on git objects at the same time. Each uses a gateway thread and runs git."""
_UNRECORDED = frozenset({"fileContent", "putFiles", "conflictResolution", "content", "commitMessage", "triggers"})


def _create_thread_limit(process: Process) -> asyncio.Semaphore:
    return asyncio.Semaphore(THREADS_MAX)


class Repository(NamedTuple):
    """The git repository that an API call works on: its name, id, directory and settings."""

    name: str
    id: RepositoryId
    path: Path
    settings: RepositorySettings

    def read_tip(self, ref: str) -> str:
        """Returns the object id of a ref such as `refs/heads/main`; empty if there is none. Reads from disk."""
        return follow_ref(self.path, ref)


class CodeCommitRequest(ApiRequest[Catalog]):
    """One call of CodeCommit's API, with access to the repositories and the permission checks.

    An operation must check the permission with the method `require_repository` or `authorize` before it reveals
    anything.
    """

    def __init__(self, context: ApiContext[Catalog], call: Call, git_catalog: Catalog) -> None:
        super().__init__(context, call, git_catalog)
        self.repositories = client.open_repositories(context.process)

    def is_recorded(self, member: str) -> bool:
        """Returns whether the audit trail records the parameter `member`.

        It does not record the contents of files, comments and triggers.
        """
        return member not in _UNRECORDED and super().is_recorded(member)

    def arn(self, name: str) -> str:
        """Returns the ARN of a repository for a response, with the caller's region."""
        return f"arn:aws:codecommit:{self.call.region or account.REGION}:{account.ACCOUNT}:{name}"

    # Repositories.

    def find(self, name: str) -> Repository | None:
        """Returns a repository if it exists. Checks no permission."""
        try:
            repository_id = self.repositories.get_id(name)
            return Repository(
                name, repository_id, self.repositories.path(name), self.catalog.get_repository(repository_id)
            )
        except client.RepositoryNotFoundError, client.RepositoryNameError:
            return None

    async def authorize_repository(
        self, name: str, *, action: str = "", ref: str = "", shown_as: str = ""
    ) -> Repository | None:
        """Checks that the caller may do `action` on the repository `name` and, if `ref` is given, on that git ref.

        Returns the repository, or None if it does not exist.
        """
        repository = self.find(name)
        tags = repository.settings.tags if repository else {}
        await self.authorize(
            access.arn(name),
            action=action,
            tags=tags,
            context={access.REFERENCES: (ref,)} if ref else {},
            shown_as=shown_as,
        )
        return repository

    async def require_repository(self, name: str = "", *, ref: str = "") -> Repository:
        """Returns the repository `name`, after checking the caller's permission for it.

        `name` defaults to the call's parameter `repositoryName`. Raises AwsError if the repository does not exist.
        """
        name = name or self.parameters["repositoryName"]
        repository = await self.authorize_repository(name, ref=ref)
        if repository is None:
            message = f"{name} for {account.ACCOUNT}"  # AWS's wording, for its clients
            if self.gateway is None:
                message = f"repository {name!r} does not exist; list the repositories with `sixfold git list`"
            raise AwsError("RepositoryDoesNotExistException", message)
        return repository

    async def authorize_unprotecting(self, repository: Repository, ref: str = "") -> None:
        """Checks the permission for a change that could get around the protection of `ref` (default: of any ref).

        If a protection applies, the caller needs the permission to remove it.
        """
        git_catalog = self.catalog
        if (
            protection.find_for_ref(git_catalog, repository.id, ref)
            if ref
            else protection.list_for_repository(git_catalog, repository.id)
        ):
            await self.authorize_repository(repository.name, action=protection.PROTECT)

    async def with_objects[T](self, repository: Repository, work: Callable[[ObjectDatabase], T]) -> T:
        """Calls `work` in a thread, with the git object database of `repository`. Returns its result."""

        def run() -> T:
            with self.repositories.open_objects(repository.name) as objects:
                return work(objects)

        thread_limit = await self.process.resources.get(_create_thread_limit)
        async with thread_limit:
            return await asyncio.to_thread(run)

    # Changes. The audit record is written first, so every change has one.

    async def change_settings(self, repository: Repository, settings: RepositorySettings) -> Repository:
        """Records the call in the audit trail, then replaces a repository's settings. Returns the updated repository."""
        settings = msgspec.structs.replace(settings, name=repository.name, modified_s=self.now_s)
        await self.commit(catalog.REPOSITORIES.put(repository.id, settings))
        return repository._replace(settings=settings)

    async def move(
        self,
        repository: Repository,
        ref: str,
        old: str,
        new: str,
        *,
        change: protection.RefChange | None = None,
        conflict_error: AwsError | None = None,
    ) -> None:
        """Records this API call in the audit trail, then moves `ref` from commit `old` to commit `new`.

        An empty id means that the ref does not exist. If the ref is not at `old`, raises the error `conflict_error`
        (default: ConcurrentReferenceUpdateException). Raises RejectedError, which the client gets as
        AccessDeniedException, if the ref is protected or the repository is archived.
        """
        try:
            await refs.update(
                self,
                repository.name,
                ref,
                old or NO_COMMIT,
                new or NO_COMMIT,
                change=change,
                on_allowed=lambda: self.record(details={"ref": ref, "old": old, "new": new}),
            )
        except refs.RefMovedError:
            raise conflict_error or AwsError(
                "ConcurrentReferenceUpdateException",
                f"The merge cannot be completed because the following branch has been modified: {ref}. Another user "
                "might have modified this branch while the merge was in progress. Wait a few minutes, and then try again.",
            ) from None

    # Lists.

    def build_page[T](
        self,
        member: str,
        items: paging.Items[T],
        *,
        size: int = 1000,
        cursor: str = "nextToken",
        code: str = "InvalidContinuationTokenException",
    ) -> Result:
        """Returns one page of `items`, with CodeCommit's default page size and error code."""
        return super().build_page(member, items, size=size, cursor=cursor, code=code)

    def parse_page_size(self, member: str, limit: int, code: str = "InvalidMaxResultsException") -> int:
        """Returns the page size that the request asks for in its parameter `member`; the default is `limit`.

        Raises AwsError with `code` unless the size is from 1 to `limit`.
        """
        size: int = self.parameters.get(member, limit)
        if not 1 <= size <= limit:
            raise AwsError(code, f"{member} is {size}; expected 1 to {limit}")
        return size


Handler = Callable[[CodeCommitRequest], Awaitable[Result]]


def resolve_commit(objects: ObjectDatabase, specifier: str) -> Commit:
    """Returns the commit that `specifier` names: a commit id, a branch, a tag or a full ref. Raises AwsError."""
    if not specifier:
        raise AwsError("InvalidCommitException", "The commit specifier is empty; expected an id, a branch or a tag")
    commit = objects.resolve(specifier)
    if commit is None:
        raise AwsError(
            "CommitDoesNotExistException",
            f"AWS CodeCommit could not find the commit specifier {specifier[:ECHO_CHARS_MAX]}. Either the specifier "
            "does not exist, or the commit has not yet been pushed to the remote repository.",
        )
    return commit


def parse_object_id(text: str, code: str) -> str:
    """Returns `text` in lower case if it is a full git object id. Otherwise raises AwsError with `code`."""
    if not OID.fullmatch(text.lower()):
        raise AwsError(code, f"{text[:ECHO_CHARS_MAX]} is not a valid git object ID")
    return text.lower()


def parse_branch_ref(name: str, code: str = "InvalidBranchNameException") -> str:
    """Returns the full ref for a short or full branch name. Raises AwsError with `code` for an invalid name."""
    if not name:
        raise AwsError(code, "Branch name cannot be empty")
    short_name = name.removeprefix(HEADS)
    is_ambiguous = short_name == "HEAD" or short_name.startswith(("-", "refs/")) or OID.fullmatch(short_name)
    if is_ambiguous or len(short_name) > BRANCH_CHARS_MAX or not is_ref_name(HEADS + short_name):
        raise AwsError(code, f"{name[:ECHO_CHARS_MAX]!r} is not a valid branch name; see git check-ref-format --branch")
    return HEADS + short_name


def parse_path(text: str, *, may_be_root: bool = False) -> str:
    """Returns the file path `text` without slashes at its ends. Raises AwsError if the path is invalid.

    The repository's root directory is valid only if `may_be_root` is True. Its path is the empty string.
    """
    path = text.strip("/")
    if may_be_root and path in ("", "."):
        return ""
    if not text:
        raise AwsError("PathRequiredException", "The path is empty; expected one like docs/index.md")
    if {"", ".", ".."} & set(path.split("/")) or "\0" in path or len(path.encode(errors="replace")) > PATH_BYTES_MAX:
        raise AwsError(
            "InvalidPathException",
            f"{text[:ECHO_CHARS_MAX]!r} is not a valid path; expected up to {PATH_BYTES_MAX} bytes without . and ..",
        )
    return path
