"""Writes to the replicated volume while one of its three zones is down."""

from __future__ import annotations

from examples.demo.context import Demo
from examples.demo.system import StepError, deadline

RECORDS = 10_000
COPIES = 6
ZONE = "c"


async def write_without_zone(demo: Demo) -> str:
    """Stops a zone, appends records, starts the zone, and reads the records from it."""
    await demo.sixfold("volume", "stop", ZONE)
    appended = await demo.sixfold("volume", "append", "--count", str(RECORDS), "--size", "300")
    await demo.sixfold("volume", "start", ZONE)
    async with deadline(f"all {COPIES} copies to have every record"):
        while True:
            status = await demo.shell.call("volume", "status")
            if sum(copy["complete_lsn"] >= appended["last_lsn"] for copy in status["copies"]) == COPIES:
                break
            await demo.pause()
    read = await demo.sixfold(
        "volume", "read", "--from", str(appended["first_lsn"]), "--count", str(RECORDS), "--copy", f"{ZONE}1"
    )
    if len(read["records"]) != RECORDS:
        raise StepError(f"expected {RECORDS} records in copy {ZONE}1, found {len(read['records'])}")
    return f"{RECORDS:,} records became durable without zone {ZONE}, which then caught up"
