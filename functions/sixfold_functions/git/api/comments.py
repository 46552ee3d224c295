"""Operations on comments, their replies and their reactions.

A thread refers to two commits and to a location in one of them. Hidden refs keep both commits, so the location stays
valid after a force push. Source of the reactions: AWS CodeCommit User Guide, "Comment on a commit".
"""

from __future__ import annotations

import collections
import uuid
from collections.abc import Mapping

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.git.api.pull_requests import (
    actor_of,
    arn_filter,
    current,
    owner_of,
    page_size,
    require_writable,
    retried,
    save,
)
from sixfold_functions.git.api.request import (
    SHOWN_CHARS_MAX,
    Operation,
    Repository,
    Request,
    Result,
    object_id,
    path_of,
)
from sixfold_functions.git.catalog import Document
from sixfold_functions.git.object_database import FOLDER, Commit, ObjectDatabase
from sixfold_functions.git.review import pull_requests

KIND = "comment"
"""Kind of the catalog entries. The key is the comment's id, `<id of its thread>:<own id>`."""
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
_COMMIT_MEMBERS = ("beforeCommitId", "afterCommitId")


def _content(request: Request) -> str:
    content: str = request.given["content"]
    if not content:
        raise AwsError(
            "CommentContentRequiredException",
            "The comment could not be saved because no content was provided. Comments cannot be empty.",
        )
    if len(content) > CONTENT_CHARS_MAX:
        problem = f"The comment has {len(content)} characters; the limit is {CONTENT_CHARS_MAX}"
        raise AwsError("CommentContentSizeLimitExceededException", problem)
    return content


def _shown(request: Request, comment: Document) -> Result:
    reactions, caller = comment["reactions"], actor_of(request).arn
    return comment | {
        "callerReactions": [_EMOJIS[code] for code, arn in reactions if arn == caller],
        "reactionCounts": collections.Counter(_EMOJIS[code] for code, _ in reactions),
    }


def _about(request: Request, repository: Repository, subject: str) -> list[Document]:
    """Returns the comments on `subject`, oldest first. `subject` is the id of a pull request or of a commit."""
    comments = request.known.all(KIND).values()
    found = (each for each in comments if each["subject"] == subject and each["repositoryId"] == repository.id)
    return sorted(found, key=lambda each: each["position"])


# Posting.


async def _add(request: Request, repository: Repository, thread: Document, reply_to: str | None = None) -> Document:
    """Stores the request's comment in `thread` and returns the comment. A retried request does not store it twice."""
    subject = thread["pullRequestId"] or thread["afterCommitId"]
    others, content = _about(request, repository, subject), _content(request)
    earlier, attempt = retried(request, others)
    if earlier is not None:
        return earlier
    require_writable(repository)
    if len(others) >= COMMENTS_MAX:
        raise AwsError(
            "CommentContentSizeLimitExceededException", f"There are {COMMENTS_MAX} comments, which is the limit"
        )
    comment = {
        "commentId": f"{reply_to.partition(':')[0] if reply_to else uuid.uuid4()}:{uuid.uuid4()}",
        "content": content,
        "inReplyTo": reply_to,
        "creationDate": request.now_s,
        "lastModifiedDate": request.now_s,
        "authorArn": actor_of(request).arn,
        "deleted": False,
        "clientRequestToken": request.given.get("clientRequestToken"),
        "attempt": attempt,
        "repositoryId": repository.id,
        "repository": repository.name,
        "subject": subject,
        "position": len(others),
        "thread": thread,
        "reactions": [],
    }
    await pull_requests.keep(request.repositories, repository.name, *(thread[each] for each in _COMMIT_MEMBERS))
    change = (KIND, comment["commentId"], comment)
    if entry := request.known.all(pull_requests.KIND).get(subject):
        await save(request, pull_requests.load(entry, repository.name), change)  # updates its last activity
    else:
        await request.commit(change)
    return comment


def _commits(request: Request, objects: ObjectDatabase) -> list[Commit | None]:
    """Returns the commits `beforeCommitId` and `afterCommitId`; None for one that the call does not give."""
    found: list[Commit | None] = []
    for given in map(request.given.get, _COMMIT_MEMBERS):
        found.append(None if given is None else objects.commit(object_id(given, "InvalidCommitIdException")))
        if given is not None and found[-1] is None:
            raise AwsError("CommitDoesNotExistException", f"The repository has no commit {given}; push it first")
    return found


def _new_thread(request: Request, objects: ObjectDatabase) -> Document:
    before, after = _commits(request, objects)
    assert after is not None
    if before == after:
        raise AwsError(
            "BeforeCommitIdAndAfterCommitIdAreSameException",
            "The before commit ID and the after commit ID are the same, which is not valid. The before commit ID and "
            "the after commit ID must be different commit IDs.",
        )
    thread = {
        "pullRequestId": request.given.get("pullRequestId"),
        "beforeCommitId": before and before.oid,
        "afterCommitId": after.oid,
    }
    if not (location := request.given.get("location")):
        return thread
    path = path_of(location.get("filePath", ""))
    if location.get("filePosition", 1) < 1:
        raise AwsError("InvalidFilePositionException", f"filePosition is {location['filePosition']}; lines start at 1")
    entries = (each and objects.entry(each.tree, path) for each in (before, after))
    old, new = (each.oid if each and each.mode != FOLDER else None for each in entries)
    if not (old or new):
        raise AwsError("PathDoesNotExistException", f"Neither commit has the file {path[:SHOWN_CHARS_MAX]}")
    return thread | {"location": {**location, "filePath": path}, "beforeBlobId": old, "afterBlobId": new}


