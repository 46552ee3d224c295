"""Authentication of Kafka clients: TLS, SASL and tokens, and clear errors when a cluster rejects them."""

from __future__ import annotations

import asyncio
import functools
import shlex
import ssl
from pathlib import Path
from typing import Any, NamedTuple

import httpx
from aiokafka import abc, conn
from aiokafka import errors as kafka
from aiokafka.protocol.metadata import MetadataRequest

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus.kafka import settings
from sixfold.bus.kafka.connection import reach
from sixfold.bus.kafka.settings import KafkaSettings

# Tokens for OAUTHBEARER: from a command, a file, or the token endpoint of an OpenID provider.
#
# aiokafka requests a token for each connection. It does not support re-authentication (KIP-368): a broker closes the
# connection when the token expires, and the next connection uses a new token.

TIMEOUT_S = 10.0
"""Timeout for getting a token. Connections to the bus wait for it."""
TOKEN_BYTES_MAX = 64 * 1024
MARGIN_S = 30.0
"""A cached token is not used again within this time before its expiry. A token valid for less than a minute is used for
half of its lifetime."""


class TokenError(kafka.KafkaConnectionError):  # type: ignore[misc]  # as below
    """No token is available. aiokafka treats this as a failed connection and retries."""


class _Authenticator(conn.OAuthAuthenticator):  # type: ignore[misc]  # as below
    """Fixes aiokafka's authenticator, which ignores a rejection and then reports an empty cluster."""

    async def step(self, payload: bytes | None) -> tuple[bytes, bool] | None:
        # RFC 7628, 3.2.2: a server that rejects the token sends a reason, otherwise nothing
        if self._token_sent and payload:
            raise kafka.SaslAuthenticationFailed("the broker rejected the token")
        said: tuple[bytes, bool] | None = await super().step(payload)
        return said


conn.OAuthAuthenticator = _Authenticator  # aiokafka has no option for the authenticator


class Tokens(abc.AbstractTokenProvider):  # type: ignore[misc]  # aiokafka has no types
    """Provides OAuth tokens for SASL OAUTHBEARER to aiokafka: from a command, a file or a token endpoint."""

    def __init__(self, found: settings.Security, clock: clocks.Clock) -> None:
        self._security = found
        self._clock = clock
        self._kept = ""
        self._kept_until_s = 0.0

    async def token(self) -> str:
        """A valid token. Raises TokenError, whose message never contains a secret."""
        found = self._security
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if found.token_command:
                    token = await _printed(found.token_command)
                elif found.token_file:
                    token = await asyncio.to_thread(_written, Path(found.token_file))
                else:
                    token = await self._granted()
        except TimeoutError:
            raise TokenError(f"no token within {TIMEOUT_S:g} s from {_source(found)}") from None
        if not token or len(token) > TOKEN_BYTES_MAX or not token.isascii() or not token.isprintable() or " " in token:
            raise TokenError(f"{_source(found)} returned no token; expected one line that contains only a token")
        return token

    async def _granted(self) -> str:
        # A process opens dozens of connections at once, so the token is cached until shortly before its expiry.
        if self._clock.monotonic() < self._kept_until_s:
            return self._kept
        found = self._security
        form = {"grant_type": "client_credentials", **({"scope": found.scope} if found.scope else {})}
        where = f"the token endpoint {found.token_url}"
        try:
            async with httpx.AsyncClient(verify=_trust(found), timeout=TIMEOUT_S, trust_env=False) as client:
                # Use the Authorization header, which every server must support (RFC 6749, 2.3.1).
                answer = await client.post(found.token_url, data=form, auth=(found.client_id, found.client_secret))
        except httpx.HTTPError as error:
            raise TokenError(f"{where} does not respond: {type(error).__name__}: {error}") from error
        content = _json(answer)
        if answer.status_code != 200 or not isinstance(content.get("access_token"), str):
            why = content.get("error_description") or content.get("error") or "the response has no access_token"
            raise TokenError(
                f"{where} returned no token for client {found.client_id!r} (HTTP {answer.status_code}: "
                f"{why}); check {settings.PREFIX}CLIENT_ID and {settings.PREFIX}CLIENT_SECRET"
            )
        life = content.get("expires_in")
        life_s = float(life) if isinstance(life, int | float) else 0.0
        self._kept = str(content["access_token"])
        self._kept_until_s = self._clock.monotonic() + (life_s - MARGIN_S if life_s > 2 * MARGIN_S else life_s / 2)
        return self._kept


