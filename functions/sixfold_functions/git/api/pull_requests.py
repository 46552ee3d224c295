"""Operations that open, read, change and merge pull requests."""

from __future__ import annotations

import hashlib
import json
import re
import uuid
from collections.abc import Iterable, Mapping

import msgspec

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.git.api import merges
from sixfold_functions.git.api.request import (
    ECHO_CHARS_MAX,
    HEADS,
    CodeCommitRequest,
    Handler,
    Repository,
    parse_branch_ref,
    parse_object_id,
)
from sixfold_functions.git.catalog import Catalog
from sixfold_functions.git.commits import merge
from sixfold_functions.git.model import approval_rules
from sixfold_functions.git.model.entries import (
    COUNTERS,
    PULL_REQUESTS,
    Actor,
    ApprovalRule,
    Comment,
    Counter,
    PullRequest,
    PullRequestMerge,
    RuleOrigin,
    RuleTemplate,
)
from sixfold_functions.git.review import protection, pull_requests
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws.operation import Access, Operation, Result
from sixfold_functions.shared.catalog import Change

OPEN_MAX = 1000
"""Maximum number of open pull requests in a repository, as at AWS."""
_NUMBER = re.compile(r"[0-9]{1,18}")
_NOT_SATISFIED = "PullRequestApprovalRulesNotSatisfiedException"


# Helpers that the operations on approvals and comments also use.


def get_actor(request: CodeCommitRequest) -> Actor:
    """Returns the name, ARN and ids of the user or role that made the request."""
    principal = request.call.principal
    assert principal is not None
    return Actor(
        principal=iam.format_actor(principal),
        arn=iam.format_session_arn(request.session),
        id=iam.get_principal_id(principal),
        session_id=iam.get_session_id(request.session),
    )


async def authorize_owner(
    request: CodeCommitRequest, entry: PullRequest | Comment | None, label: str, *, ref: str = ""
) -> Repository | None:
    """Checks the caller's permission for the repository of a pull request or comment, and returns that repository.

    `entry` is the stored pull request or comment, and `label` names it in errors. Returns None if the entry or the
    repository is missing. The error for a denied call reveals neither whether the entry exists nor the name of its
    repository.
    """
    name = "*"
    if entry is not None:
        name = pull_requests.get_current_name(request.repositories, entry) or name
    shown_as = f"the repository of {label[:ECHO_CHARS_MAX]}, if there is one"
    return await request.authorize_repository(name, ref=ref, shown_as=shown_as)


async def load_current(request: CodeCommitRequest, *, is_merge: bool = False) -> tuple[Repository, PullRequest]:
    """Returns the repository and the pull request that an API request names, after checking the caller's permission.

    The pull request is first updated to the current commits of its branches. Raises AwsError.
    """
    number = request.parameters["pullRequestId"]
    if not _NUMBER.fullmatch(number):
        problem = "not valid" if number else "empty or null and therefore not valid"
        raise AwsError(
            "InvalidPullRequestIdException",
            f"The following pull request ID is {problem}: {number[:ECHO_CHARS_MAX]}. To view a list of valid pull "
            "request IDs for this repository, use ListPullRequests.",
        )
    entry = request.catalog[PULL_REQUESTS].get(number)
    ref = entry.destination_ref if entry and is_merge else ""
    repository = await authorize_owner(request, entry, f"pull request {number}", ref=ref)
    if entry is None or repository is None:
        raise AwsError(
            "PullRequestDoesNotExistException",
            "The pull request ID does not exist. Verify that you provided a valid pull request ID, and then try your "
            "operation again. To get a list of pull request IDs, use ListPullRequests.",
        )
    if (requested_name := request.parameters.get("repositoryName", repository.name)) != repository.name:
        await request.require_repository()
        raise AwsError(
            "RepositoryNotAssociatedWithPullRequestException",
            f"Pull request {number} is in repository {repository.name}, not in {requested_name}",
        )
    pull = entry.copy(repository.name)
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
    if repository.settings.archived:
        raise AwsError(
            "AccessDeniedException", f"Repository {repository.name} is archived; see sixfold git archive --help"
        )


async def save(request: CodeCommitRequest, pull: PullRequest, *changes: Change, **audit_details: str) -> None:
    """Stores a pull request with its new events, and protects its source commit from pruning."""
    pull.active_s = request.now_s
    await pull_requests.pin_commits(request.repositories, pull.repository, pull.source_commit)
    await request.commit(*changes, *pull.take_changes(), **audit_details)


