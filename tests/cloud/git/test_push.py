"""What a real git sees, and what the log then holds: pushes."""

from __future__ import annotations

import asyncio
import dataclasses
import re
from pathlib import Path

import pytest
from tests.cloud.git import local_server
from tests.cloud.git.git_client import Git, GitFailedError
from tests.cloud.git.test_sizes import commit, entry, write

from sixfold.bus.base import Bus
from sixfold_events.types.git import NO_COMMIT
from sixfold_functions.git import credential_helper
from sixfold_functions.git.client import GitRepositories


async def read_updates(bus: Bus) -> list[tuple[str, str, str]]:
    return [(event.ref, event.old, event.new) for _, event in await local_server.read_pushes(bus)]


async def test_a_clone_can_be_shallow_and_the_log_starts_with_the_newest_commit(
    git: Git, url: str, directory: Path, repositories: GitRepositories
) -> None:
    """With the operator's credential helper."""
    git = dataclasses.replace(git, helper=True)
    first = await git.head(directory)
    head = await git.commit(directory, "file", "1")
    await git("push", "origin", "main", cwd=directory)
    await git("clone", "--quiet", "--depth=1", "--filter=blob:none", f"{url}/web", "copy")
    assert (git.home / "copy" / "file").read_text() == "1"
    assert (await git("rev-list", "HEAD", cwd=git.home / "copy")).split() == [head]
    assert [commit_info.commit for commit_info in repositories.log("web")] == [head, first]


async def test_each_ref_of_a_push_is_an_event(git: Git, directory: Path, bus: Bus) -> None:
    head = await git.head(directory)
    names = [f"refs/heads/b{index}" for index in range(250)] + ["refs/tags/v1"]
    await git("push", "--quiet", "origin", *(f"HEAD:{name}" for name in names), cwd=directory)
    assert sorted(await read_updates(bus)) == sorted((name, NO_COMMIT, head) for name in names)
    await git("push", "--quiet", "origin", ":refs/heads/b7", ":refs/tags/v1", cwd=directory)
    assert sorted((await read_updates(bus))[251:]) == [
        ("refs/heads/b7", head, NO_COMMIT),
        ("refs/tags/v1", head, NO_COMMIT),
    ]
    await git("push", "--quiet", "origin", "HEAD:refs/heads/b7", cwd=directory)
    assert (await read_updates(bus))[253:] == [("refs/heads/b7", NO_COMMIT, head)]
    assert len({identifier for identifier, _ in await local_server.read_pushes(bus)}) == 254


async def test_a_repository_for_fast_forwards_only_rejects_forced_pushes_and_deletions(
    git: Git, url: str, bus: Bus, repositories: GitRepositories
) -> None:
    await repositories.create("web", fast_forward_only=True)
    directory = await git.create_working_copy("work", f"{url}/web")
    head = await git.commit(directory, "file", "1\n")
    await git("push", "--quiet", "origin", "main", "main:other", cwd=directory)
    for refspec, reason in (("+HEAD~1:main", "non-fast-forward"), (":other", "deletion prohibited")):
        with pytest.raises(GitFailedError, match=reason):
            await git("push", "origin", refspec, cwd=directory)
    assert (list(repositories.list_refs("web").values()), len(await read_updates(bus))) == ([head, head], 2)


async def test_a_name_that_leads_elsewhere_is_rejected(git: Git, url: str) -> None:
    for name in ("..%2f..%2fetc", "%2e%2e", "-x", ".hidden", "a%00b"):
        with pytest.raises(GitFailedError):
            await git("ls-remote", f"{url}/{name}")


async def test_too_long_a_name_of_a_branch_is_rejected(git: Git, directory: Path) -> None:
    with pytest.raises(GitFailedError, match="expected a valid name of a ref"):
        await git("push", "origin", f"main:{'x' * 251}", cwd=directory)


