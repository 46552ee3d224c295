"""Authentication of Kafka clients: TLS, SASL and tokens, and clear errors when a cluster rejects them."""

from __future__ import annotations

import asyncio
import functools
import shlex
import ssl
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import structlog
from aiokafka import abc, conn
from aiokafka import errors as kafka
from aiokafka.protocol.metadata import MetadataRequest

from sixfold import errors
from sixfold.bus.kafka.client import aiokafka_internals, settings
from sixfold.bus.kafka.client.client_lifecycle import format_address, probe_broker
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.concurrency import commands
from sixfold.files import text_files
from sixfold.machine import clock as clocks

if TYPE_CHECKING:
    import httpx

# Tokens for OAUTHBEARER: from a command, a file, or the token endpoint of an OpenID provider.
# aiokafka requests a token for each connection. It does not support re-authentication (KIP-368): a broker closes the
# connection when the token expires, and the next connection uses a new token.

TIMEOUT_S = 10.0
"""Timeout for getting a token. Connections to the bus wait for it."""
TOKEN_BYTES_MAX = 64 * 1024
EXPIRY_MARGIN_S = 30.0
"""A cached token is not used again within this time before its expiry. A token valid for less than a minute is used for
half of its lifetime."""
REJECTED_TOKEN_S = 5.0
"""A cached token that a broker rejects is replaced when it is this old. This limits the requests to the endpoint."""


class TokenError(kafka.KafkaConnectionError):  # type: ignore[misc]  # as below
    """No token is available. aiokafka treats this as a failed connection and retries."""


class TokenProvider(abc.AbstractTokenProvider):  # type: ignore[misc]  # aiokafka has no types
    """Provides OAuth tokens for SASL OAUTHBEARER to aiokafka: from a command, a file or a token endpoint."""

    def __init__(self, security: settings.Security, clock: clocks.Clock) -> None:
        self._security = security
        self._clock = clock
        self._cached_token = ""
        self._cached_at_s = 0.0
        self._cached_until_s = 0.0

    def discard_token(self) -> None:
        """Replaces the cached token soon, because a broker has rejected it. Its issuer may have a new key."""
        self._cached_until_s = min(self._cached_until_s, self._cached_at_s + REJECTED_TOKEN_S)

    async def token(self) -> str:
        """A valid token. Raises TokenError, whose message never contains a secret."""
        security = self._security
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if security.token_command:
                    token = await _run_token_command(security.token_command)
                elif security.token_file:
                    token = await asyncio.to_thread(_read_token_file, Path(security.token_file))
                else:
                    token = await self._fetch_from_endpoint()
        except TimeoutError:
            raise TokenError(f"no token within {TIMEOUT_S:g} s from {_describe_source(security)}") from None
        if not token or len(token) > TOKEN_BYTES_MAX or not token.isascii() or not token.isprintable() or " " in token:
            raise TokenError(
                f"{_describe_source(security)} returned no token; expected one line that contains only a token"
            )
        return token

    async def _fetch_from_endpoint(self) -> str:
        import httpx  # only here: it takes 4 MB

        # A process opens dozens of connections at once, so the token is cached until shortly before its expiry.
        if self._clock.monotonic() < self._cached_until_s:
            return self._cached_token
        security = self._security
        form = {"grant_type": "client_credentials", **({"scope": security.scope} if security.scope else {})}
        endpoint = f"the token endpoint {security.token_url}"
        try:
            async with httpx.AsyncClient(
                verify=_create_endpoint_tls_context(security), timeout=TIMEOUT_S, trust_env=False
            ) as client:
                # Use the Authorization header, which every server must support (RFC 6749, 2.3.1).
                response = await client.post(
                    security.token_url, data=form, auth=(security.client_id, security.client_secret)
                )
        except httpx.HTTPError as error:
            raise TokenError(f"{endpoint} does not respond: {type(error).__name__}: {error}") from error
        content = _parse_json(response)
        if response.status_code != 200 or not isinstance(content.get("access_token"), str):
            reason = content.get("error_description") or content.get("error") or "the response has no access_token"
            raise TokenError(
                f"{endpoint} returned no token for client {security.client_id!r} (HTTP {response.status_code}: "
                f"{reason}); check {settings.PREFIX}CLIENT_ID and {settings.PREFIX}CLIENT_SECRET"
            )
        expires_in = content.get("expires_in")
        lifetime_s = float(expires_in) if isinstance(expires_in, int | float) else 0.0
        self._cached_token = str(content["access_token"])
        self._cached_at_s = self._clock.monotonic()
        self._cached_until_s = self._cached_at_s + (
            lifetime_s - EXPIRY_MARGIN_S if lifetime_s > 2 * EXPIRY_MARGIN_S else lifetime_s / 2
        )
        return self._cached_token


