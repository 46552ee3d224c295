"""`sixfold iam issuers …` manages issuers of web identity tokens, and creates tokens for tests."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from sixfold import errors
from sixfold.cli import base
from sixfold.cli.command import Result, Verbatim, command, styled, table
from sixfold.files import private_files
from sixfold.machine import clock
from sixfold.process import Process
from sixfold_functions.iam import admin
from sixfold_functions.iam.cli import common
from sixfold_functions.iam.cli.common import call_iam
from sixfold_functions.iam.directory import SINGLE_USE_TAG, format_issuer_arn
from sixfold_functions.iam.tokens import development_issuer
from sixfold_functions.shared.policy import trust_policy

app = typer.Typer(
    no_args_is_help=True,
    help="Issuers of web identity tokens (OpenID Connect providers).",
    epilog="Example:  sixfold iam issuers create https://login.example.com --audience sixfold",
)
UrlArgument = Annotated[str, typer.Argument(help="URL of the issuer, identical to the `iss` of its tokens.")]


@command(app)
async def create(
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
) -> Result:
    """Register an issuer, so that its tokens are accepted.

    Its public keys are fetched from its own host, unless you specify them with --jwks. To change its audiences later,
    use `aws iam add-client-id-to-open-id-connect-provider` and its counterpart `remove-client-id-from-…`.

    Example:  sixfold iam issuers create https://login.example.com --audience sixfold
    """
    tags = {SINGLE_USE_TAG: "true"} if once else {}
    if jwks is None:
        pairs = [{"Key": name, "Value": value} for name, value in tags.items()]
        response = await call_iam(ctx, "create_open_id_connect_provider", Url=url, ClientIDList=audience, Tags=pairs)
    else:
        text = common.read_document(jwks, "the JWKS")
        async with base.process(ctx) as process:
            await admin.register_issuer(process, url, audiences=audience, jwks=text, tags=tags)
        response = {"OpenIDConnectProviderArn": format_issuer_arn(url)}
    return Result(response, f"Tokens of {url} are now accepted.")


@command(app, "create-local")
async def create_local(
    process: Process,
    name: Annotated[str, typer.Argument(help="Name of the issuer: lower-case letters, digits and -.")] = "local",
    audience: Annotated[str, typer.Option(help="Audience (`aud`) of its tokens.")] = "sixfold",
) -> Result:
    """Create a development issuer, for tokens from `sixfold iam issuers create-token`.

    Its signing key is stored in the data directory.

    Example:  sixfold iam issuers create-local
    """
    url = development_issuer.format_issuer_url(name)
    jwks = development_issuer.create(process.data_dir, name)
    await admin.register_issuer(process, url, audiences=[audience], jwks=jwks)
    path = development_issuer.get_key_path(process.data_dir, name)
    view = styled("Tokens of [bold]{}[/bold] are now accepted. Anyone with the file {} can create them.", url, path)
    return Result({"name": name, "url": url, "audience": audience, "key": str(path)}, view)


@command(app, "list")
async def list_issuers(ctx: typer.Context) -> Result:
    """List issuers with their audiences and tags.

    Example:  sixfold iam issuers list
    """
    rows = []
    for provider in (await call_iam(ctx, "list_open_id_connect_providers"))["OpenIDConnectProviderList"]:
        details = await call_iam(ctx, "get_open_id_connect_provider", OpenIDConnectProviderArn=provider["Arn"])
        rows.append({**details, **provider, "Url": trust_policy.to_issuer_url(provider["Arn"])})
    return Result(rows, table(rows, {"issuer": "Url", "audiences": "ClientIDList", "tags": _format_tags}))


def _format_tags(issuer: dict[str, Any]) -> list[str]:
    return [f"{tag['Key']}={tag['Value']}" for tag in issuer.get("Tags", ())]


@command(app)
async def delete(ctx: typer.Context, url: UrlArgument) -> Result:
    """Delete an issuer. Its tokens are no longer accepted.

    Example:  sixfold iam issuers delete https://login.example.com
    """
    await call_iam(ctx, "delete_open_id_connect_provider", OpenIDConnectProviderArn=format_issuer_arn(url))
    return Result({"Url": url}, f"Tokens of {url} are no longer accepted.")


@command(app, "create-token")
def create_token(
    ctx: typer.Context,
    subject: Annotated[str, typer.Option("--sub", help="Subject of the token.")],
    issuer_name: Annotated[str, typer.Option("--issuer", help="Name of the development issuer.")] = "local",
    claim: Annotated[list[str] | None, typer.Option(help="Additional claim, for example team=risk.")] = None,
    audience: Annotated[str, typer.Option(help="Audience (`aud`) of the token.")] = "sixfold",
    lifetime_s: Annotated[int, typer.Option(min=1, max=86_400, help="Lifetime in seconds.")] = 900,
    out: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Write the token to this file (mode 0600) instead of printing it."),
    ] = None,
) -> Result:
    """Create a web identity token that is signed by a development issuer.

    Anyone who has the token can use it.

    Example:  sixfold iam issuers create-token --sub alice@example.com --claim team=risk --output token.jwt
    """
    jwt = development_issuer.create_token(
        base.get_settings(ctx).data_dir,
        issuer_name,
        subject=subject,
        audience=audience,
        claims=dict(_parse_claim(claim_text) for claim_text in claim or ()),
        now_s=int(clock.SystemClock().now()),
        lifetime_s=lifetime_s,
    )
    summary = {"subject": subject, "issuer": issuer_name, "audience": audience, "lifetime_s": lifetime_s}
    if out is None:
        return Result({**summary, "token": jwt}, Verbatim(f"{jwt}\n"))
    private_files.replace(out, jwt.encode() + b"\n")
    return Result({**summary, "file": str(out)}, view=[])


def _parse_claim(text: str) -> tuple[str, Any]:
    name, separator, value = text.partition("=")
    if not separator or not name:
        raise errors.UsageError(f"--claim is {text!r}; expected NAME=VALUE, for example team=risk")
    try:
        return name, json.loads(value)
    except ValueError, RecursionError:
        return name, value
