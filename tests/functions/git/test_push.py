"""What a real git sees, and what the log then holds: pushes."""

from __future__ import annotations

import asyncio
import dataclasses
import re
from pathlib import Path

import pytest
from tests.functions.git import local_server
from tests.functions.git.git_client import Git, GitFailedError

from sixfold.bus.base import Bus
from sixfold_events.types.git import NO_COMMIT
from sixfold_functions.git import credential_helper
from sixfold_functions.git.client import GitRepositories


async def moves(bus: Bus) -> list[tuple[str, str, str]]:
    return [(event.ref, event.old, event.new) for _, event in await local_server.pushed(bus)]


async def test_a_clone_gives_back_what_was_pushed(
    git: Git, url: str, folder: Path, bus: Bus, repositories: GitRepositories
) -> None:
    """With the credential helper."""
    git = dataclasses.replace(git, helper=True)
    head = await git.commit(folder, "src/app.py", "print('hello')\n")
    await git("push", "origin", "main", cwd=folder)
    await git("clone", "--quiet", f"{url}/web", "copy")
    assert (git.home / "copy" / "src" / "app.py").read_text() == "print('hello')\n"
    assert repositories.refs("web") == {"refs/heads/main": head}
    assert repositories.file("web", head, "src/app.py") == b"print('hello')\n"
    assert repositories.log("web")[0].commit == head
    await git("push", "origin", "main", cwd=folder)  # changes nothing, so it is no event
    ((_, event),) = await local_server.pushed(bus)
    assert (event.repository, event.ref, event.old, event.new) == ("web", "refs/heads/main", NO_COMMIT, head)
    assert event.pusher == "operator:bootstrap"


@pytest.mark.parametrize("version", ["0", "1", "2"])
async def test_every_version_of_the_protocol_is_spoken(git: Git, url: str, folder: Path, version: str) -> None:
    for number in range(5):
        await git.commit(folder, "file", f"{number}\n")
    chosen = ("-c", f"protocol.version={version}")
    await git(*chosen, "push", "--quiet", "origin", "main", cwd=folder)
    trace = await git(*chosen, "clone", f"{url}/web.git", "copy", env={"GIT_TRACE_PACKET": "1"})
    assert ("clone< version 2" in trace) == (version == "2")
    await git(*chosen, "clone", "--quiet", "--depth=1", f"{url}/web", "shallow")
    assert (await git("rev-list", "--count", "HEAD", cwd=git.home / "shallow")).strip() == "1"
    await git(*chosen, "fetch", "--quiet", "--unshallow", cwd=git.home / "shallow")
    assert (await git("rev-list", "--count", "HEAD", cwd=git.home / "shallow")).strip() == "6"
    await git(*chosen, "clone", "--quiet", "--filter=blob:none", f"{url}/web", "partial")
    assert (git.home / "partial" / "file").read_text() == "4\n"
    head = await git.commit(folder, "file", "more\n")
    await git(*chosen, "push", "--quiet", "origin", "main", cwd=folder)
    await git(*chosen, "pull", "--quiet", cwd=git.home / "copy")
    assert await git.head(git.home / "copy") == head


async def test_each_ref_of_a_push_is_an_event(git: Git, folder: Path, bus: Bus) -> None:
    head = await git.head(folder)
    names = [f"refs/heads/b{number}" for number in range(250)] + ["refs/tags/v1"]
    await git("push", "--quiet", "origin", *(f"HEAD:{name}" for name in names), cwd=folder)
    assert sorted(await moves(bus)) == sorted((name, NO_COMMIT, head) for name in names)
    await git("push", "--quiet", "origin", ":refs/heads/b7", ":refs/tags/v1", cwd=folder)
    assert sorted((await moves(bus))[251:]) == [("refs/heads/b7", head, NO_COMMIT), ("refs/tags/v1", head, NO_COMMIT)]
    await git("push", "--quiet", "origin", "HEAD:refs/heads/b7", cwd=folder)
    assert (await moves(bus))[253:] == [("refs/heads/b7", NO_COMMIT, head)]
    assert len({identifier for identifier, _ in await local_server.pushed(bus)}) == 254


async def test_a_ref_whose_name_no_event_can_carry_is_refused(
    git: Git, folder: Path, repositories: GitRepositories
) -> None:
    with pytest.raises(GitFailedError, match="valid name of a ref, in UTF-8"):
        await git("push", "origin", "HEAD:refs/heads/caf\udce9", cwd=folder)  # Latin-1
    assert repositories.refs("web") == {}


@pytest.mark.parametrize("strict", [True, False])
async def test_forced_pushes_and_deletions_can_be_refused(
    git: Git, url: str, bus: Bus, repositories: GitRepositories, *, strict: bool
) -> None:
    await repositories.create("web", fast_forward_only=strict)
    folder = await git.working_copy("work", f"{url}/web")
    head = await git.commit(folder, "file", "1\n")
    await git("push", "--quiet", "origin", "main", "main:other", cwd=folder)
    await git("reset", "--quiet", "--hard", "HEAD~1", cwd=folder)
    rewritten = await git.commit(folder, "file", "2\n")
    if strict:
        with pytest.raises(GitFailedError, match="non-fast-forward"):
            await git("push", "--force", "origin", "main", cwd=folder)
        with pytest.raises(GitFailedError, match="deletion prohibited"):
            await git("push", "origin", ":other", cwd=folder)
    else:
        await git("push", "--force", "--quiet", "origin", "main", cwd=folder)
    assert repositories.refs("web")["refs/heads/main"] == (head if strict else rewritten)
    assert (await moves(bus))[2:] == ([] if strict else [("refs/heads/main", head, rewritten)])


