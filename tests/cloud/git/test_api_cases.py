"""CodeCommit's API gives the responses that were recorded at AWS. Facts without steps have a test of their own here."""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import json
from pathlib import Path
from typing import Any

import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from botocore.handlers import generate_idempotent_uuid
from tests.cloud.clients import cases
from tests.cloud.deploy.cloud import Json, rejection, unique
from tests.cloud.git.cloud import Cloud
from tests.cloud.git.git_client import GitFailedError, create_user_git

from sixfold_events.types.git import NO_COMMIT, GitPushed

FACTS = json.loads((Path(cases.__file__).parent / "aws_cases" / "codecommit.json").read_text())


def find_fact(start: str) -> Json:
    [case] = [candidate for candidate in FACTS if candidate["name"].startswith(start)]
    return dict(case)


def get_expected_error(case: Json) -> tuple[str, str]:
    return case["error"]["code"], case["error"]["message"]


def call_concurrently(call: Any, *calls: Json) -> tuple[list[Json], list[tuple[str, str]]]:
    """The responses and the errors of calls that run at the same time."""
    with concurrent.futures.ThreadPoolExecutor(len(calls)) as pool:
        futures = [pool.submit(call, **parameters) for parameters in calls]
    errors = [error.response["Error"] for future in futures if isinstance(error := future.exception(), ClientError)]
    return [future.result() for future in futures if not future.exception()], [
        (error_fields["Code"], error_fields["Message"]) for error_fields in errors
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [*cases.cases("codecommit"), *cases.cases("codecommit-calls"), *cases.cases("codecommit-rules")]
)
def test_responses_match_those_of_aws(case: Json, cloud: Cloud) -> None:
    """Step by step."""
    cases.run(case, cloud.account)


def test_a_pull_request_needs_the_token_that_sdks_add(cloud: Cloud) -> None:
    client = cloud.account.client("codecommit", "", "eu-north-1")  # no other test has this client
    client.meta.events.unregister("before-parameter-build", generate_idempotent_uuid)
    targets = [{"repositoryName": "none", "sourceReference": "topic"}]
    assert rejection(client.create_pull_request, title="t", targets=targets)[0] == "ClientRequestTokenRequiredException"


def test_of_many_writes_with_one_parent_one_wins(cloud: Cloud) -> None:
    """The others leave no file and no event. The events say which change created the branch."""
    name = cloud.create_repository({"a": "a"})
    same = {"repositoryName": name, "branchName": "main", "parentCommitId": cloud.tip(name), "fileContent": "x"}
    [winner], errors = call_concurrently(
        cloud.api.put_file, *({**same, "filePath": f"new-{index}"} for index in range(8))
    )
    assert errors == [get_expected_error(find_fact("of many writes"))] * 7
    assert len(cloud.api.get_folder(repositoryName=name, folderPath="/")["files"]) == 2
    moves = [
        (event.ref, event.old, event.new, event.pusher) for event in cloud.events(GitPushed) if event.repository == name
    ]
    commits = (NO_COMMIT, same["parentCommitId"], winner["commitId"])
    assert moves == [("refs/heads/main", *pair, "operator:bootstrap") for pair in itertools.pairwise(commits)]


def test_of_two_fast_forwards_into_one_branch_one_wins(cloud: Cloud) -> None:
    """Which error the other gets depends on when it read the branch."""
    name = cloud.create_repository({"a": "a"})
    base = cloud.tip(name)
    merges = []
    for branch in "bc":
        cloud.commit(name, branch, {branch: branch}, start=base)
        targets = [{"repositoryName": name, "sourceReference": branch}]
        pull = cloud.api.create_pull_request(title="t", targets=targets)["pullRequest"]
        merges.append({"repositoryName": name, "pullRequestId": pull["pullRequestId"]})
    [winner], [error] = call_concurrently(cloud.api.merge_pull_request_by_fast_forward, *merges)
    assert cloud.tip(name) == winner["pullRequest"]["pullRequestTargets"][0]["sourceCommit"]
    assert error == get_expected_error(find_fact("of two merges")) or error[0] == "ManualMergeRequiredException"


