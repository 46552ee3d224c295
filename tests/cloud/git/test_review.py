"""Pull requests, protections and statuses, where AWS's recorded responses are silent: by API, by git and by command."""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import boto3
import httpx
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from tests.cloud.clients.cases import REGION
from tests.cloud.deploy.cloud import Json, rejection, unique
from tests.cloud.git.cloud import Cloud, running_cloud
from tests.cloud.git.git_client import GitFailedError, create_user_git
from tests.conftest import require
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync
from typer.testing import CliRunner

from sixfold.cli.main import app
from sixfold.network import credentials
from sixfold.network.gateway_client import Signature
from sixfold.publisher import Publisher
from sixfold_events.types.git import CommitStatusPosted, GitPushed, PullRequestChanged
from sixfold_events.types.iam import IamCallRecorded
from sixfold_events.unique_ids import NO_REPOSITORY
from sixfold_functions.git import catalog, client
from sixfold_functions.git.api.pull_requests import save
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.model import entries, statuses

pytestmark = pytest.mark.slow

PAGE = Page(ROOT / "docs" / "services" / "pull-requests.md")
POLICIES = [block.text for block in PAGE.blocks if block.kind == "json"]
ALL = {"Action": "codecommit:*", "Resource": "*"}
NOT_SATISFIED = "PullRequestApprovalRulesNotSatisfiedException"
WAYS = ("fast_forward", "squash", "three_way")


@dataclasses.dataclass
class User:
    """An IAM user, or the operator, with a client for each way in."""

    cloud: Cloud
    name: str
    key: tuple[str, str]

    def __post_init__(self) -> None:
        config = Config(retries={"total_max_attempts": 1})
        url = self.cloud.system.url
        self.api: Any = boto3.client("codecommit", REGION, None, True, None, url, *self.key, config=config)
        self.environment = dict(zip(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), self.key, strict=True))

    def http(self, method: str, path: str, body: object = None) -> httpx.Response:
        url = f"{self.cloud.system.url}/git/{path}"
        return httpx.request(
            method, url, json=body, auth=Signature(*self.key), trust_env=False, timeout=2 * HANG_TIMEOUT_S, verify=False
        )

    def put(self, name: str, branch: str, path: str, text: str = "x") -> str:
        parameters = {"repositoryName": name, "branchName": branch, "parentCommitId": self.cloud.tip(name, branch)}
        return str(self.api.put_file(**parameters, filePath=path, fileContent=text)["commitId"])

    def run_command(self, *args: str) -> tuple[int, str]:
        """Exit code and output of a command, without a data directory."""
        environment = {**self.environment, "SIXFOLD_GATEWAY_URL": self.cloud.system.url}
        completed = CliRunner().invoke(app, ["--data-dir", str(self.cloud.home / "none"), *args], env=environment)
        assert completed.exception is None or isinstance(completed.exception, SystemExit), completed.exception
        return completed.exit_code, completed.output


def create_user(cloud: Cloud, *statements: Json) -> User:
    name = unique("user")
    return User(cloud, name, cloud.create_access_key(name, *statements))


@pytest.fixture(scope="module")
def operator(cloud: Cloud) -> User:
    return User(cloud, "operator", ("bootstrap", credentials.read_token(credentials.bootstrap(cloud.system.data_dir))))


@pytest.fixture(scope="module")
def team(cloud: Cloud) -> list[User]:
    return [create_user(cloud, ALL) for _ in range(3)]


