"""Pull requests: their state, how they follow their branches, and what a merge still needs.

Pull requests are stored in the catalog (`git/catalog.py`), which may lag behind the branches. The branches are the
source of truth, so every reader calls `follow` before it uses a pull request.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Iterator, Mapping
from typing import Any, Literal

import msgspec

from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_events.types.git import CommitStatusPosted
from sixfold_functions.catalog import Change, Document, Documents
from sixfold_functions.git import client, merge, object_database, reflog
from sixfold_functions.git.review import approval_rules, protection, statuses
from sixfold_functions.git.storage import packing

KIND, EVENT_KIND = "pull-request", "pull-request-event"
"""Kinds of the catalog entries. Their keys are `<id>` and `<id>/<number>`."""
EVENTS_MAX = 1000
"""Maximum number of events that are kept for one pull request. A new one replaces the oldest."""
_REFLOG_TAIL_BYTES = 4096


class Actor(msgspec.Struct, frozen=True):
    """The user or role that acts on a pull request."""

    principal: str
    """As in `GitPushed.pusher`, for example `user:ann`; empty if unknown."""
    arn: str = ""

    @property
    def person(self) -> str:
        """The name of the person behind this actor, used to count the approvals that a protected branch requires.

        All sessions of a role count as one person, because callers choose session names freely. For the same reason,
        all federated users count as one person.
        """
        kind, _, name = self.principal.partition(":")
        # Git removes these characters from the end of a name in the reflog.
        return f"{kind}:{name.partition('/')[0].rstrip('.,')}" if kind in ("user", "role") else kind


class PullRequestMerge(msgspec.Struct, frozen=True):
    """A merge of a pull request."""

    commit: str
    option: str | None
    """As in CodeCommit's `mergeOption`; None if a user merged in a clone and pushed."""
    by: Actor


class PullRequest(msgspec.Struct, kw_only=True, rename="camel", dict=True):
    """A pull request, as an in-memory copy of its stored entry in the catalog.

    Its methods change only this copy, and add events to the pull request's history. The method `take_changes` returns the
    catalog entries that the caller must store.
    """

    id: str
    repository_id: str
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
    rules: list[Document] = []
    """Approval rules, as in CodeCommit's API."""
    approvers: list[Actor] = []
    """Who approves the current revision."""
    overrider: Actor | None = None
    merging: PullRequestMerge | None = None
    """Stored before a merge moves the destination, so that `follow` can finish the merge after a crash."""
    merged: PullRequestMerge | None = None
    events_count: int = 0

    def __post_init__(self) -> None:
        self.new_events: list[Document] = []

    @property
    def is_open(self) -> bool:
        """Whether the pull request is neither closed nor merged."""
        return self.closed_by is None

    @property
    def revision_id(self) -> str:
        """Id of the version that reviewers approve. It changes when the source branch gets another commit."""
        return hashlib.sha256(f"{self.repository_id}/{self.id}/{self.source_commit}".encode()).hexdigest()

    @property
    def merge_metadata(self) -> Document:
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
        self.new_events.append(
            {
                "repositoryId": self.repository_id,
                "number": self.events_count,
                "pullRequestId": self.id,
                "eventDate": now_s,
                "pullRequestEventType": f"PULL_REQUEST_{kind}",
                "actorArn": actor.arn or None,
                f"{member}EventMetadata": metadata,
            }
        )

    def close(self, actor: Actor, now_s: float) -> None:
        """Closes the pull request without a merge."""
        self.closed_by, self.merging = actor, None
        self.add_event("STATUS_CHANGED", "pullRequestStatusChanged", actor, now_s, pullRequestStatus="CLOSED")

    def close_as_merged(self, merged: PullRequestMerge, now_s: float) -> None:
        """Closes the pull request as merged. The destination branch must already contain the merge."""
        self.closed_by, self.merging, self.merged = merged.by, None, merged
        self.add_event(
            *("MERGE_STATE_CHANGED", "pullRequestMergedStateChanged", merged.by, now_s),
            repositoryName=self.repository,
            destinationReference=self.destination_ref,
            mergeMetadata=self.merge_metadata,
        )

    def put_rule(self, rule: Document, content: str, actor: Actor, now_s: float) -> Document:
        """Adds an approval rule with `content`, or changes the content of an existing one. Returns the stored rule."""
        stored_rule = {"creationDate": now_s, **rule, "lastModifiedDate": now_s, "lastModifiedUser": actor.arn}
        stored_rule |= {"approvalRuleContent": content, "ruleContentSha256": approval_rules.sha256(content)}
        self._add_rule_event("UPDATED" if rule in self.rules else "CREATED", stored_rule, actor, now_s)
        self.rules = [*(other_rule for other_rule in self.rules if other_rule != rule), stored_rule]
        return stored_rule

    def delete_rule(self, rule: Document, actor: Actor, now_s: float) -> None:
        """Removes an approval rule."""
        self._add_rule_event("DELETED", rule, actor, now_s)
        self.rules = [other_rule for other_rule in self.rules if other_rule != rule]

    def _add_rule_event(self, change: str, rule: Document, actor: Actor, now_s: float) -> None:
        metadata = {member: rule[member] for member in ("approvalRuleId", "approvalRuleName", "approvalRuleContent")}
        self.add_event(f"APPROVAL_RULE_{change}", "approvalRule", actor, now_s, **metadata)

    def take_changes(self) -> list[Change]:
        """Returns the entries to store for this pull request: one for each of its new events, and one for itself.

        Also empties the list of new events (the field `new_events`).
        """
        events, self.new_events = self.new_events, []
        return [
            *((EVENT_KIND, f"{self.id}/{event['number'] % EVENTS_MAX}", event) for event in events),
            (KIND, self.id, msgspec.to_builtins(self)),
        ]

    def evaluate_rules(self) -> dict[str, bool]:
        """Returns for each approval rule, by name, whether the approvals satisfy it."""
        arns = [approver.arn for approver in self.approvers]
        return {
            rule["approvalRuleName"]: approval_rules.is_satisfied(rule["approvalRuleContent"], arns)
            for rule in self.rules
        }


