"""`sixfold audit …`: shows and verifies the audit trail, online or from exported files."""

from __future__ import annotations

import asyncio
import collections
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer
from rich import progress

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import reader
from sixfold.cli import base, output
from sixfold.cli.command import Result, Verbatim, command
from sixfold.waits import Wait
from sixfold_events import Event
from sixfold_events.types.kms import AuditCheckpointed, AuditRecordAppended
from sixfold_functions.kms.audit import entries, proofs
from sixfold_functions.kms.audit.checkpoints import (
    NoteError,
    VerificationReport,
    VerifiedCheckpoint,
    Verifier,
    check,
    derive_signer,
    open_checkpoint,
    parse_checkpoint,
    parse_verifier,
    split_checkpoints,
)
from sixfold_functions.kms.audit.entries import unpack_entries
from sixfold_functions.kms.topics import topics
from sixfold_functions.root_key import root_key

# Commands that export what others need to verify the audit trail without access to the system.

KeyOption = Annotated[
    Path | None,
    typer.Option("--key", help="File with verifier keys (`sixfold audit key`). Default: this system's key."),
]
EntriesOption = Annotated[
    Path | None,
    typer.Option("--file", help="Read the entries from this file (`sixfold audit tail -n 1000000 --json`)."),
]
CheckpointsOption = Annotated[
    Path | None,
    typer.Option("--checkpoints", help="With --file: file with the checkpoints (`sixfold audit checkpoints --all`)."),
]
SavedOption = Annotated[
    Path | None, typer.Option("--from-checkpoint", help="File with checkpoints that you saved earlier.")
]

WAIT_S = 90.0
"""Timeout of `--wait`. A checkpoint is signed a minute after the first call that it includes; the rest is a reserve for
a busy machine."""
POLL_INTERVAL_S = 5.0


@command()
async def key(ctx: typer.Context) -> Result:
    """Print the key that verifies the checkpoints of the audit trail.

    Store it outside of the system. The format is C2SP's.

    Example:  sixfold audit key > audit.key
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
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until a checkpoint includes all current calls: about 70 seconds.")
    ] = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Print signed checkpoints.

    Store them outside of the system. Later, check the audit trail against them with `verify --from-checkpoint FILE`.

    Example:  sixfold audit checkpoints --wait > saved.txt
    """
    trail = await _wait_for_checkpoints(ctx) if wait else await read_trail(ctx)
    events = trail.checkpoints
    newest: dict[str, AuditCheckpointed] = {}
    for event in events:
        newest[event.chain] = max(newest.get(event.chain, event), event, key=lambda candidate: candidate.size)
    selected = events if show_all else list(newest.values())
    if not selected and not as_json:
        output.errors.print("There is no checkpoint yet. One is signed a minute after a call.", markup=False)
    return Result(selected, Verbatim("\n".join(event.note for event in selected)))


async def _wait_for_checkpoints(ctx: typer.Context) -> Trail:
    """Waits until signed checkpoints include all current entries. Returns the audit trail. Raises SixfoldError."""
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
                    return trail
                if clock.monotonic() > deadline:
                    raise errors.SixfoldError(
                        f"no checkpoint includes the calls of {WAIT_S:g} s ago; check that `sixfold status` shows no errors, and "
                        "that the root key is unsealed (`sixfold kms status`)"
                    )
                await clock.sleep(POLL_INTERVAL_S)


def _count_entries(trail: Trail) -> dict[str, int]:
    """Returns the number of audit entries for each topic partition that they come from."""
    return dict(collections.Counter(entry.chain for entry in trail.entries))


def prove(
    ctx: typer.Context,
    event_id: Annotated[
        str,
        typer.Argument(
            help="eventID of the record (see `sixfold audit tail --json`). Default: the newest with a checkpoint."
        ),
    ] = "",
    key: KeyOption = None,
    file: EntriesOption = None,
    checkpoints: CheckpointsOption = None,
    from_checkpoint: SavedOption = None,
) -> None:
    """Print a proof (JSON) that a call is in the audit trail.

    `verify --proof` checks it with only the verifier key. With --from-checkpoint, it also proves that the audit trail
    is a continuation of a saved checkpoint.

    Example:  sixfold audit prove 5d2f0a5c0f8d4d0b9c1e2f3a4b5c6d7e > proof.json
    """

    async def run() -> proofs.Proof:
        verifiers = load_verifiers(ctx, key)
        saved = load_saved_checkpoints(from_checkpoint, verifiers)
        if file:
            entries, signed = read_entries(file), load_saved_checkpoints(checkpoints, verifiers)
            if not signed:
                raise errors.UsageError("--file needs --checkpoints, because a proof contains a signed checkpoint")
        else:
            trail = await read_trail(ctx)
            entries, signed = trail.entries, _filter_verified(trail.checkpoints, verifiers)
        try:
            target_id = event_id or proofs.find_newest_event_id(entries, signed)
            return proofs.create(entries, target_id, signed, [checkpoint for _, checkpoint in saved])
        except proofs.ProofError as error:
            raise errors.SixfoldError(str(error)) from error

    output.print_json(base.run(run()))


