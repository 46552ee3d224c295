"""`sixfold git …` as it is typed, and the real git configured by it."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest
import structlog.testing
from tests.cloud.deploy.local_system import write_files
from tests.cloud.git import test_sizes
from tests.cloud.git.cloud import Cloud
from tests.framework.cli.commands import Sixfold
from tests.support import projects

from sixfold.errors import SixfoldError
from sixfold.network import credentials
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.git import catalog
from sixfold_functions.git.model.entries import PULL_REQUESTS
from sixfold_functions.git.storage.repositories import GitRepositories

URL = "http://127.0.0.1:6480"


@pytest.fixture
def sixfold(data_dir: Path) -> Sixfold:
    """Commands on a data directory on which a gateway was started."""
    credentials.bootstrap(data_dir)
    (data_dir / "gateway.json").write_text(f'{{"url": "{URL}"}}')
    return Sixfold(data_dir)


def test_a_repository_is_created_once_and_listed(sixfold: Sixfold) -> None:
    expected = {"name": "web", "clone_url": f"{URL}/git/web"}
    assert sixfold.json("git", "create", "web")["clone_url"] == expected["clone_url"]
    assert "already exists" in sixfold.run_failing("git", "create", "web", code=2)
    assert "InvalidRepositoryNameException" in sixfold.run_failing("git", "create", "../web", code=2)
    assert sixfold.json("git", "list") == [{**expected, "refs": {}}]
    assert "(empty)" in sixfold.run_ok("git", "list")
    assert GitRepositories(sixfold.data_dir).log("web") == []


def test_each_changing_command_leaves_an_audit_record(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    sixfold = Sixfold(cloud.system.data_dir)
    name = cloud.create_repository({"README.md": "text"})
    commit = cloud.commit(name, "topic", {"new.md": "text"}, start=cloud.tip(name))
    number = str(len(cloud.loop.call(catalog.STORE.read, cloud.system.process)[PULL_REQUESTS]) + 1)
    cases = [
        ("git create draft --branch trunk --fast-forward-only", "CreateRepository", {"defaultBranchName": "trunk"}),
        ("git rename draft notes", "UpdateRepositoryName", {"newName": "notes"}),
        ("git archive notes", "ArchiveRepository", {"repositoryName": "notes"}),
        ("git archive --undo notes", "UnarchiveRepository", {"repositoryName": "notes"}),
        ("git delete notes", "DeleteRepository", {"repositoryName": "notes"}),
        (f"git protections create {name} main", "PutProtection", {"pattern": "refs/heads/main"}),
        (f"git protections delete {name} main", "DeleteProtection", {"pattern": "refs/heads/main"}),
        (f"git status {name} {commit} --set success", "PostCommitStatus", {"commitId": commit}),
        (f"pr create --repository {name} --from topic", "CreatePullRequest", {"pullRequestId": number}),
        (f"pr comment {number} --repository {name} -m why", "PostCommentForPullRequest", {"pullRequestId": number}),
        (f"pr merge {number} --repository {name}", "MergePullRequestByThreeWay", {"pullRequestId": number}),
        (f"git default-branch {name} topic", "UpdateDefaultBranch", {"defaultBranchName": "topic"}),
    ]
    for line, action, parameters in cases:
        count = len(cloud.events(IamCallRecorded))
        with structlog.testing.capture_logs():  # or the log of the gateway would be in the output
            sixfold.run_ok(*line.split())
        records = cloud.events(IamCallRecorded)[count:]
        assert [(record.action, record.error_code) for record in records] == [(action, "")], line
        assert parameters.items() <= records[0].parameters.items(), line


def test_a_short_commit_id_means_its_commit_and_a_branch_cannot_stand_in_for_it(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    sixfold = Sixfold(cloud.system.data_dir)
    name = cloud.create_repository({"README.md": "text"})
    commit = cloud.tip(name)
    short_id = commit[:12]
    repositories = GitRepositories(sixfold.data_dir)
    lookups = [("git", "status", name), ("git", "status", "--set", "success", name)]
    with structlog.testing.capture_logs():
        assert repositories.log(name, short_id)[0].commit == sixfold.json(*lookups[0], short_id)["sha"] == commit
        sixfold.run_ok(*lookups[1], short_id)
        assert sixfold.json(*lookups[0], commit)["state"] == "success"
        assert cloud.api.get_folder(repositoryName=name, commitSpecifier=short_id, folderPath="/")["commitId"] == commit
        other = cloud.commit(name, short_id, {"README.md": "unreviewed"}, start=commit)
        with pytest.raises(SixfoldError, match="is ambiguous"):
            repositories.log(name, short_id)
        for arguments in lookups:
            result = sixfold.run(*arguments, short_id)
            assert (bool(result.returncode), "is ambiguous" in " ".join(result.stderr.split())) == (True, True)
        with pytest.raises(cloud.api.exceptions.InvalidCommitException, match=f"refs/heads/{short_id}"):
            cloud.api.get_folder(repositoryName=name, commitSpecifier=short_id, folderPath="/")
        cloud.api.create_branch(repositoryName=name, branchName="0" * 12, commitId=other)
        for branch in (f"refs/heads/{short_id}", "0" * 12):
            assert repositories.log(name, branch)[0].commit == other


def test_digits_with_which_two_commits_start_are_rejected(sixfold: Sixfold) -> None:
    sixfold.run_ok("git", "create", "web")
    (repository,) = (sixfold.data_dir / "git").glob("web*")
    tree = test_sizes.write(repository, "tree", b"")
    head = f"tree {tree}\nauthor A <a@example.org> 0 +0000\ncommitter A <a@example.org> 0 +0000\n\n"
    first, second = (test_sizes.write(repository, "commit", f"{head}{number}".encode()) for number in (19091, 24101))
    assert first[:7] == second[:7]
    repositories = GitRepositories(sixfold.data_dir)
    with pytest.raises(SixfoldError, match="is ambiguous"):
        repositories.log("web", first[:7])
    assert repositories.log("web", second[:12])[0].commit == second


def test_a_pull_request_is_shown_with_its_text_escaped(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    sixfold = Sixfold(cloud.system.data_dir)
    name = cloud.create_repository({"README.md": "text"})
    cloud.commit(name, "topic", {"new.md": "added\n"}, start=cloud.tip(name))
    with structlog.testing.capture_logs():
        pull = sixfold.json("pr", "create", "--repository", name, "--from", "topic", "--title", "[/x]")
        selector = (pull["pullRequestId"], "--repository", name)
        sixfold.run_ok("pr", "comment", *selector, "-m", "[/y]", "--file", "new.md", "--line", "1")
        sixfold.run_ok("git", "protections", "create", name, "main", "--check", "ci")
        details = sixfold.run_ok("pr", "show", *selector)
        assert all(text in details for text in ("[/x] (topic into main)", "new.md:1", "[/y]", "check ci", "missing"))
        assert "[/x]" in sixfold.run_ok("pr", "list", "--repository", name)
        assert "+added\n" in sixfold.json("pr", "diff", *selector)["patch"]
        assert sixfold.run_ok("pr", "close", *selector) == f"Closed #{selector[0]} [/x] (topic into main)\n"


def test_the_list_shows_the_default_branch_first_and_counts_those_left_out(sixfold: Sixfold) -> None:
    sixfold.run_ok("git", "create", "web")
    (repository,) = (sixfold.data_dir / "git").glob("web*")
    commit = test_sizes.commit(repository, test_sizes.write(repository, "tree", b""), b"One")
    for branch in (*"abcdef", "main"):
        (repository / "refs" / "heads" / branch).write_text(f"{commit}\n")
    assert "main, a, b, c, d and 2 more" in sixfold.run_ok("git", "list")


def test_a_commit_subject_cannot_control_the_terminal(
    cloud: Cloud, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The subject is the default title of a pull request."""
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    sixfold = Sixfold(cloud.system.data_dir)
    name = cloud.create_repository({"README.md": "text"})
    branch = {"repositoryName": name, "branchName": "topic"}
    cloud.api.create_branch(**branch, commitId=cloud.tip(name))
    files = [{"filePath": "new.md", "fileContent": b"added"}]
    cloud.api.create_commit(**branch, parentCommitId=cloud.tip(name), putFiles=files, commitMessage="[/x]\x1b[1m")
    repository = GitRepositories(sixfold.data_dir).path(name)
    subprocess.run(["git", "clone", "--quiet", "--branch", "topic", repository, tmp_path / "copy"], check=True)
    monkeypatch.chdir(tmp_path / "copy")
    subprocess.run(["git", "remote", "set-url", "origin", f"{cloud.system.url}/git/{name}"], check=True)
    with structlog.testing.capture_logs():
        assert "[/x]\\u001b[1m" in sixfold.run_ok("pr", "create")
        assert "[/x]\\u001b[1m" in sixfold.run_ok("pr", "list", "--repository", name)


