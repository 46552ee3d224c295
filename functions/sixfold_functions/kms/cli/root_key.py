"""The commands for the root key: `sixfold kms init`, `unseal`, `seal` and `rotate-root`.

Secrets are read from files with mode 0600 or from prompts, never from the command line.
"""

from __future__ import annotations

import os
import uuid
from pathlib import Path
from typing import Annotated

import typer

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.cli import base
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold_events.types.zones import SystemSealed
from sixfold_functions.kms.keys import domain_key_rotation
from sixfold_functions.shared.root_key import root_key, unseal_secrets, vault
from sixfold_functions.shared.root_key.seals.key_file import NAME, CredentialSeal, KeyFileSeal
from sixfold_functions.shared.root_key.seals.passphrase import PassphraseSeal
from sixfold_functions.shared.root_key.seals.pkcs11 import TokenSeal
from sixfold_functions.shared.root_key.seals.seal import Seal, UnsealSecret

KINDS = (PassphraseSeal.kind, CredentialSeal.kind, TokenSeal.kind, KeyFileSeal.kind)
INTERACTIVE_KINDS = frozenset({PassphraseSeal.kind, TokenSeal.kind})
"""Seals that need a secret from a person. After `unseal`, the secret is kept in memory for the other processes."""

KindOption = Annotated[str, typer.Option("--seal", help=f"Protection of the root key: {', '.join(KINDS)}.")]
PassphraseOption = Annotated[
    Path | None,
    typer.Option("--passphrase-file", help="File (mode 0600) with the passphrase. Default: prompt."),
]
PinOption = Annotated[
    Path | None, typer.Option("--pin-file", help="File (mode 0600) with the token's PIN. Default: prompt.")
]
ModuleOption = Annotated[str, typer.Option("--module", help="Path of the token's PKCS#11 library.")]
TokenOption = Annotated[str, typer.Option("--token", help="Label of the token.")]
CredentialOption = Annotated[str, typer.Option("--credential", help="Name of the systemd credential.")]


@command()
async def init(
    ctx: typer.Context,
    kind: KindOption = PassphraseSeal.kind,
    passphrase_file: PassphraseOption = None,
    key_file: Annotated[bool, typer.Option("--key-file", help="The same as --seal key-file.")] = False,
    module: ModuleOption = "",
    token: TokenOption = "",
    pin_file: PinOption = None,
    credential: CredentialOption = NAME,
) -> Result:
    """Create the root key and choose how it is sealed.

    Without this command, the first start creates an unsealed key file.

    Example:  sixfold kms init --seal passphrase
    """
    kind = KeyFileSeal.kind if key_file else kind
    data_dir = base.get_settings(ctx).data_dir
    with root_key.lock_file(data_dir):
        root_key.reject_existing(data_dir)
        seal = _create_seal(kind, passphrase_file, (module, token, pin_file), credential)
        path = root_key.create(data_dir, seal=seal)
    message = f"The root key is in {path} (seal: {kind}). Back it up: without it, no data can be decrypted."
    if kind in INTERACTIVE_KINDS:
        message += " After each start, unseal the system with `sixfold kms unseal`."
    return Result({"path": str(path), "seal": kind}, message)


@command()
async def unseal(ctx: typer.Context, passphrase_file: PassphraseOption = None, pin_file: PinOption = None) -> Result:
    """Unseal the root key for the processes on this machine, until a reboot or `sixfold kms seal`.

    Example:  sixfold kms unseal --passphrase-file passphrase.txt
    """
    data_dir = base.get_settings(ctx).data_dir
    document = root_key.load(data_dir)
    kind = document.seal.kind
    secret = root_key.unseal_secret(data_dir, include_stored=False)
    if kind == PassphraseSeal.kind and (passphrase_file or not secret.passphrase):
        secret = UnsealSecret(passphrase=_read_secret(passphrase_file, "Passphrase", "passphrase"))
    elif kind == TokenSeal.kind and (pin_file or not secret.pin):
        secret = UnsealSecret(pin=_read_secret(pin_file, "PIN", "PIN"))
    # A systemd credential is only available to processes that systemd has started.
    if kind != CredentialSeal.kind or secret.credentials is not None:
        document.decrypt(secret)
    if kind in INTERACTIVE_KINDS:
        unseal_secrets.put(data_dir, document.seal.get_shared_secret())
    unseal_secrets.get_marker_path(data_dir).unlink(missing_ok=True)
    return Result({"sealed": False}, f"The root key is unsealed.{zones.format_local_note()}")


@command()
async def seal(ctx: typer.Context) -> Result:
    """Seal the root key, in all zones.

    Requests that need a key are rejected at once, until `unseal`. Within two seconds, all processes delete their keys
    from memory. A zone that is away seals itself when it returns.

    Example:  sixfold kms seal
    """
    data_dir = base.get_settings(ctx).data_dir
    unseal_secrets.seal(data_dir)
    message = "The root key is sealed, until `sixfold kms unseal`."
    away: list[str] = []
    if zones.is_multi_zone() or (data_dir / zones.HOME_FILE.pattern).exists():
        away = await _seal_other_zones(ctx)
        message = "The root key is sealed in each zone, until `sixfold kms unseal` there."
    if away:
        message += f" Zone {', '.join(away)} is away, and seals itself when it reaches the bus."
    with Wait("waiting until all processes have deleted their keys"):
        await clocks.SystemClock().sleep(vault.POLL_INTERVAL_S)
    return Result({"sealed": True, "zones_away": away}, message)


