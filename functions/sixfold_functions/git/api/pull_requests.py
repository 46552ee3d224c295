"""Operations that open, read, change and merge pull requests."""

from __future__ import annotations

import hashlib
import json
import re
import uuid
from collections.abc import Iterable, Mapping

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.git import access, merge
from sixfold_functions.git.api import merges
from sixfold_functions.git.api.request import (
    HEADS,
    SHOWN_CHARS_MAX,
    Operation,
    Repository,
    Request,
    Result,
    branch_ref,
    object_id,
)
from sixfold_functions.git.catalog import Catalog, Change, Document
from sixfold_functions.git.review import approval_rules, protection, pull_requests
from sixfold_functions.git.review.pull_requests import Actor, Merged, PullRequest
from sixfold_functions.iam import client as iam

OPEN_MAX = 1000
"""Maximum number of open pull requests in a repository, as at AWS."""
_COUNTER = "counter"
_NUMBER = re.compile(r"[0-9]{1,18}")
_NOT_SATISFIED = "PullRequestApprovalRulesNotSatisfiedException"


# Helpers that the operations on approvals and comments also use.


def actor_of(request: Request) -> Actor:
    """Returns the name and ARN of the user or role that made the request."""
    principal = request.call.principal
    assert principal is not None
    return Actor(f"{principal.kind}:{principal.name}", iam.session_arn(request.session))


async def owner_of(request: Request, entry: Document | None, what: str, *, ref: str = "") -> Repository | None:
    """Checks the caller's permission for the repository of a pull request or comment, and returns that repository.

    `entry` is the stored pull request or comment, and `what` names it in errors. Returns None if the entry or the
    repository is missing. The error for a denied call reveals neither whether the entry exists nor the name of its
    repository.
    """
    name = "*"
    if entry is not None:
        name = pull_requests.current_name(request.repositories, entry) or name
    try:
        return await request.allow_repository(name, ref=ref)
    except AwsError as refusal:
        hidden = f"the repository of {what[:SHOWN_CHARS_MAX]}, if there is one,"
        raise AwsError(refusal.code, refusal.message.replace(access.arn(name), hidden)) from None


async def current(request: Request, *, is_merge: bool = False) -> tuple[Repository, PullRequest]:
    """Returns the repository and the pull request that an API request names, after checking the caller's permission.

    The pull request is first updated to the current commits of its branches. Raises AwsError.
    """
    number = request.given["pullRequestId"]
    if not _NUMBER.fullmatch(number):
        problem = "not valid" if number else "empty or null and therefore not valid"
        raise AwsError(
            "InvalidPullRequestIdException",
            f"The following pull request ID is {problem}: {number[:SHOWN_CHARS_MAX]}. To view a list of valid pull "
            "request IDs for this repository, use ListPullRequests.",
        )
    entry = request.known.all(pull_requests.KIND).get(number)
    ref = entry["destinationRef"] if entry and is_merge else ""
    repository = await owner_of(request, entry, f"pull request {number}", ref=ref)
    if entry is None or repository is None:
        raise AwsError(
            "PullRequestDoesNotExistException",
            "The pull request ID does not exist. Verify that you provided a valid pull request ID, and then try your "
            "operation again. To get a list of pull request IDs, use ListPullRequests.",
        )
    if (named := request.given.get("repositoryName", repository.name)) != repository.name:
        await request.repository()
        raise AwsError(
            "RepositoryNotAssociatedWithPullRequestException",
            f"Pull request {number} is in repository {repository.name}, not in {named}",
        )
    pull = pull_requests.load(entry, repository.name)
    await pull_requests.follow(request.repositories, pull, request.now_s)
    return repository, pull


def require_open(pull: PullRequest, verb: str = "updated") -> None:
    """Raises AwsError if a pull request is closed."""
    if not pull.is_open:
        raise AwsError(
            "PullRequestAlreadyClosedException",
            f"The specified pull request is marked as Closed. A closed pull request cannot be {verb}.",
        )


def require_writable(repository: Repository) -> None:
    """Raises AwsError if a repository is archived."""
    if repository.settings.get("archived"):
        raise AwsError(
            "AccessDeniedException", f"Repository {repository.name} is archived; see sixfold git archive --help"
        )