def _describe_source(security: settings.Security) -> str:
    if security.token_command:
        # Only the first word, because an argument may be a secret.
        return f"{settings.PREFIX}TOKEN_COMMAND ({shlex.split(security.token_command)[0]})"
    if security.token_file:
        return f"{settings.PREFIX}TOKEN_FILE {security.token_file}"
    return f"the token endpoint {security.token_url}"


async def _run_token_command(command: str) -> str:
    argv = shlex.split(command)
    try:
        outcome = await commands.run(
            argv, timeout_s=TIMEOUT_S, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, may_leave_children=True
        )
    except OSError as error:
        raise TokenError(f"{settings.PREFIX}TOKEN_COMMAND: cannot run {argv[0]}: {error.strerror}") from error
    if outcome.exit_code is None:
        raise TimeoutError
    if outcome.exit_code:
        raise TokenError(f"{settings.PREFIX}TOKEN_COMMAND: {argv[0]} failed with exit code {outcome.exit_code}")
    return outcome.stdout.decode(errors="replace").strip()


def _read_token_file(path: Path) -> str:
    try:
        return text_files.read(path, chars_max=TOKEN_BYTES_MAX + 1).strip()
    except text_files.EncodingError as error:
        raise TokenError(f"{settings.PREFIX}TOKEN_FILE: {error}") from error
    except OSError as error:
        raise TokenError(f"{settings.PREFIX}TOKEN_FILE: cannot read {path}: {error.strerror}") from error


def _create_endpoint_tls_context(security: settings.Security) -> ssl.SSLContext:
    """TLS context for the token endpoint. Trusts the public certificate authorities and those in `security.ca_file`."""
    context = ssl.create_default_context()
    if security.ca_file:
        context.load_verify_locations(security.ca_file)
    return context


def _parse_json(response: httpx.Response) -> dict[str, Any]:
    try:
        content = response.json()
    except ValueError:
        return {}
    return content if isinstance(content, dict) else {}


_PREFIX = settings.PREFIX
_REJECTED = (kafka.SaslAuthenticationFailed, kafka.AuthenticationFailedError)
_MECHANISM = (kafka.UnsupportedSaslMechanismError, kafka.IllegalSaslStateError)
_CERTIFICATE_ALERTS = (
    "CERTIFICATE_REQUIRED",
    "HANDSHAKE_FAILURE",
    "BAD_CERTIFICATE",
    "CERTIFICATE_UNKNOWN",
    "UNKNOWN_CA",
)
"""TLS alerts of a broker that rejects our certificate, or requires one."""


class Credentials:
    """The current TLS and SASL settings of a bus. Their files may be replaced while it runs."""

    def __init__(self, settings: KafkaSettings) -> None:
        self._read_security = settings.read_security or (lambda: settings.security)
        self._security = settings.security
        self._options: dict[str, Any] = {}

    def read_options(self) -> dict[str, Any]:
        """Returns the authentication arguments for a new aiokafka connection.

        Raises UsageError if the settings have never been valid. Otherwise the last valid ones are used, because a
        renewal may be half done.
        """
        try:
            security = self._read_security()
            if security.protocol != self._security.protocol:  # a deleted file must not turn encryption off
                raise errors.UsageError(
                    f"expected settings for {self._security.protocol}, found {security.protocol}; restart to change it"
                )
            self._options = build_options(security)
            self._security = security
        except errors.UsageError as error:
            if not self._options:
                raise
            structlog.get_logger().warning(
                "the Kafka settings have become invalid; the previous ones are used",
                action="bus.settings.invalid",
                reason=str(error),
            )
        return self._options

    def explain_error(self, error: BaseException, address: str) -> Rejection | None:
        """Explains why a connection with these credentials failed, and discards a rejected token."""
        if isinstance(error, _REJECTED) and self._security.token_url:
            _get_token_provider(self._security).discard_token()
        return explain_error(error, address, self._security)


