"""The certificates that a gateway presents: the operator's, which is reloaded, and generated ones, which are renewed."""

from __future__ import annotations

import datetime
import os
import secrets
import socket
import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import structlog
from cryptography import exceptions, x509
from cryptography.hazmat.primitives import serialization

from sixfold import errors
from sixfold.files import private_files, text_files
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.network.tls import authority, settings, trust
from sixfold.network.tls.authority import KeyPair
from sixfold.network.tls.settings import TlsSettings

RENEWAL_AGE = datetime.timedelta(days=30)
"""A generated certificate is replaced at this age."""
EXPIRY_WARNING = datetime.timedelta(days=21)
"""`doctor` warns this long before a certificate expires, or in the last quarter of a shorter lifetime."""
ADDRESSES_MAX = 64
"""Maximum number of local addresses whose generated certificates are kept."""


class CertificateError(errors.UsageError):
    """A certificate or its key cannot be used. The message says why."""


class _Loaded(NamedTuple):
    """The operator's certificate as the gateway serves it."""

    content: tuple[bytes, bytes]
    """The bytes of the certificate's file and of the key's file."""
    chain: list[x509.Certificate]
    context: ssl.SSLContext


class ServerCertificates:
    """Chooses the certificate for each connection of a gateway, and writes the files that its clients trust.

    The operator's certificate rarely covers the address that clients on this machine use. Those get a generated one.
    """

    def __init__(self, tls_settings: TlsSettings, data_dir: Path, url: str, clock: clocks.Clock) -> None:
        """`url` is the gateway's address for local clients. Raises SixfoldError."""
        self._settings = tls_settings
        self._data_dir = data_dir
        self._clock = clock
        self._authority = authority.open_authority(data_dir)
        self._local_address = urlsplit(url).hostname or ""
        public_host = urlsplit(settings.get_public_url()).hostname or ""
        hosts = ("localhost", "127.0.0.1", "::1", socket.gethostname(), public_host, *settings.parse_names(os.environ))
        self._hosts = [host for host in (*hosts, self._local_address) if host]
        self._loaded = _load(_read_files(tls_settings), tls_settings) if tls_settings.certificate_file else None
        self._last_error = ""
        self._issued_at = self._now()
        self._generated = {self._local_address: self._generate(self._local_address)}
        """Contexts by the local address of a connection."""
        self._write_trust_files(self._loaded)

    def get_context(self, address: str) -> ssl.SSLContext:
        """Returns the TLS context for a connection that has arrived at the local IP address `address`."""
        if self._loaded is not None:
            local_name = authority.to_general_name(self._local_address)
            if authority.to_general_name(address) != local_name or local_name in _get_names(self._loaded.chain[0]):
                self._loaded.context.sni_callback = self._on_server_name  # also after a reload
                return self._loaded.context
            address = self._local_address
        generated = self._generated  # `refresh` may replace it from another thread
        if address not in generated and len(generated) < ADDRESSES_MAX:
            generated[address] = self._generate(address)
        return generated.get(address, generated[self._local_address])

    def refresh(self) -> None:
        """Renews generated certificates that are due, and reloads the operator's files if they have changed.

        After a failure the previous certificates stay in use. Each error is logged once.
        """
        try:
            self._renew()
            self._reload()
        except (errors.SixfoldError, OSError) as error:
            if str(error) != self._last_error:
                structlog.get_logger().error(
                    "the gateway keeps its previous certificate", action="tls.reload_failed", error=str(error)
                )
            self._last_error = str(error)
        else:
            self._last_error = ""

    def _renew(self) -> None:
        now = self._now()
        if self._issued_at - authority.BACKDATING / 2 <= now < self._issued_at + RENEWAL_AGE:  # a clock may go back
            return
        self._generated = {self._local_address: self._generate(self._local_address)}
        self._issued_at = now
        structlog.get_logger().info("renewed the generated certificate", action="tls.renewed")

    def _reload(self) -> None:
        if self._loaded is None:
            return
        content = _read_files(self._settings)
        if content == self._loaded.content:
            return
        loaded = _load(content, self._settings)
        certificate = loaded.chain[0]
        if problem := _describe_invalid_period(certificate, self._now()):
            raise CertificateError(f"{self._settings.certificate_file}: {problem}; put a valid certificate there")
        if len(loaded.chain) == 1 < len(self._loaded.chain) and certificate.issuer != certificate.subject:
            raise CertificateError(
                f"{self._settings.certificate_file}: expected a chain of certificates as before, found only the "
                "gateway's own; add those of its issuers, or restart the gateway if its clients need none"
            )
        self._write_trust_files(loaded)
        self._loaded = loaded
        expires_at = certificate.not_valid_after_utc.isoformat()
        structlog.get_logger().info("loaded a new certificate", action="tls.reloaded", expires_at=expires_at)

    def _generate(self, address: str) -> ssl.SSLContext:
        context = _create_context(self._authority.issue([*self._hosts, address], self._now()))
        context.sni_callback = self._on_server_name
        return context

    def _on_server_name(self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _context: object) -> None:
        """Switches to the operator's certificate if the client names a host. Clients send no name for an address.

        Programs that come through their instance's agent name `localhost`, which that certificate rarely covers.
        """
        if name is None or self._loaded is None:
            return
        if name == "localhost" and x509.DNSName(name) not in _get_names(self._loaded.chain[0]):
            connection.context = self._generated[self._local_address]
        else:
            connection.context = self._loaded.context

    def _write_trust_files(self, loaded: _Loaded | None) -> None:
        chain = loaded.chain if loaded else []
        authorities = [self._authority.certificate]
        if ca_file := os.environ.get(trust.CA_FILE):
            authorities += _parse_chain(_read_file(ca_file), ca_file)
        authorities += [certificate for certificate in chain if certificate.issuer == certificate.subject]
        private_files.make_directory(self._data_dir / trust.DIRECTORY)
        for path, content in (
            (trust.get_ca_path(self._data_dir), authority.to_pem(authorities)),
            (trust.get_bundle_path(self._data_dir), authority.to_pem([*chain, *authorities])),
        ):
            if not path.exists() or path.read_bytes() != content:  # a gateway must also start on a full disk
                private_files.replace(path, content)

    def _now(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self._clock.now(), datetime.UTC)


