"""`sixfold git ssh-keys …`: the SSH keys of IAM users. The commands call the running gateway as the operator."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from pathlib import Path
from typing import Annotated, Any

import typer

from sixfold import errors
from sixfold.cli import base
from sixfold.cli.command import Result, command, table
from sixfold_functions.shared.aws import gateway_client

app = typer.Typer(
    no_args_is_help=True,
    help="Manage the keys with which users sign in over SSH.",
    epilog="Example:  sixfold git ssh-keys add alice alice.pub",
)
UserArgument = Annotated[str, typer.Argument(help="Name of the IAM user.")]
KEY_BYTES_MAX = 16_384


@command(app)
async def add(
    ctx: typer.Context,
    user: UserArgument,
    file: Annotated[Path, typer.Argument(help="File with the public key, for example id_ed25519.pub.")],
) -> Result:
    """Add a public key to a user. The first key starts the SSH server.

    Example:  sixfold git ssh-keys add alice alice.pub
    """
    body = await asyncio.to_thread(_read_public_key, file)
    response = await _call_iam(ctx, "upload_ssh_public_key", UserName=user, SSHPublicKeyBody=body)
    row = _to_row(response["SSHPublicKey"])
    try:
        server = await describe_ssh_server(ctx)
    except errors.SixfoldError as error:
        raise errors.SixfoldError(f"key {row['key_id']} is added, but {error}") from error
    view = (
        f"Added key {row['key_id']} to user {user}; to clone a repository: git clone {server['url']}/git/NAME\n"
        f"The server's key has the fingerprint {_fingerprint(server['host_key'])}"
    )
    return Result(row | server, view)


@command(app, "list")
async def list_(ctx: typer.Context, user: UserArgument) -> Result:
    """List the SSH keys of a user.

    Example:  sixfold git ssh-keys list alice
    """
    rows = []
    listing = await _call_iam(ctx, "list_ssh_public_keys", UserName=user)
    for key in listing["SSHPublicKeys"]:
        response = await _call_iam(
            ctx, "get_ssh_public_key", UserName=user, SSHPublicKeyId=key["SSHPublicKeyId"], Encoding="SSH"
        )
        rows.append(_to_row(response["SSHPublicKey"]))
    view = table(rows, {"key": "key_id", "status": "status", "fingerprint": "fingerprint", "comment": "comment"})
    return Result(rows, view)


@command(app)
async def remove(
    ctx: typer.Context, user: UserArgument, key: Annotated[str, typer.Argument(help="Id of the key (APKA…).")]
) -> Result:
    """Remove an SSH key. It is rejected at once, also in connections that are open.

    Example:  sixfold git ssh-keys remove alice APKAOGQPS2MNN5AP24J6
    """
    await _call_iam(ctx, "delete_ssh_public_key", UserName=user, SSHPublicKeyId=key)
    return Result({"user": user, "key_id": key}, f"Removed key {key} of user {user}")


async def describe_ssh_server(ctx: typer.Context) -> dict[str, str]:
    """Returns the `url` and the public `host_key` of the SSH server. Raises SixfoldError if it does not run."""
    async with await base.open_gateway_client(ctx) as http:
        response = await http.get("/git-ssh")
    body: dict[str, str] = response.json()
    if response.status_code != 200:
        raise errors.SixfoldError(body.get("error") or response.text[:500])
    return body


async def _call_iam(ctx: typer.Context, method: str, **parameters: str) -> dict[str, Any]:
    return await gateway_client.call(base.get_settings(ctx).data_dir, "iam", method, **parameters)


def _read_public_key(file: Path) -> str:
    text = base.read_input(file, chars_max=KEY_BYTES_MAX)
    if "PRIVATE KEY" in text or not text.strip():
        raise errors.UsageError(f"expected a public key in {file}, found a private key or nothing; use the .pub file")
    return text.encode("latin-1", errors="replace").decode("latin-1")  # IAM's API has no other characters


def _to_row(key: dict[str, Any]) -> dict[str, Any]:
    body = key["SSHPublicKeyBody"]
    return {
        "user": key["UserName"],
        "key_id": key["SSHPublicKeyId"],
        "status": key["Status"],
        "fingerprint": _fingerprint(body),
        "comment": " ".join(body.split()[2:]),
    }


def _fingerprint(public_key: str) -> str:
    """Returns the fingerprint as `ssh` and `ssh-keygen -l` show it."""
    digest = hashlib.sha256(base64.b64decode(public_key.split()[1])).digest()
    return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")
