"""Data keys for encrypted event fields, requested with a role of this process and cached."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import httpx

from sixfold import encryption, errors
from sixfold.bus.base import BusError
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.files import system_file
from sixfold.process import Process
from sixfold_functions.iam.client import (
    CREDENTIALS_VARIABLE,
    Credentials,
    NoCredentialsError,
    StsError,
    TokenFileError,
    open_session,
    read_credentials,
)
from sixfold_functions.kms.client import KmsClient, KmsError, ReplyTimeoutError
from sixfold_functions.kms.keys import data_key_cache
from sixfold_functions.shared import role_variables

RESPONSE_TIMEOUT_S = 10.0
"""Timeout of a request. KMS normally responds in milliseconds."""
SESSION_S = 3600
RENEWAL_MARGIN_S = 300
"""A session is replaced this long before it expires."""
RENEWAL_RETRY_S = 30
"""If the gateway is unreachable, the old session is used for this long before the next attempt."""
_UNAVAILABLE_CODES = (
    "KMSInternalException",
    "ThrottlingException",
    "InternalFailure",
    "ServiceUnavailable",
    "ExpiredTokenException",
)
"""Error codes that mean that KMS is unavailable, not that the request is invalid."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The role and token with which this process requests data keys for encrypted event fields."""

    role: str = ""
    token_file: Path | None = None
    gateway_url: str = ""
    credentials_file: Path | None = None
    """The credentials that the system renews for a released function or a build. Used if there is no `role`."""


def read_settings(environment: Mapping[str, str]) -> Settings:
    """Reads the settings for field encryption from environment variables.

    Raises UsageError if a role is set without a token file, or a token file without a role.
    """
    role = environment.get(role_variables.ROLE, "")
    token_file = environment.get(role_variables.TOKEN_FILE, "")
    if bool(role) != bool(token_file):
        raise errors.UsageError(
            f"{role_variables.ROLE} and {role_variables.TOKEN_FILE} must be set together: the token is needed to assume "
            f"the role; found {'a role' if role else 'a token file'} only"
        )
    credentials_file = environment.get(CREDENTIALS_VARIABLE, "")
    return Settings(
        credentials_file=Path(credentials_file) if credentials_file else None,
        role=role,
        token_file=Path(token_file) if token_file else None,
        gateway_url=environment.get(role_variables.GATEWAY_URL, ""),
    )


class RoleKeys:
    """Gets and caches the data keys for encrypted event fields. Calls KMS with a role or as the operator."""

    def __init__(self, process: Process, settings: Settings, limits: data_key_cache.Limits | None = None) -> None:
        self._process = process
        self._settings = settings
        self.cache = data_key_cache.DataKeyCache(clock=process.clock, limits=limits)
        self._client: KmsClient | None = None
        self._expires_at_s = self._renews_at_s = 0.0
        self._exits = contextlib.AsyncExitStack()
        self._open_lock = SingleFlightLock()

    async def close(self) -> None:
        """Removes all data keys from memory and stops receiving replies."""
        self.cache.clear()
        await self._exits.aclose()

    async def get_encryption_key(self, key_id: str, context: Mapping[str, str], size_bytes: int) -> tuple[bytes, bytes]:
        with _translate_errors(f"a data key under {key_id}"):
            data_key = await self.cache.get_encryption_key(await self._get_client(), key_id, context, size_bytes)
            return data_key.plaintext, data_key.ciphertext_blob

    async def get_decryption_key(self, blob: bytes, context: Mapping[str, str]) -> bytes:
        with _translate_errors("the data key of a field"):
            return await self.cache.get_decryption_key(await self._get_client(), blob, context)

    async def _get_client(self) -> KmsClient:
        async with self._open_lock:
            if self._client is None or self._process.clock.now() > self._renews_at_s:
                try:
                    session = await self._create_session()
                except encryption.KeyServiceUnavailableError, httpx.TransportError:
                    now_s = self._process.clock.now()
                    if self._client is None or now_s >= self._expires_at_s:
                        raise
                    self._renews_at_s = min(now_s + RENEWAL_RETRY_S, self._expires_at_s)
                    return self._client
                self._expires_at_s = session.expires_at_s
                self._renews_at_s = session.expires_at_s - RENEWAL_MARGIN_S
                if self._client is None:
                    client = KmsClient(
                        self._process.require_bus(), session, clock=self._process.clock, timeout_s=RESPONSE_TIMEOUT_S
                    )
                    self._client = await self._exits.enter_async_context(client)
                else:
                    self._client.set_credentials(session)
        return self._client

    async def _create_session(self) -> Credentials:
        if self._settings.credentials_file is not None and not self._settings.role:
            try:
                return read_credentials(self._settings.credentials_file)
            except NoCredentialsError as error:
                raise encryption.KeyRejectedError(str(error), "AccessDeniedException") from error
        process = self._process
        try:
            return await open_session(
                process.data_dir,
                url=self._settings.gateway_url,
                role=self._settings.role,
                token_file=self._settings.token_file,
                duration_s=SESSION_S,
                timeout_s=RESPONSE_TIMEOUT_S + process.require_bus().failover_s,
                clock=process.clock,
            )
        except system_file.NoGatewayError as error:
            raise encryption.KeyServiceUnavailableError(
                f"no gateway is running for {process.data_dir}, but encrypted fields need a session that it issues; "
                f"start it with `sixfold up`, or set {role_variables.GATEWAY_URL}=https://HOST:6480"
            ) from error
        except TokenFileError as error:
            raise encryption.KeyServiceUnavailableError(f"{role_variables.TOKEN_FILE}: {error}") from error


def open_keys(process: Process) -> RoleKeys:
    """Creates this process's source of data keys for encrypted fields, with settings from the environment."""
    return RoleKeys(process, read_settings(os.environ))


@contextlib.contextmanager
def _translate_errors(description: str) -> Iterator[None]:
    """Converts errors of KMS to KeyServiceUnavailableError or KeyRejectedError.

    `description` describes the requested key, for the error message.
    """
    try:
        yield
    except (ReplyTimeoutError, BusError, httpx.TransportError) as error:
        raise encryption.KeyServiceUnavailableError(
            f"{description}: KMS does not respond ({str(error) or type(error).__name__})"
        ) from error
    except (KmsError, StsError) as error:
        if error.code in _UNAVAILABLE_CODES or error.code.startswith("HTTP 5"):
            raise encryption.KeyServiceUnavailableError(f"{description}: KMS is unavailable ({error})") from error
        raise encryption.KeyRejectedError(f"{description}: {error}", error.code) from error
