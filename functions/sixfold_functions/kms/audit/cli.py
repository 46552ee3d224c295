"""`sixfold audit …`: shows and verifies the audit trail, online or from exported files."""

from __future__ import annotations

import collections
import contextlib
import datetime
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from rich import progress
from rich.text import Text

from sixfold import errors
from sixfold.bus import reader
from sixfold.cli import base, output
from sixfold.cli.command import Result, Verbatim, command, table
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.kms import AuditCheckpointed, AuditRecordAppended
from sixfold_functions.kms.audit import archiver, entries
from sixfold_functions.kms.audit import trail as trails
from sixfold_functions.kms.audit.checkpoints import (
    NoteError,
    VerifiedCheckpoint,
    Verifier,
    check,
    derive_signer,
    open_checkpoint,
    parse_checkpoint,
    parse_verifier,
    split_checkpoints,
)
from sixfold_functions.kms.audit.cloudtrail import format_time
from sixfold_functions.kms.audit.entries import unpack_entries
from sixfold_functions.kms.audit.trail import Trail
from sixfold_functions.kms.topics import TOPICS
from sixfold_functions.shared.root_key import root_key

# Commands that export what others need to verify the audit trail without access to the system.

KeyOption = Annotated[
    Path | None,
    typer.Option("--key", help="File with verifier keys (`sixfold audit show-key`). Default: this system's key."),
]
EntriesOption = Annotated[
    Path | None,
    typer.Option("--file", help="Read the entries from this file (`sixfold audit tail -n 1000000 --json`)."),
]
CheckpointsOption = Annotated[
    Path | None,
    typer.Option(
        "--checkpoints", help="With --file: file with the checkpoints (`sixfold audit list-checkpoints --all`)."
    ),
]
SavedOption = Annotated[
    Path | None, typer.Option("--from-checkpoint", help="File with checkpoints that you saved earlier.")
]

ArchiveOption = Annotated[
    list[Path] | None,
    typer.Option("--archive", help="Also read the segments that were moved to this directory."),
]

WAIT_S = 90.0
"""Timeout of `--current`. A checkpoint is signed a minute after the first call that it includes; the rest is a reserve for
a busy machine."""
POLL_INTERVAL_S = 5.0


@command()
async def key(ctx: typer.Context) -> Result:
    """Print the key that verifies the checkpoints of the audit trail.

    Store it outside of the system. The format is C2SP's.

    Example:  sixfold audit show-key > audit.key
    """
    verifier = derive_signer(root_key.open_root(base.get_settings(ctx).data_dir)).verifier
    data = {"name": verifier.name, "key_hash": verifier.key_hash.hex(), "key": str(verifier)}
    return Result(data, Verbatim(f"{verifier}\n"))


@command()
async def checkpoints(
    ctx: typer.Context,
    show_all: Annotated[
        bool, typer.Option("--all", help="Print all checkpoints, not only the newest of each chain.")
    ] = False,
    is_current: Annotated[
        bool, typer.Option("--current", help="Wait until a checkpoint includes all current calls: about 70 seconds.")
    ] = False,
    archive: ArchiveOption = None,
    as_json: output.JsonOption = False,
) -> Result:
    """List signed checkpoints.

    Store them outside of the system. Later, check the audit trail against them with `verify --from-checkpoint FILE`.

    Example:  sixfold audit list-checkpoints --current > saved.txt
    """
    if is_current:
        await _wait_for_checkpoints(ctx)
    trail = await read_trail(ctx, None, archive)
    trail.read_back(lambda _: not show_all)
    events = list({event.note: event for event in trail.checkpoints}.values())
    newest: dict[str, AuditCheckpointed] = {}
    for event in events:
        newest[event.chain] = max(newest.get(event.chain, event), event, key=lambda candidate: candidate.size)
    selected = events if show_all else list(newest.values())
    if not selected and not as_json:
        output.errors.print("There is no checkpoint yet. One is signed a minute after a call.", markup=False)
    return Result(selected, Verbatim("\n".join(event.note for event in selected)))


