"""Stores the secrets of pipelines and webhooks as private files in the data directory, to keep them out of topics."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Mapping
from pathlib import Path

from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.network import credentials
from sixfold.process import Process
from sixfold_functions.shared import secret_changes

MASK = "****"
"""Replaces a secret in responses and topics. If a caller sends it back, the stored value is kept."""
SECRETS = StateFile(
    f"{credentials.DIRECTORY}/pipelines/*[0-9a-f]",
    dict[str, str],
    on_damage="refuse",
    fix="restore it from a backup, or delete it and set the secrets of its pipeline or webhook again",
)
JOBS_KEY = StateFile(f"{credentials.DIRECTORY}/pipelines/jobs.key", bytes, on_damage="recreate")
"""With a new key, the credentials of running jobs are rejected."""


def _get_path(process: Process, owner: str) -> Path:
    # Not in `pipeline/`, which compose.yaml shares with the builds' container.
    return process.data_dir / credentials.DIRECTORY / "pipelines" / hashlib.sha256(owner.encode()).hexdigest()


def read(process: Process, owner: str) -> dict[str, str]:
    """Returns the secrets of a pipeline or a webhook, by name."""
    return SECRETS.read(_get_path(process, owner)) or {}


async def write(process: Process, owner: str, values: Mapping[str, str]) -> None:
    """Replaces the secrets of `owner`, a pipeline or a webhook, by `values`. If `values` is empty, deletes them."""
    path = _get_path(process, owner)
    if values:
        private_files.make_directory(path.parent)
        await asyncio.to_thread(SECRETS.write, path, dict(values))
    elif path.exists():
        path.unlink(missing_ok=True)
    else:
        return
    await secret_changes.announce(process, path)


def _open_key(process: Process) -> bytes:
    path = _get_path(process, "").with_name("jobs.key")
    private_files.make_directory(path.parent)
    return JOBS_KEY.create(path, secrets.token_bytes(32))


async def derive(process: Process, *parts: str) -> str:
    """Returns the HMAC of `parts` as 64 hex digits. The secrets of a job are derived this way, not stored."""
    return hmac.digest(await process.resources.get(_open_key), "\0".join(parts).encode(), "sha256").hex()