def _filter_verified(
    events: list[AuditCheckpointed], verifiers: tuple[Verifier, ...]
) -> list[tuple[str, VerifiedCheckpoint]]:
    """Returns the checkpoints that have a valid signature. Skips the others, which the command `verify` reports."""
    verified = []
    for event in events:
        try:
            verified.append((event.note, open_checkpoint(event.note, verifiers)))
        except NoteError:
            continue
    return verified


app = typer.Typer(
    no_args_is_help=True,
    help="Show and verify the audit trail of KMS, IAM and STS calls.",
    epilog="Example:  sixfold audit verify",
)
POLL_S = 0.5


@app.command()
def tail(
    ctx: typer.Context,
    limit: Annotated[int, typer.Option("-n", "--limit", min=0, help="Number of latest records to show.")] = 20,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for new records and show them.")] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each entry as a line of JSON, for `verify --file`.")
    ] = False,
) -> None:
    """Show the latest calls: caller, operation, key and result.

    Example:  sixfold audit tail -n 50 --follow
    """

    async def run() -> None:
        entries = collections.deque[AuditRecordAppended](maxlen=limit)
        async with base.process(ctx) as process:
            await process.require_bus().create_topics(topics)
            follower = process.create_topic_view(AUDIT_TOPIC, lambda event: entries.extend(unpack_entries(event)))
            try:
                await follower.catch_up()
                entries = collections.deque(entries)  # the limit does not apply to new records
                while True:
                    for entry in entries:
                        _print_entry(entry, as_json=as_json)
                    entries.clear()
                    if not follow:
                        return
                    await process.clock.sleep(POLL_S)
                    await follower.catch_up()
            except asyncio.CancelledError:
                return
            finally:
                await follower.close()

    with Wait("waiting for new calls; stop with Ctrl-C" if follow else "reading the audit trail", is_endless=follow):
        base.run(run())


@command(app)
async def verify(
    ctx: typer.Context,
    file: EntriesOption = None,
    checkpoints: CheckpointsOption = None,
    key: KeyOption = None,
    from_checkpoint: SavedOption = None,
    proof: Annotated[Path | None, typer.Option(help="Check only this proof (`sixfold audit prove`).")] = None,
) -> Result:
    """Verify the audit trail against all signed checkpoints.

    The exit code is 1 if an entry was changed, removed, moved or inserted, or if a signature is invalid.

    Example:  sixfold audit verify --from-checkpoint saved.txt
    """
    if proof:
        return _verify_proof(ctx, proof, key, from_checkpoint)
    if checkpoints and not file:
        raise errors.UsageError(
            "--checkpoints can only be used with --file; otherwise the checkpoints are read from the system"
        )
    if file and not (checkpoints or from_checkpoint):
        raise errors.UsageError(
            "--file needs --checkpoints or --from-checkpoint, because changes are detected with checkpoints"
        )
    verifiers = load_verifiers(ctx, key)
    saved = [checkpoint for _, checkpoint in load_saved_checkpoints(from_checkpoint, verifiers)]
    logged: list[AuditCheckpointed] | None = None
    if file is None:
        entries, logged = await read_trail(ctx)
    else:
        entries, logged = read_entries(file), read_checkpoints(checkpoints) if checkpoints else None
    tracked_entries = with_progress(entries, "checking the entries")
    report = check(tracked_entries, logged, verifiers, saved)
    data = {
        "entries": len(entries),
        "covered": report.covered,
        "problems": [
            {"chain": problem.chain, "seq": problem.seq, "message": problem.message} for problem in report.problems
        ],
    }
    return Result(data, _format_report(len(entries), report), exit_code=1 if report.problems else 0)


def _verify_proof(ctx: typer.Context, path: Path, key: Path | None, from_checkpoint: Path | None) -> Result:
    verifiers = load_verifiers(ctx, key)
    saved = [checkpoint for _, checkpoint in load_saved_checkpoints(from_checkpoint, verifiers)]
    try:
        record, signed = proofs.check(proofs.parse(_read(path)), verifiers, saved)
    except proofs.ProofError as error:
        raise errors.SixfoldError(f"{path} is not a valid proof: {error}") from error
    data = {"proved": True, "chain": signed.chain, "size": signed.checkpoint.size, "record": record}
    text = (
        f"Proved: {record.get('eventName')} at {record.get('eventTime')}, event {record.get('eventID')}, is included in "
        f"a signed checkpoint with {signed.checkpoint.size} entries of {signed.chain}."
    )
    return Result(data, output.escape_control(text))


