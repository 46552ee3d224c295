"""Tells commands and the gateway what the live versions declare. Released code wrote their manifests, and can lie."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Collection, Sequence

import msgspec
import structlog

from sixfold import errors, released
from sixfold.catalog import load_catalog
from sixfold.declaration.functions import INTERNAL_TOPIC_SUFFIXES, AnyFunction
from sixfold.network import zones
from sixfold.process import Process
from sixfold.released import StoredType
from sixfold_functions.serverless import stored_types
from sixfold_functions.serverless.build.objects import read_manifest
from sixfold_functions.serverless.catalog import APPLICATIONS, RELEASES, STORE
from sixfold_functions.serverless.model import Version
from sixfold_functions.serverless.sandboxed import stored_functions
from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest

TYPES_MAX = 1000
"""How many event types of one application are known without its code."""


class _Cache:
    def __init__(self, _process: Process) -> None:
        self.by_version_id: dict[str, released.Application] = {}


async def list_applications(process: Process) -> list[released.Application]:
    """Implements `Capability.applications`."""
    if not await process.require_bus().topics([STORE.topic.name]):
        return []
    cache = await process.resources.get(_Cache)
    catalog = await STORE.read(process)
    versions = [catalog.get_live_version(name) for name in sorted(catalog[APPLICATIONS])]
    applications = {
        version.id: cache.by_version_id.get(version.id) or await _load(process, version)
        for version in versions
        if version is not None and version.declarations
    }
    cache.by_version_id = applications
    changing = {release.application for release in catalog[RELEASES].values() if release.finished_at_ms is None}
    return [
        application._replace(has_open_release=application.name in changing) for application in applications.values()
    ]


async def _load(process: Process, version: Version) -> released.Application:
    if not version.code.image and (url := zones.get_home_url(process.data_dir)):
        raise errors.UsageError(
            f"only the home zone has the declarations of the released application {version.application}; run this on "
            f"the machine of {url}, or name the code with --app"
        )
    try:
        manifest = await read_manifest(process, version)
    except (msgspec.DecodeError, RecursionError) as error:  # one application must not hide the others
        log = structlog.get_logger().bind(application=version.application)
        log.warning("its manifest cannot be read; release it again", action="manifest.invalid", error=str(error))
        manifest = Manifest()
    names = tuple(declaration.name for declaration in version.declarations)
    types = await asyncio.to_thread(_restrict_types, manifest.stored_types[:TYPES_MAX])
    load_functions = functools.partial(_rebuild, manifest, names)
    return released.Application(version.application, names, load_functions, types, stored_types.rebuild)


def _restrict_types(types: Sequence[StoredType]) -> tuple[StoredType, ...]:
    """Removes the types of the services, and adds an obstacle to those that would write their topics."""
    installed = load_catalog()
    reserved = {spec.name for spec in installed.topics}
    return tuple(
        msgspec.structs.replace(stored, obstacle=f"its topic {stored.topic} belongs to a service or a function")
        if stored.topic in reserved or stored.topic.endswith(INTERNAL_TOPIC_SUFFIXES)
        else stored
        for stored in types
        if stored.type not in installed.events
    )


def _rebuild(manifest: Manifest, names: Collection[str]) -> list[AnyFunction]:
    """Returns only functions with one of `names`, which the trusted check `names` has accepted."""
    by_name = {stored.name: stored for stored in manifest.stored_functions if stored.name in names}
    if sum(len(stored.on) + len(stored.emits) + len(stored.key_by) for stored in by_name.values()) > 10 * TYPES_MAX:
        raise errors.UsageError("the functions of this application have too many event types; name it with --app FILE")
    return [function for function in stored_functions.rebuild([*by_name.values()]) if function.name in names]
