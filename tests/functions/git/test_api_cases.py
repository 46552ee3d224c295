"""CodeCommit's API gives the answers that were recorded at AWS. Facts without steps have a test of their own here."""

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
from tests.clients import cases
from tests.functions.deploy.cloud import Json, refusal, unique
from tests.functions.git.cloud import Cloud
from tests.functions.git.git_client import GitFailedError, git_of

from sixfold_events.types.git import NO_COMMIT, GitPushed

FACTS = json.loads((Path(cases.__file__).parent / "aws_cases" / "codecommit.json").read_text())


def fact(start: str) -> Json:
    [found] = [each for each in FACTS if each["name"].startswith(start)]
    return dict(found)


def told(case: Json) -> tuple[str, str]:
    return case["error"]["code"], case["error"]["message"]


def at_once(call: Any, *calls: Json) -> tuple[list[Json], list[tuple[str, str]]]:
    """The answers and the errors of calls that run at the same time."""
    with concurrent.futures.ThreadPoolExecutor(len(calls)) as pool:
        running = [pool.submit(call, **each) for each in calls]
    errors = [error.response["Error"] for each in running if isinstance(error := each.exception(), ClientError)]
    return [each.result() for each in running if not each.exception()], [(e["Code"], e["Message"]) for e in errors]


@pytest.mark.parametrize("case", [*cases.cases("codecommit"), *cases.cases("codecommit-calls")])
def test_the_answers_are_those_of_aws(case: Json, cloud: Cloud) -> None:
    """Step by step."""
    cases.run(case, cloud.account)


def test_of_many_writes_with_one_parent_one_wins(cloud: Cloud) -> None:
    """The others leave no file and no event. The events say which change created the branch."""
    name = cloud.repository({"a": "a"})
    same = {"repositoryName": name, "branchName": "main", "parentCommitId": cloud.tip(name), "fileContent": "x"}
    [won], errors = at_once(cloud.api.put_file, *({**same, "filePath": f"new-{each}"} for each in range(8)))
    assert errors == [told(fact("of many writes"))] * 7
    assert len(cloud.api.get_folder(repositoryName=name, folderPath="/")["files"]) == 2
    moves = [(each.ref, each.old, each.new, each.pusher) for each in cloud.events(GitPushed) if each.repository == name]
    commits = (NO_COMMIT, same["parentCommitId"], won["commitId"])
    assert moves == [("refs/heads/main", *each, "operator:bootstrap") for each in itertools.pairwise(commits)]


def test_of_two_fast_forwards_into_one_branch_one_wins(cloud: Cloud) -> None:
    """Which error the other gets depends on when it read the branch."""
    name = cloud.repository({"a": "a"})
    base, merges = cloud.tip(name), []
    for branch in "bc":
        cloud.commit(name, branch, {branch: branch}, start=base)
        targets = [{"repositoryName": name, "sourceReference": branch}]
        made = cloud.api.create_pull_request(title="t", targets=targets)["pullRequest"]
        merges.append({"repositoryName": name, "pullRequestId": made["pullRequestId"]})
    [won], [error] = at_once(cloud.api.merge_pull_request_by_fast_forward, *merges)
    assert cloud.tip(name) == won["pullRequest"]["pullRequestTargets"][0]["sourceCommit"]
    assert error == told(fact("of two merges")) or error[0] == "ManualMergeRequiredException"


def test_empty_texts_are_invalid_and_not_missing(cloud: Cloud) -> None:
    """Only a client that does not check parameters can send them."""
    api, name = cloud.account.client("codecommit", "", cases.REGION, True), cloud.repository({"a": "a"})
    given = {"repositoryName": name, "branchName": "", "parentCommitId": cloud.tip(name)}
    assert refusal(api.delete_file, **given, filePath="a") == told(fact("an empty branch name"))
    assert refusal(api.get_file, repositoryName=name)[0] == "PathRequiredException"
    cloud.commit(name, "b", {"b": "b"}, start=cloud.tip(name))
    made = api.create_pull_request(title="t", targets=[{"repositoryName": name, "sourceReference": "b"}])["pullRequest"]
    case = fact("an approval rule with empty content")
    given = {**case["request"], "pullRequestId": made["pullRequestId"]}
    assert refusal(api.create_pull_request_approval_rule, **given) == told(case)


def test_git_and_the_api_see_the_same_commits_and_a_tag_is_no_branch(cloud: Cloud) -> None:
    """A clone checks out the default branch, which AWS does not promise. A stale push needs a rebase."""
    name = cloud.repository({"a": "a"})
    base = cloud.tip(name)
    cloud.commit(name, "feature", {"f": "f"}, start=base)
    folder = cloud.clone(name)
    assert cloud.git("branch", "--show-current", cwd=folder) == "main\n"
    cloud.git("tag", "-a", "-m", "One", "v1", cwd=folder)
    cloud.loop.call(cloud.client.commit, folder, "pushed", "by git")
    cloud.commit(name, "main", {"b": "b"})
    with pytest.raises(GitFailedError, match=r"! \[rejected\].*\(fetch first\)"):
        cloud.git("push", cwd=folder)
    cloud.git("pull", "--rebase", cwd=folder)
    cloud.git("push", "origin", "main", "v1", cwd=folder)
    found = cloud.api.get_file(repositoryName=name, filePath="pushed")
    assert [found["commitId"], found["blobId"]] == cloud.git("rev-parse", "HEAD", "HEAD:pushed", cwd=folder).split()
    *refused, merged = fact("a tag can be merged from")["calls"]
    for call in refused:
        given = json.loads(json.dumps(call["request"]).replace("<tip>", base))
        assert refusal(getattr(cloud.api, xform_name(call["operation"])), repositoryName=name, **given) == told(call)
    # Main has moved on since the tag, so the merge would drop its commits.
    merge = {"repositoryName": name, **merged["request"]}
    assert refusal(cloud.api.merge_branches_by_three_way, **merge)[0] == "InvalidTargetBranchException"
    cloud.git("push", "--force", "origin", f"{base}:main", cwd=folder)
    assert cloud.api.merge_branches_by_three_way(**merge)["commitId"] == cloud.tip(name)


@pytest.mark.parametrize("has_guard", [True, False])
def test_a_policy_denies_pushes_to_one_branch_and_without_its_guard_to_all(has_guard: bool, cloud: Cloud) -> None:
    """The first request of a push names no ref, so `IfExists` matches it unless `Null` excludes it."""
    name, user = cloud.repository({"a": "a"}), unique("user")
    condition = {"StringEqualsIfExists": {"codecommit:References": "refs/heads/main"}}
    condition |= {"Null": {"codecommit:References": "false"}} if has_guard else {}
    deny = {"Effect": "Deny", "Action": "codecommit:GitPush", "Resource": "*", "Condition": condition}
    key = cloud.access_key(user, {"Action": "codecommit:Git*", "Resource": "*"}, deny)
    git, folder = git_of(cloud.system.url, cloud.home / user, *key), cloud.clone(name)
    cloud.loop.call(cloud.client.commit, folder, "b", "b")
    for branch in ("main", "feature"):
        lands = has_guard and branch == "feature"
        with contextlib.nullcontext() if lands else pytest.raises(GitFailedError, match="codecommit:GitPush"):
            cloud.loop.call(git, "-C", str(folder), "push", "origin", f"HEAD:{branch}")
