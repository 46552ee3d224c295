"""Keys, passwords and certificates of a database. All derive from one data key, so none of them is stored.

Source: RFC 5869 (HKDF).
"""

from __future__ import annotations

import contextlib
import datetime
import ipaddress
import os
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from cryptography.x509.oid import NameOID

from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import race
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.volume import client as volumes

SALT_BYTES = 16
CERTIFICATES = "certificates"
"""The name of the certificate authority in `Keys.versions`."""
_VALID = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
"""Certificates do not expire. A server makes a new key at each start, and has it only in memory."""


class _Authority(NamedTuple):
    name: str
    key: ec.EllipticCurvePrivateKey

    def issue(self, subject: str, key: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType) -> bytes:
        def to_x509_name(text: str) -> x509.Name:
            return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])

        builder = x509.CertificateBuilder(
            to_x509_name(self.name), to_x509_name(subject), key.public_key(), x509.random_serial_number(), *_VALID
        )
        identifiers = (
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()),
        )
        for extension in (*extensions, *identifiers):
            builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints | x509.KeyUsage))
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


class Keys:
    """The secrets of one database.

    A clone shares the data key of its source. Its passwords and certificates differ, because they also depend on the
    name of the `volume`, and on the number of their rotations in `versions`.
    """

    def __init__(self, data_key: bytes, volume: str = "", versions: Mapping[str, int] | None = None) -> None:
        self._data_key = data_key
        self.volume = volume
        self.versions = dict(versions or {})
        self.on_rotation: Callable[[DatabaseDefined], Awaitable[None]] | None = None
        """`run_with_keys` calls it when `versions` has changed."""

    def for_database(self, database: DatabaseDefined) -> Keys:
        """Returns the secrets of `database`, which has the same data key."""
        return Keys(self._data_key, database.secrets_volume or database.volume, database.secret_versions)

    def derive(self, purpose: str, salt: bytes = b"") -> bytes:
        """Derives a 32-byte key for `purpose` and `salt` from the database's data key."""
        return HKDFExpand(hashes.SHA256(), 32, purpose.encode() + b"\0" + salt).derive(self._data_key)

    def derive_password(self, user: str) -> str:
        """Returns the password of `user`: 32 hexadecimal digits."""
        return self.derive("password", f"{self.volume} {user} {self.versions.get(user, 0)}".encode())[:16].hex()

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

    def _derive_authority(self, version: int) -> _Authority:
        # 31 bytes are always below the order of the curve.
        number = int.from_bytes(self.derive("authority", f"{self.volume} {version}".encode())[:31]) + 1
        return _Authority(f"Sixfold database {version}", ec.derive_private_key(number, ec.SECP256R1()))

    @property
    def ca_pem(self) -> bytes:
        """The certificates with which clients verify the database's servers.

        They are those of the current authority and of the next one, so a client's copy survives one rotation.
        """
        version = self.versions.get(CERTIFICATES, 0)
        signs_certificates = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        return b"".join(
            authority.issue(authority.name, authority.key, x509.BasicConstraints(True, 0), signs_certificates)
            for authority in map(self._derive_authority, (version, version + 1))
        )

    def issue_server_pem(self, hosts: Iterable[str]) -> bytes:
        """Returns a new private key and its TLS certificate, as PEM. The certificate covers localhost and `hosts`."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = dict.fromkeys(("localhost", "127.0.0.1", *hosts))
        authority = self._derive_authority(self.versions.get(CERTIFICATES, 0))
        certificate = authority.issue("127.0.0.1", key, x509.SubjectAlternativeName(map(_to_general_name, names)))
        encoding = serialization.Encoding.PEM
        form = serialization.PrivateFormat.PKCS8
        return certificate + key.private_bytes(encoding, form, serialization.NoEncryption())

    def build_server_context(self, hosts: Iterable[str]) -> ssl.SSLContext:
        """Returns the TLS context of a server with the names `hosts`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.load_certificate(context, hosts)
        return context

    def load_certificate(self, context: ssl.SSLContext, hosts: Iterable[str]) -> None:
        """Gives a server's TLS context a new certificate for the names `hosts`."""
        with open_memory_file(self.issue_server_pem(hosts)) as descriptor:
            context.load_cert_chain(platform.get_descriptor_path(descriptor))

    def client_context(self) -> ssl.SSLContext:
        """Returns a TLS context that trusts only the database's servers."""
        return ssl.create_default_context(cadata=self.ca_pem.decode())


def _to_general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        return x509.DNSName(host if host.isascii() else host.encode("idna").decode())


@contextlib.contextmanager
def open_memory_file(content: bytes) -> Iterator[int]:
    """Yields the descriptor of a file that is on no disk. Programs open it by `platform.get_descriptor_path`."""
    with open(platform.create_memory_file("sixfold"), "wb") as file:
        os.fchmod(file.fileno(), 0o600)  # MariaDB ignores an options file that others may write
        file.write(content)
        file.flush()
        yield file.fileno()


async def unlock(process: Process, database: DatabaseDefined, *, wait: bool = True) -> Keys:
    """Asks KMS for the database's data key. With `wait`, retries while KMS is unavailable. Raises SixfoldError.

    It uses the same IAM role as volumes. `database.origin` names the database for which the key was made: a restored or
    cloned database keeps that of its source.
    """
    settings = volumes.read_settings(process.options, os.environ, process.data_dir)
    label = f"database {database.origin}"
    context = {"database": database.origin}
    kms = volumes.KeyProvider(process.require_bus(), process.clock, settings, label=label, context=context)
    if not wait:
        return Keys(await kms.decrypt(database.data_key)).for_database(database)
    data_key = await volumes.wait_for_kms(process.clock, lambda: kms.decrypt(database.data_key))
    return Keys(data_key).for_database(database)


async def run_with_keys(process: Process, run: Callable[[DatabaseDefined, Keys], Coroutine[Any, Any, None]]) -> None:
    """Unlocks the keys of the database that `--database` names, then calls `run` with the database and its keys.

    Waits while KMS is unavailable. If the process is stopped meanwhile, `run` is not called. The keys follow rotations.
    """
    database = await topics.load_definition(process, process.options.get("database", ""))
    if database_keys := await process.unless_stopped(unlock(process, database)):
        await race(run(database, database_keys), _follow_rotations(process, database, database_keys))


async def _follow_rotations(process: Process, database: DatabaseDefined, keys: Keys) -> None:
    async for latest in topics.follow_definition(process, database):
        if latest.secret_versions != keys.versions:
            keys.versions = dict(latest.secret_versions)
            if keys.on_rotation:
                with contextlib.suppress(BusError):
                    await keys.on_rotation(latest)