def test_git_finds_the_credential_by_what_setup_configures(sixfold: Sixfold, tmp_path: Path) -> None:
    directory = tmp_path / "with space"
    (tmp_path / ".gitconfig").write_text('[credential]\n\thelper = "!echo username=thief; echo password=own; :"\n')
    subprocess.run(["git", "init", "--quiet", str(directory)], check=True)
    for _ in range(2):
        report = sixfold.json("git", "setup", str(directory), "--remote", "web")
    assert (report["directory"], report["remote"]) == (str(directory), f"{URL}/git/web")
    printed = sixfold.run_ok("git", "setup", "--remote", "web").splitlines()
    assert [shlex.join(args) for args in report["commands"]] == printed

    def git(*args: str, text: str = "") -> str:
        home = {"PATH": "/usr/bin:/bin", "HOME": str(tmp_path), "GIT_TERMINAL_PROMPT": "0"}
        return subprocess.run(
            ["git", "-C", str(directory), *args], input=text, stdout=subprocess.PIPE, text=True, check=True, env=home
        ).stdout

    assert git("remote", "get-url", "sixfold") == f"{URL}/git/web\n"
    credential = git("credential", "fill", text="protocol=http\nhost=127.0.0.1:6480\npath=git/web\n\n")
    assert "username=bootstrap\n" in credential
    assert credentials.read_token(sixfold.data_dir / "credentials" / "bootstrap.token") not in credential


