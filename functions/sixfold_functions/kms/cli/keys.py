"""`sixfold kms …`: manages keys, and encrypts and decrypts secrets and data keys."""

from __future__ import annotations

import base64
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from sixfold import errors
from sixfold.cli import base
from sixfold.cli.command import Markup, Result, View, command, styled, table
from sixfold.concurrency.waits import Wait
from sixfold.files import private_files
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.kms import AliasChanged, GrantChanged, KeyChanged, KeyUsed
from sixfold_functions.kms.cli import root_key
from sixfold_functions.kms.keys import domain_key_rotation, key_store
from sixfold_functions.kms.topics import TOPICS
from sixfold_functions.shared.root_key.root_key import get_status

if TYPE_CHECKING:
    from sixfold_functions.iam.client import Credentials
    from sixfold_functions.kms import client

app = typer.Typer(
    no_args_is_help=True,
    help="Manage keys, and encrypt and decrypt secrets and data keys.",
    epilog="Example:  sixfold kms create-key --alias alias/payments",
)

_KEY_EVENTS = (KeyChanged, AliasChanged, GrantChanged, KeyUsed)
_INPUT_BYTES_MAX = 65_536

RoleOption = Annotated[str | None, typer.Option("--role", help="Role to assume. Default: act as the operator.")]
TokenOption = Annotated[Path | None, typer.Option("--token-file", help="File with the web identity token (JWT).")]
ContextOption = Annotated[
    list[str] | None,
    typer.Option("--context", help="Entry of the encryption context, for example topic=payments. Can be repeated."),
]
RegionOption = Annotated[
    str, typer.Option(help="Region of the key. Set it to the region of your AWS clients, for example us-east-1.")
]
OutOption = Annotated[Path | None, typer.Option("--output", "-o", help="Write the plaintext to this file (mode 0600).")]
ShowOption = Annotated[bool, typer.Option("--show", help="Print the plaintext in base64.")]


for _command in (root_key.init, root_key.unseal, root_key.seal):
    app.command()(_command)
app.command("rotate-root")(root_key.rotate_root)


@command(app, events=_KEY_EVENTS)
async def status(process: Process) -> Result:
    """Show the state of the root key and the number of keys.

    The exit code is 1 if the root key cannot be used.

    Example:  sixfold kms status
    """
    root_status = get_status(process.data_dir)
    store = await _load_key_store(process)
    key_count = sum(len(region.keys) for region in store.list_regions())
    alias_count = sum(len(region.aliases) for region in store.list_regions())
    data = {
        "root": root_status,
        "irrecoverable_after_h": domain_key_rotation.BOUND_HOURS,
        "keys": key_count,
        "aliases": alias_count,
    }
    if root_status.problem:
        return Result(data, styled("[red]not usable[/red]: {}", root_status.problem), exit_code=1)
    if not root_status.exists:
        return Result(data, f"there is no root key yet; the first start creates {root_status.path}")
    state = Markup("[yellow]sealed[/yellow]" if root_status.sealed else "open")
    since = f", since {_format_time(root_status.epoch_since_ms)}" if root_status.epoch_since_ms else ""
    lines: list[View] = [
        styled("root key: {}, seal: {}, {}", root_status.path, root_status.seal, state),
        f"epoch: {root_status.epoch}{since}",
        f"last destruction of an old domain key: {_format_time(root_status.shredded_ms)}",
        f"a deleted key cannot be recovered {domain_key_rotation.BOUND_HOURS} h after its DeletionDate, if this system is running",
        f"keys: {key_count}, aliases: {alias_count}",
    ]
    return Result(data, lines)


