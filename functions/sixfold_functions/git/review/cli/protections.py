"""The commands for protected refs and commit statuses: `sixfold git protect|unprotect|protections|status`."""

from __future__ import annotations

import enum
import re
from typing import Annotated

import typer
from rich.table import Table

from sixfold import errors
from sixfold.cli import output
from sixfold_functions.git.review.cli import remote
from sixfold_functions.git.review.cli.remote import Json, Remote, UrlOption

app = typer.Typer()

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


def format_state(state: str) -> str:
    """Returns the state of a check, such as `success`, with markup that colours it in the terminal."""
    return f"[{_COLORS.get(state, 'red')}]{output.escape_markup(state)}[/]"


def _to_full_pattern(pattern: str, is_tag: bool) -> str:
    return pattern if pattern.startswith("refs/") else f"refs/{'tags' if is_tag else 'heads'}/{pattern}"


def _render_table(protections: list[Json]) -> Table:
    table = Table("pattern", "approvals", "checks", "up to date")
    for protection in protections:
        cells = (
            protection["pattern"],
            str(protection["approvals"]),
            ", ".join(protection["checks"]),
            "yes" * protection["up_to_date"],
        )
        table.add_row(*map(output.escape_markup, cells))
    return table


@app.command()
def protect(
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
    as_json: output.JsonOption = False,
) -> None:
    """Protect branches or tags: reject pushes to them, and set what a merge requires.

    Replaces an earlier protection with the same pattern.

    Example:  sixfold git protect web main --approvals 1 --check pipeline/web
    """
    body = {
        "pattern": _to_full_pattern(pattern, is_tag),
        "approvals": approvals,
        "checks": checks or [],
        "up_to_date": up_to_date,
    }
    protection = remote.run(ctx, url, name, lambda connection: connection.call_route("PUT", "protections", body)).json()
    output.show(protection, as_json=as_json, render=lambda: _render_table([protection]))


@app.command()
def unprotect(
    ctx: typer.Context,
    name: NameArgument,
    pattern: PatternArgument,
    is_tag: TagOption = False,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Remove the protection with a pattern.

    Example:  sixfold git unprotect web main
    """
    full_pattern = _to_full_pattern(pattern, is_tag)
    remote.run(ctx, url, name, lambda connection: connection.call_route("DELETE", "protections", pattern=full_pattern))
    output.show(
        {"pattern": full_pattern},
        as_json=as_json,
        render=lambda: f"Removed the protection {output.escape_markup(full_pattern)}",
    )


@app.command()
def protections(
    ctx: typer.Context, name: NameArgument, url: UrlOption = None, as_json: output.JsonOption = False
) -> None:
    """List the protections of a repository.

    Example:  sixfold git protections web
    """
    rows = remote.run(ctx, url, name, lambda connection: connection.call_route("GET", "protections")).json()
    output.show(rows, as_json=as_json, render=lambda: _render_table(rows) if rows else "Nothing is protected.")


@app.command()
def status(
    ctx: typer.Context,
    name: NameArgument,
    revision: Annotated[str, typer.Argument(help="A commit. Without --set, also a branch or tag.")] = "HEAD",
    state: Annotated[CommitState | None, typer.Option("--set", help="Post this result of a check.")] = None,
    context: Annotated[str | None, typer.Option(help="With --set: name of the check.", show_default="default")] = None,
    description: Annotated[str | None, typer.Option(help="With --set: a summary of at most 140 characters.")] = None,
    link: Annotated[str | None, typer.Option(help="With --set: URL of the check's log.")] = None,
    url: UrlOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show the results of a commit's checks, or post one.

    Example:  sixfold git status web main
    """

    async def work(connection: Remote) -> Json:
        if state is not None:
            if not re.fullmatch(r"[0-9a-f]{40}", revision):
                raise errors.UsageError(
                    f"--set needs the commit that was checked, found {revision!r}; see `git rev-parse`"
                )
            body = {"state": state, "context": context or "default", "description": description, "target_url": link}
            posted_status: Json = (await connection.call_route("POST", f"statuses/{revision}", body)).json()
            return posted_status
        if context or description or link:
            raise errors.UsageError("--context, --description and --link describe a new status; add --set STATE")
        combined_status: Json = (await connection.call_route("GET", f"commits/{revision}/status")).json()
        return combined_status

    response = remote.run(ctx, url, name, work)

    def render() -> Table | str:
        if not (rows := response.get("statuses", [response])):
            return f"Commit {response['sha'][:12]} has no statuses."
        table = Table("check", "state", "description", "link", "by")
        for row in rows:
            cells = (row["description"] or "", row["target_url"] or "", row["creator"]["login"])
            table.add_row(
                output.escape_markup(row["context"]), format_state(row["state"]), *map(output.escape_markup, cells)
            )
        return output.fit(table)

    output.show(response, as_json=as_json, render=render)