def _format_report(count: int, report: VerificationReport) -> str:
    lines = [f"{problem.chain}, entry {problem.seq}: {problem.message}" for problem in report.problems]
    if lines:
        lines.insert(0, f"{len(lines)} problems in {count} entries:")
    lines.append(f"{sum(report.covered.values())} of {count} entries match signed checkpoints.")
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
    outcome = f"rejected: {entry.error_code}" if entry.error_code else "allowed"
    output.console.print(
        output.escape_control(f"{record.get('eventTime', '')}  {entry.event_name}  {outcome}  {caller}  {keys}"),
        markup=False,
        highlight=False,
        soft_wrap=True,
    )


app.command()(key)
app.command()(checkpoints)
app.command()(prove)


# Reading entries, checkpoints and verifier keys, from topics or files.

AUDIT_TOPIC, CHECKPOINTS_TOPIC = "kms.audit", "kms.audit.checkpoints"
PROGRESS_ENTRIES_MIN = 20_000
"""Number of entries from which a progress bar is shown; verifying them takes about a second."""


class Trail(NamedTuple):
    """The whole audit trail: all its entries and checkpoints, in the order in which their topics store them."""

    entries: list[AuditRecordAppended]
    checkpoints: list[AuditCheckpointed]


def with_progress(entries: Sequence[AuditRecordAppended], description: str) -> Iterable[AuditRecordAppended]:
    """Yields the entries and shows a progress bar on a terminal if there are many."""
    disabled = len(entries) < PROGRESS_ENTRIES_MIN or not output.errors.is_terminal
    return progress.track(entries, description, console=output.errors, transient=True, disable=disabled)


async def read_trail(ctx: typer.Context) -> Trail:
    """Reads the audit entries and checkpoints from their topics, up to the current end."""
    trail = Trail([], [])

    def on_event(event: Event) -> None:
        trail.entries.extend(entries.unpack_entries(event))
        if isinstance(event, AuditCheckpointed):
            trail.checkpoints.append(event)

    async with base.process(ctx) as process:
        await process.require_bus().create_topics(topics)
        # Read the checkpoints first: the entries that they include are then certainly in the other topic.
        for topic in (CHECKPOINTS_TOPIC, AUDIT_TOPIC):
            await reader.read_once(process.require_bus(), process.registry, topic, on_event)
    return trail


def read_entries(path: Path) -> list[AuditRecordAppended]:
    """Reads a file with the output of `sixfold audit tail --json`. Raises UsageError."""
    audit_entries = []
    for number, line in enumerate(_read(path).splitlines(), 1):
        try:
            audit_entries.append(entries.parse(line))
        except entries.InvalidAuditEntryError as error:
            raise errors.UsageError(f"{path}, line {number}: {error}") from error
    return audit_entries


def read_checkpoints(path: Path) -> list[AuditCheckpointed]:
    """Reads a file with the output of `sixfold audit checkpoints`. Raises UsageError.

    Does not verify the signatures.
    """
    events = []
    try:
        for note in split_checkpoints(_read_text(path)):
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
        verifiers = tuple(parse_verifier(line) for line in _read_text(path).splitlines() if line.strip())
    except NoteError as error:
        raise errors.UsageError(f"{path}: {error}") from error
    if not verifiers:
        raise errors.UsageError(f"{path} contains no verifier key; create it with `sixfold audit key`")
    return verifiers


def load_saved_checkpoints(path: Path | None, verifiers: tuple[Verifier, ...]) -> list[tuple[str, VerifiedCheckpoint]]:
    """Reads and verifies the checkpoints in a file. Returns (signed text, content) for each. Raises UsageError."""
    if path is None:
        return []
    try:
        verified = [(note, open_checkpoint(note, verifiers)) for note in split_checkpoints(_read_text(path))]
    except NoteError as error:
        raise errors.UsageError(f"{path}: {error}") from error
    if not verified:
        raise errors.UsageError(f"{path} contains no checkpoint; create it with `sixfold audit checkpoints`")
    return verified


def _read(path: Path) -> bytes:
    """Reads a file. Raises UsageError."""
    try:
        return path.read_bytes()
    except OSError as error:
        raise errors.UsageError(f"cannot read {path}: {error.strerror}") from error


def _read_text(path: Path) -> str:
    try:
        return _read(path).decode()
    except UnicodeDecodeError as error:
        raise errors.UsageError(f"cannot read {path}: it is not UTF-8") from error