class Pull:
    """A pull request from `topic` into `main`, in a new repository."""

    def __init__(self, operator: User, author: User) -> None:
        cloud = operator.cloud
        self.cloud = cloud
        self.operator = operator
        self.name = cloud.create_repository({"a": "1\n2\n3\n"})
        self.base = cloud.tip(self.name)
        self.tip = cloud.commit(self.name, "topic", {"b": "b\n"}, start=self.base)
        self.request = {"title": "t", "targets": [{"repositoryName": self.name, "sourceReference": "topic"}]}
        self.id: str = author.api.create_pull_request(**self.request)["pullRequest"]["pullRequestId"]
        self.identifiers = {"pullRequestId": self.id, "repositoryName": self.name}

    def get(self) -> Json:
        pull_request = self.cloud.api.get_pull_request(pullRequestId=self.id)["pullRequest"]
        return {**pull_request, **pull_request["pullRequestTargets"][0]}

    def revision(self) -> Json:
        return {"pullRequestId": self.id, "revisionId": self.get()["revisionId"]}

    def approve(self, api: Any, state: str = "APPROVE") -> None:
        api.update_pull_request_approval_state(**self.revision(), approvalState=state)

    def get_merge_rejection(self, way: str = "squash") -> str:
        """Why the operator cannot merge it."""
        code, message = rejection(getattr(self.cloud.api, f"merge_pull_request_by_{way}"), **self.identifiers)
        assert code == NOT_SATISFIED
        return message

    def protect(self, pattern: str = "refs/heads/main", **required: object) -> None:
        self.operator.http("PUT", f"{self.name}/protections", {"pattern": pattern, **required}).raise_for_status()

    def wait_for_changes(self, count: int) -> list[PullRequestChanged]:
        """Its events, once there are `count` different ones."""

        def read_changes() -> list[PullRequestChanged]:
            events = [event for event in self.cloud.events(PullRequestChanged) if event.pull_request_id == self.id]
            different = list({repr(event): event for event in events}.values())
            return different if len(different) >= count else []

        return eventually_sync(read_changes, f"{count} events of the pull request")


@pytest.fixture
def pull(operator: User, team: list[User]) -> Pull:
    """A pull request of the team's first user."""
    return Pull(operator, team[0])


def post_pipeline_status(pull: Pull, state: str, creator: str = "pipeline:p") -> None:
    about: dict[str, Any] = {
        "repository": pull.name,
        "commit": pull.tip,
        "context": "pipeline/p",
        "description": "",
        "url": "",
    }
    repository_id = GitRepositories(pull.cloud.system.data_dir).get_id(pull.name)
    ref = f"refs/pull/{pull.id}/head"
    event = CommitStatusPosted(**about, repository_id=repository_id, state=state, creator=creator, at_ms=1, ref=ref)
    pull.cloud.loop.call(Publisher(pull.cloud.system.process.require_bus(), source="/tests").publish, event)


def test_a_merge_is_rejected_until_the_newest_status_of_each_required_check_is_success(
    cloud: Cloud, pull: Pull, operator: User
) -> None:
    """Each merge comes right after the status. An override does not help, and a new commit needs new statuses."""
    pull.protect(checks=["ci"])
    pull.protect("refs/heads/m*", checks=["pipeline/p"])
    cloud.api.override_pull_request_approval_rules(**pull.revision(), overrideStatus="OVERRIDE")
    [needs] = {pull.get_merge_rejection(way).partition("needs ")[2] for way in WAYS}
    assert needs.startswith("check ci: missing; check pipeline/p: missing (no pipeline p has reported yet")
    post_pipeline_status(pull, "success")
    for state in ("pending", "failure", "error"):
        for posted_state in ("success", state):
            operator.http("POST", f"{pull.name}/statuses/{pull.tip}", {"state": posted_state, "context": "ci"})
        assert pull.get_merge_rejection().endswith(f"needs check ci: {state}")
    operator.http("POST", f"{pull.name}/statuses/{pull.tip}", {"state": "success", "context": "ci"})
    post_pipeline_status(pull, "pending")
    post_pipeline_status(pull, "success", creator="user:eve")
    assert pull.get_merge_rejection().endswith("needs check pipeline/p: pending")
    post_pipeline_status(pull, "success")
    pull.tip = cloud.commit(pull.name, "topic", {"c": "c"})
    assert "check ci: missing" in pull.get_merge_rejection()
    for state, context in (("success", "ci"), ("failure", "optional")):
        operator.http("POST", f"{pull.name}/statuses/{pull.tip}", {"state": state, "context": context})
    post_pipeline_status(pull, "success")
    unreviewed = {"replaceContents": [{"filePath": "a", "replacementType": "USE_NEW_CONTENT", "content": "other"}]}
    for options in ({"conflictResolution": unreviewed}, {"conflictResolutionStrategy": "ACCEPT_SOURCE"}):
        assert (
            "no user has reviewed"
            in rejection(cloud.api.merge_pull_request_by_squash, **pull.identifiers, **options)[1]
        )
    assert cloud.tip(pull.name) == pull.base
    cloud.api.merge_pull_request_by_fast_forward(**pull.identifiers)
    assert cloud.tip(pull.name) == pull.tip


