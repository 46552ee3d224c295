"""Whose name and which messages the commits of the API have."""

from __future__ import annotations

import pytest
from tests.cloud.git.cloud import Cloud
from tests.cloud.git.test_review import ALL, create_user

BEN = "Co-authored-by: Ben Roe <ben@example.org>"
CY = "Co-authored-by: Cy <cy@example.org>"


@pytest.mark.parametrize("has_own_message", [False, True])
def test_a_squash_merge_keeps_the_authors_and_their_messages(cloud: Cloud, *, has_own_message: bool) -> None:
    name = cloud.create_repository({"file": "0"})
    ann = create_user(cloud, ALL)
    merger = create_user(cloud, ALL)
    cloud.api.create_branch(repositoryName=name, branchName="topic", commitId=cloud.tip(name))
    commits = [("Ben Roe", "ben", f"Add it\n\nBecause.\n\n{CY}\n"), ("Ann Lee", ann.name, f"Fix it\n\n{BEN}")]
    for author, mailbox, message in commits:
        cloud.api.create_commit(
            repositoryName=name,
            branchName="topic",
            parentCommitId=cloud.tip(name, "topic"),
            putFiles=[{"filePath": "file", "fileContent": author}],
            authorName=author,
            email=f"{mailbox}@example.org",
            commitMessage=message,
        )
    target = {"repositoryName": name, "sourceReference": "topic"}
    number = ann.api.create_pull_request(title="Feature", targets=[target])["pullRequest"]["pullRequestId"]
    options = ["--message", "Mine"] if has_own_message else []
    code, output = merger.run_command("pr", "merge", number, "--squash", "--repository", name, *options)
    assert code == 0, output
    commit = cloud.api.get_commit(repositoryName=name, commitId=cloud.tip(name))["commit"]
    assert (commit["author"]["name"], commit["author"]["email"]) == ("Ann Lee", f"{ann.name}@example.org")
    assert commit["committer"]["email"] == f"{merger.name}@noreply.invalid"
    combined = f"Feature (#{number})\n\n* Add it\n\nBecause.\n\n* Fix it\n\n{BEN}\n{CY}\n"
    assert commit["message"] == ("Mine" if has_own_message else combined)