async def save(request: Request, pull: PullRequest, *more: Change, **noted: str) -> None:
    """Stores a pull request with its new events, and protects its source commit from `git gc`."""
    pull.active_s = request.now_s
    await pull_requests.keep(request.repositories, pull.repository, pull.source_commit)
    await request.commit(*more, *pull.changes(), **noted)


def retried(request: Request, entries: Iterable[Document]) -> tuple[Document | None, str]:
    """Detects whether `request` repeats an earlier API call, by its parameter `clientRequestToken`.

    Returns a pair: the item of `entries` that the earlier call created (or None), and a hash of this call. If the
    caller creates a new item, it must store the hash in the item's field `attempt`.
    """
    token = request.given.get("clientRequestToken", str(uuid.uuid4()))
    if not 1 <= len(token) <= 256:
        raise AwsError(
            "InvalidClientRequestTokenException",
            "The client request token is not valid. Client request tokens must be between 1 and 256 alphanumeric "
            "characters.",
        )
    caller, content = (
        hashlib.sha256(json.dumps(each, sort_keys=True).encode()).hexdigest()[:32]
        for each in ([actor_of(request).arn, token], request.given)
    )
    earlier = next((each for each in entries if each["attempt"].startswith(caller)), None)
    if earlier is not None and earlier["attempt"] != caller + content:
        raise AwsError(
            "IdempotencyParameterMismatchException",
            "This clientRequestToken was used with other parameters; use a new one",
        )
    return earlier, caller + content


def _shown(pull: PullRequest) -> Result:
    target = {
        "repositoryName": pull.repository,
        "sourceReference": pull.source_ref,
        "destinationReference": pull.destination_ref,
        "sourceCommit": pull.source_commit,
        "destinationCommit": pull.destination_commit,
        "mergeBase": pull.merge_base or None,
        "mergeMetadata": pull.merge_metadata,
    }
    return {
        "pullRequest": {
            "pullRequestId": pull.id,
            "title": pull.title,
            "description": pull.description or None,
            "creationDate": pull.created_s,
            "lastActivityDate": pull.active_s,
            "pullRequestStatus": "OPEN" if pull.is_open else "CLOSED",
            "authorArn": pull.author.arn,
            "pullRequestTargets": [target],
            "clientRequestToken": pull.token or None,
            "revisionId": pull.revision_id,
            "approvalRules": pull.rules,
        }
    }


# Opening and reading.


async def _create(request: Request) -> Result:
    given, targets = request.given, request.given["targets"]
    if not targets:
        raise AwsError("TargetsRequiredException", "targets is empty; expected one with the repository and the source")
    if len(targets) > 1:
        several = len({each["repositoryName"] for each in targets}) > 1
        code = "MultipleRepositoriesInPullRequestException" if several else "InvalidTargetsException"
        raise AwsError(code, f"There are {len(targets)} targets; a pull request has one")
    [target] = targets
    earlier, attempt = retried(request, request.known.all(pull_requests.KIND).values())
    repository = await request.repository(target["repositoryName"])
    if earlier is not None and earlier["repositoryId"] == repository.id:
        return _shown(pull_requests.load(earlier, repository.name))
    require_writable(repository)
    default = request.repositories.default_branch(repository.name)
    source_ref, source = _branch(repository, target["sourceReference"])
    destination_ref, destination = _branch(repository, target.get("destinationReference", default))
    if source_ref == destination_ref:
        raise AwsError(
            "SourceAndDestinationAreSameException",
            "The source branch name and the destination branch name are either the same, or the tips of both branches "
            "are identical. Make sure that your source branch and destination branch have unique names and that the "
            "tips of the branches are different.",
        )
    if sum(each["closedBy"] is None for each in pull_requests.of_repository(request.known, repository.id)) >= OPEN_MAX:
        raise AwsError("MaximumOpenPullRequestsExceededException", f"{OPEN_MAX} pull requests are open; close some")
    number = request.known.all(_COUNTER).get(pull_requests.KIND, {}).get("last", 0) + 1
    pull = PullRequest(
        id=str(number),
        repository_id=repository.id,
        repository=repository.name,
        title=_title(request),
        description=given.get("description", ""),
        author=actor_of(request),
        token=given.get("clientRequestToken", ""),
        attempt=attempt,
        source_ref=source_ref,
        destination_ref=destination_ref,
        source_commit=source,
        destination_commit=destination,
        merge_base=await request.with_objects(repository, lambda objects: merge.base_of(objects, destination, source)),
        pusher=pull_requests.last_pusher(request.repositories, repository.name, source_ref, source),
        created_s=request.now_s,
    )
    commits = {"sourceCommitId": source, "destinationCommitId": destination, "mergeBase": pull.merge_base or None}
    pull.note("CREATED", "pullRequestCreated", pull.author, request.now_s, repositoryName=repository.name, **commits)
    _apply_templates(request.known, pull)
    await save(request, pull, (_COUNTER, pull_requests.KIND, {"last": number}), pullRequestId=pull.id)
    # Read the refs again: `git.pull_requests` may have handled a push before this pull request was stored.
    await pull_requests.follow(request.repositories, pull, request.now_s)
    if pull.new_events:
        await save(request, pull)
    return _shown(pull)