def test_a_protected_ref_moves_in_no_other_way_without_the_bypass_action(
    cloud: Cloud, pull: Pull, operator: User, team: list[User]
) -> None:
    """Not for the operator either. Nobody changes the hidden refs."""
    name = pull.name
    cloud.api.create_branch(repositoryName=name, branchName="release/1/0", commitId=pull.tip)
    for pattern in ("heads/main", "heads/release/*", "tags/v*"):
        pull.protect(f"refs/{pattern}")
    on_main = {"branchName": "main", "parentCommitId": pull.base}
    sides = {"sourceCommitSpecifier": "topic", "destinationCommitSpecifier": "main"}
    calls: dict[str, Json] = {
        "put_file": {**on_main, "filePath": "c", "fileContent": "c"},
        "delete_file": {**on_main, "filePath": "a"},
        "create_commit": {**on_main, "putFiles": [{"filePath": "c", "fileContent": "c"}]},
        "create_branch": {"branchName": "release/2", "commitId": pull.tip},
        "delete_branch": {"branchName": "release/1/0"},
        **{f"merge_branches_by_{way}": sides for way in WAYS},
    }
    for operation, parameters in calls.items():
        for caller in (operator, team[0]):
            code, message = rejection(getattr(caller.api, operation), repositoryName=name, **parameters)
            assert (code, "is protected" in message) == ("AccessDeniedException", True), operation
    directory = cloud.clone(name)
    tip = pull.tip
    for spec in (f"{tip}:main", f"+{pull.base}:release/1/0", ":release/1/0", f"{tip}:refs/tags/v1"):
        with pytest.raises(GitFailedError, match="is protected"):
            cloud.git("push", "origin", spec, cwd=directory)
    with pytest.raises(GitFailedError, match="belong to the server"):
        cloud.git("push", "origin", f"+{pull.base}:refs/sixfold/keep/{tip}", cwd=directory)
    assert "refs/sixfold" not in cloud.git("ls-remote", cwd=directory)

    only_tags = {"StringLike": {"codecommit:References": "refs/tags/*"}}
    releaser = create_user(
        cloud, ALL, {"Action": "sixfold:GitBypassProtection", "Resource": "*", "Condition": only_tags}
    )
    git = create_user_git(cloud.system.url, cloud.home / releaser.name, *releaser.key)
    cloud.loop.call(git, "-C", str(directory), "push", "origin", f"{tip}:refs/tags/v1")
    assert "is protected" in rejection(releaser.api.put_file, repositoryName=name, **calls["put_file"])[1]

    assert team[0].run_command("git", "protections", "delete", name, "main")[0] == 1
    assert operator.run_command("git", "protections", "delete", name, "main")[0] == 0
    cloud.git("push", "origin", f"{tip}:main", cwd=directory)
    assert pull.wait_for_changes(2)[-1].merged_commit == tip
    assert pull.get()["mergeMetadata"]["isMerged"]
    audited = {
        (event.action, event.error_code) for event in cloud.events(IamCallRecorded) if name in event.parameters.values()
    }
    assert {("PutProtection", ""), ("DeleteProtection", ""), ("DeleteProtection", "AccessDeniedException")} <= audited


