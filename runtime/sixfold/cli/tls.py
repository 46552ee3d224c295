"""`sixfold tls ca`: prints the certificate authority of the gateway."""

from __future__ import annotations

import typer

from sixfold.cli import base
from sixfold.cli.command import Result, Verbatim, command
from sixfold.errors import UsageError
from sixfold.network.tls import trust

app = typer.Typer(no_args_is_help=True, help="Certificates of the gateway.", epilog="Example:  sixfold tls ca")


@app.callback()
def _group() -> None:
    """Keeps `ca` a subcommand. Typer would otherwise merge a group with its only command."""


@command(app)
def ca(ctx: typer.Context) -> Result:
    """Print the certificate authority with which clients verify the gateway, as PEM. It is not secret.

    Example:  sixfold tls ca
    """
    data_dir = base.get_settings(ctx).data_dir
    path = trust.get_ca_path(data_dir)
    try:
        pem = path.read_text()
    except FileNotFoundError:
        raise UsageError(
            f"no gateway has served TLS on {data_dir}; start it with `sixfold up --tls on`, or check --data-dir"
        ) from None
    return Result({"file": str(path), "pem": pem}, Verbatim(pem))
