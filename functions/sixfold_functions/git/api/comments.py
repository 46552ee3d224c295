"""Operations on comments, their replies and their reactions.

A thread refers to two commits and to a location in one of them. Hidden refs keep both commits, so the location stays
valid after a force push. Source of the reactions: AWS CodeCommit User Guide, "Comment on a commit".
"""

from __future__ import annotations

import collections
import re
import uuid
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.git.api.pull_requests import (
    authorize_owner,
    find_idempotent_match,
    get_actor,
    load_current,
    parse_arn_filter,
    parse_page_size,
    require_writable,
    save,
)
from sixfold_functions.git.api.request import (
    ECHO_CHARS_MAX,
    CodeCommitRequest,
    Repository,
    parse_object_id,
    parse_path,
)
from sixfold_functions.git.model.entries import COMMENTS, PULL_REQUESTS, Comment, Location, Reaction, Thread
from sixfold_functions.git.review import pull_requests
from sixfold_functions.git.storage.object_database import DIRECTORY, Commit, ObjectDatabase
from sixfold_functions.shared.aws.operation import Access, Operation, Result

CONTENT_CHARS_MAX = 10_240
COMMENTS_MAX = 1000
"""Maximum number of comments on one pull request, or on one commit outside of pull requests."""
REACTIONS_MAX = 200
"""Maximum number of reactions to one comment."""
_EMOJIS = {
    ":thumbsup:": "\U0001f44d",
    ":thumbsdown:": "\U0001f44e",
    ":smile:": "\U0001f604",
    ":heart:": "\u2764",
    ":angry:": "\U0001f620",
    ":confused:": "\U0001f615",
    ":scream:": "\U0001f631",
    ":sob:": "\U0001f62d",
    ":ship:": "\U0001f6a2",
}
_COMMENT_ID = re.compile(r"[0-9a-fA-F-]{32,36}(:[0-9a-fA-F-]{32,36})?")
"""The id of a comment's thread and its own. AWS's older ids have one part."""
_COMMIT_MEMBERS = ("beforeCommitId", "afterCommitId")


def _parse_content(request: CodeCommitRequest) -> str:
    content: str = request.parameters["content"]
    if not content:
        raise AwsError(
            "CommentContentRequiredException",
            "The comment could not be saved because no content was provided. Comments cannot be empty.",
        )
    if len(content) > CONTENT_CHARS_MAX:
        problem = f"The comment has {len(content)} characters; the limit is {CONTENT_CHARS_MAX}"
        raise AwsError("CommentContentSizeLimitExceededException", problem)
    return content


def _format_comment(request: CodeCommitRequest, comment: Comment) -> Result:
    reactions = comment.reactions
    caller = get_actor(request).session_id
    return {
        **msgspec.to_builtins(comment),
        "callerReactions": [_EMOJIS[code] for code, _, user_id in reactions if user_id == caller],
        "reactionCounts": collections.Counter(_EMOJIS[reaction.short_code] for reaction in reactions),
    }


def _format_thread(repository: Repository, thread: Thread) -> Result:
    return {**msgspec.to_builtins(thread), "repositoryName": repository.name}


def _find_comments(request: CodeCommitRequest, repository: Repository, subject: str) -> list[Comment]:
    """Returns the comments on `subject`, oldest first. `subject` is the id of a pull request or of a commit."""
    comments = request.catalog[COMMENTS].values()
    matches = (
        comment for comment in comments if comment.thread.subject == subject and comment.repository_id == repository.id
    )
    return sorted(matches, key=lambda comment: comment.position)


# Posting.


async def _add(
    request: CodeCommitRequest, repository: Repository, thread: Thread, parent: Comment | None = None
) -> Comment:
    """Stores the request's comment in `thread` and returns the comment. A retried request does not store it twice."""
    others = _find_comments(request, repository, thread.subject)
    content = _parse_content(request)
    duplicate, attempt = find_idempotent_match(request, others)
    if duplicate is not None:
        return duplicate
    require_writable(repository)
    if len(others) >= COMMENTS_MAX:
        raise AwsError(
            "CommentContentSizeLimitExceededException", f"There are {COMMENTS_MAX} comments, which is the limit"
        )
    comment = Comment(
        id=f"{parent.thread_id if parent else uuid.uuid4()}:{uuid.uuid4()}",
        content=content,
        in_reply_to=parent.id if parent else None,
        created_s=request.now_s,
        modified_s=request.now_s,
        author_arn=get_actor(request).arn,
        author_id=get_actor(request).session_id,
        client_request_token=request.parameters.get("clientRequestToken"),
        attempt=attempt,
        repository_id=repository.id,
        repository=repository.name,
        position=len(others),
        thread=thread,
    )
    await pull_requests.pin_commits(
        request.repositories, repository.name, thread.before_commit_id, thread.after_commit_id
    )
    change = COMMENTS.put(comment.id, comment)
    if pull := request.catalog[PULL_REQUESTS].get(thread.subject):
        await save(request, pull.copy(repository.name), change)  # updates its last activity
    else:
        await request.commit(change)
    return comment