def build_options(security: settings.Security) -> dict[str, Any]:
    """Returns the authentication arguments for an aiokafka connection: the security protocol, TLS and SASL."""
    options: dict[str, Any] = {"security_protocol": security.protocol}
    if security.tls:
        options["ssl_context"] = _create_tls_context(security, _read_mtimes(security))
    if security.mechanism == "OAUTHBEARER":
        options |= {"sasl_mechanism": security.mechanism, "sasl_oauth_token_provider": _get_token_provider(security)}
    elif security.mechanism:
        options |= {
            "sasl_mechanism": security.mechanism,
            "sasl_plain_username": security.user,
            "sasl_plain_password": security.password,
        }
    return options


@functools.lru_cache(maxsize=8)
def _get_token_provider(security: settings.Security) -> TokenProvider:
    """Returns the token provider for these security settings. All clients of a process share it and its token."""
    return TokenProvider(security, clocks.SystemClock())


def _read_mtimes(security: settings.Security) -> tuple[int, ...]:
    """Returns the modification times of the TLS certificate files, to detect when a certificate was renewed."""
    try:
        return tuple(Path(path).stat().st_mtime_ns for path in _get_tls_files(security))
    except OSError as error:
        raise errors.UsageError(f"cannot read {error.filename}: {error.strerror}; the bus needs it for TLS") from error


def _get_tls_files(security: settings.Security) -> list[str]:
    return [path for path in (security.ca_file, security.certificate_file, security.key_file) if path]


@functools.lru_cache(maxsize=8)
def _create_tls_context(security: settings.Security, _mtimes: tuple[int, ...]) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=security.ca_file or None)
    except ssl.SSLError as error:
        raise errors.UsageError(
            f"{_PREFIX}CA_FILE: {security.ca_file} has no certificates; expected PEM in UTF-8 ({error.reason})"
        ) from error
    if security.certificate_file:
        key = security.key_file or security.certificate_file
        try:
            # A function, because without one OpenSSL asks for the password of an encrypted key on the terminal.
            context.load_cert_chain(security.certificate_file, key, lambda: security.key_password)
        except ssl.SSLError as error:
            raise errors.UsageError(
                f"cannot use {_PREFIX}CERTIFICATE_FILE {security.certificate_file} with the key in {key}: "
                f"{error.reason or error}; expected a certificate and its own key as PEM in UTF-8, and the key's "
                f"password, if any, in {_PREFIX}KEY_PASSWORD"
            ) from error
    return context


class Rejection(NamedTuple):
    """Why a connection failed."""

    text: str
    is_final: bool
    """Whether retries are useless. If False, the broker may also be starting."""
    is_timeout: bool = False
    """Whether a broker accepted the connection but did not respond in time."""


