"""Refs are read as git reads them, and many refs make no single one more expensive."""

from __future__ import annotations

import random
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.cloud.git.git_client import Git

from sixfold.bus.base import Bus
from sixfold.machine.clock import SystemClock
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.git.storage import packing
from sixfold_functions.git.storage import repositories as storage

NAMES = ("main", "a", "a-b", "b/c", "b/d/e", "b.c", "z", "ü")


async def test_loose_and_packed_refs_are_listed_as_git_lists_them(
    git: Git, directory: Path, web: Path, repositories: GitRepositories
) -> None:
    rng = random.Random(1)
    commits = [await git.commit(directory, "file", text) for text in "12"]
    await git("push", "origin", "main", cwd=directory)
    for _ in range(60):
        ref = f"refs/{rng.choice(('heads', 'tags'))}/{rng.choice(NAMES)}"
        changes = [("update-ref", ref, commit) for commit in commits]
        await repositories.run("web", *rng.choice([*changes, ("update-ref", "-d", ref), ("pack-refs", "--all")]))
        listing = await repositories.run("web", "for-each-ref", "--format=%(refname) %(objectname)")
        expected = dict(line.split() for line in listing.decode().splitlines())
        assert list(repositories.list_refs("web").items()) == list(expected.items())
        assert storage.follow_ref(web, "HEAD") == expected.get("refs/heads/main", "")
        after = rng.choice(("", *NAMES))
        branches = [name.removeprefix("refs/heads/") for name in expected if name.startswith("refs/heads/")]
        following = [name for name in branches if name > after]
        assert list(repositories.iter_short_names("web", "refs/heads/", after)) == following


async def test_many_refs_are_packed_and_then_parsed_once(
    git: Git, directory: Path, web: Path, repositories: GitRepositories, bus: Bus, monkeypatch: pytest.MonkeyPatch
) -> None:
    await git("push", "origin", "main", cwd=directory)
    lines = "".join(f"create refs/tags/v{number} main\n" for number in range(packing.LOOSE_REFS_MAX))
    await repositories.run("web", "update-ref", "--stdin", stdin=lines.encode())
    await packing.repack_if_needed(web, repositories.settings, repositories.clock_guard)
    assert storage.list_loose_ref_names(web) == []

    parsers = Mock(wraps=storage.DiskRefsContainer)
    monkeypatch.setattr(storage, "DiskRefsContainer", parsers)
    await PushEventPublisher(repositories, bus, SystemClock()).sweep()  # as at the start of a gateway
    assert parsers.call_count <= 1