async def _wait_for_checkpoints(ctx: typer.Context) -> None:
    """Waits until signed checkpoints include all current entries. Raises SixfoldError."""
    target_sizes = _count_entries(await read_trail(ctx))
    clock = clocks.SystemClock()
    deadline = clock.monotonic() + WAIT_S
    async with base.process(ctx):  # it fails if no function can sign a checkpoint
        with Wait("waiting up to a minute for the next checkpoint", needs="functions"):
            while True:
                trail = await read_trail(ctx)
                signed = dict.fromkeys(target_sizes, 0)
                for event in trail.checkpoints:
                    signed[event.chain] = max(signed.get(event.chain, 0), event.size)
                if all(signed[chain] >= size for chain, size in target_sizes.items()):
                    return
                if clock.monotonic() > deadline:
                    raise errors.SixfoldError(
                        f"no checkpoint includes the calls of {WAIT_S:g} s ago; check that `sixfold status` shows no errors, and "
                        "that the root key is unsealed (`sixfold kms status`)"
                    )
                await clock.sleep(POLL_INTERVAL_S)


def _count_entries(trail: Trail) -> dict[str, int]:
    """Returns the number of audit entries for each topic partition that they come from."""
    counts = collections.Counter(entry.chain for entry in trail.entries)
    return {chain: trail.start.get_size(chain) + count for chain, count in counts.items()}


app = typer.Typer(
    no_args_is_help=True,
    help="Show and verify the audit trail of KMS, IAM and STS calls.",
    epilog="Example:  sixfold audit verify",
)


@app.command()
def tail(
    ctx: typer.Context,
    limit: Annotated[int, typer.Option("--limit", "-n", min=0, help="Number of latest records to show.")] = 20,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for new records and show them.")] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each entry as a line of JSON, for `verify --file`.")
    ] = False,
    archive: ArchiveOption = None,
) -> None:
    """Show the latest calls: caller, operation, key and result.

    Example:  sixfold audit tail -n 50 --follow
    """

    async def run() -> None:
        trail = await read_trail(ctx, None, archive)
        trail.read_back(lambda part: len(part.entries) >= limit)
        for entry in trail.entries[max(0, len(trail.entries) - limit) :]:
            _print_entry(entry, as_json=as_json)
        if follow:
            await _follow(ctx, trail.end_offset, as_json=as_json)

    activity = "waiting for new calls; stop with Ctrl-C" if follow else "reading the audit trail"
    with contextlib.suppress(KeyboardInterrupt), Wait(activity, is_endless=follow):
        base.run(run())


async def _follow(ctx: typer.Context, offset: int, *, as_json: bool) -> None:
    async with base.process(ctx) as process, process.require_bus().assign([trails.ENTRIES]) as consumer:
        await consumer.seek(trails.ENTRIES, offset)
        async for records in reader.follow(consumer):
            if consumer.pop_deleted_ranges():
                raise errors.SixfoldError("calls were archived before they were shown; read them with a larger --limit")
            for record in records:
                for entry in unpack_entries(trails.decode_event(process, record)):
                    _print_entry(entry, as_json=as_json)


@command(app)
async def verify(
    ctx: typer.Context,
    file: EntriesOption = None,
    checkpoints: CheckpointsOption = None,
    key: KeyOption = None,
    from_checkpoint: SavedOption = None,
    archive: ArchiveOption = None,
) -> Result:
    """Verify the audit trail, with its archive, against all signed checkpoints.

    The exit code is 1 if an entry or a segment was changed, removed, moved or inserted, or if a signature is invalid.

    Example:  sixfold audit verify --from-checkpoint saved.txt
    """
    if checkpoints and not file:
        raise errors.UsageError(
            "--checkpoints can only be used with --file; otherwise the checkpoints are read from the system"
        )
    if file and not (checkpoints or from_checkpoint):
        raise errors.UsageError(
            "--file needs --checkpoints or --from-checkpoint, because changes are detected with checkpoints"
        )
    verifiers = load_verifiers(ctx, key)
    saved = load_saved_checkpoints(from_checkpoint, verifiers)
    if file is None:
        trail = await read_trail(ctx, verifiers, archive)
        report = trails.verify(trail, saved, lambda numbers: _track(numbers, "checking the archive"))
    else:
        entries = read_entries(file)
        logged = read_checkpoints(checkpoints) if checkpoints else None
        report = trails.Report()
        report.add(len(entries), check(_track(entries, "checking the entries"), logged, verifiers, saved))
    problems = [problem._asdict() for problem in report.segment_problems]
    problems += [problem._asdict() for problem in report.problems]
    data = {
        "entries": report.entry_count,
        "covered": report.covered,
        "expired": report.expired_count,
        "problems": problems,
    }
    return Result(data, _format_report(report), exit_code=1 if problems else 0)