def _title(request: Request) -> str:
    if not request.given["title"].strip():
        raise AwsError("TitleRequiredException", "The title is empty; expected 1 to 150 characters")
    return str(request.given["title"])


def _branch(repository: Repository, name: str) -> tuple[str, str]:
    """Returns the full ref and the commit of a branch. Raises AwsError."""
    if not name:
        raise AwsError("ReferenceNameRequiredException", "The reference is empty; expected the name of a branch")
    is_other = name.startswith("refs/") and not name.startswith(HEADS)
    ref = name if is_other else branch_ref(name, "InvalidReferenceNameException")
    if not is_other and (tip := repository.tip(ref)):
        return ref, tip
    shown = name[:SHOWN_CHARS_MAX]
    if is_other or repository.tip(f"refs/tags/{name}"):
        raise AwsError(
            "ReferenceTypeNotSupportedException", f"{shown} is no branch; a pull request is between branches"
        )
    raise AwsError(
        "ReferenceDoesNotExistException", f"Repository {repository.name} has no branch {shown}; push it first"
    )


def _apply_templates(known: Catalog, pull: PullRequest) -> None:
    """Adds approval rules to a pull request: one for each repository template that covers its destination branch."""
    service = Actor("", "codecommit.amazonaws.com")
    for template in approval_rules.templates_of(known, pull.repository_id):
        content = template["approvalRuleTemplateContent"]
        if approval_rules.applies(content, pull.destination_ref):
            origin = {member: template[member] for member in ("approvalRuleTemplateId", "approvalRuleTemplateName")}
            rule = {"approvalRuleName": template["approvalRuleTemplateName"], "originApprovalRuleTemplate": origin}
            pull.put_rule(rule | {"approvalRuleId": str(uuid.uuid4())}, content, service, pull.created_s)


async def _get(request: Request) -> Result:
    return _shown((await current(request))[1])


def arn_filter(request: Request, member: str) -> str | None:
    """Returns the ARN in the parameter `member`, or None. Raises AwsError if the value is not an ARN."""
    arn: str | None = request.given.get(member)
    if arn is not None and not arn.startswith("arn:"):
        code = f"Invalid{member[0].upper()}{member[1:]}Exception"
        raise AwsError(code, f"{member} is {arn[:SHOWN_CHARS_MAX]!r}; expected the ARN of a user or a session")
    return arn


def page_size(request: Request, default: int = 1000, limit: int = 1000) -> int:
    """Returns the page size that the call asks for in `maxResults`. Raises AwsError if it is out of range."""
    size: int = request.given.get("maxResults", default)
    if not 1 <= size <= limit:
        raise AwsError("InvalidMaxResultsException", f"A valid limit is between 1 and {limit}")
    return size


async def _list(request: Request) -> Result:
    repository, author = await request.repository(), arn_filter(request, "authorArn")
    status = request.given.get("pullRequestStatus")
    newest_first = (
        (f"{10**18 - int(each['id']):019}", each["id"])
        for each in pull_requests.of_repository(request.known, repository.id)
        if author in (None, each["author"]["arn"]) and status in (None, "CLOSED" if each["closedBy"] else "OPEN")
    )
    return request.page("pullRequestIds", newest_first, size=page_size(request))


async def _describe_events(request: Request) -> Result:
    _, pull = await current(request)
    actor, kind = arn_filter(request, "actorArn"), request.given.get("pullRequestEventType")
    events = (
        (f"{each['number']:012}", each)
        for each in pull_requests.events_of(request.known, pull)
        if actor in (None, each["actorArn"]) and kind in (None, each["pullRequestEventType"])
    )
    return request.page("pullRequestEvents", events, size=page_size(request, 100, 100))


