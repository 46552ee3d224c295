"""Entries of the audit trail. They are written directly into its archive, as signed segments."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator

from msgspec.structs import replace

from bench.git.sides import Sixfold
from bench.scale.timing import Fill, Operation, open_page
from sixfold.bus import open_bus
from sixfold.files import private_files
from sixfold.publisher import Publisher
from sixfold_events.types.kms import AuditArchiveChanged, AuditCheckpointed
from sixfold_functions.kms.audit import checkpoints, entries, merkle, panels, segments, trail
from sixfold_functions.shared.root_key import root_key

CHAIN = "bench-0"
SEGMENT_ENTRIES = 10_000
_CALL = {"eventName": "Decrypt", "eventTime": "2026-01-01T00:00:00Z", "userAgent": "x" * 800}


def _build_segment(previous: segments.Header, count: int, signer: checkpoints.Signer) -> segments.Segment:
    start = previous.end
    numbers = range(start.entry_count, start.entry_count + count)
    added = [entries.build_entry(CHAIN, {**_CALL, "eventID": str(number)}) for number in numbers]
    tree = checkpoints.compare(CHAIN, added, [], start.trees.get(CHAIN, merkle.EMPTY)).tree
    note = checkpoints.sign(signer, CHAIN, tree)
    header = segments.Header(
        number=previous.number + 1,
        start=start,
        end=replace(start, trees={CHAIN: tree}),
        checkpoints=[AuditCheckpointed(chain=CHAIN, size=tree.size, note=note, signed_at_ms=0)],
    )
    return segments.Segment(header, added, [])


@contextlib.asynccontextmanager
async def prepare(side: Sixfold) -> AsyncIterator[Fill]:
    """Makes enough real calls to fill the dashboard's page."""
    system = side.system
    call = functools.partial(side.call, "kms", "GenerateRandom", NumberOfBytes=1)
    for _ in range(panels.ENTRIES_MAX):
        await call()
    signer = checkpoints.derive_signer(root_key.open_root(system.data_dir))
    directory = system.data_dir / trail.DIRECTORY
    private_files.make_directory(directory)
    newest = segments.Header()

    async def fill(count: int) -> dict[str, Operation]:
        nonlocal newest
        state = segments.State.ARCHIVED
        events = []
        while missing := count - newest.end.entry_count:
            content = segments.encode(_build_segment(newest, min(missing, SEGMENT_ENTRIES), signer), signer)
            newest = segments.decode_header(content, None)
            private_files.replace(directory / segments.format_name(newest.number), content)
            events.append(AuditArchiveChanged(state=state.value, note=segments.sign_header(newest, state, signer)))
        async with open_bus(data_dir=system.data_dir) as bus:
            await Publisher(bus, source="/bench").publish(*events)
        return {
            "tail_cli": Operation(lambda: system.run("audit", "tail")),
            "checkpoints_cli": Operation(lambda: system.run("audit", "list-checkpoints")),
            "verify_cli": Operation(lambda: system.run("audit", "verify"), items=count),
            "page": open_page(system, side.http, "audit"),
            "record_api": Operation(call),
        }

    yield fill