def test_approvals_count_for_one_revision_and_never_those_of_author_and_last_pusher(
    cloud: Cloud, pull: Pull, operator: User, team: list[User]
) -> None:
    """Sessions of one role are one person."""
    ann, ben, eve = team
    pull.protect(approvals=2, up_to_date=True)
    pull.approve(eve.api)
    old = pull.revision()
    ben.put(pull.name, "topic", "c")
    code, _ = rejection(eve.api.update_pull_request_approval_state, **old, approvalState="APPROVE")
    assert code == "RevisionNotCurrentException"
    pull.approve(ben.api)
    assert "(0 of 2," in pull.get_merge_rejection()
    role = cloud.caller(ALL)
    pull.approve(role)
    [_, session] = [
        approval["userArn"] for approval in role.get_pull_request_approval_states(**pull.revision())["approvals"]
    ]
    cloud.account.assume(f"arn:aws:iam::000000000000:role/{session.split('/')[1]}", "again", RoleSessionName="again")
    pull.approve(cloud.account.client("codecommit", "again", REGION))
    pull.approve(eve.api)
    pull.approve(eve.api, "REVOKE")
    assert "(1 of 2," in pull.get_merge_rejection()
    pull.approve(eve.api)

    moved = cloud.commit(pull.name, "other", {"d": "d"}, start=pull.base)
    operator.http("DELETE", f"{pull.name}/protections?pattern=refs%2Fheads%2Fmain").raise_for_status()
    cloud.api.merge_branches_by_fast_forward(
        repositoryName=pull.name, sourceCommitSpecifier=moved, destinationCommitSpecifier="main"
    )
    pull.protect(approvals=2, up_to_date=True)
    assert "needs newest commit of main: missing" in pull.get_merge_rejection()
    pull.protect(approvals=2)
    stale = rejection(ann.api.merge_pull_request_by_three_way, **pull.identifiers, sourceCommitId=pull.tip)
    assert stale[0] == "TipOfSourceReferenceIsDifferentException"
    ann.api.merge_pull_request_by_three_way(**pull.identifiers)
    assert [(event.change, event.actor, event.merged_commit) for event in pull.wait_for_changes(3)] == [
        ("OPEN", f"user:{ann.name}", ""),
        ("UPDATED", f"user:{ben.name}", ""),
        ("CLOSED", f"user:{ann.name}", cloud.tip(pull.name)),
    ]


@pytest.mark.integrity
def test_the_events_of_a_pull_request_come_in_pages_and_in_order(cloud: Cloud, pull: Pull) -> None:
    pull.approve(cloud.api)
    cloud.api.merge_pull_request_by_fast_forward(**pull.identifiers)
    paginator = cloud.api.get_paginator("describe_pull_request_events")
    pages = paginator.paginate(pullRequestId=pull.id, PaginationConfig={"PageSize": 2})
    kinds = [[event["pullRequestEventType"] for event in page["pullRequestEvents"]] for page in pages]
    assert kinds == [
        ["PULL_REQUEST_CREATED", "PULL_REQUEST_APPROVAL_STATE_CHANGED"],
        ["PULL_REQUEST_MERGE_STATE_CHANGED"],
    ]


def test_the_last_pusher_is_known_after_a_push_with_long_options(cloud: Cloud, pull: Pull) -> None:
    pull.protect(approvals=1)
    directory = cloud.clone(pull.name)
    cloud.loop.call(cloud.client.commit, directory, "c", "c")
    cloud.git("push", "--force", "-o", "x" * 2000, "origin", "HEAD:topic", cwd=directory)
    pull.approve(cloud.api)
    assert "(0 of 1," in pull.get_merge_rejection()


def test_approved_branches_with_several_merge_bases_are_not_merged(cloud: Cloud, pull: Pull, team: list[User]) -> None:
    for branch in "xy":
        cloud.commit(pull.name, branch, {branch: branch}, start=pull.base)
        for into in ("main", "topic"):
            tips = {"sourceCommitSpecifier": branch, "destinationCommitSpecifier": into}
            cloud.api.merge_branches_by_three_way(repositoryName=pull.name, **tips)
    pull.protect(approvals=1)
    pull.approve(team[1].api)
    assert "several merge bases" in pull.get_merge_rejection()


