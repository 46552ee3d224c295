"""`sixfold gc` runs the garbage collection once."""

from __future__ import annotations

from typing import Annotated

import typer

from sixfold.cli import base
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold_functions.shared.stores import garbage_collection


@command()
async def gc(
    ctx: typer.Context,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be deleted, and change nothing.")] = False,
) -> Result:
    """Delete the artifacts, LFS objects, installed code and statuses that nothing needs. The gateway does this every minute.

    Example:  sixfold gc --dry-run
    """
    async with base.process(ctx) as process:
        with Wait("collecting garbage"):
            report = await garbage_collection.collect(process, base.get_catalog(ctx).capabilities, dry_run=dry_run)
    lines = [f"{digest}  {size:>15,} bytes" for digest, size in sorted(report.objects.items())]
    summary = (
        f"{'Would delete' if dry_run else 'Deleted'} {len(report.objects)} objects "
        f"({sum(report.objects.values()) / 1e6:,.1f} MB), {report.partial_files} interrupted uploads, "
        f"{report.directories} unused directories and {report.statuses} old statuses."
    )
    return Result(report, "\n".join([*lines, summary]))