async def _repository(request: Request) -> Repository:
    return (await current(request))[0] if "pullRequestId" in request.given else await request.repository()


async def _post(request: Request) -> Result:
    repository = await _repository(request)
    thread = await request.with_objects(repository, lambda objects: _new_thread(request, objects))
    comment = await _add(request, repository, thread)
    return {**thread, "repositoryName": repository.name, "comment": _shown(request, comment)}


async def _reply(request: Request) -> Result:
    repository, parent = await _find(request, "inReplyTo")
    return {"comment": _shown(request, await _add(request, repository, parent["thread"], parent["commentId"]))}


# Reading and changing.


async def _list(request: Request) -> Result:
    repository, given = await _repository(request), request.given
    commits = await request.with_objects(repository, lambda objects: _commits(request, objects))
    wanted = {member: each.oid for member, each in zip(_COMMIT_MEMBERS, commits, strict=True) if each}
    threads: dict[str, tuple[str, Document]] = {}
    for each in _about(request, repository, given.get("pullRequestId") or wanted["afterCommitId"]):
        if wanted.items() <= each["thread"].items():
            new = f"{each['position']:06}", {**each["thread"], "repositoryName": repository.name, "comments": []}
            threads.setdefault(each["commentId"].partition(":")[0], new)[1]["comments"].append(_shown(request, each))
    member = "commentsForPullRequestData" if "pullRequestId" in given else "commentsForComparedCommitData"
    return request.page(member, threads.values(), size=page_size(request, 100, 500))


async def _find(request: Request, member: str = "commentId") -> tuple[Repository, Document]:
    """Returns the repository and the comment whose id is in the request parameter `member`.

    Checks the caller's permission. Raises AwsError.
    """
    if not (wanted := request.given[member]):
        raise AwsError("CommentIdRequiredException", f"{member} is empty; expected the id of a comment")
    comment = request.known.all(KIND).get(wanted)
    repository = await owner_of(request, comment, f"comment {wanted}")
    if comment is None or repository is None:
        raise AwsError(
            "CommentDoesNotExistException", f"The following comment ID does not exist: {wanted[:SHOWN_CHARS_MAX]}"
        )
    return repository, comment


async def _existing(request: Request, preface: str = "") -> Document:
    _, comment = await _find(request)
    if comment["deleted"]:
        raise AwsError(
            "CommentDeletedException",
            f"{preface}The specified comment has already been marked as deleted.  Verify that you specified a valid "
            "comment ID, and then try again.",
        )
    return comment


async def _store(request: Request, comment: Document) -> Result:
    await request.commit((KIND, comment["commentId"], comment))
    return {"comment": _shown(request, comment)}


async def _get(request: Request) -> Result:
    return {"comment": _shown(request, await _existing(request))}


async def _update(request: Request) -> Result:
    comment = await _existing(request, "You cannot delete this comment.  ")  # AWS says "delete" here too
    if comment["authorArn"] != actor_of(request).arn:
        raise AwsError(
            "CommentNotCreatedByCallerException", "Only its author can change a comment; reply to it instead"
        )
    return await _store(request, comment | {"content": _content(request), "lastModifiedDate": request.now_s})


async def _delete(request: Request) -> Result:
    comment = await _existing(request, "You cannot delete this comment.  ")
    return await _store(request, comment | {"content": "", "deleted": True, "lastModifiedDate": request.now_s})


# Reactions. A comment stores each one as a pair: the emoji's short code and the user's ARN.


def _reaction(code: str) -> dict[str, str]:
    return {"emoji": _EMOJIS[code], "shortCode": code, "unicode": f"U+{ord(_EMOJIS[code]):X}"}


async def _put_reaction(request: Request) -> Result:
    comment, caller, value = await _existing(request), actor_of(request).arn, request.given["reactionValue"]
    if value.strip(": ").lower() in ("", "none"):
        reactions = [each for each in comment["reactions"] if each[1] != caller]
    else:
        code = next((each for each in _EMOJIS if value.removesuffix("\ufe0f") in _reaction(each).values()), None)
        if code is None:
            raise AwsError("InvalidReactionValueException", f"Unrecognized Reaction Value: {value[:SHOWN_CHARS_MAX]}")
        reactions = [*(each for each in comment["reactions"] if each != [code, caller]), [code, caller]]
    if len(reactions) > REACTIONS_MAX:
        raise AwsError("ReactionLimitExceededException", f"A comment can have {REACTIONS_MAX} reactions")
    await _store(request, comment | {"reactions": reactions})
    return {}


async def _get_reactions(request: Request) -> Result:
    comment, wanted = await _existing(request), arn_filter(request, "reactionUserArn")
    users = collections.defaultdict(list)
    for code, arn in comment["reactions"]:
        if wanted in (None, arn):
            users[code].append(arn)
    found = ((code, {"reaction": _reaction(code), "reactionUsers": arns}) for code, arns in users.items())
    return request.page("reactionsForComment", found, size=page_size(request))


OPERATIONS: Mapping[str, Operation] = {
    "DeleteCommentContent": _delete,
    "GetComment": _get,
    "GetCommentReactions": _get_reactions,
    "GetCommentsForComparedCommit": _list,
    "GetCommentsForPullRequest": _list,
    "PostCommentForComparedCommit": _post,
    "PostCommentForPullRequest": _post,
    "PostCommentReply": _reply,
    "PutCommentReaction": _put_reaction,
    "UpdateComment": _update,
}
