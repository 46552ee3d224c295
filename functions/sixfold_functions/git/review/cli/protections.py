"""The commands for protected refs and commit statuses: `sixfold git protections …` and `sixfold git status`."""

from __future__ import annotations

import enum
import re
from typing import Annotated

import typer
from rich.table import Table

from sixfold import errors
from sixfold.cli import output
from sixfold.cli.command import Markup, Result, command, styled, table
from sixfold_functions.git.review.cli import remote
from sixfold_functions.git.review.cli.remote import Json, UrlOption

app = typer.Typer(no_args_is_help=True, help="Protections of branches and tags.")

NameArgument = Annotated[str, typer.Argument(help="Name of the repository.")]
PatternArgument = Annotated[str, typer.Argument(help="Name of a branch or tag; `*` stands for any characters.")]
TagOption = Annotated[bool, typer.Option("--tag", help="The pattern is for tags instead of branches.")]
_COLORS = {"success": "green", "pending": "yellow"}


class CommitState(enum.StrEnum):
    """The state of a commit status: the result that a check, such as a build, posts for a commit."""

    PENDING = "pending"
    SUCCESS = "success"
    FAILURE = "failure"
    ERROR = "error"


def format_state(state: str) -> Markup:
    """Returns the state of a check, such as `success`, with markup that colours it in the terminal."""
    return styled("[{}]{}[/]", _COLORS.get(state, "red"), state)


def _to_full_pattern(pattern: str, is_tag: bool) -> str:
    prefix = "refs/tags/" if is_tag else "refs/heads/"
    return pattern if pattern.startswith("refs/") else prefix + pattern


def _render_table(protections: list[Json]) -> Table:
    return table(
        protections,
        {
            "pattern": "pattern",
            "approvals": "approvals",
            "checks": "checks",
            "up to date": lambda protection: "yes" if protection["up_to_date"] else "",
        },
    )


def _render_statuses(statuses: list[Json]) -> Table:
    view = table(
        statuses,
        {
            "check": "context",
            "state": lambda row: format_state(row["state"]),
            "description": "description",
            "link": "target_url",
            "by": lambda row: row["creator"]["login"],
        },
    )
    return output.fit(view)


@command(app)
async def create(
    ctx: typer.Context,
    name: NameArgument,
    pattern: PatternArgument,
    approvals: Annotated[
        int, typer.Option(min=0, max=50, help="Approvals that a merge needs, without the author and the last pusher.")
    ] = 0,
    checks: Annotated[
        list[str] | None, typer.Option("--check", help="Context of a status that must be `success`. Can be repeated.")
    ] = None,
    up_to_date: Annotated[
        bool, typer.Option("--up-to-date", help="The source must contain the newest commit of the destination.")
    ] = False,
    is_tag: TagOption = False,
    url: UrlOption = None,
) -> Result:
    """Protect branches or tags: reject pushes to them, and set what a merge requires.

    Replaces an earlier protection with the same pattern.

    Example:  sixfold git protections create web main --approvals 1 --check pipeline/web
    """
    body = {
        "pattern": _to_full_pattern(pattern, is_tag),
        "approvals": approvals,
        "checks": checks or [],
        "up_to_date": up_to_date,
    }
    async with remote.connect(ctx, url, name) as connection:
        response = await connection.call_route("PUT", "protections", body)
    protection = response.json()
    return Result(protection, _render_table([protection]))


@command(app)
async def delete(
    ctx: typer.Context, name: NameArgument, pattern: PatternArgument, is_tag: TagOption = False, url: UrlOption = None
) -> Result:
    """Remove the protection with a pattern.

    Example:  sixfold git protections delete web main
    """
    full_pattern = _to_full_pattern(pattern, is_tag)
    async with remote.connect(ctx, url, name) as connection:
        await connection.call_route("DELETE", "protections", pattern=full_pattern)
    return Result({"pattern": full_pattern}, f"Removed the protection {full_pattern}")


@command(app, "list")
async def list_(ctx: typer.Context, name: NameArgument, url: UrlOption = None) -> Result:
    """List the protections of a repository.

    Example:  sixfold git protections list web
    """
    async with remote.connect(ctx, url, name) as connection:
        response = await connection.call_route("GET", "protections")
    rows = response.json()
    return Result(rows, _render_table(rows) if rows else "Nothing is protected.")


@command()
async def status(
    ctx: typer.Context,
    name: NameArgument,
    revision: Annotated[str, typer.Argument(help="A commit. Without --set, also a branch or tag.")] = "HEAD",
    state: Annotated[CommitState | None, typer.Option("--set", help="Post this result of a check.")] = None,
    context: Annotated[str | None, typer.Option(help="With --set: name of the check.", show_default="default")] = None,
    description: Annotated[str | None, typer.Option(help="With --set: a summary of at most 140 characters.")] = None,
    link: Annotated[str | None, typer.Option(help="With --set: URL of the check's log.")] = None,
    url: UrlOption = None,
) -> Result:
    """Show the results of a commit's checks, or post one.

    Example:  sixfold git status web main
    """
    if state is None and (context or description or link):
        raise errors.UsageError("--context, --description and --link describe a new status; add --set STATE")
    if state is not None and not re.fullmatch(r"[0-9a-f]{12,40}", revision):
        raise errors.UsageError(f"--set needs the commit that was checked, found {revision!r}; see `git rev-parse`")
    async with remote.connect(ctx, url, name) as connection:
        if state is None:
            response = await connection.call_route("GET", f"commits/{revision}/status")
        else:
            body = {"state": state, "context": context or "default", "description": description, "target_url": link}
            response = await connection.call_route("POST", f"statuses/{revision}", body)
    document = response.json()
    rows = document["statuses"] if state is None else [document]
    return Result(document, _render_statuses(rows) if rows else f"Commit {document['sha'][:12]} has no statuses.")