def _source(found: settings.Security) -> str:
    if found.token_command:
        # Only the first word, because an argument may be a secret.
        return f"{settings.PREFIX}TOKEN_COMMAND ({shlex.split(found.token_command)[0]})"
    if found.token_file:
        return f"{settings.PREFIX}TOKEN_FILE {found.token_file}"
    return f"the token endpoint {found.token_url}"


async def _printed(command: str) -> str:
    words = shlex.split(command)
    try:
        process = await asyncio.create_subprocess_exec(
            *words,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
    except OSError as error:
        raise TokenError(f"{settings.PREFIX}TOKEN_COMMAND: cannot run {words[0]}: {error.strerror}") from error
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        raise TokenError(f"{settings.PREFIX}TOKEN_COMMAND: {words[0]} failed with exit code {process.returncode}")
    return output.decode(errors="replace").strip()


def _written(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return file.read(TOKEN_BYTES_MAX + 1).decode(errors="replace").strip()
    except OSError as error:
        raise TokenError(f"{settings.PREFIX}TOKEN_FILE: cannot read {path}: {error.strerror}") from error


def _trust(found: settings.Security) -> ssl.SSLContext:
    """TLS context for the token endpoint. Trusts the public certificate authorities and those in `found.ca_file`."""
    context = ssl.create_default_context()
    if found.ca_file:
        context.load_verify_locations(found.ca_file)
    return context


def _json(answer: httpx.Response) -> dict[str, Any]:
    try:
        content = answer.json()
    except ValueError:
        return {}
    return content if isinstance(content, dict) else {}


_PREFIX = settings.PREFIX
_REFUSED = (kafka.SaslAuthenticationFailed, kafka.AuthenticationFailedError)
_MECHANISM = (kafka.UnsupportedSaslMechanismError, kafka.IllegalSaslStateError)
_CERTIFICATE_WANTED = (
    "CERTIFICATE_REQUIRED",
    "HANDSHAKE_FAILURE",
    "BAD_CERTIFICATE",
    "CERTIFICATE_UNKNOWN",
    "UNKNOWN_CA",
)
"""TLS alerts of a broker that rejects our certificate, or requires one."""


def options(settings: KafkaSettings) -> dict[str, Any]:
    """Returns the authentication arguments for every aiokafka client: the security protocol, TLS and SASL."""
    found = settings.security
    made: dict[str, Any] = {"security_protocol": found.protocol}
    if found.tls:
        made["ssl_context"] = _context(found, _stamps(found))
    if found.mechanism == "OAUTHBEARER":
        made |= {"sasl_mechanism": found.mechanism, "sasl_oauth_token_provider": _tokens(found)}
    elif found.mechanism:
        made |= {
            "sasl_mechanism": found.mechanism,
            "sasl_plain_username": found.user,
            "sasl_plain_password": found.password,
        }
    return made


@functools.lru_cache(maxsize=8)
def _tokens(found: settings.Security) -> Tokens:
    """Returns the token provider for these security settings. All clients of a process share it and its token."""
    return Tokens(found, clocks.SystemClock())


def _stamps(found: settings.Security) -> tuple[int, ...]:
    """Returns the modification times of the TLS certificate files, to detect when a certificate was renewed."""
    try:
        return tuple(Path(path).stat().st_mtime_ns for path in _files(found))
    except OSError as error:
        raise errors.UsageError(f"cannot read {error.filename}: {error.strerror}; the bus needs it for TLS") from error


def _files(found: settings.Security) -> list[str]:
    return [path for path in (found.ca_file, found.certificate_file, found.key_file) if path]


@functools.lru_cache(maxsize=8)
def _context(found: settings.Security, _stamped: tuple[int, ...]) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=found.ca_file or None)
    except ssl.SSLError as error:
        raise errors.UsageError(
            f"{_PREFIX}CA_FILE: {found.ca_file} has no certificates; expected PEM ({error.reason})"
        ) from error
    if found.certificate_file:
        key = found.key_file or found.certificate_file
        try:
            # A function, because without one OpenSSL asks for the password of an encrypted key on the terminal.
            context.load_cert_chain(found.certificate_file, key, lambda: found.key_password)
        except ssl.SSLError as error:
            raise errors.UsageError(
                f"cannot use {_PREFIX}CERTIFICATE_FILE {found.certificate_file} with the key in {key}: "
                f"{error.reason or error}; expected a certificate and its own key in PEM, and the key's "
                f"password, if any, in {_PREFIX}KEY_PASSWORD"
            ) from error
    return context


class Refusal(NamedTuple):
    """Why a connection failed."""

    text: str
    is_final: bool
    """Whether retries are useless. If False, the broker may also be starting."""
    is_late: bool = False
    """Whether a broker accepted the connection but did not respond in time."""


async def refusal(bootstrap: str, settings: KafkaSettings, timeout_s: float) -> Refusal | None:
    """Finds out why the brokers at `bootstrap` reject connections, which aiokafka does not report.

    Returns None if no broker accepts a connection. Prefers a reason that a retry cannot fix.
    """
    found: Refusal | None = None
    for host, port, _ in conn.collect_hosts(bootstrap):
        try:
            await reach(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", timeout_s, timeout_s)
        except (OSError, TimeoutError):
            continue  # does not accept connections; try the next broker
        try:
            async with asyncio.timeout(timeout_s):
                connection = await conn.create_conn(
                    host, port, request_timeout_ms=int(timeout_s * 1000), **options(settings)
                )
                try:
                    await connection.send(MetadataRequest([]))
                finally:
                    await connection.close()
            said: Refusal | None = _late(f"{host}:{port}")  # the broker accepts the client now
        except (kafka.KafkaError, OSError, TimeoutError) as error:
            said = explained(error, f"{host}:{port}", settings.security)
            if said is not None and said.is_final:
                return said
        found = found or said
    return found


def explained(error: BaseException, where: str, found: settings.Security) -> Refusal | None:
    """Explains why a connection to the broker at `where` failed with `error`; None if the reason is unknown.

    Does no I/O. The text never contains a secret.
    """
    name = f"user {found.user!r}" if found.user else "the token"
    match error:
        case TokenError():
            return Refusal(f"no token for Kafka at {where}: {error.args[0]}", True)
        case _ if isinstance(error, _REFUSED):
            check = (
                f"{_PREFIX}USER and {_PREFIX}PASSWORD" if found.user else "who issued it, and whether it has expired"
            )
            return Refusal(f"Kafka at {where} rejects {name} ({found.mechanism}); check {check}", True)
        case _ if isinstance(error, _MECHANISM):
            return Refusal(
                f"Kafka at {where} does not support {found.mechanism} on this port; set another mechanism in "
                f"{_PREFIX}MECHANISM, or use another port",
                True,
            )
        case ssl.SSLCertVerificationError():
            return Refusal(
                f"the certificate of Kafka at {where} is not trusted: {error.verify_message}; set its "
                f"authority's certificate in {_PREFIX}CA_FILE, and use a host name in the bus URL that the "
                "certificate contains",
                True,
            )
        case ssl.SSLError() if any(word in (error.reason or "") for word in _CERTIFICATE_WANTED):
            return Refusal(_certificate(where, found), True)
        case kafka.KafkaConnectionError() | ConnectionError() | EOFError() | ssl.SSLError() | TimeoutError():
            cause = error.__cause__ or error.__context__
            if isinstance(cause, ssl.SSLError) and any(word in (cause.reason or "") for word in _CERTIFICATE_WANTED):
                return Refusal(_certificate(where, found), True)
            if isinstance(error, ConnectionRefusedError):
                return None
            if isinstance(error, TimeoutError) or isinstance(cause, TimeoutError):
                return _late(where)
            return Refusal(_hung_up(where, found), False)
    return None


def _certificate(where: str, found: settings.Security) -> str:
    ours = f"rejects the certificate in {found.certificate_file}" if found.certificate_file else "got none"
    return (
        f"Kafka at {where} requires a client certificate and {ours}; set one signed by its authority in "
        f"{_PREFIX}CERTIFICATE_FILE and {_PREFIX}KEY_FILE"
    )


def _late(where: str) -> Refusal:
    return Refusal(
        f"Kafka at {where} accepts connections but does not respond in time; it may be busy or starting, or "
        "another program uses this port",
        False,
        is_late=True,
    )


def _hung_up(where: str, found: settings.Security) -> str:
    if found.tls:
        return (
            f"Kafka at {where} does not use TLS on this port, or is still starting; use its TLS port, or set "
            f"{_PREFIX}TLS=false to connect without encryption"
        )
    if found.mechanism:
        return (
            f"Kafka at {where} closes connections without TLS, or is still starting; remove "
            f"{_PREFIX}TLS=false if the port uses TLS"
        )
    return (
        f"Kafka at {where} closes connections without TLS and authentication, or is still starting; if the "
        f"cluster is secured, set {_PREFIX}CA_FILE, {_PREFIX}USER and {_PREFIX}PASSWORD"
    )
