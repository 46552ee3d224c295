"""`sixfold issuer …` manages issuers of web identity tokens; `sixfold identity token` creates tokens."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from sixfold import errors
from sixfold.cli import base, output
from sixfold.files import private_files
from sixfold.process import Process
from sixfold_functions.iam import admin, development_issuer
from sixfold_functions.iam.cli import common
from sixfold_functions.iam.directory import SINGLE_USE_TAG, issuer_arn
from sixfold_functions.iam.topics import topics
from sixfold_functions.policy import trust_policy

# `sixfold identity token`: tokens of a development issuer.

app = typer.Typer(
    no_args_is_help=True,
    help="Create web identity tokens for tests. See also `sixfold issuer`, `role` and `user`.",
    epilog="Example:  sixfold identity token --sub alice@example.com --out token.jwt",
)


@app.callback()
def group() -> None:
    """Create web identity tokens for tests."""


@app.command()
def token(
    ctx: typer.Context,
    subject: Annotated[str, typer.Option("--sub", help="Subject of the token.")],
    issuer_name: Annotated[str, typer.Option("--issuer", help="Name of the development issuer.")] = "local",
    claim: Annotated[list[str] | None, typer.Option(help="Additional claim, for example team=risk.")] = None,
    audience: Annotated[str, typer.Option(help="Audience (`aud`) of the token.")] = "sixfold",
    lifetime_s: Annotated[int, typer.Option(min=1, max=86_400, help="Lifetime in seconds.")] = 900,
    out: Annotated[
        Path | None, typer.Option(help="Write the token to this file (mode 0600) instead of printing it.")
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create a web identity token that is signed by a development issuer.

    Anyone who has the token can use it.

    Example:  sixfold identity token --sub alice@example.com --claim team=risk --out token.jwt
    """

    async def run() -> str:
        from sixfold import clock

        return development_issuer.create_token(
            base.settings(ctx).data_dir,
            issuer_name,
            subject=subject,
            audience=audience,
            claims=dict(_parse_claim(claim_text) for claim_text in claim or ()),
            now_s=int(clock.SystemClock().now()),
            lifetime_s=lifetime_s,
        )

    async def write(text: str, path: Path) -> None:
        private_files.replace(path, text.encode() + b"\n")

    text = base.run(run())
    if out is not None:
        base.run(write(text, out))
    summary = {"subject": subject, "issuer": issuer_name, "audience": audience, "lifetime_s": lifetime_s}
    if as_json:
        output.print_json({**summary, "token": text} if out is None else {**summary, "file": str(out)})
    elif out is None:
        sys.stdout.write(text + "\n")


def _parse_claim(text: str) -> tuple[str, Any]:
    name, separator, value = text.partition("=")
    if not separator or not name:
        raise errors.UsageError(f"--claim is {text!r}; expected NAME=VALUE, for example team=risk")
    try:
        return name, json.loads(value)
    except (ValueError, RecursionError):
        return name, value


issuer_app = typer.Typer(
    no_args_is_help=True,
    help="Issuers of web identity tokens (OpenID Connect providers).",
    epilog="Example:  sixfold issuer create https://login.example.com --audience sixfold",
)
UrlArgument = Annotated[str, typer.Argument(help="URL of the issuer, identical to the `iss` of its tokens.")]


@asynccontextmanager
async def _process(ctx: typer.Context) -> AsyncIterator[Process]:
    """Opens a `Process` with a connection to the bus, and creates the IAM topics.

    Issuers can therefore be registered before the system's first start.
    """
    async with base.process(ctx) as process:
        await process.require_bus().create_topics(topics)
        yield process