def test_a_repository_is_created_from_a_directory_or_a_working_copy(cloud: Cloud, tmp_path: Path) -> None:
    sixfold = Sixfold(cloud.system.data_dir)
    directory = write_files(tmp_path / "site", {"index.html": "one", ".gitignore": ".env", ".env": "secret"})
    with structlog.testing.capture_logs():
        first = sixfold.json("git", "create", "from-files", "--directory", str(directory), "--branch", "trunk")
        (directory / "index.html").write_text("two")
        second = sixfold.run_ok("git", "create", "from-copy", "--directory", str(directory))
    assert cloud.tip("from-files", "trunk") == cloud.tip("from-copy") == first["commit"]
    assert cloud.git("ls-files", cwd=cloud.clone("from-files")).split() == [".gitignore", "index.html"]
    assert "that are not committed" in " ".join(second.split())


@pytest.mark.parametrize("is_added", [False, True])
def test_private_files_are_in_neither_the_first_commit_nor_the_next(
    cloud: Cloud, tmp_path: Path, is_added: bool
) -> None:
    directory = write_files(tmp_path / "site", dict.fromkeys([*projects.PRIVATE, *projects.PUBLIC], ""))
    if is_added:
        cloud.git("init", cwd=directory)
        cloud.git("add", "--all", cwd=directory)
    name = f"private-{is_added}"
    with structlog.testing.capture_logs():
        completed = Sixfold(cloud.system.data_dir).run("git", "create", name, "--directory", str(directory))
    assert projects.LEFT_OUT in completed.stderr
    assert set(cloud.git("ls-files", cwd=cloud.clone(name)).splitlines()) == projects.PUBLIC
    assert cloud.git("add", "--all", "--dry-run", cwd=directory).strip() == ""


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({}, "expected a directory"),
        ({".gitignore": "*"}, "expected files to commit"),
        ({".env": "", ".sixfold/kms/root": "key"}, "expected files to commit"),
        ({"HEAD": "ref: refs/heads/main\n", "objects/a": "", "refs/a": ""}, "found a bare repository"),
    ],
)
def test_a_directory_that_cannot_be_pushed_creates_no_repository(
    sixfold: Sixfold, tmp_path: Path, files: dict[str, str], message: str
) -> None:
    directory = write_files(tmp_path / "site", files)
    assert message in sixfold.run_failing("git", "create", "web", "--directory", str(directory), code=2)
    assert sixfold.json("git", "list") == []
