"""Copies the credentials of agents from the home zone's files to the bus, so that each zone can authenticate an agent.

An agent signs with the hash of its token, so that hash is a secret. It is encrypted with a key from the zones' secret.
"""

from __future__ import annotations

import contextlib
import hmac

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from sixfold.files.lock import FileLock
from sixfold.gateway import Principal
from sixfold.network import zones
from sixfold.network.credentials import Verifier
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.supervisor import control
from sixfold_events.types.iam import AgentCredentialChanged
from sixfold_functions.iam.directory import FRESH_S, read_directory
from sixfold_functions.shared.zones import home_files

KIND = "agent"


async def replicate_agent_credentials(process: Process) -> None:
    """In the home zone, publishes each credential that was created, replaced or revoked. Raises SixfoldError."""
    if not zones.is_multi_zone() or zones.get_home_url(process.data_dir):
        return
    cipher = await process.resources.get(_create_cipher)
    verifier = await process.resources.get(_create_verifier)
    async with FileLock(process.data_dir / control.DIRECTORY / "identity.agents.lock").hold(process.clock):
        published = (await read_directory(process)).agent_secrets
        current = {
            instance: cipher.encrypt(secret, [instance.encode()])
            for instance, secret in verifier.list_secrets(KIND).items()
        }
        changes = [
            AgentCredentialChanged(entry=f"agent/{name}", instance=name, encrypted_secret=current.get(name, b""))
            for name in sorted({*current, *published})
            if current.get(name, b"") != published.get(name, b"")
        ]
        if changes:
            home_files.require_lease(process.data_dir, process.clock)
            await Publisher(process.require_bus(), source="/identity/agents", clock=process.clock).publish(*changes)


async def find_signer(process: Process, access_key: str, session_token: str | None) -> tuple[str, Principal] | None:
    """Returns the secret key and the owner of an agent's access key, outside the home zone; None if it is unknown."""
    kind, _, instance = access_key.partition("-")
    if kind != KIND or session_token is not None or not zones.get_home_url(process.data_dir):
        return None
    cipher = await process.resources.get(_create_cipher)
    for age_s_max in (FRESH_S, 0.0):
        directory = await read_directory(process, age_s_max=age_s_max)
        if encrypted := directory.agent_secrets.get(instance):
            with contextlib.suppress(InvalidTag):
                return cipher.decrypt(encrypted, [instance.encode()]).decode(), Principal(KIND, instance)
    return None


def _create_cipher(_process: Process) -> AESSIV:
    """AES-SIV (RFC 5297) is deterministic, so an unchanged credential has an unchanged record."""
    return AESSIV(hmac.digest(zones.read_secret(), b"sixfold agent credentials v1", "sha512"))


def _create_verifier(process: Process) -> Verifier:
    return Verifier(process.data_dir, process.clock)
