"""A repository arrives with all its LFS objects, or not at all. With the real git and git-lfs."""

from __future__ import annotations

import functools
import hashlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from tests.cloud.git.cloud import Cloud
from tests.cloud.git.git_client import Git, GitFailedError
from tests.support.pages import ROOT, Page

from sixfold_events.types.git import GitPushed
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.commits import lfs_check

pytestmark = pytest.mark.slow

TRACKED = "*.bin filter=lfs diff=lfs merge=lfs -text\n"
ELSEWHERE = "[lfs]\n\turl = https://lfs.example.com/shop\n"
POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{hashlib.sha256(b'lost').hexdigest()}\nsize 4\n"
HISTORIES: dict[str, tuple[bool, list[dict[str, str]]]] = {
    # Whether it is accepted, and the files that each commit writes.
    "tracked": (False, [{".gitattributes": TRACKED, "a b/ü.bin": POINTER}]),
    "tracked in a directory": (False, [{"a/.gitattributes": TRACKED, "a/b.bin": POINTER, "b.bin": POINTER}]),
    "only in an old commit": (False, [{".gitattributes": TRACKED, "a.bin": POINTER}, {"a.bin": ""}]),
    "tracked later": (False, [{"a.bin": POINTER}, {".gitattributes": TRACKED}]),
    "not tracked": (True, [{".gitattributes": TRACKED, "sample.txt": POINTER}]),
    "on another server": (True, [{".gitattributes": TRACKED, "a.bin": POINTER}, {".lfsconfig": ELSEWHERE}]),
    "no longer on another server": (
        False,
        [{".gitattributes": TRACKED, "a.bin": POINTER, ".lfsconfig": ELSEWHERE}, {".lfsconfig": "[lfs]\nbatch = 1\n"}],
    ),
}


@pytest.mark.parametrize("history", HISTORIES)
async def test_a_push_is_rejected_if_it_needs_an_lfs_object_that_is_missing(
    git: Git, directory: Path, web: Path, history: str
) -> None:
    is_accepted, commits = HISTORIES[history]
    for files in commits:
        for path, text in files.items():
            (directory / path).parent.mkdir(exist_ok=True)
            (directory / path).write_text(text)
        await git.commit(directory, "README.md", repr(files))
    if is_accepted:
        await git("push", "origin", "main", cwd=directory)
        return
    with pytest.raises(GitFailedError, match=r"\.bin' in commit .* `git lfs push --all"):
        await git("push", "origin", "main", "main:refs/tags/v1", cwd=directory)
    assert await git("cat-file", "--batch-all-objects", "--batch-check", cwd=web) == ""


async def test_a_pointer_is_noticed_in_a_delta(git: Git, directory: Path) -> None:
    await git.commit(directory, "a.bin", f"{POINTER}and enough text to be too large for a pointer\n")
    await git.commit(directory, "a.bin", POINTER)
    blob = (await git("rev-parse", "HEAD:a.bin", cwd=directory)).strip()
    for setting in ("true", "false"):  # the two ways in which a delta names its base
        await git("-c", f"repack.useDeltaBaseOffset={setting}", "repack", "-adf", cwd=directory)
        assert set(await git("cat-file", "--batch-all-objects", "--batch-check=%(deltabase)", cwd=directory)) > {*"0\n"}
        assert list(lfs_check._list_candidates(directory / ".git" / "objects")) == [blob]


def test_the_api_makes_no_commit_whose_lfs_object_is_missing(cloud: Cloud) -> None:
    name = cloud.create_repository({".gitattributes": TRACKED, "sample.txt": POINTER, "a.bin": "0"})
    base = cloud.tip(name)
    cloud.commit(name, "topic", {"a.bin": "1"}, start=base)
    tip = cloud.commit(name, "main", {"a.bin": "2"})
    with pytest.raises(ClientError, match="git lfs push --all"):
        cloud.commit(name, "main", {"b.bin": POINTER})
    replacement = {"filePath": "a.bin", "replacementType": "USE_NEW_CONTENT", "content": POINTER}
    with pytest.raises(ClientError, match="git lfs push --all"):
        cloud.api.merge_branches_by_three_way(
            repositoryName=name,
            sourceCommitSpecifier="topic",
            destinationCommitSpecifier="main",
            conflictResolution={"replaceContents": [replacement]},
        )
    assert cloud.tip(name) == tip


def run_script(cloud: Cloud, directory: Path, script: str) -> str:
    """Runs shell commands as the operator, and returns their standard error."""
    identity = {f"GIT_{role}_{part}": "ada" for role in ("AUTHOR", "COMMITTER") for part in ("NAME", "EMAIL")}
    environment = {
        **identity,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOME": str(directory),
        "GIT_CONFIG_NOSYSTEM": "1",
        "SIXFOLD_DATA_DIR": str(cloud.system.data_dir),
    }
    argv = ["bash", "-euo", "pipefail", "-c", script]
    result = subprocess.run(argv, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stderr


@pytest.mark.needs("git-lfs")
@pytest.mark.integrity
def test_the_commands_of_the_page_move_a_repository(cloud: Cloud, tmp_path: Path) -> None:
    run = functools.partial(run_script, cloud, tmp_path)
    old_url = f"file://{tmp_path}/old.git"
    run(f"""
        git init --bare --initial-branch=trunk old.git; git clone {old_url} work; cd work; git checkout -B trunk
        git lfs install; git lfs track '*.bin'
        for n in 8 9 10 11; do printf $n > a.bin; git add .; git commit -m $n; git tag v1.$n; done
        git branch master; git push --mirror
    """)
    blocks = Page(ROOT / "docs/services/move-a-repository.md").blocks
    output = run("\n".join(block.text for block in blocks).replace("https://git.example.com/team/shop.git", old_url))
    assert "no pipeline or trigger starts for v1.11, v1.10, v1.9, v1.8" in output
    assert "sixfold pipeline run shop --ref v1.11" in output
    pushes = [push for push in cloud.events(GitPushed) if push.repository == "shop"]
    assert [push.ref for push in pushes if not push.is_bulk] == ["refs/heads/master", "refs/heads/trunk"]
    assert all("ci.skip" in push.options for push in pushes)
    repositories = GitRepositories(cloud.system.data_dir)
    for content in (b"8", b"9", b"10", b"11"):
        assert repositories.lfs.has(repositories.path("shop"), hashlib.sha256(content).hexdigest(), len(content))


def test_a_mirror_of_a_working_copy_says_how_to_push_its_branches(cloud: Cloud, tmp_path: Path) -> None:
    output = run_script(
        cloud,
        tmp_path,
        """
        git init --initial-branch=main old; git -C old commit --allow-empty -m one; git -C old branch topic/a
        git clone old work; cd work; sixfold git create copy; sixfold git setup . --remote copy
        git push --mirror sixfold
    """,
    )
    assert "are not branches, and a clone does not get them: origin/topic/a." in output
    command = output.partition("as branches, run: ")[2].splitlines()[0].replace("REMOTE", "sixfold")
    assert "not branches" not in run_script(cloud, tmp_path / "work", command)
    refs = GitRepositories(cloud.system.data_dir).list_refs("copy")
    assert [ref for ref in refs if ref.startswith("refs/heads/")] == ["refs/heads/main", "refs/heads/topic/a"]