@issuer_app.command()
def create(
    ctx: typer.Context,
    url: UrlArgument,
    audience: Annotated[list[str], typer.Option(help="Accepted audience (`aud`) of its tokens. Can be repeated.")],
    once: Annotated[
        bool, typer.Option("--once", help="Accept each token only once. Its tokens must have a `jti`.")
    ] = False,
    jwks: Annotated[
        Path | None,
        typer.Option(
            help="File with its public keys (JWKS). Also replaces the keys and audiences of an existing issuer."
        ),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Register an issuer, so that its tokens are accepted.

    Its public keys are fetched from its own host, unless you specify them with --jwks.

    Example:  sixfold issuer create https://login.example.com --audience sixfold
    """
    tags = {SINGLE_USE_TAG: "true"} if once else {}
    if jwks is None:
        pairs = [{"Key": name, "Value": value} for name, value in tags.items()]
        response = common.iam(ctx, "create_open_id_connect_provider", Url=url, ClientIDList=audience, Tags=pairs)
    else:
        text = common.read_document(jwks, "the JWKS")

        async def pin() -> None:
            async with _process(ctx) as process:
                await admin.register_issuer(process, url, audiences=audience, jwks=text, tags=tags)

        base.run(pin())
        response = {"OpenIDConnectProviderArn": issuer_arn(url)}
    common.show(response, lambda: f"Tokens of {url} are now accepted.", as_json=as_json)


@issuer_app.command("create-local")
def create_local(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(help="Name of the issuer: lower-case letters, digits and -.")] = "local",
    audience: Annotated[str, typer.Option(help="Audience (`aud`) of its tokens.")] = "sixfold",
    as_json: output.JsonOption = False,
) -> None:
    """Create a development issuer, for tokens from `sixfold identity token`.

    Its signing key is stored in the data directory.

    Example:  sixfold issuer create-local
    """

    async def run() -> str:
        async with _process(ctx) as process:
            url = development_issuer.issuer_url(name)
            jwks = development_issuer.create(process.data_dir, name)
            await admin.register_issuer(process, url, audiences=[audience], jwks=jwks)
            return url

    url = base.run(run())
    path = development_issuer.key_path(base.settings(ctx).data_dir, name)
    output.show(
        {"name": name, "url": url, "audience": audience, "key": str(path)},
        as_json=as_json,
        render=lambda: f"Tokens of [bold]{url}[/bold] are now accepted. Anyone with the file {path} can create them.",
    )


@issuer_app.command("list")
def list_issuers(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List issuers and their audiences.

    Example:  sixfold issuer list
    """
    rows = []
    for provider in common.iam(ctx, "list_open_id_connect_providers")["OpenIDConnectProviderList"]:
        details = common.iam(ctx, "get_open_id_connect_provider", OpenIDConnectProviderArn=provider["Arn"])
        rows.append({**details, **provider, "Url": trust_policy.to_issuer_url(provider["Arn"])})
    common.show_table(rows, {"issuer": "Url", "audiences": "ClientIDList"}, as_json=as_json)


@issuer_app.command()
def show(ctx: typer.Context, url: UrlArgument, as_json: output.JsonOption = False) -> None:
    """Print the details of an issuer.

    Example:  sixfold issuer show https://login.example.com
    """
    details = common.iam(ctx, "get_open_id_connect_provider", OpenIDConnectProviderArn=issuer_arn(url))
    common.show(details, None, as_json=as_json)


@issuer_app.command()
def delete(ctx: typer.Context, url: UrlArgument, as_json: output.JsonOption = False) -> None:
    """Delete an issuer. Its tokens are no longer accepted.

    Example:  sixfold issuer delete https://login.example.com
    """
    common.iam(ctx, "delete_open_id_connect_provider", OpenIDConnectProviderArn=issuer_arn(url))
    common.show({"Url": url}, lambda: f"Tokens of {url} are no longer accepted.", as_json=as_json)


@issuer_app.command("add-audience")
def add_audience(
    ctx: typer.Context,
    url: UrlArgument,
    audience: Annotated[str, typer.Argument(help="The `aud`.")],
    as_json: output.JsonOption = False,
) -> None:
    """Accept another audience in the tokens of an issuer.

    Example:  sixfold issuer add-audience https://login.example.com batch
    """
    arn = issuer_arn(url)
    common.iam(ctx, "add_client_id_to_open_id_connect_provider", OpenIDConnectProviderArn=arn, ClientID=audience)
    common.show(
        {"Url": url, "ClientID": audience}, lambda: f"Tokens of {url} for {audience} are now accepted.", as_json=as_json
    )


@issuer_app.command("remove-audience")
def remove_audience(
    ctx: typer.Context,
    url: UrlArgument,
    audience: Annotated[str, typer.Argument(help="The `aud`.")],
    as_json: output.JsonOption = False,
) -> None:
    """No longer accept an audience in the tokens of an issuer.

    Example:  sixfold issuer remove-audience https://login.example.com batch
    """
    arn = issuer_arn(url)
    common.iam(ctx, "remove_client_id_from_open_id_connect_provider", OpenIDConnectProviderArn=arn, ClientID=audience)
    summary = {"Url": url, "ClientID": audience}
    common.show(summary, lambda: f"Tokens of {url} for {audience} are no longer accepted.", as_json=as_json)
