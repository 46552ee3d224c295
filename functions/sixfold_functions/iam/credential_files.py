"""Gives a sandboxed program the credentials of a role, in files that AWS's SDKs and Sixfold's clients read.

The credentials are replaced after half of their lifetime. The SDKs read them again before they expire.

Source: AWS SDKs and Tools Reference Guide, "Process credential provider", "Service-specific endpoints".
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import os
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.network.tls import trust
from sixfold.process import Process
from sixfold_functions.iam.actions import SERVICES
from sixfold_functions.iam.tokens.sessions import Credentials

CREDENTIALS_VARIABLE = "SIXFOLD_CREDENTIALS_FILE"
"""File with the session credentials of this process's role. Sixfold sets it for builds and released functions."""
RENEWAL_SHARE = 0.5
"""The share of their lifetime after which credentials are replaced."""
CHECK_S = 60.0
"""Interval at which the age of the credentials is checked, and a failed renewal is repeated. One long sleep would be
late after the machine was suspended."""
_FILE = "credentials.json"
_CA_FILE = "ca.pem"
_NO_ENDPOINT = "set-aws-access-key-id-to-call-aws://none"
"""No client supports this scheme. So a call fails immediately and sends nothing, and its error has the advice."""


class NoCredentialsError(errors.SixfoldError):
    """This process has no role."""


class _Document(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    version: int = 1
    access_key_id: str
    secret_access_key: str
    session_token: str
    expiration: datetime.datetime


@contextlib.asynccontextmanager
async def serve_credentials(
    process: Process,
    directory: Path,
    *,
    visible_as: Path,
    gateway_url: str,
    issue: Callable[[], Awaitable[Credentials]],
    on_error: Callable[[Exception], None],
) -> AsyncIterator[dict[str, str]]:
    """Creates `directory`, and keeps valid credentials in it. Yields the environment variables that name its files.

    The program sees the directory at `visible_as`. Raises the errors of the first `issue`, and OSError. `on_error` gets
    those of renewals.
    """
    bundle = trust.find_bundle(gateway_url, process.data_dir)

    async def write_credentials() -> float:
        """Returns the time at which they must be renewed."""
        credentials = await issue()
        document = _Document(
            access_key_id=credentials.access_key_id,
            secret_access_key=credentials.secret_access_key,
            session_token=credentials.session_token,
            expiration=datetime.datetime.fromtimestamp(credentials.expires_at_s, datetime.UTC),
        )
        _write(descriptor, _FILE, msgspec.json.encode(document))
        if bundle:
            _write(descriptor, _CA_FILE, bundle.read_bytes())
        now_s = process.clock.now()
        return now_s + (credentials.expires_at_s - now_s) * RENEWAL_SHARE

    async def renew(renews_at_s: float) -> None:
        while True:
            await process.clock.sleep(CHECK_S)
            try:
                if process.clock.now() >= renews_at_s:
                    renews_at_s = await write_credentials()
            except (errors.SixfoldError, AwsError, OSError) as error:
                on_error(error)

    variables = {
        "AWS_CONFIG_FILE": str(visible_as / "config"),
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_SDK_LOAD_CONFIG": "1",
        "AWS_REGION": account.REGION,
        "AWS_DEFAULT_REGION": account.REGION,
        CREDENTIALS_VARIABLE: str(visible_as / _FILE),
    }
    if bundle:
        variables["AWS_CA_BUNDLE"] = variables[trust.CA_FILE] = str(visible_as / _CA_FILE)
    os.mkdir(directory)
    # A build can replace the directory by a link, so it is opened before the program starts.
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        os.fchmod(descriptor, 0o755)
        _write(descriptor, "config", f"[default]\n{_format_credential_process(variables)}".encode())
        renewal_task = asyncio.create_task(renew(await write_credentials()))
        try:
            yield variables
        finally:
            await cancel_and_wait(renewal_task)
    finally:
        os.close(descriptor)


def format_profiles(variables: Mapping[str, str], gateway_url: str, *, is_role_default: bool) -> str:
    """Returns a config file of AWS's SDKs for a program that may call both the gateway and AWS.

    `variables` are those of `serve_credentials`. The profile `sixfold` calls the gateway with the role, and `aws` has no
    settings. With `is_role_default`, the default profile has the role for the gateway's services, and reaches no others.
    """
    role = _format_credential_process(variables)
    if trust.CA_FILE in variables:
        role += f"ca_bundle = {variables[trust.CA_FILE]}\n"
    sections = [f"[profile sixfold]\n{role}endpoint_url = {gateway_url}\n", "[profile aws]\n"]
    if is_role_default:
        endpoints = "".join(f"{service} =\n  endpoint_url = {gateway_url}\n" for service in SERVICES)
        sections.append(f"[default]\n{role}services = gateway\nendpoint_url = {_NO_ENDPOINT}\n")
        sections.append(f"[services gateway]\n{endpoints}")
    return "\n".join(sections)


def _format_credential_process(variables: Mapping[str, str]) -> str:
    return f"credential_process = cat {shlex.quote(variables[CREDENTIALS_VARIABLE])}\n"


def read_credentials(path: Path | None = None) -> Credentials:
    """Returns the current credentials of this process's role. Read them again before they expire.

    The default of `path` is `SIXFOLD_CREDENTIALS_FILE`. Raises NoCredentialsError.
    """
    try:
        content = (path or Path(os.environ[CREDENTIALS_VARIABLE])).read_bytes()
        document = msgspec.json.decode(content, type=_Document)
    except KeyError, OSError, msgspec.DecodeError:
        raise NoCredentialsError(
            f"expected the credentials of a role in {CREDENTIALS_VARIABLE}, found none; release the function with a role"
        ) from None
    return Credentials(
        access_key_id=document.access_key_id,
        secret_access_key=document.secret_access_key,
        session_token=document.session_token,
        expires_at_s=int(document.expiration.timestamp()),
    )


def _write(directory: int, name: str, content: bytes) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink("partial", dir_fd=directory)  # left by a write that failed
    with open(os.open("partial", os.O_WRONLY | os.O_CREAT | os.O_EXCL, dir_fd=directory), "wb") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(content)
    os.replace("partial", name, src_dir_fd=directory, dst_dir_fd=directory)
