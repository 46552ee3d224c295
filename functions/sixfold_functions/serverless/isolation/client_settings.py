"""Passes the system's settings for Kafka and for the schema registry to a version, which cannot see their files.

Certificates and secrets are copied to a directory that the version can read. The copies follow the originals, because
the Kafka client reads them again for each connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Collection
from pathlib import Path

import structlog

from sixfold import bus, errors
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.files import private_files, system_file
from sixfold.network import credentials
from sixfold.network.tls import trust
from sixfold.process import Process
from sixfold.schema_registry import settings as registry_settings

REFRESH_S = 10.0
KAFKA_CREDENTIALS = frozenset(
    f"SIXFOLD_KAFKA_{name}"
    for name in ("USER", "PASSWORD", "MECHANISM", "TOKEN_URL", "CLIENT_ID", "CLIENT_SECRET", "SCOPE")
)
"""The variables with which an application logs in as its own Kafka user."""
_WITHOUT_CREDENTIALS = (
    "SIXFOLD_KAFKA_TLS",
    "SIXFOLD_KAFKA_CA_FILE",
    "SIXFOLD_KAFKA_COMPRESSION",
    "SIXFOLD_KAFKA_SESSION_TIMEOUT_S",
    "SIXFOLD_ZONE",
)
"""The only settings for Kafka that such an application gets from the system."""
_SECRETS = ("_PASSWORD", "_SECRET", "_TOKEN")
"""Endings of the variables that have a second form, which ends with `_FILE`."""
_log = structlog.get_logger(__name__)


def has_own_kafka_user(variable_names: Collection[str]) -> bool:
    """Returns whether a version with these variables gets none of the system's credentials for Kafka."""
    return not KAFKA_CREDENTIALS.isdisjoint(variable_names)


@contextlib.asynccontextmanager
async def serve_settings(
    process: Process, directory: Path, variable_names: Collection[str]
) -> AsyncIterator[dict[str, str]]:
    """Yields the environment variables, and keeps their files in `directory` current. Raises SixfoldError."""
    has_own_user = has_own_kafka_user(variable_names)
    environment = await asyncio.to_thread(_copy_settings, process, directory, has_own_user)
    if not any(name.endswith("_FILE") for name in environment):
        yield environment
        return
    refresh_task = asyncio.create_task(_refresh(process, directory, has_own_user))
    try:
        yield environment
    finally:
        await cancel_and_wait(refresh_task)


async def _refresh(process: Process, directory: Path, has_own_user: bool) -> None:
    while True:
        await process.clock.sleep(REFRESH_S)
        try:
            _copy_settings(process, directory, has_own_user)
        except errors.SixfoldError as error:
            _log.warning("a released function keeps its old settings", action="serverless.settings", reason=str(error))


def _copy_settings(process: Process, directory: Path, has_own_user: bool) -> dict[str, str]:
    settings = bus.read_variables(process.bus_url, process.data_dir)
    if has_own_user:
        settings = {name: value for name, value in settings.items() if name in _WITHOUT_CREDENTIALS}
    settings |= {registry_settings.PREFIX + name: value for name, value in _read_registry(process.data_dir).items()}
    environment = {}
    for name, value in settings.items():
        if name.endswith("_FILE"):
            environment[name] = _store(directory / name, _read(name, Path(value)))
        elif name.endswith(_SECRETS):
            environment[f"{name}_FILE"] = _store(directory / f"{name}_FILE", value.encode())
        else:
            environment[name] = value
    return environment


def _read_registry(data_dir: Path) -> dict[str, str]:
    """Returns the registry's settings. The gateway's registry gets its own credential instead of the operator's."""
    values = {name: os.environ.get(registry_settings.PREFIX + name, "").strip() for name in registry_settings.VARIABLES}
    if values["URL"] == registry_settings.EMBEDDED:
        gateway_url = system_file.read_gateway_url(data_dir)
        if gateway_url is None:
            raise errors.UsageError(f"no gateway with a schema registry runs on {data_dir}; start it with `sixfold up`")
        token_file = credentials.create(data_dir, kind=registry_settings.CREDENTIAL_KIND, name="serverless")
        values |= {"URL": gateway_url + registry_settings.EMBEDDED_PATH, "TOKEN": "", "TOKEN_FILE": str(token_file)}
        values["CA_FILE"] = str(trust.find_bundle(gateway_url, data_dir) or "")
    return {name: value for name, value in values.items() if value}


def _read(name: str, path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise errors.UsageError(f"{name}: cannot read {path}: {error.strerror}") from error


def _store(path: Path, content: bytes) -> str:
    if not path.exists() or path.read_bytes() != content:
        private_files.replace(path, content)
    return str(path)