def test_replacing_a_protected_repository_or_default_branch_needs_the_permission_to_protect(
    cloud: Cloud, pull: Pull, team: list[User]
) -> None:
    owner = create_user(cloud, ALL, {"Action": "sixfold:GitProtect", "Resource": "*"})
    pull.protect()
    calls = {
        "update_default_branch": {"repositoryName": pull.name, "defaultBranchName": "topic"},
        "update_repository_name": {"oldName": pull.name, "newName": f"{pull.name}-2"},
        "delete_repository": {"repositoryName": f"{pull.name}-2"},
    }
    for operation, parameters in calls.items():
        assert "sixfold:GitProtect" in rejection(getattr(team[0].api, operation), **parameters)[1], operation
        getattr(owner.api, operation)(**parameters)


def test_templates_apply_by_destination_and_everything_follows_a_rename(
    cloud: Cloud, pull: Pull, team: list[User]
) -> None:
    """A repeated call opens no second pull request."""
    names = {}
    statement = {"Type": "Approvers", "NumberOfApprovalsNeeded": 1}
    for pattern in ("refs/heads/m*", "refs/heads/release/*"):
        rule = {"Version": "2018-11-08", "DestinationReferences": [pattern], "Statements": [statement]}
        names[pattern] = template = {"approvalRuleTemplateName": unique("template")}
        cloud.api.create_approval_rule_template(**template, approvalRuleTemplateContent=json.dumps(rule))
        cloud.api.associate_approval_rule_template_with_repository(**template, repositoryName=pull.name)
    first, again = (cloud.api.create_pull_request(**pull.request, clientRequestToken="a")["pullRequest"] for _ in "12")
    assert first == again
    assert [approval_rule["approvalRuleName"] for approval_rule in first["approvalRules"]] == [
        *names["refs/heads/m*"].values()
    ]
    other = rejection(cloud.api.create_pull_request, **pull.request, description="d", clientRequestToken="a")
    assert other[0] == "IdempotencyParameterMismatchException"
    cloud.api.update_repository_name(oldName=pull.name, newName=(name := unique("renamed")))
    assert cloud.api.list_repositories_for_approval_rule_template(**template)["repositoryNames"] == [name]
    assert cloud.api.list_pull_requests(repositoryName=name)["pullRequestIds"] == [first["pullRequestId"], pull.id]
    pull.id = first["pullRequestId"]
    pull.approve(team[1].api)
    cloud.api.merge_pull_request_by_squash(pullRequestId=pull.id, repositoryName=name)
    assert ("CLOSED", name) in [(event.change, event.repository) for event in pull.wait_for_changes(2)]
    cloud.api.delete_repository(repositoryName=name)
    assert rejection(cloud.api.get_pull_request, pullRequestId=pull.id)[0] == "PullRequestDoesNotExistException"


def test_a_comment_keeps_its_place_after_a_forced_push_and_gc(cloud: Cloud, pull: Pull, team: list[User]) -> None:
    """The branch is deleted too, so that no reflog keeps the commit. That closes the pull request."""
    api = team[0].api
    directory = cloud.clone(pull.name)
    location = {"filePath": "b", "filePosition": 1, "relativeFileVersion": "AFTER"}
    parameters = {
        **pull.identifiers,
        "beforeCommitId": pull.base,
        "afterCommitId": pull.tip,
        "location": location,
        "content": "c",
    }
    posted, _ = (api.post_comment_for_pull_request(**parameters, clientRequestToken="a") for _ in "12")
    comment = {"commentId": posted["comment"]["commentId"]}
    assert rejection(cloud.api.update_comment, **comment, content="d")[0] == "CommentNotCreatedByCallerException"
    for caller, value in ((api, "U+1F44D"), (api, ":ship:"), (cloud.api, "\U0001f44d"), (api, "none")):
        caller.put_comment_reaction(**comment, reactionValue=value)
    cloud.loop.call(cloud.client.commit, directory, "b", "other")
    cloud.git("push", "--force", "origin", "HEAD:topic", cwd=directory)
    assert pull.wait_for_changes(2)[-1].source_commit == cloud.tip(pull.name, "topic")
    cloud.git("push", "origin", ":topic", cwd=directory)
    assert (pull.wait_for_changes(3)[-1].change, pull.get()["mergeMetadata"]) == ("CLOSED", {"isMerged": False})
    cloud.loop.call(client.GitRepositories(cloud.system.data_dir).run, pull.name, "gc", "--prune=now")
    [thread] = api.get_comments_for_pull_request(pullRequestId=pull.id)["commentsForPullRequestData"]
    [stored_comment] = thread["comments"]
    assert (thread["location"], stored_comment["reactionCounts"], stored_comment["callerReactions"]) == (
        location,
        {"\U0001f44d": 1},
        [],
    )
    file = api.get_file(repositoryName=pull.name, commitSpecifier=thread["afterCommitId"], filePath="b")
    assert file["fileContent"] == b"b\n"
    assert not [event for event in cloud.events(GitPushed) if event.ref.startswith("refs/sixfold")]


