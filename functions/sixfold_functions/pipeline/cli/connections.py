"""The commands `sixfold pipeline connections …`.

Add the Typer `app` to its parent without a name, so that these are direct subcommands of `sixfold pipeline`.
"""

from __future__ import annotations

import enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from sixfold.cli import base
from sixfold.cli.command import Result, command, styled, table
from sixfold.concurrency.waits import Wait
from sixfold.files import system_file
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process

if TYPE_CHECKING:
    from sixfold_functions.pipeline.catalog import Connection

app = typer.Typer(no_args_is_help=True, help="Repositories at GitHub or Bitbucket whose pushes start pipelines.")
_TOKEN_BYTES_MAX = 8192
_EVENTS = {"github": "Pushes, Pull requests", "bitbucket": "Push; Pull request Created, Updated, Merged, Declined"}


class Provider(enum.Enum):
    """Where a repository is hosted."""

    GITHUB = "github"
    BITBUCKET = "bitbucket"


def _find_gateway_url(data_dir: Path) -> str:
    """Raises UsageError for an invalid setting, so call it before a change."""
    return tls_settings.get_public_url() or system_file.read_gateway_url(data_dir) or "https://GATEWAY"


def _describe(gateway: str, link: Connection) -> dict[str, Any]:
    fields = {name: getattr(link, name) for name in ("repository", "provider", "remote", "url", "api_url", "forks")}
    return {**fields, "webhook_url": f"{gateway}/pipeline/connections/{link.repository}"}


@command(app)
def create(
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
    forks: Annotated[
        bool | None,
        typer.Option(help="Whether pull requests from forks start pipelines.", show_default="no, or as before"),
    ] = None,
) -> Result:
    """Run pipelines for a repository at GitHub or Bitbucket. Repeat it to change the token or the options.

    An option that you do not name keeps its value.

    Example:  sixfold pipeline connections create github team/web --token-file token.txt
    """
    from sixfold_functions.pipeline.api import connections, service
    from sixfold_functions.shared.aws import frame

    gateway = _find_gateway_url(base.get_settings(ctx).data_dir)
    token = base.read_input(
        token_file, chars_max=_TOKEN_BYTES_MAX
    ).strip()  # before the event loop starts, so that Ctrl-C ends the read

    async def fetch() -> tuple[Connection, str]:
        async with base.process(ctx) as process:
            with Wait(f"fetching {remote}"):
                return await frame.call_local(
                    process,
                    service.CODEPIPELINE,
                    connections.put,
                    provider=provider.value,
                    remote=remote,
                    token=token,
                    name=name,
                    url=url,
                    api_url=api_url,
                    forks=forks,
                )

    link, webhook_secret = base.run(fetch())
    description = {**_describe(gateway, link), "webhook_secret": webhook_secret}
    view = styled(
        "Connected {} as repository [bold]{}[/bold]. In its settings, add this webhook:\n"
        "  URL     {}\n"
        "  secret  {}\n"
        "  events  {}\n"
        "If the gateway is behind a proxy, use the proxy's address in the URL.",
        remote,
        link.repository,
        description["webhook_url"],
        webhook_secret,
        _EVENTS[provider.value],
    )
    return Result(description, view)


@command(app, "list")
async def list_connections(process: Process) -> Result:
    """List the connected repositories.

    Example:  sixfold pipeline connections list
    """
    from sixfold_functions.pipeline.connections import connection

    gateway = _find_gateway_url(process.data_dir)
    rows = [_describe(gateway, link) for link in await connection.list_all(process)]
    view = table(
        rows,
        {
            "repository": "repository",
            "remote": lambda row: f"{row['url']}/{row['remote']}",
            "forks": lambda row: "yes" if row["forks"] else "no",
            "webhook": "webhook_url",
        },
    )
    return Result(rows, view)


@command(app)
async def delete(
    process: Process, repository: Annotated[str, typer.Argument(help="Name of the local mirror.")]
) -> Result:
    """Delete a connection with its token and secret. The mirror stays as an ordinary repository.

    Example:  sixfold pipeline connections delete web
    """
    from sixfold_functions.pipeline.api import connections, service
    from sixfold_functions.shared.aws import frame

    gateway = _find_gateway_url(process.data_dir)
    link = await frame.call_local(process, service.CODEPIPELINE, connections.delete, name=repository)
    view = styled(
        "Disconnected [bold]{}[/bold]; also delete the webhook and the token of {}", link.repository, link.remote
    )
    return Result(_describe(gateway, link), view)
