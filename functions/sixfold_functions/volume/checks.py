"""The checks of volumes for `sixfold doctor`, and that of their writes for the overview too. They change nothing."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec

from sixfold.capability import FormatError, Problem
from sixfold.concurrency.waits import Wait
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_functions.shared.stores import object_store
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import archive, verify
from sixfold_functions.volume.client import VolumeClient, find_placement_problems
from sixfold_functions.volume.encryption import key_topic
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.storage import control_files, frames, index

REPLY_TIMEOUT_S = 5.0
"""Time after which a storage node counts as unknown. It is long, so that a busy node is not reported as a fault."""


async def check_quorum(process: Process) -> AsyncIterator[Problem]:
    """Finds that the default volume accepts no writes, lacks copies or is not in its zones, if this machine's system runs it.

    The check `databases` does the same for the volumes of databases.
    """
    try:
        system = await control.send_request(process.data_dir, "status")
    except control.NoSystemError:
        return
    has_nodes = any(child.name.startswith("volume.storage.") for child in system.processes)
    if not has_nodes and not await zone_client.load_reports(process.require_bus()):
        return
    async with VolumeClient(process.require_bus(), registry=process.registry, clock=process.clock) as client:
        state = await client.status(timeout_s=min(1.0, REPLY_TIMEOUT_S))
        if not state.writable and any(node.state == "unknown" for node in state.nodes):  # they may only be slow
            state = await client.status(timeout_s=REPLY_TIMEOUT_S)
    create = functools.partial(
        Problem,
        fix=state.describe_remedy(),
        subject=f"Volume {state.volume}",
        since_ms=system.find_down_since_ms("volume.storage"),
        panel="volumes",
    )
    nodes = ", ".join(f"{node.node} is {node.state}" for node in state.nodes if node.state != "up")
    if state.is_quorum_unknown:
        description = f"volume {state.volume} may have no write quorum: {state.describe_unknown_quorum()}"
        yield create(description, status="unknown", consequence="its writes may wait, and then fail")
    elif not state.writable:
        description = f"volume {state.volume} has no write quorum: {nodes}"
        yield create(description, status="no writes", consequence="all its writes wait, and then fail")
    elif state.has_no_writer and (writer := system.describe_problem("volume.writer")):
        cause, _, fix = writer.rpartition("; ")
        description = f"volume {state.volume} has no writer: {cause}"
        yield create(
            description,
            fix=fix,
            status="no writes",
            consequence="its appends fail; reads still work",
            since_ms=system.find_down_since_ms("volume.writer"),
        )
    elif any(node.state in ("down", "full") for node in state.nodes):
        usable_count = sum(node.state not in ("down", "unknown", "full", "joining") for node in state.nodes)
        consequence = f"writes stop when fewer than {quorum.FOUR_OF_SIX.write} nodes accept them; now {usable_count} do"
        description = f"volume {state.volume} lacks copies: {nodes}"
        yield create(description, is_warning=True, status="degraded", consequence=consequence)
    for problem in await find_placement_problems(process.require_bus(), state):
        yield problem


async def check_keys(process: Process) -> AsyncIterator[Problem]:
    """Finds encrypted volumes whose KMS keys cannot be used."""
    from sixfold_functions.kms import client as kms  # slow to import, and each `sixfold up` imports this module

    bus = process.require_bus()
    prefix = placement.topics(placement.DEFAULT_VOLUME).keys
    for topic in sorted(await bus.count_partitions()):
        volume = topic.removeprefix(prefix).removeprefix(".") or placement.DEFAULT_VOLUME
        if not topic.startswith(prefix) or topic != placement.topics(volume).keys:
            continue
        keys = await key_topic.read(bus, process.registry, volume)
        newest_by_kms_key = {key.kms_key: key for key in keys if key.wrapped_key}
        for key in newest_by_kms_key.values():
            is_current = key is keys[-1]
            owner = f"volume {volume}" if is_current else f"older records of volume {volume}"
            if problem := await kms.find_key_problem(
                process, owner, key.kms_key, key.wrapped_key, is_current=is_current
            ):
                yield problem


def check_nodes(data_dir: Path) -> Iterator[Problem]:
    """Finds damaged segments and indexes of the storage nodes in `data_dir`."""
    directories = sorted((data_dir / "volume").glob("[!_]*/*/"))
    with Wait("reading storage nodes") as wait:
        for count, directory in enumerate(directories):
            volume = directory.parent.name
            node = directory.name
            wait.count(count, len(directories), f"done, now {node} of volume {volume}")
            fix = (
                f"run `sixfold volume scrub {node} --volume {volume}`, which repairs it from the other nodes; "
                f"if the node does not start: {disk.repair_advice(directory, f'node {node}')}"
            )
            for path, reason in _find_damage(directory):
                yield Problem(f"{path} is damaged: {reason}", fix)


def _find_damage(directory: Path) -> Iterator[tuple[Path, str]]:
    synced_segment = synced_bytes = 0
    with contextlib.suppress(FileNotFoundError):  # read first, so that it is not ahead of the segments
        content = (directory / control_files.ACKNOWLEDGED_FILE).read_bytes()
        synced_segment, synced_bytes = control_files.decode_acknowledged(content)
    segments = sorted(directory.glob(f"*{frames.SUFFIX}"))
    for path in segments:
        bytes_min = synced_bytes if path.stem == f"{synced_segment:08d}" else 0
        with contextlib.suppress(FileNotFoundError):  # the node has deleted it meanwhile
            if reason := _check_segment(path, bytes_min, is_newest=path == segments[-1], is_only=len(segments) == 1):
                yield path, reason
    with contextlib.suppress(FileNotFoundError):
        if (number := index.find_damaged_row(directory / "index")) is not None:
            yield directory / "index", f"the checksum of row {number} does not match"


def _check_segment(path: Path, synced_bytes: int, *, is_newest: bool, is_only: bool) -> str:
    """Returns why a segment is damaged; empty if it is not. The node may be writing the end of the newest one."""
    data = path.read_bytes()
    if not data:
        return "it is empty" if is_only or synced_bytes or not is_newest else ""
    position = 0
    last_frame = None
    while position < len(data):
        last_frame = frames.decode(data, position)
        if last_frame is None:
            is_being_written = is_newest and position >= synced_bytes and _is_last_write(path, data, position)
            return "" if is_being_written else f"the frame at byte {position} is invalid"
        position += last_frame.size
    is_sealed = last_frame is not None and last_frame.entries[0].kind is frames.EntryKind.SEALED
    return "" if is_sealed or (is_newest and position >= synced_bytes) else "its end is missing"


def _is_last_write(path: Path, data: bytes, position: int) -> bool:
    """Whether no valid frame follows the invalid one at `position`, or the node wrote both while `data` was read."""
    return frames.find_next_frame(data, position) is None or frames.decode(path.read_bytes(), position) is not None


def check_backups(data_dir: Path) -> Iterator[Problem]:
    """Finds damaged objects in the backups of volumes that are stored in `data_dir`."""
    directory = settings.get_default_directory(data_dir).absolute()
    if not directory.exists():
        return
    store = object_store.DirectoryStore(directory)
    fix = "keep the system running, which replaces it while storage nodes have its records; or put it back from a copy"
    with Wait("reading backups of volumes") as wait:
        for volume in archive.list_volumes(store):
            wait.update(volume)
            for finding in verify.verify(archive.Archive(store, volume)).findings:
                yield Problem(f"{directory / volume / finding.object}: {finding.problem}", fix)


class _SegmentHeader(msgspec.Struct):
    """A segment file's header, reduced to its format version. It can be decoded from files of any version."""

    format: int


def list_segment_versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields path and format version of each node's oldest and newest segment files, for `sixfold doctor --upgrade`.

    Damaged or empty files are skipped, because their node repairs them. Raises FormatError.
    """
    for directory in sorted((data_dir / "volume").glob("*/*/")):
        segments = sorted(directory.glob(f"*{frames.SUFFIX}"))
        for path in dict.fromkeys([*segments[:1], *segments[-2:]]):
            with contextlib.suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
                frame = _read_first_frame(path)
                if frame is not None and frame.entries[0].kind is frames.EntryKind.SEGMENT:
                    yield str(path), msgspec.json.decode(frame.entries[0].data, type=_SegmentHeader).format


def _read_first_frame(path: Path) -> frames.Frame | None:
    with path.open("rb") as file:  # a `Disk` would open it for writing
        head = file.read(frames.HEAD_BYTES)
        data = head + file.read(max(0, frames.parse_length(head) - len(head)))
    try:
        return frames.decode(data)
    except KeyError as error:  # the checksum is right, so this is no damage
        raise FormatError(f"{path} has an entry of the unknown kind {error}; use a newer version of Sixfold") from None