@pytest.mark.usefixtures("web")
async def test_a_wrong_or_missing_credential_is_rejected(git: Git, url: str) -> None:
    unauthenticated = Git(git.home, git.home / "elsewhere", helper=True)
    with pytest.raises(GitFailedError, match=r"could not read Username|Authentication failed"):
        await unauthenticated("ls-remote", f"{url}/web")
    wrong = url.replace("http://", "http://sixfold:wrong@")
    with pytest.raises(GitFailedError, match="Authentication failed"):
        await unauthenticated("ls-remote", f"{wrong}/web")


async def test_of_concurrent_pushes_to_a_branch_one_succeeds(
    git: Git, directory: Path, bus: Bus, repositories: GitRepositories
) -> None:
    await git("push", "--quiet", "origin", "main", cwd=directory)
    base = await git.head(directory)
    heads = [
        (await git("commit-tree", "-p", base, "-m", message, "HEAD^{tree}", cwd=directory)).strip()
        for message in "123456"
    ]
    pushes = [git("push", "origin", f"{head}:main", cwd=directory) for head in heads]
    results = await asyncio.gather(*pushes, return_exceptions=True)
    (winner,) = [head for head, result in zip(heads, results, strict=True) if isinstance(result, str)]
    assert repositories.list_refs("web") == {"refs/heads/main": winner}
    assert (await read_updates(bus))[1:] == [("refs/heads/main", base, winner)]
    for result in results:
        assert isinstance(result, str) or re.search("rejected|failed to (push|update)", str(result))


async def test_concurrent_pushes_to_many_branches_all_succeed(git: Git, directory: Path, bus: Bus) -> None:
    """More than run at once."""
    names = [f"refs/heads/b{index}" for index in range(8)]
    await asyncio.gather(*(git("push", "--quiet", "origin", f"HEAD:{name}", cwd=directory) for name in names))
    head = await git.head(directory)
    assert sorted(await read_updates(bus)) == [(name, NO_COMMIT, head) for name in names]


async def test_a_broken_object_is_rejected(git: Git, directory: Path, repositories: GitRepositories) -> None:
    """A tree with a path that git refuses to check out."""
    local = directory / ".git"
    evil = commit(local, write(local, "tree", entry(b".git", b"100644", write(local, "blob", b""))))
    with pytest.raises(GitFailedError, match=r"hasDotgit|fsck|unpacker error"):
        await git("push", "origin", f"{evil}:refs/heads/evil", cwd=directory)
    assert repositories.list_refs("web") == {}


async def test_a_hook_in_the_repository_does_not_run(git: Git, directory: Path, web: Path) -> None:
    hook = web / "hooks" / "post-receive"
    mark = web / "ran"
    hook.parent.mkdir()
    hook.write_text(f"#!/bin/sh\ntouch {mark}\n")
    hook.chmod(0o755)
    await git("push", "--quiet", "origin", "main", cwd=directory)
    assert not mark.exists()


def test_the_helper_signs_for_the_gateway_alone(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("abc\ntoken\n")
    valid_lines = ["protocol=http\n", "host=127.0.0.1:6480\n", "path=git/web\n", "\n"]
    helper_args = ("http://127.0.0.1:6480", "AKIA", str(secret))
    response = credential_helper.respond(*helper_args, valid_lines, 1_800_000_000)
    assert response.startswith("username=AKIA%token\npassword=20270115T080000Z")
    assert "abc" not in response.partition("Z")[0]
    for line in ("protocol=https\n", "host=127.0.0.1:1\n", "host=127.0.0.1:6480.example.org\n"):
        invalid_lines = [
            line if valid_line.partition("=")[0] == line.partition("=")[0] else valid_line for valid_line in valid_lines
        ]
        assert credential_helper.respond(*helper_args, invalid_lines, 1_800_000_000) == ""
    assert credential_helper.respond(*helper_args, [], 1_800_000_000) == ""