def _load_commits(request: CodeCommitRequest, objects: ObjectDatabase) -> list[Commit | None]:
    """Returns the commits `beforeCommitId` and `afterCommitId`; None for one that the call does not give."""
    commits: list[Commit | None] = []
    for commit_id in map(request.parameters.get, _COMMIT_MEMBERS):
        commits.append(
            None if commit_id is None else objects.commit(parse_object_id(commit_id, "InvalidCommitIdException"))
        )
        if commit_id is not None and commits[-1] is None:
            raise AwsError("CommitDoesNotExistException", f"The repository has no commit {commit_id}; push it first")
    return commits


def _build_thread(request: CodeCommitRequest, objects: ObjectDatabase) -> Thread:
    before, after = _load_commits(request, objects)
    assert after is not None
    if before == after:
        raise AwsError(
            "BeforeCommitIdAndAfterCommitIdAreSameException",
            "The before commit ID and the after commit ID are the same, which is not valid. The before commit ID and "
            "the after commit ID must be different commit IDs.",
        )
    thread = Thread(
        pull_request_id=request.parameters.get("pullRequestId"),
        before_commit_id=before.oid if before else None,
        after_commit_id=after.oid,
    )
    if not (location := request.parameters.get("location")):
        return thread
    path = parse_path(location.get("filePath", ""))
    if location.get("filePosition", 1) < 1:
        raise AwsError("InvalidFilePositionException", f"filePosition is {location['filePosition']}; lines start at 1")
    entries = (commit and objects.entry(commit.tree, path) for commit in (before, after))
    old, new = (entry.oid if entry and entry.mode != DIRECTORY else None for entry in entries)
    if not (old or new):
        raise AwsError("PathDoesNotExistException", f"Neither commit has the file {path[:ECHO_CHARS_MAX]}")
    file_location = msgspec.convert({**location, "filePath": path}, Location)
    return replace(thread, location=file_location, before_blob_id=old, after_blob_id=new)


async def _load_repository(request: CodeCommitRequest) -> Repository:
    return (
        (await load_current(request))[0]
        if "pullRequestId" in request.parameters
        else await request.require_repository()
    )


async def _post(request: CodeCommitRequest) -> Result:
    repository = await _load_repository(request)
    thread = await request.with_objects(repository, lambda objects: _build_thread(request, objects))
    comment = await _add(request, repository, thread)
    return {**_format_thread(repository, thread), "comment": _format_comment(request, comment)}


async def _reply(request: CodeCommitRequest) -> Result:
    repository, parent = await _find(request, "inReplyTo")
    return {"comment": _format_comment(request, await _add(request, repository, parent.thread, parent))}


# Reading and changing.


async def _list(request: CodeCommitRequest) -> Result:
    repository = await _load_repository(request)
    parameters = request.parameters
    before, after = await request.with_objects(repository, lambda objects: _load_commits(request, objects))
    subject = parameters.get("pullRequestId") or (after.oid if after else "")
    comments_by_thread: dict[str, list[Comment]] = collections.defaultdict(list)
    for comment in _find_comments(request, repository, subject):
        matches_before = before is None or before.oid == comment.thread.before_commit_id
        matches_after = after is None or after.oid == comment.thread.after_commit_id
        if matches_before and matches_after:
            comments_by_thread[comment.thread_id].append(comment)

    def format_thread(comments: list[Comment]) -> Result:
        formatted_comments = [_format_comment(request, comment) for comment in comments]
        return {**_format_thread(repository, comments[0].thread), "comments": formatted_comments}

    threads = ((f"{comments[0].position:06}", format_thread(comments)) for comments in comments_by_thread.values())
    member = "commentsForPullRequestData" if "pullRequestId" in parameters else "commentsForComparedCommitData"
    return request.build_page(member, threads, size=parse_page_size(request, 100, 500))


