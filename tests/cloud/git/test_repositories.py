"""The life of a repository: its default branch, its name, its packs, and working copies with submodules."""

from __future__ import annotations

import asyncio
import glob
import os
import random
import shutil
import time
from pathlib import Path

import pytest
import structlog
from tests.cloud.git import local_server
from tests.cloud.git.git_client import Git
from tests.cloud.git.test_sizes import commit, entry, write
from tests.framework.cli.commands import Sixfold
from tests.support.waiting import eventually

from sixfold.bus.base import Bus
from sixfold.clock_guard import ClockGuard
from sixfold.machine.clock import SystemClock
from sixfold_events.types.git import NO_COMMIT
from sixfold_functions.git.client import GitRepositories, RepositoryBusyError
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.storage import directory_lock, packing, working_copy
from sixfold_functions.git.storage import repositories as storage
from sixfold_functions.git.storage.errors import SubmoduleError

GATEWAY = "http://127.0.0.1:6480"


async def test_a_repository_is_renamed_and_deleted_and_its_first_branch_is_the_default(
    git: Git, url: str, directory: Path, data_dir: Path, bus: Bus, repositories: GitRepositories
) -> None:
    sixfold = Sixfold(data_dir)
    first_id = repositories.get_id("web")
    await git("push", "origin", "main:master", "main:develop", cwd=directory)
    await git("clone", f"{url}/web", "copy")
    assert (git.home / "copy" / "README.md").exists()
    await repositories.create("taken")

    def administer() -> None:
        assert sixfold.run_ok("git", "default-branch", "web") == "master\n"
        assert "branch does not exist" in sixfold.run_failing("git", "default-branch", "web", "main", code=2)
        assert sixfold.json("git", "default-branch", "web", "develop")["default_branch"] == "develop"
        assert "already exists" in sixfold.run_failing("git", "rename", "web", "taken", code=2)
        assert "a different new name" in sixfold.run_failing("git", "rename", "web", "web", code=2)
        assert "list the repositories" in sixfold.run_failing("git", "rename", "none", "shop", code=2)
        assert "list the repositories" in sixfold.run_failing("git", "delete", "none", code=2)
        sixfold.run_ok("git", "rename", "web", "shop")
        assert "add --force" in sixfold.run_failing("git", "delete", "shop", code=2)

    with structlog.testing.capture_logs():  # or the log of the gateway would be in the output
        await asyncio.to_thread(administer)
    await git("push", f"{url}/shop", ":master", cwd=directory)
    assert [event.new for _, event in await local_server.read_pushes(bus) if event.repository == "shop"] == [NO_COMMIT]
    await repositories.create("web")
    assert repositories.get_id("shop") == first_id != repositories.get_id("web")
    async with repositories.lock_for_writing("shop"):  # as a push does
        with pytest.raises(RepositoryBusyError):
            await GitRepositories(data_dir, GitSettings(wait_timeout_s=0)).delete("shop")
    await asyncio.to_thread(sixfold.run_ok, "git", "delete", "shop", "--force")
    assert sorted(os.listdir(repositories.directory)) == [".compared", "taken.git", "web.git"]


@pytest.mark.parametrize("date", [b"1313584730 +051800", b"1313584730 +05:30", b"1313584730000 +0000"])
async def test_history_with_an_old_malformed_commit_is_pushed_and_read(
    git: Git, directory: Path, repositories: GitRepositories, date: bytes
) -> None:
    local = directory / ".git"
    inner = write(local, "tree", entry(b"f", b"100644", write(local, "blob", b"old")))
    tree = write(local, "tree", entry(b"padded", b"040000", inner)).encode()
    people = b"author a <a@localhost> %s\ncommitter a <a@localhost>1313584730 +0000\n" % date
    old = write(local, "commit", b"tree %s\n%s\nOld\n" % (tree, people))
    await git("push", "origin", f"{old}:refs/heads/main", cwd=directory)
    assert repositories.file("web", old, "padded/f") == b"old"
    [commit_info] = repositories.log("web")
    assert (commit_info.commit, commit_info.subject) == (old, "Old")
    assert time.gmtime(commit_info.authored_at_ms / 1000).tm_year <= 9999


