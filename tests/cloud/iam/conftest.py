"""A system without users or roles for each test, though a module's tests share the processes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest_asyncio
from msgspec.structs import replace
from tests.cloud.kms.local_system import System

from sixfold.publisher import Publisher
from sixfold_functions.iam.directory import read_directory


@pytest_asyncio.fixture(loop_scope="module")
async def system(system: System) -> AsyncIterator[System]:
    """With an issuer; users, groups, roles and policies of a test are gone after it."""
    yield system
    directory = await read_directory(system.process)
    events: list[Any] = [*directory.keys.values(), *directory.profiles.values()]
    for entities in (directory.users, directory.groups, directory.roles, directory.managed):
        events += [entity.event for entity in entities.values()]
    deletions = (replace(event, deleted=True) for event in events)
    await Publisher(system.bus, source="/tests", clock=system.clock).publish(*deletions)
    await read_directory(system.process)
