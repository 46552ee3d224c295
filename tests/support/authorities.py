"""A certificate authority for tests."""

from __future__ import annotations

import datetime
import inspect
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

_FROM = datetime.datetime(2014, 11, 12, tzinfo=datetime.UTC)
_UNTIL = datetime.datetime(2114, 11, 12, tzinfo=datetime.UTC)


class Authority:
    """Signs certificates into `directory`, with its own certificate in `ca.pem`."""

    def __init__(self, directory: Path, name: str = "test authority") -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._name = name
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.certificate = directory / "ca.pem"
        identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        self.certificate.write_bytes(self._build_certificate(name, self._key, identifier, signs=True))

    def sign(self, name: str, *hosts: str, password: str = "") -> tuple[Path, Path]:
        """Create a key and a certificate of `name`. A server certificate is valid for 127.0.0.1 and `hosts`."""
        key = ec.generate_private_key(ec.SECP256R1())
        extensions: list[x509.ExtensionType]
        extensions = [x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())]
        if hosts:
            addresses = [x509.IPAddress(ipaddress.ip_address(host)) for host in hosts]
            extensions.append(x509.SubjectAlternativeName(addresses))
        certificate = self._directory / f"{name}.pem"
        secret = self._directory / f"{name}.key"
        certificate.write_bytes(self._build_certificate(name, key, *extensions, signs=False))
        encryption = (
            serialization.BestAvailableEncryption(password.encode()) if password else serialization.NoEncryption()
        )
        secret.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
        return certificate, secret

    def _build_certificate(
        self, name: str, key: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType, signs: bool
    ) -> bytes:
        subject, issuer = (
            x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)]) for common_name in (name, self._name)
        )
        used = {"digital_signature", *(("key_cert_sign", "crl_sign") if signs else ())}
        usages = {usage: usage in used for usage in inspect.signature(x509.KeyUsage).parameters}
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(issuer)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(_FROM)
            .not_valid_after(_UNTIL)
            .add_extension(x509.BasicConstraints(ca=signs, path_length=None), critical=True)
            .add_extension(x509.KeyUsage(**usages), critical=True)
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
