"""The repositories go back to an older copy, and the bus stays: each change is repeated, or `doctor` names it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.cloud.git.cloud import Cloud, running_cloud

from sixfold.capability import Problem
from sixfold_events.types.git import GitPushed
from sixfold_functions.git import checks
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.git.review.pull_requests import find_last_pusher

pytestmark = [pytest.mark.slow, pytest.mark.integrity]


@dataclass
class Restored:
    """A system after the restore. Each repository is named after what happened to it since the backup."""

    cloud: Cloud
    commits: dict[str, str]
    pulls: dict[str, str]
    pushes: list[GitPushed]
    """The events before the restore."""

    def find_problems(self, repository: str) -> list[Problem]:
        async def check() -> list[Problem]:
            return [problem async for problem in checks.check_pushes(self.cloud.system.process)]

        return [problem for problem in self.cloud.loop.call(check) if f"'{repository}" in problem.description]

    def list_new_pushes(self, repository: str) -> list[GitPushed]:
        """Returns the events since the restore, after all missed ones are published."""
        process = self.cloud.system.process
        publisher = PushEventPublisher(GitRepositories(process.data_dir), process.require_bus(), process.clock)
        self.cloud.tip(repository)  # waits for the comparison
        self.cloud.loop.call(publisher.publish, repository)
        old_count = sum(push.repository == repository for push in self.pushes)
        return [push for push in self.cloud.events(GitPushed) if push.repository == repository][old_count:]

    def read_pull(self, repository: str) -> tuple[str, bool]:
        pull = self.cloud.api.get_pull_request(pullRequestId=self.pulls[repository])["pullRequest"]
        return pull["pullRequestStatus"], pull["pullRequestTargets"][0]["mergeMetadata"]["isMerged"]


def create_repository(cloud: Cloud, name: str) -> str:
    cloud.api.create_repository(repositoryName=name)
    files = [{"filePath": "README", "fileContent": name}]
    return str(cloud.api.create_commit(repositoryName=name, branchName="main", putFiles=files)["commitId"])


def open_pull(cloud: Cloud, name: str) -> str:
    clone = cloud.clone(name)
    cloud.loop.call(cloud.client.commit, clone, "feature", "1")
    cloud.git("push", "origin", "main:topic", cwd=clone)
    targets = [{"repositoryName": name, "sourceReference": "topic", "destinationReference": "main"}]
    return str(cloud.api.create_pull_request(title="t", targets=targets)["pullRequest"]["pullRequestId"])


def copy_objects(data_dir: Path, backup: Path, name: str) -> None:
    """A backup reads the objects after the refs, so it can have newer ones."""
    objects = f"{name}.git/objects"
    shutil.rmtree(backup / objects)
    shutil.copytree(data_dir / "git" / objects, backup / objects)


@pytest.fixture(scope="module")
def restored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Restored]:
    directory = tmp_path_factory.mktemp("recovery")
    data_dir = directory / "data"
    backup = directory / "backup"
    names = ("behind", "lost", "merged", "squashed", "proposed", "old-name", "replaced", "ahead")
    with running_cloud(Cloud, data_dir) as cloud:
        commits = {name: create_repository(cloud, name) for name in names}
        pulls = {name: open_pull(cloud, name) for name in ("merged", "squashed")}
        cloud.api.create_branch(repositoryName="behind", branchName="a", commitId=commits["behind"])
    shutil.copytree(data_dir / "git", backup)

    with running_cloud(Cloud, data_dir) as cloud:
        cloud.api.delete_branch(repositoryName="behind", branchName="a")
        cloud.api.create_branch(repositoryName="behind", branchName="a/b", commitId=commits["behind"])
        cloud.commit("behind", "main", {"file": "1"})
        commits["behind"] = cloud.commit("behind", "main", {"file": "2"})
        copy_objects(data_dir, backup, "behind")

        commits["lost: kept"] = cloud.commit("lost", "main", {"file": "1"})
        copy_objects(data_dir, backup, "lost")
        commits["lost"] = cloud.commit("lost", "main", {"file": "2"})
        cloud.clone("lost").rename(cloud.home / "lost")
        # The commit itself is restored, but not its tree.
        content = directory / "commit"
        content.write_text(cloud.git("cat-file", "commit", commits["lost"], cwd=cloud.home / "lost"))
        cloud.git("hash-object", "-w", "-t", "commit", str(content), cwd=backup / "lost.git")

        for name, number in pulls.items():
            cloud.api.merge_pull_request_by_squash(pullRequestId=number, repositoryName=name)
            commits[name] = cloud.tip(name)
        copy_objects(data_dir, backup, "merged")
        pulls["proposed"] = open_pull(cloud, "proposed")

        commits["created"] = create_repository(cloud, "created")
        cloud.clone("created").rename(cloud.home / "created")
        cloud.api.update_repository_name(oldName="old-name", newName="new-name")
        cloud.api.delete_repository(repositoryName="replaced")
        commits["replaced"] = create_repository(cloud, "replaced")

        cloud.commit("ahead", "main", {"file": "1"})
        pushes = cloud.events(GitPushed)
        shutil.copy(backup / "ahead.git/sixfold/published.json", directory)
        shutil.rmtree(backup / "ahead.git")
        shutil.copytree(data_dir / "git/ahead.git", backup / "ahead.git")
        shutil.copy(directory / "published.json", backup / "ahead.git/sixfold")
        unpublished = cloud.git("commit-tree", "-m", "m", "-p", "main", "main^{tree}", cwd=backup / "ahead.git")
        commits["ahead"] = unpublished.strip()
        cloud.git("update-ref", "refs/heads/main", commits["ahead"], cwd=backup / "ahead.git")

    shutil.rmtree(data_dir / "git")
    backup.rename(data_dir / "git")
    with running_cloud(Cloud, data_dir) as cloud:
        for name in ("lost", "created"):
            cloud.git("remote", "set-url", "origin", f"{cloud.system.url}/git/{name}", cwd=cloud.home / name)
        cloud.api.list_repositories()  # waits for the comparison
        yield Restored(cloud, commits, pulls, pushes)


def test_refs_move_forward_without_an_event_and_later_pushes_continue_their_numbers(restored: Restored) -> None:
    cloud = restored.cloud
    assert cloud.tip("behind") == restored.commits["behind"]
    assert cloud.api.list_branches(repositoryName="behind")["branches"] == ["a/b", "main"]
    assert (restored.list_new_pushes("behind"), restored.find_problems("behind")) == ([], [])
    commit = cloud.commit("behind", "main", {"file": "3"})
    [push] = restored.list_new_pushes("behind")
    assert (push.old, push.new, push.number) == (restored.commits["behind"], commit, 4)
    repositories = GitRepositories(cloud.system.data_dir)
    pusher = find_last_pusher(repositories, "behind", "refs/heads/main", restored.commits["behind"])
    assert pusher == find_last_pusher(repositories, "behind", "refs/heads/main", commit)  # so it cannot approve


def test_a_lost_push_is_named_until_its_commit_is_in_its_ref_again(restored: Restored) -> None:
    cloud = restored.cloud
    clone = cloud.home / "lost"
    assert cloud.tip("lost") == restored.commits["lost: kept"]
    [problem] = restored.find_problems("lost")
    assert f"{restored.commits['lost']}, which operator:bootstrap pushed to refs/heads/main" in problem.description
    assert "push it again" in problem.fix

    cloud.commit("lost", "main", {"other": "a colleague's"})
    cloud.git("push", "origin", "main:elsewhere", cwd=clone)
    assert restored.find_problems("lost") == [problem]
    cloud.git("pull", "--no-rebase", "--no-edit", cwd=clone)
    cloud.git("push", "origin", "main", cwd=clone)
    assert restored.find_problems("lost") == []
    assert [push.number for push in restored.list_new_pushes("lost") if push.ref == "refs/heads/main"] == [4, 5]


def test_a_merge_is_repeated_or_its_pull_request_can_be_merged_again(restored: Restored) -> None:
    cloud = restored.cloud
    assert (cloud.tip("merged"), restored.read_pull("merged")) == (restored.commits["merged"], ("CLOSED", True))
    assert restored.read_pull("squashed") == ("OPEN", False)
    [problem] = restored.find_problems("squashed")
    assert f"merge pull request {restored.pulls['squashed']} again" in problem.fix
    cloud.api.merge_pull_request_by_squash(pullRequestId=restored.pulls["squashed"], repositoryName="squashed")
    assert cloud.api.get_file(repositoryName="squashed", filePath="feature")["fileContent"] == b"1"
    assert restored.find_problems("squashed") == []


def test_a_pull_request_whose_source_is_lost_can_be_read_and_the_loss_can_be_accepted(restored: Restored) -> None:
    assert restored.read_pull("proposed") == ("CLOSED", False)
    [problem] = restored.find_problems("proposed")
    Path(problem.fix.rpartition("delete ")[2]).unlink()
    assert restored.find_problems("proposed") == []


def test_repositories_have_the_names_that_the_bus_knows(restored: Restored) -> None:
    cloud = restored.cloud
    assert cloud.tip("new-name") == restored.commits["old-name"]
    assert restored.commits["created"] in restored.find_problems("created")[0].description
    cloud.git("push", "origin", "main", cwd=cloud.home / "created")
    assert restored.find_problems("created") == []
    first, again = (push for push in cloud.events(GitPushed) if push.repository == "created")
    assert (again.repository_id, again.new, again.number) == (first.repository_id, first.new, 2)

    deleted, lost = restored.find_problems("replaced")[::-1]
    assert restored.commits["replaced"] in lost.description
    assert deleted.fix.startswith("sixfold git delete replaced-deleted-")
    cloud.api.delete_repository(repositoryName=deleted.description.split("'")[1])
    assert restored.find_problems("replaced") == [lost]


def test_a_ref_that_is_newer_than_the_bus_stays_and_is_published(restored: Restored) -> None:
    assert restored.cloud.tip("ahead") == restored.commits["ahead"]
    last = restored.list_new_pushes("ahead")[-1]
    assert (last.new, last.number, restored.find_problems("ahead")) == (restored.commits["ahead"], 3, [])
