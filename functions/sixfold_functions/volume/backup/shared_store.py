"""Makes all zones use the store of the home zone's backups.

The same path can be another directory on another machine. So the home zone puts a random id into the store, and the
other zones use the store only while they find that id there.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from sixfold.files import private_files
from sixfold.network import zones
from sixfold.process import Process
from sixfold_events.types.volume import VolumeStoreLocated
from sixfold_functions.shared.stores import object_store
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import settings
from sixfold_functions.volume.nodes import locations
from sixfold_functions.volume.protocol.placement import DEFAULT_VOLUME

_ID_OBJECT = "_store-id"
_TIMEOUT_S = 20.0
_EXECUTOR = ThreadPoolExecutor(1)
"""A mount that hangs blocks only this thread, and not the zone's supervisor."""


async def sync(process: Process) -> None:
    """Announces the store in the home zone. In another zone, stores its URL and checks it. Raises SixfoldError."""
    path = process.data_dir / settings.HOME_STORE.pattern
    announced = (await locations.load(process.require_bus(), process.registry, DEFAULT_VOLUME)).store
    if not zones.get_home_url(process.data_dir):
        path.unlink(missing_ok=True)
        current = await _call_store(functools.partial(_identify, announced), process.data_dir)
        if current != announced:
            await locations.publish(process, DEFAULT_VOLUME, current)
            await zone_client.notify(process)
        return
    if announced is None:
        raise object_store.StoreError(
            "the home zone has not named the store of its backups; see `sixfold doctor` there"
        )
    home_store = settings.HomeStore(announced.url, announced.store_id)
    if settings.HOME_STORE.read(path) != home_store:
        private_files.make_directory(path.parent)
        settings.HOME_STORE.write(path, home_store)
    await _call_store(open_store, process.data_dir)


async def _call_store[T](function: Callable[[Path], T], data_dir: Path) -> T:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await asyncio.get_running_loop().run_in_executor(_EXECUTOR, function, data_dir)
    except TimeoutError:
        url = settings.list_backup_urls(data_dir)[-1]
        raise object_store.StoreError(f"{url} has not responded within {_TIMEOUT_S:g} s; check that store") from None


def open_store(data_dir: Path) -> object_store.Store:
    """Opens the store of the system's volumes. This call blocks. Raises StoreError if this zone does not reach it."""
    store = object_store.open_store(settings.list_backup_urls(data_dir)[-1])
    home_store = settings.HOME_STORE.read(data_dir / settings.HOME_STORE.pattern)
    if home_store is not None and _read_id(store) != home_store.store_id:
        raise object_store.StoreError(
            f"expected the home zone's backups in {store.url}, but this machine does not see them; run `sixfold backup "
            "start URL` in the home zone, with a bucket or a directory that all zones reach"
        )
    return store


def _read_id(store: object_store.Store) -> str:
    with contextlib.suppress(object_store.ObjectMissingError):
        return store.read(_ID_OBJECT).decode(errors="replace")
    return ""


def _identify(announced: VolumeStoreLocated | None, data_dir: Path) -> VolumeStoreLocated:
    store = open_store(data_dir)
    if not _read_id(store):
        is_known = announced and announced.url == store.url != settings.list_backup_urls(data_dir)[0]
        if is_known and not store.names():  # an id would make the backups continue in an empty mount point
            raise object_store.StoreError(f"{store.url} is empty; mount it again, or run `sixfold backup start` there")
        store.replace(_ID_OBJECT, uuid.uuid4().hex.encode())
    return VolumeStoreLocated(url=store.url, store_id=_read_id(store))
