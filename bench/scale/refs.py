"""Refs of one repository without a pipeline. Half are branches, and half are tags."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

from bench.git.sides import Sixfold, create_working_copy
from bench.scale.timing import Fill, Operation, open_page
from sixfold.bus import open_bus
from sixfold.machine.clock import SystemClock
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.pushes.push_events import PushEventPublisher

NAME = "web"
_PAGE_SIZE = 1000
"""That of ListBranches, and of the menu of branches and tags."""


async def _add_refs(data_dir: Path, commit: str, refs: list[str]) -> None:
    """Leaves the state of a push of `refs`, which would take minutes for 10,000."""
    repositories = GitRepositories(data_dir)
    tips = repositories.list_refs(NAME) | dict.fromkeys(refs, commit)
    (repositories.path(NAME) / "packed-refs").write_text("".join(f"{tip} {ref}\n" for ref, tip in tips.items()))
    await repositories.run(NAME, "pack-refs", "--all")  # sorts the file
    async with open_bus(data_dir=data_dir) as bus:
        await PushEventPublisher(repositories, bus, SystemClock()).sweep()


@contextlib.asynccontextmanager
async def prepare(side: Sixfold) -> AsyncIterator[Fill]:
    """Pushes one commit. All refs point to it."""
    system = side.system
    copy = await create_working_copy(side, NAME)
    commit = await copy.commit()
    await copy.push()
    existing = 1

    async def create_branch() -> None:
        name = f"topic-{uuid.uuid4()}"
        await side.call("codecommit", "CreateBranch", repositoryName=NAME, branchName=name, commitId=commit)

    async def fill(count: int) -> dict[str, Operation]:
        nonlocal existing
        refs = [f"refs/{('heads/topic-', 'tags/v1.')[index % 2]}{index}" for index in range(existing, count)]
        existing = count
        await _add_refs(system.data_dir, commit, refs)
        shown = min(count // 2, _PAGE_SIZE)
        return {
            "list_api": Operation(lambda: side.call("codecommit", "ListBranches", repositoryName=NAME), shown),
            "list_cli": Operation(lambda: system.run("git", "list"), items=count),
            "page": open_page(system, side.http, "repositories", items=shown, name=NAME, tab="branches"),
            "commits_page": open_page(system, side.http, "repositories", items=shown, name=NAME, tab="commits"),
            "create": Operation(create_branch),
        }

    yield fill