def load(document: Document, repository: str = "") -> PullRequest:
    """Converts a stored document to a `PullRequest`. `repository`, if given, replaces the stored repository name."""
    return msgspec.convert({**document, "repository": repository or document["repository"]}, PullRequest)


def get_current_name(repositories: client.GitRepositories, entry: Document) -> str:
    """Returns the current name of the repository that the catalog `entry` refers to.

    Returns an empty string if the repository was deleted.
    """

    def has_matching_id(name: str) -> bool:
        try:
            return bool(repositories.get_id(name) == entry["repositoryId"])
        except client.GitError:
            return False

    return (
        str(entry["repository"])
        if has_matching_id(entry["repository"])
        else next(filter(has_matching_id, repositories.names()), "")
    )


def iter_for_repository(catalog: Documents, repository_id: str) -> Iterator[Document]:
    """Yields the stored documents of all pull requests of a repository."""
    return (entry for entry in catalog.all(KIND).values() if entry["repositoryId"] == repository_id)


def list_events(catalog: Documents, pull: PullRequest) -> list[Document]:
    """Returns the events of a pull request, oldest first."""
    stored_count = pull.events_count - len(pull.new_events)
    numbers = range(max(1, stored_count - EVENTS_MAX + 1), stored_count + 1)
    events = (catalog.all(EVENT_KIND).get(f"{pull.id}/{number % EVENTS_MAX}") for number in numbers)
    return [*filter(None, events), *pull.new_events]


# Following the branches.


async def follow(repositories: client.GitRepositories, pull: PullRequest, now_s: float) -> None:
    """Updates an open pull request with the current commits of its two branches. Does not store it.

    If the source has moved, the pull request gets a new revision without approvals. It is closed if one of its branches
    was deleted, or if the destination now contains the source's commits.
    """
    if not pull.is_open:
        return
    source, destination = (repositories.ref(pull.repository, ref) for ref in (pull.source_ref, pull.destination_ref))
    if (source, destination) == (pull.source_commit, pull.destination_commit):
        return
    if destination is None:
        pull.close(Actor(""), now_s)
        return
    base, merged = await asyncio.to_thread(_compare, repositories, pull, source or pull.source_commit, destination)
    if merged:
        pull.close_as_merged(merged, now_s)
        return
    if source is None:
        pull.close(Actor(""), now_s)
        return
    before = pull.source_commit
    pull.source_commit, pull.destination_commit, pull.merge_base = source, destination, base
    if source != before:
        pull.pusher = find_last_pusher(repositories, pull.repository, pull.source_ref, source)
        pull.approvers, pull.overrider, pull.merging = [], None, None
        pull.add_event(
            *("SOURCE_REFERENCE_UPDATED", "pullRequestSourceReferenceUpdated", pull.pusher, now_s),
            repositoryName=pull.repository,
            beforeCommitId=before,
            afterCommitId=source,
            mergeBase=base or None,
        )


def _compare(
    repositories: client.GitRepositories, pull: PullRequest, source: str, destination: str
) -> tuple[str, PullRequestMerge | None]:
    """Compares the commits `source` and `destination` to find out whether the pull request is already merged.

    Returns their merge base and the details of the merge. The details are None if the pull request is not merged.
    """
    if pull.merging and pull.merging.commit == destination:  # the usual case during a merge
        return pull.merge_base, pull.merging
    with object_database.open_database(repositories, pull.repository) as objects:

        def is_merged(commit: str) -> bool:
            # `git gc` removes the commit of a merge that never moved the destination.
            return objects.commit(commit) is not None and merge.find_base(objects, destination, commit) == commit

        base = merge.find_base(objects, destination, source)
        if pull.merging and is_merged(pull.merging.commit):
            return base, pull.merging
        had_own_commits = pull.merge_base != pull.source_commit
        if base == source and had_own_commits and is_merged(pull.source_commit):
            pusher = find_last_pusher(repositories, pull.repository, pull.destination_ref, destination)
            return base, PullRequestMerge(destination, None, pusher)
        return base, None


