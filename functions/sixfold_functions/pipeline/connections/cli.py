"""The commands `sixfold pipeline connect`, `connections` and `disconnect`.

Add the Typer `app` to its parent without a name, so that these are direct subcommands of `sixfold pipeline`.
"""

from __future__ import annotations

import enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.table import Table

from sixfold.cli import base, output
from sixfold.errors import UsageError
from sixfold.files import system_file
from sixfold.waits import Wait

if TYPE_CHECKING:
    from sixfold_functions.pipeline.connections.connection import Connection

app = typer.Typer()
_TOKEN_BYTES_MAX = 8192
_EVENTS = {"github": "Pushes, Pull requests", "bitbucket": "Push; Pull request Created, Updated, Merged, Declined"}


class Provider(enum.Enum):
    """Where a repository is hosted."""

    GITHUB = "github"
    BITBUCKET = "bitbucket"


def _describe(ctx: typer.Context, link: Connection) -> dict[str, Any]:
    gateway = system_file.gateway_url(base.settings(ctx).data_dir) or "https://GATEWAY"
    fields = {name: getattr(link, name) for name in ("repository", "provider", "remote", "url", "api_url", "forks")}
    return {**fields, "webhook_url": f"{gateway}/pipeline/connections/{link.repository}"}


def _read_token(file: Path) -> str:
    try:
        with base.standard_input() if file == Path("-") else file.open("rb") as stream:
            return stream.read(_TOKEN_BYTES_MAX).decode(errors="replace").strip()
    except OSError as error:
        output.fail(UsageError(f"--token-file: {file} cannot be read: {error.strerror}"))


@app.command()
def connect(
    ctx: typer.Context,
    provider: Annotated[Provider, typer.Argument(help="Where the repository is.")],
    remote: Annotated[str, typer.Argument(metavar="OWNER/NAME", help="Its full name there.")],
    token_file: Annotated[
        Path,
        typer.Option(
            help="File with an access token that may read it and write commit statuses; - for standard input."
        ),
    ],
    name: Annotated[str, typer.Option(help="Name of the local mirror. Default: NAME.", show_default=False)] = "",
    url: Annotated[str, typer.Option(help="Address of GitHub Enterprise Server or Gitea.", show_default=False)] = "",
    api_url: Annotated[str, typer.Option(help="Address of its API. Default: URL/api/v3.", show_default=False)] = "",
    forks: Annotated[bool, typer.Option("--forks", help="Let pull requests from forks start pipelines.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Run pipelines for a repository at GitHub or Bitbucket. Repeat it to change the token or the options.

    Example:  sixfold pipeline connect github team/web --token-file token.txt
    """
    from sixfold_functions.pipeline.connections import connection

    token = _read_token(token_file)

    async def work() -> dict[str, Any]:
        async with base.process(ctx) as process:
            with Wait(f"fetching {remote}"):
                link, secrets = await connection.connect(
                    process, provider.value, remote, token, name=name, url=url, api_url=api_url, forks=forks
                )
        return {**_describe(ctx, link), "webhook_secret": secrets.webhook_secret}

    description = base.run(work())
    text = (
        f"Connected {remote} as repository [bold]{description['repository']}[/bold]. In its settings, add this webhook:\n"
        f"  URL     {description['webhook_url']}\n"
        f"  secret  {description['webhook_secret']}\n"
        f"  events  {_EVENTS[provider.value]}\n"
        "If the gateway is behind a proxy, use the proxy's address in the URL."
    )
    output.show(description, as_json=as_json, render=lambda: text)


@app.command()
def connections(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List the connected repositories.

    Example:  sixfold pipeline connections
    """
    from sixfold_functions.pipeline.connections import connection

    async def work() -> list[dict[str, Any]]:
        async with base.process(ctx) as process:
            return [_describe(ctx, link) for link in await connection.list_all(process)]

    def render_table() -> Table:
        table = Table("repository", "remote", "forks", "webhook")
        for row in rows:
            remote = output.escape_markup(f"{row['url']}/{row['remote']}")
            table.add_row(row["repository"], remote, "yes" if row["forks"] else "no", row["webhook_url"])
        return table

    rows = base.run(work())
    output.show(rows, as_json=as_json, render=render_table)


@app.command()
def disconnect(
    ctx: typer.Context,
    repository: Annotated[str, typer.Argument(help="Name of the local mirror.")],
    as_json: output.JsonOption = False,
) -> None:
    """Delete a connection with its token and secret. The mirror stays as an ordinary repository.

    Example:  sixfold pipeline disconnect web
    """
    from sixfold_functions.pipeline.connections import connection

    async def work() -> Connection:
        async with base.process(ctx) as process:
            return await connection.disconnect(process, repository)

    link = base.run(work())
    text = f"Disconnected [bold]{link.repository}[/bold]; also delete the webhook and the token of {link.remote}"
    output.show(_describe(ctx, link), as_json=as_json, render=lambda: text)