def _track[T](items: Sequence[T], description: str) -> Iterable[T]:
    """Yields `items`, and shows a progress bar on a terminal."""
    disabled = not items or not output.errors.is_terminal
    return progress.track(items, description, console=output.errors, transient=True, disable=disabled)


@command(app, "list-segments")
async def list_segments(process: Process) -> Result:
    """List the segments of the archive, which has the older part of the audit trail.

    Example:  sixfold audit list-segments
    """
    await process.require_bus().create_topics(TOPICS)
    archive = await trails.open_archive(process, None)
    rows = []
    for number in archive.list_numbers():
        header = archive.read_header(number)
        path = archive.find_path(number)
        rows.append(
            {
                "segment": number,
                "entries": header.end.entry_count - header.start.entry_count,
                "bytes": path.stat().st_size,
                "newest": format_time(header.newest_ms),
                "path": str(path),
            }
        )
    columns = {"Segment": "segment", "Entries": "entries", "Bytes": "bytes", "Newest call": "newest", "File": "path"}
    return Result(rows, table(rows, columns) if rows else "The archive has no segments.")


@command(app)
async def expire(
    process: Process,
    before: Annotated[
        datetime.datetime | None,
        typer.Option(
            formats=["%Y-%m-%d"], help="Remove the oldest segments that have only calls before this day (UTC)."
        ),
    ] = None,
    through: Annotated[int | None, typer.Option(min=1, help="Remove the segments up to this number.")] = None,
    move_to: Annotated[Path | None, typer.Option(help="Move the segments to this directory.")] = None,
    delete: Annotated[bool, typer.Option("--delete", help="Delete the segments. This cannot be undone.")] = False,
) -> Result:
    """Move or delete the oldest segments of the archive. The rest of the audit trail still verifies.

    Example:  sixfold audit expire --before 2026-01-01 --move-to /mnt/cold/audit
    """
    if (before is None) == (through is None):
        raise errors.UsageError("expected either --before or --through, to select the segments")
    if delete == (move_to is not None):
        raise errors.UsageError("expected either --move-to or --delete")
    signer = derive_signer(root_key.open_root(process.data_dir))
    await process.require_bus().create_topics(TOPICS)
    archive = await trails.open_archive(process, [signer.verifier])
    previous = archive.expired
    last = through or 0
    if before is not None:
        last = archiver.find_last_before(archive, int(before.replace(tzinfo=datetime.UTC).timestamp()) * 1000)
    try:
        await archiver.expire(process, archive, signer, last, move_to)
    except OSError as error:
        raise errors.SixfoldError(f"{error}; correct this, and run the command again") from error
    count = archive.expired.number - previous.number
    entry_count = archive.expired.end.entry_count - previous.end.entry_count
    text = f"{'Deleted' if delete else 'Moved'} {count} segments with {entry_count} entries."
    return Result({"segments": count, "entries": entry_count}, text)


def _format_report(report: trails.Report) -> str:
    lines = [f"segment {problem.segment}: {problem.message}" for problem in report.segment_problems]
    lines += [f"{problem.chain}, entry {problem.seq}: {problem.message}" for problem in report.problems]
    if lines:
        lines.insert(0, f"{len(lines)} problems in {report.entry_count} entries:")
    if report.expired_count:
        lines.append(f"The first {report.expired_count} entries were removed with `sixfold audit expire`.")
    lines.append(f"{sum(report.covered.values())} of {report.entry_count} entries match signed checkpoints.")
    return "\n".join(lines)


