"""`sixfold backup …`."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import sys
import urllib.parse
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from sixfold import errors
from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.files import system_file
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.network import zones
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_functions.backup import settings
from sixfold_functions.backup.errors import BackupError, OtherWriterError
from sixfold_functions.shared.stores import object_store

if TYPE_CHECKING:
    from sixfold_functions.backup.restore import Backup, RestoreResult, VerificationReport
    from sixfold_functions.shared.root_key.seals.seal import Seal, UnsealSecret

app = typer.Typer(
    help="Back up the whole system continuously, and restore it.",
    epilog="Example:  sixfold backup start s3://backups/sixfold",
    no_args_is_help=True,
)
zones_app = typer.Typer(
    help="Move the role of the home zone.", epilog="Example:  sixfold zones promote", no_args_is_help=True
)
AGE_S_MAX = 10.0
"""`status` fails if the last backed-up second is older than this."""
_SERVICE = "backup"
_POLL_S = 0.1
_CLOCK = clocks.SystemClock()

Url = Annotated[str, typer.Argument(help="A directory, or a URL such as s3://bucket/prefix.", metavar="URL")]
PassphraseFile = Annotated[
    Path | None, typer.Option("--passphrase-file", help="File (mode 0600) with the root key's passphrase.")
]
PinFile = Annotated[Path | None, typer.Option("--pin-file", help="File (mode 0600) with the token's PIN.")]


class BackupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Output of the commands `sixfold backup start` and `sixfold backup status`."""

    url: str
    retention_days: int
    earliest: str
    latest: str
    latest_ms: int
    age_s: float
    problem: str
    warnings: list[str]


@command(app)
async def start(
    ctx: typer.Context,
    url: Url,
    retention_days: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=settings.RETENTION_DAYS_MAX,
            help="How far back a restore can go.",
            show_default=f"{settings.RETENTION_DAYS}, or as before",
        ),
    ] = None,
) -> Result:
    """Turn the backup on. Returns after the first full copy, or at once if the system does not run.

    Example:  sixfold backup start s3://backups/sixfold --retention-days 14
    """
    summary = await _start(base.get_settings(ctx).data_dir, url, retention_days)
    return Result(summary, _format_status(summary))


async def _start(data_dir: Path, url: str, retention_days: int | None) -> BackupSummary:
    url = object_store.open_store(url).url
    async with _lock_settings(data_dir):
        before = settings.read(data_dir)
        if before is not None and before.url != url:
            raise errors.UsageError(f"the backup goes to {before.url}; run `sixfold backup stop` first")
        backup_settings = before or settings.SystemBackupSettings(url=url, started_ms=clocks.now_ms(_CLOCK))
        retention_days = retention_days or backup_settings.retention_days
        await asyncio.to_thread(_check_location, data_dir, url, before)
        await control.remove(data_dir, _SERVICE)
        settings.write(
            data_dir, msgspec.structs.replace(settings.read(data_dir) or backup_settings, retention_days=retention_days)
        )
        settings.write_status(data_dir, msgspec.structs.replace(settings.read_status(data_dir), sequence=0, problem=""))
    with contextlib.suppress(control.NoSystemError), Wait("starting the backup") as wait:
        await control.request(data_dir, "start", [_SERVICE])
        while not (backup_status := settings.read_status(data_dir)).sequence:
            if backup_status.problem:
                raise BackupError(f"{backup_status.problem}. The backup keeps trying until `sixfold backup stop`")
            if problem := (await control.send_request(data_dir, "status")).describe_problem(_SERVICE):
                raise BackupError(f"expected a first restore point in {url}, but {problem}")
            wait.update(f"copying the system to {url}")
            await _CLOCK.sleep(_POLL_S)
    return _build_summary(data_dir)


def _lock_settings(data_dir: Path) -> contextlib.AbstractAsyncContextManager[None]:
    from sixfold_functions.shared.root_key import root_key

    if not root_key.get_file_path(data_dir).exists():  # no backup can start, and a restore needs an empty directory
        return contextlib.nullcontext()
    return FileLock(data_dir / "backup.lock").hold(_CLOCK, activity="waiting for another `backup start` or `stop`")