async def _seal_other_zones(ctx: typer.Context) -> list[str]:
    """Tells all zones to seal their root key. Returns those that have not confirmed it. Raises SixfoldError."""
    from sixfold_functions.shared.zones import zone_client

    event = SystemSealed(seal_id=uuid.uuid4().hex)
    try:
        async with base.process(ctx, ()) as process:
            if not await zone_client.load_reports(process.require_bus()):
                raise BusError("no zone has run on this bus")
            await zone_client.publish(process, event)
            path = process.data_dir / unseal_secrets.LAST_SEAL.pattern
            private_files.make_directory(path.parent)
            unseal_secrets.LAST_SEAL.write(path, event.seal_id)
            responses = await zone_client.probe(process)  # a zone responds after it has obeyed the event
    except errors.SixfoldError as error:
        raise errors.SixfoldError(
            f"this zone is sealed, but the others may be open: {error}. Check --bus and repeat the command, or run it "
            "in each zone"
        ) from error
    return [zone for zone in responses.away if zone != zones.get_name()]


@command()
async def rotate_root(
    ctx: typer.Context,
    kind: Annotated[str, typer.Option("--seal", help="New kind of seal. Default: keep the current kind.")] = "",
    passphrase_file: PassphraseOption = None,
    module: ModuleOption = "",
    token: TokenOption = "",
    pin_file: PinOption = None,
    credential: CredentialOption = "",
) -> Result:
    """Replace the root key, and its seal if wanted. The system must be unsealed.

    The root key file is replaced atomically. If the command fails, either the old or the new key is valid, and you can
    repeat it. Key material is re-encrypted in the background and stays readable; `sixfold kms status` shows the epoch.

    Example:  sixfold kms rotate-root --seal passphrase
    """
    data_dir = base.get_settings(ctx).data_dir
    with root_key.lock_file(data_dir):
        document, root = root_key.open_file(data_dir)
        old = document.seal
        new_kind = kind or old.kind
        if new_kind in INTERACTIVE_KINDS:
            unseal_secrets.make_directory(data_dir)  # a failure after the file is replaced would seal the system
        old_parameters = old.parameters() if new_kind == old.kind else {}
        options = {"module": module, "token": token, "name": credential}
        parameters = {**old_parameters, **{name: value for name, value in options.items() if value}}
        if new_kind == old.kind and new_kind != PassphraseSeal.kind and parameters == old_parameters:
            new_seal = old.rotate(root_key.unseal_secret(data_dir))
        else:
            token_options = parameters.get("module", ""), parameters.get("token", ""), pin_file
            new_seal = _create_seal(new_kind, passphrase_file, token_options, parameters.get("name", NAME))
        if isinstance(old, CredentialSeal) and new_seal.get_shared_secret() == old.get_shared_secret():
            raise errors.UsageError("that credential has the current root key; a rotation needs a new key")
        now_ms = clocks.now_ms(clocks.SystemClock())
        new_root, header = domain_key_rotation.rotate_root(data_dir, root, document.clear, now_ms, os.urandom)
        root_key.reseal(data_dir, new_root, header, new_seal)
        if new_seal.kind in INTERACTIVE_KINDS:
            unseal_secrets.put(data_dir, new_seal.get_shared_secret())
        else:
            unseal_secrets.drop(data_dir)
        if isinstance(old, TokenSeal):
            old.destroy_key()
    root_status = root_key.read_status(data_dir)
    message = (
        f"The root key was replaced (seal: {root_status.seal}), epoch {header.epoch}. Back up {root_status.path} again, "
        f"and delete its older backups within a day.{zones.format_local_note()}"
    )
    return Result({"seal": root_status.seal, "epoch": header.epoch, "rotated_ms": header.rotated_ms}, message)


def _create_seal(
    kind: str,
    passphrase_file: Path | None,
    token: tuple[str, str, Path | None],
    credential: str,
) -> Seal:
    """Creates the seal for a new root key: the mechanism that protects it, such as a passphrase.

    `kind` selects the mechanism. The seal is returned unlocked. Raises RootKeyError or UsageError.
    """
    match kind:
        case KeyFileSeal.kind:
            new_seal: Seal = KeyFileSeal.new()
        case PassphraseSeal.kind:
            new_seal = PassphraseSeal.new(_read_secret(passphrase_file, "New passphrase", "passphrase", confirm=True))
        case CredentialSeal.kind:
            new_seal = CredentialSeal(credential)
        case TokenSeal.kind:
            module, label, pin_file = token
            if not (module and label):
                raise errors.UsageError("a token needs --module (its PKCS#11 library) and --token (its label)")
            new_seal = TokenSeal.new(module, label, _read_secret(pin_file, "PIN", "PIN"))
        case _:
            raise errors.UsageError(f"--seal is {kind!r}; expected one of {', '.join(KINDS)}")
    new_seal.open(UnsealSecret(credentials=_get_credentials_dir()))
    return new_seal


def _get_credentials_dir() -> Path | None:
    path = os.environ.get(root_key.CREDENTIALS)
    return Path(path) if path else None


def _read_secret(path: Path | None, prompt: str, description: str, *, confirm: bool = False) -> str:
    if path is not None:
        return root_key.read_line(path, description)
    with Wait(""):
        return str(typer.prompt(prompt, hide_input=True, confirmation_prompt=confirm))