def find_last_pusher(repositories: client.GitRepositories, repository: str, ref: str, commit: str) -> Actor:
    """Returns who last moved an existing ref to `commit`, according to the reflog.

    The reflog is up to date, because git writes it before it moves the ref.
    """
    try:
        with (repositories.path(repository) / "logs" / ref).open("rb") as file:
            end = start = file.seek(0, os.SEEK_END)
            while start:  # a line contains the push options, so it can be longer than the part that was read
                start = file.seek(max(0, end - max(_REFLOG_TAIL_BYTES, 4 * (end - start))))
                tail = file.read().partition(b"\n")[2] if start else file.read()
                for line in reversed(reflog.parse_log(tail)):
                    if line.new == commit:
                        return Actor(line.who, _to_arn(line.who))
    except OSError:
        pass
    return Actor("")


def _to_arn(principal: str) -> str:
    kind, _, name = principal.partition(":")
    service, resource = {
        "operator": ("iam", "root"),
        "user": ("iam", f"user/{name}"),
        "role": ("sts", f"assumed-role/{name}"),
        "federated": ("sts", f"federated-user/{name}"),
    }.get(kind, ("", ""))
    return service and f"arn:aws:{service}::{account.ACCOUNT}:{resource}"


async def pin_commits(repositories: client.GitRepositories, repository: str, *commits: str | None) -> None:
    """Creates a hidden ref for each commit, so that the commit stays even if its branch is changed or deleted."""
    refs = {f"{protection.HIDDEN_REFS}keep/{commit}": commit for commit in commits if commit}
    commands = "".join(f"update {ref} {oid}\n" for ref, oid in refs.items() if not repositories.ref(repository, ref))
    if commands:
        packing.remove_stale_ref_locks(repositories.path(repository), refs)
        options = ("-c", "core.logAllRefUpdates=false")
        await repositories.run(repository, *options, "update-ref", "--stdin", stdin=commands.encode())


# What a merge needs.


class Requirement(msgspec.Struct, frozen=True):
    """A condition for merging a pull request, with its state. Optional checks have `required` set to false."""

    kind: Literal["rule", "approvals", "check", "up_to_date"]
    name: str
    state: str
    """`success` if it is met. Otherwise `missing`, or the state of a check."""
    detail: str = ""
    required: bool = True

    @property
    def is_blocking(self) -> bool:
        """Whether this condition prevents the merge: it is required and not met."""
        return self.required and self.state != "success"


async def evaluate_requirements(process: Process, catalog: Documents, pull: PullRequest) -> list[Requirement]:
    """Returns the conditions for the merge of a pull request, with the current statuses of its source commit."""
    branch_protection = protection.find_for_ref(catalog, pull.repository_id, pull.destination_ref)
    return _build_requirements(
        pull, branch_protection, await statuses.read(process, pull.repository, pull.source_commit)
    )


def _build_requirements(
    pull: PullRequest,
    branch_protection: protection.Protection | None,
    commit_statuses: Mapping[str, CommitStatusPosted],
) -> list[Requirement]:
    requirements = [
        Requirement("rule", f"approval rule {name}", _to_state(is_met), required=pull.overrider is None)
        for name, is_met in pull.evaluate_rules().items()
    ]
    if branch_protection and branch_protection.approvals:
        count = len({approver.person for approver in pull.approvers} - {pull.author.person, pull.pusher.person})
        detail = f"{count} of {branch_protection.approvals}, without the author and the last pusher"
        requirements.append(
            Requirement("approvals", "approvals", _to_state(count >= branch_protection.approvals), detail)
        )
    checks = branch_protection.checks if branch_protection else ()
    for context in sorted({*checks, *commit_statuses}):
        status = commit_statuses.get(context)
        state, detail = (status.state, f"{status.description} {status.url}".strip()) if status else ("missing", "")
        requirements.append(Requirement("check", f"check {context}", state, detail, context in checks))
    if branch_protection and branch_protection.up_to_date:
        branch = pull.destination_ref.removeprefix("refs/heads/")
        is_met = pull.merge_base == pull.destination_commit
        detail = "" if is_met else f"merge {branch} into the source, or rebase it, and push"
        requirements.append(Requirement("up_to_date", f"newest commit of {branch}", _to_state(is_met), detail))
    return requirements


def _to_state(is_met: bool) -> str:
    return "success" if is_met else "missing"