def _check_location(data_dir: Path, url: str, before: settings.SystemBackupSettings | None) -> None:
    """Raises SixfoldError if this system cannot back up to `url`."""
    from sixfold_functions.backup import archive, journal, recorder
    from sixfold_functions.shared.root_key import root_key

    parts = urllib.parse.urlsplit(url)
    is_inside = Path(urllib.parse.unquote(parts.path)).resolve().is_relative_to(data_dir.resolve())
    if parts.scheme == "memory" or (parts.scheme == "file" and is_inside):
        raise errors.UsageError(f"{url} would be lost with the system; expected a place outside of {data_dir}")
    recorder.check_seal(root_key.load(data_dir))
    backup_archive = archive.Archive(archive.open_system_store(url), root_key.open_root(data_dir))
    sequence = archive.find_newest_sequence(backup_archive.store)
    if before is not None:
        settings.check_store_exists(data_dir, before, sequence)
    elif sequence and journal.resume(data_dir, backup_archive.read_point(sequence).digest) is None:
        raise OtherWriterError(url)
    if parts.scheme != "file":
        backup_archive.check_conditional_writes()


@command(app)
def status(ctx: typer.Context) -> Result:
    """Show the last backed-up second. Exits with 1 if it is more than 10 s old.

    Example:  sixfold backup status
    """
    summary = _build_summary(base.get_settings(ctx).data_dir)
    is_healthy = not summary.problem and summary.latest_ms and summary.age_s <= AGE_S_MAX
    return Result(summary, _format_status(summary), exit_code=0 if is_healthy else 1)


def _require_settings(data_dir: Path) -> settings.SystemBackupSettings:
    if url := zones.get_home_url(data_dir):
        raise errors.UsageError(f"only the home zone has the backup; name its URL, or run this on the machine of {url}")
    backup_settings = settings.read(data_dir)
    if backup_settings is None:
        raise BackupError(f"the system in {data_dir} has no backup; turn it on with `sixfold backup start URL`")
    return backup_settings


def _build_summary(data_dir: Path) -> BackupSummary:
    backup_settings = _require_settings(data_dir)
    backup_status = settings.read_status(data_dir)
    return BackupSummary(
        url=backup_settings.url,
        retention_days=backup_settings.retention_days,
        earliest=times.format_optional_time(backup_status.earliest_ms),
        latest=times.format_optional_time(backup_status.latest_ms),
        latest_ms=backup_status.latest_ms,
        age_s=settings.compute_age_s(backup_settings, backup_status, clocks.now_ms(_CLOCK)),
        problem=backup_status.problem,
        warnings=backup_status.warnings,
    )


def _format_status(summary: BackupSummary) -> str:
    lines = [f"The backup goes to {summary.url} and keeps {summary.retention_days} days."]
    if summary.latest_ms:
        lines.append(
            f"It can be restored from {summary.earliest} to {summary.latest}, which is {summary.age_s:.0f} s ago."
        )
    else:
        lines.append("It has no complete second yet. It works while the system runs.")
    lines += [f"problem: {summary.problem}"] if summary.problem else []
    return _join_lines([*lines, *(f"warning: {warning}" for warning in summary.warnings)])


def _join_lines(lines: list[str]) -> str:
    return "\n".join(map(output.escape_control, lines))


@command(app)
async def stop(
    ctx: typer.Context,
    force: Annotated[
        bool, typer.Option("--force", help="The store is lost: do not copy the volumes' backups and snapshots back.")
    ] = False,
) -> Result:
    """Turn the backup off, and copy the backups of the volumes to the data directory. What is in the store stays there.

    Example:  sixfold backup stop
    """
    data_dir = base.get_settings(ctx).data_dir
    async with _lock_settings(data_dir):
        url = await _stop(data_dir, force=force)
    needed = "volumes may need their snapshots there" if force else "clones that were made meanwhile read records there"
    message = f"The backup is off. Keys deleted later stay readable in {url}. Before you remove it: {needed}."
    if zones.is_multi_zone():
        message += " Until the next `sixfold backup start`, no zone can take over, or re-create a database's server."
    return Result({"url": url, "stopped": True}, message)