async def test_the_defaults_of_git_3_change_nothing(
    git: Git, data_dir: Path, bus: Bus, repositories: GitRepositories, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server's git is wrapped so that it has them, as far as the installed version knows them."""
    wrapper = git.home / "bin" / "git"
    wrapper.parent.mkdir()
    (git.home / "defaults").write_text("[safe]\nbareRepository = explicit\n[init]\ndefaultRefFormat = reftable\n")
    defaults = f'[ "$HOME" != {os.devnull} ] || export GIT_DEFAULT_HASH=sha256 GIT_CONFIG_GLOBAL={git.home}/defaults'
    wrapper.write_text(f'#!/bin/sh\n{defaults}\nexec {shutil.which("git")} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", str(wrapper.parent), prepend=":")
    path = await repositories.create("web")
    async with local_server.serve_git(data_dir, bus) as url:
        directory = await git.create_working_copy("work", f"{url}/git/web")
        for refspec in ("main", "main:topic", ":topic", "main:topic"):
            await git("push", "origin", refspec, cwd=directory)
    head = await git.head(directory)
    assert [event.new for _, event in await local_server.read_pushes(bus)] == [head, head, NO_COMMIT, head]
    assert list(path.glob("objects/pack/*.keep")) == []
    await packing.repack_if_needed(path, GitSettings(packs_max=0), repositories.clock_guard)
    await repositories.checkout("web", head, git.home / "build")


async def test_a_large_push_is_repacked_without_losing_an_object_or_blocking_others(
    git: Git, data_dir: Path, web: Path, bus: Bus, repositories: GitRepositories
) -> None:
    unreachable = write(web, "blob", b"a merge is about to refer to this")
    leftovers = [web / "refs" / "heads" / "main.lock", web / "objects" / "pack" / "tmp_pack_killed"]
    leftovers.append(web / "packed-refs.new")
    for file in leftovers:
        file.touch()
    for file in (*leftovers, web / "objects" / unreachable[:2] / unreachable[2:]):
        os.utime(file, (0, 0))
    ClockGuard(data_dir, SystemClock()).confirm()
    async with local_server.serve_git(data_dir, bus, settings=GitSettings(unindexed_bytes_max=50_000)) as url:
        directory = await git.create_working_copy("work", f"{url}/git/web")
        head = await git.commit(directory, "large", random.Random(3).randbytes(100_000))
        await git("push", "origin", "main", cwd=directory)
        await eventually((web / "packed-refs").exists, "the repack has reached its last step")
        assert len(glob.glob(f"{web}/objects/pack/*.bitmap")) == 1
        assert (web / "objects/info/commit-graph").exists()
        await repositories.run("web", "cat-file", "-e", unreachable)
        async with directory_lock.try_lock(web / "objects", exclusive=True, timeout_s=100) as is_locked:
            assert is_locked
            assert [file for file in leftovers if file.exists()] == []  # only now: the repack locks refs too
            await git("push", "origin", "main:topic", cwd=directory)
            await repositories.checkout("web", head, git.home / "build", shared=False)
    assert (git.home / "build" / "large").stat().st_size == 100_000


async def test_a_step_of_the_clock_removes_no_lock_of_a_running_git(
    git: Git, data_dir: Path, web: Path, bus: Bus
) -> None:
    lock_files = [web / "packed-refs.lock", web / "packed-refs.new"]
    for file in lock_files:
        file.touch()
        os.utime(file, (0, 0))  # as after a step forward
    async with local_server.serve_git(data_dir, bus) as url:
        directory = await git.create_working_copy("work", f"{url}/git/web")
        await git("push", "origin", "main", cwd=directory)
    assert all(file.exists() for file in lock_files)


async def test_changed_paths_are_listed_up_to_a_limit(
    web: Path, repositories: GitRepositories, monkeypatch: pytest.MonkeyPatch
) -> None:
    blob = write(web, "blob", b"")
    old, new = (commit(web, write(web, "tree", entry(name, b"100644", blob))) for name in (b"a", "ü".encode()))
    assert await repositories.list_changed_paths("web", old, new) == ["a", "ü"]
    assert await repositories.list_changed_paths("web", NO_COMMIT, old) == ["a"]
    monkeypatch.setattr(storage, "CHANGED_PATHS_BYTES_MAX", 3)
    assert await repositories.list_changed_paths("web", old, new) is None


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("../library.git", "library"),
        ("../../v1/repos/library", "library"),
        (f"{GATEWAY}/git/library/", "library"),
        ("http://localhost:6480/v1/repos/library.git", "library"),
        ("ssh://git@127.0.0.1:6422/git/library", "library"),
        ("http://127.0.0.1:1/git/library", None),
        ("https://example.org/git/library", None),
        ("../../../etc/library", None),
        ("/git/library", None),
        ("http://[", None),
    ],
)
def test_the_url_of_a_submodule_names_a_repository_here_or_none(url: str, name: str | None) -> None:
    assert working_copy.parse_submodule_url(url, "web", [GATEWAY, "ssh://git@127.0.0.1:6422"]) == name


async def test_submodules_on_this_server_are_checked_out_if_they_may_be_read(
    data_dir: Path, repositories: GitRepositories, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def create_repository(name: str, **submodules: tuple[str, str]) -> str:
        path = await repositories.create(name)
        gitmodules = "".join(
            f'[submodule "{key}"]\npath = {key}\nurl = {url}\n' for key, (url, _) in submodules.items()
        )
        links = b"".join(entry(key.encode(), b"160000", oid) for key, (_, oid) in submodules.items())
        return commit(
            path,
            write(path, "tree", entry(b".gitmodules", b"100644", write(path, "blob", gitmodules.encode())) + links),
        )

    (data_dir / "gateway.json").write_text(f'{{"url": "{GATEWAY}"}}')
    library = await create_repository(
        "library",
        far=("https://example.org/far", "1" * 40),
        icons=(f"{GATEWAY}/git/icons", await create_repository("icons")),
    )
    head = await create_repository("web", vendor=("../library.git", library))
    readable = {"library", "icons"}

    async def may_read(name: str) -> bool:
        return name in readable

    assert await repositories.checkout("web", head, tmp_path / "plain") == ["vendor"]
    empty = await repositories.checkout("web", head, tmp_path / "whole", shared=False, submodules=may_read)
    assert empty == ["vendor/far"]
    assert (tmp_path / "whole" / "vendor" / "icons" / ".gitmodules").exists()
    readable.remove("icons")
    with pytest.raises(SubmoduleError, match="repository 'icons' may not be read"):
        await repositories.checkout("web", head, tmp_path / "rejected", submodules=may_read)
    assert os.listdir(tmp_path / "rejected" / "vendor" / "icons") == []
    monkeypatch.setattr(working_copy, "SUBMODULE_DEPTH_MAX", 1)
    with pytest.raises(SubmoduleError, match="use fewer"):
        await repositories.checkout("web", head, tmp_path / "deep", submodules=may_read)
