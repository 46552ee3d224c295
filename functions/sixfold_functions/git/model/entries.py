"""The catalog entries of code review: pull requests, comments, approval rules and protections.

Times are Unix seconds. Where a struct's JSON has the names of CodeCommit's API, responses contain it as it is.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Any, NamedTuple

import msgspec

from sixfold_events.unique_ids import NO_PRINCIPAL, PrincipalId, RepositoryId, SessionId
from sixfold_functions.git.model import approval_rules
from sixfold_functions.shared.catalog import Change, Kind

EVENTS_MAX = 1000
"""Maximum number of events that are stored for one pull request. A new one replaces the oldest."""

_NO_SESSION = SessionId("")
CheckContext = Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f]{1,255}\Z")]
"""Name of a check."""


class Protection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Protects the refs that match a pattern, and says what a pull request into them requires."""

    pattern: Annotated[str, msgspec.Meta(pattern=r"\Arefs/(heads|tags)/[^\x00-\x20\x7f~^:?\[\\]{1,256}\Z")]
    """Full name of a ref, in which `*` stands for any characters, including `/`."""
    approvals: Annotated[int, msgspec.Meta(ge=0, le=50)] = 0
    checks: Annotated[tuple[CheckContext, ...], msgspec.Meta(max_length=20)] = ()
    up_to_date: bool = False
    """Whether the source must contain the newest commit of the destination."""


class RepositoryProtections(msgspec.Struct, frozen=True):
    """All protections of a repository, sorted by pattern."""

    protections: tuple[Protection, ...]


class RuleTemplate(msgspec.Struct, frozen=True, kw_only=True):
    """A template from which new pull requests get an approval rule. CodeCommit's `ApprovalRuleTemplate`."""

    id: str = msgspec.field(name="approvalRuleTemplateId")
    name: str = msgspec.field(name="approvalRuleTemplateName")
    description: str | None = msgspec.field(name="approvalRuleTemplateDescription")
    content: str = msgspec.field(name="approvalRuleTemplateContent")
    created_s: float = msgspec.field(name="creationDate")
    modified_s: float = msgspec.field(name="lastModifiedDate", default=0.0)
    modified_by: str = msgspec.field(name="lastModifiedUser", default="")


