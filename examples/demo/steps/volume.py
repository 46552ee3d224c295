"""Writes to the replicated volume while one of its three zones is down."""

from __future__ import annotations

from examples.demo.context import Demo
from examples.demo.system import StepError, deadline

RECORDS = 10_000
STORAGE_NODES = 6
ZONE = "c"


async def write_without_zone(demo: Demo) -> str:
    """Stops a zone, appends records, starts the zone, and reads the records from it."""
    await demo.sixfold("stop", f"volume.storage.{ZONE}")
    appended = await demo.sixfold("volume", "append", "--count", str(RECORDS), "--size", "300")
    await demo.sixfold("start", f"volume.storage.{ZONE}")
    async with deadline(f"all {STORAGE_NODES} nodes to have every record"):
        while True:
            status = await demo.shell.call("volume", "status")
            if sum(node["complete_lsn"] >= appended["last_lsn"] for node in status["nodes"]) == STORAGE_NODES:
                break
            await demo.pause()
    read = await demo.sixfold(
        "volume", "read", "--from", str(appended["first_lsn"]), "--count", str(RECORDS), "--node", f"{ZONE}1"
    )
    if len(read["records"]) != RECORDS:
        raise StepError(f"expected {RECORDS} records in node {ZONE}1, found {len(read['records'])}")
    return f"{RECORDS:,} records became durable without zone {ZONE}, which then caught up"