def read_chain(tls_settings: TlsSettings) -> list[x509.Certificate]:
    """Returns the operator's certificates. Raises CertificateError if a gateway cannot use them with their key."""
    return _load(_read_files(tls_settings), tls_settings).chain


def read_served_certificate(data_dir: Path) -> x509.Certificate:
    """Returns the operator's certificate that the running gateway has loaded last. Raises CertificateError."""
    path = str(trust.get_bundle_path(data_dir))
    return _parse_chain(_read_file(path), path)[0]


def find_expiry_problems(chain: list[x509.Certificate], now_s: float) -> Iterator[tuple[str, bool]]:
    """Describes each certificate that is not valid or expires soon. The second value says whether it is still valid."""
    now = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
    for certificate in dict.fromkeys(chain):
        expires_at = certificate.not_valid_after_utc
        lifetime = expires_at - certificate.not_valid_before_utc
        if problem := _describe_invalid_period(certificate, now):
            yield problem, False
        elif expires_at - now < min(EXPIRY_WARNING, lifetime / 4):
            yield f"{_describe(certificate)} expires at {_format_time(expires_at)}", True


def _format_time(moment: datetime.datetime) -> str:
    return times.format_time(int(moment.timestamp()) * 1000)


def _describe_invalid_period(certificate: x509.Certificate, now: datetime.datetime) -> str:
    if now > certificate.not_valid_after_utc:
        return f"{_describe(certificate)} has expired at {_format_time(certificate.not_valid_after_utc)}"
    if now < certificate.not_valid_before_utc:
        return f"{_describe(certificate)} is not valid before {_format_time(certificate.not_valid_before_utc)}"
    return ""


def _describe(certificate: x509.Certificate) -> str:
    return f"the certificate {certificate.subject.rfc4514_string()}".strip()


def _get_names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    try:
        return list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return []


def _read_files(tls_settings: TlsSettings) -> tuple[bytes, bytes]:
    return _read_file(tls_settings.certificate_file), _read_file(tls_settings.key_file)


def _read_file(path: str) -> bytes:
    try:
        return text_files.read(Path(path)).encode()
    except text_files.EncodingError as error:
        raise CertificateError(f"{error}; expected PEM") from error
    except OSError as error:
        raise CertificateError(f"cannot read {path} ({error.strerror}); check the path and its permissions") from error


def _parse_chain(content: bytes, path: str) -> list[x509.Certificate]:
    invalid = CertificateError(f"expected complete PEM certificates in {path}; write the file again")
    if content.count(b"-----BEGIN") != content.count(b"-----END"):  # the parser would ignore the incomplete one
        raise invalid
    try:
        chain = x509.load_pem_x509_certificates(content)
        for certificate in chain:  # these parts are parsed at their first use
            _ = certificate.subject, certificate.issuer, certificate.extensions, certificate.public_key()
    except Exception as error:  # the library has several errors without a common base class
        raise invalid from error
    return chain


def _load(content: tuple[bytes, bytes], tls_settings: TlsSettings) -> _Loaded:
    certificate_pem, key_pem = content
    certificate_file = tls_settings.certificate_file
    key_file = tls_settings.key_file
    chain = _parse_chain(certificate_pem, certificate_file)
    try:
        key = serialization.load_pem_private_key(key_pem, password=None)
    except (ValueError, TypeError, exceptions.UnsupportedAlgorithm) as error:
        raise CertificateError(
            f"expected a complete PEM private key without a password in {key_file}; write the file again"
        ) from error
    if key.public_key() != chain[0].public_key():
        raise CertificateError(
            f"{key_file} is not the key of the first certificate in {certificate_file}; replace both files"
        )
    certificate, *issuers = chain
    if issuers and not any(_is_issued_by(certificate, issuer) for issuer in issuers):
        raise CertificateError(
            f"expected the issuer of the first certificate among the others in {certificate_file}; write it again"
        )
    try:
        return _Loaded(content, chain, _create_context(KeyPair(key, chain)))
    except ssl.SSLError as error:
        raise CertificateError(f"OpenSSL rejects {certificate_file} ({error.reason}); use another one") from error


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, exceptions.InvalidSignature, exceptions.UnsupportedAlgorithm:
        return False
    return True


def _create_context(pair: KeyPair) -> ssl.SSLContext:
    """Returns a server's TLS context. The module `ssl` reads keys only from files, so the key is written encrypted."""
    password = secrets.token_hex(32).encode()
    encryption = serialization.BestAvailableEncryption(password)
    key_pem = pair.key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    with tempfile.NamedTemporaryFile() as file:
        file.write(authority.to_pem(pair.chain) + key_pem)
        file.flush()
        context.load_cert_chain(file.name, password=password)
    return context