def find_idempotent_match[E: (PullRequest, Comment)](
    request: CodeCommitRequest, entries: Iterable[E]
) -> tuple[E | None, str]:
    """Detects whether `request` repeats an earlier API call, by its parameter `clientRequestToken`.

    Returns a pair: the item of `entries` that the earlier call created (or None), and a hash of this call. If the
    caller creates a new item, it must store the hash in the item's field `attempt`.
    """
    token = request.parameters.get("clientRequestToken", request.call.derive_idempotency_key())
    if not 1 <= len(token) <= 256:
        raise AwsError(
            "InvalidClientRequestTokenException",
            "The client request token is not valid. Client request tokens must be between 1 and 256 alphanumeric "
            "characters.",
        )
    caller, content = (
        hashlib.sha256(json.dumps(part, sort_keys=True).encode()).hexdigest()[:32]
        for part in ([get_actor(request).arn, token], request.parameters)
    )
    duplicate = next((entry for entry in entries if entry.attempt.startswith(caller)), None)
    if duplicate is not None and duplicate.attempt != caller + content:
        raise AwsError(
            "IdempotencyParameterMismatchException",
            "This clientRequestToken was used with other parameters; use a new one",
        )
    return duplicate, caller + content


def format_rule(rule: ApprovalRule | RuleTemplate) -> Result:
    """Returns an approval rule or a template as responses contain it."""
    return {**msgspec.to_builtins(rule), "ruleContentSha256": approval_rules.sha256(rule.content)}


def _format_pull(pull: PullRequest) -> Result:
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
            "approvalRules": [format_rule(rule) for rule in pull.rules],
        }
    }


# Opening and reading.


async def _create(request: CodeCommitRequest) -> Result:
    parameters = request.parameters
    targets = request.parameters["targets"]
    if not targets:
        raise AwsError("TargetsRequiredException", "targets is empty; expected one with the repository and the source")
    if len(targets) > 1:
        has_several_repositories = len({target["repositoryName"] for target in targets}) > 1
        code = "MultipleRepositoriesInPullRequestException" if has_several_repositories else "InvalidTargetsException"
        raise AwsError(code, f"There are {len(targets)} targets; a pull request has one")
    [target] = targets
    if "clientRequestToken" not in parameters:  # AWS's SDKs add one
        raise AwsError("ClientRequestTokenRequiredException", "A client request token is required.")
    duplicate, attempt = find_idempotent_match(request, request.catalog[PULL_REQUESTS].values())
    repository = await request.require_repository(target["repositoryName"])
    if duplicate is not None and duplicate.repository_id == repository.id:
        return _format_pull(duplicate.copy(repository.name))
    require_writable(repository)
    default = request.repositories.read_default_branch(repository.name)
    source_ref, source = _resolve_branch(repository, target["sourceReference"])
    destination_ref, destination = _resolve_branch(repository, target.get("destinationReference", default))
    if source_ref == destination_ref:
        raise AwsError(
            "SourceAndDestinationAreSameException",
            "The source branch name and the destination branch name are either the same, or the tips of both branches "
            "are identical. Make sure that your source branch and destination branch have unique names and that the "
            "tips of the branches are different.",
        )
    if sum(entry.is_open for entry in pull_requests.iter_for_repository(request.catalog, repository.id)) >= OPEN_MAX:
        raise AwsError("MaximumOpenPullRequestsExceededException", f"{OPEN_MAX} pull requests are open; close some")
    number = request.catalog[COUNTERS].get(PULL_REQUESTS.name, Counter(0)).last + 1
    pull = PullRequest(
        id=str(number),
        repository_id=repository.id,
        repository=repository.name,
        title=_parse_title(request),
        description=parameters.get("description", ""),
        author=get_actor(request),
        token=parameters["clientRequestToken"],
        attempt=attempt,
        source_ref=source_ref,
        destination_ref=destination_ref,
        source_commit=source,
        destination_commit=destination,
        merge_base=await request.with_objects(
            repository, lambda objects: merge.find_base(objects, destination, source)
        ),
        pusher=pull_requests.find_last_pusher(request.repositories, repository.name, source_ref, source),
        created_s=request.now_s,
    )
    commits = {"sourceCommitId": source, "destinationCommitId": destination, "mergeBase": pull.merge_base or None}
    pull.add_event(
        "CREATED", "pullRequestCreated", pull.author, request.now_s, repositoryName=repository.name, **commits
    )
    _apply_templates(request.catalog, pull)
    await save(request, pull, COUNTERS.put(PULL_REQUESTS.name, Counter(number)), pullRequestId=pull.id)
    # Read the refs again: `git.pull_requests` may have handled a push before this pull request was stored.
    await pull_requests.follow(request.repositories, pull, request.now_s)
    if pull.new_events:
        await save(request, pull)
    return _format_pull(pull)