# Changing and merging.


async def _update_text(request: Request) -> Result:
    _, pull = await current(request)
    require_open(pull)
    pull.title = _title(request) if "title" in request.given else pull.title
    pull.description = request.given.get("description", pull.description)
    await save(request, pull)
    return _shown(pull)


async def _update_status(request: Request) -> Result:
    _, pull = await current(request)
    if request.given["pullRequestStatus"] == "OPEN" and not pull.is_open:
        raise AwsError(
            "InvalidPullRequestStatusUpdateException",
            "The pull request status update is not valid. The only valid value change is from Open to Closed.",
        )
    if request.given["pullRequestStatus"] == "CLOSED" and pull.is_open:
        pull.close(actor_of(request), request.now_s)
    if pull.new_events:
        await save(request, pull)
    return _shown(pull)


def _merge(option: str) -> Operation:
    async def operation(request: Request) -> Result:
        repository, pull = await current(request, is_merge=True)
        if pull.merged is None:  # a repeated call only returns the earlier merge
            await _require_mergeable(request, repository, pull)
            # Merge the commits that were checked, not the branches. `move` fails if the destination has moved.
            old, message = pull.destination_commit, f"{pull.title} (#{pull.id})"
            new = (await merges.merged_commit(request, repository, option, old, pull.source_commit, message)).commit
            pull.merging = merged = Merged(new, option, actor_of(request))
            await save(request, pull, ref=pull.destination_ref, old=old, new=new)
            await request.move(repository, pull.destination_ref, old, new, change="merge")
            pull.close_as_merged(merged, request.now_s)
        if pull.new_events:
            await save(request, pull)
        return _shown(pull)

    return operation


async def _require_mergeable(request: Request, repository: Repository, pull: PullRequest) -> None:
    require_open(pull, "merged")
    require_writable(repository)
    given = request.given
    if object_id(given.get("sourceCommitId", pull.source_commit), "InvalidCommitIdException") != pull.source_commit:
        raise AwsError(
            "TipOfSourceReferenceIsDifferentException",
            f"{pull.source_ref} is at {pull.source_commit}, not at sourceCommitId; review the new commits",
        )
    missing = [each for each in await pull_requests.requirements(request.process, request.known, pull) if each.blocks]
    if any(each.kind != "rule" for each in missing):
        needs = "; ".join(f"{each.name}: {each.state}" + (each.detail and f" ({each.detail})") for each in missing)
        raise AwsError(_NOT_SATISFIED, f"{pull.destination_ref} is protected, and the merge needs {needs}")
    if missing:
        raise AwsError(
            _NOT_SATISFIED,
            "You cannot merge the pull request because the requirements for one or more approval rules have not been "
            "met. For details about the approval rules that still have requirements, use EvaluatePullRequestApprovalRules.",
        )
    wanted = protection.of_ref(request.known, repository.id, pull.destination_ref)
    edits = any(given.get("conflictResolution", {}).values()) or "ACCEPT" in given.get("conflictResolutionStrategy", "")
    if edits and wanted and (wanted.approvals or wanted.checks):
        raise AwsError(
            "InvalidConflictResolutionException",
            f"{pull.destination_ref} is protected, and nobody has reviewed or checked these resolutions; resolve the "
            "conflicts on the source branch",
        )
    tips = (pull.destination_commit, pull.source_commit)
    may_hide = wanted and wanted.approvals and pull.merge_base != pull.destination_commit
    if may_hide and await request.with_objects(repository, lambda objects: merge.has_several_bases(objects, *tips)):
        raise AwsError(
            _NOT_SATISFIED,
            f"The branches have several merge bases, so reviewers may not have seen all changes; merge "
            f"{pull.destination_ref} into the source, push, and ask for approvals again",
        )


OPERATIONS: Mapping[str, Operation] = {
    "CreatePullRequest": _create,
    "DescribePullRequestEvents": _describe_events,
    "GetPullRequest": _get,
    "ListPullRequests": _list,
    "MergePullRequestByFastForward": _merge(merges.FAST_FORWARD),
    "MergePullRequestBySquash": _merge(merges.SQUASH),
    "MergePullRequestByThreeWay": _merge(merges.THREE_WAY),
    "UpdatePullRequestDescription": _update_text,
    "UpdatePullRequestStatus": _update_status,
    "UpdatePullRequestTitle": _update_text,
}