def _print_entry(entry: AuditRecordAppended, *, as_json: bool) -> None:
    if as_json:
        output.print_json(entry)
        return
    record: dict[str, Any] = json.loads(entry.record)
    identity = record.get("userIdentity", {})
    caller = (
        identity.get("arn") or identity.get("principalId") or identity.get("accessKeyId") or identity.get("type", "")
    )
    keys = ", ".join(str(resource.get("ARN", "")) for resource in record.get("resources", ()))
    refs = (record.get("requestParameters") or {}).get("refs", "")
    target = f"{keys}  {refs}" if refs else keys
    outcome = f"rejected: {entry.error_code}" if entry.error_code else "allowed"
    line = f"{record.get('eventTime', '')}  {entry.event_name}  {outcome}  {caller}  {target}"
    output.print_view(Text(output.escape_control(line)))


app.command("show-key")(key)
app.command("list-checkpoints")(checkpoints)


# Reading entries, checkpoints and verifier keys, from topics or files.


async def read_trail(
    ctx: typer.Context, verifiers: Sequence[Verifier] | None = None, moved_to: Sequence[Path] | None = None
) -> Trail:
    """Reads the part of the audit trail that is not archived, up to the current end."""
    for directory in moved_to or ():
        if not directory.is_dir():
            raise errors.UsageError(f"--archive: expected a directory with moved segments, found none at {directory}")
    async with base.process(ctx) as process:
        await process.require_bus().create_topics(TOPICS)
        return await trails.read(process, verifiers, moved_to or ())


def read_entries(path: Path) -> list[AuditRecordAppended]:
    """Reads a file with the output of `sixfold audit tail --json`. Raises UsageError."""
    audit_entries = []
    for number, line in enumerate(base.read_input(path).encode().splitlines(), 1):
        try:
            audit_entries.append(entries.parse(line))
        except entries.InvalidAuditEntryError as error:
            raise errors.UsageError(f"{path}, line {number}: {error}") from error
    return audit_entries


def read_checkpoints(path: Path) -> list[AuditCheckpointed]:
    """Reads a file with the output of `sixfold audit list-checkpoints`. Raises UsageError.

    Does not verify the signatures.
    """
    events = []
    try:
        for note in split_checkpoints(base.read_input(path)):
            checkpoint = parse_checkpoint(note.rpartition("\n\n")[0] + "\n")
            chain = checkpoint.origin.rpartition("/")[2]
            events.append(AuditCheckpointed(chain=chain, size=checkpoint.size, note=note, signed_at_ms=0))
    except NoteError as error:
        raise errors.UsageError(f"{path}: {error}") from error
    return events


def load_verifiers(ctx: typer.Context, path: Path | None) -> tuple[Verifier, ...]:
    """Reads verifier keys from a file, one per line. Raises UsageError.

    Without a file, returns the key of this system.
    """
    if path is None:
        try:
            return (derive_signer(root_key.open_root(base.get_settings(ctx).data_dir)).verifier,)
        except root_key.RootKeyError as error:
            raise errors.UsageError(f"there is no verifier key: {error}; specify a file with --key") from error
    try:
        verifiers = tuple(parse_verifier(line) for line in base.read_input(path).splitlines() if line.strip())
    except NoteError as error:
        raise errors.UsageError(f"{path}: {error}") from error
    if not verifiers:
        raise errors.UsageError(f"{path} contains no verifier key; create it with `sixfold audit show-key`")
    return verifiers


def load_saved_checkpoints(path: Path | None, verifiers: tuple[Verifier, ...]) -> list[VerifiedCheckpoint]:
    """Reads and verifies the checkpoints in a file. Raises UsageError."""
    if path is None:
        return []
    try:
        verified = [open_checkpoint(note, verifiers) for note in split_checkpoints(base.read_input(path))]
    except NoteError as error:
        raise errors.UsageError(f"{path}: {error}") from error
    if not verified:
        raise errors.UsageError(f"{path} contains no checkpoint; create it with `sixfold audit list-checkpoints`")
    return verified