async def _stop(data_dir: Path, *, force: bool) -> str:
    from sixfold_functions.backup import archive, volumes
    from sixfold_functions.volume import client as volume_client

    default_url, current_url = (volume_client.list_backup_urls(data_dir)[index] for index in (0, -1))
    url = current_url.rpartition("/")[0]
    has_moved = current_url == volumes.build_volumes_url(url)
    if settings.read(data_dir) is not None or not has_moved:  # otherwise an earlier `stop` has not finished
        url = _require_settings(data_dir).url
    await control.remove(data_dir, _SERVICE)
    settings.remove(data_dir)
    with Wait("copying the backups of the volumes") as wait:
        try:
            is_needed = has_moved and not force
            if is_needed and not await asyncio.to_thread(archive.find_newest_sequence, archive.open_system_store(url)):
                raise BackupError(f"{url}: expected this system's backup, found no restore point")
            await asyncio.to_thread(
                volume_client.back_up_volumes,
                data_dir,
                default_url,
                copy_existing=not force,
                progress=lambda volume, copied_bytes, size: wait.count(copied_bytes, size, f"bytes of volume {volume}"),
            )
        except (errors.SixfoldError, OSError) as error:
            raise BackupError(
                f"{error}. The backup of the system is off, but the volumes still use {url}; run `sixfold backup stop` "
                "again, with --force if that store is lost"
            ) from error
    return url


@command(app)
async def verify(
    ctx: typer.Context,
    url: Annotated[str | None, typer.Argument(help="By default the backup of this system.", metavar="[URL]")] = None,
    passphrase_file: PassphraseFile = None,
    pin_file: PinFile = None,
) -> Result:
    """Read, decrypt and check everything that a restore needs. Exits with 1 if something is damaged.

    Example:  sixfold backup verify
    """
    secrets = _Secrets(base.get_settings(ctx).data_dir, passphrase_file, pin_file)
    report = await _verify(url, secrets)
    lines = [f"{report.url}: checked {report.points:,} restore points and {len(report.volumes)} volumes."]
    lines += [f"It can be restored from {first} to {last}." for first, last in report.restorable]
    lines += [f"problem: {finding}" for finding in report.findings]
    lines += [f"warning: {warning}" for warning in report.warnings]
    return Result(report, _join_lines(lines), exit_code=1 if report.findings else 0)


async def _verify(url: str | None, secrets: _Secrets) -> VerificationReport:
    from sixfold_functions.backup import restore as restores

    written_sequence = 0 if url else settings.read_status(secrets.data_dir).sequence
    backup = _open(url or _require_settings(secrets.data_dir).url, secrets)
    with Wait("verifying the backup") as wait:
        report = await restores.verify(backup, wait.update)
    if backup.newest.sequence < written_sequence:
        report.findings.append(
            f"expected restore points up to {written_sequence}, found them up to {backup.newest.sequence}"
        )
    return report


@command(app)
async def restore(
    ctx: typer.Context,
    url: Annotated[
        str, typer.Argument(help="The directory or URL of a backup, or a stopped data directory.", metavar="URL")
    ],
    to: Annotated[
        str | None,
        typer.Option(help="The second, such as 2026-11-25T12:00:03Z; by default the last one.", metavar="TIMESTAMP"),
    ] = None,
    keep_topics: Annotated[
        bool, typer.Option("--keep-topics", help="The system's Kafka cluster still exists: restore only the files.")
    ] = False,
    passphrase_file: PassphraseFile = None,
    pin_file: PinFile = None,
) -> Result:
    """Bring a system back from its backup, into an empty data directory and bus. It then takes the backup over.

    With a stopped data directory as URL, move that system from the embedded log to Kafka. The directory keeps its data.

    Example:  sixfold backup restore s3://backups/sixfold --to 2026-11-25T12:00:03Z
    """
    if await asyncio.to_thread(os.path.isdir, Path(url, "bus")):
        if to or keep_topics or passphrase_file or pin_file:
            raise errors.UsageError(f"these options need a backup, found the data directory {url}; leave them out")
        return await _move(Path(url), base.get_settings(ctx).data_dir, base.get_settings(ctx).bus_url)
    secrets = _Secrets(base.get_settings(ctx).data_dir, passphrase_file, pin_file)
    restored = await _restore(ctx, url, to, secrets, keeps_topics=keep_topics)
    lines = [f"The system is back as of {restored.at}. Start it as before, with `sixfold up`."]
    if restored.withdrawn:
        lines.append("These were withdrawn or changed later, and do not go back in time:")
        lines += [f"  {withdrawal.state:8}  {withdrawal.name}" for withdrawal in restored.withdrawn]
        lines.append("`sixfold doctor` names the secrets that you must set again.")
    lines += [f"warning: {warning}" for warning in restored.warnings]
    return Result(restored, _join_lines(lines))


