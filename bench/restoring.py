"""How long it takes to restore a volume of a gigabyte: from its backup in a directory to a new volume that serves a read.

`restore_1gb_s` is what `make bench NAME=volume` reports. The backup is made first and not counted.
"""

from __future__ import annotations

import asyncio
import json
import random
import tempfile
from collections.abc import Iterator
from pathlib import Path

from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.backup import archive, restore
from sixfold_functions.volume.backup.chain import OBJECT_BYTES_MAX, BackupBatch
from sixfold_functions.volume.client import VolumeClient
from sixfold_functions.volume.nodes.local_cluster import LocalCluster
from sixfold_functions.volume.nodes.node_client import NodeUnavailableError
from sixfold_functions.volume.protocol.epoch import make_epoch

GIGABYTE = 1_000_000_000
RECORD_BYTES = 300
"""As `sixfold volume append --count` makes them; larger records cost less."""
BATCH_RECORDS = 800
START_MS = 1_764_000_000_000


def batches(payload_bytes: int, record_bytes: int) -> Iterator[BackupBatch]:
    """Records as a busy writer batches them, a batch every 10 ms."""
    rng = random.Random(7)
    epoch = make_epoch(1, 7)
    lsn = 1
    filler = rng.randbytes(record_bytes)
    for batch_index in range(payload_bytes // (record_bytes * BATCH_RECORDS)):
        records = [(lsn + index).to_bytes(8, "big") + filler[8:] for index in range(BATCH_RECORDS)]
        last_lsn = lsn + BATCH_RECORDS - 1
        yield BackupBatch(lsn, epoch, epoch if lsn > 1 else 0, START_MS + 10 * batch_index, [last_lsn], records)
        lsn = last_lsn + 1


async def restore_1gb_s(
    directory: Path, *, payload_bytes: int = GIGABYTE, record_bytes: int = RECORD_BYTES
) -> dict[str, float]:
    """Seconds until the six copies' logs are made (`restore_1gb_s`) and until the last record is read (`to_read_s`).

    `directory` must be empty and have room for eight times the payload; what is in it afterwards is the caller's.
    """
    clock = clocks.SystemClock()
    registry = load_catalog().registry
    backups = object_store.open_store(str(directory / "backups"))
    source_archive = archive.Archive(backups, "big")
    source_archive.refresh()
    source_archive.add(batches(payload_bytes, record_bytes), bytes_max=OBJECT_BYTES_MAX)
    data_dir = directory / "data"
    data_dir.mkdir()
    async with open_bus("embedded:", data_dir=data_dir) as bus:
        start_s = clock.monotonic()
        fresh = archive.Archive(backups, "big")
        restored = await restore.create_volume(
            bus, fresh, None, volume="again", data_dir=data_dir, registry=registry, clock=clock
        )
        restored_s = clock.monotonic() - start_s
        async with (
            LocalCluster(data_dir, volume="again"),
            VolumeClient(bus, registry=registry, volume="again") as client,
        ):
            while True:
                try:
                    reply = await client.read(restored.origin.last_lsn, 1, timeout_s=10.0)
                except NodeUnavailableError:
                    continue  # they start
                if reply.payloads:
                    break
        to_read_s = clock.monotonic() - start_s
    return {
        "restore_1gb_s": restored_s,
        "to_read_s": to_read_s,
        "records": float(restored.origin.last_lsn),
        "bytes": float(payload_bytes),
    }


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir=".") as scratch:
        print(json.dumps(asyncio.run(restore_1gb_s(Path(scratch)))))
