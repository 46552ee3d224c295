"""A system with nobody in it for each test, though a module's tests share the processes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest_asyncio
from msgspec.structs import replace
from tests.functions.kms.local_system import System

from sixfold.publisher import Publisher
from sixfold_functions.iam.directory import open_directory


@pytest_asyncio.fixture(loop_scope="module")
async def system(system: System) -> AsyncIterator[System]:
    """With an issuer; users, groups, roles and policies of a test are gone after it."""
    yield system
    directory = await system.process.resources.get(open_directory)
    known = await directory.current()
    made: list[Any] = [*known.keys.values(), *known.profiles.values()]
    for entities in (known.users, known.groups, known.roles, known.managed):
        made += [each.event for each in entities.values()]
    gone = (replace(each, deleted=True) for each in made)
    await Publisher(system.bus, source="/tests", clock=system.clock).publish(*gone)
    await directory.current()
