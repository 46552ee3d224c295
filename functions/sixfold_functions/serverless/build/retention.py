"""Finds the objects and the installed directories that no version in the catalog needs.

They stay for a day after their last use, because an open release has its code before it has a version.
"""

from __future__ import annotations

import asyncio

from sixfold.bus.base import TopicPartition
from sixfold_functions.serverless import catalog
from sixfold_functions.serverless.build import installation, objects
from sixfold_functions.shared.stores.garbage_collection import Collection, Garbage


async def find_garbage(collection: Collection) -> Garbage:
    """Implements `Capability.garbage`."""
    process = collection.process
    topic = catalog.STORE.topic.name
    claims = list(filter(collection.is_abandoned, collection.get_claims(objects.OWNER_KIND)))
    root = process.data_dir / installation.DIRECTORY
    directories = await asyncio.to_thread(lambda: list(filter(collection.is_abandoned_path, root.glob("*"))))
    bus = process.require_bus()
    if not (claims or directories) or not await bus.topics([topic]):
        return Garbage()
    if not (await bus.offsets(TopicPartition(topic, 0))).end:  # nothing was released yet, or this is another bus
        return Garbage()
    versions = (await process.read_complete_view(topic, catalog.Catalog))[catalog.VERSIONS].values()
    needed = {
        (objects.build_owner(version.application_id), digest)
        for version in versions
        for digest in (version.code.digest, version.code.lock_digest, version.code.manifest_digest)
    }
    endings = tuple(ending for version in versions for ending in installation.list_name_endings(version))
    return Garbage(
        claims=[claim for claim in claims if (claim.owner, claim.digest) not in needed],
        directories=[directory for directory in directories if not directory.name.endswith(endings)],
    )