def _format_time(ms: int) -> str:
    return times.format_optional_time(ms // 1000 * 1000)


@command(app, "create-key")
async def create_key(
    ctx: typer.Context,
    alias: Annotated[str, typer.Option(help="Alias of the key, for example alias/payments.")] = "",
    description: Annotated[str, typer.Option()] = "",
    region: RegionOption = key_store.REGION,
) -> Result:
    """Create a key.

    Example:  sixfold kms create-key --alias alias/payments
    """
    if alias and not alias.startswith("alias/"):
        raise errors.UsageError(f"--alias is {alias!r}; expected alias/{alias}")
    async with _kms(ctx, None, None, region) as kms:
        arn = await kms.create_key(alias=alias, description=description)
    alias_suffix = f" ({alias})" if alias else ""
    return Result({"arn": arn, "alias": alias}, styled("Created key [bold]{}[/bold]{}.", arn, alias_suffix))


@command(app, "list-keys", events=_KEY_EVENTS)
async def list_keys(process: Process) -> Result:
    """List keys and their aliases.

    Example:  sixfold kms list-keys
    """
    store = await _load_key_store(process)
    rows: list[dict[str, Any]] = [
        {
            "arn": key_store.format_key_arn(key),
            "aliases": list(region.list_aliases(key.key_id)),
            "spec": key.spec,
            "usage": key.usage,
            "state": key.state,
            "description": key.description,
            "created": _format_time(key.created_at_ms),
        }
        for region in store.list_regions()
        for key in region.keys.values()
    ]
    columns = {"key": "arn", "aliases": "aliases", "spec": "spec", "state": "state", "created": "created"}
    return Result(rows, table(rows, columns))


@command(app, "data-key")
async def data_key(
    ctx: typer.Context,
    key: Annotated[str, typer.Option("--key", help="Key id, ARN or alias.")],
    role: RoleOption = None,
    token_file: TokenOption = None,
    context: ContextOption = None,
    region: RegionOption = key_store.REGION,
    number_of_bytes: Annotated[int, typer.Option("--bytes", min=1, max=1024)] = 32,
    blob: Annotated[Path | None, typer.Option(help="Write the ciphertext blob to this file.")] = None,
    out: OutOption = None,
    show: ShowOption = False,
) -> Result:
    """Create a data key and print its ciphertext blob.

    The plaintext key is only available with --output or --show.

    Example:  sixfold kms data-key --key alias/payments --context topic=payments --show
    """
    async with _kms(ctx, role, token_file, region) as kms:
        generated_key = await kms.generate_data_key(
            key, parse_pairs("--context", context), number_of_bytes=number_of_bytes
        )
    if blob:
        _write(blob, generated_key.ciphertext_blob)
    if out:
        private_files.replace(out, generated_key.plaintext)
    text = base64.b64encode(generated_key.ciphertext_blob).decode()
    data = {"key_id": generated_key.key_id, "ciphertext_blob": text}
    if show:
        data["plaintext"] = base64.b64encode(generated_key.plaintext).decode()
    return Result(data, "\n".join(f"{name}: {value}" for name, value in data.items()))


@command(app)
async def encrypt(
    ctx: typer.Context,
    key: Annotated[str, typer.Option("--key", help="Key id, ARN or alias.")],
    file: Annotated[str, typer.Argument(help="File with the plaintext. Default: standard input, or a prompt.")] = "-",
    role: RoleOption = None,
    token_file: TokenOption = None,
    context: ContextOption = None,
    region: RegionOption = key_store.REGION,
    out: Annotated[Path | None, typer.Option("--output", "-o", help="Write the ciphertext blob to this file.")] = None,
) -> Result:
    """Encrypt a secret of up to 4,096 bytes, such as a password.

    Without --output, the ciphertext blob is printed in base64. `sixfold kms decrypt` takes both forms.

    Example:  sixfold kms encrypt password.txt --key alias/payments --context topic=payments --output password.enc
    """
    from sixfold_functions.kms.operations.encrypt import PLAINTEXT_BYTES_MAX
    from sixfold_functions.shared.aws import gateway_client

    encryption_context = parse_pairs("--context", context)
    if file == "-" and sys.stdin.isatty():
        with Wait(""):
            plaintext = typer.prompt("Secret", hide_input=True, confirmation_prompt=True, err=True).encode()
    else:
        plaintext = _read_file(file)
    if not 0 < len(plaintext) <= PLAINTEXT_BYTES_MAX:
        raise errors.UsageError(
            f"the plaintext is {'too long' if plaintext else 'empty'}, expected 1 to {PLAINTEXT_BYTES_MAX} bytes; "
            "encrypt larger data with a key from `sixfold kms data-key`"
        )
    # The call goes to the gateway, because a request on the bus would store the plaintext in a topic.
    credentials = await _open_session(ctx, role, token_file)
    options = {
        "region_name": region,
        "aws_access_key_id": credentials.access_key_id,
        "aws_secret_access_key": credentials.secret_access_key,
        "aws_session_token": credentials.session_token,
    }
    parameters = {"KeyId": key, "Plaintext": plaintext, "EncryptionContext": encryption_context}
    response = await gateway_client.call(base.get_settings(ctx).data_dir, "kms", "encrypt", options, **parameters)
    text = base64.b64encode(response["CiphertextBlob"]).decode()
    data = {"key_id": response["KeyId"], "ciphertext_blob": text}
    if out is None:
        return Result(data, text)
    _write(out, response["CiphertextBlob"])
    return Result(data, f"Encrypted {len(plaintext)} bytes into {out}.")


@command(app)
async def decrypt(
    ctx: typer.Context,
    blob: Annotated[str, typer.Argument(help="Ciphertext blob: a file, `-` for standard input, or base64.")],
    role: RoleOption = None,
    token_file: TokenOption = None,
    context: ContextOption = None,
    key: Annotated[str, typer.Option("--key", help="Expected key: id, ARN or alias.")] = "",
    region: RegionOption = key_store.REGION,
    out: OutOption = None,
    show: ShowOption = False,
) -> Result:
    """Decrypt a ciphertext blob.

    The plaintext is only available with --output or --show. Without them, the command checks that decryption is possible.

    Example:  sixfold kms decrypt blob.bin --context topic=payments --show
    """
    ciphertext = _read_blob(blob)
    encryption_context = parse_pairs("--context", context)
    async with _kms(ctx, role, token_file, region) as kms:
        plaintext = await kms.decrypt(ciphertext, encryption_context, key_id=key)
    if out:
        private_files.replace(out, plaintext)
    data: dict[str, Any] = {"bytes": len(plaintext)}
    if show:
        data["plaintext"] = base64.b64encode(plaintext).decode()
    details = ", ".join(f"{name} {value}" for name, value in data.items())
    return Result(data, f"Decrypted: {details}.")


@contextlib.asynccontextmanager
async def _kms(
    ctx: typer.Context, role: str | None, token_file: Path | None, region: str
) -> AsyncIterator[client.KmsClient]:
    """Opens a client that acts as a role or as the operator."""
    from sixfold_functions.kms import client

    credentials = await _open_session(ctx, role, token_file)
    async with base.process(ctx) as process, client.KmsClient(process.require_bus(), credentials, region=region) as kms:
        yield kms


async def _open_session(ctx: typer.Context, role: str | None, token_file: Path | None) -> Credentials:
    """Returns credentials of a role or of the operator.

    The token is read from a file, because other users can see the command line.
    """
    if bool(role) != bool(token_file):
        raise errors.UsageError("--role and --token-file must be used together: the token is needed to assume the role")
    from sixfold_functions.iam.client import open_session

    return await open_session(base.get_settings(ctx).data_dir, role=role or "", token_file=token_file)


async def _load_key_store(process: Process) -> key_store.KeyStore:
    await process.require_bus().create_topics(TOPICS)
    return await process.view("kms.keys", key_store.KeyStore)


def parse_pairs(option: str, arguments: list[str] | None) -> dict[str, str]:
    """Parses the values of an option that is repeated as NAME=VALUE. Raises UsageError."""
    pairs: dict[str, str] = {}
    for pair in arguments or ():
        name, separator, value = pair.partition("=")
        if not separator or not name or name in pairs:
            raise errors.UsageError(f"{option} is {pair!r}; expected NAME=VALUE, and each name only once")
        pairs[name] = value
    return pairs


def _read_file(name: str) -> bytes:
    """Reads a file, or the standard input for `-`. Stops at a size that KMS rejects. Raises UsageError."""
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if name == "-" else open(name, "rb") as file:
            return file.read(_INPUT_BYTES_MAX)
    except OSError as error:
        raise errors.UsageError(f"cannot read {name}: {error.strerror}; expected a file") from error


def _read_blob(text: str) -> bytes:
    if text == "-" or os.path.exists(text):  # never raises: base64 may be too long for a path
        content = _read_file(text)
        with contextlib.suppress(ValueError):  # a binary blob begins with a byte that base64 lacks
            return base64.b64decode(b"".join(content.split()), validate=True)
        return content
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise errors.UsageError(f"{text[:60]!r} is neither a file nor base64") from error


def _write(path: Path, data: bytes) -> None:
    try:
        path.write_bytes(data)
    except OSError as error:
        raise errors.UsageError(f"cannot write {path}: {error.strerror}; choose another file") from error