async def _find(request: CodeCommitRequest, member: str = "commentId") -> tuple[Repository, Comment]:
    """Returns the repository and the comment whose id is in the request parameter `member`.

    Checks the caller's permission. Raises AwsError.
    """
    if not (comment_id := request.parameters[member]):
        raise AwsError("CommentIdRequiredException", f"{member} is empty; expected the id of a comment")
    if not _COMMENT_ID.fullmatch(comment_id):
        raise AwsError("InvalidCommentIdException", f"{comment_id[:ECHO_CHARS_MAX]!r} is not the full id of a comment")
    comment = request.catalog[COMMENTS].get(comment_id)
    repository = await authorize_owner(request, comment, f"comment {comment_id}")
    if comment is None or repository is None:
        raise AwsError(
            "CommentDoesNotExistException", f"The following comment ID does not exist: {comment_id[:ECHO_CHARS_MAX]}"
        )
    return repository, comment


async def _find_undeleted(request: CodeCommitRequest, preface: str = "") -> Comment:
    _, comment = await _find(request)
    if comment.deleted:
        raise AwsError(
            "CommentDeletedException",
            f"{preface}The specified comment has already been marked as deleted.  Verify that you specified a valid "
            "comment ID, and then try again.",
        )
    return comment


async def _store(request: CodeCommitRequest, comment: Comment) -> Result:
    await request.commit(COMMENTS.put(comment.id, comment))
    return {"comment": _format_comment(request, comment)}


async def _get(request: CodeCommitRequest) -> Result:
    return {"comment": _format_comment(request, await _find_undeleted(request))}


async def _update(request: CodeCommitRequest) -> Result:
    comment = await _find_undeleted(request, "You cannot delete this comment.  ")  # AWS says "delete" here too
    if comment.author_id != get_actor(request).session_id:
        raise AwsError(
            "CommentNotCreatedByCallerException", "Only its author can change a comment; reply to it instead"
        )
    return await _store(request, replace(comment, content=_parse_content(request), modified_s=request.now_s))


async def _delete(request: CodeCommitRequest) -> Result:
    comment = await _find_undeleted(request, "You cannot delete this comment.  ")
    return await _store(request, replace(comment, content="", deleted=True, modified_s=request.now_s))


# Reactions.


def _format_reaction(code: str) -> dict[str, str]:
    return {"emoji": _EMOJIS[code], "shortCode": code, "unicode": f"U+{ord(_EMOJIS[code]):X}"}


async def _put_reaction(request: CodeCommitRequest) -> Result:
    comment = await _find_undeleted(request)
    caller = get_actor(request)
    value = request.parameters["reactionValue"]
    if value.strip(": ").lower() in ("", "none"):
        reactions = [reaction for reaction in comment.reactions if reaction.user_id != caller.session_id]
    else:
        code = next(
            (
                short_code
                for short_code in _EMOJIS
                if value.removesuffix("\ufe0f") in _format_reaction(short_code).values()
            ),
            None,
        )
        if code is None:
            raise AwsError("InvalidReactionValueException", f"Unrecognized Reaction Value: {value[:ECHO_CHARS_MAX]}")
        key = (code, caller.session_id)
        others = [reaction for reaction in comment.reactions if (reaction.short_code, reaction.user_id) != key]
        reactions = [*others, Reaction(code, caller.arn, caller.session_id)]
    if len(reactions) > REACTIONS_MAX:
        raise AwsError("ReactionLimitExceededException", f"A comment can have {REACTIONS_MAX} reactions")
    await _store(request, replace(comment, reactions=tuple(reactions)))
    return {}


async def _get_reactions(request: CodeCommitRequest) -> Result:
    comment = await _find_undeleted(request)
    user_arn = parse_arn_filter(request, "reactionUserArn")
    users = collections.defaultdict(list)
    for code, arn, _ in comment.reactions:
        if user_arn in (None, arn):
            users[code].append(arn)
    reactions = ((code, {"reaction": _format_reaction(code), "reactionUsers": arns}) for code, arns in users.items())
    return request.build_page("reactionsForComment", reactions, size=parse_page_size(request))


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "DeleteCommentContent": Operation(_delete, Access.LOCKED_WRITE),
    "GetComment": Operation(_get, Access.READ),
    "GetCommentReactions": Operation(_get_reactions, Access.READ),
    "GetCommentsForComparedCommit": Operation(_list, Access.READ),
    "GetCommentsForPullRequest": Operation(_list, Access.READ),
    "PostCommentForComparedCommit": Operation(_post, Access.LOCKED_WRITE),
    "PostCommentForPullRequest": Operation(_post, Access.LOCKED_WRITE),
    "PostCommentReply": Operation(_reply, Access.LOCKED_WRITE),
    "PutCommentReaction": Operation(_put_reaction, Access.LOCKED_WRITE),
    "UpdateComment": Operation(_update, Access.LOCKED_WRITE),
}
