"""Refs of one repository without a pipeline. Half are branches, and half are tags."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import AsyncIterator

from bench.git.sides import Sixfold, create_working_copy
from bench.scale.timing import Fill, Operation, open_page

NAME = "web"
_PAGE_SIZE = 1000
"""That of ListBranches, and of the menu of branches and tags."""


@contextlib.asynccontextmanager
async def prepare(side: Sixfold) -> AsyncIterator[Fill]:
    """Pushes one commit. All refs point to it."""
    system = side.system
    copy = await create_working_copy(side, NAME)
    commit = await copy.commit()
    await copy.push()

    async def create_branch() -> None:
        name = f"topic-{uuid.uuid4()}"
        await side.call("codecommit", "CreateBranch", repositoryName=NAME, branchName=name, commitId=commit)

    async def fill(count: int) -> dict[str, Operation]:
        refs = sorted(f"refs/{('heads/topic-', 'tags/v1.')[index % 2]}{index}" for index in range(1, count))
        (copy.directory / ".git" / "packed-refs").write_text("".join(f"{commit} {ref}\n" for ref in refs))
        await copy.git("push", "--quiet", "--mirror", "origin")
        shown = min(count // 2, _PAGE_SIZE)
        return {
            "list_api": Operation(lambda: side.call("codecommit", "ListBranches", repositoryName=NAME), shown),
            "list_cli": Operation(lambda: system.run("git", "list"), items=count),
            "page": open_page(system, side.http, "repositories", items=shown, name=NAME, tab="branches"),
            "commits_page": open_page(system, side.http, "repositories", items=shown, name=NAME, tab="commits"),
            "create": Operation(create_branch),
        }

    yield fill