def test_empty_texts_are_invalid_and_not_missing(cloud: Cloud) -> None:
    """Only a client that does not check parameters can send them."""
    api = cloud.account.client("codecommit", "", cases.REGION, True)
    name = cloud.create_repository({"a": "a"})
    parameters = {"repositoryName": name, "branchName": "", "parentCommitId": cloud.tip(name)}
    assert rejection(api.delete_file, **parameters, filePath="a") == get_expected_error(
        find_fact("an empty branch name")
    )
    assert rejection(api.get_file, repositoryName=name)[0] == "PathRequiredException"
    cloud.commit(name, "b", {"b": "b"}, start=cloud.tip(name))
    pull = api.create_pull_request(title="t", targets=[{"repositoryName": name, "sourceReference": "b"}])["pullRequest"]
    case = find_fact("an approval rule with empty content")
    parameters = {**case["request"], "pullRequestId": pull["pullRequestId"]}
    assert rejection(api.create_pull_request_approval_rule, **parameters) == get_expected_error(case)


def test_git_and_the_api_see_the_same_commits_and_a_tag_is_no_branch(cloud: Cloud) -> None:
    """A clone checks out the default branch, which AWS does not promise. A stale push needs a rebase."""
    name = cloud.create_repository({"a": "a"})
    base = cloud.tip(name)
    cloud.commit(name, "feature", {"f": "f"}, start=base)
    directory = cloud.clone(name)
    assert cloud.git("branch", "--show-current", cwd=directory) == "main\n"
    cloud.git("tag", "-a", "-m", "One", "v1", cwd=directory)
    cloud.loop.call(cloud.client.commit, directory, "pushed", "by git")
    cloud.commit(name, "main", {"b": "b"})
    with pytest.raises(GitFailedError, match=r"! \[rejected\].*\(fetch first\)"):
        cloud.git("push", cwd=directory)
    cloud.git("pull", "--rebase", cwd=directory)
    cloud.git("push", "origin", "main", "v1", cwd=directory)
    file = cloud.api.get_file(repositoryName=name, filePath="pushed")
    assert [file["commitId"], file["blobId"]] == cloud.git("rev-parse", "HEAD", "HEAD:pushed", cwd=directory).split()
    *rejected, merged = find_fact("a tag can be merged from")["calls"]
    for call in rejected:
        parameters = json.loads(json.dumps(call["request"]).replace("<tip>", base))
        assert rejection(
            getattr(cloud.api, xform_name(call["operation"])), repositoryName=name, **parameters
        ) == get_expected_error(call)
    # Main has moved on since the tag, so the merge would drop its commits.
    merge = {"repositoryName": name, **merged["request"]}
    assert rejection(cloud.api.merge_branches_by_three_way, **merge)[0] == "InvalidTargetBranchException"
    cloud.git("push", "--force", "origin", f"{base}:main", cwd=directory)
    assert cloud.api.merge_branches_by_three_way(**merge)["commitId"] == cloud.tip(name)


@pytest.mark.parametrize("has_guard", [True, False])
def test_a_policy_denies_pushes_to_one_branch_and_without_its_guard_to_all(has_guard: bool, cloud: Cloud) -> None:
    """The first request of a push names no ref, so `IfExists` matches it unless `Null` excludes it."""
    name = cloud.create_repository({"a": "a"})
    user = unique("user")
    condition = {"StringEqualsIfExists": {"codecommit:References": "refs/heads/main"}}
    condition |= {"Null": {"codecommit:References": "false"}} if has_guard else {}
    deny = {"Effect": "Deny", "Action": "codecommit:GitPush", "Resource": "*", "Condition": condition}
    key = cloud.create_access_key(user, {"Action": "codecommit:Git*", "Resource": "*"}, deny)
    git = create_user_git(cloud.system.url, cloud.home / user, *key)
    directory = cloud.clone(name)
    cloud.loop.call(cloud.client.commit, directory, "b", "b")
    for branch in ("main", "feature"):
        lands = has_guard and branch == "feature"
        with contextlib.nullcontext() if lands else pytest.raises(GitFailedError, match="codecommit:GitPush"):
            cloud.loop.call(git, "-C", str(directory), "push", "origin", f"HEAD:{branch}")