async def _move(source: Path, data_dir: Path, bus_url: str) -> Result:
    from sixfold_functions.backup import move_to_kafka

    with Wait("moving to Kafka") as wait:
        moved = await asyncio.to_thread(move_to_kafka.move, source, data_dir, bus_url, _CLOCK, wait.update)
    lines = [f"Moved {moved.topics} topics, {moved.tables} tables and the offsets of {moved.groups} groups."]
    if moved.paused:
        lines.append(f"Still paused: {', '.join(moved.paused)}.")
    if moved.outbox_statement:
        lines.append(f"If the application has an outbox, run in its database: {moved.outbox_statement}")
    lines.append(f"Start the application with SIXFOLD_BUS={bus_url} and SIXFOLD_DATA_DIR={data_dir}.")
    if (source / system_file.MOVED_FILE).exists():
        lines.append(f"{source} keeps its data, and no longer starts.")
    else:
        lines.append(f"{source} is read-only, so it still starts. Do not start it: both would do the open work.")
    return Result(moved, _join_lines(lines))


async def _restore(
    ctx: typer.Context, url: str, to: str | None, secrets: _Secrets, *, keeps_topics: bool
) -> RestoreResult:
    from sixfold_functions.backup import restore as restores
    from sixfold_functions.shared.root_key import root_key, unseal_secrets

    data_dir = secrets.data_dir
    at_ms = None if to is None else times.parse_time(to)
    restores.check_empty(data_dir)
    backup = _open(url, secrets)
    with Wait("restoring", "checking that no system writes to the backup") as wait:
        await restores.check_no_writer(backup, _CLOCK)
        restored = await restores.restore(
            backup,
            at_ms,
            data_dir,
            registry=base.get_catalog(ctx).events_only.registry,
            clock=_CLOCK,
            bus_url=base.get_settings(ctx).bus_url,
            keeps_topics=keeps_topics,
            progress=wait.update,
        )
    try:
        if backup.seal.waits_for != "credential":  # systemd passes the credential to each process
            unseal_secrets.put(data_dir, backup.seal.get_shared_secret())
    except root_key.RootKeyError as error:
        restored.warnings.append(f"the system is sealed: {error}; then run `sixfold kms unseal`")
    return restored


@command(zones_app, events=())
async def promote(process: Process, passphrase_file: PassphraseFile = None, pin_file: PinFile = None) -> Result:
    """Make this zone the home zone, with the files of the backup. Refuses while the home zone reaches the bus.

    Example:  sixfold zones promote
    """
    from sixfold_functions.backup import promotion

    secrets = _Secrets(process.data_dir, passphrase_file, pin_file)
    result = await promotion.promote(process, lambda url: _open(url, secrets))
    lines = [f"Zone {result.zone} is the home zone, with the files as of {result.at}."]
    lines += [f"warning: {warning}" for warning in result.warnings]
    lines.append("Run `sixfold doctor` here to see whether the bus names anything that these files lack.")
    return Result(result, _join_lines(lines))


def _open(url: str, secrets: _Secrets) -> Backup:
    from sixfold_functions.backup import restore as restores
    from sixfold_functions.shared.root_key import vault

    vault.harden()
    return restores.open_backup(object_store.open_store(url).url, secrets.get_secret)


@dataclasses.dataclass(frozen=True)
class _Secrets:
    """Gets the passphrase or PIN that unlock the root key of a backup.

    They come from command-line options, the environment, a system that is already unlocked, or a prompt.
    """

    data_dir: Path
    passphrase_file: Path | None
    pin_file: Path | None

    def get_secret(self, seal: Seal) -> UnsealSecret:
        from sixfold_functions.shared.root_key import root_key
        from sixfold_functions.shared.root_key.seals.seal import UnsealSecret

        if self.passphrase_file or self.pin_file:
            return UnsealSecret(
                passphrase=root_key.read_passphrase(self.passphrase_file) if self.passphrase_file else "",
                pin=root_key.read_line(self.pin_file, "PIN") if self.pin_file else "",
            )
        secret = root_key.unseal_secret(self.data_dir, include_stored=root_key.get_file_path(self.data_dir).exists())
        if secret.passphrase or secret.pin or secret.shared_secret or seal.waits_for == "credential":
            return secret
        if not sys.stdin.isatty():
            raise errors.UsageError(
                f"the backup has a seal of the kind {seal.kind}; give its secret with --passphrase-file or --pin-file"
            )
        with Wait(""):
            typed_secret = str(typer.prompt(f"Secret of the seal ({seal.kind})", hide_input=True))
        return UnsealSecret(passphrase=typed_secret, pin=typed_secret)