async def diagnose_rejection(bootstrap: str, settings: KafkaSettings, timeout_s: float) -> Rejection | None:
    """Finds out why the brokers at `bootstrap` reject connections, which aiokafka does not report.

    Returns None if no broker accepts a connection. Prefers a reason that a retry cannot fix.
    """
    first_rejection: Rejection | None = None
    for host, port, _ in conn.collect_hosts(bootstrap):
        try:
            await probe_broker(format_address(host, port), timeout_s, timeout_s)
        except OSError, TimeoutError:
            continue  # does not accept connections; try the next broker
        try:
            async with asyncio.timeout(timeout_s):
                connection = await aiokafka_internals.create_connection(
                    host, port, request_timeout_ms=int(timeout_s * 1000), **build_options(settings.security)
                )
                try:
                    await connection.send(MetadataRequest([]))
                finally:
                    await connection.close()
            rejection: Rejection | None = _build_timeout_rejection(
                f"{host}:{port}"
            )  # the broker accepts the client now
        except (kafka.KafkaError, OSError, TimeoutError) as error:
            rejection = explain_error(error, f"{host}:{port}", settings.security)
            if rejection is not None and rejection.is_final:
                return rejection
        first_rejection = first_rejection or rejection
    return first_rejection


def explain_error(error: BaseException, address: str, security: settings.Security) -> Rejection | None:
    """Explains why a connection to the broker at `address` failed with `error`; None if the reason is unknown.

    Does no I/O. The text never contains a secret.
    """
    name = f"user {security.user!r}" if security.user else "the token"
    match error:
        case TokenError():
            return Rejection(f"no token for Kafka at {address}: {error.args[0]}", True)
        case _ if isinstance(error, _REJECTED):
            check = (
                f"{_PREFIX}USER and {_PREFIX}PASSWORD" if security.user else "who issued it, and whether it has expired"
            )
            return Rejection(f"Kafka at {address} rejects {name} ({security.mechanism}); check {check}", True)
        case _ if isinstance(error, _MECHANISM):
            return Rejection(
                f"Kafka at {address} does not support {security.mechanism} on this port; set another mechanism in "
                f"{_PREFIX}MECHANISM, or use another port",
                True,
            )
        case ssl.SSLCertVerificationError():
            return Rejection(
                f"the certificate of Kafka at {address} is not trusted: {error.verify_message}; set its "
                f"authority's certificate in {_PREFIX}CA_FILE, and use a host name in the bus URL that the "
                "certificate contains",
                True,
            )
        case ssl.SSLError() if any(word in (error.reason or "") for word in _CERTIFICATE_ALERTS):
            return Rejection(_format_certificate_message(address, security), True)
        case kafka.KafkaConnectionError() | ConnectionError() | EOFError() | ssl.SSLError() | TimeoutError():
            cause = error.__cause__ or error.__context__
            if isinstance(cause, ssl.SSLError) and any(word in (cause.reason or "") for word in _CERTIFICATE_ALERTS):
                return Rejection(_format_certificate_message(address, security), True)
            if isinstance(error, ConnectionRefusedError):
                return None
            if isinstance(error, TimeoutError) or isinstance(cause, TimeoutError):
                return _build_timeout_rejection(address)
            return Rejection(_format_closed_message(address, security), False)
    return None


def _format_certificate_message(address: str, security: settings.Security) -> str:
    detail = f"rejects the certificate in {security.certificate_file}" if security.certificate_file else "got none"
    return (
        f"Kafka at {address} requires a client certificate and {detail}; set one signed by its authority in "
        f"{_PREFIX}CERTIFICATE_FILE and {_PREFIX}KEY_FILE"
    )


def _build_timeout_rejection(address: str) -> Rejection:
    return Rejection(
        f"Kafka at {address} accepts connections but does not respond in time; it may be busy or starting, or "
        "another program uses this port",
        False,
        is_timeout=True,
    )


def _format_closed_message(address: str, security: settings.Security) -> str:
    if security.tls:
        return (
            f"Kafka at {address} does not use TLS on this port, or no broker is ready behind it; use its TLS port, or "
            f"set {_PREFIX}TLS=false to connect without encryption"
        )
    if security.mechanism:
        return (
            f"Kafka at {address} closes connections without TLS, or no broker is ready behind it; remove "
            f"{_PREFIX}TLS=false if the port uses TLS"
        )
    return (
        f"Kafka at {address} closes connections without TLS and authentication, or no broker is ready behind it; "
        f"if the cluster is secured, set {_PREFIX}CA_FILE, {_PREFIX}USER and {_PREFIX}PASSWORD"
    )
