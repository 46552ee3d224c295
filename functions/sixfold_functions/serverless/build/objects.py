"""Stores the archives and manifests of applications: in the object store, or for an image on the bus."""

from __future__ import annotations

import asyncio
import hashlib
import tempfile
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.serverless.build.archive import FILES_MAX, PACKED_BYTES_MAX, UNPACKED_BYTES_MAX
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.serverless.catalog import OBJECT_STORE, OBJECTS
from sixfold_functions.serverless.model import Code, StoredObject, Version
from sixfold_functions.shared.stores import archive, content_store
from sixfold_functions.shared.stores.content_store import ObjectNotFoundError, ObjectTooLargeError, Owner

if TYPE_CHECKING:
    from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest

OWNER_KIND = "released-application"
COMPRESSED_BYTES_MAX = 350_000
"""The limit of an object on the bus. A record has it in base64, and twice if it is replaced."""


def build_owner(application_id: str) -> Owner:
    """Returns the owner of an application's archives and locks."""
    return Owner(OWNER_KIND, application_id)


async def store_code(process: Process, application_id: str, data: bytes, entry_point: str) -> Code:
    """Stores the ZIP archive `data`. It is deleted after a day unless a version in the catalog has it.

    Raises BuildError if the archive is invalid, or exceeds the limits of `archive.py`.
    """
    if len(data) > PACKED_BYTES_MAX:
        raise BuildError(f"expected an archive of at most {PACKED_BYTES_MAX} bytes, found {len(data)}")
    if not data.startswith(b"PK"):
        raise BuildError("expected a ZIP archive, found other data")
    await asyncio.to_thread(_check_members, data)
    objects = content_store.get_store(process.data_dir)
    digest = await objects.put(build_owner(application_id), data)
    return Code(digest=digest, size_bytes=len(data), entry_point=entry_point)


async def read_manifest(process: Process, version: Version | None) -> Manifest:
    """Returns the manifest of `version`; an empty one before its checks, and for None."""
    from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest  # slow, and most commands need none

    if version is None or not version.code.manifest_digest:
        return Manifest()
    return msgspec.json.decode(await read_object(process, version, version.code.manifest_digest), type=Manifest)


async def store_object(process: Process, version: Version, data: bytes) -> str:
    """Stores `data` for the application of `version`, and returns its digest. Raises ObjectTooLargeError and BusError.

    It is deleted later, unless it is the manifest of a version in the catalog.
    """
    objects = content_store.get_store(process.data_dir)
    if not version.code.image:
        return await objects.put(build_owner(version.application_id), data)
    compressed = zlib.compress(data)
    if len(compressed) > COMPRESSED_BYTES_MAX:
        raise ObjectTooLargeError(
            f"expected schemas of at most {COMPRESSED_BYTES_MAX:,} bytes when compressed, found {len(compressed):,}; "
            "split the application"
        )
    digest = hashlib.sha256(data).hexdigest()
    now_ms = clocks.now_ms(process.clock)
    stored = StoredObject(application=version.application, created_at_ms=now_ms, compressed=compressed)
    async with OBJECT_STORE.lock(process):
        await OBJECT_STORE.write(process, OBJECTS.put(digest, stored))
    return digest


async def read_object(process: Process, version: Version, digest: str) -> bytes:
    """Returns what `store_object` has stored. Raises ObjectError and BusError."""
    objects = content_store.get_store(process.data_dir)
    if not version.code.image:
        return await objects.get(build_owner(version.application_id), digest)
    stored = (await OBJECT_STORE.read(process))[OBJECTS].get(digest)
    if stored is None:
        raise ObjectNotFoundError(
            f"the topic {OBJECT_STORE.topic.name} lacks the object {digest[:12]} of {version.application}; restore the "
            "topic, or delete the application and release it again"
        )
    return zlib.decompress(stored.compressed)


def _check_members(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        try:
            with archive.open_members(Path(file.name)) as members:
                sizes = [member.size for member, _, _ in members if not member.isdir()]
        except archive.ArchiveError as error:
            raise BuildError(str(error)) from error
    if not 0 < len(sizes) <= FILES_MAX or sum(sizes) > UNPACKED_BYTES_MAX:
        raise BuildError(
            f"expected an archive with 1 to {FILES_MAX} files and at most {UNPACKED_BYTES_MAX} bytes when unpacked, "
            f"found {len(sizes)} files with {sum(sizes)} bytes"
        )