def _parse_title(request: CodeCommitRequest) -> str:
    if not request.parameters["title"].strip():
        raise AwsError("TitleRequiredException", "The title is empty; expected 1 to 150 characters")
    return str(request.parameters["title"])


def _resolve_branch(repository: Repository, name: str) -> tuple[str, str]:
    """Returns the full ref and the commit of a branch. Raises AwsError."""
    if not name:
        raise AwsError("ReferenceNameRequiredException", "The reference is empty; expected the name of a branch")
    is_other = name.startswith("refs/") and not name.startswith(HEADS)
    ref = name if is_other else parse_branch_ref(name, "InvalidReferenceNameException")
    if not is_other and (tip := repository.read_tip(ref)):
        return ref, tip
    short_name = name[:ECHO_CHARS_MAX]
    if is_other or repository.read_tip(f"refs/tags/{name}"):
        raise AwsError(
            "ReferenceTypeNotSupportedException", f"{short_name} is no branch; a pull request is between branches"
        )
    raise AwsError(
        "ReferenceDoesNotExistException", f"Repository {repository.name} has no branch {short_name}; push it first"
    )


def _apply_templates(catalog: Catalog, pull: PullRequest) -> None:
    """Adds approval rules to a pull request: one for each repository template that covers its destination branch."""
    service = Actor("", "codecommit.amazonaws.com")
    for template in catalog.list_templates(pull.repository_id):
        if approval_rules.applies(template.content, pull.destination_ref):
            rule = ApprovalRule(
                id=str(uuid.uuid4()),
                name=template.name,
                content=template.content,
                origin=RuleOrigin(template.id, template.name),
                created_s=pull.created_s,
            )
            pull.put_rule(rule, service, pull.created_s)


async def _get(request: CodeCommitRequest) -> Result:
    return _format_pull((await load_current(request))[1])


def parse_arn_filter(request: CodeCommitRequest, member: str) -> str | None:
    """Returns the ARN in the parameter `member`, or None. Raises AwsError if the value is not an ARN."""
    arn: str | None = request.parameters.get(member)
    if arn is not None and not arn.startswith("arn:"):
        code = f"Invalid{member[0].upper()}{member[1:]}Exception"
        raise AwsError(code, f"{member} is {arn[:ECHO_CHARS_MAX]!r}; expected the ARN of a user or a session")
    return arn


def parse_page_size(request: CodeCommitRequest, default: int = 1000, limit: int = 1000) -> int:
    """Returns the page size that the call asks for in `maxResults`. Raises AwsError if it is out of range."""
    size: int = request.parameters.get("maxResults", default)
    if not 1 <= size <= limit:
        raise AwsError("InvalidMaxResultsException", f"A valid limit is between 1 and {limit}")
    return size