@pytest.mark.integrity
@pytest.mark.parametrize("dies_in", ["refs.update", "api.pull_requests.save"])
def test_a_merge_that_dies_before_or_after_it_moves_the_branch_happens_once(
    cloud: Cloud, pull: Pull, operator: User, dies_in: str
) -> None:
    """A squash, because nothing in the history says that it was this pull request."""

    async def die(*arguments: Any, **kwargs: Any) -> None:
        if not (isinstance(arguments[1], entries.PullRequest) and arguments[1].is_open):
            raise client.GitCommandError("killed")
        await save(*arguments, **kwargs)

    with mock.patch(f"sixfold_functions.git.{dies_in}", die), pytest.raises(ClientError):
        operator.api.merge_pull_request_by_squash(**pull.identifiers)
    has_moved = cloud.tip(pull.name) != pull.base
    assert has_moved == pull.get()["mergeMetadata"]["isMerged"] == dies_in.endswith("save")
    if has_moved:
        assert pull.wait_for_changes(2)[-1].merged_commit == cloud.tip(pull.name)
    cloud.api.merge_pull_request_by_squash(**pull.identifiers)
    merged = pull.get()["mergeMetadata"]
    assert (merged["mergeCommitId"], merged["mergeOption"]) == (cloud.tip(pull.name), "SQUASH_MERGE")
    commit = cloud.api.get_commit(repositoryName=pull.name, commitId=merged["mergeCommitId"])["commit"]
    assert commit["parents"] == [pull.base]


def test_a_merge_judges_the_refs_even_if_the_function_has_not_seen_a_push(
    cloud: Cloud, pull: Pull, team: list[User]
) -> None:
    """The ref is moved without an event."""
    pull.protect(approvals=1)
    pull.approve(team[1].api)
    unreviewed = cloud.commit(pull.name, "other", {"c": "c"}, start=pull.tip)
    repositories = client.GitRepositories(cloud.system.data_dir)
    cloud.loop.call(repositories.run, pull.name, "update-ref", "refs/heads/topic", unreviewed)
    assert "(0 of 1," in pull.get_merge_rejection()