class TemplateAssociation(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The approval rule templates that apply to a repository."""

    repository_id: RepositoryId
    repository: str
    """Name of the repository when the entry was stored."""
    template_ids: tuple[str, ...]


class RuleOrigin(msgspec.Struct, frozen=True):
    """The template from which an approval rule was created. CodeCommit's `OriginApprovalRuleTemplate`."""

    id: str = msgspec.field(name="approvalRuleTemplateId")
    name: str = msgspec.field(name="approvalRuleTemplateName")


class ApprovalRule(msgspec.Struct, frozen=True, kw_only=True):
    """An approval rule of a pull request. CodeCommit's `ApprovalRule`."""

    id: str = msgspec.field(name="approvalRuleId")
    name: str = msgspec.field(name="approvalRuleName")
    content: str = msgspec.field(name="approvalRuleContent")
    origin: RuleOrigin | None = msgspec.field(name="originApprovalRuleTemplate", default=None)
    created_s: float = msgspec.field(name="creationDate")
    modified_s: float = msgspec.field(name="lastModifiedDate", default=0.0)
    modified_by: str = msgspec.field(name="lastModifiedUser", default="")


class PullRequestEvent(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """One step in the history of a pull request. CodeCommit's `PullRequestEvent`, except for `metadata`."""

    repository_id: RepositoryId
    pull_request_id: str
    number: int
    at_s: float = msgspec.field(name="eventDate")
    type: str = msgspec.field(name="pullRequestEventType")
    actor_arn: str | None
    metadata: dict[str, Any]
    """The response's member for this type of event, such as `approvalRuleEventMetadata`, with its value."""


class Actor(msgspec.Struct, frozen=True):
    """The user or role that acts on a pull request."""

    principal: str
    """As in `GitPushed.pusher`, for example `user:ann`; empty if unknown."""
    arn: str = ""
    """The ARN at the time of the action. Responses show it, and approval pools match it."""
    id: PrincipalId = NO_PRINCIPAL
    """Counts the approvals that a protected branch requires. All sessions of a role or user have the same id."""
    session_id: SessionId = _NO_SESSION
    """Tells approvers and authors apart. Empty for a pusher."""


class PullRequestMerge(msgspec.Struct, frozen=True):
    """A merge of a pull request."""

    commit: str
    option: str | None
    """As in CodeCommit's `mergeOption`; None if a user merged in a clone and pushed."""
    by: Actor


class PullRequest(msgspec.Struct, kw_only=True, rename="camel", dict=True):
    """A pull request.

    All readers share the instance in the catalog, so call `copy` before you change it. The methods that change a pull
    request also add events to its history. `take_changes` returns the catalog entries that the caller must store.
    """

    id: str
    repository_id: RepositoryId
    repository: str
    """Name of the repository. A stored entry may still have the name from before a rename."""
    title: str
    description: str = ""
    author: Actor
    token: str
    """The client's token for retries of the call that created it."""
    attempt: str
    """Identifies the call that created it: a hash of the caller and the token, then a hash of the parameters."""
    source_ref: str
    destination_ref: str
    source_commit: str
    destination_commit: str
    merge_base: str
    pusher: Actor
    """Who moved the source to `source_commit`."""
    created_s: float
    active_s: float = 0.0
    closed_by: Actor | None = None
    rules: list[ApprovalRule] = []
    approvers: list[Actor] = []
    """Who approves the current revision."""
    overrider: Actor | None = None
    merging: PullRequestMerge | None = None
    """Stored before a merge moves the destination, so that `follow` can finish the merge after a crash."""
    merged: PullRequestMerge | None = None
    events_count: int = 0

    def __post_init__(self) -> None:
        self.new_events: list[PullRequestEvent] = []

    def copy(self, repository: str) -> PullRequest:
        """Returns a copy that the caller may change. `repository` is the current name of the repository."""
        pull = msgspec.structs.replace(self, repository=repository)
        pull.new_events = []
        return pull

    def build_event_key(self, number: int) -> str:
        """Returns the catalog key of the event with this number."""
        return f"{self.id}/{number % EVENTS_MAX}"

    @property
    def is_open(self) -> bool:
        """Whether the pull request is neither closed nor merged."""
        return self.closed_by is None

    @property
    def revision_id(self) -> str:
        """Id of the version that reviewers approve. It changes when the source branch gets another commit."""
        return hashlib.sha256(f"{self.repository_id}/{self.id}/{self.source_commit}".encode()).hexdigest()

    @property
    def merge_metadata(self) -> dict[str, Any]:
        """Whether, how and by whom the pull request was merged, as `mergeMetadata` of CodeCommit's API."""
        if self.merged is None:
            return {"isMerged": False}
        commit, option, by = msgspec.structs.astuple(self.merged)
        return {"isMerged": True, "mergedBy": by.arn or None, "mergeCommitId": commit, "mergeOption": option}

    def add_event(self, kind: str, member: str, actor: Actor, now_s: float, **metadata: Any) -> None:
        """Adds an event to the history of the pull request, in the format of CodeCommit's API.

        The event's type is `PULL_REQUEST_<kind>`. `metadata` is stored in the event's field `<member>EventMetadata`.
        """
        self.events_count += 1
        self.active_s = now_s
        event = PullRequestEvent(
            repository_id=self.repository_id,
            pull_request_id=self.id,
            number=self.events_count,
            at_s=now_s,
            type=f"PULL_REQUEST_{kind}",
            actor_arn=actor.arn or None,
            metadata={f"{member}EventMetadata": metadata},
        )
        self.new_events.append(event)

    def close(self, actor: Actor, now_s: float) -> None:
        """Closes the pull request without a merge."""
        self.closed_by = actor
        self.merging = None
        self.add_event("STATUS_CHANGED", "pullRequestStatusChanged", actor, now_s, pullRequestStatus="CLOSED")

    def close_as_merged(self, merged: PullRequestMerge, now_s: float) -> None:
        """Closes the pull request as merged. The destination branch must already contain the merge."""
        self.closed_by = merged.by
        self.merging = None
        self.merged = merged
        self.add_event(
            *("MERGE_STATE_CHANGED", "pullRequestMergedStateChanged", merged.by, now_s),
            repositoryName=self.repository,
            destinationReference=self.destination_ref,
            mergeMetadata=self.merge_metadata,
        )

    def reopen(self, now_s: float) -> None:
        """Opens a merged pull request whose merge was lost. It is closed again if the merge commit returns."""
        self.merging = self.merged
        self.merged = None
        self.closed_by = None
        self.add_event("STATUS_CHANGED", "pullRequestStatusChanged", Actor(""), now_s, pullRequestStatus="OPEN")

    def put_rule(self, rule: ApprovalRule, actor: Actor, now_s: float) -> ApprovalRule:
        """Adds an approval rule, or replaces the one with the same id. Returns the stored rule."""
        rule = msgspec.structs.replace(rule, modified_s=now_s, modified_by=actor.arn)
        other_rules = [other_rule for other_rule in self.rules if other_rule.id != rule.id]
        is_new = len(other_rules) == len(self.rules)
        self._add_rule_event("CREATED" if is_new else "UPDATED", rule, actor, now_s)
        self.rules = [*other_rules, rule]
        return rule

    def delete_rule(self, rule: ApprovalRule, actor: Actor, now_s: float) -> None:
        """Removes an approval rule."""
        self._add_rule_event("DELETED", rule, actor, now_s)
        self.rules = [other_rule for other_rule in self.rules if other_rule.id != rule.id]

    def _add_rule_event(self, change: str, rule: ApprovalRule, actor: Actor, now_s: float) -> None:
        metadata = {"approvalRuleId": rule.id, "approvalRuleName": rule.name, "approvalRuleContent": rule.content}
        self.add_event(f"APPROVAL_RULE_{change}", "approvalRule", actor, now_s, **metadata)

    def take_changes(self) -> list[Change]:
        """Returns the changes that store this pull request and its new events, and empties `new_events`."""
        events, self.new_events = self.new_events, []
        event_changes = [PULL_REQUEST_EVENTS.put(self.build_event_key(event.number), event) for event in events]
        return [*event_changes, PULL_REQUESTS.put(self.id, self)]

    def evaluate_rules(self) -> dict[str, bool]:
        """Returns for each approval rule, by name, whether the approvals satisfy it."""
        arns = [approver.arn for approver in self.approvers]
        return {rule.name: approval_rules.is_satisfied(rule.content, arns) for rule in self.rules}


class Counter(msgspec.Struct, frozen=True):
    """The last number that was assigned."""

    last: int


class Location(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The file and line that a comment is about. CodeCommit's `Location`."""

    file_path: str
    file_position: int | None = None
    relative_file_version: str | None = None


class Thread(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """What a comment and its replies are about. The fields are those of CodeCommit's `CommentsForPullRequest`."""

    pull_request_id: str | None
    before_commit_id: str | None
    after_commit_id: str
    location: Location | None = None
    before_blob_id: str | None = None
    after_blob_id: str | None = None

    @property
    def subject(self) -> str:
        """The id of the pull request, or of the commit for a thread outside of pull requests."""
        return self.pull_request_id or self.after_commit_id


class Reaction(NamedTuple):
    """A user's reaction to a comment."""

    short_code: str
    """The emoji, for example `:heart:`."""
    user_arn: str
    user_id: SessionId


class Comment(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A comment or a reply. CodeCommit's `Comment`, with the fields from `attempt` on added."""

    id: str = msgspec.field(name="commentId")
    """`<id of its thread>:<own id>`."""
    content: str
    in_reply_to: str | None
    created_s: float = msgspec.field(name="creationDate")
    modified_s: float = msgspec.field(name="lastModifiedDate")
    author_arn: str
    deleted: bool = False
    client_request_token: str | None
    attempt: str
    """As in `PullRequest`."""
    author_id: SessionId
    repository_id: RepositoryId
    repository: str
    """Name of the repository when the comment was posted."""
    position: int
    """Number of earlier comments on the same subject."""
    thread: Thread
    reactions: tuple[Reaction, ...] = ()

    @property
    def thread_id(self) -> str:
        """The id that a comment shares with its replies."""
        return self.id.partition(":")[0]


PROTECTIONS = Kind("protection", RepositoryProtections)
"""By the repository's id."""
TEMPLATES = Kind("rule-template", RuleTemplate)
"""By the template's id."""
TEMPLATE_ASSOCIATIONS = Kind("rule-templates-of", TemplateAssociation)
"""By the repository's id."""
PULL_REQUESTS = Kind("pull-request", PullRequest)
"""By the pull request's id."""
PULL_REQUEST_EVENTS = Kind("pull-request-event", PullRequestEvent)
"""By `PullRequest.build_event_key`."""
COUNTERS = Kind("counter", Counter)
"""By the name of the kind whose entries are numbered."""
COMMENTS = Kind("comment", Comment)
"""By the comment's id."""