async def _list(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()
    author = parse_arn_filter(request, "authorArn")
    status = request.parameters.get("pullRequestStatus")
    newest_first = (
        (f"{10**18 - int(entry.id):019}", entry.id)
        for entry in pull_requests.iter_for_repository(request.catalog, repository.id)
        if author in (None, entry.author.arn) and status in (None, "OPEN" if entry.is_open else "CLOSED")
    )
    return request.build_page("pullRequestIds", newest_first, size=parse_page_size(request))


async def _describe_events(request: CodeCommitRequest) -> Result:
    _, pull = await load_current(request)
    actor = parse_arn_filter(request, "actorArn")
    kind = request.parameters.get("pullRequestEventType")
    events = (
        (f"{event.number:012}", msgspec.to_builtins(event) | event.metadata)
        for event in pull_requests.list_events(request.catalog, pull)
        if actor in (None, event.actor_arn) and kind in (None, event.type)
    )
    return request.build_page("pullRequestEvents", events, size=parse_page_size(request, 100, 100))


# Changing and merging.


async def _update_text(request: CodeCommitRequest) -> Result:
    _, pull = await load_current(request)
    require_open(pull)
    pull.title = _parse_title(request) if "title" in request.parameters else pull.title
    pull.description = request.parameters.get("description", pull.description)
    await save(request, pull)
    return _format_pull(pull)


async def _update_status(request: CodeCommitRequest) -> Result:
    _, pull = await load_current(request)
    if request.parameters["pullRequestStatus"] == "OPEN" and not pull.is_open:
        raise AwsError(
            "InvalidPullRequestStatusUpdateException",
            "The pull request status update is not valid. The only valid value change is from Open to Closed.",
        )
    if request.parameters["pullRequestStatus"] == "CLOSED" and pull.is_open:
        pull.close(get_actor(request), request.now_s)
    if pull.new_events:
        await save(request, pull)
    return _format_pull(pull)


def _make_merge_operation(option: str) -> Handler:
    async def run_operation(request: CodeCommitRequest) -> Result:
        repository, pull = await load_current(request, is_merge=True)
        if pull.merged is None:  # a repeated call only returns the earlier merge
            await _require_mergeable(request, repository, pull)
            # Merge the commits that were checked, not the branches. `move` fails if the destination has moved.
            old = pull.destination_commit
            message = f"{pull.title} (#{pull.id})"
            proposer = re.split("[:/]", pull.author.principal)[-1]
            new = (
                await merges.create_merge_commit(
                    request, repository, option, old, pull.source_commit, message, proposer=proposer
                )
            ).commit
            pull.merging = merged = PullRequestMerge(new, option, get_actor(request))
            await save(request, pull, ref=pull.destination_ref, old=old, new=new)
            await request.move(repository, pull.destination_ref, old, new, change="merge")
            pull.close_as_merged(merged, request.now_s)
        if pull.new_events:
            await save(request, pull)
        return _format_pull(pull)

    return run_operation


async def _require_mergeable(request: CodeCommitRequest, repository: Repository, pull: PullRequest) -> None:
    require_open(pull, "merged")
    require_writable(repository)
    parameters = request.parameters
    if (
        parse_object_id(parameters.get("sourceCommitId", pull.source_commit), "InvalidCommitIdException")
        != pull.source_commit
    ):
        raise AwsError(
            "TipOfSourceReferenceIsDifferentException",
            f"{pull.source_ref} is at {pull.source_commit}, not at sourceCommitId; review the new commits",
        )
    missing = [
        requirement
        for requirement in await pull_requests.evaluate_requirements(request.process, request.catalog, pull)
        if requirement.is_blocking
    ]
    if any(requirement.kind != "rule" for requirement in missing):
        needs = "; ".join(
            f"{requirement.name}: {requirement.state}" + (requirement.detail and f" ({requirement.detail})")
            for requirement in missing
        )
        raise AwsError(_NOT_SATISFIED, f"{pull.destination_ref} is protected, and the merge needs {needs}")
    if missing:
        raise AwsError(
            _NOT_SATISFIED,
            "You cannot merge the pull request because the requirements for one or more approval rules have not been "
            "met. For details about the approval rules that still have requirements, use EvaluatePullRequestApprovalRules.",
        )
    branch_protection = protection.find_for_ref(request.catalog, repository.id, pull.destination_ref)
    edits = any(parameters.get("conflictResolution", {}).values()) or "ACCEPT" in parameters.get(
        "conflictResolutionStrategy", ""
    )
    if edits and branch_protection and (branch_protection.approvals or branch_protection.checks):
        raise AwsError(
            "InvalidConflictResolutionException",
            f"{pull.destination_ref} is protected, and no user has reviewed or checked these resolutions; resolve the "
            "conflicts on the source branch",
        )
    tips = (pull.destination_commit, pull.source_commit)
    may_hide = branch_protection and branch_protection.approvals and pull.merge_base != pull.destination_commit
    if may_hide and await request.with_objects(repository, lambda objects: merge.has_several_bases(objects, *tips)):
        raise AwsError(
            _NOT_SATISFIED,
            f"The branches have several merge bases, so reviewers may not have seen all changes; merge "
            f"{pull.destination_ref} into the source, push, and ask for approvals again",
        )


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "CreatePullRequest": Operation(_create, Access.LOCKED_WRITE),
    "DescribePullRequestEvents": Operation(_describe_events, Access.READ),
    "GetPullRequest": Operation(_get, Access.READ),
    "ListPullRequests": Operation(_list, Access.READ),
    "MergePullRequestByFastForward": Operation(_make_merge_operation(merges.FAST_FORWARD), Access.LOCKED_WRITE),
    "MergePullRequestBySquash": Operation(_make_merge_operation(merges.SQUASH), Access.LOCKED_WRITE),
    "MergePullRequestByThreeWay": Operation(_make_merge_operation(merges.THREE_WAY), Access.LOCKED_WRITE),
    "UpdatePullRequestDescription": Operation(_update_text, Access.LOCKED_WRITE),
    "UpdatePullRequestStatus": Operation(_update_status, Access.LOCKED_WRITE),
    "UpdatePullRequestTitle": Operation(_update_text, Access.LOCKED_WRITE),
}