def test_statuses_are_posted_and_read_as_policies_allow(
    cloud: Cloud, pull: Pull, operator: User, team: list[User]
) -> None:
    """A rejection does not say whether a repository or a pull request exists."""
    ci = create_user(cloud, json.loads(POLICIES[1].replace("shop", pull.name)))
    here = f"{pull.name}/statuses/{pull.tip}"
    good = {"state": "success", "context": "ci/a"}
    table: list[tuple[User, str, str, object, int]] = [
        (ci, "POST", here, {**good, "target_url": "https://ci.example.org/1", "description": "fine"}, 201),
        (ci, "POST", here, {**good, "context": "security"}, 403),
        (team[0], "POST", here, good, 403),
        (operator, "POST", here, {**good, "context": "Pipeline/p"}, 403),
        (ci, "POST", here, {**good, "state": "green"}, 422),
        (ci, "POST", here, {**good, "description": "d" * 141}, 422),
        (ci, "POST", here, {**good, "target_url": "ftp://a"}, 422),
        (ci, "POST", f"{pull.name}/statuses/topic", good, 422),
        (ci, "POST", f"{pull.name}/statuses/{'1' * 40}", good, 404),
        (ci, "POST", f"none/statuses/{pull.tip}", good, 403),
        (operator, "POST", f"none/statuses/{pull.tip}", good, 404),
        (ci, "GET", "none/commits/main/status", None, 403),
        (ci, "GET", f"{pull.name}/pulls/{pull.id}/checks", None, 403),
        (operator, "GET", f"{cloud.create_repository()}/pulls/{pull.id}/diff", None, 404),
        (ci, "PUT", f"{pull.name}/protections", {"pattern": "refs/heads/main"}, 403),
        (operator, "PUT", f"{pull.name}/protections", {"pattern": "main"}, 422),
        (operator, "PUT", f"{pull.name}/protections", {"pattern": "refs/tags/v*", "approvals": 1}, 422),
    ]
    assert [caller.http(*call).status_code for caller, *call, _ in table] == [row[-1] for row in table]  # type: ignore[arg-type]
    combined = ci.http("GET", f"{pull.name}/commits/refs/heads/topic/status").json()
    assert (combined["state"], combined["sha"], combined["total_count"]) == ("success", pull.tip, 1)
    assert combined["statuses"] == ci.http("GET", f"{pull.name}/commits/{pull.tip}/statuses").json()
    assert combined["statuses"][0]["creator"] == {"login": f"user:{ci.name}"}
    assert ci.http("GET", f"{pull.name}/commits/main/status").json()["state"] == "pending"
    with mock.patch.object(statuses, "CONTEXTS_MAX", 1):
        assert [ci.http("POST", here, {**good, "context": context}).status_code for context in ("ci/b", "ci/a")] == [
            422,
            201,
        ]
    existing, unknown = (
        rejection(ci.api.get_pull_request, pullRequestId=pull_id)[1].replace(f" {pull_id},", "")
        for pull_id in (pull.id, "999")
    )
    assert existing == unknown


def test_statuses_and_events_are_bounded(cloud: Cloud, pull: Pull) -> None:
    """The statuses of a commit go together, so that no old success is left alone."""
    store = statuses.Statuses(3)
    for commit, context in ("a1", "b1", "b2", "a1", "c1"):
        fields: dict[str, Any] = {"repository": "r", "state": "success", "description": "", "url": "", "creator": ""}
        store.apply(CommitStatusPosted(**fields, repository_id=NO_REPOSITORY, commit=commit, context=context, at_ms=1))
    assert [len(store.get_for_commit(NO_REPOSITORY, commit)) for commit in "abc"] == [1, 0, 1]
    with mock.patch.object(entries, "EVENTS_MAX", 2):
        for status in ("OVERRIDE", "REVOKE"):
            cloud.api.override_pull_request_approval_rules(**pull.revision(), overrideStatus=status)
        events = cloud.api.describe_pull_request_events(pullRequestId=pull.id)["pullRequestEvents"]
    assert [event["approvalRuleOverriddenEventMetadata"]["overrideStatus"] for event in events] == [
        "OVERRIDE",
        "REVOKE",
    ]
    stored = cloud.loop.call(catalog.STORE.read, cloud.system.process)[entries.PULL_REQUEST_EVENTS]
    assert sum(event.pull_request_id == pull.id for event in list(stored.values())) == 2


