"""Keys, passwords and certificates of a database. All derive from one data key, so none of them is stored.

Source: RFC 5869 (HKDF).
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import ipaddress
import os
import ssl
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from cryptography.x509.oid import NameOID

from sixfold import platform
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.volume import client as volumes

SALT_BYTES = 16
_VALID = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
"""Certificates do not expire. A server makes a new key at each start, and has it only in memory."""


class Keys:
    """The secrets of one database."""

    def __init__(self, data_key: bytes) -> None:
        self._data_key = data_key

    def derive(self, purpose: str, salt: bytes = b"") -> bytes:
        """Derives a 32-byte key for `purpose` and `salt` from the database's data key."""
        return HKDFExpand(hashes.SHA256(), 32, purpose.encode() + b"\0" + salt).derive(self._data_key)

    def derive_password(self, user: str) -> str:
        """Returns the initial password of `user`: 32 hexadecimal digits."""
        return self.derive("password", user.encode())[:16].hex()

    def seal(self, purpose: str, plaintext: bytes) -> bytes:
        """Encrypts `plaintext` with AES-GCM under a newly derived key. Encryption adds 32 bytes."""
        salt = os.urandom(SALT_BYTES)
        return salt + AESGCM(self.derive(purpose, salt)).encrypt(bytes(12), plaintext, None)

    def unseal(self, purpose: str, sealed: bytes) -> bytes:
        """Decrypts data that the method `seal` has encrypted.

        Raises DatabaseError if the data was changed, or was encrypted with another key or for another purpose.
        """
        try:
            return AESGCM(self.derive(purpose, sealed[:SALT_BYTES])).decrypt(bytes(12), sealed[SALT_BYTES:], None)
        except InvalidTag:
            raise DatabaseError(f"cannot decrypt the {purpose}: it is damaged, or of another database") from None

    @functools.cached_property
    def _authority(self) -> ec.EllipticCurvePrivateKey:
        # 31 bytes are always below the order of the curve.
        return ec.derive_private_key(int.from_bytes(self.derive("authority")[:31]) + 1, ec.SECP256R1())

    def _issue_certificate(
        self, subject: str, key: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType
    ) -> bytes:
        def to_x509_name(text: str) -> x509.Name:
            return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])

        builder = x509.CertificateBuilder(
            to_x509_name("Sixfold database"),
            to_x509_name(subject),
            key.public_key(),
            x509.random_serial_number(),
            *_VALID,
        )
        identifiers = (
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._authority.public_key()),
        )
        for extension in (*extensions, *identifiers):
            builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints | x509.KeyUsage))
        return builder.sign(self._authority, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    @functools.cached_property
    def ca_pem(self) -> bytes:
        """The certificate with which clients verify the database's servers."""
        signs_certificates = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        return self._issue_certificate(
            "Sixfold database", self._authority, x509.BasicConstraints(True, 0), signs_certificates
        )

    def issue_server_pem(self, hosts: Iterable[str]) -> bytes:
        """Returns a new private key and its TLS certificate, as PEM. The certificate covers localhost and `hosts`."""
        key, names = ec.generate_private_key(ec.SECP256R1()), dict.fromkeys(("localhost", "127.0.0.1", *hosts))
        certificate = self._issue_certificate(
            "127.0.0.1", key, x509.SubjectAlternativeName(map(_to_general_name, names))
        )
        encoding, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        return certificate + key.private_bytes(encoding, form, serialization.NoEncryption())

    def build_server_context(self, hosts: Iterable[str]) -> ssl.SSLContext:
        """Returns the TLS context of a server with the names `hosts`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with open_memory_file(self.issue_server_pem(hosts)) as descriptor:
            context.load_cert_chain(platform.get_descriptor_path(descriptor))
        return context

    def client_context(self) -> ssl.SSLContext:
        """Returns a TLS context that trusts only the database's servers."""
        return ssl.create_default_context(cadata=self.ca_pem.decode())


def _to_general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


@contextlib.contextmanager
def open_memory_file(content: bytes) -> Iterator[int]:
    """Yields the descriptor of a file that is on no disk. Programs open it by `platform.get_descriptor_path`."""
    with open(platform.create_memory_file("sixfold"), "wb") as file:
        os.fchmod(file.fileno(), 0o600)  # MariaDB ignores an options file that others may write
        file.write(content)
        file.flush()
        yield file.fileno()


def create_provider(process: Process, origin: str) -> volumes.KeyProvider:
    """Returns the object that gets a database's data key from KMS, with the same IAM role as volumes use.

    `origin` names the database for which the key was made. A restored or cloned database keeps its source's `origin`.
    """
    settings = volumes.key_settings(process.options, os.environ)
    return volumes.KeyProvider(process, settings, label=f"database {origin}", context={"database": origin})


async def unlock(process: Process, database: DatabaseDefined, *, wait: bool = True) -> Keys:
    """Asks KMS for the database's data key. With `wait`, retries while KMS is unavailable. Raises SixfoldError."""
    kms = create_provider(process, database.origin)
    if not wait:
        return Keys(await kms.decrypt(database.data_key))
    return Keys(await kms.with_retries(lambda: kms.decrypt(database.data_key)))


async def run_with_keys(process: Process, run: Callable[[DatabaseDefined, Keys], Coroutine[Any, Any, None]]) -> None:
    """Unlocks the keys of the database that `--database` names, then calls `run` with the database and its keys.

    Waits while KMS is unavailable. If the process is stopped meanwhile, `run` is not called.
    """
    database = await topics.load_definition(process, process.options.get("database", ""))
    if database_keys := await process.unless_stopped(unlock(process, database)):
        await run(database, database_keys)
