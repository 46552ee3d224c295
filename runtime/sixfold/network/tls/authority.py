"""The system's own certificate authority (CA), for gateways without a certificate of the operator.

Its key derives from a secret: the zones' secret if there is one, so that all zones have the same CA. Sources: RFC 5280,
sections 4.2.1.1 to 4.2.1.12, whose extensions strict clients require; RFC 5869 (HKDF).
"""

from __future__ import annotations

import datetime
import ipaddress
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from sixfold import errors
from sixfold.files import private_files
from sixfold.network import zones
from sixfold.network.tls.settings import CA_SECRET

LIFETIME = datetime.timedelta(days=90)
BACKDATING = datetime.timedelta(days=1)
"""A certificate is valid this long before it was issued, for clients whose clock is behind."""
_CA_VALID_FROM = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
_CA_VALID_UNTIL = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)


class KeyPair(NamedTuple):
    """A server's private key with its certificate, which is followed by intermediate certificates."""

    key: PrivateKeyTypes
    chain: list[x509.Certificate]


class Authority:
    """Issues server certificates. The same secret always gives the same CA."""

    def __init__(self, secret: bytes) -> None:
        material = HKDF(hashes.SHA256(), 31, None, b"sixfold gateway CA").derive(secret)
        # 31 bytes are always below the order of the curve.
        self._key = ec.derive_private_key(int.from_bytes(material) + 1, ec.SECP256R1())
        self._key_id = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        self._name = _to_name(f"Sixfold CA {self._key_id.digest[:6].hex()}")
        serial_number = int.from_bytes(self._key_id.digest[:16])
        builder = x509.CertificateBuilder(
            self._name, self._name, self._key.public_key(), serial_number, _CA_VALID_FROM, _CA_VALID_UNTIL
        )
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        builder = builder.add_extension(_build_key_usage(is_ca=True), critical=True)
        builder = builder.add_extension(self._key_id, critical=False)
        self.certificate = builder.sign(self._key, hashes.SHA256(), ecdsa_deterministic=True)

    def issue(self, hosts: Iterable[str], now: datetime.datetime) -> KeyPair:
        """Returns a new key, with a certificate for the names and addresses `hosts`. Raises UsageError."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = dict.fromkeys(map(to_general_name, hosts))
        subject = _to_name("Sixfold gateway")
        serial_number = x509.random_serial_number()
        builder = x509.CertificateBuilder(
            self._name, subject, key.public_key(), serial_number, now - BACKDATING, now + LIFETIME
        )
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        builder = builder.add_extension(_build_key_usage(is_ca=False), critical=True)
        for extension in (
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]),
            x509.SubjectAlternativeName(names),
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(self._key_id),
        ):
            builder = builder.add_extension(extension, critical=False)
        return KeyPair(key, [builder.sign(self._key, hashes.SHA256())])


def open_authority(data_dir: Path) -> Authority:
    """Returns the CA of the system in `data_dir`. Creates its secret if there is none. Raises SixfoldError."""
    if zones.is_multi_zone():
        return Authority(zones.read_secret())
    path = data_dir / CA_SECRET.pattern
    private_files.make_directory(path.parent)
    return Authority(CA_SECRET.create(path, secrets.token_urlsafe(32)).encode())


def to_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    """Encodes certificates as one PEM file, without repetitions."""
    return b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in dict.fromkeys(certificates))


def to_general_name(host: str) -> x509.GeneralName:
    """Converts a host name or an IP address to a name in a certificate. Raises UsageError."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        try:
            return x509.DNSName(host.removesuffix(".").encode("idna").decode())
        except ValueError:
            raise errors.UsageError(
                f"expected a host name or an IP address for a certificate, found {host!r}"
            ) from None
    return x509.IPAddress(getattr(address, "ipv4_mapped", None) or address)  # a dual-stack socket maps IPv4 addresses


def _to_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _build_key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