def test_commands_explain_their_rejections(
    cloud: Cloud, pull: Pull, operator: User, team: list[User], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Outside of a working copy. Text of others cannot control the terminal."""
    monkeypatch.chdir(tmp_path)
    ann, ben, _ = team
    name = pull.name
    number = pull.id
    ann.put(name, "topic", "a", "ours\n2\n3\n")
    ben.put(name, "main", "a", "theirs\n2\n3\n")
    unknown_user = User(cloud, "", ("AKIA" + "A" * 16, "secret"))
    table = [
        (ann, f"pr merge {number}", 1, "These files conflict:\n  a\n"),
        (ann, f"pr merge {number} --fast-forward", 1, "main has commits that topic lacks"),
        (ann, f"pr comment {number} -m [red]\x1b[2J", 0, "Added comment"),
        (ann, f"pr show {number}", 0, "Conflicts in: a"),
        (ann, f"pr show {number}", 0, "[red]\\u001b[2J"),
        (operator, f"git protections create {name} main --approvals 1 --check ci", 0, "refs/heads/main"),
        (ann, f"pr merge {number}", 1, "(0 of 1, without the author and the last pusher)\n  check ci: missing"),
        (ann, f"pr show {number} --json", 0, '"name":"check ci","state":"missing"'),
        (ann, f"pr approve {number}", 1, "cannot approve a pull request that you created"),
        (ben, f"pr approve {number} --commit {pull.tip}", 1, f"read `sixfold pr diff {number}`"),
        (ben, f"pr approve {number} --commit {pull.tip[:7]}", 2, "at least 12 digits"),
        (ann, f"pr close {number} --repository other", 2, f"is in repository {name}"),
        (ann, "pr list", 2, "add --repository NAME"),
        (ann, "pr show", 2, "no branch is checked out"),
        (ann, f"pr create --repository {name} --from none", 1, "has no branch none; push it first"),
        (ann, f"pr create --repository {name} --from main", 2, "cannot be merged into itself"),
        (ann, f"git status {name} main --set success", 2, "needs the commit that was checked"),
        (ann, f"git status {name} topic --json", 0, '"state":"pending"'),
        (ann, "pr list --repository r --url localhost", 2, "expected a working copy or --url"),
        (unknown_user, f"pr show {number}", 1, "from AWS_ACCESS_KEY_ID"),
        (ann, f"pr close {number}", 0, f"Closed #{number}"),
        (ann, f"pr list --repository {name} --state closed", 0, "closed"),
    ]
    for caller, line, code, expected_text in table:
        outcome = caller.run_command(*line.split())
        assert (outcome[0], expected_text in outcome[1]) == (code, True), f"{line}\n{outcome[1]}"


@pytest.mark.timeout(900)
def test_a_team_that_types_what_the_page_shows_merges_its_change(tmp_path: Path) -> None:
    """Everybody has the page's policy and an own home directory; only the operator has the data directory."""
    require("curl")
    with running_cloud(Cloud, tmp_path / "data") as cloud:
        cloud.api.create_repository(repositoryName="shop")
        cloud.api.put_file(repositoryName="shop", branchName="main", filePath="README.md", fileContent="shop")
        developer, server = map(json.loads, POLICIES)
        environments = {
            "the operator": {"SIXFOLD_DATA_DIR": str(cloud.system.data_dir)},
            "the CI server": create_user(cloud, server).environment,
        }

        def shell(who: str, text: str, **variables: str) -> str:
            (home := tmp_path / who).mkdir(exist_ok=True)
            path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
            names = {f"GIT_{role}_{part}": who for role in ("AUTHOR", "COMMITTER") for part in ("NAME", "EMAIL")}
            environment = {"PATH": path, "HOME": str(home), **names, **environments.get(who, {}), **variables}
            command = ["bash", "-euo", "pipefail", "-c", text.replace("http://127.0.0.1:6480", cloud.system.url)]
            completed = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, check=False)
            assert completed.returncode == 0, f"{text}\n{completed.stdout}\n{completed.stderr}"
            return completed.stdout

        for who in ("Ann", "Ben"):
            shell(who, "sixfold git login http://127.0.0.1:6480", **create_user(cloud, developer).environment)
        output = ""
        for block in (block for block in PAGE.blocks if block.kind == "bash"):
            who = block.lines[0].removeprefix("# ")
            variables = {"COMMIT": cloud.tip("shop", "search")} if "$COMMIT" in block.text else {}
            output += shell(who, block.text, **variables)
        for expected_text in (
            "Opened #1 Add a search box",
            '+print("search")',
            "search.py:1",
            "Merged #1",
            "ci/browser",
        ):
            assert expected_text in output
        assert cloud.api.get_file(repositoryName="shop", filePath="search.py")["fileContent"] == b'print("search")\n'