async def test_a_push_to_a_missing_repository_is_told_how_to_make_it(git: Git, url: str) -> None:
    folder = await git.working_copy("work", f"{url}/web")
    with pytest.raises(GitFailedError) as failed:
        await git("push", "origin", "main", cwd=folder)
    words = re.sub(r"\s+(remote: )?", " ", str(failed.value))
    assert "repository 'web' does not exist; create it with: sixfold git create web" in words
    assert not (git.data_dir / "git" / "web.git").exists()
    for name in ("..%2f..%2fetc", "%2e%2e", "-x", ".hidden", "a%00b"):
        with pytest.raises(GitFailedError):
            await git("ls-remote", f"{url}/{name}")


@pytest.mark.usefixtures("web")
async def test_a_wrong_or_missing_credential_is_refused(git: Git, url: str) -> None:
    stranger = Git(git.home, git.home / "elsewhere", helper=True)
    with pytest.raises(GitFailedError, match=r"could not read Username|Authentication failed"):
        await stranger("ls-remote", f"{url}/web")
    wrong = url.replace("http://", "http://sixfold:wrong@")
    with pytest.raises(GitFailedError, match="Authentication failed"):
        await stranger("ls-remote", f"{wrong}/web")


async def test_of_concurrent_pushes_to_a_branch_one_succeeds(
    git: Git, url: str, folder: Path, bus: Bus, repositories: GitRepositories
) -> None:
    await git("push", "--quiet", "origin", "main", cwd=folder)
    base, heads = await git.head(folder), []
    copies = [git.home / f"copy{number}" for number in range(6)]
    for copy in copies:
        await git("clone", "--quiet", f"{url}/web", copy.name)
        heads.append(await git.commit(copy, copy.name, "x\n"))
    results = await asyncio.gather(
        *(git("push", "origin", "main", cwd=copy) for copy in copies), return_exceptions=True
    )
    (winner,) = [head for head, result in zip(heads, results, strict=True) if isinstance(result, str)]
    assert repositories.refs("web") == {"refs/heads/main": winner}
    assert (await moves(bus))[1:] == [("refs/heads/main", base, winner)]
    for result in results:
        assert isinstance(result, str) or re.search("rejected|failed to (push|update)", str(result))


async def test_concurrent_pushes_to_many_branches_all_succeed(git: Git, folder: Path, bus: Bus) -> None:
    """More than run at once."""
    names = [f"refs/heads/b{number}" for number in range(8)]
    await asyncio.gather(*(git("push", "--quiet", "origin", f"HEAD:{name}", cwd=folder) for name in names))
    head = await git.head(folder)
    assert sorted(await moves(bus)) == [(name, NO_COMMIT, head) for name in names]


async def test_a_broken_object_is_refused(git: Git, folder: Path, repositories: GitRepositories) -> None:
    """A tree with a path that git refuses to check out."""
    blob = (await git("hash-object", "-w", "README.md", cwd=folder)).strip()
    (folder / "entry").write_bytes(b"100644 .git\0" + bytes.fromhex(blob))
    tree = (await git("hash-object", "-w", "-t", "tree", "--literally", "entry", cwd=folder)).strip()
    commit = (await git("commit-tree", tree, "-m", "evil", cwd=folder)).strip()
    with pytest.raises(GitFailedError, match=r"hasDotgit|fsck|unpacker error"):
        await git("push", "origin", f"{commit}:refs/heads/evil", cwd=folder)
    assert repositories.refs("web") == {}


async def test_a_hook_in_the_repository_does_not_run(git: Git, folder: Path, web: Path) -> None:
    hook, mark = web / "hooks" / "post-receive", web / "ran"
    hook.parent.mkdir()
    hook.write_text(f"#!/bin/sh\ntouch {mark}\n")
    hook.chmod(0o755)
    await git("push", "--quiet", "origin", "main", cwd=folder)
    assert not mark.exists()


def test_the_helper_signs_for_the_gateway_alone(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("abc\ntoken\n")
    right = ["protocol=http\n", "host=127.0.0.1:6480\n", "path=git/web\n", "\n"]
    who = ("http://127.0.0.1:6480", "AKIA", str(secret))
    said = credential_helper.respond(*who, right, 1_800_000_000)
    assert said.startswith("username=AKIA%token\npassword=20270115T080000Z")
    assert "abc" not in said.partition("Z")[0]
    for line in ("protocol=https\n", "host=127.0.0.1:1\n", "host=127.0.0.1:6480.example.org\n"):
        wrong = [line if each.partition("=")[0] == line.partition("=")[0] else each for each in right]
        assert credential_helper.respond(*who, wrong, 1_800_000_000) == ""
    assert credential_helper.respond(*who, [], 1_800_000_000) == ""
